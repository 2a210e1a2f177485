"""Row checksums for the backend. LMDB has none and would silently return corrupt data.

A stored row consists of a marker byte, a CRC-32C of the key and value, and the value.
"""

from __future__ import annotations

from struct import Struct as Layout
from typing import Final

import google_crc32c

__all__ = ["CHECKSUM_BYTES", "ChecksumError", "add_checksum", "verify_checksum"]

_MARK: Final = 0xC1
_HEAD: Final = Layout(">BI")
#: Size of the header that precedes the value.
CHECKSUM_BYTES: Final = _HEAD.size


class ChecksumError(Exception):
    """A row does not match its checksum."""


def add_checksum(key: bytes, value: bytes) -> bytes:
    """Return the value prefixed with its checksum header."""
    return _HEAD.pack(_MARK, google_crc32c.extend(google_crc32c.value(key), value)) + value


def verify_checksum(key: bytes, stored: memoryview) -> memoryview:
    """Verify a stored row and return its value without copying.

    Raises:
        ChecksumError: The key or value is corrupt.
    """
    if len(stored) < _HEAD.size or stored[0] != _MARK:
        raise ChecksumError
    value = stored[_HEAD.size :]
    if google_crc32c.extend(google_crc32c.value(key), value) != _HEAD.unpack_from(stored)[1]:
        raise ChecksumError
    return value
