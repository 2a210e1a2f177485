"""Tests for the player's view of live recordings."""

from __future__ import annotations

import json

from tercet.core.raft.types import Effects, Entry, HardState, Role, SnapshotMeta, SoftState, Tick
from tercet.core.trace import Header, Step, Trace
from tercet.reports.i18n import catalog
from tercet.reports.player.live import LivePlayer, live_view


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


def test_page_accepts_view_updates() -> None:
    trace = Trace(Header(members=((1, "n1"),)), (checkpoint(1, 1, 90, 90),), False)
    assert b"window.tercet" in LivePlayer().page(trace)
    assert len(json.loads(LivePlayer().view(trace))["steps"]) == 1
