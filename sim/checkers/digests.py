"""Digests that replace the large values in a dump of the state.

A run keeps many dumps until its end, and each one from a disk has new objects for all values. With copies,
the memory of a run would grow with the square of its data.
"""

from __future__ import annotations

from typing import Final, TypeVar

import google_crc32c
import msgspec

#: A value with more bytes or characters becomes a digest.
SMALL_MAX: Final = 1024
#: A report shows at most this many bytes of a value.
_HEAD_BYTES: Final = 160

TextT = TypeVar("TextT", bytes, str)


class Digest(msgspec.Struct, frozen=True, gc=False):
    """The size in bytes, the CRC-32C and the first bytes of a value."""

    size: int
    checksum: int
    head: bytes

    def __repr__(self) -> str:
        return f"<{self.size:,} bytes with CRC {self.checksum:08x}: {self.head!r}...>"


def digest_of(data: bytes, header_bytes: int = 0) -> Digest:
    """Return the digest of ``data``. Its head is longer by ``header_bytes``, which precede the content."""
    return Digest(len(data), google_crc32c.value(data), data[: header_bytes + _HEAD_BYTES])


def small_or_digest(value: TextT) -> TextT | Digest:
    """Return a small value itself, and the digest of a large one."""
    if len(value) <= SMALL_MAX:
        return value
    return digest_of(value.encode(errors="surrogatepass") if isinstance(value, str) else value)
