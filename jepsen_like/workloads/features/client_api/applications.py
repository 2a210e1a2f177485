"""Applications that use the client on asyncio or in blocking code, for the workload ``client-bridges``.

An application is a simulated thread of a client's process, so faults pause and kill it with that process. It
runs the async functions that the workload passes to it, one at a time: either in the main task of an asyncio
loop, or without any loop. In the second case the client's methods block, so the function never suspends.
The checks of the Trio client therefore run unchanged in both.
"""

from __future__ import annotations

import asyncio
import time
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from contextlib import AbstractAsyncContextManager, ExitStack, asynccontextmanager, nullcontext, suppress
from functools import partial
from random import Random
from typing import Any, Final, Self, TypeVar, cast

import outcome
import trio

from tercet.core.errors import TercetError
from tercet.net.client.bridges.asyncio_cancellation import IGNORES_ANYIO
from tercet.net.client.bridges.blocking_bridge import BlockingProxy
from tercet.net.client.bridges.sync import SyncClient
from tercet.net.client.client import Client
from tercet.net.client.holding.fencing import UNFENCED
from tercet.net.common.tasks import in_background

T = TypeVar("T")
#: One round of a holder's loop, which takes about ``_STEP_SECONDS``. It may write the key that it is given.
#: That write is unfenced, so that only the client can stop a former holder.
Step = Callable[[Any, str], Awaitable[None]]

#: A blocking body notices a loss this much later. It is far below the margin of a lease, 10% of its TTL.
_STEP_SECONDS: Final = 0.06
_CALL_SECONDS: Final = 0.5  # the application's own timeout for a call
_BUSY_SECONDS: Final = 0.02  # for which another callback occupies the loop while a read waits
#: The async methods that the checks call: of a client or a handle, and of a transaction.
_ASYNC_METHODS: Final = ("put", "proclaim")
_ASYNC_TRANSACTION_METHODS: Final = ("get", "range")


class Application(ABC):
    """A thread that runs functions for a Trio task. Only ``running`` and ``run`` are called on Trio."""

    #: The client's name in histories.
    client_name: str
    #: The bodies that a holder can repeat.
    steps: tuple[Step, ...]

    def __init__(self, rng: Random) -> None:
        self._rng = rng
        self._send_function, self._functions = trio.open_memory_channel[Callable[[], Awaitable[Any]]](1)
        self._send_result, self._results = trio.open_memory_channel[outcome.Outcome[Any]](1)

    @asynccontextmanager
    async def running(self) -> AsyncIterator[Self]:
        """Start the thread, and wait for its end at the exit."""
        async with in_background(self._run_thread):
            with self._send_function:
                yield self

    async def run(self, function: Callable[..., Awaitable[T]], *arguments: object) -> T:
        """Run a function in the application, and return its result. A cancellation waits for it."""
        self._send_function.send_nowait(partial(function, *arguments))
        with trio.CancelScope(shield=True):
            result: outcome.Outcome[T] = await self._results.receive()
        return result.unwrap()

    async def _run_thread(self) -> None:
        with self._send_result:  # ends the wait in ``run`` if the process is killed
            await trio.to_thread.run_sync(self._main)

    async def _serve(self) -> None:
        while (function := await self._wait_for_function()) is not None:
            result = await outcome.acapture(function)
            trio.from_thread.run_sync(self._send_result.send_nowait, result)

    def _receive_function(self) -> Callable[[], Awaitable[Any]] | None:
        """Block until ``run`` is called. Return None at the exit of ``running``."""
        with suppress(trio.EndOfChannel):
            return trio.from_thread.run(self._functions.receive)
        return None

    @abstractmethod
    def _main(self) -> None:
        """Run ``_serve`` to its end."""

    @abstractmethod
    async def _wait_for_function(self) -> Callable[[], Awaitable[Any]] | None:
        """Call ``_receive_function``."""

    @abstractmethod
    def connect(self, create: Callable[[], Client]) -> AbstractAsyncContextManager[Client]:
        """Return the scope of a client, as ``tercet.connect`` or ``tercet.connect_sync`` does."""

    @abstractmethod
    def timeout(self, seconds: float) -> AbstractAsyncContextManager[object]:
        """Return a scope that raises ``TimeoutError`` after ``seconds``, if its body can be cancelled."""

    @abstractmethod
    async def read(self, stream: Any, seconds: float) -> Any:
        """Return the next item of a watch or a view, or raise ``TimeoutError`` after about ``seconds``."""


# -- asyncio --------------------------------------------------------------------------------------


def _occupy_loop(seconds: float) -> None:
    """Block the loop at its next iteration, as a computation does.

    Computing takes no virtual time. Without this, a result and a cancellation would never arrive together.
    """
    asyncio.get_running_loop().call_soon(time.sleep, seconds)


async def _sleep(db: Client, key: str) -> None:
    await asyncio.sleep(_STEP_SECONDS)


async def _write_with_wait_for(db: Client, key: str) -> None:
    """Before Python 3.12, ``wait_for`` drops a cancellation that arrives together with the result."""
    write = asyncio.ensure_future(db.put(key, "", held=UNFENCED))
    _occupy_loop(_STEP_SECONDS)
    with suppress(TimeoutError):
        await asyncio.wait_for(write, _CALL_SECONDS)


async def _stop_helper(db: Client, key: str) -> None:
    """Stop a task in the usual way, which also suppresses a cancellation of the caller."""

    async def help_until_cancelled() -> None:
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(_STEP_SECONDS)

    helper = asyncio.create_task(help_until_cancelled())
    await asyncio.sleep(0)
    helper.cancel()
    with suppress(asyncio.CancelledError):
        await helper


async def _time_out(db: Client, key: str) -> None:
    """Let a timeout expire, whose cancellation can arrive together with that of the lock."""
    with suppress(TimeoutError):
        async with asyncio.timeout(_STEP_SECONDS / 2):
            _occupy_loop(_STEP_SECONDS)
            await asyncio.Event().wait()


async def _run_task_group(db: Client, key: str) -> None:
    async def read() -> None:
        with suppress(TercetError):
            await db.get(key)

    async with asyncio.TaskGroup() as group:
        group.create_task(read())
        group.create_task(asyncio.sleep(_STEP_SECONDS))


class AsyncioApplication(Application):
    """An application with the standard library's event loop."""

    client_name = "the asyncio client"
    steps = (_sleep, _write_with_wait_for, _stop_helper, _time_out, _run_task_group)

    def _main(self) -> None:
        IGNORES_ANYIO.set(True)
        asyncio.run(self._serve())

    async def _wait_for_function(self) -> Callable[[], Awaitable[Any]] | None:
        return await asyncio.to_thread(self._receive_function)

    def connect(self, create: Callable[[], Client]) -> AbstractAsyncContextManager[Client]:
        return create()

    def timeout(self, seconds: float) -> AbstractAsyncContextManager[object]:
        return asyncio.timeout(seconds)

    async def read(self, stream: Any, seconds: float) -> Any:
        if self._rng.random() < 0.5:
            # The bridge keeps an item that arrives together with this timeout, for the read below.
            with suppress(TimeoutError):
                async with asyncio.timeout(_BUSY_SECONDS / 2):
                    _occupy_loop(_BUSY_SECONDS)
                    return await anext(stream)
        return await asyncio.wait_for(anext(stream), seconds)


# -- blocking code --------------------------------------------------------------------------------


def _run_without_loop(coroutine: Coroutine[Any, Any, T]) -> T:
    """Return the result of a coroutine that never suspends."""
    try:
        coroutine.send(None)
    except StopIteration as end:
        return cast("T", end.value)
    raise AssertionError(f"{coroutine!r} has suspended in a blocking application")


class _AsyncSyntax:
    """Gives an object of the blocking client the signatures of its async class. Every call still blocks."""

    def __init__(self, blocking: Any, async_methods: tuple[str, ...] = _ASYNC_METHODS) -> None:
        self.blocking = blocking
        self._async_methods = async_methods
        self._entered = ExitStack()

    def __getattr__(self, name: str) -> Any:
        """Return an attribute of the blocking object. Wrap a method, and make it async if it is listed."""
        attribute = getattr(self.blocking, name)
        if not callable(attribute):
            return attribute

        def call(*arguments: Any, **options: Any) -> Any:
            return _with_async_syntax(attribute(*arguments, **_blocking_options(options)))

        async def async_call(*arguments: Any, **options: Any) -> Any:
            return call(*arguments, **options)

        return async_call if name in self._async_methods else call

    async def transaction(self, function: Callable[[Any], Coroutine[Any, Any, T]], **options: Any) -> Any:
        def plain_function(txn: object) -> T:
            return _run_without_loop(function(_AsyncSyntax(txn, _ASYNC_TRANSACTION_METHODS)))

        return self.blocking.transaction(plain_function, **_blocking_options(options))

    async def __aenter__(self) -> Any:
        return _with_async_syntax(self._entered.enter_context(self.blocking))

    async def __aexit__(self, *error: Any) -> bool | None:
        return self._entered.__exit__(*error)


def _with_async_syntax(value: object) -> Any:
    return _AsyncSyntax(value) if isinstance(value, BlockingProxy | SyncClient) else value


def _blocking_options(options: dict[str, Any]) -> dict[str, Any]:
    return {
        name: value.blocking if isinstance(value, _AsyncSyntax) else value for name, value in options.items()
    }


async def _sleep_in_client(db: _AsyncSyntax, key: str) -> None:
    db.blocking.sleep(_STEP_SECONDS)


async def _write_and_compute(db: _AsyncSyntax, key: str) -> None:
    db.blocking.put(key, "", held=UNFENCED)
    time.sleep(_STEP_SECONDS)  # noqa: ASYNC251 - this thread has no loop


class BlockingApplication(Application):
    """An application without an event loop."""

    client_name = "the blocking client"
    steps = (_sleep_in_client, _write_and_compute)

    def _main(self) -> None:
        _run_without_loop(self._serve())

    async def _wait_for_function(self) -> Callable[[], Awaitable[Any]] | None:
        return self._receive_function()

    def connect(self, create: Callable[[], Client]) -> AbstractAsyncContextManager[Client]:
        return _AsyncSyntax(SyncClient(create))

    def timeout(self, seconds: float) -> AbstractAsyncContextManager[object]:
        return nullcontext()

    async def read(self, stream: Any, seconds: float) -> Any:
        return stream.blocking.next(timeout=seconds)
