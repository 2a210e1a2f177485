"""The list of rules and their runs in Chromium, in a page whose core is missing."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from tercet.reports.ablations import WITHOUT
from tercet.reports.lessons.lesson import load_lesson
from tercet.reports.lessons.rule_plays import rule_index
from tercet.reports.lessons.rules import catalog
from tercet.reports.lessons.runner import play_lesson, play_view
from tercet.reports.player.page import render_page

from tests.support.reports.browser import Browser, needs_browser

pytestmark = needs_browser

PHONE = (390, 844)
PROJECTOR = (1920, 1080)


@pytest.fixture(scope="module")
def page(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Browser]:
    directory = tmp_path_factory.mktemp("rules")
    plays = [play_view(play_lesson(load_lesson(name))) for name in ("majority", "election")]
    text = render_page(plays, title="Raft", language="en", core="missing.js", rule_index=rule_index())
    (directory / "course.html").write_text(text, encoding="utf-8")
    with Browser(directory / "profile") as browser:
        browser.open((directory / "course.html").as_uri())
        yield browser
        assert browser.evaluate("problems") == []


def each(page: Browser, selector: str, expression: str = "node.textContent") -> list[Any]:
    values: list[Any] = page.evaluate(
        f"[...document.querySelectorAll({selector!r})].map(node => {expression})"
    )
    return values


def follow(page: Browser, selector: str, title: str) -> None:
    page.evaluate(f"document.querySelector({selector!r}).click()")
    page.wait(f"document.title === {title!r}")


def open_switches(page: Browser) -> None:
    page.evaluate("tercet.go('#election/4')")
    page.wait("location.hash === '#election/4'")
    buttons = "[...document.querySelectorAll('#what-if button')]"
    page.evaluate(f"{buttons}.find(button => button.textContent.startsWith('disable a rule')).click()")


def test_each_switch_links_to_its_run_and_back_returns_to_the_lesson(page: Browser) -> None:
    open_switches(page)
    assert each(page, ".switch button") == list(WITHOUT)
    assert each(page, ".switch a", "node.hash") == [f"#{rule.play_name()}/1" for rule in catalog().rules]
    follow(page, ".switch a", "Without the rule: persistent term")
    assert page.evaluate("document.getElementById('pop').hidden")
    page.evaluate("history.back()")
    page.wait("document.getElementById('position').textContent === '4 / 18'")


def test_course_leads_to_the_list_the_run_and_its_counterpart(page: Browser) -> None:
    page.evaluate("tercet.go('#')")
    follow(page, "#to-rules", "Raft's rules, and what breaks without them")
    assert each(page, "#rules h4") == list(WITHOUT)
    assert "Tercet persists it as a hint" in each(page, "#rules .remarks li")[0]
    follow(page, "#rules .rule a", "Without the rule: persistent term")
    follow(page, ".rule-links a", "With the rule: persistent term")
    follow(page, ".rule-links a:last-child", "Raft's rules, and what breaks without them")
    page.press("l")
    assert each(page, "#rules h4")[0] == "持久化任期"
    page.press("l")


def test_links_switch_between_the_runs_at_the_marked_step(page: Browser) -> None:
    page.evaluate("tercet.go('#without-one-vote-per-term/1')")
    assert each(page, "#story.marked") == []
    follow(page, ".rule-links a", "With the rule: one vote per term")
    assert each(page, "#story.marked h2") == ["The rule acts here"]
    assert "rejects the vote" in each(page, "#now")[0]
    follow(page, ".rule-links a", "Without the rule: one vote per term")
    assert each(page, "#story.marked h2, .chapter.marked") == ["The rule would act here"] * 2
    assert "votes for n3" in each(page, "#now")[0]


def test_every_run_ends_with_its_harm(page: Browser) -> None:
    for rule in catalog().rules:
        page.evaluate(f"tercet.go('#{rule.play_name()}/40')")
        position, count = each(page, "#position")[0].split(" / ")
        assert position == count
        assert each(page, "#story .caption")[0].lower().startswith(rule.scope.harm)


@pytest.mark.parametrize("size", [PHONE, PROJECTOR], ids=str)
def test_list_and_switches_fit_the_width(page: Browser, size: tuple[int, int]) -> None:
    page.emulate(*size)
    is_clipped = "node.getBoundingClientRect().right > innerWidth || node.scrollWidth > node.clientWidth + 1"
    page.evaluate("tercet.go('#rules/')")
    assert set(each(page, "#rules, #rules li", is_clipped)) == {False}
    open_switches(page)
    assert set(each(page, "#pop, .switch", is_clipped)) == {False}
