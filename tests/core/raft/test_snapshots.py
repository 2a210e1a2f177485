"""Log compaction, sending and installing snapshots, and restarting from a snapshot."""

from __future__ import annotations

import sys
from itertools import combinations_with_replacement, product

import pytest
from msgspec.structs import replace

from tercet.core.raft import (
    AppendReply,
    AppendRequest,
    Applied,
    Change,
    ChangeKind,
    ConfChange,
    Config,
    Entry,
    EntryKind,
    HardState,
    HeartbeatReply,
    MemberDown,
    Message,
    Persisted,
    ProgressState,
    Propose,
    SnapshotInstalled,
    SnapshotMeta,
    SnapshotReady,
    SnapshotRequest,
    SnapshotSent,
    Unreachable,
    encode_conf_change,
    restart,
    snapshot_meta,
    state_digest,
    step,
)
from tercet.core.raft.log import log_of

from tests.support.core.raft.nodes import Node, entries_of, follower, leader, rules_of, sent

VOTERS = (1, 2, 3)
META = SnapshotMeta(5, 3, VOTERS)


def snapshot(index: int, term: int, *, leader_term: int = 4, session: int = 0) -> SnapshotRequest:
    meta = SnapshotMeta(index, term, VOTERS)
    return SnapshotRequest(sender=2, to=1, term=leader_term, meta=meta, session=session)


def applied(count: int) -> Node:
    """Return a follower that has applied ``count`` entries of term 1."""
    node = follower([1] * count, commit=count)
    node.persist()
    node.tick(1)
    node.apply()
    assert node.state.applied_index == count
    return node


# --- the log ---------------------------------------------------------------------------------------------


def test_compaction_does_not_change_older_views() -> None:
    log = log_of(entries_of([1, 1, 2, 2]))
    short = log.compacted(2)
    assert [entry.index for entry in short.entries(3, 4)] == [3, 4]
    assert (short.base_index, short.base_term, short.last_index, short.last_term) == (2, 1, 4, 2)
    longer = short.append(entries_of([3], 5))
    assert [entry.index for entry in log.entries(1, 4)] == [1, 2, 3, 4]
    assert [entry.index for entry in longer.entries(3, 5)] == [3, 4, 5]
    assert short.term_at(1) == -1


def test_compaction_frees_the_entries() -> None:
    log = log_of(entries_of([1] * 1000))
    entry = log.entry(1)
    before = sys.getrefcount(entry)
    log = log.compacted(990)
    assert sys.getrefcount(entry) == before - 1
    assert len(log.buffer) == 10


def test_compacted_log_equals_a_log_loaded_with_the_same_base() -> None:
    compacted = log_of(entries_of([1, 1, 2, 2])).compacted(2)
    loaded = log_of(entries_of([2, 2], 3), 2, 1)
    assert compacted == loaded
    assert compacted.digest() == loaded.digest()


def test_log_tracks_configuration_changes() -> None:
    change = Entry(1, 2, encode_conf_change(ConfChange()), EntryKind.CONF_CHANGE)
    log = log_of((Entry(1, 1), change, Entry(1, 3)))
    assert log.changes(1, 3) == (change,)
    assert log.changes(3, 3) == ()
    assert log.truncated(1).changes(1, 1) == ()
    assert log.truncated(2).last_change == 2
    assert log.compacted(2).last_change == 0
    assert log.truncated(1).append((Entry(2, 2),)).changes(1, 2) == ()


@pytest.mark.parametrize("kinds", list(product((EntryKind.NORMAL, EntryKind.CONF_CHANGE), repeat=5)))
def test_last_change_is_correct_after_truncation_and_compaction(kinds: tuple[EntryKind, ...]) -> None:
    entries = [Entry(1, index, b"", kind) for index, kind in enumerate(kinds, 1)]
    whole = log_of(tuple(entries))
    for base, last in combinations_with_replacement(range(6), 2):
        changes = tuple(entry for entry in entries[base:last] if entry.kind)
        for log in (whole.truncated(last).compacted(base), whole.compacted(base).truncated(last)):
            assert log.last_change == (changes[-1].index if changes else 0)
            assert log.changes(base + 1, last) == changes


# --- compaction ------------------------------------------------------------------------------------------


def test_log_is_compacted_only_up_to_release() -> None:
    node = applied(5)
    node.do(SnapshotReady(snapshot_meta(node.state), 2))
    assert (node.state.log.base_index, node.terms) == (2, [1, 1, 1])
    node.do(SnapshotReady(snapshot_meta(node.state), 1))
    assert node.state.log.base_index == 2


def test_snapshot_older_than_the_newest_is_ignored() -> None:
    node = applied(5)
    node.do(SnapshotReady(snapshot_meta(node.state), 0))
    before = node.state
    effects = node.do(SnapshotReady(SnapshotMeta(3, 1, VOTERS), 3))
    assert effects.rejections[0].rule == "snapshot/stale"
    assert node.state is before


def test_snapshot_beyond_the_applied_index_fails_an_assertion() -> None:
    node = applied(2)
    node.receive(node.append(1, 2, 1, [1]))
    with pytest.raises(AssertionError):
        node.do(SnapshotReady(SnapshotMeta(3, 1, VOTERS), 3))


def test_append_before_the_base_is_acknowledged_at_the_commit_index() -> None:
    node = applied(5)
    node.do(SnapshotReady(snapshot_meta(node.state), 4))
    effects = node.receive(node.append(1, 2, 1, [1, 1]))
    (reply,) = sent(effects, AppendReply)
    assert (reply.success, reply.match_index) == (True, 5)
    assert effects.send == ()


# --- installing


def test_nothing_is_acknowledged_or_released_during_installation() -> None:
    node = follower([1, 1], commit=1)
    effects = node.receive(snapshot(5, 3))
    assert effects.install == effects.configuration == META
    for message in (node.append(4, 5, 3, [4], commit=6), snapshot(9, 4)):
        effects = node.receive(message)
        assert (effects.committed, effects.entries, effects.install) == ((), (), None)
        assert not sent(effects, AppendReply)
    assert node.do(Applied(1)).committed == ()
    assert node.do(Persisted(2, 1)).committed == ()
    effects = node.do(SnapshotInstalled(5))
    assert effects.committed == ()
    assert [reply.match_index for reply in sent(effects, AppendReply)] == [5]
    effects = node.receive(node.append(4, 5, 3, [4], commit=6))
    assert [entry.index for entry in node.persist().committed] == [6]


def test_commit_index_persisted_during_installation_excludes_the_old_tail() -> None:
    """After a crash before the install ends, entries 2 and 3 are still on disk and may never commit."""
    node = follower([1, 2, 2], commit=1)
    node.tick(1)  # releases entry 1
    assert node.receive(snapshot(5, 3)).hard_state == HardState(4, 0, 1)


def test_installation_is_not_acknowledged_to_a_former_leader() -> None:
    node = follower([1, 1])
    node.receive(snapshot(5, 3), node.heartbeat(6, sender=3))
    effects = node.do(SnapshotInstalled(5))
    assert not sent(effects, AppendReply)
    assert node.state.applied_index == 5


def test_log_that_has_the_snapshots_last_entry_is_retained() -> None:
    node = follower([1, 1, 3, 3, 3, 3])
    effects = node.receive(snapshot(5, 3, session=7))
    assert effects.install is None
    assert effects.rejections[0].rule == "snapshot/not-needed"
    assert [entry.index for entry in effects.committed] == [1, 2, 3, 4, 5]
    (reply,) = effects.send_after_persist
    assert reply == AppendReply(sender=1, to=2, term=4, success=True, match_index=5, session=7)


def test_snapshot_with_an_invalid_configuration_is_rejected() -> None:
    node = follower()
    meta = SnapshotMeta(5, 3, (1, 1))
    effects = node.receive(SnapshotRequest(sender=2, to=1, term=4, meta=meta))
    assert effects.rejections[0].rule == "snapshot/malformed"
    assert node.state.installing is None


def test_unexpected_snapshot_installed_event_is_ignored() -> None:
    node = follower([1])
    assert node.do(SnapshotInstalled(5)).rejections[0].rule == "snapshot/stale"
    assert node.state.applied_index == 0


def test_other_snapshot_events_are_ignored_during_installation() -> None:
    node = follower([1, 1], commit=1)
    node.receive(snapshot(5, 3))
    for event in (SnapshotInstalled(4), SnapshotReady(SnapshotMeta(1, 1, VOTERS), 0)):
        assert node.do(event).rejections[0].rule == "snapshot/stale"
        assert (node.state.installing, node.state.snapshot) == (snapshot(5, 3), None)
    node.do(SnapshotInstalled(5))
    state = node.state
    assert (state.persisted_index, state.released_index, state.applied_index) == (5, 5, 5)
    assert (state.installing, state.snapshot) == (None, META)


def test_new_leader_can_send_a_snapshot_that_it_installed() -> None:
    node = follower([1], voters=(1, 2, 3))
    node.receive(snapshot(5, 3))
    node.do(SnapshotInstalled(5))
    node.time_out()
    node.receive(node.vote(2))
    rejection = AppendReply(sender=3, to=1, term=5, success=False, prev_log_index=5)
    node.receive(HeartbeatReply(sender=3, to=1, term=5))
    (request,) = sent(node.receive(rejection), SnapshotRequest)
    assert request.meta == META


# --- sending ---------------------------------------------------------------------------------------------


def lagging() -> Node:
    """Return a 3-voter leader with a log up to 4 that is sending node 3 a snapshot at index 2."""
    node = leader([1])
    node.receive(node.ack(2, 2))
    node.persist()
    node.apply()
    node.do(SnapshotReady(snapshot_meta(node.state), 2))
    node.receive(HeartbeatReply(sender=3, to=1, term=2))
    rejection = AppendReply(sender=3, to=1, term=2, success=False, prev_log_index=1, hint_index=0)
    assert sent(node.receive(rejection), SnapshotRequest)
    node.do(Propose((b"a",)), Propose((b"b",)))
    return node


def state_of(node: Node, member: int) -> tuple[int, int, int]:
    assert node.state.leadership is not None
    (peer,) = [peer for peer in node.state.leadership.progress if peer.node_id == member]
    return peer.state, peer.match_index, peer.next_index


def test_no_entries_are_sent_while_a_snapshot_is_in_flight() -> None:
    node = lagging()
    assert state_of(node, 3) == (ProgressState.SNAPSHOT, 0, 3)
    messages = node.do(Propose((b"c",))).send + tuple(node.tick(5))
    node.receive(HeartbeatReply(sender=3, to=1, term=2))
    messages += node.effects.send
    assert not [each for each in messages if isinstance(each, AppendRequest) and each.to == 3]


def test_inactive_follower_gets_no_snapshot_until_it_responds() -> None:
    """The follower may be down for a long time, and a snapshot is large."""
    node = leader([1], check_quorum=True, election_ticks=10, max_inflight_appends=1)
    node.persist()
    node.receive(node.ack(2, 2), node.ack(3, 2))
    for index in (3, 4):  # node 3 is sent the first entry and never responds
        node.do(Propose((b"a",)))
        node.persist()
        node.receive(node.ack(2, index))
    node.apply()
    for _ in range(2):  # quorum checks
        node.receive(HeartbeatReply(sender=2, to=1, term=2))
        node.tick(10)
    node.do(SnapshotReady(snapshot_meta(node.state), 4))
    assert not [each for each in node.tick(5) if isinstance(each, SnapshotRequest)]
    (request,) = sent(node.receive(HeartbeatReply(sender=3, to=1, term=2)), SnapshotRequest)
    assert (request.to, request.meta.index) == (3, 4)


def test_acknowledgment_ends_the_snapshot_state_without_a_report() -> None:
    node = lagging()
    effects = node.receive(node.ack(3, 2))
    assert [entry.index for each in sent(effects, AppendRequest) for entry in each.entries] == [3, 4]
    assert state_of(node, 3)[0] == ProgressState.REPLICATE
    before = node.state
    node.do(SnapshotSent(3, False))
    assert node.state == before


@pytest.mark.parametrize(("ok", "next_index"), [(True, 3), (False, 1)])
def test_retry_after_a_snapshot_report_waits_for_a_heartbeat(ok: bool, next_index: int) -> None:
    node = lagging()
    assert node.do(SnapshotSent(3, ok)).send == ()
    assert state_of(node, 3) == (ProgressState.PROBE, 0, next_index)
    assert node.receive(HeartbeatReply(sender=3, to=1, term=2)).send == ()
    node.tick(1)
    (message,) = node.receive(HeartbeatReply(sender=3, to=1, term=2)).send
    assert isinstance(message, AppendRequest if ok else SnapshotRequest)


def test_sending_a_newer_snapshot_than_requested_avoids_another() -> None:
    """The log before that snapshot may be compacted by now, and the follower may be slow to install it."""
    node = lagging()
    node.persist()
    node.receive(node.ack(2, 4))
    node.apply()
    node.do(SnapshotReady(snapshot_meta(node.state), 4))
    node.do(SnapshotSent(3, True, 4))
    assert state_of(node, 3) == (ProgressState.PROBE, 0, 5)
    node.tick(1)
    (message,) = node.receive(HeartbeatReply(sender=3, to=1, term=2)).send
    assert isinstance(message, AppendRequest) and message.prev_log_index == 4


def test_stale_rejection_does_not_interrupt_a_snapshot() -> None:
    node = lagging()
    for prev in (1, 2):
        rejection = AppendReply(sender=3, to=1, term=2, success=False, prev_log_index=prev)
        assert node.receive(rejection).send == ()
        assert node.effects.rejections[0].rule == "append/stale-rejection"
        assert state_of(node, 3) == (ProgressState.SNAPSHOT, 0, 3)


def test_unreachable_does_not_interrupt_a_snapshot() -> None:
    """The snapshot uses a separate connection, whose sender reports the result."""
    node = lagging()
    node.do(Unreachable(3))
    assert state_of(node, 3) == (ProgressState.SNAPSHOT, 0, 3)


def test_snapshot_report_for_unknown_member_or_on_follower_is_ignored() -> None:
    node = lagging()
    before = node.state
    node.do(SnapshotSent(9, True))
    assert node.state == before
    other = follower([1])
    other.do(SnapshotSent(2, True))
    assert other.state == follower([1]).state


# --- restart ---------------------------------------------------------------------------------------------


CONFIG = Config(node_id=1, voters=(1,))


def test_restart_retains_entries_that_the_snapshot_covers() -> None:
    entries = entries_of([1, 1, 1, 3, 3, 3], 2)
    state = restart(CONFIG, HardState(3, 0, 6), entries, snapshot=SnapshotMeta(5, 3, VOTERS))
    assert (state.log.base_index, state.log.base_term, state.log.last_index) == (2, 1, 7)
    assert (state.applied_index, state.commit_index, state.configuration.voters) == (5, 6, VOTERS)
    known = restart(CONFIG, HardState(3, 0, 6), entries, snapshot=META, base_term=1)
    assert (known.log.base_index, known.log.base_term) == (1, 1)


def test_restart_discards_a_log_that_predates_the_snapshot() -> None:
    for entries in (entries_of([1, 1, 1]), entries_of([1] * 9), ()):
        state = restart(CONFIG, HardState(3, 0, 2), entries, snapshot=META)
        assert (state.log.base_index, state.log.last_index, state.log.last_term) == (5, 5, 3)


def test_restart_retains_a_complete_log_with_a_snapshot() -> None:
    state = restart(CONFIG, HardState(3), entries_of([1, 1, 1, 3, 3, 3]), snapshot=META)
    assert (state.log.base_index, state.log.base_term, state.log.last_index) == (0, 0, 6)


def test_restart_skips_changes_that_the_snapshot_covers() -> None:
    """Entry 4 added member 4. Assume that entry 5, whose data the test omits, removed it again."""
    data = encode_conf_change(ConfChange((Change(ChangeKind.ADD_VOTER, 4),)))
    entries = (Entry(1, 3), Entry(3, 4, data, EntryKind.CONF_CHANGE), Entry(3, 5), Entry(3, 6))
    assert restart(CONFIG, HardState(3), entries, 6, META).configuration.voters == VOTERS


@pytest.mark.parametrize("first", [7, 9])
def test_restart_rejects_a_gap_after_the_snapshot(first: int) -> None:
    with pytest.raises(ValueError, match="cannot follow entry 5"):
        restart(CONFIG, HardState(3), entries_of([3], first), snapshot=META)


def test_restart_applies_changes_up_to_the_applied_index() -> None:
    data = encode_conf_change(ConfChange((Change(ChangeKind.ADD_VOTER, 4),)))
    entries = (Entry(3, 6, data, EntryKind.CONF_CHANGE), Entry(3, 7))
    assert restart(CONFIG, HardState(3), entries, 6, META).configuration.voters == (1, 2, 3, 4)
    assert restart(CONFIG, HardState(3), entries, 5, META).configuration.voters == (1, 2, 3)


def test_restart_with_two_changes_commits_the_first() -> None:
    entries = tuple(
        Entry(1, i, encode_conf_change(ConfChange((Change(ChangeKind.ADD_VOTER, i),))), EntryKind.CONF_CHANGE)
        for i in (1, 2, 3)
    )
    state = restart(CONFIG, HardState(1, 0, 0), entries)
    assert state.commit_index == 2
    assert [entry.index for entry in step(state, Persisted(3, 1)).effects.committed] == [1, 2]


def test_digest_depends_on_the_snapshot() -> None:
    entries = entries_of([3] * 3, 6)
    plain = restart(CONFIG, HardState(3), entries, 6, META)
    other = restart(CONFIG, HardState(3), entries, 6, SnapshotMeta(5, 3, VOTERS, learners=(9,)))
    assert state_digest(plain) != state_digest(other)


def test_same_snapshot_may_release_more_entries_later() -> None:
    node = applied(4)
    meta = snapshot_meta(node.state)
    node.do(SnapshotReady(meta, 1), SnapshotReady(meta, 3))
    assert node.state.log.base_index == 3


def test_second_local_snapshot_that_ends_during_an_installation_is_ignored() -> None:
    node = applied(2)
    node.do(SnapshotReady(SnapshotMeta(1, 1, VOTERS), 0))
    local = snapshot_meta(node.state)
    node.receive(snapshot(5, 3))
    assert rules_of(node.do(SnapshotReady(local, 2))) == ["snapshot/stale"]


def test_old_write_of_the_snapshots_last_entry_does_not_make_the_snapshot_durable() -> None:
    node = follower([1])
    node.receive(snapshot(5, 3))
    node.do(Persisted(5, 3))
    assert node.receive(node.heartbeat(5)).hard_state == HardState(5, 0, 0)


def test_installation_is_not_acknowledged_in_a_later_term_of_the_same_leader() -> None:
    node = follower([1])
    node.receive(snapshot(5, 3), node.heartbeat(6, sender=2))
    assert not sent(node.do(SnapshotInstalled(5)), AppendReply)


def test_installation_is_not_acknowledged_to_a_leader_that_has_exited() -> None:
    node = follower([1])
    node.receive(snapshot(5, 3))
    assert not sent(node.do(MemberDown(2), SnapshotInstalled(5)), AppendReply)


@pytest.mark.parametrize("message", [snapshot(5, 3), follower().append(4, 5, 3)], ids=["snapshot", "append"])
def test_request_during_an_installation_resets_the_election_timer(message: Message) -> None:
    node = follower([1])
    node.receive(snapshot(5, 3))
    node.tick(5)
    node.receive(message)
    node.do(SnapshotInstalled(5))
    assert not node.tick(node.state.election_timeout - 1)
    assert node.tick(1)


def test_digest_depends_on_the_base_of_the_log() -> None:
    state = follower().state
    digests = {state_digest(replace(state, log=log_of((), *base))) for base in [(1, 1), (1, 2), (2, 1)]}
    assert [len(digest) for digest in digests] == [16, 16, 16]
