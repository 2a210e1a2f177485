"""Check in Chromium where the player stops after an event, and what it shows there."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tercet.reports.lessons.lesson import load_lesson
from tercet.reports.lessons.runner import play_lesson, play_view
from tercet.reports.player.page import play_of, render_page

from tests.support.reports.browser import Browser, needs_browser
from tests.support.reports.player.board import press_button
from tests.support.reports.player.showing import showing, text_of
from tests.support.reports.player.transcripts import ELECTED, played

pytestmark = needs_browser
_BOARD = "document.querySelector('.board:last-child')"


@pytest.fixture(scope="module")
def page(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Browser]:
    with Browser(tmp_path_factory.mktemp("profile"), 390, 844) as browser:
        yield browser


@contextmanager
def at_the_end_of(page: Browser, commands: str) -> Iterator[None]:
    trace = played(commands)
    with showing(page, play_of(trace), trace):
        page.evaluate(f"tercet.go('#{len(trace.records) - 1}')")
        yield


def click_member(page: Browser, name: str, *rows: str) -> None:
    page.evaluate(f"{_BOARD}.querySelector('[data-node={name}]').dispatchEvent(new MouseEvent('click'))")
    for row in rows:
        press_button(page, row)


def shown(page: Browser, name: str, field: str) -> int:
    return int(page.evaluate(f"{_BOARD}.querySelector('[data-node={name}]').dataset.{field}"))


def test_next_click_keeps_all_losses(page: Browser) -> None:
    with at_the_end_of(page, f"{ELECTED}, propose 1 a, crash 1"):
        press_button(page, "the whole cluster …")
        press_button(page, "all messages in flight are lost")
        assert text_of(page, "#now .what") == "2 messages are lost"
        click_member(page, "n3", "its election timeout expires")
        page.press("End")
        labels = page.evaluate(f"[...{_BOARD}.querySelectorAll('.what')].map(label => label.textContent)")
        assert labels.count("a") == 1  # in the log of n1


def test_next_click_keeps_all_ticks_and_continue_advances(page: Browser) -> None:
    with at_the_end_of(page, f"{ELECTED}, propose 1 a, settle, crash 1"):
        click_member(page, "n3", "it crashes")
        click_member(page, "n3", "it restarts")
        click_member(page, "n3", "its election timeout expires")
        click_member(page, "n3", "its election timeout expires")
        assert shown(page, "n3", "term") == 3
        press_button(page, "continue")
        position, last = text_of(page, "#position").split(" / ")
        assert position == last


def test_heading_admits_an_interrupted_event(page: Browser) -> None:
    with at_the_end_of(page, f"{ELECTED}, propose 1 a"):
        press_button(page, "the whole cluster …")
        assert "state machines reject" not in text_of(page, "#pop")
        press_button(page, "all messages and their responses arrive")
        page.press("PageUp")
        click_member(page, "n1", "it crashes")
        assert "arrive (interrupted); n1: it crashes" in text_of(page, ".board:last-child h2")


def test_menu_enables_a_disabled_rule(page: Browser) -> None:
    with at_the_end_of(page, ELECTED):
        for row in ("heartbeats", "✕ heartbeats is disabled: enable it"):
            press_button(page, "disable a rule …")
            press_button(page, row)
        assert text_of(page, "#now .what") == "rule enabled: heartbeats"


def test_phone_shows_the_branch_with_its_disk_and_commit_index(page: Browser) -> None:
    with at_the_end_of(page, ELECTED):
        click_member(page, "n2", "more events …", "it takes a snapshot and compacts its log")
        assert text_of(page, "#now .what").startswith("n2: the snapshot")
        click_member(page, "n1", "its disk stalls")
        click_member(page, "n1", "more events …")
        assert "takes a snapshot" not in text_of(page, "#pop")
        click_member(page, "n1", "a client writes through it")
        box = page.evaluate(f"{_BOARD}.getBoundingClientRect().toJSON()")
        assert -1 <= box["top"] < box["bottom"] <= 844
        assert "commit 1" in text_of(page, ".board:last-child .logs")
        assert page.evaluate(f"{_BOARD}.querySelectorAll('.unsynced').length") == 1
        assert page.evaluate("checks.findOverlaps()") == []


def test_typed_logs_open_with_a_summary(page: Browser) -> None:
    with at_the_end_of(page, ELECTED):
        page.evaluate("tercet.go('#1?-1:cluster 1 2,holds n1 1 2 | n2,go 20')")
        page.wait("document.querySelectorAll('.board').length === 2")
        assert "n1 is in term 2, and its log ends with entry 2 of term 2" in text_of(page, "#now")


def test_unknown_lesson_is_reported(page: Browser, tmp_path: Path) -> None:
    plays = [play_view(play_lesson(load_lesson(name))) for name in ("election", "two")]
    file = tmp_path / "course.html"
    file.write_text(render_page(plays, language="en"), encoding="utf-8")
    page.open(f"{file.as_uri()}#elections/1")
    assert text_of(page, "#notice") == "This page has no lesson or run named elections."
