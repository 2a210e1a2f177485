"""The tasks of the workload ``jobs``, and the checks that hold under any fault.

Tokens increase in the order of the leader's assignments, so no check of an order depends on when a worker
has learned of its attempt.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import partial
from itertools import pairwise
from typing import Final, Literal, TypeAlias

import trio

from tercet.core.errors import Rejected, TercetError
from tercet.net.client.holding.attempt import Attempt
from tercet.net.client.rpc.client import RpcClient

from ..base import OpenClient
from ..client_group import ClientGroup
from .errands import ATTEMPTS_MAX, GROUP_LIMITS, PAIR_RATE, Errand, Errands, Listing

SLOTS: Final = 2
TaskEnding: TypeAlias = Literal["return", "raise", "complete", "postpone"]
_POLL_SECONDS: Final = 0.1
_ROUNDING_SECONDS: Final = 1e-3


@dataclass(eq=False)
class JobRun:
    """One call of the task."""

    key: int
    errand: Errand
    held: Attempt
    ending: TaskEnding | None = None  # None: it runs until it is cancelled
    cleanup_seconds: float = 0.0  # after a cancellation
    has_returned: bool = False  # without a cancellation or a postponement
    has_completed: bool = False  # its command has finished the attempt

    @property
    def keeps_place(self) -> bool:
        """Whether the leader certainly counts it toward the limit of its group, if its task is running."""
        return self.ending not in ("complete", "postpone") and self.held.exclusive_seconds() > 0


class JobTasks:
    """The runs of one iteration, on all of its workers. The key of a job is its index in ``errands``."""

    def __init__(self, group: ClientGroup, errands: list[Errand]) -> None:
        self.running: list[JobRun] = []  # including those in their cleanup
        self.deleted_keys: set[int] = set()  # the workload may have deleted these jobs
        self.is_draining = False  # each task chooses its own ending
        self._started: list[JobRun] = []
        self._group = group
        self._feature = group.feature
        self._errands = errands

    async def run(
        self, client: RpcClient, labels: list[str], key: int, errand: Errand, held: Attempt
    ) -> None:
        """The task of every job, on a worker with these ``labels``."""
        run = JobRun(key, errand, held)
        self._started.append(run)
        self.running.append(run)
        try:
            with self._group.collecting_errors():  # ``work`` would only retry the job
                self._check_start(run, labels)
                await self._write_with_stale_attempt(client, run)
            await self._work(client, run)
            run.has_returned = not held.lost and run.ending != "postpone"
        finally:
            try:
                if held.lost and run.cleanup_seconds:
                    with trio.CancelScope(shield=True):
                        await client.world.clock.sleep(run.cleanup_seconds)
            finally:
                self.running.remove(run)

    async def _work(self, client: RpcClient, run: JobRun) -> None:
        while run.ending is None:
            await client.world.clock.sleep(_POLL_SECONDS)
            run.held.check()
            if self.is_draining:
                run.ending = self._feature.rng.choice(("return", "complete"))
        if run.ending == "raise" or run.errand.always_fails:
            raise Rejected("the workload lets this task fail")
        if run.ending == "complete":
            complete = partial(OpenClient(client).call, Errands.complete, run.key, run.errand, held=run.held)
            outcome = await self._feature.attempt("complete", complete)
            if isinstance(outcome, TercetError):
                raise outcome
            run.has_completed = True
        elif run.ending == "postpone":
            postpone = partial(OpenClient(client).call, Errands.postpone, run.key, held=run.held)
            outcome = await self._feature.attempt("postpone", postpone)
            if isinstance(outcome, TercetError):
                raise outcome

    def _assigned_before(self, run: JobRun) -> list[JobRun]:
        return [other for other in self._started if other.held.revision < run.held.revision]

    def _check_start(self, run: JobRun, labels: list[str]) -> None:
        """Compare a new run with its job, with the earlier runs, and with the running ones."""
        feature = self._feature
        group = run.errand.group
        job = f"the job {run.key}"
        feature.check_equal(
            f"the value of {job}", replace(run.errand, is_update=False), self._errands[run.key]
        )
        feature.check(run.errand.label in ("", *labels), f"{job} runs on a worker that lacks its label")
        feature.check(run.held.attempt <= ATTEMPTS_MAX, f"{job} has an attempt {run.held.attempt}")
        tokens = [other.held.revision for other in self._started]
        feature.check(tokens.count(run.held.revision) == 1, f"{job} starts with a token that was used before")

        for earlier in self._assigned_before(run):
            if earlier.key == run.key and earlier.errand != run.errand:
                feature.check(run.errand.is_update, f"{job} runs with the value before its update")
            elif earlier.key == run.key:
                # The report of a return can only be lost together with its worker.
                is_reported = earlier.has_returned and earlier.held.lease is run.held.lease
                feature.check(not (is_reported or earlier.has_completed), f"{job} runs again after finishing")
            elif group == earlier.errand.group == "serial":
                text = f"the job {earlier.key} has overtaken {job} in a group with a limit of 1"
                feature.check(earlier.key < run.key, text, violates="job order")

        self._check_group_limits(self._keys_with_places())

    def _keys_with_places(self) -> list[int]:
        if self._feature.clocks_jump:  # any lease may have expired
            return []
        return [run.key for run in self.running if run.keeps_place]

    def _check_group_limits(self, attempted_keys: list[int]) -> None:
        for group, limit in GROUP_LIMITS.items():
            keys = [key for key in attempted_keys if self._errands[key].group == group]
            text = f"the attempts of the jobs {keys} exceed the limit of their group, {limit}"
            self._feature.check(len(keys) <= limit, text, violates="job limits")

    async def _write_with_stale_attempt(self, client: RpcClient, run: JobRun) -> None:
        """Send what a delayed command of the job's previous attempt has. The leader must reject it."""
        feature = self._feature
        earlier = [other.held for other in self._assigned_before(run) if other.key == run.key]
        if not earlier:
            return
        held = earlier[-1]
        stale = Attempt(held.machine, held.field, held.revision, held.attempt, held.lease)
        complete = partial(OpenClient(client).call, Errands.complete, run.key, run.errand, held=stale)
        outcome = await feature.attempt("late-complete", complete)
        text = f"the stale attempt {held.attempt} of the job {run.key} has stored a result"
        feature.check(isinstance(outcome, TercetError), text, feature.last_call, violates="fencing")

    def check_listing(self, listing: Listing) -> None:
        """Check that the table has lost no job, and that its assignments obey the limits and the order."""
        check = self._feature.check
        returned_keys = {run.key for run in self._started if run.has_returned}
        known_keys = {*listing.jobs, *listing.completed, *returned_keys, *self.deleted_keys}
        for key in range(len(self._errands)):
            check(key in known_keys, f"the job {key} is lost: no task has finished it")
            ends = listing.completed.count(key) + listing.given_up.count(key)
            check(ends <= 1, f"the job {key} has finished or failed {ends} times")

        text = f"the serial group has continued before the on_failure of the jobs {listing.overtaken}"
        check(not listing.overtaken, text, violates="job order")

        self._check_controls(listing)
        running_keys = [key for key, job in listing.jobs.items() if job.state == "running"]
        cancelled_keys = [key for key in self._keys_with_places() if key not in listing.jobs]
        self._check_group_limits(running_keys + cancelled_keys)
        for worker in listing.workers:
            text = f"the worker {worker.node!r} has {worker.attempts} attempts in {SLOTS} slots"
            check(worker.attempts <= SLOTS, text, violates="job limits")
        for key, job in listing.jobs.items():
            if job.state == "failed":
                check(job.attempts == ATTEMPTS_MAX, f"the job {key} has failed after {job.attempts} attempts")
            elif job.state == "running":
                keys = _overtaken_by(key, listing)
                check(not keys, f"the job {key} has overtaken the ready jobs {keys}", violates="job order")

    def _check_controls(self, listing: Listing) -> None:
        """Check that no update is lost, and that the running jobs have passed the pause and the rate."""
        check = self._feature.check
        check(not listing.misread, f"the attempts of the jobs {listing.misread} have seen another value")
        for key in listing.updated:
            has_run = any(run.key == key and run.errand.is_update for run in self._started)
            is_kept = has_run or key in listing.jobs or key in self.deleted_keys
            check(is_kept, f"the update of the job {key} is lost")

        running = {key: job for key, job in listing.jobs.items() if job.state == "running"}
        if listing.paused_at is not None:
            keys = [key for key, job in running.items() if job.since > listing.paused_at + _ROUNDING_SECONDS]
            check(not keys, f"the jobs {keys} have started during a pause", violates="job limits")
        for first, second in pairwise(sorted(job.since for job in running.values() if job.group == "pair")):
            text = f"two jobs have started within {second - first:.3f} s, at a rate of {PAIR_RATE}"
            check(second - first > 1 / PAIR_RATE - _ROUNDING_SECONDS, text, violates="job limits")


def _overtaken_by(running_key: int, listing: Listing) -> list[int]:
    """Return the ready jobs that the worker of a running job should have got instead."""
    running = listing.jobs[running_key]
    overtaken = []
    for key, job in listing.jobs.items():
        was_ready = job.state == "ready" and job.since < running.since
        could_start = not job.attempts and not job.group and job.label in ("", running.label)
        has_arrived_again = job.postponements or key in listing.updated
        # Different lines take turns.
        is_ahead_in_line = job.label == running.label and key < running_key and not has_arrived_again
        is_ahead = job.priority > running.priority or (job.priority == running.priority and is_ahead_in_line)
        if was_ready and could_start and is_ahead:
            overtaken.append(key)
    return overtaken
