/**
 * The menus of events that can start a what-if branch. `docs/reference/lessons.md` lists their commands.
 *
 * @typedef {Object} Menu
 * @property {Phrase} title
 * @property {(box: Element) => void} [decorate] Adds to the menu once its buttons are drawn.
 * @property {[Phrase, Action][]} rows The text and the action of each event.
 * @property {number} [at] The step after which the commands run. A submenu has that of its parent.
 *
 * @typedef {string | Menu | (submit: Submit) => void} Action Commands with commas between them, a submenu,
 *   or a function that opens a form.
 */

import { button, byId, element } from "./dom.js";
import { openChangeForm, openPartitionForm } from "./forms.js";
import { clamp } from "./geometry.js";
import { translate } from "./i18n.js";
import { shortLabel } from "./messages.js";
import { page } from "./page.js";
import { LEADER, MEMBERSHIP } from "./timeline.js";

/**
 * The text and the command of each event. Both have the same fields, except that a text without fields is
 * about {0} of its command, which is a member or a message.
 */
const EVENTS = {
  timeout: ["its election timeout expires", "campaign {0}"],
  crash: ["it crashes", "crash {0}"],
  isolate: ["it is isolated", "cut {0}"],
  write: ["a client writes through it", "propose {0} new"],
  read: ["a client reads from it", "read {0} {1}"],
  restart: ["it restarts", "restart {0}"],
  wipe: ["it restarts with an empty disk", "wipe {0}"],
  tick: ["its clock advances by 1 tick", "tick {0} 1"],
  tenTicks: ["its clock advances by 10 ticks", "tick {0} 10"],
  compact: ["it takes a snapshot and compacts its log", "compact {0}"],
  join: ["it starts with an empty disk", "join {0}"],
  transfer: ["{0} is asked to transfer leadership to {1}", "transfer {0} {1}"],
  leaveJoint: ["it is asked to leave the joint configuration", "change {0} leave"],

  holdDisk: ["its disk stalls", "disk hold {0}"],
  holdApply: ["its state machine stalls", "apply hold {0}"],
  holdInstall: ["its installation of snapshots stalls", "install hold {0}"],
  resume: ["it resumes", "resume {0}"],
  releaseDisk: ["its disk writes complete", "disk release {0}"],
  releaseApply: ["it applies its entries", "apply release {0}"],
  releaseInstall: ["it installs its snapshot", "install release {0}"],

  drop: ["it is lost", "drop {0}"],
  deliver: ["it arrives now", "deliver {0}"],
  late: ["it arrives last", "late {0}"],
  duplicate: ["it arrives twice", "duplicate {0}"],

  unreachable: ["{0} loses its connection to {1}", "unreachable {0} {1}"],
  exited: ["{0} is notified that {1} has exited", "down {0} {1}"],
  snapshotSent: ["{0} is notified that its snapshot has reached {1}", "report {0}->{1} ok"],
  snapshotFailed: ["{0} is notified that its snapshot has not reached {1}", "report {0}->{1} failed"],

  heal: ["all links are restored", "heal"],
  settle: ["all messages and their responses arrive", "settle"],
  lose: ["all messages in flight are lost", "lose"],
  rejectChange: ["state machines reject the change in entry {0}", "apply refuse {0}"],
};
/** The event that ends each kind of stall. */
const STALL_ENDINGS = {
  process: EVENTS.resume,
  disk: EVENTS.releaseDisk,
  apply: EVENTS.releaseApply,
  install: EVENTS.releaseInstall,
};
/** The text of a membership change, by the sign before its member in the command. */
const CHANGES = { "+": "add {0} as a voter", "~": "add {0} as a learner", "-": "remove {0}" };
/** The number of new members that one joint change can add. */
const MAX_JOINING = 2;

const FIELD = /\{(\d)\}/g;
/** The distance in pixels that a menu keeps from the edges of the window. */
const MARGIN = 8;

/** Return a command in the words of its menu, for the heading of a branch. It is "" for `cluster`. */
export function commandLabel(command) {
  const [verb, ...words] = command.split(" ");
  const links = words.join(" ").replace("|", "↔").replace("->", " → ");
  if (verb === "cluster") {
    return "";
  }
  if (verb === "holds") {
    return translate("your own logs");
  }
  if (verb === "heal" && links) {
    return translate(["links restored: {0}", links]);
  }
  if (verb === "without") {
    return translate(["rule disabled: {0}", words.join(" ")]);
  }
  if (verb === "with") {
    return translate(["rule enabled: {0}", words.join(" ")]);
  }
  if (verb === "cut" && /[↔→]/.test(links)) {
    return translate(["links cut: {0}", links]);
  }
  const changes = verb === "change" ? words.filter((word) => word[0] in CHANGES) : [];
  if (changes.length) {
    return changes.map((word) => translate(changeText(word))).join(", ");
  }
  for (const [text, template] of Object.values(EVENTS)) {
    const values = new RegExp(`^${template.replace(FIELD, "(\\S+)")}$`).exec(command)?.slice(1);
    if (values?.length && !text.includes("{")) {
      return translate(["{0}: {1}", values[0].replace(/#.*/, "").replace("->", " → "), text]);
    }
    if (values) {
      return translate([text, ...values]);
    }
  }
  return command; // no menu offers it: the user has written it in the URL
}

/** Return the text of a change such as "+n4". */
function changeText(word) {
  return [CHANGES[word[0]], word.slice(1)];
}

/** Return the row for an event, with its fields replaced by `values`. */
function rowOf([text, template], ...values) {
  return [[text, ...values], template.replace(FIELD, (_, field) => values[field])];
}

/** Return the members that have started by the step of `states`. */
function existingMembers(states) {
  return [...states.keys()].filter((member) => states[member].started);
}

function isActive({ up, stalls }) {
  return up && !stalls.includes("process");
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
    menu.rows.push(EVENTS.heal);
  }
  return menu;
}

/** @returns {Menu} */
export function ruleMenu(timeline, step) {
  const disabled = timeline.disabledRulesAt(step);
  const rows = page.rules.map((rule) =>
    disabled.includes(rule)
      ? [["✕ {0} is disabled: enable it", rule], `with ${rule}`]
      : [rule, `without ${rule}`],
  );
  return { title: "a rule is disabled or enabled", rows, at: step };
}

/** @returns {Menu} */
export function clusterMenu(timeline, step) {
  const states = timeline.statesAt(step);
  const names = existingMembers(states).map((member) => timeline.nameOf(member));
  const rows = [EVENTS.settle, EVENTS.lose];
  if (names.length > 1) {
    rows.push(["the network is partitioned …", (submit) => openPartitionForm(names, submit)]);
  }
  if (timeline.cutLinksAt(step).length) {
    rows.push(EVENTS.heal);
  }
  // State machines are deterministic, so the entry must be one that no member has applied.
  const applied = Math.max(...states.map((state) => state.applied));
  for (const index of new Set(states.flatMap((state) => state.changes))) {
    if (index > applied) {
      rows.push(rowOf(EVENTS.rejectChange, index));
    }
  }
  return { title: "the whole cluster", rows, at: step };
}

function messageMenu(timeline, step, { flight, number, status }) {
  // The picture also shows the message that this step has delivered. It was in flight one step earlier.
  const at = status === "arrived" ? step - 1 : step;
  const link = `${timeline.nameOf(flight.sender)}->${timeline.nameOf(flight.to)}`;
  const position = timeline.positionOnLink(number, at);
  const isReceiverPaused = timeline.statesAt(at)[flight.to].stalls.includes("process");
  const events = [EVENTS.drop, ...(isReceiverPaused ? [] : [EVENTS.deliver]), EVENTS.late, EVENTS.duplicate];
  const rows = events.map((event) => rowOf(event, position > 1 ? `${link}#${position}` : link));
  return { title: shortLabel(flight), rows, at };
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
  rows.push(...transportRows(timeline, step, first, second), ...transportRows(timeline, step, second, first));
  return { title: names.join(" — "), rows, at: step };
}

/** Return the rows for what the transport of `member` can report about `peer`, if the core reacts to it. */
function transportRows(timeline, step, member, peer) {
  const state = timeline.statesAt(step)[member];
  const events = [];
  if (!isActive(state)) {
    return [];
  }
  if (state.role === LEADER) {
    events.push(EVENTS.unreachable);
    const hasSentSnapshot = timeline.flights.some(
      ({ kind, sender, to, left }) => kind === "snapshot" && sender === member && to === peer && left <= step,
    );
    if (hasSentSnapshot) {
      events.push(EVENTS.snapshotSent, EVENTS.snapshotFailed);
    }
  } else if (state.leader === peer) {
    events.push(EVENTS.exited);
  }
  return events.map((event) => rowOf(event, timeline.nameOf(member), timeline.nameOf(peer)));
}

function memberMenu(timeline, step, member) {
  const state = timeline.statesAt(step)[member];
  const name = timeline.nameOf(member);
  const readId = 1000 + step;
  const events = state.stalls.map((component) => STALL_ENDINGS[component]);
  const submenus = [];
  if (!state.up) {
    events.push(EVENTS.restart, EVENTS.wipe);
  } else if (!isActive(state)) {
    events.push(EVENTS.crash, EVENTS.isolate);
  } else {
    if (state.role !== LEADER && MEMBERSHIP[state.seat] === "voter") {
      events.push(EVENTS.timeout);
    }
    events.push(EVENTS.crash, EVENTS.isolate, EVENTS.write, EVENTS.read);
    if (!state.stalls.includes("disk")) {
      events.push(EVENTS.holdDisk);
    }
    submenus.push(["the membership changes …", membershipMenu(timeline, step, member)]);
    submenus.push(["more events …", rareEventsMenu(timeline, step, member)]);
  }
  return { title: name, rows: [...events.map((event) => rowOf(event, name, readId)), ...submenus], at: step };
}

function rareEventsMenu(timeline, step, member) {
  const { role, voters, applied, base, stalls } = timeline.statesAt(step)[member];
  const name = timeline.nameOf(member);
  const events = [EVENTS.tick, EVENTS.tenTicks];
  if (applied > base && !stalls.includes("disk")) {
    events.push(EVENTS.compact);
  }
  if (!stalls.includes("apply")) {
    events.push(EVENTS.holdApply);
  }
  if (!stalls.includes("install")) {
    events.push(EVENTS.holdInstall);
  }
  const rows = events.map((event) => rowOf(event, name));
  if (role === LEADER) {
    for (const target of voters.filter((voter) => voter !== member)) {
      rows.push(rowOf(EVENTS.transfer, name, timeline.nameOf(target)));
    }
  }
  return { title: name, rows };
}

/** Return the changes to the configuration that `member` knows. It forwards a request to its leader. */
function membershipMenu(timeline, step, member) {
  const states = timeline.statesAt(step);
  const { voters, learners, joint } = states[member];
  const receiver = timeline.nameOf(member);
  const choicesFor = (name, isNew, signs) => {
    const changes = [...signs].map((sign) => [changeText(sign + name), sign + name]);
    return { name, isNew, changes };
  };
  const existing = existingMembers(states).map((other) => {
    const name = timeline.nameOf(other);
    if (voters.includes(other)) {
      return choicesFor(name, false, "-");
    }
    return choicesFor(name, false, learners.includes(other) ? "+-" : "+~");
  });
  const joining = unusedNames(timeline, states).map((name) => choicesFor(name, true, "+~"));

  const rows = joint ? [rowOf(EVENTS.leaveJoint, receiver)] : [];
  for (const { name, isNew, changes } of [joining[0], ...existing]) {
    const join = isNew ? `join ${name},` : "";
    rows.push(...changes.map(([text, change]) => [text, `${join}change ${receiver} ${change}`]));
  }
  const openForm = (submit) => openChangeForm(receiver, [...existing, ...joining], submit);
  rows.push(["several changes together …", openForm]);
  return { title: ["a client asks {0} to", receiver], rows };
}

/** Return the names of new members. The core derives the ID of such a member from its name. */
function unusedNames(timeline, states) {
  const existing = existingMembers(states).map((member) => timeline.nodes[member]);
  const names = [];
  for (let number = 1; names.length < MAX_JOINING; number++) {
    if (!existing.some(([name, id]) => name === `n${number}` || id === number.toString(16))) {
      names.push(`n${number}`);
    }
  }
  return names;
}

/**
 * Show a menu at the pointer, or in the middle of the window if a key has opened it.
 * @param {Menu} menu
 * @param {Event} event
 * @param {Submit} submit
 */
export function openMenu(menu, event, submit) {
  event.stopPropagation(); // a click that reaches the document closes the menu
  const position = { x: event.clientX || innerWidth / 2, y: event.clientY || innerHeight / 2 };
  drawMenu(menu, position, submit);
}

function drawMenu(menu, position, submit) {
  const box = byId("pop");
  box.replaceChildren();
  element(box, "h3", {}, translate(["What if … {0}", menu.title]));
  for (const [text, action] of menu.rows) {
    button(box, translate(text), (event) => {
      closeMenu();
      if (typeof action === "string") {
        submit(action.split(","));
      } else if (typeof action === "function") {
        action(submit);
      } else {
        event.stopPropagation();
        drawMenu(action, position, submit);
      }
    });
  }
  menu.decorate?.(box);
  box.hidden = false;
  box.style.left = "0"; // near the right edge, the box would shrink before it is measured
  box.style.left = `${clamp(position.x, MARGIN, innerWidth - box.offsetWidth - MARGIN)}px`;
  box.style.top = `${clamp(position.y, MARGIN, innerHeight - box.offsetHeight - MARGIN)}px`;
  box.querySelector("button").focus({ preventScroll: true });
}

export function closeMenu() {
  byId("pop").hidden = true;
}
