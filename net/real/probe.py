"""The probe of a real member: its log, metrics and failpoints. A client's world has none of them."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Sequence
from typing import Any, TypeAlias

from ..common.warning_limiter import WarningLimiter
from ..telemetry.log import JsonLog
from ..telemetry.log_outputs import open_outputs
from ..telemetry.log_queue import LogQueue
from ..telemetry.log_rotation import Rotation
from ..telemetry.metrics import Metrics, Sample
from ..world import Clock

LogOutputs: TypeAlias = Sequence[str] | Callable[[str], None]  # names, or a function that writes lines
#: Called with the name of each failpoint that is hit; see ``Probe.point`` and ``net.server.failpoints``.
Failpoint: TypeAlias = Callable[[str], float | None]


class RealProbe:
    """Logging, metrics and failpoints of a real member."""

    __slots__ = ("_count", "_gauge", "_log", "_observe", "limiter", "metrics", "point", "step")

    def __init__(self, log: JsonLog, metrics: Metrics, failpoint: Failpoint) -> None:
        self._log = log
        self.limiter = WarningLimiter(log.log)
        self.metrics = metrics
        self.step: Callable[[object, object, object], None] | None = None  # a trace wraps this probe
        self.point = failpoint
        self._count = metrics.count
        self._gauge = metrics.gauge
        self._observe = metrics.observe

    def log(self, level: str, message: str, /, **fields: object) -> None:
        exception = fields.pop("exc_info", None)  # the limiter would find no two exceptions equal
        assert exception is None or isinstance(exception, BaseException)
        # The limiter also counts the lines of a disabled level, so that callers stop building their fields.
        if self.limiter.try_admit(level, message, fields) and self._log.enabled(level):
            caller = sys._getframe(1)
            if caller.f_code.co_name == "log":  # another probe wraps this one
                caller = sys._getframe(2)
            location = f"{caller.f_globals.get('__name__', '')}:{caller.f_lineno}"
            self._log.log(level, message, fields, location, exception)

    def set_log_level(self, level: str) -> None:
        """Set the minimum log level to one of ``log.LEVELS``."""
        self._log.set_level(level)

    def count(self, metric: str, amount: float = 1.0, /, **labels: str) -> None:
        self._count(metric, amount, labels)

    def gauge(self, metric: str, value: float, /, **labels: str) -> None:
        self._gauge(metric, value, labels)

    def observe(self, metric: str, value: float, /, **labels: str) -> None:
        self._observe(metric, value, labels)

    def add_source(self, source: Callable[[], Iterable[Any]]) -> None:
        self.metrics.add_source(source)


def _ignore_failpoint(name: str) -> None:
    """Do nothing: failpoints are inactive in production unless a test enables them."""


def _open_log_queue(
    outputs: LogOutputs, rotation: Rotation | None, clock: Clock, metrics: Metrics, *, console: bool
) -> LogQueue:
    """Open the log outputs behind a queue, so that a slow output drops records instead of blocking.

    The number of dropped records is both logged and added to ``metrics``. ``console`` selects the log format.
    """
    output = outputs if callable(outputs) else open_outputs(outputs, rotation)
    direct_log = JsonLog(output, clock.wall, console=console)  # bypasses the queue and the log level

    def report_gap(count: int) -> None:
        direct_log.log("warn", "dropped log records, because the log output is too slow", {"dropped": count})

    queue = LogQueue(output, report_gap)
    metrics.add_source(lambda: [Sample("tercet_log_records_dropped_total", queue.dropped)])
    return queue


def open_probe(
    clock: Clock,
    *,
    log_level: str,
    log_format: str,
    log_outputs: LogOutputs,
    log_rotation: Rotation | None,
    write_log: Callable[[str], object] | None,
    failpoint: Failpoint | None,
) -> RealProbe:
    """Open the log, and return a probe with new metrics. See ``real_world`` for the arguments and errors."""
    metrics = Metrics()
    console = log_format == "console"
    if write_log is None:
        write_log = _open_log_queue(log_outputs, log_rotation, clock, metrics, console=console).write
    log = JsonLog(write_log, clock.wall, log_level, console=console)
    return RealProbe(log, metrics, failpoint or _ignore_failpoint)
