"""Published packages that promise exclusion or thread safety, under the default search."""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager
from typing import Any

import cachetools
import diskcache
import fasteners
import portalocker
import pytest
from hypothesis import settings
from readerwriterlock import rwlock

import tercet
from tercet import SimulatedWorld

SHORT_SEARCH = settings(database=None, max_examples=150)

# -- between processes ------------------------------------------------------------------------------

PROCESS_LOCKS: dict[str, Callable[[], AbstractContextManager[Any]]] = {
    "fasteners.InterProcessLock": lambda: fasteners.InterProcessLock("lock"),
    "fasteners.InterProcessReaderWriterLock": lambda: fasteners.InterProcessReaderWriterLock(
        "lock"
    ).write_lock(),
    "portalocker.Lock": lambda: portalocker.Lock("lock", timeout=300),
    "portalocker.TemporaryFileLock": lambda: portalocker.TemporaryFileLock(
        "lock", timeout=300, fail_when_locked=False
    ),
    "portalocker.BoundedSemaphore": lambda: portalocker.NamedBoundedSemaphore(
        1, name="lock", directory=".", timeout=300
    ),
}


def is_running(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    return True


async def lock_has_one_living_holder(
    world: SimulatedWorld, locks: list[Callable[[], AbstractContextManager[Any]]]
) -> None:
    """Run one process for each function in ``locks``, which creates its lock."""
    holders: set[int] = set()

    def program(create_lock: Callable[[], AbstractContextManager[Any]]) -> None:
        for _ in range(2):
            with create_lock():
                holders.add(pid := os.getpid())
                time.sleep(0.05)
                assert not any(map(is_running, holders - {pid})), "two holders"
                holders.remove(pid)

    host = world.host("app")
    for started in [host.start(program, create_lock) for create_lock in locks]:
        await started.wait()


@pytest.mark.parametrize("kind", PROCESS_LOCKS)
@SHORT_SEARCH
@tercet.simulate(faults="kill,kill-process,pause")
async def test_file_lock_has_one_living_holder(world: SimulatedWorld, kind: str) -> None:
    await lock_has_one_living_holder(world, 3 * [PROCESS_LOCKS[kind]])


#: filelock keeps the PID in a global, so each process needs its own modules.
FILELOCK_PROGRAM = """
import os, time, filelock

for _ in range(2):
    with filelock.FileLock("/data/lock"):
        os.close(os.open(f"/data/holder-{os.getpid()}", os.O_CREAT))
        time.sleep(0.05)
        for name in os.listdir("/data"):
            if name.startswith("holder-") and name != f"holder-{os.getpid()}":
                try:
                    os.kill(int(name.partition("-")[2]), 0)
                except ProcessLookupError:
                    continue
                raise AssertionError("two holders")
        os.remove(f"/data/holder-{os.getpid()}")
"""


@SHORT_SEARCH
@tercet.simulate(faults="kill,kill-process,pause")
async def test_filelock_has_one_living_holder(world: SimulatedWorld) -> None:
    host = world.host("app")
    for started in [host.start(["python", "-c", FILELOCK_PROGRAM]) for _ in range(3)]:
        await started.wait()


# -- between threads --------------------------------------------------------------------------------


def run_in_threads(*functions: Callable[[], None]) -> None:
    with ThreadPoolExecutor(len(functions)) as executor:
        for future in [executor.submit(function) for function in functions]:
            future.result()


def create_reader_writer_lock(kind: str) -> tuple[Any, Any]:
    """Return the functions that create a context for reading, and one for writing."""
    if kind == "fasteners":
        lock = fasteners.ReaderWriterLock()
        return lock.read_lock, lock.write_lock
    lock = getattr(rwlock, kind)()
    return lock.gen_rlock, lock.gen_wlock


@pytest.mark.parametrize("kind", ["fasteners", "RWLockRead", "RWLockWrite", "RWLockFair"])
@SHORT_SEARCH
@tercet.simulate(faults="pause")
async def test_reader_writer_lock_gives_a_writer_exclusive_access(world: SimulatedWorld, kind: str) -> None:
    def program() -> None:
        reading, writing = create_reader_writer_lock(kind)
        holders: list[str] = []

        def hold(role: str, context: Any) -> None:
            for _ in range(3):
                with context():
                    holders.append(role)
                    assert holders == ["writer"] or "writer" not in holders, "a writer is not alone"
                    time.sleep(0.001)
                    holders.remove(role)

        run_in_threads(*2 * [lambda: hold("reader", reading), lambda: hold("writer", writing)])

    await world.host("app").run(program)


@SHORT_SEARCH
@tercet.simulate(faults="pause")
async def test_cachetools_with_a_condition_computes_each_value_once(world: SimulatedWorld) -> None:
    computed: list[int] = []

    def program() -> None:
        @cachetools.cached(cachetools.LRUCache(3), condition=threading.Condition(), info=True)
        def square(number: int) -> int:
            computed.append(number)
            time.sleep(0.001)
            return number * number

        def work() -> None:
            assert [square(number) for number in range(3)] == [0, 1, 4]

        run_in_threads(work, work, work)
        assert square.cache_info()[:2] == (6, 3)

    await world.host("app").run(program)
    assert sorted(computed) == [0, 1, 2]


@SHORT_SEARCH
@tercet.simulate(faults="pause")
async def test_diskcache_loses_no_increment_of_its_threads(world: SimulatedWorld) -> None:
    def program() -> None:
        with diskcache.Cache("cache") as cache:

            def work() -> None:
                cache.incr("count", retry=True)
                with diskcache.Lock(cache, "lock"):
                    cache["guarded"] = cache.get("guarded", 0, retry=True) + 1

            run_in_threads(work, work, work)
            assert (cache["count"], cache["guarded"]) == (3, 3)

    await world.host("app").run(program)
