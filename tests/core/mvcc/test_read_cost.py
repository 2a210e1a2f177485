"""Paginated lists, counts and resumed watches: equal to a naive model, at a cost that follows the result."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, TypeVar

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tercet.core.mvcc import changelog, pagination, write_txn
from tercet.core.mvcc import store as stores
from tercet.core.mvcc.incremental import Steps, finish
from tercet.core.mvcc.pagination import serve_range_in_pages
from tercet.core.mvcc.store import Store
from tercet.core.mvcc.write_txn import WriteTxn
from tercet.core.wire.proto import rpc_pb2 as rpc

from tests.support.core.steps import work_of

T = TypeVar("T")

KEYS = [b"%02d" % number for number in range(24)]


@pytest.fixture(autouse=True, scope="module")
def small_limits() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        for module in (pagination, stores, write_txn):
            patch.setattr(module, "PAGE_KEYS", 3)
        patch.setattr(changelog, "_BLOCK_REVISIONS", 3)
        patch.setattr(changelog, "_BLOCK_CHANGES_MAX", 30)
        yield


class Scenario:
    """A store and a naive model, which keeps a copy of every revision. Writes interleave with the reads."""

    def __init__(self, choose: Callable[[int], int]) -> None:
        self.choose = choose
        self.store = Store()
        self.states: dict[int, dict[bytes, int]] = {1: {}}  # revision -> key -> mod_revision
        self.events: list[tuple[int, bytes, bool, int | None]] = []  # the last is the previous mod_revision
        self.advancing: Steps[None] | None = None

    def draft(self) -> WriteTxn:
        """Put and delete a few keys, or many, and record them as the model's next revision."""
        txn, revision = WriteTxn(self.store), self.store.revision + 1
        state = self.states[revision] = dict(self.states[revision - 1])
        for _ in range((1, 1, 1, 2, 4, 40)[self.choose(6)]):
            key = KEYS[self.choose(len(KEYS))]
            record, previous = txn.latest(key), state.pop(key, None)
            if record is None or self.choose(3):
                txn.put(key, b"v", 0)
                state[key] = revision
            else:
                txn.delete(record)
            self.events.append((revision, key, key in state, previous))
        return txn

    def disturb(self) -> None:
        """Do nothing, apply a part of a write, compact, or purge."""
        store, action = self.store, self.choose(12)
        if self.advancing is not None:
            if next(self.advancing, "done") == "done":
                self.advancing = None
        elif action < 4:
            store.advance(self.draft().delta())
        elif action == 4:
            self.advancing = store.advance_in_pages(self.draft().delta())
        elif action == 5 and store.revision - 20 > store.compacted:
            store.compact(store.revision - 20)
        elif action == 6:
            store.purge(30)

    def run(self, steps: Steps[T]) -> T:
        while True:
            try:
                next(steps)
            except StopIteration as end:
                result: T = end.value
                return result
            self.disturb()

    def some_read(self) -> tuple[bytes, bytes, int]:
        """Return a start, an end, and a revision that is not compacted."""
        first, oldest = self.choose(len(KEYS)), max(1, self.store.compacted)
        end = b"%02d" % (first + 1 + self.choose(30))
        return KEYS[first], end, oldest + self.choose(self.store.revision - oldest + 1)

    def check_page(self, view: Store | WriteTxn, request: rpc.RangeRequest) -> rpc.RangeResponse:
        page = rpc.RangeResponse.FromString(b"".join(self.run(serve_range_in_pages(view, request))))
        state = self.states[request.revision]
        rows = sorted(row for row in state.items() if request.key <= row[0] < request.range_end)
        assert page.count == len(rows)
        rows = [] if request.count_only else [row for row in rows if row[1] >= request.min_mod_revision]
        assert [(kv.key, kv.mod_revision) for kv in page.kvs] == rows[: request.limit]
        assert page.more == (len(rows) > request.limit)
        return page

    def check_list(self) -> None:
        start, end, revision = self.some_read()
        options: Any = (
            {},
            {},
            {"sort_order": "ASCEND"},
            {"min_mod_revision": revision - 3},
            {"count_only": True},
        )
        request = rpc.RangeRequest(
            key=start, range_end=end, revision=revision, limit=1 + self.choose(4), **options[self.choose(5)]
        )
        while revision >= self.store.compacted and (page := self.check_page(self.store, request)).more:
            request.key = page.kvs[-1].key + b"\0"
            self.disturb()

    def check_page_in_transaction(self) -> None:
        if self.advancing is None:
            txn, (start, end, _) = self.draft(), self.some_read()
            self.advancing = self.store.advance_in_pages(txn.delta())
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(self, "disturb", lambda: None)  # nothing else writes during a transaction
                self.check_page(
                    txn, rpc.RangeRequest(key=start, range_end=end, revision=txn.revision, limit=2)
                )

    def check_watch(self) -> None:
        (start, end, first), store = self.some_read(), self.store
        found, revision = [], first
        while store.compacted <= revision <= store.revision:
            store.pin(revision)
            events, after = self.run(store.events_in_pages(revision, start, end, 1 + self.choose(30)))
            store.unpin(revision)
            assert after > revision
            revision = after
            found += events
        expected = [row for row in self.events if first <= row[0] < revision and start <= row[1] < end]
        assert [(e.record.mod_revision, e.record.key, bool(e.record.version)) for e in found] == [
            row[:3] for row in expected
        ]
        for event, row in zip(found, expected, strict=True):
            if row[0] > store.compacted:
                assert (event.previous and event.previous.mod_revision) == row[3]


@pytest.mark.costly
@settings(max_examples=40, deadline=None)
@given(st.randoms(use_true_random=True), st.lists(st.integers(0, 3), min_size=10, max_size=40))
def test_lists_counts_and_resumed_watches_match_a_naive_model(rng: Any, reads: list[int]) -> None:
    scenario = Scenario(rng.randrange)
    checks = (
        scenario.check_list,
        scenario.check_watch,
        scenario.check_watch,
        scenario.check_page_in_transaction,
    )
    for read in reads:
        for _ in range(rng.randrange(15)):
            scenario.disturb()
        checks[read]()


def write(store: Store, prefix: bytes, keys: int, per_revision: int = 1) -> None:
    for first in range(0, keys, per_revision):
        txn = WriteTxn(store)
        for number in range(first, first + per_revision):
            txn.put(b"%s%04d" % (prefix, number), b"v", 0)
        store.advance(txn.delta())


def page_of(store: Store, start: bytes, revision: int, **fields: Any) -> None:
    request = rpc.RangeRequest(key=start, range_end=b"b", revision=revision, limit=5, **fields)
    finish(serve_range_in_pages(store, request))


@pytest.mark.parametrize(
    "fields", [{}, {"sort_order": "ASCEND"}, {"min_mod_revision": 1}, {"count_only": True}]
)
@pytest.mark.parametrize("far_behind", [False, True])
def test_cost_of_a_page_is_independent_of_the_range(fields: dict[str, Any], far_behind: bool) -> None:
    def work(keys: int) -> int:
        store = Store()
        write(store, b"a", keys)
        revision = store.revision
        write(store, b"a", keys if far_behind else 1)
        if far_behind:
            page_of(store, b"a", revision, **fields)
        return work_of(partial(page_of, store, b"a0005", revision, **fields))

    assert work(800) < 1.2 * work(100)


def test_cost_of_a_current_page_is_independent_of_deleted_keys() -> None:
    def work(keys: int) -> int:
        store = Store()
        write(store, b"a", keys)
        txn = WriteTxn(store)
        finish(txn.delete_range(b"a", b"b"))
        store.advance(txn.delta())
        return work_of(partial(page_of, store, b"a", 0))

    assert work(800) < 1.2 * work(100)


def resume(store: Store, revision: int) -> None:
    while revision <= store.revision:
        _, revision = store.events_since(revision, b"a", b"b", 1000)


@pytest.mark.parametrize(("watched", "one_revision"), [(2, False), (2, True), (10, True)])
def test_cost_of_resuming_a_narrow_watch_is_independent_of_other_changes(
    watched: int, one_revision: bool
) -> None:
    def work(changes: int) -> int:
        store = Store()
        write(store, b"a", watched)
        write(store, b"z", changes, changes if one_revision else 1)
        return work_of(partial(resume, store, 2))

    assert work(800) < 1.2 * work(100)


def test_wide_watch_skips_the_blocks_that_an_earlier_watch_sorted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(changelog, "_BLOCK_REVISIONS", 16)
    monkeypatch.setattr(changelog, "_BLOCK_CHANGES_MAX", 4096)
    store = Store()
    write(store, b"a", 2000, 100)
    write(store, b"y", 234)  # completes the block
    revision = store.revision + 1
    write(store, b"z", 2000)
    resume(store, revision)
    assert work_of(partial(resume, store, revision)) < 2000


def test_compaction_drops_the_sorted_blocks() -> None:
    store = Store()
    write(store, b"a", 100)
    resume(store, 2)
    assert store._changes._blocks
    write(store, b"a", 1)
    store.compact(store.revision)
    assert store.purge(1000)
    assert not store._changes._blocks
