"""Plot latency by percentile as an SVG with logarithmic axes."""

from __future__ import annotations

import math
from collections.abc import Mapping
from html import escape

from .latencies import Latencies

__all__ = ["latency_plot"]

_LEFT, _TOP, _RIGHT, _BOTTOM = 76, 44, 560, 340  # the edges of the plot area
_LEGEND, _LINE, _CHARACTER = _RIGHT + 40, 18, 8  # left edge, line height and widest average character
_NINES = 4  # the last percentile is 99.99
_COLORS = ("#2563eb", "#d97706", "#059669", "#dc2626", "#7c3aed", "#0891b2")
_DASHES = ("none", "7 4", "2 3", "9 3 2 3")  # distinguish curves of the same color
_STYLE = (
    "text{font:12px system-ui,sans-serif;fill:#334155}.grid{stroke:#94a3b8;stroke-opacity:.35}"
    "@media(prefers-color-scheme:dark){text{fill:#cbd5e1}}"
)


def latency_plot(by_name: Mapping[str, Latencies], title: str = "Latency by percentile") -> str:
    """Return an SVG of the distributions, omitting empty ones."""
    shown = {name: one for name, one in by_name.items() if len(one)}
    values = [one.at(percent) * 1000 for one in shown.values() for percent in (0.0, 99.99)] or [1.0]
    low = math.floor(math.log10(min(values)))
    high = math.ceil(math.log10(max(values)))
    high = max(high, low + 1)

    def x_of(nines: float) -> float:
        return _LEFT + nines / _NINES * (_RIGHT - _LEFT)

    def y_of(milliseconds: float) -> float:
        share = (math.log10(milliseconds) - low) / (high - low)
        return _BOTTOM - share * (_BOTTOM - _TOP)

    width = _LEGEND + _CHARACTER * max([10, *map(len, shown)])
    height = max(_BOTTOM + 40, _TOP + _LINE * (len(shown) + 1))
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
    for number, (name, one) in enumerate(shown.items()):
        steps = [step / 20 for step in range(_NINES * 20 + 1)]
        points = " ".join(f"{x_of(s):.1f},{y_of(one.at(100 - 100 / 10**s) * 1000):.1f}" for s in steps)
        dashes, color = divmod(number, len(_COLORS))
        pen = (
            f'stroke="{_COLORS[color]}" stroke-width="2" stroke-dasharray="{_DASHES[dashes % len(_DASHES)]}"'
        )
        y = _TOP + 14 + _LINE * number
        parts.append(f'<polyline points="{points}" fill="none" {pen}/>')
        parts.append(f'<line x1="{_RIGHT + 12}" y1="{y - 4}" x2="{_LEGEND - 5}" y2="{y - 4}" {pen}/>')
        parts.append(f'<text x="{_LEGEND}" y="{y}">{escape(name)}</text>')
    return "\n".join([*parts, "</svg>\n"])
