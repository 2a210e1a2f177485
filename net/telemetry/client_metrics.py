"""The metrics of one client: its tasks, calls and mirrors. Only the client's event loop may use them."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple

from msgspec.structs import replace

if TYPE_CHECKING:
    from .metrics import HistogramSample, Labels, Sample, Source


class _Series(NamedTuple):
    metric: str
    labels: Labels


@dataclass(slots=True)
class Total:
    """The value of one counter or gauge."""

    value: float = 0.0


class ClientMetrics:
    """Counters and gauges. ``metric_names.DEFINITIONS`` has their types and help texts."""

    def __init__(self) -> None:
        #: Each returns further samples.
        self.sources: list[Source] = []
        self._totals: defaultdict[_Series, Total] = defaultdict(Total)
        self._measured: list[tuple[_Series, Callable[[], float]]] = []

    def total(self, metric: str, /, **labels: str) -> Total:
        """Return a counter or a gauge. It starts at 0, and is exported for as long as the client exists."""
        return self._totals[_Series(metric, tuple(sorted(labels.items())))]

    @contextmanager
    def measuring(self, metric: str, read: Callable[[], float], /, **labels: str) -> Iterator[None]:
        """Export ``read()`` as a gauge during the body. Of several with equal labels, the highest counts."""
        gauge = (_Series(metric, tuple(sorted(labels.items()))), read)
        self._measured.append(gauge)
        try:
            yield
        finally:
            self._measured.remove(gauge)

    def samples(self, **labels: str) -> list[Sample | HistogramSample]:
        """Return the current values, each with these further labels."""
        from .metrics import Sample  # lazy: slow to import

        values = {series: total.value for series, total in self._totals.items()}
        for series, read in self._measured:
            value = read()
            values[series] = max(value, values.get(series, value))
        samples: list[Sample | HistogramSample] = []
        samples += [Sample(series.metric, value, series.labels) for series, value in values.items()]
        for source in self.sources:
            samples += source()
        return [replace(sample, labels=(*sample.labels, *labels.items())) for sample in samples]

    def render(self, process: str) -> str:
        """Return the samples in Prometheus' text format, with the label ``process``."""
        from .metrics import render_samples  # lazy: slow to import

        return render_samples(self.samples(process=process))
