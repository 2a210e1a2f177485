"""Record latencies in an HDR histogram, which gives accurate percentiles up to p99.99 in fixed memory.

Values have microsecond resolution and 3 significant digits, and are capped at 60 s. The output files use the
HdrHistogram formats: ``.hgrm`` (one distribution in milliseconds) and ``.hlog`` (several tagged histograms).
"""

from __future__ import annotations

import io
import re
import warnings
from collections.abc import Iterable, Mapping
from typing import Final

# Since Python 3.14, ctypes warns about hdrhistogram's structures. With -W error, that would fail a test.
with warnings.catch_warnings():
    warnings.filterwarnings("ignore", "Due to '_pack_'", DeprecationWarning)
    from hdrh.histogram import HdrHistogram

_MAX_MICROSECONDS: Final = 60_000_000
_MICROSECONDS: Final = 1e6


class Latencies:
    """A latency histogram. All times are in seconds; statistics are 0.0 while it is empty."""

    def __init__(self) -> None:
        self._histogram = HdrHistogram(1, _MAX_MICROSECONDS, 3)

    def __len__(self) -> int:
        return int(self._histogram.total_count)

    def record(self, seconds: float) -> None:
        """Record one latency."""
        self._histogram.record_value(min(max(1, round(seconds * _MICROSECONDS)), _MAX_MICROSECONDS))

    def at(self, percentile: float) -> float:
        """Return the latency at a percentile (0 to 100)."""
        return float(self._histogram.get_value_at_percentile(percentile)) / _MICROSECONDS

    @property
    def longest(self) -> float:
        return float(self._histogram.get_max_value()) / _MICROSECONDS

    @property
    def deviation(self) -> float:
        """The standard deviation."""
        return float(self._histogram.get_stddev()) / _MICROSECONDS

    def add(self, other: Latencies) -> None:
        """Merge another histogram into this one."""
        self._histogram.add(other._histogram)

    def encode(self) -> bytes:
        """Serialize to HdrHistogram's compressed text form."""
        return bytes(self._histogram.encode())

    def distribution(self) -> bytes:
        """Return the content of a ``.hgrm`` file, in milliseconds."""
        written = io.BytesIO()
        self._histogram.output_percentile_distribution(written, 1000.0)
        # The library does not scale the standard deviation:
        # tests/upstream/findings/hdrhistogram-stddev-unscaled.sh
        corrected = f"StdDeviation   = {self.deviation * 1000:12.3f}]".encode()
        return re.sub(rb"StdDeviation   = +[\d.]+\]", corrected, written.getvalue())


def merged(histograms: Iterable[Latencies]) -> Latencies:
    """Return a new histogram that combines the given ones."""
    combined = Latencies()
    for histogram in histograms:
        combined.add(histogram)
    return combined


def latency_log(started: float, seconds: float, by_tag: Mapping[str, Latencies]) -> str:
    """Return the content of a ``.hlog`` file with one interval per tag.

    Args:
        started: Start of the measurement in Unix time.
        seconds: Duration of the measurement.
        by_tag: Histograms by tag. Tags must not contain commas or spaces.
    """
    lines = [
        "#[Histogram log format version 1.3]",
        f"#[StartTime: {started:.3f} (seconds since epoch)]",
        f"#[BaseTime: {started:.3f} (seconds since epoch)]",  # origin of the timestamps below
        '"StartTimestamp","Interval_Length","Interval_Max","Interval_Compressed_Histogram"',
    ]
    for tag, histogram in by_tag.items():
        encoded = histogram.encode().decode()
        lines.append(f"Tag={tag},0.000,{seconds:.3f},{histogram.longest * 1000:.3f},{encoded}")
    return "\n".join(lines) + "\n"
