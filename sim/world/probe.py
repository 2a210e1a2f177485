"""The ``Probe`` of a simulated process: records logs and metrics, and injects faults at failpoints."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final

from tercet.net.common.warning_limiter import WarningLimiter
from tercet.net.connections.handler_errors import HANDLER_ERROR_LOG

from ..engine.engine import SECOND
from .host import LogLine, Process

#: Failpoints that a member hits constantly. All others count as rare.
_COMMON = frozenset({
    "committer.commit.after", "committer.commit.before", "committer.purge.step", "loop.applied",
    "wal.append.after", "wal.append.before",
})  # fmt: skip
#: Maximum time (ns) that stalls may put a program ahead of true time. A program that never waits can hit a
#: failpoint hundreds of times in one instant, and would otherwise stay stalled for minutes after the fault.
_AHEAD_MAX: Final = 2 * SECOND


class SimProbe:
    """Records counters, gauges and (on the host) log lines. A failpoint may be armed to crash the host."""

    step = None  # ``sim.cluster`` gives each member a probe with this hook

    def __init__(self, process: Process, failures: list[tuple[int, str, BaseException]]) -> None:
        self._failures = failures
        self._process = process
        self.limiter = WarningLimiter(self._write)
        self.counts: dict[str, float] = {}
        self.gauges: dict[str, float] = {}
        self.sources: list[Callable[[], Iterable[Any]]] = []

    @property
    def lines(self) -> Sequence[LogLine]:
        """The host's most recent log lines: (virtual ns, level, message, fields)."""
        return self._process.host.lines

    def log(self, level: str, message: str, /, **fields: object) -> None:
        if self._process.alive and level != "debug":
            host = self._process.host
            fields.pop("exc_info", None)  # a simulated member does not use ``logging``
            if self.limiter.try_admit(level, message, fields):
                self._write(level, message, fields)
            # The member survives the exception of a request handler, but a test must not pass over it.
            if message == HANDLER_ERROR_LOG and (error := sys.exception()) is not None:
                self._failures.append((host.engine.now, host.name, error))

    def _write(self, level: str, message: str, fields: dict[str, object]) -> None:
        if self._process.alive:
            host = self._process.host
            host.lines.append((host.engine.now, level, message, fields))

    def count(self, metric: str, amount: float = 1.0, /, **labels: str) -> None:
        self.counts[metric] = self.counts.get(metric, 0.0) + amount

    def gauge(self, metric: str, value: float, /, **labels: str) -> None:
        self.gauges[metric] = value

    def observe(self, metric: str, value: float, /, **labels: str) -> None:
        pass

    def add_source(self, source: Callable[[], Iterable[Any]]) -> None:
        self.sources.append(source)

    def point(self, name: str) -> None:
        """Count a failpoint, and inject the stall, disk error or crash that is armed for it.

        Raises:
            ProcessDied: The process has crashed, here or earlier.
        """
        process = self._process
        host = process.host
        host.count(name)
        if name in host.stalls and host.stalled_until < host.engine.now + _AHEAD_MAX:
            host.count("stalled")
            host.stall(host.stalls[name])
        if name in host.errors_after:
            host.arm("disk-error", host.errors_after.pop(name))
        # Count the hit for each way in which a crash can be armed: any failpoint, any rare one, or this one.
        if host._armed:
            host.reached("point")
            if name not in _COMMON:
                host.reached("rare-point")
            host.reached(name)
        if host.on_rare_point is not None and name not in _COMMON:
            host.on_rare_point(name)
        process.check()
