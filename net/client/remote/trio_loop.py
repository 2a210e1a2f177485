"""The ``ApplicationLoop`` of an endpoint on Trio, which is also the client's loop."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from contextvars import Context
from functools import partial
from typing import Any, TypeVar

import trio
from trio.lowlevel import Abort, current_task, enable_ki_protection, reschedule, wait_task_rescheduled

from tercet.core.remote.circuit import TICK_SECONDS, Waitable
from tercet.net.common.turns import trio_turns
from tercet.net.common.wakeup import NOTHING, Waker
from tercet.net.connections.pipes import Pipe

from ..rpc.client import RpcClient
from .loop import Driven

T = TypeVar("T")


class _Nursery:
    """A ``TaskGroup`` whose tasks are children of the block that serves."""

    def __init__(self, nursery: trio.Nursery) -> None:
        self._nursery = nursery

    def spawn(self, run: Callable[[], Coroutine[Any, Any, None]], context: Context, name: str) -> object:
        scope = trio.CancelScope()
        start_soon: Callable[..., None] = self._nursery.start_soon
        context.run(start_soon, _run_in, scope, run, name=name)
        return scope

    def cancel(self, runner: trio.CancelScope, *, is_urgent: bool) -> None:
        runner.cancel()


async def _run_in(scope: trio.CancelScope, run: Callable[[], Coroutine[Any, Any, None]]) -> None:
    with scope:
        await run()


class TrioLoop:
    """See ``ApplicationLoop``."""

    check_cancelled = staticmethod(trio.lowlevel.checkpoint_if_cancelled)
    check_start = check_cancelled
    checkpoint = staticmethod(trio.lowlevel.checkpoint)

    def __init__(self, client: RpcClient) -> None:
        self.turns = trio_turns(client.world.clock)
        self._client = client
        self._driver: Driven
        self._flusher = Waker()
        self._is_flush_due = False

    def start(self, driver: Driven, attach: Callable[[], Awaitable[None]]) -> None:
        self._driver = driver
        for task in (attach, self._flush_forever, self._tick_forever):
            self._client.connector.tasks.start_soon(task)

    @enable_ki_protection
    async def _flush_forever(self) -> None:
        while True:
            if not self._is_flush_due:
                await self._flusher.sleep()
            self._driver.flush()
            self._is_flush_due = False  # the flush has also carried out what was added during it

    @enable_ki_protection
    async def _tick_forever(self) -> None:
        try:
            while True:
                await self._client.world.clock.sleep(TICK_SECONDS)
                self._driver.tick()
        finally:
            self._driver.close()

    @enable_ki_protection
    async def run_link(self, pipe: Pipe, retired: trio.Event, shortcut_to: int) -> None:
        link = self._driver.add_link(pipe, retired.set, shortcut_to)
        try:
            await pipe.run(partial(self._driver.on_data, link))
        finally:
            self._driver.remove_link(link)

    def flush_soon(self) -> None:
        if not self._is_flush_due:
            self._is_flush_due = True
            self._flusher.wake()

    def call_soon(self, function: Callable[[], object]) -> None:
        async def call() -> None:
            function()

        tasks = self._client.connector.tasks
        if tasks.is_cancelled:
            function()
        else:
            tasks.start_soon(call)

    def is_cancellation(self, error: BaseException) -> bool:
        return isinstance(error, trio.Cancelled)

    def is_running_here(self) -> bool:
        return trio.lowlevel.in_trio_task()

    def before_item(self, buffered: int) -> Awaitable[None]:
        return self.checkpoint()

    def sleep(self, seconds: float) -> Awaitable[None]:
        return self._client.world.clock.sleep(seconds)

    def wait(self, owner: Waitable) -> Awaitable[None]:
        """As in ``ApplicationLoop``. The caller must be protected from ``KeyboardInterrupt``."""
        task = current_task()
        owner.waiters.append(task)

        def abort(_: object) -> Abort:
            owner.waiters.remove(task)
            return Abort.SUCCEEDED

        return wait_task_rescheduled(abort)  # noqa: ASYNC105 - the caller awaits it

    @enable_ki_protection
    async def wait_shielded(self, owner: Waitable, is_done: Callable[[], bool]) -> None:
        if not is_done():
            with trio.CancelScope(shield=True):
                while not is_done():
                    await self.wait(owner)

    def wake(self, owner: Waitable) -> None:
        for task in owner.waiters:
            reschedule(task, NOTHING)
        owner.waiters.clear()

    @asynccontextmanager
    async def open_group(self) -> AsyncIterator[_Nursery]:
        """As in ``ApplicationLoop``."""
        # Not ``async with``, which would wrap an exception of the body in a group.
        manager = trio.open_nursery()
        nursery = await manager.__aenter__()
        try:
            yield _Nursery(nursery)
        finally:
            nursery.cancel_scope.shield = True  # an outer cancellation must not replace the body's exception
            nursery.cancel_scope.cancel()
            await manager.__aexit__(
                None, None, None
            )  # raises a task's ``KeyboardInterrupt`` or ``SystemExit``

    def on_client(self, function: Callable[[], Awaitable[T]]) -> Awaitable[T]:
        return function()

    def start_on_client(self, function: Callable[[], Awaitable[object]]) -> None:
        self._client.connector.tasks.start_soon(function)

    def scope_on_client(self, scope: AbstractAsyncContextManager[T]) -> AbstractAsyncContextManager[T]:
        return scope

    def from_client(self, function: Callable[[], object]) -> None:
        function()
