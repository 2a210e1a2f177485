// Leases, locks and elections. The member finds the names of the locks and elections among all leases.
// As in etcd's recipes, the oldest key under `NAME/` is the holder, and the other keys there are waiting.

import { changeInDialog } from "./actions.js";
import { callWithLeader, mapConcurrently, requestJson } from "./api.js";
import { abbreviate, bytesOf, endOfPrefix, escapeBytes } from "./bytes.js";
import { button, h, meter, note, table } from "./dom.js";
import { Feed } from "./feed.js";
import { count, duration, hexadecimal } from "./format.js";
import { linkTo } from "./route.js";
import { refresh } from "./screen.js";
import { session } from "./session.js";
import { openStore, readIfChanged } from "./store.js";

const POLL_MS = 1500;
/** The leases, and the locks and elections, that each "Show more" adds. */
const PAGE_SIZE = 25;
/** As `LISTED_MAX` in local_state.py. */
const LISTED_MAX = 1000;
const WAITERS_SHOWN = 20;
const LABEL_BYTES = 200;

/** Return `{name, kvs, count}` with the oldest keys. `kvs` is null if the user may not read all keys. */
async function readQueue(store, name) {
  const prefix = `${name}/`;
  if (!store.coversPrefix(prefix)) return { name, kvs: null };
  const oldestFirst = { sort_target: "CREATE", sort_order: "ASCEND", limit: 1 + WAITERS_SHOWN };
  return { name, ...(await store.read({ start: prefix, end: endOfPrefix(prefix) }, oldestFirst)) };
}

async function readLeases(store, limit) {
  const summary = await requestJson(`/ui/leases?limit=${limit}`, { signal: store.signal });
  const queues = await mapConcurrently(summary.queues, (name) => readQueue(store, bytesOf(name)));
  return { ...summary, queues: queues.filter((queue) => queue.count !== 0) };
}

/** Return the `LeaseTimeToLive` responses by lease ID. Only the leader knows them. */
async function readTimes(store, { leases, queues }) {
  const times = new Map();
  if (!store.isCurrent) return times;
  const ids = new Set([...leases.map((lease) => lease.id), ...queues.map((queue) => queue.kvs?.[0].lease)]);
  ids.delete(undefined);
  await mapConcurrently([...ids], async (id) => {
    times.set(id, await callWithLeader("lease/timetolive", { ID: id }, store.signal));
  });
  return times;
}

function contenderLabel(kv) {
  if (kv.value) return abbreviate(bytesOf(kv.value), LABEL_BYTES);
  return kv.lease ? `lease ${hexadecimal(kv.lease)}` : abbreviate(bytesOf(kv.key), LABEL_BYTES);
}

function releaseNote(holder, times) {
  if (!holder.lease) return ", without a lease";
  const time = times.get(holder.lease);
  if (!time) return "";
  if (Number(time.TTL) < 0) return ", whose lease has expired";
  return `, released in ${duration(time.TTL ?? 0)} unless the lease is renewed`;
}

function queueCard({ name, kvs, count: contenders }, times) {
  const attributes = { class: "card contest", "data-contest": escapeBytes(name) };
  const link = h("a", { href: linkTo("keys", { prefix: `${name}/` }) }, escapeBytes(name || "/"));
  const title = h("h3", { class: "mono" }, link);
  if (!kvs)
    return h("article", attributes, title, note("The holder is unknown: you may not read all of its keys."));
  const [holder, ...waiters] = kvs;
  const isElection = kvs.some((kv) => kv.value);
  const release = h("span", { class: "quiet" }, releaseNote(holder, times));
  const items = waiters.map((kv) => h("li", {}, contenderLabel(kv)));
  return h(
    "article",
    attributes,
    h("header", {}, title, h("span", { class: "badge" }, isElection ? "election" : "lock")),
    h("p", {}, isElection ? "Leader: " : "Held by ", h("b", {}, contenderLabel(holder)), release),
    items.length ? h("ol", { class: "queue" }, items) : note("No waiters."),
    contenders > kvs.length && note(`and ${count(contenders - kvs.length)} more`),
  );
}

function revoke(lease) {
  const id = hexadecimal(lease.id);
  const effect = `Its keys, now ${count(lease.key_count)}, will be deleted, and its locks will be released.`;
  changeInDialog({
    title: "Revoke this lease?",
    content: h("p", {}, effect),
    label: "Revoke",
    confirmation: id,
    action: "Revoking the lease",
    act: () => callWithLeader("lease/revoke", { ID: lease.id }),
  });
}

function expiry(time) {
  if (!time) return "unknown";
  const left = Number(time.TTL ?? 0);
  if (left < 0) return "expired";
  const percent = Math.min(100, (100 * left) / Number(time.grantedTTL));
  return [`${duration(left)} of ${duration(time.grantedTTL)}`, meter(percent, percent < 25 ? "warn" : "")];
}

function attachedKeys({ first_key, key_count }) {
  if (!key_count) return "no keys";
  const key = bytesOf(first_key);
  const link = h("a", { href: linkTo("keys", { key }) }, abbreviate(key, LABEL_BYTES));
  return [link, key_count > 1 && h("small", {}, ` and ${count(key_count - 1)} more`)];
}

function leaseRow(lease, times) {
  const revocation = button("Revoke ...", () => revoke(lease), { class: "danger", id: `revoke-${lease.id}` });
  return h(
    "tr",
    {},
    h("td", { class: "mono" }, hexadecimal(lease.id)),
    h("td", {}, expiry(times.get(lease.id))),
    h("td", { class: "mono" }, attachedKeys(lease)),
    h("td", {}, session.allowsChanges && revocation),
  );
}

function render({ reading, times, limit, isPartial }, showMore) {
  const { leases, lease_count, queues, queue_count } = reading.content;
  const scope = isPartial ? " whose keys you may read" : "";

  function rest(total) {
    if (total <= limit) return null;
    const more = limit < LISTED_MAX && button("Show more", showMore);
    return h("p", { class: "row quiet" }, `The first ${count(limit)} of ${count(total)} are shown.`, more);
  }

  const cards = queues.map((queue) => queueCard(queue, times));
  const noCards = [
    `There are no locks or elections${scope}. Try: `,
    h("code", {}, "tercetctl lock demo"),
    ".",
  ];
  const rows = leases.map((lease) => leaseRow(lease, times));
  const leaseTable = h(
    "div",
    { class: "panel scroll" },
    table(["Lease", "Expires in, unless renewed", "Keys", ""], rows),
  );
  return [
    h("h1", {}, "Locks and elections"),
    cards.length ? h("section", { class: "cards" }, cards) : h("p", { class: "quiet panel" }, noCards),
    rest(queue_count),
    h("h1", {}, "Leases ", h("small", {}, count(lease_count), scope)),
    rows.length > 0 && leaseTable,
    rest(lease_count),
  ];
}

/** @returns {import("./screen.js").View} */
export function openLeases({ signal }) {
  let wanted = PAGE_SIZE;

  async function load(previous) {
    const limit = wanted;
    const { store, doubt } = await openStore(signal);
    const reading = await readIfChanged(store, previous?.reading, limit, () => readLeases(store, limit));
    const times = await readTimes(store, reading.content);
    return { reading, times, limit, isPartial: !store.coversPrefix(""), doubt: doubt || reading.doubt };
  }

  function showMore() {
    wanted = Math.min(LISTED_MAX, wanted + PAGE_SIZE);
    refresh();
  }

  return { feed: new Feed(load, POLL_MS, signal), render: (data) => render(data, showMore) };
}
