"""Each condition of a repair. ``tests/net/membership/lifecycle/test_repair.py`` has the whole procedure."""

from __future__ import annotations

from itertools import product
from typing import Any

import pytest
from msgspec.structs import replace

from tercet.core.incarnation import Claim, Incarnation
from tercet.core.lifecycle import Change, NodeReport, Removed, RequestChange, Stop, Wait, can_vote
from tercet.core.members import MemberCommand, MemberView
from tercet.core.repair import (
    DamagedNode,
    StoredVoter,
    decide_damaged,
    decide_repair,
    find_obstacle,
    has_quorum_without,
)

PEERS = {name: name for name in "abc"}
MEMBERS = tuple(MemberView(number, name, (name,), peers=tuple(PEERS)) for number, name in enumerate(PEERS, 1))
CLAIM = Claim(Incarnation(1), is_committed=True)
OTHER_CLAIM = Claim(Incarnation(2), is_committed=True)
LEADER = NodeReport("a", PEERS, "a", 1, 9, CLAIM, MEMBERS, is_running=True, has_leader=True)
DAMAGED = NodeReport("c", PEERS, "c", 3, 9, CLAIM, is_damaged=True)
REPAIRABLE = DamagedNode(
    peer_count=3,
    has_wal_dir=False,
    has_force_flag=False,
    voter=StoredVoter(9, 3, CLAIM.incarnation),
    build="new",
    stored_build="new",
    kept_copy="",
    has_room=True,
)


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ({"peer_count": 2}, "at least 3"),
        ({"has_wal_dir": True}, "--wal-dir"),
        ({"has_force_flag": True}, "--force-new-cluster"),
        ({"voter": None}, "has not served"),
        ({"stored_build": "old"}, "(old)"),
        ({"kept_copy": "member.damaged"}, "move member.damaged away"),
        ({"has_room": False}, "no room"),
    ],
)
def test_damage_waits_for_a_person(change: dict[str, Any], reason: str) -> None:
    assert not find_obstacle(REPAIRABLE)
    assert reason in find_obstacle(replace(REPAIRABLE, **change))


WITHOUT_NODE = replace(LEADER, members=MEMBERS[:2])
FINAL = replace(WITHOUT_NODE, has_removed_sender=True)
#: What another node may report, from the highest priority to the lowest. Each has the resulting decision
#: before the node has requested its removal, and afterward.
REPORTS: list[tuple[NodeReport | str, type, type]] = [
    (replace(FINAL, claim=OTHER_CLAIM), Stop, Stop),
    (replace(FINAL, is_no_repair=True), Stop, Stop),
    (FINAL, Stop, Removed),
    (LEADER, RequestChange, RequestChange),
    (replace(LEADER, has_leader=False), Wait, Wait),
    (WITHOUT_NODE, Wait, Wait),
    (NodeReport("a", PEERS, "a", 7), Wait, Wait),
    ("no response", Wait, Wait),
]


@pytest.mark.parametrize("has_requested", [False, True])
def test_node_moves_its_data_only_after_a_final_removal_that_it_has_requested(has_requested: bool) -> None:
    for ranks in product(range(len(REPORTS)), repeat=2):
        reports: dict[str, NodeReport | str] = {"c": replace(DAMAGED, claim=OTHER_CLAIM)}  # it is ignored
        for name, rank in zip("ab", ranks, strict=True):
            report = REPORTS[rank][0]
            reports[name] = report if isinstance(report, str) else replace(report, name=name)
        decision = decide_damaged(DAMAGED, reports, has_requested=has_requested)
        assert type(decision) is REPORTS[min(ranks)][1 + has_requested], ranks
        if isinstance(decision, RequestChange):
            assert reports[decision.url] == replace(LEADER, name=decision.url)
        elif isinstance(decision, Wait):
            assert decision.lacks_quorum
            assert ("cannot reach" in decision.reason) == ("no response" in reports.values())


def test_request_counts_only_at_the_address_that_has_sent_it() -> None:
    voter = StoredVoter(9, 3, CLAIM.incarnation, requester_url="http://c:2380")
    assert voter.has_requested_removal("https://c:2380")
    assert not voter.has_requested_removal("http://copy:2380")
    assert not replace(voter, requester_url="").has_requested_removal("http://c:2380")


@pytest.mark.parametrize(
    "change", [{"cluster_id": 8}, {"claim": OTHER_CLAIM}, {"name": "b"}, {"url": "copy"}]
)
def test_node_gives_up_only_its_own_place(change: dict[str, Any]) -> None:
    node = replace(DAMAGED, **change)
    assert decide_repair(LEADER, DAMAGED) == Change(MemberCommand.REMOVE, MEMBERS[2], is_repair=True)
    assert isinstance(decide_damaged(node, {"a": LEADER}, has_requested=False), Stop)
    assert isinstance(decide_repair(LEADER, node), Wait)


def test_leader_removes_no_member_if_it_is_damaged_or_would_remain_alone() -> None:
    assert isinstance(decide_repair(replace(LEADER, is_damaged=True), DAMAGED), Wait)
    assert isinstance(decide_repair(replace(LEADER, members=MEMBERS[::2]), DAMAGED), Wait)
    with_learner = (MEMBERS[0], replace(MEMBERS[1], is_learner=True, peers=()), MEMBERS[2])
    assert isinstance(decide_repair(replace(LEADER, members=with_learner), DAMAGED), Wait)
    assert decide_repair(WITHOUT_NODE, DAMAGED) is None


def test_leader_removes_no_member_that_could_not_join_again() -> None:
    def decide(*members: MemberView) -> object:
        return decide_repair(replace(LEADER, members=members), DAMAGED)

    assert isinstance(decide(MEMBERS[0], replace(MEMBERS[1], peers=()), MEMBERS[2]), Wait)
    joining = MemberView(4, "d", ("d",), is_learner=True, peers=tuple("abcd"))
    assert isinstance(decide(*MEMBERS, joining), Wait)
    blocked = replace(joining, peers=("d",))  # its eviction comes first, and is no repair
    assert decide(*MEMBERS, blocked) == Change(MemberCommand.REMOVE, blocked)


def test_only_a_running_member_waits_until_all_of_its_peers_are_voters() -> None:
    node = replace(DAMAGED, peers=PEERS | {"d": "d"})
    assert isinstance(decide_repair(LEADER, node), Change)
    assert "d is listed" in str(decide_repair(LEADER, replace(node, is_running=True)))
    assert isinstance(decide_repair(LEADER, replace(DAMAGED, is_running=True)), Change)


def test_only_a_running_damaged_member_can_vote() -> None:
    assert not can_vote(DAMAGED)
    assert can_vote(replace(DAMAGED, is_running=True))


def test_damaged_member_does_not_count_toward_the_quorum_without_it() -> None:
    assert not has_quorum_without(3, {1: 7, 2: 6, 3: 7}, index=7)
    assert has_quorum_without(3, {1: 7, 2: 7, 3: 0}, index=7)
    assert not has_quorum_without(5, {1: 7, 2: 7, 3: 6, 4: 6, 5: 7}, index=7)
