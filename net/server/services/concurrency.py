"""The wait queue behind locks and elections, ordered by create revision.

Each contender puts a key, named after its lease, under the prefix. The lowest create revision wins. Every
other contender waits for its immediate predecessor, so a deletion wakes only one waiter.

A key expires with its lease. A contender therefore watches its own key while it waits and fails if it is
deleted. After waiting, it rechecks the key with a linearizable read, so that an expired session cannot win.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass

import trio

from tercet.core.mvcc.record import Record
from tercet.core.rpc_errors import RpcError
from tercet.core.wire.proto import rpc_pb2 as rpc

from ..call import UnaryHandler
from ..loopback_call import CallbackCall
from .base import Member
from .key_waiters import KeyWaiters
from .loopback import begin, perform

__all__ = ["SESSION_TTL", "Handlers", "LockQueue", "Waiter", "created_at", "prefix_of"]

#: Lease TTL in seconds for a contender that supplies no lease.
SESSION_TTL = 60


@dataclass(frozen=True, slots=True)
class Handlers:
    """The local RPC handlers that the queue is built on."""

    range: UnaryHandler
    delete_range: UnaryHandler
    txn: UnaryHandler
    lease_grant: UnaryHandler


@dataclass(frozen=True, slots=True)
class Waiter:
    """One contender's position in the queue."""

    prefix: bytes
    key: bytes
    revision: int  # create revision; the lowest wins
    header: rpc.ResponseHeader
    value: bytes | None  # the key's existing value; None if the key is new


def prefix_of(name: bytes) -> tuple[bytes, bytes]:
    """Return the key range under a name."""
    return name + b"/", name + b"0"


class LockQueue:
    """Implements locks and elections for one member."""

    def __init__(self, member: Member, calls: Handlers, changes: KeyWaiters) -> None:
        self.calls = calls
        self.changes = changes
        self._member = member

    async def session(self, lease: int, metadata: Mapping[str, str]) -> int:
        """Return ``lease``, or grant a new lease if it is 0."""
        if lease:
            return lease
        request = rpc.LeaseGrantRequest(TTL=SESSION_TTL)
        return (await perform(self.calls.lease_grant, request, rpc.LeaseGrantResponse, metadata)).ID

    async def enter(self, name: bytes, lease: int, value: bytes, metadata: Mapping[str, str]) -> Waiter:
        """Put the contender's key unless it exists, and return the contender's position.

        A cancelled call returns immediately. If its put commits later, the key is deleted again, because it
        would block the other contenders until its lease expires.

        Raises:
            RpcError: The transaction failed; after a timeout, the key may exist.
        """
        prefix, _ = prefix_of(name)
        key = prefix + b"%x" % lease
        request = rpc.TxnRequest(
            compare=[created_at(key, 0)],
            success=[rpc.RequestOp(request_put=rpc.PutRequest(key=key, value=value, lease=lease))],
            failure=[rpc.RequestOp(request_range=rpc.RangeRequest(key=key))],
        )
        finished, cancelled = trio.Event(), False

        def on_finished(call: CallbackCall) -> None:
            finished.set()
            if cancelled and call.error is None:
                late = rpc.TxnResponse.FromString(call.response)
                if late.succeeded:
                    waiter = Waiter(prefix, key, late.header.revision, late.header, None)
                    with suppress(RpcError):  # the key then expires with its lease
                        self._withdraw(waiter, metadata)

        call = CallbackCall(request.SerializeToString(), metadata, on_finished)
        self.calls.txn(call)
        try:
            await finished.wait()
        except trio.Cancelled:
            cancelled = True
            if call.responded:
                on_finished(call)
            raise
        if call.error is not None:
            raise call.error
        response = rpc.TxnResponse.FromString(call.response)
        if response.succeeded:
            return Waiter(prefix, key, response.header.revision, response.header, None)
        found = response.responses[0].response_range.kvs[0]
        return Waiter(prefix, key, found.create_revision, response.header, found.value)

    async def wait_for_turn(self, waiter: Waiter, metadata: Mapping[str, str]) -> rpc.ResponseHeader | None:
        """Wait until no earlier key remains. On cancellation, delete the contender's key.

        Returns:
            The header of the final read of the contender's key, or None if there was no wait.

        Raises:
            RpcError: A read failed or the member is stopping. The key's deletion has been requested.
            LookupError: The key no longer exists, typically because its lease expired.
        """
        waited = False
        try:
            if waiter.value is None:  # a new key must be cleaned up if the call was cancelled
                await trio.lowlevel.checkpoint_if_cancelled()
            while (earlier := self._predecessor(waiter)) is not None and self._is_queued(waiter):
                waited = True
                await self.changes.wait(_single_key_range(earlier.key), _single_key_range(waiter.key))
            if earlier is None and not waited:
                return None
            request = rpc.RangeRequest(key=waiter.key)
            response = await perform(self.calls.range, request, rpc.RangeResponse, metadata)
        except (RpcError, trio.Cancelled):
            self._withdraw(waiter, metadata)
            raise
        if not response.kvs or response.kvs[0].create_revision != waiter.revision:
            raise LookupError("session expired")
        return response.header

    async def txn(self, request: rpc.TxnRequest, metadata: Mapping[str, str]) -> rpc.TxnResponse:
        """Run a transaction. Raises ``RpcError``."""
        return await perform(self.calls.txn, request, rpc.TxnResponse, metadata)

    def _predecessor(self, waiter: Waiter) -> Record | None:
        """Return the contender's immediate predecessor, or None if it is first.

        Local state suffices: it contains the contender's key, no earlier key can appear, and deletions are
        final.
        """
        store = self._member.machine.store
        records = store.select(waiter.prefix, waiter.prefix[:-1] + b"0", store.revision)
        earlier = [record for record in records if record.create_revision < waiter.revision]
        return max(earlier, key=lambda record: record.create_revision, default=None)

    def _is_queued(self, waiter: Waiter) -> bool:
        record = self._member.machine.store.latest(waiter.key)
        return record is not None and record.create_revision == waiter.revision

    def _withdraw(self, waiter: Waiter, metadata: Mapping[str, str]) -> None:
        """Request the deletion of the contender's key without waiting for it."""
        request = rpc.TxnRequest(
            compare=[created_at(waiter.key, waiter.revision)],
            success=[rpc.RequestOp(request_delete_range=rpc.DeleteRangeRequest(key=waiter.key))],
        )
        begin(self.calls.txn, request, metadata)


def created_at(key: bytes, revision: int) -> rpc.Compare:
    """Return a comparison on the key's create revision; 0 means that the key does not exist."""
    return rpc.Compare(key=key, target=rpc.Compare.CREATE, result=rpc.Compare.EQUAL, create_revision=revision)


def _single_key_range(key: bytes) -> tuple[bytes, bytes]:
    return key, key + b"\0"
