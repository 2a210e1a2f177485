// The service registry that `tercet dns` serves: the keys services/SERVICE/HOST:PORT, grouped by service.
// The rules for a valid entry are those of net/proxies/dns/instance.py.

import { abbreviate, bytesOf, decodeText, encodeText, escapeBytes } from "./bytes.js";
import { h, meter, note, table } from "./dom.js";
import { Feed } from "./feed.js";
import { count, plural, sum } from "./format.js";
import { linkTo } from "./route.js";
import { openStore, readIfChanged } from "./store.js";

const PREFIX = "services/";
const POLL_MS = 1000;
const ENTRIES_PER_REQUEST = 1000;
const ENTRIES_MAX = 20_000;
const SERVICES_SHOWN = 200;
const INSTANCES_SHOWN = 100;
const VALUE_BYTES_MAX = 4096;
const LABEL = /^[a-z\d][\w-]{0,61}$/i;
const ADDRESS = /^(?:([\d.]+)|(\[[\da-f:.]+\])|([\w.-]+)):(\d{1,5})$/i;
const HOST_NAME = /^(?=.{1,253}$)(?:\w[\w-]{0,62}\.)*(?!\d+$)\w[\w-]{0,62}$/;

function isAddress(address) {
  const [, ipv4, ipv6, name, port] = ADDRESS.exec(address) ?? [];
  if (!(port > 0 && port < 65536)) return false;
  if (name) return HOST_NAME.test(name.replace(/\.$/, ""));
  try {
    const { hostname } = new URL(`http://${ipv4 ?? ipv6}`);
    return Boolean(ipv6) || hostname === ipv4;
  } catch {
    return false;
  }
}

/** A weight of `1.0` is invalid, but would parse to the same number as `1`. */
function rejectFractions(_name, value, context) {
  return typeof value === "number" && /[.e]/i.test(context?.source ?? "") ? Number.NaN : value;
}

/** Return `{weight, tags}`, or null for an invalid value. */
function parseMetadata(bytes) {
  if (bytes.length > VALUE_BYTES_MAX) return null;
  let parsed;
  try {
    parsed = JSON.parse(decodeText(bytes || "{}"), rejectFractions);
  } catch {
    return null;
  }
  if (typeof parsed === "number") parsed = { weight: parsed };
  if (parsed === null || typeof parsed !== "object" || Array.isArray(parsed)) return null;
  const { weight = 1, tags = [] } = parsed;
  const hasWeight = Number.isInteger(weight) && weight >= 1 && weight <= 255;
  const hasTags = Array.isArray(tags) && tags.every((tag) => typeof tag === "string");
  return hasWeight && hasTags ? { weight, tags } : null;
}

/** Return an entry with a weight and tags, or with a `problem`. */
function parseEntry(kv) {
  const [service, ...rest] = bytesOf(kv.key).slice(PREFIX.length).split("/");
  const entry = { service, address: rest.join("/"), isLeased: Boolean(kv.lease) };
  if (!LABEL.test(service)) return { ...entry, problem: "the service name is not a DNS label" };
  entry.service = service.toLowerCase();
  if (!isAddress(entry.address)) return { ...entry, problem: "the name is not a host and a port" };
  const metadata = parseMetadata(bytesOf(kv.value));
  if (metadata) return { ...entry, ...metadata };
  return { ...entry, problem: "the value is not a weight from 1 to 255, or JSON with a weight and tags" };
}

/** Return the entries by service, and a `gap` that explains why some may be missing, or "". */
async function readRegistry(store) {
  const entries = [];
  let gap = store.coversPrefix(PREFIX) ? "" : `Your roles do not allow you to read all of ${PREFIX}.`;
  for (const range of store.rangesOf(PREFIX)) {
    let { start } = range;
    while (start && entries.length < ENTRIES_MAX) {
      const page = await store.read({ start, end: range.end }, { limit: ENTRIES_PER_REQUEST });
      entries.push(...page.kvs.map(parseEntry));
      start = page.count > page.kvs.length ? `${bytesOf(page.kvs.at(-1).key)}\0` : "";
    }
    if (start) gap = `The console reads only the first ${count(ENTRIES_MAX)} entries.`;
  }
  return { services: Map.groupBy(entries, (entry) => entry.service), gap };
}

/** `totalWeight` is null if it is unknown. */
function instanceRow(entry, totalWeight) {
  const address = h("td", { class: "mono" }, abbreviate(entry.address, 200));
  if (entry.problem)
    return h("tr", {}, address, h("td", { colspan: 3, class: "warn" }, `Skipped: ${entry.problem}.`));
  const weight = [`Weight ${entry.weight}`];
  if (totalWeight !== null) {
    const percent = (100 * entry.weight) / totalWeight;
    weight.push(`, ${percent < 1 ? percent.toPrecision(1) : percent.toFixed(0)}%`, meter(percent));
  }
  const tags = entry.tags.map((tag) => h("span", { class: "badge" }, abbreviate(encodeText(tag), 64)));
  return h(
    "tr",
    {},
    address,
    h("td", {}, weight),
    h("td", {}, h("div", { class: "row" }, tags)),
    h("td", { class: "quiet" }, entry.isLeased ? "Leased" : "Permanent: no lease"),
  );
}

function shownNote(shown, total) {
  if (total <= shown) return null;
  const link = h("a", { href: linkTo("keys", { prefix: PREFIX }) }, "Keys view");
  return note(`The first ${count(shown)} of ${count(total)} are shown. The `, link, " has all.");
}

function servicePanel(name, entries, isComplete) {
  const valid = entries.filter((entry) => !entry.problem);
  const totalWeight = isComplete ? sum(valid.map((entry) => entry.weight)) : null;
  const badge = h("span", { class: "badge" }, !isComplete && "at least ", plural(valid.length, "instance"));
  const rows = entries.slice(0, INSTANCES_SHOWN).map((entry) => instanceRow(entry, totalWeight));
  return h(
    "section",
    { class: "panel service", "data-service": escapeBytes(name) },
    h("div", { class: "row between" }, h("h2", { class: "mono" }, abbreviate(name, 200)), badge),
    table(["Address", "Share of traffic", "Tags", "Entry"], rows),
    shownNote(INSTANCES_SHOWN, entries.length),
  );
}

function introduction({ services, gap }) {
  if (gap)
    return h(
      "p",
      { class: "alarm" },
      h("b", {}, "Incomplete: "),
      `${gap} The shares of traffic are unknown.`,
    );
  if (!services.size) {
    const command = h("code", {}, "tercetctl register web 127.0.0.1:8080");
    return h("p", { class: "quiet panel" }, "There are no services. Try: ", command, ".");
  }
  return note(
    "An instance with a health check is listed only while the check passes. ",
    h("code", {}, "tercet dns"),
    " serves each service as ",
    h("code", {}, "NAME.service.tercet"),
    ".",
  );
}

function render({ reading }) {
  const { services, gap } = reading.content;
  const shown = [...services].slice(0, SERVICES_SHOWN);
  return [
    h("h1", {}, "Services ", !gap && h("small", {}, count(services.size))),
    introduction(reading.content),
    shown.map(([name, entries]) => servicePanel(name, entries, !gap)),
    shownNote(SERVICES_SHOWN, services.size),
  ];
}

async function load(previous, signal) {
  const { store, doubt } = await openStore(signal);
  const reading = await readIfChanged(store, previous?.reading, null, () => readRegistry(store));
  return { reading, doubt: doubt || reading.doubt };
}

/** @returns {import("./screen.js").View} */
export function openServices({ signal }) {
  return { feed: new Feed(load, POLL_MS, signal), render };
}
