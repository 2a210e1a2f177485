"""Segment headers: damage and other format versions."""

from __future__ import annotations

import struct

import pytest

from tercet.core.data_format import DATA_FORMAT, UnsupportedFormat
from tercet.core.errors import Corruption
from tercet.core.wal import (
    HEADER_BYTES,
    decode_header,
)
from tercet.core.wal.format import checksum

from tests.support.core.wal_segments import Log

FIELDS_BYTES = 64


def header_with(magic: bytes, version: int) -> bytes:
    fields = struct.pack("<8sI", magic, version) + Log().file[12:FIELDS_BYTES]
    return (fields + struct.pack("<I", checksum(fields))).ljust(HEADER_BYTES, b"\0")


def test_damage_to_any_byte_of_a_header_is_corruption() -> None:
    for offset in range(HEADER_BYTES):
        data = bytearray(Log().file)
        data[offset] ^= 1
        with pytest.raises(Corruption, match="offset 0:"):
            decode_header("segment", bytes(data))


def test_intact_header_of_a_newer_format_is_not_corruption() -> None:
    with pytest.raises(UnsupportedFormat):
        decode_header("segment", header_with(b"TERCETWL", DATA_FORMAT + 1))


def test_file_of_another_kind_has_no_format_version() -> None:
    with pytest.raises(Corruption):
        decode_header("segment", header_with(b"OTHERAPP", DATA_FORMAT + 1))
