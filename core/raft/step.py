"""``step``: the only state transition of a Raft node. It maps a state and an event to a state and effects.

Events and messages are dispatched through tables. Terms are compared first: a higher term makes the node a
follower, and a message with a lower term is rejected. Effects that follow from the difference between the old
and new state (what to persist, what to apply, role changes) are derived in one place, here.

Source: Ongaro and Ousterhout 2014, section 5.1 and figure 2, "Rules for Servers".
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from msgspec.structs import replace

from ..errors import Corruption
from . import (
    confchange,
    election,
    follower,
    leader_lease,
    proposals,
    read_index,
    replication,
    snapshot,
    transfer,
)
from .state import EffectsBuilder, RaftState, Transition
from .types import (
    AppendReply,
    AppendRequest,
    Applied,
    Effects,
    Event,
    HardState,
    HeartbeatReply,
    HeartbeatRequest,
    MemberDown,
    Message,
    Persisted,
    Propose,
    ProposeConfChange,
    ProposeRequest,
    ReadIndex,
    ReadIndexReply,
    ReadIndexRequest,
    Receive,
    Role,
    SnapshotInstalled,
    SnapshotReady,
    SnapshotRequest,
    SnapshotSent,
    SoftState,
    Tick,
    TimeoutNow,
    TransferLeader,
    TransferRequest,
    Unreachable,
    VoteReply,
    VoteRequest,
)

NO_EFFECTS = Effects()
_EMPTY_BUILDER = EffectsBuilder()
_new = tuple.__new__  # twice as fast as the named tuple's constructor


def step(state: RaftState, event: Event) -> Transition:
    """Process ``event``. This is a pure function; ``state`` remains valid.

    Returns:
        The new state and the effects that the driver must execute (see ``Effects``).

    Raises:
        Corruption: A message proves that durable entries were lost, or would replace a committed entry. The
            state is unchanged and the node must stop.
    """
    out = EffectsBuilder()
    after: RaftState = _EVENTS[type(event)](state, event, out)
    # Release entries once they are both committed and durable locally.
    if after.released_index < after.commit_index and after.released_index < after.persisted_index:
        after = replace(after, released_index=min(after.commit_index, after.persisted_index))
    if after is state and out == _EMPTY_BUILDER:
        return _new(Transition, (state, NO_EFFECTS))
    return _new(Transition, (after, _effects(state, after, out)))


def check_transition(before: RaftState, after: RaftState) -> None:
    """Assert what every step preserves, so that a bug stops the node before it harms the cluster.

    The driver calls this after each step, also in production. ``step`` does not, so that a model checker can
    follow a planted bug to the safety property that it violates.
    """
    assert after.current_term >= before.current_term, "the term decreased"
    assert after.commit_index >= before.commit_index, "the commit index decreased"
    assert after.applied_index >= before.applied_index, "the applied index decreased"
    assert after.applied_index <= after.commit_index, "an entry was applied before it was committed"
    if after.current_term == before.current_term:
        assert before.voted_for in (0, after.voted_for), "the vote changed within a term"


def _effects(before: RaftState, after: RaftState, out: EffectsBuilder) -> Effects:
    """Combine the collected effects with those derived from the old and new state."""
    hard_state = soft_state = None
    term = after.current_term
    if out.entries or term != before.current_term or after.voted_for != before.voted_for:
        # Persist a commit index only for entries that are already durable. Otherwise a torn write could
        # restart this node with a commit index that covers older, conflicting entries.
        hard_state = HardState(term, after.voted_for, after.released_index)
    if after.role != before.role or after.leader_id != before.leader_id or term != before.current_term:
        soft_state = SoftState(Role(after.role), after.leader_id, term)
    if after.released_index != before.released_index:
        first = before.released_index
        if first < after.log.base_index:  # the snapshot covers the earlier entries
            first = after.log.base_index
        committed = after.log.entries(first + 1, after.released_index)
    elif hard_state is None and soft_state is None and out == _EMPTY_BUILDER:
        return NO_EFFECTS
    else:
        committed = ()
    return Effects(
        hard_state,
        out.entries,
        out.send,
        out.send_after_persist,
        committed,
        out.reads,
        out.dropped_reads,
        out.dropped,
        soft_state,
        out.rejections,
        out.install,
        out.dropped_conf_changes,
        out.configuration,
    )


def _receive(state: RaftState, event: Receive, out: EffectsBuilder) -> RaftState:
    """Apply the term rules to a message, and then pass it to the handler of its type.

    Raises:
        Corruption: The message comes from another leader of this leader's term.
    """
    message = event.message
    if message.to != state.config.node_id:
        out.reject("message/stranger", f"for {message.to}")
        return state
    kind = type(message)
    if kind in _VOTES:
        state = election.learn_commit_from_vote(state, message, out)  # type: ignore[arg-type]  # one of the two
    if message.term > state.current_term:  # 5.1, and figure 2, "All Servers"
        newer = _newer_term(state, message, out)
        if newer is None:
            return state
        state = newer
    elif message.term < state.current_term and kind not in _ANY_TERM:
        _older_term(state, message, out)
        return state
    if kind in _FROM_LEADER:
        if state.leader_id != message.sender or state.role:  # a follower's role is 0
            if state.leadership is not None:
                raise Corruption(
                    f"member {message.sender:x} and this member are both leader of term {state.current_term}"
                )
            state = election.become_follower(state, state.current_term, message.sender, out)
        if state.config.read_only_lease:
            state = leader_lease.promised(state)
    after: RaftState = _MESSAGES[kind](state, message, out)
    return after


def _newer_term(state: RaftState, message: Message, out: EffectsBuilder) -> RaftState | None:
    """Step down for a message with a higher term (5.1). Return None if the message must be dropped.

    The term is not adopted from a RequestVote that would disrupt a live leader (thesis 4.2.3), nor from a
    PreVote (thesis 9.6).
    """
    if type(message) is VoteRequest:
        # Node 3 cannot reach leader 1, or was removed without learning it, and keeps campaigning. If 2
        # supported it or adopted its term, 3 would depose a leader that still has a quorum. A transfer is
        # exempt, because there the live leader itself requested the election.
        if not message.forced and election.protects_leader(state):
            election.reject_vote(state, message, "vote/leader-alive", out)
            return None
        if message.pre_vote:
            return state
    elif type(message) is VoteReply and message.pre_vote and message.vote_granted:
        # A granted pre-vote carries the term that this node proposed. Adopting it would turn the
        # pre-candidate into a follower at the first grant. A rejection carries the voter's real term.
        if message.term == state.current_term + 1:
            return state
        out.reject("message/late-reply", f"pre-vote of {message.sender} for term {message.term}")
        return None
    leader_id = message.sender if type(message) in _FROM_LEADER else 0
    return election.become_follower(state, message.term, leader_id, out)


def _older_term(state: RaftState, message: Message, out: EffectsBuilder) -> None:
    """Reject a message with a stale term (5.1), and send currentTerm back to a leader or candidate."""
    out.reject("term/stale", f"{type(message).__name__} of {message.sender} in term {message.term}")
    if type(message) is VoteRequest:
        # Node 1 is in term 3, node 2 is in term 5 with an older log, and 3 is down. Only 1 can win, but
        # PreVote raises no term, so without this response 1 would propose term 4 forever.
        out.send_after_persist += (election.vote_rejection(state, message, "term/stale"),)
    elif type(message) in _FROM_LEADER and type(message) is not TimeoutNow:
        # Node 3 reached term 7 while partitioned, and 1 still leads term 5. The others reject 3's campaigns
        # without adopting its term, and 3 rejects 1's entries. This response makes 1 step down, so that 3 can
        # rejoin in a later term.
        out.send_after_persist += (
            AppendReply(
                sender=state.config.node_id,
                to=message.sender,
                term=state.current_term,
                success=False,
                rejection="term/stale",
            ),
        )


# The handler for one event or message type. The table key determines the type of the second argument.
_Handler = Callable[[RaftState, Any, EffectsBuilder], RaftState]

_EVENTS: dict[type, _Handler] = {
    Tick: election.tick,
    Receive: _receive,
    Propose: proposals.propose,
    ProposeConfChange: proposals.propose_conf_change,
    ReadIndex: read_index.read_index,
    Persisted: replication.persisted,
    Applied: confchange.on_applied,
    TransferLeader: transfer.transfer_leader,
    SnapshotReady: snapshot.ready,
    SnapshotInstalled: snapshot.installed,
    SnapshotSent: snapshot.sent,
    Unreachable: replication.unreachable,
    MemberDown: election.member_down,
}

_MESSAGES: dict[type, _Handler] = {
    VoteRequest: election.on_vote_request,
    VoteReply: election.on_vote_reply,
    AppendRequest: follower.on_append_request,
    AppendReply: replication.on_append_reply,
    HeartbeatRequest: follower.on_heartbeat_request,
    HeartbeatReply: replication.on_heartbeat_reply,
    ProposeRequest: proposals.on_propose_request,
    ReadIndexRequest: read_index.on_read_index_request,
    ReadIndexReply: read_index.on_read_index_reply,
    SnapshotRequest: snapshot.on_snapshot_request,
    TransferRequest: transfer.on_transfer_request,
    TimeoutNow: election.on_timeout_now,
}

_VOTES = (VoteRequest, VoteReply)
# Only the leader of a term sends these.
_FROM_LEADER = frozenset((AppendRequest, HeartbeatRequest, SnapshotRequest, TimeoutNow))
# These are valid in any term.
_ANY_TERM = (ProposeRequest, ReadIndexRequest, ReadIndexReply, TransferRequest)
