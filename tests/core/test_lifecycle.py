"""The decisions for races that ``tests/net/lifecycle`` reaches only by chance."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from tercet.core import lifecycle
from tercet.core.incarnation import Incarnation
from tercet.core.lifecycle import (
    NodeReport,
    RequestChange,
    StartOver,
    TakePlace,
    Wait,
    decide_empty,
    decide_leave,
)
from tercet.core.members import MemberCommand, Members, MemberView, conditional_change
from tercet.core.rpc_errors import RpcError

PEERS = {name: name for name in "abc"}
A, B, C = (NodeReport(name, PEERS, name, number) for number, name in enumerate(PEERS, 1))


def running(node: NodeReport, incarnation: int = 1, **fields: object) -> NodeReport:
    return replace(node, cluster_id=9, incarnation=Incarnation(incarnation), is_running=True, **fields)


def decide(b: NodeReport, c: NodeReport = C) -> object:
    return decide_empty(A, {"a": A, "b": b, "c": c})


def test_node_joins_only_if_exactly_one_incarnation_has_a_leader() -> None:
    assert decide(running(B), running(C, 2, has_leader=True)) == RequestChange("c")
    assert isinstance(decide(running(B, has_leader=True), running(C, 2, has_leader=True)), Wait)


def test_node_does_not_join_through_an_address_at_which_another_name_responds() -> None:
    assert isinstance(decide(running(B, name="stranger", has_leader=True)), Wait)


def test_node_takes_only_a_committed_place_that_was_never_used() -> None:
    place = MemberView(1, "a", ("a",))
    source = running(B, members=(place,))
    assert decide(source) == TakePlace(source, ())
    assert isinstance(decide(replace(source, is_running=False)), Wait)
    assert decide(running(B, members=(replace(place, client_urls=("",)),))) == StartOver()
    assert decide(source, running(C, has_removed_sender=True)) == StartOver()


def test_departure_must_leave_each_list_with_a_majority() -> None:
    members = [MemberView(number, name, (name,), peers=tuple("abcde")) for number, name in enumerate("abcde")]
    members[0] = replace(members[0], peers=tuple("abc"))
    assert "extend peers on a," in decide_leave(members, members[1], range(5)).reason
    assert decide_leave(members, members[4], range(5)).member == members[4]


@pytest.mark.parametrize("name", ["ADD", "REMOVE", "UPDATE", "PROMOTE"])
def test_change_is_rejected_after_a_member_has_published_another_list(name: str) -> None:
    command = MemberCommand[name]
    learner = MemberView(1, "a", ("a",), is_learner=True, peers=("a", "b"))
    members = Members()
    members.load([learner], [])
    payload = conditional_change(
        command, MemberView(2, "b", ("b",)) if name == "ADD" else learner, members.digest()
    )
    members.load([replace(learner, peers=("a",))], [])
    with pytest.raises(RpcError, match="the membership is changing"):
        members.handlers()[command](payload)
    members.load([learner], [])
    members.handlers()[command](payload)


def test_copy_that_lacks_an_acknowledged_entry_cannot_move() -> None:
    stored = MemberView(1, "a", ("http://old:2380",), (), False)
    copy = lifecycle.NodeReport("a", {}, "http://new:2380", member_id=1, cluster_id=1, last_index=7)
    outdated = lifecycle.decide_move(stored, copy, match_index=8, is_elsewhere=False)
    assert isinstance(outdated, lifecycle.Wait) and "outdated copy" in outdated.reason
    current = lifecycle.decide_move(stored, copy, match_index=7, is_elsewhere=False)
    assert isinstance(current, lifecycle.Change)


@pytest.mark.parametrize(
    ("before", "now", "mistake"), [("https", "http", "without"), ("http", "https", "with")]
)
def test_change_of_tls_is_named_until_a_majority_has_made_it(before: str, now: str, mistake: str) -> None:
    members = tuple(MemberView(node.member_id, node.name, (f"{before}://{node.name}",)) for node in (A, B, C))
    peers = {name: f"{now}://{name}" for name in PEERS}
    a, b = (running(node, peers=peers, url=peers[node.name], members=members) for node in (A, B))
    wait = lifecycle.decide_restart(a, {})
    assert wait.reason.startswith(f"a now runs {mistake} TLS") and not wait.lacks_quorum
    assert lifecycle.decide_restart(a, {b.url: b}) == lifecycle.Restart()


def test_moved_node_suspects_no_lost_quorum_if_a_majority_responds_with_its_data() -> None:
    members = tuple(MemberView(node.member_id, node.name, (node.url,)) for node in (A, B, C))
    moved = running(A, url="new", peers=PEERS | {"a": "new"}, members=members)
    assert lifecycle.decide_restart(moved, {"b": B}).lacks_quorum
    assert not lifecycle.decide_restart(moved, {"b": running(B, members=members)}).lacks_quorum
