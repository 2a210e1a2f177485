"""Limit the starts per second of a job table or of a group, by virtual scheduling.

Each stores only the earliest time of its next start. Time without starts is not saved up, so no burst follows
an outage or a pause: any ``T`` seconds have at most ``max(1, rate * BURST_SECONDS) + rate * T`` starts.

Source: the generic cell rate algorithm of ITU-T I.371.
"""

from __future__ import annotations

from collections.abc import Mapping
from math import inf
from typing import Any, Final

from .options import JobOptions
from .rows import GroupRow, Header, JobRow, JobRows

#: The starts of this long may happen together, because each dispatch needs a log entry.
BURST_SECONDS: Final = 0.1  # Fixed: it is part of the meaning of a rate.
#: A worker starts attempts together only if the leader has assigned them within this long.
LATE_SECONDS: Final = 0.25  # Fixed: as above.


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


def late_tokens(rows: JobRows[Any], options: JobOptions, jobs: Mapping[int, JobRow]) -> list[int]:
    """Return the attempts that a worker must hand back, among those that it fetches together.

    The leader keeps assigning jobs to a worker that is reconnecting. Starting all of them together would
    exceed their rate. The worker keeps the oldest ones: a job that it hands back is the first to be assigned
    again, so a slow worker that kept the newest ones would never start it.

    Args:
        jobs: The running jobs, by token.
    """
    oldest_in_table = inf
    oldest_by_group: dict[str, float] = {}
    late = []
    for token in sorted(jobs):
        job = jobs[token]
        oldest_in_table = min(oldest_in_table, job.since)
        if options.rate and job.since - oldest_in_table > LATE_SECONDS:
            late.append(token)
        elif job.group:
            oldest = oldest_by_group.setdefault(job.group, job.since)
            if job.since - oldest > LATE_SECONDS and rate_of(rows.groups[job.group], options):
                late.append(token)
    return late
