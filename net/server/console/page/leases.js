// Leases and the recipes that are built on them: locks, elections, semaphores, barriers and spread blocks.
// A contender is a key `NAME/ID` that is attached to the lease ID. The member finds the names among all leases.

import { changeInDialog } from "./actions.js";
import { callWithLeader, mapConcurrently, requestJson } from "./api.js";
import { abbreviate, bytesOf, encodeText, endOfPrefix, escapeBytes } from "./bytes.js";
import { button, h, meter, note, table } from "./dom.js";
import { Feed } from "./feed.js";
import { count, duration, hexadecimal, plural, workerName } from "./format.js";
import { linkTo } from "./route.js";
import { refresh } from "./screen.js";
import { session } from "./session.js";
import { readSpread, spreadPanel } from "./spread.js";
import { openStore, readIfChanged } from "./store.js";

const POLL_MS = 1500;
/** The leases, and the cards, that each "Show more" adds. */
const PAGE_SIZE = 25;
/** As `LISTED_MAX` in local_state.py. */
const LISTED_MAX = 1000;
const WAITERS_SHOWN = 20;
const LABEL_BYTES = 200;
/** The value of a contender, except in an election: `recipe_label` in client/recipes/contenders.py. */
const RECIPE_LABEL = /^tercet:(lock|semaphore|barrier):([1-9]\d*)(?: (.*))?$/s;

function isContender(name, kv) {
  if (!kv.lease) return false;
  // Clients differ in how they format a negative ID.
  const ids = [BigInt(kv.lease), BigInt.asUintN(64, BigInt(kv.lease))];
  return ids.some((id) => bytesOf(kv.key) === `${name}/${id.toString(16)}`);
}

/** Return a contender's recipe, its number of holders or parties, and its `HOST:PID` if it has one. */
function recipeOf(kv) {
  const label = RECIPE_LABEL.exec(bytesOf(kv.value ?? ""));
  if (label) return { kind: label[1], size: Number(label[2]), process: label[3] };
  return { kind: kv.value ? "election" : "lock", size: 1 };
}

/**
 * Return `{name, contenders, otherKeys, unread}`: the oldest keys under `NAME/`, and the number of later ones.
 * `contenders` is null if the user may not read all keys.
 */
async function readQueue(store, name) {
  const prefix = `${name}/`;
  if (!store.coversPrefix(prefix)) return { name, contenders: null };

  async function readOldest(limit) {
    const oldestFirst = { sort_target: "CREATE", sort_order: "ASCEND", limit };
    const { kvs, count: total } = await store.read({ start: prefix, end: endOfPrefix(prefix) }, oldestFirst);
    const contenders = kvs.filter((kv) => isContender(name, kv));
    const otherKeys = kvs.filter((kv) => !isContender(name, kv));
    return { name, contenders, otherKeys, unread: total - kvs.length };
  }

  const queue = await readOldest(1 + WAITERS_SHOWN);
  const hasOneHolder = queue.contenders.length > 0 && queue.contenders.every((kv) => recipeOf(kv).size === 1);
  return hasOneHolder || !queue.unread ? queue : readOldest(LISTED_MAX);
}

async function readLeases(store, limit) {
  const summary = await requestJson(`/ui/leases?limit=${limit}`, { signal: store.signal });
  const spreads = await mapConcurrently(summary.spreads ?? [], (prefix) =>
    readSpread(store, bytesOf(prefix)),
  );
  const queues = await mapConcurrently(summary.queues, (name) => readQueue(store, bytesOf(name)));
  const occupied = queues.filter((queue) => queue.contenders?.length !== 0 || queue.unread);
  return { ...summary, queues: occupied, spreads };
}

/** Return the `LeaseTimeToLive` responses by lease ID. Only the leader knows them. */
async function readTimes(store, { leases, queues }) {
  const times = new Map();
  if (!store.isCurrent) return times;
  const holders = queues.map((queue) => queue.contenders?.[0]?.lease);
  const ids = new Set([...leases.map((lease) => lease.id), ...holders]);
  ids.delete(undefined);
  await mapConcurrently([...ids], async (id) => {
    times.set(id, await callWithLeader("lease/timetolive", { ID: id }, store.signal));
  });
  return times;
}

function contenderLabel(kv) {
  const { kind, process } = recipeOf(kv);
  if (kind === "election") return abbreviate(bytesOf(kv.value), LABEL_BYTES);
  const lease = `lease ${hexadecimal(kv.lease)}`;
  return process ? `${abbreviate(process, LABEL_BYTES)} (${lease})` : lease;
}

function releaseNote(holder, times) {
  const time = times.get(holder.lease);
  if (!time) return "";
  if (Number(time.TTL) < 0) return ", whose lease has expired";
  return `, released in ${duration(time.TTL ?? 0)} unless the lease is renewed`;
}

/** Return a list of the first contenders. `className` is "holders" or "queue". */
function contenderList(className, kvs) {
  const items = kvs.slice(0, WAITERS_SHOWN).map((kv) => h("li", {}, contenderLabel(kv)));
  return [
    h(className === "queue" ? "ol" : "ul", { class: className }, items),
    kvs.length > items.length && note(`and ${count(kvs.length - items.length)} more`),
  ];
}

function waiterList(waiters, unread) {
  if (waiters.length) return contenderList("queue", waiters);
  return !unread && note("No waiters.");
}

function lockState({ contenders, otherKeys, unread }, kind, times) {
  const [holder, ...waiters] = contenders;
  const release = h("span", { class: "quiet" }, releaseNote(holder, times));
  // Tercet's Python client ignores such a key, so the page cannot tell whether the first contender waits.
  const older = otherKeys.find((kv) => BigInt(kv.create_revision) < BigInt(holder.create_revision));
  const olderKey = older && abbreviate(bytesOf(older.key), LABEL_BYTES);
  return [
    h("p", {}, kind === "election" ? "Leader: " : "Held by ", h("b", {}, contenderLabel(holder)), release),
    older && note(`Unless it uses Tercet's Python client, it still waits for the older key ${olderKey}.`),
    waiterList(waiters, unread),
  ];
}

/** A client holds a slot as soon as fewer contenders are ahead of it than the size that it has specified. */
function semaphoreState({ contenders, unread }, size) {
  const holders = contenders.filter((kv, ahead) => ahead < recipeOf(kv).size);
  const waiters = contenders.filter((kv, ahead) => ahead >= recipeOf(kv).size);
  const bound = unread && !waiters.length ? "At least " : "";
  return [
    h("p", {}, bound, h("b", {}, `${count(holders.length)} of ${count(size)}`), " slots held"),
    contenderList("holders", holders),
    waiterList(waiters, unread),
  ];
}

/** A round starts by rewriting the keys of its parties, and each party deletes its key when it finishes. */
function barrierState({ contenders, unread }, size) {
  const inside = contenders.filter((kv) => Number(kv.version) > 1);
  const waiters = contenders.filter((kv) => Number(kv.version) === 1);
  const arrived = h("b", {}, `${count(waiters.length)} of ${count(size)}`);
  return [
    inside.length > 0 && h("p", {}, h("b", {}, count(inside.length)), " inside the barrier"),
    inside.length > 0 && contenderList("holders", inside),
    waiters.length > 0 && h("p", {}, arrived, " parties have arrived for the next round"),
    waiterList(waiters, unread),
  ];
}

/** Return the recipe of a queue. An empty value decides nothing, because a candidate may have one too. */
function recipeOfQueue(contenders) {
  const recipes = contenders.map(recipeOf);
  return recipes.find((recipe) => recipe.kind !== "lock") ?? recipes[0];
}

function queueState(queue, { kind, size }, times) {
  if (kind === "semaphore") return semaphoreState(queue, size);
  if (kind === "barrier") return barrierState(queue, size);
  return lockState(queue, kind, times);
}

function queueCard(queue, times) {
  const { name, contenders, unread } = queue;
  const attributes = { class: "card contest", "data-contest": escapeBytes(name) };
  const link = h("a", { href: linkTo("keys", { prefix: `${name}/` }) }, escapeBytes(name || "/"));
  const title = h("h3", { class: "mono" }, link);
  if (!contenders?.length) {
    const reason = contenders ? "too many other keys have its prefix" : "you may not read all of its keys";
    return h("article", attributes, title, note(`The holder is unknown: ${reason}.`));
  }
  const recipe = recipeOfQueue(contenders);
  return h(
    "article",
    attributes,
    h("header", {}, title, h("span", { class: "badge" }, recipe.kind)),
    queueState(queue, recipe, times),
    unread > 0 && note(`and ${count(unread)} more keys`),
  );
}

function workerEffect(worker) {
  const { table: name, job_count: total, jobs } = worker;
  const removal = ["The worker ", h("b", {}, workerName(worker)), ` will be removed from ${name}. `];
  if (!total) return h("p", {}, removal, "It runs no jobs now.");
  const rest = total > jobs.length ? `, and ${count(total - jobs.length)} more` : "";
  const keys = jobs.map((key) => abbreviate(encodeText(key), LABEL_BYTES)).join(", ");
  const loss = `It now runs ${plural(total, "job")}. Each will be cancelled, and will lose an attempt: `;
  return h("p", {}, removal, loss, h("span", { class: "mono" }, keys), rest);
}

function keyEffect({ first_key, key_count }) {
  const first = h("span", { class: "mono" }, abbreviate(bytesOf(first_key), LABEL_BYTES));
  const rest = key_count > 1 && `, and ${count(key_count - 1)} more`;
  const effect = `It now has ${plural(key_count, "key")}. Each will be deleted, which releases any lock: `;
  return h("p", {}, effect, first, rest);
}

function revoke(lease, hidesWorkers) {
  const { key_count, workers = [] } = lease;
  const effects = [
    workers.map(workerEffect),
    key_count > 0 && keyEffect(lease),
    !key_count && !workers.length && h("p", {}, "It has no keys now."),
    hidesWorkers && note("It may belong to a worker in a state machine that you may not read."),
  ];
  changeInDialog({
    title: "Revoke this lease?",
    content: effects,
    label: "Revoke",
    confirmation: hexadecimal(lease.id),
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

function workerLine(worker) {
  const jobs = plural(worker.job_count, "running job");
  return h("p", {}, `worker ${workerName(worker)} of ${worker.table}, ${jobs}`);
}

function attachedKeys({ first_key, key_count, workers }) {
  if (!key_count) return !workers && "no keys";
  const key = bytesOf(first_key);
  const link = h("a", { href: linkTo("keys", { key }) }, abbreviate(key, LABEL_BYTES));
  return [link, key_count > 1 && h("small", {}, ` and ${count(key_count - 1)} more`)];
}

function leaseRow(lease, times, hidesWorkers) {
  const attributes = { class: "danger", id: `revoke-${lease.id}` };
  const revocation = button("Revoke ...", () => revoke(lease, hidesWorkers), attributes);
  return h(
    "tr",
    { id: `lease-${lease.id}` },
    h("td", { class: "mono" }, hexadecimal(lease.id)),
    h("td", {}, expiry(times.get(lease.id))),
    h("td", { class: "mono" }, lease.workers?.map(workerLine), attachedKeys(lease)),
    h("td", {}, session.allowsChanges && lease.is_revocable && revocation),
  );
}

function render({ reading, times, limit, isPartial }, showMore) {
  const {
    leases,
    lease_count,
    queues,
    queue_count,
    spreads,
    spread_count = 0,
    hides_workers,
  } = reading.content;
  const scope = isPartial ? " whose keys you may read" : "";

  function rest(total) {
    if (total <= limit) return null;
    const more = limit < LISTED_MAX && button("Show more", showMore);
    return h("p", { class: "row quiet" }, `The first ${count(limit)} of ${count(total)} are shown.`, more);
  }

  const cards = queues.map((queue) => queueCard(queue, times));
  const among = queue_count > limit ? ` among the first ${count(limit)} names` : "";
  const noCards = [`There are none${scope}${among}. Try: `, h("code", {}, "tercetctl lock demo"), "."];
  const rows = leases.map((lease) => leaseRow(lease, times, hides_workers));
  const leaseTable = h(
    "div",
    { class: "panel scroll" },
    table(["Lease", "Expires in, unless renewed", "Keys and workers", ""], rows, {
      class: session.allowsChanges && "steady",
    }),
  );
  return [
    h("h1", {}, "Locks, elections, semaphores and barriers"),
    cards.length ? h("section", { class: "cards" }, cards) : h("p", { class: "quiet panel" }, noCards),
    rest(queue_count),
    spreads.length > 0 && h("h1", {}, "Spread blocks"),
    spreads.map(spreadPanel),
    rest(spread_count),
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
    const choice = [limit, location.hash]; // a spread block takes its search from the URL
    const reading = await readIfChanged(store, previous?.reading, choice, () => readLeases(store, limit));
    const times = await readTimes(store, reading.content);
    return { reading, times, limit, isPartial: !store.coversPrefix(""), doubt: doubt || reading.doubt };
  }

  function showMore() {
    wanted = Math.min(LISTED_MAX, wanted + PAGE_SIZE);
    refresh();
  }

  return { feed: new Feed(load, POLL_MS, signal), render: (data) => render(data, showMore) };
}
