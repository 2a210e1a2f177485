// The nodes of a `db.spread` block and the keys that they own. client/recipes/spread/view.py has the rows.

import { requestJson } from "./api.js";
import { abbreviate, bytesOf, decodeText, encodeText, endOfPrefix, escapeBytes } from "./bytes.js";
import { h, note, table } from "./dom.js";
import { count, hexadecimal, plural } from "./format.js";
import { linkTo, percentEncode } from "./route.js";

const STATUS_KEY = /^status\/\w+\/(settled|failing|stopping)\/?(.*)$/s;
const STATUS_LABELS = { failing: "Failing here", stopping: "Slow to stop" };
const NAMED_KEYS_MAX = 5;
const NODES_MAX = 64;
const KEYS_MAX = 8192;
const LABEL_BYTES = 256;
const ROW_ORDER = new Intl.Collator("en", { numeric: true });

/** Return `{lease, name, listedKeys, table}`, or null for a listing that another program has damaged. */
function parseListing(kv) {
  try {
    const { node, keys, table: name } = JSON.parse(decodeText(bytesOf(kv.value)));
    const source = name && encodeText(name);
    return { lease: kv.lease, name: encodeText(node), listedKeys: keys.map(encodeText), table: source };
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

/** Return a block of a table with its rows instead of their buckets, or with the reason why they are unknown. */
async function withRows(store, block, tableName) {
  const name = abbreviate(tableName, LABEL_BYTES);
  let response;
  try {
    response = await requestJson(`/ui/rows?table=${percentEncode(tableName)}`, { signal: store.signal });
  } catch (error) {
    if (error.needsLogin || !error.isDefinite) throw error;
    return { ...block, unit: "bucket", caption: `The rows of ${name} are unknown: ${error.message}.` };
  }
  const { rows, row_count: total } = response;
  const rowsByBucket = Map.groupBy(rows, ([_key, bucket]) => bucket);
  const rowsOf = (bucket) => (rowsByBucket.get(bucket) ?? []).map(([key]) => encodeText(key));
  const inOrder = (buckets) => buckets.flatMap(rowsOf).sort(ROW_ORDER.compare);
  // A bucket without a listed row may have later ones, so a warning about it remains.
  function remarksOnRows(remark) {
    const keys = rowsOf(remark.key);
    if (!keys.length && remark.kind !== "moved") return [remark];
    return keys.map((key) => ({ ...remark, key }));
  }
  const nodes = block.nodes.map((node) => {
    return { ...node, keys: inOrder(node.keys), remarks: node.remarks.flatMap(remarksOnRows) };
  });
  const part = total > rows.length ? ` Only the first ${count(rows.length)} are shown and counted here.` : "";
  const caption = `The table ${name} has ${plural(total, "row")}.${part}`;
  return { ...block, nodes, unowned: inOrder(block.unowned), unit: "row", caption };
}

/**
 * Return `{prefix, nodes, unowned, unit, caption}`, or `{prefix, problem}`. `unit` names what the keys are.
 * A node is `{lease, name, keys, isSettled, remarks}`, and a remark is `{kind, text, key}`.
 */
export async function readSpread(store, prefix) {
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
  const sortedNodes = [...nodes.values()].sort((a, b) => a.name.localeCompare(b.name));
  const block = { prefix, nodes: sortedNodes, unowned, unit: "key" };
  // During a deployment, the nodes may name different tables. Then only the buckets are certain.
  const tables = new Set(listings.map((listing) => listing.table).filter(Boolean));
  return tables.size === 1 ? withRows(store, block, ...tables) : block;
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

function ownerRow(owner, keys, unit, remarks = []) {
  const badges = keys.map((key) => h("span", { class: "badge" }, abbreviate(key, LABEL_BYTES)));
  const cells = [
    owner,
    plural(keys.length, unit),
    [h("div", { class: "row" }, badges), remarkLines(remarks)],
  ];
  return h("tr", {}, ...cells.map((cell) => h("td", {}, cell)));
}

/** Return the panel for a result of `readSpread`. */
export function spreadPanel({ prefix, problem, nodes, unowned, unit, caption }) {
  const attributes = { class: "panel spread", "data-spread": escapeBytes(prefix) };
  const title = h("h2", {}, h("a", { href: linkTo("keys", { prefix }) }, abbreviate(prefix, LABEL_BYTES)));
  if (problem) return h("section", attributes, title, note(`The owners are unknown: ${problem}.`));
  const rows = nodes.map(({ lease, name, keys, isSettled, remarks }) => {
    const details = note(`lease ${hexadecimal(lease)}${isSettled ? ", settled" : ""}`);
    return ownerRow([h("b", {}, abbreviate(name, LABEL_BYTES)), details], keys, unit, remarks);
  });
  const unownedRow = unowned.length > 0 && ownerRow(h("b", { class: "warn" }, "No owner"), unowned, unit);
  const owners = table(["Node", "Share", "Keys"], [unownedRow, rows]);
  return h("section", attributes, title, caption && note(caption), owners);
}
