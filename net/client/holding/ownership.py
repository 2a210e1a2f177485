"""Detect that a key which represents ownership (a lock key, a job's claim) was taken from its owner.

A live lease does not prove ownership: an operator can delete the key, or overwrite it without the lease, and
the next waiter then acquires the lock. The owner therefore watches its key, and reads it once more at exit.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from typing import Final

import trio

from tercet.core.errors import TercetError
from tercet.net.common.tasks import in_background
from tercet.net.connections.backoff import Backoff

from ..rpc.client import RpcClient
from ..rpc.encoding import decode
from ..rpc.values import KeyValue
from .lease import Lease, LeaseLost, record_loss

#: A block begins to watch its key after this long. The read at the exit suffices for a shorter one, and a
#: longer one misses nothing, because its watch starts at the key's creation.
WATCH_PAUSE_SECONDS: Final = 0.01


@dataclass(frozen=True, slots=True)
class OwnedKey:
    """One lifetime of a key, attached to the lease ``lease_id`` of ``ttl`` seconds."""

    key: bytes
    create_revision: int
    lease_id: int
    ttl: int

    def matches(self, row: KeyValue[bytes]) -> bool:
        """Return whether ``row`` is from this lifetime and still has the lease."""
        return row.create_revision == self.create_revision and row.lease == self.lease_id

    def lost(self) -> LeaseLost:
        """Return the error that reports the loss of the key."""
        return LeaseLost(f"{decode(self.key)!r} was deleted or overwritten, or its lease was revoked")


@asynccontextmanager
async def guard_key(client: RpcClient, owned: OwnedKey, lease: Lease | None) -> AsyncIterator[None]:
    """Run the body while the key is owned. A normal exit proves that it was owned throughout.

    Args:
        lease: The block's lease, whose handles report the loss. None: the body has no handle.

    Raises:
        LeaseLost: The key was lost and the body was cancelled, or ``confirm_key`` failed after the body. An
            exception of the body takes precedence.
    """
    # A thread or a shielded cleanup outlasts a cancellation from outside, and must still learn of a loss.
    watching = trio.CancelScope(shield=True)

    async def watch() -> None:
        with watching:
            await client.world.clock.sleep(WATCH_PAUSE_SECONDS)
            await _raise_on_loss(client, owned, lease)

    async with in_background(watch):
        try:
            yield
        finally:
            watching.cancel()
    await confirm_key(client, owned)  # the body may have blocked the event loop, or outrun the watch


async def confirm_key(client: RpcClient, owned: OwnedKey) -> None:
    """Check with a linearizable read that the key is still owned.

    Raises:
        LeaseLost: The key was lost, or the read did not succeed within the client's request timeout.
    """
    try:
        result = await client.get(owned.key)
    except TercetError as error:
        raise LeaseLost(f"could not confirm that {decode(owned.key)!r} is still held: {error}") from error
    if not any(map(owned.matches, result.kvs)):
        raise owned.lost()


async def watch_while(
    client: RpcClient,
    key: bytes,
    revision: int,
    ttl: int,
    valid: Callable[[KeyValue[bytes]], bool] = lambda _: True,
) -> None:
    """Return once ``key``, which existed at ``revision``, is deleted or no longer ``valid``.

    The key is also read every ``ttl / 3`` seconds, because a watch can miss the change: its connection may
    be dead, and etcd 3.4.23 drops a deletion at the compacted revision. Failed requests are retried until
    the caller cancels.
    """
    clock = client.world.clock
    interval = ttl / 3
    backoff = Backoff(client.world)
    while True:
        with clock.timeout(interval):
            try:
                async with client.watch(key, start_revision=revision + 1) as watch:
                    async for batch in watch:
                        if any(event.kind == "delete" or not valid(event.kv) for event in batch.events):
                            return
            except TercetError:
                await backoff.sleep()
        with suppress(TercetError):
            result = await client.get(key, timeout=interval)
            if not any(map(valid, result.kvs)):
                return
            revision = result.header.revision


async def _raise_on_loss(client: RpcClient, owned: OwnedKey, lease: Lease | None) -> None:
    await watch_while(client, owned.key, owned.create_revision, owned.ttl, owned.matches)
    if lease is not None:
        record_loss(lease, owned.lost())
    raise owned.lost()
