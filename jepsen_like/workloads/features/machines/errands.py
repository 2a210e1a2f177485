"""The state machine of the workload ``jobs``."""

from __future__ import annotations

import dataclasses
from collections import Counter
from typing import Final

from tercet.net.statemachine.base import StateMachine
from tercet.net.statemachine.declare import command, query
from tercet.net.statemachine.jobs.options import job_options
from tercet.net.statemachine.jobs.rows import part_name
from tercet.net.statemachine.jobs.status import JobStatus
from tercet.net.statemachine.jobs.table import JobTable

ATTEMPTS_MAX: Final = 3
GROUP_LIMITS: Final = {"serial": 1, "pair": 2}
#: In starts per second. The jobs of the group "pair" start singly.
TABLE_RATE: Final = 40
PAIR_RATE: Final = 8


@dataclasses.dataclass
class Errand:
    """The value of a job, with its arguments for ``JobTable.add``."""

    priority: int = 0
    delay: float = 0.0
    group: str = ""
    label: str = ""
    always_fails: bool = False
    is_update: bool = False


@dataclasses.dataclass
class WorkerLoad:
    """A worker, as the leader knows it."""

    node: str
    labels: list[str]
    attempts: int  # including the cancelled ones


@dataclasses.dataclass
class Listing:
    """The state of ``Errands`` at one instant."""

    jobs: dict[int, JobStatus]
    workers: list[WorkerLoad]
    completed: list[int]
    given_up: list[int]
    overtaken: list[int]
    updated: list[int]
    misread: list[int]
    paused_at: float | None


class Errands(StateMachine):
    """The jobs of one iteration. Each iteration uses the same keys, in the order of arrival."""

    jobs: JobTable[int, Errand] = job_options(
        max_attempts=ATTEMPTS_MAX, backoff=0.1, rate=TABLE_RATE, fair=True, on_failure="give_up"
    )
    iteration: int = 0
    completed: list[int]  # the key of each call of ``complete`` that has deleted its job
    given_up: list[int]  # the key of each call of ``give_up``
    overtaken: list[int]  # the jobs of the serial group whose successors have started before ``give_up``
    updated: list[int]  # the jobs that have got an update during an attempt
    misread: list[int]  # the jobs for which a command with ``held`` has seen the value of another attempt
    paused_at: float | None = None  # None: the table is not paused
    has_resumed: bool = False

    @command
    def replace(self, iteration: int, errands: list[Errand]) -> int:
        """Replace all jobs, unless the call is late or repeated. Return the newest iteration."""
        if iteration > self.iteration:
            self.iteration = iteration
            self.completed = []
            self.given_up = []
            self.overtaken = []
            self.updated = []
            self.misread = []
            self.paused_at = None
            self.has_resumed = False
            self.jobs.resume()
            self.jobs.set_group_rate("pair", PAIR_RATE)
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
    def update(self, iteration: int, key: int) -> int:
        """Make a running job run again, unless the call is late or repeated. Return the newest iteration."""
        is_due = iteration == self.iteration and key in self.jobs and key not in self.updated
        if is_due and self.jobs.status(key).state == "running":
            job = dataclasses.replace(self.jobs[key], is_update=True)
            self.jobs.add_or_update(key, job, priority=job.priority, group=job.group, label=job.label)
            self.updated.append(key)
        return self.iteration

    @command
    def pause(self, iteration: int) -> int:
        """Pause the table, unless the call is late or repeated. Return the newest iteration."""
        if iteration == self.iteration and self.paused_at is None and not self.has_resumed:
            self.jobs.pause()
            self.paused_at = self.now()
        return self.iteration

    @command
    def resume(self, iteration: int) -> int:
        """End the pause, unless the call is late. Return the newest iteration."""
        if iteration == self.iteration:
            self.jobs.resume()
            self.paused_at = None
            self.has_resumed = True
        return self.iteration

    @command
    def postpone(self, key: int) -> None:
        self.jobs.postpone(key, 0)

    @command
    def complete(self, key: int, errand: Errand) -> None:
        """Store the result of an attempt with the value ``errand``. Only ``held`` prevents a second one."""
        if self.jobs.get(key, errand) != errand:
            self.misread.append(key)
        self.jobs.discard(key)
        if key not in self.jobs:
            self.completed.append(key)

    @command
    def give_up(self, key: int) -> None:
        self.given_up.append(key)
        serial_keys = [number for number in self.jobs if self.jobs[number].group == "serial"]
        if key in serial_keys and any(self.jobs.status(number).state == "running" for number in serial_keys):
            self.overtaken.append(key)

    @query
    def listing(self) -> Listing:
        """Return all that the checks need, at one instant."""
        attempts = Counter(worker for worker, _ in getattr(self, part_name("jobs", "attempts")))
        rows = getattr(self, part_name("jobs", "workers"))
        workers = [WorkerLoad(row.node, row.labels, attempts[worker]) for worker, row in rows.items()]
        jobs = {key: self.jobs.status(key) for key in self.jobs}
        return Listing(
            jobs,
            workers,
            self.completed,
            self.given_up,
            self.overtaken,
            self.updated,
            self.misread,
            self.paused_at,
        )
