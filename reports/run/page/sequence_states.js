/** The text of the current step, and a card with the state of each host after it. */

import { button, byId, classes, element } from "../../player/static/dom.js";
import { startOf } from "./sequence_run.js";

/** Of a longer value, only the part that differs is marked. */
const SHORT_VALUE_CHARS = 40;

/** Describe a step. `since` is the step that is shown before it, or -1. `names` label the hosts. */
export function drawStep(run, step, since, names) {
  const box = byId("now");
  const { text, remark, ...origin } = run.describe(step, names);
  const omitted = step - since - 1;
  const gap = omitted && `after ${omitted.toLocaleString("en")} omitted ${omitted === 1 ? "step" : "steps"}`;
  const heading = headingOf(origin);
  const whole = `${text} ${remark}`.trim();
  box.replaceChildren();
  box.scrollTop = 0;
  element(box, "div", { class: "when" }, gap ? `${heading} · ${gap}` : heading);
  element(box, "div", { class: "what" }, startOf(whole));
  if (startOf(whole) !== whole || box.scrollHeight > box.clientHeight) {
    const show = () => showWhole(headingOf(run.describe(step)), whole);
    box.prepend(button(box, "show all", show, { id: "show-whole" }));
  }
}

function headingOf({ time, actor }) {
  return `${time} s${actor && ` · ${actor}`}`;
}

function showWhole(heading, text) {
  const dialog = byId("whole");
  byId("whole-title").textContent = heading;
  dialog.querySelector("pre").textContent = text;
  dialog.showModal();
  dialog.querySelector("pre").scrollTop = 0;
}

/** Draw the state of each host after a step, and mark what has changed after the step `since`. */
export function drawStates(run, step, since) {
  const box = byId("states");
  const { scrollTop } = box;
  const spans = run.spansAt(step);
  const hosts = [...run.hosts.keys()];
  const hasState = (host) => run.histories[host].size > 0;
  box.replaceChildren();
  for (const host of [...hosts.filter(hasState), ...hosts.filter((other) => !hasState(other))]) {
    const own = spans.filter((span) => span.host === host);
    const isDown = own.some(({ kind }) => kind === "down");
    const flags = { down: isDown, active: run.steps[step].host === host, stateless: !hasState(host) };
    const card = element(box, "div", { class: classes("host-card", flags) });
    const heading = element(card, "h3");
    element(heading, "b", {}, run.hosts[host]);
    if (isDown) {
      element(heading, "strong", {}, "down");
      continue;
    }
    for (const { label } of own.filter(({ kind }) => kind === "fault")) {
      element(heading, "small", {}, label);
    }
    if (hasState(host)) {
      drawFields(card, run.fieldsAt(host, step, since), step, since);
    }
  }
  if (!hosts.some(hasState)) {
    element(box, "p", { class: "quiet" }, "To see the state of a host, call tercet.expose in its program.");
  }
  box.scrollTop = scrollTop;
  revealChange(box);
}

function drawFields(card, fields, step, since) {
  let hasOmittedChange = false;
  for (const { name, text, old, changedAt } of fields) {
    const isOwn = changedAt === step;
    // A long value can change beyond the end of its text, so the step decides, and not the text.
    const isChanged = isOwn || (changedAt > since && text !== old);
    const line = element(card, "p", { class: classes("field", { changed: isChanged, earlier: !isOwn }) });
    element(line, "span", {}, name);
    line.append(" = ");
    if (isChanged) {
      drawChange(line, old, text);
      hasOmittedChange ||= !isOwn;
    } else {
      line.append(text);
    }
  }
  if (hasOmittedChange) {
    element(card, "p", { class: "quiet" }, "changed in omitted steps");
  } else if (!fields.length) {
    element(card, "p", { class: "quiet" }, "no state");
  }
}

/** Append the old and the new text of a field. Null means that the field does not exist. */
function drawChange(line, old, text) {
  const isLong = old !== null && text !== null && text.length > SHORT_VALUE_CHARS;
  const [before, removed, added, after] = isLong ? splitAtDifference(old, text) : ["", old, text, ""];
  line.append(before);
  if (removed) {
    element(line, "del", {}, removed);
  }
  if (added) {
    element(line, "ins", {}, added);
  }
  line.append(after);
}

/** Return the common start of two texts, the middle of each, and their common end. No word is split. */
function splitAtDifference(old, text) {
  const [oldWords, words] = [old, text].map((each) => each.match(/[\p{L}\p{N}_.-]+|./gsu) ?? []);
  const most = Math.min(oldWords.length, words.length);
  let start = 0;
  while (start < most && oldWords[start] === words[start]) {
    start++;
  }
  let end = 0;
  while (start + end < most && oldWords.at(-1 - end) === words.at(-1 - end)) {
    end++;
  }
  const middle = (list) => list.slice(start, list.length - end);
  const parts = [words.slice(0, start), middle(oldWords), middle(words), words.slice(words.length - end)];
  return parts.map((part) => part.join(""));
}

/** Scroll the box, but not the page, to the card of the step's host, and then to its first change. */
function revealChange(box) {
  const card = box.querySelector(".active:is(.down, :not(.stateless))");
  const change = card?.querySelector(".changed:not(.earlier) :is(del, ins)");
  for (const target of [card, change].filter(Boolean)) {
    const view = box.getBoundingClientRect();
    const { top, bottom } = target.getBoundingClientRect();
    box.scrollTop += Math.min(top - view.top, Math.max(0, bottom - view.bottom));
  }
}
