"""The latencies of a history's calls: a plot of a few kinds, and a table of all."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from html import escape
from math import ceil, inf
from typing import Final, TypeAlias

from tercet.jepsen_like.campaign.failure_timeline import INSTANT_NS
from tercet.jepsen_like.history.format import History
from tercet.net.telemetry.latencies import Latencies
from tercet.net.telemetry.latency_plot import latency_plot

from .chart import shortened
from .table import draw_table
from .timeline import format_duration

#: The seconds that each call of a kind took, in ascending order. They are infinite without a result.
_Durations: TypeAlias = Mapping[str, list[float]]

_NAMED_CURVES_MAX: Final = 4
_NAME_CHARS_MAX: Final = 34  # in the legend
_OTHER_CALLS: Final = "all other calls"
_HEADINGS: Final = ("Call", "Count", "No result", "Median", "99 %", "Slowest result")
_NOTE: Final = (
    '<p class="quiet">A call has no result if it never returned, or if its outcome is unknown, as after a '
    "timeout. The percentiles count it as slower than every other call.</p>"
)


def latency_section(history: History) -> str:
    """Return the plot and the table as HTML, or "" without calls. The history's times must be in ns."""
    durations = _durations(history)
    if not durations:
        return ""
    rows = [_cells(kind, seconds) for kind, seconds in durations.items()]
    return _plot(_with_few_kinds(durations)) + _NOTE + draw_table(_HEADINGS, rows, css_class="numbers")


def _durations(history: History) -> _Durations:
    """Return the durations by kind: those of the main workload first, and then the most frequent first."""
    durations: dict[str, list[float]] = defaultdict(list)
    for call in history.operations:
        nanoseconds = inf if call.returned is None else call.returned - call.invoke
        if not call.is_note and nanoseconds >= INSTANT_NS:
            durations[call.f].append(nanoseconds / 1e9)
    # The kinds of a feature workload have its name and a dot as a prefix.
    kinds = sorted(durations, key=lambda kind: ("." in kind, -len(durations[kind]), kind))
    return {kind: sorted(durations[kind]) for kind in kinds}


def _with_few_kinds(durations: _Durations) -> _Durations:
    """Keep the first kinds, and merge the others."""
    merged: dict[str, list[float]] = defaultdict(list)
    for position, (kind, seconds) in enumerate(durations.items()):
        name = shortened(kind, _NAME_CHARS_MAX) if position < _NAMED_CURVES_MAX else _OTHER_CALLS
        merged[name] += seconds
    return {name: sorted(seconds) for name, seconds in merged.items()}


def _plot(durations: _Durations) -> str:
    histograms = {name: Latencies() for name in durations}
    for name, histogram in histograms.items():
        for seconds in _of_results(durations[name]):
            histogram.record(seconds)
    without_result = {name: seconds.count(inf) for name, seconds in durations.items()}
    return latency_plot(histograms, "Operation latency by percentile", without_result=without_result)


def _of_results(seconds: list[float]) -> list[float]:
    return [duration for duration in seconds if duration < inf]


def _cells(kind: str, seconds: list[float]) -> list[str]:
    median = seconds[ceil(len(seconds) / 2) - 1]
    percentile_99 = seconds[ceil(len(seconds) * 99 / 100) - 1]
    slowest = max(_of_results(seconds), default=inf)
    times = map(_format_latency, (median, percentile_99, slowest))
    return [escape(kind), str(len(seconds)), str(seconds.count(inf)), *times]


def _format_latency(seconds: float) -> str:
    return "no result" if seconds == inf else format_duration(seconds)
