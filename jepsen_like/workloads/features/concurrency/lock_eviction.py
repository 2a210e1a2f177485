"""An operator deletes a holder's key or revokes its lease; the holder's scope must raise ``LeaseLost``.

That rule holds under every fault. Once all faults are healed, the holder must also be cancelled promptly,
and an evicted waiter must not acquire the lock.
Each iteration uses a name of its own, so the eviction does not disturb the mutual exclusion checks.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager, suppress
from functools import partial
from typing import Final

from tercet.core.rpc_errors import MUTEX_SESSION_EXPIRED, RpcError
from tercet.core.wire.proto import lock_pb2 as lockpb
from tercet.net.client.client import Client
from tercet.net.client.lease import LeaseLost
from tercet.net.client.recipes.mutex import LockHandle, enqueue_contender
from tercet.net.client.rpc import RpcClient
from tercet.sim.faults.operator import LOGIN
from tercet.sim.objects import ObjectId

from ..base import FeatureClient
from .holders import revoke

__all__ = ["check_eviction", "evict", "run_eviction", "run_waiter_eviction"]

_TTL: Final = 3
#: Seconds that the body runs after the eviction; with 0 it races with the watch event.
_STAYS: Final = (0.0, 0.0, 0.3)
#: Seconds within which a healthy cluster must get an evicted holder cancelled.
_CANCEL_SECONDS: Final = 6.0
#: Seconds; the Lock service does not renew a waiter's lease.
_WAITER_TTL: Final = 30
#: Seconds that a waiter gets to join the queue before its key is deleted.
_ENQUEUE_SECONDS: Final = 0.1


async def run_eviction(feature: FeatureClient) -> None:
    """Run ``check_eviction`` with the Trio client."""

    async def evict_and_stay(_: Client, held: LockHandle, seconds: float) -> None:
        await evict(feature, held)
        if seconds:
            await feature.clock.sleep(seconds)

    client = Client(feature.context.client(request_timeout=2.0, login=LOGIN))
    await check_eviction(feature, client, evict_and_stay)


async def check_eviction(
    feature: FeatureClient,
    client: AbstractAsyncContextManager[Client],
    evict_and_stay: Callable[[Client, LockHandle, float], Awaitable[None]],
) -> None:
    """Acquire a lock, a semaphore or leadership, have it taken away, and check how the scope ends.

    It awaits only its arguments, so it also runs on asyncio and in a blocking thread.

    Args:
        evict_and_stay: The body of the scope. It returns the given seconds after ``evict`` has returned.
    """
    name = feature.name()
    feature.involve_library()
    stay_seconds = _CANCEL_SECONDS * feature.timeout_scale if feature.is_final else feature.rng.choice(_STAYS)
    async with client as db:
        try:
            async with _acquire(feature, db, name) as held:
                await evict_and_stay(db, held, stay_seconds)
                feature.check(
                    not feature.is_final,
                    f"the holder of {name} still runs {stay_seconds:g} s after its eviction",
                )
            has_reported_loss = False
        except LeaseLost:
            has_reported_loss = True
    feature.check(
        has_reported_loss, f"the holder of {name} was evicted, but its scope ended without an error"
    )


async def run_waiter_eviction(feature: FeatureClient) -> None:
    """Delete the keys of a holder and its waiter together. Run only after healing."""
    name = feature.name()
    operator = feature.client
    # The Lock service of etcd 3.4 does not check the waiter's own key.
    by_service = feature.rng.random() < 0.5 and not (await operator.status()).version.startswith("3.4.")

    async def check_key(key: bytes) -> None:
        through = "etcd's service" if by_service else "the client library"
        exists = bool((await operator.get(key)).kvs)  # it does if the waiter arrived after the deletion
        feature.check(
            exists,
            f"a waiter acquired {name} although its key was deleted ({through})",
            objects=[ObjectId.key(key), ObjectId.prefix(name)],
        )

    async def wait() -> None:
        if by_service:
            key = await _lock_by_service(client, name)
            if key:
                await check_key(key)
        else:
            with suppress(LeaseLost):
                async with db.lock(name, ttl=_TTL) as held:
                    await check_key(held.key)

    async def delete_keys() -> None:
        await feature.clock.sleep(_ENQUEUE_SECONDS)
        await db.delete(prefix=f"{name}/")

    client = feature.context.client(request_timeout=2.0, login=LOGIN)
    async with Client(client) as db, db.lease(_TTL) as lease:
        await enqueue_contender(client, f"{name}/".encode(), lease)
        with feature.clock.timeout(_CANCEL_SECONDS):  # the deletion may fail
            await feature.concurrently(wait, delete_keys)


async def _lock_by_service(client: RpcClient, name: str) -> bytes | None:
    """Acquire through the Lock service and return the key; None if the service reports its loss."""
    lease = await client.lease_grant(_WAITER_TTL)
    request = lockpb.LockRequest(name=name.encode(), lease=lease.id)
    try:
        return (await client.call("/v3lockpb.Lock/Lock", request, lockpb.LockResponse.FromString)).key
    except RpcError as error:
        if error != MUTEX_SESSION_EXPIRED:
            raise
    return None


def _acquire(feature: FeatureClient, db: Client, name: str) -> AbstractAsyncContextManager[LockHandle]:
    """Return the scope of a lock, a semaphore or a leadership, chosen at random. It does not wait."""
    match feature.rng.randrange(3):
        case 0:
            return db.lock(name, ttl=_TTL, wait=0)
        case 1:
            return db.semaphore(name, 2, ttl=_TTL, wait=0)
        case _:
            return db.election(name).campaign("", ttl=_TTL, wait=0)


async def evict(feature: FeatureClient, held: LockHandle) -> None:
    """Return once the holder's key is gone. Raises ``Indeterminate`` if the outcome is unknown."""
    operator = feature.client
    key = held.key.decode()
    if feature.rng.random() < 0.5:
        await feature.expect_ok("delete", partial(operator.delete, held.key), key=key)
        return
    await revoke(feature, held.lease.id)
