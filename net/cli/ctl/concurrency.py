"""Locks and elections compatible with etcd's ``concurrency`` package.

Each contender creates a key under a common prefix, named after its lease ID. The oldest key wins, and every
other contender waits for the deletion of its predecessor. These commands therefore interoperate with programs
that use etcd's recipes.

The client library's ``WaitQueue`` has the same key layout, but unlike etcdctl it retries with a new lease,
skips unrelated keys under the prefix and hides the response headers. Both watch and guard keys with
``recipes.ownership``.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final

from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.client.holding.handle import KeyFence
from tercet.net.client.holding.lease import LeaseLost
from tercet.net.client.holding.ownership import confirm_key, guard_key, watch_while
from tercet.net.client.recipes.contenders import contender_key
from tercet.net.client.rpc.client import RpcClient
from tercet.net.client.rpc.lease import KeepAlive, trusted_until
from tercet.net.client.rpc.prefix import prefix_end
from tercet.net.client.rpc.values import Compare, Delete, Get, Put, Txn
from tercet.net.common.tasks import in_background

from .calls import unary_call
from .errors import ERROR, Failure

RANGE: Final = "/etcdserverpb.KV/Range"
TXN: Final = "/etcdserverpb.KV/Txn"


class Session:
    """A lease that is kept alive. Its keys are deleted when it expires."""

    def __init__(self, client: RpcClient, lease: int, ttl: int, alive: KeepAlive) -> None:
        self.client = client
        self.lease = lease
        self.ttl = ttl
        self.lost = alive.lost


@asynccontextmanager
async def session(client: RpcClient, ttl: int) -> AsyncIterator[Session]:
    """Grant a lease of ``ttl`` seconds, and keep it alive in the body."""
    sent_at = client.world.clock.monotonic()
    lease = await client.lease_grant(ttl)
    async with KeepAlive(client, lease.id, alive_until=trusted_until(sent_at, lease.ttl)) as alive:
        yield Session(client, lease.id, lease.ttl, alive)


def _oldest(prefix: bytes) -> Get:
    return Get(prefix, prefix_end(prefix), limit=1, sort_order="ascend", sort_target="create")


async def first_key(client: RpcClient, prefix: bytes) -> rpc.RangeResponse:
    """Return a range response with the oldest key under the prefix, if there is one."""
    return await unary_call(client, RANGE, _oldest(prefix).request(), rpc.RangeResponse)


class Mutex:
    """One contender's key. ``header`` is from the response that showed it to be the oldest."""

    def __init__(self, owner: Session, name: bytes) -> None:
        self._session = owner
        self.prefix = name + b"/"
        self.key = contender_key(self.prefix, owner.lease)
        self._create_revision = 0
        self.header = rpc.ResponseHeader()

    async def acquire(self, value: bytes) -> None:
        """Create the key if it does not exist, and wait until no older key is left under the prefix."""
        is_oldest = await self._enqueue(value)
        if not is_oldest:
            await self._wait_for_predecessors()

    async def _enqueue(self, value: bytes) -> bool:
        """Create the key if it does not exist, and return whether it is the oldest under the prefix."""
        put = Put(self.key, value, self._session.lease)
        oldest = _oldest(self.prefix)
        is_absent = Compare.create_revision(self.key, "=", 0)
        if_absent = (put, oldest)
        if_present = (Get(self.key), oldest)
        txn = Txn((is_absent,), if_absent, if_present)
        response = await unary_call(self._session.client, TXN, txn.request(), rpc.TxnResponse)
        own_key_result, oldest_result = response.responses
        if response.succeeded:
            self._create_revision = response.header.revision
        else:
            # The key already exists, so it keeps its position in the queue.
            self._create_revision = own_key_result.response_range.kvs[0].create_revision
        oldest_keys = oldest_result.response_range.kvs
        self.header = response.header
        return not oldest_keys or oldest_keys[0].create_revision == self._create_revision

    async def _wait_for_predecessors(self) -> None:
        """Wait until no key under the prefix is older than this one, by watching each predecessor in turn."""
        predecessor = Get(
            self.prefix,
            prefix_end(self.prefix),
            limit=1,
            sort_order="descend",
            sort_target="create",
            max_create_revision=self._create_revision - 1,
        )
        client = self._session.client
        while True:
            response = await unary_call(client, RANGE, predecessor.request(), rpc.RangeResponse)
            if not response.kvs:
                self.header = response.header
                return
            # Wait for the deletion of the predecessor. A key that is created again is no longer older.
            await watch_while(
                client,
                response.kvs[0].key,
                response.header.revision,
                self._session.ttl,
                lambda row: row.create_revision < self._create_revision,
            )

    @asynccontextmanager
    async def holding(self, message: str) -> AsyncIterator[None]:
        """Run the body while the key and the session are alive. Call this after ``acquire``.

        Raises:
            Failure: With ``message``, if either was lost. The body did not start or was cancelled.
        """
        owner = self._session
        owned = KeyFence(self.key, self._create_revision, owner.lease, owner.ttl)

        async def raise_on_expiry() -> None:
            await owner.lost.wait()
            raise owned.lost()

        try:
            await confirm_key(owner.client, owned)  # it may have been lost during the wait
            async with in_background(raise_on_expiry), guard_key(owner.client, owned, lease=None):
                yield
        except LeaseLost as error:
            raise Failure(ERROR, message) from error

    async def leave(self) -> None:
        """Delete the key if it still has the create revision from ``acquire``."""
        txn = Txn((Compare.create_revision(self.key, "=", self._create_revision),), (Delete(self.key),))
        await unary_call(self._session.client, TXN, txn.request(), rpc.TxnResponse)
