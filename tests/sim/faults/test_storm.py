"""A storm turns cues into ordinary faults, by its rules."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import pairwise

import pytest

from tercet.sim.faults.cues import Cue
from tercet.sim.faults.kind import Fault
from tercet.sim.faults.schedules import format_fault, read_fault, require_valid_schedule
from tercet.sim.faults.storm import Storm
from tercet.sim.faults.storm_plan import ACTIONS, read_storm

MS = 1_000_000
HEAD = "storm:a/b/c:timeout=400:unit=400:end=9000:longest=1000:faults=80"


def faults_for(rules: str, cues: Iterable[Cue], head: str = HEAD) -> list[Fault]:
    storm = Storm(read_storm(f"{head}:{rules}"), seed=1)
    return [fault for cue in cues for fault in storm.react(cue)]


def leads(at_ms: int, host: str) -> Cue:
    return Cue(at_ms * MS, host, "change", "role=leader")


def beats(receiver: str = "b", kind: str = "beat") -> list[Cue]:
    return [Cue(at_ms * MS, "a", "message", kind, receiver) for at_ms in range(100, 6000, 100)]


def test_text_form_is_canonical() -> None:
    text = f"{HEAD}:cut-off=50+16~change.role=leader:restart=40~message.type-vote+sync:delay+drop=10"
    assert str(read_storm(text)) == text


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (HEAD, "expected storm:"),
        (HEAD.replace("a/b/c", "a") + ":drop=5", "expected storm:"),
        (HEAD.replace("a/b/c", "a/a") + ":drop=5", "must differ"),
        (f"{HEAD}:drop=101", "expected the rule"),
        (f"{HEAD}:drop=5~lunch", "expected the rule"),
        (f"{HEAD}:dorp=5", "action 'dorp'"),
        (f"{HEAD}:drop+pause=5", "several actions"),
    ],
)
def test_invalid_text_is_rejected(text: str, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        read_storm(text)


@pytest.mark.parametrize("cues", ["", "~message.beat"])
@pytest.mark.parametrize("action", ACTIONS)
def test_each_action_makes_valid_faults_within_the_longest(action: str, cues: str) -> None:
    faults = faults_for(f"{action}=100+20{cues}", beats())
    assert faults
    require_valid_schedule(faults, hosts="abc")
    for fault in faults:
        assert read_fault(format_fault(fault)) == fault
        assert fault.kind == ACTIONS[action]
        assert max(fault.duration, fault.amount) <= 1000


def test_trigger_counts_from_the_middle_of_a_gap() -> None:
    first, second = faults_for("cut-off=100~change.role=leader", [leads(300, "a"), leads(900, "b")])
    assert (first.at, first.count, first.targets) == (0, 1, ("self", "peer1", "peer2"))
    assert (second.at, second.count, second.host, second.peer) == (600, 1, "a|b|c", "role=leader")
    burst = [Cue(at_ms * MS, "a", "message", "beat", "b") for at_ms in (100, 300, 301)]
    assert [(fault.at, fault.count) for fault in faults_for("drop=100", burst)] == [
        (0, 1),
        (200, 1),
        (200, 2),
    ]


@pytest.mark.parametrize(
    ("cue", "count"),
    [(leads(350, "b"), 1), (leads(450, "b"), 2), (leads(450, "a"), 1), (leads(600, "a"), 2)],
    ids=["rests", "has rested", "spares its victim", "no longer spares it"],
)
def test_rule_rests_and_spares_its_victim(cue: Cue, count: int) -> None:
    assert len(faults_for("restart=100~change.role=leader", [leads(300, "a"), cue])) == count


def test_blind_cut_moves_to_another_server() -> None:
    victims = [fault.targets[0] for fault in faults_for("cut-one=100", beats())]
    assert len(victims) > 5
    assert all(first != second for first, second in pairwise(victims))


def test_routine_messages_other_cues_and_clients_start_nothing() -> None:
    assert len(faults_for("restart=100~message.beat", beats())) == 1
    assert not faults_for("restart=100~sync:drop=100~message.vote", beats())
    assert not faults_for("drop=100", beats(receiver="client"))
    assert not faults_for("restart=100~change.role=leader", [leads(0, "client")])


def test_rules_act_on_their_share_of_the_cues() -> None:
    assert 10 < len(faults_for("drop=30", beats())) < 30
    elections = [leads(at_ms, "a") for at_ms in range(0, 9000, 300)]
    assert 7 < len(faults_for("restart=50~change.role=leader", elections)) < 23


def test_storm_ends_at_its_time_or_its_number_of_faults() -> None:
    assert len(faults_for("drop=100", beats(), HEAD.replace("end=9000", "end=500"))) == 4
    assert len(faults_for("drop=100", beats(), HEAD.replace("faults=80", "faults=3"))) == 3
