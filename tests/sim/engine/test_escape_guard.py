"""The escape guard reports every access from a simulated program to the real system."""

from __future__ import annotations

import os
import random
import socket
import subprocess
import sys
import tempfile
import threading
import time
import uuid
from collections.abc import Callable
from pathlib import Path

import pytest
import trio

from tercet.net.world import World
from tercet.sim.engine import engine
from tercet.sim.engine.escape_guard import Escape, harness

from tests.support.simulated_host import run_in_world

ESCAPES: dict[str, Callable[[], object]] = {
    "open": lambda: open("/etc/hostname"),  # noqa: SIM115
    "os.listdir": lambda: os.listdir("/"),
    "os.mkdir": lambda: os.mkdir("/nonexistent/x"),
    "socket": lambda: socket.socket(),
    "socket.getaddrinfo": lambda: socket.getaddrinfo("localhost", 80),
    "subprocess.Popen": lambda: subprocess.Popen(["true"]),
    "threading.Thread.start": lambda: threading.Thread(target=print).start(),
    "time.time": lambda: time.time(),
    "time.monotonic": lambda: time.monotonic(),
    "time.sleep": lambda: time.sleep(0),
    "os.urandom": lambda: os.urandom(8),
    "os.urandom (uuid)": lambda: uuid.uuid4(),
    "os.urandom (SystemRandom)": lambda: random.SystemRandom().getrandbits(16),
}


@pytest.mark.parametrize("name", ESCAPES)
def test_escape_raises_and_names_the_call(name: str) -> None:
    async def program(world: World) -> None:
        ESCAPES[name]()

    with pytest.raises(Escape, match=rf"{name.split(' ')[0]}.* called from .*:\d+"):
        run_in_world(program)


def test_trio_to_thread_is_an_escape() -> None:
    async def program(world: World) -> None:
        await trio.to_thread.run_sync(print)

    with pytest.raises(Escape, match=r"trio.to_thread.run_sync called from"):
        run_in_world(program)


def test_suppressed_escape_still_fails_the_run() -> None:
    async def program(world: World) -> str:
        try:
            time.time()
        except RuntimeError:
            return "suppressed"
        return "unreachable"

    with pytest.raises(Escape, match=r"time.time called from"):
        run_in_world(program)


def test_importing_a_module_is_allowed() -> None:
    async def program(world: World) -> str:
        sys.modules.pop("colorsys", None)
        import colorsys

        return colorsys.__name__

    assert run_in_world(program) == "colorsys"


def test_harness_may_access_the_real_system() -> None:
    async def program(world: World) -> bool:
        with harness():
            return time.time() > 0 and bool(os.listdir("/"))

    assert run_in_world(program)


class Cycle:
    """A reference cycle that owns a real temporary directory."""

    def __init__(self, directory: Path) -> None:
        self.cycle = self
        self.directory = tempfile.TemporaryDirectory(dir=directory)


def test_collecting_harness_garbage_is_not_an_escape(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(engine, "_COLLECT_EVERY", 1)

    def left() -> list[Path]:
        with harness():
            return list(tmp_path.iterdir())

    async def program(world: World) -> None:
        with harness():
            Cycle(tmp_path)
        assert len(left()) == 1
        await world.clock.sleep(1)
        assert left() == []

    with pytest.warns(ResourceWarning, match="Implicitly cleaning up"):
        run_in_world(program)


def test_guard_is_inactive_outside_a_run() -> None:
    async def program(world: World) -> None:
        await world.clock.sleep(1)

    run_in_world(program)
    assert time.time() > 0
    assert os.urandom(1)
