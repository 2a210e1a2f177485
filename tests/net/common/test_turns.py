"""Paced tasks take turns, leave time for the rest of their loop, and otherwise notice nothing."""

from __future__ import annotations

import asyncio
import gc
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from importlib.util import find_spec, module_from_spec
from typing import Any
from weakref import WeakSet

import anyio
import pytest
import trio

from tercet.net.client.bridges.asyncio_turns import asyncio_turns
from tercet.net.common.turns import Party, Place, trio_turns
from tercet.net.common.work_budget import SLICE_SECONDS

NAME = ContextVar[int]("name")


class Loop:
    """A real event loop, whose ``Turns`` see only the time that ``compute`` spends."""

    def __init__(self, backend: str) -> None:
        self.seconds = 0.0
        self.sleep = trio.sleep
        self.turns = trio_turns(self) if backend == "trio" else asyncio_turns(self.monotonic)
        self.order: list[object] = []

    def monotonic(self) -> float:
        return self.seconds

    async def compute(self, name: object, seconds: float, after: anyio.Event | None = None) -> None:
        if after is not None:
            await after.wait()
        self.seconds += seconds
        self.order.append(name)

    async def paced(self, party: Party | Place, function: Callable[..., Any], *arguments: Any) -> Any:
        place = party if isinstance(party, Place) else Place(party)
        return await self.turns.pace(function(*arguments), place)

    async def until(self, condition: Callable[[], object]) -> None:
        while not condition():
            await anyio.lowlevel.checkpoint()


def on_loops(test: Callable[[Loop], Awaitable[None]]) -> Any:
    async def main(backend: str) -> None:
        with anyio.fail_after(60):
            loop = Loop(backend)
            await test(loop)
        assert not loop.turns.is_contended

    @pytest.mark.parametrize("backend", ["trio", "asyncio"])
    def run(backend: str) -> None:
        anyio.run(main, backend, backend=backend)

    return run


@on_loops
async def test_tasks_that_start_or_resume_together_let_the_loop_run(loop: Loop) -> None:
    party = Party()
    step_seconds = 0.004
    resumed = anyio.Event()
    async with anyio.create_task_group() as group:
        for after in (None, resumed) * 30:
            group.start_soon(loop.paced, party, loop.compute, "step", step_seconds, after)
        while len(loop.order) < 60:
            before = loop.seconds
            if len(loop.order) == 30:
                resumed.set()
            await anyio.lowlevel.checkpoint()
            assert loop.seconds - before <= SLICE_SECONDS + 2 * step_seconds


@on_loops
async def test_party_with_short_steps_precedes_all_that_flood(loop: Loop) -> None:
    async def bystander() -> None:
        for _ in range(3):
            before = len(loop.order)
            await loop.paced(light, loop.compute, "light", 0.0001)
            assert len(loop.order) - before <= 2

    light = Party()
    async with anyio.create_task_group() as group:
        for party in [Party() for _ in range(8)]:
            for _ in range(6):
                group.start_soon(loop.paced, party, loop.compute, party, 0.02)
        await loop.until(lambda: len(loop.order) >= 17)  # a slice may have two steps
        await bystander()
    floods = [name for name in loop.order if name != "light"]
    assert len(set(floods[:17])) == 8, "the parties do not take turns"


@on_loops
async def test_party_that_had_the_loop_alone_is_not_starved(loop: Loop) -> None:
    early = Party()
    await loop.paced(early, loop.compute, "early", 100.0)
    for _ in range(20):
        await loop.paced(early, loop.compute, "early", 0.0)
    loop.order.clear()
    late = Party()
    async with anyio.create_task_group() as group:
        for party in (early, late) * 10:
            group.start_soon(loop.paced, party, loop.compute, party, 0.02)
    assert loop.order[:10].count(early) >= 3


@on_loops
async def test_long_steps_get_the_time_that_short_ones_leave_unused(loop: Loop) -> None:
    async def trickle() -> None:
        while len(loop.order) < 5:
            await anyio.lowlevel.checkpoint()
            steps.append(None)

    steps: list[None] = []
    heavy = Party()
    async with anyio.create_task_group() as group:
        for _ in range(10):
            group.start_soon(loop.paced, Party(), trickle)
        for _ in range(5):
            group.start_soon(loop.paced, heavy, loop.compute, "heavy", 0.03)
    assert len(steps) < 1000


@on_loops
async def test_floods_share_the_time_that_short_steps_leave_unused(loop: Loop) -> None:
    async def trickle() -> None:
        while len(loop.order) < 40:
            await anyio.lowlevel.checkpoint()

    async with anyio.create_task_group() as group:
        for _ in range(3):
            group.start_soon(loop.paced, Party(), trickle)
        for name, seconds in (("long", 0.02), ("longer", 0.05)):
            party = Party()
            for _ in range(40):
                group.start_soon(loop.paced, party, loop.compute, name, seconds)
    assert 10 <= loop.order[:40].count("longer") <= 13


@on_loops
async def test_task_that_is_hurried_in_line_passes_its_party(loop: Loop) -> None:
    party = Party()
    urgent = Place(party)
    async with anyio.create_task_group() as group:
        for _ in range(10):
            group.start_soon(loop.paced, party, loop.compute, "other", 0.02)
        await loop.until(lambda: loop.order)
        group.start_soon(loop.paced, urgent, loop.compute, "urgent", 0.0)
        await loop.until(lambda: urgent in party.line)
        loop.turns.hurry(urgent)
    assert loop.order.index("urgent") <= 3


@on_loops
async def test_task_that_is_cancelled_in_line_keeps_the_item_that_it_was_handed(loop: Loop) -> None:
    party = Party()
    place = Place(party)
    scope = anyio.CancelScope()
    sender, receiver = anyio.create_memory_object_stream[str]()

    async def receive() -> None:
        with scope:
            loop.order.append(await receiver.receive())
            await anyio.sleep_forever()

    with sender, receiver:
        async with anyio.create_task_group() as group:
            group.start_soon(loop.paced, place, receive)
            await loop.until(lambda: sender.statistics().tasks_waiting_receive)
            for _ in range(5):
                group.start_soon(loop.paced, party, loop.compute, "other", 0.02)
            await loop.until(lambda: loop.order)
            sender.send_nowait("item")
            await loop.until(lambda: place in party.line)
            scope.cancel()
    assert "item" in loop.order
    assert scope.cancelled_caught


@on_loops
async def test_results_errors_and_frames_pass_through(loop: Loop) -> None:
    async def divide(divisor: int) -> float:
        await anyio.sleep(0.001)
        return 1 / divisor

    assert await loop.paced(Party(), divide, 2) == 0.5
    with pytest.raises(ZeroDivisionError):
        await loop.paced(Party(), divide, 0)
    coroutine = divide(1)
    paced: Any = loop.turns.pace(coroutine, Place(Party()))
    assert paced.cr_frame is coroutine.cr_frame
    await paced


def test_asyncio_tasks_that_are_cancelled_again_and_again_do_not_stop_the_line() -> None:
    async def main() -> None:
        loop = Loop("asyncio")
        party = Party()
        tasks = [asyncio.create_task(loop.paced(party, loop.compute, "step", 0.02)) for _ in range(5)]
        await loop.until(lambda: loop.order)
        for _ in range(1000):
            for task in tasks:
                task.cancel()
            await asyncio.sleep(0)
        assert [task.cancelled() for task in tasks] == [False, True, True, True, True]
        assert (loop.order, loop.turns.is_contended) == (["step"], False)

    asyncio.run(main())


@on_loops
async def test_threads_children_timeouts_and_context_work_between_turns(loop: Loop) -> None:
    async def read_name() -> int:
        await anyio.sleep(0.001)
        return NAME.get()

    async def use_all(name: int) -> None:
        NAME.set(name)
        loop.seconds += SLICE_SECONDS
        assert await anyio.to_thread.run_sync(anyio.from_thread.run, read_name) == name
        loop.seconds += SLICE_SECONDS
        with anyio.move_on_after(0.001) as timeout:
            async with anyio.create_task_group() as children:
                children.start_soon(anyio.sleep_forever)
        await loop.compute((NAME.get(), timeout.cancelled_caught), SLICE_SECONDS)

    party = Party()
    async with anyio.create_task_group() as group:
        for name in range(5):
            group.start_soon(loop.paced, party, use_all, name)
    assert set(loop.order) == {(name, True) for name in range(5)}


def test_turns_work_with_futures_in_pure_python(monkeypatch: pytest.MonkeyPatch) -> None:
    """``nest_asyncio`` installs those."""
    future = vars(asyncio.futures)["_PyFuture"]
    monkeypatch.setattr("tercet.net.client.bridges.asyncio_cancellation.UncancellableFuture", future)
    spec: Any = find_spec(asyncio_turns.__module__)
    module = module_from_spec(spec)
    spec.loader.exec_module(module)

    async def main() -> None:
        loop = Loop("asyncio")
        loop.turns = module.asyncio_turns(loop.monotonic)
        party = Party()
        await asyncio.gather(*(loop.paced(party, loop.compute, name, 0.02) for name in "abc"))
        assert loop.order == list("abc")

    asyncio.run(main())


def test_line_moves_on_when_its_scheduler_is_closed() -> None:
    async def main() -> None:
        loop = Loop("asyncio")
        party = Party()
        await loop.paced(party, loop.compute, "first", 0.02)
        scheduler = loop.paced(party, loop.compute, "closed", 0.02)
        scheduler.send(None)
        last = asyncio.create_task(loop.paced(party, loop.compute, "last", 0.02))
        await loop.until(lambda: len(party.line) == 2)
        scheduler.close()
        await asyncio.wait_for(last, 60)
        assert (loop.order, loop.turns.is_contended) == (["first", "last"], False)

    asyncio.run(main())


def test_keyboard_interrupt_cannot_strike_between_a_step_and_its_wait() -> None:
    """It would close the coroutine, whose cleanup could then not wait."""
    protections = []

    class WatchedLoop(Loop):
        def monotonic(self) -> float:
            protections.append(trio.lowlevel.currently_ki_protected())
            return self.seconds

    async def main() -> None:
        loop = WatchedLoop("trio")
        protections.clear()
        await loop.paced(Party(), trio.sleep, 0)

    trio.run(main)
    assert set(protections) == {True}


@on_loops
async def test_variables_of_a_cancelled_task_are_freed_without_the_garbage_collector(loop: Loop) -> None:
    events = WeakSet[anyio.Event]()

    async def wait() -> None:
        events.add(event := anyio.Event())
        await event.wait()

    gc.disable()
    try:
        with anyio.move_on_after(0.001):
            await loop.paced(Party(), wait)
        await anyio.lowlevel.checkpoint()
        assert not events
    finally:
        gc.enable()
