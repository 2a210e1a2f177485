// The nodes of a `db.spread` block and the keys that they own. client/recipes/spread/view.py has the rows.

import { abbreviate, bytesOf, decodeText, encodeText, endOfPrefix, escapeBytes } from "./bytes.js";
import { h, note, table } from "./dom.js";
import { count, hexadecimal, plural } from "./format.js";
import { linkTo } from "./route.js";

/** A listing has the key of a contender, so the member reports each block as a queue with such a name. */
export const SPREAD_QUEUE = /^(tercet\/spread\/[^/]+\/)nodes$/;
const STATUS_KEY = /^status\/\w+\/(settled|failing|stopping)\/?(.*)$/s;
const STATUS_LABELS = { failing: "Failing here", stopping: "Slow to stop" };
const NAMED_KEYS_MAX = 5;
const NODES_MAX = 64;
const KEYS_MAX = 8192;
const LABEL_BYTES = 256;

/** Return `{lease, name, listedKeys}`, or null for a listing that another program has damaged. */
function parseListing(kv) {
  try {
    const { node, keys } = JSON.parse(decodeText(bytesOf(kv.value)));
    return { lease: kv.lease, name: encodeText(node), listedKeys: keys.map(encodeText) };
  } catch {
    return null;
  }
}

/** Return `{name, move}`. `move` says where the key has come from, or is undefined. */
function parseClaim(kv) {
  try {
    const { node, move } = JSON.parse(decodeText(bytesOf(kv.value)));
    return { name: encodeText(node), move: move && encodeText(`Moved from ${move[0]}: ${move[1]}`) };
  } catch {
    return { name: bytesOf(kv.value) };
  }
}

/**
 * Return `{prefix, nodes, unowned}`, or `{prefix, problem}`.
 * A node is `{lease, name, keys, isSettled, remarks}`, and a remark is `{kind, text, key}`.
 */
export async function readSpread(store, queueName) {
  const [, prefix] = SPREAD_QUEUE.exec(queueName);
  if (!store.coversPrefix(prefix)) return { prefix, problem: "you may not read all of the block's keys" };
  const read = (start, limit) => store.read({ start, end: endOfPrefix(start) }, { limit });
  const keyOf = (claim) => bytesOf(claim.key).slice(`${prefix}owners/`.length);
  const nodeRows = await read(`${prefix}nodes/`, NODES_MAX);
  const ownerRows = await read(`${prefix}owners/`, KEYS_MAX);
  const statusRows = await read(`${prefix}status/`, KEYS_MAX);
  const listings = nodeRows.kvs.map(parseListing).filter((listing) => listing?.lease);
  const listedKeys = new Set(listings.flatMap((listing) => listing.listedKeys));
  if (nodeRows.count > NODES_MAX || ownerRows.count > KEYS_MAX || listedKeys.size > KEYS_MAX) {
    return { prefix, problem: `the block has more than ${NODES_MAX} nodes or ${count(KEYS_MAX)} keys` };
  }
  const nodes = new Map(listings.map(({ lease, name }) => [lease, { lease, name, keys: [], remarks: [] }]));
  const claims = ownerRows.kvs.filter((kv) => kv.lease);
  for (const claim of claims) {
    const { lease } = claim;
    const { name, move } = parseClaim(claim);
    // A node without a listing keeps each claim until its task has ended.
    if (!nodes.has(lease)) nodes.set(lease, { lease, name: `${name} (leaving)`, keys: [], remarks: [] });
    nodes.get(lease).keys.push(keyOf(claim));
    if (move) nodes.get(lease).remarks.push({ kind: "moved", text: move, key: keyOf(claim) });
  }
  for (const row of statusRows.kvs.filter((kv) => nodes.has(kv.lease))) {
    const node = nodes.get(row.lease);
    const [, kind, key] = STATUS_KEY.exec(bytesOf(row.key).slice(prefix.length)) ?? [];
    if (kind === "settled") node.isSettled = true;
    else if (kind) node.remarks.push({ kind, text: `${STATUS_LABELS[kind]}: ${bytesOf(row.value)}`, key });
  }
  const unowned = [...listedKeys.difference(new Set(claims.map(keyOf)))].sort();
  return { prefix, nodes: [...nodes.values()].sort((a, b) => a.name.localeCompare(b.name)), unowned };
}

/** Return one line for each distinct remark, with its first keys. */
function remarkLines(remarks) {
  return [...Map.groupBy(remarks, (remark) => remark.text)].map(([text, group]) => {
    const keys = group.slice(0, NAMED_KEYS_MAX).map(({ key }) => abbreviate(key, LABEL_BYTES));
    if (group.length > keys.length) keys.push(`and ${count(group.length - keys.length)} more`);
    const line = `${abbreviate(text, LABEL_BYTES)} \u2014 ${keys.join(", ")}`;
    return group[0].kind === "moved" ? note(line) : h("div", { class: "warn" }, line);
  });
}

function ownerRow(owner, keys, remarks = []) {
  const badges = keys.map((key) => h("span", { class: "badge" }, abbreviate(key, LABEL_BYTES)));
  const cells = [
    owner,
    plural(keys.length, "key"),
    [h("div", { class: "row" }, badges), remarkLines(remarks)],
  ];
  return h("tr", {}, ...cells.map((cell) => h("td", {}, cell)));
}

/** Return the panel for a result of `readSpread`. */
export function spreadPanel({ prefix, problem, nodes, unowned }) {
  const attributes = { class: "panel spread", "data-spread": escapeBytes(prefix) };
  const title = h("h2", {}, h("a", { href: linkTo("keys", { prefix }) }, abbreviate(prefix, LABEL_BYTES)));
  if (problem) return h("section", attributes, title, note(`The owners are unknown: ${problem}.`));
  const rows = nodes.map(({ lease, name, keys, isSettled, remarks }) => {
    const details = note(`lease ${hexadecimal(lease)}${isSettled ? ", settled" : ""}`);
    return ownerRow([h("b", {}, abbreviate(name, LABEL_BYTES)), details], keys, remarks);
  });
  const unownedRow = unowned.length > 0 && ownerRow(h("b", { class: "warn" }, "No owner"), unowned);
  return h("section", attributes, title, table(["Node", "Share", "Keys"], [unownedRow, rows]));
}
