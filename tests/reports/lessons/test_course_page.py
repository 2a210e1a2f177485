"""Check every stop of every lesson in Chromium, at phone, laptop and projector sizes."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from tercet.reports.lessons.lesson import course
from tercet.reports.lessons.runner import play_lesson, play_view
from tercet.reports.player.page import Play, render_page

from tests.support.plugins.tiers import nightly
from tests.support.reports.browser import Browser, needs_browser
from tests.support.reports.player.player_page import PAGE_CHECKS

pytestmark = needs_browser

PHONE = (390, 844)
LAPTOP = (1024, 768)
PROJECTOR = (1920, 1080)


@pytest.fixture(scope="module")
def plays() -> list[Play]:
    return [play_view(play_lesson(lesson)) for lesson in course()]


@pytest.fixture(scope="module")
def page(tmp_path_factory: pytest.TempPathFactory, plays: list[Play]) -> Iterator[Browser]:
    directory = tmp_path_factory.mktemp("course")
    (directory / "course.html").write_text(render_page(plays, title="Raft"), encoding="utf-8")
    with Browser(directory / "profile") as browser:
        browser.open((directory / "course.html").as_uri())
        browser.evaluate(PAGE_CHECKS)
        yield browser


def set_language(page: Browser, language: str) -> None:
    if page.evaluate("document.documentElement.lang") != language:
        page.evaluate("document.getElementById('language').click()")


@pytest.mark.parametrize(
    ("size", "language"),
    [
        (PHONE, "en"),
        (LAPTOP, "zh"),
        (PROJECTOR, "en"),
        nightly(PHONE, "zh"),
        nightly(LAPTOP, "en"),
        nightly(PROJECTOR, "zh"),
    ],
    ids=str,
)
def test_no_label_overlaps_or_is_clipped(
    page: Browser, plays: list[Play], size: tuple[int, int], language: str
) -> None:
    page.emulate(*size)
    set_language(page, language)
    stops, unreadable = page.evaluate("checks.walkLessons(checks.findOverlaps)")
    assert stops == sum(len(stage.stops) + bool(stage.question) for play in plays for stage in play.stages)
    assert unreadable == []
    assert page.evaluate("problems") == []


def test_overlap_check_detects_oversized_label(page: Browser) -> None:
    page.evaluate("tercet.go('#replication/3')")
    style = "<style id=spoiled>.node .role { font-size: 60px !important }</style>"
    page.evaluate(f"document.head.insertAdjacentHTML('beforeend', {style!r})")
    found: list[Any] = page.evaluate("checks.findOverlaps()")
    page.evaluate("document.getElementById('spoiled').remove()")
    assert any("covers" in each for each in found)


def test_quiz_answer_is_graded_and_explained(page: Browser) -> None:
    page.emulate(1440, 900)
    set_language(page, "en")
    page.evaluate("tercet.go('#majority/8')")
    page.press("1")
    page.evaluate("document.querySelectorAll('.choice').forEach(each => each.click())")
    text = page.evaluate("document.getElementById('story').textContent")
    assert "Two copies survive" in text
    assert page.evaluate("document.querySelectorAll('.choice.right').length") == 1


def test_presenter_remote_keys_navigate_lesson(page: Browser) -> None:
    page.evaluate("tercet.go('#election/1')")
    page.press("PageDown")
    page.press("PageDown")
    assert page.evaluate("document.getElementById('position').textContent") == "3 / 18"
    page.press("PageUp")
    assert page.evaluate("document.body.dataset.stop") == "1"
    page.press(".")
    assert page.evaluate("document.body.classList.contains('black')")
    page.press(".")


def test_cut_mark_avoids_the_crossing_of_two_links(page: Browser) -> None:
    """In a ring of four, a mark in the middle of the cut link n1-n3 would also lie on the link n2-n4."""
    page.emulate(390, 844)
    page.evaluate("tercet.go('#check-quorum/2')")
    mark = page.evaluate(
        "document.querySelector('[data-link=\"n1 n3\"] .cross').getBoundingClientRect().toJSON()"
    )
    other = page.evaluate(
        "document.querySelector('[data-link=\"n2 n4\"] .line').getBoundingClientRect().toJSON()"
    )
    assert mark["width"] > 0
    assert mark["right"] < other["left"] + other["width"] / 2
