"""The ``ApplicationLoop`` of an endpoint on asyncio. A call runs on that loop, and waits for no other thread.

The client's Trio thread keeps the served keys and dials the links. It then hands the socket of a link to the
asyncio loop. A link without a socket, such as that to an embedded member, stays on Trio, and its bytes cross
between the threads in batches.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import AbstractAsyncContextManager, nullcontext, suppress
from contextvars import Context
from functools import partial
from math import inf
from typing import TYPE_CHECKING, Any, Final, Protocol, TypeVar

import trio

from tercet.core.remote.circuit import TICK_SECONDS, Waitable
from tercet.core.remote.packets import SILENCE_SECONDS, Link
from tercet.net.common.tasks import BUSY_SECONDS_MAX, in_background
from tercet.net.connections.pipes import ConnectionPipe, Pipe
from tercet.net.world import DetachedConnection, detached

from ..remote.loop import Driven
from ..rpc.client import RpcClient
from .asyncio_cancellation import (
    UncancellableFuture,
    cancellation_of,
    new_task_scope,
    shield_from_anyio,
    uses_anyio,
)
from .asyncio_turns import asyncio_turns
from .bridge import ITEMS_PER_YIELD

if TYPE_CHECKING:
    from ..rpc.lifetime import ForkGuard

T = TypeVar("T")

_CLOSED_POLL_SECONDS: Final = 1.0
#: After a loss of the key, a method that still runs after this long is cancelled at each suspension.
_URGENT_CLEANUP_SECONDS: Final = 0.25  # Fixed: it bounds the delay of a cancellation.


class Bridge(Protocol):
    """The part of the client's Trio thread that is used here."""

    guard: ForkGuard

    def is_caller_undisturbed(self) -> bool: ...

    def check_alive(self) -> None: ...

    async def checkpoint_if_cancelled(self, task: asyncio.Task[Any] | None) -> None: ...

    async def run(self, function: Callable[[], Awaitable[Any]]) -> Any: ...

    def on_trio(self, function: Callable[[], object]) -> None: ...

    def scope(self, target: Any) -> Any: ...


class _Done:
    """An awaitable that does not wait."""

    def __await__(self) -> Any:
        return iter(())


_DONE: Final = _Done()


class _Tasks:
    """The ``TaskGroup`` of all instances of a loop."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        #: The AnyIO scopes of the tasks that may enter a shield, which a plain cancellation would ignore.
        self._scopes: dict[object, Any] = {}

    def spawn(self, run: Callable[[], Coroutine[Any, Any, None]], context: Context, name: str) -> object:
        coroutine = self._run_in_scope(run) if context.run(uses_anyio) else run()
        # The loop's task factory might start the task eagerly, before its caller has recorded it.
        return asyncio.Task(coroutine, loop=self._loop, name=name, context=context.copy())

    async def _run_in_scope(self, run: Callable[[], Coroutine[Any, Any, None]]) -> None:
        task = asyncio.current_task()
        scope = self._scopes[task] = new_task_scope().__enter__()
        try:
            await run()
        finally:
            del self._scopes[task]
            try:  # noqa: SIM105 - ``suppress`` costs 0.3 us per call
                scope.__exit__(None, None, None)
            except RuntimeError:
                pass  # the method has abandoned a scope, or the garbage collector closes the task

    def cancel(self, runner: asyncio.Task[None], *, is_urgent: bool) -> None:
        """Cancel a task once, so that its cleanup can wait. Repeat that just before its caller gives up."""
        if self._loop.is_closed():  # the garbage collector closes the block
            return
        cancellation = cancellation_of(runner, self._scopes.get(runner))
        cancellation.cancel_once()
        seconds = _URGENT_CLEANUP_SECONDS if is_urgent else SILENCE_SECONDS
        timer = self._loop.call_later(seconds, cancellation.start)
        runner.add_done_callback(lambda _: timer.cancel())


class _SocketLink:
    """A link whose socket the asyncio loop polls. It owns the connection."""

    def __init__(
        self, loop: asyncio.AbstractEventLoop, driver: Driven, connection: DetachedConnection,
        on_retired: Callable[[], object], on_closed: Callable[[], object],
    ) -> None:  # fmt: skip
        self._loop = loop
        self._driver = driver
        self._connection = connection
        self._descriptor = connection.descriptor
        self._on_retired = on_retired
        self._on_closed = on_closed
        self._pending: deque[memoryview] = deque()
        self._link: Link | None = None  # None before ``open`` and after ``close``

    def open(self, shortcut_to: int) -> None:
        """Give the link to the endpoint."""
        self._loop.add_reader(self._descriptor, self._read)
        self._link = self._driver.add_link(self, self._on_retired, shortcut_to)
        self._read()  # TLS may have decrypted more than the greeting

    def _read(self) -> None:
        try:
            is_open = self._connection.receive_ready(self._on_data)
        except (OSError, trio.BrokenResourceError, trio.ClosedResourceError):
            is_open = False
        if not is_open:
            self.remove()

    def _on_data(self, data: bytes) -> bool:
        if data and self._link is not None:
            self._driver.on_data(self._link, data)
        return self._link is not None

    def write(self, data: bytes) -> None:
        """As in ``Pipe``."""
        if self._pending:
            self._pending.append(memoryview(data))
            return
        sent = self._try_send(data)
        if sent < len(data):
            self._pending.append(memoryview(data)[sent:])
            self._loop.add_writer(self._descriptor, self._write_pending)

    def _write_pending(self) -> None:
        pending = self._pending
        while pending:
            sent = self._try_send(pending[0])
            if sent < len(pending[0]):
                pending[0] = pending[0][sent:]
                return
            pending.popleft()
        self._loop.remove_writer(self._descriptor)

    def _try_send(self, data: Any) -> int:
        try:
            return self._connection.try_send(data)
        except (OSError, trio.ClosedResourceError):
            return len(data)  # the reader still gets what has arrived, and then the end of the connection

    def remove(self) -> None:
        """Take the link from the endpoint, which calls ``close``."""
        if self._link is not None:
            self._driver.remove_link(self._link)

    def close(self) -> None:
        self._link = None
        self._loop.remove_reader(self._descriptor)
        self._loop.remove_writer(self._descriptor)
        self._connection.close()
        self._on_closed()


class _CrossingLink:
    """A link whose pipe runs on Trio."""

    def __init__(self, loop: AsyncioLoop, bridge: Bridge, driver: Driven, pipe: Pipe) -> None:
        self._loop = loop
        self._bridge = bridge
        self._driver = driver
        self._pipe = pipe
        self._link: Link

    async def run(self, on_retired: Callable[[], object], shortcut_to: int) -> None:
        """On Trio: pass on what arrives, until the pipe is closed."""
        self._loop.from_client(partial(self._open, on_retired, shortcut_to))
        try:
            await self._pipe.run(lambda data: self._loop.from_client(partial(self._on_data, data)))
        finally:
            self._loop.from_client(lambda: self._driver.remove_link(self._link))

    def _open(self, on_retired: Callable[[], object], shortcut_to: int) -> None:
        self._link = self._driver.add_link(self, on_retired, shortcut_to)

    def _on_data(self, data: bytes) -> None:
        self._driver.on_data(self._link, data)

    def write(self, data: bytes) -> None:
        self._bridge.on_trio(partial(self._pipe.write, data))

    def close(self) -> None:
        self._bridge.on_trio(self._pipe.close)


class AsyncioLoop:
    """See ``ApplicationLoop``.

    Args:
        on_end: Called on Trio once the client or the asyncio loop is closed.
    """

    def __init__(
        self, loop: asyncio.AbstractEventLoop, bridge: Bridge, client: RpcClient, on_end: Callable[[], object]
    ) -> None:
        self._loop = loop
        self._bridge = bridge
        self._client = client
        self._on_end = on_end
        self._now = client.world.clock.monotonic
        self.turns = asyncio_turns(self._now)
        self._tasks = _Tasks(loop)
        self._driver: Driven
        self._timer: asyncio.TimerHandle
        self._is_flush_due = False
        self._busy_until = -inf  # see ``BUSY_SECONDS_MAX``

    def start(self, driver: Driven, attach: Callable[[], Awaitable[None]]) -> None:
        self._driver = driver
        self._timer = self._loop.call_later(TICK_SECONDS, self._tick)
        self.start_on_client(partial(self._attach, attach))

    async def _attach(self, attach: Callable[[], Awaitable[None]]) -> None:
        """On Trio: keep a link for as long as both the client and the asyncio loop exist."""
        try:
            async with in_background(attach):
                while not self._loop.is_closed():
                    await self._client.world.clock.sleep(_CLOSED_POLL_SECONDS)
        finally:
            self._on_end()
            self.from_client(self._close)

    def _close(self) -> None:
        self._timer.cancel()
        self._driver.close()

    def _tick(self) -> None:
        if not self._bridge.guard.forked:  # a child must not write to its parent's sockets
            self._timer = self._loop.call_later(TICK_SECONDS, self._tick)
            self._driver.tick()

    async def run_link(self, pipe: Pipe, retired: trio.Event, shortcut_to: int) -> None:
        """As in ``ApplicationLoop``."""
        on_retired = partial(self._bridge.on_trio, retired.set)
        connection = detached(pipe.connection) if isinstance(pipe, ConnectionPipe) else None
        if connection is None:
            await _CrossingLink(self, self._bridge, self._driver, pipe).run(on_retired, shortcut_to)
            return
        closed = trio.Event()
        on_closed = partial(self._bridge.on_trio, closed.set)
        link = _SocketLink(self._loop, self._driver, connection, on_retired, on_closed)
        self.from_client(partial(link.open, shortcut_to))
        try:
            await closed.wait()
        finally:
            self.from_client(link.remove)
            if self._loop.is_closed():
                connection.close()

    def flush_soon(self) -> None:
        if not (self._is_flush_due or self._loop.is_closed()):
            self._is_flush_due = True
            self._loop.call_soon(self._flush)

    def _flush(self) -> None:
        self._is_flush_due = False
        self._driver.flush()

    def call_soon(self, function: Callable[[], object]) -> None:
        if not self._loop.is_closed():
            self._loop.call_soon(function)

    def check_cancelled(self) -> Awaitable[None]:
        return _DONE if self._bridge.is_caller_undisturbed() else self._raise_disturbance()

    async def _raise_disturbance(self) -> None:
        self._bridge.check_alive()
        await self._bridge.checkpoint_if_cancelled(asyncio.current_task())

    def check_start(self) -> Awaitable[None]:
        return _DONE

    def is_cancellation(self, error: BaseException) -> bool:
        task = asyncio.current_task()
        return task is None or task.cancelling() > 0

    def checkpoint(self) -> Awaitable[None]:
        return asyncio.sleep(0)

    def before_item(self, buffered: int) -> Awaitable[None]:
        """As in ``ApplicationLoop``. Like a watch, a stream with a backlog yields only now and then."""
        if asyncio._get_running_loop() is not self._loop:
            raise RuntimeError("this stream was opened on another event loop, and can be used only there")
        if buffered % ITEMS_PER_YIELD and self._now() < self._busy_until:
            return self.check_cancelled()
        return self._yield()

    async def _yield(self) -> None:
        await asyncio.sleep(0)
        await self.check_cancelled()
        self._busy_until = self._now() + BUSY_SECONDS_MAX

    def sleep(self, seconds: float) -> Awaitable[None]:
        return asyncio.sleep(seconds)

    def wait(self, owner: Waitable) -> Awaitable[None]:
        """As in ``ApplicationLoop``."""
        if owner.waiters:  # a reader that polls with a timeout leaves a cancelled future each time
            owner.waiters[:] = [waiter for waiter in owner.waiters if not waiter.done()]
        future: asyncio.Future[None] = self._loop.create_future()
        owner.waiters.append(future)
        return future

    async def wait_shielded(self, owner: Waitable, is_done: Callable[[], bool]) -> None:
        """As in ``ApplicationLoop``."""
        if is_done() or not self.is_running_here():
            return
        cancellation: asyncio.CancelledError | None = None
        with shield_from_anyio():
            while not is_done():
                future = UncancellableFuture(loop=self._loop)
                owner.waiters.append(future)
                try:
                    await future
                except asyncio.CancelledError as error:
                    cancellation = error
        if cancellation is not None:
            raise cancellation

    def is_running_here(self) -> bool:
        return asyncio._get_running_loop() is self._loop and not self._bridge.guard.forked

    def wake(self, owner: Waitable) -> None:
        for future in owner.waiters:
            if not (future.done() or self._loop.is_closed()):
                future.set_result(None)
        owner.waiters.clear()

    def open_group(self) -> AbstractAsyncContextManager[_Tasks]:
        return nullcontext(self._tasks)

    def on_client(self, function: Callable[[], Awaitable[T]]) -> Awaitable[T]:
        return self._bridge.run(function)

    def start_on_client(self, function: Callable[[], Awaitable[object]]) -> None:
        self._bridge.on_trio(partial(self._start_unless_closed, function))

    def _start_unless_closed(self, function: Callable[[], Awaitable[object]]) -> None:
        try:
            self._client.connector.tasks.start_soon(function)
        except RuntimeError:  # the client's nursery has ended
            self.from_client(self._close)

    def scope_on_client(self, scope: AbstractAsyncContextManager[T]) -> AbstractAsyncContextManager[T]:
        bridged: AbstractAsyncContextManager[T] = self._bridge.scope(scope)
        return bridged

    def from_client(self, function: Callable[[], object]) -> None:
        with suppress(RuntimeError):  # the loop is closed
            self._loop.call_soon_threadsafe(function)
