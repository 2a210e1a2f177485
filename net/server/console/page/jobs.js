// The job tables in the State machines view.

import { changeButton, changeInDialog } from "./actions.js";
import { callWithLeader } from "./api.js";
import { button, fact, h, note, table } from "./dom.js";
import { count, dateAndTime, duration, hexadecimal, plural, workerName } from "./format.js";
import { askToRetryAll } from "./job_batch.js";
import { currentChoice, linkToMachine } from "./machine_route.js";
import { session } from "./session.js";

const STATES = ["scheduled", "ready", "running", "failed"];
const RETRIED_STATES = ["scheduled", "failed"];
const LABELS_SHOWN = 10;
// A JSON string that a user can type without its quotes: it has no escape, and no space at either end.
const PLAIN_STRING = /^"(?!\s)([^\\]*[^\\\s])"$/;
export const JOB_COLUMNS = ["Job", "Status", "Last error"];
export const WORKER_COLUMNS = ["Node", "Slots", "Labels"];
export const GROUP_COLUMNS = ["Group", "Controls", "Jobs"];

function linkToJobs(machine, field, selection = {}) {
  return linkToMachine(machine, { table: field, ...selection });
}

function unservedWarning(labels) {
  const shown = labels.slice(0, LABELS_SHOWN);
  const kinds = shown.map((label) => (label ? `with the label ${JSON.stringify(label)}` : "without a label"));
  if (labels.length > LABELS_SHOWN) kinds.push(`with ${plural(labels.length - LABELS_SHOWN, "other label")}`);
  return h("p", { class: "alarm" }, `No worker can take the ready jobs ${kinds.join(", or ")}.`);
}

function cancelledWarnings(totals, now) {
  const lines = totals.oldest_cancelled.map((attempt) => {
    const age = duration((now - Number(attempt.since_unix_ms ?? 0)) / 1000);
    const worker = workerName(attempt);
    return `The cancelled task of the job ${attempt.key} still has a slot on ${worker} (running for ${age}).`;
  });
  if (Number(totals.cancelled) > lines.length) {
    lines.push(`In total, ${count(totals.cancelled)} cancelled tasks still have slots.`);
  }
  return h("div", {}, ...lines.map((line) => h("p", { class: "alarm" }, line)));
}

/** Return the totals of a job table, with a button for each state, and a field to search for a key. */
export function jobTableSummary(machine, field, totals, now) {
  const choice = currentChoice();
  const buttons = STATES.map((state) => {
    const isChosen = field === choice.table && state === choice.state;
    const attributes = { class: isChosen && "main", "aria-pressed": String(isChosen) };
    const choose = () => location.assign(linkToJobs(machine, field, { state }));
    return button(`${count(totals[state] ?? 0)} ${state}`, choose, attributes);
  });
  const workers = `${plural(totals.workers ?? 0, "worker")}, ${plural(totals.slots ?? 0, "slot")}`;
  const pause = session.allowsChanges && pauseButton(machine, field, "", totals.is_paused);
  return [
    h("div", { class: "row" }, buttons, h("a", { href: linkToJobs(machine, field) }, workers), pause),
    searchForm(machine, field),
    totals.is_paused && h("p", { class: "alarm" }, "This job table is paused."),
    totals.unserved_labels && unservedWarning(totals.unserved_labels),
    totals.oldest_cancelled && cancelledWarnings(totals, now),
  ];
}

function searchForm(machine, field) {
  function onsubmit(event) {
    event.preventDefault();
    const key = event.target.elements.key.value.trim();
    if (key) location.assign(linkToJobs(machine, field, { key }));
  }
  const input = h("input", {
    id: `find-${machine}.${field}`,
    name: "key",
    type: "search",
    autocomplete: "off",
    spellcheck: "false",
    placeholder: "Key of a job",
    "aria-label": `Find a job of ${field} by its key`,
  });
  return h("form", { class: "row search", onsubmit }, input, h("button", { type: "submit" }, "Find"));
}

/** Return the filter, the count and the action above a list of jobs. `amount` is a result of `countJobs`. */
export function jobListControls(selection, amount, isEmpty) {
  const { machine, field, state, group } = selection;
  /** Select the group in the form, whether or not the user has pressed Filter. Return that selection. */
  function applyFilter(form) {
    const typed = form.elements.group.value;
    if (typed !== group) location.assign(linkToJobs(machine, field, { state, group: typed }));
    return { ...selection, group: typed };
  }
  function onsubmit(event) {
    event.preventDefault();
    applyFilter(event.target);
  }
  function retryAll(event) {
    const typed = applyFilter(event.target.form);
    askToRetryAll(typed, typed.group === group ? amount : null);
  }
  const input = h("input", {
    id: `group-${group}`,
    name: "group",
    type: "search",
    value: group,
    autocomplete: "off",
    spellcheck: "false",
    placeholder: "Group",
    "aria-label": "Show only the jobs of a group",
  });
  const canRetry = session.allowsChanges && !isEmpty && RETRIED_STATES.includes(state);
  return h(
    "form",
    { class: "row search", onsubmit },
    input,
    h("button", { type: "submit" }, "Filter"),
    h("b", { id: "job-count" }, amount),
    canRetry && button("Retry all ...", retryAll, { id: "retry-all", "data-action": true }),
  );
}

/**
 * Return a button that pauses or resumes a group, or the whole table if `group` is "".
 * `place` distinguishes the IDs of equal buttons.
 */
function pauseButton(machine, field, group, isPaused, place = "") {
  const method = `${field}.${isPaused ? "resume" : "pause"}`;
  const send = () => callWithLeader("machine/call", { machine, method, arguments: JSON.stringify([group]) });
  const subject = group ? `the group ${JSON.stringify(group)}` : `${machine}.${field}`;
  const label = `${isPaused ? "Resume" : "Pause"} ${group ? "group" : "table"}`;
  const action = `${isPaused ? "Resuming" : "Pausing"} ${subject}`;
  return changeButton(label, action, send, { id: `${place}${method}-${group}` });
}

/** `page` is the response that has the job. */
function actions(machine, field, job, page) {
  const { key } = job.item;
  // The key stays JSON text, because parsing would round a 64-bit integer. With the state that the user has
  // seen, the leader spares a job that has started meanwhile.
  const send = (method) =>
    callWithLeader("machine/call", {
      machine,
      method: `${field}.${method}`,
      arguments: `[${key},"${job.state}"]`,
    });
  function askToRestart() {
    changeInDialog({
      title: "Restart this job?",
      content: h("p", {}, "This cancels its task, and makes it ready with a new series of attempts."),
      label: "Restart",
      action: `Restarting the job ${key}`,
      act: () => send("retry"),
    });
  }
  function askToDelete() {
    changeInDialog({
      title: "Delete this job?",
      content: h("p", {}, `This removes it from ${machine}.${field}, and cancels its task if it is running.`),
      label: "Delete",
      confirmation: PLAIN_STRING.exec(key)?.[1] ?? key,
      action: `Deleting the job ${key}`,
      act: () => send("delete"),
    });
  }
  const isPaused = job.waits_for === "pause";
  // With the ID, a focused button is not reused for the job that moves into its row.
  return h(
    "div",
    { class: "row", id: `job-${key}` },
    isPaused && page.fields[0].job_table?.is_paused && pauseButton(machine, field, "", true, key),
    isPaused && job.is_group_paused && pauseButton(machine, field, job.group, true, key),
    RETRIED_STATES.includes(job.state) &&
      changeButton("Retry", `Retrying the job ${key}`, () => send("retry")),
    job.state === "running" && button("Restart", askToRestart),
    button("Delete", askToDelete),
  );
}

function stateAndAge(job, now) {
  const age = (now - Number(job.since_unix_ms ?? 0)) / 1000;
  return job.state === "scheduled" ? `due in ${duration(-age)}` : `${job.state} for ${duration(age)}`;
}

/** Return the earliest time at which a delay or a rate lets a job start; null if that has passed. */
function earliestStart(job, now) {
  const time = Number(job.not_before_unix_ms ?? 0);
  return time > now ? `${dateAndTime(time)}, in ${duration((time - now) / 1000)}` : null;
}

function detailsOf(machine, field, job) {
  const groupUrl = linkToJobs(machine, field, { state: job.state, group: job.group ?? "" });
  const group = job.group && h("a", { href: groupUrl }, job.group);
  const values = { ...job, node: workerName(job), group };
  const details = [plural(job.attempts ?? 0, "attempt")];
  if (job.postponements) details.push(plural(job.postponements, "postponement"));
  if (job.runs_again) details.push("updated, so it runs again");
  for (const name of ["node", "priority", "group", "label"]) {
    if (values[name]) details.push([`${name} `, values[name]]);
  }
  return details.map((detail, index) => [index > 0 && " · ", detail]);
}

function jobLink(machine, field, key) {
  return h("a", { href: linkToJobs(machine, field, { key }) }, key);
}

/** Return the cells of a job, for `JOB_COLUMNS`. `now` is a result of `Date.now()`. */
export function jobCells(machine, field, job, page, now) {
  const start = job.state === "ready" && earliestStart(job, now);
  return [
    [jobLink(machine, field, job.item.key), note(job.item.value)],
    [
      stateAndAge(job, now),
      job.waits_for && h("p", {}, job.explanation),
      start && h("p", {}, `It may start from ${start}.`),
      note(detailsOf(machine, field, job)),
      session.allowsChanges && actions(machine, field, job, page),
    ],
    job.error,
  ];
}

/** Return the cells of a worker, for `WORKER_COLUMNS`. */
export function workerCells(worker) {
  const busy = count(worker.busy ?? 0);
  const load = worker.slots ? `${busy} of ${count(worker.slots)} busy` : `takes no jobs, runs ${busy}`;
  return [
    [workerName(worker), note(`lease ${hexadecimal(worker.lease ?? 0)}`)],
    [load, worker.failures && note(plural(worker.failures, "consecutive failure"))],
    worker.labels?.join(", "),
  ];
}

/** Return the cells of a group, for `GROUP_COLUMNS`. */
export function groupCells(machine, field, group) {
  const controls = [];
  if (group.is_paused) controls.push("paused");
  if (group.has_limit) controls.push(`limit ${count(group.limit ?? 0)}`);
  if (group.rate) controls.push(`rate ${group.rate}/s`);
  return [
    h("a", { href: linkToJobs(machine, field, { group: group.name }) }, group.name),
    [controls.join(" · "), session.allowsChanges && pauseButton(machine, field, group.name, group.is_paused)],
    `${plural(group.jobs ?? 0, "job")}, ${count(group.busy ?? 0)} running`,
  ];
}

/** Return all about the only job of a page: why it waits, for which job, and which workers could take it. */
export function jobReport(machine, field, page, now) {
  const [job] = page.jobs;
  const workers = page.workers ?? [];
  const workerRows = workers.map((worker) => {
    const cells = workerCells(worker).map((cell) => h("td", { class: "mono" }, cell));
    return h("tr", {}, cells);
  });
  const start = earliestStart(job, now);
  const total = count(page.able_worker_count ?? 0);
  return [
    h(
      "p",
      { id: "explanation" },
      h("b", {}, job.explanation ?? (job.state === "running" && "It is running.")),
    ),
    h(
      "dl",
      { class: "facts mono" },
      fact("State", stateAndAge(job, now)),
      job.waits_for && fact("Waits for", job.waits_for),
      start && fact("May start from", start),
      job.blocker && fact("Behind the job", jobLink(machine, field, job.blocker)),
      fact("Details", detailsOf(machine, field, job)),
    ),
    h("dl", { class: "mono" }, fact("Last error", job.error ?? "none")),
    h("dl", { class: "mono" }, fact("Value", h("div", { class: "job-value" }, job.item.value))),
    session.allowsChanges && actions(machine, field, job, page),
    job.state !== "running" && h("h3", {}, `Workers that could take it: ${total}`),
    workers.length > 0 && table(WORKER_COLUMNS, workerRows),
  ];
}
