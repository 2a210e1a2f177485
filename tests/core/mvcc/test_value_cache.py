"""Which values stay in memory."""

from __future__ import annotations

import pytest

from tercet.core.errors import Corruption
from tercet.core.mvcc.record import (
    Record,
    make_record,
)
from tercet.core.mvcc.store import Store
from tercet.sim.faults.knobs import override_knobs

from tests.support.core.mvcc.stores import (
    Disk,
    cached_keys,
    numbered,
    put,
    store_of,
)


def test_cache_keeps_the_values_that_were_loaded_last() -> None:
    store = store_of(4, bytes(10_000))
    records = list(store.records())
    values = store.data_of_all(records)
    disk = Disk(store)
    store.value_cache.limit = 25_000
    for index in (1, 0, 2, 2):
        assert store.data_of(records[index]) == values[index]
    assert cached_keys(store) == [b"k000", b"k002"]
    store.mark_persisted(records)  # again, which changes nothing
    assert store.data_of(records[3], keep=False) == values[3]
    assert store.data_of_all(records) == values
    assert (cached_keys(store), disk.reads) == ([b"k000", b"k002"], [1, 1, 1, 1, 2])


def test_discarding_frees_exactly_the_space_of_the_cached_values() -> None:
    store = store_of(4, bytes(10_000))
    records = list(store.records())
    cache = store.value_cache
    cache.limit = 25_000
    cache.mark_persisted(records[:1])
    for _ in range(100):
        cache.mark_persisted(records[1:2])
        cache.discard(records[1:])
    assert cached_keys(store) == numbered(4)
    cache.mark_persisted(records[2:])
    assert cached_keys(store) == numbered(4)[1:]
    cache.discard(records)
    cache.mark_persisted(records[2:])
    assert cached_keys(store) == numbered(4)[1:]


@override_knobs({"range.page_keys": 3, "range.first_batch": 2})
def test_prefetch_loads_batches_until_it_reaches_the_limit() -> None:
    size = len(make_record(b"k000", 2, 2, 0, 1, b"v", 0).data or b"")
    for limit, reads in [
        (0, []),
        (1, [2]),
        (5 * size, [2, 3]),
        (5 * size + 1, [2, 3, 3]),
        (99 * size, [2, 3, 3, 1]),
    ]:
        store = store_of(9)
        disk = Disk(store)
        store.prefetch(list(store.records()), limit)
        assert (disk.reads, cached_keys(store)) == (reads, numbered(sum(reads)))


def test_prefetch_never_evicts_a_value_that_is_not_persisted() -> None:
    store = store_of(2)
    Disk(store)
    put(store, b"new")
    store.value_cache.limit = 0
    store.prefetch(list(store.records()), 1000)
    assert cached_keys(store) == [b"new"]


def test_evicted_value_without_a_backend_is_corruption() -> None:
    record = Record(b"k", 2, 2, 0, 1, 0)
    with pytest.raises(Corruption):
        Store().data_of(record)
    with pytest.raises(Corruption):
        Store().data_of_all([record])
