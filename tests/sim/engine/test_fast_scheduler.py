"""The fast scheduler runs tasks in the same order and with the same results as Trio."""

from __future__ import annotations

import sys
import time

import pytest
import trio

import tercet
from tercet.jepsen_like.campaign.plan import Plan, run_plan
from tercet.sim.engine import engine as engines
from tercet.sim.engine import fast_scheduler
from tercet.sim.engine.engine import SECOND, Engine
from tercet.sim.search.plan import read_plan
from tercet.sim.search.runs import WorldConfig, run_test

from tests.support.plans import seeded_plan
from tests.support.plugins.tiers import nightly


async def _busy(engine: Engine, events: list[object]) -> None:
    """Run tasks that return, fail, are canceled, use Trio deadlines and use ``run_sync_soon``."""

    async def sleeps(number: int) -> None:
        for turn in range(5):
            await engine.sleep(0.001 * (number % 3 + 1))
            events.append((engine.now, number, turn))
        if number == 7:
            raise LookupError(number)

    async def schedule_callback(token: trio.lowlevel.TrioToken) -> None:
        await engine.sleep(0.002)
        token.run_sync_soon(events.append, "called")

    try:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(schedule_callback, trio.lowlevel.current_trio_token())
            for number in range(9):
                nursery.start_soon(sleeps, number)
            await engine.sleep(0.004)
            with trio.move_on_after(0.5):
                await trio.sleep_forever()
    except* LookupError as group:
        events.append([str(error) for error in group.exceptions])
    with trio.move_on_after(0.5):
        await trio.sleep_forever()
    events.append(engine.now)


def _run(seed: int) -> tuple[str, list[object]]:
    engine, events = Engine(seed), []  # type: Engine, list[object]
    engine.run(_busy, engine, events)
    return engine.digest, events


SHORT_PLAN = seeded_plan(seed=6, pause_ms=500, seconds=2.0, workloads=("watch", "lock"), clients=2, knobs={})


@pytest.mark.costly
@pytest.mark.parametrize(
    "plan",
    [
        SHORT_PLAN,
        nightly(
            seeded_plan(
                seed=6, clients=6, pause_ms=500, workloads=("mix", "lock", "machine-client"), seconds=2.0
            )
        ),
    ],
    ids=["short", "default"],
)
def test_fast_scheduler_matches_trio(plan: Plan, monkeypatch: pytest.MonkeyPatch) -> None:
    quick = [_run(1), _run(2)], run_plan(plan)[0].digest
    monkeypatch.setattr(engines, "try_fast_scheduler", lambda has_hook: None)
    assert ([_run(1), _run(2)], run_plan(plan)[0].digest) == quick
    assert quick[0][0] != quick[0][1]
    assert ["7"] in quick[0][0][1]
    assert "called" in quick[0][0][1]


@pytest.mark.costly
def test_fast_scheduler_runs_nearly_all_iterations(monkeypatch: pytest.MonkeyPatch) -> None:
    """Guards against a silent fallback to the slow path."""
    taken = {"clock": 0, "trio": 0}
    run, current_time = fast_scheduler.FastScheduler.run, Engine.current_time

    def count_run(self: fast_scheduler.FastScheduler) -> bool:
        taken["clock"] += 1
        return run(self)

    def count_trio(self: Engine) -> float:
        taken["trio"] += sys._getframe(1).f_code.co_name == "unrolled_run"
        return current_time(self)

    monkeypatch.setattr(fast_scheduler.FastScheduler, "run", count_run)
    monkeypatch.setattr(Engine, "current_time", count_trio)
    run_plan(SHORT_PLAN)
    assert taken["clock"] > 100 * taken["trio"] > 0


def test_fast_scheduler_is_disabled_if_trio_internals_differ(monkeypatch: pytest.MonkeyPatch) -> None:
    class Other:
        pass

    monkeypatch.setattr(fast_scheduler._trio_run.GLOBAL_RUN_CONTEXT, "runner", Other(), raising=False)
    assert fast_scheduler.try_fast_scheduler(has_hook=False) is None


def test_awaiting_foreign_awaitable_raises_type_error() -> None:
    engine = Engine(1)

    class ForeignAwaitable:
        def __await__(self):  # type: ignore[no-untyped-def]
            yield "a future"

    async def main() -> None:
        await engine.sleep(1)
        await ForeignAwaitable()

    with pytest.raises(TypeError, match="a future"):
        engine.run(main)
    assert engine.now == SECOND


@pytest.mark.costly
@pytest.mark.parametrize("plan", ["1,pause@2+5:c1", "2,pct,kill@3+2:c2"])
def test_tasks_of_a_user_run_on_the_fast_scheduler_in_trios_order(
    plan: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    steps: list[tuple[float, str]] = []
    schedulers: set[str] = set()

    class Recorder(trio.abc.Instrument):
        def before_task_step(self, task: trio.lowlevel.Task) -> None:
            steps.append((trio.current_time(), task.name))
            schedulers.add(sys._getframe(2).f_code.co_name)

    async def work() -> None:
        for turn in range(9):
            await trio.to_thread.run_sync(time.sleep, 0.001)
            with trio.move_on_after(turn % 3 / 1000):
                await trio.sleep_forever()

    async def test(world: tercet.SimulatedWorld) -> None:
        trio.lowlevel.add_instrument(Recorder())
        await world.run_clients(work)

    def run() -> object:
        steps.clear()
        result = run_test(test, WorldConfig(members=0, clients=2, limit=9), read_plan(plan))
        assert result.error is None
        return result.digest, list(steps)

    fast = run()
    assert "_step" in schedulers
    monkeypatch.setattr(engines, "try_fast_scheduler", lambda has_hook: None)
    assert run() == fast
