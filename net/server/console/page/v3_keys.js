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

/** Return `{kv, older, change}` for the write that stored `kv`. Without `older`, the history ends there. */
async function readWrite(store, kv) {
  const value = bytesOf(kv.value);
  if (kv.version === "1") return { kv, older: null, change: describeChange(null, value) };
  try {
    const older = await store.get(bytesOf(kv.key), { revision: String(BigInt(kv.mod_revision) - 1n) });
    return { kv, older, change: describeChange(bytesOf(older.value), value) };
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

/** Return the details of a key. `previous` is the last result for the same key, or null. */
async function readKey(store, key, revisions, previous) {
  const isReadable = store.coversKey(key);
  const head = isReadable ? await store.get(key, { keys_only: true }) : null;
  if (!head) return { key, isReadable, kv: null, longerKeys: await store.count(key) };
  const isUnchanged = previous?.kv?.mod_revision === head.mod_revision;
  const kv = isUnchanged ? previous.kv : await store.get(key);
  const display = isUnchanged
    ? previous.display
    : new ValueDisplay(bytesOf(kv.value), previous?.display?.preferred);
  const history = await readHistory(store, kv, revisions, previous?.history ?? []);
  return { key, kv, display, history, lease: await describeLease(store, kv.lease) };
}

function missingKey({ key, isReadable, longerKeys }) {
  const link = h("a", { href: linkTo("keys", { prefix: key }) }, plural(longerKeys, "key"));
  const denied = "Your roles do not allow you to read this key.";
  return [
    note(isReadable ? "Key not found. It will appear here when it is written." : denied),
    longerKeys > 0 && h("p", {}, "It is the prefix of ", link, "."),
  ];
}

function historyItem({ kv, change }) {
  const title = h("h4", {}, `Revision ${kv.mod_revision}`, h("small", {}, `version ${kv.version}`));
  return h("li", {}, title, renderChange(change));
}

/** Return the elements for a result of `readKey`. */
function renderKey(details, showOlder) {
  const { kv, display, history, lease } = details;
  if (!kv) return missingKey(details);
  const facts = [
    fact("Revision", kv.mod_revision),
    fact("Version", kv.version),
    fact("Created at", kv.create_revision),
    fact("Size", size(display.bytes.length)),
    fact("Lease", lease),
  ];
  const edit = button("Edit", () => editKey(kv), { id: "edit" });
  const remove = button("Delete ...", () => deleteKey(kv), { id: "delete", class: "danger" });
  const writes = h("ol", { class: "past" }, history.map(historyItem));
  const older = history.at(-1).older && button("Older revisions", showOlder);
  return [
    h("dl", { class: "facts" }, facts),
    display.render(),
    session.allowsChanges && h("div", { class: "row" }, edit, remove),
    h("section", {}, h("h3", {}, "History"), writes, older),
  ];
}

export const v3 = { name: "", root: "", unit: ["key", "keys"], list, readKey, renderKey };
