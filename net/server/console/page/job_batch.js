// Counts and retries all jobs of a selection, with the requests of `tercetctl machine retry-job`.
// It first lists the jobs. It then passes each key with its state, so that the leader spares a job that has
// started or ended meanwhile.

import { changeInDialog } from "./actions.js";
import { callWithLeader, FAILED_PRECONDITION, RpcError } from "./api.js";
import { button, h, note } from "./dom.js";
import { count, plural } from "./format.js";
import { session } from "./session.js";

// As in cli/ctl/commands/machine_jobs.py.
const LISTED_PER_REQUEST = 1000;
const CHANGED_PER_REQUEST = 200;
const SELECTED_JOBS_MAX = 1_000_000;
/** The view repeats its count and its search after every change, so each ends after this many requests. */
export const SCAN_REQUESTS_MAX = 3;

/** @typedef {{machine: string, field: string, state: string, group: string}} Selection "" selects all. */

/** Yield the pages of the selected jobs. */
async function* pagesOf({ machine, field, state, group }, signal) {
  const message = { machine, part: "JOBS", field, job_state: state, job_group: group };
  let after = "";
  do {
    const page = await callWithLeader(
      "machine/inspect",
      { ...message, limit: LISTED_PER_REQUEST, after },
      signal,
    );
    after = page.next;
    yield { jobs: page.jobs ?? [], isLast: !after };
  } while (after);
}

/** Return the number of the selected jobs as a text, such as "300 jobs" or "at least 3,000 jobs". */
export async function countJobs(selection, signal) {
  let total = 0;
  let requests = 0;
  for await (const { jobs, isLast } of pagesOf(selection, signal)) {
    total += jobs.length;
    requests++;
    if (requests === SCAN_REQUESTS_MAX && !isLast) {
      return total ? `at least ${plural(total, "job")}` : "an unknown number of jobs";
    }
  }
  return plural(total, "job");
}

/** Return the arguments of a retry for each selected job. */
async function listArguments(selection, signal, progress) {
  const found = new Set();
  for await (const { jobs } of pagesOf(selection, signal)) {
    // The key stays JSON text, because parsing would round a 64-bit integer.
    for (const job of jobs) found.add(`[${job.item.key},"${job.state}"]`);
    if (found.size > SELECTED_JOBS_MAX) throw new Error(`more than ${count(SELECTED_JOBS_MAX)} jobs match`);
    progress.textContent = `Listed: ${plural(found.size, "job")}`;
  }
  return [...found];
}

/** Retry the selected jobs, and return a summary. An error has the count so far. */
async function retryJobs(selection, progress) {
  const { signal } = session;
  const all = await listArguments(selection, signal, progress).catch((error) => {
    throw Object.assign(new Error(error.message), { isDefinite: true }); // a listing changes nothing
  });
  const calls = { machine: selection.machine, method: `${selection.field}.retry` };
  let changed = 0;
  function stop({ message, isDefinite }) {
    const soFar = `Retried before that: ${count(changed)} of ${plural(all.length, "job")}`;
    throw Object.assign(new Error(`${message}. ${soFar}`), { isDefinite });
  }
  for (let start = 0; start < all.length; start += CHANGED_PER_REQUEST) {
    const batch = all.slice(start, start + CHANGED_PER_REQUEST);
    const message = { calls: [{ ...calls, arguments: batch }] };
    const { groups } = await callWithLeader("machine/call-many", message, signal).catch(stop);
    const { failures = [] } = groups[0];
    changed += batch.length - failures.length;
    progress.textContent = `Retried so far: ${count(changed)} of ${plural(all.length, "job")}`;
    // The method rejects only a job that has left its state. A missing permission must not look like that.
    const error = failures.find((failure) => failure.code !== FAILED_PRECONDITION || failure.cause);
    if (error) stop(new RpcError(error.code, error.message));
  }
  const summary = `Retried: ${count(changed)} of ${plural(all.length, "job")}.`;
  if (changed === all.length) return summary;
  return `${summary} Skipped: ${count(all.length - changed)}, whose state had changed since the listing.`;
}

/** Return the button that retries a `Selection` with a state. `amount` is a result of `countJobs`. */
export function retryAllButton(selection, amount) {
  const { machine, field, state, group } = selection;
  const subject = `all ${state} jobs of ${group ? `the group ${JSON.stringify(group)} in ` : ""}${machine}.${field}`;
  function confirmRetry() {
    const progress = note();
    changeInDialog({
      title: `Retry ${amount}?`,
      content: [h("p", {}, `This makes ${subject} ready now, with a new series of attempts.`), progress],
      label: "Retry all",
      action: `Retrying ${subject}`,
      act: () => retryJobs(selection, progress),
      describeResult: (summary) => summary,
    });
  }
  return button("Retry all ...", confirmRetry, { id: "retry-all" });
}
