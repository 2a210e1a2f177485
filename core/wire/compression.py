"""Decompression of gRPC messages with gzip, in steps whose time and memory are bounded.

A message of 2 KiB can expand to 2 MiB, and one read can contain a hundred of them. So only a tiny message is
decompressed when it arrives. Any other one remains ``Compressed`` until the driver has measured it, and has
reserved memory for that size. The size that gzip stores in its trailer is not trusted.

Source: RFC 1952; https://github.com/grpc/grpc/blob/master/doc/compression.md. Error texts match grpc-go.
"""

from __future__ import annotations

import zlib
from collections.abc import Generator, Iterator
from typing import Final

from ..rpc_errors import RpcRejected, Status

GZIP: Final = "gzip"
#: A message that is at most this long, both compressed and decompressed, needs no steps and no reservation.
TINY_BYTES: Final = 256
_INPUT_BYTES: Final = 16 << 10  # per step
_OUTPUT_BYTES: Final = 128 << 10  # per step
_GZIP_FORMAT: Final = 16 + zlib.MAX_WBITS


class Compressed(bytes):
    """A message that is still compressed."""

    __slots__ = ()


def decompress_if_tiny(message: bytes) -> bytes:
    """Return the content of a tiny message, and any other one as ``Compressed``. Raises as ``measure``."""
    if len(message) > TINY_BYTES:
        return Compressed(message)
    content = b""
    for piece in _pieces(message, TINY_BYTES + 1):
        content += piece
        if len(content) > TINY_BYTES:
            return Compressed(message)
    return content


def measure(message: Compressed, limit: int) -> Generator[None, None, int]:
    """Return the decompressed size in bytes, without keeping the content. Yields after each step.

    Raises:
        RpcRejected: The message is not valid gzip, or its content exceeds ``limit`` bytes.
    """
    size = 0
    for piece in _pieces(message, _OUTPUT_BYTES):
        size += len(piece)
        if size > limit:
            raise too_large(limit)
        yield
    return size


def decompress(message: Compressed) -> Generator[None, None, bytes]:
    """Return the content of a message that ``measure`` has accepted. Yields after each step."""
    pieces = []
    for piece in _pieces(message, _OUTPUT_BYTES):
        pieces.append(piece)
        yield
    return b"".join(pieces)


def too_large(limit: int) -> RpcRejected:
    """Return the error for a message whose content exceeds ``limit`` bytes."""
    text = f"grpc: received message after decompression larger than max {limit}"
    return RpcRejected(Status.RESOURCE_EXHAUSTED, text)


def _pieces(message: bytes, piece_bytes: int) -> Iterator[bytes]:
    """Yield the content in pieces of at most ``piece_bytes``. As in Go, several gzip members may follow."""
    position = 0
    decompressor = zlib.decompressobj(_GZIP_FORMAT)
    while not decompressor.eof or position < len(message):
        if decompressor.eof:
            decompressor = zlib.decompressobj(_GZIP_FORMAT)
        data = message[position : position + _INPUT_BYTES]
        try:
            piece = decompressor.decompress(data, piece_bytes)
        except zlib.error as error:
            raise _invalid(str(error)) from None
        if not (data or piece or decompressor.eof):
            raise _invalid("unexpected EOF")
        unused = decompressor.unused_data if decompressor.eof else decompressor.unconsumed_tail
        position += len(data) - len(unused)
        yield piece


def _invalid(reason: str) -> RpcRejected:
    return RpcRejected(Status.INTERNAL, f"grpc: failed to read decompressed data: {reason}")
