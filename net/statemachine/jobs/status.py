"""Describe a job, and why it is not running.

This reads only the rows, so ``JobTable.status`` and the tools of an operator give the same answer. The cost
of no function depends on the backlog.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Generic, Literal, NamedTuple, TypeAlias, TypeVar

from ..rows.layout import Time
from .queues import awaited_job, first_in_order, group_heads
from .rates import is_too_early
from .rows import GroupRow, Header, JobRow, JobRows, JobState
from .takers import takers_by_label

K = TypeVar("K")
WaitsFor: TypeAlias = Literal["pause", "space", "time", "worker", "group", "rate", "slot"]


@dataclass(frozen=True)
class JobStatus:
    """The result of ``JobTable.status``. A query may return it.

    Attributes:
        state: "scheduled" during a delay, a backoff or a postponement, "ready" while it waits for anything
            else, "running", or "failed".
        attempts: The number of attempts so far, including a running one, but no postponed one.
        node: The node of the running attempt, or else of the last one that has failed or was postponed; ""
            if there is none.
        error: The first 300 characters of the last error; "" if there is none.
        since: When the job entered this state, in Unix seconds. For a scheduled job, when it is due.
        priority: As passed to ``JobTable.add``.
        group: As passed to ``JobTable.add``.
        label: As passed to ``JobTable.add``.
        waits_for: The first obstacle of a scheduled or ready job, among "pause", "space", "time", "worker",
            "group", "rate" and "slot". None if the job is running or has failed.
        blocker: With "group", the ``repr`` of the key of the job that holds up the group. "" otherwise, or if
            that job is unknown.
        postponements: How often the job was postponed since it was added, retried or started anew.
        runs_again: It is running, and ``JobTable.add_or_update`` has given it a value for another run.

    Errors:
        ``error`` has the leaves of an exception group, each followed by its causes. It describes up to four
        exceptions, and counts the others. After an interrupted attempt, the earlier error follows the new
        one. The traceback is in the worker's log.

    Blockers:
        ``blocker`` may name a deleted job whose cancelled task has not ended. It can be unknown after the
        group's limit was lowered.

    Example::

        class Shop(tercet.StateMachine):
            parcels: tercet.JobTable[int, str]

        shop = Shop()
        shop.parcels.add(7, "tea", delay=60)
        assert shop.parcels.status(7).state == "scheduled"
        assert shop.parcels.status(7).waits_for == "time"
    """

    state: JobState
    attempts: int
    node: str
    error: str
    since: float
    priority: int
    group: str
    label: str
    waits_for: WaitsFor | None = None
    blocker: str = ""
    postponements: int = 0
    runs_again: bool = False


class Obstacle(NamedTuple, Generic[K]):
    """Why a job is not running, as in ``JobStatus``."""

    waits_for: WaitsFor | None
    blocker: K | None = None  # its job may have been deleted, if the cancelled task has not ended


def status_of(rows: JobRows[K], key: K, time: Time) -> JobStatus:
    """Describe a job. Raises ``KeyError`` if there is none."""
    job = rows.jobs[key]
    obstacle = obstacle_of(rows, job, time)
    return JobStatus(
        state=job.state,
        attempts=job.attempts,
        node=job.node if job.attempt is None else rows.workers[job.attempt[0]].node,
        error=job.error,
        since=job.since + rows.clock_offset - time.shift,
        priority=job.priority,
        group=job.group,
        label=job.label,
        waits_for=obstacle.waits_for,
        blocker="" if obstacle.blocker is None else repr(obstacle.blocker),
        postponements=job.postponements,
        runs_again=job.update is not None,
    )


def obstacle_of(rows: JobRows[K], job: JobRow, time: Time) -> Obstacle[K]:
    """Return the first obstacle of a job at the ``time`` of the latest entry."""
    if job.state in ("running", "failed"):
        return Obstacle(None)
    header = rows.header[0]
    group = rows.groups[job.group] if job.group else GroupRow()
    if header.stops_starts or group.stops_starts:
        return Obstacle("pause")
    if job.state == "scheduled":
        return Obstacle("space" if job.needs_space and header.is_full else "time")
    if not any(worker.is_available and job.label in worker.labels for worker in rows.workers.values()):
        return Obstacle("worker")
    if job.group and (obstacle := _obstacle_in_group(rows, job, group, header)):
        return obstacle
    now = time.elapsed - header.clock_offset
    return Obstacle("rate" if is_too_early(group, now) or is_too_early(header, now) else "slot")


def _obstacle_in_group(rows: JobRows[K], job: JobRow, group: GroupRow, header: Header) -> Obstacle[K] | None:
    limit = group.limit_or(header.group_limit or 1)  # an earlier build has not stored the option
    if group.busy >= limit:
        attempt = rows.attempts.get(group.last_attempt) if group.last_attempt else None
        return Obstacle("group", attempt[0] if attempt else None)
    if limit > 1:
        return None
    failed_key = awaited_job(rows, job.group)
    if failed_key is not None:
        return Obstacle("group", failed_key)
    if not header.is_ordered:
        return None
    first = first_in_order(group, group_heads(rows, job.group, group))
    if first is None:
        return Obstacle("group", rows.scheduled.get(group.last_retry) if group.last_retry else None)
    if (first.label, first.is_apart) == (job.label, job.is_apart):
        return None  # the jobs of one queue all wait for what its first job waits for
    return Obstacle("group", first.key)


def takers_of(rows: JobRows[Any], job: JobRow) -> list[int]:
    """Return the IDs of the workers that may get the next attempt of a job, whether they are busy or free."""
    available = {worker_id: worker for worker_id, worker in rows.workers.items() if worker.is_available}
    takers = takers_by_label(available).get(job.label)
    if takers is None:
        return []
    return list(takers.allowed(is_late=job.is_late))
