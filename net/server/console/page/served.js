// The instances of `db.serve`: their classes, the process that has each key, and the open calls.
// Its URL is `#served`, and selects keys with `class=CLASS`, `process=ENDPOINT`, `find=START` and `page=NUMBER`.

import { requestJson } from "./api.js";
import { abbreviate, encodeText } from "./bytes.js";
import { byId, h, note } from "./dom.js";
import { Feed } from "./feed.js";
import { count, plural, sum } from "./format.js";
import { pager, panel, tableOrNote, tableRow } from "./panel.js";
import { percentEncode } from "./route.js";
import { searchForm } from "./search_form.js";
import { openStore, readIfChanged } from "./store.js";
import { linkWithText, textParameters } from "./text_route.js";

const PREFIX = "tercet/serve/";
const POLL_MS = 1500;
/** The most classes, and the most processes, in their tables. */
const ROWS_MAX = 200;
const NAME_BYTES = 300;

function currentSelection() {
  const { page, ...filters } = textParameters("class", "process", "find", "page");
  return { ...filters, page: /^[1-9]\d{0,8}$/.test(page) ? Number(page) : 1 };
}

/** Return the present URL with some parameters changed. Unless that is `page`, it selects the first page. */
function linkWithChanges({ page = 1, ...changes }) {
  return linkWithText("served", { ...currentSelection(), ...changes, page: page > 1 ? String(page) : "" });
}

/** Return a user's text with its invisible characters escaped. */
function shown(text) {
  return abbreviate(encodeText(text), NAME_BYTES);
}

async function load(previous, signal) {
  const selection = currentSelection();
  const query = Object.entries(selection).map(([name, text]) => `${name}=${percentEncode(encodeText(text))}`);
  const { store, doubt } = await openStore(signal);
  const readKeys = () => requestJson(`/ui/served?${query.join("&")}`, { signal });
  const reading = await readIfChanged(store, previous?.reading, selection, readKeys);
  const owners = reading.content.processes.map(({ endpoint }) => endpoint);
  const calls = await requestJson("/ui/open-calls", { body: owners.join(" "), signal });
  return { selection, reading, calls, seesAll: store.coversPrefix(PREFIX), doubt: doubt || reading.doubt };
}

/** Return `{endpoint, name, key_count, methods}` for each process, busiest first. Unknown `methods` are null. */
function joinProcesses(serving, reports) {
  const processes = new Map(serving.map((process) => [process.endpoint, { ...process, methods: null }]));
  for (const { endpoint, name, methods } of reports) {
    const calls = methods.map(([service, method, running, waiting]) => ({
      service,
      method,
      running,
      waiting,
    }));
    processes.set(endpoint, { endpoint, name, key_count: 0, ...processes.get(endpoint), methods: calls });
  }
  const load = ({ methods }) => sum((methods ?? []).map((method) => method.running + method.waiting));
  return [...processes.values()].sort((a, b) => load(b) - load(a) || a.name.localeCompare(b.name));
}

/** Return a link that selects keys, and scrolls to them. */
function keysLink(filter, text) {
  const onclick = () => byId("find-served").scrollIntoView({ block: "center" });
  return h("a", { href: linkWithText("served", filter), onclick }, text);
}

function runningCalls(number, isComplete) {
  if (isComplete) return plural(number, "running call");
  return number ? `At least ${plural(number, "running call")}` : "Unknown";
}

function omissionNote(rows, noun, many) {
  return (
    rows.length > ROWS_MAX && note(`The first ${ROWS_MAX} of ${plural(rows.length, noun, many)} are shown.`)
  );
}

function classesPanel(classes, processes) {
  const methods = processes.flatMap((process) => process.methods ?? []);
  const methodsByClass = Map.groupBy(methods, (method) => method.service);
  const isComplete = processes.every((process) => process.methods);
  const rows = classes.slice(0, ROWS_MAX).map(({ name, key_count: keys, process_count: servers }) => {
    const running = sum((methodsByClass.get(name) ?? []).map((method) => method.running));
    return tableRow([
      keysLink({ class: name }, shown(name)),
      `${plural(keys, "key")} in ${plural(servers, "process", "processes")}`,
      runningCalls(running, isComplete),
    ]);
  });
  const content = tableOrNote(["Class", "Keys", "Open calls"], rows, "None.");
  return panel("Classes", null, [content, omissionNote(classes, "class", "classes")]);
}

function callLines(methods) {
  if (!methods) return h("span", { class: "warn" }, "Unknown: the process has not reported its calls.");
  const line = (verb, number, { service, method }) => {
    return number > 0 && h("p", {}, `${verb} ${plural(number, "call")} of ${shown(`${service}.${method}`)}`);
  };
  if (!methods.length) return h("span", { class: "quiet" }, "No open calls");
  return [
    methods.map((method) => line("Runs", method.running, method)),
    methods.map((method) => line("Waits for", method.waiting, method)),
  ];
}

function processesPanel(processes, silentMembers) {
  const rows = processes.slice(0, ROWS_MAX).map(({ endpoint, name, key_count: keys, methods }) => {
    const link = keysLink({ process: endpoint }, plural(keys, "key"));
    return tableRow([shown(name), keys ? link : "No keys", callLines(methods)]);
  });
  const gap = `No response from ${silentMembers.join(", ")}. The calls of the processes there are unknown.`;
  return panel("Processes", null, [
    silentMembers.length > 0 && h("p", { class: "warn" }, gap),
    tableOrNote(["Process", "Keys", "Open calls"], rows, "None."),
    omissionNote(processes, "process", "processes"),
  ]);
}

/** Return a sentence such as `Keys 26 to 50 of 300 of the class Room that start with "a".` */
function describeSelection(selection, { keys, processes, match_count: total, page_size: pageSize }) {
  const first = (selection.page - 1) * pageSize + 1;
  const process = processes.find(({ endpoint }) => endpoint === selection.process);
  const parts = [
    keys.length < total && keys.length > 0 && `${count(first)} to ${count(first + keys.length - 1)} of`,
    plural(total, "key"),
    selection.class && `of the class ${shown(selection.class)}`,
    selection.process && `in ${process ? shown(process.name) : "a process that serves none now"}`,
    selection.find && `starting with "${shown(selection.find)}"`,
  ];
  return parts.filter(Boolean).join(" ");
}

function keysPanel(selection, served) {
  const lastPage = Math.max(1, Math.ceil(served.match_count / served.page_size));
  const turnTo = (page) => () => location.assign(linkWithChanges({ page }));
  const goBack = selection.page > 1 ? turnTo(Math.min(selection.page - 1, lastPage)) : null;
  const goOn = selection.page < lastPage ? turnTo(selection.page + 1) : null;
  const search = {
    id: "find-served",
    text: currentSelection().find,
    placeholder: "Key or prefix",
    label: "Find served keys by their start",
    linkFor: (find) => linkWithChanges({ find }),
  };
  const isFiltered = selection.class || selection.process || selection.find;
  const amount = h("p", { id: "served-count" }, describeSelection(selection, served));
  const rows = served.keys.map(({ service, key, process, token }) => {
    return tableRow([shown(service), shown(key), [shown(process), note(`token ${token}`)]]);
  });
  return panel("Keys", pager(goBack, goOn), [
    searchForm(search, amount, isFiltered && h("a", { href: linkWithText("served", {}) }, "Show all")),
    tableOrNote(["Class", "Key", "Owner"], rows, served.match_count ? "No more." : "None."),
  ]);
}

function render({ selection, reading, calls, seesAll }) {
  const served = reading.content;
  const processes = joinProcesses(served.processes, calls.processes);
  const title = h("h1", {}, "Served objects");
  const scope =
    !seesAll && note(`You see only the classes for which you may read the prefix ${PREFIX}CLASS/.`);
  if (!processes.length) {
    const hint = ["No process serves an object. A process offers one with ", h("code", {}, "db.serve"), "."];
    return [
      title,
      scope,
      seesAll ? h("p", { class: "quiet panel" }, hint) : note("None of those is served."),
    ];
  }
  return [
    title,
    scope,
    classesPanel(served.classes, processes),
    processesPanel(processes, calls.silent_members),
    keysPanel(selection, served),
  ];
}

/** @returns {import("./screen.js").View} */
export function openServed({ signal }) {
  return { feed: new Feed(load, POLL_MS, signal), render };
}
