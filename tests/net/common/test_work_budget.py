"""The work budget bounds the work per scheduler iteration, however many tasks share it."""

from __future__ import annotations

import trio

from tercet.core.mvcc.incremental import Steps
from tercet.net.common.work_budget import SLICE_SECONDS, STEPS_MAX, WorkBudget
from tercet.net.world import World

from tests.support.simulated_host import run_in_world


def steps_per_iteration(tasks: int, steps: int, step_seconds: float) -> list[int]:
    """Run tasks on one budget, and return how many steps ran between the turns of another task."""
    counts, clock = [0], [0.0]

    def work() -> Steps[None]:
        for _ in range(steps):
            counts[-1] += 1
            clock[0] += step_seconds
            yield

    async def run(world: World) -> None:
        budget = WorkBudget(lambda: clock[0])
        async with trio.open_nursery() as nursery:
            for _ in range(tasks):
                nursery.start_soon(budget.run, work())
            while nursery.child_tasks:
                await trio.lowlevel.checkpoint()
                counts.append(0)

    run_in_world(run)
    assert sum(counts) == tasks * steps
    return counts


def test_many_tasks_share_one_slice_per_iteration_and_use_it() -> None:
    counts = steps_per_iteration(tasks=500, steps=2, step_seconds=SLICE_SECONDS / 10)
    assert max(counts) <= 2 * 10, "the order of tasks varies, so two slices may fall between two turns"
    assert len(counts) < 2 * 100


def test_steps_are_counted_when_they_take_no_time() -> None:
    assert max(steps_per_iteration(tasks=1, steps=5 * STEPS_MAX, step_seconds=0)) <= 2 * STEPS_MAX


def test_task_with_cheap_steps_runs_many_per_turn_among_tasks_with_expensive_steps() -> None:
    clock = [0.0]

    def work(steps: int, step_seconds: float) -> Steps[None]:
        for _ in range(steps):
            clock[0] += step_seconds
            yield

    async def run(world: World) -> None:
        budget = WorkBudget(lambda: clock[0])
        async with trio.open_nursery() as nursery:
            for _ in range(3):
                nursery.start_soon(budget.run, work(1000, SLICE_SECONDS / 2))
            while not clock[0]:
                await trio.lowlevel.checkpoint()
            await budget.run(work(500, SLICE_SECONDS / 1000))
            nursery.cancel_scope.cancel()

    run_in_world(run)
    assert clock[0] < 50 * SLICE_SECONDS


def test_cancelled_waiters_leave_the_budget_usable() -> None:
    async def run(world: World) -> None:
        budget = WorkBudget(lambda: 0.0)
        budget.charge(-1.0)
        async with trio.open_nursery() as nursery:
            for _ in range(200):
                nursery.start_soon(budget.wait)
            nursery.cancel_scope.cancel()
        assert await budget.call(lambda: 7) == 7

    run_in_world(run)
