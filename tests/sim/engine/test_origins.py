"""All parts of the simulator agree on whose code a frame runs."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable
from pathlib import Path
from types import ModuleType

import pytest
import trio

from tercet.sim.testbed.world import SimTimeout, SimulatedWorld

WAITING = """
import threading, trio

async def in_task():
    await trio.sleep_forever()

def in_thread():
    threading.Event().wait()
"""


def load(name: str, file: Path, source: str) -> ModuleType:
    module = ModuleType(name)
    module.__file__ = str(file)
    exec(compile(source, file, "exec"), vars(module))
    return module


def report_of_timeout(program: Callable[[], object]) -> str:
    async def test(world: SimulatedWorld) -> None:
        world.host("a", program)
        await trio.sleep_forever()

    with pytest.raises(SimTimeout) as caught:
        SimulatedWorld(1, limit=1).run(test)
    return str(caught.value)


@pytest.mark.parametrize("function", ["in_task", "in_thread"])
def test_module_whose_name_starts_like_a_library_is_the_users(function: str, tmp_path: Path) -> None:
    module = load("outcomes", tmp_path / "outcomes.py", WAITING)
    assert f"a waits in {function} at outcomes.py" in report_of_timeout(getattr(module, function))


@pytest.mark.parametrize("directory", ["site-packages", "dist-packages"])
@pytest.mark.parametrize("function", ["in_task", "in_thread"])
def test_installed_package_is_not_the_users(function: str, directory: str, tmp_path: Path) -> None:
    module = load("library", tmp_path / directory / "library.py", WAITING)
    assert "library.py" not in report_of_timeout(getattr(module, function))


@pytest.mark.parametrize("name", ["coverage_report", "time_machines"])
def test_module_whose_name_starts_like_a_test_tool_gets_the_stand_ins(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    module = load(name, tmp_path / f"{name}.py", "from time import monotonic")
    monkeypatch.setitem(sys.modules, name, module)

    async def test(world: SimulatedWorld) -> bool:
        return module.monotonic is time.monotonic

    assert SimulatedWorld(1).run(test)
