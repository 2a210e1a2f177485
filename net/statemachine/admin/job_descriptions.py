"""Describe the jobs, workers and groups of a job table for the ``Inspect`` RPC.

The member words the explanation of why a job waits, so that ``tercetctl`` and the console give the same one.
"""

from __future__ import annotations

import json
from heapq import nsmallest
from typing import Any, Final

from tercet.core.wire.proto import machines_pb2 as rpc

from ...values.codec import encode
from ..jobs.rates import is_too_early
from ..jobs.rows import GroupRow, WorkerRow
from ..jobs.status import JobStatus
from ..jobs.stored import CancelledAttempt, StoredJobs
from ..rows.layout import Time
from .preview import preview

UNIX_MS_MAX: Final = 253_402_300_799_999  # Fixed: a date, the end of the year 9999.
_CANCELLED_ATTEMPTS_MAX: Final = 10  # listed for each job table
_ABLE_WORKERS_MAX: Final = 10  # listed for one job


def describe_job_table(table: StoredJobs) -> rpc.InspectedJobTable:
    """Return the totals of a job table, and what needs an operator's attention."""
    return rpc.InspectedJobTable(
        workers=len(table.workers),
        slots=table.slots(),
        unserved_labels=table.unserved_labels(),
        cancelled=table.cancelled_count(),
        oldest_cancelled=map(_describe_attempt, table.oldest_cancelled(_CANCELLED_ATTEMPTS_MAX)),
        is_paused=_is_paused(table),
        **table.counts(),
    )


def _is_paused(table: StoredJobs) -> bool:
    return 0 in table.header and table.header[0].is_paused


def _describe_attempt(attempt: CancelledAttempt) -> rpc.InspectedAttempt:
    return rpc.InspectedAttempt(
        key=_key_json(attempt.key),
        node=attempt.node,
        process_id=attempt.process_id,
        since_unix_ms=_unix_ms(attempt.since),
    )


def _key_json(key: Any) -> str:
    return preview(encode(key)).json


def _unix_ms(seconds: float) -> int:
    return round(min(seconds * 1000, UNIX_MS_MAX))


def describe_job(table: StoredJobs, key: Any, item: rpc.InspectedItem, time: Time) -> rpc.InspectedJob:
    """Return the status of a job, with the reason why it waits. ``item`` has its key and its value."""
    status = table.status(key, time)
    blocker_key = table.obstacle(key, time).blocker if status.blocker else None
    blocker = "" if blocker_key is None else _key_json(blocker_key)
    return rpc.InspectedJob(
        item=item,
        state=status.state,
        since_unix_ms=_unix_ms(status.since),
        attempts=status.attempts,
        node=status.node,
        process_id=_running_process_id(table, key),
        error=status.error,
        priority=status.priority,
        group=status.group,
        label=status.label,
        waits_for=status.waits_for or "",
        explanation=_explain(table, status, blocker, time),
        blocker=blocker,
        postponements=status.postponements,
        runs_again=status.runs_again,
        not_before_unix_ms=_unix_ms(_earliest_start(table, status, time)),
        is_group_paused=bool(status.group) and table.groups[status.group].is_paused,
    )


def _running_process_id(table: StoredJobs, key: Any) -> int:
    attempt = table.jobs[key].attempt
    if attempt is None:
        return 0
    worker, _token = attempt
    return table.workers[worker].process_id


def _earliest_start(table: StoredJobs, status: JobStatus, time: Time) -> float:
    """Return the Unix time before which a delay or a rate keeps a job from starting; 0 if none does."""
    if status.waits_for in (None, "space"):
        return 0
    times = [status.since] if status.state == "scheduled" else []
    group = table.groups[status.group] if status.group else GroupRow()
    for next_start in (table.header[0].next_start, group.next_start):
        if next_start is not None and next_start + table.clock_offset > time.elapsed:
            times.append(next_start + table.clock_offset - time.shift)
    return max(times, default=0)


def _explain(table: StoredJobs, status: JobStatus, blocker: str, time: Time) -> str:
    """Return sentences that say why a job is not running; "" if it is running."""
    group = table.groups[status.group] if status.group else GroupRow()
    its_group = f"Its group {_quote(status.group)}"
    match status.waits_for:
        case "pause" if _is_paused(table) and group.is_paused:
            return f"The job table is paused, and so is its group {_quote(status.group)}."
        case "pause" if _is_paused(table):
            return "The job table is paused."
        case "pause" if group.is_paused:
            return f"{its_group} is paused."
        case "pause":
            return f"{its_group} has a limit of 0, which only a command of the state machine can raise."
        case "space":
            return "Its last attempt has found the database full. It is retried when there is space."
        case "time" if status.attempts and status.postponements:
            return "It waits for its next attempt, after a failure or a postponement."
        case "time" if status.attempts:
            return "Its last attempt has failed, and it waits for its retry."
        case "time" if status.postponements:
            return "Its task has postponed it."
        case "time":
            return "It was added with a delay."
        case "worker" if status.label:
            return f"No worker with the label {_quote(status.label)} is taking jobs."
        case "worker":
            return "No worker is taking jobs."
        case "group" if blocker and _is_last_attempt_cancelled(table, group):
            return f"{its_group} is held up by the cancelled task of the job {blocker}, which has not ended."
        case "group" if blocker:
            return f"{its_group} is held up by the job {blocker}."
        case "group":
            return f"{its_group} is at its limit, or waits for an earlier job."
        case "rate" if is_too_early(group, time.elapsed - table.clock_offset):
            return f"{its_group} has used up its rate of starts."
        case "rate":
            return "The job table has used up its rate of starts."
        case "slot":
            return "It waits for its turn on a free slot."
        case None if status.state == "failed":
            return "It has failed, and runs again only if it is retried or updated."
    return ""


def _is_last_attempt_cancelled(table: StoredJobs, group: GroupRow) -> bool:
    attempt = group.last_attempt
    return attempt is not None and attempt in table.attempts and not table.is_running(*attempt)


def _quote(name: str) -> str:
    return json.dumps(name, ensure_ascii=False)  # it may contain control characters


def add_able_workers(response: rpc.InspectResponse, table: StoredJobs, key: Any) -> None:
    """Add the number of the workers that could take a job, and those of them with the most free slots."""
    able = table.takers(key)
    workers = table.workers
    response.able_worker_count = len(able)
    for lease in nsmallest(
        _ABLE_WORKERS_MAX, able, key=lambda lease: workers[lease].busy - workers[lease].slots
    ):
        response.workers.append(describe_worker(lease, workers[lease]))


def describe_worker(lease: int, worker: WorkerRow) -> rpc.InspectedWorker:
    """Return a worker, without the empty label that all workers have."""
    return rpc.InspectedWorker(
        lease=lease,
        node=worker.node,
        slots=worker.slots,
        busy=worker.busy,
        labels=filter(None, worker.labels),
        failures=worker.failures,
        process_id=worker.process_id,
    )


def has_own_controls(group: GroupRow) -> bool:
    """Return whether a group is paused, or has a limit or a rate of its own."""
    return group.is_paused or group.limit is not None or group.rate is not None


def describe_group(name: str, group: GroupRow) -> rpc.InspectedGroup:
    """Return the controls of a group, and the numbers of its jobs and attempts."""
    return rpc.InspectedGroup(
        name=name,
        is_paused=group.is_paused,
        has_limit=group.limit is not None,
        limit=group.limit or 0,
        rate="" if group.rate is None else f"{group.rate:g}",
        jobs=sum(group.jobs_by_label.values()),
        busy=group.busy,
    )
