"""The loads of Tercet's client on Trio and asyncio."""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager

import anyio

import tercet
from tercet import Client

from .callee import KEY, serving
from .catalog import REPEATS, STORED, VALUE, VIEWED, key_of
from .shop import Shop, Sold, steps
from .stopwatch import Stopwatch
from tests.tools.bench.calls.loads import Service


async def listing(db: Client, size: int, measured: Stopwatch) -> None:
    with measured:
        assert sum(row.value == VALUE for row in await db.range(prefix=STORED)) == size


async def pages(db: Client, size: int, measured: Stopwatch) -> None:
    with measured:
        assert sum([len(page) async for page in db.pages(prefix=STORED)]) == size


async def watch(db: Client, size: int, measured: Stopwatch) -> None:
    with measured:
        async with db.watch(prefix=STORED, since=1) as events:
            keys = [(await anext(events)).key for _ in range(size)]
    assert keys == [key_of(STORED, number) for number in range(size)]


async def connect(_db: Client, size: int, measured: Stopwatch) -> None:
    with measured:
        for _ in range(size):
            async with tercet.connect(os.environ["BENCHMARK_ENDPOINT"]) as db:
                assert await db.get(key_of(STORED, 0)) == VALUE


async def get(db: Client, size: int, measured: Stopwatch) -> None:
    with measured:
        for _ in range(REPEATS):
            assert len(await db.get(b"value") or b"") == size


async def put(db: Client, size: int, measured: Stopwatch) -> None:
    with measured:
        for _ in range(REPEATS):
            await db.put(b"written", b"v" * size)


async def concurrent_gets(db: Client, size: int, measured: Stopwatch) -> None:
    async def read(key: bytes) -> None:
        for _ in range(REPEATS):
            assert await db.get(key) == VALUE

    with measured:
        async with anyio.create_task_group() as callers:
            for number in range(size):
                callers.start_soon(read, key_of(STORED, number))


async def txn(db: Client, size: int, measured: Stopwatch) -> None:
    with measured:
        for _ in range(REPEATS):
            assert await db.txn(then=[tercet.Key(key_of(b"txn/", each)).put(VALUE) for each in range(size)])


async def transaction(db: Client, size: int, measured: Stopwatch) -> None:
    async def copy(txn: tercet.Transaction) -> None:
        for number in range(size):
            txn.put(key_of(b"txn/", number), await txn.get(key_of(STORED, number)) or b"")

    with measured:
        for _ in range(REPEATS):
            await db.transaction(copy)


async def views(db: Client, size: int, measured: Stopwatch) -> None:
    changes = db.views(prefix=VIEWED)
    await anext(changes)
    with measured:
        for number in range(REPEATS):
            key = key_of(VIEWED, number)
            value = os.urandom(100)
            await db.put(key, value)
            view = await anext(changes)
            assert (len(view), view[key]) == (size, value)


async def _hold(
    block: Callable[[], AbstractAsyncContextManager[object]], size: int, measured: Stopwatch
) -> None:
    with measured:
        for _ in range(size):
            async with block():
                pass


async def lease(db: Client, size: int, measured: Stopwatch) -> None:
    await _hold(db.lease, size, measured)


async def lock(db: Client, size: int, measured: Stopwatch) -> None:
    await _hold(lambda: db.lock("lock"), size, measured)


async def semaphore(db: Client, size: int, measured: Stopwatch) -> None:
    await _hold(lambda: db.semaphore("semaphore", 3), size, measured)


async def election(db: Client, size: int, measured: Stopwatch) -> None:
    await _hold(lambda: db.election("election").campaign("me"), size, measured)


async def barrier(db: Client, size: int, measured: Stopwatch) -> None:
    await _hold(lambda: db.barrier("barrier", 1), size, measured)


async def registry(db: Client, size: int, measured: Stopwatch) -> None:
    await _hold(lambda: db.registry("web").register("10.0.0.1:80"), size, measured)


async def queue(db: Client, size: int, measured: Stopwatch) -> None:
    items = db.queue("queue")
    with measured:
        for number in range(size):
            await items.put(str(number))
        for number in range(size):
            async with items.take() as item:
                assert item.value == str(number)


async def spread(db: Client, size: int, measured: Stopwatch) -> None:
    """Enter a block, wait until all its tasks run, and leave it."""
    waiting = {str(number) for number in range(size)}
    have_started = anyio.Event()

    async def run(key: str, _held: tercet.LockHandle) -> None:
        waiting.discard(key)
        if not waiting:
            have_started.set()
        await anyio.sleep_forever()

    with measured:
        async with db.spread("tasks", sorted(waiting), run):
            await have_started.wait()


async def serve(db: Client, size: int, measured: Stopwatch) -> None:
    await _hold(lambda: db.serve(Service(), "served"), size, measured)


async def call(db: Client, size: int, measured: Stopwatch) -> None:
    data = bytes(size)
    async with serving():
        await db.at(KEY).call(Service.size, b"")
        with measured:
            for _ in range(REPEATS):
                assert await db.at(KEY).call(Service.size, data) == size


async def stream(db: Client, size: int, measured: Stopwatch) -> None:
    async with serving():
        await db.at(KEY).call(Service.size, b"")
        with measured:
            async with db.at(KEY).stream(Service.lines, size) as lines:
                assert len([line async for line in lines]) == size


async def command(db: Client, size: int, measured: Stopwatch) -> None:
    with measured:
        for _ in range(REPEATS):
            await db.call(Shop.stock, 0, size, time.time_ns())


async def query(db: Client, size: int, measured: Stopwatch) -> None:
    with measured:
        for _ in range(REPEATS):
            assert len(await db.call(Shop.first_items, size)) == size


async def subscribe(db: Client, size: int, measured: Stopwatch) -> None:
    with measured:
        async with db.subscribe(Shop, Sold, since=0) as events:
            for number in range(size):
                assert (await anext(events))[1].number == number


async def mirror_load(db: Client, size: int, measured: Stopwatch) -> None:
    with measured:
        async with db.mirror(Shop.items, max_age=600) as items:
            assert len(items.current()) == size


async def mirror_lookup(db: Client, size: int, measured: Stopwatch) -> None:
    async with db.mirror(Shop.items, max_age=600) as items:
        with measured:
            for number in range(0, size, size // 1000):
                assert items.current()[number].name


async def mirror_change(db: Client, _size: int, measured: Stopwatch) -> None:
    async with db.mirror(Shop.items, max_age=600) as items:
        changes = items.changes()
        await anext(changes)
        with measured:
            for number in range(REPEATS):
                await db.call(Shop.stock, number, number + 1, time.time_ns())
                assert (await anext(changes))[1] == [number]


async def jobs(db: Client, size: int, measured: Stopwatch) -> None:
    """Start a worker, add jobs that do nothing, and wait until the table is empty."""
    waiting = set(range(size))
    have_run = anyio.Event()

    async def run(number: int, _parcel: str, _held: tercet.Attempt) -> None:
        waiting.discard(number)
        if not waiting:
            have_run.set()

    with measured:
        async with db.work(Shop.jobs, run, slots=64):
            for start, stop in steps(size):
                await db.call(Shop.submit, start, stop)
            await have_run.wait()
            while await db.call(Shop.has_jobs):
                pass  # the worker still records the last ones
