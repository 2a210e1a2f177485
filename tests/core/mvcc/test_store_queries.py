"""Every query of the store matches a list of all events, at each step of writing, purging and loading."""

from __future__ import annotations

import random

import pytest

from tercet.core.mvcc.chunks import position_of
from tercet.core.mvcc.incremental import (
    finish,
)
from tercet.core.mvcc.record import (
    Event,
    Record,
)
from tercet.core.mvcc.store import Store
from tercet.core.mvcc.write_txn import WriteTxn
from tercet.sim.faults.knobs import override_knobs

from tests.support.core.mvcc.stores import (
    KEYS,
    Disk,
    numbered,
    put,
    random_delta,
    random_store,
    store_of,
)

SMALL = {"range.page_keys": 2, "history.long": 2, "store.trim_records": 2, "changelog.block_revisions": 2}


def state_at(records: list[Record], revision: int) -> dict[bytes, Record]:
    newest = {record.key: record for record in records if record.mod_revision <= revision}
    return {key: record for key, record in sorted(newest.items()) if record.version}


def kept_by(records: list[Record], compacted: int) -> list[Record]:
    state = state_at(records, compacted)
    return [
        record for record in records if record.mod_revision >= compacted or state.get(record.key) == record
    ]


def check_reads(store: Store, records: list[Record], rng: random.Random) -> None:
    start = rng.choice([b"", *KEYS[:5]])
    end = rng.choice([None, None, b"e", rng.choice(KEYS)])
    for revision in (store.revision, rng.randint(max(1, store.compacted), store.revision)):
        state = state_at(records, revision)
        expected = [record for key, record in state.items() if start <= key and (end is None or key < end)]
        assert store.select(start, end, revision) == expected
        assert store.select(start, end, revision, 2) == expected[:2]
        assert store.of_keys(store.keys_from(start, end, 99), revision) == expected
        assert (
            store.count(start, end, revision)
            == finish(store.count_in_pages(start, end, revision))
            == len(expected)
        )
        assert [store.at(key, revision) for key in KEYS] == list(map(state.get, KEYS))
    assert list(map(store.latest, KEYS)) == list(map(state_at(records, store.revision).get, KEYS))
    kept = kept_by(records, store.compacted)
    assert list(store.records()) == sorted(kept, key=lambda record: record.key)
    assert [record for record in records if store.holds(record.key, record.mod_revision, record.sub)] == kept
    assert not any(store.holds(key, store.revision, 99) for key in KEYS)


def check_events(store: Store, events: list[Event], rng: random.Random) -> None:
    first = rng.randint(max(2, store.compacted), store.revision)
    last = rng.randint(first, store.revision)
    records = [event.record for event in events if first <= event.record.mod_revision <= last]
    assert list(store.changes(first, last)) == records
    assert list(store.keys_changed(first, last)) == [record.key for record in records]
    assert list(store.sorted_keys_changed(first, last)) == sorted(record.key for record in records)
    assert [store.change_at(first, position).record for position in range(store.change_count(first))] == [
        record for record in records if record.mod_revision == first
    ]
    for start, end in [(b"", None), (b"b", b"b\0"), (b"b", b"c"), (rng.choice(KEYS), b"e")]:
        revision = max(first, store.compacted + 1)  # a purge drops what the compacted revision has replaced
        in_range = [
            event for event in events if start <= event.record.key and (end is None or event.record.key < end)
        ]
        while revision <= store.revision:
            batch, following = store.events_since(revision, start, end, rng.choice([0, 3, 99]))
            assert revision < following <= store.revision + 1
            assert batch == [event for event in in_range if revision <= event.record.mod_revision < following]
            revision = following


def check_purged(store: Store, records: list[Record]) -> None:
    """Check that the store has nothing but what the compaction keeps."""
    kept = kept_by(records, store.compacted)
    assert [record for key in KEYS for record in store.records_up_to(key, store.revision)] == list(
        store.records()
    )
    keys = sorted({record.key for record in kept})
    assert store.keys_from(b"", None, 99) == list(filter(store.has_history, KEYS)) == keys
    assert store.span(b"", None) == len(keys)
    assert store.purged == store.intact_from == store.compacted
    assert store.first_change_revision == max(2, store.compacted)
    assert store.leased() == [record for record in state_at(records, store.revision).values() if record.lease]


@pytest.mark.parametrize("seed", range(10))
@override_knobs(SMALL)
def test_queries_match_the_events(seed: int) -> None:
    rng = random.Random(seed)
    store = Store()
    events: list[Event] = []
    records: list[Record] = []
    check_purged(store, records)
    for _ in range(20):
        delta = random_delta(store, rng)
        if rng.random() < 0.3:
            for _ in store.advance_in_pages(delta):
                check_reads(store, records, rng)
        else:
            store.advance(delta)
        events += delta
        records += [event.record for event in delta]
        if rng.random() < 0.25:
            store.compact(rng.randint(store.compacted + 1, store.revision))
        if store.purge(rng.choice([1, 2, 5, 99])):
            check_purged(store, records)
        check_reads(store, records, rng)
        check_events(store, events, rng)
    assert store.purge(1000)
    fresh, dropped = store.take_fresh()
    assert fresh == sorted(dropped + kept_by(records, store.compacted), key=position_of) == records
    assert store.take_fresh() == ([], [])


@pytest.mark.parametrize("seed", range(3))
@override_knobs(SMALL)
def test_loaded_store_matches_the_events(seed: int) -> None:
    rng = random.Random(seed)
    original = random_store(rng)
    events, _ = original.events_since(2, b"", None, 1000)
    for compacted in range(-1, original.revision + 1):
        store = Store()
        store.load(original.revision, compacted, original.fresh)
        check_purged(store, original.fresh)
        delta = random_delta(store, rng)
        store.advance(delta)
        check_reads(store, original.fresh + store.fresh, rng)
        check_events(store, [*events, *delta], rng)


def test_loaded_records_of_a_key_share_its_bytes() -> None:
    store = Store()
    store.load(4, -1, [Record(bytes(9), 2, revision, 0, 1, 0) for revision in (2, 3, 4)])
    assert len({id(record.key) for record in store.records()}) == 1


def test_empty_delta_creates_no_revision() -> None:
    store = Store()
    store.advance(())
    finish(store.advance_in_pages(()))
    assert (store.revision, store.compacted, store.settled) == (1, -1, True)


def test_pin_keeps_the_values_from_its_revision_on() -> None:
    store = Store()
    for _ in range(4):
        put(store, b"a")
    records = list(store.records())
    Disk(store)
    store.pin(3)
    store.pin(5)
    store.compact(5)
    assert not any(map(store.may_lack, records))
    assert (store.purge(99), store.compaction_blocked, store.purged) == (False, True, 3)
    assert list(filter(store.may_lack, records)) == store.dropped == records[:1]
    store.unpin(3)
    assert (store.purge(1), store.compaction_blocked, store.purged) == (False, False, 3)
    store.data_of(records[0])
    assert list(filter(store.may_lack, records)) == records[1:3]


def test_purge_continues_after_a_key_that_one_revision_has_created_and_deleted() -> None:
    store = Store()
    txn = WriteTxn(store)
    for key in (b"a", b"b"):
        txn.put(key, b"", 0)
        finish(txn.delete_range(key, None))
    store.advance(txn.delta())
    put(store, b"c")
    store.compact(3)
    assert store.purge(99)
    check_purged(store, store.fresh)


@override_knobs({"range.page_keys": 2})
def test_events_before_a_large_revision_are_returned_with_it() -> None:
    store = store_of(3)
    put(store, *numbered(50))
    events, _ = store.events_since(2, b"k", b"k003", 99)
    assert [event.record.key for event in events] == numbered(3) * 2
