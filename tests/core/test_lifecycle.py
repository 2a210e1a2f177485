"""The decisions for races that ``tests/net/membership/lifecycle`` reaches only by chance."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from tercet.core import lifecycle
from tercet.core.incarnation import Claim, Incarnation
from tercet.core.lifecycle import (
    Found,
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
    claim = Claim(Incarnation(incarnation), is_committed=True)
    return replace(node, cluster_id=9, claim=claim, is_running=True, **fields)


def decide(b: NodeReport, c: NodeReport = C) -> object:
    return decide_empty(A, {"a": A, "b": b, "c": c})


def test_only_one_of_the_empty_nodes_founds() -> None:
    decisions = [decide_empty(own, {"a": A, "b": B, "c": C}) for own in (A, B, C)]
    assert [type(decision) for decision in decisions] == [Found, Wait, Wait]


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
    assert "extend peers on a," in decide_leave(members, members[1], {}).reason
    assert decide_leave(members, members[4], {}).member == members[4]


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


@pytest.mark.parametrize(
    ("stored", "now", "reason"),
    [
        ("http://a:1", "https://A:1", ""),
        ("https://a:1", "http://a:1", "without TLS"),
        ("http://a:1", "http://a:2", "belongs at http://a:1"),
    ],
)
def test_restart_needs_the_stored_host_and_port_and_keeps_tls(stored: str, now: str, reason: str) -> None:
    members = (MemberView(1, "a", (stored,)), MemberView(2, "b", ("b",), is_learner=True))
    decision = lifecycle.decide_restart(running(A, url=now, members=members), {})
    assert reason in decision.reason if reason else decision == lifecycle.Restart()
    assert lifecycle.decide_restart(running(A, url=now, members=members[:1]), {}) == lifecycle.Restart()


def test_rival_stays_until_it_is_empty_has_this_history_or_is_not_listed() -> None:
    own = running(A, members=(MemberView(1, "a", ("a",)),), rivals=("b", "unlisted"))
    for report in ("no response", running(B, 2), running(B, members_index=1)):
        assert lifecycle.find_rivals(own, {"b": report}) == ("b",)
    for report in (B, running(B)):
        assert lifecycle.find_rivals(own, {"b": report}) == ()


def test_node_without_a_leader_is_a_rival_unless_it_is_succeeded_or_only_lags() -> None:
    def is_rival(own_claim: Claim, claim: Claim) -> bool:
        own = replace(running(A), claim=own_claim, members=(MemberView(1, "a", ("a",)),))
        return bool(lifecycle.find_rivals(own, {"b": replace(running(B), claim=claim)}))

    founded = Claim(Incarnation(1), is_committed=True)
    recovered = Claim(founded.incarnation.recovered(2, now=1), is_committed=True)
    backup = Claim(Incarnation(origin=7))
    restored = Claim(Incarnation(3, origin=7, created_at=1), is_committed=True)
    assert is_rival(backup, founded)
    assert is_rival(backup, restored)  # the same snapshot is restored a second time
    assert is_rival(founded, recovered)
    assert not is_rival(recovered, founded)
    assert not is_rival(restored, founded)
    assert not is_rival(founded, Claim())


def test_node_is_a_copy_only_if_other_voters_confirm_its_member_at_its_address() -> None:
    members = (MemberView(1, "a", ("a",)), MemberView(2, "b", ("b",)))
    original = running(A, members=members, has_leader=True)
    own = replace(original, is_running=False, has_leader=False)
    assert lifecycle.is_copy(own, {"a": original})
    for report in (
        own,
        "no response",
        replace(original, has_leader=False),
        replace(original, member_id=2),
        replace(original, members=members[:1]),
        running(original, incarnation=2),
    ):
        assert not lifecycle.is_copy(own, {"a": report})


def test_node_that_waits_or_does_not_list_a_member_cannot_supersede_it() -> None:
    reports = {"b": running(B, 2, rivals=("a",)), "c": running(C, 2, peers={"c": "c"})}
    assert not lifecycle.competing_claims(running(A), reports)
    assert lifecycle.competing_claims(running(A), {"b": running(B, 2)})


def test_blocked_replacement_names_the_joining_node_and_the_remedy() -> None:
    members = [
        MemberView(number, name, (name,), peers=tuple("abcd")) for number, name in enumerate("abcd", 5)
    ]
    members[3] = replace(members[3], is_learner=True)
    assert "stop d" in lifecycle.decide_join(members, A, absent=[5]).reason
    assert lifecycle.decide_join(members, A, absent=[5, 8]).member == members[3]


@pytest.mark.parametrize("url", ["https://elsewhere", "http://a"])
def test_waiting_node_is_superseded_unless_its_cluster_works_or_the_successor_may_not_run(url: str) -> None:
    members = tuple(MemberView(number, name, (f"https://{name}",)) for number, name in enumerate("abc", 1))
    own = running(A, url=url, members=members)
    recovered = Claim(own.claim.incarnation.recovered(2, now=1), is_committed=True)
    successor = replace(running(B), claim=recovered, members=members[1:2])
    assert lifecycle.decide_restart(own, {"b": successor}) == lifecycle.Superseded()
    for reports in (
        {"b": successor, "c": running(C, has_leader=True)},
        {"b": successor, "https://b": running(B), "c": running(C)},  # they are in an election
        {"b": replace(successor, rivals=("c",))},
        {"b": replace(successor, is_running=False)},
        {"b": replace(successor, cluster_id=8, peers={"b": "b"})},  # a mistyped address
    ):
        assert isinstance(lifecycle.decide_restart(own, reports), Wait)
