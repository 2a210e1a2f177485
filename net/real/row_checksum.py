"""Checksums for the rows of a backend: LMDB has none, and would give back a flipped bit as if it were right.

A stored row is a marker byte, CRC-32C over its key and its value, and the value.
"""

from __future__ import annotations

from struct import Struct as Layout
from typing import Final

import google_crc32c

__all__ = ["SEAL_BYTES", "ChecksumError", "seal", "unseal"]

_MARK: Final = 0xC1
_HEAD: Final = Layout(">BI")
#: What a seal takes in front of the value.
SEAL_BYTES: Final = _HEAD.size


class ChecksumError(Exception):
    """A row is not what was written."""


def seal(key: bytes, value: bytes) -> bytes:
    """The value as it is stored under that key."""
    return _HEAD.pack(_MARK, google_crc32c.extend(google_crc32c.value(key), value)) + value


def unseal(key: bytes, stored: memoryview) -> memoryview:
    """The value of a stored row, without a copy.

    Raises:
        Unsealed: key or value have changed since they were written.
    """
    if len(stored) < _HEAD.size or stored[0] != _MARK:
        raise ChecksumError
    value = stored[_HEAD.size :]
    if google_crc32c.extend(google_crc32c.value(key), value) != _HEAD.unpack_from(stored)[1]:
        raise ChecksumError
    return value
