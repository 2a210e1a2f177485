"""The pictures that a beginner sees first use no term before a text has introduced it."""

from __future__ import annotations

import re
from collections.abc import Iterator
from xml.etree import ElementTree

import pytest

from tercet.reports.lessons.lesson import course
from tercet.reports.lessons.runner import play_lesson, play_view
from tercet.reports.player.page import render_page

from tests.support.reports.browser import Browser, needs_browser
from tests.support.reports.player.player_page import PAGE_CHECKS
from tests.tools.generate.picture import ELECTION, election_picture

#: After these lessons, the player hides nothing.
EARLY_LESSONS = 4
LABELS = ".diagram text, .logs span"
#: Every other word of a label needs an introduction.
EVERYDAY_WORDS = (
    "client waiting done, not started, crashes, down, no vote, voted, granted, rejected, stored, lost"
)


def words_of(text: str) -> set[str]:
    """Return the words of at least two letters, in lower case and without a final "s"."""
    return {word.removesuffix("s") for word in re.findall(r"[a-z][a-z-]+", text.lower())}


def unexplained(labels: str, explanation: str) -> set[str]:
    return words_of(labels) - words_of(explanation) - words_of(EVERYDAY_WORDS)


@pytest.fixture(scope="module")
def page(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Browser]:
    file = tmp_path_factory.mktemp("course") / "course.html"
    plays = [play_view(play_lesson(lesson)) for lesson in course()[:EARLY_LESSONS]]
    file.write_text(render_page(plays, language="en"), encoding="utf-8")
    with Browser(file.parent / "profile") as browser:
        browser.open(file.as_uri())
        browser.evaluate(PAGE_CHECKS)
        yield browser


@needs_browser
def test_first_page_explains_its_labels(page: Browser) -> None:
    labels = page.evaluate(f"""{{
        document.getElementById("menu").click();
        const slider = document.getElementById("running-scrub");
        // Every message is in flight for four frames.
        Array.from({{ length: slider.max / 2 }}, (_, sample) => {{
            slider.value = 2 * sample;
            slider.dispatchEvent(new Event("input"));
            return checks.visibleText({LABELS!r});
        }}).join(" ");
    }}""")
    assert unexplained(labels, page.evaluate("checks.visibleText('#running p[data-text]')")) == set()
    assert "copy" in labels.partition("waiting")[2]  # no other message covers that of the client's write


@needs_browser
def test_early_lessons_introduce_each_label_and_field_before_they_show_it(page: Browser) -> None:
    selectors = ["#story .caption", LABELS, "#now"]
    stops = page.evaluate(f"Object.values(checks.walkLessons(() => {selectors}.map(checks.visibleText)))")
    captions = ""
    for caption, labels, description in stops:
        captions += f" {caption}"
        fields = re.findall(r"\w+[A-Z]\w+", description)  # such as matchIndex
        assert unexplained(" ".join([labels, *fields]), captions) == set(), caption


def test_picture_of_the_readme_is_current_and_explains_its_labels() -> None:
    picture = ELECTION.read_text(encoding="utf-8")
    assert picture == election_picture(), "run: python -m tests.tools generate picture"
    labels = key = ""
    for text in ElementTree.fromstring(picture).iterfind(".//{*}text"):
        if text.attrib["class"].startswith(("key", "title")):
            key += f" {text.text}"
        else:
            labels += f" {text.text}"
    assert unexplained(labels, key) == set()
