"""The sending half of a server connection: responses, flow control and the send queue.

The common response is unary and fits in one frame and both windows. Its header block and trailers are
constants, so one ``pack`` and one append produce its three frames. All other responses go through
``Outgoing``, whose chunks are sent as the stream and connection windows allow. Streams blocked on the
connection window are queued in ``_waiting`` and served round-robin; a stream blocked on its own window is
looked up by ID when that window opens. The cost of an event is thus proportional to the data that it
unblocks. Regardless of window size, queued data is emitted in bounded bursts; ``resume`` emits the next one.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Sequence
from typing import Any, TypeAlias

from tercet.core.rpc_errors import Status

from ..grpc import frame_message, frame_messages, message_prefix
from .frames import (
    DEFAULT_WINDOW,
    FRAME,
    MAX_STREAM_ID,
    ErrorCode,
    Flag,
    FrameType,
    goaway_frame,
    headers_frames,
    reset_frame,
)
from .hpack import encode_plain
from .limits import Http2Limits
from .request_head import status_block
from .streams import Event, Outgoing, PartialRequest, Stream, StreamReset, StreamWritable, UnaryRequest

__all__ = ["Completion", "Sender"]

#: A completed unary call: its path, ``UnaryRequest.started`` and whether it succeeded.
Completion: TypeAlias = tuple[str, float, bool]

_HEADERS_BLOCK = encode_plain([(b":status", b"200"), (b"content-type", b"application/grpc")])
_OK_BLOCK = status_block(0, "", initial=False)
_HEADERS_START = FRAME.pack(0, len(_HEADERS_BLOCK), FrameType.HEADERS, Flag.END_HEADERS, 0)[:5]
_OK_START = FRAME.pack(0, len(_OK_BLOCK), FrameType.HEADERS, Flag.END_HEADERS | Flag.END_STREAM, 0)[:5]
_RESPONSE = struct.Struct(f">5sI{len(_HEADERS_BLOCK)}sHBHIBI")
_pack_response = _RESPONSE.pack
_trailer = struct.Struct(f">5sI{len(_OK_BLOCK)}s").pack
_SIZE_UPDATE_ZERO = b"\x20"  # HPACK dynamic table size update to 0
_MAX_CACHED_STATUSES = 256
_BURST_BYTES = 256 << 10  # maximum queued DATA per output
_USEFUL_BYTES = 1024  # a DATA frame of at least this size counts as productive work
_MAX_TRACKED_RESETS = 512

_CANCELLED = Status.CANCELLED  # an Enum attribute lookup is slow


class Sender:
    """The output of ``ServerConnection`` and the state that it depends on.

    Args:
        limits: the resource limits of this connection.
        dirty: the connection appends itself to this list when its output becomes non-empty. The list's owner
            calls ``take_output`` on each element and clears the list.
    """

    def __init__(self, limits: Http2Limits, dirty: list[Any]) -> None:
        self.limits = limits
        #: Reserved for the driver.
        self.owner: Any = None
        self.account: Any = None
        #: Nothing more will be read or sent: write the result of ``take_output`` and close.
        self.closed = False
        #: The reason for closing, for logs; "" for a normal close.
        self.reason = ""
        #: Cumulative count of responses (messages and errors), which measures productive work.
        self.responses = 0
        #: Bytes blocked by flow control.
        self.queued_bytes = 0
        #: The part of ``queued_bytes`` that belongs to unary calls.
        self.unary_bytes = 0
        #: Received bytes that no handler has consumed yet, including overhead.
        self.buffered_bytes = 0
        #: A lower bound on the deadlines of all streams (monotonic); None if no stream has one.
        self.next_deadline: float | None = None
        self.streams: dict[int, UnaryRequest | PartialRequest | Outgoing] = {}
        #: Receives each completed unary call if the driver sets a list, which the driver must then empty.
        self.completed: list[Completion] | None = None
        #: The same calls, with the sizes of their responses in bytes. The driver empties this list too.
        self.completed_sizes: list[tuple[UnaryRequest, int]] = []
        #: The IDs of the streams with a message that needs admission. The driver removes them.
        self.large_requests: dict[int, None] = {}
        #: Those that are new, have received data or have ended. The driver removes them too.
        self.active_requests: dict[int, None] = {}
        self.last_stream_id = 0
        self._dirty = dirty
        self._out: list[bytes | memoryview] = []
        self._send_window = DEFAULT_WINDOW
        self._initial_send_window = DEFAULT_WINDOW
        self._max_send_frame = 16384
        self._direct_limit = 16384  # largest fast-path DATA; -1: the next block needs a size update
        self._burst = _BURST_BYTES  # queued DATA that still fits in the current output
        self._waiting: dict[int, Outgoing] = {}
        self._resets: dict[int, None] = {}  # streams that the server reset; late frames are ignored
        self._statuses: dict[tuple[int, str, bool], bytes] = {}
        self._events: list[Event] = []  # raised while sending; returned by the next ``receive``
        self._on_caught_up: Callable[[], None] | None = None

    def take_output(self) -> bytes:
        """Return the pending output and clear it."""
        data = b"".join(self._out)
        self._out.clear()
        self._burst = _BURST_BYTES
        self._notify_caught_up()
        return data

    @property
    def is_behind(self) -> bool:
        """Whether the client has too many unread responses, so that more should be deferred."""
        return self.queued_bytes > self.limits.max_unread_bytes

    def when_drained(self, callback: Callable[[], None]) -> None:
        """Call ``callback`` once, when the client catches up or disconnects. Replaces any earlier
        callback.
        """
        self._on_caught_up = callback

    def _notify_caught_up(self) -> None:
        callback = self._on_caught_up
        if callback is not None and not self.is_behind:
            self._on_caught_up = None
            callback()

    @property
    def has_deferred_output(self) -> bool:
        """Whether the burst limit held back data; call ``resume`` after writing the output."""
        return bool(self._waiting) and self._send_window > 0

    def resume(self) -> None:
        """Emit the data that did not fit in the last output."""
        self._pump_waiting()

    # -- responses

    def reply_unary(self, request: UnaryRequest, message: bytes) -> None:
        """Respond to a unary request. ``UnaryRequest.reply`` calls this at most once."""
        request.responded = True
        self.responses += 1
        request.head.route.ok += 1
        size = len(message)
        if self.completed is not None:
            self.completed.append((request.head.path, request.started, True))
            self.completed_sizes.append((request, size))
        stream_id = request.stream_id
        framed = size + 5
        if framed <= self._direct_limit and framed <= request.send_window and framed <= self._send_window:
            del self.streams[stream_id]
            self._send_window -= framed
            out = self._out
            if not out:
                self._dirty.append(self)
            out += (
                _pack_response(
                    _HEADERS_START,
                    stream_id,
                    _HEADERS_BLOCK,
                    framed >> 8,
                    framed & 255,
                    0,
                    stream_id,
                    0,
                    size,
                ),
                message,
                _trailer(_OK_START, stream_id, _OK_BLOCK),
            )
            return
        outgoing = Outgoing(stream_id, request.send_window)
        self.streams[stream_id] = outgoing
        self._headers(stream_id, _HEADERS_BLOCK, end_stream=False)
        outgoing.trailers = _OK_BLOCK
        self._queue(outgoing, frame_message(message))

    def reply_unary_in_parts(self, request: UnaryRequest, parts: Sequence[bytes]) -> None:
        """Like ``reply_unary``, for a large message in parts, which are not copied."""
        request.responded = True
        self.responses += 1
        request.head.route.ok += 1
        size = sum(map(len, parts))
        if self.completed is not None:
            self.completed.append((request.head.path, request.started, True))
            self.completed_sizes.append((request, size))
        outgoing = Outgoing(request.stream_id, request.send_window)
        self.streams[request.stream_id] = outgoing
        self._headers(request.stream_id, _HEADERS_BLOCK, end_stream=False)
        outgoing.trailers = _OK_BLOCK
        self._queue(outgoing, message_prefix(size), *parts)

    def fail_unary(self, request: UnaryRequest, code: int, message: str) -> None:
        """Fail a unary request with a status. ``UnaryRequest.fail`` calls this at most once."""
        request.responded = True
        self.responses += 1
        request.head.route.count(code)
        if self.completed is not None:
            self.completed.append((request.head.path, request.started, False))
            self.completed_sizes.append((request, 0))
        del self.streams[request.stream_id]
        self._headers(request.stream_id, self._status(code, message, initial=True), end_stream=True)

    def send_message(self, stream: Stream, *messages: bytes) -> int:
        """Send or queue messages of a streaming call. They share DATA frames.

        Returns:
            The stream's bytes that are blocked by flow control. To apply backpressure, the caller sets
                ``stream.starved`` and waits for ``StreamWritable``.
        """
        if stream.finished:
            return 0
        self.responses += len(messages)
        if not stream.headers_sent:
            stream.headers_sent = True
            self._headers(stream.stream_id, _HEADERS_BLOCK, end_stream=False)
        if len(messages[-1]) > _BURST_BYTES:  # do not copy a large message
            head = frame_messages(messages[:-1]) + message_prefix(len(messages[-1]))
            self._queue(stream, head, messages[-1])
            return stream.queued
        data = frame_messages(messages)
        if not stream.chunks and len(data) <= self._room(stream):
            self._data(stream, data)
        else:
            self._queue(stream, data)
        return stream.queued

    def finish(self, stream: Stream, code: int = 0, message: str = "") -> None:
        """End a streaming call with a status after its queued data. Does nothing if it is already
        finished.
        """
        if stream.finished:
            return
        stream.finished = True
        self.responses += 1
        stream.head.route.count(code)
        stream.trailers = self._status(code, message, initial=not stream.headers_sent)
        if not stream.chunks:
            self._end(stream)

    def expire(self, now: float) -> None:
        """Fail every request past its deadline with DEADLINE_EXCEEDED. Cheap if there is none.

        Expired streaming calls appear as ``StreamReset`` in ``take_events``.
        """
        if self.next_deadline is None or now < self.next_deadline:
            return
        late = [s for s in self.streams.values() if s.deadline is not None and s.deadline <= now]
        for stream in late:
            stream.deadline = None
            if isinstance(stream, UnaryRequest):
                stream.fail(4, "context deadline exceeded")
                if stream.context is not None:
                    self._events.append(StreamReset(stream))
            elif isinstance(stream, Stream):
                self.finish(stream, 4, "context deadline exceeded")
                self._events.append(StreamReset(stream))
            elif isinstance(stream, PartialRequest):
                self._reject(stream, self._status(4, "context deadline exceeded", initial=True))
        left = [s.deadline for s in self.streams.values() if s.deadline is not None]
        self.next_deadline = min(left, default=None)

    def take_events(self) -> list[Event]:
        """Return and clear the events raised outside ``receive``."""
        events = self._events
        self._events = []
        return events

    # -- frames --------------------------------------------------------------------------------------

    def _put(self, data: bytes | memoryview) -> None:
        out = self._out
        if not out:
            self._dirty.append(self)
        out.append(data)

    def _headers(self, stream_id: int, block: bytes, end_stream: bool) -> None:
        if self._direct_limit < 0:
            block = _SIZE_UPDATE_ZERO + block
            self._direct_limit = self._max_send_frame
        self._put(headers_frames(stream_id, block, end_stream, self._max_send_frame))

    def _status(self, code: int, message: str, initial: bool) -> bytes:
        key = (code, message, initial)
        block = self._statuses.get(key)
        if block is None:
            if len(self._statuses) >= _MAX_CACHED_STATUSES:
                self._statuses.clear()
            block = self._statuses[key] = status_block(code, message, initial)
        return block

    def _drop_partial(self, stream: PartialRequest | Stream) -> None:
        if stream.stream_id in self.large_requests:
            self.active_requests[stream.stream_id] = None
        if pending := stream.reader.pending:
            self.buffered_bytes -= pending
            stream.reader.clear()

    def _release_buffers(self, stream: UnaryRequest | PartialRequest | Outgoing) -> None:
        """Release the receive buffers of a stream that is ending."""
        if not isinstance(stream, (PartialRequest, Stream)):
            return
        self._drop_partial(stream)
        if isinstance(stream, Stream):
            self.buffered_bytes -= stream.unread
            stream.unread = 0
        elif stream.message is not None:
            self.buffered_bytes -= len(stream.message)
            stream.message = None

    def _reject(self, stream: PartialRequest, block: bytes) -> None:
        """Reject a request that is still arriving, and reset its stream."""
        self._release_buffers(stream)
        del self.streams[stream.stream_id]
        self._headers(stream.stream_id, block, end_stream=True)
        self._send_reset(stream.stream_id, ErrorCode.NO_ERROR)

    def _send_reset(self, stream_id: int, code: int) -> None:
        resets = self._resets
        if len(resets) >= _MAX_TRACKED_RESETS:
            del resets[next(iter(resets))]
        resets[stream_id] = None
        self._put(reset_frame(stream_id, code))

    # -- windows -------------------------------------------------------------------------------------

    def _queue(self, stream: Outgoing, *data: bytes) -> None:
        size = sum(map(len, data))
        if self.queued_bytes > self.limits.max_queued_bytes and self._exceeds_queue_limit():
            self._abort(ErrorCode.ENHANCE_YOUR_CALM, "too much response data blocked by flow control")
            return
        idle = not stream.chunks
        stream.chunks.extend(memoryview(part) for part in data if part)
        self._count_queued(stream, size)
        if idle:
            self._pump(stream)

    def _count_queued(self, stream: Outgoing, change: int) -> None:
        stream.queued += change
        self.queued_bytes += change
        if not isinstance(stream, Stream):
            self.unary_bytes += change

    def _exceeds_queue_limit(self) -> bool:
        """Return whether the queue exceeds its limit without the largest response, which may have any
        size.
        """
        waiting = (one.queued for one in self.streams.values() if isinstance(one, Outgoing))
        largest = max(waiting, default=0)
        return self.queued_bytes - largest > self.limits.max_queued_bytes

    def _room(self, stream: Outgoing) -> int:
        """Return the size of the largest DATA frame that the stream may send now; at most 0 if none."""
        return min(stream.send_window, self._send_window, self._max_send_frame) if self._burst > 0 else 0

    def _data(self, stream: Outgoing, data: bytes | memoryview) -> None:
        """Emit one DATA frame, which must fit in ``_room``."""
        size = len(data)
        stream.send_window -= size
        self._send_window -= size
        self._burst -= size
        self._put(FRAME.pack(size >> 8, size & 255, FrameType.DATA, 0, stream.stream_id))
        self._out.append(data)
        if size >= _USEFUL_BYTES:
            self.responses += 1

    def _pump(self, stream: Outgoing) -> None:
        """Send as much of one stream as the windows allow."""
        chunks = stream.chunks
        while chunks:
            room = self._room(stream)
            if room <= 0:
                if stream.send_window > 0:
                    self._waiting[stream.stream_id] = stream
                return
            chunk = chunks.popleft()
            if len(chunk) > room:
                chunks.appendleft(chunk[room:])
                chunk = chunk[:room]
            self._count_queued(stream, -len(chunk))
            self._data(stream, chunk)
        if stream.trailers is not None:
            self._end(stream)
        elif isinstance(stream, Stream) and stream.starved:
            stream.starved = False
            self._events.append(StreamWritable(stream))

    def _pump_waiting(self) -> None:
        while self._waiting and self._send_window > 0 and self._burst > 0:
            stream_id = next(iter(self._waiting))
            self._pump(self._waiting.pop(stream_id))

    def _end(self, stream: Outgoing) -> None:
        assert stream.trailers is not None
        self._waiting.pop(stream.stream_id, None)  # its window may have opened while it was queued
        self._release_buffers(stream)
        del self.streams[stream.stream_id]
        self._headers(stream.stream_id, stream.trailers, end_stream=True)
        if stream.remote_open:
            self._send_reset(stream.stream_id, ErrorCode.NO_ERROR)

    def _discard_stream(self, stream: UnaryRequest | PartialRequest | Outgoing) -> None:
        """Discard all state of a stream that was reset."""
        self._release_buffers(stream)
        del self.streams[stream.stream_id]
        if isinstance(stream, UnaryRequest):
            stream.responded = True
            stream.head.route.count(_CANCELLED)
            if self.completed is not None:
                self.completed.append((stream.head.path, stream.started, False))
                self.completed_sizes.append((stream, 0))
            if stream.context is not None:
                self._events.append(StreamReset(stream))
        elif isinstance(stream, Outgoing):
            self._waiting.pop(stream.stream_id, None)
            if stream.chunks:
                self._count_queued(stream, -stream.queued)
                stream.chunks.clear()
            self._notify_caught_up()
            if isinstance(stream, Stream):
                if not stream.finished:
                    stream.finished = True
                    stream.head.route.count(_CANCELLED)
                self._events.append(StreamReset(stream))

    # -- shutdown

    def _abort(self, code: int, reason: str) -> None:
        """Handle a connection error: send GOAWAY and nothing after it."""
        if self.closed:
            return
        self._put(goaway_frame(self.last_stream_id, code, reason.encode("ascii", "replace")))
        self.reason = reason
        self.connection_lost()

    def connection_lost(self) -> None:
        """Handle the loss of the connection: end all streams and ignore later responses."""
        self.closed = True
        for stream in list(self.streams.values()):
            self._discard_stream(stream)

    def announce_goaway(self) -> None:
        """Start a graceful shutdown: ask the client to open no more streams (RFC 9113, 6.8)."""
        if not self.closed:
            self._put(goaway_frame(MAX_STREAM_ID, ErrorCode.NO_ERROR))
