"""WAL recovery: snapshots, the next index, the window of entries, and a damaged last record."""

from __future__ import annotations

import pytest

from tercet.core.errors import Corruption
from tercet.core.raft.log import ENTRY_OVERHEAD_BYTES
from tercet.core.raft.types import Entry, HardState
from tercet.core.wal import (
    HEADER_BYTES,
    SECTOR,
    Recovery,
    Torn,
    encode_record,
)

from tests.support.core.wal_segments import CAPACITY, OWNER, Log, read


def entries(first: int, last: int) -> list[Entry]:
    return [Entry(1, index) for index in range(first, last + 1)]


def read_with_window(log: Log, entry_count: int) -> Recovery:
    recovery = Recovery(OWNER, window_bytes=entry_count * ENTRY_OVERHEAD_BYTES)
    recovery.feed(log.name, log.file, last=True)
    return recovery


def test_next_index_follows_the_header_the_entries_or_the_snapshot() -> None:
    assert read().next_index == 1
    log = Log(3, first_index=7)
    assert read(log.file).next_index == 7
    assert read(log.add(None, *entries(7, 9)).file).next_index == 10
    assert read(log.add(None, Entry(2, 8)).file).next_index == 9
    assert read(log.add(None, base=(20, 2)).file).next_index == 21


def test_highest_index_of_a_segment_includes_replaced_entries() -> None:
    first = Log().add(None, *entries(1, 5)).add(None, Entry(2, 2))
    second = Log(1, 3, first.position.crc).add(HardState(3))
    third = Log(2, 3, second.position.crc).add(None, Entry(3, 3))
    recovery = read(first.file, second.file, third.file)
    assert (recovery.highest, recovery.records) == ([5, 0, 3], 4)


def test_snapshot_discards_all_entries_and_keeps_the_vote() -> None:
    recovery = read(Log().add(HardState(2, 3), *entries(1, 9)).add(None, base=(5, 2)).file)
    assert (recovery.base, recovery.entries, recovery.hard_state) == ((5, 2), [], HardState(2, 3))


@pytest.mark.parametrize("last", [5, 7])
@pytest.mark.parametrize("index", range(4, 10))
def test_entry_must_follow_the_snapshot_without_a_gap(last: int, index: int) -> None:
    log = Log().add(None, *entries(6, last), base=(5, 1)).add(None, Entry(2, index))
    if 5 < index <= last + 1:
        assert read(log.file).entries == [*entries(6, index - 1), Entry(2, index)]
    else:
        with pytest.raises(Corruption):
            read(log.file)


def test_empty_segment_needs_another_one_with_the_vote() -> None:
    first = Log().add(HardState(2, 3))
    empty = Log(1, 1, first.position.crc)
    third = Log(2, 1, first.position.crc).add(HardState(2, 3))
    assert read(first.file, empty.file).hard_state == HardState(2, 3)
    assert read(empty.file, third.file).hard_state == HardState(2, 3)
    with pytest.raises(Corruption, match="offset 0:"):
        read(empty.file)


@pytest.mark.parametrize(("sequence", "previous_crc"), [(2, 0), (1, 5)])
def test_broken_chain_is_reported_at_the_start_of_the_later_segment(sequence: int, previous_crc: int) -> None:
    with pytest.raises(Corruption, match="segment-1, offset 0:"):
        read(Log().file, Log(sequence, 1, previous_crc).add(None).file)


@pytest.mark.parametrize(("last", "commit", "omitted"), [(6, 6, 0), (7, 7, 3), (7, 2, 2)])
def test_committed_entries_are_omitted_beyond_twice_the_window(last: int, commit: int, omitted: int) -> None:
    recovery = read_with_window(Log().add(HardState(1, 0, commit), *entries(1, last)), 3)
    assert (recovery.omitted, recovery.entries) == (omitted, entries(omitted + 1, last))


def test_snapshot_empties_the_window() -> None:
    log = Log().add(HardState(1, 0, 9), *entries(1, 9))
    log.add(HardState(1, 0, 26), *entries(21, 26), base=(20, 1))
    recovery = read_with_window(log, 3)
    assert (recovery.omitted, recovery.entries) == (0, entries(21, 26))


def test_damage_to_any_byte_of_the_last_record_is_not_a_torn_write() -> None:
    log = Log().add(None, Entry(1, 1, b"a" * 440)).add(None, Entry(1, 2, b"b" * 60))
    start, end = log.ends[-2:]
    assert start // SECTOR < end // SECTOR
    for offset in range(start, end):
        data = bytearray(log.file)
        data[offset] ^= 0x10
        with pytest.raises(Corruption, match=f"offset {start}:"):
            read(bytes(data))


def test_header_inside_a_torn_record_does_not_cause_a_read_of_its_length() -> None:
    class Segment:
        def __len__(self) -> int:
            return len(data)

        def __getitem__(self, span: slice) -> bytes:
            assert span.stop < claimed_bytes
            return data[span]

    claimed_bytes = 1 << 20
    log = Log()
    record, _ = encode_record(log.position, None, (Entry(1, 1, b"a" * claimed_bytes),))
    data = (log.file[: HEADER_BYTES + SECTOR] + record[:100]).ljust(CAPACITY, b"\0")
    recovery = Recovery(OWNER)
    recovery.feed(log.name, Segment(), last=True)
    assert recovery.tail is not None
    assert recovery.tail.torn == Torn(HEADER_BYTES, HEADER_BYTES + SECTOR + 100)
