"""The lab's checks beyond the safety properties of figure 3, which ``sim.checkers.invariants`` covers.

Some mistakes violate a property only in a rare schedule, but break a rule of figure 2 in many. A strict run
reports the broken rule. Other runs continue, so that the student sees the damage if a schedule causes it.
Every rule here is stated in a handout, and must hold for every correct style of solution. This module checks
leaders, logs and snapshots, and calls ``election_rules``, ``follower_rules`` and ``client_rules``.

A ``node`` or ``sender`` is a student's server, and a step is one call of one of its handlers. ``before`` is
its state before the step, and ``node.state`` the state after it. ``node.in_memory`` has its term, vote,
snapshot and log, and ``node.saved`` the same on disk; ``persistent_before`` is ``in_memory`` before the step.
Their ``log`` is a list that starts after the snapshot: ``log[0]`` has the index ``snapshot.last_index + 1``.

Source: Ongaro and Ousterhout 2014, figures 2 and 13; sections 4.1 and 6.4 of Ongaro's thesis.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Any, NamedTuple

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

__all__ = ["MAX_SILENCE", "CommittedConfiguration", "Rules"]

_LEADER = Role.LEADER
MAX_SILENCE = 10  # heartbeat intervals: twice the shortest election timeout


class CommittedConfiguration(NamedTuple):
    """A committed configuration and the index of its entry, which is 0 for the first configuration."""

    log_index: int
    members: tuple[int, ...]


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
        configurations: Every committed configuration, in log order.
        clients: The checks of responses.
    """

    def __init__(
        self,
        invariants: Invariants,
        members: tuple[int, ...],
        disks: Callable[[int], Persistent],
        *,
        strict: bool,
        replicates: bool,
        crashes: bool,
        read_index: bool,
    ) -> None:
        self.configurations = [CommittedConfiguration(0, members)]
        self.clients = ClientRules(invariants, read_index=read_index)
        self._invariants = invariants  # checks figure 3, and knows the leaders and the committed log
        self._disks = disks
        self._elections = ElectionRules(strict=strict, crashes=crashes)
        self._followers = FollowerRules()
        self._strict = strict
        # The strict rules about logs apply only in the parts of the lab that have replication.
        self._strict_replication = strict and replicates
        self._crashes = crashes
        # By follower and term, the highest index that the follower has acknowledged to the leader.
        self._acknowledged: dict[tuple[int, int], int] = {}
        # The acknowledgments of the current step, which move to ``_acknowledged`` at its end.
        self._acknowledging: dict[tuple[int, int], int] = {}
        self._valid_snapshots: set[Snapshot] = set()  # already compared with the committed log
        # By term, the number of heartbeats at which the leader could have committed the first entry of that
        # term, but did not.
        self._missed_commits = Counter[int]()

    # --- messages -------------------------------------------------------------------------------------------

    def sending(self, sender: Incarnation, to: int, message: Any) -> None:
        """Check a message at the moment when the server sends it."""
        kind = type(message)
        if kind is InstallSnapshot:
            # A leader may build a snapshot only to send it, as etcd does. No other check would see that one.
            self._check_contents(sender, message.snapshot, verb="sends", max_index=sender.applied)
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
            # ``leaders`` is updated after the step, so a server that has just won is known only by its role.
            if leader != sender.me and sender.server.role != _LEADER:
                text = f"n{sender.me} sends {kind.__name__} in term {message.term}, which it does not lead"
                raise RuleViolation("not leader", text)

    def _check_acknowledgment(self, sender: Incarnation, reply: AppendReply) -> None:
        """Check that a follower has stored, and if necessary saved, the entries that it acknowledges."""
        index = reply.match_index
        if index <= self._acknowledged.get((sender.me, reply.term), -1):
            return  # checked for an earlier reply
        # The lab updates ``sender.state`` and ``sender.in_memory`` only after the handler, which is still
        # running. So read the log from the student's own object.
        server = sender.server
        last_index = server.snapshot.last_index + len(server.log)
        if index > last_index:
            text = f"n{sender.me} acknowledges index {index}, but its log ends at {last_index}"
            raise RuleViolation("match index", text)
        term = Server.term_at(server, index)  # the student may have overridden the method
        if self._crashes:
            unsaved = ""
            if sender.saved.term < reply.term:
                unsaved = f"term {reply.term}"
            elif not sender.saved.holds(index, term):
                unsaved = f"the entries up to index {index}"
            if unsaved:
                text = f"n{sender.me} accepts a leader's request, but has not saved {unsaved}"
                raise RuleViolation("promise before disk", text)
        # A follower must not remove an entry that it has acknowledged in its current term, which
        # ``_check_truncation`` checks after the handler. But this step may have correctly replaced
        # conflicting entries before it replied. So the new index stays out of ``_acknowledged`` until the
        # step ends.
        self._acknowledging[sender.me, reply.term] = index

    def received(self, node: Incarnation, before: RaftState, timer_reset: bool) -> None:
        """Check the reaction to a message, at the end of its step."""
        # A follower must not remove an entry that it has acknowledged in its current term, and
        # ``_acknowledged`` records those entries. This step's acknowledgments are added only now, after its
        # log changes have been checked, because a follower may replace an entry and then acknowledge the new
        # one.
        if self._acknowledging:
            self._acknowledged.update(self._acknowledging)
            self._acknowledging.clear()
        if not self._strict:
            return
        assert node.received is not None
        message = node.received.message
        kind = type(message)
        if kind not in MESSAGES:
            # The student has defined this message, so the lab has no rules for it.
            return
        self._elections.received(node, before, message, timer_reset)
        if not self._strict_replication:
            return
        if kind is AppendReply:
            is_stale = message.term < before.current_term
            # Only rejections and replies from an earlier term have rules of their own.
            if node.state.role == _LEADER and (is_stale or not message.success):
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
        # The remaining checks are for the heartbeats of a leader.
        if node.state.role != _LEADER:
            return
        # A member that gets no heartbeats starts an election, after which the cluster may work again. The
        # liveness phase would then miss the leader's mistake, so it is reported here.
        for member in node.members:
            # This counts the heartbeat timeouts since the leader's last message to that member.
            if node.missed_heartbeats[member] > MAX_SILENCE:
                text = f"leader n{node.me} has sent nothing to n{member}"
                raise RuleViolation("heartbeat", f"{text} for {MAX_SILENCE} heartbeat intervals")
        if self._strict_replication:
            self._check_first_commit(node)

    def _check_first_commit(self, node: Incarnation) -> None:
        """Check that a leader commits the first entry of its term soon after a majority has stored it.

        This runs at each heartbeat of the leader, and counts the heartbeats at which the commit was possible.
        Later entries are not checked, because a correct leader may advance by only one entry per reply.
        """
        state = node.state
        log = state.log
        term = state.current_term
        if log.last_term != term or log.term_at(state.commit_index) == term:
            return  # the leader has no entry of its term, or has committed one
        uncommitted = range(state.commit_index + 1, log.last_index + 1)
        first_of_term = next(index for index in uncommitted if log.term_at(index) == term)
        match_index = node.server.match_index
        holders = {member for member in node.members if match_index.get(member, 0) >= first_of_term}
        holders.add(node.me)
        if is_majority(holders, node.members):
            # The leader's own ``match_index`` shows a majority, so it could have committed by now.
            self._missed_commits[term] += 1
        if self._missed_commits[term] > MAX_SILENCE:
            raise RuleViolation(
                "replication",
                f"leader n{node.me} knows that {names(holders)} store entry {first_of_term} of its term, "
                f"but has not committed it for {MAX_SILENCE} heartbeat intervals",
            )

    # --- state ----------------------------------------------------------------------------------------------

    def changed(
        self,
        node: Incarnation,
        before: RaftState,
        persistent_before: Persistent,
        entries: tuple[raft.Entry, ...],
    ) -> None:
        """Check a step that changed the server's state.

        Args:
            before: Its ``state`` before the step.
            persistent_before: Its ``in_memory`` before the step.
            entries: The entries that the step has appended or replaced.
        """
        after = node.state
        committed_before = len(self._invariants.committed)  # on any server
        if node.in_memory.snapshot != persistent_before.snapshot:
            self._check_snapshot(node, persistent_before)
        # Logs are immutable, so a changed log is another object.
        if after.log is not before.log:
            self._check_log(node, before, entries)
        # Check the safety properties of figure 3. This also extends the record of the committed log.
        effects = raft.Effects(entries=entries) if entries else raft.NO_EFFECTS
        self._invariants.observe(node.me, after, effects)
        if after.commit_index > committed_before:
            # This server is the first to commit these entries, so it must be able to justify that.
            self._check_commit(node, before, persistent_before)
            self._record_commits(node, first=committed_before + 1)
        # Only a leader has ``leadership``, which holds its ``match_index`` for each follower.
        if after.leadership is not None:
            _check_match_indexes(node, after.leadership)
        if self._strict:
            self._elections.changed(node, before, persistent_before)
        if self._strict_replication and after.role == _LEADER and before.role != _LEADER:
            _check_new_leader(node)

    def _check_log(self, node: Incarnation, before: RaftState, entries: tuple[raft.Entry, ...]) -> None:
        """Check a step that changed the log. ``entries`` are those that it has appended or replaced."""
        after = node.state
        # Without new entries, the log may still have been truncated, so the change begins after its new end.
        first_changed = entries[0].index if entries else after.log.last_index + 1
        if first_changed <= before.log.last_index:
            self._check_truncation(node, before, first_changed)
        if after.role == _LEADER:
            self._check_leader_entries(node, first_changed)

    def _check_truncation(self, node: Incarnation, before: RaftState, first: int) -> None:
        """Check that a server may remove the entries from index ``first`` on."""
        if first <= before.commit_index:
            raise RuleViolation("commit undone", f"n{node.me} removes entry {first} from its log")
        if first <= self._acknowledged.get((node.me, node.state.current_term), 0):
            text = f"n{node.me} removes entry {first}, which it acknowledged to its current leader"
            raise RuleViolation("acknowledgment undone", text)
        # A follower may remove only entries that conflict with its leader's request.
        if self._strict_replication and node.state.role != _LEADER:
            check_removal(node, before, first)

    def _check_leader_entries(self, node: Incarnation, first: int) -> None:
        """Check the entries that a leader has appended, from index ``first`` on."""
        current_term = node.state.current_term
        first_position = first - node.state.log.base_index - 1  # the list starts after the snapshot
        new_entries = node.in_memory.log[first_position:]
        for index, (term, command) in enumerate(new_entries, first):
            if term != current_term:
                text = f"leader n{node.me} of term {current_term} appends an entry of term {term}"
                raise RuleViolation("log order", text)
            if type(command) is Configuration:
                self._check_change(node, index, command.members)
            elif type(command) is Request:
                self.clients.appended(node, index, command)

    def _check_change(self, node: Incarnation, index: int, members: tuple[int, ...]) -> None:
        """Check a configuration that a leader has appended at ``index`` (thesis 4.1).

        The new configuration may differ from the previous one by at most one server. Before it appends a
        change, the leader must have committed both the previous configuration and an entry of its own term.
        """
        snapshot = node.in_memory.snapshot
        state = node.state
        position = index - snapshot.last_index - 1  # the list starts after the snapshot
        earlier_entries = node.in_memory.log[:position]
        previous = members_in(earlier_entries, snapshot)
        changed_servers = set(members) ^ set(previous)
        # An entry that repeats the previous configuration changes no majority, so it is always safe.
        if not changed_servers:
            return
        text = f"leader n{node.me} appends the configuration {names(members)}"
        if len(changed_servers) > 1:
            raise RuleViolation("one change", f"{text} after {names(previous)}")
        # The previous configuration is uncommitted if its entry comes after the commit index.
        uncommitted_entries = earlier_entries[state.commit_index - snapshot.last_index :]
        for _, command in uncommitted_entries:
            if type(command) is Configuration and set(command.members) == set(previous):
                raise RuleViolation("one change", f"{text} before {names(previous)} is committed")
        if state.log.term_at(state.commit_index) != state.current_term:
            raise RuleViolation("early change", f"{text} before it has committed an entry of its term")

    def _check_commit(self, node: Incarnation, before: RaftState, persistent_before: Persistent) -> None:
        """Check a step in which a server is the first to commit the entry at its new commit index.

        A majority must store the entry. In a strict run, a leader must also have received the acknowledgments
        of that majority, and the entry must be from its own term unless all members store it.
        """
        after = node.state
        index = after.commit_index
        term = after.log.term_at(index)
        # One handler may commit an entry under the old configuration, and then append a new configuration.
        # The lab cannot see the order within a step, so it accepts a majority of either one.
        old_members = members_in(persistent_before.log, persistent_before.snapshot)
        servers = sorted({*node.members, *old_members})
        holders = [server for server in servers if self._disks(server).holds(index, term)]

        # Normally a leader is the first to commit an entry. Any other server has a rule of its own.
        if before.role != _LEADER and after.role != _LEADER:
            self._check_commit_without_leader(node, holders)
            return
        self._require_quorum(node, holders, old_members, claim="is")
        # A later leader can overwrite an entry of an earlier term even if a majority stores it (section
        # 5.4.2). Counting its replicas is safe only if every member stores it.
        if self._strict and term != before.current_term and not set(node.members) <= set(holders):
            text = f"{_commits(node)} by counting replicas in term {after.current_term}"
            raise RuleViolation("earlier term", text)
        if self._strict_replication:
            # A majority that happens to store the entry is not enough. It must have acknowledged it too.
            known_holders = []
            for server in holders:
                acknowledged_index = node.acknowledged.get((before.current_term, server), 0)
                if server == node.me or acknowledged_index >= index:
                    known_holders.append(server)
            self._require_quorum(node, known_holders, old_members, claim="it knows to be")

    def _check_commit_without_leader(self, node: Incarnation, holders: list[int]) -> None:
        """Check a follower or candidate that commits an entry before any leader has.

        That is tolerated only if the entry is safe anyway: ``holders``, the servers that store it, are a
        majority, and in a strict run, it is from the current term.
        """
        state = node.state
        is_from_earlier_term = state.log.term_at(state.commit_index) != state.current_term
        if not is_majority(holders, node.members) or (self._strict and is_from_earlier_term):
            raise RuleViolation("follower commit", f"{_commits(node)}, which no leader has committed")

    def _require_quorum(
        self, node: Incarnation, holders: list[int], old_members: tuple[int, ...], *, claim: str
    ) -> None:
        """Check that the holders of the entry that a leader has just committed are a majority.

        Args:
            old_members: The leader's configuration before the step. A majority of that suffices too.
            claim: Completes the violation's text: "..., which <claim> stored only on ...".
        """
        if is_majority(holders, node.members) or is_majority(holders, old_members):
            return
        stored = "saved" if self._crashes else "stored"
        raise RuleViolation(
            "commit quorum",
            f"{_commits(node)}, which {claim} {stored} only on {names(holders)}; "
            f"the members are {names(node.members)}",
        )

    def _record_commits(self, node: Incarnation, first: int) -> None:
        """Record the configurations and requests from index ``first`` up to the server's commit index."""
        for index in range(first, node.state.commit_index + 1):
            command = node.in_memory.command_at(index)
            if type(command) is Configuration:
                self.configurations.append(CommittedConfiguration(index, command.members))
            elif type(command) is Request:
                self.clients.committed(command)

    def _check_contents(self, node: Incarnation, snapshot: Snapshot, *, verb: str, max_index: int) -> None:
        """Check the index, the term and the members of a snapshot against the committed log.

        Args:
            verb: "has" or "sends", for the text of the violation.
            max_index: The highest index that the snapshot may have.
        """
        if snapshot in self._valid_snapshots:
            return
        index = snapshot.last_index
        text = f"n{node.me} {verb} a snapshot at index {index}"
        if index > max_index:
            raise RuleViolation("snapshot", f"{text}, but has applied only up to {node.applied}")
        # ``committed[0]`` is the entry at index 1. The initial snapshot has index 0 and term 0.
        term = self._invariants.committed[index - 1].term if index else 0
        if snapshot.last_term != term:
            raise RuleViolation("snapshot", f"{text} with term {snapshot.last_term} instead of {term}")
        # The snapshot must have the last configuration that was committed up to its index.
        covered = [configuration for configuration in self.configurations if configuration.log_index <= index]
        members = covered[-1].members
        if set(snapshot.members) != set(members):
            text += f" with the members {names(snapshot.members)} instead of {names(members)}"
            raise RuleViolation("snapshot", text)
        self._valid_snapshots.add(snapshot)

    def _check_snapshot(self, node: Incarnation, persistent_before: Persistent) -> None:
        """Check a snapshot that a server has just taken or installed, and the log that remains after it."""
        snapshot = node.in_memory.snapshot
        index = snapshot.last_index
        request = node.received.message if node.received else None
        is_installed = isinstance(request, InstallSnapshot) and request.snapshot.last_index == index
        # A server's own snapshot may cover only applied entries. One from the leader may go further.
        max_index = index if is_installed else node.applied
        self._check_contents(node, snapshot, verb="has", max_index=max_index)
        _check_compaction(node, persistent_before)


def _check_compaction(node: Incarnation, persistent_before: Persistent) -> None:
    """Check that a server with a new snapshot has shortened its log correctly, and saved both together."""
    index = node.in_memory.snapshot.last_index
    text = f"n{node.me} has a snapshot at index {index}"
    # ``has_saved_without_prefix`` means that the server has saved its shortened log before the new snapshot.
    # A crash between the two saves would lose the removed entries.
    if node.has_saved_without_prefix:
        raise RuleViolation("compaction", f"{text}, but saved the shortened log with the old snapshot")

    new_log = node.in_memory.log
    old_log = persistent_before.log
    covered_count = index - persistent_before.snapshot.last_index  # of the entries in the old log
    if 0 < covered_count <= len(old_log):
        # The new log must start after the last entry that the snapshot covers. Two consecutive entries can
        # have equal terms and commands, so compare with ``is``.
        last_covered = old_log[covered_count - 1]
        if new_log and new_log[0] is last_covered:  # an off-by-one error
            raise RuleViolation("compaction", f"{text}, but its log still starts with that entry")

    # Only a leader's request can justify the removal of entries that the snapshot does not cover. So if this
    # step has handled no message (``received`` is None), the log must still have all of them.
    uncovered = old_log[covered_count:]
    if node.received is None and new_log[: len(uncovered)] != uncovered:
        text += f", and its log should keep the {len(uncovered)} entries after it, but has {len(new_log)}"
        raise RuleViolation("compaction", text)


def _commits(node: Incarnation) -> str:
    """Return the beginning of a violation's text about the entry that a server has just committed."""
    index = node.state.commit_index
    return f"n{node.me} commits entry {index} of term {node.state.log.term_at(index)}"


def _check_match_indexes(node: Incarnation, leadership: raft.Leadership) -> None:
    """Check that a leader has no ``match_index`` beyond the end of its own log."""
    last_index = node.state.log.last_index
    for peer in leadership.progress:
        if peer.match_index > last_index:
            text = f"leader n{node.me} has match index {peer.match_index} for n{peer.node_id}"
            raise RuleViolation("match index", f"{text}, but its own log ends at {last_index}")


def _check_new_leader(node: Incarnation) -> None:
    """Check that a server that has just won an election assumes nothing about its followers."""
    last_index = node.state.log.last_index
    text = f"n{node.me} begins term {node.state.current_term} with "
    for member in node.members:
        if member == node.me:
            continue
        match_index = node.server.match_index.get(member, 0)
        if match_index > 0:
            raise RuleViolation("match index", f"{text}match_index {match_index} for n{member}")
        next_index = node.next_index(member)
        # A lower ``next_index`` only makes the leader send entries again, so it is allowed.
        if next_index > last_index + 1:
            text += f"next_index {next_index} for n{member}"
            raise RuleViolation("next index", f"{text}, but its log ends at {last_index}")


def _check_reply(node: Incarnation, before: RaftState, follower: int, reply: AppendReply) -> None:
    """Check a leader's reaction to a rejection, or to a reply from an earlier term.

    It must ignore a reply from an earlier term, and must never lower ``next_index`` below 1.
    """
    term = before.current_term
    next_index = node.next_index(follower)
    # ``previous_next_index`` is the value from before the leader handled this reply.
    has_lowered_next_index = next_index < node.previous_next_index
    if reply.term < term and (has_lowered_next_index or _raises_match(before, node.state)):
        mistake = "lowers next_index" if has_lowered_next_index else "raises match_index"
        text = f"leader n{node.me} of term {term} {mistake} after a reply from term {reply.term}"
        raise RuleViolation("stale reply", text)
    if has_lowered_next_index and next_index < 1:
        text = f"leader n{node.me} lowers next_index for n{follower} to {next_index}"
        raise RuleViolation("next index", text)


def _raises_match(before: RaftState, after: RaftState) -> bool:
    """Return whether a step of a leader has raised its ``match_index`` for any follower."""
    if before.leadership is None or after.leadership is None:
        return False
    pairs = zip(before.leadership.progress, after.leadership.progress, strict=True)
    return any(new.match_index > old.match_index for old, new in pairs)
