"""Plots of the loads with a fixed arrival rate (``history.load``), as rows of a timeline chart."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from math import ceil

from tercet.jepsen_like.history.format import History
from tercet.jepsen_like.history.load import LATENCY_SECONDS_MAX, Sample, samples_by_load

from .chart import Bar, Plot, Row, Window, draw_chart

_LEGEND = (
    '<p class="legend"><span><i class="offered"></i> offered load</span> '
    f'<span><i class="goodput"></i> goodput: successes within {LATENCY_SECONDS_MAX:g} s</span> '
    '<span><i class="latency"></i> highest latency from the scheduled time, with pending operations</span> '
    '<span><i class="requests"></i> successful requests</span></p>'
)


def load_section(history: History, window: Window, bands: Sequence[Bar]) -> str:
    """Return the plots of all loads as HTML, or "" if the history has none."""
    rows = [row for name, samples in samples_by_load(history).items() for row in _rows(name, samples)]
    return f"<h2>Load</h2>{draw_chart(window, rows, bands)}{_LEGEND}" if rows else ""


def _rows(name: str, samples: Sequence[Sample]) -> Iterator[Row]:
    def row(title: str, unit: str, **curves: Callable[[Sample], float]) -> Row:
        steps = {
            css_class: [(sample.begin / 1e9, sample.end / 1e9, value_of(sample)) for sample in samples]
            for css_class, value_of in curves.items()
        }
        highest = max(value_of(sample) for value_of in curves.values() for sample in samples)
        plot = Plot(steps, top=max(1, ceil(highest)), unit=unit)
        return Row(label=f"{name}: {title}", bars=(), css_class="plot", plot=plot)

    yield row(
        "offered load and goodput",
        "/s",
        goodput=lambda sample: sample.on_time / sample.seconds,
        offered=lambda sample: sample.offered / sample.seconds,
    )
    yield row("latency", " s", latency=lambda sample: sample.latency / 1e9)
    yield row("requests", "/s", requests=lambda sample: sample.requests / sample.seconds)
