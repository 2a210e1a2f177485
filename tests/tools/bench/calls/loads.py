"""The loads of every system, and the methods that they call."""

from __future__ import annotations

import os
import time
from collections.abc import AsyncIterator, Sequence
from statistics import median
from typing import Final, NamedTuple, Protocol

import anyio

import tercet

from tests.tools.bench.features.stopwatch import Stopwatch

CALLERS: Final = 64
SMALL: Final = b"x" * 32
LARGE: Final = os.urandom(1_000_000)


class Load(NamedTuple):
    title: str
    repeats: int  # calls or items


LOADS: Final = {
    "one": Load("One caller", 1000),
    "many": Load(f"{CALLERS} callers", 100 * CALLERS),
    "stream": Load("Stream item", 50_000),
    "large": Load("1 MB", 50),
    "cancel": Load("Cancellation", 30),
}


class Service:
    """What the callee of each system serves."""

    def __init__(self) -> None:
        self._is_hanging = False
        self._cancelled_at = 0.0

    @tercet.remote
    async def size(self, data: bytes) -> int:
        return len(data)

    @tercet.remote
    async def lines(self, count: int) -> AsyncIterator[str]:
        for _ in range(count):
            yield "a line of progress"

    @tercet.remote
    async def hang(self) -> None:
        self._is_hanging = True
        try:
            await anyio.sleep_forever()
        finally:
            self._cancelled_at = time.monotonic()
            self._is_hanging = False

    @tercet.remote
    async def state(self) -> tuple[bool, float]:
        return self._is_hanging, self._cancelled_at


class Stub(Protocol):
    """A system's way to call a ``Service``."""

    async def size(self, data: bytes) -> int: ...

    async def count_lines(self, count: int) -> int: ...

    async def hang(self) -> None: ...

    async def state(self) -> tuple[bool, float]: ...


class Caller:
    """The methods of a calling node."""

    def __init__(self, stub: Stub) -> None:
        self._stub = stub

    async def sample(self, load: str, count: int, pids: Sequence[int]) -> float:
        """Return the CPU seconds of a call, here and in ``pids``, or the delay of a cancellation."""
        if load == "cancel":
            return median([await self._cancel() for _ in range(count)])
        stopwatch = Stopwatch(pids)
        with stopwatch:
            if load == "stream":
                assert await self._stub.count_lines(count) == count
            elif load == "many":
                async with anyio.create_task_group() as callers:
                    for _ in range(CALLERS):
                        callers.start_soon(self._repeat, SMALL, count // CALLERS)
            else:
                await self._repeat(LARGE if load == "large" else SMALL, count)
        return sum(stopwatch.sample) / count

    async def _repeat(self, data: bytes, count: int) -> None:
        for _ in range(count):
            assert await self._stub.size(data) == len(data)

    async def _cancel(self) -> float:
        """Return the seconds from a cancellation until the callee's ``finally`` clause runs."""
        async with anyio.create_task_group() as call:
            call.start_soon(self._stub.hang)
            await self._wait_until(is_hanging=True)
            started_at = time.monotonic()
            call.cancel_scope.cancel()
        return await self._wait_until(is_hanging=False) - started_at

    async def _wait_until(self, *, is_hanging: bool) -> float:
        with anyio.fail_after(60):
            while True:
                await anyio.sleep(0.003)
                state, cancelled_at = await self._stub.state()
                if state == is_hanging:
                    return cancelled_at


class Idle:
    """The methods of a node that only serves or relays."""

    async def ready(self) -> None:
        """Return once the node has started."""
