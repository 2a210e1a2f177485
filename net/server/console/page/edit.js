// Dialogs that create, edit and delete a key. Each change is a transaction that compares the key's revision,
// so it never overwrites what the user has not seen, and the user can repeat it after an unknown outcome.

import { Conflict, changeInDialog, showNotice } from "./actions.js";
import { callWithLeader } from "./api.js";
import { abbreviate, bytesOf, encodeText, escapeBytes, textOf, unescapeBytes } from "./bytes.js";
import { h, note } from "./dom.js";
import { size } from "./format.js";
import { linkTo } from "./route.js";

/** A browser's text area is too slow for more. */
const EDITABLE_BYTES_MAX = 500_000;
const CONFLICT_BYTES_SHOWN = 2000;

/**
 * Return how to edit a value in a text area, which turns every line ending into LF.
 * @returns {{text: string, encode: (text: string) => string, hint: string}} `encode(text)` is `bytes`.
 */
function editorFor(bytes) {
  const text = textOf(bytes);
  if (text !== null && !text.includes("\r")) return { text, encode: encodeText, hint: "" };
  if (text !== null && !/\r(?!\n)|(?<!\r)\n/.test(text)) {
    return {
      text: text.replaceAll("\r\n", "\n"),
      encode: (edited) => encodeText(edited.replaceAll("\n", "\r\n")),
      hint: "Lines end with CRLF, as in the stored value.",
    };
  }
  return {
    text: escapeBytes(bytes, "\n\t"),
    encode: unescapeBytes,
    hint: "The value is binary or has carriage returns. \\xNN is one byte, and \\x5c is a backslash.",
  };
}

/**
 * Apply an operation if the key is still as in `expected`, a `KeyValue` or null for no key.
 * @returns {Promise<{succeeded: boolean, current: ?object}>} `current` is the key if the comparison failed.
 */
async function applyIfUnchanged(key, expected, operation) {
  const response = await callWithLeader("kv/txn", {
    compare: [{ key, target: "MOD", result: "EQUAL", mod_revision: expected?.mod_revision ?? "0" }],
    success: [operation],
    failure: [{ request_range: { key } }],
  });
  const current = response.responses[0].response_range?.kvs?.[0] ?? null;
  return { succeeded: Boolean(response.succeeded), current };
}

function storedValue(kv, advice) {
  const bytes = bytesOf(kv.value);
  const value = h("pre", { class: "stored", tabindex: "0" }, abbreviate(bytes, CONFLICT_BYTES_SHOWN));
  return h("div", {}, note(`${advice} Revision ${kv.mod_revision} has this value:`), value);
}

function valueField(text) {
  const area = h("textarea", { name: "value", rows: 10, spellcheck: "false" });
  area.value = text;
  return area;
}

/** Open the editor for a `KeyValue` of the gateway. Saving keeps the key's lease. */
export function editKey(kv) {
  const bytes = bytesOf(kv.value);
  if (bytes.length > EDITABLE_BYTES_MAX) {
    showNotice(`The console edits values of up to ${size(EDITABLE_BYTES_MAX)}. Use tercetctl put.`, "bad");
    return;
  }
  const { text, encode, hint } = editorFor(bytes);
  const area = valueField(text);
  let expected = kv;

  async function act() {
    const value = btoa(encode(area.value));
    const put = { key: kv.key, value, lease: expected?.lease };
    const { succeeded, current } = await applyIfUnchanged(kv.key, expected, { request_put: put });
    // An earlier attempt with an unknown outcome may have stored the value.
    if (succeeded || (current && (current.value ?? "") === value)) return;
    expected = current;
    if (!current)
      throw new Conflict("the key has been deleted", note("Save again to create it, without a lease."));
    throw new Conflict("the key has been modified", storedValue(current, "Save again to overwrite it."));
  }

  changeInDialog({
    title: `Edit ${escapeBytes(bytesOf(kv.key))}`,
    content: [h("label", {}, "Value", area), hint && note(hint)],
    label: "Save",
    action: "Saving the key",
    act,
  });
}

/** After a confirmation, delete the key of a `KeyValue`. */
export function deleteKey(kv) {
  let expected = kv;

  async function act() {
    const operation = { request_delete_range: { key: kv.key } };
    const { succeeded, current } = await applyIfUnchanged(kv.key, expected, operation);
    if (succeeded || !current) return;
    expected = current;
    throw new Conflict("the key has been modified", storedValue(current, "Delete again to confirm."));
  }

  changeInDialog({
    title: "Delete this key?",
    content: h("p", {}, "Its history remains readable until the next compaction."),
    label: "Delete",
    confirmation: escapeBytes(bytesOf(kv.key)),
    action: "Deleting the key",
    act,
  });
}

/** Open the dialog for a new key, whose name starts as `prefix`. */
export function createKey(prefix) {
  const name = h("input", { name: "key", required: true, autocomplete: "off", spellcheck: "false" });
  name.value = escapeBytes(prefix);
  const area = valueField("");

  async function act(hasUnknownAttempt) {
    const key = unescapeBytes(name.value);
    const put = { key: btoa(key), value: btoa(encodeText(area.value)) };
    const { succeeded, current } = await applyIfUnchanged(put.key, null, { request_put: put });
    const wasCreatedEarlier = hasUnknownAttempt && (current?.value ?? "") === put.value;
    if (!succeeded && !wasCreatedEarlier) {
      throw new Conflict("the key already exists", storedValue(current, "Choose another name."));
    }
    location.hash = linkTo("keys", { prefix: key.startsWith(prefix) ? prefix : "", key });
  }

  changeInDialog({
    title: "New key",
    content: [h("label", {}, "Key", name), h("label", {}, "Value", area)],
    label: "Create",
    action: "Creating the key",
    act,
  });
}
