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
from tercet.net.client.rpc.client import RpcClient
from tercet.sim.faults.operator import LOGIN

from ..base import FeatureClient

_Acquire: TypeAlias = Callable[[RpcClient, Client, str], AbstractAsyncContextManager[object]]

_TTL: Final = 30
_HOLD_SECONDS: Final = 0.5
_GIVE_UP_AFTER_SECONDS: Final = (0.02, 0.1, 0.3)  # for the waiter that cancels
#: The last waiter arrives either before or after the other one has given up.
_ARRIVAL_DELAYS_SECONDS: Final = (0.01, 0.05, 0.2, 0.4)
_SOON_SECONDS: Final = 3.0  # the last waiter must acquire within this time after the release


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
    clients = _ThreeClients(feature, hold, wait)
    await feature.concurrently(clients.run_holder, clients.run_canceling_waiter, clients.run_last_waiter)


class _ThreeClients:
    """A holder and two waiters, each with its own connection, that contend for one new name.

    Args:
        hold: How the holder acquires the name.
        wait: How the waiters acquire it.
    """

    def __init__(self, feature: FeatureClient, hold: _Acquire, wait: _Acquire) -> None:
        self._feature = feature
        self._hold = hold
        self._wait = wait
        self._name = feature.name()
        is_by_service = hold in (_lock_by_service, _lead_by_service)
        self._api = "etcd's service" if is_by_service else "the client library"
        self._waiters_may_start = trio.Event()  # the holder has acquired, or has failed
        self._has_release_begun = False  # or the holder has failed; a waiter may acquire only after that
        self._has_released = False  # the release has succeeded

    async def run_holder(self) -> None:
        """Acquire the name, hold it for ``_HOLD_SECONDS``, and release it."""
        try:
            self._has_released = await self._try_to_acquire(timeout=_TTL, is_holder=True)
        finally:  # the waiters must not wait for a holder that has failed
            self._has_release_begun = True
            self._waiters_may_start.set()

    async def run_canceling_waiter(self) -> None:
        """Wait briefly and give up. Then either disconnect, or stay connected while the last waiter waits."""
        rng = self._feature.rng
        await self._waiters_may_start.wait()
        stay_seconds = rng.choice((0.0, _HOLD_SECONDS + _SOON_SECONDS))
        await self._try_to_acquire(timeout=rng.choice(_GIVE_UP_AFTER_SECONDS), stay_seconds=stay_seconds)

    async def run_last_waiter(self) -> None:
        """Check that a waiter acquires soon after the release, although another one has canceled."""
        feature = self._feature
        await self._waiters_may_start.wait()
        await feature.clock.sleep(feature.rng.choice(_ARRIVAL_DELAYS_SECONDS))
        has_acquired = await self._try_to_acquire(
            timeout=_HOLD_SECONDS + _SOON_SECONDS * feature.timeout_scale
        )
        was_blocked = self._has_released and not has_acquired
        text = f"a waiter for {self._name} was blocked by an earlier waiter that had canceled ({self._api})"
        feature.check(not was_blocked, text)

    async def _try_to_acquire(
        self, *, timeout: float, stay_seconds: float = 0.0, is_holder: bool = False
    ) -> bool:
        """Connect, acquire and release. Return whether both have succeeded within ``timeout`` seconds.

        Args:
            stay_seconds: How long to stay connected afterward, in either case.
        """
        feature = self._feature
        acquire = self._hold if is_holder else self._wait
        client = feature.context.client(request_timeout=2.0, login=LOGIN)
        async with Client(client) as db:
            with feature.clock.timeout(timeout) as scope:
                async with acquire(client, db, self._name):
                    if is_holder:
                        await self._hold_while_waiters_arrive()
                    feature.check(
                        self._has_release_begun,
                        f"a waiter acquired {self._name} before its holder had released it ({self._api})",
                        violates="mutual exclusion",
                    )
            await feature.clock.sleep(stay_seconds)
        return not scope.cancelled_caught

    async def _hold_while_waiters_arrive(self) -> None:
        self._waiters_may_start.set()
        try:
            await self._feature.clock.sleep(_HOLD_SECONDS)
        finally:
            self._has_release_begun = True
