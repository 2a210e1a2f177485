"""The follower's side of log replication: AppendEntries, conflict repair and commitIndex.

A follower accepts AppendEntries if its log has prevLogTerm at prevLogIndex; by the Log Matching Property, all
earlier entries then match too. It replaces conflicting entries and keeps the ones that it already has. The
acknowledgment covers only the request's last entry, and is sent only when that entry is durable.

Source: Ongaro and Ousterhout 2014, section 5.3.
"""

from __future__ import annotations

from msgspec.structs import replace

from ..errors import InconsistentData
from . import leader_lease
from .log import Log
from .state import EffectsBuilder, RaftState
from .types import AppendReply, AppendRequest, Entry, HeartbeatReply, HeartbeatRequest


def reconcile(log: Log, request: AppendRequest) -> tuple[Log, tuple[Entry, ...]]:
    """Merge the request's entries into ``log``, which already matches at prevLogIndex.

    Existing entries are skipped. Only a real conflict truncates the log, because a delayed request must not
    remove later entries (5.3 and figure 2; bug truncate-without-conflict).

    Returns:
        The new log and the entries that were appended.
    """
    entries = request.entries
    if not entries:
        return log, ()
    if request.prev_log_index == log.last_index:
        return log.append(entries), entries
    for position, entry in enumerate(entries):
        if log.term_at(entry.index) != entry.term:
            new_entries = entries[position:]
            return log.truncated(entry.index - 1).append(new_entries), new_entries
    return log, ()


def acknowledged_index(request: AppendRequest, log: Log) -> int:
    """Return the matchIndex that an accepted request proves: its last entry, not that of ``log`` (5.3)."""
    # This node has a stale entry 3 of term 1, and a request from the leader of term 2 ends at entry 2. If it
    # acknowledged 3, the leader would count it as a replica of a different entry 3.
    return request.prev_log_index + len(request.entries)


def committable_index(request: AppendRequest) -> int:
    """Return min(leaderCommit, index of the last new entry), as in figure 2."""
    # The leader has committed its entry 3, but the size limit ends this request at entry 2. This node's entry
    # 3 has not been compared yet. It may be a deposed leader's, and must not be applied.
    return min(request.leader_commit, request.prev_log_index + len(request.entries))


def acknowledge(out: EffectsBuilder, reply: AppendReply) -> None:
    """Send the acknowledgment once the entries are durable (figure 2)."""
    out.send_after_persist += (reply,)


def on_append_request(state: RaftState, request: AppendRequest, out: EffectsBuilder) -> RaftState:
    """Handle AppendEntries: accept it if prevLogIndex matches, otherwise reject it with a hint (5.3)."""
    log = state.log
    prev = request.prev_log_index
    # The log already starts after the snapshot, which is not durable yet. Acknowledging an entry would also
    # acknowledge everything before it, and a crash could still lose that.
    if state.installing is not None:
        out.reject("append/installing", f"entry {prev + 1}")
        return replace(state, election_elapsed=0)
    if log.term_at(prev) != request.prev_log_term:  # figure 2, AppendEntries, step 2
        # The request follows entry 5, but this node has compacted up to 10 and cannot compare it. A rejection
        # would make a probing leader go further back, where no request can match either.
        if prev < log.base_index:
            out.reject("append/compacted", f"entry {prev} of term {request.prev_log_term}")
            _acknowledge_committed(state, request, out)
        else:
            _reject_append(state, request, out)
        return replace(state, election_elapsed=0)
    new_log, new_entries = reconcile(log, request)  # steps 3 and 4
    commit = committable_index(request)  # step 5
    # A delayed request may end below commitIndex, and a new leader may know of fewer commits than this node
    # learned from the old one. Neither makes a committed entry uncommitted.
    if commit < state.commit_index:
        commit = state.commit_index
    persisted_index = state.persisted_index
    conflict_term = state.conflict_term
    if new_entries:
        first = new_entries[0].index
        if first <= state.commit_index:
            raise InconsistentData(
                f"leader {request.sender:x} of term {request.term} tried to replace entry {first}, but "
                f"this member has committed up to {state.commit_index}"
            )
        # Entry 4 of term 1 was durable, and the leader of term 2 replaces it. If index 4 still counted as
        # durable, this node could apply the new entry, crash, and restart with the old one in its log.
        if first <= log.last_index:
            conflict_term = state.current_term
            persisted_index = min(persisted_index, first - 1)
        out.entries += new_entries
    acknowledge(
        out,
        AppendReply(
            sender=state.config.node_id,
            to=request.sender,
            term=state.current_term,
            success=True,
            match_index=acknowledged_index(request, new_log),
            session=request.session,
        ),
    )
    return replace(
        state,
        log=new_log,
        election_elapsed=0,
        commit_index=commit,
        persisted_index=persisted_index,
        conflict_term=conflict_term,
    )


def learn_commit(state: RaftState, index: int, term: int) -> RaftState:
    """Advance commitIndex to ``index`` if the log has an entry of ``term`` there; otherwise do nothing.

    The caller knows that this entry is committed. By Log Matching and Leader Completeness (figure 3), this is
    safe regardless of the two nodes' current terms.
    """
    if index <= state.commit_index or state.log.term_at(index) != term:
        return state
    return replace(state, commit_index=index)


def _acknowledge_committed(state: RaftState, request: AppendRequest, out: EffectsBuilder) -> None:
    """Acknowledge commitIndex. Compacted entries are committed, so the leader has them too (figure 3)."""
    acknowledge(
        out,
        AppendReply(
            sender=state.config.node_id,
            to=request.sender,
            term=state.current_term,
            success=True,
            match_index=state.commit_index,
            session=request.session,
        ),
    )


def _reject_append(state: RaftState, request: AppendRequest, out: EffectsBuilder) -> None:
    """Reject an AppendEntries that fails the consistency check, with a hint of where to retry."""
    hint = state.log.last_not_after_term(request.prev_log_index, request.prev_log_term)
    detail = f"entry {request.prev_log_index} of term {request.prev_log_term}"
    out.reject("append/no-match", detail)
    out.send_after_persist += (
        AppendReply(
            sender=state.config.node_id,
            to=request.sender,
            term=state.current_term,
            success=False,
            prev_log_index=request.prev_log_index,
            hint_index=hint,
            hint_term=state.log.term_at(hint),
            rejection="append/no-match",
            session=request.session,
        ),
    )


def on_heartbeat_request(state: RaftState, request: HeartbeatRequest, out: EffectsBuilder) -> RaftState:
    """Handle a heartbeat, whose leaderCommit is an entry that this member has acknowledged.

    If the log has that exact entry, commit up to it (figure 3, Log Matching). Otherwise either the disk lost
    an acknowledged entry, or an earlier process acknowledged it before the member was removed, wiped and
    added again. The leader can distinguish these cases by the session, so the follower asks it before
    reporting corruption.
    """
    commit = request.leader_commit
    lacks = commit > state.commit_index and state.log.term_at(commit) != request.commit_term
    # Learner 4 loses entries and is removed, wiped and added again. A delayed confirmation of that loss must
    # not stop the new process, so only the response to this node's own report counts.
    if lacks and request.lost and state.reported_missing == (request.session, commit):
        raise InconsistentData(
            f"this member acknowledged entry {commit} of term {request.commit_term} to leader "
            f"{request.sender:x} of term {request.term}, but "
            f"{_describe_mismatch(state.log, commit)}: durable "
            "entries were lost (an old copy of the data was restored, or the disk lost synced writes)"
        )
    if lacks or not request.quiet:
        out.send += (
            HeartbeatReply(
                sender=state.config.node_id,
                to=request.sender,
                term=state.current_term,
                context=request.context,
                lacks=commit if lacks else 0,
                session=request.session if lacks else 0,
                promise_ms=leader_lease.promise_ms(state.config),
            ),
        )
    if lacks:
        out.reject("heartbeat/not-held", f"commit index {commit} of term {request.commit_term}")
        return replace(state, election_elapsed=0, reported_missing=(request.session, commit))
    return learn_commit(replace(state, election_elapsed=0), commit, request.commit_term)


def _describe_mismatch(log: Log, index: int) -> str:
    """Describe what the log has at ``index`` instead of the expected entry."""
    if index > log.last_index:
        return f"its log ends at {log.last_index}"
    return f"its log has an entry of term {log.term_at(index)} at that index"
