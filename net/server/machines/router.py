"""Pass requests to the leader, which may be this member. A follower forwards concurrent ones together.

A request is sent again only after a response that shows that it had no effect. After any other failure, only
the client can retry it safely, with its session.

A follower responds only after it has applied the entries of a request, so that its own later reads show them.

The memory of results is bounded by backpressure. A request waits here while its client has unread responses.
The leader returns forwarded requests unstarted while it holds too many results for followers.
"""

from __future__ import annotations

from collections import deque
from functools import partial
from math import floor, log
from typing import Final, NamedTuple

import msgspec
import trio

from tercet.core import rpc_errors
from tercet.core.rpc_errors import RpcError, RpcRejected, RpcUnknown, Status

from ...common.call import UnaryCall
from ...common.deadlines import start_deadline
from ...common.fairness import Shares
from ...common.wakeup import Waker
from ...common.work import WorkReport
from ...connections.channel import RESPONSE_CHANNEL, Channel
from ...replica.future import wait_for
from ...statemachine.calls.requests import QUEUED_BYTES_MAX, Done, Request, Response
from ...world import Clock
from ..parts import MemberParts
from .leader import BACKLOG, Leader

_METHOD: Final = "machine_calls"
_RETRY_SECONDS: Final = 0.02
_SEND_AGAIN: Final = (rpc_errors.NOT_LEADER, rpc_errors.NO_LEADER, BACKLOG)
_FORWARDS_MAX: Final = 128  # in flight, or queued by the transport
_DEADLINE_RATIO: Final = 1.2  # the most by which the remaining times in one forwarded batch differ
_FORWARD_BYTES: Final = 1 << 20
#: The leader starts no forwarded request while it holds more results for followers. One entry can add one
#: result of the maximum size, and a response still fits into a frame.
FORWARDED_RESULT_BYTES: Final = 8 << 20


class _Waiting(NamedTuple):
    """A request that has no outcome yet."""

    request: Request
    deadline: float  # the start deadline, in monotonic seconds
    done: Done
    call: UnaryCall


class _Error(msgspec.Struct, frozen=True):
    """An ``RpcError`` in the response to a forwarded request."""

    code: Status
    message: str
    is_definite: bool


class _Outcomes(msgspec.Struct, frozen=True, array_like=True):
    """The response to a batch of forwarded requests."""

    applied_index: int  # of the leader; it includes the entries of all the responses
    outcomes: list[tuple[Response | None, _Error | None]]


#: Each request has the seconds until its start deadline.
decode_requests: Final = msgspec.msgpack.Decoder(list[tuple[Request, float]]).decode
decode_outcomes: Final = msgspec.msgpack.Decoder(_Outcomes).decode


class _Total(msgspec.Struct):
    """A counter that several objects share."""

    size: int = 0  # bytes


class _Forwarded:
    """The results of one forwarded batch on the leader. ``held`` counts those of all batches."""

    def __init__(self, held: _Total, channel: Channel | None) -> None:
        self._held = held
        self._channel = channel
        self._size = 0
        self._is_open = True

    @property
    def is_behind(self) -> bool:
        unsent = 0 if self._channel is None else self._channel.pending_bytes
        return self._held.size + unsent > FORWARDED_RESULT_BYTES

    def add(self, size: int) -> None:
        if self._is_open:  # otherwise the follower has disconnected, and the results are discarded
            self._size += size
            self._held.size += size

    def close(self) -> None:
        self._held.size -= self._size
        self._is_open = False


class Router:
    """Routes the requests that one member receives, and serves those that followers forward to it."""

    PENDING_WORK = ("_queue", "_request_bytes", "_forwards", "_held_results.size", "_unapplied_bytes")

    def __init__(self, clock: Clock, parts: MemberParts, leader: Leader) -> None:
        """Register the handler for forwarded requests, so create only one per member."""
        self._clock = clock
        self._replica = parts.replica
        self._parts = parts
        self._leader = leader
        self._queue: deque[_Waiting] = deque()
        self._request_bytes = Shares()  # of the requests without an outcome, by client
        self._forwards = 0
        self._held_results = _Total()
        self._unapplied_bytes = 0  # of the leader's responses whose entries this member has yet to apply
        self._should_pause = False  # the last attempt has not reached a leader, or must wait for memory
        self._waker = Waker()
        parts.peer_calls.register(_METHOD, self._serve)

    def submit(self, call: UnaryCall, request: Request, done: Done) -> None:
        """Call ``done`` once. The deadline of ``call`` is capped by the request timeout."""
        client = call.client
        if self._replica.fitness.verdict.rejects_requests:  # this member would not apply the request's entry
            done(rpc_errors.PAUSED)
            return
        if not self._request_bytes.admits(client, QUEUED_BYTES_MAX, request.size):
            done(rpc_errors.TOO_MANY_REQUESTS)
            return
        self._request_bytes.add(client, request.size)

        def finish(outcome: Response | RpcError) -> None:
            self._request_bytes.add(client, -request.size)
            done(outcome)

        now = self._clock.monotonic()
        latest = now + self._replica.limits.request_timeout
        deadline = latest if call.deadline is None else min(call.deadline, latest)
        self._route(_Waiting(request, start_deadline(now, deadline), finish, call))

    def _route(self, waiting: _Waiting) -> None:
        """Submit a request here if this member leads. Otherwise queue it for forwarding."""
        if self._replica.is_leader:
            on_outcome = partial(self._on_outcome, waiting)
            self._leader.submit(
                waiting.request, waiting.deadline, on_outcome, waiting.call.client, call=waiting.call
            )
        else:
            self._enqueue(waiting)

    def _enqueue(self, waiting: _Waiting) -> None:
        self._queue.append(waiting)
        self._waker.wake()

    def _on_outcome(self, waiting: _Waiting, outcome: Response | RpcError) -> None:
        """Complete a request, or queue it again if the error shows that it had no effect."""
        if isinstance(outcome, RpcError) and outcome in _SEND_AGAIN:
            self._should_pause = True
            self._enqueue(waiting)
        else:
            waiting.done(outcome)

    async def run(self) -> None:
        """Pass the queued requests to the leader in batches, until cancelled.

        This pauses after a request was returned, while there is no leader, and while too many forwards are in
        flight. On cancellation, the queued requests fail with STOPPED.
        """
        replica = self._replica
        try:
            async with trio.open_nursery() as nursery:
                while True:
                    if not self._queue:
                        await self._waker.sleep()
                    if self._should_pause or not self._can_forward():
                        self._should_pause = False
                        await self._clock.sleep(_RETRY_SECONDS)
                    # With a limit of 0 bytes, this only fails the expired requests.
                    batch = self._take_batch(_FORWARD_BYTES if self._can_forward() else 0)
                    if replica.is_leader:  # it was elected meanwhile, or is retrying its own requests
                        for waiting in batch:
                            self._route(waiting)
                    else:
                        for group in _grouped_by_deadline(batch, self._clock.monotonic()):
                            self._forwards += 1
                            nursery.start_soon(self._forward, replica.leader_id, group)
        finally:
            for waiting in self._queue:
                waiting.done(rpc_errors.STOPPED)

    def _can_forward(self) -> bool:
        has_room = self._forwards < _FORWARDS_MAX and self._unapplied_bytes < FORWARDED_RESULT_BYTES
        return has_room and bool(self._replica.leader_id)

    def _take_batch(self, bytes_left: int) -> list[_Waiting]:
        """Remove requests of about ``bytes_left`` in total, and fail the expired ones at the front.

        Requests whose clients have unread responses go to the end of the queue.
        """
        batch = []
        behind = []
        has_responded = False
        now = self._clock.monotonic()
        while self._queue and (bytes_left > 0 or self._queue[0].deadline <= now):
            waiting = self._queue.popleft()
            if waiting.deadline <= now:
                # The client moves to another member after NO_LEADER, but not after an overload.
                leader_id = self._replica.leader_id
                reaches_leader = (
                    self._replica.is_leader or self._replica.connected_since(leader_id) is not None
                )
                waiting.done(rpc_errors.NOT_STARTED if reaches_leader else rpc_errors.NO_LEADER)
                has_responded = True
            elif waiting.call.client.is_behind:
                behind.append(waiting)
            else:
                batch.append(waiting)
                bytes_left -= waiting.request.size
        for waiting in behind:
            self._should_pause = True
            self._enqueue(waiting)
        if has_responded:
            self._parts.flush()
        return batch

    async def _forward(self, leader_id: int, batch: list[_Waiting]) -> None:
        """Send requests to the leader in one call. Each gets an outcome, which is STOPPED on cancellation."""
        outcomes: list[Response | RpcError] = [rpc_errors.STOPPED] * len(batch)
        writes = self._replica.requests.pending
        sequence = writes.count_attempt()
        try:
            now = self._clock.monotonic()
            payload = msgspec.msgpack.encode([(waiting.request, waiting.deadline - now) for waiting in batch])
            encoded_responses = await self._parts.peer_calls.forward(
                leader_id, _METHOD, payload, self._replica.limits.request_timeout
            )
            decoded = decode_outcomes(encoded_responses)
            has_result = any(response is not None for response, _ in decoded.outcomes)
            if has_result:
                await self._wait_until_applied(decoded.applied_index, len(encoded_responses))
            is_awaited = any(not waiting.call.responded for waiting in batch)
            writes.count_finished(sequence, is_timely=has_result and is_awaited)
            outcomes = [response or _rpc_error(error) for response, error in decoded.outcomes]
        except RpcError as error:
            outcomes = [error] * len(batch)
        except msgspec.MsgspecError:
            # The leader may have run the requests, so their outcome is unknown.
            outcomes = [rpc_errors.TIMEOUT] * len(batch)
        finally:
            self._forwards -= 1
            for waiting, outcome in zip(batch, outcomes, strict=False):
                self._on_outcome(waiting, outcome)
            self._parts.flush()

    async def _wait_until_applied(self, index: int, result_bytes: int) -> None:
        """Hold results until this member has applied ``index``. Raises ``RpcUnknown``."""
        self._unapplied_bytes += result_bytes
        try:
            await wait_for(partial(self._replica.requests.when_applied, index))
        finally:
            self._unapplied_bytes -= result_bytes

    async def _serve(self, payload: bytes) -> bytes:
        """Respond to a follower when all of its requests have an outcome."""
        try:
            requests = decode_requests(payload)
        except (msgspec.MsgspecError, UnicodeDecodeError):
            raise rpc_errors.undecodable("forwarded state machine calls") from None
        outcomes: dict[int, Response | RpcError] = {}
        finished = trio.Event()

        def done(position: int, outcome: Response | RpcError) -> None:
            outcomes[position] = outcome
            if len(outcomes) == len(requests):
                finished.set()

        now = self._clock.monotonic()
        results = _Forwarded(self._held_results, RESPONSE_CHANNEL.get(None))
        try:
            for position, (request, seconds) in enumerate(requests):
                deadline = now + min(self._replica.limits.request_timeout, seconds)
                self._leader.submit(request, deadline, partial(done, position), results, results.add)
            if requests:
                await finished.wait()
        finally:
            results.close()
        ordered = [_encodable_outcome(outcomes.pop(position)) for position in range(len(requests))]
        return msgspec.msgpack.encode(_Outcomes(self._replica.applied_index, ordered))

    def report_work(self, report: WorkReport) -> None:
        """Report the calls on their way to the leader."""
        report.queue(self, "calls are queued", self._queue, self._waker.task)
        if report.is_audit:
            report.counter(self, "_forwards", self._forwards, report.tasks_of(self))
            if not self._forwards and not self._leader.has_calls:
                held = sum(call[0].size for call in self._queue)
                report.counter(self, "_request_bytes", self._request_bytes.total, held)


def _grouped_by_deadline(batch: list[_Waiting], now: float) -> list[list[_Waiting]]:
    """Split a batch into requests with about the same time left.

    The leader responds to a batch as a whole, so a request that may wait long would make the others time out.
    """
    groups: dict[int, list[_Waiting]] = {}
    for waiting in batch:
        seconds = max(waiting.deadline - now, _RETRY_SECONDS)
        groups.setdefault(floor(log(seconds, _DEADLINE_RATIO)), []).append(waiting)
    return list(groups.values())


def _encodable_outcome(outcome: Response | RpcError) -> tuple[Response | None, _Error | None]:
    if isinstance(outcome, RpcError):
        return None, _Error(outcome.code, outcome.message, isinstance(outcome, RpcRejected))
    return outcome, None


def _rpc_error(error: _Error | None) -> RpcError:
    if error is None:
        return rpc_errors.TIMEOUT
    error_type = RpcRejected if error.is_definite else RpcUnknown
    return error_type(error.code, error.message)
