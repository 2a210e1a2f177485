"""Contract tests: the ``machine`` fixture runs each test against the real and the simulated ports."""

from __future__ import annotations

import os
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest
import trio

from tercet.net.config.member_config import AUDIT_LOG_ROTATION
from tercet.net.real.log_file import RealLogFile
from tercet.net.real.user_code import ThreadedUserCode
from tercet.net.real.watchdog import Watchdog
from tercet.net.real.world import real_world

from tests.support.contract.machines import Body, Machine
from tests.support.simulated_host import run_in_world


def _run_real(folder: Path, body: Body) -> None:
    async def main() -> None:
        world = real_world("real", seed=1, log_level="fatal", environment={})
        world = replace(world, open_log=lambda _, path: RealLogFile(path, AUDIT_LOG_ROTATION))
        if hasattr(os, "register_at_fork"):  # Windows runs no state machines
            world = replace(world, user_code=ThreadedUserCode(folder, Watchdog(60, exits=False)))
        with trio.fail_after(60):
            await body(world)

    trio.run(main)


@pytest.fixture(params=["real", "simulated"])
def machine(request: pytest.FixtureRequest, tmp_path: Path) -> Machine:
    if request.param == "real":
        return Machine(partial(_run_real, tmp_path), str(tmp_path))
    return Machine(lambda body: run_in_world(body, seed=11), "/")
