"""Systems on asyncio, with persistent connections and real files."""

from __future__ import annotations

import asyncio
import itertools
import json
import os
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import trio

import tercet

from .files import Log, replace_file

FAILURES = (OSError, ValueError)  # a timeout is an OSError, and the end of a stream is invalid JSON


async def serve(handle: Callable[..., Awaitable[object]], after: Callable[[], object] = lambda: None) -> None:
    async def connection(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(*FAILURES):
            while True:
                result = await handle(*json.loads(await reader.readline()))
                writer.write(json.dumps(result).encode() + b"\n")
                after()
        writer.close()

    await (await asyncio.start_server(connection, "0.0.0.0", 80)).serve_forever()


class Peer:
    """A connection that carries one request at a time, and is replaced after a failure."""

    def __init__(self, host: str, timeout: float = 1.0) -> None:
        self.host, self.timeout = host, timeout
        self.streams: tuple[asyncio.StreamReader, asyncio.StreamWriter] | None = None
        self.lock = asyncio.Lock()

    async def call(self, *request: object) -> Any:
        async with asyncio.timeout(self.timeout), self.lock:
            streams, self.streams = self.streams or await asyncio.open_connection(self.host, 80), None
            try:
                streams[1].write(json.dumps(request).encode() + b"\n")
                response = json.loads(await streams[0].readline())
            except BaseException:
                streams[1].close()
                raise
            self.streams = streams
            return response


def run(function: Callable[..., Any], *args: Any) -> Any:
    return asyncio.run(function(*args))


async def quorum_register_with_many_writers(world: tercet.SimulatedWorld, fixed: bool) -> None:
    """Five replicas with logs, and three clients that both write, in two phases, and read."""
    history, values, names = tercet.History(), itertools.count(1), [f"r{n}" for n in range(5)]

    async def replica() -> None:
        log = Log("log")
        state = max(log.records, default=[0, None])

        async def handle(*newer: Any) -> Any:
            if newer and (newer[0], newer[1] or 0) > (state[0], state[1] or 0):
                log.append(newer)
                log.sync()
                state[:] = newer
            return state

        await serve(handle)

    async def client() -> None:
        peers, background = [Peer(name) for name in names], []

        async def majority(*request: object) -> Any:
            responses: asyncio.Queue[Any] = asyncio.Queue()

            async def one(peer: Peer) -> None:
                with suppress(*FAILURES):
                    responses.put_nowait(await peer.call(*request))

            background.extend(asyncio.create_task(one(peer)) for peer in peers)
            async with asyncio.timeout(1):
                return max([await responses.get() for _ in range(3)])

        async def write(value: int) -> None:
            await majority((await majority())[0] + 1, value)

        async def read() -> Any:
            newest = await majority()
            if fixed:
                await majority(*newest)
            return newest[1]

        for _ in range(6):
            with suppress(*FAILURES):
                is_write = world.random.random() < 0.3
                await (history.record(write, next(values)) if is_write else history.record(read))
            await asyncio.sleep(0.01)

    for name in names:
        world.host(name, run, replica)
    await trio.sleep(0.1)
    for program in [world.host(name).start(run, client) for name in ("x", "y", "z")]:
        await program.wait()
    history.check("register")


async def add_and_read_back(world: tercet.SimulatedWorld, count: int, pause: float) -> None:
    """Add numbers to the set on the host "db". After all faults, it must have the acknowledged ones."""
    acknowledged, numbers = set(), itertools.count()

    async def add() -> None:
        peer = Peer("db")
        for _ in range(count):
            await asyncio.sleep(pause)
            with suppress(*FAILURES):
                acknowledged.add(await peer.call(next(numbers)))

    async def read() -> Any:
        with suppress(*FAILURES):  # the server may still have a broken connection
            return await Peer("db").call()
        return await Peer("db").call()

    await trio.sleep(0.1)
    await world.host("client").run(run, add)
    await world.wait_until_healed()
    await trio.sleep(1)
    lost = acknowledged - set(await world.host("client").run(run, read))
    assert not lost, f"acknowledged but lost: {sorted(lost)}"


async def ack_just_before_fsync(world: tercet.SimulatedWorld, fixed: bool) -> None:
    """The server syncs directly after each reply, so the window is less than a millisecond."""

    async def server() -> None:
        log = Log("log")

        async def handle(*number: int) -> Any:
            if not number:
                return log.records
            log.append(number[0])
            if fixed:
                log.sync()
            return number[0]

        await serve(handle, after=log.sync)

    world.host("db", run, server)
    await add_and_read_back(world, 20, 0.25)


async def ack_before_fsync_on_two_hosts(world: tercet.SimulatedWorld, fixed: bool) -> None:
    """Two copies that sync every 20 ms. A number is lost only if both hosts lose it."""

    async def server(mirror: str | None) -> None:
        log, peer = Log("log"), mirror and Peer(mirror, 0.5)

        async def handle(*number: int) -> Any:
            theirs = await peer.call(*number) if peer else []
            if not number:
                return log.records + theirs
            log.append(number[0])
            if fixed:
                log.sync()
            return number[0]

        serving = asyncio.create_task(serve(handle))
        while not serving.done():
            await asyncio.sleep(0.02)
            if log.is_dirty:
                log.sync()

    world.host("db", run, server, "mirror")
    world.host("mirror", run, server, None)
    await add_and_read_back(world, 8, 0.05)


async def rename_of_an_unsynced_snapshot(world: tercet.SimulatedWorld, fixed: bool) -> None:
    """Every seventh number replaces the log with a snapshot. Only its directory entry is synced."""

    async def server() -> None:
        log, numbers = Log("log"), []
        with suppress(FileNotFoundError, ValueError):
            numbers += json.loads(Path("snapshot").read_bytes())  # noqa: ASYNC240
        numbers += log.records

        async def handle(*number: int) -> Any:
            if not number:
                return numbers
            log.append(number[0])
            log.sync()
            numbers.extend(number)
            if len(numbers) % 7 == 0:
                replace_file("snapshot", json.dumps(numbers).encode(), sync_file=fixed, sync_directory=True)
                os.ftruncate(log.file.fileno(), 0)
            return number[0]

        await serve(handle)

    world.host("db", run, server)
    await add_and_read_back(world, 16, 0.1)
