/**
 * A sequence diagram with a lane for each host and a row for each shown step. Lengths are in CSS pixels.
 *
 * The texts have a column of their own, so that none covers an arrow. All rows have the same height, and only
 * those near the visible ones exist as elements.
 */

import { byId, classes, element } from "../../player/static/dom.js";
import { clamp, textWidth } from "../../player/static/geometry.js";
import { countBelow, includes, NONE, startOf } from "./sequence_run.js";
import { drawArrow, drawMark, drawSpan } from "./sequence_shapes.js";

const ROW_HEIGHT = 24;
/** If the time and the hosts leave less than this for a text, they get a line of their own. */
const ONE_LINE_WIDTH = 260;
/** Of the time and the hosts in such a line. */
const CHAR_WIDTH = 6.7;
const ROW_PADDING = 32;
const TWO_LINE_ROW_HEIGHT = 36;
const MIN_LANE_WIDTH = 16;
const MAX_LANE_WIDTH = 84;
const MIN_TEXT_WIDTH = 150;
/** The part of the width that the lanes get, unless they are too many. */
const LANES_FRACTION = 0.42;
const NAME_FONT_SIZE = 12;
/** A name that needs more lines above its lane is abbreviated and turned. */
const MAX_NAME_LINES = 3;
/** The rows that are drawn above and below the visible ones. */
const SPARE_ROWS = 12;
/** The rows that stay visible on each side of the cursor. */
const CONTEXT_ROWS = 3;
/** An arrow over more rows would look like a lifeline, so it runs between the lanes. */
const MAX_STRAIGHT_ROWS = 6;
/** Browsers limit the height of an element. In a longer diagram, one pixel of scrolling moves further. */
const MAX_SCROLL_HEIGHT = 8_000_000;

/** Return the width of a text in a monospaced font, in which Chinese characters and emoji are wide. */
function columnsOf(text) {
  return text.replace(/[\u2e80-\u{10ffff}]/gu, "  ").length;
}

/** Split a name at the places where it may continue in another line. */
function wordsOf(name) {
  return name.split(/(?<=[-_.])/);
}

function fitsAboveLane(name, laneWidth) {
  const widthOf = (text) => textWidth(text, NAME_FONT_SIZE, 700);
  const room = laneWidth - 2;
  return widthOf(name) <= MAX_NAME_LINES * room && wordsOf(name).every((word) => widthOf(word) <= room);
}

export class Diagram {
  /**
   * @param {Run} run
   * @param {(row: number) => void} onSelect
   */
  constructor(run, onSelect) {
    this.run = run;
    this.box = byId("diagram");
    /** The step of each row. */
    this.shown = [];
    /** The messages and the spans of those steps, each with its rows `top` and `bottom`. */
    this.arrows = [];
    this.spans = [];
    this.cursor = 0;
    /** The rows that exist as elements, from `first` to before `end`. */
    this.first = 0;
    this.end = 0;
    this.laneWidth = 0;
    this.rowHeight = ROW_HEIGHT;
    this.box.addEventListener("scroll", () => this.followScrolling());
    this.box.addEventListener("click", ({ target }) => {
      const item = target.closest("[data-row]");
      if (item) {
        onSelect(Number(item.dataset.row));
      }
    });
  }

  /** Show other steps, which are in ascending order. The caller must then call `moveCursor`. */
  show(shown) {
    this.shown = shown;
    const rowOf = (step) => countBelow(shown, step);
    this.arrows = [];
    shown.forEach((index, top) => {
      const step = this.run.steps[index];
      if (step.kind === "send") {
        this.arrows.push({ step, top, bottom: includes(shown, step.read) ? rowOf(step.read) : top });
      }
    });
    // A span whose last step is not shown must not reach a row after that step.
    const lastRowOf = (end) => (end === Infinity || includes(shown, end) ? rowOf(end) : rowOf(end) - 1);
    this.spans = this.run.spans
      .filter(({ kind, first }) => kind !== "call" || includes(shown, first))
      .map(({ kind, host, first, end }) => ({ kind, host, top: rowOf(first), bottom: lastRowOf(end) }))
      .filter(({ top, bottom }) => top <= bottom);
    this.measure();
  }

  /** Fit the columns to the width of the box. The caller must then call `moveCursor`. */
  measure() {
    const { hosts, shortHosts, steps } = this.run;
    const width = this.box.clientWidth;
    const chars = shortHosts.map(columnsOf);
    const actorChars = this.arrows.reduce(
      (most, { step }) => Math.max(most, chars[step.host] + " > ".length + chars[step.peer]),
      Math.max(...chars),
    );
    const timeChars = steps.at(-1).at.toFixed(3).length;
    // The hosts of a row are never cut off, because their names may differ only at the end.
    const headWidth = (timeChars + actorChars) * CHAR_WIDTH + ROW_PADDING;
    const room = Math.min(width * LANES_FRACTION, width - headWidth);
    this.laneWidth = clamp(Math.floor(room / hosts.length), MIN_LANE_WIDTH, MAX_LANE_WIDTH);
    const lanesWidth = this.laneWidth * hosts.length;
    const hasTwoLines = width - lanesWidth - headWidth < ONE_LINE_WIDTH;
    this.rowHeight = hasTwoLines ? TWO_LINE_ROW_HEIGHT : ROW_HEIGHT;
    const isTurned = !hosts.every((name) => fitsAboveLane(name, this.laneWidth));
    this.box.className = classes("", { "two-lines": hasTwoLines, "turned-names": isTurned });
    this.drawNames(isTurned ? shortHosts : hosts);
    const properties = {
      "--lane": `${this.laneWidth}px`,
      "--lanes": `${lanesWidth}px`,
      "--row": `${this.rowHeight}px`,
      "--least-width": `${lanesWidth + Math.max(MIN_TEXT_WIDTH, headWidth)}px`,
      "--time": `${timeChars}ch`,
      "--actor": `${actorChars}ch`,
    };
    for (const [name, value] of Object.entries(properties)) {
      this.box.style.setProperty(name, value);
    }
    byId("all-rows").style.height = `${Math.min(this.fullHeight, MAX_SCROLL_HEIGHT)}px`;
  }

  drawNames(names) {
    byId("lane-names").replaceChildren();
    names.forEach((name, host) => {
      const label = element(element(byId("lane-names"), "div", { title: this.run.hosts[host] }), "b");
      label.append(
        ...wordsOf(name)
          .flatMap((word) => [word, document.createElement("wbr")])
          .slice(0, -1),
      );
    });
  }

  get fullHeight() {
    return this.shown.length * this.rowHeight;
  }

  /** The height of the box below the names of the hosts. */
  get visibleHeight() {
    return this.box.clientHeight - byId("lane-names").offsetHeight;
  }

  /** The pixels of the diagram for each pixel of scrolling. */
  get scrollScale() {
    const { fullHeight, visibleHeight } = this;
    return Math.max(1, (fullHeight - visibleHeight) / (MAX_SCROLL_HEIGHT - visibleHeight));
  }

  /** The distance from the top of the first row to that of the visible part. */
  get offset() {
    return this.box.scrollTop * this.scrollScale;
  }

  /** Mark a row as the current one, and scroll to it. */
  moveCursor(row) {
    this.cursor = row;
    const room = this.visibleHeight - this.rowHeight;
    const margin = Math.min(CONTEXT_ROWS * this.rowHeight, room / 2);
    const top = row * this.rowHeight;
    this.box.scrollTop = clamp(this.offset, top - room + margin, top - margin) / this.scrollScale;
    this.draw();
  }

  /** Return the visible rows and `spare` rows on each side, as the first one and the one after the last. */
  rowsInView(spare) {
    const first = Math.floor(this.offset / this.rowHeight) - spare;
    const end = Math.ceil((this.offset + this.visibleHeight) / this.rowHeight) + spare;
    return [Math.max(0, first), Math.min(this.shown.length, end)];
  }

  followScrolling() {
    const [first, end] = this.rowsInView(SPARE_ROWS / 2);
    if (first < this.first || end > this.end) {
      this.draw();
    } else {
      this.place();
    }
  }

  place() {
    byId("drawn-rows").style.top = `${this.box.scrollTop - this.offset + this.first * this.rowHeight}px`;
  }

  draw() {
    [this.first, this.end] = this.rowsInView(SPARE_ROWS);
    const box = byId("drawn-rows");
    box.replaceChildren();
    this.place();
    const height = (this.end - this.first) * this.rowHeight;
    const list = element(box, "ol");
    const svg = element(box, "svg", { height, "aria-hidden": true });
    this.run.hosts.forEach((_, host) => {
      element(svg, "path", { class: "lifeline", d: `M${this.xOf(host)} 0V${height}` });
    });
    this.drawSpans(svg);
    this.drawArrows(svg);
    for (let row = this.first; row < this.end; row++) {
      this.drawRow(list, svg, row);
    }
  }

  xOf(host) {
    return (host + 0.5) * this.laneWidth;
  }

  /** Return the middle of a row. A distant row counts as one just outside the drawing. */
  yOf(row) {
    return (
      (clamp(row, this.first - MAX_STRAIGHT_ROWS, this.end + MAX_STRAIGHT_ROWS) - this.first + 0.5) *
      this.rowHeight
    );
  }

  /**
   * Return the arrows or spans that cross the drawn rows. Of those that would cover each other, such as the
   * thousands of messages that wait for a paused host, return only one.
   */
  crossing(items, keyOf) {
    const distinct = new Map();
    for (const item of items) {
      if (item.top < this.end && item.bottom >= this.first) {
        distinct.set(`${keyOf(item)} ${this.yOf(item.top)} ${this.yOf(item.bottom)}`, item);
      }
    }
    return distinct.values();
  }

  drawSpans(svg) {
    const margin = 4; // makes an instantaneous fault visible
    for (const { kind, host, top, bottom } of this.crossing(this.spans, (span) => span.kind + span.host)) {
      drawSpan(svg, kind, this.xOf(host), this.yOf(top) - margin, this.yOf(bottom) + margin);
    }
  }

  drawArrows(svg) {
    const keyOf = ({ step }) => `${step.host} ${step.peer} ${step.look}`;
    for (const arrow of this.crossing(this.arrows, keyOf)) {
      const group = drawArrow(svg, this.pointsOf(arrow), arrow.step.look);
      group.classList.toggle("current", this.cursor === arrow.top || this.cursor === arrow.bottom);
    }
  }

  /** Return the corners of an arrow. That of a message which nobody has read ends short of its target. */
  pointsOf({ step, top, bottom }) {
    const from = { x: this.xOf(step.host), y: this.yOf(top) };
    const to = { x: this.xOf(step.peer), y: this.yOf(bottom) };
    const side = step.host < step.peer ? -1 : 1;
    // A duplicate must not share its track with the original. A loop must fit into the last lane.
    const [inner, outer] = step.host === step.peer ? [0.34, 0.46] : [0.44, 0.62];
    const nearTarget = to.x + side * Math.min(this.laneWidth, 40) * (step.look ? outer : inner);
    if (step.host === step.peer) {
      // A loop to the right of the lifeline. Without a read, it has only the row of the send.
      const y = top === bottom ? to.y + this.rowHeight / 3 : to.y;
      const end = { x: step.look === "lost" ? nearTarget - 3 : to.x, y };
      return [from, { x: nearTarget, y: from.y }, { x: nearTarget, y }, end];
    }
    if (step.read === NONE) {
      return [from, { x: to.x + side * Math.min(0.25 * this.laneWidth, 18), y: from.y }];
    }
    if (bottom - top > MAX_STRAIGHT_ROWS) {
      const bend = this.rowHeight / 3;
      return [from, { x: nearTarget, y: from.y + bend }, { x: nearTarget, y: to.y - bend }, to];
    }
    return [from, to];
  }

  drawRow(list, svg, row) {
    const index = this.shown[row];
    const { kind, host, look, isMarked } = this.run.steps[index];
    const flags = {
      marked: isMarked,
      current: row === this.cursor,
      "after-gap": index > (this.shown[row - 1] ?? NONE) + 1,
    };
    const { time, actor, text, remark } = this.run.describe(index, this.run.shortHosts);
    const title = `${this.run.describe(index).actor} ${startOf(text)} ${remark}`.trim();
    const item = element(list, "li", { class: classes(`${kind} ${look}`, flags), "data-row": row, title });
    element(item, "time", {}, time);
    element(item, "b", {}, actor);
    element(item, "span", {}, startOf(text));
    if (remark) {
      element(item, "em", {}, remark);
    }
    if (host !== NONE && kind !== "read") {
      drawMark(svg, kind, { x: this.xOf(host), y: this.yOf(row) });
    }
  }
}
