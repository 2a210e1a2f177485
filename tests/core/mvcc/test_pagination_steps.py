"""How much a paged read does in each step. ``test_ranges.py`` checks its result."""

from __future__ import annotations

from typing import Any

import pytest

from tercet.core.mvcc.incremental import (
    FIRST_BATCH,
    finish,
)
from tercet.core.mvcc.pagination import (
    encoded_values_in_pages,
    range_is_long,
    select_in_pages,
    serve_range_in_pages,
    serve_range_in_slices,
)
from tercet.core.mvcc.record import (
    Record,
)
from tercet.core.mvcc.store import Store
from tercet.core.mvcc.write_txn import WriteTxn
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.sim.faults.knobs import override_knobs

from tests.support.core.mvcc.stores import (
    Disk,
    cached_keys,
    put,
    step_count,
    store_of,
)


def everything(**fields: Any) -> rpc.RangeRequest:
    return rpc.RangeRequest(key=b"k", range_end=b"l", **fields)


@pytest.mark.parametrize(("fields", "keys_per_step"), [
    ({}, [10, 10, 5]),
    ({"keys_only": True}, [10, 10, 5]),
    ({"count_only": True}, [0]),
    ({"limit": 9}, [9]),
    ({"limit": 10}, [10, 0]),
    ({"limit": 19, "sort_order": "ASCEND"}, [10, 9]),
    ({"limit": 9, "sort_target": "MOD"}, [9]),
    ({"min_mod_revision": 9}, [0, 0, 0]),
    ({"sort_order": "DESCEND"}, [0, 0, 10, 10, 5]),
    ({"sort_order": "DESCEND", "keys_only": True}, [0, 0, 10, 10, 5]),
])  # fmt: skip
@override_knobs({"range.page_keys": 10})
def test_step_visits_or_returns_one_page(fields: dict[str, Any], keys_per_step: list[int]) -> None:
    slices = serve_range_in_slices(store_of(25), everything(**fields))
    assert [len(rpc.RangeResponse.FromString(b"".join(part.kvs)).kvs) for part in slices] == keys_per_step


@override_knobs({"range.page_keys": 10, "range.first_batch": 2})
def test_only_the_first_page_is_shortened_for_a_limit() -> None:
    assert list(map(len, select_in_pages(store_of(20), b"", None, 2, enough=3))) == [5, 10, 5]


@override_knobs({"range.page_bytes": 400, "range.first_batch": 1})
def test_page_of_values_ends_when_it_has_enough_bytes() -> None:
    for size, lengths in [(100, [4, 4, 1]), (133, [4, 4, 1]), (134, [3, 3, 3]), (500, [1] * 9)]:
        records = [Record(b"k", 2, 2, sub, 1, 0, bytes(size)) for sub in range(9)]
        assert [len(page) for page, _ in encoded_values_in_pages(Store(), records)] == lengths


@override_knobs({"range.page_bytes": 100, "range.first_batch": 1})
def test_sort_by_value_reads_large_values_in_steps_and_caches_none() -> None:
    store = store_of(5, bytes(100))
    Disk(store)
    assert step_count(serve_range_in_pages(store, everything(sort_target="VALUE", keys_only=True))) == 5
    assert cached_keys(store) == []


def test_sort_by_value_reads_short_values_and_those_with_distinct_prefixes_once() -> None:
    store = store_of(3)
    put(store, b"kx", value=b"x" * 100)
    put(store, b"ky", value=b"y" * 100)
    steps = serve_range_in_pages(store, everything(sort_target="VALUE", keys_only=True))
    assert Disk(store).values_per_step(steps) == [5]


def test_few_values_are_returned_without_a_copy() -> None:
    store = store_of(FIRST_BATCH)
    parts = finish(serve_range_in_pages(store, everything()))
    assert all(record.data in parts for record in store.records())


@override_knobs({"range.page_keys": 2})
def test_stream_pins_its_revision_until_it_is_closed() -> None:
    store = store_of(5)
    slices = serve_range_in_slices(store, everything())
    next(slices)
    put(store, b"a")
    store.compact(3)
    assert not store.purge(100)
    slices.close()
    assert store.purge(100)


@override_knobs({"range.page_keys": 10, "range.first_batch": 2})
def test_boundaries_of_a_long_range() -> None:
    for keys, fields in [(2, {}), (10, {"keys_only": True}), (10, {"count_only": True, "revision": 1})]:
        assert not range_is_long(store_of(keys), everything(**fields))
        assert range_is_long(store_of(keys + 1), everything(**fields))
    txn = WriteTxn(store_of(11))
    assert not range_is_long(txn, everything(limit=1, revision=2))
    assert not range_is_long(txn, everything(limit=2))
    txn.put(b"a", b"", 0)
    assert range_is_long(txn, everything(limit=1))


@override_knobs({"range.page_keys": 10})
def test_page_of_an_old_revision_or_a_transaction_counts_the_keys_that_it_skips() -> None:
    store = store_of(25)
    assert list(select_in_pages(store, b"", None, 1)) == [[], [], []]
    txn = WriteTxn(store)
    finish(txn.delete_range(b"", None))
    assert list(select_in_pages(txn, b"", None, 3)) == [[], [], []]
    store.advance(txn.delta())
    assert list(select_in_pages(store, b"", None, 3)) == [[]]
