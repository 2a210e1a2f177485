/**
 * The diagram of the cluster: the members in a ring, the links between them, and the messages.
 *
 * @typedef {{member: number} | {link: number[]} | {message: DrawnMessage}} Selection What the user clicked.
 */

import { drawClient } from "./client.js";
import { element, setAttributes, setVisible } from "./dom.js";
import { coordinates, direction, pointBetween } from "./geometry.js";
import { language, translate } from "./i18n.js";
import { Layout } from "./layout.js";
import { Member } from "./member.js";
import { Messages } from "./messages.js";

const CUT_MARK = "M-6 7L0 -7M1 7L7 -7";
/** A one-way cut has an arrow that ends at a bar for the cut direction, and a plain one for the other. */
const BLOCKED_ARROW = "M-16 8H9M3 3L9 8L3 13M15 1V15";
const OPEN_ARROW = "M15 -8H-16M-10 -13L-16 -8L-10 -3";
/** By the number of directions that are cut. */
const LINK_CLASSES = ["link", "link one-way", "link cut"];
/** The position of the mark on a link whose middle is a crossing, as a fraction of its length. */
const BEFORE_CROSSING = 0.37;

/**
 * Replace the contents of `group` with a link between two points.
 * @param {number} cutDirections 0, 1 or 2. If it is 1, the direction from `from` to `to` is cut.
 * @param {number} scale The size of the arrows of a one-way cut.
 * @param {number} markPosition The position of the mark of a cut, as a fraction of the link's length.
 */
export function drawLink(group, from, to, cutDirections, scale, markPosition = 0.5) {
  group.replaceChildren();
  setAttributes(group, { class: LINK_CLASSES[cutDirections] });
  for (const name of ["grip", "line"]) {
    element(group, "line", { class: name, x1: from.x, y1: from.y, x2: to.x, y2: to.y });
  }
  const toMark = `translate(${coordinates(pointBetween(from, to, markPosition))})`;
  element(group, "path", { class: "cross", d: CUT_MARK, transform: toMark });
  const transform = `${toMark} rotate(${direction(from, to)}) scale(${scale})`;
  const arrows = element(group, "g", { class: "arrows", transform });
  element(arrows, "path", { class: "blocked", d: BLOCKED_ARROW });
  element(arrows, "path", { class: "open", d: OPEN_ARROW });
}

/** Return the members to draw: those that have started or crashed so far, or all if none has. */
function presentMembers(states) {
  const all = [...states.keys()];
  const known = all.filter((member) => states[member].started || states[member].crashed);
  return known.length ? known : all;
}

export class Ring {
  /**
   * @param {Element} parent
   * @param {Timeline} timeline
   * @param {(selection: Selection, event: Event) => void} onSelect
   */
  constructor(parent, timeline, onSelect) {
    this.timeline = timeline;
    this.svg = element(parent, "svg", { class: "ring" });
    /** The current `Layout`, and a text that changes when it must be computed again. */
    this.layout = null;
    this.layoutKey = "";
    /** Each pair of members, as {ends, group}. */
    this.links = [];
    for (let first = 0; first < timeline.nodes.length; first++) {
      for (let second = first + 1; second < timeline.nodes.length; second++) {
        const ends = [first, second];
        const group = element(this.svg, "g", { class: "link", "data-link": this.namesOf(ends).join(" ") });
        group.addEventListener("click", (event) => onSelect({ link: ends }, event));
        this.links.push({ ends, group });
      }
    }
    this.client = element(this.svg, "g");
    this.clientBoxes = [];
    // The messages' trails lie below the members, and their heads above.
    const trails = element(this.svg, "g");
    this.members = timeline.nodes.map(
      (_, member) => new Member(this.svg, timeline, member, (event) => onSelect({ member }, event)),
    );
    const heads = element(this.svg, "g");
    this.messages = new Messages(trails, heads, timeline, (message, event) => onSelect({ message }, event));
  }

  namesOf(members) {
    return members.map((member) => this.timeline.nameOf(member));
  }

  /** Draw the members' `states` after a step, with the links and the messages. */
  draw(states, step) {
    this.updateLayout(presentMembers(states));
    const activeMember = this.timeline.steps[step]?.node;
    states.forEach((state, member) => {
      this.members[member].draw(state, this.layout, member === activeMember);
    });
    for (const link of this.links) {
      this.updateLink(link, step);
    }
    const client = this.timeline.clientAt(step);
    this.client.replaceChildren();
    this.clientBoxes = client ? drawClient(this.client, client, this.layout) : [];
    this.drawMessages(step, this.timeline.times[step] ?? 0, true);
  }

  /** Draw only the messages. The arguments are those of `Timeline.messagesAt`. */
  drawMessages(step, time, isResting) {
    const messages = this.timeline.messagesAt(step, time, isResting);
    this.messages.draw(messages, this.layout, this.clientBoxes, isResting);
  }

  /** Draw only the timers, at the fraction `phase` of the tick that follows `states`. */
  drawTimers(states, phase) {
    states.forEach(({ clock: [elapsed, timeout] }, member) => {
      this.members[member].shape.drawTimer(elapsed + phase, timeout);
    });
  }

  updateLayout(present) {
    const width = this.svg.clientWidth;
    const height = this.svg.clientHeight;
    const key = [width, height, language, ...present].join();
    if (key === this.layoutKey) {
      return;
    }
    this.layoutKey = key;
    const names = this.timeline.nodes.map(([name]) => name);
    this.layout = new Layout(names, present, width, height, this.timeline.clients);
    this.svg.setAttribute("viewBox", `0 0 ${width} ${height}`);
    for (const member of this.members) {
      member.arrange(this.layout);
    }
  }

  /** Return whether another link has the same middle, as the diagonals of a ring of four members do. */
  isCrossedInMiddle(ends) {
    const { places } = this.layout;
    const middleOf = ([from, to]) => pointBetween(places[from], places[to]);
    const middle = middleOf(ends);
    return this.links
      .filter((other) => other.ends !== ends && other.ends.every((member) => places[member]))
      .map((other) => middleOf(other.ends))
      .some(({ x, y }) => Math.hypot(x - middle.x, y - middle.y) < 1);
  }

  updateLink({ ends, group }, step) {
    const { places, radius } = this.layout;
    const isVisible = ends.every((member) => places[member]);
    setVisible(group, isVisible);
    if (!isVisible) {
      return;
    }
    const directions = [ends, [ends[1], ends[0]]];
    const cut = directions.filter(([from, to]) => this.timeline.isCut(step, from, to));
    // A click is lost if its target is replaced while the button is down, as in a running cluster.
    const key = `${this.layoutKey}/${cut}`;
    if (group.dataset.key === key) {
      return;
    }
    group.dataset.key = key;
    const [from, to] = cut[0] ?? ends;
    const markPosition = cut.length && this.isCrossedInMiddle(ends) ? BEFORE_CROSSING : 0.5;
    drawLink(group, places[from], places[to], cut.length, Math.min(1, radius / 30), markPosition);
    if (cut.length) {
      const arrow = cut.length === 2 ? " ↔ " : " → ";
      element(group, "title", {}, translate(["links cut: {0}", this.namesOf([from, to]).join(arrow)]));
    }
  }
}
