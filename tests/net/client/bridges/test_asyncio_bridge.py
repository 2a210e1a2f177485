"""Cancellation in the asyncio bridge.

Each race is forced: the test blocks the asyncio loop until the Trio thread has reached a given point.
"""

from __future__ import annotations

import asyncio
import gc
import sys
import threading
import weakref
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, closing, suppress
from contextvars import ContextVar
from functools import partial
from typing import Any

import anyio
import pytest
import trio
import trio.testing

from tercet.net.client.bridges.asyncio_bridge import AsyncioScope, _Slots
from tercet.net.client.bridges.asyncio_cancellation import (
    CANCELLATIONS_PER_BURST,
    IGNORES_ANYIO,
    PAUSE_SECONDS,
    open_cancellation,
)
from tercet.net.client.rpc.caller_deadline import caller_timeout
from tercet.net.client.rpc.errors import RequestTimedOut
from tercet.net.real.world import RealClock

TIMEOUT = 20.0  # seconds; only a failing test waits so long


@pytest.fixture(autouse=True, params=["asyncio", "anyio"])
def library(request: pytest.FixtureRequest) -> Iterator[None]:
    """Run each test as a program that has not imported AnyIO, and as one that has."""
    token = IGNORES_ANYIO.set(request.param == "asyncio")
    yield
    IGNORES_ANYIO.reset(token)


only_with_anyio = pytest.mark.parametrize("library", ["anyio"], indirect=True)


class Lost(Exception):
    """The scope was cancelled from the Trio side, like one that lost its lease."""


class Service:
    """A Trio object with an iterator and a scope, which reports its progress to other threads."""

    def __init__(self) -> None:
        self.count = 0
        self.produced = threading.Event()
        self.entered = threading.Event()
        self.exiting = threading.Event()
        self.exited = threading.Event()
        self.may_release = threading.Event()
        self.was_released_while_open = False
        self._is_open = False
        self._body = trio.CancelScope()

    async def __aenter__(self) -> Service:
        self._token = trio.lowlevel.current_trio_token()
        self._is_open = True
        return self

    async def __aexit__(self, *_: object) -> None:
        self._is_open = False

    async def __anext__(self) -> int:
        await trio.lowlevel.checkpoint()
        self.count += 1
        self.produced.set()
        return self.count

    async def call(self, function: Callable[[], Awaitable[int]]) -> int:
        return await function()

    async def increment(self) -> None:
        self.count += 1

    async def evaluate(self, function: Callable[[], object]) -> object:
        return function()

    async def hang(self) -> None:
        await trio.sleep_forever()

    @asynccontextmanager
    async def scope(self) -> AsyncIterator[None]:
        try:
            with self._body:
                self.entered.set()
                yield
                self.exiting.set()
            if self._body.cancel_called:
                raise Lost
        finally:
            self.exited.set()

    @asynccontextmanager
    async def slow_scope(self) -> AsyncIterator[None]:
        """A scope whose release lasts until ``may_release`` is set."""
        try:
            yield
        finally:
            self.exiting.set()
            with trio.CancelScope(shield=True):
                await trio.to_thread.run_sync(block_until, self.may_release)
            self.was_released_while_open = self._is_open

    def lose(self) -> None:
        """Cancel the scope and block until it has exited."""
        self._token.run_sync_soon(self._body.cancel)
        block_until(self.exited)


def block_until(event: threading.Event) -> None:
    assert event.wait(TIMEOUT)


def wait_for_trio(service: Service) -> None:
    """Block until the Trio thread has nothing left to do."""
    trio.from_thread.run(trio.testing.wait_all_tasks_blocked, trio_token=service._token)


def bridged(test: Callable[[Service, Any], Awaitable[None]]) -> Callable[[], None]:
    """Turn a function of the service and its proxy into a test on asyncio."""

    async def main() -> None:
        service = Service()
        async with asyncio.timeout(TIMEOUT), AsyncioScope(service) as proxy:
            await test(service, proxy)

    def run() -> None:
        asyncio.run(main())

    return run


@pytest.mark.parametrize("cancellations", [1, 2, 3])
def test_cancelled_anext_keeps_the_item_that_was_produced(cancellations: int) -> None:
    async def test(service: Service, proxy: Any) -> None:
        task = asyncio.ensure_future(anext(proxy))
        await asyncio.sleep(0)
        block_until(service.produced)
        for _ in range(cancellations):
            task.cancel()
            await asyncio.sleep(0)
        assert [await anext(proxy), await anext(proxy)] == [1, 2]
        assert task.cancelled()

    bridged(test)()


@bridged
async def test_timeout_around_anext_keeps_the_item(service: Service, proxy: Any) -> None:
    asyncio.get_running_loop().call_soon(block_until, service.produced)
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0):
            await anext(proxy)
    assert await anext(proxy) == 1


@bridged
async def test_wait_for_around_anext_loses_no_item(service: Service, proxy: Any) -> None:
    items: list[int] = []
    for _ in range(200):
        with suppress(TimeoutError):
            items.append(await asyncio.wait_for(anext(proxy), 1e-9))
    items.append(await anext(proxy))
    assert items == list(range(1, service.count + 1))


@bridged
async def test_cancellation_as_a_scope_is_entered_is_delivered_once(service: Service, proxy: Any) -> None:
    async def enter() -> None:
        async with proxy.scope():
            raise AssertionError("the body of a cancelled task ran")

    task = asyncio.create_task(enter())
    await asyncio.sleep(0)
    asyncio.get_running_loop().call_soon(lambda: (block_until(service.entered), task.cancel()))
    await asyncio.wait([task])
    assert task.cancelled() and task.cancelling() == 1
    assert service.exited.is_set()


@bridged
async def test_scope_lost_before_its_body_raises_its_error(service: Service, proxy: Any) -> None:
    async def enter() -> None:
        async with proxy.scope():
            raise AssertionError("the body of a lost scope ran")

    task = asyncio.create_task(enter())
    await asyncio.sleep(0)
    asyncio.get_running_loop().call_soon(lambda: (block_until(service.entered), service.lose()))
    with pytest.raises(Lost):
        await task
    assert task.cancelling() == 0


@bridged
async def test_scope_lost_under_a_blocking_body_raises_its_error(service: Service, proxy: Any) -> None:
    with pytest.raises(Lost):
        async with proxy.scope():
            service.lose()
    assert await anext(proxy) == 1  # no cancellation is left over


@bridged
async def test_lost_scope_does_not_swallow_another_cancellation(service: Service, proxy: Any) -> None:
    async def use() -> None:
        async with proxy.scope():
            service.lose()
            asyncio.get_running_loop().call_soon(task.cancel)
            await asyncio.Event().wait()

    task = asyncio.create_task(use())
    await asyncio.wait([task])
    assert task.cancelled()


@bridged
async def test_cancelled_callback_does_not_end_the_trio_thread(service: Service, proxy: Any) -> None:
    async def cancelled() -> int:
        raise asyncio.CancelledError

    with pytest.raises(asyncio.CancelledError):
        await proxy.call(cancelled)
    assert await anext(proxy) == 1


def test_closing_fails_pending_and_later_calls_with_a_clear_error() -> None:
    async def main() -> None:
        async with AsyncioScope(Service()) as proxy:
            pending = asyncio.create_task(proxy.hang())
            await anext(proxy)
        for call in (pending, proxy.hang()):
            with pytest.raises(RuntimeError, match="the client is closed"):
                await call

    asyncio.run(main())


def test_closing_with_a_scope_in_an_abandoned_generator_cancels_no_task() -> None:
    async def items(proxy: Any) -> AsyncIterator[int]:
        async with proxy.scope():
            yield 1

    async def main() -> None:
        async with AsyncioScope(Service()) as proxy:
            generator = items(proxy)
            assert await anext(generator) == 1

    asyncio.run(main())


@bridged
async def test_scope_that_is_lost_during_a_cancellation_does_not_swallow_it(
    service: Service, proxy: Any
) -> None:
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(None) as timeout, proxy.scope():
            timeout.reschedule(0)
            try:
                await asyncio.Event().wait()
            finally:
                service.lose()


async def forever() -> None:
    await asyncio.Event().wait()


async def miss_a_cancellation() -> None:
    with suppress(asyncio.CancelledError):
        await forever()
    await asyncio.sleep(0)
    raise AssertionError("the suspension after a suppressed cancellation was not cancelled")


async def suppress_many_cancellations() -> None:
    for _ in range(CANCELLATIONS_PER_BURST + 1):
        with suppress(asyncio.CancelledError):
            await forever()
    await forever()


async def withdraw_the_cancellation() -> None:
    with suppress(asyncio.CancelledError):
        await forever()
    current_task().uncancel()
    await forever()


async def wait_in_finally() -> None:
    try:
        await forever()
    finally:
        await forever()


async def return_normally() -> None:
    with suppress(asyncio.CancelledError):
        await forever()


async def wait_for_a_task() -> None:
    await asyncio.create_task(wait_in_finally())


async def wait_for_a_task_group() -> None:
    async with asyncio.TaskGroup() as group:
        group.create_task(wait_in_finally())


async def wait_for_an_anyio_task_group() -> None:
    async with anyio.create_task_group() as group:
        group.start_soon(wait_in_finally)


async def wait_mostly_in_a_shield() -> None:
    while True:
        await anyio.to_thread.run_sync(int)


def current_task() -> asyncio.Task[Any]:
    task = asyncio.current_task()
    assert task is not None
    return task


@pytest.mark.parametrize(
    "body",
    [
        miss_a_cancellation,
        suppress_many_cancellations,
        withdraw_the_cancellation,
        wait_in_finally,
        return_normally,
        wait_for_a_task,
        wait_for_a_task_group,
        wait_for_an_anyio_task_group,
        wait_mostly_in_a_shield,
    ],
)
def test_body_of_a_lost_scope_is_cancelled_until_it_ends(body: Callable[[], Awaitable[None]]) -> None:
    async def test(service: Service, proxy: Any) -> None:
        with pytest.raises(Lost):
            async with proxy.scope():
                asyncio.get_running_loop().call_soon(service.lose)
                await body()
        assert current_task().cancelling() == 0
        assert asyncio.all_tasks() == {current_task()}
        assert await anext(proxy) == 1

    bridged(test)()


@pytest.mark.parametrize(
    "wait", [lambda task: asyncio.gather(forever(), task), lambda task: asyncio.wait_for(task, TIMEOUT)]
)
def test_task_that_a_lost_body_abandons_is_cancelled_until_it_ends(wait: Callable[[Any], Any]) -> None:
    async def test(service: Service, proxy: Any) -> None:
        task = asyncio.create_task(suppress_many_cancellations())
        with pytest.raises(Lost):
            async with proxy.scope():
                asyncio.get_running_loop().call_soon(service.lose)
                await wait(task)
        await asyncio.wait([task])
        assert task.cancelled()

    bridged(test)()


@bridged
async def test_lost_body_starts_no_call(service: Service, proxy: Any) -> None:
    """The loop is blocked before it can cancel the body, so a call that had started would run."""
    with pytest.raises(Lost):
        async with proxy.scope():
            asyncio.get_running_loop().call_soon(wait_for_trio, service)
            service.lose()
            await anext(proxy)
    assert service.count == 0


def test_closing_ends_the_cancellation_by_a_scope_in_an_abandoned_generator() -> None:
    async def items(proxy: Any) -> AsyncIterator[int]:
        async with proxy.scope():
            yield 1

    async def main() -> None:
        service = Service()
        with suppress(asyncio.CancelledError):
            async with AsyncioScope(service) as proxy:
                generator = items(proxy)
                await anext(generator)
                service.lose()
                await forever()
        await asyncio.sleep(2 * PAUSE_SECONDS)
        assert current_task().cancelling() == 0

    asyncio.run(main())


@only_with_anyio
@bridged
async def test_only_an_anyio_shield_in_the_body_delays_its_cancellation(service: Service, proxy: Any) -> None:
    with pytest.raises(Lost), anyio.CancelScope(shield=True):
        async with proxy.scope():
            service.lose()
            with anyio.CancelScope(shield=True):
                await anext(proxy)
                await anext(proxy)
            await forever()
    assert service.count == 2


@only_with_anyio
@bridged
async def test_shield_in_the_body_does_not_protect_the_other_tasks_of_an_anyio_group(
    service: Service, proxy: Any
) -> None:
    inner_ended = anyio.Event()
    outer_ended = anyio.Event()

    async def work(ended: anyio.Event) -> None:
        try:
            await forever()
        finally:
            ended.set()

    async with anyio.create_task_group() as outer_group:
        outer_group.start_soon(work, outer_ended)
        with pytest.raises(Lost):
            async with proxy.scope(), anyio.create_task_group() as inner_group:
                inner_group.start_soon(work, inner_ended)
                with anyio.move_on_after(10, shield=True) as shield:  # as in ``anyio.to_thread.run_sync``
                    service.lose()
                    await inner_ended.wait()
        assert not shield.cancelled_caught
        assert not outer_ended.is_set()
        outer_group.cancel_scope.cancel()


@bridged
async def test_failed_task_group_does_not_hide_a_later_loss(service: Service, proxy: Any) -> None:
    async def fail() -> None:
        raise KeyError

    with pytest.raises(Lost):
        async with proxy.scope():
            with suppress(ExceptionGroup):
                async with asyncio.TaskGroup() as group:
                    group.create_task(fail())
            service.lose()
            await forever()


@bridged
async def test_error_of_the_body_takes_precedence_over_a_loss(service: Service, proxy: Any) -> None:
    with pytest.raises(KeyError):
        async with proxy.scope():
            service.lose()
            raise KeyError


@only_with_anyio
@bridged
async def test_error_of_the_body_survives_a_cancelled_anyio_scope(service: Service, proxy: Any) -> None:
    with pytest.raises(KeyError), anyio.CancelScope() as scope:
        async with proxy.scope():
            scope.cancel()
            raise KeyError


@bridged
async def test_other_task_can_exit_a_lost_scope(service: Service, proxy: Any) -> None:
    scope = proxy.scope()
    await asyncio.create_task(scope.__aenter__())
    service.lose()
    with pytest.raises(Lost):
        await scope.__aexit__(None, None, None)
    assert current_task().cancelling() == 0


@bridged
async def test_exit_by_another_task_ends_the_cancellation(service: Service, proxy: Any) -> None:
    scope = proxy.scope()
    await scope.__aenter__()
    service.lose()
    await return_normally()
    exiting = asyncio.create_task(scope.__aexit__(None, None, None))
    with suppress(asyncio.CancelledError):
        await asyncio.sleep(0)
    with pytest.raises(Lost):
        await exiting
    assert current_task().cancelling() == 0


@bridged
async def test_lost_scope_can_end_before_one_that_was_entered_later(service: Service, proxy: Any) -> None:
    service.may_release.set()
    with anyio.CancelScope():
        async with AsyncExitStack() as stack:
            with pytest.raises(Lost):
                async with proxy.scope():
                    await stack.enter_async_context(proxy.slow_scope())
                    service.lose()
                    await forever()
            assert await anext(proxy) == 1
    assert current_task().cancelling() == 0


async def exit_in_another_task(service: Service, proxy: Any) -> None:
    """Enter a scope, and exit it as asyncio does for an abandoned generator."""
    service.may_release.set()
    scope = proxy.slow_scope()
    await scope.__aenter__()
    await asyncio.create_task(scope.__aexit__(None, None, None))


@bridged
async def test_lost_scope_around_an_abandoned_one_leaves_no_shield(service: Service, proxy: Any) -> None:
    with anyio.CancelScope() as outer:
        with pytest.raises(Lost):
            async with proxy.scope():
                await exit_in_another_task(service, proxy)
                service.lose()
                await forever()
        outer.cancel()
        await asyncio.sleep(0)
    assert outer.cancelled_caught


@only_with_anyio
@pytest.mark.parametrize("is_outer_first", [False, True])
def test_outer_loss_cancels_after_another_task_has_exited_a_lost_scope(is_outer_first: bool) -> None:
    async def main() -> None:
        call_soon = asyncio.get_running_loop().call_soon
        outer = open_cancellation()
        inner = open_cancellation()
        call_soon(inner.start)
        if is_outer_first:
            call_soon(outer.start)
        call_soon(inner.stop)
        with suppress(asyncio.CancelledError):
            await asyncio.sleep(0)
        call_soon(outer.start)
        with pytest.raises(asyncio.CancelledError):
            await asyncio.sleep(TIMEOUT / 2)
        outer.stop()
        await asyncio.sleep(0.01)
        assert not asyncio.current_task().cancelling()

    asyncio.run(main())


@pytest.mark.costly
@only_with_anyio
@bridged
async def test_loss_cancels_a_body_that_has_abandoned_many_scopes(service: Service, proxy: Any) -> None:
    with pytest.raises(Lost):
        async with proxy.scope():
            for _ in range(sys.getrecursionlimit() // 2):  # each has two cancel scopes
                await exit_in_another_task(service, proxy)
            service.lose()
            await asyncio.sleep(TIMEOUT / 2)
            raise AssertionError("the body was not cancelled")


@bridged
async def test_loss_during_the_cleanup_after_a_timeout_keeps_the_timeout(
    service: Service, proxy: Any
) -> None:
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(None) as timeout, proxy.scope():
            timeout.reschedule(0)
            try:
                await forever()
            finally:
                service.lose()
                await forever()


@only_with_anyio
@bridged
async def test_cancelled_anyio_scope_takes_precedence_over_a_loss(service: Service, proxy: Any) -> None:
    with anyio.CancelScope() as scope:
        async with proxy.scope():
            service.lose()
            try:
                await forever()
            finally:
                scope.cancel()
    assert scope.cancelled_caught
    assert current_task().cancelling() == 0


@bridged
async def test_repeated_cancellation_waits_for_the_release(service: Service, proxy: Any) -> None:
    async def use() -> None:
        async with proxy.slow_scope():
            pass

    task = asyncio.create_task(use())
    await asyncio.to_thread(block_until, service.exiting)
    for _ in range(5):
        task.cancel()
        await asyncio.sleep(0)
    has_ended_early = task.done()
    service.may_release.set()
    await asyncio.wait([task])
    assert not has_ended_early
    assert task.cancelled() and task.cancelling() == 5


@only_with_anyio
@bridged
async def test_anyio_scope_waits_for_the_release_without_spinning(service: Service, proxy: Any) -> None:
    async def use() -> bool:
        with anyio.CancelScope() as scope:
            async with proxy.slow_scope():
                scope.cancel()
                await forever()
        return scope.cancelled_caught and service.was_released_while_open

    task = asyncio.create_task(use())
    await asyncio.to_thread(block_until, service.exiting)
    for _ in range(5):
        await asyncio.sleep(0)
    is_loop_idle = not asyncio.get_running_loop()._ready  # type: ignore[attr-defined]
    service.may_release.set()
    assert await task
    assert is_loop_idle


def test_closing_cancels_the_body_of_another_task_and_then_releases_its_scope() -> None:
    service = Service()
    service.may_release.set()

    async def hold(proxy: Any, entered: asyncio.Event) -> None:
        async with proxy.slow_scope():
            entered.set()
            try:
                await forever()
            finally:
                assert not service.exiting.is_set()

    async def main() -> None:
        entered = asyncio.Event()
        async with AsyncioScope(service) as proxy:
            holder = asyncio.create_task(hold(proxy, entered))
            await entered.wait()
        assert service.was_released_while_open
        with pytest.raises(RuntimeError, match="the client is closed"):
            await holder

    asyncio.run(main())


def test_closing_releases_a_scope_whose_body_has_not_started() -> None:
    service = Service()
    service.may_release.set()

    async def hold(proxy: Any) -> None:
        async with proxy.slow_scope():
            raise AssertionError("the body ran while the client closed")

    def let_trio_run(bridge: AsyncioScope) -> None:
        has_run = threading.Event()
        bridge.thread.on_trio(has_run.set)
        block_until(has_run)
        wait_for_trio(service)

    async def main() -> None:
        bridge = AsyncioScope(service)
        async with bridge as proxy:
            holder = asyncio.create_task(hold(proxy))
            await asyncio.sleep(0)
            let_trio_run(bridge)  # it enters the scope
            asyncio.get_running_loop().call_soon(let_trio_run, bridge)  # it begins to close
        assert service.was_released_while_open
        with pytest.raises(RuntimeError, match="the client is closed"):
            await holder

    asyncio.run(main())


@bridged
async def test_callback_that_misses_its_cancellation_is_cancelled_again(service: Service, proxy: Any) -> None:
    caller = current_task()

    async def callback() -> None:
        caller.cancel()
        await wait_in_finally()

    with pytest.raises(asyncio.CancelledError):
        await proxy.call(callback)
    assert asyncio.all_tasks() == {caller}


class ManualLoop(asyncio.SelectorEventLoop):
    """A loop whose clock only the test advances."""

    now = 0.0

    def time(self) -> float:
        return self.now

    def run_at(self, now: float) -> None:
        self.now = now
        self.run_until_complete(asyncio.sleep(0))


def test_slots_that_share_a_timer_expire_at_their_own_times() -> None:
    with closing(ManualLoop()) as loop:
        slots = _Slots(loop)
        slots.close(slots.open(1))
        loop.run_at(0.5)
        late = slots.open(1)
        early = slots.open(0.25)
        for now, expired in [(0.7, []), (0.75, [early]), (1.4, [early]), (1.5, [early, late])]:
            loop.run_at(now)
            assert [slot for slot in (early, late) if slot.done()] == expired


def test_slots_are_woken_again_after_an_interrupted_delivery(monkeypatch: pytest.MonkeyPatch) -> None:
    with closing(ManualLoop()) as loop:
        slots = _Slots(loop)
        first = slots.open(1)
        with monkeypatch.context() as patch:
            patch.setattr(slots, "_deliver", lambda: None)
            slots.wake(first)
        loop.run_at(1)
        second = slots.open(1)
        slots.wake(second)
        loop.run_at(1)
        assert first.result() and second.result()


@bridged
async def test_client_does_not_keep_a_closed_loop_alive(service: Service, proxy: Any) -> None:
    async def use() -> weakref.ref[Any]:
        await anext(proxy)
        return weakref.ref(asyncio.get_running_loop())

    other_loop = await asyncio.to_thread(asyncio.run, use())
    await anext(proxy)  # the Trio thread has then finished the first operation
    gc.collect()
    assert other_loop() is None


async def assert_nothing_starts(service: Service, proxy: Any, cancel: Callable[[], object]) -> None:
    """Make a call, a step and an entry, each after ``cancel``. Trio runs before the caller resumes."""
    for start in (proxy.increment, proxy.__anext__, proxy.scope().__aenter__):
        asyncio.get_running_loop().call_soon(wait_for_trio, service)
        cancel()
        with pytest.raises(asyncio.CancelledError):
            await start()
    assert service.count == 0
    assert not service.entered.is_set()


@bridged
async def test_task_with_a_pending_cancellation_starts_nothing(service: Service, proxy: Any) -> None:
    async def cancelled() -> None:
        await assert_nothing_starts(service, proxy, task.cancel)
        await proxy.increment()  # asyncio lets the cleanup of a cancelled task wait

    task = asyncio.create_task(cancelled())
    await task
    assert service.count == 1


@only_with_anyio
@bridged
async def test_cancelled_anyio_scope_starts_nothing_outside_a_shield(service: Service, proxy: Any) -> None:
    with anyio.CancelScope() as scope:
        await assert_nothing_starts(service, proxy, scope.cancel)
        with anyio.CancelScope(shield=True):
            await proxy.increment()
    assert service.count == 1


@pytest.mark.parametrize("is_child", [False, True])
def test_cleanup_in_a_lost_scope_starts_nothing(is_child: bool) -> None:
    async def test(service: Service, proxy: Any) -> None:
        async def work() -> None:
            service.lose()
            service.entered.clear()
            with suppress(asyncio.CancelledError):
                await asyncio.sleep(TIMEOUT)
            await assert_nothing_starts(service, proxy, lambda: None)

        with pytest.raises(Lost):
            async with proxy.scope():
                await (asyncio.create_task(work()) if is_child else work())

    bridged(test)()


async def run_in_task_group(call: Any) -> None:
    async with asyncio.TaskGroup() as group:
        group.create_task(call)


@pytest.mark.parametrize("is_cleanup", [False, True])
@pytest.mark.parametrize(
    "run_in_task",
    [partial(asyncio.wait_for, timeout=TIMEOUT), asyncio.gather, asyncio.create_task, run_in_task_group],
    ids=["wait_for", "gather", "create_task", "TaskGroup"],
)
def test_new_task_of_a_lost_scope_starts_nothing(run_in_task: Any, is_cleanup: bool) -> None:
    async def test(service: Service, proxy: Any) -> None:
        def let_trio_run(iterations: int) -> None:
            wait_for_trio(service)
            if iterations:
                asyncio.get_running_loop().call_soon(let_trio_run, iterations - 1)

        with pytest.raises(Lost):
            async with proxy.scope():
                service.lose()
                if is_cleanup:
                    with suppress(asyncio.CancelledError):
                        await asyncio.sleep(TIMEOUT)
                let_trio_run(3)
                await run_in_task(proxy.increment())
        await asyncio.sleep(2 * PAUSE_SECONDS)
        assert service.count == 0

    bridged(test)()


@only_with_anyio
@bridged
async def test_shielded_cleanup_of_a_lost_scope_can_call_in_a_new_task(service: Service, proxy: Any) -> None:
    with pytest.raises(Lost):
        async with proxy.scope():
            service.lose()
            with anyio.CancelScope(shield=True):
                await asyncio.create_task(proxy.increment())
    assert service.count == 1


@bridged
async def test_calls_share_a_trio_task_but_no_context_variables(service: Service, proxy: Any) -> None:
    variable = ContextVar("variable", default=0)

    def increment_variable() -> tuple[int, trio.lowlevel.Task]:
        variable.set(variable.get() + 1)
        return variable.get(), trio.lowlevel.current_task()

    assert await proxy.evaluate(increment_variable) == await proxy.evaluate(increment_variable)


@bridged
async def test_late_cancellation_does_not_reach_the_next_call(service: Service, proxy: Any) -> None:
    def block_trio() -> None:
        service.entered.set()
        block_until(service.may_release)

    first = asyncio.create_task(proxy.evaluate(block_trio))
    await asyncio.sleep(0)
    block_until(service.entered)
    second = asyncio.create_task(proxy.evaluate(lambda: "result"))
    first.cancel()
    await asyncio.sleep(0)
    service.may_release.set()
    assert await second == "result"


@only_with_anyio
@bridged
async def test_request_announces_the_anyio_deadline_up_to_a_shield(service: Service, proxy: Any) -> None:
    announced = partial(caller_timeout, RealClock(), 9000)
    with anyio.fail_after(2000):
        assert 1000 < await proxy.evaluate(announced) <= 2000
        with anyio.CancelScope(shield=True):
            assert await proxy.evaluate(announced) is None


@only_with_anyio
@bridged
async def test_expired_anyio_scope_replaces_the_timeout_of_its_call(service: Service, proxy: Any) -> None:
    def time_out() -> None:
        block_until(service.may_release)
        raise RequestTimedOut("the member has skipped the request")

    def expire_after_the_response() -> None:
        service.may_release.set()
        wait_for_trio(service)
        loop.call_soon(scope.cancel)

    loop = asyncio.get_running_loop()
    with anyio.move_on_after(2000) as scope:
        loop.call_soon(expire_after_the_response)
        await proxy.evaluate(time_out)
    assert scope.cancelled_caught
