"""A single cancellation of a task that is inside one of AnyIO's shields, on a real asyncio loop."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress

import anyio
import pytest

from tercet.net.client.bridges.asyncio_cancellation import open_cancellation

TIMEOUT = 10
#: Calls its argument once it is inside a shield.
Work = Callable[[Callable[[], object]], Awaitable[None]]


def cancel_once_during(work: Work, cleanup: Callable[[], Awaitable[None]]) -> None:
    async def run_task() -> None:
        cancellation = open_cancellation()
        loop = asyncio.get_running_loop()
        try:
            await work(lambda: loop.call_soon_threadsafe(cancellation.cancel_once))
        finally:
            await cleanup()
            cancellation.stop()

    with pytest.raises(asyncio.CancelledError):
        asyncio.run(run_task())


def test_thread_that_has_noticed_the_cancellation_is_followed_by_no_other() -> None:
    steps = []

    def poll(cancel: Callable[[], object]) -> None:
        cancel()
        for _ in range(TIMEOUT * 1000):
            anyio.from_thread.check_cancelled()
            time.sleep(0.001)

    async def cleanup() -> None:
        await asyncio.sleep(0.001)
        steps.append("cleaned up")

    cancel_once_during(lambda cancel: anyio.to_thread.run_sync(poll, cancel), cleanup)
    assert steps == ["cleaned up"]


def test_shield_of_a_lost_block_does_not_delay_the_cancellation() -> None:
    async def work(cancel: Callable[[], object]) -> None:
        # With hand-over-hand locking, the lost block ends first, and its scopes remain as a shield.
        lost = open_cancellation()
        open_cancellation()
        asyncio.get_running_loop().call_soon(lost.start)
        with suppress(asyncio.CancelledError):
            await asyncio.sleep(TIMEOUT)
        lost.stop()
        cancel()
        await asyncio.sleep(TIMEOUT)
        pytest.fail("the task was not cancelled")

    cancel_once_during(work, anyio.lowlevel.cancel_shielded_checkpoint)
