"""An object is freed when the program drops it, as in CPython. The simulator must keep no reference to it.

Programs rely on that: a discarded SQLite cursor releases its lock, and a discarded file is flushed.
"""

from __future__ import annotations

import asyncio
import gc
import logging
import os
import queue
import select
import socket
import sqlite3
import subprocess
import sys
import threading
import time
import weakref
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from pathlib import Path

import pytest

from tercet.sim.host_os.preemption import Preempt
from tercet.sim.testbed.control import WorldControl
from tercet.sim.testbed.world import SimulatedWorld


class Item:
    """The object whose lifetime is observed."""

    descriptor = -1

    def __call__(self) -> None:
        pass

    def fileno(self) -> int:
        return self.descriptor


def select_times_out(item: Item) -> None:
    near, far = socket.socketpair()
    with near, far:
        item.descriptor = near.fileno()
        select.select([item], [], [], 0.001)


def timer_is_cancelled(item: Item) -> None:
    timer = threading.Timer(60, item)
    timer.start()
    timer.cancel()
    timer.join()


def worker_without_own_code_runs_sql(item: Item) -> None:
    database = sqlite3.connect("notes.db", check_same_thread=False)
    with closing(database), ThreadPoolExecutor(1) as pool:
        pool.submit(database.execute, "CREATE TABLE notes (name)").result()


def asyncio_uses_a_thread(item: Item) -> None:
    asyncio.run(asyncio.to_thread(item))


def handler_is_removed(item: Item) -> None:
    handler = logging.NullHandler()
    handler.addFilter(item)  # type: ignore[arg-type]
    logging.getLogger(__name__).addHandler(handler)
    logging.getLogger(__name__).removeHandler(handler)


def child_is_killed_after_a_timeout(item: Item) -> None:
    with suppress(subprocess.TimeoutExpired):
        subprocess.run([sys.executable, "-c", "import time; time.sleep(60)"], timeout=0.01)
    time.sleep(0.001)  # the cancellation of the child refers to this stack until the child has unwound


def calls_fail(item: Item) -> None:
    with suppress(FileNotFoundError):
        os.stat("missing")
    with suppress(queue.Empty):
        queue.Queue[int]().get(timeout=0.001)
    with suppress(sqlite3.OperationalError):
        sqlite3.connect("missing/notes.db")
    time.sleep(0.001)


def outlives(use: Callable[[Item], None]) -> bool:
    """Return whether an object still exists after the only function that has used it has returned."""
    item = Item()
    reference = weakref.ref(item)
    use(item)
    del item
    return reference() is not None


each_use = pytest.mark.parametrize(
    "use",
    [
        select_times_out,
        timer_is_cancelled,
        worker_without_own_code_runs_sql,
        asyncio_uses_a_thread,
        handler_is_removed,
        child_is_killed_after_a_timeout,
        calls_fail,
    ],
)


@each_use
def test_cpython_frees_the_object(
    use: Callable[[Item], None], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    gc.disable()
    try:
        assert not outlives(use)
    finally:
        gc.enable()


@pytest.mark.costly
@each_use
@pytest.mark.parametrize("preempt", [Preempt.NEVER, Preempt.CALLS | Preempt.CODE | Preempt.DELAYS])
def test_simulation_frees_the_object(use: Callable[[Item], None], preempt: Preempt) -> None:
    world = SimulatedWorld(1, preempt=preempt)
    WorldControl(world).record_calls()
    assert not world.run(lambda world: world.host("app").run(outlives, use))
