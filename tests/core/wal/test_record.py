"""The bytes of a WAL record."""

from __future__ import annotations

import struct

import pytest

from tercet.core.errors import Corruption
from tercet.core.raft.types import Entry
from tercet.core.wal import (
    SECTOR,
    Position,
    Record,
    WrongDirectory,
    encode_record,
    read_record,
)
from tercet.core.wal.format import checksum
from tercet.core.wal.record import frame_at

START = Position(seed=7, offset=0, crc=9)
EMPTY_PAYLOAD = b"\x92\xc0\x90"  # [nil, []] in MessagePack


def record_of(payload: bytes, kind: int = 1) -> bytes:
    """Encode an unmasked record at ``START``, as the docstring of ``core.wal.record`` specifies it."""
    first = struct.pack("<IBB", len(payload), kind, 0)
    crc = checksum(
        struct.pack("<Q", START.offset) + first + struct.pack("<I", START.crc) + payload, START.seed
    )
    padding_bytes = 8 - len(payload) % 8
    header = first + struct.pack("<HII", checksum(first) & 0xFFFF, START.crc, crc)
    return header + payload + bytes([padding_bytes]) * padding_bytes


def test_record_has_the_documented_layout() -> None:
    assert encode_record(START, None, ())[0] == record_of(EMPTY_PAYLOAD)
    assert encode_record(START, None, (), (5, 3))[0] == record_of(b"\x93\xc0\x90\x92\x05\x03")


def test_record_of_a_newer_kind_is_rejected() -> None:
    with pytest.raises(WrongDirectory):
        read_record("segment", record_of(EMPTY_PAYLOAD, kind=2), START)


def test_undecodable_record_is_corruption() -> None:
    with pytest.raises(Corruption):
        read_record("segment", record_of(b"\xc1"), START)


def test_kind_zero_or_a_partial_header_is_no_record() -> None:
    assert read_record("segment", record_of(EMPTY_PAYLOAD, kind=0), START) is None
    assert read_record("segment", record_of(EMPTY_PAYLOAD)[:8], START) is None


@pytest.mark.parametrize(("run_count", "mask"), [(1, 1), (255, 255), (256, 0)])
def test_mask_is_the_lowest_byte_that_fills_no_sector(run_count: int, mask: int) -> None:
    entries = (Entry(1, 1, b"".join(bytes([byte]) * SECTOR for byte in range(run_count))),)
    data, end = encode_record(START, None, entries)
    frame = frame_at(data, 0)
    assert frame is not None and frame.mask == mask
    assert read_record("segment", data, START) == (Record(None, entries), end)
