"""Several observers share the hook for asyncio's callbacks."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import closing

import pytest

from tercet.sim.testbed.callbacks import observing_callbacks


@pytest.fixture
def loop() -> Iterator[asyncio.AbstractEventLoop]:
    with closing(asyncio.new_event_loop()) as loop:
        yield loop


def test_nested_observers_surround_a_callback_and_are_removed(loop: asyncio.AbstractEventLoop) -> None:
    calls: list[str] = []
    handle = asyncio.Handle(calls.append, ["callback"], loop)
    with (
        observing_callbacks(after=lambda _: calls.append("after")),
        observing_callbacks(before=lambda _: calls.append("before")),
    ):
        handle._run()
    handle._run()
    assert calls == ["before", "callback", "after", "callback"]


def test_library_can_call_the_method_through_the_class(loop: asyncio.AbstractEventLoop) -> None:
    calls: list[str] = []
    with observing_callbacks(before=lambda _: calls.append("before")):
        asyncio.Handle._run(asyncio.Handle(calls.append, ["callback"], loop))
    assert calls == ["before", "callback"]
