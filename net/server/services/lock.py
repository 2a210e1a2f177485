"""The Lock service (``v3lockpb.Lock``): mutual exclusion for the lifetime of the owner's lease."""

from __future__ import annotations

from collections.abc import Mapping

from tercet.core import rpc_errors
from tercet.core.wire.proto import lock_pb2 as lockpb
from tercet.core.wire.proto import rpc_pb2 as rpc

from ..call import StreamCall, StreamHandler
from .concurrency import LockQueue
from .loopback import perform, serve_one

__all__ = ["LockService"]


class LockService:
    """``v3lockpb.Lock`` of one member. A waiting call leaves the queue if its client disconnects."""

    def __init__(self, lock_queue: LockQueue) -> None:
        self._lock_queue = lock_queue

    def stream(self) -> dict[str, StreamHandler]:
        """Return the streaming handlers by path."""
        return {"/v3lockpb.Lock/Lock": self.lock, "/v3lockpb.Lock/Unlock": self.unlock}

    async def lock(self, call: StreamCall) -> None:
        """Respond with the ownership key once the caller holds the lock."""
        await serve_one(call, lockpb.LockRequest, self._lock)

    async def unlock(self, call: StreamCall) -> None:
        """Delete the owner's key. A missing key is not an error."""
        await serve_one(call, lockpb.UnlockRequest, self._unlock)

    async def _lock(self, request: lockpb.LockRequest, metadata: Mapping[str, str]) -> lockpb.LockResponse:
        lock_queue = self._lock_queue
        lease = await lock_queue.session(request.lease, metadata)
        waiter = await lock_queue.enter(request.name, lease, b"", metadata)
        try:
            header = await lock_queue.wait_for_turn(waiter, metadata)
        except LookupError:
            raise rpc_errors.MUTEX_SESSION_EXPIRED.with_traceback(None) from None
        return lockpb.LockResponse(header=header or waiter.header, key=waiter.key)

    async def _unlock(
        self, request: lockpb.UnlockRequest, metadata: Mapping[str, str]
    ) -> lockpb.UnlockResponse:
        deletion = rpc.DeleteRangeRequest(key=request.key)
        handler = self._lock_queue.calls.delete_range
        response = await perform(handler, deletion, rpc.DeleteRangeResponse, metadata)
        return lockpb.UnlockResponse(header=response.header)
