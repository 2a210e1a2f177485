"""Plot latency by percentile as an SVG with logarithmic axes."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Mapping
from html import escape
from types import MappingProxyType
from typing import NamedTuple

from .latencies import Latencies

_WIDTH = 360  # a phone shows the text at its nominal size
# The edges of the plot area.
_LEFT = 76
_TOP = 62
_RIGHT = 330
_BOTTOM = 230
_NO_RESULT = _TOP - 22  # the height at which calls without a result are drawn
_LEGEND_LEFT = 36
_LEGEND_TOP = _BOTTOM + 46
_LINE_HEIGHT = 18
_CHARACTER_WIDTH = 8  # the widest average
_NINES = 4  # the last percentile is 99.99
_STEPS_PER_NINE = 20
_COLORS = ("#2563eb", "#d97706", "#059669", "#dc2626", "#7c3aed", "#0891b2")
_DASHES = ("none", "7 4", "2 3", "9 3 2 3")  # distinguish curves of the same color
_STYLE = (
    "text{font:12px system-ui,sans-serif;fill:#334155}.grid{stroke:#94a3b8;stroke-opacity:.35}"
    "@media(prefers-color-scheme:dark){text{fill:#cbd5e1}}"
)


def latency_plot(
    by_name: Mapping[str, Latencies],
    title: str = "Latency by percentile",
    *,
    without_result: Mapping[str, int] = MappingProxyType({}),
) -> str:
    """Return an SVG of the distributions, omitting empty ones.

    Args:
        without_result: The number of further calls of each name that have no latency, because they have
            timed out or never returned. They count as slower than all others.
    """
    curves = [_Curve(name, latencies, without_result.get(name, 0)) for name, latencies in by_name.items()]
    shown = [curve for curve in curves if curve.calls]
    y_axis = _YAxis.covering(curve.latencies for curve in shown if len(curve.latencies))

    width = max([_WIDTH, *(_LEGEND_LEFT + _CHARACTER_WIDTH * len(curve.name) for curve in shown)])
    height = _LEGEND_TOP + _LINE_HEIGHT * len(shown)
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {height}" role="img">',
        f"<title>{escape(title)}</title><style>{_STYLE}</style>",
        f'<text x="2" y="18" style="font-weight:600">{escape(title)}</text>',
    ]
    parts += _horizontal_grid(y_axis)
    if any(curve.without_result for curve in shown):
        parts += _grid_line(_NO_RESULT, "no result")
    parts += _vertical_grid()
    for number, curve in enumerate(shown):
        parts += _curve_with_legend(number, curve, y_axis)
    return "\n".join([*parts, "</svg>\n"])


class _Curve(NamedTuple):
    name: str
    latencies: Latencies
    without_result: int

    @property
    def calls(self) -> int:
        return len(self.latencies) + self.without_result

    def points(self, y_axis: _YAxis) -> Iterator[tuple[float, float]]:
        """Yield coordinates up to the slowest call. 80 calls are no evidence of the 99.9th percentile."""
        last_step = min(math.ceil(math.log10(self.calls + 1) * _STEPS_PER_NINE), _NINES * _STEPS_PER_NINE)
        for step in range(last_step + 1):
            nines = step / _STEPS_PER_NINE  # 1 nine is the 90th percentile, and 2 nines are the 99th
            rank = max(1, math.ceil(self.calls * (1 - 10**-nines)))
            if rank > len(self.latencies):
                yield _x_of(nines), _NO_RESULT
            else:
                seconds = self.latencies.at(100 * rank / len(self.latencies))
                yield _x_of(nines), y_axis.y_of(seconds * 1000)


class _YAxis(NamedTuple):
    """A logarithmic axis from 10**low_exponent to 10**high_exponent milliseconds."""

    low_exponent: int
    high_exponent: int

    @classmethod
    def covering(cls, distributions: Iterable[Latencies]) -> _YAxis:
        """Return the shortest axis of at least one decade that shows all curves."""
        extremes_ms = [
            latencies.at(percent) * 1000 for latencies in distributions for percent in (0.0, 100.0)
        ]
        low = math.floor(math.log10(min(extremes_ms, default=1.0)))
        high = math.ceil(math.log10(max(extremes_ms, default=1.0)))
        return cls(low, max(high, low + 1))

    def y_of(self, milliseconds: float) -> float:
        share = (math.log10(milliseconds) - self.low_exponent) / (self.high_exponent - self.low_exponent)
        return _BOTTOM - share * (_BOTTOM - _TOP)


def _x_of(nines: float) -> float:
    return _LEFT + nines / _NINES * (_RIGHT - _LEFT)


def _horizontal_grid(y_axis: _YAxis) -> Iterator[str]:
    """Yield a line and a label for each power of 10 milliseconds."""
    for exponent in range(y_axis.low_exponent, y_axis.high_exponent + 1):
        milliseconds = 10.0**exponent
        label = f"{milliseconds:g} ms" if milliseconds < 1000 else f"{milliseconds / 1000:g} s"
        yield from _grid_line(y_axis.y_of(milliseconds), label)


def _grid_line(y: float, label: str) -> Iterator[str]:
    yield f'<line class="grid" x1="{_LEFT}" y1="{y:.1f}" x2="{_RIGHT}" y2="{y:.1f}"/>'
    yield f'<text x="{_LEFT - 6}" y="{y + 4:.1f}" text-anchor="end">{label}</text>'


def _vertical_grid() -> Iterator[str]:
    """Yield a line and a label for each percentile that consists of nines."""
    for nines, label in enumerate(("fastest", "90 %", "99 %", "99.9 %", "99.99 %")):
        x = _x_of(nines)
        yield f'<line class="grid" x1="{x:.1f}" y1="{_TOP}" x2="{x:.1f}" y2="{_BOTTOM}"/>'
        yield f'<text x="{x:.1f}" y="{_BOTTOM + 22}" text-anchor="middle">{label}</text>'


def _curve_with_legend(number: int, curve: _Curve, y_axis: _YAxis) -> Iterator[str]:
    """Yield one curve and its line in the legend. ``number`` counts the curves from 0."""
    points = " ".join(f"{x:.1f},{y:.1f}" for x, y in curve.points(y_axis))
    pen = _pen(number)
    y = _LEGEND_TOP + _LINE_HEIGHT * number
    yield f'<polyline points="{points}" fill="none" {pen}/>'
    yield f'<line x1="2" y1="{y - 4}" x2="{_LEGEND_LEFT - 6}" y2="{y - 4}" {pen}/>'
    yield f'<text x="{_LEGEND_LEFT}" y="{y}">{escape(curve.name)}</text>'


def _pen(number: int) -> str:
    """Return the SVG attributes of a curve. Once all colors are used, they repeat with other dashes."""
    cycle, color = divmod(number, len(_COLORS))
    return f'stroke="{_COLORS[color]}" stroke-width="2" stroke-dasharray="{_DASHES[cycle % len(_DASHES)]}"'
