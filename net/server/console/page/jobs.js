// The job tables in the State machines view.
// Its URL selects one with `&table=FIELD`, and its jobs with `&state=STATE` or `&key=KEY`.

import { change, changeInDialog } from "./actions.js";
import { callWithLeader } from "./api.js";
import { decodeText, encodeText } from "./bytes.js";
import { button, fact, h, note, table } from "./dom.js";
import { count, duration, hexadecimal, plural } from "./format.js";
import { currentRoute, linkTo } from "./route.js";
import { session } from "./session.js";

const STATES = ["scheduled", "ready", "running", "failed"];
const LABELS_SHOWN = 10;
// A JSON string that a user can type without its quotes: it has no escape, and no space at either end.
const PLAIN_STRING = /^"(?!\s)([^\\]*[^\\\s])"$/;
export const JOB_COLUMNS = ["Job", "Status", "Last error"];
export const WORKER_COLUMNS = ["Node", "Slots", "Labels"];
export const GROUP_COLUMNS = ["Group", "Controls", "Jobs"];

/** Return the job table, the state and the key that the URL names. Each is "" if it names none. */
export function currentJobChoice() {
  const { parameters } = currentRoute();
  const text = (name) => decodeText(parameters[name] ?? "") ?? "";
  return { field: text("table"), state: text("state"), key: text("key") };
}

function linkToJobs(machine, field, { state = "", key = "" } = {}) {
  return linkTo("machines", {
    name: encodeText(machine),
    table: encodeText(field),
    state,
    key: encodeText(key),
  });
}

function unservedWarning(labels) {
  const shown = labels.slice(0, LABELS_SHOWN);
  const kinds = shown.map((label) => (label ? `with the label ${JSON.stringify(label)}` : "without a label"));
  if (labels.length > LABELS_SHOWN) kinds.push(`with ${plural(labels.length - LABELS_SHOWN, "other label")}`);
  return h("p", { class: "alarm" }, `No worker can take the ready jobs ${kinds.join(", or ")}.`);
}

function cancelledWarnings(totals, now) {
  const lines = totals.oldest_cancelled.map(({ key, node, since_unix_ms: since }) => {
    const age = duration((now - Number(since ?? 0)) / 1000);
    return `The cancelled task of the job ${key} still has a slot on ${node} (running for ${age}).`;
  });
  if (Number(totals.cancelled) > lines.length) {
    lines.push(`In total, ${count(totals.cancelled)} cancelled tasks still have slots.`);
  }
  return h("div", {}, ...lines.map((line) => h("p", { class: "alarm" }, line)));
}

/** Return the totals of a job table, with a button for each state, and a field to search for a key. */
export function jobTableSummary(machine, field, totals, now) {
  const choice = currentJobChoice();
  const buttons = STATES.map((state) => {
    const isChosen = field === choice.field && state === choice.state;
    const attributes = { class: isChosen && "main", "aria-pressed": String(isChosen) };
    const choose = () => location.assign(linkToJobs(machine, field, { state }));
    return button(`${count(totals[state] ?? 0)} ${state}`, choose, attributes);
  });
  const workers = `${plural(totals.workers ?? 0, "worker")}, ${plural(totals.slots ?? 0, "slot")}`;
  return [
    h("div", { class: "row" }, buttons, h("a", { href: linkToJobs(machine, field) }, workers)),
    searchForm(machine, field, session.allowsChanges && pauseButton(machine, field, "", totals.is_paused)),
    totals.is_paused && h("p", { class: "alarm" }, "This job table is paused."),
    totals.unserved_labels && unservedWarning(totals.unserved_labels),
    totals.oldest_cancelled && cancelledWarnings(totals, now),
  ];
}

function searchForm(machine, field, ...more) {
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
  return h(
    "form",
    { class: "row job-search", onsubmit },
    input,
    h("button", { type: "submit" }, "Find"),
    more,
  );
}

/** Return a button that pauses or resumes a group, or the whole table if `group` is "". */
function pauseButton(machine, field, group, isPaused) {
  const method = `${field}.${isPaused ? "resume" : "pause"}`;
  const send = () => callWithLeader("machine/call", { machine, method, arguments: JSON.stringify([group]) });
  const subject = group ? `the group ${JSON.stringify(group)}` : `${machine}.${field}`;
  const label = `${isPaused ? "Resume" : "Pause"} ${group ? "group" : "table"}`;
  const act = () => change(`${isPaused ? "Resuming" : "Pausing"} ${subject}`, send);
  return button(label, act, { id: `${method}-${group}` });
}

function actions(machine, field, job) {
  const { key } = job.item;
  // The key stays JSON text, because parsing would round a 64-bit integer. With the state that the user has
  // seen, the leader spares a job that has started meanwhile.
  const send = (method) =>
    callWithLeader("machine/call", {
      machine,
      method: `${field}.${method}`,
      arguments: `[${key},"${job.state}"]`,
    });
  const retry = () => change(`Retrying the job ${key}`, () => send("retry"));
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
  const canRetry = job.state === "failed" || job.state === "scheduled";
  // With the ID, a focused button is not reused for the job that moves into its row.
  return h(
    "div",
    { class: "row", id: `job-${key}` },
    canRetry && button("Retry", retry),
    job.state === "running" && button("Restart", askToRestart),
    button("Delete", askToDelete),
  );
}

function stateAndAge(job, now) {
  const age = (now - Number(job.since_unix_ms ?? 0)) / 1000;
  return job.state === "scheduled" ? `due in ${duration(-age)}` : `${job.state} for ${duration(age)}`;
}

function detailsOf(job) {
  const details = [plural(job.attempts ?? 0, "attempt")];
  if (job.postponements) details.push(plural(job.postponements, "postponement"));
  if (job.runs_again) details.push("updated, so it runs again");
  for (const name of ["node", "priority", "group", "label"]) {
    if (job[name]) details.push(`${name} ${job[name]}`);
  }
  return details.join(" · ");
}

function jobLink(machine, field, key) {
  return h("a", { href: linkToJobs(machine, field, { key }) }, key);
}

/** Return the cells of a job, for `JOB_COLUMNS`. `now` is a result of `Date.now()`. */
export function jobCells(machine, field, job, now) {
  return [
    [jobLink(machine, field, job.item.key), note(job.item.value)],
    [
      stateAndAge(job, now),
      job.waits_for && h("p", {}, job.explanation),
      note(detailsOf(job)),
      session.allowsChanges && actions(machine, field, job),
    ],
    job.error,
  ];
}

/** Return the cells of a worker, for `WORKER_COLUMNS`. */
export function workerCells(worker) {
  const busy = count(worker.busy ?? 0);
  const load = worker.slots ? `${busy} of ${count(worker.slots)} busy` : `takes no jobs, runs ${busy}`;
  return [
    [worker.node, note(`lease ${hexadecimal(worker.lease ?? 0)}`)],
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
    group.name,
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
      job.blocker && fact("Behind the job", jobLink(machine, field, job.blocker)),
      fact("Details", detailsOf(job)),
    ),
    h("dl", { class: "mono" }, fact("Last error", job.error ?? "none")),
    h("dl", { class: "mono" }, fact("Value", h("div", { class: "job-value" }, job.item.value))),
    session.allowsChanges && actions(machine, field, job),
    job.state !== "running" && h("h3", {}, `Workers that could take it: ${total}`),
    workers.length > 0 && table(WORKER_COLUMNS, workerRows),
  ];
}
