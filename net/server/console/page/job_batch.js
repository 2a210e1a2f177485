// Counts and retries all jobs of a selection. The leader retries them in steps, as for `tercetctl machine
// retry-job`, and this page only passes the result of each step to the next (statemachine/jobs/bulk.py).

import { changeInDialog } from "./actions.js";
import { callWithLeader, RpcError } from "./api.js";
import { h, note } from "./dom.js";
import { count, plural } from "./format.js";
import { session } from "./session.js";

const LISTED_PER_REQUEST = 1000;
const UNKNOWN_AMOUNT = "an unknown number of jobs";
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
      return total ? `at least ${plural(total, "job")}` : UNKNOWN_AMOUNT;
    }
  }
  return plural(total, "job");
}

/** Run one step of a retry, and return its `BulkAction`. */
async function runStep({ machine, field }, bulk, signal) {
  const message = {
    machine,
    method: `${field}.retry`,
    arguments: JSON.stringify({ bulk }),
    inline_failure: true,
  };
  const { result, failure } = await callWithLeader("machine/call", message, signal);
  if (!failure) return JSON.parse(result);
  throw new RpcError(failure.code, failure.message);
}

/** Retry the selected jobs, and return a summary. An error has the count so far. */
async function retryJobs(selection, progress) {
  const { signal } = session;
  let bulk = { state: selection.state, group: selection.group };
  const share = () => `${count(bulk.changed)} of ${plural(bulk.total, "job")}`;
  function stop({ message, isDefinite }) {
    const hasOnlyCounted = bulk.phase !== "changing";
    if (hasOnlyCounted) throw Object.assign(new Error(message), { isDefinite: true });
    throw Object.assign(new Error(`${message}. Retried before that: ${share()}`), { isDefinite });
  }
  while (bulk.phase !== "done") {
    bulk = await runStep(selection, bulk, signal).catch(stop);
    progress.textContent =
      bulk.phase === "counting" ? `Counted: ${plural(bulk.total, "job")}` : `Retried so far: ${share()}`;
  }
  const skipped = bulk.total - bulk.changed - bulk.damaged;
  let summary = `Retried: ${share()}.`;
  if (skipped) summary += ` Skipped: ${count(skipped)}, whose state had changed meanwhile.`;
  if (bulk.damaged) summary += ` Damaged: ${count(bulk.damaged)}, such as ${bulk.error}`;
  return summary;
}

/** Open the dialog that retries a `Selection` with a state. Without `knownAmount`, it counts the jobs. */
export function askToRetryAll(selection, knownAmount) {
  const { machine, field, state, group } = selection;
  const subject = `all ${state} jobs of ${group ? `the group ${JSON.stringify(group)} in ` : ""}${machine}.${field}`;
  const title = h("span", {}, `Retry ${knownAmount ?? "these jobs"}?`);
  const showAmount = (amount) => title.replaceChildren(`Retry ${amount}?`);
  if (!knownAmount) countJobs(selection, session.signal).then(showAmount, () => showAmount(UNKNOWN_AMOUNT));
  const progress = note();
  changeInDialog({
    title,
    content: [h("p", {}, `This makes ${subject} ready now, with a new series of attempts.`), progress],
    label: "Retry all",
    action: `Retrying ${subject}`,
    act: () => retryJobs(selection, progress),
    describeResult: (summary) => summary,
  });
}
