"""The Raft paper's claims about membership, snapshots and clients; see ``test_paper_5_elections.py``."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from tercet.core.raft import (
    AppendReply,
    AppendRequest,
    Change,
    ChangeKind,
    ConfChange,
    Config,
    Entry,
    EntryKind,
    HardState,
    HeartbeatReply,
    HeartbeatRequest,
    Propose,
    ProposeConfChange,
    ProposeRequest,
    ReadIndex,
    ReadIndexRequest,
    Role,
    SnapshotInstalled,
    SnapshotMeta,
    SnapshotReady,
    SnapshotRequest,
    VoteReply,
    configuration_of,
    decode_conf_change,
    encode_conf_change,
    restart,
    snapshot_meta,
)
from tercet.core.raft.quorum import VoteResult, vote_result

from tests.support.core.raft.nodes import (
    Node,
    entries_of,
    follower,
    leader,
    progress_of,
    rejection,
    sent,
)

# --- 6 Cluster membership changes --------------------------------------------------------------------------


def test_a_joint_decision_needs_both_majorities() -> None:
    """6: "Agreement (for elections and entry commitment) requires separate majorities from both the old and
    new configurations."""
    joint = configuration_of((3, 4, 5), (1, 2, 3))
    assert vote_result(joint, (1, 2, 3)) == VoteResult.PENDING
    assert vote_result(joint, (3, 4, 5)) == VoteResult.PENDING
    assert vote_result(joint, (1, 3, 4)) == VoteResult.WON


def test_entries_go_to_all_servers_of_both_configurations() -> None:
    """6: "Log entries are replicated to all servers in both configurations."""
    node = _changed(leader(), ConfChange((Change(ChangeKind.REMOVE, 3), Change(ChangeKind.ADD_VOTER, 4))))
    assert node.state.configuration.outgoing == (1, 2, 3)
    assert {peer.node_id for peer in progress_of(node)} == {1, 2, 3, 4}


@pytest.mark.parametrize("node_id", [1, 3, 5])
def test_a_server_of_either_configuration_may_lead_while_it_is_joint(node_id: int) -> None:
    """6: "Any server from either configuration may serve as leader"; with both majorities, as always."""
    old, new = (1, 2, 3), (3, 4, 5)
    config = Config(node_id=node_id, voters=(), pre_vote=False, check_quorum=False)
    node = Node(restart(config, HardState(1, 0, 2), snapshot=SnapshotMeta(2, 1, new, old)))
    node.time_out()
    votes = {node_id}
    for voter in (2, 1, 3, 4, 5):
        if voter != node_id:
            node.receive(node.vote(voter))
            votes.add(voter)
        won = len(votes & set(old)) >= 2 and len(votes & set(new)) >= 2
        assert (node.state.role == Role.LEADER) == won
    assert node.state.role == Role.LEADER


def test_c_new_follows_once_c_old_new_is_committed() -> None:
    """6: "Once C_old,new has been committed ... it is now safe for the leader to create a log entry
    describing C_new and replicate it to the cluster". Here C_new is the empty change, and C_old,new must be
    applied."""
    node = leader()
    node.persist()
    node.receive(node.ack(2, 1))
    node.apply()
    node.do(ProposeConfChange(ConfChange((Change(ChangeKind.REMOVE, 3), Change(ChangeKind.ADD_VOTER, 4)))))
    node.persist()
    assert node.apply().entries == ()
    effects = node.receive(node.ack(2, 2))
    assert (node.state.commit_index, effects.entries) == (2, ())
    (entry,) = node.apply().entries
    assert (entry.index, entry.kind) == (3, EntryKind.CONF_CHANGE)
    assert decode_conf_change(entry.data) == ConfChange()
    assert node.state.configuration == configuration_of((1, 2, 4), (1, 2, 3), auto_leave=True)
    node.persist()
    node.receive(node.ack(2, 3))
    node.apply()
    assert node.state.configuration == configuration_of((1, 2, 4))


def test_deviation_change_takes_effect_when_applied() -> None:
    """6: "Once a given server adds the new configuration entry to its log, it uses that configuration for all
    future decisions (a server always uses the latest configuration in its log, regardless of whether the
    entry is committed)". This implementation deviates, on both leaders and followers.
    """
    leader_node = leader()
    leader_node.persist()
    leader_node.receive(leader_node.ack(2, 1))
    leader_node.apply()
    effects = leader_node.do(ProposeConfChange(ConfChange((Change(ChangeKind.ADD_VOTER, 4),))))
    (request, *_) = sent(effects, AppendRequest)
    other = follower([1], term=1)
    other.receive(replace(request, sender=2, to=1))
    other.persist()
    leader_node.persist()
    assert other.state.log.last_index == leader_node.state.log.last_index == 2
    for node in (leader_node, other):
        assert node.state.configuration.voters == (1, 2, 3)
    leader_node.receive(leader_node.ack(2, 2))
    other.receive(other.heartbeat(1, commit=2))
    for node in (leader_node, other):
        assert (node.state.commit_index, node.state.configuration.voters) == (2, (1, 2, 3))
        node.apply()
        assert node.state.configuration.voters == (1, 2, 3, 4)


def test_deviation_removed_leader_counts_itself_until_applied() -> None:
    """6: "there will be a period of time (while it is committing C_new) when the leader is managing a cluster
    that does not include itself; it replicates log entries but does not count itself in majorities". Here the
    old configuration stays active until then, and nodes 1 and 2 are a majority of it.
    """
    node = leader()
    node.persist()
    node.receive(node.ack(2, 1))
    node.apply()
    node.do(ProposeConfChange(ConfChange((Change(ChangeKind.REMOVE, 1),))), Propose((b"x",)))
    node.receive(node.ack(2, 3))
    assert node.state.commit_index == 1
    node.persist()
    assert (node.state.commit_index, node.state.role) == (3, Role.LEADER)
    node.apply()
    assert (node.state.configuration.voters, node.state.role) == ((2, 3), Role.FOLLOWER)


def test_removed_leader_steps_down_after_committing_its_removal() -> None:
    """6: "the leader steps down (returns to follower state) once it has committed the C_new log entry"."""
    node = leader()
    node.persist()
    node.receive(node.ack(2, 1))
    node.apply()
    node.do(ProposeConfChange(ConfChange((Change(ChangeKind.REMOVE, 1),))))
    assert node.state.role == Role.LEADER
    node.receive(node.ack(2, 2), node.ack(3, 2))
    node.persist()
    node.apply()
    assert node.state.role == Role.FOLLOWER
    assert node.time_out() == []


def test_request_vote_is_ignored_while_a_leader_is_alive() -> None:
    """6: "if a server receives a RequestVote RPC within the minimum election timeout of hearing from a
    current leader, it does not update its term or grant its vote"."""
    node = follower(term=1, check_quorum=True)
    node.receive(node.heartbeat(1))
    node.tick(9)
    node.receive(node.vote_request(9, 9, 9))
    assert (node.state.current_term, node.state.leader_id) == (1, 2)
    (reply,) = sent(node.effects, VoteReply)
    assert reply.rejection == "vote/leader-alive"
    node.tick(1)
    node.receive(node.vote_request(9, 9, 9))
    (reply,) = sent(node.effects, VoteReply)
    assert reply.vote_granted


def test_new_servers_begin_as_non_voting_members() -> None:
    """6: "new servers join the cluster as non-voting members (the leader replicates log entries to them, but
    they are not considered for majorities)"."""
    node = _changed(leader(), ConfChange((Change(ChangeKind.ADD_LEARNER, 4),)))
    assert {peer.node_id for peer in progress_of(node)} == {1, 2, 3, 4}
    node.do(Propose((b"x",)))
    node.persist()
    last = node.state.log.last_index
    known = {peer.node_id: peer.session for peer in progress_of(node)}
    reply = AppendReply(sender=4, to=1, term=1, success=True, match_index=last, session=known[4])
    node.receive(reply)
    assert node.state.commit_index == last - 1
    node.receive(node.ack(2, last))
    assert node.state.commit_index == last


def _changed(node: Node, change: ConfChange) -> Node:
    """Propose, commit and apply ``change`` on the leader, and return the leader."""
    node.persist()
    node.receive(node.ack(2, node.state.log.last_index))
    node.apply()
    node.do(ProposeConfChange(change))
    index = node.state.log.last_index
    node.persist()
    node.receive(node.ack(2, index), node.ack(3, index))
    node.apply()
    return node


# --- 7 Log compaction --------------------------------------------------------------------------------------


def test_snapshot_replaces_the_entries_it_covers() -> None:
    """7: "Once a server completes writing a snapshot, it may delete all log entries up through the last
    included index"; index, term and configuration of the last entry are kept."""
    node = follower([1, 1, 2, 2], commit=3)
    node.persist()
    node.tick(1)
    node.apply()
    meta = snapshot_meta(node.state)
    assert meta == SnapshotMeta(3, 2, (1, 2, 3))
    node.do(SnapshotReady(meta, 3))
    assert (node.state.log.base_index, node.state.log.base_term, node.terms) == (3, 2, [2])
    node.receive(node.append(2, 3, 2, [2, 2]))
    assert node.state.log.last_index == 5


def test_a_leader_sends_a_snapshot_when_it_has_discarded_the_next_entry() -> None:
    """7: "This happens when the leader has already discarded the next log entry that it needs to send to a
    follower."""
    node = leader([1, 1])
    node.receive(node.ack(2, 3))
    node.persist()
    node.apply()
    node.do(SnapshotReady(snapshot_meta(node.state), 3))
    node.receive(HeartbeatReply(sender=3, to=1, term=2))
    effects = node.receive(rejection(3, 2, hint=0))
    (request,) = sent(effects, SnapshotRequest)
    assert (request.to, request.meta) == (3, SnapshotMeta(3, 2, (1, 2, 3)))
    assert sent(node.do(Propose((b"x",))), AppendRequest)[0].to == 2


def test_snapshot_with_a_stale_term_is_rejected() -> None:
    """7, figure 13, step 1: "Reply immediately if term < currentTerm"."""
    node = follower([1, 1], term=5)
    before = node.state
    effects = node.receive(SnapshotRequest(sender=2, to=1, term=4, meta=SnapshotMeta(9, 4, (1, 2, 3, 4))))
    assert (effects.install, effects.configuration, node.state) == (None, None, before)
    (reply,) = sent(effects, AppendReply)
    assert (reply.to, reply.success, reply.term) == (2, False, 5)


def test_a_follower_discards_its_log_for_a_snapshot() -> None:
    """7: "If ... the snapshot will contain new information not already in the recipient's log ... the
    follower discards its entire log; it is all superseded by the snapshot"."""
    node = follower([1, 1, 1])
    meta = SnapshotMeta(5, 3, (1, 2, 3, 4))
    effects = node.receive(SnapshotRequest(sender=2, to=1, term=4, meta=meta))
    assert effects.install == meta
    assert not sent(effects, AppendReply)
    effects = node.do(SnapshotInstalled(5))
    (reply,) = sent(effects, AppendReply)
    assert (reply.success, reply.match_index) == (True, 5)
    assert (node.terms, node.state.configuration.voters) == ([], (1, 2, 3, 4))
    assert (node.state.commit_index, node.state.applied_index) == (5, 5)


def test_follower_retains_entries_after_a_snapshot_of_its_own_prefix() -> None:
    """7: "If instead the follower receives a snapshot that describes a prefix of its log ... then log entries
    covered by the snapshot are deleted but entries following the snapshot are still valid and must be
    retained"; here they may all stay, and count as committed."""
    node = follower([1, 1, 1, 1])
    effects = node.receive(SnapshotRequest(sender=2, to=1, term=2, meta=SnapshotMeta(3, 1, (1, 2, 3))))
    assert effects.install is None
    assert [entry.index for entry in effects.committed] == [1, 2, 3]
    assert node.terms == [1, 1, 1, 1]
    (reply,) = sent(effects, AppendReply)
    assert reply.match_index == 3


# --- 8 Client interaction ----------------------------------------------------------------------------------


def test_follower_forwards_proposals_to_the_leader() -> None:
    """8: "If the client's first choice is not the leader, that server will reject the client's request and
    supply information about the most recent leader". Here the server forwards the request instead.
    """
    node = follower()
    node.receive(node.heartbeat(1))
    (request,) = sent(node.do(Propose((b"x",))), ProposeRequest)
    assert (request.to, request.entries) == (2, (b"x",))


def test_a_leader_starts_its_term_with_an_empty_entry() -> None:
    """8: "Raft handles this by having each leader commit a blank no-op entry into the log at the start of its
    term."""
    node = leader([1])
    (entry,) = node.effects.entries
    assert (entry.index, entry.term, entry.data) == (2, 2, b"")


def test_a_read_waits_for_the_first_commit_of_the_term() -> None:
    """8: "a leader must have the latest information on which entries are committed"."""
    node = leader([1])
    node.persist()
    assert not sent(node.do(ReadIndex(7)), HeartbeatRequest)
    effects = node.receive(node.ack(2, 2))
    assert [beat.context for beat in sent(effects, HeartbeatRequest) if beat.context]
    assert effects.reads == ()


def test_a_read_is_confirmed_by_a_majority() -> None:
    """8: "Raft handles this by having the leader exchange heartbeat messages with a majority of the cluster
    before responding to read-only requests."""
    node = leader([1])
    node.persist()
    node.receive(node.ack(2, 2))
    effects = node.do(ReadIndex(7))
    assert effects.reads == ()
    beat = sent(effects, HeartbeatRequest)[0]
    effects = node.receive(HeartbeatReply(sender=2, to=1, term=2, context=beat.context))
    assert [(read.context, read.read_index) for read in effects.reads] == [(7, 2)]


def test_removing_an_unresponsive_voter_confirms_a_pending_read() -> None:
    """6: "a server always uses the latest configuration in its log". This applies to read quorums too."""
    node = leader([1], voters=(1, 2, 3, 4))
    node.persist()
    for member in (2, 3):
        node.receive(node.ack(member, 2))
    node.apply()
    node.do(ProposeConfChange(ConfChange((Change(ChangeKind.REMOVE, 4),))))
    beat = sent(node.do(ReadIndex(7)), HeartbeatRequest)[0]
    assert node.receive(HeartbeatReply(sender=2, to=1, term=2, context=beat.context)).reads == ()
    node.persist()
    for member in (2, 3):
        node.receive(node.ack(member, 3))
    assert [read.context for read in node.apply().reads] == [7]


def test_follower_requests_a_read_index_from_the_leader() -> None:
    """8, thesis 6.4: a follower gets a read index from the leader before it serves a read."""
    node = follower()
    node.receive(node.heartbeat(1))
    (request,) = sent(node.do(ReadIndex(7)), ReadIndexRequest)
    assert (request.to, request.context) == (2, 7)


def test_index_and_term_identify_an_entry() -> None:
    """5.3: "if two entries in different logs have the same index and term, then they store the same command":
    a leader creates at most one entry at an index in its term."""
    node = leader()
    seen: set[tuple[int, int]] = {(entry.index, entry.term) for entry in node.effects.entries}
    for data in (b"a", b"b", b"c"):
        for entry in node.do(Propose((data,))).entries:
            assert (entry.index, entry.term) not in seen
            seen.add((entry.index, entry.term))
    assert entries_of([1, 1])[0].index == 1


def test_new_leader_accepts_no_change_until_it_has_applied_an_inherited_one() -> None:
    """Thesis 4.1: only one change may be pending, including one that an earlier leader appended."""
    inherited = encode_conf_change(ConfChange((Change(ChangeKind.ADD_VOTER, 4),)))
    config = Config(node_id=1, voters=(1, 2, 3), pre_vote=False)
    node = Node(restart(config, HardState(1), (Entry(1, 1, inherited, EntryKind.CONF_CHANGE),)))
    node.time_out()
    node.receive(node.vote(2))
    node.persist()
    node.receive(node.ack(2, 2))
    proposal = ProposeConfChange(ConfChange((Change(ChangeKind.ADD_VOTER, 5),)))
    assert [each.rule for each in node.do(proposal).rejections] == ["conf/pending"]
    node.apply()
    assert [entry.index for entry in node.do(proposal).entries] == [3]
