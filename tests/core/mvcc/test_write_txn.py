"""A transaction reads like a store that has applied its writes."""

from __future__ import annotations

import random

import pytest

from tercet.core.mvcc.incremental import (
    finish,
)
from tercet.core.mvcc.write_txn import WriteTxn
from tercet.sim.faults.knobs import override_knobs

from tests.support.core.mvcc.stores import (
    KEYS,
    numbered,
    random_delta,
    random_store,
    step_count,
    store_of,
)
from tests.support.core.steps import work_of


@pytest.mark.parametrize("seed", range(10))
@override_knobs({"range.page_keys": 2})
def test_reads_equal_those_of_a_store_with_the_pending_writes(seed: int) -> None:
    rng = random.Random(seed)
    txn = WriteTxn(random_store(random.Random(seed), 4))
    for _ in range(8):
        applied = random_store(random.Random(seed), 4)
        applied.advance(txn.delta())
        assert txn.revision == applied.revision
        for revision in range(txn.base_revision - 1, txn.revision + 1):
            start = rng.choice(KEYS[:5])
            end = rng.choice([None, None, *KEYS[3:]])
            expected = applied.select(start, end, revision)
            assert txn.select(start, end, revision) == expected
            assert txn.select(start, end, revision, 2) == expected[:2]
            assert (
                txn.count(start, end, revision)
                == finish(txn.count_in_pages(start, end, revision))
                == len(expected)
            )
            assert txn.keys_from(start, end, 3) == applied.keys_from(start, end, 3)
            assert txn.of_keys(txn.keys_from(start, end, 99), revision) == expected
            assert [txn.at(key, revision) for key in KEYS] == [applied.at(key, revision) for key in KEYS]
        key = rng.choice(KEYS)
        if rng.random() < 0.8:
            assert txn.put(key, b"new", 0) == applied.latest(key)
        else:
            assert finish(txn.delete_range(key, b"e")) == applied.select(key, b"e", applied.revision)


def test_transaction_is_not_settled_once_the_store_changes() -> None:
    store = store_of(1)
    txn = WriteTxn(store)
    settled = [txn.settled]
    for _ in store.advance_in_pages(random_delta(store, random.Random(1))):
        settled.append(txn.settled)
    assert [*settled, txn.settled] == [True, False, False]


@pytest.mark.parametrize(("keys", "pages"), [(10, 1), (11, 2), (29, 3)])
@override_knobs({"range.page_keys": 10})
def test_keys_are_deleted_and_freed_a_page_per_step(keys: int, pages: int) -> None:
    txn = WriteTxn(store_of(keys))
    assert step_count(txn.delete_range(b"k", None)) == pages
    assert step_count(txn.close()) == 2 * pages - 1  # it frees the keys, and then the events


@override_knobs({"range.page_keys": 10})
def test_count_visits_the_keys_or_the_pending_writes_whichever_are_fewer() -> None:
    txn = WriteTxn(store_of(100))
    for key in numbered(38):
        txn.put(key, b"", 0)
    assert step_count(txn.count_in_pages(b"k", b"k020", 3)) == 1 + 2
    txn.put(b"l", b"", 0)
    assert finish(txn.count_in_pages(b"k", b"l", 3)) == 100
    assert step_count(txn.count_in_pages(b"k", None, 3)) == 1 + 3


def test_read_before_the_pending_writes_costs_about_as_much_as_in_the_store() -> None:
    def work(keys: int) -> int:
        txn = WriteTxn(store_of(keys))

        def read() -> None:
            txn.select(b"", None, 2, limit=1)
            txn.count(b"", None, 2)

        without_writes = work_of(read)
        txn.put(b"a", b"", 0)
        return without_writes + work_of(read)

    assert work(50) == work(5)
