"""The log of a block of ``Client.spread`` or ``Client.work``.

Each failure gets a record or is counted in a summary. Handlers see the context variables of the task that a
record is about, and otherwise those of the block.
"""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator
from contextlib import AbstractContextManager, asynccontextmanager
from contextvars import Context, ContextVar, copy_context
from dataclasses import dataclass, field
from math import inf
from typing import Any, Final

import trio

from tercet.net.common.task_events import ASYNCIO_CONTEXT
from tercet.net.common.tasks import in_background
from tercet.net.common.user_errors import exc_info_of
from tercet.net.common.wakeup import Waker
from tercet.net.common.warning_limiter import WarningLimiter
from tercet.net.world import Clock

from ..holding.handle import LockHandle
from .task_errors import ErrorSource

#: A cancelled task that takes longer to end is logged.
SLOW_CLEANUP_SECONDS: Final = 1.0  # Fixed: it ends no cleanup.


@dataclass(frozen=True, slots=True)
class _Warning:
    """Warnings with the same template share a limit. Their summary shows the text of the first."""

    template: str
    text: str = field(compare=False)

    def __str__(self) -> str:
        return self.text


class _RunningTask:
    """An entry of ``running`` during a ``with`` block.

    ``contextmanager`` would assign to the task's exception, which fails if that is a frozen dataclass.
    """

    def __init__(self, running: dict[LockHandle, _RunningTask], held: LockHandle, name: str) -> None:
        self._running = running
        self._held = held
        self.name = name
        self.context = trio.lowlevel.current_task().context
        self.reason = ""  # of its cancellation
        self.due_at = inf  # of its warning, on the monotonic clock

    def __enter__(self) -> None:
        self._running[self._held] = self

    def __exit__(self, *_: object) -> None:
        del self._running[self._held]


class TaskLog:
    """Writes to the current value of ``logger``. ``block`` names the block in summaries."""

    def __init__(self, clock: Clock, logger: ContextVar[logging.Logger], block: str) -> None:
        self._clock = clock
        self._logger = logger
        self._block = block
        self._limiter = WarningLimiter(self._write_summary)
        self._block_context = Context()
        self._running: dict[LockHandle, _RunningTask] = {}
        self._next_due_at = inf  # no expected end is earlier
        self._due_earlier = Waker()

    @asynccontextmanager
    async def open(self) -> AsyncIterator[None]:
        """During the body, limit the rate of records, and log the tasks that outlive their cancellation."""
        self._block_context = copy_context()
        async with self._limiter.limiting(self._clock), in_background(self._log_slow_cleanups, shield=True):
            yield

    def write(self, level: int, template: str, *arguments: object, **options: Any) -> None:
        """Like ``Logger.log``, without a limit on the rate."""
        self._write(copy_context(), level, template, *arguments, **options)

    def warn(self, template: str, **fields: str) -> None:
        """Log ``template.format(**fields)`` as a warning, at a limited rate for each ``template``."""
        self._warn(copy_context(), template, fields)

    def failure(self, name: str, error: BaseException, attempt: int = 0) -> None:
        """Log that the task ``name`` has raised ``error``, at a limited rate for each ``ErrorSource``.

        Call this in the Trio task that has run it. ``attempt`` is that of a job, and 0 in ``spread``.
        """
        if not self._limiter.try_admit("error", ErrorSource.of(error), {"task": name}):
            return
        exc_info = exc_info_of(error)
        if attempt:
            self.write(logging.ERROR, "%s has failed in attempt %d", name, attempt, exc_info=exc_info)
        else:
            self.write(logging.ERROR, "%s has failed", name, exc_info=exc_info)

    def client_error(self, name: str, error: BaseException) -> None:
        """Like ``failure``, but warn without a traceback, because outages cause such errors."""
        if self._limiter.try_admit("warn", ErrorSource.of(error), {"task": name}):
            self.write(logging.WARNING, "%s starts again after %r", name, error)

    def running(self, held: LockHandle, name: str) -> AbstractContextManager[None]:
        """Return a block in which the current Trio task runs the task of ``held``, for ``expect_end``."""
        return _RunningTask(self._running, held, name)

    def expect_end(self, held: LockHandle, reason: str, seconds: float = SLOW_CLEANUP_SECONDS) -> None:
        """Warn if the task of ``held``, which was cancelled for ``reason``, still runs after ``seconds``.

        This has no effect on a task that is not running, or whose end is already expected.
        """
        task = self._running.get(held)
        if task is None or task.reason:
            return
        task.reason = reason
        task.due_at = self._clock.monotonic() + seconds
        if task.due_at < self._next_due_at:
            self._next_due_at = task.due_at
            self._due_earlier.wake()

    async def _log_slow_cleanups(self) -> None:
        template = "{task} was cancelled ({reason}), but has not ended; its next start may have to wait"
        while True:
            due_at = self._next_due_at
            with self._clock.timeout(due_at - self._clock.monotonic()) as timeout:
                await self._due_earlier.sleep()
            if not timeout.cancelled_caught:
                continue
            now = max(due_at, self._clock.monotonic())  # the clock may show less, because of rounding
            self._next_due_at = inf
            for task in self._running.values():
                if task.due_at <= now:
                    self._warn(task.context, template, {"task": task.name, "reason": task.reason})
                    task.due_at = inf
                self._next_due_at = min(self._next_due_at, task.due_at)

    def _warn(self, context: Context, template: str, fields: dict[str, str]) -> None:
        warning = _Warning(template, template.format_map(fields))
        if self._limiter.try_admit("warn", warning, fields):
            self._write(context, logging.WARNING, "%s", warning.text)

    def _write_summary(self, _level: str, _message: str, fields: dict[str, object]) -> None:
        count = fields["suppressed"]
        lines = "1 log line" if count == 1 else f"{count} log lines"
        template = "%s suppressed %s similar to: %s"
        self._write(self._block_context, logging.WARNING, template, self._block, lines, fields["message"])

    def _write(self, context: Context, level: int, template: str, *arguments: object, **options: Any) -> None:
        """Log with the program's context variables that belong to the Trio ``context``."""
        logger = self._logger.get()
        if logger.isEnabledFor(level):
            program_context = context.get(ASYNCIO_CONTEXT) or context
            # A copy, because the task may be running in its context on another thread.
            program_context.copy().run(logger.log, level, template, *arguments, **options)
