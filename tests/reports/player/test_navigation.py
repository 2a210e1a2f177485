"""Check in Chromium where Back, a reload, a damaged link and the keys lead, and what a page offers."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tercet.core.trace import Trace
from tercet.reports.lessons.lesson import load_lesson
from tercet.reports.lessons.runner import play_lesson, play_view
from tercet.reports.player.page import play_of

from tests.support.reports.browser import Browser, needs_browser
from tests.support.reports.player.board import BOARD, press_button
from tests.support.reports.player.player_page import PAGE_CHECKS, render_player
from tests.support.reports.player.showing import showing, text_of

pytestmark = needs_browser


@pytest.fixture(scope="module")
def page(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Browser]:
    """Serve the lesson "old-terms", whose stop 6 is a question at the step of stop 5."""
    run = play_lesson(load_lesson("old-terms"))
    with (
        Browser(tmp_path_factory.mktemp("profile"), 1280, 720) as browser,
        showing(browser, play_view(run), run.trace, play_of(run.trace)),
    ):
        yield browser


def click(page: Browser, selector: str) -> None:
    page.evaluate(f"document.querySelector({selector!r}).dispatchEvent(new MouseEvent('click'))")


def wait_for_stop(page: Browser, number: int) -> None:
    page.wait(f"document.body.matches('.lesson') && document.body.dataset.stop === '{number - 1}'")


def wait_for_branch(page: Browser, heading: str) -> None:
    page.wait(f"document.body.matches('.forked') && {BOARD}.firstChild.textContent === {heading!r}")


def crash(page: Browser, name: str) -> None:
    click(page, f".board:last-child [data-node={name}]")
    press_button(page, "it crashes")


def load(page: Browser, fragment: str) -> None:
    """Open the page anew, as from a link in a mail."""
    address = page.evaluate("location.origin")
    page.open("about:blank")
    page.open(f"{address}/{fragment}")


def reload(page: Browser) -> None:
    page.reload()
    page.wait("Boolean(window.tercet)")


def test_back_leads_from_each_event_of_a_branch_to_the_lesson_and_the_index(page: Browser) -> None:
    load(page, "")
    click(page, ".card")
    # The branch starts before the URL has followed these steps.
    page.evaluate("for (let step = 1; step < 6; step++) document.getElementById('forward').click()")
    crash(page, "n2")
    crash(page, "n3")
    page.evaluate("history.back()")
    wait_for_branch(page, "what if: n2: it crashes")
    page.evaluate("history.back()")
    wait_for_stop(page, 6)
    page.evaluate("history.back()")
    page.wait("document.body.matches('.menu')")
    page.evaluate("history.forward()")
    wait_for_stop(page, 6)
    click(page, "#menu")
    page.evaluate("history.back()")
    wait_for_stop(page, 6)


@pytest.mark.parametrize("reloads", [False, True])
def test_branch_returns_to_the_stop_at_which_it_began(page: Browser, reloads: bool) -> None:
    page.evaluate("tercet.go('#old-terms/6')")
    crash(page, "n2")
    wait_for_branch(page, "what if: n2: it crashes")
    if reloads:
        reload(page)
        wait_for_branch(page, "what if: n2: it crashes")
    press_button(page, "back to the original run")
    assert text_of(page, "#position") == "6 / 14"


def test_reload_keeps_the_language_and_the_theme(page: Browser) -> None:
    for expected in (["zh", "dark"], ["en", "light"]):
        click(page, "#language")
        click(page, "#theme")
        reload(page)
        assert (
            page.evaluate("[document.documentElement.lang, document.documentElement.dataset.theme]")
            == expected
        )


@pytest.mark.parametrize(
    ("fragment", "notice"),
    [
        ("#old-terms/2?40:crash%2", "This link is incomplete or damaged: #old-terms/2?40:crash%2"),
        ("#old-terms/2?40", "This link is incomplete or damaged: #old-terms/2?40"),
        ("#old-terms/2?40:", "This link is incomplete or damaged: #old-terms/2?40:"),
        ("#old-terms/2?", "This link is incomplete or damaged: #old-terms/2?"),
        ("#old-terms/2?40:go,", "This link is incomplete or damaged: #old-terms/2?40:go,"),
        ("#old-terms/2?40:go;", "This link is incomplete or damaged: #old-terms/2?40:go;"),
        ("#old-terms/two", "This link is incomplete or damaged: #old-terms/two"),
        ("#%E4%B", "This link is incomplete or damaged: #%E4%B"),
        ("#old-terms/2?40:cra", "The branch in this link cannot be shown: "),
        ("#old-ter", "This page has no lesson or run named old-ter."),
    ],
)
def test_link_that_was_cut_off_is_reported(page: Browser, fragment: str, notice: str) -> None:
    page.evaluate(f"tercet.go('#old-terms/3'); tercet.go({fragment!r})")
    page.wait("document.getElementById('notice').textContent !== ''")
    assert text_of(page, "#notice").startswith(notice)
    assert page.evaluate("[...document.querySelectorAll('.ring')].some((ring) => ring.checkVisibility())")
    page.evaluate("tercet.go('#old-terms')")
    assert (text_of(page, "#notice"), text_of(page, "#position")) == ("", "1 / 14")


def test_arrow_keys_scroll_the_texts_and_the_next_stop_starts_at_their_top(page: Browser) -> None:
    scrolled = "document.querySelector('aside').scrollTop"
    page.emulate(1280, 480)
    page.evaluate("tercet.go('#old-terms/6')")
    for key, is_scrolled in [
        ("ArrowDown", True),
        ("ArrowUp", False),
        ("ArrowDown", True),
        ("PageDown", False),
    ]:
        page.press(key)
        assert (page.evaluate(scrolled) > 0) == is_scrolled
    page.emulate(1280, 720)


@pytest.mark.parametrize("size", [(390, 844), (1280, 720)], ids=str)
def test_running_cluster_shows_the_log_of_a_member_that_is_behind(
    page: Browser, size: tuple[int, int]
) -> None:
    page.emulate(*size)
    load(page, "")
    is_idle = "document.getElementById('running').ariaBusy !== 'true'"
    page.evaluate("scrub = document.getElementById('running-scrub'); scrub.value = scrub.max")
    page.evaluate("scrub.dispatchEvent(new Event('input'))")
    click(page, "#running .role-0")  # stops a follower, whose last entry is x=1
    page.wait(is_idle)
    for _ in range(9):
        click(page, "#write")
        page.wait(is_idle)
    assert "x=1" in text_of(page, "#running .log.off")
    assert "x=10" in text_of(page, "#running-logs")
    page.evaluate(PAGE_CHECKS)
    assert page.evaluate("checks.findOverlaps()") == []


@pytest.fixture
def own_page(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Browser]:
    """Start a browser for a test that leaves the lesson, which the other tests share."""
    with Browser(tmp_path_factory.mktemp("profile"), 1280, 720) as browser:
        yield browser


def test_player_without_a_core_offers_no_branch_and_passes_on_escape(
    own_page: Browser, trace: Trace, tmp_path: Path
) -> None:
    (tmp_path / "player.html").write_text(render_player(trace), encoding="utf-8")
    own_page.open((tmp_path / "player.html").as_uri())
    click(own_page, ".node")
    assert own_page.evaluate("['what-if', 'pop'].every((id) => document.getElementById(id).hidden)")
    assert own_page.evaluate("document.querySelector('.node[tabindex]')") is None

    (tmp_path / "report.html").write_text('<iframe src="player.html"></iframe>')
    own_page.open((tmp_path / "report.html").as_uri())
    own_page.evaluate("onmessage = ({ data }) => { window.message = data; }; frames[0].focus()")
    own_page.wait("document.activeElement.matches('iframe')")
    own_page.press("Escape")
    own_page.wait("window.message === 'close-player'")


@pytest.mark.parametrize("key", ["PageDown", "ArrowRight"])
def test_key_moves_to_the_next_stop_while_the_speed_menu_has_the_focus(page: Browser, key: str) -> None:
    page.evaluate("tercet.go('#old-terms/1'); document.getElementById('speed').focus()")
    page.press(key)
    assert text_of(page, "#position") == "2 / 14"
    assert page.evaluate("document.getElementById('speed').value") == "1"
    page.evaluate("document.getElementById('speed').blur()")
