"""What a simulation cannot show: an asyncio loop that owns a socket, TLS on it, forks, and closed loops."""

from __future__ import annotations

import asyncio
import gc
import os
import socket
import tracemalloc
import warnings
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
import trio

import tercet
from tercet.core.remote.callee import RESERVED_TASKS, TASKS_MAX
from tercet.net.client.bridges.asyncio_cancellation import IGNORES_ANYIO
from tercet.net.client.bridges.asyncio_loop import _SocketLink

from tests.support.e2e.processes import HOST, TIMEOUT, free_ports
from tests.support.net.client.remote import FOREVER, Worker, read_all, serve_forever, until
from tests.support.net.tls.certificates import Authority

pytestmark = pytest.mark.costly
Connect = Callable[..., Any]
TTL = 600  # so that a busy machine loses no key


@asynccontextmanager
async def member(directory: Path, *, has_tls: bool = False) -> AsyncIterator[tuple[Any, Connect]]:
    """Yield the client of an embedded member, and a function like ``connect`` for its port."""
    [port] = free_ports(1)
    url = f"{'https' if has_tls else 'http'}://{HOST}:{port}"
    flags: dict[str, Any] = {"listen_client_urls": url, "advertise_client_urls": url}
    options: dict[str, Any] = {"timeout": TIMEOUT}
    if has_tls:
        authority = Authority(directory)
        pair = authority.sign("server", hosts=[HOST])
        flags |= {"cert_file": pair.cert_file, "key_file": pair.key_file}
        options["cacert"] = authority.file
    async with tercet.member(
        data_dir=directory / "data", listen_peer_urls=f"http://{HOST}:0", timeout=TIMEOUT, **flags
    ) as db:
        yield db, lambda connect=tercet.connect: connect(url, **options)


def writers_of(db: Any) -> list[Any]:
    return [wire.writer for wire in db._loop_endpoint().driver._wires.values()]


@pytest.mark.parametrize("has_tls", [False, True], ids=["plain", "TLS"])
def test_asyncio_loop_carries_calls_on_its_own_socket(tmp_path: Path, has_tls: bool) -> None:
    async def main() -> None:
        worker = Worker("w")
        async with (
            member(tmp_path, has_tls=has_tls) as (embedded, connect),
            connect() as db,
            connect() as callee,
            callee.serve(worker, "w", ttl=TTL),
            embedded.serve(Worker("e"), "e", ttl=TTL),
        ):
            assert await db.at("e").call(Worker.whose) == "e"
            assert await embedded.at("w").call(Worker.whose) == "w"
            assert {type(writer) for writer in writers_of(db) + writers_of(callee)} == {_SocketLink}
            for writer in writers_of(db) + writers_of(callee):  # so that each large write is partial
                with socket.socket(fileno=os.dup(writer._descriptor)) as own:
                    own.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1)
            values = [os.urandom(400_000) for _ in range(3)]
            assert await asyncio.gather(*(db.at("w").call(Worker.echo, each) for each in values)) == values
            assert await read_all(db, "w", Worker.count, 20_000) == list(range(20_000))

            call = asyncio.create_task(db.at("w").call(Worker.work, cleanup=0.05))
            await until(lambda: worker.running, TIMEOUT)
            call.cancel()
            await asyncio.wait([call])
            assert (worker.cancelled, worker.running) == (1, 0)

            call = asyncio.create_task(db.at("w").call(Worker.work))
            await until(lambda: worker.running, TIMEOUT)
            with socket.socket(fileno=os.dup(writers_of(db)[0]._descriptor)) as own:
                own.shutdown(socket.SHUT_RDWR)
            with pytest.raises(tercet.OutcomeUnknown, match="connection"):
                await call
            await until(lambda: not worker.running, TIMEOUT)
            assert await db.at("w").call(Worker.whose) == "w"

    gc.collect()
    descriptors = len(os.listdir("/dev/fd"))
    asyncio.run(main())
    assert len(os.listdir("/dev/fd")) <= descriptors + 1  # ``free_ports`` keeps one


def test_loop_that_is_closed_with_open_work_ends_it_quietly(tmp_path: Path) -> None:
    here, there = Worker(), Worker()

    def abandon(db: Any) -> None:
        IGNORES_ANYIO.set(True)  # AnyIO keeps a task that is inside one of its scopes from being collected
        loop = asyncio.new_event_loop()
        loop.set_exception_handler(lambda *_: None)  # asyncio itself reports each pending task
        works = [db.at("here").call(Worker.work), read_all(db, "here", Worker.count, 5, FOREVER)]
        tasks = [loop.create_task(work) for work in (*works, serve_forever(db, there, "there", ttl=2))]
        loop.run_until_complete(until(lambda: (here.running, there.running) == (2, 1), TIMEOUT))
        loop.close()
        assert not any(task.done() for task in tasks)

    async def main() -> None:
        async with (
            member(tmp_path) as (embedded, connect),
            embedded.serve(here, "here", ttl=TTL),
            connect() as db,
        ):
            call = asyncio.create_task(embedded.at("there").call(Worker.work))
            await asyncio.to_thread(abandon, db)
            with pytest.raises(tercet.OutcomeUnknown):
                await call
            await until(lambda: not here.running, TIMEOUT)
            assert await db.at("here").call(Worker.whose) == ""

    asyncio.run(main())
    gc.collect()  # pytest fails the test if a finalizer raises
    assert not there.running


def in_child(function: Callable[[], bool]) -> bool:
    with warnings.catch_warnings(action="ignore"):  # about the threads of this process
        pid = os.fork()
    if not pid:
        status = 1
        try:
            status = int(not function())
        finally:
            os._exit(status)
    return os.waitpid(pid, 0)[1] == 0


def test_forked_child_calls_over_its_own_link_and_leaves_those_of_its_parent(tmp_path: Path) -> None:
    def blocking_code(connect: Connect, asynchronous: Any) -> None:
        def child() -> bool:
            with pytest.raises(RuntimeError, match="process"):
                asyncio.run(asynchronous.call(Worker.whose))
            with pytest.raises(RuntimeError, match="process"):
                list(items)
            return bool(target.call(Worker.whose) == "w")

        with connect(tercet.connect_sync) as db:
            target = db.at("w")
            with target.stream(Worker.chunks, 100_000, 10) as items:
                next(items)
                assert in_child(child)
                assert len(list(items)) == 9

    async def main() -> None:
        async with member(tmp_path) as (_, connect), connect() as db, db.serve(Worker("w"), "w", ttl=TTL):
            await asyncio.to_thread(blocking_code, connect, db.at("w"))

    asyncio.run(main())


class Gate:
    def __init__(self, opened: Any) -> None:
        self.opened = opened
        self.waiting = 0

    @tercet.remote
    async def wait(self, number: int) -> int:
        self.waiting += 1
        await self.opened.wait()
        return number


@pytest.mark.parametrize("library", ["trio", pytest.param("asyncio", marks=pytest.mark.nightly)])
def test_more_than_ten_thousand_concurrent_calls_each_run_once(tmp_path: Path, library: str) -> None:
    results = []

    async def call(db: Any, number: int) -> None:
        results.append(await db.at("g").call(Gate.wait, number) - number)

    async def main() -> None:
        gate = Gate(trio.Event() if library == "trio" else asyncio.Event())
        group: Any = trio.open_nursery() if library == "trio" else asyncio.TaskGroup()
        async with (
            member(tmp_path) as (embedded, connect),
            connect() as db,
            embedded.serve(gate, "g", ttl=TTL),
        ):
            async with group as tasks:
                for number in range(TASKS_MAX + 100):
                    if library == "trio":
                        tasks.start_soon(call, db, number)
                    else:
                        tasks.create_task(call(db, number))
                await until(lambda: gate.waiting >= TASKS_MAX - RESERVED_TASKS, TIMEOUT)
                assert gate.waiting <= TASKS_MAX
                gate.opened.set()
            assert results == [0] * gate.waiting == [0] * (TASKS_MAX + 100)

    async def on_asyncio() -> None:
        IGNORES_ANYIO.set(True)
        await main()

    if library == "trio":
        trio.run(main)
    else:
        asyncio.run(on_asyncio())


def test_memory_does_not_grow_with_the_number_of_calls(tmp_path: Path) -> None:
    async def main() -> None:
        async with (
            member(tmp_path) as (embedded, connect),
            connect() as db,
            embedded.serve(Worker(), "w", ttl=TTL),
        ):

            async def traced_after(rounds: int) -> int:
                for _ in range(rounds):
                    calls = [db.at("w").call(Worker.echo, bytes(10_000)) for _ in range(25)]
                    await asyncio.gather(*calls, *(read_all(db, "w", Worker.count, 2) for _ in range(25)))
                del calls
                await asyncio.sleep(0)
                gc.collect()
                return tracemalloc.get_traced_memory()[0]

            await traced_after(1)
            tracemalloc.start()
            try:
                before = await traced_after(2)
                assert await traced_after(20) - before < 100 * 1000  # 100 bytes for each call
            finally:
                tracemalloc.stop()

    asyncio.run(main())
