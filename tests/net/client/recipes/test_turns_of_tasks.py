"""The tasks of ``serve``, ``spread`` and ``work`` take turns on a real loop, however many resume together."""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import Any

import anyio
import pytest
import trio

import tercet
from tercet.net.client.recipes.task_binding import pace_task
from tercet.net.common.turns import trio_turns
from tercet.net.common.work_budget import SLICE_SECONDS
from tercet.net.real.world import RealClock

from tests.support.e2e.processes import TIMEOUT
from tests.support.net.client.remote import until
from tests.support.plugins.ports import ANY_PORTS

TASKS = 12
TTL = 600  # so that a busy machine loses no lease


class Chores(tercet.StateMachine):
    jobs: tercet.JobTable[int, str]

    @tercet.command
    def add_all(self) -> None:
        for number in range(TASKS):
            self.jobs.add(number, "")


class Crowd:
    def __init__(self) -> None:
        self.resumed = anyio.Event()
        self.waiting = 0
        self.steps = 0

    @tercet.remote
    async def compute(self) -> None:
        self.waiting += 1
        await self.resumed.wait()
        time.sleep(SLICE_SECONDS)  # noqa: ASYNC251
        self.steps += 1
        await anyio.sleep_forever()

    async def task(self, *_: object) -> None:
        await self.compute()


async def serve(db: Any, crowd: Crowd) -> None:
    async with db.serve(crowd, "crowd", ttl=TTL), anyio.create_task_group() as group:
        for _ in range(TASKS):
            group.start_soon(db.at("crowd").call, Crowd.compute)


async def spread(db: Any, crowd: Crowd) -> None:
    async with db.spread("crowd", [str(number) for number in range(TASKS)], crowd.task, ttl=TTL):
        await anyio.sleep_forever()


async def work(db: Any, crowd: Crowd) -> None:
    await db.call(Chores.add_all)
    async with db.work(Chores.jobs, crowd.task, slots=TASKS, ttl=TTL):
        await anyio.sleep_forever()


@pytest.mark.costly
@pytest.mark.parametrize("library", ["trio", "asyncio"])
def test_tasks_that_resume_together_run_in_separate_iterations(tmp_path: Path, library: str) -> None:
    async def check(db: Any, block: Callable[[Any, Crowd], Awaitable[None]]) -> None:
        crowd = Crowd()
        async with anyio.create_task_group() as group:
            group.start_soon(block, db, crowd)
            await until(lambda: crowd.waiting == TASKS, TIMEOUT)
            crowd.resumed.set()
            while crowd.steps < TASKS:
                before = crowd.steps
                await anyio.lowlevel.checkpoint()
                assert crowd.steps - before <= 3, block
            group.cancel_scope.cancel()

    async def main() -> None:
        async with tercet.member(data_dir=tmp_path, timeout=TIMEOUT, machines=[Chores], **ANY_PORTS) as db:
            for block in (serve, spread, work):
                await check(db, block)

    anyio.run(main, backend=library)


def test_task_that_is_cancelled_before_its_first_turn_does_not_start() -> None:
    started = []

    async def compute(scope: trio.CancelScope) -> None:
        started.append(True)
        time.sleep(2 * SLICE_SECONDS)  # noqa: ASYNC251
        scope.cancel()

    async def main() -> None:
        paced = pace_task(compute, partial(trio_turns, RealClock()), trio.lowlevel.checkpoint_if_cancelled)
        async with trio.open_nursery() as nursery:
            for _ in range(3):
                nursery.start_soon(paced, nursery.cancel_scope)

    trio.run(main)
    assert started == [True]


def test_keyboard_interrupt_can_strike_in_a_task() -> None:
    async def is_protected() -> bool:
        return trio.lowlevel.currently_ki_protected()

    paced = pace_task(is_protected, partial(trio_turns, RealClock()), trio.lowlevel.checkpoint_if_cancelled)
    assert trio.run(paced) is False
