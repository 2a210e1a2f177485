"""Check every stop of every lesson in Chromium, at phone, laptop and projector sizes."""

from __future__ import annotations

from collections.abc import Iterator
from functools import cache
from typing import Any

import pytest

from tercet.core.trace import Conditions, Note, Start, Step, Trace
from tercet.reports.lessons.lesson import course
from tercet.reports.lessons.runner import play_lesson, play_view
from tercet.reports.player.page import Play, render_page

from tests.support.plugins.tiers import nightly
from tests.support.reports.browser import Browser, needs_browser
from tests.support.reports.player.player_page import PAGE_CHECKS

pytestmark = needs_browser

PHONE = (390, 844)
LAPTOP = (1024, 768)
SMALL_PROJECTOR = (1280, 720)
PROJECTOR = (1920, 1080)


@cache
def lessons() -> list[tuple[Play, Trace]]:
    return [(play_view(run), run.trace) for run in map(play_lesson, course())]


def stops() -> Iterator[tuple[str, Play, Trace, int]]:
    """Yield the URL fragment, the lesson and the step of every stop. A question precedes its stage."""
    for play, trace in lessons():
        steps: list[int] = []
        for stage in play.stages:
            if stage.question:
                steps.append(stage.first - 1)
            steps += stage.stops
        for number, step in enumerate(steps, 1):
            yield f"#{play.name}/{number}", play, trace, step


@pytest.fixture(scope="module")
def page(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Browser]:
    directory = tmp_path_factory.mktemp("course")
    text = render_page([play for play, _ in lessons()], title="Raft", core="never-loaded.js")
    (directory / "course.html").write_text(text, encoding="utf-8")
    with Browser(directory / "profile") as browser:
        browser.open((directory / "course.html").as_uri())
        browser.evaluate(PAGE_CHECKS)
        yield browser


def set_language(page: Browser, language: str) -> None:
    if page.evaluate("document.documentElement.lang") != language:
        page.evaluate("document.getElementById('language').click()")


@cache
def walk(page: Browser, size: tuple[int, int], language: str) -> dict[str, dict[str, Any]]:
    """Return the "picture" and the "unreadable" texts of every stop, by its URL fragment."""
    page.emulate(*size)
    set_language(page, language)
    inspect = "() => ({ picture: checks.describePicture(), unreadable: checks.findUnreadable() })"
    results: dict[str, dict[str, Any]] = page.evaluate(f"checks.walkLessons({inspect})")
    assert results.keys() == {fragment for fragment, *_ in stops()}
    assert page.evaluate("problems") == []
    return results


@pytest.mark.parametrize(
    ("size", "language"),
    [
        (PHONE, "en"),
        nightly(SMALL_PROJECTOR, "en"),
        (LAPTOP, "zh"),
        nightly(PHONE, "zh"),
        nightly(SMALL_PROJECTOR, "zh"),
        nightly(LAPTOP, "en"),
        nightly(PROJECTOR, "en"),
        nightly(PROJECTOR, "zh"),
    ],
    ids=str,
)
def test_every_text_can_be_read(page: Browser, size: tuple[int, int], language: str) -> None:
    results = walk(page, size, language)
    assert {fragment: stop["unreadable"] for fragment, stop in results.items() if stop["unreadable"]} == {}


def members_after(trace: Trace, step: int) -> dict[str, int | str]:
    """Return the term, or "down", of each member of the cluster that runs at a step."""
    terms: dict[int, int] = {}
    conditions = Conditions()
    for record in trace.records[: step + 1]:
        conditions = conditions.after(record)
        if isinstance(record, Note) and record.kind == "reset":
            terms = {}
        elif isinstance(record, Start):
            terms[record.node] = record.hard_state.current_term
        elif isinstance(record, Step) and record.effects.hard_state:
            terms[record.node] = record.effects.hard_state.current_term
    return {trace.name_of(node): "down" if node in conditions.down else term for node, term in terms.items()}


@pytest.mark.parametrize("size", [PHONE, nightly(SMALL_PROJECTOR)], ids=str)
def test_every_picture_has_the_members_and_the_client_of_its_run(
    page: Browser, size: tuple[int, int]
) -> None:
    results = walk(page, size, "en")
    for fragment, play, trace, step in stops():
        members = members_after(trace, step)
        has_client = any(each.client for each in play.view.steps)
        expected = {"members": members, "logs": sorted(members), "has_client": has_client}
        assert results[fragment]["picture"] == expected, fragment


@pytest.mark.parametrize(
    ("rule", "problem"),
    [
        (".cell { max-width: 24px }", "is cut"),
        (".logs { max-height: 40px; overflow: clip }", "cannot be reached"),
        ("#story { margin-top: -200px }", "above the screen"),
    ],
)
def test_walk_detects_unreadable_text(page: Browser, rule: str, problem: str) -> None:
    page.emulate(*PHONE)
    page.evaluate("tercet.go('#replication/3')")
    style = f"<style id=spoiled>{rule}</style>"
    page.evaluate(f"document.head.insertAdjacentHTML('beforeend', {style!r})")
    problems: list[str] = page.evaluate("checks.findUnreadable()")
    page.evaluate("document.getElementById('spoiled').remove()")
    assert any(problem in each for each in problems)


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
