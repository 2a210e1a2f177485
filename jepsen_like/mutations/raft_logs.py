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
    follower,
    progress,
    replication,
)
from tercet.core.raft.log import Log
from tercet.core.raft.state import EffectsBuilder
from tercet.sim.model.exhaustive.scope import Scope

from .mutation import Mutation, replaced

__all__ = ["HARMLESS", "MUTATIONS"]

_careful_refused = progress.refused


def _commit_any_term(log: Log, index: int, current_term: int) -> bool:
    return True


def _refusal_raises_match(peer: Progress, reply: AppendReply, log: Log) -> Progress | None:
    retry = _careful_refused(peer, reply, log)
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


def _commit_what_leader_says(request: AppendRequest) -> int:
    return request.leader_commit


def _acknowledge_at_once(duty: EffectsBuilder, reply: AppendReply) -> None:
    duty.send += (reply,)


def _b4() -> AbstractContextManager[None]:
    return replaced(replication, "may_commit", _commit_any_term)


def _b5() -> AbstractContextManager[None]:
    return replaced(progress, "refused", _refusal_raises_match)


def _start_over(peer: Progress, reply: AppendReply, log: Log) -> Progress | None:
    if peer.state == ProgressState.PROBE and reply.prev_log_index != peer.next_index - 1:
        return None
    return progress.rewound(peer, peer.match_index + 1)


@contextmanager
def _b6() -> Iterator[None]:
    with _leader_starts_over(), replaced(follower, "acknowledged_index", _acknowledge_all):
        yield


def _leader_starts_over() -> AbstractContextManager[None]:
    return replaced(progress, "refused", _start_over)


def _b7() -> AbstractContextManager[None]:
    return replaced(follower, "reconcile", _truncate_always)


def _b8() -> AbstractContextManager[None]:
    return replaced(follower, "commit_told", _commit_what_leader_says)


def _ack_before_fsync() -> AbstractContextManager[None]:
    return replaced(follower, "acknowledge", _acknowledge_at_once)


HARMLESS = Mutation(
    "start-over",
    "Raft 5.3",
    "After a rejection, the leader resends from the first unacknowledged entry, which is slow but correct.",
    "nothing: this control must not be detected",
    _leader_starts_over,
)

MUTATIONS = (
    Mutation(
        "commit-old-term",
        "Raft figure 8",
        "A leader commits an entry from an earlier term as soon as a majority has stored it.",
        "several leader changes, each with partial replication",
        _b4,
        outside="4 terms, about 20 moves",
    ),
    Mutation(
        "match-from-reject-hint",
        "CCF, NSDI 2025",
        "A rejected AppendEntries raises the follower's matchIndex to the hint in the rejection.",
        "a follower whose log diverges from a new leader's",
        _b5,
        scope=Scope(terms=3, entries=0),
    ),
    Mutation(
        "ack-whole-log",
        "CCF, NSDI 2025",
        "A follower acknowledges its whole log instead of the prefix that the request matched. (The "
        "leader is also changed to resend from matchIndex after a rejection, which is slow but correct; "
        "the real leader jumps to the conflict, which masks this bug.)",
        "a follower with a longer, conflicting tail",
        _b6,
        scope=Scope(terms=3, entries=1, batch=1),
    ),
    Mutation(
        "truncate-without-conflict",
        "CCF, NSDI 2025",
        "A follower truncates its log on every AppendEntries, even without a conflict.",
        "a delayed or duplicated AppendEntries",
        _b7,
        scope=Scope(terms=1, entries=2),
    ),
    Mutation(
        "commit-beyond-append",
        "Raft 5.3",
        "A follower sets commitIndex to leaderCommit, even beyond the last entry of the request.",
        "a short AppendEntries, a high commit index and a stale log tail",
        _b8,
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
)
