"""What Python 3.12 and later have added works under faults. See also ``differential/new_python.toml``."""

from __future__ import annotations

import asyncio
import mmap
import os
import subprocess
import sys
import uuid
from pathlib import Path
from typing import Any

import pytest
import trio

from tercet.sim.engine.escape_guard import Escape
from tercet.sim.testbed.world import SimulatedWorld

from tests.support.sim.host_os.programs import run


def since(*version: int) -> pytest.MarkDecorator:
    return pytest.mark.skipif(sys.version_info < version, reason="needs a newer Python")


@since(3, 14)
@pytest.mark.parametrize("name", ["uuid6", "uuid7"])
def test_uuids_increase_within_a_process_and_follow_the_clock_of_its_host(name: str) -> None:
    def create() -> list[uuid.UUID]:
        return [getattr(uuid, name)() for _ in range(20)]

    async def test(world: SimulatedWorld) -> list[Any]:
        hosts = world.host("fast"), world.host("correct")
        with world.skew("fast", 30):
            return [await host.run(create) for host in hosts]

    earlier, later = SimulatedWorld(1).run(test)
    assert later + earlier == sorted({*earlier, *later})
    assert SimulatedWorld(1).run(test) == [earlier, later]


@since(3, 12)
def test_set_of_eager_tasks_has_the_same_order_in_a_replay() -> None:
    async def names() -> list[str]:
        asyncio.get_running_loop().set_task_factory(vars(asyncio)["eager_task_factory"])
        done, _ = await asyncio.wait([asyncio.create_task(asyncio.sleep(1)) for _ in range(20)])
        return [task.get_name() for task in done]

    assert run(lambda: asyncio.run(names())) == run(lambda: asyncio.run(names()))


@since(3, 15)
def test_wait_for_a_child_needs_no_pidfd(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(subprocess, "_CAN_USE_PIDFD_OPEN", True)  # it depends on the build of Python
    status, _ = run(lambda: subprocess.call([sys.executable, "-c", "raise SystemExit(3)"], timeout=60))
    assert status == 3


@since(3, 14)
def test_script_cannot_be_sent_to_a_real_process() -> None:
    with pytest.raises(Escape, match=r"sys\.remote_exec"):
        run(lambda: vars(sys)["remote_exec"](-1, "missing.py"))


def test_variables_that_a_function_has_cleared_are_restored() -> None:
    before = dict(os.environ)
    run(os.environ.clear)
    assert os.environ == before


@since(3, 15)
@pytest.mark.parametrize(("flag", "outcomes"), [("MS_SYNC", {b"new"}), ("MS_ASYNC", {b"old", b"new"})])
def test_only_a_synchronous_flush_of_a_map_is_durable(flag: str, outcomes: set[bytes]) -> None:
    def store() -> None:
        Path("file").write_bytes(b"old")
        os.sync()
        memory: Any = mmap.mmap(os.open("file", os.O_RDWR), 0)
        memory[:] = b"new"
        memory.flush(flags=getattr(mmap, flag))

    async def test(world: SimulatedWorld) -> Any:
        host = world.host("app")
        await host.run(store)
        with world.crash("app"):
            await trio.sleep(1)
        return await host.run(Path("file").read_bytes)

    assert {SimulatedWorld(seed).run(test) for seed in range(12)} == outcomes


IDLE_TEST = """
import hypothesis, tercet, trio

@hypothesis.settings(max_examples=2, derandomize=True)
@tercet.simulate(faults="kill")
async def test_idle(world):
    world.host("app", trio.sleep_forever)
    await trio.sleep(3)
"""


@since(3, 14)
@pytest.mark.costly
def test_first_search_of_a_process_causes_no_warning(tmp_path: Path) -> None:
    (tmp_path / "test_idle.py").write_text(IDLE_TEST)
    command = [sys.executable, "-m", "pytest", "-Werror", "--disable-plugin-autoload", "-p", "tercet"]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=200)
    assert result.returncode == 0, result.stdout
