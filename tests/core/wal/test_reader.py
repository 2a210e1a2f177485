"""WAL recovery: snapshots, the next index, the window of entries, and a damaged last record."""

from __future__ import annotations

import random

import pytest

from tercet.core.errors import Corruption, Damaged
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


def read_skipping(*files: bytes) -> Recovery:
    recovery = Recovery(OWNER, skips_damage=True)
    for number, data in enumerate(files):
        recovery.feed(f"segment-{number}", data, last=number == len(files) - 1)
    return recovery


def random_segments(rng: random.Random) -> list[Log]:
    """Return a log with votes, snapshots, and entries that replace earlier ones."""
    logs = [Log()]
    hard_state = HardState(1)
    base_index = 0
    next_index = 1
    for term in range(1, rng.randint(3, 12)):
        kind = rng.choice(("append", "append", "append", "replace", "vote", "vote", "snapshot", "segment"))
        if kind == "segment":
            logs.append(Log(len(logs), next_index, logs[-1].position.crc).add(hard_state))
        elif kind == "vote":
            hard_state = HardState(term, rng.randint(1, 3))
            logs[-1].add(hard_state)
        elif kind == "snapshot":
            base_index = next_index + 2
            next_index = base_index + 1
            logs[-1].add(hard_state, base=(base_index, term))
        else:
            first = next_index if kind == "append" else rng.randint(base_index + 1, next_index)
            next_index = first + rng.randint(1, 3)
            logs[-1].add(rng.choice((None, hard_state)), *(Entry(term, n) for n in range(first, next_index)))
    return logs


@pytest.mark.costly
def test_skipping_a_damaged_record_yields_the_exact_vote_and_a_suffix_of_the_entries() -> None:
    rng = random.Random(1)
    skipped_count = 0
    for _ in range(1000):
        logs = random_segments(rng)
        files = [bytearray(log.file) for log in logs]
        intact = read(*map(bytes, files))
        number = rng.choice([number for number, log in enumerate(logs) if len(log.ends) > 1])
        files[number][rng.randrange(HEADER_BYTES, logs[number].ends[-1])] ^= 1 << rng.randrange(8)
        try:
            recovery = read_skipping(*map(bytes, files))
        except Damaged:
            continue
        skipped_count += 1
        assert recovery.damage is not None
        assert (recovery.hard_state, recovery.next_index) == (intact.hard_state, intact.next_index)
        assert recovery.entries == intact.entries[len(intact.entries) - len(recovery.entries) :]
        assert recovery.tail == intact.tail
    assert 200 < skipped_count < 800


def test_intact_records_that_contradict_each_other_are_no_damage() -> None:
    log = (
        Log()
        .add(HardState(1), *entries(1, 2))
        .add(HardState(1), *entries(4, 5))
        .add(HardState(2), Entry(2, 6))
    )
    with pytest.raises(Corruption, match="does not follow") as raised:
        read_skipping(log.file)
    assert not isinstance(raised.value, Damaged)
