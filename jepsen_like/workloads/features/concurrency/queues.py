"""Queues, barriers and registries.

Each job that was put is done; who begins together has come together; who is registered is found. Clocks that
leap end leases at any time: then jobs come back, and who is registered may be missing.
"""

from __future__ import annotations

from typing import Final

import msgspec

from tercet.net.client.client import Client
from tercet.sim.faults.operator import LOGIN

from ..base import FeatureClient, Indeterminate

__all__ = ["play_queues"]

_TTL: Final = 2
_PARTIES: Final = 2
_LAST_SECONDS: Final = 6.0


class _Shop(msgspec.Struct):
    """What is truly going on."""

    asked: set[str] = set()  # jobs that somebody tried to put
    put: set[str] = set()  # that are in the queue for sure, or were
    taken: set[str] = set()
    done: set[str] = set()
    waiting: int = 0  # at the barrier, or behind it
    rounds: dict[int, int] = {}  # revision -> how many have begun


async def play_queues(feature: FeatureClient) -> None:
    """Put a job, do one, or wait for others at a barrier."""
    shop: _Shop = feature.recorder.shared.setdefault("g/queues", _Shop())
    async with Client(feature.setting.client(request_timeout=2.0, login=LOGIN)) as db:
        if feature.last:
            await _finish(feature, db, shop)
            return
        match feature.draw.randrange(7):
            case 0 | 1:
                await _put(feature, db, shop)
            case 2 | 3:
                with feature.clock.timeout(1):
                    await _work(feature, db, shop)
            case 4:
                await _meet(feature, db, shop)
            case 5:
                await _keep_order(feature, db)
            case _:
                await _register(feature, db)


async def _put(feature: FeatureClient, db: Client, shop: _Shop) -> None:
    job = feature.name()
    shop.asked.add(job)
    await db.queue("g/queues/jobs").put(job)
    shop.put.add(job)
    feature.tell("put", key=job)


async def _work(feature: FeatureClient, db: Client, shop: _Shop) -> None:
    """Take a job; nobody may have done it."""
    async with db.queue("g/queues/jobs").take(ttl=_TTL) as job:
        value = job.value
        feature.tell("take", key=value, value=job.revision)
        feature.must(value in shop.asked, f"nobody has put the job {value!r}")
        feature.must(feature.leaping or value not in shop.done, f"the job {value!r} was done, and came back")
        shop.taken.add(value)
        await feature.clock.sleep(feature.draw.randrange(1, 100) / 1000)
    shop.done.add(value)
    feature.tell("done", key=value)


async def _meet(feature: FeatureClient, db: Client, shop: _Shop) -> None:
    """Nobody begins before enough have come."""
    with feature.clock.timeout(3) as scope:
        shop.waiting += 1
        try:
            async with db.barrier("g/queues/barrier", _PARTIES, ttl=_TTL) as revision:
                feature.tell("begin", value=revision)
                shop.rounds[revision] = shop.rounds.get(revision, 0) + 1
                feature.must(shop.rounds[revision] <= _PARTIES, f"too many have begun round {revision}")
        finally:
            shop.waiting -= 1
    if scope.cancelled_caught:
        raise Indeterminate("nobody else came")


async def _keep_order(feature: FeatureClient, db: Client) -> None:
    """In a queue of one's own jobs come in the order in which they were put."""
    queue = db.queue(feature.name())
    jobs = [str(number) for number in range(feature.draw.randint(2, 4))]
    for job in jobs:
        await queue.put(job)
    taken: list[str] = []
    with feature.clock.timeout(_TTL) as scope:
        while len(taken) < len(jobs):
            async with queue.take(ttl=_TTL) as next_one:
                taken.append(next_one.value)
    if not (scope.cancelled_caught or feature.leaping):
        feature.same("the order of jobs", taken, jobs)
        feature.same("what is left of them", await queue.size(), 0)


async def _register(feature: FeatureClient, db: Client) -> None:
    """An instance is in the registry while its scope runs; it leaves at once when the cluster can be told."""
    registry, me = db.registry("g/queues/registry"), feature.name()
    ended = False
    with feature.clock.timeout(_TTL - 0.5):  # so long it cannot have been lost
        async with registry.register(me, "here", ttl=_TTL):
            seen = (await registry.instances()).get(me)
            feature.same("what is registered", seen, None if feature.leaping and seen is None else "here")
        ended = True
    if ended and feature.last:
        found = await registry.instances()
        feature.must(me not in found, f"{me!r} is registered, though it has left")


async def _finish(feature: FeatureClient, db: Client, shop: _Shop) -> None:
    """Do all that is left; whatever was put must have been taken by somebody."""
    queue = db.queue("g/queues/jobs")
    await _register(feature, db)
    await _put(feature, db, shop)
    with feature.clock.timeout(_LAST_SECONDS * feature.patience) as scope:
        put = set(shop.put)  # others may put more while the size is on its way
        while await queue.size():
            with feature.clock.timeout(_TTL):
                await _work(feature, db, shop)
            put = set(shop.put)
    feature.must(not scope.cancelled_caught, f"the queue was not done within {_LAST_SECONDS:g} s")
    lost = put - shop.taken
    feature.must(not lost, f"these jobs were put, and nobody got them: {sorted(lost)}")
