// Leases, locks and elections: holders, waiters and expiry. By etcd's client convention, a key that ends with
// its own lease ID is a contender for the lock or election named by the rest of the key.

const LEASES_SHOWN = 200;
const held = { leases: [], queues: [], total: 0, at: 0, key: "" };

async function mapConcurrently(items, lanes, work) {
  const queue = items.slice(),
    found = [];
  await Promise.all(
    Array.from({ length: lanes }, async () => {
      while (queue.length) {
        const one = queue.shift();
        found.push(await work(one));
      }
    }),
  );
  return found;
}

async function loadLeases() {
  const { leases = [] } = await call("lease/leases");
  held.total = leases.length;
  const results = await mapConcurrently(leases.slice(0, LEASES_SHOWN), 3, ({ ID }) =>
    call("lease/timetolive", { ID, keys: true }).catch((error) => ({ ID, problem: error.message })),
  );
  held.leases = results
    .filter((one) => one.problem || Number(one.TTL) >= 0)
    .sort((a, b) => Number(a.TTL ?? 0) - Number(b.TTL ?? 0));
  held.at = Date.now();
  held.queues = await queuesOf(held.leases);
}

async function queuesOf(leases) {
  const entries = [];
  for (const lease of leases)
    for (const raw of lease.keys || []) {
      const key = bytesOf(raw),
        end = `/${hexadecimal(lease.ID)}`;
      if (key.endsWith(end)) entries.push({ key, name: key.slice(0, -end.length), lease });
    }
  const queues = new Map();
  const known = await mapConcurrently(entries, 3, async (entry) => ({
    ...entry,
    kv: await call("kv/range", { key: base64Of(entry.key) }).then(
      (found) => found.kvs?.[0],
      () => null,
    ),
  }));
  for (const entry of known) if (entry.kv) queues.set(entry.name, [...(queues.get(entry.name) || []), entry]);
  const first = (a, b) => (BigInt(a.kv.create_revision) < BigInt(b.kv.create_revision) ? -1 : 1);
  return [...queues]
    .sort(([a], [b]) => (a < b ? -1 : 1))
    .map(([name, line]) => ({ name, line: line.sort(first) }));
}

const leftOf = (lease) => Math.max(0, Number(lease.TTL) - (Date.now() - held.at) / 1000);

function queueView({ name, line }) {
  const election = line.some((one) => one.kv.value),
    [holder, ...waiting] = line;
  const label = (one) =>
    one.kv.value ? nameOf(bytesOf(one.kv.value).slice(0, 200)) : `lease ${hexadecimal(one.lease.ID)}`;
  return h(
    "article",
    { class: "card contest", "data-contest": nameOf(name) },
    h(
      "header",
      {},
      h("h3", { class: "mono" }, nameOf(name)),
      h("span", { class: "badge" }, election ? "election" : "lock"),
    ),
    h(
      "p",
      {},
      election ? "Leader: " : "Held by ",
      h("b", {}, label(holder)),
      h(
        "span",
        { class: "quiet" },
        `, released in ${duration(leftOf(holder.lease))} unless the lease is renewed`,
      ),
    ),
    waiting.length
      ? h(
          "ol",
          { class: "queue" },
          waiting.slice(0, 20).map((one) => h("li", {}, label(one))),
        )
      : h("p", { class: "quiet" }, "No waiters."),
    waiting.length > 20 ? h("p", { class: "quiet" }, `and ${waiting.length - 20} more`) : null,
  );
}

function leaseRow(lease) {
  const left = leftOf(lease),
    share = Math.min(1, left / Math.max(1, Number(lease.grantedTTL))),
    keys = lease.keys || [];
  if (lease.problem)
    return h(
      "tr",
      {},
      h("td", { class: "mono" }, hexadecimal(lease.ID)),
      h("td", { colspan: 3, class: "quiet" }, lease.problem),
    );
  return h(
    "tr",
    {},
    h("td", { class: "mono" }, hexadecimal(lease.ID)),
    h(
      "td",
      {},
      `${duration(left)} of ${duration(lease.grantedTTL)}`,
      h(
        "div",
        { class: "meter" },
        h("i", { class: share < 0.25 ? "warn" : "", style: { width: `${share * 100}%` } }),
      ),
    ),
    h(
      "td",
      { class: "mono" },
      keys.length ? nameOf(bytesOf(keys[0])) : "no keys",
      keys.length > 1 ? h("small", {}, ` and ${keys.length - 1} more`) : null,
    ),
    writing()
      ? h("td", {}, h("button", { class: "danger", onclick: () => revoke(lease) }, "Revoke ..."))
      : null,
  );
}

async function revoke(lease) {
  const id = hexadecimal(lease.ID),
    keys = lease.keys?.length || 0;
  if (
    await dialog(
      "Revoke this lease?",
      h(
        "p",
        {},
        `${plural(keys, "key")} attached to it will be deleted, and any locks held with it will be released.`,
      ),
      "Revoke",
      { typed: id, danger: true },
    )
  )
    await attempt("Revoking the lease", async () => {
      await call("lease/revoke", { ID: lease.ID });
      await loadLeases();
      draw();
    });
}

function drawLeases(place) {
  if (!held.at) return;
  place.replaceChildren(
    h("h1", {}, "Locks and elections"),
    held.queues.length
      ? h("section", { class: "cards" }, held.queues.map(queueView))
      : h(
          "p",
          { class: "quiet panel" },
          "There are no locks or elections. Try: ",
          h("code", {}, "tercetctl lock demo"),
          ".",
        ),
    h("h1", {}, "Leases ", h("small", {}, count(held.total))),
    held.leases.length
      ? h(
          "div",
          { class: "panel scroll" },
          h(
            "table",
            {},
            h(
              "thead",
              {},
              h(
                "tr",
                {},
                ["Lease", "Expires in, unless renewed", "Keys"].map((name) => h("th", {}, name)),
                writing() ? h("th", {}) : null,
              ),
            ),
            h("tbody", {}, held.leases.map(leaseRow)),
          ),
        )
      : h("p", { class: "quiet panel" }, "There are no leases."),
    held.total > LEASES_SHOWN
      ? h("p", { class: "quiet" }, `The first ${LEASES_SHOWN} of ${count(held.total)} are shown.`)
      : "",
  );
}

async function showLeases(place, signal) {
  while (!signal.aborted) {
    try {
      await loadLeases();
    } catch (error) {
      if (!signal.aborted) place.replaceChildren(h("p", { class: "bad panel" }, error.message));
      return;
    }
    for (let second = 0; second < 5 && !signal.aborted; second++) {
      if (!document.hidden) draw();
      await new Promise((resolve) => setTimeout(resolve, 1000));
    }
  }
}
