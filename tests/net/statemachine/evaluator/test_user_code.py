"""The worker thread of a real member: calls that loop, block, catch the interrupt, fork or exit."""

from __future__ import annotations

import bdb
import os
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from types import FrameType
from typing import Any

import pytest
import trio

from tercet.net.real import user_code
from tercet.net.real.user_code import ThreadedUserCode
from tercet.net.real.watchdog import Watchdog
from tercet.net.statemachine.calls.call_log import CallLog
from tercet.net.statemachine.calls.crash_guard import CrashGuard
from tercet.net.world import Interrupted, UserJob

LIMIT = 0.05
#: For calls that must not be interrupted, however busy the host is.
AMPLE = 30.0


@dataclass
class Call:
    function: Callable[[], object]
    name: str = "m.call"
    is_limited: bool = True

    def run(self) -> object:
        try:
            return self.function()
        except BaseException as error:
            return error


def new_runner(directory: Path = Path("unused")) -> ThreadedUserCode:
    return ThreadedUserCode(directory, Watchdog(1000 * 3600, exits=False))


async def run(runner: ThreadedUserCode, *calls: Call, seconds: float = LIMIT) -> list[Any]:
    """Run all calls as a leader does: start another job whenever one is closed early."""
    outcomes: list[Any] = []

    def job(closed: threading.Event) -> UserJob:
        while len(outcomes) < len(calls):
            outcomes.append((yield calls[len(outcomes)]))
            if closed.is_set():
                return

    while len(outcomes) < len(calls):
        closed = threading.Event()
        await runner.run(job(closed), seconds, closed.set)
    return outcomes


def spin() -> None:
    while True:
        pass


async def wait_until(condition: Callable[[], bool]) -> None:
    with trio.fail_after(AMPLE):
        while not condition():  # noqa: ASYNC110
            await trio.sleep(0.01)


async def test_only_a_limited_call_is_interrupted() -> None:
    def compute() -> str:
        end = time.thread_time() + 3 * LIMIT
        while time.thread_time() < end:
            pass
        return "done"

    unlimited, limited = await run(new_runner(), Call(compute, is_limited=False), Call(spin))
    assert unlimited == "done" and isinstance(limited, Interrupted)


async def test_endless_loop_is_interrupted_while_the_event_loop_runs_and_later_calls_go_on() -> None:
    runner, ticks = new_runner(), []

    async def tick() -> None:
        while True:
            await trio.sleep(0.001)
            ticks.append(bool(runner.abandoned))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(tick)
        (outcome,) = await run(runner, Call(spin))
        nursery.cancel_scope.cancel()
    assert "was interrupted after" in outcome.reason and "in spin" in outcome.stack and False in ticks
    assert await run(runner, Call(lambda: 2), seconds=AMPLE) == [2]
    await wait_until(lambda: not any(worker.is_alive() for _, worker in runner.abandoned))


async def test_blocked_call_is_abandoned_and_its_late_result_is_ignored(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(user_code, "ABANDONED_MAX", 2)
    runner, release = new_runner(), threading.Event()
    outcomes = await run(runner, *[Call(release.wait)] * 3)
    assert [(type(one), one.has_run) for one in outcomes] == [(Interrupted, True)] * 2 + [
        (Interrupted, False)
    ]
    assert await run(runner, Call(lambda: 1, name="m.other"), seconds=AMPLE) == [1]
    release.set()
    await wait_until(lambda: not any(worker.is_alive() for _, worker in runner.abandoned))
    assert len(outcomes) == 3 and await run(runner, Call(release.wait), seconds=AMPLE) == [True]


@pytest.mark.costly
async def test_call_that_catches_every_interrupt_stops_using_the_cpu() -> None:
    runner, count = new_runner(), [0]

    def insist() -> None:
        while True:
            try:
                while True:
                    count[0] += 1
            except BaseException:
                pass

    assert isinstance((await run(runner, Call(insist)))[0], Interrupted)
    await wait_until(lambda: runner.abandoned[0][1].interrupts > 5)
    before = count[0]
    await trio.sleep(0.05)
    assert count[0] == before


@pytest.mark.costly
async def test_call_is_interrupted_only_after_it_has_left_the_debugger() -> None:
    class SlowUser(bdb.Bdb):
        def user_line(self, frame: FrameType) -> None:
            time.sleep(2 * user_code.WALL_FACTOR * LIMIT)
            self.set_continue()

    def stop_and_spin() -> None:
        SlowUser().set_trace()
        spin()

    (outcome,) = await run(new_runner(), Call(stop_and_spin))
    assert "spin" in outcome.stack and "in user_line" not in outcome.stack


async def test_cancellation_interrupts_the_running_call() -> None:
    runner = new_runner()
    started = threading.Event()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(partial(run, runner, Call(lambda: (started.set(), spin())), seconds=AMPLE))
        await wait_until(started.is_set)
        nursery.cancel_scope.cancel()
    assert runner.abandoned
    await wait_until(lambda: not any(worker.is_alive() for _, worker in runner.abandoned))


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
async def test_child_of_a_call_that_forks_exits() -> None:
    (pid,) = await run(new_runner(), Call(os.fork), seconds=AMPLE)
    assert await trio.to_thread.run_sync(os.waitpid, pid, 0) == (pid, 0)


async def test_calls_are_rejected_if_no_thread_can_start(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(_: object) -> None:
        raise RuntimeError("can't start new thread")

    monkeypatch.setattr(threading.Thread, "start", fail)
    outcomes = await run(new_runner(), Call(time.time), Call(time.time))
    assert [one.has_run for one in outcomes] == [False, False]


async def test_cancelled_job_that_has_ended_leaves_the_next_job_of_its_worker_alone() -> None:
    runner = new_runner()
    first, second, started, closed = (threading.Event() for _ in range(4))

    def job(function: Callable[[], object]) -> UserJob:
        yield Call(function)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(runner.run, job(lambda: first.wait(AMPLE)), AMPLE, closed.set)
        await wait_until(closed.is_set)  # the task now polls for the end of its job
        # No checkpoint follows, so the first task does not see the end of its job before it is cancelled.
        first.set()
        deadline = time.monotonic() + AMPLE
        while not runner.idle:
            assert time.monotonic() < deadline
            time.sleep(0.001)  # noqa: ASYNC251
        runner._assign_to_worker(user_code._Run(job(lambda: (started.set(), second.wait())), AMPLE), None)
        assert started.wait(AMPLE)
        nursery.cancel_scope.cancel()
    second.set()
    assert not runner.abandoned


async def test_call_that_waits_is_charged_only_its_cpu_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(user_code, "WALL_FACTOR", 1000)
    assert await run(new_runner(), Call(lambda: time.sleep(4 * LIMIT))) == [None]


async def run_guarded(directory: Path) -> list[OSError | None]:
    """Run two jobs that each record a call, and return the error of the disk that each has logged."""
    runner = new_runner(directory)
    guard = CrashGuard(runner, "commands", time.monotonic)

    def job(log: CallLog) -> UserJob:
        guard.start_job(log)
        assert guard.admit([7]) == 1
        yield Call(int)
        guard.end_job()

    logs = [CallLog(), CallLog()]
    for log in logs:
        await runner.run(job(log), AMPLE, lambda: None)
    runner.close_records()
    return [log.disk_error for log in logs]


@pytest.mark.parametrize("target", ["/dev/full", "/"], ids=["full", "unreadable"])
async def test_calls_run_with_a_warning_if_their_record_fails(tmp_path: Path, target: str) -> None:
    (tmp_path / "running-commands").symlink_to(target)
    assert None not in await run_guarded(tmp_path)


@pytest.mark.parametrize("size", [0, 3, 512, 5001])
async def test_damaged_call_record_rejects_no_call(tmp_path: Path, size: int) -> None:
    (tmp_path / "running-commands").write_bytes(b"\xa5" * size)
    assert await run_guarded(tmp_path) == [None, None]


async def test_event_loop_writes_no_call_record_if_no_thread_can_start(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(_: object) -> None:
        raise RuntimeError("can't start new thread")

    monkeypatch.setattr(threading.Thread, "start", fail)
    await run_guarded(tmp_path)
    assert not os.listdir(tmp_path)


async def test_cancellation_leaves_a_job_that_waits_for_the_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(user_code, "_STOP_SECONDS", 0.01)
    disk_responds = threading.Event()
    waits = []

    def job() -> UserJob:
        waits.append(disk_responds.wait(AMPLE))
        yield Call(int)

    with trio.move_on_after(0):
        await new_runner().run(job(), AMPLE, lambda: None)
    assert not waits
    disk_responds.set()
