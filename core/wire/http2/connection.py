"""Sans-IO HTTP/2 server connection for gRPC.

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

from ..grpc import MessageReader, parse_timeout
from .frames import (
    DEFAULT_WINDOW,
    FRAME,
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
from .limits import Http2Limits, KeepaliveEnforcer, TokenBucket
from .request_head import RequestHead, Route, build_head, malformed_trailers
from .send import Sender
from .streams import (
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

__all__ = ["ServerConnection"]

_unpack = FRAME.unpack_from
#: The frame header and gRPC prefix of a DATA frame: length (16 + 8), type, flags, stream, compressed, size
_unpack_data = struct.Struct(">HBBBIBI").unpack_from
_TIMEOUT = b"grpc-timeout"
_DEPENDS_ON_ITSELF = 0x100  # internal flag, outside the 8 wire bits
_MAX_CACHED_BLOCK = 1024
_MAX_CACHED = 64
_MESSAGE_OVERHEAD = 128  # memory overhead of a queued message, in bytes
_SETTINGS_ACK = FRAME.pack(0, 0, FrameType.SETTINGS, Flag.ACK, 0)
_DRAIN_PING = b"tercet\0\1"
_MAX_SETTINGS = 64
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
    more = limits.connection_window - DEFAULT_WINDOW
    return settings + window_frame(0, more) if more > 0 else settings


class ServerConnection(Sender):
    """One connection, starting at the client preface. This class receives; ``Sender`` sends.

    Args:
        limits: the resource limits of this connection.
        routes: the route for each path; may be shared, and is never modified here.
        dirty: the list of connections with pending output (see ``Sender``).
    """

    def __init__(self, limits: Http2Limits, routes: Mapping[str, Route], dirty: list[Any]) -> None:
        super().__init__(limits, dirty)
        #: Graceful shutdown has started.
        self.draining = False
        #: Set by a driver that calls ``allow``. Otherwise a large message gets its windows immediately.
        self.needs_admission = False
        self._initial_window = limits.announced_window
        self._early_window = min(DEFAULT_WINDOW, limits.stream_window)
        self._now = 0.0
        self._table_cleared = False
        #: The client preface and the first SETTINGS frame have been received.
        self.settings_received = False
        self._stream_limit = limits.max_streams
        self._uncredited_bytes = 0  # received bytes not yet returned to the client's window
        self._credit_threshold = limits.connection_window // 4
        self._final_id: int | None = None
        self._nuisance = TokenBucket(limits.nuisance_burst, limits.nuisance_rate, 4.0)
        self._reset_budget = TokenBucket(limits.reset_burst, limits.reset_rate, 1.0)
        self._pings = KeepaliveEnforcer(
            limits.ping_min_seconds, limits.ping_idle_seconds, limits.ping_strikes
        )
        self._routes = routes
        self._decoder = HeaderDecoder(4096, limits.max_header_list_bytes)
        #: Cache of decoded header blocks, valid while the dynamic table is unchanged.
        self._blocks: dict[bytes, tuple[RequestHead, float | None]] = {}
        #: Cache of request heads by field list.
        self._heads: dict[tuple[Field, ...], RequestHead] = {}
        self._rest = b""
        self._preface_seen = False
        self._block_parts: list[bytes] | None = None  # set while CONTINUATION is expected
        self._block_stream = 0
        self._block_flags = 0
        self._block_bytes = 0
        self._put(server_preface(limits))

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
        if not self.closed:
            if self._rest:
                data = self._rest + data
            try:
                used = self._process_frames(data)
                self._rest = data[used:] if used else data
            except ConnectionFault as fault:
                self._rest = b""
                self._abort(fault.code, fault.text)
        return self.take_events()

    def _process_frames(self, data: bytes) -> int:
        """Process all complete frames and return the number of bytes consumed."""
        position = 0
        end = len(data)
        if not self._preface_seen:
            if data[:24] != PREFACE[:end]:
                raise ConnectionFault(ErrorCode.PROTOCOL_ERROR, "bad client preface")
            if end < 24:
                return 0
            position = 24
            self._preface_seen = True
        while end - position >= 9 and not self.closed:
            high, low, kind, flags, stream_id = _unpack(data, position)
            length = high << 8 | low
            if length > self.limits.max_frame_bytes:
                raise ConnectionFault(ErrorCode.FRAME_SIZE_ERROR, f"frame too large: {length} bytes")
            stop = position + 9 + length
            if stop > end:
                break
            if kind == FrameType.HEADERS and flags == Flag.END_HEADERS and self._may_open(stream_id):
                stop = self._on_request(stream_id, data, position + 9, stop)
            elif not (kind == FrameType.DATA and self._completes_request(stream_id, data, position)):
                self._frame(kind, flags, stream_id & MAX_STREAM_ID, data[position + 9 : stop])
            position = stop
        return position

    # -- unary requests in one DATA frame ------------------------------------------------------------

    def _may_open(self, stream_id: int) -> bool:
        """Return whether a HEADERS frame may open this stream now."""
        is_new = self.last_stream_id < stream_id <= MAX_STREAM_ID and stream_id & 1 == 1
        return is_new and self._block_parts is None and self.settings_received

    def _on_request(self, stream_id: int, data: bytes, start: int, stop: int) -> int:
        """Open a stream with the header block ``data[start:stop]``, and return where the next frame starts.

        If the following frame holds the whole message of a unary request, it is consumed too.
        """
        block = data[start:stop]
        head, timeout = self._blocks.get(block) or self._request_head(block)
        is_direct = head.direct and len(self.streams) < self._stream_limit
        message = self._whole_message(stream_id, data, stop) if is_direct else None
        if message is None:
            self._start_stream(stream_id, head, timeout, ended=False)
            return stop
        self.last_stream_id = stream_id
        deadline = None if timeout is None else self._deadline(timeout)
        window = self._initial_send_window
        self._accept(UnaryRequest(self, stream_id, head, message, deadline, window, self._now))
        return stop + 14 + len(message)

    def _completes_request(self, stream_id: int, data: bytes, position: int) -> bool:
        """Consume the frame at ``position`` if it holds the whole message of an open unary request.

        Clients with several requests ready send all HEADERS frames before the DATA frames.
        """
        partial = self.streams.get(stream_id)
        if type(partial) is not PartialRequest or partial.received or not partial.head.direct:
            return False
        message = self._whole_message(stream_id, data, position)
        if message is None or self._block_parts is not None:
            return False
        self._accept(
            UnaryRequest(
                self, stream_id, partial.head, message, partial.deadline, partial.send_window, self._now
            )
        )
        return True

    def _whole_message(self, stream_id: int, data: bytes, position: int) -> bytes | None:
        """Return the message if the frame at ``position`` is the stream's last DATA and holds exactly one."""
        if position + 14 > len(data):
            return None
        high, low, kind, flags, frame_stream_id, compressed, size = _unpack_data(data, position)
        stop = position + 14 + size
        if (
            kind == FrameType.DATA
            and flags == Flag.END_STREAM
            and frame_stream_id == stream_id
            and not compressed
            and high << 8 | low == size + 5 <= self.limits.max_frame_bytes
            and stop <= len(data)
        ):
            return data[position + 14 : stop]
        return None

    def _accept(self, request: UnaryRequest) -> None:
        """Report a request that arrived in one DATA frame, and credit that frame."""
        self.streams[request.stream_id] = request
        self._events.append(request)
        self._uncredited_bytes += len(request.message) + 5
        if self._uncredited_bytes > self._credit_threshold:
            self._credit_connection()

    # -- all other frames ----------------------------------------------------------------------------

    def _frame(self, kind: int, flags: int, stream_id: int, payload: bytes) -> None:
        if not self.settings_received and (kind != FrameType.SETTINGS or flags & Flag.ACK):
            raise ConnectionFault(ErrorCode.PROTOCOL_ERROR, "the first frame is not SETTINGS")
        if self._block_parts is not None and (
            kind != FrameType.CONTINUATION or stream_id != self._block_stream
        ):
            raise ConnectionFault(ErrorCode.PROTOCOL_ERROR, "header block interrupted by another frame")
        try:
            _FRAME_HANDLERS.get(kind, ServerConnection._on_unknown)(self, flags, stream_id, payload)
        except StreamFault as fault:
            self._stream_fault(fault)

    # -- header blocks -------------------------------------------------------------------------------

    def _on_headers(self, flags: int, stream_id: int, payload: bytes) -> None:
        if not stream_id & 1:
            raise ConnectionFault(ErrorCode.PROTOCOL_ERROR, "HEADERS on an even-numbered stream")
        if flags & (Flag.PADDED | Flag.PRIORITY):
            payload, depends_on = self._strip_headers(flags, payload)
        else:
            depends_on = 0
        if depends_on == stream_id:
            flags |= _DEPENDS_ON_ITSELF  # reject only after decoding, to keep the HPACK state in sync
        if flags & Flag.END_HEADERS:
            self._on_block(flags, stream_id, payload)
        else:
            self._block_parts = [payload]
            self._block_bytes = len(payload)
            self._block_stream = stream_id
            self._block_flags = flags

    def _on_continuation(self, flags: int, stream_id: int, payload: bytes) -> None:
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
            self._on_block(self._block_flags, stream_id, b"".join(parts))

    def _on_block(self, flags: int, stream_id: int, block: bytes) -> None:
        """Handle a complete header block: a new request or its trailers."""
        ended = bool(flags & Flag.END_STREAM)
        if stream_id <= self.last_stream_id:
            fields, _ = self._decode(block)
            self._on_trailers(stream_id, fields, ended)
            return
        head, timeout = self._request_head(block)
        self._start_stream(stream_id, head, timeout, ended, bool(flags & _DEPENDS_ON_ITSELF))

    def _start_stream(
        self,
        stream_id: int,
        head: RequestHead,
        timeout: float | None,
        ended: bool,
        circular: bool = False,
    ) -> None:
        """Validate and open a new client stream."""
        self.last_stream_id = stream_id
        try:
            if circular:
                raise StreamFault(stream_id, ErrorCode.PROTOCOL_ERROR, "stream depends on itself")
            if head.malformed is not None:
                raise StreamFault(stream_id, ErrorCode.PROTOCOL_ERROR, head.malformed)
            if len(self.streams) >= self._stream_limit:
                raise StreamFault(stream_id, ErrorCode.REFUSED_STREAM, "too many streams")
            if head.rejection is not None:
                self._reject_head(stream_id, head.rejection, ended)
                return
            self._open(stream_id, head, None if timeout is None else self._deadline(timeout), ended)
        except StreamFault as fault:
            self._stream_fault(fault)

    def _reject_head(self, stream_id: int, block: bytes, ended: bool) -> None:
        self._spend_nuisance(1.0)
        self._headers(stream_id, block, end_stream=True)
        if not ended:
            self._send_reset(stream_id, ErrorCode.NO_ERROR)

    def _decode(self, block: bytes) -> tuple[list[Field], float | None]:
        """Return the fields without ``grpc-timeout``, and the timeout in seconds."""
        try:
            fields = self._decoder.decode(block)
        except HpackError as error:
            raise ConnectionFault(ErrorCode.COMPRESSION_ERROR, str(error)) from None
        except HeaderListTooLarge as error:
            raise ConnectionFault(ErrorCode.ENHANCE_YOUR_CALM, str(error)) from None
        if self._decoder.changed:
            self._blocks.clear()
        timeout = None
        for field in fields:
            if field[0] == _TIMEOUT:
                fields.remove(field)
                try:
                    timeout = parse_timeout(field[1].decode("latin-1"))
                except ValueError:
                    fields.append((b"grpc-timeout\n", field[1]))  # illegal name: marks the head malformed
                break
        return fields, timeout

    def _request_head(self, block: bytes) -> tuple[RequestHead, float | None]:
        known = self._blocks.get(block)
        if known is not None:
            return known
        fields, timeout = self._decode(block)
        key = tuple(fields)
        head = self._heads.get(key)
        small = len(block) <= _MAX_CACHED_BLOCK
        if head is None:
            head = build_head(fields, self._routes)
            if small:
                if len(self._heads) >= _MAX_CACHED:
                    self._heads.clear()
                self._heads[key] = head
        if small and not self._decoder.changed:
            if len(self._blocks) >= _MAX_CACHED:
                self._blocks.clear()
            self._blocks[block] = (head, timeout)
        return head, timeout

    def _open(self, stream_id: int, head: RequestHead, deadline: float | None, ended: bool) -> None:
        reader = MessageReader(self.limits.max_message_bytes, head.encoding)
        window = self._initial_send_window
        kind = Stream if head.route.streaming else PartialRequest
        stream = kind(stream_id, head, reader, deadline, window, self._initial_window)
        self.streams[stream_id] = stream
        if isinstance(stream, Stream):
            self._events.append(StreamOpened(stream))
        if ended:
            self._end_of_stream(stream)

    def _on_trailers(self, stream_id: int, fields: list[Field], ended: bool) -> None:
        stream = self.streams.get(stream_id)
        if isinstance(stream, PartialRequest) or (isinstance(stream, Stream) and stream.remote_open):
            if not ended or malformed_trailers(fields):
                raise StreamFault(stream_id, ErrorCode.PROTOCOL_ERROR, "malformed trailers")
            self._end_of_stream(stream)
        elif stream_id in self._resets:
            self._spend_nuisance(1.0)
        elif stream is not None:
            raise StreamFault(stream_id, ErrorCode.STREAM_CLOSED, "HEADERS after the end of the stream")
        else:
            raise ConnectionFault(ErrorCode.STREAM_CLOSED, "HEADERS on a closed stream")

    # -- data ----------------------------------------------------------------------------------------

    def _on_data(self, flags: int, stream_id: int, payload: bytes) -> None:
        framed = len(payload)
        self._uncredited_bytes += framed
        if self._uncredited_bytes > self._credit_threshold:
            self._credit_connection()
        if flags & Flag.PADDED:
            padding = payload[0] if payload else 0
            if padding >= framed:
                raise ConnectionFault(ErrorCode.PROTOCOL_ERROR, "padding exceeds the payload")
            payload = payload[1 : framed - padding]
        stream = self.streams.get(stream_id)
        ended = flags & Flag.END_STREAM != 0
        if len(payload) < 16 and not ended and not _is_whole_request(stream, payload):
            self._spend_nuisance(1.0)
        if not (type(stream) is PartialRequest or (type(stream) is Stream and stream.remote_open)):
            self._on_unexpected_data(stream_id)
            return
        stream.recv_window -= framed
        # A client that has not received the SETTINGS yet uses the default window (RFC 9113, 6.9.3).
        if stream.recv_window < 0 and stream.received + framed > self._early_window:
            raise StreamFault(stream_id, ErrorCode.FLOW_CONTROL_ERROR, "DATA exceeds the stream window")
        stream.received += len(payload)
        expected = stream.head.content_length
        if expected is not None and stream.received > expected:
            raise StreamFault(stream_id, ErrorCode.PROTOCOL_ERROR, "more DATA than content-length")
        try:
            if payload:
                self._feed(stream, payload)
        except RpcError as error:
            self._reject_message(stream, error, ended)
            return
        if self.buffered_bytes > self.limits.max_buffered_bytes:
            raise ConnectionFault(ErrorCode.ENHANCE_YOUR_CALM, "too much buffered input")
        if ended:
            self._end_of_stream(stream)
        elif not self.closed:
            self._grant(stream)

    def _on_unexpected_data(self, stream_id: int) -> None:
        if stream_id in self._resets:
            return
        if stream_id == 0 or stream_id > self.last_stream_id:
            raise ConnectionFault(ErrorCode.PROTOCOL_ERROR, "DATA on an idle stream")
        raise StreamFault(stream_id, ErrorCode.STREAM_CLOSED, "DATA after the end of the stream")

    def _feed(self, stream: PartialRequest | Stream, payload: bytes) -> None:
        if isinstance(stream, PartialRequest) and stream.message is not None:
            return  # a unary call has one message
        reader = stream.reader
        before = reader.pending
        try:
            messages = reader.feed(payload)
        finally:
            self.buffered_bytes += reader.pending - before
        if isinstance(stream, PartialRequest):
            if messages:
                self._drop_partial(stream)
                stream.message = messages[0]
                self.buffered_bytes += len(messages[0])
            return
        if stream.finished:
            return
        for message in messages:
            cost = len(message) + _MESSAGE_OVERHEAD
            stream.unread += cost
            self.buffered_bytes += cost
            self._events.append(MessageReceived(stream, message))

    def _reject_message(self, stream: PartialRequest | Stream, error: RpcError, ended: bool) -> None:
        """End the call with an error status because a message prefix is invalid."""
        if isinstance(stream, PartialRequest):
            if ended:
                self._release_buffers(stream)
                del self.streams[stream.stream_id]
                self._headers(stream.stream_id, self._status(error.code, error.message, True), True)
            else:
                self._reject(stream, self._status(error.code, error.message, initial=True))
            return
        if ended:
            stream.remote_open = False
        self.finish(stream, error.code, error.message)
        self._events.append(StreamReset(stream))

    def _end_of_stream(self, stream: PartialRequest | Stream) -> None:
        expected = stream.head.content_length
        if expected is not None and stream.received != expected:
            raise StreamFault(stream.stream_id, ErrorCode.PROTOCOL_ERROR, "less DATA than content-length")
        if isinstance(stream, Stream):
            self._drop_partial(stream)
            stream.remote_open = False
            if not stream.finished:
                self._events.append(HalfClosed(stream))
            return
        message = stream.message
        torn = stream.reader.pending > 0
        self._release_buffers(stream)
        if message is None:
            del self.streams[stream.stream_id]
            block = self._status(Status.UNKNOWN, "unexpected EOF" if torn else "EOF", initial=True)
            self._headers(stream.stream_id, block, end_stream=True)
            self._spend_nuisance(1.0)
            return
        request = UnaryRequest(
            self, stream.stream_id, stream.head, message, stream.deadline, stream.send_window, self._now
        )
        self.streams[stream.stream_id] = request
        self._events.append(request)

    # -- budgets -------------------------------------------------------------------------------------

    def _spend_nuisance(self, cost: float) -> None:
        if not self._nuisance.take(self._now, self.responses, cost):
            raise ConnectionFault(ErrorCode.ENHANCE_YOUR_CALM, "too many unproductive frames")

    def _spend_reset(self) -> None:
        if not self._reset_budget.take(self._now, self.responses):
            raise ConnectionFault(ErrorCode.ENHANCE_YOUR_CALM, "too many reset streams")

    def _deadline(self, timeout: float) -> float:
        deadline = self._now + timeout
        if self.next_deadline is None or deadline < self.next_deadline:
            self.next_deadline = deadline
        return deadline

    # -- receive windows -----------------------------------------------------------------------------

    def _credit_connection(self) -> None:
        self._put(window_frame(0, self._uncredited_bytes))
        self._uncredited_bytes = 0

    def _grant(self, stream: PartialRequest | Stream) -> None:
        if self.needs_admission and self.has_large_message(stream):
            self.large_requests[stream.stream_id] = self.active_requests[stream.stream_id] = None
            return
        if stream.stream_id in self.large_requests:  # its large message is complete
            self.active_requests[stream.stream_id] = None
        window = self._initial_window
        unread = 0
        if isinstance(stream, Stream):
            unread = stream.unread
            if stream.received * 2 >= window:  # not earlier, so that a short call needs no WINDOW_UPDATE
                window = self.limits.stream_window
        elif not self.needs_admission:
            window = self.limits.stream_window
        missing = window - stream.recv_window - unread
        if missing * 2 >= window:
            stream.recv_window += missing
            self._put(window_frame(stream.stream_id, missing))

    def has_large_message(self, stream: PartialRequest | Stream) -> bool:
        """Return whether a message that exceeds the initial window has begun to arrive on the stream."""
        return stream.reader.expected > self._initial_window

    def allow(self, stream: PartialRequest | Stream, total: int) -> None:
        """Let the client send the first ``total`` bytes of its large message, if that is still arriving."""
        if self.streams.get(stream.stream_id) is not stream or not self.has_large_message(stream):
            return
        if total >= stream.reader.expected:
            total = stream.reader.expected + _PADDING_BYTES
        missing = total - stream.reader.pending - stream.recv_window
        if missing > 0:
            stream.recv_window += missing
            self._put(window_frame(stream.stream_id, missing))

    def refuse(self, stream: PartialRequest, error: RpcError) -> None:
        """Fail an open request in ``large_requests`` without receiving the rest."""
        self.responses += 1
        stream.head.route.count(error.code)
        self._reject_message(stream, error, ended=False)

    def consumed(self, stream: Stream, messages: Sequence[bytes]) -> None:
        """Record that the handler consumed messages, and release their share of the window."""
        if stream.unread:
            cost = 0
            for message in messages:
                cost += len(message) + _MESSAGE_OVERHEAD
            stream.unread -= cost
            self.buffered_bytes -= cost
            if stream.remote_open and not self.closed and stream.stream_id in self.streams:
                self._grant(stream)
                if stream.stream_id in self.active_requests:
                    self._put(b"")  # the driver grants the window when it flushes

    # -- control frames ------------------------------------------------------------------------------

    def _stream_fault(self, fault: StreamFault) -> None:
        """Reset a stream after a stream error. This counts against the same budget as client resets."""
        self._spend_reset()
        stream = self.streams.get(fault.stream_id)
        if stream is not None:
            self._discard_stream(stream)
        self._send_reset(fault.stream_id, fault.code)

    def _strip_headers(self, flags: int, payload: bytes) -> tuple[bytes, int]:
        """Strip padding and priority from a HEADERS payload; return the block and the stream dependency."""
        start = 0
        end = len(payload)
        depends_on = 0
        if flags & Flag.PADDED:
            if not payload:
                raise ConnectionFault(ErrorCode.FRAME_SIZE_ERROR, "HEADERS without its padding length")
            start = 1
            end -= payload[0]
        if flags & Flag.PRIORITY:
            if len(payload) < start + 5:
                raise ConnectionFault(ErrorCode.FRAME_SIZE_ERROR, "HEADERS without its priority")
            depends_on = int.from_bytes(payload[start : start + 4], "big") & MAX_WINDOW
            start += 5
        if end < start:
            raise ConnectionFault(ErrorCode.PROTOCOL_ERROR, "padding exceeds the payload")
        return payload[start:end], depends_on

    def _on_unknown(self, flags: int, stream_id: int, payload: bytes) -> None:
        self._spend_nuisance(1.0)  # unknown types must be ignored

    def _on_push_promise(self, flags: int, stream_id: int, payload: bytes) -> None:
        raise ConnectionFault(ErrorCode.PROTOCOL_ERROR, "PUSH_PROMISE from a client")

    def _on_priority(self, flags: int, stream_id: int, payload: bytes) -> None:
        self._spend_nuisance(1.0)
        if stream_id == 0:
            raise ConnectionFault(ErrorCode.PROTOCOL_ERROR, "PRIORITY on stream 0")
        if len(payload) != 5:
            raise StreamFault(stream_id, ErrorCode.FRAME_SIZE_ERROR, "invalid PRIORITY size")
        if int.from_bytes(payload[:4], "big") & MAX_WINDOW == stream_id:
            raise StreamFault(stream_id, ErrorCode.PROTOCOL_ERROR, "stream depends on itself")

    def _on_reset(self, flags: int, stream_id: int, payload: bytes) -> None:
        if stream_id == 0 or stream_id > self.last_stream_id:
            raise ConnectionFault(ErrorCode.PROTOCOL_ERROR, "RST_STREAM on an idle stream")
        if len(payload) != 4:
            raise ConnectionFault(ErrorCode.FRAME_SIZE_ERROR, "invalid RST_STREAM size")
        self._spend_reset()
        stream = self.streams.get(stream_id)
        if stream is not None:
            self._discard_stream(stream)

    def _on_ping(self, flags: int, stream_id: int, payload: bytes) -> None:
        if stream_id:
            raise ConnectionFault(ErrorCode.PROTOCOL_ERROR, "PING on a stream")
        if len(payload) != 8:
            raise ConnectionFault(ErrorCode.FRAME_SIZE_ERROR, "invalid PING size")
        self._spend_nuisance(1.0)
        if flags & Flag.ACK:
            if payload == _DRAIN_PING and self.draining:
                self.finish_drain()
            return
        self._put(FRAME.pack(0, 8, FrameType.PING, Flag.ACK, 0) + payload)
        if not self._pings.ping(self._now, self.responses, len(self.streams)):
            raise ConnectionFault(ErrorCode.ENHANCE_YOUR_CALM, "too_many_pings")

    def _on_goaway(self, flags: int, stream_id: int, payload: bytes) -> None:
        if stream_id:
            raise ConnectionFault(ErrorCode.PROTOCOL_ERROR, "GOAWAY on a stream")
        if len(payload) < 8:
            raise ConnectionFault(ErrorCode.FRAME_SIZE_ERROR, "invalid GOAWAY size")
        self._spend_nuisance(1.0)

    def _on_window_update(self, flags: int, stream_id: int, payload: bytes) -> None:
        if len(payload) != 4:
            raise ConnectionFault(ErrorCode.FRAME_SIZE_ERROR, "invalid WINDOW_UPDATE size")
        self._spend_nuisance(1.0)
        increment = int.from_bytes(payload, "big") & MAX_WINDOW
        if stream_id == 0:
            if increment == 0:
                raise ConnectionFault(ErrorCode.PROTOCOL_ERROR, "WINDOW_UPDATE by 0")
            self._send_window += increment
            if self._send_window > MAX_WINDOW:
                raise ConnectionFault(ErrorCode.FLOW_CONTROL_ERROR, "window exceeds 2**31 - 1")
            if self._waiting:
                self._pump_waiting()
            return
        if stream_id > self.last_stream_id or not stream_id & 1:
            raise ConnectionFault(ErrorCode.PROTOCOL_ERROR, "WINDOW_UPDATE on an idle stream")
        stream = self.streams.get(stream_id)
        if stream is None:
            return
        if increment == 0:
            raise StreamFault(stream_id, ErrorCode.PROTOCOL_ERROR, "WINDOW_UPDATE by 0")
        stream.send_window += increment
        if stream.send_window > MAX_WINDOW:
            raise StreamFault(stream_id, ErrorCode.FLOW_CONTROL_ERROR, "window exceeds 2**31 - 1")
        if isinstance(stream, Outgoing) and stream.chunks:
            self._pump(stream)

    def _on_settings(self, flags: int, stream_id: int, payload: bytes) -> None:
        if stream_id:
            raise ConnectionFault(ErrorCode.PROTOCOL_ERROR, "SETTINGS on a stream")
        if flags & Flag.ACK:
            if payload:
                raise ConnectionFault(ErrorCode.FRAME_SIZE_ERROR, "SETTINGS acknowledgment with a payload")
            self._spend_nuisance(1.0)
            return
        if len(payload) % 6:
            raise ConnectionFault(ErrorCode.FRAME_SIZE_ERROR, "invalid SETTINGS size")
        if len(payload) > 6 * _MAX_SETTINGS:
            raise ConnectionFault(ErrorCode.ENHANCE_YOUR_CALM, "too many settings")
        self._spend_nuisance(10.0)
        for key, value in struct.iter_unpack(">HI", payload):
            self._apply_setting(key, value)
        self.settings_received = True
        self._put(_SETTINGS_ACK)

    def _apply_setting(self, key: int, value: int) -> None:
        if key == Setting.INITIAL_WINDOW_SIZE:
            if value > MAX_WINDOW:
                raise ConnectionFault(ErrorCode.FLOW_CONTROL_ERROR, "initial window exceeds 2**31 - 1")
            self._adjust_send_windows(value)
        elif key == Setting.MAX_FRAME_SIZE:
            if not 16384 <= value <= (1 << 24) - 1:
                raise ConnectionFault(
                    ErrorCode.PROTOCOL_ERROR, "need 16384 <= SETTINGS_MAX_FRAME_SIZE < 2**24"
                )
            self._max_send_frame = min(value, 1 << 20)
            if self._direct_limit >= 0:
                self._direct_limit = self._max_send_frame
        elif key == Setting.ENABLE_PUSH:
            if value > 1:
                raise ConnectionFault(ErrorCode.PROTOCOL_ERROR, "need SETTINGS_ENABLE_PUSH 0 or 1")
        elif key == Setting.HEADER_TABLE_SIZE and value < 4096 and not self._table_cleared:
            # The encoder has no dynamic table, but must still signal the size change (RFC 7541, 4.2).
            self._table_cleared = True
            self._direct_limit = -1

    def _adjust_send_windows(self, value: int) -> None:
        change = value - self._initial_send_window
        self._initial_send_window = value
        if not change:
            return
        for stream in list(self.streams.values()):
            stream.send_window += change
            if stream.send_window > MAX_WINDOW:
                raise ConnectionFault(ErrorCode.FLOW_CONTROL_ERROR, "window exceeds 2**31 - 1")
            if isinstance(stream, Outgoing) and stream.chunks:
                self._pump(stream)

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
        self._put(FRAME.pack(0, 8, FrameType.PING, 0, 0) + _DRAIN_PING)

    def finish_drain(self) -> None:
        """Send the final GOAWAY; later streams are rejected."""
        if not self.closed and self._final_id is None:
            self._final_id = self.last_stream_id
            self._stream_limit = 0
            self._put(goaway_frame(self.last_stream_id, ErrorCode.NO_ERROR))

    @property
    def drained(self) -> bool:
        """Whether the final GOAWAY was sent and all streams have ended, so the caller can flush and close."""
        return self._final_id is not None and not self.streams

    def ping(self) -> None:
        """Send a keepalive PING. Any data received later shows that the client is alive."""
        if not self.closed:
            self._put(FRAME.pack(0, 8, FrameType.PING, 0, 0) + b"tercet\0\0")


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


def _is_whole_request(stream: object, payload: bytes) -> bool:
    """Return whether a short payload is exactly one non-empty request of an open stream.

    A lease renewal takes at most 15 bytes, and a client may send thousands, each in a frame of its own.
    """
    is_open = isinstance(stream, Stream) and not (stream.finished or stream.reader.pending)
    return is_open and 0 < int.from_bytes(payload[:5], "big") == len(payload) - 5
