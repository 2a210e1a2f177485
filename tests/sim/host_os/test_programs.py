"""Plain functions on a simulated host: asyncio, threads and blocking calls, also under faults."""

from __future__ import annotations

import asyncio
import atexit
import gc
import http.server
import inspect
import logging
import os
import queue
import sched
import socket
import sys
import threading
import time
import urllib.request
from collections import UserDict
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from queue import SimpleQueue
from threading import Lock
from time import monotonic, sleep
from typing import Any, Protocol, runtime_checkable

import hypothesis
import pytest
import trio

import tercet
from tercet.sim.testbed.host import ProgramExited
from tercet.sim.testbed.world import SimTimeout, SimulatedWorld

from tests.support.sim.host_os.programs import kill, leaves_nothing_behind, run

__all__ = ["leaves_nothing_behind"]

pytestmark = pytest.mark.filterwarnings("error")


async def serve_echo() -> None:
    async def handle(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(OSError):
            while line := await reader.readline():
                writer.write(line)
                await writer.drain()
        writer.close()

    await (await asyncio.start_server(handle, port=7, limit=1 << 20)).serve_forever()


async def call_echo(count: int, size: int) -> int:
    attempts, line = 0, b"x" * size + b"\n"
    while count:
        attempts += 1
        await asyncio.sleep(0.1)
        with suppress(OSError):
            reader, writer = await asyncio.wait_for(asyncio.open_connection("web", 7, limit=1 << 20), 1)
            try:
                while count:
                    writer.write(line)
                    if await asyncio.wait_for(reader.readline(), 1) != line:
                        break
                    count -= 1
            finally:
                writer.close()
    return attempts


@pytest.mark.costly
def test_asyncio_streams_survive_a_crash_and_repeat_their_digest() -> None:
    async def test(world: SimulatedWorld) -> int:
        world.host("web", lambda: asyncio.run(serve_echo()))
        client = world.host("user").start(lambda: asyncio.run(call_echo(8, 600_000)))
        await trio.sleep(0.11)
        with world.crash("web"):
            await trio.sleep(2)
        return await client.wait()

    worlds = [SimulatedWorld(seed) for seed in (1, 1, 2)]
    assert min(world.run(test) for world in worlds) > 1
    assert worlds[0].digest == worlds[1].digest != worlds[2].digest


def test_threaded_http_server_responds_to_urllib() -> None:
    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response(200)
            self.end_headers()
            self.wfile.write(self.path.encode())

    async def test(world: SimulatedWorld) -> bytes:
        world.host("web", lambda: http.server.ThreadingHTTPServer(("", 80), Handler).serve_forever())
        await trio.sleep(0.1)
        return await world.host("user").run(lambda: urllib.request.urlopen("http://web/hello").read())

    assert SimulatedWorld(1).run(test) == b"/hello"


def test_executors_run_concurrently_in_virtual_time() -> None:
    async def main() -> None:
        await asyncio.gather(*(asyncio.to_thread(time.sleep, 10) for _ in range(3)))

    def pool() -> list[int]:
        with ThreadPoolExecutor(2) as executor:
            futures = [executor.submit(lambda n: sleep(n) or n, n) for n in (30, 10, 10)]
            return [future.result() for future in as_completed(futures)]

    async def on_trio() -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(trio.to_thread.run_sync, time.sleep, 10)
            await trio.to_thread.run_sync(trio.from_thread.run, trio.sleep, 10)
            await trio.Path("file").write_text("x")

    assert run(lambda: asyncio.run(main())) == (None, 10)
    assert run(pool) == ([10, 10, 30], 30)
    assert run(on_trio) == run(lambda: trio.run(on_trio)) == (None, 10)


def test_synchronization_primitives_time_out_in_virtual_time() -> None:
    def program() -> list[object]:
        lock, condition = threading.Lock(), threading.Condition()
        lock.acquire()
        with condition:
            results: list[object] = [lock.acquire(timeout=10), condition.wait(10), threading.Event().wait(10)]
        for empty in (queue.Queue[int](), SimpleQueue[int]()):
            with pytest.raises(queue.Empty):
                empty.get(timeout=10)
        timer = threading.Timer(20, lock.release)
        timer.start()
        timer.join(10)
        return [*results, timer.is_alive(), lock.acquire(), threading.active_count()]

    assert run(program) == ([False, False, False, True, True, 1], 70)


@pytest.mark.costly
def test_seed_decides_the_order_of_threads() -> None:
    def program() -> str:
        order: list[str] = []
        threads = [threading.Thread(target=order.append, args=(name,)) for name in "abcd"]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        return "".join(order)

    orders = [run(program, seed)[0] for seed in range(6)]
    assert len(set(orders)) > 2
    assert orders == [run(program, seed)[0] for seed in range(6)]


@dataclass
class Early:
    """Refers to replaced functions in every way that is made before a run."""

    created: float = field(default_factory=monotonic)
    lock: Any = field(default_factory=Lock)
    clock = monotonic

    def wait(self, sleeper: Callable[[float], None] = sleep, *, clock: Any = monotonic) -> float:
        sleeper(5)
        return float(clock() - self.created)


def test_names_bound_before_the_run_are_simulated_and_restored() -> None:
    def program() -> tuple[float, float]:
        early, scheduler = Early(), sched.scheduler()
        with early.lock:
            early.lock.acquire(timeout=1)
        scheduler.enter(100, 0, bool)
        scheduler.run()
        return early.wait(), early.clock() - early.created

    assert run(program) == (pytest.approx((106, 106)), 106)
    assert type(sleep) is type(Early.clock) is type(Early.wait.__defaults__[0]) is type(len)


def test_run_restores_every_module_and_class() -> None:
    def snapshot() -> dict[object, object]:
        modules = [one for name, one in sys.modules.items() if name.split(".")[0] in sys.stdlib_module_names]
        owners = [*modules, trio, trio.lowlevel, threading.Thread, socket.socket, asyncio.StreamWriter, Peer]
        return {(owner, name): value for owner in owners for name, value in vars(owner).items()}

    def program() -> None:
        asyncio.run(asyncio.to_thread(Path("file").write_text, "x"))

    run(program)  # it may import modules
    before = snapshot()
    run(program)
    after = snapshot()
    assert [key for key in before | after if before.get(key) is not after.get(key)] == []


def test_module_imported_by_a_run_works_outside_it(
    tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    directory = tmp_path_factory.mktemp("modules")
    (directory / "late.py").write_text("from time import sleep\nimport threading\nevent = threading.Event()")
    monkeypatch.syspath_prepend(directory)
    late, _ = run(lambda: __import__("late"))
    del sys.modules["late"]
    assert late.sleep is time.sleep
    setter = threading.Timer(0.01, late.event.set)
    setter.start()
    assert late.event.wait(60)
    setter.join()


class Peer:
    def __init__(self, number: int) -> None:
        self.number = number


def test_sets_of_tasks_and_objects_have_the_same_order_in_every_run() -> None:
    async def main() -> list[list[int]]:
        done, _ = await asyncio.wait([asyncio.create_task(asyncio.sleep(0, n)) for n in range(20)])
        completed = asyncio.as_completed([asyncio.sleep(0, n) for n in range(20)])
        peers = {Peer(n) for n in range(20)}
        return [[one.result() for one in done], [await one for one in completed], [p.number for p in peers]]

    earlier = {Peer(0)}
    first, _ = run(lambda: asyncio.run(main()))
    garbage = [Peer(n) for n in range(1001)]
    assert run(lambda: asyncio.run(main()))[0] == first, len(garbage)
    assert run(lambda: next(iter(earlier)) in earlier)[0]


def test_constructor_has_its_own_parameters_in_a_run() -> None:
    # SQLAlchemy reads the code object to choose the arguments of a pool, or to copy a column type.
    def describe() -> list[object]:
        constructor = vars(Peer)["__init__"]
        return [
            inspect.isfunction(constructor),
            constructor.__code__.co_varnames,
            inspect.getfullargspec(Peer.__init__),
            inspect.signature(Peer),
            inspect.signature(Peer(1).__init__),
        ]

    assert run(describe)[0] == describe()


async def spin_on_asyncio(done: Callable[[], bool]) -> None:
    while not done():  # noqa: ASYNC110
        await asyncio.sleep(0)


def spin(step: Callable[[], object]) -> Callable[[Callable[[], bool]], None]:
    def loop(done: Callable[[], bool]) -> None:
        while not done():
            step()

    return loop


@pytest.mark.costly
@pytest.mark.parametrize(
    "loop",
    [
        spin(time.time),
        spin(lambda: sleep(0)),
        spin(lambda: os.path.exists("flag")),
        lambda done: spin(queue.Queue().qsize)(done),
        lambda done: asyncio.run(spin_on_asyncio(done)),
    ],
    ids=["clock", "sleep", "file", "queue", "asyncio"],
)
def test_time_passes_for_a_loop_that_polls(loop: Callable[[Callable[[], bool]], None]) -> None:
    def program() -> None:
        event = threading.Event()
        threading.Timer(0.00025, event.set).start()
        loop(event.is_set)

    assert run(program)[1] == pytest.approx(0.0003, abs=0.0001)


@pytest.mark.costly
def test_busy_threads_share_a_file_and_a_log_handler() -> None:
    logger, handler = logging.Logger("early"), logging.Handler()
    handler.emit = lambda _: time.time()
    logger.addHandler(handler)

    def program() -> int:
        def write(_: int) -> None:
            for _ in range(1200):
                file.write(b"x")
                file.flush()
            for _ in range(1200):
                logger.warning("line")
                time.time()

        with open("file", "wb") as file, ThreadPoolExecutor() as pool:
            list(pool.map(write, range(2)))
        return os.path.getsize("file")

    assert run(program)[0] == 2400


def test_pause_and_clock_faults_apply_to_threads() -> None:
    ticks: list[float] = []

    def tick() -> None:
        while True:
            sleep(1)
            ticks.append(time.time())

    async def test(world: SimulatedWorld) -> None:
        world.host("app", lambda: threading.Thread(target=tick).start())
        await trio.sleep(1.5)
        with world.pause("app"):
            await trio.sleep(10)
        world.skew("app", 100)
        await trio.sleep(1.2)
        world.pause("app")  # the run must end nevertheless

    SimulatedWorld(1).run(test)
    assert [round(one - ticks[0], 3) for one in ticks] == [0, 110.5, 111.5]


def write_and_connect() -> None:
    try:
        Path("goodbye").write_text("x")
    finally:
        socket.create_connection(("test", 1))


class Finalized:
    def __init__(self) -> None:
        self.cycle = self

    def __del__(self) -> None:
        Path("goodbye").write_text("x")


def with_finally() -> None:
    finalized = Finalized()  # noqa: F841
    with open("buffered", "w") as file:
        file.write("x")
        try:
            sleep(100)
        finally:
            logging.critical("goodbye")
            write_and_connect()


async def with_finally_in_tasks() -> None:
    async def task() -> None:
        try:
            await asyncio.sleep(100)
        finally:
            try:
                await asyncio.sleep(1)
            finally:
                write_and_connect()

    async with asyncio.TaskGroup() as group:
        for _ in range(300):
            group.create_task(task())
        await asyncio.to_thread(with_finally)


def with_bare_except() -> None:
    while True:
        try:
            open("buffered", "w").close()
            sleep(100)
        except:  # noqa: E722
            with suppress(BaseException):
                write_and_connect()


@pytest.mark.costly
@pytest.mark.parametrize(
    "program", [with_finally, lambda: asyncio.run(with_finally_in_tasks()), with_bare_except]
)
def test_killed_program_ends_without_an_effect(
    program: Callable[[], None], caplog: pytest.LogCaptureFixture
) -> None:
    assert kill(program) == ["/data/buffered"]
    gc.collect()
    assert caplog.records == []


def test_program_restarts_while_its_non_daemon_threads_run() -> None:
    async def test(world: SimulatedWorld) -> list[int]:
        host = world.host("app")
        programs = [
            host.start(lambda: threading.Thread(target=sleep, args=(10,)).start()),
            host.start(lambda: threading.Thread(target=sleep, args=(10,), daemon=True).start()),
            host.start(lambda: threading.Thread(target=sleep, args=(0.5,)).start()),
        ]
        await trio.sleep(1)
        world.crash(host).heal()
        await trio.sleep(1)
        return [program.starts for program in programs]

    assert SimulatedWorld(1).run(test) == [2, 1, 1]


def test_exit_handler_of_a_program_runs_when_the_program_ends() -> None:
    count, calls = atexit._ncallbacks(), list[int]()
    run(lambda: atexit.register(calls.append, 1))
    assert (atexit._ncallbacks(), calls) == (count, [1])


def test_hypothesis_notes_work_in_threads() -> None:
    @tercet.simulate(seeds=1)
    async def test(world: SimulatedWorld) -> None:
        await world.host("app").run(hypothesis.note, "from a thread")
        raise KeyError

    with pytest.raises(KeyError, match="from a thread"):
        test()


def test_exceptions_and_exit_statuses_reach_the_test() -> None:
    def fail_in_thread() -> None:
        threading.Thread(target=lambda: 1 / 0).start()
        sleep(1)

    async def fail() -> None:
        raise KeyError

    with pytest.raises(ZeroDivisionError):
        run(fail_in_thread)
    with pytest.raises(KeyError):
        run(lambda: asyncio.run(fail()))
    with pytest.raises(pytest.fail.Exception):
        run(lambda: pytest.fail("not an Exception"))
    with pytest.raises(ProgramExited, match="exited with 3"):
        run(lambda: sys.exit(3))
    assert run(sys.exit) == (None, 0)


def test_timeout_names_the_lines_where_threads_and_tasks_wait() -> None:
    def deadlock() -> None:
        threading.Event().wait()

    async def forever() -> None:
        threading.Thread(target=deadlock).start()
        await asyncio.Event().wait()

    with pytest.raises(SimTimeout, match=r"(?s)app waits in forever at test_prog.*app waits in deadlock at"):
        run(lambda: asyncio.run(forever()))


def test_thread_can_use_the_world_and_wake_the_test() -> None:
    async def test(world: SimulatedWorld) -> float:
        event = trio.Event()

        def program() -> None:
            sleep(2)
            world.note("awake")
            event.set()
            world.crash("app")
            sleep(0)
            raise AssertionError("it runs after its crash")

        world.host("app", program)
        await event.wait()
        await trio.sleep(1)
        return world.now

    assert SimulatedWorld(1).run(test) == 3


def test_lossy_link_drops_duplicates_and_reorders_datagrams() -> None:
    def receive() -> list[int]:
        received = []
        with socket.socket(type=socket.SOCK_DGRAM) as sock, suppress(TimeoutError):
            sock.bind(("", 9))
            sock.settimeout(1)
            while True:
                received.append(sock.recv(1)[0])
        return received

    def send() -> None:
        with socket.socket(type=socket.SOCK_DGRAM) as sock:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_BROADCAST, 1)
            for number in range(100):
                sock.sendto(bytes([number]), ("<broadcast>", 9))

    async def test(world: SimulatedWorld) -> list[list[int]]:
        receivers = [world.host(name).start(receive) for name in ("far", "near")]
        sender = world.host("sender")
        world._sim.network.links(["sender"], ["far"])[0].loss = 0.2
        await trio.sleep(0.1)
        await sender.run(send)
        return [await one.wait() for one in receivers]

    lossy, reliable = SimulatedWorld(1).run(test)
    assert reliable != sorted(reliable) == list(range(100))
    assert len(set(lossy)) < min(100, len(lossy))


async def increment_on_asyncio() -> None:
    async with tercet.connect() as db:
        for _ in range(2):
            async with db.lock("lock") as held:
                await db.put("count", str(int(await db.get("count") or 0) + 1), held=held)
                await asyncio.sleep(0.01)


def increment_in_threads() -> None:
    def increment(_: int) -> None:
        with db.lock("lock") as held:
            db.put("count", str(int(db.get("count") or 0) + 1), held=held)
            sleep(0.01)

    with tercet.connect_sync() as db, ThreadPoolExecutor() as pool:
        list(pool.map(increment, range(2)))


CLIENTS = {"asyncio": lambda: asyncio.run(increment_on_asyncio()), "sync": increment_in_threads}


@pytest.mark.costly
@pytest.mark.parametrize("client", CLIENTS.values(), ids=CLIENTS)
def test_tercet_clients_exclude_each_other_and_repeat_their_digest(client: Callable[[], None]) -> None:
    async def test(world: SimulatedWorld) -> object:
        await world.run_clients(client)
        async with tercet.connect() as db:
            return int(await db.get("count") or 0)

    worlds = [SimulatedWorld(3, members=3, clients=2) for _ in "12"]
    assert [world.run(test) for world in worlds] == [4, 4]
    assert worlds[0].digest == worlds[1].digest


@pytest.mark.nightly
@pytest.mark.parametrize("client", CLIENTS.values(), ids=CLIENTS)
@tercet.simulate(members=3, clients=2, seeds=4)
async def test_tercet_clients_end_every_call_under_faults(
    world: SimulatedWorld, client: Callable[[], None]
) -> None:
    def program() -> None:
        with suppress(tercet.TercetError):
            client()

    await world.run_clients(program)


@runtime_checkable
class HasItems(Protocol):
    def items(self) -> object: ...


def test_unhashable_object_satisfies_a_protocol_from_before_the_run() -> None:
    async def test(world: tercet.SimulatedWorld) -> bool:
        return await world.host("app").run(isinstance, UserDict(), HasItems)

    assert tercet.SimulatedWorld(0).run(test)
