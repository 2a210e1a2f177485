"""An object that outlives its process changes no disk, and what a kill leaves behind fails no test."""

from __future__ import annotations

import _thread
import asyncio
import dbm.dumb
import gc
import logging.handlers
import mailbox
import os
import shelve
import subprocess
import sys
import tempfile
import threading
import time
import weakref
import zipfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import trio
import trio.testing

import tercet
from tercet.sim.search.runs import NotAwaited
from tercet.sim.testbed.world import SimulatedWorld

pytestmark = pytest.mark.filterwarnings("error")

NAMES = ("db.dir", "db.dat", "lock", "box", "box.lock", "archive", "log")


class LockFile:
    def __init__(self) -> None:
        Path("lock").touch()

    def __del__(self) -> None:
        os.remove("lock")


class SlottedLockFile:
    __slots__ = ()
    __init__, __del__ = LockFile.__init__, LockFile.__del__


class Plain:
    pass


def generator() -> Iterator[None]:
    try:
        yield
    finally:
        Path("lock").write_text("finally")


def objects_with_finalizers() -> list[Any]:
    database, shelf, box = dbm.dumb.open("db", "n"), shelve.open("shelf"), mailbox.mbox("box")  # noqa: SIM115
    database["key"] = shelf["key"] = "value"
    box.lock()
    archive = zipfile.ZipFile("archive", "w")
    archive.writestr("name", "text")
    handler = logging.handlers.MemoryHandler(9, target=logging.FileHandler("log", delay=True))
    handler.handle(logging.makeLogRecord({"levelno": logging.INFO}))
    next(suspended := generator())
    weakref.finalize(finalized := Plain(), Path("lock").write_text, "finalize")
    reference = weakref.ref(referent := Plain(), lambda _: Path("lock").write_text("callback"))
    temporary = tempfile.TemporaryDirectory(dir="."), tempfile.NamedTemporaryFile(dir=".")  # noqa: SIM115
    by_hand = LockFile(), suspended, finalized, reference, referent
    return [database, shelf, box, archive, handler, *temporary, *by_hand]


def leave_objects(ending: str) -> list[Any]:
    """Return the objects of a simulated process that has ended in the given way."""
    kept: list[Any] = []

    def program() -> None:
        if not kept:
            kept.extend(objects_with_finalizers())
            time.sleep(0 if ending == "exit" else 100)

    async def test(world: SimulatedWorld) -> None:
        if ending == "the test's own":
            kept.extend(objects_with_finalizers())
        world.host("a", program)
        await trio.sleep(1)
        if ending == "kill":
            world.inflict("kill", "a")
            await trio.sleep(1)

    SimulatedWorld(1).run(test)
    return kept


def fill_directory() -> dict[str, bytes]:
    for name in NAMES:
        Path(name).write_text("untouched")
    return contents()


def contents() -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in Path().iterdir()}


@pytest.fixture(autouse=True)
def in_empty_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


ENDINGS = ("exit", "kill", "end of the run", "the test's own")


@pytest.mark.parametrize("ending", ENDINGS)
def test_objects_that_outlive_the_run_change_no_real_file(ending: str) -> None:
    before, kept = fill_directory(), leave_objects(ending)
    while kept:
        kept.pop()
    gc.collect()
    assert contents() == before


@pytest.mark.costly
def test_objects_that_live_until_python_exits_change_no_real_file() -> None:
    before = fill_directory()
    source = f"""
import runpy
module = runpy.run_path({__file__!r})
kept = [module["leave_objects"](ending) for ending in module["ENDINGS"]]
"""
    done = subprocess.run([sys.executable, "-c", source], capture_output=True, text=True, timeout=120)
    assert (done.returncode, done.stderr, contents()) == (0, "", before)


def test_objects_of_an_earlier_run_do_not_change_the_disk_of_a_later_one() -> None:
    kept = leave_objects("kill")

    def program() -> None:
        before = fill_directory()
        while kept:
            kept.pop()
        gc.collect()
        assert contents() == before

    async def test(world: SimulatedWorld) -> None:
        await world.host("a").run(program)

    SimulatedWorld(1).run(test)


@pytest.mark.parametrize("kind", [LockFile, SlottedLockFile])
def test_restarted_program_that_replaces_a_global_does_not_run_its_finalizer(kind: type) -> None:
    module = {}

    def program() -> None:
        module["lock"] = kind()
        time.sleep(2)
        assert Path("lock").exists()

    async def test(world: SimulatedWorld) -> list[str]:
        running = world.host("a").start(program)
        await trio.sleep(1)
        running.kill()
        await running.wait()
        return await world.host("a").run(os.listdir)

    assert SimulatedWorld(1).run(test) == []  # the normal exit has finalized the second object


def test_collection_in_one_process_does_not_finalize_the_garbage_of_another() -> None:
    def litter() -> list[str]:
        cycle: list[object] = [LockFile()]
        cycle.append(cycle)
        del cycle
        time.sleep(2)
        gc.collect()
        return os.listdir()

    def collect() -> list[str]:
        Path("lock").touch()
        time.sleep(1)
        gc.collect()
        return os.listdir()

    async def test(world: SimulatedWorld) -> list[list[str]]:
        return [await one.wait() for one in (world.host("a").start(litter), world.host("b").start(collect))]

    assert SimulatedWorld(1).run(test) == [[], ["lock"]]


def test_objects_of_the_real_process_keep_their_finalizers() -> None:
    real = [LockFile(), tempfile.TemporaryDirectory(dir=".")]
    leave_objects("kill")
    with pytest.warns(ResourceWarning):
        real.clear()
    assert contents() == {}


@pytest.mark.parametrize("ending", ["exit", "kill", "end of the run"])
def test_generators_of_a_real_thread_outlive_the_process_that_had_the_turn(ending: str) -> None:
    """A real thread, such as that of a ``LocalCluster``, creates objects while a simulated process runs."""
    may_start = _thread.allocate_lock()
    has_started = _thread.allocate_lock()
    may_finish = _thread.allocate_lock()
    for lock in (may_start, has_started, may_finish):
        lock.acquire()
    steps = []

    def numbers() -> Iterator[int]:
        try:
            yield from (1, 2)
        finally:
            steps.append("generator ended")

    async def suspended_task() -> None:
        try:
            await trio.sleep_forever()
        finally:
            steps.append("task ended")

    async def real_main() -> None:
        may_start.acquire()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(suspended_task)
            await trio.testing.wait_all_tasks_blocked()
            for number in numbers():
                if number == 1:
                    has_started.release()
                    may_finish.acquire()
                steps.append(f"number {number}")
            nursery.cancel_scope.cancel()

    def program() -> None:
        may_start.release()
        has_started.acquire()  # a real lock, so the process keeps the turn meanwhile
        time.sleep(0 if ending == "exit" else 100)

    async def test(world: SimulatedWorld) -> None:
        running = world.host("a").start(program)
        await trio.sleep(1)
        if ending == "kill":
            running.kill()
            await trio.sleep(1)

    real_thread = threading.Thread(target=trio.run, args=(real_main,), daemon=True)
    real_thread.start()
    try:
        SimulatedWorld(1).run(test)
    finally:
        may_finish.release()
        real_thread.join()
    assert steps == ["number 1", "number 2", "generator ended", "task ended"]


def test_delegating_generator_of_a_dead_process_does_not_close_the_inner_one() -> None:
    def delegating() -> Iterator[None]:
        yield from generator()

    kept = []

    def program() -> None:
        kept.append(delegating())
        next(kept[0])

    async def test(world: SimulatedWorld) -> None:
        await world.host("a").run(program)

    SimulatedWorld(1).run(test)
    kept.clear()
    assert contents() == {}


async def job() -> None:
    pass


def holds_a_coroutine() -> None:
    pending: list[Any] = [job()]
    pending.append(pending)
    gc.collect(1)
    time.sleep(1)
    asyncio.run(pending[0])


async def holds_a_coroutine_on_trio() -> None:
    pending = job()
    await trio.sleep(1)
    await pending


def holds_tasks_and_sockets() -> None:
    async def main() -> None:
        server = await asyncio.start_server(print, port=7)
        pending = job()
        await asyncio.gather(asyncio.sleep(1), asyncio.sleep(1))
        await pending
        server.close()

    asyncio.run(main())


@pytest.mark.costly
@pytest.mark.parametrize("program", [holds_a_coroutine, holds_a_coroutine_on_trio, holds_tasks_and_sockets])
def test_what_a_killed_program_leaves_behind_fails_no_test(program: Callable[[], Any]) -> None:
    @tercet.simulate(clients=1, faults="none", seeds=1)
    async def test(world: SimulatedWorld) -> None:
        running = world.clients[0].start(program)
        await trio.sleep(0.5)
        running.kill()
        await running.wait()
        world.clients[0].start(program)
        await trio.sleep(0.5)

    test()
    gc.collect()


@pytest.mark.parametrize("is_in_cycle", [False, True])
def test_missing_await_in_a_live_program_fails_the_test(is_in_cycle: bool) -> None:
    def program() -> None:
        forgotten: list[Any] = [job()]
        forgotten += [forgotten] * is_in_cycle

    @tercet.simulate(clients=1, faults="none", seeds=1)
    async def test(world: SimulatedWorld) -> None:
        await world.clients[0].run(program)

    with pytest.raises(NotAwaited):
        test()
