"""The player's page for a single trace."""

from __future__ import annotations

from tercet.core.trace import Trace
from tercet.reports.player.page import play_of, render_page

__all__ = ["render_player"]


def render_player(trace: Trace, *, title: str = "") -> str:
    """Render ``trace`` as a page. A ``title`` of "" is derived from the trace header."""
    return render_page([play_of(trace, title=title)])
