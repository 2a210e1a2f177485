/**
 * The menus of events that can start a what-if branch. `docs/teaching.md` lists their commands.
 *
 * @typedef {Object} Menu
 * @property {Phrase} title
 * @property {[Phrase, string][]} rows The text and the command of each event.
 * @property {number} at The step after which the command runs.
 */

import { button, byId, element } from "./dom.js";
import { clamp } from "./geometry.js";
import { translate } from "./i18n.js";
import { STALLS } from "./member.js";
import { shortLabel } from "./messages.js";
import { page } from "./page.js";
import { LEADER, MEMBERSHIP } from "./timeline.js";

// In these commands, {0} is a member or a message, and {1} is the ID of a read.
const HOST_EVENTS = [
  ["it crashes", "crash {0}"],
  ["it is isolated", "cut {0}"],
];
const ELECTION_TIMEOUT = ["its election timeout expires", "campaign {0}"];
const MEMBER_EVENTS = [
  ELECTION_TIMEOUT,
  ...HOST_EVENTS,
  ["a client writes through it", "propose {0} new"],
  ["a client reads from it", "read {0} {1}"],
];
const DOWN_MEMBER_EVENTS = [
  ["it restarts", "restart {0}"],
  ["it restarts with an empty disk", "wipe {0}"],
];
const DELIVERY = ["it arrives now", "deliver {0}"];
const MESSAGE_EVENTS = [
  ["it is lost", "drop {0}"],
  DELIVERY,
  ["it arrives last", "late {0}"],
  ["it arrives twice", "duplicate {0}"],
];
const STALL_ENDINGS = Object.values(STALLS).map((stall) => stall.ending);
const ALL_EVENTS = [...MEMBER_EVENTS, ...DOWN_MEMBER_EVENTS, ...MESSAGE_EVENTS, ...STALL_ENDINGS];

/** The distance in pixels that a menu keeps from the edges of the window. */
const MARGIN = 8;

/** Return a command in the words of its menu, for the heading of a branch. */
export function commandLabel(command) {
  const [verb, ...words] = command.split(" ");
  const links = words.join(" ").replace("|", "↔").replace("->", " → ");
  if (verb === "heal") {
    return translate(links ? ["links restored: {0}", links] : "all links are restored");
  }
  if (verb === "without") {
    return translate(["rule disabled: {0}", words.join(" ")]);
  }
  if (verb === "cut" && /[↔→]/.test(links)) {
    return translate(["links cut: {0}", links]);
  }
  const [text] = ALL_EVENTS.find(([, template]) => template.startsWith(`${verb} `)) ?? [];
  const subject = words[0] === "release" ? words[1] : words[0];
  if (!text || !subject || subject === "hold") {
    return command; // no menu offers it: the user has written it in the URL
  }
  return translate(["{0}: {1}", subject.replace(/#.*/, "").replace("->", " → "), text]);
}

/** Return `events` with the fields of their commands replaced by `values`. */
function fill(events, ...values) {
  return events.map(([text, template]) => [text, template.replace(/\{(\d)\}/g, (_, field) => values[field])]);
}

/**
 * Return the menu for a member, a link or a message in the picture of a step.
 * @param {Timeline} timeline
 * @param {number} step
 * @param {Selection} selection
 * @returns {Menu}
 */
export function menuFor(timeline, step, { member, link, message }) {
  if (message) {
    return messageMenu(timeline, step, message);
  }
  const menu = link ? linkMenu(timeline, step, link) : memberMenu(timeline, step, member);
  if (timeline.cutLinksAt(step).length) {
    menu.rows.push(["all links are restored", "heal"]);
  }
  return menu;
}

/** @returns {Menu} */
export function ruleMenu(step) {
  const rows = page.rules.map((rule) => [rule, `without ${rule}`]);
  return { title: "a rule is disabled", rows, at: step };
}

function messageMenu(timeline, step, { flight, number, status }) {
  // The picture also shows the message that this step has delivered. It was in flight one step earlier.
  const at = status === "arrived" ? step - 1 : step;
  const link = `${timeline.nameOf(flight.sender)}->${timeline.nameOf(flight.to)}`;
  const position = timeline.positionOnLink(number, at);
  const isReceiverPaused = timeline.statesAt(at)[flight.to].stalls.includes("process");
  const events = MESSAGE_EVENTS.filter((event) => event !== DELIVERY || !isReceiverPaused);
  return { title: shortLabel(flight), rows: fill(events, position > 1 ? `${link}#${position}` : link), at };
}

function linkMenu(timeline, step, [first, second]) {
  const names = [timeline.nameOf(first), timeline.nameOf(second)];
  const isForwardCut = timeline.isCut(step, first, second);
  const isBackwardCut = timeline.isCut(step, second, first);
  const rows = [];
  if (isForwardCut || isBackwardCut) {
    rows.push(["this link is restored", `heal ${names.join(" | ")}`]);
  }
  if (!isForwardCut || !isBackwardCut) {
    rows.push(["this link is cut", `cut ${names.join(" | ")}`]);
  }
  for (const [from, to] of [names, [names[1], names[0]]]) {
    if (isForwardCut && isBackwardCut) {
      rows.push([["only {0} → {1} is restored", from, to], `heal ${from}->${to}`]);
    } else if (!isForwardCut && !isBackwardCut) {
      rows.push([["only {0} → {1} is cut", from, to], `cut ${from}->${to}`]);
    }
  }
  return { title: names.join(" — "), rows, at: step };
}

function memberMenu(timeline, step, member) {
  const { up, role, seat, stalls } = timeline.statesAt(step)[member];
  let events = MEMBER_EVENTS;
  if (!up) {
    events = DOWN_MEMBER_EVENTS;
  } else if (stalls.includes("process")) {
    events = HOST_EVENTS;
  } else if (role === LEADER || MEMBERSHIP[seat] !== "voter") {
    events = MEMBER_EVENTS.filter((event) => event !== ELECTION_TIMEOUT); // it never starts an election
  }
  const endings = stalls.map((component) => STALLS[component].ending);
  const name = timeline.nameOf(member);
  const readId = 1000 + step;
  return { title: name, rows: fill([...endings, ...events], name, readId), at: step };
}

/**
 * Show a menu at the pointer, or in the middle of the window if a key has opened it.
 * @param {Menu} menu
 * @param {Event} event
 * @param {(command: string) => void} onChoose
 */
export function openMenu(menu, event, onChoose) {
  event.stopPropagation(); // a click that reaches the document closes the menu
  const box = byId("pop");
  box.replaceChildren();
  element(box, "h3", {}, translate(["What if … {0}", menu.title]));
  for (const [text, command] of menu.rows) {
    button(box, translate(text), () => {
      closeMenu();
      onChoose(command);
    });
  }
  box.hidden = false;
  const x = event.clientX || innerWidth / 2;
  const y = event.clientY || innerHeight / 2;
  box.style.left = `${clamp(x, MARGIN, innerWidth - box.offsetWidth - MARGIN)}px`;
  box.style.top = `${clamp(y, MARGIN, innerHeight - box.offsetHeight - MARGIN)}px`;
  box.querySelector("button").focus({ preventScroll: true });
}

export function closeMenu() {
  byId("pop").hidden = true;
}
