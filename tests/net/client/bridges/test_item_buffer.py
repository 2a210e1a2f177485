"""A step that takes a received item skips the Trio thread, but not the checks of a call. Threads are real."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, contextmanager, nullcontext, suppress
from itertools import chain, islice
from math import inf
from types import SimpleNamespace
from typing import Any

import anyio
import pytest
import trio

from tercet.net.client.bridges import asyncio_bridge
from tercet.net.client.bridges.asyncio_bridge import BUSY_SECONDS_MAX, ITEMS_PER_YIELD, AsyncioScope
from tercet.net.client.bridges.blocking_bridge import BlockingProxy, Connector
from tercet.net.client.rpc.batches import BatchedIterator
from tercet.net.client.rpc.lifetime import CannotWait

TIMEOUT = 20.0  # seconds; only a failing test waits so long
BATCH = 1000


class Lost(Exception):
    """The error of a scope that was lost."""


class Numbers(BatchedIterator[int]):
    """Counts from 0 to ``end``, which is excluded."""

    def __init__(self, end: float) -> None:
        super().__init__()
        self._next = 0
        self._end = end

    async def __anext__(self) -> int:
        return await self._next_item()

    async def _refill(self) -> None:
        await trio.lowlevel.checkpoint()
        if self._next >= self._end:
            raise StopAsyncIteration
        self._batch.extend(range(self._next, self._next + BATCH))
        self._next += BATCH


class Service:
    _can_be_lost = False

    async def __aenter__(self) -> Service:
        return self

    async def __aexit__(self, *_: object) -> None:
        pass

    def numbers(self, end: float = inf) -> Numbers:
        return Numbers(end)

    @asynccontextmanager
    async def lock(self) -> AsyncIterator[Any]:
        """Yield a handle. Like a real one, it shows a loss before Trio cancels the scope."""
        handle = SimpleNamespace(lost=False)

        async def cancel_on_loss() -> None:
            while not handle.lost:  # noqa: ASYNC110 - another thread sets it
                await trio.sleep(0.05)
            nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(cancel_on_loss)
            yield handle
        raise Lost


def on_asyncio(test: Callable[[Any, Any], Awaitable[None]]) -> Callable[[], None]:
    """Turn a function of the service and of an iterator that has delivered 0 into a test."""

    async def main() -> None:
        async with asyncio.timeout(TIMEOUT), AsyncioScope(Service()) as service:
            numbers = service.numbers()
            assert await anext(numbers) == 0
            await test(service, numbers)

    def run() -> None:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(
                asyncio_bridge, "BUSY_SECONDS_MAX", inf
            )  # a busy host must not hide a missing check
            asyncio.run(main())

    return run


@contextmanager
def blocking_service() -> Iterator[Any]:
    connector = Connector(nullcontext, TIMEOUT)
    try:
        yield BlockingProxy(connector, lambda _: Service())
    finally:
        connector.close()


@on_asyncio
async def test_busy_iterator_yields_to_other_callbacks(_: Any, numbers: Any) -> None:
    for _ in range(20):
        has_yielded = asyncio.Event()
        asyncio.get_running_loop().call_soon(has_yielded.set)
        for _ in range(ITEMS_PER_YIELD):
            await anext(numbers)
        assert has_yielded.is_set()


def test_slow_body_does_not_delay_a_timeout() -> None:
    async def main() -> None:
        async with AsyncioScope(Service()) as service:
            numbers = service.numbers()
            await anext(numbers)
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(BUSY_SECONDS_MAX):
                    time.sleep(2 * BUSY_SECONDS_MAX)  # noqa: ASYNC251 - the body's work
                    await anext(numbers)
            assert await anext(numbers) == 1

    asyncio.run(main())


@on_asyncio
async def test_step_in_a_cancelled_anyio_scope_takes_no_item(_: Any, numbers: Any) -> None:
    with anyio.CancelScope() as scope:
        scope.cancel()
        await anext(numbers)
    assert scope.cancelled_caught
    assert await anext(numbers) == 1


@on_asyncio
async def test_step_with_a_pending_cancellation_takes_no_item(_: Any, numbers: Any) -> None:
    async def consume() -> None:
        task.cancel()
        await anext(numbers)

    task = asyncio.create_task(consume())
    await asyncio.wait([task])
    assert task.cancelled()
    assert await anext(numbers) == 1


@on_asyncio
async def test_step_in_a_lost_scope_takes_no_item(service: Any, numbers: Any) -> None:
    with pytest.raises(Lost):
        async with service.lock() as held:
            held.lost = True
            await anext(numbers)
    assert await anext(numbers) == 1


def test_blocking_step_in_a_lost_scope_takes_no_item() -> None:
    with blocking_service() as service:
        numbers = service.numbers()
        assert next(numbers) == 0
        with pytest.raises(Lost), service.lock() as held:
            held.lost = True
            next(numbers)
        assert next(numbers) == 1


def test_closed_client_delivers_no_item_on_asyncio(monkeypatch: pytest.MonkeyPatch) -> None:
    async def main() -> None:
        async with AsyncioScope(Service()) as service:
            numbers = service.numbers()
            await anext(numbers)
        with pytest.raises(RuntimeError, match="the client is closed"):
            await anext(numbers)

    monkeypatch.setattr(asyncio_bridge, "BUSY_SECONDS_MAX", inf)
    asyncio.run(main())


@on_asyncio
async def test_tasks_that_share_an_iterator_get_each_item_once(service: Any, _: Any) -> None:
    async def consume() -> list[int]:
        return [number async for number in numbers]

    numbers = service.numbers(20 * BATCH)
    shares = await asyncio.gather(*(consume() for _ in range(4)))
    assert sorted(chain(*shares)) == list(range(20 * BATCH))
    assert all(shares)


def test_threads_that_share_an_iterator_get_each_item_once() -> None:
    with blocking_service() as service, ThreadPoolExecutor(4) as threads:
        shares: list[list[int]] = list(threads.map(list, [service.numbers(100 * BATCH)] * 4))
    assert sorted(chain(*shares)) == list(range(100 * BATCH))


@pytest.mark.costly
@pytest.mark.skipif(not hasattr(signal, "setitimer"), reason="needs interval timers")
def test_interrupts_lose_and_repeat_no_item() -> None:
    delivered: list[int] = []
    previous_handler = signal.signal(signal.SIGPROF, signal.default_int_handler)
    try:
        with blocking_service() as service:
            numbers = service.numbers()
            for _ in range(100):
                with suppress(KeyboardInterrupt):
                    signal.setitimer(signal.ITIMER_PROF, 0.001)
                    delivered.extend(islice(numbers, 1000 * BATCH))
                    signal.setitimer(signal.ITIMER_PROF, 0)  # a finalizer may have swallowed the interrupt
    finally:
        signal.setitimer(signal.ITIMER_PROF, 0)
        signal.signal(signal.SIGPROF, previous_handler)
    assert delivered and delivered == list(range(len(delivered)))


async def _fork_on_asyncio(_: Any, numbers: Any) -> None:
    if os.fork() == 0:
        with suppress(CannotWait):
            asyncio.run(anext(numbers))
            os._exit(1)
        os._exit(0)
    assert os.wait()[1] == 0  # noqa: ASYNC222 - the child exits immediately


def fork_with_received_items() -> None:
    """In a process of its own: check that a child does not repeat the items of its parent."""
    on_asyncio(_fork_on_asyncio)()
    with blocking_service() as service:
        numbers = service.numbers()
        next(numbers)
        if os.fork() == 0:
            with suppress(CannotWait):
                next(numbers)
                os._exit(1)
            os._exit(0)
        assert os.wait()[1] == 0


@pytest.mark.costly
@pytest.mark.skipif(not hasattr(os, "fork"), reason="needs fork")
def test_forked_child_gets_no_item_of_its_parent() -> None:
    program = f"import runpy; runpy.run_path({__file__!r})['fork_with_received_items']()"
    subprocess.run([sys.executable, "-c", program], check=True, timeout=3 * TIMEOUT)
