// The job tables in the State machines view.

import { change, changeInDialog } from "./actions.js";
import { callWithLeader } from "./api.js";
import { button, h, note } from "./dom.js";
import { count, duration, plural } from "./format.js";
import { session } from "./session.js";

const STATES = ["scheduled", "ready", "running", "failed"];
const LABELS_SHOWN = 10;
// A JSON string that a user can type without its quotes: it has no escape, and no space at either end.
const PLAIN_STRING = /^"(?!\s)([^\\]*[^\\\s])"$/;
export const JOB_COLUMNS = ["Job", "Status", "Last error"];

function unservedWarning(labels) {
  const shown = labels.slice(0, LABELS_SHOWN);
  const kinds = shown.map((label) => (label ? `with the label ${JSON.stringify(label)}` : "without a label"));
  if (labels.length > LABELS_SHOWN) kinds.push(`with ${plural(labels.length - LABELS_SHOWN, "other label")}`);
  return h("p", { class: "alarm" }, `No worker can take the ready jobs ${kinds.join(", or ")}.`);
}

function cancelledWarnings(table, now) {
  const lines = table.oldest_cancelled.map(({ key, node, since_unix_ms: since }) => {
    const age = duration((now - Number(since ?? 0)) / 1000);
    return `The cancelled task of the job ${key} still has a slot on ${node} (running for ${age}).`;
  });
  if (Number(table.cancelled) > lines.length) {
    lines.push(`In total, ${count(table.cancelled)} cancelled tasks still have slots.`);
  }
  return h("div", {}, ...lines.map((line) => h("p", { class: "alarm" }, line)));
}

/** Return the totals of a job table. The button of each state calls `choose(state)`. */
export function jobTableSummary(table, now, chosenState, choose) {
  const buttons = STATES.map((state) => {
    const isChosen = state === chosenState;
    const attributes = { class: isChosen && "main", "aria-pressed": String(isChosen) };
    return button(`${count(table[state] ?? 0)} ${state}`, () => choose(state), attributes);
  });
  const workers = `${plural(table.workers ?? 0, "worker")}, ${plural(table.slots ?? 0, "slot")}`;
  return [
    h("div", { class: "row" }, buttons, note(workers)),
    table.unserved_labels && unservedWarning(table.unserved_labels),
    table.oldest_cancelled && cancelledWarnings(table, now),
  ];
}

function actions(machine, field, job) {
  const { key } = job.item;
  // The key stays JSON text, because parsing would round a 64-bit integer.
  const send = (method) =>
    callWithLeader("machine/call", { machine, method: `${field}.${method}`, arguments: `[${key}]` });
  const retry = () => change(`Retrying the job ${key}`, () => send("retry"));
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
    button("Delete", askToDelete),
  );
}

/** Return the cells of a job, for `JOB_COLUMNS`. `now` is a result of `Date.now()`. */
export function jobCells(machine, field, job, now) {
  const age = (now - Number(job.since_unix_ms ?? 0)) / 1000;
  const time = job.state === "scheduled" ? `due in ${duration(-age)}` : `${job.state} for ${duration(age)}`;
  const names = ["node", "priority", "group", "label"].filter((name) => job[name]);
  const details = [plural(job.attempts ?? 0, "attempt"), ...names.map((name) => `${name} ${job[name]}`)];
  return [
    [job.item.key, note(job.item.value)],
    [time, note(details.join(" · ")), session.allowsChanges && actions(machine, field, job)],
    job.error,
  ];
}
