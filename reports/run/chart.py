"""Timeline (Gantt) charts in plain HTML. They scale to phones, wide screens and print; bars are clickable.

Each row has a label and a track. Bars outside the time window are omitted. Bands are drawn behind all tracks.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from html import escape

import msgspec

#: The ``step`` of a bar or a row that does not open the player.
NO_STEP = -1
_MAX_LABEL_CHARS = 180  # maximum characters in a row label; the bar's tooltip has the full text
_TICKS = 6  # maximum intervals on an axis


class Bar(msgspec.Struct, frozen=True, kw_only=True):
    """An interval in seconds. An ``end`` of None is open-ended; ``begin == end`` draws a marker."""

    begin: float
    end: float | None
    css_class: str = ""
    label: str = ""  # text inside the bar, shown if it fits
    title: str = ""
    step: int = NO_STEP  # trace step that a click opens


class Plot(msgspec.Struct, frozen=True):
    """Step functions on a vertical axis from 0 to ``top``."""

    curves: Mapping[str, Sequence[tuple[float, float, float]]]  # (begin, end, value), by CSS class
    top: float
    unit: str


class Row(msgspec.Struct, frozen=True, kw_only=True):
    """A labeled track of bars for one operation, fault or member."""

    label: str
    bars: Sequence[Bar]
    css_class: str = ""
    small: str = ""  # secondary label
    step: int = NO_STEP
    plot: Plot | None = None  # drawn over the bars


class Window(msgspec.Struct, frozen=True):
    """The time range of a chart, in seconds unless it has another ``unit``."""

    begin: float
    end: float
    unit: str = " s"  # follows each number on the axis

    def percent(self, seconds: float) -> float:
        """Return the position of a time as a percentage of the chart width."""
        part = (seconds - self.begin) / (self.end - self.begin)
        return round(100 * min(1.0, max(0.0, part)), 3)

    def overlaps(self, bar: Bar) -> bool:
        """Return whether the bar overlaps the window."""
        return bar.begin <= self.end and (bar.end is None or bar.end >= self.begin)

    def ticks(self) -> Iterable[float]:
        """Return round tick values for the axis, in seconds."""
        span = self.end - self.begin
        sizes = (base * 10.0**power for power in range(-6, 12) for base in (1, 2, 5))
        # Take the smallest of 1, 2 or 5 times a power of 10 that gives at most ``_TICKS`` intervals.
        interval = next(size for size in sizes if span / size <= _TICKS)
        first = int(self.begin / interval)
        if self.begin > 0:  # the division has rounded down, to a tick that is not inside the window
            first += 1
        return [round(multiple * interval, 6) for multiple in range(first, int(self.end / interval) + 1)]


def shortened(text: str, max_chars: int) -> str:
    """Elide the middle of ``text`` if it has more than ``max_chars`` characters."""
    half = max_chars // 2
    return text if len(text) <= max_chars else f"{text[:half].rstrip()} … {text[-half:].lstrip()}"


def draw_chart(window: Window, rows: Iterable[Row], bands: Sequence[Bar] = ()) -> str:
    """Render the rows that overlap the window, followed by a time axis."""
    background = "".join(_bar(window, band) for band in bands if window.overlaps(band))
    ticks = "".join(f'<u style="left:{window.percent(tick)}%"></u>' for tick in window.ticks())
    parts = ['<div class="chart">']
    for row in rows:
        shown = [bar for bar in row.bars if window.overlaps(bar)]
        if shown or row.plot:
            bars = "".join(_bar(window, bar) for bar in shown)
            plot = _plot(window, row.plot) if row.plot else ""
            label = _link(escape(shortened(row.label, _MAX_LABEL_CHARS)), row.step)
            small = f" <small>{escape(row.small)}</small>" if row.small else ""
            parts.append(
                f'<div class="row {row.css_class}"><p>{label}{small}</p>'
                f'<div class="track">{background}{ticks}{bars}{plot}</div></div>'
            )
    labels = "".join(_label(window.percent(tick), f"{tick:.9g}{window.unit}") for tick in window.ticks())
    return "".join([*parts, f'<div class="row axis"><p></p><div class="track">{labels}</div></div></div>'])


def _plot(window: Window, plot: Plot) -> str:
    """Render the curves as an SVG that stretches to its track. A curve is 0 where it has no step."""
    paths = []
    for css_class, steps in plot.curves.items():
        commands = []
        right = None
        for begin, end, value in steps:
            left = window.percent(begin)
            if right is None:
                commands.append(f"M{left} 100")
            elif left > right:
                commands.append(f"V100H{left}")
            right = window.percent(end)
            commands.append(f"V{100 - 100 * value / plot.top:.1f}H{right}")
        paths.append(f'<path class="{css_class}" d="{"".join(commands)}V100"/>')
    svg = f'<svg viewBox="0 -2 100 104" preserveAspectRatio="none">{"".join(paths)}</svg>'
    return f"{svg}<b>{plot.top:g}{plot.unit}</b><b>0</b>"


def _label(percent: float, text: str) -> str:
    """Render a tick label, centered unless it would cross an edge."""
    css_class = ""
    if percent < 3:
        css_class = ' class="first"'
    elif percent > 97:
        css_class = ' class="last"'
    return f'<b{css_class} style="left:{percent}%">{text}</b>'


def _link(text: str, step: int) -> str:
    return text if step == NO_STEP else f'<a href="#step-{step}" data-step="{step}">{text}</a>'


def _bar(window: Window, bar: Bar) -> str:
    """Render the part of a bar that lies within the window."""
    left = window.percent(bar.begin)
    width = window.percent(window.end if bar.end is None else bar.end) - left
    css_class = f"{bar.css_class} open" if bar.end is None else bar.css_class
    step_attribute = f' data-step="{bar.step}"' if bar.step != NO_STEP else ""
    title = f' title="{escape(bar.title)}"' if bar.title else ""
    style = f"left:{left}%;width:{width:.3f}%"
    return f'<i class="{css_class}" style="{style}"{title}{step_attribute}>{escape(bar.label)}</i>'
