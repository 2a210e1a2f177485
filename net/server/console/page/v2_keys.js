// The keys of the v2 API, for the Keys view. They are read-only here, and separate from those of the v3 API.
// Keys are paths, and one request returns a whole directory.

import { request } from "./api.js";
import { encodeText } from "./bytes.js";
import { fact, h, note } from "./dom.js";
import { duration, size } from "./format.js";
import { linkTo, percentEncode } from "./route.js";
import { ValueDisplay } from "./value.js";

/** The v2 errors "Key not found" and "Not a directory". */
const ABSENT = [100, 104];

/** Keeps the digits of an index, which is a 64-bit JSON number. */
function keepIndexes(name, value, context) {
  return name.endsWith("Index") ? (context?.source ?? value) : value;
}

/** Return the node at a path, or null. */
async function readNode(store, path) {
  // The browser would resolve these segments, and request another path.
  if (/\/\.\.?(\/|$)/.test(`/${path}`)) return null;
  const address = `/v2/keys/${percentEncode(path.replace(/^\//, ""))}?sorted=true`;
  try {
    const { blob } = await request(address, { signal: store.signal });
    return JSON.parse(await blob.text(), keepIndexes).node;
  } catch (error) {
    if (ABSENT.includes(error.v2Code)) return null;
    throw error;
  }
}

function entryOf(node) {
  const path = encodeText(node.dir ? `${node.key}/` : node.key);
  return { path, isDirectory: Boolean(node.dir), badge: node.expiration ? "ttl" : "" };
}

/** @returns {Promise<import("./tree.js").Listing>} All entries of a directory. */
async function list(store, prefix) {
  const directory = await readNode(store, prefix);
  const entries = (directory?.nodes ?? []).map(entryOf);
  return { entries, total: entries.length, unlisted: 0 };
}

/** Return the details of a key. `previous` is the last result for the same key, or null. */
async function readKey(store, key, _revisions, previous) {
  const node = await readNode(store, key);
  const bytes = encodeText(node?.value ?? "");
  const known = previous?.display;
  return { key, node, display: known?.bytes === bytes ? known : new ValueDisplay(bytes, known?.preferred) };
}

/** Return the elements for a result of `readKey`. */
function renderKey({ key, node, display }) {
  if (!node) return note("Key not found. It will appear here when it is written.");
  if (node.dir) {
    const href = linkTo("keys", { api: "v2", prefix: key.replace(/\/?$/, "/") });
    return h("p", {}, "This is a ", h("a", { href }, "directory"), ".");
  }
  const facts = [
    fact("Modified at", node.modifiedIndex),
    fact("Created at", node.createdIndex),
    fact("Size", size(display.bytes.length)),
    fact("Expires", node.expiration ? `in ${duration(node.ttl ?? 0)}` : "never"),
  ];
  return [h("dl", { class: "facts" }, facts), display.render()];
}

export const v2 = { name: "v2", root: "/", unit: ["entry", "entries"], list, readKey, renderKey };
