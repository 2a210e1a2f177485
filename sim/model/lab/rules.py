"""The lab's checks beyond the safety properties of figure 3, which ``sim.checkers.invariants`` covers.

Some mistakes violate a property only in a rare schedule, but break a rule of figure 2 in many. A strict run
reports the broken rule. Other runs continue, so that the student sees the damage if a schedule causes it.
Every rule here is stated in a handout, and must hold for every correct style of solution. This module checks
leaders, logs and snapshots, and calls ``election_rules``, ``follower_rules`` and ``client_rules``.

Source: Ongaro and Ousterhout 2014, figures 2 and 13; sections 4.1 and 6.4 of Ongaro's thesis.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Any

from tercet.core import raft
from tercet.core.raft import RaftState
from tercet.sim.checkers.invariants import Invariants, RuleViolation

from .adapter import Incarnation, Persistent, is_majority, members_in, names
from .client_rules import ClientRules
from .election_rules import ElectionRules
from .follower_rules import FollowerRules, check_removal
from .server import (
    AppendEntries,
    AppendReply,
    Configuration,
    InstallSnapshot,
    Request,
    RequestVote,
    Role,
    Server,
    Snapshot,
    VoteReply,
)
from .validation import MESSAGES

__all__ = ["MAX_SILENCE", "Rules"]

_LEADER = Role.LEADER
MAX_SILENCE = 10  # heartbeat intervals: twice the shortest election timeout


class Rules:
    """Checks the steps of one run. Every method raises ``RuleViolation`` at the first broken rule.

    Args:
        members: The first configuration.
        disks: Returns the saved state of a server.
        strict: Report a broken rule before it causes damage.
        replicates: Servers must replicate their logs.
        crashes: Servers must save their state.
        read_index: Gets must not enter the log.

    Attributes:
        configurations: The index and the members of every committed configuration.
        clients: The checks of responses.
    """

    def __init__(
        self, invariants: Invariants, members: tuple[int, ...], disks: Callable[[int], Persistent], *,
        strict: bool, replicates: bool, crashes: bool, read_index: bool,
    ) -> None:  # fmt: skip
        self.configurations = [(0, members)]
        self._invariants, self._disks = invariants, disks
        self.clients = ClientRules(invariants, read_index=read_index)
        self._elections = ElectionRules(strict=strict, crashes=crashes)
        self._followers = FollowerRules()
        self._strict, self._strict_log, self._crashes = strict, strict and replicates, crashes
        self._acknowledged: dict[tuple[int, int], int] = {}  # the highest index, by follower and term
        self._acknowledging: list[tuple[tuple[int, int], int]] = []  # additions from the current step
        self._snapshots: set[Snapshot] = set()
        self._overdue = Counter[int]()  # by term, the heartbeats at which its leader could have committed

    # --- messages -------------------------------------------------------------------------------------------

    def sending(self, sender: Incarnation, to: int, message: Any) -> None:
        """Check a message at the moment when the server sends it."""
        kind = type(message)
        if kind is InstallSnapshot:  # a leader may build a snapshot only to send it, as etcd does
            self._check_contents(sender, message.snapshot, "sends", sender.applied)
        if kind is AppendReply:
            if message.success:
                self._check_acknowledgment(sender, message)
        elif kind is RequestVote:
            self._elections.requesting(sender, message)
        elif kind is VoteReply:
            if message.vote_granted:
                self._elections.granting(sender, to, message.term)
        elif self._strict and kind in (AppendEntries, InstallSnapshot):
            leader = self._invariants.leaders.get(message.term)
            if leader != sender.me and sender.server.role != _LEADER:
                text = f"n{sender.me} sends {kind.__name__} in term {message.term}, which it does not lead"
                raise RuleViolation("not leader", text)

    def _check_acknowledgment(self, sender: Incarnation, reply: AppendReply) -> None:
        index, server, saved = reply.match_index, sender.server, sender.saved
        if index > self._acknowledged.get((sender.me, reply.term), -1):
            if index > (last := server.snapshot.last_index + len(server.log)):
                text = f"n{sender.me} acknowledges index {index}, but its log ends at "
                raise RuleViolation("match index", f"{text}{last}")
            term = Server.term_at(server, index)  # the student may have overridden the method
            if self._crashes and not (saved.term >= reply.term and saved.holds(index, term)):
                what = f"term {reply.term}" if saved.term < reply.term else f"the entries up to index {index}"
                text = f"n{sender.me} accepts a leader's request, but has not saved {what}"
                raise RuleViolation("promise before disk", text)
            self._acknowledging.append(((sender.me, reply.term), index))

    def received(self, node: Incarnation, before: RaftState, timer_reset: bool) -> None:
        """Check the reaction to a message, at the end of its step."""
        if self._acknowledging:
            self._acknowledged.update(self._acknowledging)
            self._acknowledging.clear()
        if not self._strict:
            return
        assert node.received is not None
        message = node.received.message
        kind = type(message)
        if kind not in MESSAGES:
            return
        self._elections.received(node, before, message, timer_reset)
        if not self._strict_log:
            return
        if kind is AppendReply:
            if node.state.role == _LEADER and (not message.success or message.term < before.current_term):
                _check_reply(node, before, node.received.sender, message)
        elif message.term >= before.current_term:
            if kind is AppendEntries:
                self._followers.appended(node, before, message)
            elif kind is InstallSnapshot:
                self._followers.installed(node, before, message)

    def timer_expired(self, node: Incarnation, before: RaftState) -> None:
        """Check the reaction to an election timeout or a heartbeat timeout, at the end of its step."""
        if not self._strict:
            return
        if before.role != _LEADER:
            self._elections.timed_out(node, before)
        if node.state.role != _LEADER:
            return
        # In the liveness phase, an election would hide that a leader neglects a member.
        for member in node.members:
            if node.silence[member] > MAX_SILENCE:
                text = f"leader n{node.me} has sent nothing to n{member}"
                raise RuleViolation("heartbeat", f"{text} for {MAX_SILENCE} heartbeat intervals")
        if self._strict_log:
            self._check_first_commit(node)

    def _check_first_commit(self, node: Incarnation) -> None:
        """Check that a leader begins to commit when it can. It may then advance by one entry per reply."""
        log, term = node.state.log, node.state.current_term
        if log.last_term != term or log.term_at(node.state.commit_index) == term:
            return
        index = next(
            at for at in range(node.state.commit_index + 1, log.last_index + 1) if log.term_at(at) == term
        )
        holders = {each for each in node.members if node.server.match_index.get(each, 0) >= index} | {node.me}
        self._overdue[term] += is_majority(holders, node.members)
        if self._overdue[term] > MAX_SILENCE:
            text = (
                f"leader n{node.me} knows that {names(holders)} store entry {index} of its term, but has not"
            )
            raise RuleViolation("replication", f"{text} committed it for {MAX_SILENCE} heartbeat intervals")

    # --- state ----------------------------------------------------------------------------------------------

    def changed(
        self, node: Incarnation, before: RaftState, was: Persistent, entries: tuple[raft.Entry, ...]
    ) -> None:
        """Check a step that changed the server's state from ``before`` and ``was``."""
        after, committed = node.state, len(self._invariants.committed)
        if node.seen.snapshot != was.snapshot:
            self._check_snapshot(node, was)
        if after.log is not before.log:
            self._check_log(node, before, entries)
        self._invariants.observe(
            node.me, after, raft.Effects(entries=entries) if entries else raft.NO_EFFECTS
        )
        if after.commit_index > committed:
            self._check_commit(node, before, was, committed)
        if after.leadership is not None:
            for peer in after.leadership.progress:
                if peer.match_index > after.log.last_index:
                    text = f"leader n{node.me} has match index {peer.match_index} for n{peer.node_id}"
                    raise RuleViolation(
                        "match index", f"{text}, but its own log ends at {after.log.last_index}"
                    )
        if self._strict:
            self._elections.changed(node, before, was)
        if self._strict_log and after.role == _LEADER != before.role:
            _check_new_leader(node)

    def _check_log(self, node: Incarnation, before: RaftState, entries: tuple[raft.Entry, ...]) -> None:
        after = node.state
        first = entries[0].index if entries else after.log.last_index + 1
        if first <= before.log.last_index:
            if first <= before.commit_index:
                raise RuleViolation("commit undone", f"n{node.me} removes entry {first} from its log")
            if first <= self._acknowledged.get((node.me, after.current_term), 0):
                text = f"n{node.me} removes entry {first}, which it acknowledged to its current leader"
                raise RuleViolation("acknowledgment undone", text)
            if self._strict_log and after.role != _LEADER:
                check_removal(node, before, first)
        if after.role != _LEADER:
            return
        base = after.log.base_index
        for index, (term, command) in enumerate(node.seen.log[first - base - 1 :], first):
            if term != after.current_term:
                text = f"leader n{node.me} of term {after.current_term} appends an entry of term {term}"
                raise RuleViolation("log order", text)
            if type(command) is Configuration:
                self._check_change(node, index, command.members)
            elif type(command) is Request:
                self.clients.appended(node, index, command)

    def _check_change(self, node: Incarnation, index: int, members: tuple[int, ...]) -> None:
        snapshot, state = node.seen.snapshot, node.state
        earlier = node.seen.log[: index - snapshot.last_index - 1]
        previous = members_in(earlier, snapshot)
        text = f"leader n{node.me} appends the configuration {names(members)}"
        if set(members) == set(previous):
            return
        if len(set(members) ^ set(previous)) > 1:
            raise RuleViolation("one change", f"{text} after {names(previous)}")
        uncommitted = earlier[state.commit_index - snapshot.last_index :]
        if any(
            type(command) is Configuration and set(command.members) == set(previous)
            for _, command in uncommitted
        ):
            raise RuleViolation("one change", f"{text} before {names(previous)} is committed")
        if state.log.term_at(state.commit_index) != state.current_term:
            raise RuleViolation("early change", f"{text} before it has committed an entry of its term")

    def _check_commit(self, node: Incarnation, before: RaftState, was: Persistent, committed: int) -> None:
        """Check the first commit of the entries after index ``committed``."""
        after, snapshot = node.state, node.seen.snapshot
        index = after.commit_index
        term = after.log.term_at(index)
        # One handler may commit under one configuration, and append the next.
        candidates = (node.members, members_in(was.log, was.snapshot))
        holders = sorted(
            each for each in {*candidates[0], *candidates[1]} if self._disks(each).holds(index, term)
        )
        text = f"n{node.me} commits entry {index} of term {term}"
        if _LEADER not in (before.role, after.role):
            if not is_majority(holders, node.members) or (self._strict and term != after.current_term):
                raise RuleViolation("follower commit", f"{text}, which no leader has committed")
        elif not any(is_majority(holders, members) for members in candidates):
            text += f", which is {'saved' if self._crashes else 'stored'} only on {names(holders)}"
            raise RuleViolation("commit quorum", f"{text}; the members are {names(node.members)}")
        elif self._strict and term != before.current_term and not set(node.members) <= set(holders):
            # An entry that every server stores is safe to commit (section 5.4.2).
            raise RuleViolation("earlier term", f"{text} by counting replicas in term {after.current_term}")
        elif self._strict_log:
            known = [
                each for each in holders
                if each == node.me or node.acknowledged.get((before.current_term, each), 0) >= index
            ]  # fmt: skip
            if not any(is_majority(known, members) for members in candidates):
                text += (
                    f", which it knows to be {'saved' if self._crashes else 'stored'} only on {names(known)}"
                )
                raise RuleViolation("commit quorum", f"{text}; the members are {names(node.members)}")
        for at in range(committed + 1, index + 1):
            command = node.seen.log[at - snapshot.last_index - 1].command
            if type(command) is Configuration:
                self.configurations.append((at, command.members))
            elif type(command) is Request:
                self.clients.committed(command)

    def _check_contents(self, node: Incarnation, snapshot: Snapshot, verb: str, applied: int) -> None:
        """Check a snapshot against the committed log, unless it is known to be right."""
        if snapshot in self._snapshots:
            return
        index = snapshot.last_index
        text = f"n{node.me} {verb} a snapshot at index {index}"
        if index > applied:
            raise RuleViolation("snapshot", f"{text}, but has applied only up to {node.applied}")
        term = self._invariants.committed[index - 1].term if index else 0
        if snapshot.last_term != term:
            raise RuleViolation("snapshot", f"{text} with term {snapshot.last_term} instead of {term}")
        members = next(members for at, members in reversed(self.configurations) if at <= index)
        if set(snapshot.members) != set(members):
            text += f" with the members {names(snapshot.members)} instead of {names(members)}"
            raise RuleViolation("snapshot", text)
        self._snapshots.add(snapshot)

    def _check_snapshot(self, node: Incarnation, was: Persistent) -> None:
        snapshot, log = node.seen.snapshot, node.seen.log
        index, request = snapshot.last_index, node.received and node.received.message
        is_installed = isinstance(request, InstallSnapshot) and request.snapshot.last_index == index
        self._check_contents(node, snapshot, "has", index if is_installed else node.applied)
        text = f"n{node.me} has a snapshot at index {index}"
        if node.has_saved_without_prefix:
            raise RuleViolation("compaction", f"{text}, but saved the shortened log with the old snapshot")
        covered = index - was.snapshot.last_index
        if 0 < covered <= len(was.log) and log and log[0] is was.log[covered - 1]:
            raise RuleViolation("compaction", f"{text}, but its log still starts with that entry")
        rest = was.log[covered:]
        if node.received is None and log[: len(rest)] != rest:
            text += f", and its log should keep the {len(rest)} entries after it, but has {len(log)}"
            raise RuleViolation("compaction", text)


def _check_new_leader(node: Incarnation) -> None:
    """Check that a server that has just won an election assumes nothing about its followers."""
    last = node.state.log.last_index
    for member in node.members:
        if member == node.me:
            continue
        text = f"n{node.me} begins term {node.state.current_term} with "
        if (match := node.server.match_index.get(member, 0)) > 0:
            raise RuleViolation("match index", f"{text}match_index {match} for n{member}")
        if (index := node.next_index(member)) > last + 1:
            text += f"next_index {index} for n{member}"
            raise RuleViolation("next index", f"{text}, but its log ends at {last}")


def _check_reply(node: Incarnation, before: RaftState, follower: int, reply: AppendReply) -> None:
    """Check a leader's reaction to a rejection, or to a reply from an earlier term."""
    index, term = node.next_index(follower), before.current_term
    backs_up = index < node.previous_next_index
    if reply.term < term and (backs_up or _raises_match(before, node.state)):
        what = "lowers next_index" if backs_up else "raises match_index"
        text = f"leader n{node.me} of term {term} {what} after a reply from term {reply.term}"
        raise RuleViolation("stale reply", text)
    if backs_up and index < 1:
        raise RuleViolation("next index", f"leader n{node.me} lowers next_index for n{follower} to {index}")


def _raises_match(before: RaftState, after: RaftState) -> bool:
    if before.leadership is None or after.leadership is None:
        return False
    pairs = zip(before.leadership.progress, after.leadership.progress, strict=True)
    return any(new.match_index > old.match_index for old, new in pairs)
