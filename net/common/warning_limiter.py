"""Limit the rate of warnings and errors in a log. Every ``Probe`` does so, and its callers need not.

The first line with a message starts an interval. Within it, ``LINES_MAX`` lines with that message are logged,
and no two with the same fields. Each pause in them allows ``LINES_PER_PAUSE`` more, so that a past burst
hides no later event. After the interval, one line reports how many were suppressed. So a frequent message
hides no other message, and a lasting cause, such as one peer that is down, hides no other cause.

A limiter suppresses lines only within ``WarningLimiter.limiting``, which also writes the summaries. So no
line is suppressed without a task that reports it.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Hashable, Mapping
from contextlib import AbstractContextManager, asynccontextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from math import inf
from typing import Final, NamedTuple, Protocol

import trio

from .tasks import in_background
from .wakeup import WaitList

INTERVAL_SECONDS: Final = 30.0  # Fixed: affects only the log.
LINES_MAX: Final = 10
PAUSE_SECONDS: Final = 1.25  # Fixed: affects only the log.
LINES_PER_PAUSE: Final = 3
#: The number of messages with an interval of their own. Further ones share that of ``_OTHER_MESSAGES``.
MESSAGES_MAX: Final = 256
SUMMARY: Final = "suppressed repeated log lines"
_OTHER_MESSAGES: Final = "(other messages)"
_LIMITED_LEVELS: Final = ("warn", "error")
#: These fields are not compared, because a client that reconnects has another port each time.
_ADDRESS_FIELDS: Final = ("remote", "remote-addr")


@dataclass(slots=True)
class _Interval:
    level: str
    ends_at: float
    logged_fields: list[dict[str, object]] = field(default_factory=list)
    suppressed: int = 0
    lines_max: int = LINES_MAX
    last_line_at: float = 0.0  # logged or suppressed


class _Clock(Protocol):
    """A part of ``net.world.Clock``, which is in a higher layer."""

    def monotonic(self) -> float: ...

    def timeout(self, seconds: float) -> AbstractContextManager[trio.CancelScope]: ...


class _Block(NamedTuple):
    """An open block of ``WarningLimiter.limiting``."""

    clock: _Clock
    loop: trio.lowlevel.TrioToken


class WarningLimiter:
    """Decides which lines of one log are written. Any thread may call it; a race can only miscount lines.

    Args:
        write: Logs a summary without a limit. It takes the level, the message and the fields.
    """

    def __init__(self, write: Callable[[str, str, dict[str, object]], None]) -> None:
        self._write = write
        self._intervals: dict[Hashable, _Interval] = {}  # by message
        self._block: _Block | None = None
        self._open_blocks = 0  # servers that share a log each open one
        self._summary_added = WaitList()

    @asynccontextmanager
    async def limiting(self, clock: _Clock) -> AsyncIterator[None]:
        """Limit lines during the body. Write each summary when it is due, and the rest at the exit."""
        self._block = _Block(clock, trio.lowlevel.current_trio_token())
        self._open_blocks += 1
        try:
            async with in_background(partial(self._write_summaries, clock), shield=True):
                yield
        finally:
            self._open_blocks -= 1
            if not self._open_blocks:
                self._block = None
            self._end_intervals(until=inf)

    def try_admit(self, level: str, message: Hashable, fields: Mapping[str, object]) -> bool:
        """Count a line, and return whether to write it. Only the levels warn and error are limited.

        A summary shows ``str(message)``.
        """
        block = self._block
        if block is None or level not in _LIMITED_LEVELS:
            return True
        if self.try_suppress(message):
            return False
        now = block.clock.monotonic()
        self._end_intervals(until=now)
        if message not in self._intervals and len(self._intervals) >= MESSAGES_MAX:
            message = _OTHER_MESSAGES
        interval = self._intervals.setdefault(message, _Interval(level, now + INTERVAL_SECONDS))
        compared = {name: value for name, value in fields.items() if name not in _ADDRESS_FIELDS}
        interval.last_line_at = now
        if len(interval.logged_fields) >= interval.lines_max or compared in interval.logged_fields:
            self._count_suppressed(interval, block)
            return False
        interval.logged_fields.append(compared)
        return True

    def try_suppress(self, message: Hashable) -> bool:
        """If ``message`` has reached its limit, count a suppressed line and return True.

        Call this before building the fields of a warning that every request can cause.
        """
        block = self._block
        interval = self._intervals.get(message)
        if block is None or interval is None:
            return False
        now = block.clock.monotonic()
        if now >= interval.ends_at:
            return False
        if now - interval.last_line_at >= PAUSE_SECONDS:
            interval.lines_max = max(interval.lines_max, len(interval.logged_fields) + LINES_PER_PAUSE)
        interval.last_line_at = now
        if len(interval.logged_fields) < interval.lines_max:
            return False
        self._count_suppressed(interval, block)
        return True

    def _count_suppressed(self, interval: _Interval, block: _Block) -> None:
        is_first = not interval.suppressed
        interval.suppressed += 1
        if not is_first:
            return
        if trio.lowlevel.in_trio_run() and trio.lowlevel.current_trio_token() is block.loop:
            self._summary_added.wake()
        else:
            with suppress(trio.RunFinishedError):
                block.loop.run_sync_soon(self._summary_added.wake)

    async def _write_summaries(self, clock: _Clock) -> None:
        """Run until cancelled. While no line is suppressed, this task has no timer."""
        while True:
            intervals = self._intervals.copy().values()
            due_at = min((interval.ends_at for interval in intervals if interval.suppressed), default=inf)
            with clock.timeout(due_at - clock.monotonic()) as timeout:
                await self._summary_added.sleep()
            if timeout.cancelled_caught:
                self._end_intervals(until=due_at)  # the clock may show slightly less, because of rounding

    def _end_intervals(self, until: float) -> None:
        for message, interval in self._intervals.copy().items():
            if interval.ends_at > until:
                continue
            ended = self._intervals.pop(message, None)  # None: another thread has ended it
            if ended is not None and ended.suppressed:
                self._write(ended.level, SUMMARY, {"message": str(message), "suppressed": ended.suppressed})
