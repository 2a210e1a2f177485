"""The frame-independent parts of gRPC over HTTP/2: statuses, timeouts, message prefixes and error texts.

A message consists of a compression flag byte, a 4-byte length and the payload. A status is sent in the
trailers ``grpc-status`` and ``grpc-message`` (percent-encoded). Error texts match grpc-go because etcd's
clients compare them.

Source: https://github.com/grpc/grpc/blob/master/doc/PROTOCOL-HTTP2.md
"""

from __future__ import annotations

import struct
from collections.abc import Iterable

from ..rpc_errors import RpcRejected, Status
from .compression import GZIP, decompress_if_tiny

#: Maximum size of a request message: etcd's gRPC limit. etcd's own request check is lower, 1.5 MiB.
MAX_MESSAGE_BYTES = 2 * 1024 * 1024

_PREFIX = struct.Struct(">BI")  # the compression flag and the length
PREFIX_BYTES = _PREFIX.size


def frame_message(message: bytes) -> bytes:
    """Return the uncompressed message with its 5-byte prefix."""
    return _PREFIX.pack(0, len(message)) + message


def frame_messages(messages: Iterable[bytes]) -> bytes:
    """Like ``frame_message``, for consecutive messages."""
    parts = []
    pack = _PREFIX.pack
    for message in messages:
        parts.append(pack(0, len(message)))
        parts.append(message)
    return b"".join(parts)


def message_prefix(size: int) -> bytes:
    """Return the prefix of an uncompressed message of ``size`` bytes."""
    return _PREFIX.pack(0, size)


def check_prefix(flag: int, length: int, limit: int, encoding: str) -> None:
    """Validate a message prefix.

    Raises:
        RpcRejected: the message has an unknown compression or format, or exceeds ``limit`` bytes.
    """
    if flag == 1 and encoding != GZIP:
        if encoding in ("", "identity"):
            text = "grpc: compressed flag set with identity or empty encoding"
            raise RpcRejected(Status.INTERNAL, text)
        text = f'grpc: Decompressor is not installed for grpc-encoding "{encoding}"'
        raise RpcRejected(Status.UNIMPLEMENTED, text)
    if flag > 1:
        raise RpcRejected(Status.INTERNAL, f"grpc: received unexpected payload format {flag}")
    if length > limit:
        text = f"grpc: received message larger than max ({length} vs. {limit})"
        raise RpcRejected(Status.RESOURCE_EXHAUSTED, text)


class MessageReader:
    """Splits one stream's DATA into messages. Buffers at most one incomplete message (limit + 5 bytes)."""

    __slots__ = ("_buffer", "_encoding", "_expected", "_limit", "pending")

    def __init__(self, limit: int, encoding: str) -> None:
        self._buffer = bytearray()
        self._limit = limit
        self._encoding = encoding
        self._expected = 0  # total size of the incomplete message; 0: prefix not yet received
        #: The number of buffered bytes of an incomplete message.
        self.pending = 0

    @property
    def expected(self) -> int:
        """The total bytes of the incomplete message, with its prefix; 0 until the prefix is complete."""
        return self._expected

    def clear(self) -> None:
        """Discard the incomplete message."""
        self._buffer.clear()
        self.pending = 0
        self._expected = 0

    def feed(self, data: bytes) -> list[bytes]:
        """Consume bytes of the stream and return the messages that they complete.

        A message with gzip is returned as ``decompress_if_tiny`` returns it.

        Raises:
            RpcRejected: a message is invalid; the stream cannot be read any further.
        """
        # The fast path: ``data`` is exactly one uncompressed message, which needs no buffer.
        size = len(data) - PREFIX_BYTES
        may_be_one_message = not self.pending and 0 <= size <= self._limit
        if may_be_one_message and _PREFIX.unpack_from(data) == (0, size):
            return [data[PREFIX_BYTES:]]
        buffer = self._buffer
        buffer += data
        self.pending += len(data)
        messages: list[bytes] = []
        position = 0
        while True:
            if not self._expected:  # a new message starts with its prefix
                if len(buffer) - position < PREFIX_BYTES:
                    break
                flag, length = _PREFIX.unpack_from(buffer, position)
                check_prefix(flag, length, self._limit, self._encoding)
                self._expected = length + PREFIX_BYTES
            if len(buffer) - position < self._expected:
                break
            message_end = position + self._expected
            message = bytes(memoryview(buffer)[position + PREFIX_BYTES : message_end])
            is_compressed = buffer[position]
            messages.append(decompress_if_tiny(message) if is_compressed else message)
            position = message_end
            self._expected = 0
        if position:
            del buffer[:position]
            self.pending -= position
        return messages


_UNITS = {"H": 3600.0, "M": 60.0, "S": 1.0, "m": 1e-3, "u": 1e-6, "n": 1e-9}


def parse_timeout(text: str) -> float:
    """Convert a ``grpc-timeout`` value (1 to 8 digits and a unit from ``HMSmun``) to seconds.

    Raises:
        ValueError: the value is malformed.
    """
    digits = text[:-1]
    unit = _UNITS.get(text[-1:])
    if unit is None or not 1 <= len(digits) <= 8 or not (digits.isascii() and digits.isdigit()):
        raise ValueError(f"malformed grpc-timeout: {text!r}")
    return int(digits) * unit


def percent_encode(text: str) -> bytes:
    """Encode a text for ``grpc-message``: ``%`` and UTF-8 bytes other than printable ASCII become %XX."""
    raw = text.encode("utf-8", "replace")
    return b"".join(
        bytes((byte,)) if 0x20 <= byte <= 0x7E and byte != ord("%") else b"%%%02X" % byte for byte in raw
    )
