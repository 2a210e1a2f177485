// Runs the user's actions and reports their outcomes. A change has failed only if its error is definite.
// After any other error, such as a timeout, its outcome is unknown.
// Notices and dialogs have the `signal` of their session, and only that session's user ever sees them.

import { button, byId, h } from "./dom.js";
import { redraw, refresh } from "./screen.js";
import { session } from "./session.js";

const NOTICE_MS = 6000;
/** `{element, signal}`, or null. */
let notice = null;
/** The open dialog as `{form, signal}`, or null. During a login, it is not in the page. */
let openDialog = null;
/** The names of the actions that are running, or whose effects the view does not show yet. */
const pendingActions = new Set();

/** A change that has had no effect, because the data is not what the user saw. */
export class Conflict extends Error {
  isDefinite = true;

  /** @param {?Node} details What the data is now. */
  constructor(message, details = null) {
    super(message);
    this.details = details;
  }
}

function isVisible(part) {
  return part !== null && !part.signal.aborted && !session.needsLogin;
}

function drawNotice() {
  byId("notice").replaceChildren(isVisible(notice) ? notice.element : "");
}

function drawDialog() {
  const dialog = byId("dialog");
  dialog.close();
  dialog.replaceChildren(isVisible(openDialog) ? openDialog.form : "");
  if (isVisible(openDialog)) dialog.showModal();
  // Escape closes the dialog. The call above causes this event too, but later.
  dialog.onclose = () => !dialog.open && isVisible(openDialog) && closeDialog();
}

/** Hide the notice and the dialog during a login, and show them again if the same user logs in. */
export function adaptActionsToSession() {
  drawNotice();
  drawDialog();
}

/** Show a message. Unless its kind is "good", it stays until it is dismissed or replaced. */
export function showNotice(text, kind = "", signal = session.signal) {
  if (signal.aborted) return;
  const element = h("p", { class: kind }, text, kind !== "good" && button("Dismiss", dismiss));
  function dismiss() {
    if (notice?.element !== element) return;
    notice = null;
    drawNotice();
  }
  notice = { element, signal };
  drawNotice();
  if (kind === "good") setTimeout(dismiss, NOTICE_MS);
}

/** Cancel the second click of a double click on an action. By then, another action may be in its place. */
export function ignoreDoubleClick(event) {
  if (event.detail < 2 || !event.target.closest("[data-action], dialog button")) return;
  event.preventDefault();
  event.stopPropagation();
}

function describeError(action, error) {
  if (error.isDefinite) return `${action} failed: ${error.message}.`;
  return `${action}: outcome unknown (${error.message}). It may have taken effect, or do so later.`;
}

/** `describe(error)` returns the text and the kind of a notice. */
function actionButton(label, action, act, describe, attributes) {
  async function run() {
    if (pendingActions.has(action)) return;
    const { signal } = session;
    pendingActions.add(action);
    redraw();
    showNotice(`${action} ...`);
    try {
      await act();
      showNotice(`${action} succeeded.`, "good", signal);
    } catch (error) {
      showNotice(...describe(error), signal);
    }
    await refresh();
    pendingActions.delete(action);
    redraw();
  }
  // With `disabled`, the button would lose the focus.
  const state = { "data-action": true, "aria-disabled": String(pendingActions.has(action)) };
  return button(label, run, { ...state, ...attributes });
}

/** Return the button for a change that needs no dialog. `action` names it, as in "Promoting n4". */
export function changeButton(label, action, act, attributes = {}) {
  const describe = (error) => [describeError(action, error), error.isDefinite ? "bad" : "warn"];
  return actionButton(label, action, act, describe, attributes);
}

/** Return the button for an action that changes nothing in the cluster, so that every error is a failure. */
export function saveButton(label, action, act) {
  return actionButton(label, action, act, (error) => [`${action} failed: ${error.message}.`, "bad"]);
}

/** Return a text without the differences that a reader cannot see, or can easily miss. */
function appearanceOf(text) {
  const visible = text.normalize().replace(/\p{Cf}/gu, "");
  return visible.replace(/\s+/g, " ").trim();
}

function confirmationField(expected, submit) {
  function oninput(event) {
    submit.disabled = appearanceOf(event.target.value) !== appearanceOf(expected);
  }
  submit.disabled = true;
  const input = h("input", { autocomplete: "off", autocapitalize: "off", spellcheck: "false", oninput });
  return h(
    "label",
    {},
    "This cannot be undone. Type ",
    h("b", { class: "mono" }, expected),
    " to confirm:",
    input,
  );
}

function closeDialog() {
  openDialog = null;
  drawDialog();
}

/**
 * Make a change from a dialog. After an error, the dialog stays open with what the user has typed.
 * @param {object} options
 * @param {string} options.title
 * @param {*} options.content The dialog's text and fields.
 * @param {string} options.label Of the submit button.
 * @param {string} options.action As for `changeButton`.
 * @param {(hasUnknownAttempt: boolean) => Promise<*>} options.act Makes the change. The user may repeat it.
 * @param {(result: *) => string} [options.describeResult] Returns the notice for the result of `act`.
 * @param {string} [options.confirmation] What the user must type, for an irreversible change.
 */
export function changeInDialog({ title, content, label, action, act, describeResult, confirmation }) {
  const { signal } = session;
  const submit = h("button", { type: "submit", class: confirmation ? "danger" : "main" }, label);
  const outcome = h("div", { id: "outcome", role: "alert" });
  // The user can close the dialog, and open another, while a request is pending.
  const isOpen = () => openDialog?.form.contains(outcome);
  let hasUnknownAttempt = false;

  function report(error) {
    let text = describeError(action, error);
    if (hasUnknownAttempt && error.isDefinite) {
      text = `${action}: outcome unknown for an earlier attempt. This one was rejected: ${error.message}.`;
    }
    hasUnknownAttempt ||= !error.isDefinite;
    const kind = hasUnknownAttempt ? "warn" : "bad";
    outcome.replaceChildren(h("p", { class: kind }, text), error.details ?? "");
    if (!isOpen()) showNotice(text, kind, signal);
  }

  async function onsubmit(event) {
    event.preventDefault();
    if (submit.ariaDisabled === "true") return;
    submit.ariaDisabled = "true";
    outcome.replaceChildren(
      h("p", { class: "quiet" }, `${action} ... Closing this dialog does not undo it.`),
    );
    try {
      const result = await act(hasUnknownAttempt);
      if (isOpen()) closeDialog();
      showNotice(describeResult?.(result) ?? `${action} succeeded.`, "good", signal);
    } catch (error) {
      report(error);
    }
    submit.ariaDisabled = "false";
    refresh();
  }

  const heading = h("h2", { id: "dialog-title" }, title);
  const proof = confirmation ? confirmationField(confirmation, submit) : null;
  const buttons = h("div", { class: "row end" }, button("Close", closeDialog), submit);
  openDialog = { form: h("form", { onsubmit }, heading, content, proof, outcome, buttons), signal };
  drawDialog();
}
