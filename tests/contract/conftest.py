"""Contract tests: the ``machine`` fixture runs each test against the real and the simulated ports."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path

import pytest
import trio

from tercet.net.real.world import real_world
from tercet.net.world import World
from tercet.sim.contract_runner import run_in_world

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
