"""Open a step of a trace in the player, and read what the page shows."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from threading import Thread

from tercet.core.trace import Trace
from tercet.reports.player.page import Play
from tercet.reports.player.server import PlayerServer

from .player_page import PAGE_CHECKS
from tests.support.reports.browser import Browser


@contextmanager
def showing(page: Browser, play: Play, trace: Trace, *other_plays: Play) -> Iterator[None]:
    """Serve plays, and open their page with ``checks`` defined."""
    with PlayerServer([play, *other_plays], {play.name: trace}, language="en") as server:
        thread = Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        try:
            page.open(server.address)
            page.evaluate(PAGE_CHECKS)
            yield
            assert page.evaluate("problems") == []
        finally:
            server.shutdown()
            thread.join()


def text_of(page: Browser, selector: str) -> str:
    return str(page.evaluate(f"document.querySelector({selector!r}).innerText"))
