"""Locks and elections compatible with etcd's ``concurrency`` package.

Each contender creates a key under a common prefix, named after its lease ID. The oldest key wins, and every
other contender waits for the deletion of its predecessor. These commands therefore interoperate with programs
that use etcd's recipes.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final

from tercet.core.wire.proto import kv_pb2
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.client.lease import LeaseLost
from tercet.net.client.recipes.ownership import OwnedKey, confirm_key, guard_key
from tercet.net.client.rpc.client import RpcClient
from tercet.net.client.rpc.lease import KeepAlive, trusted_until
from tercet.net.client.rpc.prefix import prefix_end
from tercet.net.tasks import in_background

from .calls import unary_call
from .errors import ERROR, Failure
from .raw_watch import RawWatch

__all__ = ["Mutex", "Session", "first_key", "session"]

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


async def first_key(client: RpcClient, prefix: bytes) -> rpc.RangeResponse:
    """Return a range response with the oldest key under the prefix, if there is one."""
    request = rpc.RangeRequest(
        key=prefix,
        range_end=prefix_end(prefix),
        limit=1,
        sort_order=rpc.RangeRequest.ASCEND,
        sort_target=rpc.RangeRequest.CREATE,
    )
    return await unary_call(client, RANGE, request, rpc.RangeResponse)


class Mutex:
    """One contender's key. ``header`` is from the response that showed it to be the oldest."""

    def __init__(self, owner: Session, name: bytes) -> None:
        self._session = owner
        self.prefix = name + b"/"
        self.key = self.prefix + b"%x" % (owner.lease & (1 << 64) - 1)
        self.revision = 0
        self.header = rpc.ResponseHeader()

    async def enter(self, value: bytes) -> bool:
        """Create the key if it does not exist, and return whether it is the oldest under the prefix."""
        client = self._session.client
        put = rpc.RequestOp(request_put=rpc.PutRequest(key=self.key, value=value, lease=self._session.lease))
        own = rpc.RequestOp(request_range=rpc.RangeRequest(key=self.key))
        oldest = rpc.RequestOp(
            request_range=rpc.RangeRequest(
                key=self.prefix,
                range_end=prefix_end(self.prefix),
                limit=1,
                sort_order=rpc.RangeRequest.ASCEND,
                sort_target=rpc.RangeRequest.CREATE,
            )
        )
        absent = rpc.Compare(
            result=rpc.Compare.EQUAL, target=rpc.Compare.CREATE, key=self.key, create_revision=0
        )
        request = rpc.TxnRequest(compare=[absent], success=[put, oldest], failure=[own, oldest])
        response = await unary_call(client, TXN, request, rpc.TxnResponse)
        self.revision = response.header.revision
        if not response.succeeded:
            self.revision = response.responses[0].response_range.kvs[0].create_revision
        owners = response.responses[1].response_range.kvs
        self.header = response.header
        return not owners or owners[0].create_revision == self.revision

    async def wait(self) -> None:
        """Wait until no older key is left."""
        client = self._session.client
        while True:
            request = rpc.RangeRequest(
                key=self.prefix,
                range_end=prefix_end(self.prefix),
                limit=1,
                sort_order=rpc.RangeRequest.DESCEND,
                sort_target=rpc.RangeRequest.CREATE,
                max_create_revision=self.revision - 1,
            )
            response = await unary_call(client, RANGE, request, rpc.RangeResponse)
            if not response.kvs:
                self.header = response.header
                return
            await _wait_deleted(client, response.kvs[0].key, response.header.revision)

    @asynccontextmanager
    async def holding(self, message: str) -> AsyncIterator[None]:
        """Run the body while the key and the session are alive. Call this after ``wait``.

        Raises:
            Failure: With ``message``, if either was lost. The body did not start or was cancelled.
        """
        owner = self._session
        owned = OwnedKey(self.key, self.revision, owner.lease, owner.ttl)

        async def raise_on_expiry() -> None:
            await owner.lost.wait()
            raise owned.lost()

        try:
            await confirm_key(owner.client, owned)  # it may have been lost during the wait
            async with in_background(raise_on_expiry), guard_key(owner.client, owned):
                yield
        except LeaseLost as error:
            raise Failure(ERROR, message) from error

    async def leave(self) -> None:
        """Delete the key if it still has the create revision from ``enter``."""
        same = rpc.Compare(
            result=rpc.Compare.EQUAL,
            target=rpc.Compare.CREATE,
            key=self.key,
            create_revision=self.revision,
        )
        delete = rpc.RequestOp(request_delete_range=rpc.DeleteRangeRequest(key=self.key))
        request = rpc.TxnRequest(compare=[same], success=[delete])
        await unary_call(self._session.client, TXN, request, rpc.TxnResponse)


async def _wait_deleted(client: RpcClient, key: bytes, revision: int) -> None:
    """Wait until ``key``, seen at ``revision``, is deleted."""
    watched = RawWatch(client, rpc.WatchCreateRequest(key=key, start_revision=revision))
    try:
        while True:
            response = await watched.receive()
            if response.canceled or any(event.type == kv_pb2.Event.DELETE for event in response.events):
                return
    finally:
        watched.close()
