"""Planted bugs in Raft leader election."""

from __future__ import annotations

from contextlib import AbstractContextManager

from tercet.core.raft import RaftState, VoteReply, VoteRequest, election
from tercet.core.raft.log import Log
from tercet.core.raft.state import EffectsBuilder
from tercet.sim.model.exhaustive.scope import Scope

from .mutation import Mutation, replaced

__all__ = ["MUTATIONS"]


def _vote_for_anybody(state: RaftState, request: VoteRequest) -> bool:
    return True


def _answer_vote_at_once(duty: EffectsBuilder, reply: VoteReply) -> None:
    duty.send += (reply,)


def _longer_is_newer(log: Log, last_log_index: int, last_log_term: int) -> bool:
    return last_log_index >= log.last_index


def _b1() -> AbstractContextManager[None]:
    return replaced(election, "may_vote", _vote_for_anybody)


def _b2() -> AbstractContextManager[None]:
    return replaced(election, "answer_vote", _answer_vote_at_once)


def _b3() -> AbstractContextManager[None]:
    return replaced(election, "log_up_to_date", _longer_is_newer)


MUTATIONS = (
    Mutation(
        "double-vote",
        "Raft 5.2",
        "A node grants a vote without checking whether it has already voted in this term.",
        "two candidates in one term",
        _b1,
        scope=Scope(terms=1, entries=0),
    ),
    Mutation(
        "vote-before-fsync",
        "Raft 5.2",
        "A node sends its vote before it has fsynced its term and vote.",
        "a vote, a crash before the write completes, and a second candidate in the same term",
        _b2,
        scope=Scope(terms=1, entries=0, crashes=1, strict=False),
    ),
    Mutation(
        "vote-ignores-last-term",
        "Raft 5.4.1",
        "A voter compares only log lengths and ignores the term of the candidate's last entry.",
        "a long stale log and a short newer one",
        _b3,
        scope=Scope(terms=3, entries=0),
    ),
)
