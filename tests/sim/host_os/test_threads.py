"""Threads are preempted, deadlocks are reported, and locks from before the run are simulated."""

from __future__ import annotations

import _thread
import asyncio
import http.client
import http.server
import io
import logging
import os
import queue
import re
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import trio
import trio.lowlevel

import tercet
from tercet.sim.engine.escape_guard import Escape
from tercet.sim.host_os.isolation import watchdog
from tercet.sim.host_os.preemption import Preempt, Preemptor
from tercet.sim.host_os.process import thread_locks
from tercet.sim.host_os.process.thread_locks import Deadlock
from tercet.sim.search.plan import TestPlan, read_plan
from tercet.sim.search.runs import SimulationResult, WorldConfig, run_test
from tercet.sim.testbed.world import SimTimeout, SimulatedWorld

from tests.support.plugins.tiers import nightly, nightly_except
from tests.support.sim.host_os.thread_bugs import BUGS, MODULE_LOCK, in_threads, lock_order

SETUP = WorldConfig(members=0, clients=1, limit=600)
MODES = (Preempt.CALLS, Preempt.CALLS | Preempt.DELAYS, Preempt.CALLS | Preempt.CODE, ~Preempt.STALLS)


def play(program: Callable[[], object], plan: TestPlan | None = None) -> SimulationResult:
    return run_test(lambda world: world.run_clients(program), SETUP, plan or TestPlan())


def assert_passes(test: Any, runs: int = 24) -> None:
    results = [run_test(test, SETUP, TestPlan(seed, preempt=MODES[seed % 4])) for seed in range(runs)]
    for result in results:
        if result.error is not None:
            raise result.error
    assert any(result.preemptions for result in results)


def find(program: Callable[[], object], faults: str = "none") -> tuple[BaseException, TestPlan]:
    @tercet.simulate(clients=1, faults=faults, seeds=500)
    async def test(world: SimulatedWorld) -> None:
        await world.run_clients(program)

    with pytest.raises(AssertionError) as caught:
        test()
    (plan,) = re.findall("--tercet-replay '(.*?)'", caught.value.__notes__[-1])
    return caught.value, read_plan(plan)


@pytest.mark.costly
@pytest.mark.parametrize("bug", nightly_except(BUGS, BUGS[1:2]))
def test_search_shrinks_a_thread_bug_to_preemptions_that_the_corrected_program_survives(bug: Any) -> None:
    error, plan = find(partial(bug, False))
    assert not plan.preempt and 1 <= len(plan.schedule) <= 3
    assert not any(fault.amount for fault in plan.schedule)
    assert re.search(r"fault: preempt \S+ .*on c1 in \w+ at thread_bugs.py:\d+", error.__notes__[-1])
    assert type(play(partial(bug, False), plan).error) is type(error)
    assert_passes(lambda world: world.run_clients(bug, True))


@pytest.mark.costly
def test_main_thread_is_preempted_inside_python_code() -> None:
    def program() -> None:
        threading.Thread(target=time.sleep, args=[1]).start()
        for number in range(20):
            abs(number)

    results = [play(program, TestPlan(seed, preempt=Preempt.CODE)) for seed in range(5)]
    assert any(one.site.endswith("after-abs") for result in results for one in result.preemptions)


@pytest.mark.costly
@pytest.mark.parametrize("mode", nightly_except(MODES, [MODES[0], MODES[-1]]))
def test_list_of_fired_preemptions_repeats_the_run(mode: Preempt) -> None:
    play(use_the_standard_library)  # fills caches, as the first run of a search does
    for seed in range(5):
        chosen = play(use_the_standard_library, TestPlan(seed, preempt=mode))
        assert read_plan(str(chosen.plan)) == chosen.plan
        listed = play(use_the_standard_library, read_plan(str(TestPlan(seed, chosen.preemptions))))
        assert (listed.digest, listed.timeline) == (chosen.digest, chosen.timeline)


@pytest.mark.nightly
def test_preemptions_repeat_in_a_new_process_with_cold_caches() -> None:
    play(use_the_standard_library)
    results = [play(use_the_standard_library, TestPlan(seed, preempt=~Preempt.NEVER)) for seed in range(8)]
    warm = max(results, key=lambda result: len(result.preemptions))
    listed = f"t.read_plan({str(TestPlan(warm.plan.seed, warm.preemptions))!r})"
    code = f"import {__name__} as t; print(t.play(t.use_the_standard_library, {listed}).digest)"
    root = Path(__file__).parents[__name__.count(".")]
    cold = subprocess.run([sys.executable, "-c", code], cwd=root, capture_output=True, text=True, check=True)
    assert warm.preemptions and cold.stdout.strip() == warm.digest


@pytest.mark.parametrize(
    "text", ["1,preempt=lines", "1,preempt:c1~a.py:1:acquire", "1,preempt:c1/0~a.py:1:get"]
)
def test_plan_with_a_malformed_preemption_is_rejected(text: str) -> None:
    with pytest.raises(ValueError, match="preempt"):
        read_plan(text)


def use_the_standard_library() -> None:
    jobs, log = queue.Queue[int](2), logging.Logger("threads")
    log.addHandler(logging.StreamHandler(io.StringIO()))  # pytest's handlers would add calls of locks

    def consume() -> int:
        log.warning("consuming")
        return jobs.get()

    async def gather() -> list[int]:
        return await asyncio.gather(*(asyncio.to_thread(abs, -number) for number in range(3)))

    with ThreadPoolExecutor(3) as pool:
        futures = [pool.submit(consume) for _ in range(5)]
        for number in range(5):
            jobs.put(number)
        assert sorted(future.result() for future in futures) == [0, 1, 2, 3, 4]
    assert asyncio.run(gather()) == [0, 1, 2]


def serve_http() -> None:
    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_error(404)

    def get() -> None:
        connection = http.client.HTTPConnection("127.0.0.1", 80)
        connection.request("GET", "/")
        response = connection.getresponse()
        assert response.status == 404 and response.read()
        connection.close()

    with http.server.ThreadingHTTPServer(("127.0.0.1", 80), Handler) as server:
        threading.Thread(target=server.serve_forever).start()
        in_threads(get, get)
        server.shutdown()


async def share_a_lock_with_a_trio_task() -> None:
    outer, inner, counts = threading.Lock(), threading.RLock(), [0, 0]

    def count() -> None:
        for _ in range(5):
            with inner:
                counts[1] += 1
            with outer, inner:
                counts[0] += 1

    async with trio.open_nursery() as nursery:
        for _ in range(3):
            nursery.start_soon(trio.to_thread.run_sync, count)
        for _ in range(10):
            await trio.sleep(1e-5)
            count()
    assert counts == [65, 65]


@pytest.mark.costly
@pytest.mark.parametrize(
    "program", [use_the_standard_library, nightly(serve_http), share_a_lock_with_a_trio_task]
)
def test_correct_program_passes_under_preemption(program: Callable[[], object]) -> None:
    assert_passes(lambda world: world.run_clients(program))


def test_paused_host_does_not_block_the_logging_of_another() -> None:
    def chatter(times: int) -> float:
        in_threads(*[lambda: [logging.warning("hello") for _ in range(times)]] * 2)
        return time.monotonic()

    async def test(world: SimulatedWorld) -> None:
        world.host("paused", chatter, 3)
        await trio.sleep(1e-4)
        with world.pause("paused"), trio.fail_after(10):
            await world.run_clients(chatter, 1)

    assert_passes(test, 24)


# -- deadlocks ------------------------------------------------------------------------------------


def beside_a_timer(*functions: Callable[[], object]) -> SimulationResult:
    def tick() -> None:
        while True:
            time.sleep(60)

    def program() -> None:
        threading.Thread(target=tick, daemon=True).start()
        in_threads(*functions)

    return play(program)


def nest_with(first: Any, second: Any) -> None:
    with first:
        time.sleep(1)
        with second:
            pass


def nest_try(first: Any, second: Any) -> None:
    first.acquire()
    try:
        time.sleep(1)
        second.acquire()
        second.release()
    finally:
        first.release()


def nest_bare(first: Any, second: Any) -> None:
    first.acquire()
    time.sleep(1)
    second.acquire()


@pytest.mark.costly
@pytest.mark.parametrize(
    ("nest", "kind"), [(nest_with, threading.Lock), (nest_try, threading.Lock), (nest_bare, threading.RLock)]
)
def test_deadlock_is_reported_at_once_while_a_timer_runs(nest: Any, kind: Any) -> None:
    a, b = kind(), kind()
    result = beside_a_timer(partial(nest, a, b), partial(nest, b, a))
    assert isinstance(result.error, Deadlock) and result.seconds == 1
    assert a.acquire(False) and b.acquire(False)


@pytest.mark.costly
def test_deadlock_report_names_threads_locks_and_lines() -> None:
    text = str(find(partial(lock_order, False))[0])
    assert re.search(
        r"/Thread-1 \(forward\) waits in forward at thread_bugs.py:24 for the lock \S+MODULE_LOCK, "
        r"which \w+/Thread-2 \(backward\) acquired at thread_bugs.py:28",
        text,
    )
    assert "for the lock created at thread_bugs.py:21" in text


def test_joining_a_thread_that_needs_the_callers_lock_is_a_deadlock() -> None:
    def program() -> None:
        with MODULE_LOCK:
            in_threads(MODULE_LOCK.acquire)

    assert "to end" in str(error := play(program).error) and isinstance(error, Deadlock)


@pytest.mark.costly
def test_cycle_that_a_third_thread_or_a_timeout_breaks_is_no_deadlock() -> None:
    a, b = threading.Lock(), threading.Lock()
    cycle = partial(nest_bare, a, b), partial(nest_bare, b, a)
    assert beside_a_timer(*cycle, lambda: (time.sleep(5), a.release(), b.release())).error is None
    error = beside_a_timer(*cycle).error
    assert isinstance(error, SimTimeout)
    assert "for a lock created before the run, which program/Thread-" in str(error)

    def give_up() -> None:
        with b:
            time.sleep(1)
            assert not a.acquire(timeout=5)

    assert beside_a_timer(partial(nest_with, a, b), give_up).error is None


# -- objects from before the run ------------------------------------------------------------------


def test_objects_from_before_the_run_wait_in_virtual_time_and_work_after_a_kill() -> None:
    lock, reentrant, changed = threading.Lock(), threading.RLock(), threading.Condition()
    jobs, simple, starts = queue.Queue[int](), queue.SimpleQueue[int](), list[float]()

    def wait() -> None:
        changed.acquire()
        changed.wait()
        changed.release()

    def wake() -> None:
        time.sleep(100)
        jobs.put(1)
        simple.put(1)
        with changed:
            changed.notify()

    def program() -> None:
        starts.append(time.monotonic())
        assert lock.acquire(False) and reentrant.acquire(False)
        in_threads(wait, jobs.get, simple.get, wake)

    for _ in range(2):
        assert play(program, read_plan("0,kill@1000+400:c1")).error is None
    assert len(starts) == 4 and not lock.locked() and reentrant.acquire(False)


def test_very_short_waits_last_as_long_as_the_timer_slack() -> None:
    def program() -> None:
        time.sleep(1e-9)
        assert not threading.Event().wait(1e-9)

    assert play(program).seconds == pytest.approx(1e-4)


def test_program_has_no_children_and_cannot_interrupt_the_test() -> None:
    assert isinstance(play(lambda: os.waitpid(-1, os.WNOHANG)).error, ChildProcessError)
    assert isinstance(play(lambda: _thread.interrupt_main()).error, Escape)


# -- hangs ----------------------------------------------------------------------------------------


@pytest.mark.costly
def test_polling_trio_task_is_charged_time() -> None:
    async def program() -> None:
        deadline, flags = trio.current_time() + 5, list[bool]()
        while trio.current_time() <= deadline:  # noqa: ASYNC110
            await trio.sleep_until(deadline)
        threading.Timer(0.002, flags.append, [True]).start()
        while not flags:
            await trio.lowlevel.checkpoint()

    result = play(program)
    assert result.error is None and 5.002 < result.seconds < 5.003


@pytest.fixture
def impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watchdog, "BLOCKED_SECONDS", 0.5)
    monkeypatch.setattr(watchdog, "CPU_SECONDS", 0.5)
    monkeypatch.setattr(Preemptor, "unsafe_sites", set())


@pytest.mark.usefixtures("impatient")
@pytest.mark.leaks("the simulator freezes a thread that hangs")
def test_watchdog_lets_no_further_thread_block_after_its_report() -> None:
    get, entered = queue.SimpleQueue[int]().get, list[bool]()  # bound before the run, so it stays real

    def wait() -> None:
        entered.append(True)
        get()

    with pytest.raises(watchdog.ProgramHung):
        # The preemption never fires, but makes the threads run under a profile function.
        play(lambda: in_threads(*[wait] * 8), read_plan("0,preempt:c1/1~absent.py:1:enter-main"))
    assert len(entered) == 1


@pytest.mark.costly
@pytest.mark.usefixtures("impatient")
@pytest.mark.leaks("the simulator freezes a thread that hangs")
def test_run_that_a_preemption_hangs_is_repeated_without_it() -> None:
    def program() -> None:
        def work() -> None:
            acquire()
            jobs.put(1)
            release()

        jobs, (acquire, release) = queue.Queue[int](), locks.pop()
        in_threads(work, work)

    locks = [(one.acquire, one.release) for one in (threading.Lock() for _ in range(50))]
    for seed in range(20):
        assert play(program, TestPlan(seed, preempt=Preempt.CALLS)).error is None
    assert Preemptor.unsafe_sites


class EarlierWriter(io.BufferedWriter):
    """A subclass from before the run."""


@pytest.mark.usefixtures("impatient")
@pytest.mark.parametrize("name", ["BufferedWriter", "BufferedRandom", "EarlierWriter"])
def test_threads_share_a_buffer_that_the_program_has_built(name: str) -> None:
    class SlowFile(io.FileIO):
        def write(self, data: Any) -> int:
            time.sleep(1)
            return super().write(data)

    def program() -> None:
        assert isinstance(sys.__stdout__ and sys.__stdout__.buffer, io.BufferedWriter | io.FileIO)
        with getattr(io, name, EarlierWriter)(SlowFile("log", "w+"), 2) as file:
            in_threads(*[partial(file.write, b"line")] * 2)
        assert Path("log").read_bytes() == b"lineline"

    assert play(program).error is None
    assert EarlierWriter.__bases__ == (io.BufferedWriter,)


def test_timeout_names_each_thread_and_the_call_in_which_it_waits() -> None:
    def program() -> None:
        with ThreadPoolExecutor(1, "pool") as pool:
            pool.submit(lambda: pool.submit(int).result()).result()

    assert re.search(
        r"c1 waits in <lambda> at test_threads.py:\d+ \(thread pool_0, in Future.result\)",
        str(play(program).error),
    )


@pytest.mark.costly
@pytest.mark.parametrize("calls", [1, 50])
@pytest.mark.parametrize("on_trio", [False, True])
def test_polling_through_a_worker_thread_is_charged_time(calls: int, on_trio: bool) -> None:
    async def poll() -> None:
        for _ in range(210):
            to_thread: Any = trio.to_thread.run_sync if on_trio else asyncio.to_thread
            await to_thread(lambda: [time.time() for _ in range(calls)])

    async def test(world: SimulatedWorld) -> None:
        await world.host("app").run(poll if on_trio else lambda: asyncio.run(poll()))
        assert 0.01 <= world.now < 0.05

    SimulatedWorld(1).run(test)


def test_condition_of_a_real_thread_has_its_methods_at_each_line_of_the_end_of_a_run() -> None:
    condition = threading.Condition(threading.Lock())
    lines = []

    def use_condition(frame: Any, event: str, _: object) -> Any:
        if frame.f_code.co_name == "_restore_methods":
            lines.append(
                all(hasattr(condition, name) for name in ("_acquire_restore", "_is_owned", "acquire"))
            )
            return use_condition
        return None

    tracer = sys.gettrace()
    thread_locks._replace_methods()
    sys.settrace(use_condition)
    try:
        thread_locks._restore_methods()
    finally:
        sys.settrace(tracer)
    assert len(lines) > 10
    assert all(lines)
