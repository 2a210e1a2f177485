"""Metrics kept as plain Python numbers and rendered as Prometheus text only when scraped.

A counter update is one dictionary addition and a histogram sample one bisection; ``prometheus_client`` only
runs in ``render``. Values that the member already tracks (term, commit index) come from functions registered
with ``add_source``, which are called on each scrape.

``metric_names.DEFINITIONS`` provides help texts, types and buckets. Unlisted metrics also work, with default
buckets.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Mapping
from math import inf
from typing import TypeAlias

import msgspec
from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.registry import Collector

from .metric_names import ALWAYS, DEFINITIONS, SECONDS

CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"

Labels: TypeAlias = tuple[tuple[str, str], ...]


class Sample(msgspec.Struct, frozen=True):
    """One value reported by a source."""

    metric: str
    value: float
    labels: Labels = ()


class HistogramSample(msgspec.Struct, frozen=True):
    """A complete histogram reported by a source."""

    metric: str
    counts: tuple[int, ...]  # per bucket, not cumulative; the last one is +Inf
    total: float  # sum of the values
    labels: Labels = ()


Source: TypeAlias = Callable[[], Iterable[Sample | HistogramSample]]


class Histogram:
    """Counts per bucket (not cumulative), with the sum of all samples."""

    __slots__ = ("bounds", "counts", "total")

    def __init__(self, bounds: tuple[float, ...]) -> None:
        self.bounds = bounds
        self.counts = [0] * (len(bounds) + 1)
        self.total = 0.0

    @classmethod
    def of(cls, sample: HistogramSample) -> Histogram:
        histogram = cls(DEFINITIONS[sample.metric].buckets)
        histogram.counts = list(sample.counts)
        histogram.total = sample.total
        return histogram

    def copy(self) -> Histogram:
        duplicate = Histogram(self.bounds)
        duplicate.counts = list(self.counts)
        duplicate.total = self.total
        return duplicate

    def observe(self, value: float, count: int = 1) -> None:
        """Add ``count`` samples of ``value``."""
        self.counts[bisect_left(self.bounds, value)] += count
        self.total += value * count

    def add(self, finer: Histogram) -> None:
        """Add the samples of a histogram whose bounds include all of this one's."""
        for bound, count in zip((*finer.bounds, inf), finer.counts, strict=True):
            self.counts[bisect_left(self.bounds, bound)] += count
        self.total += finer.total

    def sample(self, metric: str, labels: Labels) -> HistogramSample:
        """Return the counts for a source to report."""
        return HistogramSample(metric, tuple(self.counts), self.total, labels)

    def cumulative(self) -> list[tuple[str, float]]:
        """Return each bucket's upper bound as text, with the number of samples up to that bound."""
        rows: list[tuple[str, float]] = []
        running = 0
        for bound, count in zip((*self.bounds, None), self.counts, strict=True):
            running += count
            rows.append(("+Inf" if bound is None else repr(bound), running))
        return rows


def _sorted_labels(labels: Mapping[str, str]) -> Labels:
    return tuple(sorted(labels.items())) if labels else ()


class Metrics:
    """All metrics of one member. Process-level collectors are added to ``registry``."""

    def __init__(self) -> None:
        self._counters: dict[str, dict[Labels, float]] = {}
        self._gauges: dict[str, dict[Labels, float]] = {}
        self._histograms: dict[str, dict[Labels, Histogram]] = {}
        self._sources: list[Source] = []
        self.registry = CollectorRegistry(auto_describe=False)

    def count(self, metric: str, amount: float = 1.0, labels: Mapping[str, str] | None = None) -> None:
        """Add ``amount`` >= 0 to a counter."""
        series = self._counters.get(metric)
        if series is None:
            series = self._counters[metric] = {}
        key = _sorted_labels(labels) if labels else ()
        series[key] = series.get(key, 0.0) + amount

    def gauge(self, metric: str, value: float, labels: Mapping[str, str] | None = None) -> None:
        """Set a gauge."""
        self._gauges.setdefault(metric, {})[_sorted_labels(labels) if labels else ()] = value

    def observe(self, metric: str, value: float, labels: Mapping[str, str] | None = None) -> None:
        """Add one sample to a histogram, in the metric's own unit."""
        self.histogram(metric, labels).observe(value)

    def histogram(self, metric: str, labels: Mapping[str, str] | None = None) -> Histogram:
        """Return one series of a histogram; create it on first use."""
        series = self._histograms.setdefault(metric, {})
        key = _sorted_labels(labels) if labels else ()
        histogram = series.get(key)
        if histogram is None:
            definition = DEFINITIONS.get(metric)
            histogram = series[key] = Histogram(definition.buckets if definition else SECONDS)
        return histogram

    def add_source(self, source: Source) -> None:
        """Call ``source`` on every scrape. Metric types come from ``DEFINITIONS`` and default to gauge."""
        self._sources.append(source)

    def value(self, metric: str, **labels: str) -> float:
        """Return the current value of a counter or gauge, or 0 if it was never set."""
        key = _sorted_labels(labels)
        for table in (self._counters, self._gauges):
            if metric in table and key in table[metric]:
                return table[metric][key]
        return 0.0

    def gather(self) -> MetricsSnapshot:
        """Return a snapshot of all values. This is cheap; call it from the thread that updates them."""
        scalars: dict[str, dict[Labels, float]] = {
            name: dict(series) for name, series in self._gauges.items()
        }
        scalars.update({name: dict(series) for name, series in self._counters.items()})
        histograms = {
            name: {labels: histogram.copy() for labels, histogram in series.items()}
            for name, series in self._histograms.items()
        }
        for source in self._sources:
            for sample in source():
                if isinstance(sample, HistogramSample):
                    histograms.setdefault(sample.metric, {})[sample.labels] = Histogram.of(sample)
                else:
                    scalars.setdefault(sample.metric, {})[sample.labels] = sample.value
        return MetricsSnapshot(scalars, histograms, frozenset(self._counters))

    def render(self, gathered: MetricsSnapshot | None = None) -> bytes:
        """Render all metrics in the Prometheus text format (``CONTENT_TYPE``).

        The library appends "_total" to counter names, so etcd counters without that suffix are rendered as
        gauges and their type is patched afterwards. Rendering takes tens of milliseconds; if ``gathered`` is
        given, it may run in a thread.
        """
        registry = CollectorRegistry(auto_describe=False)
        registry.register(gathered or self.gather())
        text = generate_latest(registry) + generate_latest(self.registry)
        for name, definition in DEFINITIONS.items():
            if definition.kind == "counter" and not name.endswith("_total"):
                line = f"# TYPE {name} "
                text = text.replace(f"{line}gauge\n".encode(), f"{line}counter\n".encode())
        return text


def render_samples(samples: Iterable[Sample | HistogramSample]) -> str:
    """Render only these samples in the Prometheus text format."""
    scalars: dict[str, dict[Labels, float]] = {}
    histograms: dict[str, dict[Labels, Histogram]] = {}
    for sample in samples:
        if isinstance(sample, HistogramSample):
            histograms.setdefault(sample.metric, {})[sample.labels] = Histogram.of(sample)
        else:
            scalars.setdefault(sample.metric, {})[sample.labels] = sample.value
    registry = CollectorRegistry(auto_describe=False)
    registry.register(MetricsSnapshot(scalars, histograms, frozenset(), always=frozenset()))
    return generate_latest(registry).decode()


def histogram_of(probe: object, metric: str, **labels: str) -> Histogram:
    """Return a histogram series, so that a hot path can observe without a label lookup.

    If the probe has no registry, as in the simulator, the histogram is not exported.
    """
    metrics = getattr(probe, "metrics", None)
    return metrics.histogram(metric, labels) if isinstance(metrics, Metrics) else Histogram(())


class MetricsSnapshot(Collector):
    """A point-in-time copy of all metric values. The scalars are the counters and the gauges."""

    def __init__(
        self,
        scalars: dict[str, dict[Labels, float]],
        histograms: dict[str, dict[Labels, Histogram]],
        counters: frozenset[str],
        always: frozenset[str] = ALWAYS,
    ) -> None:
        self._always = always
        self._scalars = scalars
        self._histograms = histograms
        self._counters = counters

    def collect(self) -> Iterator[Metric]:
        """Yield every metric as a prometheus_client family, sorted by name."""
        scalars = self._scalars
        histograms = self._histograms
        # These metrics are exported with the value 0 even before their first update.
        for name in sorted(self._always):
            definition = DEFINITIONS[name]
            if definition.kind == "histogram":
                histograms.setdefault(name, {(): Histogram(definition.buckets)})
            else:
                scalars.setdefault(name, {(): 0.0})
        for name in sorted({**scalars, **histograms}):
            if name in histograms:
                yield _histogram_family(name, histograms[name])
            else:
                yield _scalar_family(name, scalars[name], counted=name in self._counters)


def _scalar_family(name: str, series: Mapping[Labels, float], *, counted: bool) -> Metric:
    """Return a counter or gauge. ``counted`` tells which one a metric without a definition is."""
    definition = DEFINITIONS.get(name)
    help_text = definition.help if definition else name
    is_counter = definition.kind == "counter" if definition else counted
    label_names = _label_names(series)
    family: CounterMetricFamily | GaugeMetricFamily
    # The library appends "_total" to a counter's name. To keep one of etcd's names without that suffix, the
    # counter is rendered as a gauge, and ``Metrics.render`` corrects its type.
    if is_counter and (definition is None or name.endswith("_total")):
        family = CounterMetricFamily(name, help_text, labels=label_names)
    else:
        family = GaugeMetricFamily(name, help_text, labels=label_names)
    for labels in sorted(series):
        label_values = dict(labels)
        family.add_metric([label_values.get(label, "") for label in label_names], series[labels])
    return family


def _histogram_family(name: str, series: Mapping[Labels, Histogram]) -> Metric:
    definition = DEFINITIONS.get(name)
    label_names = _label_names(series)
    family = HistogramMetricFamily(name, definition.help if definition else name, labels=label_names)
    for labels in sorted(series):
        label_values = dict(labels)
        values = [label_values.get(label, "") for label in label_names]
        family.add_metric(values, series[labels].cumulative(), series[labels].total)
    return family


def _label_names(series: Mapping[Labels, object]) -> list[str]:
    """Return the sorted label names of a metric."""
    return sorted({name for labels in series for name, _ in labels})
