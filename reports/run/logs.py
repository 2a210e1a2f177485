"""Render the members' log lines around a failure as a table whose rows open the player."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from html import escape
from typing import Final

from msgspec.structs import replace

from tercet.jepsen_like.campaign.store import StoredLogLine, counted
from tercet.sim.recording.trace_recorder import original_name

from .chart import Window, shortened
from .timeline import Steps

_MAX_ROWS: Final = 24  # maximum rows
_MAX_DETAIL_CHARS: Final = 160  # maximum characters of a line's details
_BEFORE_SECONDS: Final = 1.0  # also show lines shortly before the window, which may show the cause
_HEXADECIMAL: Final = re.compile(r"\b[0-9a-f]+\b")


def with_names(lines: Iterable[StoredLogLine], names: Iterable[tuple[int, str]]) -> list[StoredLogLine]:
    """Replace the hexadecimal IDs of members with their names, which are given as in a trace's header."""
    by_id = {f"{node:x}": original_name(name) for node, name in names}
    return [
        replace(line, details=_HEXADECIMAL.sub(lambda word: by_id.get(word[0], word[0]), line.details))
        for line in lines
    ]


def log_table(lines: Sequence[StoredLogLine], window: Window, steps: Steps | None) -> str:
    """Render the lines in ``window`` and the second before it. Return "" if there are none.

    A line shares a row only with equal lines of its member that directly follow it. If there are too many
    rows, the others are in a second table that the reader can open.
    """
    begin = max(0.0, window.begin - _BEFORE_SECONDS)
    groups = _repetitions(line for line in lines if begin <= line.seconds <= window.end)
    if not groups:
        return ""
    ranked = _least_important_first(groups)
    html = f'<p class="quiet">From {begin:.3f} to {window.end:.3f} s</p>'
    html += _table(ranked[-_MAX_ROWS:], steps)
    if folded_groups := ranked[:-_MAX_ROWS]:
        summary = counted(sum(map(len, folded_groups)), "other line")
        html += f"<details><summary>{summary}</summary>{_table(folded_groups, steps)}</details>"
    return html


def _least_important_first(groups: list[list[StoredLogLine]]) -> list[list[StoredLogLine]]:
    """Sort groups of equal lines by importance.

    The latest group of each member's message counts most, so that one message with ever new details cannot
    displace all others. Then warnings and errors count more than "info", and then recent lines.
    """
    latest_by_message = {(group[0].member, group[0].message): group for group in groups}

    def importance(group: list[StoredLogLine]) -> tuple[bool, bool, float]:
        first = group[0]
        is_latest = latest_by_message[first.member, first.message] is group
        return is_latest, first.level != "info", first.seconds

    return sorted(groups, key=importance)


def _repetitions(lines: Iterable[StoredLogLine]) -> list[list[StoredLogLine]]:
    """Group the lines that a member has logged in a row, and that differ only in their times."""
    groups: list[list[StoredLogLine]] = []
    last_groups: dict[str, list[StoredLogLine]] = {}  # by member
    for line in lines:
        group = last_groups.get(line.member)
        if group is None or replace(group[0], seconds=line.seconds) != line:
            group = []
            groups.append(group)
            last_groups[line.member] = group
        group.append(line)
    return groups


def _table(groups: Iterable[list[StoredLogLine]], steps: Steps | None) -> str:
    rows = "".join(_row(group, steps) for group in sorted(groups))
    return f'<table class="logs">{rows}</table>'


def _row(group: Sequence[StoredLogLine], steps: Steps | None) -> str:
    """Render the first line of a group of equal lines, with the number of repeats."""
    first = group[0]
    step_attribute = "" if steps is None else f' data-step="{steps.at_seconds(first.seconds)}"'
    repeats = f" <b>and {len(group) - 1} more</b>" if len(group) > 1 else ""
    details = shortened(first.details, _MAX_DETAIL_CHARS)
    return (
        f'<tr class="{escape(first.level)}"{step_attribute}>'
        f"<td>{first.seconds:.3f} s</td><td>{escape(first.member)}</td>"
        f"<td>{escape(first.message)}{repeats} <small>{escape(details)}</small></td></tr>"
    )
