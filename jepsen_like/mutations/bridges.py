"""Planted bugs in the bridges of the asyncio client and the blocking client."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from tercet.net.client.bridges import asyncio_bridge, blocking_bridge
from tercet.net.client.bridges.asyncio_cancellation import RepeatedCancellation
from tercet.net.client.bridges.trio_thread import BlockingWait, Operation

from .mutation import Mutation, replaced


async def _next_without_buffer(self: asyncio_bridge.AsyncioProxy) -> Any:
    return await self._thread.run(partial(anext, self._target))


def _wait_despite_loss(
    self: blocking_bridge._Session,
    operation: Operation,
    ready: Callable[[], bool],
    wait: BlockingWait | None = None,
) -> None:
    self.check_may_block()
    (wait or BlockingWait(self)).run(operation, operation.start, ready)


MUTATIONS = (
    Mutation(
        "asyncio-cancels-once",
        "Tercet, CPython 86296",
        "On asyncio, the body of a lost lock or leadership is cancelled only once.",
        "a deposed holder that stops a helper task, or whose `wait_for` drops the cancellation",
        partial(replaced, RepeatedCancellation, "_repeat", RepeatedCancellation._cancel),
        world="simulated",
    ),
    Mutation(
        "asyncio-timeout-drops-event",
        "Tercet",
        "On asyncio, a watch forgets the event that a cancelled read has received.",
        "an event and a timeout that arrive in the same iteration of the loop",
        partial(replaced, asyncio_bridge.AsyncioProxy, "__anext__", _next_without_buffer),
        world="simulated",
    ),
    Mutation(
        "blocking-call-ignores-loss",
        "planted to test the workload client-bridges",
        "The calls of a blocking thread succeed although that thread has lost its lock.",
        "a deposed holder that keeps calling the client",
        partial(replaced, blocking_bridge._Session, "start_and_wait", _wait_despite_loss),
        world="simulated",
    ),
)
