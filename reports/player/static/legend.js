/** The legend. Its samples are drawn by the functions and styles that draw the player. */

import { ARROWHEAD, CROSS } from "./arrows.js";
import { button, byId, element } from "./dom.js";
import { isHidden } from "./fields.js";
import { translate } from "./i18n.js";
import { drawEntry, drawSnapshot } from "./logs.js";
import { MemberShape } from "./member.js";
import { messageClasses } from "./messages.js";
import { drawLink } from "./ring.js";
import { initialMemberState, MEMBERSHIP, ROLES } from "./timeline.js";

/** In pixels. It is also in style.css. */
const SAMPLE_WIDTH = 68;
const LEFT = { x: -30, y: 0 };
const RIGHT = { x: 30, y: 0 };

/** Append a small picture whose origin is its center, and return a group in it. */
function picture(parent) {
  const svg = element(parent, "svg", { viewBox: "-34 -21 68 42" });
  return element(svg, "g");
}

// Each of the following functions returns a function that draws a sample into an element.

function member(fields, isActive = false) {
  const state = { ...initialMemberState(), up: true, ...fields };
  return (parent) => new MemberShape(picture(parent)).draw(state, 14, isActive);
}

function role(name) {
  return member({ role: ROLES.indexOf(name) });
}

function message(kind, status) {
  return (parent) => {
    const group = picture(parent);
    group.setAttribute("class", messageClasses(kind, status));
    element(group, "path", { class: "path", d: "M-28 0H18" });
    const head = status === "lost" ? { class: "cross", d: CROSS } : { class: "head", d: ARROWHEAD };
    element(group, "path", { ...head, transform: "translate(20 0)" });
  };
}

function link(cutDirections) {
  return (parent) => drawLink(picture(parent), LEFT, RIGHT, cutDirections, 1);
}

function entry(fields) {
  return (parent) => drawEntry(parent, { index: 3, term: 2, label: "x=1", ...fields }, SAMPLE_WIDTH);
}

function snapshot() {
  return (parent) => drawSnapshot(parent, 6, SAMPLE_WIDTH);
}

function text(content) {
  return (parent) => element(parent, "b", {}, translate(content));
}

/** Return each section as a heading and rows. A row has a sample, its meaning and any field that it needs. */
function sections() {
  const members = [
    [role("follower"), translate("follower"), "role"],
    [role("pre-candidate"), translate("pre-candidate"), "role"],
    [role("candidate"), translate("candidate"), "role"],
    [role("leader"), translate("leader"), "role"],
    [member({ seat: MEMBERSHIP.indexOf("learner") }), translate("A learner, which does not vote"), "role"],
    [member({ up: false }), translate("Down. Its term and its faded log are the last known ones.")],
    [
      text("? unknown"),
      translate("In a live trace: no steps are recorded. It may be down, or running."),
      "role",
    ],
    [member({ clock: [7, 10] }), translate("The election timer. It expires when the ring is full."), "timer"],
    [member({}, true), translate("The member that takes this step")],
    [text("joint"), translate("It needs majorities of the old and the new voters."), "role"],
  ];
  const messages = [
    [message("append", "flying"), translate("A request in flight")],
    [message("append+", "flying"), translate("A response in flight")],
    [message("append", "held"), translate("A message that is delayed")],
    [message("append", "arrived"), translate("The message that arrives in this step")],
    [message("append", "lost"), translate("A message that is lost, or never arrives in this trace")],
    [text("♥"), translate("A heartbeat, or its response"), "messages"],
    [link(2), translate("A link that is cut")],
    [link(1), translate("A link that is cut in the direction of the red arrow")],
  ];
  const logs = [
    [entry({}), translate("Entry 3, of term 2. This member does not know it to be committed.")],
    [entry({ isCommitted: true }), translate("Filled: committed")],
    [
      entry({ isCommitted: true, isApplied: true }),
      translate("Check mark: applied to the state machine"),
      "applied",
    ],
    [entry({ isUnsynced: true }), translate("Stripes: only in memory, because the disk is stalled")],
    [entry({ isNew: true }), translate("Outline: written in this step")],
    [
      entry({ isInConflict: true }),
      translate("Underline: another log has a different term at this index"),
      "term",
    ],
    [snapshot(), translate(["a snapshot replaces the entries up to index {0}", 6]), "index"],
    [text("no-op"), translate("The empty entry of a new leader"), "no-op"],
    [text("+n4 -n4"), translate("Add n4 as a voter; remove n4"), "role"],
    [text("~n4"), translate("Add n4 as a learner"), "role"],
  ];
  return [
    [translate("Members"), members],
    [translate("Messages and links"), messages],
    [translate("Logs"), logs],
  ];
}

/** Open the legend as a modal dialog. */
export function openLegend() {
  const dialog = byId("legend");
  dialog.replaceChildren();
  const heading = element(dialog, "div", { class: "heading" });
  element(heading, "h2", { id: "legend-title" }, translate("Legend"));
  button(heading, translate("close"), () => dialog.close());
  const columns = element(dialog, "div", { class: "columns" });
  for (const [title, rows] of sections()) {
    const section = element(columns, "section");
    element(section, "h3", {}, title);
    const list = element(section, "dl");
    for (const [drawSample, meaning] of rows.filter(([, , field]) => !isHidden(field))) {
      drawSample(element(list, "dt"));
      element(list, "dd", {}, meaning);
    }
  }
  dialog.showModal();
}
