"""Tests of latency histograms and their output files."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tercet.net.cli.ctl.latency_files import write_latencies
from tercet.net.telemetry.latencies import Latencies, merged


def latencies(*milliseconds: float) -> Latencies:
    found = Latencies()
    for one in milliseconds:
        found.record(one / 1000)
    return found


def test_percentiles_cover_merged_and_clamped_values() -> None:
    found = merged([latencies(*range(1, 100)), latencies(0.0, 90_000.0)])
    assert len(found) == 101
    assert found.at(50) == pytest.approx(0.050, rel=0.01)
    assert found.at(1) <= 0.001
    assert found.longest == pytest.approx(60, rel=0.001)  # capped at 60 s
    assert (Latencies().longest, Latencies().at(99), Latencies().deviation) == (0, 0, 0)


@pytest.mark.costly
def test_files_are_readable_by_hdrhistogram(tmp_path: Path) -> None:
    # On Python 3.14, the first import of hdrh warns. Tercet makes that one, and must hide the warning.
    from hdrh.histogram import HdrHistogram
    from hdrh.log import HistogramLogReader

    write_latencies(tmp_path / "new" / "run", {"put": latencies(1, 3), "get": latencies(2)}, 1000.0)
    written = {path.name for path in (tmp_path / "new").iterdir()}
    assert written == {"run-put.hgrm", "run-get.hgrm", "run.hlog", "run.svg"}
    distribution = (tmp_path / "new" / "run-put.hgrm").read_text()
    footer = re.search(r"Mean += +([\d.]+), StdDeviation += +([\d.]+)", distribution)
    assert footer is not None and [float(one) for one in footer.groups()] == pytest.approx([2, 1], rel=0.01)
    reader = HistogramLogReader(str(tmp_path / "new" / "run.hlog"), HdrHistogram(1, 60_000_000, 3))
    with reader.input_file:  # which the library leaves open
        assert [reader.get_next_interval_histogram().get_total_count() for _ in range(2)] == [2, 1]
    picture = (tmp_path / "new" / "run.svg").read_text()
    assert picture.count("<polyline") == 2 and ">put</text>" in picture
