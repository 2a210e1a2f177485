"""The work queue of the public client.

Workers finish jobs, fail, or are evicted, while they lose responses and connections. Every job
must be finished in the end, by one worker at a time, and must never be delivered after that.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Final

import trio

from tercet.core.errors import OutcomeUnknown
from tercet.net.client.recipes.queue import QueueItem

from ...workload import feature_workload
from ..base import FeatureClient
from ..client_group import ClientGroup, Participant, open_group
from .holders import Hold, Holder, check_exclusion
from .leadership import following_leadership

_TTL: Final = 4
_WORKERS: Final = 2
_WORK_SECONDS: Final = (0.0, 0.01, 0.1, 0.4)


class _JobFailedError(Exception):
    """Raised in a worker's body."""


@feature_workload(
    "queues",
    checks="queue guarantee",
    gateway=False,
    pause_ms=800,
    summary="Each job is finished, by one worker at a time.",
)
async def run_queues(feature: FeatureClient) -> None:
    """Check a new queue."""
    async with open_group(feature, _WORKERS + 1) as group, following_leadership(group):
        await _QueueModel(group).run()


class _QueueModel:
    """A producer and its workers, and what is known about each job."""

    def __init__(self, group: ClientGroup) -> None:
        """Choose a new queue. The group's first participant produces, and the others work."""
        self.group = group
        self.feature = group.feature
        self.rng = group.feature.rng
        self.name = self.feature.name()
        self.producer, *self.workers = group.participants
        self.queue = self.producer.db.queue(self.name)
        self.attempted: list[str] = []  # the jobs that the producer has tried to add
        self.added: list[str] = []  # those that were acknowledged, in order
        self.first_tokens: dict[str, int] = {}  # of each job's first delivery
        self.finished: set[str] = set()  # the jobs whose body has ended normally
        self.removed: set[str] = set()  # the jobs whose scope has ended normally
        self.holders: list[Holder[QueueItem[str]]] = []  # one for each call of ``take``
        self.may_work = trio.Event()  # until it is set, the workers only hold their first jobs
        self.failures_left = 2  # the number of deliveries that may still fail on purpose

    async def run(self) -> None:
        """Add jobs before and while the workers run. All must be finished, and claimed oldest first."""
        for _ in range(self.rng.choice((2, 2, 3))):
            await self._add_job()
        await self._check_size()
        await self._start_workers()
        for _ in range(2):
            await self._add_job_for_idle_workers()
        await self._check_size()
        await self._wait_until_added_jobs_are_finished()
        await self.group.read_until(f"the queue {self.name} to become empty", self._is_empty)
        self._check_order_of_first_claims()

    async def _start_workers(self) -> None:
        """Start the workers, and let them work only once each has claimed a job.

        This tests that a claimed job does not keep the next one from being delivered.
        """
        for worker in self.workers:
            self.group.start(self._work, worker)
        await self.group.until(
            f"a job of {self.name} while another is claimed", self._does_each_worker_hold_a_job
        )
        self.may_work.set()

    async def _add_job_for_idle_workers(self) -> None:
        """Wait until the workers have run out of jobs, and add one while they may be offline."""
        await self._wait_until_added_jobs_are_finished()
        await self.group.pause()
        async with self.group.disturbing(*self.workers):
            await self._add_job()

    def _check_order_of_first_claims(self) -> None:
        """Check that a job's first claim has overtaken at most one older job for each other worker.

        A random choice could overtake more in a longer backlog. Here it follows a race for the oldest of at
        most three jobs.
        """
        # After a failed call or an early expiry, a claim may have ended before its body began. The model
        # then lacks the first claim of that job.
        has_failed_calls = any(worker.client.failed_calls for worker in self.workers)
        if self.feature.clocks_jump or has_failed_calls:
            return
        tokens = self.first_tokens
        for position, job in enumerate(self.added):
            overtaken = [older for older in self.added[:position] if tokens[older] > tokens[job]]
            self.feature.check(len(overtaken) < _WORKERS, f"{job!r} was first claimed before {overtaken}")

    async def _add_job(self) -> None:
        """Try to add a new job. If the outcome is unknown, it is in ``attempted`` but not in ``added``."""
        value = f"job {len(self.attempted)}"
        self.attempted.append(value)
        with suppress(OutcomeUnknown):
            await self.queue.put(self.rng.choice((value, value.encode())))
            self.added.append(value)
            self.feature.record("put", key=self.name, value=value)

    def _does_each_worker_hold_a_job(self) -> bool:
        """Return whether each worker holds a job, as far as enough jobs certainly exist."""
        busy_workers = sum(holder.is_inside for holder in self.holders)
        return busy_workers >= min(_WORKERS, len(self.added))

    async def _wait_until_added_jobs_are_finished(self) -> None:
        await self.group.until(f"the jobs of {self.name}", lambda: self.finished.issuperset(self.added))

    async def _is_empty(self) -> bool:
        return await self.queue.size() == 0

    async def _check_size(self) -> None:
        """Check the queue's size against the jobs that certainly exist and those that may exist."""
        is_serializable = self.rng.random() < 0.2
        # The workers continue during the read. So count the removed jobs before it, and the unfinished ones
        # after it. A serializable read may miss any put or removal.
        size_max = len(self.attempted)
        if not is_serializable:
            size_max -= len(self.removed)
        size = await self.queue.size(serializable=is_serializable)
        size_min = 0 if is_serializable else len(set(self.added) - self.finished)
        self.feature.check(
            size_min <= size <= size_max, f"{self.name} has {size} jobs, should have {size_min} to {size_max}"
        )

    async def _work(self, worker: Participant) -> None:
        """Take and process one job after another, until cancelled."""
        queue = worker.db.queue(self.name)
        while True:
            holder: Holder[QueueItem[str]] = Holder(self.feature, f"a job of {self.name}", "Queue.take()")
            self.holders.append(holder)
            with suppress(_JobFailedError):
                async with holder.hold(queue.take(ttl=_TTL)) as job:
                    self._check_delivery(holder, job)
                    await self._process(holder)
                    self.finished.add(job.value)
                if not holder.was_lost:  # ``hold`` suppresses ``LeaseLost``
                    self.removed.add(job.value)
                    self.feature.record("done", key=self.name, value=job.value)

    def _check_delivery(self, holder: Holder[QueueItem[str]], job: QueueItem[str]) -> None:
        """Check that a job was added and, if this claim is valid, is neither done nor claimed twice."""
        feature = self.feature
        feature.record("take", key=self.name, value=job.value)
        feature.check(job.value in self.attempted, f"{job.value!r} was never added to {self.name}")
        # The bodies of two claims may begin out of order, so keep the lowest token.
        self.first_tokens[job.value] = min(job.revision, self.first_tokens.get(job.value, job.revision))
        if not holder.is_owner:
            return  # the claim may be lost already, so another worker may have taken or finished the job
        feature.check(job.value not in self.removed, f"{job.value!r} was delivered again after it was done")
        check_exclusion(feature, f"{job.value!r} of {self.name}", size=1, holds=self._valid_claims(job.value))

    def _valid_claims(self, job_value: str) -> list[Hold]:
        """Return the claims of this job whose bodies run, and whose keys certainly exist."""
        owners = [holder for holder in self.holders if holder.is_owner]
        return [owner.operation for owner in owners if owner.handle and owner.handle.value == job_value]

    async def _process(self, holder: Holder[QueueItem[str]]) -> None:
        """Work on a job for a while. Sometimes fail instead of finishing it, or lose the claim."""
        await self.may_work.wait()
        await self.feature.clock.sleep(self.rng.choice(_WORK_SECONDS))
        if self.failures_left > 0 and self.rng.random() >= 0.6:
            self.failures_left -= 1
            await self._raise_or_lose_claim(holder)

    async def _raise_or_lose_claim(self, holder: Holder[QueueItem[str]]) -> None:
        """Keep this delivery from removing its job: raise in the body, or evict the worker from its claim."""
        if self.rng.random() < 0.4:
            raise _JobFailedError
        # The client cancels this body as soon as it notices the eviction. The shield lets the evicting call
        # finish, so that the model learns its outcome.
        with trio.CancelScope(shield=True):
            await holder.evict()
        if self.rng.random() < 0.5:
            await trio.sleep_forever()  # until the client notices the eviction and cancels the body
