"""The loads of aetcd, the peer of Tercet's client on Trio and asyncio."""

from __future__ import annotations

import os

import aetcd
import anyio

from .catalog import REPEATS, STORED, VALUE, VIEWED, key_of
from .stopwatch import Stopwatch


def open_client() -> aetcd.Client:
    host, _, port = os.environ["BENCHMARK_ENDPOINT"].partition(":")
    # Otherwise, gRPC would give a new client the connection of the previous one.
    options = {"grpc.max_receive_message_length": -1, "grpc.use_local_subchannel_pool": 1}
    return aetcd.Client(host, int(port), options=options)


async def listing(db: aetcd.Client, size: int, measured: Stopwatch) -> None:
    with measured:
        assert sum(row.value == VALUE for row in await db.get_prefix(STORED)) == size


async def watch(db: aetcd.Client, size: int, measured: Stopwatch) -> None:
    with measured:
        watcher = await db.watch_prefix(STORED, start_revision=1)
        events = aiter(watcher)
        keys = [(await anext(events)).kv.key for _ in range(size)]
        await watcher.cancel()
    assert keys == [key_of(STORED, number) for number in range(size)]


async def connect(_db: aetcd.Client, size: int, measured: Stopwatch) -> None:
    with measured:
        for _ in range(size):
            async with open_client() as db:
                assert (await db.get(key_of(STORED, 0))).value == VALUE


async def get(db: aetcd.Client, size: int, measured: Stopwatch) -> None:
    with measured:
        for _ in range(REPEATS):
            assert len((await db.get(b"value")).value) == size


async def put(db: aetcd.Client, size: int, measured: Stopwatch) -> None:
    with measured:
        for _ in range(REPEATS):
            await db.put(b"written", b"v" * size)


async def concurrent_gets(db: aetcd.Client, size: int, measured: Stopwatch) -> None:
    async def read(key: bytes) -> None:
        for _ in range(REPEATS):
            assert (await db.get(key)).value == VALUE

    with measured:
        async with anyio.create_task_group() as callers:
            for number in range(size):
                callers.start_soon(read, key_of(STORED, number))


async def txn(db: aetcd.Client, size: int, measured: Stopwatch) -> None:
    with measured:
        for _ in range(REPEATS):
            puts = [db.transactions.put(key_of(b"txn/", each), VALUE) for each in range(size)]
            assert (await db.transaction([], puts, []))[0]


async def views(db: aetcd.Client, size: int, measured: Stopwatch) -> None:
    """Follow the keys as a user of aetcd would: with a watch and a dictionary."""
    view = {row.key: row.value for row in await db.get_prefix(VIEWED)}
    watcher = await db.watch_prefix(VIEWED)
    events = aiter(watcher)
    with measured:
        for number in range(REPEATS):
            key = key_of(VIEWED, number)
            value = os.urandom(100)
            await db.put(key, value)
            event = await anext(events)
            view[event.kv.key] = event.kv.value
            assert (len(view), view[key]) == (size, value)
    await watcher.cancel()


async def lease(db: aetcd.Client, size: int, measured: Stopwatch) -> None:
    with measured:
        for _ in range(size):
            await (await db.lease(5)).revoke()


async def lock(db: aetcd.Client, size: int, measured: Stopwatch) -> None:
    with measured:
        for _ in range(size):
            async with db.lock(b"lock", ttl=5):
                pass
