// The keys of the v3 API, for the Keys view: directory listings, and one key with its history and lease.

import { callWithLeader, OUT_OF_RANGE } from "./api.js";
import { bytesOf, endOfPrefix, isBefore, UNBOUNDED } from "./bytes.js";
import { button, fact, h, note } from "./dom.js";
import { deleteKey, editKey } from "./edit.js";
import { duration, hexadecimal, plural, size } from "./format.js";
import { linkTo } from "./route.js";
import { session } from "./session.js";
import { describeChange, renderChange, ValueDisplay } from "./value.js";

const KEYS_PER_REQUEST = 300;

function addKey(entries, prefix, kv) {
  const key = bytesOf(kv.key);
  const slash = key.indexOf("/", prefix.length + 1); // a leading slash is part of the name
  if (slash < 0) {
    entries.push({ path: key, isDirectory: false, badge: kv.lease ? "lease" : "" });
    return;
  }
  const path = key.slice(0, slash + 1);
  if (entries.at(-1)?.path === path) entries.at(-1).count++;
  else entries.push({ path, isDirectory: true, count: 1 });
}

/**
 * Add the entries in one range until there are `wanted`. The scan skips the rest of each directory, and
 * takes the number of skipped keys from the counts of two responses.
 * @returns {Promise<{total: number, unlisted: number}>} The keys in the range, and those in no entry.
 */
async function listRange(store, prefix, { start, end }, entries, wanted) {
  function readFrom(cursor) {
    if (entries.length >= wanted) return store.read({ start: cursor, end }, { count_only: true });
    return store.read({ start: cursor, end }, { keys_only: true, limit: KEYS_PER_REQUEST });
  }

  /** Return the page after the last entry. `unseen` keys follow the last key that was read. */
  async function readAfterLast(unseen) {
    const last = entries.at(-1);
    if (!last.isDirectory) return readFrom(`${last.path}\0`);
    const cursor = endOfPrefix(last.path);
    const hasRest = cursor !== UNBOUNDED && isBefore(cursor, end);
    const next = hasRest ? await readFrom(cursor) : { kvs: [], count: 0 };
    last.count += unseen - next.count;
    return next;
  }

  let page = await readFrom(start);
  const total = page.count;
  // The last directory of the previous range can continue in this one.
  const continues = entries.at(-1)?.isDirectory && start.startsWith(entries.at(-1).path);
  if (continues && !page.kvs.length && total) page = await readAfterLast(total);
  while (page.kvs.length) {
    for (const kv of page.kvs) addKey(entries, prefix, kv);
    const unseen = page.count - page.kvs.length;
    if (!unseen) return { total, unlisted: 0 };
    page = await readAfterLast(unseen);
  }
  return { total, unlisted: page.count };
}

/** @returns {Promise<import("./tree.js").Listing>} At least `wanted` entries, if the prefix has as many. */
async function list(store, prefix, wanted) {
  const listing = { entries: [], total: 0, unlisted: 0 };
  for (const range of store.rangesOf(prefix)) {
    const { total, unlisted } = await listRange(store, prefix, range, listing.entries, wanted);
    listing.total += total;
    listing.unlisted += unlisted;
  }
  return listing;
}

/**
 * Return `{kv, older, change}` for the write that stored `kv`, or for a deletion, which has no version.
 * Without `older`, the history ends there.
 */
async function readWrite(store, kv) {
  const key = bytesOf(kv.key);
  const value = bytesOf(kv.value);
  const revision = String(BigInt(kv.mod_revision) - 1n);
  if (kv.version === "1") {
    return { kv, older: await store.getDeletion(key, revision), change: describeChange(null, value) };
  }
  try {
    const older = await store.get(key, { revision });
    const change = kv.version ? describeChange(bytesOf(older.value), value) : { summary: "Deleted." };
    return { kv, older, change };
  } catch (error) {
    if (error.code !== OUT_OF_RANGE) throw error;
    return { kv, older: null, change: { summary: "The history before this revision has been compacted." } };
  }
}

/** Return the last `wanted` writes of a key, newest first. Those in `known` are not read again. */
async function readHistory(store, newest, wanted, known) {
  const writes = [];
  let kv = newest;
  while (kv && writes.length < wanted) {
    const revision = kv.mod_revision;
    const write = known.find((other) => other.kv.mod_revision === revision) ?? (await readWrite(store, kv));
    writes.push(write);
    kv = write.older;
  }
  return writes;
}

async function describeLease(store, id) {
  if (!id) return "none";
  if (!store.isCurrent) return hexadecimal(id);
  const { TTL = 0 } = await callWithLeader("lease/timetolive", { ID: id }, store.signal);
  if (Number(TTL) < 0) return `${hexadecimal(id)}, expired`;
  return `${hexadecimal(id)}, expires in ${duration(TTL)} unless renewed`;
}

/** Return the `ValueDisplay` of a `KeyValue`. An unchanged value keeps what the user has expanded. */
function displayOf(kv, previous) {
  const bytes = bytesOf(kv.value);
  return previous?.display?.bytes === bytes
    ? previous.display
    : new ValueDisplay(bytes, previous?.display?.preferred);
}

/** Like `readKey`, for a key that does not exist. If it was deleted, `display` has its last value. */
async function readMissingKey(store, key, revisions, previous) {
  const isReadable = store.coversKey(key);
  const deletion = isReadable ? await store.getDeletion(key) : null;
  const history = await readHistory(store, deletion, revisions, previous?.history ?? []);
  const last = history[0]?.older;
  const display = last && displayOf(last, previous);
  return { key, isReadable, kv: null, display, history, longerKeys: await store.count(key) };
}

/** Return the details of a key. `previous` is the last result for the same key, or null. */
async function readKey(store, key, revisions, previous) {
  const head = store.coversKey(key) ? await store.get(key, { keys_only: true }) : null;
  if (!head) return readMissingKey(store, key, revisions, previous);
  const isUnchanged = previous?.kv?.mod_revision === head.mod_revision;
  const kv = isUnchanged ? previous.kv : await store.get(key);
  const display = isUnchanged ? previous.display : displayOf(kv, previous);
  const history = await readHistory(store, kv, revisions, previous?.history ?? []);
  const lease = await describeLease(store, kv.lease);
  return { key, kv, display, history, lease, isWritable: store.mayWrite(key) };
}

function historyItem({ kv, change }) {
  const version = kv.version && h("small", {}, `version ${kv.version}`);
  return h("li", {}, h("h4", {}, `Revision ${kv.mod_revision}`, version), renderChange(change));
}

function historySection(history, showOlder) {
  const writes = h("ol", { class: "past" }, history.map(historyItem));
  const older = history.at(-1).older && button("Older revisions", showOlder);
  return h("section", {}, h("h3", {}, "History"), writes, older);
}

function missingKey({ key, isReadable, display, history, longerKeys }, showOlder) {
  const link = h("a", { href: linkTo("keys", { prefix: key }) }, plural(longerKeys, "key"));
  const prefixNote = longerKeys > 0 && h("p", {}, "It is the prefix of ", link, ".");
  if (!isReadable) return [note("Your roles do not allow you to read this key."), prefixNote];
  if (!display) return [note("Key not found. It will appear here when it is written."), prefixNote];
  const deletion = h("b", {}, `This key was deleted at revision ${history[0].kv.mod_revision}.`);
  return [
    h("p", { class: "warn" }, deletion, " Its last value is below."),
    prefixNote,
    display.render(),
    historySection(history, showOlder),
  ];
}

/** Return the elements for a result of `readKey`. */
function renderKey(details, showOlder) {
  const { kv, display, history, lease, isWritable } = details;
  if (!kv) return missingKey(details, showOlder);
  const facts = [
    fact("Revision", kv.mod_revision),
    fact("Version", kv.version),
    fact("Created at", kv.create_revision),
    fact("Size", size(display.bytes.length)),
    fact("Lease", lease),
  ];
  const edit = button("Edit", () => editKey(kv), { id: "edit" });
  const remove = button("Delete ...", () => deleteKey(kv), { id: "delete", class: "danger" });
  return [
    h("dl", { class: "facts" }, facts),
    display.render(),
    session.allowsChanges && isWritable && h("div", { class: "row" }, edit, remove),
    historySection(history, showOlder),
  ];
}

export const v3 = { name: "", root: "", unit: ["key", "keys"], list, readKey, renderKey };
