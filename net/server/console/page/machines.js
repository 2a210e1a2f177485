// User state machines: fields, jobs, timers and events, from the Inspect RPC.
// Its URL is `#machines?name=NAME`, to which jobs.js adds parameters.

import { call, callWithLeader, INVALID_ARGUMENT, NOT_FOUND, PERMISSION_DENIED } from "./api.js";
import { encodeText } from "./bytes.js";
import { button, h, note, table } from "./dom.js";
import { Feed } from "./feed.js";
import { dateAndTime, plural, size } from "./format.js";
import { countJobs, SCAN_REQUESTS_MAX } from "./job_batch.js";
import {
  currentJobChoice,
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
import { currentRoute, linkTo } from "./route.js";
import { refresh } from "./screen.js";
import { session } from "./session.js";
import { openStore, readIfChanged } from "./store.js";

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
    location.hash = linkTo("machines", { name: encodeText(machine.name) });
  }
  const isChosen = machine === chosen;
  return button(machine.name, choose, { class: isChosen && "main", "aria-pressed": String(isChosen) });
}

function section(title, pager, content) {
  return h(
    "section",
    { class: "panel machine-part", "data-part": title },
    h("div", { class: "row between" }, h("h2", {}, title), pager),
    content,
  );
}

/** Return a result of `currentJobChoice`, with the pages of its jobs, workers and groups, and a count. */
async function inspectJobTable(machine, { field, state, group, key }, read, signal) {
  // The URL may name anything.
  async function readOrExplain(part, selection) {
    try {
      return await read(part, { part: part.toUpperCase(), field, ...selection });
    } catch (error) {
      if (error.needsLogin || ![INVALID_ARGUMENT, NOT_FOUND].includes(error.code)) throw error;
      return { problem: error.message };
    }
  }
  // The member ends a page after it has skipped many jobs, even if the page is still empty.
  async function findJobs(selection) {
    let page = await readOrExplain("jobs", selection);
    for (let requests = 1; requests < SCAN_REQUESTS_MAX && page.next && !page.jobs; requests++) {
      page = await readOrExplain("jobs", { ...selection, after: page.next });
    }
    return page;
  }
  async function amountOf(jobs) {
    if (!group) return plural(jobs.fields[0].job_table[state] ?? 0, "job");
    return await countJobs({ machine, field, state, group }, signal);
  }
  const selection = key ? { prefix: key } : { job_state: state, job_group: group };
  const jobs = key || state || group ? await findJobs(selection) : null;
  return {
    field,
    state,
    group,
    key,
    jobs,
    amount: jobs && !jobs.problem && !key ? await amountOf(jobs) : "",
    workers: await readOrExplain("workers"),
    groups: await readOrExplain("groups"),
  };
}

class MachinesView {
  /** The name of the state machine to which the other fields refer. */
  #machine = "";
  /** The table whose items are shown; "" for none. */
  #field = "";
  /** The result of `currentJobChoice` to which the tokens refer. */
  #jobChoice = null;
  /** For each part, the tokens of the pages after the first, up to the one that is shown. */
  #tokens = {};

  /** The load function of the feed. */
  async load(previous, signal) {
    const { name } = currentRoute().parameters;
    const { store, doubt } = await openStore(signal);
    const { machines = [] } = await call("machine/list", {}, signal);
    const chosen = name ? machines.find((machine) => encodeText(machine.name) === name) : machines[0];
    if (!chosen?.active_version) return { machines, chosen, doubt };
    if (chosen.name !== this.#machine) {
      this.#machine = chosen.name;
      this.#field = "";
      this.#jobChoice = null;
      this.#tokens = { fields: [], items: [], timers: [], events: [] };
    }
    const jobChoice = currentJobChoice();
    if (JSON.stringify(jobChoice) !== JSON.stringify(this.#jobChoice)) {
      this.#jobChoice = jobChoice;
      Object.assign(this.#tokens, { jobs: [], workers: [], groups: [] });
      if (jobChoice.key) scrollTo(0, 0); // its panel is the first, but its link may be far below
    }
    const choice = [this.#machine, this.#field, jobChoice, this.#tokens];
    const reading = await readIfChanged(store, previous?.reading, choice, () => this.#inspect(store));
    // Without a quorum the jobs may have ended, so their ages stop growing.
    const now = store.isCurrent ? Date.now() : previous.now;
    return { machines, chosen, reading, now, doubt: doubt || reading.doubt };
  }

  /** Return the current page of each part, or null if the user may not read them. */
  async #inspect(store) {
    if (!store.isCurrent) throw new Error("reading a state machine needs a quorum");
    const machine = this.#machine;
    const field = this.#field;
    const read = async (part, fields) => {
      const tokens = this.#tokens[part];
      const message = { machine, limit: PAGE_SIZE, after: tokens.at(-1), ...fields };
      return { ...(await callWithLeader("machine/inspect", message, store.signal)), part, tokens };
    };
    try {
      return {
        field,
        fields: await read("fields", {}),
        items: field ? await read("items", { field }) : null,
        jobTable: this.#jobChoice.field
          ? await inspectJobTable(machine, this.#jobChoice, read, store.signal)
          : null,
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

  render({ machines, chosen, reading, now }) {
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
      return h("p", { class: "alarm" }, `Permission denied: this view requires ${requirement}`);
    }
    const { field, fields, items, jobTable, timers, events } = pages;
    const jobPanel = jobTable && this.#jobPanel(machine.name, jobTable, now);
    return [
      totalsOf(fields),
      jobTable?.key ? jobPanel : null,
      this.#panel("Fields", fields, ["Name", "Value"], (row) => this.#fieldCells(machine.name, row, now)),
      items && this.#panel(`Items of ${field}`, items, ["Key", "Value"], (item) => [item.key, item.value]),
      jobTable?.key ? null : jobPanel,
      jobTable && this.#workerAndGroupPanels(machine.name, jobTable),
      this.#panel("Pending timers", timers, ["Due", "Name", "Command"], timerCells),
      this.#panel("Recent events", events, ["Number", "Event"], eventCells),
    ];
  }

  /** Return the panel with the jobs that the URL selects; null if it selects none. */
  #jobPanel(machine, { field, state, group, key, jobs, amount }, now) {
    if (!jobs) return null;
    const filters = [state, group && `group ${JSON.stringify(group)}`].filter(Boolean);
    const title = key ? `Job ${key} of ${field}` : `Jobs of ${field}: ${filters.join(", ")}`;
    const found = jobs.jobs?.length ?? 0;
    const isComplete = !jobs.problem && !jobs.next && !jobs.tokens.length;
    if (key && isComplete && found === 0) return section(title, null, note(NO_SUCH_JOB));
    if (key && isComplete && found === 1) {
      const report = h("div", { class: "job-report" }, jobReport(machine, field, jobs, now));
      return section(`Job ${jobs.jobs[0].item.key} of ${field}`, null, report);
    }
    const controls =
      amount && jobListControls({ machine, field, state, group }, amount, isComplete && !found);
    const cellsOf = (job) => jobCells(machine, field, job, jobs, now);
    return this.#panel(title, jobs, JOB_COLUMNS, cellsOf, { controls, idOf: (job) => job.item.key });
  }

  #workerAndGroupPanels(machine, { field, workers, groups }) {
    const cellsOfGroup = (group) => groupCells(machine, field, group);
    return [
      this.#panel(`Workers of ${field}`, workers, WORKER_COLUMNS, workerCells),
      this.#panel(`Paused or limited groups of ${field}`, groups, GROUP_COLUMNS, cellsOfGroup, {
        idOf: (group) => group.name,
      }),
    ];
  }

  #fieldCells(machine, field, now) {
    const name = field.is_hidden ? `${field.name} (not in the active class)` : field.name;
    if (!field.is_table) return [name, field.value];
    if (field.job_table) return [name, jobTableSummary(machine, field.name, field.job_table, now)];
    return [name, button(plural(field.item_count ?? 0, "item"), () => this.#showItems(field.name))];
  }

  #showItems(field) {
    this.#field = field;
    this.#turnTo("items", []);
  }

  #turnTo(part, tokens) {
    this.#tokens[part] = tokens;
    refresh();
  }

  /** The buttons use `aria-disabled`, because a disabled button would lose the focus. */
  #pager({ part, tokens, next }) {
    if (!next && !tokens.length) return null;
    const goBack = () => this.#turnTo(part, tokens.slice(0, -1));
    const goOn = () => next && this.#turnTo(part, [...tokens, next]);
    return h(
      "div",
      { class: "row" },
      button("Previous", goBack, { "aria-disabled": String(!tokens.length) }),
      button("Next", goOn, { "aria-disabled": String(!next) }),
    );
  }

  /** `controls` precede the rows. Rows that have actions need `idOf`, which identifies each. */
  #panel(title, page, columns, cellsOf, { controls, idOf } = {}) {
    if (page.problem) return section(title, null, h("p", { class: "alarm" }, page.problem));
    const rows = (page[page.part] ?? []).map((row) => {
      const cells = cellsOf(row).map((cell) => h("td", { class: "mono" }, h("div", {}, cell)));
      return h("tr", { id: idOf && `${page.part}-${idOf(row)}` }, cells);
    });
    // With the ID, another page or selection holds none of the previous rows.
    const body = { id: `${title} ${page.tokens.length}`, class: idOf && session.allowsChanges && "steady" };
    let empty = page.tokens.length ? "No more." : "None.";
    if (page.next) empty = "None so far. Select Next to search further.";
    return section(title, this.#pager(page), [
      controls,
      rows.length ? table(columns, rows, body) : note(empty),
    ]);
  }
}

/** @returns {import("./screen.js").View} */
export function openMachines({ signal }) {
  const view = new MachinesView();
  const feed = new Feed((previous) => view.load(previous, signal), POLL_MS, signal);
  return { feed, render: (data) => view.render(data) };
}
