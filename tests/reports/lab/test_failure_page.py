"""Tests for the explanation of a failed lab run, in the terminal and in Chromium."""

from __future__ import annotations

import re
from collections.abc import Iterator
from importlib import resources
from pathlib import Path

import pytest
import yaml
from click.testing import CliRunner

from tercet.core.trace import Header, Note, Trace
from tercet.reports.lab.commands import lab
from tercet.reports.lab.explain import failure_play, failure_text
from tercet.reports.player.page import Play, render_page
from tercet.sim.model.lab import LAB_WORLD

from tests.support.paths import SUPPORT
from tests.support.reports.browser import Browser, needs_browser

FIGURE_2 = (SUPPORT / "reports/lab/figure2.py").read_text()


@pytest.fixture(scope="module")
def browser(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Browser]:
    with Browser(tmp_path_factory.mktemp("profile")) as opened:
        yield opened


def client_play() -> Play:
    texts = [
        'client 1 calls append(x, "7") #1',
        *['client 1 retries append(x, "7") #1'] * 5,
        "client 2 calls get(x) #1",
        'client 2 gets "7 7" from get(x) #1',
    ]
    notes = [Note(time_ns=time, node=0, kind="client", text=text) for time, text in enumerate(texts)]
    notes.append(Note(time_ns=9, node=0, kind="other", text="liveness: stuck"))
    return failure_play(Trace(Header(world=LAB_WORLD), tuple(notes), False), "liveness", "<b>stuck</b>")


def test_repeated_steps_are_folded_and_calls_are_paired_with_results() -> None:
    text = failure_text(client_play())
    assert "All 5 steps:" in text
    assert text.count("retries") == 1 and '"7") #1 · repetitions not shown: 4' in text
    assert 'step 1: client 1 calls append(x, "7") #1 -> no result' in text
    assert 'step 3: client 2 calls get(x) #1 -> "7 7" at step 4' in text


def test_every_hint_is_translated() -> None:
    directory = resources.files("tercet.reports.lab")
    english, chinese = (
        yaml.safe_load((directory / name).read_text()) for name in ("hints.yaml", "hints.zh.yaml")
    )
    assert english.keys() == chinese.keys()


def text_of(browser: Browser, selector: str) -> str:
    return str(browser.evaluate(f"document.querySelector({selector!r}).innerText"))


@needs_browser
def test_page_opens_at_the_violation_with_the_step_numbers_of_the_terminal(
    browser: Browser, tmp_path: Path
) -> None:
    file = tmp_path / "raft.py"
    file.write_text(FIGURE_2.replace("and self.voted_for in (None, sender)", ""))
    output = CliRunner().invoke(lab, ["check", str(file)]).output
    (total,) = re.findall(r"(\d+) steps:", output)
    browser.open(file.with_suffix(".html").as_uri())
    assert text_of(browser, "#position") == f"{total} / {total}"
    assert f"step {total} of {total}" in text_of(browser, "#now")
    assert " ".join(text_of(browser, "#failure .why span").split()) in " ".join(output.split())
    browser.press("ArrowLeft")
    number, _, what = text_of(browser, "#events .current").split("\n")[:3]
    assert re.search(rf"^ +{number} .* ms .*{re.escape(what)}", output, re.MULTILINE)
    assert browser.evaluate("problems") == []


@needs_browser
def test_page_links_client_calls_to_their_steps(browser: Browser, tmp_path: Path) -> None:
    (page := tmp_path / "calls.html").write_text(render_page([client_play()]), encoding="utf-8")
    browser.open(page.as_uri())
    assert "<b>stuck</b>" in text_of(browser, "#failure")
    browser.evaluate("document.querySelector('#calls tr:last-child button').click()")
    assert text_of(browser, "#position") == "3 / 5"
    assert text_of(browser, "#now .what") == "client 2 calls get(x) #1"
