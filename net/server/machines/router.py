"""Pass requests to the leader, which may be this member. A follower forwards concurrent ones together.

A request is sent again only after a response that shows that it had no effect. After any other failure, only
the client can retry it safely, with its session.
"""

from __future__ import annotations

from collections import deque
from functools import partial
from typing import Final, TypeAlias

import msgspec
import trio

from tercet.core import rpc_errors
from tercet.core.rpc_errors import RpcError, RpcRejected, RpcUnknown, Status

from ...common.wakeup import Waker
from ...parts import MemberParts
from ...statemachine.requests import QUEUED_BYTES_MAX, Done, Request, Response
from ...world import Clock
from .leader import Leader

__all__ = ["Router"]

_METHOD: Final = "machine_calls"
_RETRY_SECONDS: Final = 0.02
_FORWARDS_MAX: Final = 128  # in flight; the leader accepts 256 calls per peer
_FORWARD_BYTES: Final = 1 << 20
_RESPONSE_BYTES_MAX: Final = 48 << 20  # must fit into a frame

#: A request, its deadline in monotonic seconds, and its callback.
_Waiting: TypeAlias = tuple[Request, float, Done]


class _Error(msgspec.Struct, frozen=True):
    """An ``RpcError`` in the response to a forwarded request."""

    code: Status
    message: str
    is_definite: bool


_decode_requests: Final = msgspec.msgpack.Decoder(list[Request]).decode
_decode_responses: Final = msgspec.msgpack.Decoder(list[tuple[Response | None, _Error | None]]).decode


class Router:
    """Routes the requests that one member receives, and serves those that followers forward to it."""

    def __init__(self, clock: Clock, parts: MemberParts, leader: Leader) -> None:
        self._clock = clock
        self._node = parts.node
        self._parts = parts
        self._leader = leader
        self._queue: deque[_Waiting] = deque()
        self._queued_bytes = 0
        self._forwards = 0
        self._should_pause = False  # the last attempt has not reached a leader
        self._waker = Waker()
        parts.peer_calls.register(_METHOD, self._serve)

    def submit(self, request: Request, deadline: float | None, done: Done) -> None:
        """Call ``done`` once. ``deadline`` is in monotonic seconds, and is capped by the request timeout."""
        latest = self._clock.monotonic() + self._node.limits.request_timeout
        waiting = request, latest if deadline is None else min(deadline, latest), done
        if self._node.is_leader:
            self._leader.submit(request, waiting[1], partial(self._on_outcome, waiting))
        elif self._queued_bytes + request.size > QUEUED_BYTES_MAX:
            done(rpc_errors.TOO_MANY_REQUESTS)
        else:
            self._enqueue(waiting)

    def _enqueue(self, waiting: _Waiting) -> None:
        self._queue.append(waiting)
        self._queued_bytes += waiting[0].size
        self._waker.wake()

    def _on_outcome(self, waiting: _Waiting, outcome: Response | RpcError) -> None:
        if isinstance(outcome, RpcError) and outcome in (rpc_errors.NOT_LEADER, rpc_errors.NO_LEADER):
            self._should_pause = True
            self._enqueue(waiting)
        else:
            waiting[2](outcome)

    async def run(self) -> None:
        """Forward requests until cancelled."""
        node = self._node
        try:
            async with trio.open_nursery() as nursery:
                while True:
                    if not self._queue:
                        await self._waker.sleep()
                    if self._should_pause or not node.leader_id or self._forwards >= _FORWARDS_MAX:
                        self._should_pause = False
                        await self._clock.sleep(_RETRY_SECONDS)
                    batch = self._take(
                        _FORWARD_BYTES if node.leader_id and self._forwards < _FORWARDS_MAX else 0
                    )
                    if node.is_leader:
                        for waiting in batch:
                            self.submit(*waiting)
                    elif batch:
                        self._forwards += 1
                        nursery.start_soon(self._forward, node.leader_id, batch)
        finally:
            for _, _, done in self._queue:
                done(rpc_errors.STOPPED)

    def _take(self, size: int) -> list[_Waiting]:
        """Remove requests with about ``size`` bytes, and fail those that have expired on the way."""
        batch, now = [], self._clock.monotonic()
        while self._queue and (size > 0 or self._queue[0][1] <= now):
            request, deadline, done = waiting = self._queue.popleft()
            self._queued_bytes -= request.size
            if deadline <= now:
                done(rpc_errors.NOT_PROPOSED)
            else:
                batch.append(waiting)
                size -= request.size
        return batch

    async def _forward(self, leader_id: int, batch: list[_Waiting]) -> None:
        outcomes: list[Response | RpcError] = [rpc_errors.STOPPED] * len(batch)
        try:
            payload = msgspec.msgpack.encode([request for request, _, _ in batch])
            data = await self._parts.peer_calls.call_member(
                leader_id, _METHOD, payload, self._node.limits.request_timeout
            )
            outcomes = [response or _rpc_error(error) for response, error in _decode_responses(data)]
        except RpcError as error:
            outcomes = [error] * len(batch)
        except msgspec.MsgspecError:
            outcomes = [rpc_errors.TIMEOUT] * len(batch)
        finally:
            self._forwards -= 1
            for waiting, outcome in zip(batch, outcomes, strict=False):
                self._on_outcome(waiting, outcome)
            self._parts.flush()

    async def _serve(self, payload: bytes) -> bytes:
        """Respond to a follower when all of its requests have an outcome."""
        try:
            requests = _decode_requests(payload)
        except (msgspec.MsgspecError, UnicodeDecodeError):
            raise rpc_errors.undecodable("forwarded state machine calls") from None
        outcomes: dict[int, Response | RpcError] = {}
        finished = trio.Event()

        def done(position: int, outcome: Response | RpcError) -> None:
            outcomes[position] = outcome
            if len(outcomes) == len(requests):
                finished.set()

        deadline = self._clock.monotonic() + self._node.limits.request_timeout
        for position, request in enumerate(requests):
            self._leader.submit(request, deadline, partial(done, position))
        if requests:
            await finished.wait()
        parts, size = [], 0
        for position in range(len(requests)):
            data = _encode(outcomes[position])
            size += len(data)
            parts.append(msgspec.Raw(data if size <= _RESPONSE_BYTES_MAX else _encode(rpc_errors.TIMEOUT)))
        return msgspec.msgpack.encode(parts)


def _encode(outcome: Response | RpcError) -> bytes:
    if isinstance(outcome, RpcError):
        return msgspec.msgpack.encode(
            (None, _Error(outcome.code, outcome.message, isinstance(outcome, RpcRejected)))
        )
    return msgspec.msgpack.encode((outcome, None))


def _rpc_error(error: _Error | None) -> RpcError:
    if error is None:
        return rpc_errors.TIMEOUT
    return (RpcRejected if error.is_definite else RpcUnknown)(error.code, error.message)
