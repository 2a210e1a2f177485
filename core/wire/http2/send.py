"""The sending half of a server connection: responses, flow control and the send queue.

The common response is unary and fits in one frame and both windows. Its header block and trailers are
constants, so one ``pack`` and one append produce its three frames. All other responses go through
``Outgoing``, whose chunks are sent as the stream and connection windows allow. Streams blocked on the
connection window wait in a queue and are served round-robin; a stream blocked on its own window is
looked up by ID when that window opens. The cost of an event is thus proportional to the data that it
unblocks. Regardless of window size, queued data is emitted in bounded bursts; ``resume`` emits the next one.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Sequence
from typing import Any, TypeAlias

from tercet.core.rpc_errors import Status

from ..grpc import PREFIX_BYTES, frame_message, frame_messages, message_prefix
from .frames import (
    DEFAULT_FRAME_BYTES,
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
from .hpack import Field, encode_plain
from .limits import Http2Limits
from .request_head import status_block
from .streams import Event, Outgoing, PartialRequest, Stream, StreamReset, StreamWritable, UnaryRequest

#: A completed unary call: its path, ``UnaryRequest.started`` and whether it succeeded.
Completion: TypeAlias = tuple[str, float, bool]

_HEADERS_BLOCK = encode_plain([(b":status", b"200"), (b"content-type", b"application/grpc")])
_OK_BLOCK = status_block(0, "", initial=False)
# The first 5 bytes of each HEADERS frame: its header without the stream ID.
_HEADERS_START = FRAME.pack(0, len(_HEADERS_BLOCK), FrameType.HEADERS, Flag.END_HEADERS, 0)[:5]
_OK_START = FRAME.pack(0, len(_OK_BLOCK), FrameType.HEADERS, Flag.END_HEADERS | Flag.END_STREAM, 0)[:5]
# The HEADERS frame, the header of the DATA frame (with type and flags as one field), and the gRPC prefix.
_pack_headers_and_prefix = struct.Struct(f">5sI{len(_HEADERS_BLOCK)}sHBHIBI").pack
_pack_trailers = struct.Struct(f">5sI{len(_OK_BLOCK)}s").pack
_SIZE_UPDATE_ZERO = b"\x20"  # HPACK dynamic table size update to 0
_MAX_CACHED_STATUSES = 256
_BURST_BYTES = 256 << 10  # maximum queued DATA per output
_PRODUCTIVE_DATA_BYTES = 1024  # a DATA frame of at least this size counts as productive work
_MAX_TRACKED_RESETS = 512

_CANCELLED = Status.CANCELLED  # an Enum attribute lookup is slow
_DEADLINE_EXCEEDED = Status.DEADLINE_EXCEEDED.value
_DEADLINE_MESSAGE = "context deadline exceeded"


class Sender:
    """The output of ``ServerConnection`` and the state that it depends on.

    Args:
        limits: the resource limits of this connection.
        dirty: the connection appends itself to this list when its output becomes non-empty. The list's owner
            calls ``take_output`` on each element and clears the list.
    """

    def __init__(self, limits: Http2Limits, dirty: list[Any]) -> None:
        """Start without streams or output, and with the client's default settings (RFC 9113, 6.5.2)."""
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
        #: The IDs of the streams that receive a message larger than their initial window, which the driver
        #: must admit (``ServerConnection.allow``). The driver removes the IDs.
        self.large_requests: dict[int, None] = {}
        #: The ``large_requests`` that are new, have received data or have ended. The driver removes them.
        self.active_requests: dict[int, None] = {}
        #: The highest ID of a stream that the client has opened.
        self.last_stream_id = 0
        self._dirty = dirty
        self._output: list[bytes | memoryview] = []
        self._send_window = DEFAULT_WINDOW  # of the connection
        self._initial_send_window = DEFAULT_WINDOW  # of a new stream
        self._max_send_frame = DEFAULT_FRAME_BYTES
        self._owes_table_size_update = False  # the next header block must start with one
        self._burst_bytes_left = _BURST_BYTES  # queued DATA that still fits in the current output
        self._waiting_streams: dict[int, Outgoing] = {}  # blocked by the connection's window or the burst
        self._recent_resets: dict[int, None] = {}  # streams that the server reset; it ignores their frames
        self._status_blocks: dict[tuple[int, str, bool], bytes] = {}
        self._events: list[Event] = []  # raised while sending; returned by the next ``receive``
        self._on_caught_up: Callable[[], None] | None = None

    def take_output(self) -> bytes:
        """Return the pending output and clear it."""
        data = b"".join(self._output)
        self._output.clear()
        self._burst_bytes_left = _BURST_BYTES
        self._notify_caught_up()
        return data

    @property
    def is_behind(self) -> bool:
        """Whether the client has too many unread responses, so that more should be deferred."""
        return self.queued_bytes > self.limits.max_unread_bytes

    def when_drained(self, callback: Callable[[], None]) -> None:
        """Call ``callback`` once, when the client catches up or disconnects. It replaces any earlier one."""
        self._on_caught_up = callback

    def _notify_caught_up(self) -> None:
        """Call and clear the callback of ``when_drained``, unless the client is still behind."""
        callback = self._on_caught_up
        if callback is not None and not self.is_behind:
            self._on_caught_up = None
            callback()

    @property
    def has_deferred_output(self) -> bool:
        """Whether the burst limit held back data; call ``resume`` after writing the output."""
        return bool(self._waiting_streams) and self._send_window > 0

    def resume(self) -> None:
        """Emit the data that did not fit in the last output."""
        self._send_waiting_streams()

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
        data_bytes = PREFIX_BYTES + size
        fits_in_windows = data_bytes <= request.send_window and data_bytes <= self._send_window
        if fits_in_windows and data_bytes <= self._max_send_frame and not self._owes_table_size_update:
            # The fast path: write the HEADERS, DATA and trailer frames immediately.
            del self.streams[stream_id]
            self._send_window -= data_bytes
            output = self._output
            if not output:
                self._dirty.append(self)
            output += (
                _pack_headers_and_prefix(
                    _HEADERS_START,
                    stream_id,
                    _HEADERS_BLOCK,
                    data_bytes >> 8,  # the DATA frame's 24-bit length
                    data_bytes & 255,
                    0,  # the type DATA, and no flags
                    stream_id,
                    0,  # the message is not compressed
                    size,
                ),
                message,
                _pack_trailers(_OK_START, stream_id, _OK_BLOCK),
            )
            return
        # The general path: queue the message, which is split into frames as flow control allows.
        outgoing = Outgoing(stream_id, request.send_window)
        self.streams[stream_id] = outgoing
        self._write_headers(stream_id, _HEADERS_BLOCK, end_stream=False)
        outgoing.trailers = _OK_BLOCK
        self._enqueue(outgoing, frame_message(message))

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
        self._write_headers(request.stream_id, _HEADERS_BLOCK, end_stream=False)
        outgoing.trailers = _OK_BLOCK
        self._enqueue(outgoing, message_prefix(size), *parts)

    def fail_unary(self, request: UnaryRequest, code: int, message: str) -> None:
        """Fail a unary request with a status. ``UnaryRequest.fail`` calls this at most once."""
        request.responded = True
        self.responses += 1
        request.head.route.count(code)
        if self.completed is not None:
            self.completed.append((request.head.path, request.started, False))
            self.completed_sizes.append((request, 0))
        del self.streams[request.stream_id]
        self._write_headers(
            request.stream_id, self._cached_status_block(code, message, initial=True), end_stream=True
        )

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
            self._write_headers(stream.stream_id, _HEADERS_BLOCK, end_stream=False)
        if len(messages[-1]) > _BURST_BYTES:  # do not copy a large message
            before_last_message = frame_messages(messages[:-1]) + message_prefix(len(messages[-1]))
            self._enqueue(stream, before_last_message, messages[-1])
            return stream.queued
        data = frame_messages(messages)
        if not stream.chunks and len(data) <= self._sendable_bytes(stream):
            self._write_data(stream, data)
        else:
            self._enqueue(stream, data)
        return stream.queued

    def finish(self, stream: Stream, code: int = 0, message: str = "") -> None:
        """End a streaming call with a status after its queued data. Does nothing if it has finished."""
        if stream.finished:
            return
        stream.finished = True
        self.responses += 1
        stream.head.route.count(code)
        stream.trailers = self._cached_status_block(code, message, initial=not stream.headers_sent)
        if not stream.chunks:
            self._send_trailers(stream)

    def send_fields(self, stream: Stream, fields: list[Field]) -> None:
        """Send the headers of a response that is not gRPC. Does nothing if the stream has ended."""
        if not stream.finished:
            self.responses += 1
            self._write_headers(stream.stream_id, encode_plain(fields), end_stream=False)

    def send_body(self, stream: Stream, data: bytes) -> None:
        """Send or queue a part of the body that follows ``send_fields``."""
        if not stream.finished:
            self.responses += 1
            self._enqueue(stream, data)

    def end_response(self, stream: Stream, trailers: list[Field]) -> None:
        """End a response that is not gRPC after its queued data. ``trailers`` may be empty."""
        if not stream.finished:
            stream.finished = True
            stream.trailers = encode_plain(trailers)
            if not stream.chunks:
                self._send_trailers(stream)

    def abort_response(self, stream: Stream) -> None:
        """Reset the stream of an incomplete response, so that its body does not look complete."""
        if not stream.finished:
            self._discard_stream(stream)
            self._send_reset(stream.stream_id, ErrorCode.INTERNAL_ERROR)

    def expire(self, now: float) -> None:
        """Fail every request past its deadline with DEADLINE_EXCEEDED. Cheap if there is none.

        Expired streaming calls appear as ``StreamReset`` in ``take_events``.
        """
        if self.next_deadline is None or now < self.next_deadline:
            return
        expired = [
            stream
            for stream in self.streams.values()
            if stream.deadline is not None and stream.deadline <= now
        ]
        for stream in expired:
            stream.deadline = None
            if isinstance(stream, UnaryRequest):
                stream.fail(_DEADLINE_EXCEEDED, _DEADLINE_MESSAGE)
                if stream.context is not None:  # the driver has asked to be notified
                    self._events.append(StreamReset(stream))
            elif isinstance(stream, Stream):
                self.finish(stream, _DEADLINE_EXCEEDED, _DEADLINE_MESSAGE)
                self._events.append(StreamReset(stream))
            elif isinstance(stream, PartialRequest):
                block = self._cached_status_block(_DEADLINE_EXCEEDED, _DEADLINE_MESSAGE, initial=True)
                self._reject_incomplete_request(stream, block)
        deadlines = [stream.deadline for stream in self.streams.values() if stream.deadline is not None]
        self.next_deadline = min(deadlines, default=None)

    def take_events(self) -> list[Event]:
        """Return and clear the events raised outside ``receive``."""
        events = self._events
        self._events = []
        return events

    # -- frames --------------------------------------------------------------------------------------

    def _write(self, data: bytes | memoryview) -> None:
        """Append bytes to the output, and list the connection as dirty if they are the first."""
        output = self._output
        if not output:
            self._dirty.append(self)
        output.append(data)

    def _write_headers(self, stream_id: int, block: bytes, end_stream: bool) -> None:
        """Write an encoded header block. Unlike DATA, it is not subject to flow control."""
        if self._owes_table_size_update:
            block = _SIZE_UPDATE_ZERO + block
            self._owes_table_size_update = False
        self._write(headers_frames(stream_id, block, end_stream, self._max_send_frame))

    def _cached_status_block(self, code: int, message: str, initial: bool) -> bytes:
        """Return a gRPC status as trailers, or as a trailers-only response if ``initial`` is set."""
        key = (code, message, initial)
        block = self._status_blocks.get(key)
        if block is None:
            if len(self._status_blocks) >= _MAX_CACHED_STATUSES:
                self._status_blocks.clear()
            block = status_block(code, message, initial)
            self._status_blocks[key] = block
        return block

    def _drop_incomplete_message(self, stream: PartialRequest | Stream) -> None:
        """Free the bytes of the message that the stream was receiving, if any."""
        if stream.stream_id in self.large_requests:
            self.active_requests[stream.stream_id] = None  # the driver must update the memory that it charges
        pending_bytes = stream.reader.pending
        if pending_bytes:
            self.buffered_bytes -= pending_bytes
            stream.reader.clear()

    def _release_buffers(self, stream: UnaryRequest | PartialRequest | Outgoing) -> None:
        """Release the receive buffers of a stream that is ending."""
        if not isinstance(stream, (PartialRequest, Stream)):
            return
        self._drop_incomplete_message(stream)
        if isinstance(stream, Stream):
            self.buffered_bytes -= stream.unread
            stream.unread = 0
        elif stream.message is not None:
            self.buffered_bytes -= len(stream.message)
            stream.message = None

    def _reject_incomplete_request(self, stream: PartialRequest, block: bytes) -> None:
        """Reject a request that is still arriving, and reset its stream."""
        self._release_buffers(stream)
        del self.streams[stream.stream_id]
        self._write_headers(stream.stream_id, block, end_stream=True)
        self._send_reset(stream.stream_id, ErrorCode.NO_ERROR)

    def _send_reset(self, stream_id: int, code: int) -> None:
        """Send RST_STREAM, and remember the stream, because the client's frames may still be in flight."""
        resets = self._recent_resets
        if len(resets) >= _MAX_TRACKED_RESETS:
            oldest_id = next(iter(resets))
            del resets[oldest_id]
        resets[stream_id] = None
        self._write(reset_frame(stream_id, code))

    # -- windows -------------------------------------------------------------------------------------

    def _enqueue(self, stream: Outgoing, *data: bytes) -> None:
        """Queue DATA, and send what the windows allow. Abort the connection if its queue is too large."""
        size = sum(map(len, data))
        # The first test is a shortcut, because the second visits all streams.
        if self.queued_bytes > self.limits.max_queued_bytes and self._exceeds_queue_limit():
            self._abort(ErrorCode.ENHANCE_YOUR_CALM, "too much response data blocked by flow control")
            return
        was_empty = not stream.chunks
        stream.chunks.extend(memoryview(part) for part in data if part)
        self._count_queued(stream, size)
        if was_empty:  # otherwise the stream is blocked, and resumes when it can send again
            self._send_queued(stream)

    def _count_queued(self, stream: Outgoing, change: int) -> None:
        """Add ``change`` bytes, which may be negative, to the counters of queued data."""
        stream.queued += change
        self.queued_bytes += change
        if not isinstance(stream, Stream):
            self.unary_bytes += change

    def _exceeds_queue_limit(self) -> bool:
        """Return whether the queue exceeds its limit without the largest response, which may be any size."""
        sizes = (stream.queued for stream in self.streams.values() if isinstance(stream, Outgoing))
        largest = max(sizes, default=0)
        return self.queued_bytes - largest > self.limits.max_queued_bytes

    def _sendable_bytes(self, stream: Outgoing) -> int:
        """Return the size of the largest DATA frame that the stream may send now; at most 0 if none."""
        if self._burst_bytes_left <= 0:
            return 0
        return min(stream.send_window, self._send_window, self._max_send_frame)

    def _write_data(self, stream: Outgoing, data: bytes | memoryview) -> None:
        """Emit one DATA frame, which must fit in ``_sendable_bytes``."""
        size = len(data)
        stream.send_window -= size
        self._send_window -= size
        self._burst_bytes_left -= size
        self._write(FRAME.pack(size >> 8, size & 255, FrameType.DATA, 0, stream.stream_id))
        self._output.append(data)
        if size >= _PRODUCTIVE_DATA_BYTES:
            # This refills the rate limits, so that a large response pays for the client's WINDOW_UPDATEs.
            self.responses += 1

    def _send_queued(self, stream: Outgoing) -> None:
        """Send as much of a stream's queue as the windows allow, and then its trailers if it has any."""
        chunks = stream.chunks
        while chunks:
            sendable_bytes = self._sendable_bytes(stream)
            if sendable_bytes <= 0:
                if stream.send_window > 0:  # otherwise its own WINDOW_UPDATE resumes it
                    self._waiting_streams[stream.stream_id] = stream
                return
            chunk = chunks.popleft()
            if len(chunk) > sendable_bytes:
                chunks.appendleft(chunk[sendable_bytes:])
                chunk = chunk[:sendable_bytes]
            self._count_queued(stream, -len(chunk))
            self._write_data(stream, chunk)
        if stream.trailers is not None:
            self._send_trailers(stream)
        elif isinstance(stream, Stream) and stream.starved:
            stream.starved = False
            self._events.append(StreamWritable(stream))

    def _send_waiting_streams(self) -> None:
        """Resume the waiting streams in order, until the connection's window or the burst is used up."""
        while self._waiting_streams and self._send_window > 0 and self._burst_bytes_left > 0:
            stream_id = next(iter(self._waiting_streams))
            self._send_queued(self._waiting_streams.pop(stream_id))

    def _send_trailers(self, stream: Outgoing) -> None:
        """End a stream whose queue is empty, and reset it if the client could still send on it."""
        assert stream.trailers is not None
        self._waiting_streams.pop(stream.stream_id, None)  # its window may have opened while it was queued
        self._release_buffers(stream)
        del self.streams[stream.stream_id]
        if stream.trailers:
            self._write_headers(stream.stream_id, stream.trailers, end_stream=True)
        else:
            self._write(FRAME.pack(0, 0, FrameType.DATA, Flag.END_STREAM, stream.stream_id))
        if stream.remote_open:
            self._send_reset(stream.stream_id, ErrorCode.NO_ERROR)

    def _discard_stream(self, stream: UnaryRequest | PartialRequest | Outgoing) -> None:
        """Discard all state of a stream that was reset or disconnected, and count its call as canceled."""
        self._release_buffers(stream)
        del self.streams[stream.stream_id]
        if isinstance(stream, UnaryRequest):
            stream.responded = True
            stream.head.route.count(_CANCELLED)
            if self.completed is not None:
                self.completed.append((stream.head.path, stream.started, False))
                self.completed_sizes.append((stream, 0))
            if stream.context is not None:  # the driver has asked to be notified
                self._events.append(StreamReset(stream))
        elif isinstance(stream, Outgoing):
            self._waiting_streams.pop(stream.stream_id, None)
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
        self._write(goaway_frame(self.last_stream_id, code, reason.encode("ascii", "replace")))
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
            self._write(goaway_frame(MAX_STREAM_ID, ErrorCode.NO_ERROR))
