"""The keys of the contenders for a lock, a semaphore, a leadership or a barrier.

The layout matches etcd's recipes and ``etcdctl lock``, so their clients share the same queue.
"""

from __future__ import annotations

from typing import Literal, NamedTuple

from tercet.net.real.client_world import process_name
from tercet.net.world import World

from ..holding.handle import LockHandle
from ..holding.lease import Lease
from ..rpc.client import RpcClient
from ..rpc.prefix import prefix_end
from ..rpc.values import Compare, Get, GetResult, KeyValue, Operation, Put


def contender_key(prefix: bytes, lease_id: int) -> bytes:
    """Return the key that etcd's recipes use for the contender with this lease."""
    unsigned_id = lease_id % 2**64
    return prefix + b"%x" % unsigned_id


def recipe_label(world: World, recipe: Literal["lock", "semaphore", "barrier"], size: int = 1) -> bytes:
    """Return the value of a contender's key, in which the console finds its recipe and its process."""
    return f"tercet:{recipe}:{size} {process_name(world)}".encode(errors="replace")


def recipe_in(label: bytes) -> bytes:
    """Return a ``recipe_label`` without its process."""
    return label.partition(b" ")[0]


def is_contender(prefix: bytes, row: KeyValue[bytes]) -> bool:
    """Return whether ``row`` is a contender's key; applications may keep other keys below ``prefix``.

    ``row`` must not come from a ``keys_only`` range: etcd 3.7 omits the lease there.
    """
    return row.lease != 0 and row.key == contender_key(prefix, row.lease)


class Enqueued(NamedTuple):
    """A contender that has joined its queue."""

    held: LockHandle
    older_keys: int | None  # under the prefix at that moment; None if that is unknown


async def enqueue_contender(client: RpcClient, prefix: bytes, lease: Lease, value: bytes = b"") -> Enqueued:
    """Create the contender's key for ``lease`` under ``prefix``.

    The transaction is idempotent: a retry finds the key that the first attempt created.
    """
    key = contender_key(prefix, lease.id)
    # The count comes first. After a write, it would also visit every deleted key that is not compacted yet.
    create: list[Operation] = [Get(prefix, prefix_end(prefix), count_only=True), Put(key, value, lease.id)]
    result = await client.txn([Compare.create_revision(key, "=", 0)], create, [Get(key)], idempotent=True)
    read = result.responses[0]
    assert isinstance(read, GetResult)
    if result.succeeded:
        return Enqueued(LockHandle(key, result.header.revision, lease), read.count)
    return Enqueued(LockHandle(key, read.kvs[0].create_revision, lease), None)
