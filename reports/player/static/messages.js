/** The messages in the ring. Each has a trail, an arrowhead or a cross, and a label if there is space. */

import { drawTip } from "./arrows.js";
import { classes, element } from "./dom.js";
import { isHidden } from "./fields.js";
import { clamp, coordinates, textWidth } from "./geometry.js";
import { translate } from "./i18n.js";

/** As a fraction of the curve. */
const TRAIL_LENGTH = 0.34;
const TRAIL_SEGMENTS = 8;
/** The positions to try for a label, as fractions of the curve behind the arrowhead. */
const LABEL_OFFSETS = [0.08, 0, 0.2, TRAIL_LENGTH];
/** The distances to try between a label and its arrow, in pixels. */
const LABEL_GAPS = [13, 30, 48];
/** The distance in pixels that labels keep from every trail. */
const TRAIL_MARGIN = 6;
const LABELS = { beat: "♥", "beat+": "♥", read: "ReadIndex", "read+": "read ok" };
/** Until a lesson introduces the messages, only these kinds are drawn. */
const REPLICATION_KINDS = ["append", "append+"];

/** Return whether labels use everyday words, because the reader cannot understand "ack 2" yet. */
function usesPlainLabels() {
  return isHidden("messages") || isHidden("index");
}

/**
 * Return a short label, which is derived from the phrases of `reports/trace/describe.py`.
 * @param {InFlightMessage} flight
 * @returns {Phrase}
 */
export function shortLabel({ kind, text }) {
  const [template, ...values] = Array.isArray(text) ? text : [text];
  if (template === "{0}, round={1}") {
    return shortLabel({ kind, text: values[0] });
  }
  const isPreVote = template.startsWith("PreVote");
  switch (kind) {
    case "own":
      return values[0].split("(")[0];
    case "vote":
      return isPreVote ? "PreVote" : "RequestVote";
    case "vote+":
      if (!template.endsWith("granted")) {
        return "rejected";
      }
      return isPreVote ? "pre-granted" : "granted";
    case "append":
      if (template.startsWith("AppendEntries")) {
        return usesPlainLabels() ? "copy" : ["append {0}", values[0].slice(1).join("-")];
      }
      // In the lab, as in figure 2 of the paper, an empty AppendEntries is a heartbeat.
      return document.body.classList.contains("failed") ? LABELS.beat : "log check";
    case "append+":
      if (!template.startsWith("AppendEntries accepted")) {
        return "rejected";
      }
      return usesPlainLabels() ? "stored" : ["ack {0}", values[0]];
    default:
      return LABELS[kind] ?? kind;
  }
}

/** Return the class attribute of a message of this kind and `DrawnMessage.status`. */
export function messageClasses(kind, status) {
  return classes(`flight ${kind.replace("+", "")} ${status}`, { reply: kind.endsWith("+") });
}

/** A quadratic Bézier curve between two members. It bends sideways, so that the two directions differ. */
class Curve {
  constructor(from, to, radius) {
    const length = Math.hypot(to.x - from.x, to.y - from.y) || 1;
    const bend = Math.min(0.9 * radius, length / 5);
    this.from = from;
    this.to = to;
    /** The unit vector at a right angle to the link. */
    this.normal = { x: (from.y - to.y) / length, y: (to.x - from.x) / length };
    this.control = {
      x: (from.x + to.x) / 2 + this.normal.x * bend,
      y: (from.y + to.y) / 2 + this.normal.y * bend,
    };
    /** The fraction of the curve that the shape at each end covers. */
    this.covered = (1.36 * radius) / length;
  }

  /** Return the point at `progress`, from 0 at the edge of the sender to 1 at that of the receiver. */
  pointAt(progress) {
    const t = this.covered + (1 - 2 * this.covered) * progress;
    const along = (axis) =>
      (1 - t) ** 2 * this.from[axis] + 2 * t * (1 - t) * this.control[axis] + t ** 2 * this.to[axis];
    return { x: along("x"), y: along("y") };
  }

  /** Yield the possible centers of a label, best first, each with its point on the trail. */
  *labelPositions(progress, width, height, gap) {
    const { x, y } = this.normal;
    const distance = gap + (Math.abs(x) * width + Math.abs(y) * height) / 2;
    for (const offset of LABEL_OFFSETS) {
      const anchor = this.pointAt(Math.max(0, progress - offset));
      for (const shift of [distance, -distance]) {
        yield { anchor, center: { x: anchor.x + x * shift, y: anchor.y + y * shift } };
      }
      yield { anchor, center: { x: anchor.x + Math.sign(x) * (gap + width / 2), y: anchor.y } };
    }
  }

  /** Return points along the trail that ends at `progress`. */
  trailPoints(progress) {
    const start = Math.max(0, progress - TRAIL_LENGTH);
    const points = [];
    for (let segment = 0; segment <= TRAIL_SEGMENTS; segment++) {
      points.push(this.pointAt(start + ((progress - start) * segment) / TRAIL_SEGMENTS));
    }
    return points;
  }
}

export class Messages {
  /**
   * @param {SVGElement} trails The group for the trails.
   * @param {SVGElement} heads The group for the arrowheads and labels.
   * @param {Timeline} timeline
   * @param {(message: DrawnMessage, event: Event) => void} onSelect Not called for a lost message.
   */
  constructor(trails, heads, timeline, onSelect) {
    this.trails = trails;
    this.heads = heads;
    this.timeline = timeline;
    this.onSelect = onSelect;
    /** The boxes that a further label must not cover. */
    this.occupied = [];
  }

  /** Replace the drawn messages. Their labels avoid the members and the boxes `reserved`. */
  draw(messages, layout, reserved, isResting) {
    this.trails.replaceChildren();
    this.heads.replaceChildren();
    this.occupied = [...layout.occupiedBoxes(), ...reserved];
    const visible = messages
      .filter(({ flight }) => layout.places[flight.sender] && layout.places[flight.to])
      .filter(({ flight }) => !isHidden("messages") || REPLICATION_KINDS.includes(flight.kind));
    // All arrows come first, so that no label covers one.
    const arrows = visible.map((message) => this.drawArrow(message, layout));
    const copiesOf = (arrow) => arrows.filter(({ text }) => text === arrow.text).length;
    const shownTexts = new Set();
    for (const arrow of [...arrows].sort((first, second) => copiesOf(first) - copiesOf(second))) {
      // In a crowded broadcast, a distant copy of a label would seem to belong to another arrow.
      const mayBeDistant = isResting && !shownTexts.has(arrow.text);
      const gaps = mayBeDistant ? LABEL_GAPS : LABEL_GAPS.slice(0, 1);
      if (gaps.some((gap) => this.drawLabel(arrow, layout, gap, isResting))) {
        shownTexts.add(arrow.text);
      }
    }
  }

  drawArrow(message, { places, radius }) {
    const { flight, number, status } = message;
    const curve = new Curve(places[flight.sender], places[flight.to], radius);
    const progress = clamp(message.progress, 0.06, 0.97);
    const look = messageClasses(flight.kind, status);
    const trail = element(this.trails, "g", { class: look });
    const points = curve.trailPoints(progress);
    element(trail, "path", { class: "path", d: `M${points.map(coordinates).join("L")}` });

    const group = element(this.heads, "g", { class: look, "data-flight": number });
    const tip = curve.pointAt(progress);
    const isLost = status === "lost";
    element(group, "circle", { class: "grip", cx: tip.x, cy: tip.y, r: 16 });
    drawTip(group, { from: curve.pointAt(progress - 0.03), tip, scale: Math.max(0.75, radius / 46), isLost });
    if (!isLost) {
      group.addEventListener("click", (event) => this.onSelect(message, event));
    }
    const link = `${this.timeline.nameOf(flight.sender)} → ${this.timeline.nameOf(flight.to)}`;
    const label = shortLabel(flight);
    element(group, "title", {}, `${link}: ${translate(usesPlainLabels() ? label : flight.text)}`);
    this.occupied.push({ x: tip.x - 8, y: tip.y - 8, width: 16, height: 16 });
    const size = 2 * TRAIL_MARGIN;
    for (const { x, y } of points) {
      this.occupied.push({ x: x - TRAIL_MARGIN, y: y - TRAIL_MARGIN, width: size, height: size });
    }
    return { text: translate(isLost ? ["{0} lost", label] : label), curve, progress, group };
  }

  /** Put the label at the first free position, with a line to its arrow. Return whether there is one. */
  drawLabel({ text, curve, progress, group }, layout, gap, isResting) {
    const fontSize = Math.max(11, layout.fontSize * 0.82);
    const width = textWidth(text, fontSize, 650) + 8;
    const height = fontSize * 1.35;
    const positions = [...curve.labelPositions(progress, width, height, gap)];
    // A moving label that took any free position would jump from one picture to the next.
    for (const { anchor, center } of isResting ? positions : positions.slice(0, 2)) {
      const box = { x: center.x - width / 2, y: center.y - height / 2, width, height };
      if (layout.isFree(box, this.occupied)) {
        this.occupied.push(box);
        element(group, "path", { class: "tag", d: `M${coordinates(anchor)}L${coordinates(center)}` });
        element(group, "rect", { class: "tag", ...box, rx: 5 });
        element(group, "text", { x: center.x, y: center.y + fontSize * 0.35, "font-size": fontSize }, text);
        return true;
      }
    }
    return false;
  }
}
