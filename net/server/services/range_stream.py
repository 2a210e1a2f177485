"""``KV.RangeStream``: read a range of any size while both sides hold only one slice in memory.

Merging the messages gives the ``Range`` response. The message with the last key is the last one, and carries
the header, count and ``more``: Kubernetes stops reading when its page is full.

All slices are read at one revision, which is pinned until the stream ends. Flow control provides
backpressure. A pin delays physical compaction, so a stream whose revision is compacted gets a few seconds to
finish and then ends with COMPACTED.

Source: etcd 3.7.
"""

from __future__ import annotations

from functools import partial

import trio

from tercet.core import rpc_errors
from tercet.core.auth.authorize import check_keys, end_to_check
from tercet.core.auth.values import READ
from tercet.core.mvcc.incremental import PAGE_BYTES
from tercet.core.mvcc.ranges import has_bounds
from tercet.core.mvcc.validate import check_range
from tercet.core.rpc_errors import RpcError, RpcRejected, Status
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.core.wire.varint import encode_varint
from tercet.net.common.tasks import in_background
from tercet.net.replica.future import wait_for
from tercet.net.replica.replica import Replica

from ...common.response_memory import SMALL_BYTES, Account, Reservation, account_of
from ...world import Clock
from .base import ResponseWriter
from .caller import StreamCaller
from .declare import Access, server_stream

# Fixed: a slow reader must not delay a compaction. The retention decides how long it may take.
_GRACE_SECONDS = 3.0  # a stream outlives a compaction by one to two times this
#: Slices in memory at a time: one is being sent, one is the next message, and one has been read ahead.
_SLICES = 3
#: Streams that wait for memory. Their tasks take about 20 kB each.
WAITING_MAX = 1000

_NO_ORDER = RpcRejected(Status.UNIMPLEMENTED, "RangeStream does not support custom sort orders")
_NO_BOUNDS = RpcRejected(Status.UNIMPLEMENTED, "RangeStream does not support revision filters")


class RangeStreamService:
    """The streamed reads of one member."""

    PENDING_WORK = ("_attempting", "_waiting")

    def __init__(self, clock: Clock, replica: Replica, responses: ResponseWriter) -> None:
        self._clock = clock
        self._replica = replica
        self._responses = responses
        self._waiting = 0
        self._attempting: set[Account] = set()

    @server_stream("/etcdserverpb.KV/RangeStream", access=Access.BY_REQUEST, on_learner=True)
    async def range_stream(self, request: rpc.RangeRequest, caller: StreamCaller) -> None:
        """Stream the range at one revision."""
        if error := check_range(request) or _check_supported(request):
            raise error.fresh()
        if not request.serializable:
            if self._replica.is_learner:
                raise self._replica.limits.learner_error.fresh()
            await wait_for(self._replica.requests.read_index)
        end = end_to_check(request.key, request.range_end)
        await caller.require(partial(check_keys, key=request.key, range_end=end, kind=READ))
        reserved_bytes = _SLICES * PAGE_BYTES
        is_sent = await self._try_small_if_memory_is_scarce(request, caller, reserved_bytes)
        if not is_sent:
            await self._reserve_and_send(request, caller, reserved_bytes, only_if_small=False)

    async def _try_small_if_memory_is_scarce(
        self, request: rpc.RangeRequest, caller: StreamCaller, usual_bytes: int
    ) -> bool:
        """Without room for ``usual_bytes``, try a small reservation. Return whether the range was sent.

        Clients also use this RPC for small ranges, which must not wait for other connections. A failed
        attempt wastes a slice, so a connection makes one at a time, and none while it waits for memory.
        """
        account = account_of(caller.call)
        if account.is_waiting or account in self._attempting or account.has_room(usual_bytes):
            return False
        self._attempting.add(account)
        try:
            return await self._reserve_and_send(request, caller, SMALL_BYTES, only_if_small=True)
        finally:
            self._attempting.remove(account)

    async def _reserve_and_send(
        self, request: rpc.RangeRequest, caller: StreamCaller, size: int, *, only_if_small: bool
    ) -> bool:
        """Reserve ``size`` bytes, call ``_send_slices``, and return whether that has sent the range."""
        with await self._reserve(account_of(caller.call), size) as reservation:
            caller.recheck()  # in the step that fixes the revision
            revision = request.revision if request.revision > 0 else self._replica.machine.revision
            async with in_background(partial(self._fail_when_compacted, revision)):
                is_sent = await self._send_slices(request, caller, reservation, only_if_small=only_if_small)
        return is_sent

    async def _reserve(self, account: Account, size: int) -> Reservation:
        """Wait for memory. Raises ``RpcError`` if too many streams wait and this client has one of them."""
        if self._waiting >= WAITING_MAX and account.is_waiting:
            raise rpc_errors.TOO_MANY_REQUESTS.fresh()
        self._waiting += 1
        try:
            return await account.reserve(size)
        finally:
            self._waiting -= 1

    async def _fail_when_compacted(self, revision: int) -> None:
        """End the stream after ``revision`` is compacted, even if the client has stopped reading."""
        while self._replica.machine.store.compacted <= revision:
            await self._clock.sleep(_GRACE_SECONDS)
        await self._clock.sleep(_GRACE_SECONDS)
        raise rpc_errors.COMPACTED.fresh()

    async def _send_slices(
        self,
        request: rpc.RangeRequest,
        caller: StreamCaller,
        reservation: Reservation,
        *,
        only_if_small: bool,
    ) -> bool:
        """Send one message per slice that has keys, and return whether the range was sent.

        With ``only_if_small``, nothing is sent unless the range is one slice that fits in ``reservation``.
        """
        machine = self._replica.machine
        header = self._responses.header(machine.revision)
        message = b""  # waits for further keys, because the last message must carry the header
        slices = machine.range_in_slices(request)
        try:
            for kvs, count_and_more in slices:
                slice_bytes = sum(map(len, kvs))
                is_message_complete = bool(message and kvs)
                if only_if_small and (is_message_complete or slice_bytes > reservation.size):
                    return False
                needed_bytes = slice_bytes if only_if_small else _SLICES * slice_bytes
                reservation.resize(max(reservation.size, needed_bytes))
                if is_message_complete:
                    await caller.send(_stream_response(message))
                    message = b""
                await trio.lowlevel.checkpoint()
                if self._replica.machine is not machine:  # a snapshot replaced the pinned revision
                    raise rpc_errors.COMPACTED.fresh()
                message += b"".join((*kvs, count_and_more))
        finally:
            slices.close()  # unpins the revision
        await caller.send(_stream_response(header + message))
        return True


def _check_supported(request: rpc.RangeRequest) -> RpcError | None:
    """Return the error for a request with options that a stream does not support, otherwise None."""
    by_key = request.sort_order == rpc.RangeRequest.ASCEND and request.sort_target == rpc.RangeRequest.KEY
    if request.sort_order != rpc.RangeRequest.NONE and not by_key:
        return _NO_ORDER
    return _NO_BOUNDS if has_bounds(request) else None


def _stream_response(range_response: bytes) -> bytes:
    """Wrap a serialized ``RangeResponse`` in a ``RangeStreamResponse``, as its field 1."""
    return b"".join((b"\n", encode_varint(len(range_response)), range_response))
