"""Show a counterexample from the exhaustive search in the player.

The planted bug joint-single-majority makes a joint configuration decide by one majority of all its voters.
Two of three voters are being removed. They elect one of themselves, although the remaining voter, a majority
of the new configuration by itself, has already committed more entries. The search takes about 15 s, so its
shortest run is stored here.
"""

from __future__ import annotations

import base64
from collections.abc import Iterator

import msgspec
import pytest

from tercet.core.trace import Trace, read_trace, verify
from tercet.jepsen_like.mutations import MUTATIONS
from tercet.reports.trace.view import view_of
from tercet.sim.model.exhaustive.counterexample import Replayed, replay_moves
from tercet.sim.model.exhaustive.report import command_of
from tercet.sim.model.exhaustive.scope import Move

from tests.support.reports.browser import Browser, needs_browser
from tests.support.reports.player.player_page import render_player

RUN = (  # the moves as msgpack, found by ``COMMAND``
    "npYBAcAAAMKWAAKaq1ZvdGVSZXF1ZXN0AQIBAADCwgAAAADClgABmalWb3RlUmVwbHkCAQHDwqAAAAAAwpYAApmtQXBwZW5kUmVxdWVz"
    "dAECAQAAkZQBAcQAAAAAAADClgABm6tBcHBlbmRSZXBseQIBAcMBAAAAoAAAAMKWBwHAAAHClgACma1BcHBlbmRSZXF1ZXN0AQIBAQGR"
    "lAECxAuTkpIBApIBAwDEAAEBAAAAwpYAAZurQXBwZW5kUmVwbHkCAQHDAgAAAKAAAADClgIBwAABwpYAApmtQXBwZW5kUmVxdWVzdAEC"
    "AQIBkZQBA8QFk5AAxAABAgAAAMKWAAGbq0FwcGVuZFJlcGx5AgEBwwMAAACgAAAAwpYBAsAAAMKWAAOaq1ZvdGVSZXF1ZXN0AgMCAwHC"
    "wgIBAADClgACmalWb3RlUmVwbHkDAgLDwqAAAAAAwg=="
)
BUG = MUTATIONS["joint-single-majority"]
COMMAND = (
    "tercet explore --exhaustive --nodes 3 --terms 2 --entries 1 --change 'remove 2, remove 3' "
    "--mutation joint-single-majority"
)


@pytest.fixture(scope="module")
def replayed() -> Replayed:
    assert BUG.scope is not None
    moves = msgspec.msgpack.decode(base64.b64decode(RUN), type=tuple[Move, ...])
    with BUG.apply():
        return replay_moves(BUG.scope, moves, command_of(BUG.scope, BUG.name))


@pytest.fixture(scope="module")
def history(replayed: Replayed) -> Trace:
    return read_trace(replayed.trace)


def test_run_violates_leader_completeness_only_with_bug(replayed: Replayed, history: Trace) -> None:
    assert replayed.rule == "leader completeness"
    assert history.header.comment == COMMAND
    assert verify(history.records).verdict == "invalid"
    with BUG.apply():
        assert verify(history.records).verdict == "valid"


def test_every_received_message_was_sent(history: Trace) -> None:
    view = view_of(history)
    received = [step for step in view.steps if step.kind == "receive"]
    assert len(received) == 10
    assert all(step.flight >= 0 for step in received)


@pytest.fixture(scope="module")
def page(tmp_path_factory: pytest.TempPathFactory, history: Trace) -> Iterator[Browser]:
    directory = tmp_path_factory.mktemp("browser")
    file = directory / "player.html"
    file.write_text(render_player(history), encoding="utf-8")
    with Browser(directory / "profile") as browser:
        browser.open(file.as_uri())
        yield browser


@needs_browser
def test_last_step_shows_two_leaders_and_conflicting_entries(page: Browser) -> None:
    page.press("End")
    nodes = "[...document.querySelectorAll('.node')].map(node => [node.dataset.node, node.dataset.role])"
    assert dict(page.evaluate(nodes)) == {"n1": "leader", "n2": "leader", "n3": "follower"}
    assert "joint" in page.evaluate("document.querySelector('[data-node=n2]').textContent")
    logs = page.evaluate(
        "[...document.querySelectorAll('.log')].map(row => [...row.querySelectorAll('.cell')]"
        ".map(cell => cell.textContent))"
    )
    assert [len(log) for log in logs] == [4, 4, 0]
    assert logs[0][:2] == logs[1][:2]
    assert "no-op" in logs[1][3] and "no-op" not in logs[0][3]


@needs_browser
def test_event_list_shows_change_vote_and_violation(page: Browser) -> None:
    text = page.evaluate("document.getElementById('events').textContent")
    for part in (
        "remove n2, remove n3",
        "voters: n1; joint with outgoing voters n1, n2, n3",
        "receives from n3: vote granted",
        "leader completeness: the leader of term 2 lacks entry 4 of term 1, committed in term 1",
    ):
        assert part in text
