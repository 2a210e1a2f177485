"""The report of a check that fails before ``wait_until_healed`` names that call."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import pytest
import trio

import tercet
from tercet.sim.search.failure_report import format_failure
from tercet.sim.search.plan import read_plan
from tercet.sim.search.runs import WorldConfig, run_test

HINT = "failed before world.wait_until_healed()"
PAUSE = "0,pause@500+5000:app"


def report_of(test: Callable[[tercet.SimulatedWorld], Awaitable[None]], plan: str) -> str:
    result = run_test(test, WorldConfig(members=0, clients=0, limit=60), read_plan(plan))
    assert isinstance(result.error, AssertionError | ExceptionGroup)
    return format_failure(result, [], result)


async def work(done: list[bool]) -> None:
    await trio.sleep(1)
    done.append(True)


# The kill is over at the time of the check, but the restarted program has not caught up.
@pytest.mark.parametrize("plan", [PAUSE, "0,kill@900+200:app"])
def test_check_before_healing_gets_the_hint(plan: str) -> None:
    async def test(world: tercet.SimulatedWorld) -> None:
        done: list[bool] = []
        world.host("app", work, done)
        async with trio.open_nursery():  # wraps the error in a group
            await trio.sleep(2)
            assert done

    assert HINT in report_of(test, plan)


def test_check_after_healing_gets_no_hint() -> None:
    async def test(world: tercet.SimulatedWorld) -> None:
        done: list[bool] = []
        world.host("app", work, done)
        await trio.sleep(2)
        await world.wait_until_healed()
        assert len(done) == 2

    assert HINT not in report_of(test, PAUSE)


def test_fault_that_the_test_heals_itself_gets_no_hint() -> None:
    async def test(world: tercet.SimulatedWorld) -> None:
        done: list[bool] = []
        world.host("app", work, done)
        await trio.sleep(0.5)
        with world.pause("app"):
            await trio.sleep(2)
            assert done

    assert HINT not in report_of(test, "0")


def test_assertion_of_a_background_program_gets_no_hint() -> None:
    async def fail() -> None:
        await trio.sleep(1)
        raise AssertionError("a bug")

    async def test(world: tercet.SimulatedWorld) -> None:
        world.host("app", trio.sleep_forever)
        world.host("other", fail)
        await trio.sleep(2)

    assert HINT not in report_of(test, PAUSE)
