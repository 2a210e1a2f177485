"""What workers and operators do with the job table ``jobs`` of a ``Harness``."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from contextlib import contextmanager
from typing import Any
from unittest.mock import patch

import tercet
from tercet.net.statemachine.evaluator.batch import Batch
from tercet.net.statemachine.jobs.scheduler import Ending
from tercet.net.statemachine.jobs.stored import StoredJobs, stored_job_tables

from .harness import Harness
from .jobs import Queue


def queue_with(**options: Any) -> Any:
    """Return a subclass of ``Queue`` whose job table has these options."""

    class Declared(Queue, name="queue"):
        jobs: tercet.JobTable[int, str] = tercet.job_options(**options)

    return Declared


def stored(leader: Harness, field: str = "jobs") -> StoredJobs:
    """Return the operator's view of a job table. It is valid until the next entry."""
    return stored_job_tables(leader.member.custom.groups, leader.definition.name)[field]


def join(
    leader: Harness, slots: int = 1, worker: int = 1, labels: Iterable[str] = (), node: str = ""
) -> None:
    assert leader.call("jobs.join", worker, node or f"n{worker}", slots, list(labels)) is None


def report_all(leader: Harness, ending: Ending = Ending.FINISHED, error: str = "", worker: int = 1) -> int:
    """End the attempts of a worker, and return their number."""
    reports = [(token, ending, error) for token in stored(leader).tokens_of(worker)]
    if reports:
        assert (
            leader.call("jobs.report", worker, stored(leader).workers[worker].slots, reports, False) is None
        )
    return len(reports)


@contextmanager
def lost_leases(leader: Harness, workers: Collection[int]) -> Iterator[None]:
    """Tell the entries of a block that the leases of these workers have ended, as a leader does."""
    evaluate = leader.evaluator.evaluate

    def evaluate_with_loss(batch: Batch) -> Any:
        batch.lost_workers = workers
        return evaluate(batch)

    with patch.object(leader.evaluator, "evaluate", evaluate_with_loss):
        yield


def lose(leader: Harness, *workers: int) -> None:
    """Run one entry after the leases of these workers have ended."""
    with lost_leases(leader, workers):
        leader.run()


def advance(leader: Harness, seconds: float) -> None:
    """Run one entry after this time."""
    leader.time += seconds
    leader.run()
