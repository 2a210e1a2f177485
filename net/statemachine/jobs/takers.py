"""Which workers may take a job, given its label and their failures."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, NamedTuple

from .rows import WorkerRow

#: A worker is suspect if it has this many more consecutive failures than another that could run the job.
SUSPECT_FAILURES: Final = 2


class Takers(NamedTuple):
    """The workers that could run the jobs with one label, by the IDs of their leases."""

    able: list[int]
    trusted: list[int]  # those that are not suspect


def takers_by_label(workers: Mapping[int, WorkerRow]) -> dict[str, Takers]:
    """Sort ``workers``, which must all have slots. A label that none of them has is missing."""
    able_by_label: dict[str, list[int]] = {}
    for worker_id, worker in workers.items():
        for label in worker.labels:
            able_by_label.setdefault(label, []).append(worker_id)
    takers = {}
    for label, able in able_by_label.items():
        limit = min(workers[worker_id].failures for worker_id in able) + SUSPECT_FAILURES
        takers[label] = Takers(able, [worker_id for worker_id in able if workers[worker_id].failures < limit])
    return takers


def free_workers_by_queue(
    workers: Mapping[int, WorkerRow], takers: Mapping[str, Takers]
) -> dict[tuple[str, bool], list[int]]:
    """Return the free workers that may take a job, by its label and by whether it is a late retry."""
    free_by_queue = {}
    for label, (able, trusted) in takers.items():
        # A node on which every task fails always has free slots, and would use up all attempts. So a late
        # retry waits for a trusted worker, even if all of those are busy.
        for is_late, allowed in ((False, able), (True, trusted)):
            free = [worker_id for worker_id in allowed if workers[worker_id].has_free_slot]
            if free:
                free_by_queue[label, is_late] = free
    return free_by_queue
