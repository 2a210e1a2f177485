/** One member in the ring: a shape for its role, its election timer, its labels and a badge. */

import { classes, element, setAttributes, setVisible } from "./dom.js";
import { isHidden } from "./fields.js";
import { circlePath, coordinates, polygonPath, textWidth } from "./geometry.js";
import { translate } from "./i18n.js";
import { FOLLOWER, LEADER, MEMBERSHIP, ROLES } from "./timeline.js";

const CROWN = "M-11 0L-13 -11L-6 -5L0 -14L6 -5L13 -11L11 0Z";
/** In multiples of the shape's radius. */
const TIMER_RADIUS = 1.25;
const HIGHLIGHT_RADIUS = 1.37;

/** The badge of each kind of stall. */
const STALL_BADGES = {
  process: "paused",
  disk: "slow disk",
  apply: "slow apply",
  install: "slow install",
};

function shapePath(role, radius) {
  if (role === FOLLOWER) {
    return circlePath(radius);
  }
  if (role === LEADER) {
    return polygonPath(6, radius * 1.12, Math.PI / 6);
  }
  return polygonPath(4, radius * 1.16, 0);
}

function roleText(state, hasGaps) {
  if (state.up) {
    return isHidden("role") ? "" : ROLES[state.role];
  }
  if (hasGaps) {
    return "? unknown";
  }
  return state.started || state.crashed ? "✕ down" : "not started";
}

/** Return a stall, or the status of a member that is not a plain voter, or else "". */
function badgeText(state) {
  if (!state.up) {
    return "";
  }
  if (state.stalls.length) {
    return STALL_BADGES[state.stalls[0]];
  }
  switch (MEMBERSHIP[state.seat]) {
    case "voter":
      return state.joint ? "joint" : "";
    case "learner":
      return state.joint ? "learner, joint" : "learner";
    default:
      return "non-member";
  }
}

/** The graphical parts of a member, without any text. The legend also uses them. */
export class MemberShape {
  /** @param {SVGElement} group An empty group, whose origin is the center of the shape. */
  constructor(group) {
    this.group = group;
    this.highlight = element(group, "rect", { class: "highlight", rx: 6 });
    this.timerTrack = element(group, "circle", { class: "clock-back" });
    this.timer = element(group, "circle", { class: "clock", transform: "rotate(-90)", pathLength: 1 });
    this.outline = element(group, "path", { class: "shape" });
    this.crown = element(group, "path", { class: "crown" });
  }

  /** `isActive` marks the member that takes the current step. */
  draw(state, radius, isActive) {
    const role = state.up && !isHidden("role") ? state.role : FOLLOWER;
    const look = state.up ? `role-${role} seat-${state.seat}` : "down";
    this.group.setAttribute("class", classes(`node ${look}`, { active: isActive }));
    const half = radius * HIGHLIGHT_RADIUS;
    setAttributes(this.highlight, { x: -half, y: -half, width: 2 * half, height: 2 * half });
    this.outline.setAttribute("d", shapePath(role, radius));
    setAttributes(this.crown, {
      d: role === LEADER ? CROWN : "",
      transform: `translate(0 ${-0.42 * radius}) scale(${radius / 62})`,
    });
    for (const circle of [this.timerTrack, this.timer]) {
      circle.setAttribute("r", radius * TIMER_RADIUS);
    }
    this.timer.style.strokeWidth = Math.max(2.5, radius * 0.16);
    this.drawTimer(...state.clock);
  }

  drawTimer(elapsed, timeout) {
    const fraction = timeout ? Math.min(1, elapsed / timeout) : 0;
    setVisible(this.timer, elapsed > 0);
    this.timer.setAttribute("stroke-dasharray", `${fraction} 1`);
  }
}

export class Member {
  /**
   * @param {SVGElement} parent
   * @param {Timeline} timeline
   * @param {number} index
   * @param {(event: Event) => void} onSelect Called for a click or the Enter key.
   */
  constructor(parent, timeline, index, onSelect) {
    const [name, id] = timeline.nodes[index];
    this.timeline = timeline;
    this.index = index;
    this.group = element(parent, "g", { class: "node", "data-node": name, tabindex: 0, role: "button" });
    this.shape = new MemberShape(this.group);
    this.name = element(this.group, "text", { class: "name" }, name);
    this.term = element(this.group, "text", { class: "term" });
    this.role = element(this.group, "text", { class: "role" });
    /** The second label: the vote, or the term if the shape has no room for it. */
    this.detail = element(this.group, "text", { class: "more" });
    this.badge = element(this.group, "g", { class: "badge" });
    this.badgeFrame = element(this.badge, "rect");
    this.badgeLabel = element(this.badge, "text");
    element(this.group, "title", {}, `${name} (${id})`);
    this.group.addEventListener("click", onSelect);
    this.group.addEventListener("keydown", (event) => {
      if (event.key === "Enter") {
        event.preventDefault(); // or the key would also press the first button of the menu that opens
        onSelect(event);
      }
    });
  }

  /** Move the member to its place in a new layout, and size its texts. */
  arrange(layout) {
    const place = layout.places[this.index];
    setVisible(this.group, Boolean(place));
    if (!place) {
      return;
    }
    const { radius, fontSize, isSlim } = layout;
    this.group.setAttribute("transform", `translate(${coordinates(place)})`);
    const fittingSize = (1.7 * radius) / Math.max(1, textWidth(this.timeline.nameOf(0), 1, 700));
    const nameSize = Math.min(radius * (isSlim ? 0.8 : 0.52), fittingSize);
    placeText(this.name, isSlim ? nameSize * 0.36 : radius * 0.06, nameSize);
    setVisible(this.term, !isSlim);
    placeText(this.term, radius * 0.44, Math.max(8.5, radius * 0.3));
    const labelsTop = layout.labelsBox(place).y - place.y;
    placeText(this.role, labelsTop + 1.2 * fontSize, fontSize * 1.08);
    placeText(this.detail, labelsTop + 2.45 * fontSize, fontSize * 0.9);
  }

  draw(state, layout, isActive) {
    this.shape.draw(state, layout.radius, isActive);
    Object.assign(this.group.dataset, {
      role: state.up ? ROLES[state.role] : "down",
      term: state.term,
      commit: state.commit,
      last: state.last,
      seat: MEMBERSHIP[state.seat],
      joint: state.joint,
    });
    const term = isHidden("term") ? "" : translate(["term {0}", state.term]);
    const vote = translate(state.vote >= 0 ? ["voted {0}", this.timeline.nameOf(state.vote)] : "no vote");
    const detail = layout.isSlim ? term : vote;
    setVisible(this.detail, layout.isSlim || !isHidden("vote"));
    this.term.textContent = state.crashed && !state.started ? "" : term;
    this.role.textContent = translate(roleText(state, this.timeline.hasGaps));
    this.detail.textContent = state.started ? detail : "";
    this.drawBadge(state, layout);
  }

  drawBadge(state, layout) {
    const text = translate(badgeText(state));
    setVisible(this.badge, text !== "");
    this.badge.setAttribute("class", `badge ${state.joint ? "joint" : MEMBERSHIP[state.seat]}`);
    this.badgeLabel.textContent = text;
    const fontSize = layout.fontSize * 0.82;
    const width = textWidth(text, fontSize) + fontSize * 1.2;
    const height = 1.6 * fontSize;
    const side = layout.places[this.index]?.hasLabelsAbove ? 1 : -1;
    const centerY = side * 1.16 * layout.radius;
    setAttributes(this.badgeFrame, { x: -width / 2, y: centerY - height / 2, width, height, rx: height / 2 });
    placeText(this.badgeLabel, centerY + fontSize * 0.36, fontSize);
  }
}

function placeText(text, baseline, fontSize) {
  text.setAttribute("y", baseline);
  text.style.fontSize = `${fontSize}px`;
}
