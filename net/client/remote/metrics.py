"""The metrics of the calls and the tasks of one endpoint. Only its loop writes them."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, Final

from tercet.net.telemetry.metric_names import CALL_SECONDS

if TYPE_CHECKING:
    from tercet.net.telemetry.metrics import HistogramSample, Sample

_TASK_OUTCOMES: Final = ("returned", "rejected", "failed", "cancelled")
_CALL_OUTCOMES: Final = (*_TASK_OUTCOMES, "unavailable", "unknown")


class MethodMetrics:
    """The counts of one method. docs/monitoring.md explains the outcomes."""

    __slots__ = ("calls", "durations", "open_calls", "open_tasks", "seconds", "tasks")

    def __init__(self) -> None:
        self.open_calls = 0
        self.open_tasks = 0
        # Those that have ended. Prometheus's ``rate`` would miss the step to a first sample of 1.
        self.calls = dict.fromkeys(_CALL_OUTCOMES, 0)
        self.tasks = dict.fromkeys(_TASK_OUTCOMES, 0)
        self.durations = [0] * (len(CALL_SECONDS) + 1)  # by bucket, without streams
        self.seconds = 0.0

    def observe(self, seconds: float) -> None:
        """Record the duration of a call."""
        self.durations[bisect_left(CALL_SECONDS, seconds)] += 1
        self.seconds += seconds

    def add(self, other: MethodMetrics) -> None:
        """Add the counts of another endpoint, whose loop may be changing them."""
        self.open_calls += other.open_calls
        self.open_tasks += other.open_tasks
        for own, others in ((self.calls, other.calls), (self.tasks, other.tasks)):
            for outcome, count in others.items():
                own[outcome] += count
        self.durations = [sum(pair) for pair in zip(self.durations, other.durations, strict=True)]
        self.seconds += other.seconds


def method_samples(methods: Iterable[tuple[str, MethodMetrics]]) -> Iterator[Sample | HistogramSample]:
    """Yield the sums for each name of a method."""
    from tercet.net.telemetry.metrics import HistogramSample, Sample  # lazy: slow to import

    totals: dict[str, MethodMetrics] = {}
    for name, metrics in methods:
        totals.setdefault(name, MethodMetrics()).add(metrics)
    for name, total in totals.items():
        labels = (("method", name),)
        yield Sample("tercet_remote_calls", total.open_calls, labels)
        yield Sample("tercet_remote_tasks", total.open_tasks, labels)
        for outcome, count in total.calls.items():
            yield Sample("tercet_remote_call_ends_total", count, (*labels, ("outcome", outcome)))
        for outcome, count in total.tasks.items():
            yield Sample("tercet_remote_task_ends_total", count, (*labels, ("outcome", outcome)))
        if any(total.durations):
            durations = tuple(total.durations)
            yield HistogramSample("tercet_remote_call_duration_seconds", durations, total.seconds, labels)
