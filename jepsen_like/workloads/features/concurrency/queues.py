"""Queues, barriers and registries of the public client. Each iteration checks one of them.

In a queue, workers finish jobs, fail, or are evicted, while they lose responses and connections. Every job
must be finished in the end, by one worker at a time, and must never be delivered after that.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Final

import trio

from tercet.core.errors import OutcomeUnknown
from tercet.net.client.recipes.queue import Job

from ...workload import feature_workload
from ..base import FeatureClient
from ..client_group import ClientGroup, Participant, open_group
from .barriers import check_barrier
from .holders import Holder, check_exclusion
from .leadership import following_leadership
from .registries import check_registry

__all__ = ["run_queues"]

_TTL: Final = 4
_WORKERS: Final = 2
_WORK_SECONDS: Final = (0.0, 0.01, 0.1, 0.4)


class _JobFailedError(Exception):
    """Raised in a worker's body."""


@feature_workload(
    "queues",
    checks="queue, barrier or registry guarantee",
    gateway=False,
    pause_ms=800,
    summary=(
        "Each job is finished, by one worker at a time. Barrier parties enter and leave together. A registry "
        "and its observers follow the instances and their health checks, and a lost entry is written again."
    ),
    hosts=3,
    explanation=(
        "Every job must be delivered, a barrier must release the right number of parties, and a "
        "registry must list exactly its live instances."
    ),
)
async def run_queues(feature: FeatureClient) -> None:
    """Check one recipe. The hosts begin with different ones, so that a short run covers all."""
    checks = (_check_queue, check_barrier, check_registry)
    await checks[(feature.context.number + feature.iterations) % len(checks)](feature)


async def _check_queue(feature: FeatureClient) -> None:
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
        self.holders: list[Holder[Job[str]]] = []  # one for each call of ``take``
        self.may_work = trio.Event()  # until it is set, the workers only hold their first jobs
        self.failures_left = 2  # the number of deliveries that may still fail on purpose

    async def run(self) -> None:
        """Add jobs before and while the workers run. All must be finished, and first claimed in order."""
        group = self.group
        for _ in range(self.rng.choice((2, 2, 3))):
            await self._put()
        await self._check_size()
        for worker in self.workers:
            group.start(self._work, worker)
        await group.until(f"a job of {self.name} while another is claimed", self._are_all_busy)
        self.may_work.set()
        for _ in range(2):
            await self._wait_for_jobs()
            await group.pause()
            async with group.disturbing(*self.workers):
                await self._put()
        await self._check_size()
        await self._wait_for_jobs()
        await group.read_until(f"the queue {self.name} to become empty", self._is_empty)
        # After a failed call or an early expiry, the first claim of a job may have had no body.
        if not (self.feature.clocks_jump or any(worker.client.failed_calls for worker in self.workers)):
            claimed = sorted(self.added, key=lambda job: self.first_tokens[job])
            self.feature.check_equal("the order in which the jobs were first claimed", claimed, self.added)

    async def _put(self) -> None:
        value = f"job {len(self.attempted)}"
        self.attempted.append(value)
        with suppress(OutcomeUnknown):
            await self.queue.put(self.rng.choice((value, value.encode())))
            self.added.append(value)
            self.feature.record("put", key=self.name, value=value)

    def _are_all_busy(self) -> bool:
        return sum(holder.is_inside for holder in self.holders) >= min(_WORKERS, len(self.added))

    async def _wait_for_jobs(self) -> None:
        await self.group.until(f"the jobs of {self.name}", lambda: self.finished.issuperset(self.added))

    async def _is_empty(self) -> bool:
        return await self.queue.size() == 0

    async def _check_size(self) -> None:
        """Check the queue's size against the jobs that certainly exist and those that may exist."""
        is_serializable = self.rng.random() < 0.2
        # The workers continue during the read. So count the removed jobs before it, and the unfinished ones
        # after it. A serializable read may miss any put or removal.
        most = len(self.attempted)
        if not is_serializable:
            most -= len(self.removed)
        size = await self.queue.size(serializable=is_serializable)
        least = 0 if is_serializable else len(set(self.added) - self.finished)
        self.feature.check(
            least <= size <= most, f"{self.name} has {size} jobs, should have {least} to {most}"
        )

    async def _work(self, worker: Participant) -> None:
        """Take and process one job after another, until cancelled."""
        queue = worker.db.queue(self.name)
        while True:
            holder: Holder[Job[str]] = Holder(self.feature, f"a job of {self.name}", "Queue.take()")
            self.holders.append(holder)
            with suppress(_JobFailedError):
                async with holder.hold(queue.take(ttl=_TTL)) as job:
                    self._check_delivery(holder, job)
                    await self._process(holder)
                    self.finished.add(job.value)
                if not holder.was_lost:
                    self.removed.add(job.value)
                    self.feature.record("done", key=self.name, value=job.value)

    def _check_delivery(self, holder: Holder[Job[str]], job: Job[str]) -> None:
        """Check that a job was added and, if this claim is valid, is neither done nor claimed twice."""
        check = self.feature.check
        self.feature.record("take", key=self.name, value=job.value)
        check(job.value in self.attempted, f"{job.value!r} was never added to {self.name}")
        self.first_tokens[job.value] = min(job.revision, self.first_tokens.get(job.value, job.revision))
        if holder.is_owner:
            check(job.value not in self.removed, f"{job.value!r} was delivered again after it was done")
            owners = [other for other in self.holders if other.is_owner]
            holds = [other.operation for other in owners if other.handle and other.handle.value == job.value]
            check_exclusion(self.feature, f"{job.value!r} of {self.name}", 1, holds)

    async def _process(self, holder: Holder[Job[str]]) -> None:
        """Work on a job for a while. Sometimes fail instead of finishing it, or lose the claim."""
        await self.may_work.wait()
        await self.feature.clock.sleep(self.rng.choice(_WORK_SECONDS))
        if not self.failures_left or self.rng.random() < 0.6:
            return
        self.failures_left -= 1
        if self.rng.random() < 0.4:
            raise _JobFailedError
        # The eviction cancels this body, and must not be cancelled with it while its outcome is unknown.
        with trio.CancelScope(shield=True):
            await holder.evict()
        if self.rng.random() < 0.5:
            await trio.sleep_forever()  # until the client notices the eviction and cancels the body
