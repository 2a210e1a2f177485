"""Plot latency by percentile as an SVG with logarithmic axes."""

from __future__ import annotations

import math
from collections.abc import Mapping
from html import escape

from .latencies import Latencies

__all__ = ["latency_plot"]

# The edges of the plot area.
_LEFT = 76
_TOP = 44
_RIGHT = 560
_BOTTOM = 340
_LEGEND_LEFT = _RIGHT + 40
_LINE_HEIGHT = 18
_CHARACTER_WIDTH = 8  # the widest average
_NINES = 4  # the last percentile is 99.99
_COLORS = ("#2563eb", "#d97706", "#059669", "#dc2626", "#7c3aed", "#0891b2")
_DASHES = ("none", "7 4", "2 3", "9 3 2 3")  # distinguish curves of the same color
_STYLE = (
    "text{font:12px system-ui,sans-serif;fill:#334155}.grid{stroke:#94a3b8;stroke-opacity:.35}"
    "@media(prefers-color-scheme:dark){text{fill:#cbd5e1}}"
)


def latency_plot(by_name: Mapping[str, Latencies], title: str = "Latency by percentile") -> str:
    """Return an SVG of the distributions, omitting empty ones."""
    shown = {name: latencies for name, latencies in by_name.items() if len(latencies)}
    extremes_ms = [latencies.at(percent) * 1000 for latencies in shown.values() for percent in (0.0, 99.99)]
    # The y axis runs from 10**low to 10**high milliseconds.
    low = math.floor(math.log10(min(extremes_ms, default=1.0)))
    high = math.ceil(math.log10(max(extremes_ms, default=1.0)))
    high = max(high, low + 1)

    def x_of(nines: float) -> float:
        return _LEFT + nines / _NINES * (_RIGHT - _LEFT)

    def y_of(milliseconds: float) -> float:
        share = (math.log10(milliseconds) - low) / (high - low)
        return _BOTTOM - share * (_BOTTOM - _TOP)

    width = _LEGEND_LEFT + _CHARACTER_WIDTH * max([10, *map(len, shown)])
    height = max(_BOTTOM + 40, _TOP + _LINE_HEIGHT * (len(shown) + 1))
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {height}" role="img">',
        f"<title>{escape(title)}</title><style>{_STYLE}</style>",
        f'<text x="{_LEFT}" y="22" style="font-weight:600">{escape(title)}</text>',
    ]
    for exponent in range(low, high + 1):
        y = y_of(10.0**exponent)
        label = f"{10.0**exponent:g} ms"
        parts.append(f'<line class="grid" x1="{_LEFT}" y1="{y:.1f}" x2="{x_of(_NINES):.1f}" y2="{y:.1f}"/>')
        parts.append(f'<text x="{_LEFT - 6}" y="{y + 4:.1f}" text-anchor="end">{label}</text>')
    for nines, label in enumerate(("fastest", "90 %", "99 %", "99.9 %", "99.99 %")):
        x = x_of(nines)
        parts.append(f'<line class="grid" x1="{x:.1f}" y1="{_TOP}" x2="{x:.1f}" y2="{_BOTTOM}"/>')
        parts.append(f'<text x="{x:.1f}" y="{_BOTTOM + 22}" text-anchor="middle">{label}</text>')
    for number, (name, latencies) in enumerate(shown.items()):
        points = " ".join(f"{x_of(nines):.1f},{y_of(ms):.1f}" for nines, ms in _curve(latencies))
        pen = _pen(number)
        y = _TOP + 14 + _LINE_HEIGHT * number
        parts.append(f'<polyline points="{points}" fill="none" {pen}/>')
        parts.append(f'<line x1="{_RIGHT + 12}" y1="{y - 4}" x2="{_LEGEND_LEFT - 5}" y2="{y - 4}" {pen}/>')
        parts.append(f'<text x="{_LEGEND_LEFT}" y="{y}">{escape(name)}</text>')
    return "\n".join([*parts, "</svg>\n"])


def _curve(latencies: Latencies) -> list[tuple[float, float]]:
    """Return points as (nines, milliseconds). 1 nine is the 90th percentile, and 2 nines are the 99th."""
    positions = [step / 20 for step in range(_NINES * 20 + 1)]
    return [(nines, latencies.at(100 - 100 / 10**nines) * 1000) for nines in positions]


def _pen(number: int) -> str:
    """Return the SVG attributes of a curve. Once all colors are used, they repeat with other dashes."""
    cycle, color = divmod(number, len(_COLORS))
    return f'stroke="{_COLORS[color]}" stroke-width="2" stroke-dasharray="{_DASHES[cycle % len(_DASHES)]}"'
