"""The state machine of the workload ``jobs``."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass
from typing import Final

from tercet.net.statemachine.base import StateMachine
from tercet.net.statemachine.declare import command, query
from tercet.net.statemachine.jobs.options import job_options
from tercet.net.statemachine.jobs.rows import part_name
from tercet.net.statemachine.jobs.status import JobStatus
from tercet.net.statemachine.jobs.table import JobTable

ATTEMPTS_MAX: Final = 3
GROUP_LIMITS: Final = {"serial": 1, "pair": 2}


@dataclass
class Errand:
    """The value of a job, with its arguments for ``JobTable.add``."""

    priority: int = 0
    delay: float = 0.0
    group: str = ""
    label: str = ""
    always_fails: bool = False


@dataclass
class WorkerLoad:
    """A worker, as the leader knows it."""

    node: str
    labels: list[str]
    attempts: int  # including the cancelled ones


@dataclass
class Listing:
    """The state of ``Errands`` at one instant."""

    jobs: dict[int, JobStatus]
    workers: list[WorkerLoad]
    completed: list[int]
    given_up: list[int]
    overtaken: list[int]


class Errands(StateMachine):
    """The jobs of one iteration. Each iteration uses the same keys, in the order of arrival."""

    jobs: JobTable[int, Errand] = job_options(max_attempts=ATTEMPTS_MAX, backoff=0.1, on_failure="give_up")
    iteration: int = 0
    completed: list[int]  # the key of each call of ``complete``
    given_up: list[int]  # the key of each call of ``give_up``
    overtaken: list[int]  # the jobs of the serial group whose successors have started before ``give_up``

    @command
    def replace(self, iteration: int, errands: list[Errand]) -> int:
        """Replace all jobs, unless the call is late or repeated. Return the newest iteration."""
        if iteration > self.iteration:
            self.iteration = iteration
            self.completed = []
            self.given_up = []
            self.overtaken = []
            self.jobs.set_group_limit("pair", GROUP_LIMITS["pair"])
            for key, job in enumerate(errands):
                self.jobs.discard(key)
                self.jobs.add(
                    key, job, priority=job.priority, delay=job.delay, group=job.group, label=job.label
                )
        return self.iteration

    @command
    def cancel(self, iteration: int, key: int) -> int:
        """Delete a job, unless the call is late. Return the newest iteration."""
        if iteration == self.iteration:
            self.jobs.discard(key)
        return self.iteration

    @command
    def complete(self, key: int) -> None:
        """Store a result. Only ``held`` prevents a second one."""
        self.jobs.discard(key)
        self.completed.append(key)

    @command
    def give_up(self, key: int) -> None:
        self.given_up.append(key)
        serial_keys = [number for number in self.jobs if self.jobs[number].group == "serial"]
        if key in serial_keys and any(self.jobs.status(number).state == "running" for number in serial_keys):
            self.overtaken.append(key)

    @query
    def listing(self) -> Listing:
        attempts = Counter(worker for worker, _ in getattr(self, part_name("jobs", "attempts")))
        rows = getattr(self, part_name("jobs", "workers"))
        workers = [WorkerLoad(row.node, row.labels, attempts[worker]) for worker, row in rows.items()]
        jobs = {key: self.jobs.status(key) for key in self.jobs}
        return Listing(jobs, workers, self.completed, self.given_up, self.overtaken)
