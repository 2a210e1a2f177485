"""The Lock and Election services and their wait queue, which is ordered by create revision.

Each contender puts a key, named after its lease, under the prefix. The lowest create revision wins. Every
other contender waits for its immediate predecessor, so a deletion wakes only one waiter.

A key expires with its lease. A contender therefore watches its own key while it waits and fails if it is
deleted. After waiting, it rechecks the key with a linearizable read, so that an expired session cannot win.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import nullcontext
from functools import partial, wraps
from typing import Any, TypeAlias

import msgspec
import trio
from google.protobuf.message import Message

from tercet.core import rpc_errors
from tercet.core.auth.authorize import check_keys
from tercet.core.auth.values import READ
from tercet.core.machine import Machine
from tercet.core.mvcc.incremental import Steps
from tercet.core.mvcc.pagination import select_in_pages
from tercet.core.mvcc.record import Record
from tercet.core.rpc_errors import RpcError, Status
from tercet.core.wire.proto import election_pb2 as electionpb
from tercet.core.wire.proto import lock_pb2 as lockpb
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.core.wire.services import METHODS
from tercet.core.wire.varint import encode_varint
from tercet.net.common.response_memory import account_of
from tercet.net.common.tasks import in_background
from tercet.net.common.work_budget import WorkBudget
from tercet.net.replica.cooperative import restarting
from tercet.net.replica.replica import Replica
from tercet.net.server.auth.authenticator import Authenticator, Credentials, Permission

from ...common.call import Methods, UnaryTask
from ..loopback_call import CallbackCall, call_unary
from ..traffic.monitor import remote_of
from .base import ResponseWriter
from .caller import Caller, Reply, StreamCaller
from .declare import Access, server_stream, unary
from .key_waiters import KeyWaiters

#: Lease TTL in seconds for a contender that supplies no lease.
SESSION_TTL = 60
_LEADER_KV_TAG = b"\x12"  # the field ``kv`` of a ``LeaderResponse``

Handler: TypeAlias = Callable[[Any, Any, Caller], Awaitable[Reply | Message]]


class Waiter(msgspec.Struct, frozen=True):
    """One contender's position in the queue."""

    prefix: bytes
    key: bytes
    revision: int  # create revision; the lowest wins
    header: rpc.ResponseHeader
    value: bytes | None  # the key's existing value; None if the key is new


def prefix_of(name: bytes) -> tuple[bytes, bytes]:
    """Return the key range under a name."""
    return name + b"/", name + b"0"  # "0" is the character after "/"


class LockQueue:
    """Implements locks and elections for one member.

    It calls ``methods`` with the client's credentials, so authorization, replication and errors are those of
    the client's own calls.
    """

    def __init__(
        self,
        replica: Replica,
        methods: Methods,
        authenticator: Authenticator,
        key_waiters: KeyWaiters,
        budget: WorkBudget,
    ) -> None:
        self._authenticator = authenticator
        self.key_waiters = key_waiters
        self._replica = replica
        self._methods = methods
        self._budget = budget

    async def call(self, method: str, request: Message, client: Credentials) -> Any:
        """Call a method such as ``KV/Txn`` and return its response. Raises ``RpcError``."""
        path = f"/etcdserverpb.{method}"
        handler = self._methods.unary[path]
        call = await call_unary(
            handler,
            request.SerializeToString(),
            client.metadata,
            client.client_common_name,
            remote=remote_of(client),
        )
        return METHODS[path].response.FromString(call.response)

    def _start_txn(
        self, request: rpc.TxnRequest, client: Credentials, done: Callable[[CallbackCall], None]
    ) -> CallbackCall:
        """Start a transaction that continues even if the current task is cancelled."""
        message = request.SerializeToString()
        call = CallbackCall(
            message, client.metadata, done, client.client_common_name, remote=remote_of(client)
        )
        handler = self._methods.unary["/etcdserverpb.KV/Txn"]
        assert not isinstance(handler, UnaryTask)
        handler(call)
        return call

    async def session(self, lease: int, client: Credentials) -> int:
        """Return ``lease``, or grant a new lease if it is 0."""
        if lease:
            return lease
        request = rpc.LeaseGrantRequest(TTL=SESSION_TTL)
        response: rpc.LeaseGrantResponse = await self.call("Lease/LeaseGrant", request, client)
        return response.ID

    async def enter(self, name: bytes, lease: int, value: bytes, client: Credentials) -> Waiter:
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
        finished = trio.Event()
        is_cancelled = False

        def on_finished(call: CallbackCall) -> None:
            finished.set()
            if is_cancelled and call.error is None:
                self._withdraw_if_created(prefix, key, call, client)

        call = self._start_txn(request, client, on_finished)
        try:
            await finished.wait()
        except trio.Cancelled:
            is_cancelled = True
            if call.responded:  # the response and the cancellation arrived together
                on_finished(call)
            raise
        if call.error is not None:
            raise call.error
        response = rpc.TxnResponse.FromString(call.response)
        if response.succeeded:
            return Waiter(prefix, key, response.header.revision, response.header, value=None)
        existing = response.responses[0].response_range.kvs[0]
        return Waiter(prefix, key, existing.create_revision, response.header, existing.value)

    def _withdraw_if_created(self, prefix: bytes, key: bytes, txn: CallbackCall, client: Credentials) -> None:
        """Delete the key of a cancelled contender if its transaction ``txn`` has created that key."""
        response = rpc.TxnResponse.FromString(txn.response)
        if response.succeeded:
            self._withdraw(Waiter(prefix, key, response.header.revision, response.header, value=None), client)

    async def wait_for_turn(self, waiter: Waiter, client: Credentials) -> rpc.ResponseHeader | None:
        """Wait until no earlier key remains. On cancellation, delete the contender's key.

        Returns:
            The header of the final read of the contender's key, or None if there was no wait.

        Raises:
            RpcError: A read failed, the client has lost its permission, or the member is stopping. The key's
                deletion has been requested.
            LookupError: The key no longer exists, typically because its lease expired.
        """
        has_waited = False
        try:
            # If the call was cancelled just as its key was created, the key must be deleted again, even if it
            # is first in the queue.
            is_new_key = waiter.value is None
            if is_new_key:
                await trio.lowlevel.checkpoint_if_cancelled()
            while True:
                predecessor = await self._predecessor(waiter)
                is_queued = self._exists(waiter.key, waiter.revision)
                if predecessor is None or not is_queued:
                    break
                has_waited = True
                # The predecessor may have left during the search.
                if self._exists(predecessor.key, predecessor.create_revision):
                    await self._wait_for_change(predecessor.key, waiter.key, client)
            if is_queued and not has_waited:
                return None
            # The lease may have expired in the meantime, which only a linearizable read shows for certain.
            response: rpc.RangeResponse = await self.call(
                "KV/Range", rpc.RangeRequest(key=waiter.key), client
            )
        except (RpcError, trio.Cancelled):
            self._withdraw(waiter, client)
            raise
        has_same_key = bool(response.kvs) and response.kvs[0].create_revision == waiter.revision
        if not has_same_key:
            raise LookupError("session expired")
        return response.header

    async def _wait_for_change(self, earlier_key: bytes, own_key: bytes, client: Credentials) -> None:
        """Wait until one of the two keys changes. Raises ``RpcError`` if the client loses its permission."""

        async def monitor() -> None:
            permission = Permission(self._authenticator, client, is_stream=True)
            await permission.require(partial(check_keys, key=own_key, range_end=b"", kind=READ))
            await permission.monitor()

        monitoring = in_background(monitor) if self._authenticator.auth.enabled else nullcontext()
        async with monitoring:
            await self.key_waiters.wait(_single_key_range(earlier_key), _single_key_range(own_key))

    async def _predecessor(self, waiter: Waiter) -> Record | None:
        """Return the contender's immediate predecessor, or None if it is first.

        Local state suffices: it contains the contender's key, no earlier key can appear, and deletions are
        final.
        """
        search = restarting(lambda: self._replica.machine, partial(_last_before, waiter))
        return await self._budget.run(search)

    def _exists(self, key: bytes, create_revision: int) -> bool:
        record = self._replica.machine.store.latest(key)
        return record is not None and record.create_revision == create_revision

    def _withdraw(self, waiter: Waiter, client: Credentials) -> None:
        """Request the deletion of the contender's key without waiting for it."""
        # If that fails, the key expires with its lease.
        self._start_txn(_delete_if_created_at(waiter.key, waiter.revision), client, lambda _: None)


def _last_before(waiter: Waiter, machine: Machine) -> Steps[Record | None]:
    """Find the newest key of the queue that was created before the contender's, one page per step."""
    store = machine.store
    revision = machine.revision
    start, end = prefix_of(waiter.prefix.removesuffix(b"/"))
    newest: Record | None = None
    store.pin(revision)
    try:
        for page_number, page in enumerate(select_in_pages(store, start, end, revision)):
            if page_number > 0:
                yield
            for record in page:
                is_earlier = record.create_revision < waiter.revision
                if is_earlier and (newest is None or record.create_revision > newest.create_revision):
                    newest = record
    finally:
        store.unpin(revision)
    return newest


def created_at(key: bytes, revision: int) -> rpc.Compare:
    """Return a comparison on the key's create revision; 0 means that the key does not exist."""
    return rpc.Compare(key=key, target=rpc.Compare.CREATE, result=rpc.Compare.EQUAL, create_revision=revision)


def _delete_if_created_at(key: bytes, revision: int) -> rpc.TxnRequest:
    deletion = rpc.RequestOp(request_delete_range=rpc.DeleteRangeRequest(key=key))
    return rpc.TxnRequest(compare=[created_at(key, revision)], success=[deletion])


def _single_key_range(key: bytes) -> tuple[bytes, bytes]:
    return key, key + b"\0"


def _lock_queue_method(path: str) -> Callable[[Handler], Handler]:
    """Declare a method that is built on ``LockQueue.call``, which authorizes its reads and writes.

    Errors other than an expired deadline get status UNKNOWN, as in the services that etcd builds on its
    in-process client.
    """

    def declare(handler: Handler) -> Handler:
        @unary(path, access=Access.BY_REQUEST, may_block=True)
        @wraps(handler)
        async def serve(service: Any, request: Any, caller: Caller) -> Reply | Message:
            try:
                return await handler(service, request, caller)
            except RpcError as error:
                code = error.code if error.code == Status.DEADLINE_EXCEEDED else Status.UNKNOWN
                raise RpcError(code, error.message) from None

        return serve

    return declare


class LockService:
    """``v3lockpb.Lock`` of one member. A waiting call leaves the queue if its client disconnects."""

    def __init__(self, lock_queue: LockQueue) -> None:
        self._lock_queue = lock_queue

    @_lock_queue_method("/v3lockpb.Lock/Lock")
    async def lock(self, request: lockpb.LockRequest, caller: Caller) -> lockpb.LockResponse:
        """Respond with the ownership key once the caller holds the lock."""
        lock_queue = self._lock_queue
        lease = await lock_queue.session(request.lease, caller.call)
        waiter = await lock_queue.enter(request.name, lease, b"", caller.call)
        try:
            header = await lock_queue.wait_for_turn(waiter, caller.call)
        except LookupError:
            raise rpc_errors.MUTEX_SESSION_EXPIRED.fresh() from None
        return lockpb.LockResponse(header=header or waiter.header, key=waiter.key)

    @_lock_queue_method("/v3lockpb.Lock/Unlock")
    async def unlock(self, request: lockpb.UnlockRequest, caller: Caller) -> lockpb.UnlockResponse:
        """Delete the owner's key. A missing key is not an error."""
        deletion = rpc.DeleteRangeRequest(key=request.key)
        response = await self._lock_queue.call("KV/DeleteRange", deletion, caller.call)
        return lockpb.UnlockResponse(header=response.header)


class ElectionService:
    """``v3electionpb.Election`` of one member. A campaign is withdrawn if its client disconnects."""

    def __init__(self, responses: ResponseWriter, lock_queue: LockQueue) -> None:
        self._responses = responses
        self._lock_queue = lock_queue

    @_lock_queue_method("/v3electionpb.Election/Campaign")
    async def campaign(
        self, request: electionpb.CampaignRequest, caller: Caller
    ) -> electionpb.CampaignResponse:
        """Respond once the caller is elected."""
        lock_queue = self._lock_queue
        lease = await lock_queue.session(request.lease, caller.call)
        waiter = await lock_queue.enter(request.name, lease, request.value, caller.call)
        leader = electionpb.LeaderKey(name=request.name, key=waiter.key, rev=waiter.revision, lease=lease)
        if waiter.value is not None and waiter.value != request.value:  # it campaigns again, with a new value
            await self.proclaim(electionpb.ProclaimRequest(leader=leader, value=request.value), caller)
        try:
            await lock_queue.wait_for_turn(waiter, caller.call)
        except LookupError:
            raise rpc_errors.ELECTION_NOT_LEADER.fresh() from None
        return electionpb.CampaignResponse(header=waiter.header, leader=leader)

    @_lock_queue_method("/v3electionpb.Election/Proclaim")
    async def proclaim(
        self, request: electionpb.ProclaimRequest, caller: Caller
    ) -> electionpb.ProclaimResponse:
        """Update the leader's value, provided that its key is still the elected one."""
        if not request.HasField("leader"):
            raise rpc_errors.MISSING_LEADER_KEY.fresh()
        leader = request.leader
        lease = await self._lock_queue.session(leader.lease, caller.call)
        put = rpc.PutRequest(key=leader.key, value=request.value, lease=lease)
        txn = rpc.TxnRequest(
            compare=[created_at(leader.key, leader.rev)], success=[rpc.RequestOp(request_put=put)]
        )
        response = await self._lock_queue.call("KV/Txn", txn, caller.call)
        if not response.succeeded:
            raise rpc_errors.ELECTION_NOT_LEADER.fresh()
        return electionpb.ProclaimResponse(header=response.header)

    @_lock_queue_method("/v3electionpb.Election/Leader")
    async def leader(self, request: electionpb.LeaderRequest, caller: Caller) -> Reply:
        """Respond with the current leader, once the connection has memory for its value."""
        response = await self._read_leader_key(request.name, caller.call)
        if not response.kvs:
            raise rpc_errors.ELECTION_NO_LEADER.fresh()

        def read_value(_: Machine) -> Steps[Reply]:
            key_waiters = self._lock_queue.key_waiters
            revision = response.header.revision
            data = key_waiters.data_of(key_waiters.record_at(response.kvs[0].key, revision))
            yield from ()  # a generator with a single step
            return Reply(revision, [_LEADER_KV_TAG + encode_varint(len(data)), data])

        return await caller.read(read_value)

    @_lock_queue_method("/v3electionpb.Election/Resign")
    async def resign(self, request: electionpb.ResignRequest, caller: Caller) -> electionpb.ResignResponse:
        """Delete the leader's key. It is not an error if the key is missing or was recreated."""
        if not request.HasField("leader"):
            raise rpc_errors.MISSING_LEADER_KEY.fresh()
        deletion = _delete_if_created_at(request.leader.key, request.leader.rev)
        response = await self._lock_queue.call("KV/Txn", deletion, caller.call)
        return electionpb.ResignResponse(header=response.header)

    @server_stream("/v3electionpb.Election/Observe", access=Access.BY_REQUEST)
    async def observe(self, request: electionpb.LeaderRequest, caller: StreamCaller) -> None:
        """Stream each leader and its proclamations, while the caller may read the election's keys."""
        start, end = prefix_of(request.name)
        try:
            await caller.require(partial(check_keys, key=start, range_end=end, kind=READ))
            while True:
                await self._observe_one_leader(caller, request)
        except RpcError:
            raise RpcError(Status.UNKNOWN, "election: observe closed early") from None

    async def _observe_one_leader(self, caller: StreamCaller, request: electionpb.LeaderRequest) -> None:
        """Wait for a leader and stream its values until its key is deleted."""
        key_waiters = self._lock_queue.key_waiters
        current = await self._read_leader_key(request.name, caller.call)
        revision = current.header.revision
        if current.kvs:
            leader = key_waiters.record_at(current.kvs[0].key, revision)
        else:
            leader = await self._next_leader(request.name, revision + 1)
            revision = leader.mod_revision
        await self._send_leader(caller, revision, leader)
        await self._send_proclamations(caller, leader.key, revision + 1)

    async def _send_proclamations(self, caller: StreamCaller, leader_key: bytes, next_revision: int) -> None:
        """Send each value that is put under the leader's key from ``next_revision`` until its deletion."""
        key_waiters = self._lock_queue.key_waiters
        while True:
            events, next_revision = await key_waiters.events(*_single_key_range(leader_key), next_revision)
            for event in events:
                if not event.record.version:  # a deletion
                    return
                await self._send_leader(caller, event.record.mod_revision, event.record)

    async def _next_leader(self, name: bytes, revision: int) -> Record:
        """Return the first key put under ``name`` at or after ``revision``."""
        start, end = prefix_of(name)
        while True:
            events, revision = await self._lock_queue.key_waiters.events(start, end, revision)
            for event in events:
                if event.record.version:  # not a deletion
                    return event.record

    async def _send_leader(self, caller: StreamCaller, revision: int, leader: Record) -> None:
        """Send a ``LeaderResponse``. Its value is copied only once the connection has memory for it."""
        data_of = self._lock_queue.key_waiters.data_of
        size = len(data_of(leader))
        with await account_of(caller.call).reserve(size):
            head = self._responses.header(revision) + _LEADER_KV_TAG + encode_varint(size)
            await caller.send(head + data_of(leader))

    async def _read_leader_key(self, name: bytes, client: Credentials) -> rpc.RangeResponse:
        """Read the leader's key, without its value."""
        start, end = prefix_of(name)
        request = rpc.RangeRequest(
            key=start,
            range_end=end,
            limit=1,
            keys_only=True,
            sort_target=rpc.RangeRequest.CREATE,
            sort_order=rpc.RangeRequest.ASCEND,
        )
        response: rpc.RangeResponse = await self._lock_queue.call("KV/Range", request, client)
        return response
