"""bbolt files of any size round-trip, and corruption is detected."""

from __future__ import annotations

from collections.abc import Mapping

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from tercet.core.etcd.bbolt import (
    PAGE_BYTES,
    DamagedDatabase,
    Database,
    DatabaseWriter,
    Read,
    encode_head,
)
from tercet.core.etcd.bbolt.format import META_BYTES, Meta, decode_meta, encode_meta

from tests.support.plugins.tiers import costly

Content = Mapping[bytes, Mapping[bytes, bytes]]


def reading(data: bytes) -> Read:
    return lambda offset, length: data[offset : offset + length]


def write(content: Content) -> bytes:
    """Add the entries one at a time, and check that their sizes alone give the same layout."""
    writer, counter = DatabaseWriter(), DatabaseWriter(only_counts=True)
    for name in sorted(content):
        bucket = writer.bucket(name)
        keys = sorted(content[name])
        for key in keys:
            bucket.add_all([key], [content[name][key]])
        counter.bucket(name).add_sizes(list(map(len, keys)), [len(content[name][key]) for key in keys])
    meta = writer.finish()
    assert counter.finish() == meta
    return encode_head(meta) + writer.take()


def read(data: bytes) -> dict[bytes, dict[bytes, bytes]]:
    database = Database(reading(data), len(data))
    return {name: dict(bucket.items()) for name, bucket in database.buckets()}


keys = st.binary(min_size=1, max_size=40)
small = st.dictionaries(keys, st.binary(max_size=60), max_size=60)
large = st.dictionaries(keys, st.integers(0, 3 * PAGE_BYTES).map(lambda size: b"v" * size), max_size=12)


@given(st.dictionaries(keys, small | large, max_size=6))
@example({})
@example({b"empty": {}})
@settings(max_examples=30, deadline=None)
def test_database_round_trips(content: Content) -> None:
    data = write(content)
    assert len(data) % PAGE_BYTES == 0
    assert read(data) == content


@pytest.mark.parametrize("count", [1, 2, 200, costly(40_000)])
def test_trees_of_any_height_are_read_in_order(count: int) -> None:
    """40,000 entries produce a tree with 3 levels."""
    entries = {b"%08d" % n + b"k" * 80: b"%d" % n for n in range(count)}
    data = write({b"a": entries, b"b": {b"x": b"y"}})
    database = Database(reading(data), len(data))
    bucket = database.bucket(b"a")
    assert bucket is not None
    assert list(bucket.items()) == list(entries.items())
    assert [name for name, _ in database.buckets()] == [b"a", b"b"]
    assert database.bucket(b"c") is None


def test_overflow_value_round_trips_between_small_values() -> None:
    entries = {b"a": b"1", b"b": b"B" * 1_500_000, b"c": b"3"}
    data = write({b"key": entries})
    assert read(data)[b"key"] == entries
    assert len(data) < 1_500_000 + 8 * PAGE_BYTES


def test_small_database_has_five_pages_like_new_etcd() -> None:
    assert len(write({b"key": {b"k": b"v"}, b"meta": {}})) == 5 * PAGE_BYTES


@pytest.mark.costly
def test_writer_buffers_one_page_per_level() -> None:
    """The writer's buffers stay small regardless of the number of entries."""
    writer = DatabaseWriter(only_counts=True)
    bucket = writer.bucket(b"key")
    for n in range(50_000):
        bucket.add_all([n.to_bytes(8, "big")], [b"x" * 100])
    assert len(bucket._key_sizes) < 60
    assert [len(level.elements) for level in bucket._levels] < [200] * 3
    assert not writer.take()


def test_entries_and_buckets_must_ascend() -> None:
    writer = DatabaseWriter()
    bucket = writer.bucket(b"key")
    bucket.add_all([b"b"], [b""])
    for wrong in (b"a", b"b", b""):
        with pytest.raises(ValueError, match="must ascend"):
            bucket.add_all([wrong], [b""])
    with pytest.raises(ValueError, match="must ascend"):
        writer.bucket(b"key")


def test_newer_meta_page_wins_unless_torn() -> None:
    data = bytearray(write({b"key": {b"k": b"v"}}))
    assert Database(reading(bytes(data)), len(data)).meta.transaction == 2
    data[20] ^= 0xFF
    assert Database(reading(bytes(data)), len(data)).meta.transaction == 1
    assert read(bytes(data)) == {b"key": {b"k": b"v"}}
    data[PAGE_BYTES + 20] ^= 0xFF
    with pytest.raises(DamagedDatabase, match=r"^invalid database$"):
        read(bytes(data))


@pytest.mark.parametrize("page_bytes", [512, 16_384, 65_536])
def test_reader_supports_other_page_sizes(page_bytes: int) -> None:
    meta = Meta(page_bytes, 3, 4, 7)
    data = bytes(page_bytes) + encode_meta(1, meta) + bytes(2 * page_bytes)
    assert Database(reading(data), len(data)).meta == meta
    assert decode_meta(encode_meta(0, meta)[:META_BYTES]) == meta


@pytest.mark.parametrize("data", [b"", b"not a database", bytes(100_000)])
def test_open_rejects_non_database(data: bytes) -> None:
    with pytest.raises(DamagedDatabase, match=r"^invalid database$"):
        Database(reading(data), len(data))


def test_open_rejects_truncated_file() -> None:
    data = write({b"key": {b"k": b"v" * 9000}})
    with pytest.raises(DamagedDatabase, match="the file has only"):
        Database(reading(data[:-1]), len(data) - 1)


def test_page_cycle_is_detected() -> None:
    data = bytearray(write({b"key": {b"%06d" % n: b"v" * 50 for n in range(500)}}))
    root = Database(reading(bytes(data)), len(data))
    branch = next(number for number in range(4, root.meta.page_count) if data[number * PAGE_BYTES + 8] == 1)
    offset = branch * PAGE_BYTES + 16 + 8
    data[offset : offset + 8] = branch.to_bytes(8, "little")
    with pytest.raises(DamagedDatabase):
        read(bytes(data))


def test_nested_bucket_is_not_an_entry() -> None:
    data = bytearray(write({b"key": {b"a": b"1" * 600, b"b": b"2" * 600, b"c": b"3"}}))
    data[4 * PAGE_BYTES + 32] = 1  # the flags of the second element
    assert read(bytes(data)) == {b"key": {b"a": b"1" * 600, b"c": b"3"}}
    assert b"2" * 600 not in copy(bytes(data))  # its root page would be wrong in the copy


def copy(data: bytes, appended: bytes = b"") -> bytes:
    """Copy the leaves of each bucket, and append an entry with a key that is not empty."""
    writer = DatabaseWriter()
    for name, source in Database(reading(data), len(data)).buckets():
        bucket = writer.bucket(name)
        for leaf in source.leaves():
            bucket.add_leaf(leaf)
        if appended:
            bucket.add_all([appended], [b""])
    return encode_head(writer.finish()) + writer.take()


@given(st.dictionaries(keys, small | large, max_size=4))
@example({b"mixed": {b"%03d" % n: bytes(9000 if n % 50 == 20 else 200) for n in range(200)}})
@settings(max_examples=30, deadline=None)
def test_copied_leaves_and_added_entries_form_one_tree(content: Content) -> None:
    data = write(content)
    assert copy(data) == data
    last = b"\xff" * 41
    assert read(copy(data, last)) == {name: {**entries, last: b""} for name, entries in content.items()}


def test_copied_leaf_must_follow_the_earlier_keys() -> None:
    data = write({b"key": {b"a": bytes(2000)}})
    [(_, source)] = Database(reading(data), len(data)).buckets()
    [leaf] = source.leaves()
    bucket = DatabaseWriter().bucket(b"key")
    bucket.add_leaf(leaf)
    with pytest.raises(ValueError, match="must ascend"):
        bucket.add_leaf(leaf)


@pytest.mark.parametrize(
    ("offset", "number", "problem"),
    [
        (0, 5, "has the page number 5 in its header"),
        (8, 2 | 300 << 16, "cannot have 300 elements"),
        (8, 8, "of type 8 is invalid"),
        (12, 2, "longer than the database"),
        (20, 16, "overlaps"),  # the first key starts in the headers
        (36, 16, "overlaps"),  # the second key starts at the first
        (44, PAGE_BYTES, "outside of its page"),
    ],
)
def test_invalid_field_of_a_leaf_is_detected(offset: int, number: int, problem: str) -> None:
    data = bytearray(write({b"key": {b"a": b"1" * 600, b"b": b"2" * 600}}))
    start = 4 * PAGE_BYTES + offset
    data[start : start + 4] = number.to_bytes(4, "little")
    with pytest.raises(DamagedDatabase, match=problem):
        read(bytes(data))


def test_key_out_of_order_is_detected_within_and_between_leaves() -> None:
    data = write({b"key": {b"key-%03d" % n: b"v" * 2000 for n in range(6)}})
    for n in range(1, 6):
        with pytest.raises(DamagedDatabase, match="out of order"):
            read(data.replace(b"key-%03dv" % n, b"key-%03dv" % (n - 1)))


whole = write(
    {
        b"deep": {b"%06d" % n: b"v" * 50 for n in range(300)},
        b"inline": {b"k": b"v"},
        b"long": {b"k": b"v" * 10_000, b"l": b"w"},
    }
)
flips = st.lists(st.tuples(st.integers(0, len(whole) - 1), st.integers(1, 255)), min_size=1, max_size=8)


@pytest.mark.costly
@given(flips, st.integers(0, len(whole)) | st.just(len(whole)))
@settings(max_examples=150, deadline=None)
def test_corrupt_file_is_read_within_bounds_or_rejected(changes: list[tuple[int, int]], size: int) -> None:
    data = bytearray(whole)
    for offset, bits in changes:
        data[offset] ^= bits
    try:
        found = read(bytes(data[:size]))
    except DamagedDatabase:
        return
    sizes = (len(key) + len(value) for bucket in found.values() for key, value in bucket.items())
    assert sum(sizes) <= 4 * len(whole)


@given(st.binary(max_size=4 * PAGE_BYTES), st.integers(2, 40))
@settings(max_examples=200, deadline=None)
def test_garbage_after_valid_meta_raises_only_damaged_database(garbage: bytes, root: int) -> None:
    meta = Meta(PAGE_BYTES, root, 6, 2)
    data = encode_meta(0, meta) + encode_meta(1, meta) + garbage.ljust(4 * PAGE_BYTES, b"\2")
    try:
        found = read(data)
    except DamagedDatabase:
        return
    assert all(len(key) <= len(data) for bucket in found.values() for key in bucket)


@given(st.lists(st.lists(st.sampled_from([0, 300, 2_000, PAGE_BYTES - 36, 9_000]), max_size=20), max_size=5))
def test_adding_entries_in_batches_writes_the_same_file(batches: list[list[int]]) -> None:
    content: dict[bytes, bytes] = {}
    writer = DatabaseWriter()
    bucket = writer.bucket(b"bucket")
    for number, sizes in enumerate(batches):
        entries = {b"%d-%02d" % (number, place): bytes(size) for place, size in enumerate(sizes)}
        bucket.add_all(list(entries), list(entries.values()))
        content |= entries
    assert encode_head(writer.finish()) + writer.take() == write({b"bucket": content})


@pytest.mark.parametrize("batches", [[[b""]], [[b"b", b"a"]], [[b"a"], [b"a"]]])
def test_batch_with_keys_that_do_not_ascend_is_rejected(batches: list[list[bytes]]) -> None:
    bucket = DatabaseWriter().bucket(b"bucket")
    for keys in batches[:-1]:
        bucket.add_all(keys, keys)
    with pytest.raises(ValueError, match="must ascend"):
        bucket.add_all(batches[-1], batches[-1])
