"""The worker thread of a real member: calls that loop, block, catch the interrupt, fork or exit."""

from __future__ import annotations

import os
import signal
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Any

import pytest
import trio

from tercet.net.real import user_code
from tercet.net.real.user_code import ThreadedUserCode
from tercet.net.world import Interrupted, UserJob

LIMIT = 0.05
#: For calls that must not be interrupted, however busy the host is.
AMPLE = 30.0


@dataclass
class Call:
    function: Callable[[], object]
    needs_trial: bool = False
    name: str = "m.call"

    def run(self) -> object:
        try:
            return self.function()
        except BaseException as error:
            return error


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


async def test_endless_loop_is_interrupted_while_the_event_loop_runs_and_later_calls_go_on() -> None:
    runner, ticks = ThreadedUserCode(), []

    async def tick() -> None:
        while True:
            await trio.sleep(0.001)
            ticks.append(bool(runner.abandoned))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(tick)
        (outcome,) = await run(runner, Call(spin))
        nursery.cancel_scope.cancel()
    assert "was interrupted after 0.05 s" in outcome.reason and "in spin" in outcome.stack and False in ticks
    assert await run(runner, Call(lambda: 2), seconds=AMPLE) == [2]
    await wait_until(lambda: not any(worker.is_alive() for _, worker in runner.abandoned))


async def test_blocked_call_is_abandoned_and_its_late_result_is_ignored(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(user_code, "ABANDONED_MAX", 2)
    runner, release = ThreadedUserCode(), threading.Event()
    outcomes = await run(runner, *[Call(release.wait)] * 3)
    assert [(type(one), one.has_run) for one in outcomes] == [(Interrupted, True)] * 2 + [
        (Interrupted, False)
    ]
    assert await run(runner, Call(lambda: 1, name="m.other"), seconds=AMPLE) == [1]
    release.set()
    await wait_until(lambda: not any(worker.is_alive() for _, worker in runner.abandoned))
    assert len(outcomes) == 3 and await run(runner, Call(release.wait), seconds=AMPLE) == [True]


async def test_call_that_catches_every_interrupt_stops_using_the_cpu() -> None:
    runner, count = ThreadedUserCode(), [0]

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


async def test_cancellation_interrupts_the_running_call() -> None:
    runner = ThreadedUserCode()
    with trio.move_on_after(0.1):
        await run(runner, Call(spin), seconds=AMPLE)
    await wait_until(lambda: not any(worker.is_alive() for _, worker in runner.abandoned))


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
async def test_child_of_a_call_that_forks_exits() -> None:
    (pid,) = await run(ThreadedUserCode(), Call(os.fork), seconds=AMPLE)
    assert await trio.to_thread.run_sync(os.waitpid, pid, 0) == (pid, 0)


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
@pytest.mark.parametrize(
    "harm", [lambda: os._exit(1), lambda: os.kill(os.getpid(), signal.SIGSTOP)], ids=["exit", "stall"]
)
async def test_trial_rejects_a_retry_that_would_end_or_stall_the_process(harm: Callable[[], None]) -> None:
    parent = os.getpid()

    def harmful() -> str:
        if os.getpid() != parent:
            harm()
        return "it ran in the member"

    calls = [Call(one, needs_trial=True) for one in (os.getpid, harmful, os.getpid)]
    before, rejected, after = await run(ThreadedUserCode(), *calls, seconds=0.5)
    assert (before, after) == (parent, parent) and "trial run" in rejected.reason


async def test_calls_are_rejected_if_no_thread_can_start(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(_: object) -> None:
        raise RuntimeError("can't start new thread")

    monkeypatch.setattr(threading.Thread, "start", fail)
    outcomes = await run(ThreadedUserCode(), Call(time.time), Call(time.time))
    assert [one.has_run for one in outcomes] == [False, False]


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
async def test_trial_accepts_a_call_that_waits_for_a_thread_which_the_child_lacks() -> None:
    with ThreadPoolExecutor(1) as pool:
        call = Call(lambda: pool.submit(int, "7").result(), needs_trial=True)
        call.run()
        assert await run(ThreadedUserCode(), call, seconds=0.5) == [7]


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
async def test_call_that_follows_in_a_closed_job_gets_its_own_trial() -> None:
    parent, outcomes = os.getpid(), []

    def job() -> UserJob:  # like an entry with an overdue timer, which still takes one request
        for _ in range(2):
            outcomes.append((yield Call(lambda: os.getpid() == parent or os._exit(1), needs_trial=True)))

    await ThreadedUserCode().run(job(), AMPLE, lambda: None)
    assert [type(one) for one in outcomes] == [Interrupted, Interrupted]


async def test_cancelled_job_that_has_ended_leaves_the_next_job_of_its_worker_alone() -> None:
    runner, first, second, started = (
        ThreadedUserCode(),
        threading.Event(),
        threading.Event(),
        threading.Event(),
    )

    def job(function: Callable[[], object]) -> UserJob:
        yield Call(function)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(runner.run, job(first.wait), AMPLE, lambda: None)
        await trio.sleep(0.01)
        # No checkpoint follows, so the first task does not see the end of its job before it is cancelled.
        first.set()
        while not runner.idle:
            time.sleep(0.001)  # noqa: ASYNC251
        runner._start(user_code._Run(job(lambda: (started.set(), second.wait())), AMPLE, lambda: None), None)
        started.wait()
        nursery.cancel_scope.cancel()
    second.set()
    assert not runner.abandoned


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
async def test_trial_works_with_a_very_long_limit() -> None:
    assert await run(ThreadedUserCode(), Call(int, needs_trial=True), seconds=1000 * 3600) == [0]
