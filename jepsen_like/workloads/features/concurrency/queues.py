"""Queues, barriers and registries.

Every enqueued job is processed, a barrier releases the right number of parties, and a registered instance is
listed. A clock jump can expire leases at any time; jobs may then be redelivered and instances may be missing.
"""

from __future__ import annotations

from typing import Final

import msgspec

from tercet.net.client.client import Client
from tercet.sim.faults.operator import LOGIN

from ...workload import feature_workload
from ..base import FeatureClient, Indeterminate

__all__ = ["run_queues"]

_TTL: Final = 2
_PARTIES: Final = 2
_LAST_SECONDS: Final = 6.0


class _QueueState(msgspec.Struct):
    """The ground truth, shared between clients outside the cluster."""

    attempted: set[str] = set()  # jobs that a client tried to enqueue
    put: set[str] = set()  # jobs whose put was acknowledged
    taken: set[str] = set()
    done: set[str] = set()
    waiting: int = 0  # clients at or past the barrier
    rounds: dict[int, int] = {}  # revision -> number of parties released


@feature_workload(
    "queues",
    checks="queue, barrier or registry guarantee",
    pause_ms=800,
    needs_final=True,
    summary=(
        "A job runs once unless its lease was lost, barrier parties start together, and registered "
        "services are found."
    ),
    hosts=2,
    explanation=(
        "Every job must be delivered, a barrier must release the right number of parties, and a "
        "registry must list exactly its live instances."
    ),
)
async def run_queues(feature: FeatureClient) -> None:
    """Run one random queue, barrier or registry step."""
    state: _QueueState = feature.recorder.shared.setdefault("g/queues", _QueueState())
    async with Client(feature.context.client(request_timeout=2.0, login=LOGIN)) as db:
        if feature.is_final:
            await _finish(feature, db, state)
            return
        match feature.rng.randrange(7):
            case 0 | 1:
                await _put(feature, db, state)
            case 2 | 3:
                with feature.clock.timeout(1):
                    await _work(feature, db, state)
            case 4:
                await _enter_barrier(feature, db, state)
            case 5:
                await _check_fifo(feature, db)
            case _:
                await _register(feature, db)


async def _put(feature: FeatureClient, db: Client, state: _QueueState) -> None:
    job = feature.name()
    state.attempted.add(job)
    await db.queue("g/queues/jobs").put(job)
    state.put.add(job)
    feature.record("put", key=job)


async def _work(feature: FeatureClient, db: Client, state: _QueueState) -> None:
    """Take a job and check that it was enqueued and is not already done."""
    async with db.queue("g/queues/jobs").take(ttl=_TTL) as job:
        value = job.value
        feature.record("take", key=value, value=job.revision)
        feature.check(value in state.attempted, f"the job {value!r} was never enqueued")
        feature.check(
            feature.clocks_jump or value not in state.done,
            f"the job {value!r} was redelivered after it was done",
        )
        state.taken.add(value)
        await feature.clock.sleep(feature.rng.randrange(1, 100) / 1000)
    state.done.add(value)
    feature.record("done", key=value)


async def _enter_barrier(feature: FeatureClient, db: Client, state: _QueueState) -> None:
    """Wait at the barrier and check the number of parties that it releases."""
    with feature.clock.timeout(3) as scope:
        state.waiting += 1
        try:
            async with db.barrier("g/queues/barrier", _PARTIES, ttl=_TTL) as revision:
                feature.record("begin", value=revision)
                state.rounds[revision] = state.rounds.get(revision, 0) + 1
                feature.check(
                    state.rounds[revision] <= _PARTIES,
                    f"the barrier released too many parties in round {revision}",
                )
        finally:
            state.waiting -= 1
    if scope.cancelled_caught:
        raise Indeterminate("no other party arrived")


async def _check_fifo(feature: FeatureClient, db: Client) -> None:
    """Check that a private queue is FIFO."""
    queue = db.queue(feature.name())
    jobs = [str(number) for number in range(feature.rng.randint(2, 4))]
    for job in jobs:
        await queue.put(job)
    taken: list[str] = []
    with feature.clock.timeout(_TTL) as scope:
        while len(taken) < len(jobs):
            async with queue.take(ttl=_TTL) as next_one:
                taken.append(next_one.value)
    if not (scope.cancelled_caught or feature.clocks_jump):
        feature.check_equal("the order of jobs", taken, jobs)
        feature.check_equal("the final queue size", await queue.size(), 0)


async def _register(feature: FeatureClient, db: Client) -> None:
    """Check that an instance is registered during its scope and, in a healthy cluster, removed on exit."""
    registry, me = db.registry("g/queues/registry"), feature.name()
    ended = False
    with feature.clock.timeout(_TTL - 0.5):  # the lease cannot expire within this time
        async with registry.register(me, "here", ttl=_TTL):
            seen = (await registry.instances()).get(me)
            feature.check_equal(
                "the registered value", seen, None if feature.clocks_jump and seen is None else "here"
            )
        ended = True
    if ended and feature.is_final:
        found = await registry.instances()
        feature.check(me not in found, f"{me!r} is still registered after it left")


async def _finish(feature: FeatureClient, db: Client, state: _QueueState) -> None:
    """Drain the queue, and check that every enqueued job was taken."""
    queue = db.queue("g/queues/jobs")
    await _register(feature, db)
    await _put(feature, db, state)
    with feature.clock.timeout(_LAST_SECONDS * feature.timeout_scale) as scope:
        put = set(state.put)  # other clients may enqueue while the size request is in flight
        while await queue.size():
            with feature.clock.timeout(_TTL):
                await _work(feature, db, state)
            put = set(state.put)
    feature.check(not scope.cancelled_caught, f"the queue was not drained within {_LAST_SECONDS:g} s")
    lost = put - state.taken
    feature.check(not lost, f"these jobs were enqueued but never delivered: {sorted(lost)}")
