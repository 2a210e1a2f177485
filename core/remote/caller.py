"""The caller's end of a circuit.

The callee works until ``SILENCE_SECONDS`` after it sent the last ping that the caller has answered. The
caller gives up somewhat more than that after it received one. By then, the remote tasks were cancelled.

A call counts as not sent only if the callee can never start it. Only such a call may be sent again.
"""

from __future__ import annotations

from collections import deque
from math import inf
from typing import Any, Final

import msgspec

from .circuit import FRAME_BYTES, TICK_SECONDS, Circuit, Shared, Waitable
from .frames import (
    CALL_BYTES,
    ITEM_BYTES,
    STREAM_BATCH_BYTES,
    Batch,
    Cancel,
    Credit,
    Describe,
    Discard,
    End,
    Items,
    Outcome,
    Ping,
    Pong,
    Start,
    ToCaller,
)
from .packets import PING_SECONDS, SILENCE_SECONDS, TO_CALLEE, Cause, Close, Link, ProtocolError
from .send_queue import Queued

#: The wait for a silent callee, and for the end of a cancelled call. It allows 10% of clock drift.
GIVE_UP_SECONDS: Final = 1.1 * SILENCE_SECONDS
#: After this long without a ping, a circuit gets no new call. Such a call would end as ``LOST``.
FRESH_SECONDS: Final = SILENCE_SECONDS / 2
#: A circuit without calls ends after this long, because its pings cost every member on its path.
IDLE_SECONDS: Final = 10.0
#: A stopping member does not wait for streams that have had no item for this long.
STREAM_IDLE_SECONDS: Final = 1.0

#: No correct callee gets this far ahead of a reader.
_UNREAD_BYTES_MAX: Final = 16 << 20
_UNSENT_OUTCOMES: Final = {
    Cause.LOST: Outcome.NOT_SENT,
    Cause.DENIED: Outcome.DENIED,
    Cause.UNAUTHENTICATED: Outcome.UNAUTHENTICATED,
}


class Call(Waitable):
    """One attempt of a call.

    Attributes:
        outcome: None until it has ended. ``value`` then has what ``Outcome`` describes.
        has_started: The first frame of its stream has arrived.
        batches: The unread items of its stream.
        route: For the driver: how it has chosen the callee.
    """

    __slots__ = (
        "arguments", "batches", "circuit", "consumed_bytes", "deadline", "has_started", "instance", "number",
        "outcome", "packet", "route", "signature", "unread_bytes", "value",
    )  # fmt: skip

    def __init__(self, circuit: Caller, instance: int, signature: bytes, arguments: bytes, deadline: float):
        self.waiters = []
        self.circuit = circuit
        self.instance = instance
        self.signature = signature
        self.arguments = arguments
        self.deadline = deadline  # for its sending
        self.outcome: Outcome | None = None
        self.value = b""
        self.has_started = False
        self.number = 0  # 0: its ``Start`` has not been sent
        self.packet = 0  # no earlier packet of the circuit has that frame
        self.route: Any = None
        self.batches: deque[Items]  # these three exist once ``has_started`` is true
        self.unread_bytes: int
        self.consumed_bytes: int


class Caller(Circuit):
    """The calls of this endpoint to one class in another.

    Attributes:
        is_open: The first ping has arrived.
        is_retired: It takes no new call, and ends with its last one.
        queue: The calls that wait for the first ping, for credit or for the window, with their frames.
        next_member: The second member on its path; 0 if it has only one.
        last_number: That of the latest call that has left the queue. They count from 1.
    """

    KIND = TO_CALLEE
    DECODER = msgspec.msgpack.Decoder(Batch[ToCaller])

    def __init__(
        self, shared: Shared, link: Link | None, circuit_id: int, service: str, callee: int, now: float
    ) -> None:
        super().__init__(shared, link, circuit_id, service)
        self.callee = callee
        self.is_open = False
        self.is_retired = False
        self.queue: dict[Call, Queued] = {}
        self.next_member = 0
        self.fresh_until = inf
        self._created_at = now
        self._open_again_at = now + TICK_SECONDS
        self._give_up_at = inf
        self._progress_at = -inf  # when the queue has last moved
        self._items_at = -inf  # when a stream may last have received data
        self._idle_seconds = 0.0
        self._calls: dict[int, Call] = {}  # those that have left the queue, by number
        self.last_number = 0
        self._credit = 0.0  # see ``Batch.credit``
        self._spent = 0
        self._signatures: dict[bytes, int] = {}
        self._cancelled: dict[Call, float] = {}  # each with the end of its wait

    def start(self, instance: int, signature: bytes, arguments: bytes, deadline: float) -> Call:
        """Send a call, or queue it. It ends as ``NOT_SENT`` if the queue stands still past ``deadline``."""
        call = Call(self, instance, signature, arguments, deadline)
        self._idle_seconds = 0.0
        number = self._signatures.get(signature)
        start = Start(0, instance, self._describe(signature) if number is None else number, arguments)
        size = len(arguments) + FRAME_BYTES
        if self._fits(size) and self._may_send_next():
            self._number(call, start)
            self._send_now(start, size)
        else:
            queued = self.queue[call] = Queued(start, call, size)
            self._queue.add(queued)
            self._send_queued()
        return call

    def _describe(self, signature: bytes) -> int:
        self._queue.add(Queued(Describe(signature), None, len(signature) + FRAME_BYTES))
        number = self._signatures[signature] = len(self._signatures)
        return number

    def _may_send_next(self) -> bool:
        return self.is_open and self._spent < self._credit

    def _before_sending(self, queued: Queued) -> None:
        if isinstance(queued.frame, Start):
            del self.queue[queued.owner]
            self._number(queued.owner, queued.frame)

    def _number(self, call: Call, start: Start) -> None:
        self.last_number = start.call = call.number = self.last_number + 1
        self._calls[call.number] = call
        call.packet = self._sent_packets
        self._spent += len(call.arguments) + CALL_BYTES

    def _send_waiting(self, now: float) -> None:
        in_flight = self._in_flight
        self._send_queued()
        if self._in_flight > in_flight:
            self._progress_at = now

    def withdraw(self, call: Call, reason: str) -> bool:
        """End an open call as ``NOT_SENT`` if its ``Start`` has not left. Return whether it has ended."""
        if call.number:
            return False
        self._end(call, Outcome.NOT_SENT, reason.encode())
        return True

    def cancel(self, call: Call, now: float) -> None:
        """Cancel a call. It ends with its task, or as ``LOST`` after ``GIVE_UP_SECONDS``."""
        if call.outcome is None and call not in self._cancelled and not self.withdraw(call, "cancelled"):
            self._cancelled[call] = now + GIVE_UP_SECONDS
            self._send_now(Cancel(call.number))

    def consume(self, call: Call, batch: Items) -> None:
        """Record that the reader has taken all items of a batch, which lets the generator continue."""
        size = len(batch.value) + batch.count * ITEM_BYTES
        call.unread_bytes -= size
        call.consumed_bytes += size
        if call.consumed_bytes >= STREAM_BATCH_BYTES and call.outcome is None:
            self._send_now(Credit(call.number, call.consumed_bytes))
            call.consumed_bytes = 0

    def _end(self, call: Call, outcome: Outcome, value: bytes) -> None:
        if call.number:
            del self._calls[call.number]
            if self._cancelled:
                self._cancelled.pop(call, None)
        elif self._remove(self.queue.pop(call)) and not self.is_closed:
            self._send_now(Discard())
        call.outcome = outcome
        call.value = value
        self._shared.changed.append(call)

    def receive(self, data: bytes, now: float) -> None:
        """Handle a packet with frames. After a ``ProtocolError``, close the circuit."""
        if now > self.fresh_until:
            # After a pause of this process, the pings in its socket do not show that the callee still waits.
            self.retire()
        batch = self._read(data)
        self._credit = inf if batch.credit is None else batch.credit
        for frame in batch.frames:
            kind = type(frame)
            if kind is End:
                value = frame.value
                # ``ABSENT`` and ``BUSY`` have no value, and may arrive between the parts of another frame.
                if self._parts and frame.outcome < Outcome.ABSENT and not frame.overtakes:
                    value = self._joined(value)
                if frame.outcome > Outcome.BUSY:
                    raise ProtocolError(f"the callee has sent the outcome {frame.outcome.name}")
                if call := self._calls.get(frame.call):
                    self._end(call, frame.outcome, value)
            elif kind is Items:
                self._items_at = now
                self._on_items(frame)
            elif kind is Ping:
                self.is_open = True
                self.fresh_until = now + FRESH_SECONDS
                self._give_up_at = now + GIVE_UP_SECONDS
                self._send_now(Pong(frame.serial))
            else:
                self._items_at = now
                self._add_part(frame)
        if self._queue.length:
            self._send_waiting(now)

    def _on_items(self, batch: Items) -> None:
        if self._parts and not batch.overtakes:
            batch.value = self._joined(batch.value)
        call = self._calls.get(batch.call)
        if call is None:
            return
        if not call.has_started:
            call.has_started = True
            call.batches = deque()
            call.unread_bytes = call.consumed_bytes = 0
        call.unread_bytes += len(batch.value) + batch.count * ITEM_BYTES
        if not 0 <= batch.count <= len(batch.value) or call.unread_bytes > _UNREAD_BYTES_MAX:
            raise ProtocolError("a stream has exceeded its window, or its count of items is wrong")
        if batch.count:
            call.batches.append(batch)
        self._shared.changed.append(call)

    def retire(self) -> None:
        """Take no new call. Those that have not left return to the driver, which chooses another circuit."""
        self.is_retired = True
        for call, queued in list(self.queue.items()):
            if queued is not self._in_parts:
                self.withdraw(call, "its process does not respond")

    def has_only_idle_streams(self, now: float) -> bool:
        """Return whether no call is open but streams, and none of those has recently had an item."""
        if self.queue or self._cancelled or now < self._items_at + STREAM_IDLE_SECONDS:
            return False
        return all(call.has_started for call in self._calls.values())

    def is_time_to_open_again(self, now: float) -> bool:
        """Return whether to repeat an unanswered ``Open``. The pauses grow to ``PING_SECONDS``."""
        if self.is_open or now < self._open_again_at:
            return False
        self._open_again_at = now + min(now - self._created_at, PING_SECONDS)
        return True

    def tick(self, now: float, patience: float) -> str:
        """End what has waited too long. Return why the circuit must be closed, or "".

        Args:
            patience: The seconds without progress after which a queued call past its deadline ends.
        """
        if now >= self._give_up_at:
            return f"its process was silent for {GIVE_UP_SECONDS:g} s"
        if now > self.fresh_until:
            self.retire()
        for call, give_up_at in list(self._cancelled.items()):
            if now >= give_up_at:
                self._end(call, Outcome.LOST, b"it was cancelled, but its task has not ended")
        if self.is_open:
            if self._is_acknowledgment_overdue():
                return "its process does not acknowledge the packets of this one"
            self._shrink_window()
            self._send_waiting(now)  # a call that was withdrawn or given up may have left room
        if now >= self._progress_at + patience:
            reason = "its process runs too many calls" if self.is_open else "its process does not respond"
            for call in [call for call in self.queue if now >= call.deadline]:
                self.withdraw(call, reason)
        if self._calls or self.queue:
            return ""
        self._idle_seconds += TICK_SECONDS
        is_needed = self.is_open and not self.is_retired and self._idle_seconds < IDLE_SECONDS
        return "" if is_needed else "it was idle"

    def close(self, close: Close) -> None:
        """End all calls. Those that come after the ``close.delivered`` packets can never start."""
        self._close()
        self.is_retired = True
        unsent = _UNSENT_OUTCOMES[close.cause]
        reason = close.reason.encode()
        for call in [*self._calls.values(), *self.queue]:
            is_unsent = not call.number or call.packet >= close.delivered
            self._end(call, unsent if is_unsent and not call.has_started else Outcome.LOST, reason)

    def close_locally(self, reason: str) -> None:
        """Like ``close``, if nothing is known of the packets that have left."""
        self.close(Close(Cause.LOST, reason, delivered=self._sent_packets))
