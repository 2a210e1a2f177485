"""Decide when a node starts its runs.

A row is retried after an exponential backoff. That alone would not bound the rate of retries, which grows
with the number of rows. So a node also throttles its retries while they do not succeed.

Tasks that start together can occupy the event loop until the lease expires, and would do so again under each
new lease. So a lost lease begins a slow start, in which the number of running tasks grows at a fixed rate.
"""

from __future__ import annotations

from collections.abc import Callable
from math import inf
from typing import Final, NamedTuple

import trio

from tercet.net.common.task_events import Reason

from ...rpc.client import RpcClient

#: The longest pause before the first retry of a row, which then doubles up to the maximum.
PAUSE_SECONDS: Final = 0.25
PAUSE_SECONDS_MAX: Final = 4.0
THROTTLED_RETRIES_PER_SECOND: Final = 50
SLOW_STARTS_PER_SECOND: Final = 50
#: A slow start ends once the number of running tasks has reached no new maximum for this long.
SLOW_START_SECONDS: Final = 60.0  # Fixed: it only limits a rate.


class _Backoff(NamedTuple):
    pause: float  # without its jitter
    due_at: float


class Pacer:
    """Paces the starts of one node, whose tasks ``count_running`` counts. Times are in monotonic seconds."""

    def __init__(self, client: RpcClient, count_running: Callable[[], int]) -> None:
        self._client = client
        self._clock = client.world.clock
        self._count_running = count_running
        # These outlast a claim, or a row that makes its node release it would never pause.
        self._backoffs: dict[bytes, _Backoff] = {}
        self._retry_lock = trio.StrictFIFOLock()
        self._last_retry_at = -inf
        self._throttled_until = -inf
        self._start_lock = trio.StrictFIFOLock()
        self._slow_until = -inf
        self._allowed_tasks = 0  # during a slow start

    async def wait_for_turn(self, row: bytes) -> None:
        """Wait until a row may start. At most one call returns in each iteration of the event loop."""
        clock = self._clock
        if backoff := self._backoffs.get(row):
            await self._sleep_until(backoff.due_at)
            async with self._retry_lock:
                next_retry_at = self._last_retry_at + 1 / THROTTLED_RETRIES_PER_SECOND
                await self._sleep_until(min(next_retry_at, self._throttled_until))
                self._last_retry_at = clock.monotonic()
        async with self._start_lock:
            await self._client.wait_for_application()  # on asyncio, the tasks occupy another thread
            if clock.monotonic() < self._slow_until and self._count_running() >= self._allowed_tasks:
                await clock.sleep(1 / SLOW_STARTS_PER_SECOND)
                self._allowed_tasks += 1
                self._slow_until = clock.monotonic() + SLOW_START_SECONDS

    def record_run(self, row: bytes, reason: Reason | None, started_at: float, ended_at: float) -> None:
        """Set the pause after a run of a row that still exists. A ``reason`` of None is a cancellation."""
        is_long = ended_at - started_at >= PAUSE_SECONDS_MAX
        if is_long:
            self.reset_backoff(row)
        if reason is Reason.FAILED or (reason is Reason.RETURNED and not is_long):
            last = self._backoffs.get(row)
            pause = PAUSE_SECONDS if last is None else min(2 * last.pause, PAUSE_SECONDS_MAX)
            jitter = self._client.world.rng.stream("backoff").random()
            self._backoffs[row] = _Backoff(pause, ended_at + pause * (1 - jitter / 2))
            self._throttled_until = max(self._throttled_until, ended_at + PAUSE_SECONDS_MAX)

    def reset_backoff(self, row: bytes) -> None:
        self._backoffs.pop(row, None)

    def begin_slow_start(self) -> None:
        self._allowed_tasks = 0
        self._slow_until = self._clock.monotonic() + SLOW_START_SECONDS

    async def _sleep_until(self, deadline: float) -> None:
        if (seconds := deadline - self._clock.monotonic()) > 0:
            await self._clock.sleep(seconds)
