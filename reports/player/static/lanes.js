/** The overview strip: one lane per member with its role and term at each stop, the faults, and the cursor. */

import { byId, themeColor } from "./dom.js";
import { language, translate } from "./i18n.js";
import { applyStep } from "./timeline.js";

const LANE_HEIGHT = 20;
/** The theme's color for each role. */
const ROLE_COLORS = ["follower", "pre", "candidate", "leader"];
/** The vertical line that marks a step, by the step's kind. */
const MARKS = {
  fault: { color: "bad", width: 1.5 },
  crash: { color: "bad", width: 1.5 },
  heal: { color: "good", width: 1.5 },
  broken: { color: "bad", width: 4 },
  verdict: { color: "bad", width: 4 },
};

export class Lanes {
  /**
   * @param {Timeline} timeline
   * @param {Stop[]} stops In the order of their steps. Each one gets a column.
   */
  constructor(timeline, stops) {
    /** By member: the spans of stops with the same role and term, as {first, length, color, term}. */
    this.lanes = timeline.nodes.map(() => []);
    /** By stop: its entry in `MARKS`, or undefined. */
    this.marks = stops.map(({ step }) => MARKS[timeline.steps[step]?.kind]);
    /** The label of a span in which the member takes no steps. */
    this.downLabel = timeline.hasGaps ? "? unknown" : "down";
    /** A text that changes when the strip must be painted again. */
    this.paintKey = "";
    /** In pixels, as of the last painting: the left edge of the strip, and the width of a stop. */
    this.left = 0;
    this.columnWidth = 0;

    const states = timeline.initialStates();
    let next = 0;
    stops.forEach(({ step }, column) => {
      for (; next <= step; next++) {
        applyStep(states, timeline.steps[next]);
      }
      states.forEach((state, member) => {
        this.extendLane(member, column, state);
      });
    });
  }

  extendLane(member, column, state) {
    const color = state.up ? ROLE_COLORS[state.role] : "down";
    const term = state.started ? state.term : null;
    const last = this.lanes[member].at(-1);
    if (last?.color === color && last.term === term) {
      last.length++;
    } else {
      this.lanes[member].push({ first: column, length: 1, color, term });
    }
  }

  /** Move the cursor, which is an overlay, to a stop. Paint the strip only if its look has changed. */
  draw(cursor) {
    const key = [innerWidth, devicePixelRatio, language, document.documentElement.dataset.theme].join();
    if (key !== this.paintKey) {
      this.paintKey = key;
      this.paint(byId("overview"));
    }
    const { style } = byId("here");
    style.left = `${this.left + cursor * this.columnWidth - 1}px`;
    style.width = `${Math.max(5, this.columnWidth + 1)}px`;
  }

  paint(canvas) {
    const width = canvas.clientWidth || 800;
    const height = LANE_HEIGHT * this.lanes.length + 2;
    this.left = canvas.offsetLeft;
    this.columnWidth = width / Math.max(1, this.marks.length);
    byId("here").style.height = `${height}px`;
    canvas.style.height = `${height}px`;
    canvas.width = width * devicePixelRatio;
    canvas.height = height * devicePixelRatio;
    const context = canvas.getContext("2d");
    context.scale(devicePixelRatio, devicePixelRatio);
    context.font = "600 11px sans-serif";
    this.lanes.forEach((spans, member) => {
      for (const span of spans) {
        this.paintSpan(context, span, member * LANE_HEIGHT + 1);
      }
    });
    this.marks.forEach((mark, column) => {
      if (mark) {
        context.fillStyle = themeColor(mark.color);
        context.fillRect(column * this.columnWidth - 0.5, 0, mark.width, height);
      }
    });
  }

  paintSpan(context, { first, length, color, term }, top) {
    const left = first * this.columnWidth;
    const width = length * this.columnWidth;
    context.fillStyle = themeColor(`${color}-fill`);
    context.fillRect(left, top, width, LANE_HEIGHT - 3);
    context.fillStyle = themeColor(color);
    context.fillRect(left, top + LANE_HEIGHT - 6, width, 3);
    if (color === "leader") {
      context.fillRect(left, top, width, 3);
    }
    const label = translate(color === "down" ? this.downLabel : ["term {0}", term]);
    if (term !== null && width > context.measureText(label).width + 8) {
      context.fillText(label, left + 4, top + 12);
    }
  }
}
