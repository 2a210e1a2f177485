"""Each condition of a repair. ``tests/net/membership/lifecycle/test_repair.py`` has the whole procedure."""

from __future__ import annotations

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


def decide(leader: NodeReport, own: NodeReport = DAMAGED, *, has_requested: bool = False) -> object:
    return decide_damaged(own, {"a": leader}, has_requested=has_requested)


def test_node_moves_its_data_only_after_a_final_removal_that_it_has_requested() -> None:
    without_node = replace(LEADER, members=MEMBERS[:2])
    final = replace(without_node, has_removed_sender=True)
    assert decide(LEADER) == decide(LEADER, has_requested=True) == RequestChange("a")
    assert isinstance(decide(replace(LEADER, has_leader=False)), Wait)
    assert isinstance(decide(without_node), Wait)
    assert isinstance(decide(without_node, has_requested=True), Wait)
    assert isinstance(decide(final), Stop)
    assert decide(final, has_requested=True) == Removed()
    assert isinstance(decide(replace(final, is_no_repair=True), has_requested=True), Stop)


@pytest.mark.parametrize(
    "change", [{"cluster_id": 8}, {"claim": OTHER_CLAIM}, {"name": "b"}, {"url": "copy"}]
)
def test_node_gives_up_only_its_own_place(change: dict[str, Any]) -> None:
    node = replace(DAMAGED, **change)
    assert decide_repair(LEADER, DAMAGED) == Change(MemberCommand.REMOVE, MEMBERS[2], is_repair=True)
    assert isinstance(decide(LEADER, node), Stop)
    assert isinstance(decide_repair(LEADER, node), Wait)


def test_leader_removes_no_member_if_it_is_damaged_or_would_remain_alone() -> None:
    assert isinstance(decide_repair(replace(LEADER, is_damaged=True), DAMAGED), Wait)
    assert isinstance(decide_repair(replace(LEADER, members=MEMBERS[::2]), DAMAGED), Wait)
    assert decide_repair(replace(LEADER, members=MEMBERS[:2]), DAMAGED) is None


def test_only_a_running_member_waits_until_all_of_its_peers_are_voters() -> None:
    node = replace(DAMAGED, peers=PEERS | {"d": "d"})
    assert isinstance(decide_repair(LEADER, node), Change)
    assert isinstance(decide_repair(LEADER, replace(node, is_running=True)), Wait)


def test_only_a_running_damaged_member_can_vote() -> None:
    assert not can_vote(DAMAGED)
    assert can_vote(replace(DAMAGED, is_running=True))


def test_damaged_member_does_not_count_toward_the_quorum_without_it() -> None:
    assert not has_quorum_without(3, {1: 7, 2: 6, 3: 7}, index=7)
    assert has_quorum_without(3, {1: 7, 2: 7, 3: 0}, index=7)
    assert not has_quorum_without(5, {1: 7, 2: 7, 3: 6, 4: 6, 5: 7}, index=7)
