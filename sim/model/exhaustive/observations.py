"""Observations of moves, and the history variables that they are checked against.

Past elections and commits constrain the future even if no node remembers them, so the global state includes a
``History``. ``update_history`` checks each new ``Observation`` against it for election safety, leader
completeness, state machine safety and read linearizability. Log matching and match indexes are checked
between nodes (``logs_agree``, ``match_index_valid``).

Source: Ongaro and Ousterhout 2014, figure 3; section 6.4 of Ongaro's thesis for reads.
"""

from __future__ import annotations

import msgspec

from tercet.core.raft import Entry, Log, RaftState, Role
from tercet.sim.checkers.invariants import RuleViolation

__all__ = [
    "History",
    "Observation",
    "logs_agree",
    "match_index_valid",
    "observation_of",
    "terms_of",
    "update_history",
    "with_read",
]

_LEADER = int(Role.LEADER)


class Observation(msgspec.Struct, frozen=True, gc=False):
    """The externally relevant changes made by one move."""

    term: int  # the node's current term
    elected: bool = False  # the node became leader of ``term``
    terms: tuple[int, ...] = ()  # terms of its log entries, if elected
    commits: tuple[Entry, ...] = ()  # entries newly committed on the node
    commit_index: int = 0
    reads: tuple[tuple[int, int], ...] = ()  # confirmed: context and read index
    log_changed: bool = False
    matches: tuple[tuple[int, int], ...] = ()  # as leader: node and its new match index
    node_id: int = 0  # the node's ID, if elected


class History(msgspec.Struct, frozen=True, gc=False):
    """History variables: past elections and commits, and pending reads."""

    elected: tuple[tuple[int, int], ...] = ()  # (term, leader) pairs
    committed: tuple[Entry, ...] = ()
    commit_terms: tuple[int, ...] = ()  # the term in which each was committed, aligned with ``committed``
    floors: tuple[tuple[int, int], ...] = ()  # pending reads: (context, minimum read index)


def observation_of(
    before: RaftState, after: RaftState, reads: tuple[tuple[int, int], ...] = ()
) -> Observation | None:
    """Return the observation for a transition from ``before`` to ``after``, or None if there is none."""
    same_term = before.current_term == after.current_term
    elected = after.role == _LEADER and not (before.role == _LEADER and same_term)
    commits: tuple[Entry, ...] = ()
    if after.commit_index > before.commit_index:
        commits = after.log.entries(before.commit_index + 1, after.commit_index)
    log_changed = after.log is not before.log and after.log != before.log
    matches: tuple[tuple[int, int], ...] = ()
    if after.leadership is not None:
        known = {}
        if before.leadership is not None and same_term:
            known = {peer.node_id: peer.match_index for peer in before.leadership.progress}
        matches = tuple(
            (peer.node_id, peer.match_index)
            for peer in after.leadership.progress
            if peer.match_index > known.get(peer.node_id, 0) and peer.node_id != after.config.node_id
        )
    if not (elected or commits or log_changed or matches or reads):
        return None
    terms = terms_of(after.log) if elected else ()
    return Observation(
        after.current_term,
        elected,
        terms,
        commits,
        after.commit_index,
        reads,
        log_changed,
        matches,
        after.config.node_id if elected else 0,
    )


def terms_of(log: Log) -> tuple[int, ...]:
    """Return the terms of a log's entries in order."""
    return tuple([entry.term for entry in log.entries(1, log.last_index)])


def with_read(history: History, context: int) -> History:
    """Record a read request, whose response must cover everything committed so far."""
    floor = (context, len(history.committed))
    return msgspec.structs.replace(history, floors=(*history.floors, floor))


def update_history(history: History, observation: Observation) -> History:
    """Return the history updated with ``observation``.

    Raises:
        RuleViolation: The observation contradicts the history.
    """
    elected = history.elected
    committed = history.committed
    commit_terms = history.commit_terms
    if observation.elected:
        if any(term == observation.term and node_id != observation.node_id for term, node_id in elected):
            raise RuleViolation("election safety", f"term {observation.term} has a second leader")
        for entry, commit_term in zip(committed, commit_terms, strict=True):
            held = entry.index <= len(observation.terms) and observation.terms[entry.index - 1] == entry.term
            if commit_term < observation.term and not held:
                raise RuleViolation(
                    "leader completeness",
                    f"the leader of term {observation.term} lacks entry {entry.index} of term {entry.term}, "
                    f"committed in term {commit_term}",
                )
        elected = tuple(sorted({**dict(elected), observation.term: observation.node_id}.items()))
    for entry in observation.commits:
        if entry.index > len(committed):
            committed = (*committed, entry)
            commit_terms = (*commit_terms, observation.term)
        elif committed[entry.index - 1] != entry:
            raise RuleViolation(
                "state machine safety", f"{entry} is committed where {committed[entry.index - 1]} was before"
            )
    floors = history.floors
    for context, read_index in observation.reads:
        for requested, floor in history.floors:
            if requested == context and read_index < floor:
                raise RuleViolation(
                    "read linearizability",
                    f"read {context} got read index {read_index}, but {floor} was committed before the "
                    "request",
                )
        floors = tuple([pair for pair in floors if pair[0] != context])
    return History(elected, committed, commit_terms, floors)


def logs_agree(one: Log, other: Log) -> bool:
    """Check log matching: logs that share an index and term are identical up to that entry."""
    for index in range(min(one.last_index, other.last_index), 0, -1):
        if one.term_at(index) == other.term_at(index):
            return one.entries(1, index) == other.entries(1, index)
    return True


def match_index_valid(leader: RaftState, peer: RaftState, match_index: int) -> bool:
    """Return whether ``peer`` has the leader's log up to ``match_index`` or has moved to a later term."""
    if peer.current_term > leader.current_term:
        return True
    held = peer.log.last_index >= match_index
    return held and peer.log.term_at(match_index) == leader.log.term_at(match_index)
