/** The shapes in the lanes of a sequence diagram, and their legend. All lengths are in CSS pixels. */

import { drawTip } from "../../player/static/arrows.js";
import { element } from "../../player/static/dom.js";
import { circlePath, coordinates, pointBetween, polygonPath } from "../../player/static/geometry.js";

const TIP_SCALE = 0.55;
/** From the center of an arrowhead to the lifeline at which it points. */
const TIP_LENGTH = 6;
const SPAN_WIDTHS = { call: 5, down: 9, fault: 13 };
const DOT = circlePath(2.5);
const DIAMOND = polygonPath(4, 5.5, 0);
/** The mark on the lifeline for each kind of step. Other kinds have a dot. */
const MARKS = {
  state: DIAMOND,
  crash: polygonPath(4, 7, Math.PI / 4),
  restart: polygonPath(3, 6, -Math.PI / 2),
};

/**
 * Append an arrow through `points`, and return its group.
 * @param {string} look As in `Step`.
 */
export function drawArrow(svg, points, look) {
  const [from, end] = points.slice(-2);
  const length = Math.hypot(end.x - from.x, end.y - from.y);
  const isLost = look === "lost";
  const tip = isLost ? end : pointBetween(from, end, Math.max(0.1, 1 - TIP_LENGTH / length));
  const group = element(svg, "g", { class: `flight ${look || "append"}` });
  element(group, "path", {
    class: "path",
    d: `M${[...points.slice(0, -1), tip].map(coordinates).join("L")}`,
  });
  drawTip(group, { from, tip, scale: TIP_SCALE, isLost });
  return group;
}

/** Append the mark of a kind of step. */
export function drawMark(svg, kind, point) {
  const transform = `translate(${coordinates(point)})`;
  element(svg, "path", { class: `mark ${kind}`, d: MARKS[kind] ?? DOT, transform });
}

/** Append the bar of a kind of `Span` to the lifeline at `x`. */
export function drawSpan(svg, kind, x, top, bottom) {
  const width = SPAN_WIDTHS[kind];
  element(svg, "rect", {
    class: `span ${kind}`,
    x: x - width / 2,
    y: top,
    width,
    height: bottom - top,
    rx: 2,
  });
}

/** Fill `box` with a sample of each shape. */
export function drawLegend(box) {
  const center = { x: 17, y: 8 };
  const ends = [2, 28].map((x) => ({ x, y: center.y }));
  const arrow = (look) => (svg) => drawArrow(svg, ends, look);
  const mark = (kind) => (svg) => drawMark(svg, kind, center);
  const span = (kind) => (svg) => drawSpan(svg, kind, center.x, 1, 15);
  const samples = {
    "message, from its send to its read": arrow(""),
    late: arrow("late"),
    duplicate: arrow("duplicate"),
    "lost, or a failed connection attempt": arrow("lost"),
    "not read before the end": arrow("held"),
    "change of state": mark("state"),
    crash: mark("crash"),
    restart: mark("restart"),
    call: span("call"),
    fault: span("fault"),
    down: span("down"),
    "omitted steps": (svg) => element(svg, "path", { class: "gap", d: "M2 8H32" }),
  };
  for (const [text, draw] of Object.entries(samples)) {
    const item = element(box, "span");
    draw(element(item, "svg", { width: 34, height: 16, "aria-hidden": true }));
    item.append(text);
  }
}
