"""Check what the steps of a what-if branch tell a student about reads, disks, responses and rules."""

from __future__ import annotations

import re

import pytest

from tercet.reports.i18n import render_phrase
from tercet.reports.player.what_if import Branch, WhatIfRequest, handle_request
from tercet.reports.trace.text import step_phrases
from tercet.reports.trace.view import STATE_CHANGE, StepView, view_of
from tercet.sim.model.transcript import BadCommand

from tests.support.reports.player.transcripts import ELECTED, conditions_of, played
from tests.support.reports.trace.translations import untranslated

FIVE = "cluster 1 2 3 4 5 pre_vote=no check_quorum=no"
LEASE = "cluster 1 2 3 read_only_lease=yes, go 30"
FIGURE_8 = f"{FIVE}, holds 1 1 2 in=4 | 2 1 2 in=4 | 3 1 2 in=4 | 4 1 in=4 | 5 1 3 in=4"


def shown_steps(start: str, commands: str) -> list[StepView]:
    """Return the steps at which the player stops in a branch from the end of ``start``."""
    trace = played(start)
    turn = Branch(len(trace.records) - 1, tuple(commands.split(", ")))
    view = handle_request(trace, WhatIfRequest((turn,))).view
    assert view is not None
    return [step for step in view.steps[turn.at + 1 :] if step.weight >= STATE_CHANGE]


def story(start: str, commands: str) -> str:
    """Return those steps as lines of text, and check that each has a translation."""
    lines = []
    for step in shown_steps(start, commands):
        phrases = step_phrases(step)
        assert [text for phrase in phrases for text in untranslated(phrase)] == []
        lines.append(f"n{step.node + 1} " + " · ".join(map(render_phrase, phrases)))
    return "\n".join(lines)


@pytest.mark.parametrize(
    ("start", "commands", "pattern"),
    [
        (
            ELECTED,
            "read 3 7, settle",
            "read index from n1\nn1 .*n3 and n1 are a quorum.*\nn3 .*responds to its client's read",
        ),
        (
            f"{FIVE}, campaign 1, settle",
            "read 3 7, settle",
            "n1 .*heartbeat round 1\nn1 .*still waits.*\nn1 .*confirmed.*sends read index 1 to n3",
        ),
        (LEASE, "read 1 7, read 2 8, read 3 9", "considers its lease valid"),
        (ELECTED, "without ReadIndex quorum check, read 1 7", "does not confirm its leadership"),
        (
            "cluster 1 2 3 learners=4, campaign 1, settle",
            "without only voters confirm the leader, read 1 7, deliver 1->4, deliver 4->1",
            "counts the learner n4 like a voter",
        ),
        (
            ELECTED,
            "propose 2 a, settle",
            "n2 .*forwards the request to n1(\n.*)+\nn2 .*write of a has succeeded",
        ),
        (
            ELECTED,
            "disk hold 1, propose 1 a, settle",
            "disk lacks entry 2\n(.*\n)+n1 .* from n2: .*matchIndex=2.*\nn1 .* from n3: .*commitIndex to 2",
        ),
        (
            ELECTED,
            "apply hold 1, propose 1 a, settle, apply release 1",
            "queues entry 2 for its stalled state machine(.*\n)+n1 applied up to index 2 · responds",
        ),
        (
            ELECTED,
            "cut 1, campaign 2, settle, heal, tick 1, settle",
            "follower in term 2 · A member that sees",
        ),
        (
            ELECTED,
            "campaign 2, deliver 2->3, campaign 2, deliver 3->2",
            "response of term 2 from n3: vote gr",
        ),
        (ELECTED, "propose 1 a, settle", "for n2, it now has nextIndex=3 and matchIndex=2"),
        (ELECTED, "campaign 2, deliver 2->3, campaign 2, deliver 3->2", "ignores the response: the message"),
        (
            f"{ELECTED}, cut 3, propose 1 a b, settle, compact 1",
            "heal, go 30",
            "sends n3 its snapshot up to index 3 instead of entries",
        ),
        (
            ELECTED,
            "propose 1 a, duplicate 1->2, late 1->2, propose 1 b, deliver 1->2, deliver 1->2#2, deliver 1->2",
            "already has entry 2 · keeps entry 3",
        ),
        (ELECTED, "propose 1 a, settle, restart 1", "commitIndex falls from 2 to 1, which is safe"),
        (ELECTED, "disk hold 1, propose 1 a, settle", "n1 .*commitIndex to 2 · cannot apply entry 2 yet"),
        (ELECTED, "without majority for commit, propose 1 a", r"commit quorum: leader n1 .* \[n1, n2, n3\]"),
        (
            FIGURE_8,
            "campaign 5, settle",
            "becomes leader.*lacks entry 2 of term 2, although a majority has it",
        ),
    ],
)
def test_branch_shows_the_decisive_steps(start: str, commands: str, pattern: str) -> None:
    text = story(start, commands)
    assert re.search(pattern, text), text


@pytest.mark.parametrize(
    ("commands", "text", "count"),
    [
        ("propose 2 a, propose 3 a, drop 3->1, settle", "has succeeded", 1),
        ("propose 2 a, deliver 2->1, restart 2, settle", "has succeeded", 0),
        ("cut 1, propose 1 a, campaign 2, settle, propose 2 a, heal, go 30", "has succeeded", 1),
        ("propose 1 a, deliver 1->2, duplicate 2->1, settle", "for n2, it now has", 1),
        ("propose 1 a, settle", "already has", 0),
        ("propose 1 a, settle, wipe 2", "which is safe", 0),
        ("cut 1, read 1 7, go 30", "responds", 0),
        ("cut 3, propose 1 a, settle, wipe 2, cut 1, heal 2 | 3, campaign 3, settle", "This is safe", 0),
        ("restart 2, propose 2 a, read 2 7", ") [Raft", 0),
    ],
)
def test_branch_claims_no_more_than_has_happened(commands: str, text: str, count: int) -> None:
    assert story(ELECTED, commands).count(text) == count


def test_entry_is_marked_in_the_step_that_applies_it() -> None:
    steps = shown_steps(ELECTED, "propose 1 a, settle")
    applying = [step for step in steps if ("applies {0}", ("entry {0}", 2)) in step.details]
    assert [step.change.get("applied") for step in applying] == [2, 2, 2]


def test_entry_is_marked_until_the_stalled_disk_has_it() -> None:
    steps = shown_steps(ELECTED, "disk hold 1, propose 1 a, propose 1 b, settle, disk release 1")
    assert [step.change["unsynced"] for step in steps if "unsynced" in step.change] == [2, 3, 0]


def test_rule_is_disabled_once_and_can_be_enabled_again() -> None:
    rule = "majority for commit"
    commands = f"without {rule}, without {rule}, with {rule}, propose 1 a"
    assert re.findall(r"rule \w+|commitIndex", story(ELECTED, commands)) == ["rule disabled", "rule enabled"]
    assert conditions_of(played(f"{ELECTED}, {commands}"))[-1].disabled_rules == ()
    with pytest.raises(BadCommand, match="is not disabled"):
        played(f"{ELECTED}, with {rule}")


@pytest.mark.parametrize("cluster", ["cluster 1 2 3", "cluster 1 2 3 4 5"])
def test_continue_runs_past_lost_heartbeats(cluster: str) -> None:
    assert "n3 its election timeout expires" in story(f"{cluster}, campaign 1, settle, cut 3", "go 20")


def test_continue_ends_if_only_heartbeats_are_ever_lost() -> None:
    assert {step.kind for step in shown_steps(f"{ELECTED}, crash 3", "go 20")} == {"lost", "receive"}


#: n1 has missed a write, and confirms reads alone.
DEPOSED = "without ReadIndex quorum check, cut 1, campaign 2, settle, propose 2 a, settle"


@pytest.mark.parametrize(
    ("commands", "requests"),
    [
        ("propose 2 a, settle, crash 2", ["n2 a waiting", "n2 a ok"]),
        ("read 1 7, settle", ["n1 read waiting", "n1 read ok"]),
        (f"{DEPOSED}, read 1 7", ["n2 a waiting", "n2 a ok", "n1 read stale"]),
        # The checker of safety reports only the first violation.
        (f"{DEPOSED}, read 1 7, read 1 8", ["n2 a waiting", "n2 a ok", "n1 read stale", "n1 read stale"]),
        # The write commits after the read has begun, so the read may miss it.
        (
            "propose 1 a, read 1 7, settle",
            ["n1 a waiting", "n1 read waiting", "n1 read ok"],
        ),
        ("propose 1 a, crash 2, restart 1, go 60", ["n1 a waiting", "n1 a failed"]),
        ("propose 1 a, propose 1 b, deliver 1->2, deliver 2->1", ["n1 a waiting", "n1 b waiting"]),
        ("restart 2, propose 2 a", ["n2 a failed"]),
        ("propose 1 a, cluster 1 2", ["n1 a waiting"]),
    ],
)
def test_steps_follow_the_newest_request_of_a_client(commands: str, requests: list[str]) -> None:
    clients = [step.client for step in view_of(played(f"{ELECTED}, {commands}")).steps if step.client]
    assert [f"n{member + 1} {label} {status}" for member, label, status in clients] == requests


def test_restart_of_a_running_member_shows_its_crash() -> None:
    assert [step.kind for step in shown_steps(ELECTED, "restart 2") if step.kind != "applied"] == [
        "crash",
        "start",
    ]
