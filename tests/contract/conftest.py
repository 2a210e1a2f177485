"""Contract tests: the ``machine`` fixture runs each test against the real and the simulated ports."""

from __future__ import annotations

import threading
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path

import pytest
import trio

from tercet.net.real.world import real_world
from tercet.net.world import World
from tercet.sim.host_os import patches
from tercet.sim.host_os.kernel import Kernel
from tercet.sim.host_os.threads import run_in_thread
from tercet.sim.world.world import SimWorld

from ..simulated_host import run_in_world

Body = Callable[[World], Awaitable[None]]


@dataclass(frozen=True)
class Machine:
    """A test environment: ``run`` executes a test body, and ``folder`` is a directory for its files."""

    run: Callable[[Body], None]
    folder: str


def _run_real(body: Body) -> None:
    async def main() -> None:
        with trio.fail_after(60):
            await body(real_world("real", seed=1, log_level="fatal", environment={}))

    trio.run(main)


@pytest.fixture(params=["real", "simulated"])
def machine(request: pytest.FixtureRequest, tmp_path: Path) -> Machine:
    if request.param == "real":
        return Machine(_run_real, str(tmp_path))
    return Machine(lambda body: run_in_world(body, seed=11), "/")


def _run_simulated(program: Callable[[], None]) -> None:
    """Run without the time limit of a ``SimulatedWorld``, to which ``wait_all_tasks_blocked`` would jump."""
    sim = SimWorld(11, file_system="posix")

    async def main() -> None:
        sim.adopt("node")
        await run_in_thread(program, threading.Thread())

    with patches.installed(Kernel(sim, lambda _, error: sim.engine.fail(error))):
        sim.run(main)


def on_both_systems(program: Callable[[], None]) -> Callable[..., None]:
    """Turn a plain function into a test that runs it in an empty directory, and on a simulated host."""

    @pytest.mark.parametrize("system", ["real", "simulated"])
    def test(system: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.chdir(tmp_path)
        if system == "real":
            program()
        else:
            _run_simulated(program)
            assert list(tmp_path.iterdir()) == []

    return test
