"""What the members wrote into their logs around a moment, as a table whose lines open the player."""

from __future__ import annotations

from collections.abc import Sequence
from html import escape
from typing import Final

from tercet.jepsen_like.campaign.store import StoredLogLine

from .chart import Window, shortened
from .timeline import Steps

__all__ = ["log_table"]

_MOST: Final = 24  # lines
_LONGEST: Final = 160  # characters of a line's details
_BEFORE_SECONDS: Final = 1.0  # what came before the moment may have led there


def log_table(lines: Sequence[StoredLogLine], window: Window, steps: Steps | None) -> str:
    """The lines of a window and of the second before; "" when there are none.

    What a member says again and again stands there once. Of too many lines those remain that are no news of
    good order, then the last ones.
    """
    begin = max(0.0, window.begin - _BEFORE_SECONDS)
    alike: dict[tuple[str, str], list[StoredLogLine]] = {}
    for line in lines:
        if begin <= line.seconds <= window.end:
            alike.setdefault((line.member, line.message), []).append(line)
    if not alike:
        return ""
    weighed = sorted(alike.values(), key=lambda group: (group[0].level != "info", group[0].seconds))
    rows = "".join(_row(group, steps) for group in sorted(weighed[-_MOST:]))
    return (
        f'<h2>What the members wrote</h2><p class="quiet">From {begin:.3f} to {window.end:.3f} s</p>'
        f'<table class="logs">{rows}</table>'
    )


def _row(group: Sequence[StoredLogLine], steps: Steps | None) -> str:
    """The first of some lines that are alike, and how many more there are."""
    first = group[0]
    goes = "" if steps is None else f' data-step="{steps.upon(first.seconds)}"'
    again = f" <b>and {len(group) - 1} more</b>" if len(group) > 1 else ""
    details = shortened(first.details, _LONGEST)
    return (
        f'<tr class="{escape(first.level)}"{goes}>'
        f"<td>{first.seconds:.3f} s</td><td>{escape(first.member)}</td>"
        f"<td>{escape(first.message)}{again} <small>{escape(details)}</small></td></tr>"
    )
