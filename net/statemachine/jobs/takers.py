"""Which workers may take a job, given its label and their failures, and which of them gets it.

A *probe* is a job that a suspect worker gets although a better one is free. Its success ends the suspicion.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, NamedTuple, TypeAlias

from .rows import TOKENS_PER_SECOND, JobRow, WorkerRow

#: A worker is suspect if it has this many more consecutive failures than another that could run the job.
SUSPECT_FAILURES: Final = 2
#: A probe is due when no suspect worker with the job's label has got a job for this long.
PROBE_SECONDS: Final = 30  # Fixed: it concerns the user's tasks, and not the network.

#: A label, and whether the jobs are late retries.
Queue: TypeAlias = tuple[str, bool]


class Takers(NamedTuple):
    """The workers that could run the jobs with one label, by the IDs of their leases."""

    able: dict[int, WorkerRow]
    suspects: dict[int, WorkerRow]

    def allowed(self, *, is_late: bool) -> dict[int, WorkerRow]:
        """Return those that may get a late retry, or else any other job."""
        if not (is_late and self.suspects):
            return self.able
        # A node on which every task fails always has free slots, and would use up all attempts. So a late
        # retry waits for another worker, even if all of those are busy.
        return {lease: worker for lease, worker in self.able.items() if lease not in self.suspects}


def takers_by_label(workers: Mapping[int, WorkerRow]) -> dict[str, Takers]:
    """Sort ``workers``, which must all have slots. A label that none of them has is missing."""
    able_by_label: dict[str, dict[int, WorkerRow]] = {}
    for lease, worker in workers.items():
        for label in worker.labels:
            able_by_label.setdefault(label, {})[lease] = worker
    takers = {}
    for label, able in able_by_label.items():
        limit = min(worker.failures for worker in able.values()) + SUSPECT_FAILURES
        suspects = {lease: worker for lease, worker in able.items() if worker.failures >= limit}
        takers[label] = Takers(able, suspects)
    return takers


class FreeWorkers:
    """The ``workers`` with a free slot, during one dispatch. All must have slots."""

    def __init__(self, workers: Mapping[int, WorkerRow]) -> None:
        self._workers = workers
        self._takers = takers_by_label(workers)
        #: Those that may take the jobs of each queue. A queue without any is missing.
        self.by_queue: dict[Queue, dict[int, WorkerRow]] = {}
        for label, takers in self._takers.items():
            for is_late in (False, True):
                allowed = takers.allowed(is_late=is_late)
                free = {lease: worker for lease, worker in allowed.items() if worker.has_free_slot}
                if free:
                    self.by_queue[label, is_late] = free

    def choose(self, queue: Queue, job: JobRow, token: int) -> int:
        """Return the worker for the attempt ``token`` of a job in ``queue``."""
        free = self.by_queue[queue]
        suspects = self._takers[job.label].suspects
        # If an unstarted attempt has come back since, ``node`` may be the only one that can fetch the job.
        last_node = None if job.was_returned else job.node or None
        # Only a job with attempts to spare serves as a probe.
        if suspects and job.is_early and _is_probe_due(suspects, token):
            probed = [lease for lease in suspects if lease in free and free[lease].node != last_node]
            if probed:
                return min(probed, key=lambda lease: free[lease].last_token)

        def rank(lease: int) -> tuple[bool, bool, int, float, int]:
            worker = free[lease]
            is_last = worker.node == last_node
            return (
                lease in suspects,
                is_last,
                _doubt(worker, job),
                worker.busy / worker.slots,
                worker.last_token,
            )

        return min(free, key=rank)

    def drop_if_full(self, lease: int) -> list[Queue]:
        """Drop a worker that has no free slot any more, and return the queues that now have no worker."""
        worker = self._workers[lease]
        if worker.has_free_slot:
            return []
        emptied = []
        for label in worker.labels:
            for queue in ((label, False), (label, True)):
                free = self.by_queue.get(queue, {})
                if free.pop(lease, None) is not None and not free:
                    del self.by_queue[queue]
                    emptied.append(queue)
        return emptied


def _is_probe_due(suspects: Mapping[int, WorkerRow], token: int) -> bool:
    # With an interval for each of them, many suspect workers could use up the table's rate.
    return token - max(worker.last_token for worker in suspects.values()) >= PROBE_SECONDS * TOKENS_PER_SECOND


def _doubt(worker: WorkerRow, job: JobRow) -> int:
    """Return a higher number the more recently a worker has done to any job what has happened to this one.

    Two workers that postpone or fail every job are the least busy, and would pass a job back and forth.
    """
    if job.was_returned or job.postponements:
        return worker.last_returned_token
    return job.attempts > 0 and worker.has_failed
