"""The report, the log and the events for each way in which a task ends, without a cluster."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from dataclasses import replace
from traceback import format_exception
from types import SimpleNamespace
from typing import Any

import pytest
import trio

import tercet
from tercet.core import rpc_errors
from tercet.net.client.holding.attempt import Attempt
from tercet.net.client.holding.loss import Handle
from tercet.net.client.recipes.task_binding import TaskNotAsync
from tercet.net.client.recipes.task_log import TaskLog
from tercet.net.client.recipes.work.state import WorkerState
from tercet.net.client.recipes.work.supervisor import worker_config
from tercet.net.client.recipes.work.tasks import LOGGER, Job, Tasks
from tercet.net.client.recipes.work.worker import first_error
from tercet.net.client.rpc.errors import rpc_error
from tercet.net.common.task_events import Reason, TaskEvent
from tercet.net.common.wakeup import WaitList
from tercet.net.statemachine.jobs.scheduler import Ending
from tercet.net.statemachine.jobs.workers import Report
from tercet.net.telemetry.client_metrics import ClientMetrics
from tercet.net.world import World

from tests.support.net.replica_bench import JumpingClock
from tests.support.net.statemachine.jobs import Queue
from tests.support.simulated_host import run_in_world

TIMEOUT = 10
TOKEN = 70


class ApiError(Exception):
    """Looks unknown attributes up in a response, also the ``__notes__`` that ``traceback`` asks for."""

    def __getattr__(self, name: str) -> object:
        raise KeyError(name)


class ApiAssertion(ApiError, AssertionError):
    """Counts as a bug, which gets a note."""


def caused_by(cause: Exception) -> Exception:
    error = ConnectionError("down")
    error.__cause__ = cause
    return error


ERRORS: dict[str, Callable[[], Exception]] = {
    "is declined": lambda: ApiError("declined"),
    "has a bug": lambda: ApiAssertion("declined"),
    "wraps": lambda: caused_by(ApiError("declined")),
    "raises": lambda: ConnectionError("down"),
    "conflicts": lambda: tercet.Conflict("taken"),
    "lacks space": lambda: rpc_error(rpc_errors.NO_SPACE.code, rpc_errors.NO_SPACE.message),
    "is no coroutine": TaskNotAsync,
}


class Bench:
    """Runs a job whose value lists the steps of its task. The steps before "starts" precede the task."""

    def __init__(self, world: World, nursery: trio.Nursery) -> None:
        self.events: list[TaskEvent] = []
        self.clock: Any = JumpingClock(world.clock)
        self.lease: Any = Handle(parent=None)
        self.state = WorkerState[Job](slots=1)
        self.changed = WaitList()
        self.handles: list[Attempt] = []
        world = replace(world, clock=self.clock, report_task=self.events.append)
        self.metrics = ClientMetrics()
        client: Any = SimpleNamespace(world=world, metrics=self.metrics)
        config = worker_config(Queue.jobs, self.task, (), "a", 1, (), TIMEOUT)
        log = TaskLog(self.clock, LOGGER, "the worker")
        self.tasks = Tasks(client, config, self.state, self.changed, log, nursery)
        nursery.start_soon(self.tasks.enforce_timeout)

    def happen(self, step: str) -> None:
        if step in ERRORS:
            raise ERRORS[step]()
        if step == "overruns":  # while it blocks the event loop
            self.clock.ahead += TIMEOUT
        elif step == "loses lease":
            self.lease.lose("it has expired")
        else:
            assert step in ("is cancelled", "block ends", "block fails"), step
            if step != "is cancelled":
                self.state.close(is_orderly=step == "block ends")
            self.tasks.cancel_all()

    async def task(self, key: int, steps: list[str], held: Attempt) -> None:
        self.handles.append(held)
        for step in steps:
            if step == "calls":
                await held.fenced_call(trio.lowlevel.checkpoint)
            elif step == "waits":
                await trio.sleep(2 * TIMEOUT)
            else:
                self.happen(step)

    async def run(self, script: str) -> Report:
        before, _, during = (list(filter(None, part.split(", "))) for part in script.rpartition("starts"))
        await trio.sleep(1)
        self.state.on_polled([TOKEN], [], 1, now=0)
        self.state.on_fetched("", {TOKEN: Job(5, during, 2, self.lease)}, {})
        self.tasks.start_ready()
        for step in before:
            self.happen(step)
        with trio.fail_after(TIMEOUT + 0.01):
            await self.changed.sleep()
        _, [report] = self.state.next_report(now=0)
        return report


def on_bench(test: Callable[[Bench], Awaitable[object]], seed: int = 0) -> None:
    async def main(world: World) -> None:
        async with trio.open_nursery() as nursery:
            await test(Bench(world, nursery))
            await trio.sleep(2 * TIMEOUT)  # the deadline of an ended task has no effect
            nursery.cancel_scope.cancel()

    run_in_world(main, seed)


@pytest.mark.parametrize(
    ("script", "ending", "error", "logged"),
    [
        ("calls", Ending.FINISHED, "", []),
        ("raises", Ending.FAILED, "down", [ConnectionError]),
        ("conflicts", Ending.FAILED, "taken", [tercet.Conflict]),
        ("lacks space", Ending.NO_SPACE, "space", [tercet.DatabaseFull]),
        ("waits", Ending.FAILED, "timeout", [TimeoutError]),
        ("overruns", Ending.FAILED, "timeout", [TimeoutError]),
        ("overruns, lacks space", Ending.FAILED, "timeout", [TimeoutError]),
        ("overruns, starts", Ending.FAILED, "timeout", [TimeoutError]),
        ("is cancelled", Ending.LOST, "interrupted", []),
        ("is cancelled, overruns", Ending.LOST, "interrupted", []),
        ("is cancelled, raises", Ending.LOST, "down", [ConnectionError]),
        ("is cancelled, conflicts", Ending.LOST, "taken", []),
        ("is cancelled, lacks space", Ending.NO_SPACE, "space", []),
        ("is cancelled, starts", Ending.NOT_STARTED, "", []),
        ("calls, loses lease", Ending.LOST, "interrupted", []),
        ("loses lease, starts", Ending.NOT_STARTED, "", []),
        ("calls, block ends, waits", Ending.STOPPED, "interrupted", []),
        ("calls, block fails, waits", Ending.LOST, "interrupted", []),
        ("block ends, calls", Ending.LOST, "interrupted", []),
    ],
)
def test_task_gets_its_report(
    monkeypatch: pytest.MonkeyPatch, script: str, ending: Ending, error: str, logged: list[type]
) -> None:
    records: list[tuple[str, type]] = []

    def record(level: int, template: str, *arguments: object, exc_info: Any) -> None:
        records.append((template % arguments, exc_info[0]))

    monkeypatch.setattr(LOGGER.get(), "log", record)  # a log record would read the real time
    monkeypatch.setattr(LOGGER.get(), "isEnabledFor", lambda level: level >= logging.ERROR)

    async def test(bench: Bench) -> None:
        report = await bench.run(script)
        assert (report.token, report.ending) == (TOKEN, ending)
        assert error in report.error and bool(error) == bool(report.error)
        assert [held.lost for held in bench.handles] == ([] if ending is Ending.NOT_STARTED else [True])

    on_bench(test, seed=len(script))  # it decides whether the task or the timer runs first
    for (text, actual), expected in zip(records, logged, strict=True):
        assert issubclass(actual, expected) and "job 5 in queue.jobs" in text and "attempt 2" in text


@pytest.mark.parametrize(
    ("script", "reason", "errors"),
    [
        ("calls", Reason.RETURNED, ()),
        ("is cancelled, conflicts", Reason.FAILED, ("Conflict",)),
        ("is cancelled, waits", None, ()),
    ],
)
def test_simulation_learns_of_the_start_and_the_end(script: str, reason: Reason, errors: tuple[str]) -> None:
    async def test(bench: Bench) -> None:
        await bench.run(script)
        start = TaskEvent("start", "queue.jobs", "a", 5, TOKEN, attempt=2)
        assert bench.events == [start, start._replace(kind="end", reason=reason, errors=errors)]

    on_bench(test)


@pytest.mark.parametrize(
    ("script", "reasons"),
    [
        ("calls", ["returned"]),
        ("raises", ["failed"]),
        ("lacks space", ["failed"]),
        ("waits", ["failed"]),
        ("overruns", ["failed"]),
        ("is cancelled", ["cancelled"]),  # as a thread that returns when it sees ``lost``
        ("is cancelled, conflicts", ["cancelled"]),  # as one that calls ``check``
        ("calls, block ends, waits", ["cancelled"]),
        ("is cancelled, starts", []),
    ],
)
def test_metrics_count_the_cause_of_an_end_however_the_task_reacts(
    caplog: pytest.LogCaptureFixture, script: str, reasons: list[str]
) -> None:
    caplog.set_level(logging.CRITICAL, "tercet.work")  # a log record would read the real time

    async def test(bench: Bench) -> None:
        await bench.run(script)
        counted = [
            (sample.metric, dict(sample.labels).get("reason"), sample.value)
            for sample in bench.metrics.samples()
            if sample.value
        ]
        starts = [("tercet_work_task_starts_total", None, 1) for _ in reasons]
        assert counted == starts + [("tercet_work_task_ends_total", reason, 1) for reason in reasons]

    on_bench(test)


def test_cancellation_of_the_nursery_does_not_reach_a_task() -> None:
    async def main(world: World) -> Report:
        async with trio.open_nursery() as nursery:
            bench = Bench(world, nursery)
            nursery.cancel_scope.cancel()
            with trio.CancelScope(shield=True):
                return await bench.run("calls")

    assert run_in_world(main).ending is Ending.FINISHED


def test_task_that_is_no_coroutine_ends_the_block() -> None:
    with pytest.raises(ExceptionGroup) as raised:
        on_bench(lambda bench: bench.run("is no coroutine"))
    assert raised.group_contains(TypeError)


def test_exit_or_bug_takes_precedence_over_an_error_of_the_cluster() -> None:
    rejected = tercet.Rejected("rejected")
    for error in (SystemExit(), KeyError()):
        assert first_error(BaseExceptionGroup("", [trio.Cancelled._create(), rejected, error])) is error
    assert first_error(BaseExceptionGroup("", [trio.Cancelled._create(), rejected])) is rejected


@pytest.mark.parametrize("script", ["is declined", "has a bug", "wraps"])
def test_error_that_traceback_cannot_format_fails_only_its_attempt(
    monkeypatch: pytest.MonkeyPatch, script: str
) -> None:
    records: list[list[str]] = []
    monkeypatch.setattr(TaskLog, "write", lambda *_, exc_info: records.append(format_exception(*exc_info)))

    async def test(bench: Bench) -> None:
        report = await bench.run(script)
        assert report.ending is Ending.FAILED
        assert "declined" in report.error

    on_bench(test)
    [lines] = records
    assert "declined" in "".join(lines) and "in happen" in "".join(lines)
