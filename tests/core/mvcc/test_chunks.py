"""On-disk chunks: their rows and corruption detection."""

from __future__ import annotations

from functools import partial

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tercet.core.errors import Corruption
from tercet.core.mvcc.chunks import (
    CHUNK_BYTES,
    CHUNK_RECORDS,
    DATA_BUCKET,
    GONE_BUCKET,
    INDEX_BUCKET,
    Chunk,
    RecordPosition,
    chunk_key,
    data_in,
    decode_gone,
    decode_index,
    decode_index_with_sizes,
    encode_data,
    encode_gone,
    encode_index,
    find_all,
    position_of,
    position_of_key,
    split_into_chunks,
    stored_chunks,
    values_in,
)
from tercet.core.mvcc.record import (
    Record,
)

from tests.support.core.memory_rows import MemoryRows
from tests.support.core.steps import work_of


def record(revision: int, sub: int = 0, data: bytes = b"data") -> Record:
    return Record(b"k%d" % revision, revision, revision, sub, 1, 0, data)


def sized(*sizes: int) -> list[Record]:
    return [record(number, data=bytes(size)) for number, size in enumerate(sizes, 2)]


def lengths(records: list[Record]) -> list[int]:
    return [len(chunk) for chunk in split_into_chunks(records)]


@st.composite
def chunks(draw: st.DrawFn) -> Chunk:
    """Generate records in order, with revision gaps, several per revision, and possibly empty values."""
    revision, found = draw(st.integers(1, 2**40)), []
    for gap, subs in draw(st.lists(st.tuples(st.integers(1, 3), st.integers(1, 3)), min_size=1, max_size=30)):
        revision += gap
        found += [record(revision, sub, draw(st.binary(max_size=5))) for sub in range(subs)]
    return found


@given(st.lists(st.tuples(st.integers(0, 2**63 - 1), st.integers(0, 2**32 - 1)), min_size=2, max_size=2))
def test_chunk_keys_sort_by_position(pairs: list[tuple[int, int]]) -> None:
    one, other = (position_of(record(*pair)) for pair in pairs)
    assert (one < other) == (pairs[0] < pairs[1]) == (chunk_key(one) < chunk_key(other))
    assert position_of_key(chunk_key(one)) == one


@pytest.mark.parametrize("length", [0, 11, 13])
def test_chunk_key_of_the_wrong_length_is_corruption(length: int) -> None:
    with pytest.raises(Corruption, match=f"a key of {length} bytes"):
        position_of_key(bytes(length))


def test_chunks_respect_the_byte_and_record_limits() -> None:
    half = CHUNK_BYTES // 2
    assert lengths([]) == []
    assert lengths(sized(half, half)) == [2]
    assert lengths(sized(half, half + 1)) == [1, 1]
    assert lengths(sized(half, half, 0, 1)) == [3, 1]
    assert lengths(sized(3 * CHUNK_BYTES)) == [1]
    assert lengths(sized(1, 3 * CHUNK_BYTES, 1, 1)) == [1, 1, 2]
    assert lengths(sized(*[1] * CHUNK_RECORDS)) == [CHUNK_RECORDS]
    assert lengths(sized(*[1] * (2 * CHUNK_RECORDS + 1))) == [CHUNK_RECORDS, CHUNK_RECORDS, 1]
    assert lengths(sized(half, half, half, half + 1)) == [2, 1, 1], "the size is counted per chunk"


@settings(max_examples=50)
@given(chunks())
def test_lookup_finds_exactly_the_records_of_a_chunk(chunk: Chunk) -> None:
    row = encode_data(chunk)
    for one in chunk:
        assert data_in(row, one.mod_revision, one.sub) == one.data
        assert data_in(memoryview(row), one.mod_revision, one.sub) == one.data
        assert data_in(row, one.mod_revision, one.sub + 3) is None
    first, last = chunk[0].mod_revision, chunk[-1].mod_revision
    held = {one.mod_revision for one in chunk}
    for revision in {0, first - 1, last + 1, 2**62, *range(first, last)} - held:
        assert data_in(row, revision, 0) is None


def test_lookup_in_a_damaged_row_returns_the_right_value_or_none() -> None:
    chunk = [record(revision, sub, b"%d.%d" % (revision, sub)) for revision in (2, 3) for sub in (0, 1)]
    row = encode_data(chunk)
    for bit in range(8 * len(row)):
        damaged = bytearray(row)
        damaged[bit // 8] ^= 1 << bit % 8
        found = [data_in(bytes(damaged), one.mod_revision, one.sub) for one in chunk]
        assert all(data in (None, one.data) for data, one in zip(found, chunk, strict=True))
    for length in range(len(row)):
        assert data_in(row[:length], 3, 1) is None


def test_lookup_ignores_a_position_that_matches_across_fields() -> None:
    # The first entry ends with the offset 1, and the second starts with the revision 2**32 + 1.
    chunk = [record(2, data=b"a"), record(2**32 + 1, 0, b"b"), record(2**32 + 1, 1, b"c"), record(2**33)]
    assert data_in(encode_data(chunk), 2**32 + 1, 1) == b"c"


@settings(max_examples=50)
@given(chunks(), st.data())
def test_find_all_matches_individual_lookups(chunk: Chunk, data: st.DataObject) -> None:
    wanted = data.draw(st.lists(st.sampled_from(chunk), unique_by=position_of, min_size=1).map(by_age))
    found = [b"before"]
    find_all(encode_data(chunk), [position_of(one) for one in wanted], found)
    assert found == [b"before", *(one.data for one in wanted)]


@pytest.mark.parametrize("step", [1, 2, 3])
def test_find_all_skips_unrequested_records(step: int) -> None:
    chunk = sized(*range(60))
    found: list[bytes] = []
    find_all(encode_data(chunk), [position_of(one) for one in chunk[step - 1 :: step]], found)
    assert found == [one.data for one in chunk[step - 1 :: step]]


@pytest.mark.parametrize("count", [1, 15, 16, 17, 40])
def test_find_all_raises_corruption_for_a_missing_record(count: int) -> None:
    chunk = sized(*range(count))
    row = encode_data(chunk)
    for place in (position_of(chunk[0]) - 1, position_of(chunk[-1]) + 1):
        with pytest.raises(Corruption, match="lacks the value of revision"):
            find_all(row, sorted([*map(position_of, chunk), place]), [])


def by_age(chunk: Chunk) -> Chunk:
    return sorted(chunk, key=position_of)


@settings(max_examples=50)
@given(chunks(), chunks(), st.data())
def test_stored_chunks_round_trip_except_gone_ones(one: Chunk, other: Chunk, data: st.DataObject) -> None:
    last = one[-1].mod_revision
    other = [Record(r.key, 0, r.mod_revision + last, r.sub, 0, 0, r.data) for r in other]
    memory = MemoryRows()
    gone = data.draw(st.lists(st.sampled_from(other), unique_by=position_of))
    memory.store(one)
    key = memory.store(other)
    if gone:
        memory.rows[GONE_BUCKET, key] = encode_gone(map(position_of, gone))
    every = [*one, *other]
    bare = [Record(r.key, r.create_revision, r.mod_revision, r.sub, r.version, r.lease) for r in every]
    assert [decode_index(row) for _, row in memory.scan(INDEX_BUCKET)] == [bare[: len(one)], bare[len(one) :]]
    expected = [(b, r.data) for b, r in zip(bare, every, strict=True) if r not in gone]
    found = [
        (record, value)
        for stored in stored_chunks(memory)
        for record, value in zip(stored.records, values_in(stored.row)[2], strict=True)
        if position_of(record) not in stored.gone
    ]
    assert found == expected


def test_mismatched_index_and_value_rows_are_corruption() -> None:
    chunk = sized(1, 2, 3)
    others = ([chunk[0], record(3, 1), chunk[2]], [*chunk[:2], record(5)])
    for wrong in (chunk[:2], [*chunk, record(9)], *others):
        memory = MemoryRows()
        key = memory.store(chunk)
        memory.rows[INDEX_BUCKET, key] = encode_index(wrong)
        with pytest.raises(Corruption, match="lacks the value of revision"):
            list(stored_chunks(memory))
    memory = MemoryRows()
    key = memory.store(chunk)
    del memory.rows[INDEX_BUCKET, key]
    with pytest.raises(Corruption, match=r"revision 2\.0"):
        list(stored_chunks(memory))
    memory.store(chunk)
    memory.rows[DATA_BUCKET, key] = memory.rows[DATA_BUCKET, key][:30]  # inside the offset table
    with pytest.raises(Corruption, match=r"revision 2\.0"):
        list(stored_chunks(memory))
    with pytest.raises(Corruption, match="cannot be decoded"):
        decode_index(b"\xc1")


@given(st.sets(st.integers(0, 2**95 - 1), max_size=9))
def test_gone_positions_round_trip(positions: set[RecordPosition]) -> None:
    assert decode_gone(encode_gone(sorted(positions))) == positions


def test_gone_row_of_the_wrong_length_is_corruption() -> None:
    with pytest.raises(Corruption, match="dropped records has 13 bytes"):
        decode_gone(bytes(13))


@pytest.mark.parametrize("positions", [
    [(5, 0), (6, 0), (7, 0), (8, 0)],
    [(5, 7), (5, 8), (5, 9), (6, 0), (6, 1), (6, 2), (6, 3)],
])  # fmt: skip
def test_lookup_in_a_usual_chunk_needs_no_search(positions: list[tuple[int, int]]) -> None:
    row = encode_data([record(*position) for position in positions])
    search_work = work_of(partial(data_in, row, 5, 99))
    for position in positions:
        if position != (6, 0):  # where a transaction starts depends on the length of the previous one
            assert work_of(partial(data_in, row, *position)) < search_work


def test_index_has_the_sizes_of_the_values() -> None:
    assert decode_index_with_sizes(encode_index(sized(3, 0, 5)))[1] == [3, 0, 5]


def test_every_chunk_is_filled_to_the_limit() -> None:
    assert lengths(sized(*[CHUNK_BYTES // 2] * 6)) == [2, 2, 2]


@pytest.mark.parametrize("count", [1, 40])
def test_corruption_names_the_missing_record(count: int) -> None:
    chunk = sized(*range(count))
    with pytest.raises(Corruption, match=r" 77\.3\b"):
        find_all(encode_data(chunk), [*map(position_of, chunk), position_of(record(77, 3))], [])


def test_chunk_of_empty_values_is_intact_and_one_byte_less_is_corruption() -> None:
    memory = MemoryRows()
    key = memory.store(sized(0, 0))
    assert len(list(stored_chunks(memory))) == 1
    memory.rows[DATA_BUCKET, key] = memory.rows[DATA_BUCKET, key][:-1]
    with pytest.raises(Corruption):
        list(stored_chunks(memory))


@pytest.mark.parametrize("has_index", [False, True])
def test_chunk_without_records_is_corruption(has_index: bool) -> None:
    memory = MemoryRows()
    key = memory.store(sized(1))
    memory.rows[DATA_BUCKET, key] = encode_data([])
    if not has_index:
        del memory.rows[INDEX_BUCKET, key]
    with pytest.raises(Corruption):
        list(stored_chunks(memory))
