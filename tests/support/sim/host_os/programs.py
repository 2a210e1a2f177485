"""Run a program on a simulated host, and check that it leaves nothing behind."""

from __future__ import annotations

import gc
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import trio

from tercet.sim.testbed.world import SimulatedWorld


@pytest.fixture(autouse=True)
def leaves_nothing_behind(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.chdir(tmp_path)
    threads = set(threading.enumerate())
    yield
    gc.collect(1)
    assert set(threading.enumerate()) <= threads
    assert list(tmp_path.iterdir()) == []


def run(program: Callable[[], Any], seed: int = 1) -> tuple[Any, float]:
    """Return the program's result and the virtual seconds that it took."""

    async def test(world: SimulatedWorld) -> tuple[Any, float]:
        return await world.host("app").run(program), world.now

    return SimulatedWorld(seed).run(test)


def kill(program: Callable[[], Any]) -> list[str]:
    """Kill a program after a second, and return the names of its files."""

    async def test(world: SimulatedWorld) -> list[str]:
        world.host("app", program)
        await trio.sleep(1)
        world.inflict("kill", "app")
        await trio.sleep(1)
        mounted: Any = world._sim.hosts["app"].disk.mounted
        return [] if mounted is None else [node.path for node in mounted.home.entries.values()]

    return SimulatedWorld(1).run(test)
