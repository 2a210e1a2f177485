"""Check in Chromium that the menus offer every event of a transcript, and that their branches work."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path
from typing import get_args

import msgspec
import pytest

from tercet.core.raft import ChangeKind, Event, ProposeConfChange, SnapshotSent
from tercet.core.trace import Component, Note, Record, Step, Trace
from tercet.reports.player.page import play_of, render_page
from tercet.reports.player.pyodide_bundle import core_script
from tercet.reports.player.what_if import Branch, WhatIfRequest, what_if
from tercet.sim.model.transcript import Transcript

from tests.support.paths import PYODIDE_DIR, SUPPORT
from tests.support.plugins.software import missing_program
from tests.support.reports.browser import Browser, needs_browser
from tests.support.reports.player.board import choose, member, press_button
from tests.support.reports.player.player_page import PAGE_CHECKS
from tests.support.reports.player.showing import showing, text_of
from tests.support.reports.player.transcripts import ELECTED, conditions_of, played

pytestmark = needs_browser
#: These commands only print.
QUERIES = {"digest", "log", "members", "progress", "state"}
MENU_ROWS = (SUPPORT / "reports/player/menu_rows.js").read_text()


@pytest.fixture(scope="module")
def page(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Browser]:
    with Browser(tmp_path_factory.mktemp("profile"), 1366, 768) as browser:
        yield browser


def situations() -> Iterator[Trace]:
    """Yield traces whose last steps together meet the condition of every row."""
    yield played(f"{ELECTED}, cut 3, propose 1 a, settle, compact 1, heal, go 20, cut 1->2, propose 1 b")
    yield played(f"{ELECTED}, without PreVote")
    stalls = "disk hold 2, apply hold 2, install hold 2"
    yield played(f"{ELECTED}, join 4, change 1 explicit ~4 -3, settle, crash 3, {stalls}, change 1 leave")
    # Only a simulation pauses a member.
    elected = played(ELECTED)
    conditions = msgspec.structs.replace(conditions_of(elected)[-1], paused=(2,))
    pause = Note(2, elected.records[-1].time_ns + 1, "fault", "", conditions=conditions)
    yield msgspec.structs.replace(elected, records=(*elected.records, pause))


def test_menus_offer_every_event_of_the_engine(page: Browser) -> None:
    commands: set[str] = set()
    records: list[Record] = []
    for trace in situations():
        with showing(page, play_of(trace), trace):
            page.evaluate(MENU_ROWS)
            page.press("l")
            page.press("End")
            visit = page.evaluate("visitMenus()")
        english = {text for text in visit["texts"] if not re.search("[\u4e00-\u9fff]", text)}
        assert english <= {"CheckQuorum", "PreVote"}
        for request in set(visit["requests"]):
            (turn,) = msgspec.json.decode(request, type=WhatIfRequest).turns
            commands.update(turn.do)
            # This raises BadCommand if a menu offers an event that is impossible at its step.
            records += what_if(trace, (Branch(turn.at, turn.do[:-1]),)).records[turn.at + 1 :]

    assert {command.split()[0] for command in commands} == set(Transcript().commands) - QUERIES
    prefixes = {" ".join(command.split()[:2]) for command in commands}
    stalls = {f"{component} {verb}" for component in get_args(Component) for verb in ("hold", "release")}
    assert {*stalls, "apply refuse"} <= prefixes
    events = [record.event for record in records if isinstance(record, Step)]
    changes = [event.change for event in events if isinstance(event, ProposeConfChange)]
    assert {each.kind for change in changes for each in change.changes} == set(ChangeKind)
    assert {min(len(change.changes), 2) for change in changes} == {0, 1, 2}
    assert {event.ok for event in events if isinstance(event, SnapshotSent)} == {True, False}
    # The installation of a snapshot completes by itself, several messages after a menu's event.
    assert {kind.__name__ for kind in set(get_args(Event)) - set(map(type, events))} <= {"SnapshotInstalled"}


@pytest.mark.parametrize(("name", "status", "color"), [("n1", "stale", "bad"), ("n2", "done", "good")])
def test_client_of_a_stale_read_is_drawn_as_wrong(page: Browser, name: str, status: str, color: str) -> None:
    trace = played(f"{ELECTED}, cut 1, campaign 2, settle, propose 2 a, settle")
    with showing(page, play_of(trace), trace):
        branch = f"{len(trace.records) - 1}:without ReadIndex quorum check,read {name} 7"
        page.evaluate(f"tercet.go('#1?{branch}')")
        page.wait("document.querySelectorAll('.board').length === 2")
        page.press("End")
        box = "[...document.querySelectorAll('.client-box')].at(-1)"
        assert page.evaluate(f"{box}.textContent") == f"clientread{status}"
        assert page.evaluate(f"{box}.querySelectorAll('path').length") == 2  # the arrow of the response
        drawn = page.evaluate(f"getComputedStyle({box}).color")
        page.evaluate(f"{box}.style.color = 'var(--{color})'")
        assert drawn == page.evaluate(f"getComputedStyle({box}).color")


def test_violation_stays_marked_until_the_branch_is_left(page: Browser) -> None:
    trace = played(f"{ELECTED}, cut 1, campaign 2, settle, propose 2 a, settle")
    marks = (
        "[document.querySelectorAll('.violated').length, document.querySelectorAll('#now .broken').length]"
    )
    with showing(page, play_of(trace), trace):
        page.evaluate(f"tercet.go('#1?{len(trace.records) - 1}:without ReadIndex quorum check,read n1 7')")
        page.wait("document.querySelectorAll('.board').length === 2")
        assert page.evaluate(marks) == [0, 0]
        press_button(page, "go to the safety violation")
        assert "read linearizability" in text_of(page, "#now .broken")
        choose(page, "[data-node=n3]", "it crashes")
        press_button(page, "continue")
        page.press("End")
        assert member(page, "n3")[0] == "down"
        assert page.evaluate(marks) == [1, 1]
        press_button(page, "back to the original run")
        assert page.evaluate(marks) == [0, 0]


def fill(page: Browser, field: str, text: str) -> None:
    page.evaluate(f"(input => {{ input.focus(); input.select() }})(document.querySelector('[name={field}]'))")
    for character in text:
        page.press(character)  # a space must not start the playback


@pytest.mark.nightly
def test_exported_page_adds_a_member_and_starts_from_typed_logs(page: Browser, tmp_path: Path) -> None:
    if not (PYODIDE_DIR / "msgspec.whl").is_file():
        missing_program("needs Pyodide: run python -m tests.tools install")
    (tmp_path / "core.js").write_text(core_script(PYODIDE_DIR))
    file = tmp_path / "page.html"
    file.write_text(render_page([play_of(played(ELECTED))], language="en", core="core.js"), encoding="utf-8")
    page.open(file.as_uri())
    page.evaluate(PAGE_CHECKS)
    page.press("End")
    page.evaluate("document.querySelector('[data-node=n1]').dispatchEvent(new MouseEvent('click'))")
    press_button(page, "the membership changes …")
    press_button(page, "add n4 as a voter")
    press_button(page, "continue")
    page.press("End")
    assert member(page, "n4") == ("follower", 2, 2)
    assert text_of(page, ".board:last-child h2").endswith("add n4 as a voter")

    press_button(page, "start from your own logs …")
    fill(page, "n1-terms", "1, 3 2")
    press_button(page, "run")
    assert text_of(page, "#form .problem").startswith("n1: entry 3 has term 2, but the entry before it")
    fill(page, "n1-terms", "1 2 2 2")
    press_button(page, "run")
    assert page.evaluate("document.getElementById('form').open") is False
    assert member(page, "n1") == ("follower", 0, 4)
    page.press("End")
    assert member(page, "n1")[0] == "leader"
    assert page.evaluate("checks.findOverlaps()") == []
    assert page.evaluate("problems") == []
