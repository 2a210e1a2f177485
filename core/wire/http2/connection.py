"""Sans-IO HTTP/2 server connection for gRPC, which passes other requests to the driver as streams.

``receive`` parses frames and returns events. Response bytes accumulate until ``take_output``. Nearly all
requests take one fast path: a HEADERS frame with a previously seen block, followed by a DATA frame that holds
the whole message and ends the stream. It costs one dictionary lookup, one object and one slice. Every other
frame type has its own method.

Protocol violations produce RST_STREAM or GOAWAY as RFC 9113 requires; ``receive`` never raises. Legal but
unproductive frames are rate-limited (``TokenBucket``), and all buffers are bounded (``Http2Limits``). Time
enters as the ``now`` argument of ``receive``, in monotonic seconds.

The connection's receive window is replenished as bytes arrive; ``max_buffered_bytes`` bounds the memory. A
stream's window is replenished as its handler consumes messages, so a slow handler applies backpressure only
to its own client. A message that exceeds the initial window gets further ones from the driver (``allow``).

Source: RFC 9113; RFC 7541; https://github.com/grpc/grpc/blob/master/doc/PROTOCOL-HTTP2.md
"""

from __future__ import annotations

import struct
from collections.abc import Mapping, Sequence
from functools import cache
from typing import Any

from tercet.core.rpc_errors import RpcError, Status

from ..compression import Compressed
from ..grpc import PREFIX_BYTES, MessageReader, parse_timeout
from .frames import (
    DEFAULT_FRAME_BYTES,
    DEFAULT_WINDOW,
    FRAME,
    FRAME_BYTES,
    MAX_STREAM_ID,
    MAX_WINDOW,
    PREFACE,
    ErrorCode,
    Flag,
    FrameType,
    Setting,
    goaway_frame,
    settings_frame,
    window_frame,
)
from .hpack import Field, HeaderDecoder, HeaderListTooLarge, HpackError
from .http1 import BodyReader
from .limits import Http2Limits, KeepaliveEnforcer, TokenBucket
from .request_head import RequestHead, Route, build_head, malformed_trailers
from .send import Sender
from .streams import (
    CompressedRequest,
    Event,
    HalfClosed,
    MessageReceived,
    Outgoing,
    PartialRequest,
    Stream,
    StreamOpened,
    StreamReset,
    UnaryRequest,
)

_unpack_frame_header = FRAME.unpack_from
#: The frame header and gRPC prefix of a DATA frame: length (16 + 8), type, flags, stream, compressed, size
_unpack_data_start = struct.Struct(">HBBBIBI").unpack_from
_DATA_START_BYTES = FRAME_BYTES + PREFIX_BYTES
_TIMEOUT_FIELD = b"grpc-timeout"
_DEPENDS_ON_ITSELF = 0x100  # internal flag, outside the 8 wire bits
_MAX_CACHED_BLOCK_BYTES = 1024
_MAX_CACHED_HEADS = 64
_MESSAGE_OVERHEAD = 128  # memory overhead of a queued message, in bytes
_SETTINGS_ACK = FRAME.pack(0, 0, FrameType.SETTINGS, Flag.ACK, 0)
_DRAIN_PING = b"tercet\0\1"
_DELAY_PING = b"in-delay"
_DELAY_PING_SECONDS = 0.25  # Fixed: the resolution of a measurement, which no round trip has to meet.
_DELAY_PINGS_MAX = 64  # without an acknowledgment
_KEEPALIVE_PING = b"tercet\0\0"
_MAX_SETTINGS = 64  # per frame
_SETTINGS_COST = 10.0  # a SETTINGS frame counts as this many unproductive frames
_MAX_SEND_FRAME_BYTES = 1 << 20  # the server sends no larger frames, even if the client accepts them
_SETTING = struct.Struct(">HI")  # identifier and value
_PRIORITY_BYTES = 5  # the stream dependency (4 bytes) and the weight
_DEFAULT_TABLE_BYTES = 4096  # the initial value of SETTINGS_HEADER_TABLE_SIZE
_MIN_PRODUCTIVE_DATA_BYTES = 16  # a smaller DATA frame counts against the rate limit
_PADDING_BYTES = 256  # the most that padding adds to a DATA frame


class ConnectionFault(Exception):
    """A connection error (RFC 9113): send GOAWAY and close."""

    def __init__(self, code: int, text: str) -> None:
        super().__init__(text)
        self.code = code
        self.text = text


class StreamFault(Exception):
    """A stream error (RFC 9113): send RST_STREAM."""

    def __init__(self, stream_id: int, code: int, text: str) -> None:
        super().__init__(text)
        self.stream_id = stream_id
        self.code = code


@cache
def server_preface(limits: Http2Limits) -> bytes:
    """Return the server preface: SETTINGS and the connection's WINDOW_UPDATE."""
    settings = settings_frame(
        (
            (Setting.MAX_CONCURRENT_STREAMS, limits.max_streams),
            (Setting.INITIAL_WINDOW_SIZE, limits.announced_window),
            (Setting.MAX_FRAME_SIZE, limits.max_frame_bytes),
            (Setting.MAX_HEADER_LIST_SIZE, limits.max_header_list_bytes),
        )
    )
    increment = limits.connection_window - DEFAULT_WINDOW
    if increment <= 0:
        return settings
    return settings + window_frame(0, increment)


class ServerConnection(Sender):
    """One connection, starting at the client preface. This class receives; ``Sender`` sends.

    Args:
        limits: the resource limits of this connection.
        routes: the route for each path; may be shared, and is never modified here.
        dirty: the list of connections with pending output (see ``Sender``).
    """

    def __init__(self, limits: Http2Limits, routes: Mapping[str, Route], dirty: list[Any]) -> None:
        """Queue the server's preface, and wait for the client's."""
        super().__init__(limits, dirty)
        #: Graceful shutdown has started.
        self.draining = False
        #: Set by a driver that calls ``allow``. Otherwise a large message gets its windows immediately.
        self.needs_admission = False
        #: Set by a driver that serves requests other than gRPC. Otherwise they are rejected.
        self.http_route: Route | None = None
        self._initial_receive_window = limits.announced_window
        self._window_before_settings = min(DEFAULT_WINDOW, limits.stream_window)
        self._now = 0.0  # as of the latest ``receive``
        self._has_shrunk_table = False  # the client has lowered SETTINGS_HEADER_TABLE_SIZE
        #: The client preface and the first SETTINGS frame have been received.
        self.settings_received = False
        self._stream_limit = limits.max_streams
        self._call_limit = limits.max_streams  # the same for gRPC, which can be suspended
        self._uncredited_bytes = 0  # received bytes not yet returned to the client's window
        self._credit_threshold = limits.connection_window // 4
        self._has_sent_final_goaway = False
        self._unproductive_budget = TokenBucket(limits.nuisance_burst, limits.nuisance_rate, per_response=4.0)
        self._reset_budget = TokenBucket(limits.reset_burst, limits.reset_rate, per_response=1.0)
        self._pings = KeepaliveEnforcer(
            limits.ping_min_seconds, limits.ping_idle_seconds, limits.ping_strikes
        )
        self._delay_pings: list[float] = []  # when each unacknowledged one was sent
        self._next_delay_ping_at = 0.0
        self._first_received_at: float | None = None
        self._round_trip_seconds = 0.0  # from the acknowledgment of SETTINGS, and of any faster PING
        self._routes = routes
        self._decoder = HeaderDecoder(_DEFAULT_TABLE_BYTES, limits.max_header_list_bytes)
        #: Cache of the head and the timeout of each header block, valid while the dynamic table is unchanged.
        self._head_by_block: dict[bytes, tuple[RequestHead, float | None]] = {}
        #: Cache of request heads by field list.
        self._head_by_fields: dict[tuple[Field, ...], RequestHead] = {}
        self._unparsed = b""  # the start of an incomplete frame
        self._preface_seen = False
        # The header block that is arriving in several frames.
        self._block_parts: list[bytes] | None = None  # set while CONTINUATION is expected
        self._block_stream = 0
        self._block_flags = 0
        self._block_bytes = 0
        self._write(server_preface(limits))

    def receive(self, data: bytes, now: float) -> list[Event]:
        """Process received bytes.

        Args:
            data: any number of bytes; ``b""`` only collects pending events.
            now: the monotonic time in seconds.

        Returns:
            The events in frame order. If ``closed`` is set afterward, the caller writes the output and closes
                the socket.
        """
        self._now = now
        if self._first_received_at is None:
            self._first_received_at = now
        if not self.closed:
            if self._unparsed:
                data = self._unparsed + data
            try:
                parsed_bytes = self._process_frames(data)
                self._unparsed = data[parsed_bytes:]
            except ConnectionFault as fault:
                self._unparsed = b""
                self._abort(fault.code, fault.text)
        return self.take_events()

    def _process_frames(self, data: bytes) -> int:
        """Process all complete frames and return the number of bytes consumed."""
        position = 0
        end = len(data)
        if not self._preface_seen:
            if data[: len(PREFACE)] != PREFACE[:end]:  # also checks an incomplete preface
                raise ConnectionFault(ErrorCode.PROTOCOL_ERROR, "bad client preface")
            if end < len(PREFACE):
                return 0
            position = len(PREFACE)
            self._preface_seen = True
        while end - position >= FRAME_BYTES and not self.closed:
            length_high, length_low, kind, flags, stream_id = _unpack_frame_header(data, position)
            length = (length_high << 8) | length_low
            if length > self.limits.max_frame_bytes:
                raise ConnectionFault(ErrorCode.FRAME_SIZE_ERROR, f"frame too large: {length} bytes")
            payload_start = position + FRAME_BYTES
            frame_end = payload_start + length
            if frame_end > end:  # the frame is incomplete
                break
            # Two fast paths for unary requests come first. The general handlers accept their frames too.
            if kind == FrameType.HEADERS and flags == Flag.END_HEADERS and self._may_open(stream_id):
                position = self._on_plain_headers(stream_id, data, payload_start, frame_end)
                continue
            is_handled = kind == FrameType.DATA and self._try_complete_request(stream_id, data, position)
            if not is_handled:
                # The highest bit of the stream ID is reserved, and must be ignored.
                self._dispatch_frame(kind, flags, stream_id & MAX_STREAM_ID, data[payload_start:frame_end])
            position = frame_end
        return position

    # -- unary requests in one DATA frame ------------------------------------------------------------

    def _may_open(self, stream_id: int) -> bool:
        """Return whether a HEADERS frame may open this stream now."""
        # A client's streams have odd, increasing IDs.
        is_new = self.last_stream_id < stream_id <= MAX_STREAM_ID and stream_id % 2 == 1
        return is_new and self._block_parts is None and self.settings_received

    def _on_plain_headers(self, stream_id: int, data: bytes, start: int, stop: int) -> int:
        """Open a stream with the header block ``data[start:stop]``, and return where the next frame starts.

        If the following frame holds the whole message of a unary request, it is consumed too.
        """
        block = data[start:stop]
        head, timeout = self._head_by_block.get(block) or self._request_head(block)
        is_eligible = head.allows_fast_path and len(self.streams) < self._call_limit
        message = self._whole_message(stream_id, data, stop) if is_eligible else None
        if message is None:  # take the general path
            self._open_or_reject_stream(stream_id, head, timeout, ended=False)
            return stop
        self.last_stream_id = stream_id
        deadline = None if timeout is None else self._register_deadline(timeout)
        window = self._initial_send_window
        self._accept_request(UnaryRequest(self, stream_id, head, message, deadline, window, self._now))
        return stop + _DATA_START_BYTES + len(message)

    def _try_complete_request(self, stream_id: int, data: bytes, position: int) -> bool:
        """Consume the frame at ``position`` if it holds the whole message of an open unary request.

        Return whether it did. This is the fast path for a client with several requests ready, which sends all
        their HEADERS frames before the DATA frames.
        """
        partial = self.streams.get(stream_id)
        if type(partial) is not PartialRequest or not partial.head.allows_fast_path:
            return False
        if partial.received:  # an earlier frame had a part of the message
            return False
        message = self._whole_message(stream_id, data, position)
        if message is None or self._block_parts is not None:  # DATA must not interrupt a header block
            return False
        self._accept_request(
            UnaryRequest(
                self, stream_id, partial.head, message, partial.deadline, partial.send_window, self._now
            )
        )
        return True

    def _whole_message(self, stream_id: int, data: bytes, position: int) -> bytes | None:
        """Return the message in the frame at ``position``, or None if that frame needs the general path.

        The frame must have arrived completely, be the last DATA frame of the stream, and hold exactly one
        uncompressed message without padding.
        """
        message_start = position + _DATA_START_BYTES
        if message_start > len(data):
            return None
        length_high, length_low, kind, flags, frame_stream_id, compressed, message_bytes = _unpack_data_start(
            data, position
        )
        payload_bytes = (length_high << 8) | length_low
        message_end = message_start + message_bytes
        if (
            kind == FrameType.DATA
            and flags == Flag.END_STREAM
            and frame_stream_id == stream_id
            and not compressed
            and payload_bytes == PREFIX_BYTES + message_bytes
            and payload_bytes <= self.limits.max_frame_bytes
            and message_end <= len(data)
        ):
            return data[message_start:message_end]
        return None

    def _accept_request(self, request: UnaryRequest) -> None:
        """Report a request that arrived in one DATA frame, and count that frame for flow control."""
        self.streams[request.stream_id] = request
        self._events.append(request)
        self._uncredited_bytes += PREFIX_BYTES + len(request.message)
        if self._uncredited_bytes > self._credit_threshold:
            self._credit_connection()

    # -- all other frames ----------------------------------------------------------------------------

    def _dispatch_frame(self, kind: int, flags: int, stream_id: int, payload: bytes) -> None:
        """Pass a frame to the handler of its type. A stream error resets only that stream."""
        if not self.settings_received and (kind != FrameType.SETTINGS or flags & Flag.ACK):
            raise ConnectionFault(ErrorCode.PROTOCOL_ERROR, "the first frame is not SETTINGS")
        continues_block = kind == FrameType.CONTINUATION and stream_id == self._block_stream
        if self._block_parts is not None and not continues_block:
            raise ConnectionFault(ErrorCode.PROTOCOL_ERROR, "header block interrupted by another frame")
        handle = _FRAME_HANDLERS.get(kind, ServerConnection._on_unknown)
        try:
            handle(self, flags, stream_id, payload)
        except StreamFault as fault:
            self._on_stream_fault(fault)

    # -- header blocks -------------------------------------------------------------------------------

    def _on_headers(self, flags: int, stream_id: int, payload: bytes) -> None:
        """Handle a HEADERS frame, or store its part of the block until CONTINUATION frames complete it."""
        if stream_id % 2 == 0:
            raise ConnectionFault(ErrorCode.PROTOCOL_ERROR, "HEADERS on an even-numbered stream")
        if flags & (Flag.PADDED | Flag.PRIORITY):
            payload, depends_on = self._strip_padding_and_priority(flags, payload)
        else:
            depends_on = 0
        if depends_on == stream_id:
            flags |= _DEPENDS_ON_ITSELF  # reject only after decoding, to keep the HPACK state in sync
        if flags & Flag.END_HEADERS:
            self._on_header_block(flags, stream_id, payload)
        else:
            self._block_parts = [payload]
            self._block_bytes = len(payload)
            self._block_stream = stream_id
            self._block_flags = flags

    def _on_continuation(self, flags: int, stream_id: int, payload: bytes) -> None:
        """Add a part to the pending header block, and handle the block if this is its last part."""
        parts = self._block_parts
        if parts is None:
            raise ConnectionFault(ErrorCode.PROTOCOL_ERROR, "CONTINUATION without HEADERS")
        parts.append(payload)
        self._block_bytes += len(payload)
        limits = self.limits
        if len(parts) > limits.max_continuations or self._block_bytes > limits.max_header_block_bytes:
            raise ConnectionFault(ErrorCode.ENHANCE_YOUR_CALM, "header block too long")
        if flags & Flag.END_HEADERS:
            self._block_parts = None
            self._on_header_block(self._block_flags, stream_id, b"".join(parts))

    def _on_header_block(self, flags: int, stream_id: int, block: bytes) -> None:
        """Handle a complete header block: a new request or its trailers."""
        ended = bool(flags & Flag.END_STREAM)
        if stream_id <= self.last_stream_id:  # not a new stream
            fields, _ = self._decode_block(block)
            self._on_trailers(stream_id, fields, ended)
            return
        head, timeout = self._request_head(block)
        depends_on_itself = bool(flags & _DEPENDS_ON_ITSELF)
        self._open_or_reject_stream(
            stream_id, head, timeout, ended=ended, depends_on_itself=depends_on_itself
        )

    def _open_or_reject_stream(
        self,
        stream_id: int,
        head: RequestHead,
        timeout: float | None,
        *,
        ended: bool,
        depends_on_itself: bool = False,
    ) -> None:
        """Open a new client stream if its head is valid and the stream limit allows it.

        Args:
            timeout: the ``grpc-timeout`` in seconds; None if there is none.
            ended: the HEADERS frame has the flag END_STREAM.
            depends_on_itself: its priority names the stream itself, which is an error.
        """
        self.last_stream_id = stream_id
        try:
            if depends_on_itself:
                raise StreamFault(stream_id, ErrorCode.PROTOCOL_ERROR, "stream depends on itself")
            if head.malformed is not None:
                raise StreamFault(stream_id, ErrorCode.PROTOCOL_ERROR, head.malformed)
            if len(self.streams) >= (self._stream_limit if head.http1 else self._call_limit):
                raise StreamFault(stream_id, ErrorCode.REFUSED_STREAM, "too many streams")
            if head.rejection is not None:
                self._reject_head(stream_id, head.rejection, ended)
                return
            deadline = None if timeout is None or head.http1 else self._register_deadline(timeout)
            self._open_stream(stream_id, head, deadline, ended)
        except StreamFault as fault:
            self._on_stream_fault(fault)

    def _reject_head(self, stream_id: int, block: bytes, ended: bool) -> None:
        """Respond with the error ``block``, and ask the client to stop sending unless it has ``ended``."""
        self._charge_unproductive_frame()
        self._write_headers(stream_id, block, end_stream=True)
        if not ended:
            self._send_reset(stream_id, ErrorCode.NO_ERROR)

    def _decode_block(self, block: bytes) -> tuple[list[Field], float | None]:
        """Return the fields without ``grpc-timeout``, and the timeout in seconds (None if there is none)."""
        try:
            fields = self._decoder.decode(block)
        except HpackError as error:
            raise ConnectionFault(ErrorCode.COMPRESSION_ERROR, str(error)) from None
        except HeaderListTooLarge as error:
            raise ConnectionFault(ErrorCode.ENHANCE_YOUR_CALM, str(error)) from None
        if self._decoder.changed:  # the same bytes may now decode to other fields
            self._head_by_block.clear()
        timeout = None
        for name, value in fields:
            if name == _TIMEOUT_FIELD:
                fields.remove((name, value))
                try:
                    timeout = parse_timeout(value.decode("latin-1"))
                except ValueError:
                    # Put the field back under an illegal name, so that the request is reset as malformed.
                    fields.append((b"grpc-timeout\n", value))
                break
        return fields, timeout

    def _request_head(self, block: bytes) -> tuple[RequestHead, float | None]:
        """Return the head of a request and its timeout in seconds, from the caches if possible.

        Blocks that differ only in their timeout share one head. A full cache is emptied.
        """
        cached = self._head_by_block.get(block)
        if cached is not None:
            return cached
        fields, timeout = self._decode_block(block)
        key = tuple(fields)
        head = self._head_by_fields.get(key)
        is_cacheable = len(block) <= _MAX_CACHED_BLOCK_BYTES
        if head is None:
            head = build_head(fields, self._routes, self.http_route)
            if is_cacheable:
                if len(self._head_by_fields) >= _MAX_CACHED_HEADS:
                    self._head_by_fields.clear()
                self._head_by_fields[key] = head
        # A block that changes the dynamic table must be decoded each time, to keep the table in sync.
        if is_cacheable and not self._decoder.changed:
            if len(self._head_by_block) >= _MAX_CACHED_HEADS:
                self._head_by_block.clear()
            self._head_by_block[block] = (head, timeout)
        return head, timeout

    def _open_stream(self, stream_id: int, head: RequestHead, deadline: float | None, ended: bool) -> None:
        """Add a stream to the table. A streaming call is reported now, a unary one when it is complete."""
        reader = BodyReader() if head.http1 else MessageReader(self.limits.max_message_bytes, head.encoding)
        send_window = self._initial_send_window
        stream_class = Stream if head.route.streaming else PartialRequest
        stream = stream_class(stream_id, head, reader, deadline, send_window, self._initial_receive_window)
        self.streams[stream_id] = stream
        if isinstance(stream, Stream):
            self._events.append(StreamOpened(stream))
        if ended:
            self._on_end_of_stream(stream)

    def _on_trailers(self, stream_id: int, fields: list[Field], ended: bool) -> None:
        """Handle a header block on a stream that is not new. It is valid only as the end of a request."""
        stream = self.streams.get(stream_id)
        if isinstance(stream, PartialRequest) or (isinstance(stream, Stream) and stream.remote_open):
            if not ended or malformed_trailers(fields):
                raise StreamFault(stream_id, ErrorCode.PROTOCOL_ERROR, "malformed trailers")
            self._on_end_of_stream(stream)
        elif stream_id in self._recent_resets:  # the client sent it before it received the reset
            self._charge_unproductive_frame()
        elif stream is not None:
            raise StreamFault(stream_id, ErrorCode.STREAM_CLOSED, "HEADERS after the end of the stream")
        else:
            raise ConnectionFault(ErrorCode.STREAM_CLOSED, "HEADERS on a closed stream")

    # -- data ----------------------------------------------------------------------------------------

    def _on_data(self, flags: int, stream_id: int, payload: bytes) -> None:
        """Handle a DATA frame: charge it to both receive windows, and pass its payload to the stream."""
        frame_bytes = len(payload)  # flow control counts the padding too
        self._uncredited_bytes += frame_bytes
        if self._uncredited_bytes > self._credit_threshold:
            self._credit_connection()
        if flags & Flag.PADDED:
            payload = _strip_data_padding(payload)
        stream = self.streams.get(stream_id)
        ended = (flags & Flag.END_STREAM) != 0
        is_tiny = len(payload) < _MIN_PRODUCTIVE_DATA_BYTES
        if is_tiny and not ended and not _is_one_stream_message(stream, payload):
            self._charge_unproductive_frame()
        # Only an incomplete unary request, or a streaming call that the client has not ended, accepts DATA.
        if not (type(stream) is PartialRequest or (type(stream) is Stream and stream.remote_open)):
            self._on_unexpected_data(stream_id)
            return

        stream.recv_window -= frame_bytes
        # A client that has not received the SETTINGS yet assumes the default window, which can be larger than
        # the announced one (RFC 9113, 6.9.3). A stream is therefore reset only if it exceeds both.
        if stream.recv_window < 0 and stream.received + frame_bytes > self._window_before_settings:
            raise StreamFault(stream_id, ErrorCode.FLOW_CONTROL_ERROR, "DATA exceeds the stream window")
        stream.received += len(payload)
        content_length = stream.head.content_length
        if content_length is not None and stream.received > content_length:
            raise StreamFault(stream_id, ErrorCode.PROTOCOL_ERROR, "more DATA than content-length")

        try:
            if payload:
                self._buffer_payload(stream, payload)
        except RpcError as error:
            self._reject_message(stream, error, ended)
            return
        if self.buffered_bytes > self.limits.max_buffered_bytes:
            raise ConnectionFault(ErrorCode.ENHANCE_YOUR_CALM, "too much buffered input")
        if ended:
            self._on_end_of_stream(stream)
        elif not self.closed:
            self._replenish_window(stream)

    def _on_unexpected_data(self, stream_id: int) -> None:
        """Reject DATA on a stream that is not receiving, unless the server has just reset that stream."""
        if stream_id in self._recent_resets:
            return
        if stream_id == 0 or stream_id > self.last_stream_id:
            raise ConnectionFault(ErrorCode.PROTOCOL_ERROR, "DATA on an idle stream")
        raise StreamFault(stream_id, ErrorCode.STREAM_CLOSED, "DATA after the end of the stream")

    def _buffer_payload(self, stream: PartialRequest | Stream, payload: bytes) -> None:
        """Split DATA into messages. Report those of a streaming call, and store the first of a unary call.

        Raises:
            RpcError: a message prefix or a tiny compressed message is invalid.
        """
        if isinstance(stream, PartialRequest) and stream.message is not None:
            return  # a unary call has one message
        reader = stream.reader
        pending_before = reader.pending
        try:
            messages = reader.feed(payload)
        finally:  # the reader also holds the bytes if it rejects them
            self.buffered_bytes += reader.pending - pending_before
        if isinstance(stream, PartialRequest):
            if messages:
                self._drop_incomplete_message(stream)
                stream.message = messages[0]
                self.buffered_bytes += len(messages[0])
            return
        if stream.finished:  # no handler will read the messages
            return
        for message in messages:
            cost = len(message) + _MESSAGE_OVERHEAD
            stream.unread += cost
            self.buffered_bytes += cost
            self._events.append(MessageReceived(stream, message))

    def _reject_message(self, stream: PartialRequest | Stream, error: RpcError, ended: bool) -> None:
        """End a call with an error instead of reading its message. ``ended``: the client has sent all."""
        if isinstance(stream, PartialRequest):
            block = self._cached_status_block(error.code, error.message, initial=True)
            if ended:
                self._release_buffers(stream)
                del self.streams[stream.stream_id]
                self._write_headers(stream.stream_id, block, end_stream=True)
            else:
                self._reject_incomplete_request(stream, block)
            return
        if ended:
            stream.remote_open = False
        self.finish(stream, error.code, error.message)
        self._events.append(StreamReset(stream))

    def _on_end_of_stream(self, stream: PartialRequest | Stream) -> None:
        """Handle the client's END_STREAM: half-close a streaming call, or report a complete unary request.

        A unary request without a complete message fails with the status UNKNOWN.
        """
        content_length = stream.head.content_length
        if content_length is not None and stream.received != content_length:
            raise StreamFault(stream.stream_id, ErrorCode.PROTOCOL_ERROR, "less DATA than content-length")
        if isinstance(stream, Stream):
            self._drop_incomplete_message(stream)
            stream.remote_open = False
            if not stream.finished:
                self._events.append(HalfClosed(stream))
            return
        message = stream.message
        is_truncated = stream.reader.pending > 0
        self._release_buffers(stream)
        if message is None:
            del self.streams[stream.stream_id]
            text = "unexpected EOF" if is_truncated else "EOF"
            block = self._cached_status_block(Status.UNKNOWN, text, initial=True)
            self._write_headers(stream.stream_id, block, end_stream=True)
            self._charge_unproductive_frame()
            return
        request = UnaryRequest(
            self, stream.stream_id, stream.head, message, stream.deadline, stream.send_window, self._now
        )
        self.streams[stream.stream_id] = request
        self._events.append(CompressedRequest(request) if type(message) is Compressed else request)

    # -- budgets -------------------------------------------------------------------------------------

    def _charge_unproductive_frame(self, cost: float = 1.0) -> None:
        """Count a frame that leads to no response, and end the connection if it floods the server."""
        if not self._unproductive_budget.take(self._now, self.responses, cost):
            raise ConnectionFault(ErrorCode.ENHANCE_YOUR_CALM, "too many unproductive frames")

    def _charge_reset(self) -> None:
        """Count a reset stream, and end the connection if there are too many (the rapid reset attack)."""
        if not self._reset_budget.take(self._now, self.responses):
            raise ConnectionFault(ErrorCode.ENHANCE_YOUR_CALM, "too many reset streams")

    def _register_deadline(self, timeout: float) -> float:
        """Return the deadline for a timeout in seconds, and lower ``next_deadline`` to it if necessary."""
        deadline = self._now + timeout
        if self.next_deadline is None or deadline < self.next_deadline:
            self.next_deadline = deadline
        return deadline

    # -- receive windows -----------------------------------------------------------------------------

    def _credit_connection(self) -> None:
        """Return all received bytes to the connection's window with a WINDOW_UPDATE."""
        self._write(window_frame(0, self._uncredited_bytes))
        self._uncredited_bytes = 0

    def _replenish_window(self, stream: PartialRequest | Stream) -> None:
        """Let the client send more on a stream, unless its current message needs the driver's admission.

        Such a message is reported to the driver, which opens the window with ``allow``.
        """
        stream_id = stream.stream_id
        if self.needs_admission and self.has_large_message(stream):
            self.large_requests[stream_id] = None
            self.active_requests[stream_id] = None
            return
        if stream_id in self.large_requests:  # its large message is complete
            self.active_requests[stream_id] = None
        # Choose the size of the window, and how much of it to withhold.
        if isinstance(stream, Stream):
            unread = stream.unread  # withheld until the handler has consumed it, which applies backpressure
            # The window grows only after half of the initial one is used, so a short call needs no update.
            gets_full_window = stream.received * 2 >= self._initial_receive_window
        else:
            unread = 0
            # With admission, only ``allow`` takes a unary request beyond the initial window.
            gets_full_window = not self.needs_admission
        full_window = self.limits.body_window if stream.head.http1 else self.limits.stream_window
        window = full_window if gets_full_window else self._initial_receive_window
        increment = window - stream.recv_window - unread
        is_worth_a_frame = increment * 2 >= window
        if is_worth_a_frame:
            stream.recv_window += increment
            self._write(window_frame(stream_id, increment))

    def has_large_message(self, stream: PartialRequest | Stream) -> bool:
        """Return whether a message that exceeds the initial window has begun to arrive on the stream."""
        return stream.reader.expected > self._initial_receive_window

    def allow(self, stream: PartialRequest | Stream, total: int) -> None:
        """Let the client send the first ``total`` bytes of its large message, if that is still arriving."""
        if self.streams.get(stream.stream_id) is not stream or not self.has_large_message(stream):
            return
        if total >= stream.reader.expected:  # the whole message, whose last frame may be padded
            total = stream.reader.expected + _PADDING_BYTES
        # Subtract the bytes that have arrived, and those that the client may send already.
        increment = total - stream.reader.pending - stream.recv_window
        if increment > 0:
            stream.recv_window += increment
            self._write(window_frame(stream.stream_id, increment))

    def refuse(self, stream: PartialRequest, error: RpcError) -> None:
        """Fail an open request in ``large_requests`` without receiving the rest."""
        self.responses += 1
        stream.head.route.count(error.code)
        self._reject_message(stream, error, ended=False)

    def consumed(self, stream: Stream, messages: Sequence[bytes]) -> None:
        """Record that the handler consumed messages, and release their share of the window."""
        if not stream.unread:  # the stream has ended and released its buffers
            return
        cost = 0
        for message in messages:
            cost += len(message) + _MESSAGE_OVERHEAD
        stream.unread -= cost
        self.buffered_bytes -= cost
        if stream.remote_open and not self.closed and stream.stream_id in self.streams:
            self._replenish_window(stream)
            if stream.stream_id in self.active_requests:
                # Mark the connection as dirty: the driver admits large messages when it flushes.
                self._write(b"")

    # -- control frames ------------------------------------------------------------------------------

    def _on_stream_fault(self, fault: StreamFault) -> None:
        """Reset a stream after a stream error. This counts against the same budget as client resets."""
        self._charge_reset()
        stream = self.streams.get(fault.stream_id)
        if stream is not None:
            self._discard_stream(stream)
        self._send_reset(fault.stream_id, fault.code)

    def _strip_padding_and_priority(self, flags: int, payload: bytes) -> tuple[bytes, int]:
        """Return a HEADERS payload without padding and priority, and its stream dependency (0: none)."""
        start = 0
        end = len(payload)
        depends_on = 0
        if flags & Flag.PADDED:
            if not payload:
                raise ConnectionFault(ErrorCode.FRAME_SIZE_ERROR, "HEADERS without its padding length")
            start = 1  # the first byte is the length of the padding at the end
            end -= payload[0]
        if flags & Flag.PRIORITY:
            if len(payload) < start + _PRIORITY_BYTES:
                raise ConnectionFault(ErrorCode.FRAME_SIZE_ERROR, "HEADERS without its priority")
            depends_on = _read_31_bits(payload, start)
            start += _PRIORITY_BYTES
        if end < start:
            raise ConnectionFault(ErrorCode.PROTOCOL_ERROR, "padding exceeds the payload")
        return payload[start:end], depends_on

    def _on_unknown(self, flags: int, stream_id: int, payload: bytes) -> None:
        self._charge_unproductive_frame()  # unknown types must be ignored

    def _on_push_promise(self, flags: int, stream_id: int, payload: bytes) -> None:
        raise ConnectionFault(ErrorCode.PROTOCOL_ERROR, "PUSH_PROMISE from a client")

    def _on_priority(self, flags: int, stream_id: int, payload: bytes) -> None:
        """Validate a PRIORITY frame, which has no other effect."""
        self._charge_unproductive_frame()
        if stream_id == 0:
            raise ConnectionFault(ErrorCode.PROTOCOL_ERROR, "PRIORITY on stream 0")
        if len(payload) != _PRIORITY_BYTES:
            raise StreamFault(stream_id, ErrorCode.FRAME_SIZE_ERROR, "invalid PRIORITY size")
        depends_on = _read_31_bits(payload)
        if depends_on == stream_id:
            raise StreamFault(stream_id, ErrorCode.PROTOCOL_ERROR, "stream depends on itself")

    def _on_reset(self, flags: int, stream_id: int, payload: bytes) -> None:
        """Handle RST_STREAM, with which the client cancels a call."""
        if stream_id == 0 or stream_id > self.last_stream_id:
            raise ConnectionFault(ErrorCode.PROTOCOL_ERROR, "RST_STREAM on an idle stream")
        if len(payload) != 4:
            raise ConnectionFault(ErrorCode.FRAME_SIZE_ERROR, "invalid RST_STREAM size")
        self._charge_reset()
        stream = self.streams.get(stream_id)
        if stream is not None:
            self._discard_stream(stream)

    def _on_ping(self, flags: int, stream_id: int, payload: bytes) -> None:
        """Acknowledge a PING and enforce the keepalive policy, or handle the client's acknowledgment."""
        if stream_id:
            raise ConnectionFault(ErrorCode.PROTOCOL_ERROR, "PING on a stream")
        if len(payload) != 8:
            raise ConnectionFault(ErrorCode.FRAME_SIZE_ERROR, "invalid PING size")
        self._charge_unproductive_frame()
        if flags & Flag.ACK:
            if payload == _DRAIN_PING and self.draining:  # the client has received the first GOAWAY
                self.finish_drain()
            elif payload == _DELAY_PING and self._delay_pings:
                self._round_trip_seconds = min(self._round_trip_seconds, self._now - self._delay_pings.pop(0))
            return
        self._write(FRAME.pack(0, 8, FrameType.PING, Flag.ACK, 0) + payload)
        is_tolerated = self._pings.ping(self._now, self.responses, len(self.streams))
        if not is_tolerated:
            raise ConnectionFault(ErrorCode.ENHANCE_YOUR_CALM, "too_many_pings")

    def _on_goaway(self, flags: int, stream_id: int, payload: bytes) -> None:
        """Validate a GOAWAY frame. It has no other effect, because the server opens no streams."""
        if stream_id:
            raise ConnectionFault(ErrorCode.PROTOCOL_ERROR, "GOAWAY on a stream")
        if len(payload) < 8:
            raise ConnectionFault(ErrorCode.FRAME_SIZE_ERROR, "invalid GOAWAY size")
        self._charge_unproductive_frame()

    def _on_window_update(self, flags: int, stream_id: int, payload: bytes) -> None:
        """Enlarge the send window of a stream, or of the connection (stream 0), and send what it unblocks."""
        if len(payload) != 4:
            raise ConnectionFault(ErrorCode.FRAME_SIZE_ERROR, "invalid WINDOW_UPDATE size")
        self._charge_unproductive_frame()
        increment = int.from_bytes(payload, "big") & MAX_WINDOW  # without the reserved bit
        if stream_id == 0:
            if increment == 0:
                raise ConnectionFault(ErrorCode.PROTOCOL_ERROR, "WINDOW_UPDATE by 0")
            self._send_window += increment
            if self._send_window > MAX_WINDOW:
                raise ConnectionFault(ErrorCode.FLOW_CONTROL_ERROR, "window exceeds 2**31 - 1")
            if self._waiting_streams:
                self._send_waiting_streams()
            return
        if stream_id > self.last_stream_id or stream_id % 2 == 0:
            raise ConnectionFault(ErrorCode.PROTOCOL_ERROR, "WINDOW_UPDATE on an idle stream")
        stream = self.streams.get(stream_id)
        if stream is None:  # it has ended while the frame was in flight
            return
        if increment == 0:
            raise StreamFault(stream_id, ErrorCode.PROTOCOL_ERROR, "WINDOW_UPDATE by 0")
        stream.send_window += increment
        if stream.send_window > MAX_WINDOW:
            raise StreamFault(stream_id, ErrorCode.FLOW_CONTROL_ERROR, "window exceeds 2**31 - 1")
        if isinstance(stream, Outgoing) and stream.chunks:
            self._send_queued(stream)

    def _on_settings(self, flags: int, stream_id: int, payload: bytes) -> None:
        """Apply and acknowledge the client's settings, or validate its acknowledgment of the server's."""
        if stream_id:
            raise ConnectionFault(ErrorCode.PROTOCOL_ERROR, "SETTINGS on a stream")
        if flags & Flag.ACK:
            if payload:
                raise ConnectionFault(ErrorCode.FRAME_SIZE_ERROR, "SETTINGS acknowledgment with a payload")
            assert self._first_received_at is not None
            self._round_trip_seconds = self._round_trip_seconds or self._now - self._first_received_at
            self._charge_unproductive_frame()
            return
        if len(payload) % _SETTING.size:
            raise ConnectionFault(ErrorCode.FRAME_SIZE_ERROR, "invalid SETTINGS size")
        if len(payload) > _SETTING.size * _MAX_SETTINGS:
            raise ConnectionFault(ErrorCode.ENHANCE_YOUR_CALM, "too many settings")
        self._charge_unproductive_frame(cost=_SETTINGS_COST)
        for key, value in _SETTING.iter_unpack(payload):
            self._apply_setting(key, value)
        self.settings_received = True
        self._write(_SETTINGS_ACK)

    def _apply_setting(self, key: int, value: int) -> None:
        """Validate and apply one of the client's settings. Those that do not affect sending are ignored."""
        if key == Setting.INITIAL_WINDOW_SIZE:
            if value > MAX_WINDOW:
                raise ConnectionFault(ErrorCode.FLOW_CONTROL_ERROR, "initial window exceeds 2**31 - 1")
            self._adjust_send_windows(value)
        elif key == Setting.MAX_FRAME_SIZE:
            if not DEFAULT_FRAME_BYTES <= value < 2**24:
                raise ConnectionFault(
                    ErrorCode.PROTOCOL_ERROR, "need 16384 <= SETTINGS_MAX_FRAME_SIZE < 2**24"
                )
            self._max_send_frame = min(value, _MAX_SEND_FRAME_BYTES)
        elif key == Setting.ENABLE_PUSH:
            if value > 1:
                raise ConnectionFault(ErrorCode.PROTOCOL_ERROR, "need SETTINGS_ENABLE_PUSH 0 or 1")
        elif key == Setting.HEADER_TABLE_SIZE and value < _DEFAULT_TABLE_BYTES and not self._has_shrunk_table:
            # The encoder has no dynamic table, but must still signal the size change (RFC 7541, 4.2).
            self._has_shrunk_table = True
            self._owes_table_size_update = True

    def _adjust_send_windows(self, initial_window: int) -> None:
        """Apply a new SETTINGS_INITIAL_WINDOW_SIZE, which also changes open streams (RFC 9113, 6.9.2)."""
        change = initial_window - self._initial_send_window
        self._initial_send_window = initial_window
        if not change:
            return
        for stream in list(self.streams.values()):  # a copy, because sending can end a stream
            stream.send_window += change
            if stream.send_window > MAX_WINDOW:
                raise ConnectionFault(ErrorCode.FLOW_CONTROL_ERROR, "window exceeds 2**31 - 1")
            if isinstance(stream, Outgoing) and stream.chunks:
                self._send_queued(stream)

    def suspend_calls(self) -> None:
        """Reject new gRPC calls as not processed, until ``resume_calls``. Other requests are served."""
        self._call_limit = 0

    def resume_calls(self) -> None:
        """Undo ``suspend_calls``."""
        self._call_limit = self._stream_limit

    # -- graceful shutdown

    def drain(self) -> None:
        """Start a graceful shutdown: ask the client to open no new streams, and let open ones finish.

        The second GOAWAY, with the actual last stream ID, follows when the client acknowledges a PING or when
        ``finish_drain`` is called. The connection is ``drained`` once no stream remains after that.
        """
        if self.closed or self.draining:
            return
        self.draining = True
        self.announce_goaway()
        self._write(FRAME.pack(0, 8, FrameType.PING, 0, 0) + _DRAIN_PING)

    def finish_drain(self) -> None:
        """Send the final GOAWAY; later streams are rejected."""
        if not self.closed and not self._has_sent_final_goaway:
            self._has_sent_final_goaway = True
            self._stream_limit = 0
            self._call_limit = 0
            self._write(goaway_frame(self.last_stream_id, ErrorCode.NO_ERROR))

    @property
    def drained(self) -> bool:
        """Whether the final GOAWAY was sent and all streams have ended, so the caller can flush and close."""
        return self._has_sent_final_goaway and not self.streams

    def measure_input_delay(self) -> float:
        """Return how many seconds the latest input has waited before ``receive``, and send a PING if due.

        The acknowledgment of a PING queues behind the client's earlier requests. Whatever precedes it was
        therefore sent before the client saw that PING. The result is 0 if every PING is acknowledged.
        It omits the round trip, because a distant client is no overload.
        """
        pings = self._delay_pings
        if self._now >= self._next_delay_ping_at and len(pings) < _DELAY_PINGS_MAX and not self.closed:
            self._next_delay_ping_at = self._now + _DELAY_PING_SECONDS
            pings.append(self._now)
            self._write(FRAME.pack(0, 8, FrameType.PING, 0, 0) + _DELAY_PING)
        return max(0.0, self._now - pings[0] - self._round_trip_seconds) if pings else 0.0

    def ping(self) -> None:
        """Send a keepalive PING. Any data received later shows that the client is alive."""
        if not self.closed:
            self._write(FRAME.pack(0, 8, FrameType.PING, 0, 0) + _KEEPALIVE_PING)


_FRAME_HANDLERS = {
    FrameType.DATA: ServerConnection._on_data,
    FrameType.HEADERS: ServerConnection._on_headers,
    FrameType.PRIORITY: ServerConnection._on_priority,
    FrameType.RST_STREAM: ServerConnection._on_reset,
    FrameType.SETTINGS: ServerConnection._on_settings,
    FrameType.PUSH_PROMISE: ServerConnection._on_push_promise,
    FrameType.PING: ServerConnection._on_ping,
    FrameType.GOAWAY: ServerConnection._on_goaway,
    FrameType.WINDOW_UPDATE: ServerConnection._on_window_update,
    FrameType.CONTINUATION: ServerConnection._on_continuation,
}


def _is_one_stream_message(stream: object, payload: bytes) -> bool:
    """Return whether a short payload is exactly one non-empty request of an open stream.

    A lease renewal takes at most 15 bytes, and a client may send thousands, each in a frame of its own.
    """
    if not isinstance(stream, Stream) or stream.finished or stream.reader.pending:
        return False
    # Read as one number, the prefix equals the size only if its compression flag is 0.
    declared_size = int.from_bytes(payload[:PREFIX_BYTES], "big")
    return declared_size > 0 and declared_size == len(payload) - PREFIX_BYTES


def _strip_data_padding(payload: bytes) -> bytes:
    """Return the data of a padded DATA frame, whose first byte is the length of the padding at its end."""
    padding = payload[0] if payload else 0
    if padding >= len(payload):
        raise ConnectionFault(ErrorCode.PROTOCOL_ERROR, "padding exceeds the payload")
    return payload[1 : len(payload) - padding]


def _read_31_bits(payload: bytes, start: int = 0) -> int:
    """Return the 4-byte integer at ``start`` without its highest bit, which is a flag."""
    return int.from_bytes(payload[start : start + 4], "big") & MAX_STREAM_ID
