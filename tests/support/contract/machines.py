"""Run the body of a contract test against the real ports and against the simulated ones."""

from __future__ import annotations

import threading
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path

import pytest
import trio

from tercet.net.world import World
from tercet.sim.host_os import patches
from tercet.sim.host_os.kernel import Kernel
from tercet.sim.host_os.process.threads import run_in_thread
from tercet.sim.world.world import SimWorld

Body = Callable[[World], Awaitable[None]]


@dataclass(frozen=True)
class Machine:
    """A test environment: ``run`` executes a test body, and ``folder`` is a directory for its files."""

    run: Callable[[Body], None]
    folder: str


async def happens_during(
    world: World, start: Callable[[], Awaitable[object]], look: Callable[[], bool]
) -> bool:
    """Return whether another task can see ``look()`` become true before ``await start()`` has returned.

    No single call has to show it, so the operation is repeated many times.
    """

    async def operate(observer: trio.CancelScope) -> None:
        await start()
        observer.cancel()

    for _ in range(500):
        was_seen = False
        async with trio.open_nursery() as nursery:
            nursery.start_soon(operate, nursery.cancel_scope)
            while True:
                await world.clock.sleep(0.000_02)
                if not nursery.cancel_scope.cancel_called:
                    was_seen |= look()
        if was_seen:
            return True
    return False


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
