// The nodes of a `db.spread` block and the keys that they own. client/recipes/spread/view.py has the rows.
// The URL `#leases?spread=PREFIX&find=TEXT` shows only the keys of that block that start with the text.

import { requestJson } from "./api.js";
import { abbreviate, bytesOf, decodeText, encodeText, endOfPrefix, escapeBytes } from "./bytes.js";
import { h, note, table } from "./dom.js";
import { count, hexadecimal, plural, sum } from "./format.js";
import { currentRoute, linkTo, percentEncode } from "./route.js";
import { searchForm } from "./search_form.js";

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

/** Return the bytes for which the URL searches in a block; "" for none. */
function searchIn(prefix) {
  const { spread, find = "" } = currentRoute().parameters;
  return spread === prefix ? find : "";
}

/** Return a block whose owners list only the keys that start with its `find`. */
function withMatchingKeys(block) {
  const narrow = (owner) => ({ ...owner, keys: owner.keys.filter((key) => key.startsWith(block.find)) });
  const nodes = block.nodes.map(narrow);
  const unowned = narrow(block.unowned);
  const matchCount = sum([unowned, ...nodes].map((owner) => owner.keys.length));
  return { ...block, nodes, unowned, matchCount };
}

/** Return a block of a table with its rows instead of their buckets, or with the reason why they are unknown. */
async function withRows(store, block, tableName) {
  const name = abbreviate(tableName, LABEL_BYTES);
  const query = `table=${percentEncode(tableName)}&find=${percentEncode(block.find)}`;
  let response;
  try {
    response = await requestJson(`/ui/rows?${query}`, { signal: store.signal });
  } catch (error) {
    if (error.needsLogin || !error.isDefinite) throw error;
    return { ...block, unit: "bucket", caption: `The rows of ${name} are unknown: ${error.message}.` };
  }
  const { counts, rows, match_count: matchCount, search_problem: searchProblem } = response;
  const rowsByBucket = Map.groupBy(rows, ([_key, bucket]) => bucket);
  const rowsOf = (bucket) => (rowsByBucket.get(bucket) ?? []).map(([key]) => encodeText(key));
  // A warning about a bucket without rows remains, with the name of that bucket.
  function remarkOnRows(remark) {
    const [bucket] = remark.keys;
    if (counts[bucket]) return [{ ...remark, keys: rowsOf(bucket), share: counts[bucket] }];
    return remark.kind === "moved" ? [] : [remark];
  }
  const ownerOfRows = (owner) => ({
    ...owner,
    keys: owner.keys.flatMap(rowsOf).sort(ROW_ORDER.compare),
    share: sum(owner.keys.map((bucket) => counts[bucket] ?? 0)),
    remarks: owner.remarks.flatMap(remarkOnRows),
  });
  const part =
    matchCount > rows.length ? ` The shares count all, but only ${count(rows.length)} are named.` : "";
  return {
    ...block,
    nodes: block.nodes.map(ownerOfRows),
    unowned: ownerOfRows(block.unowned),
    unit: "row",
    caption: `The table ${name} has ${plural(sum(Object.values(counts)), "row")}.${part}`,
    matchCount,
    searchProblem,
  };
}

/**
 * Return `{prefix, find, nodes, unowned, unit, caption, matchCount}`, or `{prefix, problem}`. `unit` names what
 * the keys are. A node is `{lease, name, isSettled, share, keys, remarks}`, and `unowned` has the last three.
 * A remark is `{kind, text, share, keys}`. Each `share` counts all keys, even if `keys` has only some.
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
  if (nodeRows.count > NODES_MAX || Math.max(ownerRows.count, statusRows.count, listedKeys.size) > KEYS_MAX) {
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
    if (move) nodes.get(lease).remarks.push({ kind: "moved", text: move, share: 1, keys: [keyOf(claim)] });
  }
  for (const row of statusRows.kvs.filter((kv) => nodes.has(kv.lease))) {
    const node = nodes.get(row.lease);
    const [, kind, key] = STATUS_KEY.exec(bytesOf(row.key).slice(prefix.length)) ?? [];
    const text = `${STATUS_LABELS[kind]}: ${bytesOf(row.value)}`;
    if (kind === "settled") node.isSettled = true;
    else if (kind) node.remarks.push({ kind, text, share: 1, keys: [key] });
  }
  const unownedKeys = [...listedKeys.difference(new Set(claims.map(keyOf)))].sort();
  const withShare = (owner) => ({ ...owner, share: owner.keys.length });
  const block = {
    prefix,
    find: searchIn(prefix),
    nodes: [...nodes.values()].map(withShare).sort((a, b) => a.name.localeCompare(b.name)),
    unowned: withShare({ keys: unownedKeys, remarks: [] }),
    unit: "key",
  };
  // During a deployment, the nodes may name different tables. Then only the buckets are certain.
  const tables = new Set(listings.map((listing) => listing.table).filter(Boolean));
  return tables.size === 1 ? withRows(store, block, ...tables) : withMatchingKeys(block);
}

/** Return one line for each distinct remark, with its first keys. */
function remarkLines(remarks, unit) {
  return [...Map.groupBy(remarks, (remark) => remark.text)].map(([text, group]) => {
    const named = group.flatMap((remark) => remark.keys).slice(0, NAMED_KEYS_MAX);
    const keys = named.map((key) => abbreviate(key, LABEL_BYTES));
    const rest = sum(group.map((remark) => remark.share)) - named.length;
    if (rest) keys.push(named.length ? `and ${count(rest)} more` : plural(rest, unit));
    const line = `${abbreviate(text, LABEL_BYTES)} \u2014 ${keys.join(", ")}`;
    return group[0].kind === "moved" ? note(line) : h("div", { class: "warn" }, line);
  });
}

function ownerRow(title, { share, keys, remarks }, unit) {
  const badges = keys.map((key) => h("span", { class: "badge" }, abbreviate(key, LABEL_BYTES)));
  const cells = [
    title,
    plural(share, unit),
    [h("div", { class: "row" }, badges), remarkLines(remarks, unit)],
  ];
  return h("tr", {}, ...cells.map((cell) => h("td", {}, cell)));
}

/** Return the form that finds the owner of a key. It is absent if only the buckets of a table are known. */
function ownerSearch({ prefix, find, unit, matchCount, searchProblem }) {
  if (matchCount === undefined) return null;
  const search = {
    id: `find-owner-${escapeBytes(prefix)}`,
    text: decodeText(searchIn(prefix)) ?? "",
    placeholder: "Key or prefix",
    label: `Find the owner of a ${unit} by its key, or by the start of that`,
    linkFor: (text) => linkTo("leases", { spread: text && prefix, find: encodeText(text) }),
  };
  const matches = `${plural(matchCount, unit)} found for ${abbreviate(find, LABEL_BYTES)}`;
  return searchForm(search, find && h("p", { class: searchProblem && "bad" }, searchProblem || matches));
}

/** Return the panel for a result of `readSpread`. */
export function spreadPanel(block) {
  const { prefix, problem, nodes, unowned, unit, caption } = block;
  const attributes = { class: "panel spread", "data-spread": escapeBytes(prefix) };
  const title = h("h2", {}, h("a", { href: linkTo("keys", { prefix }) }, abbreviate(prefix, LABEL_BYTES)));
  if (problem) return h("section", attributes, title, note(`The owners are unknown: ${problem}.`));
  const rows = nodes.map((node) => {
    const details = note(`lease ${hexadecimal(node.lease)}${node.isSettled ? ", settled" : ""}`);
    return ownerRow([h("b", {}, abbreviate(node.name, LABEL_BYTES)), details], node, unit);
  });
  const unownedRow = unowned.share > 0 && ownerRow(h("b", { class: "warn" }, "No owner"), unowned, unit);
  const owners = table(["Node", "Share", "Keys"], [unownedRow, rows]);
  return h("section", attributes, title, caption && note(caption), ownerSearch(block), owners);
}
