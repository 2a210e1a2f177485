"""Planted bugs in Raft log replication."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager

from msgspec.structs import replace

from tercet.core.raft import (
    AppendReply,
    AppendRequest,
    Entry,
    Progress,
    ProgressState,
    SnapshotMeta,
    follower,
    initial_state,
    progress,
    replication,
)
from tercet.core.raft.log import Log
from tercet.core.raft.state import EffectsBuilder
from tercet.sim.model.exhaustive.scope import Scope

from .mutation import Mutation, replaced

_original_log = initial_state._log
_original_on_rejection = progress.rejected


def _commit_any_term(log: Log, index: int, current_term: int) -> bool:
    return True


def _rejection_raises_match(peer: Progress, reply: AppendReply, log: Log) -> Progress | None:
    retry = _original_on_rejection(peer, reply, log)
    if retry is None or reply.hint_index <= retry.match_index:
        return retry
    hint = min(reply.hint_index, log.last_index)
    return replace(retry, match_index=hint, next_index=max(retry.next_index, hint + 1))


def _acknowledge_all(request: AppendRequest, log: Log) -> int:
    return log.last_index


def _truncate_always(log: Log, request: AppendRequest) -> tuple[Log, tuple[Entry, ...]]:
    entries = request.entries
    if not entries:
        return log, ()
    return log.truncated(request.prev_log_index).append(entries), entries


def _commit_to_leader_commit(request: AppendRequest) -> int:
    return request.leader_commit


def _acknowledge_immediately(effects: EffectsBuilder, reply: AppendReply) -> None:
    effects.send += (reply,)


def _commit_old_term() -> AbstractContextManager[None]:
    return replaced(replication, "may_commit", _commit_any_term)


def _match_from_reject_hint() -> AbstractContextManager[None]:
    return replaced(progress, "rejected", _rejection_raises_match)


def _start_over(peer: Progress, reply: AppendReply, log: Log) -> Progress | None:
    if peer.state == ProgressState.PROBE and reply.prev_log_index != peer.next_index - 1:
        return None
    return progress.rewound(peer, peer.match_index + 1)


@contextmanager
def _ack_whole_log() -> Iterator[None]:
    with _leader_starts_over(), replaced(follower, "acknowledged_index", _acknowledge_all):
        yield


def _leader_starts_over() -> AbstractContextManager[None]:
    return replaced(progress, "rejected", _start_over)


def _truncate_without_conflict() -> AbstractContextManager[None]:
    return replaced(follower, "reconcile", _truncate_always)


def _commit_beyond_append() -> AbstractContextManager[None]:
    return replaced(follower, "committable_index", _commit_to_leader_commit)


def _ack_before_fsync() -> AbstractContextManager[None]:
    return replaced(follower, "acknowledge", _acknowledge_immediately)


HARMLESS = Mutation(
    "start-over",
    "Raft 5.3",
    "After a rejection, the leader resends from the first unacknowledged entry, which is slow but correct.",
    "nothing: this control must not be detected",
    _leader_starts_over,
)


def _log_up_to_the_snapshot(entries: tuple[Entry, ...], snapshot: SnapshotMeta | None, base_term: int) -> Log:
    log = _original_log(entries, snapshot, base_term)
    if snapshot is None or log.last_index <= snapshot.index:
        return log
    return log.truncated(snapshot.index)


def _log_dropped_on_restart() -> AbstractContextManager[None]:
    return replaced(initial_state, "_log", _log_up_to_the_snapshot)


MUTATIONS = (
    Mutation(
        "commit-old-term",
        "Raft figure 8",
        "A leader commits an entry from an earlier term as soon as a majority has stored it.",
        "several leader changes, each with partial replication",
        _commit_old_term,
        outside="4 terms, about 20 moves",
    ),
    Mutation(
        "match-from-reject-hint",
        "CCF, NSDI 2025",
        "A rejected AppendEntries raises the follower's matchIndex to the hint in the rejection.",
        "a follower whose log diverges from a new leader's",
        _match_from_reject_hint,
        scope=Scope(terms=3, entries=0),
    ),
    Mutation(
        "ack-whole-log",
        "CCF, NSDI 2025",
        "A follower acknowledges its whole log instead of the prefix that the request matched. (The "
        "leader is also changed to resend from matchIndex after a rejection, which is slow but correct; "
        "the real leader jumps to the conflict, which masks this bug.)",
        "a follower with a longer, conflicting tail",
        _ack_whole_log,
        scope=Scope(terms=3, entries=1, batch=1),
    ),
    Mutation(
        "truncate-without-conflict",
        "CCF, NSDI 2025",
        "A follower truncates its log on every AppendEntries, even without a conflict.",
        "a delayed or duplicated AppendEntries",
        _truncate_without_conflict,
        scope=Scope(terms=1, entries=2),
    ),
    Mutation(
        "commit-beyond-append",
        "Raft 5.3",
        "A follower sets commitIndex to leaderCommit, even beyond the last entry of the request.",
        "a short AppendEntries, a high commit index and a stale log tail",
        _commit_beyond_append,
        scope=Scope(terms=1, entries=1, beats=1, batch=1),
    ),
    Mutation(
        "ack-before-fsync",
        "etcd 14370 and many others",
        "A follower acknowledges entries before it has fsynced them.",
        "an acknowledgment, then a crash before the write completes",
        _ack_before_fsync,
        scope=Scope(terms=1, entries=0),
    ),
    Mutation(
        "log-dropped-on-restart",
        "Jepsen Redis-Raft",
        "A restarted member discards the log entries after its persisted applied state.",
        "writes, and a majority that crashes and restarts before it has durably applied them",
        _log_dropped_on_restart,
        world="simulated",
    ),
)
