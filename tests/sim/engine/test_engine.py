"""Virtual time, the event heap and the digest."""

from __future__ import annotations

import gc
import random
import signal
import traceback

import pytest
import trio

from tercet.sim.engine.engine import SECOND, Engine, Livelock, SimulationStuck, seconds_to_ns
from tercet.sim.engine.escape_guard import harness


def test_time_starts_at_zero_and_passes_without_waiting() -> None:
    async def main() -> tuple[float, float]:
        start = trio.current_time()
        await trio.sleep(86_400 * 365)
        return start, trio.current_time()

    assert Engine(0).run(main) == (0.0, 86_400 * 365)


def test_events_run_in_time_order_then_insertion_order() -> None:
    seen: list[tuple[int, str]] = []
    engine = Engine(0)

    async def main() -> None:
        for delay, name in ((20, "late"), (10, "first"), (10, "second")):
            engine.after(delay, lambda text: seen.append((engine.now, text)), name)
        await engine.sleep(1)

    engine.run(main)
    assert seen == [(10, "first"), (10, "second"), (20, "late")]
    assert engine.now == SECOND


def test_trio_deadlines_and_events_share_one_timeline() -> None:
    engine = Engine(0)
    seen: list[str] = []

    async def main() -> None:
        engine.after(2 * SECOND, lambda _: seen.append("event at 2"))
        with trio.move_on_after(1):
            await trio.sleep(100)
        seen.append(f"deadline at {trio.current_time():g}")
        await trio.sleep(2)
        seen.append(f"slept until {trio.current_time():g}")

    engine.run(main)
    assert seen == ["deadline at 1", "event at 2", "slept until 3"]


def test_cancelled_sleep_causes_no_later_wakeup() -> None:
    engine = Engine(0)

    async def main() -> None:
        with trio.move_on_after(1) as scope:
            await engine.sleep(5)
        assert scope.cancelled_caught
        await engine.sleep(10)

    engine.run(main)
    assert engine.now == 11 * SECOND


def test_deadlock_raises_simulation_stuck() -> None:
    with pytest.raises(SimulationStuck, match="at virtual time 0"):
        Engine(0).run(trio.sleep_forever)


def test_spinning_task_raises_livelock(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tercet.sim.engine.engine._ITERATION_LIMIT", 1000)

    async def main() -> None:
        while True:
            await trio.lowlevel.checkpoint()

    with pytest.raises(Livelock, match="1000 loop iterations"):
        Engine(0).run(main)


def test_livelock_omits_errors_raised_during_teardown(monkeypatch: pytest.MonkeyPatch) -> None:
    """Thousands of lines of teardown errors would hide the actual cause."""
    monkeypatch.setattr("tercet.sim.engine.engine._ITERATION_LIMIT", 1000)

    async def main() -> None:
        try:
            while True:
                await trio.lowlevel.checkpoint()
        finally:
            raise ZeroDivisionError

    with pytest.raises(Livelock) as caught:
        Engine(0).run(main)
    assert "ZeroDivisionError" not in "".join(traceback.format_exception(caught.value))


def test_repeated_zero_delay_events_raise_livelock(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Events that do not advance time are not progress, such as sleeps of less than 1 ns."""
    monkeypatch.setattr("tercet.sim.engine.engine._ITERATION_LIMIT", 1000)
    engine = Engine(0)

    async def nap() -> None:
        woken = trio.Event()
        engine.after(0, lambda _: woken.set())
        await woken.wait()

    async def main() -> None:
        while True:
            await nap()

    with pytest.raises(Livelock, match="1000 loop iterations"):
        engine.run(main)


@pytest.mark.parametrize("wait", ["timer", "deadline", "event"])
def test_run_that_barely_advances_time_raises_livelock(wait: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tercet.sim.engine.engine._ITERATION_LIMIT", 1000)
    engine = Engine(0)

    def repeat(left: int) -> bool:
        if left:
            engine.after(1, repeat, left - 1)
        return False

    async def main() -> None:
        if wait == "event":
            repeat(5000)
            return await engine.sleep(1)
        sleep = trio.sleep if wait == "deadline" else engine.sleep
        for _ in range(5000):
            await sleep(1e-9)

    with pytest.raises(Livelock, match="1000 loop iterations"):
        engine.run(main)


def test_positive_duration_is_at_least_one_nanosecond() -> None:
    assert [seconds_to_ns(s) for s in (0.0, 1e-12, 4e-10, 0.05, 1.0)] == [0, 1, 1, 50_000_000, SECOND]


def test_error_in_event_aborts_the_run() -> None:
    engine = Engine(0)

    def explode(_: object) -> None:
        raise ZeroDivisionError("in an event")

    async def main() -> None:
        engine.after(5, explode)
        await trio.sleep_forever()

    with pytest.raises(ZeroDivisionError, match="in an event"):
        engine.run(main)


def test_digest_distinguishes_runs() -> None:
    def digest(delay: int, note: int) -> str:
        engine = Engine(0)

        async def main() -> None:
            engine.after(delay, lambda _: engine.note(1, 2, note))
            await engine.sleep(1)

        engine.run(main)
        return engine.digest

    assert digest(5, 7) == digest(5, 7)
    assert len({digest(5, 7), digest(6, 7), digest(5, 8)}) == 3


def test_observations_keep_their_place_among_events_without_changing_digest() -> None:
    def run(*, observes: bool) -> tuple[list[str], str]:
        engine = Engine(1)
        order: list[str] = []

        async def main() -> None:
            engine.at(5, order.append, "before")
            if observes:
                engine.observe_at(5, lambda: order.append("first"))
                engine.observe_at(5, lambda: order.append("second"))
                engine.observe_at(3, lambda: order.append(f"at {engine.now}"))
            engine.at(5, order.append, "after")
            await engine.sleep(1)

        engine.run(main)
        return order, engine.digest

    _, digest = run(observes=False)
    assert run(observes=True) == (["at 3", "before", "first", "second", "after"], digest)


def test_full_log_stores_records_without_changing_digest() -> None:
    def run(full_log: bool) -> Engine:
        engine = Engine(0, full_log=full_log)

        async def main() -> None:
            engine.after(5, lambda _: engine.note(1, 2, 3))
            await engine.sleep(1)

        engine.run(main)
        return engine

    quiet, talkative = run(False), run(True)
    assert quiet.digest == talkative.digest
    assert quiet.log is None
    assert talkative.log is not None and (5, "note", 1, 2, 3) in talkative.log


def test_global_random_and_gc_are_overridden_and_restored() -> None:
    async def main() -> tuple[float, bool]:
        return random.random(), gc.isenabled()

    random.seed(5)
    expected = random.random()
    random.seed(5)
    first, second = Engine(3).run(main), Engine(3).run(main)
    assert first == second
    assert not first[1]
    assert gc.isenabled()
    assert random.random() == expected


def press_ctrl_c() -> None:
    with harness():
        signal.raise_signal(signal.SIGINT)


@pytest.mark.parametrize("seconds", [0, 1], ids=["at the end", "mid-run"])
def test_interrupt_aborts_run_even_if_tasks_suppress_exceptions(seconds: int) -> None:
    engine = Engine(0)

    async def main() -> None:
        try:
            press_ctrl_c()
        except BaseException:
            pytest.fail("the interrupt was raised inside a task")
        if seconds:
            await engine.sleep(seconds)
            pytest.fail("the run continued")

    with pytest.raises(KeyboardInterrupt):
        engine.run(main)
    assert signal.getsignal(signal.SIGINT) is signal.default_int_handler


@pytest.mark.parametrize(
    "signals", [(signal.SIGTERM,), (signal.SIGINT, signal.SIGINT)], ids=["term", "twice"]
)
@pytest.mark.parametrize("teardown_fails", [False, True])
def test_interrupt_is_never_reported_as_a_failure(signals: tuple[int, ...], teardown_fails: bool) -> None:
    """Hypothesis treats an exception group as a failing example, and continues to shrink it."""
    engine = Engine(0)

    async def task() -> None:
        if teardown_fails:
            engine.fail(ZeroDivisionError())
        with harness():
            for number in signals:
                signal.raise_signal(number)

    async def main() -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(task)

    assert signal.getsignal(signal.SIGTERM) is signal.default_int_handler, "tests/conftest.py installs it"
    with pytest.raises(BaseException) as caught:
        engine.run(main)
    assert caught.type is KeyboardInterrupt
    assert signal.getsignal(signal.SIGTERM) is signal.default_int_handler


def test_second_interrupt_is_raised_immediately() -> None:
    async def main() -> None:
        press_ctrl_c()
        press_ctrl_c()
        pytest.fail("the second interrupt was deferred")

    with pytest.raises(KeyboardInterrupt):
        Engine(0).run(main)
