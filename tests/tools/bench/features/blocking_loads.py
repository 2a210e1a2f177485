"""The loads of Tercet's blocking client."""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from contextlib import AbstractContextManager
from itertools import islice

import tercet
from tercet import SyncClient

from .callee import KEY, serving_in_thread
from .catalog import REPEATS, STORED, VALUE, VIEWED, key_of
from .shop import Shop, Sold
from .stopwatch import Stopwatch
from tests.tools.bench.calls.loads import Service


def listing(db: SyncClient, size: int, measured: Stopwatch) -> None:
    with measured:
        assert sum(row.value == VALUE for row in db.range(prefix=STORED)) == size


def pages(db: SyncClient, size: int, measured: Stopwatch) -> None:
    with measured:
        assert sum(map(len, db.pages(prefix=STORED))) == size


def watch(db: SyncClient, size: int, measured: Stopwatch) -> None:
    with measured, db.watch(prefix=STORED, since=1) as events:
        keys = [event.key for event in islice(events, size)]
    assert keys == [key_of(STORED, number) for number in range(size)]


def connect(_db: SyncClient, size: int, measured: Stopwatch) -> None:
    with measured:
        for _ in range(size):
            with tercet.connect_sync(os.environ["BENCHMARK_ENDPOINT"]) as db:
                assert db.get(key_of(STORED, 0)) == VALUE


def get(db: SyncClient, size: int, measured: Stopwatch) -> None:
    with measured:
        for _ in range(REPEATS):
            assert len(db.get(b"value") or b"") == size


def put(db: SyncClient, size: int, measured: Stopwatch) -> None:
    with measured:
        for _ in range(REPEATS):
            db.put(b"written", b"v" * size)


def txn(db: SyncClient, size: int, measured: Stopwatch) -> None:
    with measured:
        for _ in range(REPEATS):
            assert db.txn(then=[tercet.Key(key_of(b"txn/", each)).put(VALUE) for each in range(size)])


def transaction(db: SyncClient, size: int, measured: Stopwatch) -> None:
    def copy(txn: tercet.SyncTransaction) -> None:
        for number in range(size):
            txn.put(key_of(b"txn/", number), txn.get(key_of(STORED, number)) or b"")

    with measured:
        for _ in range(REPEATS):
            db.transaction(copy)


def views(db: SyncClient, size: int, measured: Stopwatch) -> None:
    changes = db.views(prefix=VIEWED)
    next(changes)
    with measured:
        for number in range(REPEATS):
            key = key_of(VIEWED, number)
            value = os.urandom(100)
            db.put(key, value)
            view = next(changes)
            assert (len(view), view[key]) == (size, value)


def _hold(block: Callable[[], AbstractContextManager[object]], size: int, measured: Stopwatch) -> None:
    with measured:
        for _ in range(size):
            with block():
                pass


def lease(db: SyncClient, size: int, measured: Stopwatch) -> None:
    _hold(db.lease, size, measured)


def lock(db: SyncClient, size: int, measured: Stopwatch) -> None:
    _hold(lambda: db.lock("lock"), size, measured)


def semaphore(db: SyncClient, size: int, measured: Stopwatch) -> None:
    _hold(lambda: db.semaphore("semaphore", 3), size, measured)


def election(db: SyncClient, size: int, measured: Stopwatch) -> None:
    _hold(lambda: db.election("election").campaign("me"), size, measured)


def barrier(db: SyncClient, size: int, measured: Stopwatch) -> None:
    _hold(lambda: db.barrier("barrier", 1), size, measured)


def registry(db: SyncClient, size: int, measured: Stopwatch) -> None:
    _hold(lambda: db.registry("web").register("10.0.0.1:80"), size, measured)


def queue(db: SyncClient, size: int, measured: Stopwatch) -> None:
    items = db.queue("queue")
    with measured:
        for number in range(size):
            items.put(str(number))
        for number in range(size):
            with items.take() as item:
                assert item.value == str(number)


def call(db: SyncClient, size: int, measured: Stopwatch) -> None:
    data = bytes(size)
    with serving_in_thread():
        db.at(KEY).call(Service.size, b"")
        with measured:
            for _ in range(REPEATS):
                assert db.at(KEY).call(Service.size, data) == size


def stream(db: SyncClient, size: int, measured: Stopwatch) -> None:
    with serving_in_thread():
        db.at(KEY).call(Service.size, b"")
        with measured, db.at(KEY).stream(Service.lines, size) as lines:
            assert len(list(lines)) == size


def command(db: SyncClient, size: int, measured: Stopwatch) -> None:
    with measured:
        for _ in range(REPEATS):
            db.call(Shop.stock, 0, size, time.time_ns())


def query(db: SyncClient, size: int, measured: Stopwatch) -> None:
    with measured:
        for _ in range(REPEATS):
            assert len(db.call(Shop.first_items, size)) == size


def subscribe(db: SyncClient, size: int, measured: Stopwatch) -> None:
    with measured, db.subscribe(Shop, Sold, since=0) as events:
        assert [event.number for _, event in islice(events, size)] == list(range(size))


def mirror_load(db: SyncClient, size: int, measured: Stopwatch) -> None:
    with measured, db.mirror(Shop.items, max_age=600) as items:
        assert len(items.current()) == size


def mirror_lookup(db: SyncClient, size: int, measured: Stopwatch) -> None:
    with db.mirror(Shop.items, max_age=600) as items, measured:
        for number in range(0, size, size // 1000):
            assert items.current()[number].name


def mirror_change(db: SyncClient, _size: int, measured: Stopwatch) -> None:
    with db.mirror(Shop.items, max_age=600) as items:
        changes = items.changes()
        next(changes)
        with measured:
            for number in range(REPEATS):
                db.call(Shop.stock, number, number + 1, time.time_ns())
                assert next(changes)[1] == [number]
