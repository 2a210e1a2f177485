"""How the end of a task is classified, logged and counted."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from logging import DEBUG, ERROR, INFO, WARNING

import pytest
import trio

import tercet
from tercet.core.rpc_errors import (
    Status,
)
from tercet.net.client.recipes.spread.claim import Run
from tercet.net.client.recipes.spread.runner import Runner
from tercet.net.client.recipes.task_binding import TaskNotAsync
from tercet.net.common.task_events import Reason, TaskEvent
from tercet.net.world import World

from tests.support.net.client.recipes import (
    SpreadLog,
    new_claim,
)
from tests.support.simulated_host import run_in_world


class ApplicationError(Exception):
    pass


class FailedCheck(AssertionError):
    pass


class Bench:
    """A runner whose task calls ``action``, and everything that it reports."""

    def __init__(self, world: World, action: Callable[[Run], object], *, has_table: bool = False) -> None:
        async def task(key: str, run: Run) -> None:
            if isinstance(error := action(run), Exception):
                raise error

        self.log = SpreadLog()
        self.events: list[TaskEvent] = []
        self.bugs: list[BaseException] = []
        world = replace(
            world, report_task=self.events.append, report_bug=lambda _, error: self.bugs.append(error)
        )
        self.runner = Runner(world, "work", "x", task, has_table=has_table)

    def levels(self) -> list[int]:
        return sorted(level for level, lines in self.log.lines.items() for _ in lines)


@pytest.mark.parametrize(
    ("error", "level", "is_bug"),
    [
        (KeyError(), ERROR, True),
        (FailedCheck(), ERROR, True),
        (OSError(), ERROR, False),
        (ApplicationError(), ERROR, False),
        (tercet.Conflict("lost"), WARNING, False),
        (tercet.StateMachineError(Status.ABORTED, "bug"), ERROR, True),
        (ExceptionGroup("", [KeyError(), OSError()]), ERROR, True),
        (ExceptionGroup("", [ApplicationError(), OSError()]), ERROR, False),
    ],
)
def test_failure(error: Exception, level: int, is_bug: bool) -> None:
    async def test(world: World) -> None:
        bench = Bench(world, lambda run: error, has_table=True)
        assert await bench.runner.run("a", Run(new_claim(world))) is Reason.FAILED
        assert (bench.levels(), bool(bench.bugs)) == ([DEBUG, INFO, level], is_bug)
        leaves = error.exceptions if isinstance(error, ExceptionGroup) else [error]
        assert bench.events[-1].errors == tuple(type(leaf).__name__ for leaf in leaves)

    run_in_world(test)


@pytest.mark.parametrize(
    ("has_table", "levels"), [(False, [INFO, INFO, INFO, WARNING]), (True, [DEBUG, DEBUG, INFO])]
)
def test_return_is_routine_only_for_a_row(has_table: bool, levels: list[int]) -> None:
    async def test(world: World) -> None:
        bench = Bench(world, lambda run: None, has_table=has_table)
        run = Run(new_claim(world))
        assert await bench.runner.run("a", run) is Reason.RETURNED
        assert run.lost and not run.claim.running
        assert bench.events == [
            TaskEvent("start", "work", "x", "a", 7),
            TaskEvent("end", "work", "x", "a", 7, Reason.RETURNED),
        ]
        bench.runner.report(TaskEvent("move", "work", "x", "a", 7, Reason.LEFT, "y"))
        assert bench.levels() == levels

    run_in_world(test)


@pytest.mark.parametrize("reason", [Reason.ROW_DELETED, Reason.LEFT, Reason.LEASE_ENDED])
def test_client_error_of_a_lost_run_is_no_failure(reason: Reason) -> None:
    async def test(world: World) -> None:
        bench = Bench(world, lambda run: tercet.Conflict("lost"))
        run = Run(new_claim(world, seconds=0))
        if reason is Reason.ROW_DELETED:
            run.lose(reason)
        if reason is not Reason.LEASE_ENDED:
            run.claim.lose(Reason.LEFT)
        assert await bench.runner.run("a", run) is reason
        assert (bench.levels(), bench.events[-1].errors) == ([INFO, INFO], ())

    run_in_world(test)


def test_task_that_is_not_async_raises_a_plain_type_error() -> None:
    async def test(world: World) -> None:
        with pytest.raises(TypeError) as caught:
            await Bench(world, lambda run: TaskNotAsync()).runner.run("a", Run(new_claim(world)))
        assert caught.type is TypeError

    run_in_world(test)


def test_each_slow_cleanup_is_reported_once_when_it_is_due() -> None:
    async def task(seconds: float, run: Run) -> None:
        await trio.sleep(seconds)

    async def test(world: World) -> None:
        log = SpreadLog()
        runner = Runner(world, "work", "x", task, has_table=True)
        claim = new_claim(world)
        async with runner.log.open(), trio.open_nursery() as nursery:
            for duration, expected in [(50, 2), (60, 1), (0.5, 1)]:
                run = Run(claim)
                nursery.start_soon(runner.run, duration, run)
                await trio.sleep(0.01)
                runner.log.expect_end(run, "rebalanced", expected)
            for warnings in (0, 1, 2, 2):
                assert len(log.warnings) == warnings
                await trio.sleep(1.1)
            assert len(claim.running) == 2
        assert all("rebalanced" in warning for warning in log.warnings)

    run_in_world(test)
