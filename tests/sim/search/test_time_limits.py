"""Every run of a search ends in bounded real time, and the search reports a run that it has stopped."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from itertools import count
from math import inf
from pathlib import Path
from typing import Any

import pytest
import trio

import tercet
from tercet.sim.engine import escape_guard
from tercet.sim.faults.catalog import Fault
from tercet.sim.host_os.isolation import watchdog
from tercet.sim.host_os.isolation.watchdog import RunStopped
from tercet.sim.host_os.kernel import current_kernel
from tercet.sim.search import runner
from tercet.sim.search.plan import TestPlan
from tercet.sim.search.runs import SimulationResult
from tercet.sim.search.shrinking import shrink

pytestmark = pytest.mark.costly

#: Most of these end their time themselves, so that a slow machine changes no verdict.
TESTS = """
import pytest, trio, tercet
from hypothesis import given, strategies as st
from tercet.sim.host_os.kernel import current_kernel

async def nothing(world):
    pass

async def poll():
    while True:
        await trio.sleep(1e-6)

def use_up_the_time():
    current_kernel().stop_at = 0

@tercet.simulate(setup=nothing)
async def test_first_run_is_endless(world):
    await poll()

@pytest.mark.parametrize("has_failures", [False, True])
@tercet.simulate(clients=1, faults="pause")
async def test_later_run_is_endless(world, has_failures, runs={False: [], True: []}):
    runs[has_failures].append(None)
    if len(runs[has_failures]) == 3:
        use_up_the_time()
        await poll()
    assert not (has_failures and len(runs[has_failures]) > 1), "collected failure"

@given(st.integers())
@tercet.simulate(faults="none")
async def test_example_is_endless(world, number):
    if number:
        use_up_the_time()
        await poll()
"""


def run_pytest(directory: Path, *arguments: str) -> str:
    (directory / "test_endless.py").write_text(TESTS)
    command = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", *arguments]
    environment = os.environ | {"PYTHONHASHSEED": "0"}
    return subprocess.run(command, cwd=directory, env=environment, capture_output=True, text=True).stdout


@pytest.mark.nightly
def test_test_without_a_finished_run_fails_when_its_time_is_up(tmp_path: Path) -> None:
    output = run_pytest(tmp_path, "-k", "first_run", "--tercet-seconds", "1")
    assert "1 failed" in output, output
    assert "RunStopped: a run was stopped after" in output
    assert "The test has no verdict" in output


def test_stopped_run_is_reported_with_the_verdict_of_the_others(tmp_path: Path) -> None:
    output = run_pytest(tmp_path, "-k", "not first_run", "--tercet-seconds", "3600")
    assert "1 failed, 2 passed" in output, output
    assert output.count("; not checked: a run was stopped after") == 2
    assert "collected failure" in output
    assert "Also, a run was stopped after" in output


def test_run_of_a_search_without_a_time_limit_is_stopped_too(monkeypatch: pytest.MonkeyPatch) -> None:
    def poll() -> None:
        while True:
            time.sleep(1e-6)

    @tercet.simulate()
    async def test(world: tercet.SimulatedWorld) -> None:
        world.host("a", poll)
        await trio.sleep(inf)

    monkeypatch.setattr(runner, "_RUN_SECONDS_MAX", 0)
    with pytest.raises(RunStopped, match=r"s of virtual time(, busy in poll .*)?: --tercet-replay '0'"):
        test()


def test_endless_variant_does_not_lose_the_failure_that_is_shrunk() -> None:
    plan = TestPlan(1, (Fault(5, "kill", 1, ("a",)), Fault(9, "kill", 1, ("a",))))
    failure = SimulationResult(plan=plan, error=KeyError(), digest="", seconds=1, hosts=(), timeline=[])
    stopped_plans = []

    def run(plan: TestPlan) -> Any:
        stopped_plans.append(plan)
        raise RunStopped

    assert shrink(run, failure) is failure
    assert len(stopped_plans) == 1


async def poll() -> None:
    for _ in count():
        await trio.sleep(1e-4)


async def poll_behind_shield() -> None:
    with trio.CancelScope(shield=True):
        await poll()


async def escape() -> None:
    os.system("true")  # noqa: ASYNC221


async def ignore_all_errors() -> None:
    while True:
        with suppress(BaseException):
            await poll()


def stop_a_run_and_make_another(clean_up: Callable[[], Awaitable[None]]) -> None:
    async def endless(world: tercet.SimulatedWorld) -> None:
        try:
            current_kernel().stop_at = 0
            await poll()
        finally:
            await clean_up()

    real_clock = time.monotonic
    with pytest.raises(RunStopped):
        tercet.SimulatedWorld(0).run(endless)
    assert not escape_guard.is_active()
    assert time.monotonic is real_clock
    tercet.SimulatedWorld(0).run(lambda world: world.wait_until_healed())


@pytest.mark.parametrize("clean_up", [poll_behind_shield, escape])
def test_cleanup_of_a_stopped_run_affects_no_verdict(clean_up: Callable[[], Awaitable[None]]) -> None:
    stop_a_run_and_make_another(clean_up)


def test_stopped_run_is_not_interrupted_while_it_ends_slowly() -> None:
    finished = []

    async def wait_as_on_a_busy_host() -> None:
        with escape_guard.harness():
            time.sleep(1.5)  # noqa: ASYNC251
        finished.append(True)

    stop_a_run_and_make_another(wait_as_on_a_busy_host)
    assert finished


@pytest.mark.leaks("the simulator freezes a thread that hangs")
def test_stopped_run_that_never_ends_is_abandoned(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watchdog, "CPU_SECONDS", 0.3)
    stop_a_run_and_make_another(ignore_all_errors)


#: The time limit of shrinking kills the fork server, so the run for the report needs a new one.
KILLED_SERVER = """
from pathlib import Path
import trio, tercet
from tercet.sim.search import failure_search

def kill_server(run, failure, *args, **options):
    run.__self__.fork_server.close()
    return failure

failure_search.shrink = kill_server

async def write(world):
    await world.host("a").run(Path("file").write_text, "from the set-up")

@tercet.simulate(setup=write, faults="none", seeds=[1])
async def test_read(world):
    text = await world.host("a").run(Path("file").read_text)
    assert world._sim.seed == 0, text
"""


@pytest.mark.nightly
def test_set_up_is_repeated_after_a_time_limit_has_killed_the_fork_server(tmp_path: Path) -> None:
    (tmp_path / "test_killed.py").write_text(KILLED_SERVER)
    output = run_pytest(tmp_path, "test_killed.py")
    assert "AssertionError: from the set-up" in output, output
    assert "nondeterministic" not in output
