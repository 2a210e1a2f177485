// Dialogs that create, edit and delete a key. Each change is a transaction that compares the key's revision,
// so it never overwrites what the user has not seen, and the user can repeat it after an unknown outcome.

import { Conflict, changeInDialog, showNotice } from "./actions.js";
import { callWithLeader } from "./api.js";
import { abbreviate, bytesOf, escapeBytes, unescapeBytes } from "./bytes.js";
import { h, note } from "./dom.js";
import { size } from "./format.js";
import { linkTo } from "./route.js";
import { ValueEditor } from "./value_editor.js";

/** A browser's text area is too slow for more. */
const EDITABLE_BYTES_MAX = 500_000;
const CONFLICT_BYTES_SHOWN = 2000;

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

/** Open the editor for a `KeyValue` of the gateway. Saving keeps the key's lease. */
export function editKey(kv) {
  const bytes = bytesOf(kv.value);
  if (bytes.length > EDITABLE_BYTES_MAX) {
    showNotice(`The console edits values of up to ${size(EDITABLE_BYTES_MAX)}. Use tercetctl put.`, "bad");
    return;
  }
  const editor = new ValueEditor(bytes);
  let expected = kv;

  async function act() {
    const value = btoa(editor.bytes);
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
    content: editor.elements,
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
  const editor = new ValueEditor("");

  async function act(hasUnknownAttempt) {
    const key = unescapeBytes(name.value);
    const put = { key: btoa(key), value: btoa(editor.bytes) };
    const { succeeded, current } = await applyIfUnchanged(put.key, null, { request_put: put });
    const wasCreatedEarlier = hasUnknownAttempt && (current?.value ?? "") === put.value;
    if (!succeeded && !wasCreatedEarlier) {
      throw new Conflict("the key already exists", storedValue(current, "Choose another name."));
    }
    location.hash = linkTo("keys", { prefix: key.startsWith(prefix) ? prefix : "", key });
  }

  changeInDialog({
    title: "New key",
    content: [h("label", {}, "Key", name), editor.elements],
    label: "Create",
    action: "Creating the key",
    act,
  });
}
