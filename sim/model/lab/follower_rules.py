"""The rules for a follower that handles AppendEntries or InstallSnapshot from the leader of its term.

Each check compares the follower's state before and after the request with the request itself, so it does not
depend on the damage that a mistake happens to cause. Only strict runs make these checks.

Source: Ongaro and Ousterhout 2014, "Receiver implementation" in figures 2 and 13.
"""

from __future__ import annotations

from tercet.core.raft import RaftState
from tercet.core.raft.log import Log
from tercet.sim.checkers.invariants import RuleViolation

from .adapter import Incarnation
from .server import AppendEntries, AppendReply, InstallSnapshot

__all__ = ["FollowerRules", "check_removal"]


class FollowerRules:
    """Checks the followers of one run. Every method raises ``RuleViolation`` at the first broken rule."""

    def __init__(self) -> None:
        # By follower and term, the highest values that the leader's requests have shown.
        self._matched: dict[tuple[int, int], int] = {}
        self._leader_commit: dict[tuple[int, int], int] = {}
        # The index and term of the last entry of each request that failed the consistency check.
        self._early: dict[tuple[int, int], set[tuple[int, int]]] = {}

    def appended(self, node: Incarnation, before: RaftState, request: AppendEntries) -> None:
        """Check the reaction to AppendEntries, at the end of its step."""
        term, previous, previous_term, entries, leader_commit, _ = request
        log, replies = node.state.log, node.sent(AppendReply)
        matches = _holds(before.log, previous, previous_term)
        for reply in replies:
            if not reply.success:
                has_hint = reply.conflict_index or reply.conflict_term or reply.match_index
                if previous < before.log.base_index and not has_hint:
                    text = f"n{node.me} rejects prev_log_index {previous}, which its snapshot at index "
                    raise RuleViolation("covered entries", f"{text}{before.log.base_index} covers")
            elif not matches:
                text = f"n{node.me} accepts AppendEntries, but had no entry {previous} of term "
                raise RuleViolation("consistency check", f"{text}{previous_term}")
            elif previous < reply.match_index <= previous + len(entries):
                _check_stored(node, reply.match_index, entries[reply.match_index - previous - 1].term)
        if not matches and log.last_index > before.log.last_index:
            text = f"n{node.me} appends entries, but had no entry {previous} of term {previous_term}"
            raise RuleViolation("consistency check", text)
        key, end = (node.me, term), previous + len(entries)
        matched = end if matches else 0
        if not matches:
            self._early.setdefault(key, set()).add((end, entries[-1].term if entries else previous_term))
        elif log is not before.log:  # a follower may keep a request that overtook another, and handle it now
            matched = max([end, *(last[0] for last in self._early.get(key, ()) if _holds(log, *last))])
        self._check_limits(node, before, replies, key, matched, leader_commit)

    def installed(self, node: Incarnation, before: RaftState, request: InstallSnapshot) -> None:
        """Check the reaction to InstallSnapshot, at the end of its step."""
        index, term, _, _ = request.snapshot
        log, replies = node.state.log, node.sent(AppendReply)
        if any(reply.success and reply.match_index >= index for reply in replies):
            _check_stored(node, index, term)
        elif index <= before.commit_index and log.base_index == before.log.base_index:
            text = f"n{node.me} has all entries up to index {index}, but does not acknowledge the snapshot"
            raise RuleViolation("snapshot reply", text)
        if _holds(before.log, index, term):
            if log.last_index != before.log.last_index:
                text = f"n{node.me} had the snapshot's last entry {index}, but its log now ends at "
                raise RuleViolation("installation", f"{text}{log.last_index}, not {before.log.last_index}")
        elif log.base_index == index < log.last_index:
            text = f"n{node.me} did not have the snapshot's last entry {index}, but keeps entries after it"
            raise RuleViolation("installation", text)
        self._check_limits(node, before, replies, (node.me, request.term), index, index)

    def _check_limits(
        self, node: Incarnation, before: RaftState, replies: list[AppendReply], key: tuple[int, int],
        matched: int, leader_commit: int,
    ) -> None:  # fmt: skip
        """Check that the follower acknowledges and commits only entries that it knows to match.

        It may remember earlier requests of the same leader, and its committed entries match in any case.
        """
        self._matched[key] = matched = max(matched, self._matched.get(key, 0), before.commit_index)
        self._leader_commit[key] = leader_commit = max(leader_commit, self._leader_commit.get(key, 0))
        commit = node.state.commit_index
        if commit > before.commit_index:
            text = f"n{node.me} commits entry {commit}, but "
            if commit > leader_commit:
                raise RuleViolation("follower commit", f"{text}leader_commit is {leader_commit}")
            if commit > matched:
                text += f"its log is known to match the leader's only up to index {matched}"
                raise RuleViolation("follower commit", text)
        for reply in replies:
            if reply.success and reply.match_index > matched:
                text = f"n{node.me} acknowledges index {reply.match_index}, but its log is known to match"
                raise RuleViolation("match index", f"{text} the leader's only up to index {matched}")


def check_removal(node: Incarnation, before: RaftState, first: int) -> None:
    """Raise ``RuleViolation`` unless a conflict justifies the removal of the entries from ``first`` on."""
    request, term = node.received and node.received.message, before.log.term_at(first)
    if isinstance(request, InstallSnapshot):
        return  # see ``installed``
    if isinstance(request, AppendEntries):
        if first <= node.state.log.last_index:
            return  # the entry was replaced; the Log Matching property covers it and all that follow it
        # A failed consistency check is a conflict too. The leader's earlier entries have no later term.
        previous, previous_term = request.prev_log_index, request.prev_log_term
        if not _holds(before.log, previous, previous_term) and (first >= previous or term > previous_term):
            return
    raise RuleViolation("truncation", f"n{node.me} removes entry {first}, which no request conflicts with")


def _check_stored(node: Incarnation, index: int, term: int) -> None:
    if not node.seen.holds(index, term):
        text = f"n{node.me} acknowledges index {index}, but does not have the leader's entry of term {term}"
        raise RuleViolation("match index", text)


def _holds(log: Log, index: int, term: int) -> bool:
    return index <= log.base_index or (index <= log.last_index and log.term_at(index) == term)
