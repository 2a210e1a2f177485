// User state machines: fields, jobs, timers and events, from the Inspect RPC.
// Its URL is `#machines?name=NAME`.

import { call, callWithLeader, PERMISSION_DENIED } from "./api.js";
import { encodeText } from "./bytes.js";
import { button, h, note, table } from "./dom.js";
import { Feed } from "./feed.js";
import { plural, size } from "./format.js";
import { JOB_COLUMNS, jobCells, jobTableSummary } from "./jobs.js";
import { currentRoute, linkTo } from "./route.js";
import { refresh } from "./screen.js";
import { openStore, readIfChanged } from "./store.js";

const POLL_MS = 2000;
const PAGE_SIZE = 10;

function timerCells(timer) {
  const time = new Date(Number(timer.due_unix_ms ?? 0)).toLocaleString();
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

class MachinesView {
  /** The name of the state machine to which the other fields refer. */
  #machine = "";
  /** The table whose items are shown; "" for none. */
  #field = "";
  /** If that is a job table, the state whose jobs are shown; otherwise "". */
  #jobState = "";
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
      this.#jobState = "";
      this.#tokens = { fields: [], items: [], jobs: [], timers: [], events: [] };
    }
    const choice = [this.#machine, this.#field, this.#jobState, this.#tokens];
    const reading = await readIfChanged(store, previous?.reading, choice, () => this.#inspect(store));
    // Without a quorum the jobs may have ended, so their ages stop growing.
    const now = store.isCurrent ? Date.now() : previous.now;
    return { machines, chosen, reading, now, doubt: doubt || reading.doubt };
  }

  /** Return the current page of each part, or null if the user may not read them. */
  async #inspect(store) {
    if (!store.isCurrent) throw new Error("reading a state machine needs a quorum");
    const field = this.#field;
    const jobState = this.#jobState;
    const read = async (part, fields) => {
      const tokens = this.#tokens[part];
      const message = { machine: this.#machine, limit: PAGE_SIZE, after: tokens.at(-1), ...fields };
      return { ...(await callWithLeader("machine/inspect", message, store.signal)), part, tokens };
    };
    try {
      return {
        field,
        jobState,
        fields: await read("fields", {}),
        items: field && !jobState ? await read("items", { field }) : null,
        jobs: jobState ? await read("jobs", { part: "JOBS", field, job_state: jobState }) : null,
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
    const { field, jobState, fields, items, jobs, timers, events } = pages;
    const cellsOfJob = (job) => jobCells(machine.name, field, job, now);
    return [
      totalsOf(fields),
      this.#panel("Fields", fields, ["Name", "Value"], (row) => this.#fieldCells(row, pages, now)),
      items && this.#panel(`Items of ${field}`, items, ["Key", "Value"], (item) => [item.key, item.value]),
      jobs && this.#panel(`Jobs of ${field}: ${jobState}`, jobs, JOB_COLUMNS, cellsOfJob),
      this.#panel("Pending timers", timers, ["Due", "Name", "Command"], timerCells),
      this.#panel("Recent events", events, ["Number", "Event"], eventCells),
    ];
  }

  #fieldCells(field, pages, now) {
    const name = field.is_hidden ? `${field.name} (not in the active class)` : field.name;
    if (!field.is_table) return [name, field.value];
    if (field.job_table) {
      const chosenState = field.name === pages.field ? pages.jobState : "";
      return [
        name,
        jobTableSummary(field.job_table, now, chosenState, (state) => this.#showJobs(field.name, state)),
      ];
    }
    return [name, button(plural(field.item_count ?? 0, "item"), () => this.#showItems(field.name))];
  }

  #showItems(field) {
    this.#field = field;
    this.#jobState = "";
    this.#turnTo("items", []);
  }

  #showJobs(field, state) {
    this.#field = field;
    this.#jobState = state;
    this.#turnTo("jobs", []);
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

  #panel(title, page, columns, cellsOf) {
    const rows = (page[page.part] ?? []).map((row) => {
      const cells = cellsOf(row).map((cell) => h("td", { class: "mono" }, h("div", {}, cell)));
      return h("tr", {}, cells);
    });
    const empty = note(page.tokens.length ? "No more." : "None.");
    return h(
      "section",
      { class: "panel machine-part", "data-part": title },
      h("div", { class: "row between" }, h("h2", {}, title), this.#pager(page)),
      rows.length ? table(columns, rows) : empty,
    );
  }
}

/** @returns {import("./screen.js").View} */
export function openMachines({ signal }) {
  const view = new MachinesView();
  const feed = new Feed((previous) => view.load(previous, signal), POLL_MS, signal);
  return { feed, render: (data) => view.render(data) };
}
