"""A canceled waiter leaves the wait queue: the next one acquires soon after the release, and not before.

The leases here outlive every wait, so no lock key is removed by lease expiry.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Final, TypeAlias

import trio

from tercet.core.wire.proto import election_pb2 as electionpb
from tercet.core.wire.proto import lock_pb2 as lockpb
from tercet.net.client.client import Client
from tercet.net.client.rpc import RpcClient
from tercet.sim.faults.operator import LOGIN

from ..base import FeatureClient

__all__ = ["run_lock_cancel"]

_Acquire: TypeAlias = Callable[[RpcClient, Client, str], AbstractAsyncContextManager[object]]

_TTL: Final = 30
_HOLD_SECONDS: Final = 0.5
_TIMEOUTS: Final = (0.02, 0.1, 0.3)  # timeouts in seconds of the waiter that gives up
_ARRIVALS: Final = (0.01, 0.05, 0.2, 0.4)  # of the last waiter: before or after the other one gives up
_SOON_SECONDS: Final = 3.0


@asynccontextmanager
async def _lock_by_service(client: RpcClient, db: Client, name: str) -> AsyncIterator[None]:
    """Acquire through the Lock service, with a lease that survives a canceled wait."""
    lease = (await client.lease_grant(_TTL)).id
    request = lockpb.LockRequest(name=name.encode(), lease=lease)
    held = await client.call("/v3lockpb.Lock/Lock", request, lockpb.LockResponse.FromString, _TTL)
    yield
    await client.delete(held.key)


@asynccontextmanager
async def _lead_by_service(client: RpcClient, db: Client, name: str) -> AsyncIterator[None]:
    """Like ``_lock_by_service``, but through the Election service."""
    lease = (await client.lease_grant(_TTL)).id
    request = electionpb.CampaignRequest(name=name.encode(), lease=lease)
    parse_response = electionpb.CampaignResponse.FromString
    held = await client.call("/v3electionpb.Election/Campaign", request, parse_response, _TTL)
    yield
    await client.delete(held.leader.key)


@asynccontextmanager
async def _offer_job(client: RpcClient, db: Client, name: str) -> AsyncIterator[None]:
    """Put a job on exit. For a queue's waiters, that corresponds to a release."""
    yield
    await db.queue(name).put("job")


def _take_job(client: RpcClient, db: Client, name: str) -> AbstractAsyncContextManager[object]:
    return db.queue(name).take(ttl=_TTL)


def _lock(client: RpcClient, db: Client, name: str) -> AbstractAsyncContextManager[object]:
    return db.lock(name, ttl=_TTL)


def _lead(client: RpcClient, db: Client, name: str) -> AbstractAsyncContextManager[object]:
    return db.election(name).campaign("", ttl=_TTL)


#: Pairs of how the first client holds the object and how the others wait for it.
_RECIPES: Final[tuple[tuple[_Acquire, _Acquire], ...]] = (
    (_lock_by_service, _lock_by_service),
    (_lead_by_service, _lead_by_service),
    (_lock, _lock),
    (_lead, _lead),
    (_offer_job, _take_job),
)


async def run_lock_cancel(feature: FeatureClient) -> None:
    """One client holds, a second cancels its wait, and a third must acquire. Run only after healing."""
    hold, wait = feature.rng.choice(_RECIPES)
    name = feature.name()
    clock = feature.clock
    held = trio.Event()
    releasing = trio.Event()
    released = trio.Event()
    api = "etcd's service" if hold in (_lock_by_service, _lead_by_service) else "the client library"

    async def enter(timeout: float, stay: float = 0.0, *, is_holder: bool = False) -> bool:
        """Try to acquire in time, and return whether it did. Stay connected for ``stay`` more seconds."""
        acquire = hold if is_holder else wait
        client = feature.context.client(request_timeout=2.0, login=LOGIN)
        async with Client(client) as db:
            with clock.timeout(timeout) as scope:
                async with acquire(client, db, name):
                    if is_holder:
                        held.set()
                        try:
                            await clock.sleep(_HOLD_SECONDS)
                        finally:
                            releasing.set()
                    feature.check(
                        releasing.is_set(),
                        f"a waiter acquired {name} before its holder had released it ({api})",
                        violates="mutual exclusion",
                    )
            await clock.sleep(stay)
        return not scope.cancelled_caught

    async def holder() -> None:
        try:
            if await enter(_TTL, is_holder=True):
                released.set()
        finally:  # the waiters must not wait for a holder that has failed
            releasing.set()
            held.set()

    async def impatient_waiter() -> None:
        await held.wait()
        stay = feature.rng.choice((0.0, _HOLD_SECONDS + _SOON_SECONDS))
        await enter(feature.rng.choice(_TIMEOUTS), stay)

    async def patient_waiter() -> None:
        await held.wait()
        await clock.sleep(feature.rng.choice(_ARRIVALS))
        acquired = await enter(_HOLD_SECONDS + _SOON_SECONDS * feature.timeout_scale)
        was_blocked = released.is_set() and not acquired
        feature.check(
            not was_blocked, f"a waiter for {name} was blocked by an earlier waiter that had canceled ({api})"
        )

    await feature.concurrently(holder, impatient_waiter, patient_waiter)
