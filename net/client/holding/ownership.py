"""Detect that a key which represents ownership (a lock key, a job's claim) was taken from its owner.

A live lease does not prove ownership: an operator can delete the key, or overwrite it without the lease, and
the next waiter then acquires the lock. The owner therefore watches its key, and reads it once more at exit.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Final

from tercet.core.errors import TercetError
from tercet.net.common.tasks import in_background

from ...world import Clock
from ..rpc.client import RpcClient
from ..rpc.encoding import decode
from ..rpc.values import KeyValue
from .follow import follow
from .handle import KeyFence, LockHandle
from .lease import Lease, LeaseLost

#: A block begins to watch its key after this long. The read at the exit suffices for a shorter one, and a
#: longer one misses nothing, because its watch starts at the key's creation.
WATCH_PAUSE_SECONDS: Final = 0.01


@asynccontextmanager
async def guard_key(client: RpcClient, owned: KeyFence, lease: Lease | None) -> AsyncIterator[None]:
    """Run the body while the key is owned. A normal exit proves that it was owned throughout.

    Args:
        lease: The block's lease, whose handles report the loss. None: the body has no handle.

    Raises:
        LeaseLost: The key was lost and the body was cancelled, or ``confirm_key`` failed after the body. An
            exception of the body takes precedence.
    """
    # A thread or a shielded cleanup outlasts a cancellation from outside, and must still learn of a loss.
    async with in_background(partial(_raise_on_loss, client, owned, lease), shield=True):
        yield
    await confirm_key(client, owned)  # the body may have blocked the event loop, or outrun the watch


async def confirm_key(client: RpcClient, owned: KeyFence) -> None:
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
    interval = ttl / 3

    async def read() -> int | None:
        nonlocal revision
        with suppress(TercetError):  # a watch needs no quorum, so it continues after a failed read
            result = await client.get(key, timeout=interval)
            if not any(map(valid, result.kvs)):
                return None
            revision = result.header.revision
        return revision

    watch = partial(watch_until_invalid, client, key, valid)
    await follow(client, read, watch, interval, on_error=lambda error: False, position=revision)


async def watch_until_invalid(
    client: RpcClient, key: bytes, valid: Callable[[KeyValue[bytes]], bool], revision: int
) -> bool:
    """Return True once one watch shows that ``key`` was deleted, or not ``valid``, after ``revision``."""
    async with client.watch(key, start_revision=revision + 1) as watch:
        async for batch in watch:
            if any(event.kind == "delete" or not valid(event.kv) for event in batch.events):
                return True
    return False


async def lose_at_expiry(held: LockHandle, clock: Clock) -> None:
    """Lose a handle when its lease expires. The lease's own loop may be another one, and be blocked."""
    while seconds := held.lease.remaining:
        await clock.sleep(seconds + WATCH_PAUSE_SECONDS)
    held.lose(LeaseLost(f"lease {held.lease.id:x} of the `held` of this block has ended"))


async def _raise_on_loss(client: RpcClient, owned: KeyFence, lease: Lease | None) -> None:
    await client.world.clock.sleep(WATCH_PAUSE_SECONDS)
    await watch_while(client, owned.key, owned.create_revision, owned.ttl, owned.matches)
    if lease is not None:
        lease.lose(owned.lost())
    raise owned.lost()
