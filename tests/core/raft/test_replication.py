"""Replication combined with configuration changes, compaction, pauses and lost connections (5.3)."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from tercet.core.raft import (
    AppendRequest,
    ChangeKind,
    Effects,
    HeartbeatReply,
    HeartbeatRequest,
    Progress,
    Propose,
    ProposeConfChange,
    SnapshotReady,
    SnapshotRequest,
    Tick,
    Unreachable,
    snapshot_meta,
)
from tercet.core.raft.log import log_of
from tercet.core.raft.progress import rejected

from tests.support.core.raft.nodes import (
    Node,
    change_of,
    cluster,
    entries_of,
    follower,
    leader,
    rejection,
    rules_of,
    sent,
    settle,
)


def committed_by(*members: int) -> Node:
    """Return a leader that has applied its whole log, which ``members`` have acknowledged."""
    node = leader()
    commit(node, *members)
    return node


def commit(node: Node, *members: int) -> None:
    node.persist()
    node.receive(*[node.ack(member, node.state.log.last_index) for member in members])
    node.apply()


def compact(node: Node) -> None:
    node.do(SnapshotReady(snapshot_meta(node.state), node.state.applied_index))


def test_commit_index_does_not_decrease_when_a_new_voter_enlarges_the_quorum() -> None:
    node = committed_by(2, 3)
    node.do(ProposeConfChange(change_of(ChangeKind.ADD_VOTER, 4)))
    commit(node, 2)
    node.do(Propose((b"a",)))
    node.persist()  # only entry 1 is on three of the four voters
    assert node.state.commit_index == 2


def test_delayed_heartbeat_does_not_decrease_the_commit_index() -> None:
    node = follower([1, 1], commit=2)
    node.receive(node.heartbeat(1, commit=1))
    assert node.state.commit_index == 2


def test_follower_that_needs_only_the_last_compacted_entry_gets_a_snapshot() -> None:
    node = committed_by(2, 3)
    node.do(Unreachable(3), Propose((b"a",)))
    commit(node, 2)
    compact(node)
    assert [each.to for each in sent(node.receive(node.ack(3, 1)), SnapshotRequest)] == [3]


def test_heartbeat_requests_a_snapshot_for_each_stalled_follower() -> None:
    node = leader(voters=(1, 2, 3, 4, 5), max_inflight_appends=1)
    commit(node, 2, 3, 4, 5)
    for _ in range(2):
        node.do(Propose((b"a",)))
        commit(node, 2, 3)
    compact(node)
    effects = node.do(Tick(), Tick())
    assert [each.to for each in sent(effects, SnapshotRequest)] == [4, 5]
    assert [each.to for each in sent(effects, HeartbeatRequest)] == [2, 3, 4, 5]


def test_loss_of_the_last_compacted_entry_is_confirmed() -> None:
    node = committed_by(2)
    compact(node)
    (request,) = sent(node.receive(replace(node.heartbeat_reply(2), lacks=1)), HeartbeatRequest)
    assert (request.lost, request.leader_commit, request.commit_term) == (True, 1, 1)


def test_hint_below_the_match_index_resends_no_acknowledged_entry() -> None:
    peer = Progress(2, match_index=2, next_index=5)
    retry = rejected(peer, rejection(2, 4, hint=0), log_of(entries_of([1] * 5)))
    assert retry is not None and retry.next_index == 3


@pytest.mark.parametrize(("unreachable", "receivers"), [(1, [3]), (3, [1]), (9, [1, 3])])
def test_lost_connection_stops_only_the_pipeline_of_its_member(
    unreachable: int, receivers: list[int]
) -> None:
    nodes = cluster([], [], [], term=0)
    settle(nodes, nodes[2].time_out())
    effects = nodes[2].do(Unreachable(unreachable), Propose((b"a",)))
    assert [each.to for each in sent(effects, AppendRequest)] == receivers


def test_follower_ignores_events_for_a_leader() -> None:
    node = follower(term=1)
    assert node.do(Unreachable(2)) == Effects()
    assert rules_of(node.receive(node.heartbeat_reply(2))) == ["message/late-reply"]


def test_rejected_probe_of_a_paused_follower_is_retried_when_it_resumes() -> None:
    node = leader([1])
    node.receive(node.heartbeat_reply(2, is_paused=True))
    assert not node.receive(rejection(2, 1, hint=0)).send
    (request,) = sent(node.receive(node.heartbeat_reply(2)), AppendRequest)
    assert [entry.index for entry in request.entries] == [1, 2]


@pytest.mark.parametrize("missed_count", [0, 2])
def test_resumed_follower_gets_only_what_it_missed(missed_count: int) -> None:
    node = committed_by(2)
    node.receive(node.heartbeat_reply(2, is_paused=True))
    node.do(Propose((b"a",) * missed_count))
    requests = sent(node.receive(node.heartbeat_reply(2)), AppendRequest)
    assert [len(request.entries) for request in requests] == ([missed_count] if missed_count else [])


def test_follower_reports_a_missing_entry_again_until_the_leader_confirms_the_loss() -> None:
    node = follower([1])
    heartbeat = replace(node.heartbeat(1), leader_commit=2, commit_term=1)
    assert [reply.lacks for reply in sent(node.receive(heartbeat, heartbeat), HeartbeatReply)] == [2]
