"""The rules of the methods of ``JobTable``, whose docstrings describe them. An error changes no job."""

from __future__ import annotations

from typing import Any, Final, TypeVar

from tercet.core.errors import Rejected

from ..rows.table import stored_key
from . import rates, workers
from .rows import JobRow, Update, WorkerRow
from .scheduler import Scheduler

K = TypeVar("K")

#: A task that postpones its job without a delay must not cause a busy loop.
POSTPONE_SECONDS_MIN: Final = 1.0  # Fixed: it concerns the user's tasks, and not the network.


def add(scheduler: Scheduler[K], key: K, value: object, arguments: Update) -> None:
    """Add a job. ``key`` must be a result of ``stored_key``."""
    rows = scheduler.rows
    if key in rows.jobs:
        raise Rejected(
            f"the job {key!r} already exists: call add_or_update, test for it with `in`, or delete it"
        )
    scheduler.enter_line(arguments.group, arguments.label)
    rows.values[key] = value
    job = JobRow(scheduler.header.draw_number(), arguments.priority, arguments.group, arguments.label)
    rows.jobs[key] = job
    scheduler.enqueue(key, job, arguments.due)


def add_or_update(scheduler: Scheduler[K], key: K, value: object, update: Update) -> None:
    """Make a job run with a value and the other arguments. ``key`` must be a result of ``stored_key``."""
    job = scheduler.rows.jobs.get(key)
    if job is None:
        add(scheduler, key, value, update)
        return
    if job.state == "running":
        _defer_update(scheduler, key, job, update)
    elif job.state == "failed" or job.is_moved_by(update):
        scheduler.enter_line(update.group, update.label)
        scheduler.leave_state(key, job)
        scheduler.start_anew(key, job, update)
    elif job.state == "scheduled" and not job.is_retry and update.due < job.since:
        scheduler.leave_state(key, job)
        scheduler.enqueue(key, job, update.due)
    scheduler.rows.values[key] = value


def _defer_update(scheduler: Scheduler[K], key: K, job: JobRow, update: Update) -> None:
    """Keep an update, and the value of the running attempt, until that attempt ends."""
    rows = scheduler.rows
    earlier = job.update
    attempt_value = rows.values[key] if earlier is None else None
    scheduler.enter_line(update.group, update.label)
    job.update = update
    if earlier is None:
        rows.attempt_values[key] = attempt_value
    else:
        update.due = min(update.due, earlier.due)
        scheduler.leave_line(earlier.group, earlier.label)


def delete(scheduler: Scheduler[K], key: K) -> None:
    """Delete a job in any state, or finish it for its own attempt. ``KeyError``: there is none."""
    job = scheduler.rows.jobs[key]
    worker = _own_worker(scheduler, job)
    scheduler.leave_state(key, job)
    if worker is None:
        scheduler.forget(key, job)
    else:
        workers.record_success(scheduler, worker)
        scheduler.finish(key, job, worker)


def fail(scheduler: Scheduler[K], key: K, error: str) -> None:
    """Mark a job as failed, unless it is."""
    rows = scheduler.rows
    job = rows.jobs[key]
    if job.state == "failed":
        return
    key = stored_key(rows.jobs, key)
    worker = _own_worker(scheduler, job)
    if job.attempt is not None:
        job.node = rows.workers[job.attempt[0]].node
    scheduler.leave_state(key, job)
    job.error = error
    if worker is not None:
        workers.record_success(scheduler, worker)  # the fault is that of the job
        scheduler.give_up(key, job, worker)
    else:
        if job.update is not None:  # a later ``retry`` must run the newest value with its own arguments
            scheduler.move(key, job, job.update)
        scheduler.enter_failed(key, job)


def postpone(scheduler: Scheduler[K], key: K, delay: float) -> None:
    """End the command's own attempt. That is neither a success nor a failure of the worker."""
    job = scheduler.rows.jobs[key]
    worker = _own_worker(scheduler, job)
    if worker is None:
        raise Rejected(f"only a command with the held of its running attempt can postpone the job {key!r}")
    key = stored_key(scheduler.rows.jobs, key)
    scheduler.leave_state(key, job)
    workers.record_return(scheduler, worker)
    job.node = worker.node
    limit = scheduler.options.max_postponements
    if job.postponements >= limit:
        job.error = f"it was postponed more than {limit} times"
        scheduler.give_up(key, job, worker)
        return
    worker.count("postponed")
    job.attempts -= 1
    job.postponements += 1
    # If it kept its number, a few such jobs could use up the slots or the rate forever.
    job.original_number = job.original_number or job.number
    job.number = scheduler.header.draw_number()
    scheduler.requeue(key, job, scheduler.now + max(delay, POSTPONE_SECONDS_MIN))


def retry(scheduler: Scheduler[K], key: K) -> None:
    """Make a job ready, with a new series of attempts."""
    job = scheduler.rows.jobs[key]
    key = stored_key(scheduler.rows.jobs, key)
    if job.state == "running":
        raise Rejected(f"the job {key!r} is running: wait for its attempt, or mark it as failed first")
    scheduler.leave_state(key, job)
    # It no longer counts as a retry, so only its number keeps it ahead in an ordered group.
    job.begin_series(job.original_number or job.number)
    scheduler.enqueue(key, job)


def set_group_rate(scheduler: Scheduler[Any], group: str, rate: float | None) -> None:
    row = scheduler.touch(group)
    row.rate = rate
    rates.apply_rate(row, rates.rate_of(row, scheduler.options), scheduler.now)


def set_paused(scheduler: Scheduler[Any], group: str, is_paused: bool) -> None:
    """Pause or resume a group, or with "" the table."""
    row = scheduler.touch(group) if group else scheduler.header
    row.is_paused = is_paused


def _own_worker(scheduler: Scheduler[Any], job: JobRow) -> WorkerRow | None:
    """Return the worker of a job if the running command has the ``held`` of its attempt."""
    if job.attempt is None or job.attempt != scheduler.own_attempt:
        return None
    return scheduler.rows.workers[job.attempt[0]]
