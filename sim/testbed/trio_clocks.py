"""Let Trio's clock and deadlines follow the monotonic clock of the calling task's host.

All hosts share one Trio loop, which keeps its deadlines in true time. So the readings and the deadlines of a
host are translated. Nothing is patched before the first fault of a monotonic clock, so other runs cost the
same. This depends on two internals of Trio.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from typing import Any

import trio
import trio._core._run as _trio_run

from ..story.wrapping import wrapped
from ..world.clock import HostClock
from ..world.host import CURRENT_PROCESS, Host

__tracebackhide__ = True  # hide these frames in pytest tracebacks


class TrioClocks:
    """The translation for one run. Closing ``patches`` ends it."""

    def __init__(self, patches: ExitStack) -> None:
        self._patches = patches
        self._clocks: dict[Host, HostClock] = {}  # those that have had a fault
        self._moving: HostClock | None = None  # the clock whose deadlines ``on_change`` is moving

    def on_change(self, host: Host, clock: HostClock) -> None:
        """Move the deadlines of a host whose clock has changed its rate, or has leapt."""
        if not self._clocks:
            self._patches.enter_context(wrapped(_trio_run.Runner, "current_time", self._current_time))
            registration = "_might_change_registered_deadline"
            self._patches.enter_context(wrapped(trio.CancelScope, registration, self._register))
        self._clocks[host] = clock
        self._moving = clock
        for scope in _open_scopes(host):
            with scope._might_change_registered_deadline():
                pass
        self._moving = None

    def _calling_clock(self) -> HostClock | None:
        process = CURRENT_PROCESS.get(None)
        return None if process is None else self._clocks.get(process.host)

    def _current_time(self, true_time: Callable[[Any], float], runner: Any) -> float:
        clock = self._calling_clock()
        return true_time(runner) + (0 if clock is None else clock.drift_ns() / 1e9)

    @contextmanager
    def _register(
        self, register: Callable[[Any], AbstractContextManager[None]], scope: Any
    ) -> Iterator[None]:
        """Show Trio the true time of a deadline while it registers that deadline."""
        try:
            yield
        finally:
            deadline = scope._deadline
            clock = self._moving or self._calling_clock()
            with register(scope):
                if clock is not None:
                    scope._deadline = clock.true_time_of(deadline)
            scope._deadline = deadline


def _open_scopes(host: Host) -> Iterator[Any]:
    """Yield the cancel scopes that the tasks of a host have entered, in an order that repeats in each run."""
    tasks: Any = _trio_run.GLOBAL_RUN_CONTEXT.runner.tasks
    for task in sorted(tasks, key=lambda task: task._counter):
        process = task.context.get(CURRENT_PROCESS)
        if process is not None and process.host is host:
            status = task._cancel_status
            while status is not None and status is not task.parent_nursery._cancel_status:
                yield status._scope
                status = status.parent
