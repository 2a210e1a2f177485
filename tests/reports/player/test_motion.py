"""Playback and the running cluster in Chromium. The tests advance the clock of the animations."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from tercet.reports.lessons.lesson import load_lesson
from tercet.reports.lessons.runner import LessonRun, play_lesson, play_view
from tercet.reports.player.page import play_of, render_page

from tests.support.reports.browser import Browser, needs_browser
from tests.support.reports.player.player_page import PAGE_CHECKS
from tests.support.reports.player.showing import showing, text_of

pytestmark = needs_browser

_LESSON = f"""
title: Playback
about: A test.
stages:
  - {{do: cluster 1 2 3 pre_vote=no, caption: Start.}}
  - {{do: quietly tick 1 9, caption: Short.}}
  - {{do: quietly campaign 1, caption: {"word " * 40}}}
  - question: Which member leads?
    correct: n1
    incorrect: [n2]
    explanation: It has the votes.
    do: quietly settle
    caption: Elected.
  - {{do: quietly propose 1 x=1, caption: Sent.}}
  - {{do: quietly settle, caption: Stored.}}
  - {{do: crash 1, caption: Down.}}
"""


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> LessonRun:
    file = tmp_path_factory.mktemp("lesson") / "playback.yaml"
    file.write_text(_LESSON)
    return play_lesson(load_lesson(str(file)))


@pytest.fixture(scope="module")
def browser(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Browser]:
    with Browser(tmp_path_factory.mktemp("profile")) as opened:
        yield opened


@pytest.fixture
def page(browser: Browser) -> Browser:
    browser.open("about:blank")
    browser.emulate(1366, 768)
    return browser


def start_manual_clock(page: Browser) -> None:
    page.emulate(1366, 768, motion="no-preference")
    page.evaluate("window.advance = checks.manualClock()")


def click(page: Browser, selector: str, times: int = 1) -> None:
    action = f"document.querySelector({selector!r}).dispatchEvent(new MouseEvent('click'));"
    page.evaluate(action * times)
    page.wait("document.getElementById('running').ariaBusy !== 'true'")


def each(page: Browser, selector: str, field: str = "textContent") -> list[Any]:
    return list(page.evaluate(f"[...document.querySelectorAll({selector!r})].map(node => node.{field})"))


def timers_after(page: Browser, duration_ms: int) -> list[float]:
    page.evaluate(f"advance({duration_ms})")
    return [float(dashes.split()[0]) for dashes in each(page, ".clock", "getAttribute('stroke-dasharray')")]


def test_playback_fills_timers_waits_for_the_reader_and_stops_at_a_question(
    page: Browser, run: LessonRun
) -> None:
    with showing(page, play_view(run), run.trace):
        start_manual_clock(page)
        click(page, "#play")
        assert 0 < timers_after(page, 200)[0] < timers_after(page, 200)[0] < timers_after(page, 200)[0]
        for duration_ms, position in [(2000, "3 / 8"), (9000, "3 / 8"), (60_000, "4 / 8")]:
            page.evaluate(f"advance({duration_ms})")
            assert text_of(page, "#position") == position
        assert text_of(page, "#play") == "▶ play"


def test_client_is_drawn_and_hidden_fields_appear_on_request(page: Browser, run: LessonRun) -> None:
    play = play_view(run)
    stages = tuple(replace(stage, hidden=("role", "term", "messages")) for stage in play.stages)
    labels = "[data-node=n1] :is(.term, .role), .flight text"
    with showing(page, replace(play, stages=stages), run.trace):
        assert each(page, ".client-box text") == ["client"]
        click(page, "#forward", 5)
        assert each(page, ".client-box text") == ["client", "x=1", "waiting"]
        assert each(page, labels) == ["", "", "copy", "copy"]
        click(page, "#all-fields")
        assert each(page, labels) == ["term 1", "leader", "append 2", "append 2"]
        click(page, "#forward")
        assert each(page, ".client-box text") == ["client", "x=1", "done"]
        click(page, "#forward")
        assert each(page, ".client-box text") == ["client"]


def test_first_page_moves_without_a_core_unless_motion_is_reduced(
    page: Browser, run: LessonRun, tmp_path: Path
) -> None:
    file = tmp_path / "course.html"
    file.write_text(render_page([play_view(run), play_of(run.trace)], language="en"), encoding="utf-8")
    page.open(file.as_uri())
    assert text_of(page, "#running-play") == "▶ play"

    page.open("about:blank")
    page.emulate(1366, 768, motion="no-preference")
    page.open(f"{file.as_uri()}#playback/1")  # the cluster does not run behind a lesson
    page.evaluate(PAGE_CHECKS)
    start_manual_clock(page)
    click(page, "#menu")
    before = timers_after(page, 0)[-5:]
    assert all(old < new for old, new in zip(before, timers_after(page, 100)[-5:], strict=True))
    page.evaluate("advance(21000)")
    assert text_of(page, "#running-events li") == "x=1 is committed: a majority has stored it"
    assert "does not include the Raft core" in text_of(page, "#running-problem")
    assert page.evaluate("problems") == []


def test_clicks_change_the_running_cluster_and_stepping_back_undoes_them(
    page: Browser, run: LessonRun
) -> None:
    with showing(page, play_view(run), run.trace, play_of(run.trace)):
        click(page, "#running-forward", 16)
        click(page, "#write", 2)
        click(page, "#running-forward", 3)
        assert each(page, ".client-box text") == ["client", "x=3", "done"]
        for target, mark in [("[data-node=n2]", ".node.down"), ("[data-link='n1 n3']", ".link.cut")]:
            for undo in (target, "#repair", "#running-back"):
                click(page, "#running-forward")
                click(page, target)
                assert len(each(page, mark)) == 1
                assert page.evaluate("checks.findOverlaps()") == []
                click(page, undo)
                assert each(page, mark) == []
        page.press("l")
        assert text_of(page, "#write") == "写入 x=4"


@pytest.mark.nightly
def test_running_cluster_discards_old_frames(page: Browser, run: LessonRun) -> None:
    with showing(page, play_view(run), run.trace, play_of(run.trace)):
        click(page, "#running-forward", 160)
        assert each(page, "#running-scrub", "max") == each(page, "#running-scrub", "value") == ["599"]
