"""The page of a failed simulated test: its timeline as a chart with a lane per host, and as a table.

Like a campaign's report, whose charts and style it shares, it is one file without external resources.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from html import escape
from itertools import groupby
from typing import Final

from msgspec.structs import replace

from tercet.net.common.exception_groups import only_leaf
from tercet.sim.search.failure_report import format_fault_count, format_source, pending_waits
from tercet.sim.search.runs import SimulationResult
from tercet.sim.timeline import (
    CallEvent,
    CrashEvent,
    FaultEvent,
    NoteEvent,
    ProgramCallEvent,
    RequestEvent,
    TimelineEvent,
    relevant_events,
)

from .chart import Bar, Row, Window, draw_chart, shortened
from .report import fill_template
from .timeline import event_bar, event_row

__all__ = ["render_test_page"]

_BARS_MAX: Final = 3000
_ROWS_MAX: Final = 400
_WARNING_ROWS_MAX: Final = 5
_ERROR_CHARS_MAX: Final = 3000
_MARKS_PER_PERCENT: Final = 2
_ZOOMS_MAX: Final = 3
_CLOSE_SECONDS: Final = 0.25  # calls of a few milliseconds are legible in a chart of this length
_ZOOM_THRESHOLD: Final = 0.6  # a longer part of the run is legible without a chart of its own
_MARGIN: Final = 0.15  # on each side of a zoomed chart, as a fraction of its span
_MARGIN_SECONDS: Final = 0.008  # at least
_THREAD_COLORS: Final = 5  # in style.css
_LABEL_PERCENT: Final = 10  # a narrower bar has no room for text


def render_test_page(
    name: str, result: SimulationResult, error: BaseException, commands: Sequence[str]
) -> str:
    """Return the page of the test ``name`` as HTML. ``commands`` reproduce the run."""
    cause = only_leaf(error)
    headline, _, details = shortened(str(cause), _ERROR_CHARS_MAX).partition("\n")
    table_events = result.timeline_with_calls or result.timeline
    drawn = [event for event in table_events if _is_drawn(event)]
    events = [drawn[position] for position in sorted(relevant_events(drawn, _BARS_MAX))]
    whole = Window(0.0, max(result.seconds, 0.001) * 1.02)
    charts = [f"<h2>Whole run</h2>{_chart(whole, result, events)}"]
    for window in _zoom_windows(events, whole):
        heading = f"<h2>From {window.begin:.3f} to {window.end:.3f} s</h2>"
        charts.append(heading + _chart(window, result, events))
    source = escape("\n".join(format_source(table_events)))
    parts = {
        "TITLE": escape(f"{name} fails {format_fault_count(result.timeline)}"),
        "HEADING": escape(f"{name} fails {format_fault_count(result.timeline)}").replace("_", "_<wbr>"),
        "REASON": escape(f"{type(cause).__name__}: {headline}".removesuffix(": ")),
        "DETAILS": f"<pre>{escape(details)}</pre>" if details else "",
        "WAITS": _waits(table_events),
        "CHARTS": "".join(charts),
        "EVENTS": _table(table_events),
        "SOURCE": f"<h2>Your code</h2><pre>{source}</pre>" if source else "",
        "COMMANDS": escape("\n".join(commands)),
    }
    return fill_template("page/simulated_test.html", parts)


def _is_drawn(event: TimelineEvent) -> bool:
    """Return whether the charts show an event. Calls that stay on their host are only in the table."""
    if isinstance(event, RequestEvent):
        return not event.is_start
    return not isinstance(event, ProgramCallEvent)


def _has_warning(event: TimelineEvent) -> bool:
    return isinstance(event, RequestEvent) and bool(event.warning or event.advice)


def _waits(events: Sequence[TimelineEvent]) -> str:
    parts = []
    for event in pending_waits(events):
        advice = re.sub("`(.+?)`", r"<code>\1</code>", escape(event.advice))
        heading = escape(f"Since {event.began:.3f} s, {event.thread} on {event.host}: ")
        parts.append(f"<p><b>{heading}</b><code>{escape(event.call)}</code><br>{advice}</p>")
    return f"<h2>Still waiting when the test ended</h2>{''.join(parts)}" if parts else ""


def _zoom_windows(events: Sequence[TimelineEvent], whole: Window) -> list[Window]:
    """Return windows around the last groups of faults and suspect calls that are close in time."""
    groups: list[list[TimelineEvent]] = []
    for event in events:
        if event.is_suspect or event.kind == "fault" or _has_warning(event):
            if not groups or event.at - groups[-1][-1].at > max(whole.end / 20, _CLOSE_SECONDS):
                groups.append([])
            groups[-1].append(event)
    windows = []
    for group in groups:
        bars = map(event_bar, group)
        ends = (bar.end for bar in bars if bar.end is not None and bar.end < bar.begin + _CLOSE_SECONDS)
        begin, end = group[0].at, max([group[-1].at, *ends])
        margin = max((end - begin) * _MARGIN, _MARGIN_SECONDS)
        is_telling = len(group) > 1 or group[0].kind == "fault"
        if is_telling and end - begin + 2 * margin < _ZOOM_THRESHOLD * whole.end:
            windows.append(Window(max(0.0, begin - margin), min(whole.end, end + margin)))
    return windows[-_ZOOMS_MAX:]


def _chart(window: Window, result: SimulationResult, events: Sequence[TimelineEvent]) -> str:
    faults = [event for event in events if isinstance(event, FaultEvent)]
    rows = [event_row(fault) for fault in faults]
    for host in dict.fromkeys([*result.hosts, *(event.host for event in events if event.host)]):
        bands = [event_bar(fault) for fault in faults if host in (fault.targets or result.hosts)]
        own = sorted((event for event in events if event.host == host), key=_layer)
        lane = Bar(begin=0.0, end=window.end, css_class="lane")
        bars = (lane, *bands, *_io_marks(window, result, host), *(_lane_bar(event, window) for event in own))
        rows.append(Row(label=host, bars=bars, css_class="host"))
    rows += [event_row(event) for event in events if event.kind in ("error", "lost") or event.is_suspect]
    rows += [event_row(event) for event in events if _has_warning(event)][-_WARNING_ROWS_MAX:]
    return draw_chart(window, rows)


def _io_marks(window: Window, result: SimulationResult, host: str) -> list[Bar]:
    """Return marks for a host's sends and syncs, without those that an earlier one would cover."""
    marks: dict[tuple[str, int], Bar] = {}
    for io in result.activity:
        if io.host == host and io.event in ("send", "sync") and window.begin <= io.at <= window.end:
            title = f"{io.at:.6f} s: {f'sends to {io.peer}' if io.peer else 'begins an fsync'}"
            mark = Bar(begin=io.at, end=io.at, css_class=io.event, title=title)
            marks.setdefault((io.event, int(window.percent(io.at) * _MARKS_PER_PERCENT)), mark)
    return list(marks.values())


def _layer(event: TimelineEvent) -> tuple[bool, bool, bool]:
    """Order the bars of a lane so that long ones do not hide short or important ones."""
    is_open = isinstance(event, CallEvent | CrashEvent) and event.end is None
    return event.kind == "lost", event.is_suspect or _has_warning(event), not is_open


def _lane_bar(event: TimelineEvent, window: Window) -> Bar:
    """Return the bar of an event. That of a call shows the call, if it has room."""
    bar = event_bar(event)
    if isinstance(event, RequestEvent):  # a pending wait has a row of its own, and would hide the whole lane
        bar = replace(bar, end=event.at)
    width = window.percent(window.end if bar.end is None else bar.end) - window.percent(bar.begin)
    if isinstance(event, CallEvent) and width > _LABEL_PERCENT:
        return replace(bar, label=event.label)
    if isinstance(event, RequestEvent) and width > _LABEL_PERCENT:
        return replace(bar, label=event.call)
    return bar


def _call_row(event: ProgramCallEvent, color: int) -> str:
    """Return a row whose color and indentation show which thread made the call."""
    text = f"<b>{escape(event.thread)}</b> {escape(event.action)} <small>{escape(event.location)}</small>"
    if isinstance(event, RequestEvent) and event.warning:
        text += f"<strong>{escape(event.warning)}</strong>"
    cells = f"<td>{event.at:.3f} s</td><td>{escape(event.host)}</td><td><div>{text}</div></td>"
    return f'<tr class="thread thread{color}">{cells}</tr>'


def _table(timeline: Sequence[TimelineEvent]) -> str:
    rows, shown = [], relevant_events(timeline, _ROWS_MAX)
    colors: dict[tuple[str, str], int] = {}  # by host and thread
    for is_shown, positions in groupby(range(len(timeline)), shown.__contains__):
        events = [timeline[position] for position in positions]
        if not is_shown:
            rows.append(f"<tr><td>…</td><td></td><td><small>{len(events)} omitted</small></td></tr>")
            continue
        for event in events:
            if isinstance(event, ProgramCallEvent):
                color = colors.setdefault((event.host, event.thread), len(colors) % _THREAD_COLORS)
                rows.append(_call_row(event, color))
                continue
            is_wrong = event.is_suspect or event.kind in ("error", "lost")
            level = "error" if is_wrong else "" if event.kind in ("call", "note", "member") else "warn"
            author = f"{event.thread}: " if isinstance(event, NoteEvent) and event.thread else ""
            cells = (f"{event.at:.3f} s", event.host, author + event.text)
            rows.append(f'<tr class="{level}">{"".join(f"<td>{escape(cell)}</td>" for cell in cells)}</tr>')
    return "".join(rows)
