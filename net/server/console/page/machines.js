// User state machines: fields, jobs, timers and events, from the Inspect RPC. machine_route.js has its URL.

import { call, callWithLeader, PERMISSION_DENIED } from "./api.js";
import { button, byId, h, note } from "./dom.js";
import { Feed } from "./feed.js";
import { dateAndTime, plural, size } from "./format.js";
import { countJobs, SCAN_REQUESTS_MAX } from "./job_batch.js";
import {
  GROUP_COLUMNS,
  groupCells,
  JOB_COLUMNS,
  jobCells,
  jobListControls,
  jobReport,
  jobTableSummary,
  WORKER_COLUMNS,
  workerCells,
} from "./jobs.js";
import { currentChoice, linkToMachine, linkWithChanges } from "./machine_route.js";
import { methodsPanel } from "./methods.js";
import { pager, panel, problemNote, tableOrNote, tableRow } from "./panel.js";
import { refresh } from "./screen.js";
import { session } from "./session.js";
import { openStore, readIfChanged } from "./store.js";
import {
  ITEMS_PER_PAGE,
  itemsPanel,
  orProblem,
  previewCell,
  readWholeValue,
  valuePanel,
} from "./table_items.js";

const POLL_MS = 2000;
const PAGE_SIZE = 10;
const NO_SUCH_JOB = "There is no such job. It has finished, was deleted, or was never added.";

function timerCells(timer) {
  const time = dateAndTime(timer.due_unix_ms ?? 0);
  const failures = timer.failures ? ` (${plural(timer.failures, "failure")}: ${timer.error ?? ""})` : "";
  const due = timer.is_suspended ? `suspended since ${time}` : time;
  return [due, timer.name, `${timer.method} ${timer.arguments ?? ""}${failures}`];
}

function eventCells(event) {
  return [event.number ?? "0", `${event.type} ${event.data ?? ""}`];
}

function totalsOf(page) {
  const totals = [
    `Version ${page.version}`,
    `${size(page.size ?? 0)} in ${plural(page.rows ?? 0, "row")}`,
    plural(page.timer_count ?? 0, "pending timer"),
    plural(page.event_count ?? 0, "retained event"),
  ];
  return h("p", { class: "quiet", id: "machine-totals" }, totals.join(" · "));
}

function machineButton(machine, chosen) {
  function choose() {
    location.hash = linkToMachine(machine.name);
  }
  const isChosen = machine === chosen;
  return button(machine.name, choose, { class: isChosen && "main", "aria-pressed": String(isChosen) });
}

function fieldCells(machine, field, now) {
  const name = field.is_hidden ? `${field.name} (not in the active class)` : field.name;
  if (!field.is_table) return [name, previewCell(field, linkToMachine(machine, { field: field.name }))];
  if (field.job_table) return [name, jobTableSummary(machine, field.name, field.job_table, now)];
  const showItems = () => location.assign(linkToMachine(machine, { table: field.name }));
  return [name, button(plural(field.item_count ?? 0, "item"), showItems)];
}

/** Return the table for a page that follows the token `page.after`. Rows with actions need `idOf`. */
function listOf(title, page, columns, cellsOf, idOf) {
  if (page.problem) return problemNote(page.problem);
  const rows = (page[page.part] ?? []).map((row) => {
    return tableRow(cellsOf(row), { id: idOf && `${page.part}-${idOf(row)}` });
  });
  // With the ID, another page or selection holds none of the previous rows.
  const body = { id: `${title} ${page.after ?? ""}`, class: idOf && session.allowsChanges && "steady" };
  let empty = page.after ? "No more." : "None.";
  if (page.next) empty = "None so far. Select Next to search further.";
  return tableOrNote(columns, rows, empty, body);
}

/** Return the pages of a job table's jobs, workers and groups that a URL selects, and a count. */
async function inspectJobTable(machine, { table: field, state, group, key, after }, read, signal) {
  const readPart = (part, selection) =>
    orProblem(read(part, { part: part.toUpperCase(), field, ...selection }));
  // The member ends a page after it has skipped many jobs, even if the page is still empty.
  async function findJobs(selection) {
    let page = await readPart("jobs", { ...selection, after });
    for (let requests = 1; requests < SCAN_REQUESTS_MAX && page.next && !page.jobs; requests++) {
      page = await readPart("jobs", { ...selection, after: page.next });
    }
    return page;
  }
  async function amountOf(jobs) {
    if (!group) return plural(jobs.fields[0].job_table[state] ?? 0, "job");
    return await countJobs({ machine, field, state, group }, signal);
  }
  let jobs = null;
  if (key) jobs = await findJobs({ prefix: key });
  else if (state || group) jobs = await findJobs({ job_state: state, job_group: group });
  // Without a job of that key, list those whose keys start with it.
  const similar = key && !jobs.jobs ? await findJobs({ search: key }) : null;
  const isSearch = Boolean(similar?.jobs);
  return {
    field,
    state,
    group,
    key,
    after,
    isSearch,
    jobs: isSearch ? similar : jobs,
    amount: jobs && !jobs.problem && !key ? await amountOf(jobs) : "",
    workers: await readPart("workers"),
    groups: await readPart("groups"),
  };
}

/** Return the job that a result of `inspectJobTable` has selected by its whole key, or null. */
function onlyJob({ key, after, isSearch, jobs }) {
  return key && !after && !isSearch && !jobs.next && jobs.jobs?.length === 1 ? jobs.jobs[0] : null;
}

/** Return `{items}` or `{jobTable}` for the table that a URL names. */
async function inspectTable(machine, choice, read, signal) {
  const { table, find, after } = choice;
  const { fields: [description] = [], problem } = await orProblem(read("items", { field: table, limit: 1 }));
  if (problem || !description.is_table) return { problem: problem ?? `${machine}.${table} is not a table.` };
  // A link to jobs must not show items instead if the table is damaged. The member then explains that.
  if (description.job_table || choice.state || choice.group) {
    return { jobTable: await inspectJobTable(machine, choice, read, signal) };
  }
  const page = await orProblem(read("items", { field: table, search: find, after, limit: ITEMS_PER_PAGE }));
  return { items: { table, find, after, itemCount: description.item_count ?? 0, page } };
}

/** Return the field and the key of the value that a URL shows whole, or null. */
function openedValue({ table, key, field }, { items, jobTable }) {
  if (field) return [field, ""];
  if (items && key) return [table, key];
  const job = jobTable && onlyJob(jobTable);
  return job?.item.is_cut ? [table, job.item.key] : null;
}

/** Return the ID of the part that a change of the URL has opened, or null. */
function openedPart(before, now) {
  const hasOpened = (name) => now[name] && now[name] !== before[name];
  if (hasOpened("method")) return `method-${now.method}`;
  if (hasOpened("key") || hasOpened("field")) return byId("job") ? "job" : "whole-value";
  if (hasOpened("table") || hasOpened("state")) return byId("jobs") ? "jobs" : "items";
  return null;
}

class MachinesView {
  /** The name of the state machine to which the other fields refer. */
  #machine = "";
  /** The job table to which the tokens of workers and groups refer. */
  #table = "";
  /** For each part whose page is not in the URL, the tokens of the pages after the first, up to the shown one. */
  #tokens = {};
  /** For each URL of a page of jobs that was reached with Next, the token of the page before it. */
  #earlierJobs = new Map();
  /** The result of `currentChoice` for the data that was drawn last. */
  #drawnChoice = {};

  /** The load function of the feed. */
  async load(previous, signal) {
    const choice = currentChoice();
    const { store, doubt } = await openStore(signal);
    const { machines = [] } = await call("machine/list", {}, signal);
    const chosen = choice.name ? machines.find((machine) => machine.name === choice.name) : machines[0];
    if (!chosen?.active_version) return { choice, machines, chosen, doubt };
    if (chosen.name !== this.#machine) this.#tokens = {};
    if (choice.table !== this.#table) Object.assign(this.#tokens, { workers: [], groups: [] });
    this.#machine = chosen.name;
    this.#table = choice.table;
    const inspect = () => this.#inspect(store, choice, previous?.reading?.content?.value);
    const reading = await readIfChanged(
      store,
      previous?.reading,
      [chosen.name, choice, this.#tokens],
      inspect,
    );
    // Without a quorum the jobs may have ended, so their ages stop growing.
    const now = store.isCurrent ? Date.now() : previous.now;
    return { choice, machines, chosen, reading, now, doubt: doubt || reading.doubt };
  }

  /** Return the current page of each part, or null if the user may not read them. */
  async #inspect(store, choice, previousValue) {
    if (!store.isCurrent) throw new Error("reading a state machine needs a quorum");
    const machine = this.#machine;
    const read = async (part, fields) => {
      const tokens = this.#tokens[part] ?? [];
      const message = { machine, limit: PAGE_SIZE, after: tokens.at(-1), ...fields };
      return { ...(await callWithLeader("machine/inspect", message, store.signal)), part, tokens };
    };
    try {
      const fields = await read("fields", {});
      const table = choice.table ? await inspectTable(machine, choice, read, store.signal) : {};
      const opened = openedValue(choice, table);
      return {
        fields,
        ...table,
        value: opened && (await readWholeValue(machine, ...opened, previousValue, store.signal)),
        timers: await read("timers", { part: "TIMERS" }),
        events: await read("events", { part: "EVENTS" }),
      };
    } catch (error) {
      if (error.code === PERMISSION_DENIED) return null;
      // An upgrade may have removed the field, so the retry starts from the first pages.
      if (error.isDefinite && error.message !== "no leader") this.#machine = "";
      throw error;
    }
  }

  /** Scroll to what the user has opened, once it is drawn. Its link may be far from it. */
  #revealOpenedPart(choice) {
    const before = this.#drawnChoice;
    this.#drawnChoice = choice;
    queueMicrotask(() => byId(openedPart(before, choice))?.scrollIntoView({ block: "nearest" }));
  }

  render({ choice, machines, chosen, reading, now }) {
    this.#revealOpenedPart(choice);
    const title = h("h1", {}, "State machines");
    if (!machines.length) {
      const flag = h("code", {}, "--machine FILE.py:CLASS");
      return [
        title,
        h("p", { class: "quiet panel" }, "There are no state machines. Start the members with ", flag, "."),
      ];
    }
    const buttons = machines.map((machine) => machineButton(machine, chosen));
    const problem = `The class on this member cannot be activated: ${chosen?.problem}`;
    return [
      title,
      h("div", { class: "row" }, buttons),
      chosen?.problem ? h("p", { class: "alarm" }, problem) : null,
      this.#renderMachine(chosen, reading?.content, now),
    ];
  }

  #renderMachine(machine, pages, now) {
    if (!machine) return note("There is no state machine with this name.");
    if (!machine.active_version) return note("Not active yet: a majority of the voters must have the class.");
    if (!pages) {
      const requirement = `read permission on the prefix machine/${machine.name}/`;
      // Each method has a permission of its own.
      return [problemNote(`Permission denied: this view requires ${requirement}`), methodsPanel(machine)];
    }
    const { fields, problem, items, jobTable, value, timers, events } = pages;
    const jobPanel = jobTable && this.#jobPanel(machine.name, jobTable, now);
    return [
      totalsOf(fields),
      problem && problemNote(problem),
      jobTable?.key ? jobPanel : null,
      this.#panel("Fields", fields, ["Name", "Value"], (row) => fieldCells(machine.name, row, now)),
      value && valuePanel(machine.name, value),
      items && itemsPanel(machine.name, items),
      jobTable?.key ? null : jobPanel,
      jobTable ? this.#workerAndGroupPanels(machine.name, jobTable) : [null, null],
      methodsPanel(machine),
      this.#panel("Pending timers", timers, ["Due", "Name", "Command"], timerCells),
      this.#panel("Recent events", events, ["Number", "Event"], eventCells),
    ];
  }

  /** Return the panel with the jobs that the URL selects; null if it selects none. */
  #jobPanel(machine, jobTable, now) {
    const { field, state, group, key, after, isSearch, jobs, amount } = jobTable;
    if (!jobs) return null;
    const id = key ? "job" : "jobs";
    const job = onlyJob(jobTable);
    if (job) {
      const report = h("div", { class: "job-report" }, jobReport(machine, field, jobs, now));
      return panel(`Job ${job.item.key} of ${field}`, null, report, { id });
    }
    const filters = [state, group && `group ${JSON.stringify(group)}`].filter(Boolean);
    let title = key ? `Job ${key} of ${field}` : `Jobs of ${field}: ${filters.join(", ")}`;
    if (isSearch) title = `Jobs of ${field} whose keys start with ${key}`;
    const isEmpty = !jobs.problem && !jobs.next && !after && !jobs.jobs;
    if (key && isEmpty) return panel(title, null, note(NO_SUCH_JOB), { id });
    const controls = amount && jobListControls({ machine, field, state, group }, amount, isEmpty);
    const cellsOf = (job) => jobCells(machine, field, job, jobs, now);
    const list = listOf(title, { ...jobs, after }, JOB_COLUMNS, cellsOf, (job) => job.item.key);
    return panel(title, this.#jobPager(machine, after, jobs.next), [controls, list], { id });
  }

  /** Jobs can be listed in only one direction, so after a reload the way back leads to the first page. */
  #jobPager(machine, after, next) {
    const linkToPage = (token) => linkWithChanges(machine, { after: token });
    const earlier = this.#earlierJobs.get(linkToPage(after));
    const goBack = () => location.assign(linkToPage(earlier ?? ""));
    const goOn = () => {
      this.#earlierJobs.set(linkToPage(next), after);
      location.assign(linkToPage(next));
    };
    return pager(
      after ? goBack : null,
      next ? goOn : null,
      after && earlier === undefined ? "First" : "Previous",
    );
  }

  #workerAndGroupPanels(machine, { field, workers, groups }) {
    const cellsOfGroup = (group) => groupCells(machine, field, group);
    return [
      this.#panel(`Workers of ${field}`, workers, WORKER_COLUMNS, workerCells),
      this.#panel(
        `Paused or limited groups of ${field}`,
        groups,
        GROUP_COLUMNS,
        cellsOfGroup,
        (group) => group.name,
      ),
    ];
  }

  /** Return a panel for a part whose page is not in the URL. */
  #panel(title, page, columns, cellsOf, idOf) {
    const { part, tokens = [], next } = page;
    const turnTo = (wanted) => () => {
      this.#tokens[part] = wanted;
      refresh();
    };
    const buttons = pager(
      tokens.length ? turnTo(tokens.slice(0, -1)) : null,
      next ? turnTo([...tokens, next]) : null,
    );
    return panel(title, buttons, listOf(title, { ...page, after: tokens.at(-1) }, columns, cellsOf, idOf));
  }
}

/** @returns {import("./screen.js").View} */
export function openMachines({ signal }) {
  const view = new MachinesView();
  const feed = new Feed((previous) => view.load(previous, signal), POLL_MS, signal);
  return { feed, render: (data) => view.render(data) };
}
