"""Sans-I/O HTTP/2 for a gRPC client: framing, and flow control in both directions.

Every gRPC stream has the same shape: the client sends HEADERS and DATA, and receives HEADERS, DATA and
trailing HEADERS. This module supports only that shape and shares its frame and HPACK code with the server in
``core.wire``. It needs 20% of the time of a general-purpose library, with which simulations would spend 25%
of their time in the clients.

``receive`` returns events as (kind, stream ID, value) tuples, which the connection dispatches to its calls.
"""

from __future__ import annotations

import struct
from typing import Final, TypeAlias

from tercet.core.errors import Rejected
from tercet.core.wire.http2.frames import (
    DEFAULT_WINDOW,
    FRAME,
    FRAME_BYTES,
    MAX_STREAM_ID,
    MAX_WINDOW,
    PREFACE,
    Flag,
    FrameType,
    Setting,
    headers_frames,
    reset_frame,
    settings_frame,
    window_frame,
)
from tercet.core.wire.http2.hpack import Field, HeaderDecoder, HeaderListTooLarge, HpackError, encode_plain

STREAM_WINDOW: Final = 1 << 20
CONNECTION_WINDOW: Final = 16 << 20
#: The largest frame and the largest header block that the client accepts.
FRAME_BYTES_MAX: Final = 16384
BLOCK_BYTES_MAX: Final = 65536
CACHED_BLOCKS: Final = 256

#: One of ("data", id, bytes), ("headers", id, fields), ("end", id, None), ("reset", id, code),
#: ("window", id, None) when a send window has opened (id 0: of any stream), and ("goaway", last id, None).
Event: TypeAlias = tuple[str, int, object]

_SETTINGS_ACK: Final = FRAME.pack(0, 0, FrameType.SETTINGS, Flag.ACK, 0)


class FramingError(Rejected):
    """The server violated the HTTP/2 protocol. The connection must be closed."""


class ClientFraming:
    """The HTTP/2 state of one connection. Send ``take_output()`` after every method that may write."""

    def __init__(self, authority: str) -> None:
        """Queue the preface and the client's settings. The server's limits start at their defaults."""
        self._authority = authority.encode()
        self._request_blocks: dict[tuple[str, tuple[tuple[str, str], ...]], bytes] = {}
        self._decoder = HeaderDecoder()
        self._decoded_blocks: dict[bytes, list[Field]] = {}
        self._buffer = b""
        self._block = b""  # a header block that awaits CONTINUATION frames
        self._block_stream = 0
        self._block_ends_stream = False
        self._next_stream = 1
        self.has_settings = False  # the server's first SETTINGS frame has arrived
        self._send_window = DEFAULT_WINDOW  # the connection's send window
        self._stream_windows: dict[int, int] = {}  # the send window of each open stream
        self._initial_window = DEFAULT_WINDOW
        self._frame_bytes = 16384  # the server's maximum frame size
        self.streams_max = 100  # the limit on open streams; a guess until the server's SETTINGS arrive
        #: The bytes received since the last WINDOW_UPDATE: on the connection, and on each stream.
        self._unacknowledged_bytes = 0
        self._unacknowledged_by_stream: dict[int, int] = {}
        self._output: list[bytes] = [
            PREFACE,
            settings_frame(
                (
                    (Setting.ENABLE_PUSH, 0),
                    (Setting.INITIAL_WINDOW_SIZE, STREAM_WINDOW),
                    (Setting.MAX_HEADER_LIST_SIZE, BLOCK_BYTES_MAX),
                )
            ),
            window_frame(0, CONNECTION_WINDOW - DEFAULT_WINDOW),
        ]

    def take_output(self) -> bytes:
        """Return and clear the bytes that are ready to be sent."""
        output = self._output
        self._output = []
        return output[0] if len(output) == 1 else b"".join(output)

    def open(self, path: str, metadata: tuple[tuple[str, str], ...]) -> int:
        """Open a stream and return its ID, or 0 if the connection is at its stream limit."""
        if len(self._stream_windows) >= self.streams_max or self._next_stream > MAX_STREAM_ID:
            return 0
        stream_id = self._next_stream
        self._next_stream += 2
        self._stream_windows[stream_id] = self._initial_window
        block = self._request_blocks.get((path, metadata))
        if block is None:
            if len(self._request_blocks) >= CACHED_BLOCKS:
                self._request_blocks.clear()
            block = self._request_blocks[path, metadata] = self._request_block(path, metadata)
        self._output.append(headers_frames(stream_id, block, False, self._frame_bytes))
        return stream_id

    def send(self, stream_id: int, data: bytes, end: bool) -> int:
        """Send as much of ``data`` as the windows allow, and return the number of bytes sent.

        With ``end``, the frame that carries the last byte has END_STREAM set.
        """
        if stream_id not in self._stream_windows:
            return len(data)  # the stream is closed, so the data is discarded
        # The server's SETTINGS can make the window of an open stream negative.
        allowed = max(0, min(len(data), self._send_window, self._stream_windows[stream_id]))
        if data and not allowed:
            return 0
        self._send_window -= allowed
        self._stream_windows[stream_id] -= allowed
        for start in range(0, allowed or 1, self._frame_bytes):  # empty data still needs a frame
            part = data[start : min(start + self._frame_bytes, allowed)]
            ends_stream = end and start + len(part) == len(data)
            size = len(part)
            flags = Flag.END_STREAM if ends_stream else 0
            self._output.append(FRAME.pack(size >> 8, size & 255, FrameType.DATA, flags, stream_id) + part)
        return allowed

    def reset(self, stream_id: int, code: int) -> None:
        """Reset a stream."""
        if self._drop_stream(stream_id):
            self._output.append(reset_frame(stream_id, code))

    def ping(self) -> None:
        """Send a PING."""
        self._output.append(FRAME.pack(0, 8, FrameType.PING, 0, 0) + bytes(8))

    def receive(self, data: bytes) -> list[Event]:
        """Parse received bytes and return the resulting events. Raises ``FramingError``."""
        if self._buffer:
            data = self._buffer + data
        events: list[Event] = []
        position = 0
        end = len(data)
        while end - position >= FRAME_BYTES:
            size_high, size_low, kind, flags, stream_id = FRAME.unpack_from(data, position)
            start = position + FRAME_BYTES
            size = size_high << 8 | size_low
            if size > FRAME_BYTES_MAX:
                if data.startswith(b"HTTP/1.1 403", position):  # see ``net.real.own_user``
                    raise FramingError("the server responded with HTTP/1, and forbids this user access")
                if data.startswith(b"HTTP/1", position):  # a node that waits for its peers serves only probes
                    raise FramingError("the server responded with HTTP/1; it may still be starting")
                raise FramingError(f"frame of {size} bytes exceeds the limit of {FRAME_BYTES_MAX}")
            if start + size > end:  # the frame is incomplete
                break
            position = start + size
            self._handle_frame(kind, flags, stream_id & MAX_STREAM_ID, data[start:position], events)
        self._buffer = data[position:]
        # Return the connection's credit in large steps, whether or not the data has been read. The window of
        # each stream limits what a slow reader buffers.
        if self._unacknowledged_bytes >= CONNECTION_WINDOW // 4:
            self._output.append(window_frame(0, self._unacknowledged_bytes))
            self._unacknowledged_bytes = 0
        return events

    # Frames.

    def _handle_frame(
        self, kind: int, flags: int, stream_id: int, payload: bytes, events: list[Event]
    ) -> None:
        """Handle one complete frame, and append its events. Frames of other types are ignored."""
        if self._block_stream and kind != FrameType.CONTINUATION:
            raise FramingError("a header block was interrupted")
        if kind == FrameType.DATA:
            self._handle_data(flags, stream_id, payload, events)
        elif kind == FrameType.HEADERS:
            block = _unpadded(flags, payload)
            if flags & Flag.PRIORITY:
                block = block[5:]  # skip the stream dependency and the weight
            self._block = block
            self._block_stream = stream_id
            self._block_ends_stream = bool(flags & Flag.END_STREAM)
            self._finish_block_if_complete(flags, events)
        elif kind == FrameType.CONTINUATION:
            if stream_id != self._block_stream or not stream_id:
                raise FramingError("CONTINUATION without a preceding HEADERS frame")
            self._block += payload
            if len(self._block) > BLOCK_BYTES_MAX:
                raise FramingError("a header block is too long")
            self._finish_block_if_complete(flags, events)
        elif kind == FrameType.WINDOW_UPDATE:
            self._handle_window_update(stream_id, payload, events)
        elif kind == FrameType.SETTINGS:
            self._handle_settings(flags, payload, events)
        elif kind == FrameType.PING:
            if len(payload) != 8:
                raise FramingError("PING payload must be 8 bytes")
            if not flags & Flag.ACK:
                self._output.append(FRAME.pack(0, 8, FrameType.PING, Flag.ACK, 0) + payload)
        elif kind == FrameType.RST_STREAM:
            if len(payload) != 4:
                raise FramingError("RST_STREAM payload must be 4 bytes")
            if self._drop_stream(stream_id):
                events.append(("reset", stream_id, int.from_bytes(payload, "big")))
        elif kind == FrameType.GOAWAY:
            if len(payload) < 8:
                raise FramingError("GOAWAY payload must be at least 8 bytes")
            events.append(("goaway", int.from_bytes(payload[:4], "big") & MAX_STREAM_ID, None))
        elif kind == FrameType.PUSH_PROMISE:
            raise FramingError("the server sent PUSH_PROMISE although push is disabled")

    def _handle_data(self, flags: int, stream_id: int, payload: bytes, events: list[Event]) -> None:
        """Count a DATA frame against the receive windows, and report its data if the stream is open."""
        size = len(payload)
        # The connection's window also counts padding, and the frames of streams that are closed.
        self._unacknowledged_bytes += size
        if self._unacknowledged_bytes > CONNECTION_WINDOW:
            raise FramingError("the server exceeded the connection's flow-control window")
        if stream_id not in self._stream_windows:
            return
        data = _unpadded(flags, payload) if flags & Flag.PADDED else payload
        if data:
            events.append(("data", stream_id, data))
        if flags & Flag.END_STREAM:
            self._drop_stream(stream_id)
            events.append(("end", stream_id, None))
            return
        self._unacknowledged_by_stream[stream_id] = self._unacknowledged_by_stream.get(stream_id, 0) + size

    def replenish_window(self, stream_id: int, unread: int) -> bool:
        """Queue a WINDOW_UPDATE if the reader has consumed enough of the stream. Return whether it did.

        ``unread`` is the number of received bytes that the reader has not consumed. They get no credit yet.
        """
        consumed = self._unacknowledged_by_stream.get(stream_id, 0) - unread
        if consumed < STREAM_WINDOW // 4:
            return False
        self._output.append(window_frame(stream_id, consumed))
        self._unacknowledged_by_stream[stream_id] = unread
        return True

    def _finish_block_if_complete(self, flags: int, events: list[Event]) -> None:
        """If ``flags`` has END_HEADERS, decode the header block and report it.

        A server repeats the same few blocks, so their fields are cached until the HPACK table changes.
        """
        if not flags & Flag.END_HEADERS:
            return
        stream_id = self._block_stream
        block = self._block
        self._block_stream = 0
        self._block = b""
        fields = self._decoded_blocks.get(block)
        if fields is None:
            try:
                fields = self._decoder.decode(block)
            except (HpackError, HeaderListTooLarge) as error:
                raise FramingError(str(error)) from error
            if self._decoder.changed or len(self._decoded_blocks) >= CACHED_BLOCKS:
                self._decoded_blocks.clear()
            if not self._decoder.changed:  # a block that changes the table must be decoded every time
                self._decoded_blocks[block] = fields
        if stream_id in self._stream_windows:
            events.append(("headers", stream_id, fields))
            if self._block_ends_stream:
                self._drop_stream(stream_id)
                events.append(("end", stream_id, None))

    def _handle_window_update(self, stream_id: int, payload: bytes, events: list[Event]) -> None:
        """Enlarge the send window of a stream, or of the connection if ``stream_id`` is 0."""
        increment = int.from_bytes(payload, "big") & MAX_WINDOW
        if len(payload) != 4 or not increment:
            raise FramingError("WINDOW_UPDATE must be 4 bytes with a nonzero increment")
        if stream_id == 0:
            self._send_window += increment
        elif stream_id in self._stream_windows:
            self._stream_windows[stream_id] += increment
        events.append(("window", stream_id, None))

    def _handle_settings(self, flags: int, payload: bytes, events: list[Event]) -> None:
        """Apply and acknowledge the server's limits. A new initial window also changes open streams."""
        if flags & Flag.ACK:
            return
        if not self.has_settings:
            self.has_settings = True
            self.streams_max = MAX_STREAM_ID  # etcd names no limit
        if len(payload) % 6:
            raise FramingError("SETTINGS payload must be a multiple of 6 bytes")
        for key, value in struct.iter_unpack(">HI", payload):
            if key == Setting.INITIAL_WINDOW_SIZE:
                if value > MAX_WINDOW:
                    raise FramingError(f"initial window size must be <= {MAX_WINDOW}, got {value}")
                for stream_id in self._stream_windows:
                    self._stream_windows[stream_id] += value - self._initial_window
                self._initial_window = value
            elif key == Setting.MAX_FRAME_SIZE:
                if not 16384 <= value < 2**24:
                    raise FramingError(f"maximum frame size must be >= 16384 and < 2**24, got {value}")
                self._frame_bytes = value
            elif key == Setting.MAX_CONCURRENT_STREAMS:
                self.streams_max = value
        self._output.append(_SETTINGS_ACK)
        events.append(("window", 0, None))

    def _drop_stream(self, stream_id: int) -> bool:
        """Drop a stream's state. Return False if the stream was already closed."""
        self._unacknowledged_by_stream.pop(stream_id, None)
        return self._stream_windows.pop(stream_id, None) is not None

    def _request_block(self, path: str, metadata: tuple[tuple[str, str], ...]) -> bytes:
        """Return the header block of a gRPC request. It does not use the HPACK table, so it can be reused."""
        fields = [
            (b":method", b"POST"),
            (b":scheme", b"http"),
            (b":path", path.encode()),
            (b":authority", self._authority),
            (b"content-type", b"application/grpc"),
            (b"te", b"trailers"),
            (b"user-agent", b"tercet"),
        ]
        return encode_plain([*fields, *((name.encode(), value.encode()) for name, value in metadata)])


def _unpadded(flags: int, payload: bytes) -> bytes:
    """Return a frame's payload without its padding, whose length is the first byte."""
    if not flags & Flag.PADDED:
        return payload
    if not payload or payload[0] >= len(payload):
        raise FramingError("frame padding exceeds the payload")
    return payload[1 : len(payload) - payload[0]]
