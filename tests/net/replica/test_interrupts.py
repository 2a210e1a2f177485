"""Tests for a KeyboardInterrupt that arrives just before a task parks."""

from __future__ import annotations

import signal
from collections.abc import Awaitable, Callable, Iterator
from typing import Any

import pytest
import trio
import trio.lowlevel

from tercet.net.common.wakeup import WaitList, Waker
from tercet.net.real.thread_pool import DiskThreads


@pytest.fixture(autouse=True)
def ctrl_c() -> Iterator[None]:
    """Install the default SIGINT handler, however the tests were started."""
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    yield
    signal.signal(signal.SIGINT, before)


@pytest.mark.parametrize(
    "sleep", [lambda: Waker().sleep(), lambda: WaitList().sleep(), lambda: DiskThreads(1).run(lambda: None)]
)
def test_keyboard_interrupt_is_deferred_until_the_task_has_parked(
    sleep: Callable[[], Awaitable[None]], monkeypatch: pytest.MonkeyPatch
) -> None:
    slept: list[str] = []
    wait = trio.lowlevel.wait_task_rescheduled

    async def interrupted(abort: Any) -> Any:
        signal.raise_signal(signal.SIGINT)
        slept.append("yes")
        return await wait(abort)

    async def main() -> None:
        await sleep()

    monkeypatch.setattr(trio.lowlevel, "wait_task_rescheduled", interrupted)
    with pytest.raises(KeyboardInterrupt):
        trio.run(main)
    assert slept == ["yes"]
