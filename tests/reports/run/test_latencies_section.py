"""The latencies in a report count every call, in a few curves."""

from __future__ import annotations

import re
from collections.abc import Iterable

from tercet.jepsen_like.history.format import History, Operation
from tercet.reports.run.latencies import latency_section


def calls(kind: str, milliseconds: Iterable[int | None]) -> list[Operation]:
    """Return a call for each duration. None is a call that never returned."""
    return [
        Operation(0, kind, 0) if duration is None else Operation(0, kind, 0, duration * 10**6, "ok")
        for duration in milliseconds
    ]


def rows_of(section: str) -> list[list[str]]:
    return [re.findall("<td>(.*?)</td>", row) for row in section.split("<tr>")[2:]]


def test_calls_that_never_returned_count_as_the_slowest() -> None:
    section = latency_section(History((*calls("put", [9] * 76 + [None] * 4), *calls("<b>", [None]))))
    assert rows_of(section) == [
        ["put", "80", "4", "9 ms", "no result", "9 ms"],
        ["&lt;b&gt;", "1", "1", "no result", "no result", "no result"],
    ]
    x_of = {label: float(x) for x, label in re.findall(r'<text x="([\d.]+)"[^>]*>([\d.]+) %', section)}
    [no_result_y] = re.findall(r'y2="([\d.]+)"/>\n<text[^>]*>no result', section)
    points = [point.split(",") for point in re.findall('points="(.*?)"', section)[0].split()]
    without_result = [float(x) for x, y in points if y == no_result_y]
    assert x_of["90"] < without_result[0] < x_of["99"]
    assert float(points[-1][0]) <= x_of["99"], "80 calls are no evidence of a higher percentile"


def test_curve_ends_at_the_slowest_call() -> None:
    section = latency_section(History(tuple(calls("get", [2, 2, 11]))))
    heights = {point.split(",")[1] for point in re.findall('points="(.*?)"', section)[0].split()}
    assert len(heights) == 2


def test_plot_has_few_curves_and_the_table_has_every_kind() -> None:
    features = [call for number in range(39) for call in calls(f"feature.call{number}", [1, 2])]
    section = latency_section(History((*features, *calls("put", [3]))))
    assert section.count("<polyline") == 5
    assert ">put</text>" in section and ">all other calls</text>" in section
    assert len(rows_of(section)) == 40
