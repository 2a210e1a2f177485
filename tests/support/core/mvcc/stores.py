"""Build MVCC stores, move their values to a disk that records its reads, and count steps."""

from __future__ import annotations

import gc
import random
from collections.abc import Sequence
from typing import Any

from tercet.core.mvcc.changelog import ChangeLog
from tercet.core.mvcc.incremental import Steps
from tercet.core.mvcc.record import Delta, Record
from tercet.core.mvcc.store import Store
from tercet.core.mvcc.write_txn import WriteTxn

#: Some are the immediate successors of others, which is where the next page starts.
KEYS = [b"a", b"a\0", b"a\0\0", b"b", b"b\0", b"c", b"d", b"e", b"f", b"\xff"]
VALUES = [b"", b"x", b"xx", b"xxa", b"xxb", b"y", b"z" * 130]
LEASES = [5, -7]


def numbered(count: int, prefix: bytes = b"k") -> list[bytes]:
    return [b"%s%03d" % (prefix, number) for number in range(count)]


def put(store: Store, *keys: bytes, value: bytes = b"v") -> None:
    """Write the keys in one revision."""
    txn = WriteTxn(store)
    for key in keys:
        txn.put(key, value, 0)
    store.advance(txn.delta())


def delete(store: Store, *keys: bytes) -> None:
    """Delete the keys in one revision."""
    txn = WriteTxn(store)
    for record in store.of_keys(keys, store.revision):
        txn.delete(record)
    store.advance(txn.delta())


def store_of(count: int, value: bytes = b"v") -> Store:
    """Return a store whose revision 2 has created ``numbered(count)``."""
    store = Store()
    put(store, *numbered(count), value=value)
    return store


def random_delta(store: Store, rng: random.Random) -> Delta:
    """Return puts and deletions for the next revision. They may change a key more than once."""
    txn = WriteTxn(store)
    for key in rng.choices(KEYS, k=rng.choice([1, 1, 1, 2, 3, 9])):
        record = txn.latest(key)
        if record and rng.random() < 0.4:
            txn.delete(record)
        else:
            txn.put(key, rng.choice(VALUES), rng.choice([0, *LEASES]))
    return txn.delta()


def random_store(rng: random.Random, revisions: int = 12) -> Store:
    store = Store()
    for _ in range(revisions):
        store.advance(random_delta(store, rng))
    return store


def step_count(steps: Steps[Any]) -> int:
    """Run all steps and count them, including the last one, which returns the result."""
    return 1 + sum(1 for _ in steps)


class Disk:
    """Evicts all values of a store, and then serves them. ``reads`` has the number of values in each read."""

    def __init__(self, store: Store) -> None:
        records, _ = store.take_fresh()
        self._values = {(record.mod_revision, record.sub): store.data_of(record) for record in records}
        self.reads: list[int] = []
        cache = store.value_cache
        cache.fetch = self._fetch
        cache.fetch_all = self._fetch_all
        limit = cache.limit
        cache.limit = 0
        store.mark_persisted(records)
        cache.limit = limit

    def _fetch(self, revision: int, sub: int) -> bytes:
        self.reads.append(1)
        return self._values[revision, sub]

    def _fetch_all(self, records: Sequence[Record]) -> list[bytes]:
        self.reads.append(len(records))
        return [self._values[record.mod_revision, record.sub] for record in records]

    def values_per_step(self, steps: Steps[Any]) -> list[int]:
        """Run all steps, and return how many values each has read. Omit those that have read none."""
        counts = []
        for _ in steps:
            counts.append(sum(self.reads))
            self.reads.clear()
        counts.append(sum(self.reads))
        self.reads.clear()
        return [count for count in counts if count]


def cached_keys(store: Store) -> list[bytes]:
    """Return the key of each record whose value is in memory."""
    return [record.key for record in store.records() if record.data is not None]


def references_in(value: object) -> int:
    """Count the references in a store or a change log, as a measure of its memory."""
    if not isinstance(value, Store | ChangeLog | list | tuple | dict):
        return 0
    return sum(1 + references_in(item) for item in gc.get_referents(value))
