"""Limit the starts per second of a job table or of a group, by virtual scheduling.

Each stores only the earliest time of its next start. Time without starts is not saved up, so no burst follows
an outage or a pause: any ``T`` seconds have at most ``max(1, rate * BURST_SECONDS) + rate * T`` starts.

The leader applies a rate when it assigns a job, but the task starts only after its worker has fetched it.
A fetch therefore hands back an attempt if the leader has since assigned jobs under the same rate for longer
than the worker's *fetch budget*. That grows while it stays late, or a slow link would stop all starts.

Source: the generic cell rate algorithm of ITU-T I.371.
"""

from __future__ import annotations

from collections.abc import Mapping
from math import inf
from typing import Any, Final

from .options import JobOptions
from .rows import TOKENS_PER_SECOND, GroupRow, Header, JobRow, JobRows, WorkerRow

#: The starts of this long may happen together, because each dispatch needs a log entry.
BURST_SECONDS: Final = 0.1  # Fixed: it is part of the meaning of a rate.
#: The default fetch budget. Attempts also start together only if they were assigned within this long.
LATE_SECONDS: Final = 0.25  # Fixed: as above.
#: Each report of a late attempt multiplies the budget by this, so that one stall changes it little.
_BUDGET_FACTOR: Final = 1.5
#: The budget lapses when a worker has returned no job for this long.
_BUDGET_KEPT_SECONDS: Final = 60  # Fixed: it is no timeout.


def rate_of(group: GroupRow, options: JobOptions) -> float | None:
    """Return the starts per second that a group may have; None: any number."""
    return group.rate or options.group_rate


def is_too_early(limited: GroupRow | Header, now: float) -> bool:
    return limited.next_start is not None and limited.next_start > now


def record_start(limited: GroupRow | Header, rate: float, now: float) -> None:
    """Move the time of the next start."""
    interval = 1 / rate
    slot = now - max(0.0, BURST_SECONDS - interval)
    if limited.next_start is not None:
        slot = max(slot, limited.next_start)
    limited.next_start = slot + interval


def apply_rate(limited: GroupRow | Header, rate: float | None, now: float) -> None:
    """Shorten the current wait if the rate has been raised or removed."""
    if rate is None:
        limited.next_start = None
    elif limited.next_start is not None:
        limited.next_start = min(limited.next_start, now + 1 / rate)


def update_throttled(rows: JobRows[Any], name: str, group: GroupRow, now: float) -> None:
    """Replace the row of a group in ``throttled``, after any change to the group or to the time."""
    if group.throttled_until is not None:
        del rows.throttled[group.throttled_until, name]
        group.throttled_until = None
    if group.next_start is None:
        return
    # If an empty group forgot its last start, jobs that arrive one by one would have no rate.
    until = group.next_start if group.jobs_by_label else group.next_start + BURST_SECONDS
    if until > now:
        group.throttled_until = until
        rows.throttled[until, name] = None
    elif not group.jobs_by_label:
        group.next_start = None


def seconds_until_unthrottled(rows: JobRows[Any], now: float) -> float:
    """Return when the first group leaves ``throttled``: 0 if it is due, and infinity if there is none."""
    if not rows.throttled:
        return inf
    until, _name = next(iter(rows.throttled))
    return max(0.0, until - now)


# ---- late attempts


def budget_of(worker: WorkerRow, token: int) -> float:
    """Return the budget of a worker at the time of a token, in seconds."""
    has_lapsed = token - worker.last_returned_token > _BUDGET_KEPT_SECONDS * TOKENS_PER_SECOND
    return LATE_SECONDS if has_lapsed else max(LATE_SECONDS, worker.fetch_budget)


def extend_budget(worker: WorkerRow, token: int, current_token: int) -> None:
    """Extend the budget of a worker if it has returned the attempt ``token`` later than that."""
    budget = budget_of(worker, current_token)
    if current_token - token > budget * TOKENS_PER_SECOND:
        worker.fetch_budget = budget * _BUDGET_FACTOR


def limit_budget(worker: WorkerRow, token: int, current_token: int) -> None:
    """Limit the budget of a worker to the time in which it has fetched and run the attempt ``token``."""
    worker.fetch_budget = min(worker.fetch_budget, (current_token - token) / TOKENS_PER_SECOND)


def tokens_to_return(
    rows: JobRows[Any], options: JobOptions, worker: WorkerRow, jobs: Mapping[int, JobRow]
) -> list[int]:
    """Return the attempts that a pause or a rate forbids to start, among those of one fetch.

    Of the attempts within its budget, the worker keeps the oldest ones. A job that it hands back is the
    first to be assigned again, so a slow worker that kept the newest ones would never start it.

    Args:
        jobs: The running jobs, by token.
    """
    header = rows.header.get(0) or Header()
    if not (options.rate or header.is_paused or rows.groups):
        return []
    oldest_kept: dict[str, float] = {}  # by group; "": in the table
    returned = []
    for token in sorted(jobs):
        job = jobs[token]
        scopes: list[tuple[str, GroupRow | Header, float | None]] = [("", header, options.rate)]
        if job.group:
            group = rows.groups[job.group]
            scopes.append((job.group, group, rate_of(group, options)))
        budget = budget_of(worker, token)
        is_paused = any(limited.stops_starts for _, limited, _ in scopes)
        is_late = any(
            _seconds_behind(job, limited, rate) > budget
            or job.since - oldest_kept.get(name, inf) > LATE_SECONDS
            for name, limited, rate in scopes
            if rate
        )
        if is_paused or is_late:
            returned.append(token)
        else:
            oldest_kept.setdefault("", job.since)
            oldest_kept.setdefault(job.group, job.since)
    return returned


def _seconds_behind(job: JobRow, limited: GroupRow | Header, rate: float) -> float:
    """Return how long after that of a running job the last assignment under a rate was."""
    # A query does not know the current time. But only later assignments can make a start excessive.
    return 0.0 if limited.next_start is None else limited.next_start - 1 / rate - job.since
