"""What both ends of a circuit share: batches of frames, large values in parts, and a window in bytes.

The window keeps load out of the members: what exceeds it waits at its sender. It grows by what the other end
acknowledges within two ticks, as in TCP's slow start. Each tick cuts it to what was acknowledged since the
previous tick. So the bytes in flight are about what the path delivers in half a second, or else the minimum
of the window. A ping waits only behind them.

The circuits of an endpoint share one minimum, and each circuit uses the smaller share of its two ends. So
many circuits on one narrow link have about as much in flight as a single one.

One value at a time is sent in parts. Another frame overtakes it in its turn, if it fits into the window.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from itertools import count
from typing import TYPE_CHECKING, Any, ClassVar, Final, cast

import msgspec

from .frames import STREAM_BATCH_BYTES, VALUE_BYTES_MAX, Batch, Part, ToCallee, ToCaller
from .packets import HEADER, HEADER_BYTES, Link, ProtocolError
from .send_queue import Queued, SendQueue

if TYPE_CHECKING:
    from collections.abc import Iterator

#: The interval at which a driver calls ``Endpoint.tick``.
TICK_SECONDS: Final = 0.25
#: The minimum windows of all circuits of an endpoint together, and the range of the share of one.
SHARED_WINDOW_BYTES: Final = 128 << 10
SHARE_BYTES_MIN: Final = 2 << 10
SHARE_BYTES_MAX: Final = 64 << 10
WINDOW_BYTES_MAX: Final = 2 << 20
#: No frame has more bytes than this, apart from its value.
FRAME_BYTES: Final = 32

_GROWTH_BYTES_MAX: Final = WINDOW_BYTES_MAX - SHARE_BYTES_MAX
#: A part has at least this fraction of the minimum window, and may exceed the window by that.
_PARTS_PER_SHARE: Final = 4
_PART_BYTES_MAX: Final = 128 << 10
#: A batch of this size becomes a packet. With one more part, it is still below ``PACKET_BYTES_MAX``.
_BATCH_BYTES: Final = 64 << 10
#: Linux's initial send buffer of a TCP socket.
_SOCKET_BYTES_MIN: Final = 16 << 10
#: The longest value is a batch of items whose last one has the largest size.
_JOINED_BYTES_MAX: Final = VALUE_BYTES_MAX + STREAM_BATCH_BYTES
#: A correct end acknowledges a packet with its next ping or pong, long before this many ticks.
_ACKNOWLEDGMENT_TICKS: Final = 60

_encode: Final = msgspec.msgpack.Encoder().encode


class Waitable:
    """A call or a task. A driver keeps whatever waits for its next change in ``waiters``."""

    __slots__ = ("waiters",)

    waiters: list[Any]


@dataclass(slots=True)
class Shared:
    """The state that the circuits of one endpoint share, and what its driver has to do."""

    #: For the driver: wake their waiters.
    changed: list[Waitable] = field(default_factory=list)
    #: For the driver: cancel these tasks.
    cancelled: list[Any] = field(default_factory=list)
    #: For the driver: write the outboxes of these links.
    unsent: list[Link] = field(default_factory=list)
    #: The circuits that ``Endpoint.flush`` has to visit.
    dirty: list[Circuit] = field(default_factory=list)
    #: The callees with a task that may start, in the order of their turns.
    ready: dict[Any, None] = field(default_factory=dict)
    #: The tasks that wait for their start or run, also those of closed circuits.
    open_tasks: int = 0
    #: The results and the items that wait for the windows of all callees.
    unsent_bytes: int = 0
    #: Those of their values that have found no room, so that equal ones can share their memory.
    excess_values: dict[bytes, bytes] = field(default_factory=dict)
    #: The number of open circuits, and the share of each in ``SHARED_WINDOW_BYTES``.
    circuits: int = 0
    window_min: int = SHARE_BYTES_MAX
    serials: Iterator[int] = field(default_factory=count)
    #: That of the last value which has arrived in parts, until the next tick.
    last_buffer: bytearray | None = None

    def count_circuits(self, change: int) -> None:
        """Record that a circuit was opened (1) or closed (-1)."""
        self.circuits += change
        share = SHARED_WINDOW_BYTES // max(self.circuits, 1)
        self.window_min = min(max(share, SHARE_BYTES_MIN), SHARE_BYTES_MAX)

    def take_buffer(self) -> bytearray:
        """Return a buffer for parts. A new one would double the cost of a large call, in page faults."""
        buffer = self.last_buffer or bytearray()
        self.last_buffer = None
        try:
            buffer.append(0)
        except BufferError:  # its value is still in use
            return bytearray()
        return buffer


@dataclass(slots=True)
class _Parts:
    """The first ``size`` bytes of a value. The rest of ``buffer`` may be left from an earlier one."""

    buffer: bytearray
    size: int = 0

    def append(self, piece: bytes) -> None:
        self.buffer[self.size : self.size + len(piece)] = piece
        self.size += len(piece)


class Circuit:
    """One end of a circuit.

    Attributes:
        link: Its first link. None: the caller waits for its endpoint to get one.
        received_packets: Those with frames.
    """

    #: The kind of its packets, and the decoder for those of the other end.
    KIND: ClassVar[int]
    DECODER: ClassVar[msgspec.msgpack.Decoder[Any]]

    def __init__(self, shared: Shared, link: Link | None, circuit_id: int, service: str) -> None:
        self.link = link
        self.id = circuit_id
        self.service = service
        self.is_closed = False
        self.received_packets = 0
        self._shared = shared
        self._sent_packets = 0
        self._is_dirty = False
        self._batch: list[ToCallee | ToCaller] = []
        self._batch_bytes = 0
        self._window = self._window_min = SHARE_BYTES_MIN  # until the other end has told its share
        self._growth = 0  # of the window, beyond its minimum
        self._own_share = self._other_share = 0  # those that ``_window_min`` follows; see ``Batch``
        self._in_flight = 0  # the bytes of the batch and of the unacknowledged packets
        self._unacknowledged: deque[int] = deque()  # the size of each such packet
        self._acknowledged_bytes = 0
        self._acknowledged_in_tick = 0
        self._in_flight_at_tick = 0
        self._late_bytes = 0  # at the last tick: those that were already in flight at the tick before
        self._due_packets = 0  # these must be acknowledged after ``_ticks_until_due``
        self._ticks_until_due = _ACKNOWLEDGMENT_TICKS
        self._queue = SendQueue()
        self._in_parts: Queued | None = None  # the frame in the queue that was sent in part
        self._sent_of_parts = 0  # the bytes of its value
        self._parts: _Parts | None = None  # those of the next value
        self._parts_bytes = 0
        shared.count_circuits(1)

    def _close(self) -> None:
        self.is_closed = True
        self._shared.count_circuits(-1)

    # Sending.

    @property
    def sent_bytes(self) -> int:
        """Those that have left the queue since the start. Another thread may read too many."""
        return self._in_flight + self._acknowledged_bytes

    def may_be_buffered(self, sent_bytes: int) -> bool:
        """Return whether more of the first ``sent_bytes`` is unacknowledged than a socket takes at once."""
        unacknowledged = min(sent_bytes - self._acknowledged_bytes, self._in_flight)
        return not self.is_closed and unacknowledged > _SOCKET_BYTES_MIN

    def _fits(self, size: int) -> bool:
        """Return whether a frame of this size needs no place in the queue."""
        return not self._queue.length and self._in_flight + size <= self._window and size <= _PART_BYTES_MAX

    def _send_now(self, frame: ToCallee | ToCaller, size: int = FRAME_BYTES) -> None:
        """Add a frame to the next packet, whatever the window. It may overtake the backlog."""
        if self._batch_bytes >= _BATCH_BYTES:
            self._send_batch()
        self._batch.append(frame)
        self._batch_bytes += size
        self._in_flight += size
        if not self._is_dirty:
            self._mark_dirty()

    def _mark_dirty(self) -> None:
        """Make the next ``flush`` send a packet, even one without frames."""
        if not self._is_dirty:
            self._is_dirty = True
            self._shared.dirty.append(self)

    def _send_queued(self) -> None:
        """Send as much of the queue as the window allows, but leave any further packet to ``flush``.

        The driver writes each packet before the next one exists. The copies of a large value then reuse
        the same memory, which costs half as much as touching new pages.
        """
        while self._queue.length and self._in_flight < self._window and self._batch_bytes < _BATCH_BYTES:
            room = max(self._window - self._in_flight, self._window_min // _PARTS_PER_SHARE)
            room = min(room, _PART_BYTES_MAX)
            queued = self._next_frame(room)
            if queued is None:
                return
            self._send_from(queued, room)

    def _next_frame(self, room: int) -> Queued | None:
        if self._may_send_next():
            for queued in self._queue.candidates():
                if self._in_parts in (None, queued) or (self._other_share and queued.size <= room):
                    return queued
        return self._in_parts

    def _send_from(self, queued: Queued, room: int) -> None:
        """Send the next part of a frame's value, or the frame with the rest."""
        frame = queued.frame
        if queued.unencoded is not None:
            frame.value = queued.unencoded.encode()
            queued.unencoded = None
        start = self._sent_of_parts if queued is self._in_parts else 0
        size = min(len(frame.value) - start, room)
        self._queue.charge(queued, size + FRAME_BYTES)
        if start + size < len(frame.value):
            piece: Any = memoryview(frame.value)[start : start + size]  # encoded like bytes
            self._in_parts = queued
            self._sent_of_parts = start + size
            self._send_now(Part(piece), size + FRAME_BYTES)
            return
        self._remove(queued)
        self._before_sending(queued)
        frame.value = frame.value[start:]
        frame.overtakes = self._in_parts is not None
        self._send_now(frame, size + FRAME_BYTES)

    def _remove(self, queued: Queued) -> bool:
        """Take a frame from the queue. Return whether the other end has parts of it."""
        self._queue.remove(queued)
        if queued is not self._in_parts:
            return False
        self._in_parts = None
        return True

    def _may_send_next(self) -> bool:
        """Return whether another frame may leave the queue, if the window has room."""
        return True

    def _before_sending(self, queued: Queued) -> None:
        """Complete a frame that has waited, and record that it is sent."""
        raise NotImplementedError

    def _grant(self) -> int | None:
        """Return ``Batch.credit``."""
        return None

    def flush(self, now: float) -> None:
        """Turn the collected frames into a packet. If more can follow, the circuit is dirty again."""
        self._is_dirty = False
        if not self.is_closed:
            self._send_batch()
            if self._queue.length:
                self._send_waiting(now)

    def _send_waiting(self, now: float) -> None:
        """Continue with what has waited for room."""
        self._send_queued()

    def _send_batch(self) -> None:
        assert self.link is not None
        is_half_full = 2 * self._in_flight >= self._window
        window_min = self._shared.window_min
        body = _encode(Batch(self.received_packets, is_half_full, self._batch, window_min, self._grant()))
        self.link.send(HEADER.pack(HEADER_BYTES + len(body), self.KIND, self.id) + body)
        self._sent_packets += 1
        self._unacknowledged.append(self._batch_bytes)
        self._batch = []
        self._batch_bytes = 0

    def _shrink_window(self) -> None:
        """In a tick: limit the window to what the path has delivered since the previous one."""
        self._growth = max(0, min(self._growth, self._acknowledged_in_tick - self._window_min))
        self._window = self._window_min + self._growth
        self._late_bytes = max(0, self._in_flight_at_tick - self._acknowledged_in_tick)
        self._in_flight_at_tick = self._in_flight
        self._acknowledged_in_tick = 0
        if 2 * self._in_flight >= self._window:
            self._mark_dirty()  # the last packet may not have asked for an acknowledgment

    def _is_acknowledgment_overdue(self) -> bool:
        """In a tick: return whether the other end makes ``_unacknowledged`` grow without a limit."""
        self._ticks_until_due -= 1
        if self._ticks_until_due > 0:
            return False
        is_overdue = self._sent_packets - len(self._unacknowledged) < self._due_packets
        self._due_packets = self._sent_packets
        self._ticks_until_due = _ACKNOWLEDGMENT_TICKS
        return is_overdue

    # Receiving.

    def _read(self, data: bytes) -> Batch[Any]:
        """Return the body of a packet, and apply its acknowledgment. Raises ``ProtocolError``."""
        try:
            batch: Batch[Any] = self.DECODER.decode(memoryview(data)[HEADER_BYTES:])
        except (ValueError, RecursionError) as problem:
            raise ProtocolError(f"malformed frames: {problem}") from None
        unacknowledged = self._unacknowledged
        remaining = self._sent_packets - batch.acknowledged
        if not 0 <= remaining <= len(unacknowledged):
            raise ProtocolError(f"{batch.acknowledged} of {self._sent_packets} packets were acknowledged")
        self.received_packets += 1
        size = 0
        while len(unacknowledged) > remaining:
            size += unacknowledged.popleft()
        self._acknowledged_bytes += size  # first, for ``sent_bytes``
        self._in_flight -= size
        self._acknowledged_in_tick += size
        if batch.window_min != self._other_share or self._shared.window_min != self._own_share:
            self._set_shares(batch.window_min)
        # On a slow link, a large packet is acknowledged late and at once. That shows no spare capacity.
        if self._growth < _GROWTH_BYTES_MAX and self._acknowledged_in_tick > self._late_bytes:
            self._growth = min(self._growth + size, _GROWTH_BYTES_MAX)
        self._window = self._window_min + self._growth
        if batch.wants_acknowledgment:
            self._mark_dirty()
        return batch

    def _set_shares(self, other_share: int) -> None:
        self._own_share = self._shared.window_min
        self._other_share = other_share
        self._window_min = min(self._own_share, max(other_share or SHARE_BYTES_MAX, SHARE_BYTES_MIN))

    def _add_part(self, part: Part) -> None:
        self._parts_bytes += len(part.value) + FRAME_BYTES
        if self._parts_bytes > 2 * _JOINED_BYTES_MAX:
            raise ProtocolError(f"a value has more than {_JOINED_BYTES_MAX:,} bytes")
        if self._parts is None:
            self._parts = _Parts(self._shared.take_buffer())
        self._parts.append(part.value)

    def _joined(self, rest: bytes) -> bytes:
        """Return the value that consists of the received parts and ``rest``, without another copy."""
        parts = self._parts
        if parts is None:
            return rest
        self._parts = None
        self._parts_bytes = 0
        parts.buffer[parts.size :] = rest
        self._shared.last_buffer = parts.buffer
        return cast("bytes", memoryview(parts.buffer))  # its readers need only a buffer
