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
from tercet.net.client.holding.handle import LockHandle
from tercet.net.client.holding.lease import LeaseLost
from tercet.net.client.recipes.contenders import enqueue_contender
from tercet.net.client.rpc.client import RpcClient
from tercet.sim.common.objects import ObjectId
from tercet.sim.faults.operator import LOGIN

from ..base import FeatureClient
from .holders import revoke

_TTL: Final = 3
#: Seconds that the body runs after the eviction; with 0 it races with the watch event.
_STAY_SECONDS: Final = (0.0, 0.0, 0.3)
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
        client: The scope of the client under test, which this function enters.
        evict_and_stay: The body of the scope. It must call ``evict``, and then keep running for the given
            seconds.
    """
    name = feature.name()
    feature.involve_library()
    # After healing, the body stays so long that the client must cancel it. Under faults, it may also end by
    # itself, and then the exit of the scope must notice the eviction.
    stay_seconds = (
        _CANCEL_SECONDS * feature.timeout_scale if feature.is_final else feature.rng.choice(_STAY_SECONDS)
    )
    async with client as db:
        try:
            async with _random_scope(feature, db, name) as held:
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
    """Delete the keys of a holder and its waiter together, and check that the waiter does not acquire.

    The waiter sees its predecessor disappear, so it must check its own key. Run this only after healing.
    """
    name = feature.name()
    by_service = feature.rng.random() < 0.5 and await _does_service_check_own_key(feature.client)
    client = feature.context.client(request_timeout=2.0, login=LOGIN)

    async def delete_keys() -> None:
        await feature.clock.sleep(_ENQUEUE_SECONDS)
        await db.delete(prefix=f"{name}/")

    async with Client(client) as db, db.lease(_TTL) as lease:
        await enqueue_contender(client, f"{name}/".encode(), lease)  # this key stands for the holder
        if by_service:
            wait = partial(_wait_through_service, feature, client, name)
        else:
            wait = partial(_wait_through_library, feature, db, name)
        with feature.clock.timeout(_CANCEL_SECONDS):  # if the deletion fails, the waiter would wait forever
            await feature.concurrently(wait, delete_keys)


async def _does_service_check_own_key(client: RpcClient) -> bool:
    """Return whether the server's Lock service notices that a waiter's key is gone. etcd 3.4 does not."""
    status = await client.status()
    return not status.version.startswith("3.4.")


async def _wait_through_service(feature: FeatureClient, client: RpcClient, name: str) -> None:
    key = await _lock_by_service(client, name)
    if key:
        await _check_holder_has_key(feature, name, key, api="etcd's service")


async def _wait_through_library(feature: FeatureClient, db: Client, name: str) -> None:
    with suppress(LeaseLost):
        async with db.lock(name, ttl=_TTL) as held:
            await _check_holder_has_key(feature, name, held.key, api="the client library")


async def _check_holder_has_key(feature: FeatureClient, name: str, key: bytes, api: str) -> None:
    """Check that a waiter that has acquired ``name`` has a key. It does if it queued after the deletion."""
    stored = await feature.client.get(key)
    feature.check(
        bool(stored.kvs),
        f"a waiter acquired {name} although its key was deleted ({api})",
        objects=[ObjectId.key(key), ObjectId.prefix(name)],
    )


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


def _random_scope(feature: FeatureClient, db: Client, name: str) -> AbstractAsyncContextManager[LockHandle]:
    """Return the scope of a lock, a semaphore or a leadership, chosen at random. It does not wait."""
    match feature.rng.randrange(3):
        case 0:
            return db.lock(name, ttl=_TTL, wait=0)
        case 1:
            return db.semaphore(name, 2, ttl=_TTL, wait=0)
        case _:
            return db.election(name).campaign("", ttl=_TTL, wait=0)


async def evict(feature: FeatureClient, held: LockHandle) -> None:
    """Delete the holder's key or revoke its lease. Raises ``Indeterminate`` if the outcome is unknown."""
    if feature.rng.random() < 0.5:
        await feature.expect_ok("delete", partial(feature.client.delete, held.key), key=held.key.decode())
    else:
        await revoke(feature, held.lease.id)
