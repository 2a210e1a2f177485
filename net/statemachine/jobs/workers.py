"""Add and remove workers, end their attempts, and keep the records by which ``takers`` chooses among them."""

from __future__ import annotations

from collections.abc import Sequence
from hashlib import blake2b
from math import inf
from typing import Any, Final, NamedTuple, TypeVar

from . import rates
from .options import STEPS_MAX, JobOptions, storable_error
from .rows import JobRow, WorkerRow
from .scheduler import Ending, Scheduler

K = TypeVar("K")

#: A success after this many consecutive failures marks the end of an outage.
OUTAGE_FAILURES: Final = 3
_REMEMBERED_NODES_MAX: Final = 100
# These two keep a backoff, with its jitter, within the range of a float.
_DOUBLINGS_MAX: Final = 100
_BACKOFF_MAX: Final = 1e300
_WORKER_LOST: Final = "the worker has died or lost its lease"
_BEFORE_THAT: Final = "; before that: "


class Report(NamedTuple):
    """The end of one attempt."""

    token: int
    ending: Ending
    error: str = ""


def join(scheduler: Scheduler[Any], worker_id: int, worker: WorkerRow) -> None:
    """Add a worker. If it exists, change only its slots and labels."""
    rows = scheduler.rows
    stored = rows.workers.setdefault(worker_id, worker)
    stored.slots = worker.slots
    stored.labels = worker.labels
    if worker.node in rows.nodes:  # a restart must not make a node look healthy
        failed_leases, _removed_at = rows.nodes.pop(worker.node)
        stored.failed_leases += failed_leases
        stored.failures += failed_leases


def report(
    scheduler: Scheduler[Any], worker_id: int, slots: int, reports: Sequence[Report], is_last: bool
) -> None:
    """Set the slots of a worker, and end attempts. After its last report, the next dispatches remove it."""
    worker = scheduler.rows.workers.get(worker_id)
    if worker is None:
        return
    worker.slots = slots
    returned = []
    for token, ending, error in reports:
        if ending is Ending.NOT_STARTED and (worker_id, token) in scheduler.rows.attempts:
            returned.append(token)
        end_attempt(scheduler, worker_id, token, ending, storable_error(error))
    if returned:
        rates.extend_budget(worker, min(returned), scheduler.next_token)
    # An import may bring back attempts that the process has run long ago, and no longer reports.
    if is_last and not worker.is_imported:
        worker.has_left = True  # so its remaining attempts have not started


def end_attempt(
    scheduler: Scheduler[Any], worker_id: int, token: int, ending: Ending, error: str = ""
) -> None:
    """Free the slot of an attempt, and delete, retry or fail its job. Ignore one that has ended."""
    rows = scheduler.rows
    if (worker_id, token) not in rows.attempts:
        return
    worker = rows.workers[worker_id]
    key = scheduler.free_slot(worker_id, token, has_started=ending is not Ending.NOT_STARTED)
    if token in worker.cancelled:  # by now, the key may belong to another job
        worker.cancelled.remove(token)
        worker.count("cancelled")
        return

    job = rows.jobs[key]
    job.attempt = None
    if ending is Ending.FINISHED:
        record_success(scheduler, worker)
        scheduler.finish(key, job, worker)
    elif ending is Ending.NOT_STARTED:
        record_return(scheduler, worker)
        job.attempts -= 1
        job.was_returned = True
        scheduler.requeue(key, job, scheduler.now)
    else:
        _record_failure(scheduler, worker, job, ending, error)
        if job.attempts >= scheduler.options.max_attempts:
            scheduler.give_up(key, job, worker)
        else:
            worker.count("retried")
            job.needs_space = ending is Ending.NO_SPACE
            delay = 0.0 if ending is Ending.STOPPED else _retry_delay(scheduler, key, job)
            scheduler.requeue(key, job, scheduler.now + delay)


def backoff_of(job: JobRow, options: JobOptions) -> float:
    """Return the seconds from the failure of a job's last attempt to its retry.

    The jitter depends only on the row, so that ``bulk`` can derive the time of the failure from the due time.
    """
    doubled = options.backoff * 2.0 ** min(job.attempts - 1, _DOUBLINGS_MAX)
    digest = blake2b(b"%d %d" % (job.number, job.attempts), digest_size=4).digest()
    jitter = int.from_bytes(digest) / 2**32 / 2
    return min(doubled, options.max_backoff, _BACKOFF_MAX) * (1 + jitter)


def _retry_delay(scheduler: Scheduler[K], key: K, job: JobRow) -> float:
    """Return the backoff of a job. A periodic one waits at most for its next run, and then arrives again."""
    options = scheduler.options
    delay_max = inf
    if isinstance(key, str) and key in options.periodic and key in scheduler.header.next_runs:
        delay_max = scheduler.header.next_runs[key].due - scheduler.unix_time
    if backoff_of(job, options) > delay_max:
        # Its due time will not tell a bulk action when it has failed, so its number must.
        job.number = scheduler.header.draw_number()
    return min(backoff_of(job, options), delay_max)


def remove(scheduler: Scheduler[Any], worker_ids: list[int]) -> float:
    """End the attempts of these workers, and delete them. Return 0 if work remains, or infinity."""
    rows = scheduler.rows
    steps = 0
    for worker_id in worker_ids:
        # A job that kills its process reports nothing, so all attempts of a lost worker must count.
        ending = Ending.NOT_STARTED if rows.workers[worker_id].has_left else Ending.LOST
        for _, token in rows.attempts.keys(prefix=(worker_id,)):
            if steps == STEPS_MAX:
                return 0
            steps += 1
            end_attempt(scheduler, worker_id, token, ending, _WORKER_LOST)
        worker = rows.workers.pop(worker_id)
        _remember_failures(scheduler, worker)
        outcomes = scheduler.header.outcomes
        for outcome, count in worker.outcomes.items():
            outcomes[outcome] = outcomes.get(outcome, 0) + count
    return inf


# ---- the record of a worker


def record_success(scheduler: Scheduler[Any], worker: WorkerRow) -> None:
    """Clear the failures of a worker. At the end of an outage, also reduce those of the others."""
    if worker.failures >= OUTAGE_FAILURES:
        # If only late retries are left, the others would get no job with which to clear their counts.
        for other in scheduler.rows.workers.values():
            other.failures = other.failures_after_restart
    worker.failures = 0
    worker.failed_leases = 0
    worker.has_failed = False


def record_return(scheduler: Scheduler[Any], worker: WorkerRow) -> None:
    """Record that a worker has returned or postponed a job."""
    token = scheduler.draw_token()
    worker.fetch_budget = rates.budget_of(worker, token)  # the new token must not revive one that has lapsed
    worker.last_returned_token = token


def _record_failure(
    scheduler: Scheduler[Any], worker: WorkerRow, job: JobRow, ending: Ending, error: str
) -> None:
    worker.has_failed = True
    if ending is Ending.FAILED and _is_shared(scheduler, job.label):
        worker.failures += 1
    job.node = worker.node
    is_interrupted = ending in (Ending.LOST, Ending.STOPPED)
    job.error = _with_earlier_error(error, job.error) if is_interrupted else error


def _is_shared(scheduler: Scheduler[Any], label: str) -> bool:
    """Return whether the failure of a job with this label shows how its worker compares with others."""
    # Only a healthy worker has the label of a hopeless job. If those attempts counted, it would look
    # worse than a sick worker, which would then get the last retries of good jobs.
    return not label or scheduler.workers_by_label[label] > 1


def _remember_failures(scheduler: Scheduler[Any], worker: WorkerRow) -> None:
    """Keep the failures of a removed worker for the next worker of its node."""
    if not worker.failures_after_restart:
        return
    nodes = scheduler.rows.nodes
    nodes[worker.node] = (worker.failures_after_restart, scheduler.now)
    if len(nodes) > _REMEMBERED_NODES_MAX:
        oldest_node = min(nodes, key=lambda node: nodes[node][1])
        del nodes[oldest_node]


def _with_earlier_error(interruption: str, previous: str) -> str:
    """Return the error of an interrupted attempt. A worker's death must not hide the task's own error."""
    earlier = previous.partition(_BEFORE_THAT)[2] or previous
    if earlier in ("", interruption):
        return interruption
    return storable_error(interruption + _BEFORE_THAT + earlier)
