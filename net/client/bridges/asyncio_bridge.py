"""The asyncio bridge: the client runs on Trio in its own thread, and asyncio programs await it.

``bridge`` describes the proxies. The body of a scope runs on asyncio. If the scope is lost, the bridge
cancels the body's task and replaces the cancellation with the scope's error, like ``asyncio.timeout``.

asyncio can cancel a task after the operation that it awaits has completed; Trio cannot. Therefore:

- A cancelled call is cancelled on Trio, and the caller waits for its cleanup. A second cancellation ends that
  wait, but not the cleanup.
- An iterator keeps the item that a cancelled ``anext`` produced, and returns it from the next one.
- A scope that was entered for a cancelled caller is exited again.

Any asyncio loop, in any thread, can use a proxy. Results, callbacks and the pings that precede the renewal of
a lease go to the loop of the caller. ``trio_thread`` describes how a call waits.
"""

from __future__ import annotations

import asyncio
import inspect
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from contextvars import ContextVar
from functools import partial
from math import inf
from types import TracebackType
from typing import Any
from weakref import WeakValueDictionary

import trio

from .bridge import BodyFailed, HeldScope, ItemBuffer, are_plain, is_async_method, needs_proxy
from .trio_thread import CannotWait, ClientClosed, Deadline, Notifier, Operation, Stalled, TrioThread

__all__ = ["AsyncioScope"]

#: On Trio: the loop of the asyncio task for which the current task works.
_CALLER_LOOP: ContextVar[asyncio.AbstractEventLoop] = ContextVar("caller_loop")


def _running_loop() -> asyncio.AbstractEventLoop:
    loop = asyncio._get_running_loop()
    if loop is None:
        raise CannotWait(
            "this client was opened on asyncio, and no asyncio loop runs in this thread: open another client"
            " with tercet.connect or tercet.connect_sync"
        )
    return loop


def _on_asyncio(loop: asyncio.AbstractEventLoop, function: Callable[..., object], *arguments: object) -> None:
    """Schedule a function on an asyncio loop, unless that loop is closed."""
    with suppress(RuntimeError):
        loop.call_soon_threadsafe(function, *arguments)


def _call_for(loop: asyncio.AbstractEventLoop, function: Callable[[], Awaitable[Any]]) -> Awaitable[Any]:
    """On Trio: call an async function for a task of ``loop``."""
    _CALLER_LOOP.set(loop)
    return function()


def _resolve(slot: asyncio.Future[bool], woken: bool) -> None:
    if not slot.done():
        slot.set_result(woken)


class _Slots:
    """The futures on which the tasks of one asyncio loop wait for Trio. They share wake-ups and a timer.

    A slot's result is True if Trio has woken it, and False if its time has passed.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        #: The open slots and the loop's time at which each expires, oldest first.
        self._expiries: dict[asyncio.Future[bool], float] = {}
        #: The time of the last timer that was set. It is not cancelled, so that later slots can use it.
        self._timer_at = -inf
        #: The slots that Trio has woken and the loop has not resolved yet.
        self._woken: deque[asyncio.Future[bool]] = deque()
        #: The loop is going to run ``_deliver``.
        self._is_delivery_due = False

    def open(self, seconds: float) -> asyncio.Future[bool]:
        """Return a new slot that expires after ``seconds``."""
        slot: asyncio.Future[bool] = self._loop.create_future()
        now = self._loop.time()
        self._expiries[slot] = now + seconds
        if not now < self._timer_at <= now + seconds:
            self._set_timer(now + seconds)
        return slot

    def close(self, slot: asyncio.Future[bool]) -> None:
        """Forget a slot. The garbage collector may call this in any thread."""
        del self._expiries[slot]

    def wake(self, slot: asyncio.Future[bool]) -> None:
        """From another thread: resolve a slot."""
        self._woken.append(slot)
        if not self._is_delivery_due:
            self._is_delivery_due = True
            _on_asyncio(self._loop, self._deliver)

    def _deliver(self) -> None:
        self._is_delivery_due = False
        while self._woken:
            _resolve(self._woken.popleft(), True)

    def _set_timer(self, time: float) -> None:
        self._loop.call_at(time, self._expire, time)
        self._timer_at = time

    def _expire(self, time: float) -> None:
        self._deliver()  # a KeyboardInterrupt may have ended the last delivery
        if time != self._timer_at:  # another timer has replaced this one
            return
        self._timer_at = -inf
        now = max(time, self._loop.time())  # a timer can fire early by the resolution of the clock
        next_expiry = inf
        for slot, expiry in self._expiries.copy().items():
            if expiry <= now:
                _resolve(slot, False)
            else:
                next_expiry = min(next_expiry, expiry)
        if next_expiry < inf:
            self._set_timer(next_expiry)


class _BridgeThread(TrioThread):
    """A Trio loop in a thread, for asyncio callers."""

    def __init__(self, timeout: float) -> None:
        super().__init__(timeout)
        #: The task that has called ``aclose``.
        self.stopped_by: asyncio.Task[Any] | None = None
        #: By the ID of their loop. Waits and timers keep them alive, so that a closed loop can be collected.
        self._slots: WeakValueDictionary[int, _Slots] = WeakValueDictionary()

    async def until(self, condition: Callable[[], bool], source: Notifier) -> None:
        """Wait until ``source`` makes ``condition`` true, and yield at least once. See ``Deadline``."""
        loop, deadline = _running_loop(), Deadline(self)
        slots = self._slots.get(id(loop))
        if slots is None:
            slots = self._slots[id(loop)] = _Slots(loop)
        while True:
            slot = slots.open(deadline.interval)
            wake = partial(slots.wake, slot)
            try:
                source.waiters.add(wake)
                if condition():
                    loop.call_soon(_resolve, slot, False)
                woken = await slot
            finally:
                slots.close(slot)
                source.waiters.discard(wake)
            if condition():
                return
            if not woken:
                deadline.check(condition)

    async def wait_for(self, operation: Operation, condition: Callable[[], bool]) -> None:
        """Wait until ``condition`` is true. A cancellation cancels the operation and waits for its end."""
        try:
            await self.until(condition, operation)
        except Stalled as stalled:
            raise operation.abandon(stalled) from None
        except asyncio.CancelledError:
            operation.cancel()
            with suppress(CannotWait, Stalled):
                await self.until(operation.is_done, operation)
            raise
        except BaseException:  # such as GeneratorExit, when the task of a closed loop is collected
            operation.cancel()
            raise

    async def run(self, function: Callable[[], Awaitable[Any]]) -> Any:
        """Run an async function on Trio, and return its result."""
        loop = _running_loop()
        operation = Operation(self, partial(_call_for, loop, function))
        operation.start()
        await self.wait_for(operation, operation.is_done)
        return operation.result()

    async def aclose(self) -> None:
        """Cancel all operations and wait for the thread. It also ends if this wait is cancelled."""
        with suppress(RuntimeError):
            self.stopped_by = asyncio.current_task()
        self.request_stop()
        with suppress(CannotWait, Stalled):
            await self.until(lambda: self.ended, self)
            self.join()

    async def call_back(self, function: Callable[..., Coroutine[Any, Any, Any]], *arguments: Any) -> Any:
        """Await an asyncio function from Trio. Forward a cancellation, and wait up to ``timeout``."""
        loop, ended = _CALLER_LOOP.get(), trio.Event()
        tasks: list[asyncio.Task[Any]] = []

        async def call() -> Any:
            return await function(*arguments)

        def begin() -> None:
            task = loop.create_task(call())
            tasks.append(task)
            task.add_done_callback(lambda _: self.on_trio(ended.set))

        _on_asyncio(loop, begin)
        try:
            await ended.wait()
        except trio.Cancelled:
            _on_asyncio(loop, lambda: tasks[0].cancel())
            with trio.move_on_after(self.timeout if loop.is_running() else 0, shield=True):
                await ended.wait()
            raise
        return tasks[0].result()

    async def ping(self) -> None:
        """On Trio: return once the caller's loop has run a callback; never, while it is blocked or closed."""
        responded = trio.Event()
        _on_asyncio(_CALLER_LOOP.get(), self.on_trio, responded.set)
        await responded.wait()


def to_asyncio(thread: _BridgeThread, value: Any) -> Any:
    """Return a value for use on asyncio, wrapped in a proxy if it has async behavior."""
    kind: type = type(value)
    return AsyncioProxy(thread, value) if needs_proxy(kind) else value


class AsyncioProxy:
    """An asyncio proxy for an object of the Trio loop, with the same methods."""

    def __init__(self, thread: _BridgeThread, target: Any) -> None:
        self._thread = thread
        self._target = target
        self._scope: _Scope | None = None
        self._buffer = ItemBuffer()

    def __repr__(self) -> str:
        return repr(self._target)

    def __getattr__(self, name: str) -> Any:
        found = getattr(self._target, name)
        if not callable(found):
            return to_asyncio(self._thread, found)

        def call(*arguments: Any, **options: Any) -> Any:
            if not are_plain(arguments, options):
                arguments = tuple(map(self._to_trio, arguments))
                options = {key: self._to_trio(value) for key, value in options.items()}
            bound = partial(found, *arguments, **options)
            if is_async_method(found):
                return self._await(bound)
            return to_asyncio(self._thread, bound())

        return call

    def _to_trio(self, value: Any) -> Any:
        """Convert an argument for use on Trio: unwrap proxies and bridge async callbacks."""
        if isinstance(value, AsyncioProxy):
            return value._target
        if not inspect.iscoroutinefunction(value):
            return value
        thread = self._thread

        async def function(*arguments: Any) -> Any:
            return await thread.call_back(value, *(to_asyncio(thread, argument) for argument in arguments))

        return function

    async def _await(self, function: Callable[[], Awaitable[Any]]) -> Any:
        return to_asyncio(self._thread, await self._thread.run(function))

    def __enter__(self) -> None:
        raise TypeError("this client is asynchronous: write `async with`, or use tercet.connect_sync")

    def __exit__(self, *_: object) -> None:
        """Make ``with`` reach ``__enter__``."""

    def __aiter__(self) -> AsyncioProxy:
        return self

    async def __anext__(self) -> Any:
        fill = partial(self._buffer.fill, self._target, partial(to_asyncio, self._thread))
        while True:
            await self._thread.run(fill)
            try:
                item, error = self._buffer.outcomes.popleft()
            except IndexError:  # another task took the item
                continue
            if error is not None:
                raise error
            return item

    async def __aenter__(self) -> Any:
        scope = _Scope(self._thread, self._target)
        value = await scope.enter()
        self._scope = scope
        # One proxy per iterator, because the proxy holds the undelivered item.
        return self if value is self._target else to_asyncio(self._thread, value)

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        assert self._scope is not None
        await self._scope.leave(error)


class _Scope(HeldScope):
    """A scope whose body runs in the asyncio task that entered it."""

    thread: _BridgeThread

    def __init__(self, thread: _BridgeThread, target: Any) -> None:
        super().__init__(thread, target)
        self._loop = _running_loop()
        owner = asyncio.current_task()
        assert owner is not None
        self._owner = owner
        self._earlier_cancellations = owner.cancelling()
        self._in_body = False
        self._body_cancelled = False  # by this scope

    async def enter(self) -> Any:
        """Return the scope's value, or raise its error. After a cancellation the scope is not held."""
        self.waiters.add(partial(_on_asyncio, self._loop, self._cancel_body_if_lost))
        self.start()
        await self.thread.wait_for(self, self.is_decided)
        if self.lost:  # before this task could run
            await self.thread.wait_for(self, self.is_done)
        if self.is_done():
            self.result()
        self._in_body = True
        return self.value

    async def _hold(self, target: Any) -> None:
        _CALLER_LOOP.set(self._loop)
        await super()._hold(target)

    def _cancel_body_if_lost(self) -> None:
        # A task that closes the client is past the body, for example one in an abandoned async generator.
        if self.lost and self._in_body and self._owner is not self.thread.stopped_by:
            self._in_body = False
            self._body_cancelled = self._owner.cancel()

    async def leave(self, error: BaseException | None) -> None:
        """Exit the scope after a body that raised ``error``, or None. Raise only the scope's own error."""
        self._in_body = False
        if self._body_cancelled:
            self._owner.uncancel()
        cancelled_by_others = self._owner.cancelling() > self._earlier_cancellations
        self.request_exit(error)
        if error is not None and (self.thread.guard.forked or asyncio._get_running_loop() is None):
            return  # the parent process holds the scope, or the garbage collector closes the body
        self.thread.guard.check()
        try:
            await self.thread.wait_for(self, self.is_done)
            if not (cancelled_by_others and isinstance(error, asyncio.CancelledError)):
                self.result()
        except BodyFailed:
            pass
        except (ClientClosed, Stalled):
            if self._body_cancelled or error is None:
                raise


class AsyncioScope:
    """A Trio scope that is entered from asyncio, with its own Trio thread for as long as it lasts.

    Args:
        target: The scope.
        timeout: See ``TrioThread``.
    """

    def __init__(self, target: Any, timeout: float = inf) -> None:
        self.thread = _BridgeThread(timeout)
        self._proxy = AsyncioProxy(self.thread, target)

    async def __aenter__(self) -> Any:
        thread = self.thread
        try:
            thread.start()
            await thread.until(lambda: thread.ready or thread.ended, thread)
            thread.check_started()
            return await self._proxy.__aenter__()
        except BaseException:
            await thread.aclose()
            raise

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self.thread.guard.forked:
            return  # the parent process closes the scope
        try:
            await self._proxy.__aexit__(kind, error, trace)
        finally:
            await self.thread.aclose()
