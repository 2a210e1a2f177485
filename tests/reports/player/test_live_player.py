"""Tests for the player's view of live recordings."""

from __future__ import annotations

import json
from pathlib import Path

from tercet.core.raft.types import Effects, Entry, HardState, Role, SnapshotMeta, SoftState, Tick
from tercet.core.trace import Header, Note, Step, Trace, mark_down
from tercet.reports.i18n import catalog
from tercet.reports.player.live import LivePlayer, live_view
from tercet.reports.trace.view import view_of

from tests.support.reports.browser import Browser, needs_browser


def checkpoint(node: int, time: int, last: int, commit: int) -> Step:
    """Return the checkpoint step with which a member starts a recording."""
    entries = tuple(Entry(4, index, b"x") for index in range(last - 1, last + 1))
    effects = Effects(
        hard_state=HardState(4, 1, commit), soft_state=SoftState(Role.LEADER, node, 4), entries=entries,
        install=SnapshotMeta(last - 2, 4, (1, 2)),
    )  # fmt: skip
    return Step(node, 0, time, Tick(), effects, b"")


def test_checkpoint_is_shown_as_state_not_as_event() -> None:
    trace = Trace(
        Header(members=((1, "n1"), (2, "n2"))), (checkpoint(1, 1, 90, 90), checkpoint(1, 2, 500, 499)), False
    )
    view = live_view(trace)
    first, resumed = view.steps
    assert first.title == "already running when the recording started"
    assert resumed.title == "some steps were dropped; the recording resumes here"
    assert first.details == resumed.details == ()
    assert {first.title, resumed.title, view.title} <= catalog("zh").keys()
    assert (resumed.change["commit"], resumed.change["base"]) == (499, 498)
    assert view_of(trace).has_gaps  # as in a saved recording


def test_page_accepts_view_updates() -> None:
    trace = Trace(Header(members=((1, "n1"),)), (checkpoint(1, 1, 90, 90),), False)
    assert b"window.tercet" in LivePlayer().page(trace)
    assert len(json.loads(LivePlayer().view(trace))["steps"]) == 1


@needs_browser
def test_page_shows_what_is_not_recorded_as_unknown_and_keeps_its_step_in_updates(tmp_path: Path) -> None:
    header = Header(members=((1, "n1"), (2, "n2")))
    end = Note(2, 2, "crash", "{0} has no recorded steps from here", ("n2",))
    later = [checkpoint(1, 10**9 * number, 100 * number, 100 * number) for number in range(1, 6)]
    records = mark_down([checkpoint(2, 1, 90, 90), end, *later])
    file = tmp_path / "live.html"
    file.write_bytes(LivePlayer().page(Trace(header, records, False)))
    with Browser(tmp_path / "profile", 1366, 768) as page:
        page.open(file.as_uri())
        page.evaluate("tercet.go('#2')")
        board = page.evaluate("document.getElementById('boards').textContent")
        assert "unknown" in board
        assert "down" not in board
        assert "not recorded" in board
        assert "snapshot" not in board

        page.evaluate("tercet.go('#4')")
        first_row = "document.querySelector('.log .member').innerText"
        assert "commit 300" in page.evaluate(first_row)
        without_oldest = LivePlayer().view(Trace(header, tuple(later[1:]), False))
        page.evaluate(f"tercet.show({without_oldest.decode()})")
        assert "commit 300" in page.evaluate(first_row)
        assert page.evaluate("problems") == []


@needs_browser
def test_link_does_not_pass_behind_the_third_member_in_a_low_frame(tmp_path: Path) -> None:
    """Otherwise a message between the outer members seems to come from the one in the middle."""
    header = Header(members=((1, "n1"), (2, "n2"), (3, "n3")))
    records = tuple(checkpoint(node, node, 90, 90) for node in (1, 2, 3))
    file = tmp_path / "live.html"
    file.write_bytes(LivePlayer().page(Trace(header, records, False)))
    with Browser(tmp_path / "profile", 1332, 638) as page:  # the console's frame at 1366 by 768
        page.open(file.as_uri())
        shape = "document.querySelector('[data-node={}] .shape').getBoundingClientRect().toJSON()"
        top = page.evaluate(shape.format("n1"))
        side = page.evaluate(shape.format("n2"))
        assert top["bottom"] < side["top"] + side["height"] / 2
