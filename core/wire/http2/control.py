"""Control frames of a server connection: settings, flow control, resets, pings and shutdown.

The connection's receive window is replenished as bytes arrive; ``max_buffered_bytes`` bounds the memory. A
stream's window is replenished as its handler consumes messages, so a slow handler applies backpressure only
to its own client.
"""

from __future__ import annotations

import struct
from functools import cache
from typing import Any

from .frames import (
    DEFAULT_WINDOW,
    FRAME,
    MAX_WINDOW,
    ErrorCode,
    Flag,
    FrameType,
    Setting,
    goaway_frame,
    settings_frame,
    window_frame,
)
from .limits import Http2Limits, KeepaliveEnforcer, TokenBucket
from .send import Sender
from .streams import Outgoing, PartialRequest, Stream, StreamReset, UnaryRequest

__all__ = ["ConnectionFault", "Control", "StreamFault", "server_preface"]

_MESSAGE_OVERHEAD = 128  # memory overhead of a queued message, in bytes
_SETTINGS_ACK = FRAME.pack(0, 0, FrameType.SETTINGS, Flag.ACK, 0)
_DRAIN_PING = b"tercet\0\1"
_MAX_SETTINGS = 64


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
            (Setting.INITIAL_WINDOW_SIZE, limits.stream_window),
            (Setting.MAX_FRAME_SIZE, limits.max_frame_bytes),
            (Setting.MAX_HEADER_LIST_SIZE, limits.max_header_list_bytes),
        )
    )
    more = limits.connection_window - DEFAULT_WINDOW
    return settings + window_frame(0, more) if more > 0 else settings


class Control(Sender):
    """Adds control frames and receive windows to the sending half."""

    def __init__(self, limits: Http2Limits, dirty: list[Any]) -> None:
        super().__init__(limits, dirty)
        #: Graceful shutdown has started.
        self.draining = False
        self._now = 0.0
        self._table_cleared = False
        #: The client preface and the first SETTINGS frame have been received.
        self.settings_received = False
        self._stream_limit = limits.max_streams
        self._uncredited_bytes = 0  # received bytes not yet returned to the client's window
        self._credit_threshold = limits.connection_window // 4
        #: Received bytes that no handler has consumed yet, including overhead.
        self.buffered_bytes = 0
        self._final_id: int | None = None
        self._nuisance = TokenBucket(limits.nuisance_burst, limits.nuisance_rate, 4.0)
        self._reset_budget = TokenBucket(limits.reset_burst, limits.reset_rate, 1.0)
        self._pings = KeepaliveEnforcer(
            limits.ping_min_seconds, limits.ping_idle_seconds, limits.ping_strikes
        )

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
        unread = stream.unread if isinstance(stream, Stream) else 0
        window = self.limits.stream_window
        missing = window - stream.recv_window - unread
        if missing * 2 >= window:
            stream.recv_window += missing
            self._put(window_frame(stream.stream_id, missing))

    def _account_message(self, stream: Stream, message: bytes) -> None:
        cost = len(message) + _MESSAGE_OVERHEAD
        stream.unread += cost
        self.buffered_bytes += cost

    def consumed(self, stream: Stream, message: bytes) -> None:
        """Record that the handler consumed a message, and release its share of the window."""
        if stream.unread:
            cost = len(message) + _MESSAGE_OVERHEAD
            stream.unread -= cost
            self.buffered_bytes -= cost
            if stream.remote_open and not self.closed and stream.stream_id in self.streams:
                self._grant(stream)

    def _drop_partial(self, stream: PartialRequest | Stream) -> None:
        self.buffered_bytes -= stream.reader.pending
        stream.reader.clear()

    def _release_buffers(self, stream: UnaryRequest | PartialRequest | Outgoing) -> None:
        if not isinstance(stream, PartialRequest | Stream):
            return
        self._drop_partial(stream)
        if isinstance(stream, Stream):
            self.buffered_bytes -= stream.unread
            stream.unread = 0
        elif stream.message is not None:
            self.buffered_bytes -= len(stream.message)
            stream.message = None

    def _emit_reset(self, stream: Stream) -> None:
        self._events.append(StreamReset(stream))

    # -- frames --------------------------------------------------------------------------------------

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

    def _on_control(self, kind: int, flags: int, stream_id: int, payload: bytes) -> None:
        if kind == FrameType.WINDOW_UPDATE:
            self._on_window_update(stream_id, payload)
        elif kind == FrameType.RST_STREAM:
            self._on_reset(stream_id, payload)
        elif kind == FrameType.PING:
            self._on_ping(flags, stream_id, payload)
        elif kind == FrameType.SETTINGS:
            self._on_settings(flags, stream_id, payload)
        elif kind == FrameType.PRIORITY:
            self._on_priority(stream_id, payload)
        elif kind == FrameType.GOAWAY:
            self._on_goaway(stream_id, payload)
        elif kind == FrameType.PUSH_PROMISE:
            raise ConnectionFault(ErrorCode.PROTOCOL_ERROR, "PUSH_PROMISE from a client")
        else:
            self._spend_nuisance(1.0)  # unknown types must be ignored

    def _on_priority(self, stream_id: int, payload: bytes) -> None:
        self._spend_nuisance(1.0)
        if stream_id == 0:
            raise ConnectionFault(ErrorCode.PROTOCOL_ERROR, "PRIORITY on stream 0")
        if len(payload) != 5:
            raise StreamFault(stream_id, ErrorCode.FRAME_SIZE_ERROR, "invalid PRIORITY size")
        if int.from_bytes(payload[:4], "big") & MAX_WINDOW == stream_id:
            raise StreamFault(stream_id, ErrorCode.PROTOCOL_ERROR, "stream depends on itself")

    def _on_reset(self, stream_id: int, payload: bytes) -> None:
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

    def _on_goaway(self, stream_id: int, payload: bytes) -> None:
        if stream_id:
            raise ConnectionFault(ErrorCode.PROTOCOL_ERROR, "GOAWAY on a stream")
        if len(payload) < 8:
            raise ConnectionFault(ErrorCode.FRAME_SIZE_ERROR, "invalid GOAWAY size")
        self._spend_nuisance(1.0)

    def _on_window_update(self, stream_id: int, payload: bytes) -> None:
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
