"""HashKV matches its definition, whether it finds the compacted records by key or in chunks."""

from __future__ import annotations

import random
import struct
from collections.abc import Collection, Iterator
from functools import partial

import google_crc32c
import pytest

from tercet.core.mvcc.chunks import Values, position_of
from tercet.core.mvcc.hashing import hash_history, hash_in_pages
from tercet.core.mvcc.store import Store
from tercet.core.wire.proto import kv_pb2
from tercet.sim.faults.knobs import override_knobs

from tests.support.core.mvcc.stores import (
    Disk,
    delete,
    numbered,
    put,
    random_store,
    step_count,
    store_of,
)
from tests.support.core.steps import work_of


def expected_hash(store: Store, revision: int) -> int:
    current = store.select(b"", None, revision) or store.select(b"", None, store.compacted)
    data = b"key"
    for record in sorted(store.records(), key=position_of):
        if store.compacted < record.mod_revision <= revision or record in current:
            data += struct.pack(">qcq", record.mod_revision, b"_", record.sub)
            if record.version:
                data += store.data_of(record)
            else:
                data += b"t" + kv_pb2.KeyValue(key=record.key).SerializeToString()
    return int(google_crc32c.value(data))


def store_in_chunks(store: Store) -> None:
    """Let the store scan its compacted records, in chunks of two."""
    records = sorted(store.records(), key=position_of)
    values = {position_of(record): store.data_of(record) for record in records}

    def scan(compacted: int, omitted: Collection[int]) -> Iterator[Values]:
        old = [record for record in records if record.mod_revision <= compacted]
        for first in range(0, len(old), 2):
            chunk = [record for record in old[first : first + 2] if position_of(record) not in omitted]
            yield (
                [record.mod_revision for record in chunk],
                [record.sub for record in chunk],
                [values[position_of(record)] for record in chunk],
            )

    store.value_cache.scan = scan


@pytest.mark.parametrize("has_chunks", [False, True])
@pytest.mark.parametrize("seed", range(3))
@override_knobs({"range.page_keys": 2})
def test_hash_matches_its_definition_at_every_revision_and_compaction(seed: int, has_chunks: bool) -> None:
    store = random_store(random.Random(seed), 5)
    delete(store, *store.keys_from(b"", None, 99))
    put(store, b"a")
    assert hash_history(store, -1) == hash_history(store, 0) == expected_hash(store, 1)
    for compacted in range(store.revision + 1):
        store.compact(compacted)
        if has_chunks:
            store_in_chunks(store)
        for revision in range(compacted, store.revision + 1):
            assert hash_history(store, revision) == expected_hash(store, revision)
        assert store.purge(1000), "no pin remains"


@override_knobs({"range.page_keys": 10})
def test_hash_takes_a_step_per_page_of_records() -> None:
    store = store_of(25)
    assert step_count(hash_in_pages(store, 2)) == 3
    store.compact(2)
    assert step_count(hash_in_pages(store, 2)) == 2 + 3  # to find and to hash
    store_in_chunks(store)
    assert step_count(hash_in_pages(store, 2)) == 6  # for 25 changes, 13 chunks and 25 records


@override_knobs({"range.page_bytes": 100, "range.first_batch": 1})
def test_large_values_are_hashed_one_per_step() -> None:
    assert step_count(hash_in_pages(store_of(5, bytes(100)), 2)) == 5


def test_hash_from_chunks_looks_up_no_value() -> None:
    store = store_of(5)
    delete(store, b"k004")
    store.compact(3)
    store_in_chunks(store)
    assert Disk(store).values_per_step(hash_in_pages(store, 3)) == []


def test_hash_from_chunks_does_not_visit_the_keys_if_all_have_changed_since_the_compaction() -> None:
    store = store_of(1)
    store.compact(2)
    store_in_chunks(store)
    put(store, b"k000", b"z")
    delete(store, b"z")
    work = work_of(partial(hash_history, store, 4))
    put(store, *numbered(50, b"later"))
    assert work_of(partial(hash_history, store, 4)) == work
