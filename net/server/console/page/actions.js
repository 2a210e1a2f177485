// Runs the user's actions and reports their outcomes. A change has failed only if its error is definite.
// After any other error, such as a timeout, its outcome is unknown.

import { button, byId, h } from "./dom.js";
import { refresh } from "./screen.js";
import { session } from "./session.js";

const NOTICE_MS = 6000;
let noticeTimer = 0;
/** The user who opened the dialog. */
let dialogOwner = "";
/** Whether the dialog is hidden until the next login. */
let isDialogSuspended = false;

/** A change that has had no effect, because the data is not what the user saw. */
export class Conflict extends Error {
  isDefinite = true;

  /** @param {?Node} details What the data is now. */
  constructor(message, details = null) {
    super(message);
    this.details = details;
  }
}

/** Show a message. Unless its kind is "good", it stays until it is dismissed or replaced. */
export function showNotice(text, kind = "") {
  const dismiss = () => byId("notice").replaceChildren();
  clearTimeout(noticeTimer);
  byId("notice").replaceChildren(
    h("p", { class: kind }, text, kind !== "good" && button("Dismiss", dismiss)),
  );
  if (kind === "good") noticeTimer = setTimeout(dismiss, NOTICE_MS);
}

function describeError(action, error) {
  if (error.isDefinite) return `${action} failed: ${error.message}.`;
  return `${action}: outcome unknown (${error.message}). It may have taken effect, or do so later.`;
}

/** Make a change that needs no dialog. `action` names it, as in "Promoting n4". */
export async function change(action, act) {
  showNotice(`${action} ...`);
  try {
    await act();
    showNotice(`${action} succeeded.`, "good");
  } catch (error) {
    showNotice(describeError(action, error), error.isDefinite ? "bad" : "warn");
  }
  refresh();
}

/** Run an action that changes nothing in the cluster, so that every error is a failure. */
export async function save(action, act) {
  showNotice(`${action} ...`);
  try {
    await act();
    showNotice(`${action} succeeded.`, "good");
  } catch (error) {
    showNotice(`${action} failed: ${error.message}.`, "bad");
  }
}

function discardDialog() {
  isDialogSuspended = false;
  byId("dialog").close();
  byId("dialog").replaceChildren();
}

/** Hide the dialog during a login, and show it again, with its text, if the same user logs in. */
export function adaptDialogToSession() {
  const dialog = byId("dialog");
  if (session.needsLogin) {
    isDialogSuspended = dialog.open;
    dialog.close();
  } else if (isDialogSuspended) {
    isDialogSuspended = false;
    if (dialogOwner === "" || dialogOwner === session.user) dialog.showModal();
    else discardDialog();
  }
}

function confirmationField(expected, submit) {
  function oninput(event) {
    submit.disabled = event.target.value !== expected;
  }
  submit.disabled = true;
  const input = h("input", { autocomplete: "off", spellcheck: "false", oninput });
  return h(
    "label",
    {},
    "This cannot be undone. Type ",
    h("b", { class: "mono" }, expected),
    " to confirm:",
    input,
  );
}

/**
 * Make a change from a dialog. After an error, the dialog stays open with what the user has typed.
 * @param {object} options
 * @param {string} options.title
 * @param {*} options.content The dialog's text and fields.
 * @param {string} options.label Of the submit button.
 * @param {string} options.action As for `change`.
 * @param {(hasUnknownAttempt: boolean) => Promise<*>} options.act Makes the change. The user may repeat it.
 * @param {string} [options.confirmation] What the user must type, for an irreversible change.
 */
export function changeInDialog({ title, content, label, action, act, confirmation }) {
  const dialog = byId("dialog");
  const submit = h("button", { type: "submit", class: confirmation ? "danger" : "main" }, label);
  const outcome = h("div", { id: "outcome", role: "alert" });
  let isPending = false;
  let hasUnknownAttempt = false;

  function report(error) {
    let text = describeError(action, error);
    if (hasUnknownAttempt && error.isDefinite) {
      text = `${action}: outcome unknown for an earlier attempt. This one was rejected: ${error.message}.`;
    }
    hasUnknownAttempt ||= !error.isDefinite;
    const kind = hasUnknownAttempt ? "warn" : "bad";
    outcome.replaceChildren(h("p", { class: kind }, text), error.details ?? "");
    // The user can close the dialog, and open another, while a request is pending.
    if (!dialog.open || !outcome.isConnected) showNotice(text, kind);
  }

  async function onsubmit(event) {
    event.preventDefault();
    if (isPending) return;
    isPending = true;
    outcome.replaceChildren(
      h("p", { class: "quiet" }, `${action} ... Closing this dialog does not undo it.`),
    );
    try {
      await act(hasUnknownAttempt);
      if (outcome.isConnected) discardDialog();
      showNotice(`${action} succeeded.`, "good");
    } catch (error) {
      report(error);
    }
    isPending = false;
    refresh();
  }

  const close = button("Close", () => dialog.close());
  const heading = h("h2", { id: "dialog-title" }, title);
  const proof = confirmation ? confirmationField(confirmation, submit) : null;
  const buttons = h("div", { class: "row end" }, close, submit);
  dialog.replaceChildren(h("form", { onsubmit }, heading, content, proof, outcome, buttons));
  dialogOwner = session.user;
  dialog.showModal();
}
