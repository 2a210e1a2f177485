"""Render the members' log lines around a failure as a table whose rows open the player."""

from __future__ import annotations

from collections.abc import Sequence
from html import escape
from typing import Final

from tercet.jepsen_like.campaign.store import StoredLogLine

from .chart import Window, shortened
from .timeline import Steps

__all__ = ["log_table"]

_MAX_ROWS: Final = 24  # maximum rows
_MAX_DETAIL_CHARS: Final = 160  # maximum characters of a line's details
_BEFORE_SECONDS: Final = 1.0  # also show lines shortly before the window, which may show the cause


def log_table(lines: Sequence[StoredLogLine], window: Window, steps: Steps | None) -> str:
    """Render the lines in ``window`` and the second before it. Return "" if there are none.

    Repeated messages of a member share one row. If there are too many rows, levels other than info take
    priority, then the most recent rows.
    """
    begin = max(0.0, window.begin - _BEFORE_SECONDS)
    groups: dict[tuple[str, str], list[StoredLogLine]] = {}
    for line in lines:
        if begin <= line.seconds <= window.end:
            groups.setdefault((line.member, line.message), []).append(line)
    if not groups:
        return ""
    ranked = sorted(groups.values(), key=lambda group: (group[0].level != "info", group[0].seconds))
    rows = "".join(_row(group, steps) for group in sorted(ranked[-_MAX_ROWS:]))
    return (
        f'<h2>Member logs</h2><p class="quiet">From {begin:.3f} to {window.end:.3f} s</p><table '
        f'class="logs">{rows}</table>'
    )


def _row(group: Sequence[StoredLogLine], steps: Steps | None) -> str:
    """Render the first line of a group of repeated messages, with the number of repeats."""
    first = group[0]
    step_attribute = "" if steps is None else f' data-step="{steps.at_seconds(first.seconds)}"'
    repeats = f" <b>and {len(group) - 1} more</b>" if len(group) > 1 else ""
    details = shortened(first.details, _MAX_DETAIL_CHARS)
    return (
        f'<tr class="{escape(first.level)}"{step_attribute}>'
        f"<td>{first.seconds:.3f} s</td><td>{escape(first.member)}</td>"
        f"<td>{escape(first.message)}{repeats} <small>{escape(details)}</small></td></tr>"
    )
