"""A teacher's own lessons work beside the course, whatever their names and texts are."""

from threading import Thread

import pytest
from click.testing import CliRunner

from tercet.reports.lessons import commands
from tercet.reports.trace.entry_labels import proposal_label

from tests.support.reports.browser import Browser, needs_browser
from tests.support.reports.player.board import BOARD, choose, member
from tests.support.reports.player.showing import text_of

LESSON = """\
title: Colors
about: A value in Chinese.
stages:
  - do: |
      cluster 1 2 3 4 5
      quietly campaign 1
      quietly settle
      propose 1 颜色=红
    caption: A client writes.
"""


@pytest.fixture(scope="module")
def page(tmp_path_factory):
    with Browser(tmp_path_factory.mktemp("profile"), 1280, 720) as browser:
        yield browser


@pytest.fixture
def play(page, monkeypatch, tmp_path):
    """Return a function that runs ``tercet lesson play``, with a copy of LESSON for each name of a file."""
    servers = []

    def serve(server, browser):
        servers.append(server)
        Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        page.open(server.address)

    def run(*names):
        for name in names:
            if name.endswith(".yaml"):
                (tmp_path / name).write_text(LESSON, encoding="utf-8")
        arguments = ["play", "--language", "en", *names]
        result = CliRunner().invoke(commands.lesson, arguments, catch_exceptions=False)
        assert result.exit_code == 0, result.output

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(commands, "serve", serve)
    yield run
    for server in servers:
        server.shutdown()
        server.server_close()


def open_card(page, position):
    """Open a lesson from the list, and return its address."""
    page.evaluate(f"tercet.go(''); document.querySelectorAll('.card')[{position}].click()")
    page.wait("location.hash.endsWith('/1')")
    return page.evaluate("location.href")


def load(page, address):
    page.open("about:blank")
    page.open(address)


@pytest.mark.parametrize(
    ("data", "label"),
    [
        ("颜色=红".encode(), "颜色=红"),
        ("ключ=очень длинный".encode(), "ключ=очень …"),
        ("a=👩\u200d💻".encode(), "a=👩\u200d💻"),
        ("颜色".encode("gbk"), "4 bytes"),
        ("a\u202eb".encode(), "5 bytes"),
    ],
)
def test_label_of_a_proposal_is_its_text_in_any_language(data, label):
    assert proposal_label(data) == label


@needs_browser
def test_log_shows_a_value_in_chinese(page, play):
    play("colors.yaml")
    page.press("End")
    assert "颜色=红" in page.evaluate(f"{BOARD}.querySelector('.logs').textContent")


@needs_browser
def test_own_lesson_with_the_name_of_a_built_in_one_gets_its_own_link_and_branches(page, play):
    play("reads.yaml", "reads", "rules.yaml", "without-heartbeats.yaml")
    addresses = [open_card(page, position) for position in range(4)]
    fragments = [address.partition("#")[2] for address in addresses]
    assert fragments == ["reads-2/1", "reads/1", "rules-2/1", "without-heartbeats-2/1"]
    load(page, addresses[0])
    assert text_of(page, "#title") == "Colors"
    choose(page, "[data-node=n5]", "it crashes")
    assert member(page, "n5")[0] == "down"
    load(page, addresses[1])
    assert text_of(page, "#title") == "Stale reads and ReadIndex"


@needs_browser
@pytest.mark.parametrize("name", ["week #1", "why?", "100%", "第 1 周"])
def test_link_to_a_lesson_survives_any_name(page, play, name):
    play(f"{name}.yaml", "reads")
    link = page.evaluate("document.getElementById('first-lesson').href")
    assert open_card(page, 0) == link
    load(page, link)
    assert (text_of(page, "#title"), text_of(page, "#notice")) == ("Colors", "")


@needs_browser
@pytest.mark.parametrize("name", ["week #1", "why?", "100%25", "raft:1"])
def test_exported_page_loads_its_core_under_any_name(page, monkeypatch, tmp_path, name):
    """Starting Pyodide takes seconds, so this core only records that it was loaded."""
    monkeypatch.setattr("tercet.reports.player.export._load_core_script", lambda: "window.isLoaded = true")
    target = tmp_path / f"{name}.html"
    assert CliRunner().invoke(commands.lesson, ["export", "reads", "-o", str(target)]).exit_code == 0
    page.open(target.as_uri())
    page.evaluate("import('player/core.js').then((core) => core.preloadCore())")
    page.wait("window.isLoaded === true")


def test_check_counts_one_stage(tmp_path):
    (tmp_path / "colors.yaml").write_text(LESSON, encoding="utf-8")
    result = CliRunner().invoke(commands.lesson, ["check", str(tmp_path / "colors.yaml")])
    assert result.output.startswith("colors: 1 stage, ")
