"""ReadIndex: linearizable reads without a log entry.

The leader records its commitIndex and confirms its leadership with a heartbeat round to a quorum. The read
may be served once that index is applied. Three conditions make this safe:

- The leader must have committed an entry of its own term. Until then it may not know what earlier leaders
  committed (bugs read-before-term-commit and single-node-early-read), so reads wait.
- A heartbeat response confirms only rounds up to the number that it carries, and round numbers only increase.
  A delayed response therefore cannot confirm a newer read (bug read-context-reused). Rounds belong to one
  term; responses from other terms are ignored.
- A read joins only a round that starts after the read arrived.

Reads that arrive while a round is in flight are batched into the next one. A follower forwards the request to
the leader. If the response is lost, the driver retries with a new context.

A follower creates its request after the read began, so the request proves what its heartbeat response would:
that it had not moved on to a later term. If the follower and the leader are a quorum, no round is needed.

Source: Ongaro's thesis, section 6.4.
"""

from __future__ import annotations

from msgspec.structs import replace

from . import leader_lease, quorum
from .heartbeats import heartbeat_to, known_commit
from .state import EffectsBuilder, Leadership, PendingRead, RaftState
from .types import ReadIndex, ReadIndexReply, ReadIndexRequest, ReadState


def leader_is_ready(state: RaftState) -> bool:
    """Return whether the leader has committed in its own term, so commitIndex is current (thesis 6.4)."""
    return state.log.term_at(state.commit_index) == state.current_term


def read_index(state: RaftState, event: ReadIndex, out: EffectsBuilder) -> RaftState:
    """Handle a local read: queue it if leader, otherwise forward it, or drop it if there is no leader."""
    if state.leadership is not None:
        return _add_read(state, state.config.node_id, event.context, out)
    if state.leader_id == 0:
        out.dropped_reads += (event.context,)
        out.reject("read/no-leader", f"context {event.context}")
        return state
    out.send += (
        ReadIndexRequest(
            sender=state.config.node_id, to=state.leader_id, term=state.current_term, context=event.context
        ),
    )
    return state


def on_read_index_request(state: RaftState, message: ReadIndexRequest, out: EffectsBuilder) -> RaftState:
    """Handle a forwarded read. A node that is not the leader ignores it."""
    if state.leadership is None:
        out.reject("read/not-leader", f"context {message.context} of {message.sender}")
        return state
    if leader_is_ready(state) and confirms_leadership(state, message):
        _respond(state, PendingRead(message.sender, message.context, state.commit_index, 0), out)
        return state
    return _add_read(state, message.sender, message.context, out)


def confirms_leadership(state: RaftState, request: ReadIndexRequest) -> bool:
    """Return whether the request alone proves that no later leader existed when its read began."""
    if request.term != state.current_term:
        return False
    # Leader 1 and learner 4 are partitioned from voters 2 and 3, which elect a leader and commit a write. The
    # request of 4 still has the term of 1. So does that of a voter, if it is one of five.
    both = (state.config.node_id, request.sender)
    return quorum.vote_result(state.configuration, both) == quorum.VoteResult.WON


def on_read_index_reply(state: RaftState, message: ReadIndexReply, out: EffectsBuilder) -> RaftState:
    """Deliver the leader's read index. It is valid in any term: it was confirmed after the read began."""
    out.reads += (ReadState(message.context, message.read_index),)
    return state


def _add_read(state: RaftState, requester: int, context: int, out: EffectsBuilder) -> RaftState:
    """Register a read at the leader (thesis 6.4, from step 1)."""
    leadership = state.leadership
    assert leadership is not None
    pending = leadership.reads
    # Leader 1 commits entry 7, responds to the client and crashes before 2 learns of the commit. Node 2 wins
    # with commitIndex 6, and a read at that index would miss the acknowledged write.
    if not leader_is_ready(state):
        leadership = replace(leadership, reads=(*pending, PendingRead(requester, context, 0, 0)))
        return replace(state, leadership=leadership)
    if leader_lease.valid(state):
        _respond(state, PendingRead(requester, context, state.commit_index, 0), out)
        return state
    in_flight = bool(pending) and pending[0].round <= leadership.read_round
    # Never join the round in flight. Node 2's response to it may be delayed while 2 and 3 elect a new leader
    # and commit a write. That response would then confirm a read that began after the write.
    read = PendingRead(requester, context, state.commit_index, leadership.read_round + 1)
    leadership = replace(leadership, reads=(*pending, read))
    if in_flight:
        return replace(state, leadership=leadership)
    return _start_round(replace(state, leadership=leadership), out)


def start_waiting(state: RaftState, out: EffectsBuilder) -> RaftState:
    """Start a round for the reads that waited for the first commit of this term."""
    leadership = state.leadership
    assert leadership is not None
    next_round = leadership.read_round + 1
    pending = tuple(
        replace(read, read_index=state.commit_index, round=next_round) for read in leadership.reads
    )
    return _start_round(replace(state, leadership=replace(leadership, reads=pending)), out)


def with_new_round(leadership: Leadership) -> Leadership:
    """Start the next round if a read needs it (thesis 6.4, step 3). The caller sends the heartbeats."""
    pending = leadership.reads
    if pending and pending[-1].round > leadership.read_round:
        return replace(leadership, read_round=leadership.read_round + 1)
    return leadership


def _start_round(state: RaftState, out: EffectsBuilder) -> RaftState:
    """Send the heartbeats of a new ReadIndex round. A sole voter confirms it immediately."""
    leadership = state.leadership
    assert leadership is not None
    leadership = with_new_round(leadership)
    node_id = state.config.node_id
    for peer in leadership.progress:
        if peer.node_id != node_id:
            commit = known_commit(state, peer)
            out.send += (heartbeat_to(state, peer, commit, context=leadership.read_round),)
    return confirm(replace(state, leadership=leadership), out)


def confirm(state: RaftState, out: EffectsBuilder) -> RaftState:
    """Release the reads whose round a quorum confirmed (thesis 6.4), and start the next round if needed."""
    leadership = state.leadership
    assert leadership is not None
    node_id = state.config.node_id
    newest = leadership.read_round
    rounds = [newest if peer.node_id == node_id else peer.acked_round for peer in leadership.progress]
    confirmed = quorum.reached(state.configuration, rounds)
    pending = leadership.reads
    released = 0
    while released < len(pending) and 0 < pending[released].round <= confirmed:
        _respond(state, pending[released], out)
        released += 1
    if not released:
        return state
    state = replace(state, leadership=replace(leadership, reads=pending[released:]))
    if released < len(pending) and pending[released].round > leadership.read_round:
        return _start_round(state, out)
    return state


def _respond(state: RaftState, read: PendingRead, out: EffectsBuilder) -> None:
    """Deliver a confirmed read index: to this node's driver, or to the node that requested it."""
    if read.asker == state.config.node_id:
        out.reads += (ReadState(read.context, read.read_index),)
        return
    out.send += (
        ReadIndexReply(
            sender=state.config.node_id,
            to=read.asker,
            term=state.current_term,
            context=read.context,
            read_index=read.read_index,
        ),
    )


def drop(state: RaftState, leadership: Leadership, out: EffectsBuilder) -> None:
    """Drop unconfirmed reads on stepping down. Local ones are reported; other members retry their own."""
    if leadership.reads:
        local_contexts = [read.context for read in leadership.reads if read.asker == state.config.node_id]
        out.dropped_reads += tuple(local_contexts)
        out.reject("read/leader-changed", f"{len(leadership.reads)} reads")
