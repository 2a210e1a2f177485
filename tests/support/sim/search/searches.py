"""Search for a failure of a program that writes files."""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from hypothesis import settings

import tercet


def search(program: Callable[[list[int]], Any], examples: int = 200, **options: Any) -> str:
    """Search with ``program`` on one host. Return the failure report, or "" after a pass."""

    @settings(database=None, derandomize=True, max_examples=examples)
    @tercet.simulate(clients=1, **options)
    async def test(world: tercet.SimulatedWorld) -> None:
        await world.clients[0].run(program, [])

    try:
        test()
    except (AssertionError, FileNotFoundError) as error:
        return error.__notes__[-1]
    return ""


def sync(path: str) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    os.fsync(descriptor)
    os.close(descriptor)


def replace_atomically(saved: list[int]) -> None:
    assert not saved or Path("state").read_text() == "value"
    Path("state.new").write_text("value")
    sync("state.new")
    os.rename("state.new", "state")
    sync(".")
    saved.append(1)
    time.sleep(1)
