"""Paged reads return the same result as immediate ones, whatever happens between pages."""

from __future__ import annotations

import random
from collections.abc import Sequence
from typing import Any

import pytest

from tercet.core import rpc_errors
from tercet.core.mvcc import hashing, pagination
from tercet.core.mvcc import incremental as steps
from tercet.core.mvcc import store as stores
from tercet.core.mvcc import write_txn as drafts
from tercet.core.mvcc.hashing import hash_history, hash_in_pages
from tercet.core.mvcc.incremental import Steps, finish
from tercet.core.mvcc.pagination import range_is_long, serve_range_in_pages
from tercet.core.mvcc.ranges import serve_range
from tercet.core.mvcc.record import Record
from tercet.core.mvcc.store import Store
from tercet.core.mvcc.write_txn import WriteTxn
from tercet.core.rpc_errors import RpcError
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.server.services.watcher import Watcher

from tests.support.plugins.tiers import nightly_except


def everything(**fields: Any) -> rpc.RangeRequest:
    return rpc.RangeRequest(key=b"\0", range_end=b"\0", **fields)


@pytest.fixture(autouse=True)
def small_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    """Use tiny pages, so that every read takes many steps."""
    for module in (drafts, hashing, pagination, steps, stores):
        monkeypatch.setattr(module, "PAGE_KEYS", 4)
    monkeypatch.setattr(pagination, "FIRST_BATCH", 3)


def change(store: Store, rng: random.Random) -> None:
    """Write one revision with puts and deletions of distinct keys."""
    txn = WriteTxn(store)
    for number in rng.sample(range(40), rng.randint(1, 4)):
        key = b"k%02d" % number
        record = txn.latest(key)
        if record is None or rng.random() < 0.6:
            txn.put(key, b"v" * rng.randint(0, 30), rng.choice((0, 7)))
        else:
            txn.delete(record)
    store.advance(txn.delta())


def filled(rng: random.Random, revisions: int = 60) -> Store:
    store = Store()
    for _ in range(revisions):
        change(store, rng)
    return store


def run_with_interference(store: Store, rng: random.Random, steps: Steps[object]) -> object:
    """Run the steps, with writes and logical and physical compaction between them."""
    while True:
        try:
            next(steps)
        except StopIteration as end:
            return end.value
        for _ in range(3):
            change(store, rng)
        store.compact(store.revision - rng.randint(0, 1))
        store.purge(1000)


def requests(rng: random.Random, store: Store) -> rpc.RangeRequest:
    start, end = sorted(rng.sample(range(41), 2))
    return rpc.RangeRequest(
        key=b"k%02d" % start,
        range_end=rng.choice((b"k%02d" % end, b"\0")),
        revision=rng.choice((0, 0, rng.randint(max(1, store.compacted), store.revision))),
        limit=rng.choice((0, 0, 3, 5, 11)),
        sort_order=rng.choice((rpc.RangeRequest.NONE, rpc.RangeRequest.ASCEND, rpc.RangeRequest.DESCEND)),
        sort_target=rng.randint(0, 4),  # type: ignore[arg-type]  # every target
        keys_only=rng.random() < 0.2,
        count_only=rng.random() < 0.2,
        min_mod_revision=rng.choice((0, 0, 0, 20)),
        max_create_revision=rng.choice((0, 0, 0, 40)),
    )


@pytest.mark.parametrize("seed", nightly_except(range(150), range(60)))
def test_paged_range_reflects_the_revision_of_its_first_step(seed: int) -> None:
    rng = random.Random(seed)
    store = filled(rng)
    if rng.random() < 0.5:
        store.compact(rng.randint(1, store.revision))
    request = requests(rng, store)
    expected = serve_range(store, request)
    parts = run_with_interference(store, rng, serve_range_in_pages(store, request))
    assert isinstance(parts, list)
    assert b"".join(parts) == expected, request


@pytest.mark.parametrize("seed", nightly_except(range(60), range(30)))
def test_paged_hash_reflects_the_state_at_its_first_step(seed: int) -> None:
    rng = random.Random(seed)
    store = filled(rng)
    if rng.random() < 0.7:
        store.compact(rng.randint(1, store.revision))
        store.purge(rng.randint(1, 100))
    revision = rng.randint(store.compacted + 1, store.revision) if store.compacted < store.revision else 0
    expected = hash_history(store, revision or store.revision)
    assert run_with_interference(store, rng, hash_in_pages(store, revision or store.revision)) == expected


def test_pin_blocks_physical_compaction_until_the_read_ends() -> None:
    rng = random.Random(1)
    store = filled(rng)
    reading = serve_range_in_pages(store, everything(revision=30))
    next(reading)
    store.compact(store.revision)
    assert not store.purge(10_000), "the reader's pin must block compaction"
    reading.close()
    dropped = len(store.dropped)
    assert store.purge(10_000)
    assert len(store.dropped) > dropped


def test_revision_stays_pinned_until_both_readers_finish() -> None:
    store = filled(random.Random(2))
    first = serve_range_in_pages(store, everything())
    second = serve_range_in_pages(store, everything())
    next(first)
    next(second)
    change(store, random.Random(3))
    store.compact(store.revision)
    finish(first)
    assert not store.purge(10_000)
    finish(second)
    assert store.purge(10_000)


@pytest.mark.parametrize(
    ("revision", "error"), [(5, rpc_errors.COMPACTED), (10_000, rpc_errors.FUTURE_REVISION)]
)
def test_compacted_or_future_revision_fails_at_the_first_step(revision: int, error: RpcError) -> None:
    store = filled(random.Random(4))
    store.compact(20)
    with pytest.raises(RpcError) as raised:
        next(serve_range_in_pages(store, everything(revision=revision)))
    assert raised.value == error
    assert store.purge(10_000), "nothing is pinned"


@pytest.mark.parametrize(
    ("fields", "long"),
    [
        ({}, True),
        ({"limit": 3}, False),
        ({"limit": 4}, True),
        ({"limit": 4, "keys_only": True}, False),
        ({"limit": 5, "keys_only": True}, True),
        ({"limit": 3, "sort_order": rpc.RangeRequest.DESCEND}, True),
        ({"limit": 3, "min_mod_revision": 3}, True),
        ({"limit": 3, "revision": 30}, True),
        ({"count_only": True}, False),
        ({"count_only": True, "revision": 30}, True),
    ],
)
def test_a_range_is_long_when_it_might_visit_more_than_a_page(fields: dict[str, Any], long: bool) -> None:
    store = filled(random.Random(5))
    assert range_is_long(store, everything(**fields)) is long
    assert not range_is_long(store, rpc.RangeRequest(key=b"k01", **fields))
    assert not range_is_long(store, rpc.RangeRequest(key=b"k01", range_end=b"k03", **fields))


def test_step_reads_fewer_records_when_values_are_large(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pagination, "PAGE_KEYS", 1_000)
    store = Store()
    for number in range(64):
        txn = WriteTxn(store)
        txn.put(b"%02d" % number, b"v" * 600_000, 0)
        store.advance(txn.delta())
    parts = finish(serve_range_in_pages(store, everything()))
    assert max(map(len, parts[1:])) < 1_300_000


def test_a_few_keys_with_large_values_are_a_long_range(monkeypatch: pytest.MonkeyPatch) -> None:
    """Reading 800 keys of 500 kB in one step would cost a leader its leadership."""
    monkeypatch.setattr(pagination, "PAGE_KEYS", 1_000)
    store = Store()
    for number in range(40):
        txn = WriteTxn(store)
        txn.put(b"%02d" % number, b"v" * 500_000, 0)
        store.advance(txn.delta())
    assert range_is_long(store, everything())
    for order in (rpc.RangeRequest.NONE, rpc.RangeRequest.DESCEND):
        read: list[int] = []

        def data_of_all(records: Sequence[Record], read: list[int] = read) -> list[bytes]:
            read.append(len(records))
            return [record.data or b"" for record in records]

        monkeypatch.setattr(Store, "data_of_all", lambda self, records, f=data_of_all: f(records))
        request = everything(sort_order=order, sort_target=rpc.RangeRequest.VALUE)
        steps = serve_range_in_pages(store, request)
        most = 0
        while True:
            read.clear()
            try:
                next(steps)
            except StopIteration:
                break
            most = max(most, sum(read))
        assert 0 < most <= 8


def test_evicted_values_are_fetched_in_batches() -> None:
    store = filled(random.Random(6))
    disk = {(record.mod_revision, record.sub): record.data for record in store.records()}
    expected = serve_range(store, everything())
    store.value_cache.limit = 0
    store.mark_persisted(store.take_fresh()[0])
    batch_sizes: list[int] = []

    def fetch_all(records: Sequence[Record]) -> list[bytes]:
        batch_sizes.append(len(records))
        return [disk[record.mod_revision, record.sub] or b"" for record in records]

    store.value_cache.fetch_all = fetch_all
    assert b"".join(finish(serve_range_in_pages(store, everything()))) == expected
    assert max(batch_sizes) > 1


def test_watcher_receives_large_evicted_values_in_bounded_batches() -> None:
    store = Store()
    for number in range(64):
        txn = WriteTxn(store)
        txn.put(b"%02d" % number, b"v" * 100_000, 0)
        store.advance(txn.delta())
    disk = {(record.mod_revision, record.sub): record.data for record in store.records()}
    store.value_cache.fetch_all = lambda records: [disk[one.mod_revision, one.sub] or b"" for one in records]
    store.value_cache.limit = 0
    store.mark_persisted(store.take_fresh()[0])
    store.value_cache.limit = 4_000_000
    watcher = Watcher(
        1, b"", None, 2, start_revision=2, compacted=-1, pending_max=1000,
        no_put=False, no_delete=False, prev_kv=False, fragment=False, progress_notify=False,
    )  # fmt: skip
    delivered: list[int] = []
    while watcher.lagging:
        events, _ = finish(watcher.read(store, 512 << 10, 1 << 20))
        assert len(events) < 10, "a batch must stay near 0.5 MB"
        delivered += [event.record.mod_revision for event in events]
    assert delivered == list(range(2, 66))
