"""Cut and heal links in a what-if branch in Chromium, with the local server and with the exported core."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from threading import Thread

import pytest

from tercet.reports.lessons.lesson import load_lesson
from tercet.reports.lessons.runner import play_lesson, play_view
from tercet.reports.player.page import render_page
from tercet.reports.player.pyodide_bundle import core_script
from tercet.reports.player.server import PlayerServer

from tests.support.paths import PYODIDE_DIR
from tests.support.plugins.software import missing_program
from tests.support.plugins.tiers import nightly
from tests.support.reports.browser import Browser, needs_browser
from tests.support.reports.player.board import BOARD, choose, member

pytestmark = needs_browser


@pytest.fixture
def address(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[str]:
    """Return the URL of the lesson on reads, which is "served" or "exported"."""
    run = play_lesson(load_lesson("reads"))
    if request.param == "served":
        with PlayerServer([play_view(run)], {"reads": run.trace}) as server:
            thread = Thread(target=server.serve_forever)
            thread.start()
            yield server.address
            server.shutdown()
            thread.join()
        return
    if not (PYODIDE_DIR / "msgspec.whl").is_file():
        missing_program("needs Pyodide: run python -m tests.tools install")
    (tmp_path / "core.js").write_text(core_script(PYODIDE_DIR))
    (tmp_path / "reads.html").write_text(render_page([play_view(run)], core="core.js"), encoding="utf-8")
    yield (tmp_path / "reads.html").as_uri()


def links(page: Browser) -> list[str]:
    """Return how the links n1-n2, n1-n3 and n2-n3 are drawn."""
    return list(
        page.evaluate(f"[...{BOARD}.querySelectorAll('.link')].map(link => link.classList[1] ?? 'up')")
    )


@pytest.mark.parametrize(
    ("address", "language"), [("served", "en"), nightly("exported", "zh")], indirect=["address"]
)
def test_write_through_isolated_leader_is_overwritten_after_healing(
    address: str, language: str, tmp_path: Path
) -> None:
    logs = f"{BOARD}.querySelector('.logs').textContent"
    with Browser(tmp_path / "profile") as page:
        page.open(address)
        if page.evaluate("document.documentElement.lang") != language:
            page.press("l")
        for _ in range(50):
            if "cut" in links(page):
                break
            page.press("PageDown")

        choose(page, "[data-node=n1]", "a client writes through it")
        choose(page, "[data-node=n2]", "its election timeout expires")
        page.screenshot(tmp_path / "isolated.png")
        assert links(page) == ["cut", "cut", "up"]
        assert (member(page, "n1"), member(page, "n2")) == (("leader", 2, 3), ("leader", 3, 3))
        assert page.evaluate(logs).count("new") == 1

        choose(page, "[data-link='n1 n2']", "this link is restored")
        page.screenshot(tmp_path / "overwritten.png")
        assert links(page) == ["up", "cut", "up"]
        assert member(page, "n1") == ("follower", 3, 3)
        assert "new" not in page.evaluate(logs)

        choose(page, "[data-link='n2 n3']", ("only {0} → {1} is cut", "n3", "n2"))
        page.screenshot(tmp_path / "one-way.png")
        assert links(page) == ["up", "cut", "one-way"]
        assert page.evaluate(f"{BOARD}.querySelector('.one-way title').textContent").endswith("n3 → n2")

        choose(page, "[data-node=n3]", "all links are restored")
        assert links(page) == ["up", "up", "up"]

        # The original run has x=2 at the index and term of this write.
        choose(page, "[data-node=n2]", "a client writes through it")
        assert page.evaluate(logs).count("new") == 3
        page.evaluate("document.querySelector('#what-if [aria-pressed]').click()")
        assert "x=2" in page.evaluate("document.querySelector('.logs').textContent")
        assert page.evaluate("problems") == []
