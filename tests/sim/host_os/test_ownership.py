"""A socket, file, pipe or thread belongs to the process that has created it."""

from __future__ import annotations

import os
import select
import socket
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
import trio

from tercet.sim.engine.escape_guard import Escape
from tercet.sim.testbed.world import SimulatedWorld

from tests.support.sim.host_os.programs import run


def started_thread() -> threading.Thread:
    thread = threading.Thread(target=time.sleep, args=(100,), daemon=True)
    thread.start()
    return thread


def used_executor() -> ThreadPoolExecutor:
    executor = ThreadPoolExecutor(1)
    executor.submit(list).result()
    return executor


#: How to create a resource, and how to use it.
RESOURCES: dict[str, tuple[Callable[[], Any], Callable[[Any], object]]] = {
    "socket": (lambda: socket.socketpair(), lambda pair: pair[0].send(b"x")),
    "socket in select": (lambda: socket.socketpair(), lambda pair: select.select(pair, [], [], 0)),
    "file": (lambda: open("file", "wb", buffering=0), lambda file: file.write(b"x")),  # noqa: SIM115
    "pipe": (lambda: os.fdopen(os.pipe()[0], "rb"), lambda file: file.read(1)),
    "thread": (started_thread, lambda thread: thread.join(0)),
    "thread of an executor": (used_executor, lambda executor: executor.submit(list)),
}


@pytest.mark.parametrize("owner", ["another process", "a process that has ended", "an earlier run"])
@pytest.mark.parametrize("name", RESOURCES)
def test_using_the_resource_of_another_owner_names_where_it_was_created(name: str, owner: str) -> None:
    create, use = RESOURCES[name]
    pool: list[Any] = []

    def creator() -> None:
        pool.append(create())
        time.sleep(100)

    async def test(world: SimulatedWorld) -> None:
        if not pool:
            program = world.host("a").start(creator)
            await trio.sleep(1)
            if owner == "an earlier run":
                return
            if owner == "a process that has ended":
                program.kill()
        await world.host("b").run(lambda: use(pool[0]))

    if owner == "an earlier run":
        SimulatedWorld(0).run(test)
    message = rf"a {name.split()[0]} of {owner}, used on b, .* created on a at \S*test_ownership:\d+"
    with pytest.raises(Escape, match=message):
        SimulatedWorld(0).run(test)


def test_executor_with_real_threads_is_rejected() -> None:
    with used_executor() as executor, pytest.raises(Escape, match="its threads are real"):
        run(lambda: executor.submit(list))


@pytest.mark.filterwarnings("ignore:unclosed file:ResourceWarning")
def test_releasing_the_file_of_another_process_is_no_escape() -> None:
    pool: list[Any] = []

    def creator() -> None:
        pool.append(open("file", "w+"))  # noqa: SIM115
        pool[0].write("buffered")
        time.sleep(100)

    async def test(world: SimulatedWorld) -> None:
        world.host("a", creator)
        await trio.sleep(1)
        await world.host("b").run(pool.clear)

    SimulatedWorld(0).run(test)
