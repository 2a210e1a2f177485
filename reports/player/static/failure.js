/** A failed lab run: the violation, its hint, and the clients' calls. */

import { button, byId, element } from "./dom.js";
import { localize, translate } from "./i18n.js";

/**
 * @param {Object | null} failure A `FailureView`; null hides the sections.
 * @param {LabNumbering} numbering
 * @param {(step: number) => void} onSelect Called when the user follows a link to a step.
 */
export function drawFailure(failure, numbering, onSelect) {
  const box = byId("failure");
  box.hidden = !failure;
  byId("calls").hidden = !failure?.calls.length;
  if (!failure) {
    return;
  }
  const drawLink = (parent, number, text = number) => {
    button(parent, text, () => onSelect(numbering.stepOf(number)), { class: "step-link" });
  };
  box.replaceChildren();
  const callout = element(box, "div", { class: "broken" });
  drawLink(element(callout, "b"), numbering.last, translate(["Violation at step {0}", numbering.last]));
  element(callout, "span", { class: "detail" }, failure.detail);
  if (failure.warning) {
    element(callout, "p", {}, translate(failure.warning));
  }
  if (failure.hint) {
    const hint = element(box, "div", { class: "why" });
    element(hint, "b", {}, `${translate("Hint")} · ${translate(failure.source)}`);
    element(hint, "span", {}, localize(failure.hint));
  }
  const command = element(box, "p", { class: "hint" }, translate("Repeat this run:"));
  // Each argument is an element, so that no line break falls inside a flag.
  for (const argument of failure.command.split(" ")) {
    command.append(" ");
    element(command, "code", {}, argument);
  }
  drawCalls(failure.calls, drawLink);
}

function drawCalls(calls, drawLink) {
  const box = byId("calls");
  box.replaceChildren();
  const table = element(box, "table");
  const head = element(table, "tr");
  for (const name of [translate("client"), translate("call"), translate("result"), translate("step range")]) {
    element(head, "th", {}, name);
  }
  for (const call of calls) {
    const row = element(table, "tr");
    element(row, "td", {}, call.client);
    element(row, "td", {}, call.operation);
    element(row, "td", {}, call.returned ? call.result : translate("no result"));
    const range = element(row, "td");
    drawLink(range, call.called);
    range.append(" – ");
    if (call.returned) {
      drawLink(range, call.returned);
    }
  }
  requestAnimationFrame(() => {
    box.scrollTop = box.scrollHeight;
  });
}
