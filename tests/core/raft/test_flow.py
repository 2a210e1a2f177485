"""Leader flow control: batches, windows, probes and follower activity (5.3; thesis 10.2)."""

from __future__ import annotations

from tercet.core.raft import (
    AppendReply,
    AppendRequest,
    Change,
    ChangeKind,
    ConfChange,
    Effects,
    HeartbeatReply,
    HeartbeatRequest,
    ProgressState,
    Propose,
    ProposeConfChange,
    ReadIndex,
    Role,
    Tick,
    Unreachable,
)

from tests.support.core.raft.nodes import Node, leader, progress_of, sent


def pipelining(**settings: object) -> Node:
    """Return leader 1 with entry 1 committed and follower 2 in the REPLICATE state."""
    node = leader(voters=(1, 2, 3), **settings)
    node.persist()
    node.receive(node.ack(2, 1))
    assert progress_of(node)[1].state == ProgressState.REPLICATE
    return node


def uncommitted(node: Node) -> int:
    assert node.state.leadership is not None
    return node.state.leadership.uncommitted_bytes


def to_2(effects: Effects) -> list[list[int]]:
    """Return the entry indexes of each AppendEntries sent to node 2."""
    return [[entry.index for entry in each.entries] for each in sent(effects, AppendRequest) if each.to == 2]


def test_batches_respect_max_append_entries() -> None:
    node = pipelining(max_append_entries=2)
    assert to_2(node.do(Propose(tuple([b"a"] * 5)))) == [[2, 3], [4, 5], [6]]
    assert progress_of(node)[1].inflight == (3, 5, 6)


def test_batches_respect_max_append_bytes() -> None:
    node = pipelining(max_append_bytes=10)
    assert to_2(node.do(Propose((b"12345", b"12345", b"1", b"a" * 11, b"1")))) == [[2, 3], [4], [5], [6]]


def test_full_window_blocks_until_an_acknowledgment() -> None:
    node = pipelining(max_inflight_appends=2)
    sizes = [to_2(node.do(Propose((b"a",)))) for _ in range(4)]
    assert sizes == [[[2]], [[3]], [], []]
    assert to_2(node.receive(node.ack(2, 2))) == [[4, 5]]


def test_byte_window_is_full_at_its_limit() -> None:
    """Below the limit, a request of any size may be sent."""
    node = pipelining(max_inflight_bytes=10)
    assert to_2(node.do(Propose((b"a" * 9,)))) == [[2]]
    assert to_2(node.do(Propose((b"a",)))) == [[3]]
    assert to_2(node.do(Propose((b"a",)))) == []
    assert progress_of(node)[1].inflight_bytes == (9, 1)
    assert to_2(node.receive(node.ack(2, 3))) == [[4]]
    assert progress_of(node)[1].inflight_bytes == (1,)


def test_up_to_date_follower_is_probed_with_an_empty_append() -> None:
    node = pipelining()
    node.do(Unreachable(2))
    assert progress_of(node)[1].state == ProgressState.PROBE
    node.tick(1)
    effects = node.receive(HeartbeatReply(sender=2, to=1, term=1))
    assert to_2(effects) == [[]]
    node.receive(node.ack(2, 1))
    assert progress_of(node)[1].state == ProgressState.REPLICATE


def test_switching_to_probe_clears_the_inflight_window() -> None:
    node = pipelining(max_inflight_bytes=10)
    node.do(Propose((b"a" * 9,)), Propose((b"b",)))
    assert (progress_of(node)[1].inflight, progress_of(node)[1].inflight_bytes) == ((2, 3), (9, 1))
    node.do(Unreachable(2))
    assert (progress_of(node)[1].inflight, progress_of(node)[1].inflight_bytes) == ((), ())


def test_rejection_at_or_below_match_index_is_stale() -> None:
    node = pipelining()
    node.do(Propose((b"a",)))
    before = progress_of(node)[1]
    late = AppendReply(sender=2, to=1, term=1, success=False, prev_log_index=1)
    assert node.receive(late).send == ()
    assert (node.effects.rejections[0].rule, progress_of(node)[1]) == ("append/stale-rejection", before)


def test_uncommitted_bytes_count_only_current_term_proposals() -> None:
    """Configuration changes and entries from earlier terms are neither added nor subtracted."""
    node = leader([1, 1], voters=(1, 2, 3), max_uncommitted_bytes=10)
    node.do(Propose((b"12345",)))
    node.persist()
    node.receive(node.ack(2, 4))
    assert (node.state.commit_index, uncommitted(node)) == (4, 0)
    node.apply()
    node.do(ProposeConfChange(ConfChange((Change(ChangeKind.ADD_LEARNER, 4),))), Propose((b"123",)))
    assert uncommitted(node) == 3
    node.receive(node.ack(2, 6))
    node.persist()
    assert (node.state.commit_index, uncommitted(node)) == (6, 0)


def test_acknowledging_old_term_entries_keeps_uncommitted_bytes() -> None:
    node = leader([1, 1], voters=(1, 2, 3), max_uncommitted_bytes=10)
    node.do(Propose((b"1234567",)))
    node.receive(node.ack(2, 2))
    assert uncommitted(node) == 7


def test_probe_is_resent_without_its_entries_and_only_after_another_heartbeat() -> None:
    node = leader(voters=(1, 2, 3))
    response = HeartbeatReply(sender=2, to=1, term=1)
    assert to_2(node.receive(response)) == []  # the response to the first probe may be in flight
    node.tick(1)
    assert to_2(node.receive(response)) == [[]]
    assert to_2(node.receive(response)) == []
    assert to_2(node.receive(node.ack(2, 0))) == [[1]], "the first probe was lost"


def test_any_response_marks_the_follower_active() -> None:
    """CheckQuorum (thesis 6.2) counts every response, even a stale one."""
    rejection = AppendReply(sender=2, to=1, term=1, success=False, prev_log_index=1)
    for response in (HeartbeatReply(sender=2, to=1, term=1), rejection, None):
        node = leader(voters=(1, 2, 3), check_quorum=True, election_ticks=10)
        node.receive(node.ack(2, 1))
        node.tick(10)
        assert (node.state.role, progress_of(node)[1].active) == (Role.LEADER, False)
        node.receive(node.ack(2, 1) if response is None else response)
        assert progress_of(node)[1].active
        node.tick(10)
        assert node.state.role == Role.LEADER
        node.tick(10)
        assert node.state.role == Role.FOLLOWER


def test_heartbeat_carries_a_round_only_while_a_read_is_pending() -> None:
    node = pipelining()
    heartbeats = [each for each in node.tick(1) if isinstance(each, HeartbeatRequest)]
    assert [beat.context for beat in heartbeats] == [0, 0]
    node.do(ReadIndex(7))
    heartbeats = [each for each in node.tick(1) if isinstance(each, HeartbeatRequest)]
    assert {beat.context for beat in heartbeats} == {1}
    node.receive(HeartbeatReply(sender=2, to=1, term=1, context=1))
    heartbeats = [each for each in node.tick(1) if isinstance(each, HeartbeatRequest)]
    assert [beat.context for beat in heartbeats] == [0, 0]


def test_removal_commits_entries_stored_by_the_smaller_quorum() -> None:
    """Two of four voters have entry 3. After node 4 is removed, they are a majority (section 6)."""
    node = leader(voters=(1, 2, 3, 4))
    node.persist()
    for member in (2, 3):
        node.receive(node.ack(member, 1))
    node.apply()
    node.do(ProposeConfChange(ConfChange((Change(ChangeKind.REMOVE, 4),))), Propose((b"a",)))
    node.persist()
    node.receive(node.ack(2, 3), node.ack(3, 2))
    assert node.state.commit_index == 2
    assert [entry.index for entry in node.apply().committed] == [3]


def test_paused_follower_gets_only_heartbeats_and_then_the_entries_that_it_discarded() -> None:
    node = pipelining()
    assert to_2(node.do(Propose((b"discarded",)))) == [[2]]
    paused = HeartbeatReply(sender=2, to=1, term=node.state.current_term, is_paused=True)
    assert to_2(node.receive(paused)) == []
    assert to_2(node.do(Propose((b"withheld",)))) == []
    for _ in range(3):
        effects = node.do(Tick())
        assert 2 in [heartbeat.to for heartbeat in sent(effects, HeartbeatRequest)]
        assert to_2(effects) == []
        assert to_2(node.receive(paused)) == []
    assert to_2(node.receive(HeartbeatReply(sender=2, to=1, term=node.state.current_term))) == [[2, 3]]


def test_probe_is_not_repeated_while_the_follower_is_paused() -> None:
    node = leader(voters=(1, 2, 3))
    node.persist()
    paused = HeartbeatReply(sender=2, to=1, term=node.state.current_term, is_paused=True)
    for _ in range(3):
        node.do(Tick())
        assert to_2(node.receive(paused)) == []
    assert to_2(node.receive(HeartbeatReply(sender=2, to=1, term=node.state.current_term))) == [[]]
