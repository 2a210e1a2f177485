"""How much the store does in one step, and that it takes the cheapest way to a result."""

from __future__ import annotations

from itertools import product

import pytest

from tercet.core.mvcc.incremental import (
    finish,
)
from tercet.core.mvcc.store import Store
from tercet.core.mvcc.write_txn import WriteTxn
from tercet.sim.faults.knobs import override_knobs

from tests.support.core.mvcc.stores import (
    delete,
    numbered,
    put,
    references_in,
    step_count,
    store_of,
)
from tests.support.core.steps import work_of


def dropped_per_purge(store: Store, limit: int) -> list[int]:
    store.compact(store.revision)
    counts = []
    is_done = False
    while not is_done:
        is_done = store.purge(limit)
        counts.append(len(store.dropped) - sum(counts))
    return counts


@pytest.mark.parametrize("keys_per_revision", [1, 3, 15])
def test_purge_examines_as_many_keys_as_its_limit(keys_per_revision: int) -> None:
    store = Store()
    for first in range(0, 30, keys_per_revision):
        put(store, *numbered(30)[first : first + keys_per_revision])
    assert dropped_per_purge(store, 4) == [0] * 8


@pytest.mark.parametrize("keys_per_revision", [1, 4, 12])
def test_purge_drops_as_many_records_as_its_limit(keys_per_revision: int) -> None:
    store = Store()
    for _, first in product(range(3), range(0, 12, keys_per_revision)):
        put(store, *numbered(12)[first : first + keys_per_revision])
    assert dropped_per_purge(store, 6) == [6] * 4 + [0] * 5


@override_knobs({"store.trim_records": 3})
def test_purge_drops_a_long_history_in_parts() -> None:
    store = Store()
    for _ in range(21):
        put(store, b"a")
    assert dropped_per_purge(store, 9)[:3] == [9, 9, 2]


@pytest.mark.parametrize(
    ("keys", "changes", "steps"),
    [(10, 99, 1), (95, 0, 1), (95, 29, 3), (95, 30, 4), (25, 19, 2), (20, 19, 2), (35, 99, 4)],
)
@pytest.mark.parametrize("one_revision", [False, True])
@override_knobs({"range.page_keys": 10})
def test_count_visits_the_keys_or_the_later_changes_whichever_are_fewer(
    keys: int, changes: int, steps: int, one_revision: bool
) -> None:
    store = store_of(keys)
    if one_revision:
        put(store, *numbered(changes, b"z"))
    else:
        for key in numbered(changes, b"z"):
            put(store, key)
    assert step_count(store.count_in_pages(b"k", b"l", 2)) == steps


@override_knobs({"range.page_keys": 10})
def test_count_of_a_later_page_visits_the_keys_before_or_after_it_whichever_are_fewer() -> None:
    store = store_of(95)
    delete(store, *numbered(95))
    assert [step_count(store.count_in_pages(start, b"l", 2)) for start in (b"k", b"k025", b"k080")] == [
        10,
        3,
        2,
    ]
    assert finish(store.count_in_pages(b"k082", b"l", 2)) == 13


def test_cost_of_current_reads_is_independent_of_deleted_keys() -> None:
    def work(keys: int) -> int:
        store = store_of(keys)
        delete(store, *numbered(keys))
        return work_of(lambda: (store.select(b"", None, 3), store.count(b"", None, 3)))

    assert work(50) == work(5)


@override_knobs({"range.page_keys": 10})
def test_narrow_range_of_a_large_revision_is_read_by_key_and_returned_in_the_order_of_writing() -> None:
    store = Store()
    put(store, *reversed(numbered(200)))
    assert step_count(store.events_in_pages(2, b"k", b"k025", 1)) == 1 + 3 + 3  # to find and to merge
    assert step_count(store.events_in_pages(2, b"k", b"k010", 1)) == 1
    events, following = store.events_since(2, b"k", b"k025", 1)
    assert ([event.record.key for event in events], following) == (numbered(25)[::-1], 3)


@override_knobs({"range.page_keys": 10})
def test_large_revision_is_applied_in_steps_and_its_sorted_keys_are_not_sorted_again() -> None:
    store = store_of(25)
    txn = WriteTxn(store)
    finish(txn.delete_range(b"k", None))
    assert step_count(store.advance_in_pages(txn.delta())) == 3 + 3  # to apply and to free
    assert store.sorted_keys_changed(3, 3) is store.sorted_keys_changed(3, 3)


@override_knobs({"range.page_keys": 1, "changelog.block_revisions": 4})
def test_watcher_counts_sorted_changes_skipped_blocks_and_events_toward_its_limit() -> None:
    store = Store()
    put(store, b"a1", b"a2", b"b1", b"b2")
    for key in numbered(100):
        put(store, key, b"b1")
    assert store.events_since(16, b"a", b"b", 40) == ([], 48), "each block has 32 changes to sort"
    store.events_since(16, b"a", b"b", 1000)
    assert store.events_since(16, b"a", b"b", 3) == ([], 64)
    events, following = store.events_since(16, b"b", b"c", 20)
    assert (len(events), following) == (19, 35)


def test_memory_of_a_purged_store_is_independent_of_its_revision() -> None:
    def references(revisions: int) -> int:
        store = Store()
        for _ in range(revisions):
            put(store, b"a")
        dropped_per_purge(store, 99)
        store.take_fresh()
        return references_in(store)

    assert references(50) == references(5)


@override_knobs({"range.page_keys": 1, "changelog.block_revisions": 4})
def test_watcher_scans_a_block_in_which_most_keys_match() -> None:
    store = Store()
    for key in numbered(40):
        put(store, key)
    events, following = store.events_since(16, b"k", b"l", 20)
    assert (len(events), following) == (20, 36)
