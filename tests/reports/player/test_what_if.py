"""Tests for what-if branches of lessons, simulations and recordings, in the local server and the page."""

from __future__ import annotations

import json
import urllib.error
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from threading import Thread

import pytest
from msgspec.structs import replace

from tercet.core.raft import Role
from tercet.core.trace import Record, Step, Trace, read_trace, verify
from tercet.reports.i18n import render_phrase
from tercet.reports.lessons.lesson import load_lesson
from tercet.reports.lessons.runner import play_lesson
from tercet.reports.player.page import play_of
from tercet.reports.player.server import PlayerServer
from tercet.reports.player.what_if import Branch, WhatIfRequest, handle_request, what_if
from tercet.sim.model.transcript import BadCommand, fork

from tests.support.reports.browser import Browser, needs_browser
from tests.support.reports.player.board import press_button
from tests.support.sim import load


def branch_trace(trace: Trace, *turns: tuple[int, str]) -> Trace:
    return what_if(trace, tuple(Branch(at, tuple(commands.split(", "))) for at, commands in turns))


def elected(records: tuple[Record, ...]) -> list[int]:
    """Return the nodes that became leader, in order."""
    states = [(step.node, step.effects.soft_state) for step in records if isinstance(step, Step)]
    return [node for node, state in states if state and state.role == Role.LEADER]


def test_branch_from_any_step_replays_through_core(trace: Trace) -> None:
    for at in range(2, len(trace.records), 37):
        after = branch_trace(trace, (at, "go 10"))
        assert after.records[: at + 1] == trace.records[: at + 1]
        assert len(after.records) > at + 10
        assert verify(after.records).mismatches == ()


@pytest.mark.costly
def test_simulator_trace_can_be_branched() -> None:
    chunks: list[bytes] = []
    load.run(4, schedule=(), seconds=1.0, trace=chunks.append)
    trace = read_trace(b"".join(chunks))
    leader = elected(trace.records)[-1]
    after = branch_trace(trace, (len(trace.records) - 1, f"crash {trace.name_of(leader)}, go 60"))
    assert verify(after.records).verdict == "valid"
    assert elected(after.records[len(trace.records) :])
    grown = branch_trace(
        trace, (len(trace.records) - 1, f"join n9, change {trace.name_of(leader)} +n9, go 200")
    )
    assert grown.name_of(9) == "n9"
    assert fork(grown, len(grown.records) - 1).env.running(9).commit_index > 0


def test_chained_branch_continues_previous_branch(trace: Trace) -> None:
    once = branch_trace(trace, (60, "crash n1, go 5"))
    twice = branch_trace(trace, (60, "crash n1, go 5"), (len(once.records) - 1, "restart n1, go 5"))
    assert twice.records[: len(once.records)] == once.records
    assert verify(twice.records).verdict == "valid"


def test_disabled_rule_reports_violated_property() -> None:
    """The first run of the lesson "durable" is safe. With one rule disabled, it elects two leaders."""
    played = play_lesson(load_lesson("durable"))
    start = 2  # three members have started
    commands = "disk hold 2, campaign 1, deliver 1->2, deliver 2->1, crash 2, restart 2"
    commands += ", campaign 3, deliver 3->2, deliver 2->3"
    with pytest.raises(BadCommand, match="no message n2->n1"):
        branch_trace(played.trace, (start, commands))
    ablated = Branch(start, ("without fsync before voting", *commands.split(", ")))
    reply = handle_request(played.trace, WhatIfRequest((ablated,)))
    assert reply.view is not None
    broken = [render_phrase(step.title) for step in reply.view.steps if step.kind == "broken"]
    assert broken[0].startswith("election safety")
    assert [step.mismatch for step in reply.view.steps if step.mismatch] == []


@pytest.mark.parametrize(
    ("turn", "message"),
    [
        (Branch(10**6, ("go 1",)), "there is no record 1000000"),
        (Branch(50, ("crash n1", " ")), "empty command ' '"),
        (Branch(50, ("explode n1",)), "unknown command 'explode'"),
        (Branch(50, ("without mercy",)), "unknown rule 'mercy'; valid rules: persistent term"),
        (Branch(50, ("go 1000000",)), "need 0 to 10000 times"),
    ],
)
def test_invalid_branch_returns_error_message(trace: Trace, turn: Branch, message: str) -> None:
    assert message in handle_request(trace, WhatIfRequest((turn,))).problem


def test_trace_without_start_records_suggests_trace_flag(trace: Trace) -> None:
    late = replace(trace, records=trace.records[10:])
    assert (
        "start members with --trace" in handle_request(late, WhatIfRequest((Branch(20, ("go 1",)),))).problem
    )


# -- the local server -------------------------------------------------------------------------------


@pytest.fixture
def served(trace: Trace) -> Iterator[PlayerServer]:
    with PlayerServer([play_of(trace)], {"trace": trace}) as server:
        thread = Thread(target=server.serve_forever)
        thread.start()
        yield server
        server.shutdown()
        thread.join()


def post(served: PlayerServer, body: bytes, **headers: str) -> bytes:
    headers = {"Content-Type": "application/json", **headers}
    request = urllib.request.Request(f"{served.address}what-if", body, headers)
    with urllib.request.urlopen(request, timeout=30) as reply:
        found: bytes = reply.read()
        return found


def test_server_rejects_foreign_and_malformed_requests(served: PlayerServer) -> None:
    request = json.dumps({"play": "trace", "turns": [{"at": 50, "do": ["go 3"]}]}).encode()
    assert "view" in json.loads(post(served, request))
    assert "invalid request" in json.loads(post(served, b"{"))["problem"]
    for headers in ({"Host": "elsewhere.example"}, {"Origin": "null"}, {"Content-Type": "text/plain"}):
        with pytest.raises(urllib.error.HTTPError) as rejected:
            post(served, request, **headers)
        rejected.value.close()


@needs_browser
def test_click_shows_the_branch_alone_and_both_runs_on_request(served: PlayerServer, tmp_path: Path) -> None:
    with Browser(tmp_path) as page:
        page.open(served.address)
        page.press("ArrowRight")
        page.evaluate("tercet.go('#60')")
        click = "dispatchEvent(new MouseEvent('click', { bubbles: true, clientX: 9, clientY: 9 }))"
        page.evaluate(f"document.querySelector('[data-node=n2]').{click}")
        rows = "[...document.querySelectorAll('#pop button')]"
        page.evaluate(f"{rows}.find(each => each.textContent === 'it crashes').click()")
        page.wait("document.querySelectorAll('.board').length === 2")
        page.press("PageDown")
        visible = "[...document.querySelectorAll('.board')].map(board => board.checkVisibility())"
        assert page.evaluate(visible) == [False, True]
        press_button(page, "compare with the original run")
        assert page.evaluate(visible) == [True, True]
        both = "[...document.querySelectorAll('[data-node=n2]')]"
        assert page.evaluate(f"{both}.map(node => node.dataset.role === 'down')") == [False, True]
        page.wait("location.hash.includes('crash')")
        link = page.evaluate("location.href")
        page.open("about:blank")
        page.open(link)
        page.wait("document.querySelectorAll('.board').length === 2")
        assert page.evaluate("problems") == []
