"""The player's page for a single trace."""

from __future__ import annotations

from pathlib import Path

from tercet.core.trace import Trace
from tercet.reports.player.page import play_of, render_page

__all__ = ["PAGE_CHECKS", "render_player"]

#: A script that defines ``checks`` in the page.
PAGE_CHECKS = Path(__file__).with_name("page_checks.js").read_text()


def render_player(trace: Trace, *, title: str = "") -> str:
    """Render ``trace`` as a page. A ``title`` of "" is derived from the trace header."""
    return render_page([play_of(trace, title=title)])
