// The service registry that `tercet dns` serves: the keys services/SERVICE/HOST:PORT, grouped by service.
// The rules for a valid entry are those of net/discovery/instance.py.

const SERVICE_PREFIX = "services/",
  ENTRIES_SHOWN = 2000;
const registry = { services: null, total: 0, text: "" };

function isAddress(address) {
  const [, v4, v6, name, port] = /^(?:([\d.]+)|(\[[\da-f:.]+\])|([\w.-]+)):(\d{1,5})$/i.exec(address) || [];
  if (!(port > 0 && port < 65536)) return false;
  if (name) return /^(?=.{1,253}$)(?:\w[\w-]{0,62}\.)*(?!\d+$)\w[\w-]{0,62}$/.test(name.replace(/\.$/, ""));
  try {
    return new URL(`http://${v4 || v6}`).hostname === v4 || Boolean(v6);
  } catch {
    return false;
  }
}

function parseMetadata(text) {
  try {
    const found = JSON.parse(text || "{}");
    const { weight = 1, tags = [] } =
      typeof found === "number" ? { weight: found } : found.constructor === Object ? found : { weight: 0 };
    if (
      text.length <= 4096 &&
      Number.isInteger(weight) &&
      weight >= 1 &&
      weight <= 255 &&
      tags.every((tag) => typeof tag === "string")
    )
      return { weight, tags };
  } catch {
    /* reported below */
  }
  return { problem: "the value is not a weight from 1 to 255, or JSON with a weight and tags" };
}

function parseInstance(kv) {
  const [service, ...rest] = bytesOf(kv.key).slice(SERVICE_PREFIX.length).split("/"),
    address = rest.join("/");
  const entry = { service: service.toLowerCase(), address, leased: Boolean(Number(kv.lease)) };
  if (!/^[a-z\d][\w-]{0,61}$/i.test(service))
    return { ...entry, problem: "the service name is not a DNS label" };
  return {
    ...entry,
    ...(isAddress(address)
      ? parseMetadata(bytesOf(kv.value))
      : { problem: "the name is not a host and a port" }),
  };
}

function instanceRow(one, totalWeight) {
  const address = h("td", { class: "mono" }, nameOf(one.address.slice(0, 200)));
  if (one.problem)
    return h("tr", {}, address, h("td", { colspan: 3, class: "warn" }, `Skipped: ${one.problem}.`));
  const share = (100 * one.weight) / totalWeight;
  return h(
    "tr",
    {},
    address,
    h(
      "td",
      {},
      `Weight ${one.weight}, ${share.toFixed(share < 1 ? 1 : 0)}%`,
      h("div", { class: "meter" }, h("i", { style: { width: `${share}%` } })),
    ),
    h(
      "td",
      {},
      h(
        "div",
        { class: "row" },
        one.tags.map((tag) => h("span", { class: "badge" }, nameOf(tag.slice(0, 40)))),
      ),
    ),
    h("td", { class: "quiet" }, one.leased ? "Leased" : "Permanent: no lease"),
  );
}

function serviceView([name, entries]) {
  const valid = entries.filter((one) => !one.problem),
    totalWeight = valid.reduce((sum, one) => sum + one.weight, 0);
  return h(
    "section",
    { class: "panel service", "data-service": nameOf(name) },
    h(
      "div",
      { class: "row between" },
      h("h2", { class: "mono" }, nameOf(name.slice(0, 200))),
      h("span", { class: "badge" }, plural(valid.length, "instance")),
    ),
    h(
      "table",
      {},
      h(
        "thead",
        {},
        h(
          "tr",
          {},
          ["Address", "Share of traffic", "Tags", "Entry"].map((title) => h("th", {}, title)),
        ),
      ),
      h(
        "tbody",
        {},
        entries.map((one) => instanceRow(one, totalWeight)),
      ),
    ),
  );
}

function drawServices(place) {
  if (!registry.services) return;
  place.replaceChildren(
    h("h1", {}, "Services ", h("small", {}, count(registry.services.size))),
    registry.services.size
      ? h(
          "p",
          { class: "quiet" },
          "An instance with a health check is listed only while the check passes. ",
          h("code", {}, "tercet dns"),
          " serves each service as ",
          h("code", {}, "NAME.service.tercet"),
          ".",
        )
      : h(
          "p",
          { class: "quiet panel" },
          "There are no services. Try: ",
          h("code", {}, "tercetctl register web 127.0.0.1:8080"),
          ".",
        ),
    ...[...registry.services].map(serviceView),
    registry.total > ENTRIES_SHOWN
      ? h(
          "p",
          { class: "quiet" },
          `The first ${count(ENTRIES_SHOWN)} of ${count(registry.total)} entries are shown.`,
        )
      : "",
  );
}

async function showServices(place, signal) {
  // Serializable, so that the view also works without a quorum, as DNS does.
  const request = {
    key: base64Of(SERVICE_PREFIX),
    range_end: base64Of(endOfPrefix(SERVICE_PREFIX)),
    limit: ENTRIES_SHOWN,
    serializable: true,
  };
  for (; !signal.aborted; await new Promise((resolve) => setTimeout(resolve, 1000))) {
    if (document.hidden) continue;
    // While the member is unreachable, keep the last view; the page shows a notice.
    const found = await call("kv/range", request).catch((error) => {
      if (error instanceof RpcError && error.code !== UNAVAILABLE && !signal.aborted) throw error;
    });
    const text = JSON.stringify([found?.kvs, found?.count]);
    if (!found || signal.aborted || text === registry.text) continue;
    Object.assign(registry, { services: new Map(), total: Number(found.count ?? 0), text });
    for (const one of (found.kvs || []).map(parseInstance)) {
      if (!registry.services.has(one.service)) registry.services.set(one.service, []);
      registry.services.get(one.service).push(one);
    }
    draw();
  }
}
