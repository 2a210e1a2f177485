"""The table of events on the page of a failed simulated test."""

from __future__ import annotations

from collections.abc import Sequence
from html import escape
from typing import Final

from tercet.sim.recording.timeline import TimelineEvent
from tercet.sim.story.selection import StoryLine
from tercet.sim.story.text import Labels, line_text

_LAST_ROWS_MAX: Final = 10_000
_EARLIER_ROWS_MAX: Final = 2000


def events_section(events: Sequence[TimelineEvent]) -> str:
    """Return a folded table with the last events, and the faults, crashes and errors before them."""
    start = max(0, len(events) - _LAST_ROWS_MAX)
    earlier = [position for position in range(start) if _level_of(events[position])]
    positions = [*earlier[-_EARLIER_ROWS_MAX:], *range(start, len(events))]
    labels = Labels(events)
    rows = []
    previous = -1
    for position in positions:
        omitted = position - previous - 1
        if omitted:
            rows.append(f"<tr><td>…</td><td></td><td><small>{omitted:,} omitted</small></td></tr>")
        rows.append(_row(events[position], labels))
        previous = position
    amount = "All" if len(positions) == len(events) else f"{len(positions):,} of {len(events):,}"
    summary = f"<summary>{amount} events, in virtual seconds since the test started</summary>"
    return f'<details id="events">{summary}<table class="logs">{"".join(rows)}</table></details>'


def _level_of(event: TimelineEvent) -> str:
    """Return the class of an event's row, or "" for an ordinary event."""
    if event.is_suspect or event.kind in ("error", "lost"):
        return "error"
    return "warn" if event.kind in ("fault", "heal", "crash") else ""


def _row(event: TimelineEvent, labels: Labels) -> str:
    columns = line_text(StoryLine((event,)), labels)
    cells = "".join(
        f"<td>{escape(cell)}</td>" for cell in (f"{columns.at:.3f} s", columns.actor, columns.text)
    )
    return f'<tr class="{_level_of(event)}">{cells}</tr>'
