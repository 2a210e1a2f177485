"""``tercet.simulate`` simplifies faults, keeps its smallest run, and loses no failure to an interruption."""

from __future__ import annotations

import re
import time
from collections.abc import Awaitable, Callable, Collection
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

import tercet
from tercet.sim.faults.catalog import KINDS
from tercet.sim.search.plan import TestPlan, read_plan
from tercet.sim.search.runs import SimulationResult, WorldConfig, run_test
from tercet.sim.search.shrinking import shrink

from tests.support.plugins.tiers import nightly
from tests.support.sim.search.invocations import invoke
from tests.support.user_pytest import run_pytest


def shrink_test(test: Callable[[tercet.SimulatedWorld], Awaitable[None]], text: str) -> tuple[TestPlan, int]:
    """Return the shrunk plan and the number of runs."""
    plans = []

    def run(plan: TestPlan) -> SimulationResult:
        plans.append(plan)
        return run_test(test, WorldConfig(members=0, clients=0, limit=600), plan)

    return shrink(run, run(read_plan(text))).plan, len(plans)


@pytest.mark.costly
@pytest.mark.parametrize(
    ("lease_seconds", "pause_ms"), [nightly(2.55, 2600), (29.5, 30_000), nightly(59.5, 60_000)]
)
def test_long_pause_shrinks_to_the_lease_that_it_must_outlast(lease_seconds: float, pause_ms: int) -> None:
    def longest_gap() -> float:
        gaps = []
        for _ in range(10):
            before = time.monotonic()
            time.sleep(0.01)
            gaps.append(time.monotonic() - before)
        return max(gaps)

    async def test(world: tercet.SimulatedWorld) -> None:
        assert await world.host("a").run(longest_gap) < lease_seconds

    plan, runs = shrink_test(test, "0,pause@50+90000:a")
    assert [fault.duration for fault in plan.schedule] == [pause_ms]
    assert runs <= 30


@pytest.mark.costly
def test_armed_fault_becomes_a_plain_one_at_the_time_at_which_it_has_fired() -> None:
    def write_late(path: str, starts: list[float]) -> None:
        starts.append(time.monotonic())
        time.sleep(1.5)
        Path(path).write_text("data")
        time.sleep(1)

    async def test(world: tercet.SimulatedWorld) -> None:
        starts: list[float] = []
        await world.host("a").run(write_late, "file", starts)
        assert starts[-1] - starts[0] < 1.5

    plan, _ = shrink_test(test, "0,crash-at-disk@0+3000:a=1")
    assert [(fault.kind, fault.at >= 1000) for fault in plan.schedule] == [("kill", True)]


def result_of(plan: TestPlan, *, fails: bool, preemptions: int = 0) -> SimulationResult:
    fired = read_plan("0" + ",preempt:a/2~jobs.py:31:acquire" * preemptions).schedule
    return SimulationResult(
        plan=plan,
        error=ValueError() if fails else None,
        digest="",
        seconds=1,
        hosts=("a", "b", "c", "d"),
        timeline=[],
        preemptions=fired,  # type: ignore[arg-type]
    )


@pytest.mark.parametrize(
    ("kinds", "expected"), [(KINDS, "0,cut-link@0+200:b/d"), (("partition", "isolate"), "0,isolate@0+200:b")]
)
def test_partition_becomes_the_smallest_cut_that_the_test_allows(
    kinds: Collection[str], expected: str
) -> None:
    failing = ("0,partition@0+200:a/b", "0,isolate@0+200:b", "0,cut-link@0+200:b/d")

    def run(plan: TestPlan) -> SimulationResult:
        return result_of(plan, fails=str(plan) in failing)

    assert str(shrink(run, run(read_plan(failing[0])), kinds=kinds).plan) == expected


@pytest.mark.parametrize("options", ["", "preempt=calls,", "pct,posix,"])
def test_no_plan_is_run_twice(options: str) -> None:
    plans = []

    def run(plan: TestPlan) -> SimulationResult:
        plans.append(plan)
        return result_of(plan, fails=any(fault.duration >= 8350 for fault in plan.schedule))

    shrunk = shrink(run, run(read_plan(f"0,{options}pause@0+9000:a,pause@0+500:b"))).plan
    assert str(shrunk) == "0,pause@0+8400:a"
    assert len(set(plans)) == len(plans)


def test_bisection_tries_no_duration_below_one_that_has_passed() -> None:
    durations = []

    def run(plan: TestPlan) -> SimulationResult:
        durations.extend(fault.duration for fault in plan.schedule)
        return result_of(plan, fails=any(fault.duration >= 4050 for fault in plan.schedule))

    assert str(shrink(run, run(read_plan("0,pause@0+9000:a"))).plan) == "0,pause@0+4100:a"
    passing = [duration for duration in durations if duration < 4050]
    assert passing == sorted(passing)


@pytest.mark.parametrize(("has_members", "expected"), [(False, "2"), (True, "0,kill@0+20:a")])
def test_another_seed_replaces_the_last_fault_only_without_members(has_members: bool, expected: str) -> None:
    def run(plan: TestPlan) -> SimulationResult:
        result = result_of(plan, fails=bool(plan.schedule) or plan.seed == 2)
        return replace(result, has_members=has_members)

    assert str(shrink(run, run(read_plan("0,kill@0+20:a"))).plan) == expected


def test_shorter_fault_does_not_justify_more_preemptions() -> None:
    original = read_plan("0,preempt=calls,pause@0+900:a")

    def run(plan: TestPlan) -> SimulationResult:
        fails = bool(plan.preempt and plan.schedule)
        return result_of(plan, fails=fails, preemptions=1 if plan == original else 5)

    assert shrink(run, run(original)).plan == original


#: Shrinking makes its runs in the user's process, also with a fork server. ``END`` interrupts one of them.
INTERRUPTED = """
import os, signal, time, tercet
from tercet.sim.search.runner import Runner

run_plan = Runner.run_plan
failures = []

def run_until_two_have_failed(runner, plan, *arguments, **options):
    if len(failures) == 2:
        END
    result = run_plan(runner, plan, *arguments, **options)
    if result.error is not None:
        failures.append(plan)
        with open("plans", "a") as file:
            print(plan, file=file)
    return result

Runner.run_plan = run_until_two_have_failed

def work(starts):
    starts.append(1)
    time.sleep(10)

async def nothing(world):
    pass

@tercet.simulate(faults="kill", seeds=50, setup=SETUP)
async def test_starts_once(world):
    starts = []
    await world.host("app").run(work, starts)
    assert len(starts) == 1, "started twice"
"""
CTRL_C = "raise KeyboardInterrupt"
KILL = "os.kill(os.getpid(), signal.SIGKILL)"
#: This is the signal of pytest-timeout's timer.
TIMEOUT = "signal.raise_signal(signal.SIGALRM)"


@pytest.mark.costly
@pytest.mark.parametrize(
    ("end", "setup", "arguments"),
    [
        nightly(KILL, None, "-qq"),
        (CTRL_C, "nothing", ""),
        nightly(CTRL_C, None, "-p xdist.plugin -n 1"),
        nightly(TIMEOUT, None, "-p pytest_timeout --timeout 3600"),
    ],
    ids=["killed", "fork server", "xdist", "pytest-timeout"],
)
def test_failure_survives_the_end_of_pytest_during_shrinking(
    tmp_path: Path, end: str, setup: str | None, arguments: str
) -> None:
    (tmp_path / "test_a.py").write_text(INTERRUPTED.replace("END", end).replace("SETUP", str(setup)))
    output = run_pytest(tmp_path, *arguments.split())
    first, smaller = (tmp_path / "plans").read_text().splitlines()[:2]
    assert re.search("found a failure with .*: AssertionError: started twice", output), output
    assert f"pytest test_a.py::test_starts_once --tercet-replay '{first}'" in output, output
    if end != KILL:
        assert f"pytest test_a.py::test_starts_once --tercet-replay '{smaller}'" in output, output
    if end == CTRL_C:
        assert output.count("was interrupted after a failure") == 1, output


@pytest.mark.nightly
def test_ctrl_c_repeats_a_failure_that_shrinking_has_not_reduced(tmp_path: Path) -> None:
    source = INTERRUPTED.replace("len(failures) == 2", "failures")
    (tmp_path / "test_a.py").write_text(source.replace("END", CTRL_C).replace("SETUP", "None"))
    output = run_pytest(tmp_path)
    assert len(re.findall(r"was interrupted after a failure .*\n.* --tercet-replay", output)) == 1, output


@pytest.mark.costly
def test_first_failing_example_is_printed_without_the_plugin(capfd: pytest.CaptureFixture[str]) -> None:
    numbers = []

    @settings(database=None, derandomize=True)
    @given(number=st.integers(0, 20))
    @tercet.simulate(faults="none", seeds=0)
    async def test(world: tercet.SimulatedWorld, number: int) -> None:
        numbers.append(number)
        assert number < 3

    invoke(test)
    with pytest.raises(AssertionError):
        test()
    first = next(number for number in numbers if number >= 3)
    printed = re.findall(r"found a failure .*\n  number=(\d+)\n  pytest .* '0'", capfd.readouterr().err)
    assert printed == [str(first)]
