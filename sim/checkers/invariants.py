"""Incremental checks of the five safety properties in figure 3 of the Raft paper, run after every step.

One object observes all nodes of a cluster. It stores each node's previous state, so the cost of a check is
proportional to what the step changed.

1. Election safety: at most one leader per term.
2. Leader append-only: a leader never overwrites or deletes entries in its log.
3. Log matching: entries with the same index and term have the same data and the same preceding term. By
   induction, two logs that share an entry agree on all earlier entries.
4. Leader completeness: a leader's log contains every entry committed in an earlier term.
5. State machine safety: no two nodes commit different entries at the same index.

It also checks invariants that the drivers rely on:

- A leader's match indexes, including its own, are accurate.
- No node treats an unwritten entry as durable, even after log truncation.
- All nodes derive the same configuration from the same entry.
- A snapshot covers only committed entries.
- Terms never decrease. Within a process, ``commit_index`` never decreases or exceeds the log.
- A confirmed read index covers everything committed on any node when the read was requested. The core is
  pure, so a leader's immediate response is also probed when no read is pending.

Source: Ongaro and Ousterhout 2014, figure 3; section 6.4 of Ongaro's thesis for reads.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from tercet.core.raft import (
    Effects,
    Entry,
    EntryKind,
    Message,
    Progress,
    RaftState,
    Role,
    SnapshotMeta,
    VoteReply,
    VoteRequest,
    step,
)
from tercet.core.raft.types import ReadIndex

from ..common.objects import Component, ObjectId
from ..common.violation import Checker, Violation

_LEADER = int(Role.LEADER)
_PROBE_READ = ReadIndex(0)
# The cause of a violation of safety may be on any member.
_ELECTION = ObjectId.component(Component.ELECTION)
_READS = ObjectId.component(Component.READS)
_SNAPSHOTS = ObjectId.component(Component.SNAPSHOTS)
_MEMBERSHIP = ObjectId.component(Component.MEMBERSHIP)


class RuleViolation(Exception):
    """A violated property. ``rule`` is its short name and ``text`` gives the details.

    ``objects``, ``expected`` and ``seen`` are those of ``Violation``.
    """

    def __init__(
        self, rule: str, text: str, objects: Sequence[ObjectId] = (), *, expected: str = "", seen: str = ""
    ) -> None:
        super().__init__(f"{rule}: {text}")
        self.rule = rule
        self.text = text
        self.objects = tuple(objects)
        self.expected = expected
        self.seen = seen

    def violation(self, host: str, seconds: float | None = None) -> Violation:
        """Return it as a violation of the member on ``host``."""
        return Violation(
            Checker.INVARIANTS,
            self.rule,
            self.text,
            host,
            seconds,
            objects=self.objects,
            expected=self.expected,
            seen=self.seen,
        )


def _is_unannounced_leader(state: RaftState) -> bool:
    """Return whether this is a single-voter leader that has not yet persisted its term.

    No other node has seen its term or entries, so after a crash any node may lead that term again
    (``core.raft.replication``).
    """
    configuration = state.configuration
    return (
        state.role == _LEADER
        and len(configuration.voters) == 1
        and not configuration.outgoing
        and state.log.term_at(state.persisted_index) != state.current_term
    )


class Invariants:
    """Checks every step of every node of one cluster, and raises ``RuleViolation`` at the first failure."""

    def __init__(self) -> None:
        """Start with an empty history. Call ``restarted`` for each node before its first step."""
        self.name: Callable[[int], str] = "member {}".format  # names a member in a violation
        self.leaders: dict[int, int] = {}  # term -> node
        self.committed: list[Entry] = []  # entries committed on any node; position k holds index k + 1
        self._commit_terms: list[int] = []  # the committing node's term, aligned with ``committed``
        self._committers: list[int] = []  # that node's ID
        # (index, term) -> (previous term, data, the first node that had the entry)
        self._first_seen_entries: dict[tuple[int, int], tuple[int, bytes, int]] = {}
        self._states: dict[int, RaftState] = {}
        self._reads: dict[int, tuple[int, int]] = {}  # context -> (requester, minimum read index)
        self._configurations: dict[int, SnapshotMeta] = {}  # by the index of their entry

    def restored(self, node_id: int, state: RaftState) -> None:
        """Accept a node's snapshot, which comes from a backup, as committed. Call it before all else."""
        term = state.log.base_term
        for index in range(1, state.log.base_index + 1):
            self.committed.append(Entry(index=index, term=term, kind=EntryKind.NORMAL, data=b""))
            self._commit_terms.append(term)
            self._committers.append(node_id)

    def restarted(self, node_id: int, state: RaftState) -> None:
        """Check the state that a node starts with against the rest of the cluster."""
        log = state.log
        self._check_log_matching(node_id, state, log.entries(log.base_index + 1, log.last_index))
        self._states[node_id] = state
        if state.commit_index:
            self._check_commit(node_id, 0, state)

    def observe(self, node_id: int, after: RaftState, effects: Effects) -> None:
        """Check a step that produced the state ``after`` and ``effects``."""
        before = self._states[node_id]
        if after is before:
            return
        self._states[node_id] = after
        if after.current_term < before.current_term:
            raise RuleViolation(
                "term",
                f"{self.name(node_id)} regressed from {before.current_term} to {after.current_term}",
                [_ELECTION],
            )
        was_leader = before.role == _LEADER
        is_leader = after.role == _LEADER
        is_same_term = before.current_term == after.current_term
        if after.log is not before.log:
            if effects.entries:
                _check_new_entries_not_durable(node_id, before, after, effects.entries[0].index)
            if was_leader and is_leader and is_same_term:
                self._check_append_only(node_id, before, after, effects)
            if not _is_unannounced_leader(after):
                self._check_log_matching(node_id, after, effects.entries)
        # The election and the entries of a sole voter count only once its term is durable, so the checks
        # that were skipped until then run in the step that makes it durable.
        if is_leader and before.persisted_index != after.persisted_index:
            if _is_unannounced_leader(before) and not _is_unannounced_leader(after):
                deferred = after.log.entries(before.persisted_index + 1, after.log.last_index)
                self._check_log_matching(node_id, after, deferred)
                self._check_elected(node_id, after)
        is_elected = is_leader and not (was_leader and is_same_term)
        if is_elected and not _is_unannounced_leader(after):
            self._check_elected(node_id, after)
        if after.commit_index != before.commit_index:
            self._check_commit(node_id, before.commit_index, after)
            if is_leader:
                check_commit_quorum(node_id, after)
        if after.commit_index > after.log.last_index:
            raise _beyond_log(self.name(node_id), after)
        if after.leadership is not None and after.leadership is not before.leadership:
            self._check_changed_match_indexes(before, after)
        if effects.configuration is not None:
            self._check_configuration(node_id, effects.configuration)

    def read_requested(self, node_id: int, context: int) -> None:
        """Record a read request on ``node_id``. ``context`` must be unique in the run."""
        self._reads[context] = (node_id, len(self.committed))

    def read_confirmed(self, node_id: int, context: int, read_index: int) -> None:
        """Check that a read index covers everything committed when the read was requested."""
        # No node has the ID 0, so a response to an unknown context is a violation too.
        requester, committed_before = self._reads.get(context, (0, 0))
        if requester != node_id:
            raise RuleViolation(
                "read",
                f"{self.name(node_id)} received the response to read {context} of {self.name(requester)}",
                [_READS],
            )
        if read_index < committed_before:
            raise RuleViolation(
                "read linearizability",
                f"{self.name(node_id)} got read index {read_index}, "
                f"but {committed_before} was committed before the request",
                [ObjectId.entry(committed_before), _READS],
            )

    def probe_read(self, node_id: int, state: RaftState) -> None:
        """Probe a leader with a hypothetical read: an immediate response must cover all committed entries.

        Call this only when the leader has received the ticks for all elapsed time.
        """
        # Only a leader whose commit index is behind that of another node can serve a stale read.
        if state.role != _LEADER or state.commit_index >= len(self.committed):
            return
        reads = step(state, _PROBE_READ).effects.reads
        if reads:
            raise RuleViolation(
                "read linearizability",
                f"{self.name(node_id)} would serve reads at index {reads[0].read_index} in term "
                f"{state.current_term}, but {len(self.committed)} is committed",
                [ObjectId.entry(len(self.committed)), _READS],
            )

    def _check_append_only(self, node_id: int, before: RaftState, after: RaftState, effects: Effects) -> None:
        last = before.log.last_index
        has_overwritten = bool(effects.entries) and effects.entries[0].index != last + 1
        if has_overwritten or after.log.last_index < last:
            raise RuleViolation(
                "leader append-only",
                f"{self.name(node_id)} changed its log before {last + 1}",
                [ObjectId.entry(last)],
            )

    def _check_log_matching(self, node_id: int, after: RaftState, entries: tuple[Entry, ...]) -> None:
        """Check log matching: each of these consecutive entries equals the first with its index and term."""
        if not entries:
            return
        previous_term = after.log.term_at(entries[0].index - 1)
        if previous_term == 0 and entries[0].index > 1:
            return  # the term of the log's base is unknown
        for entry in entries:
            first_seen = self._first_seen_entries.setdefault(
                (entry.index, entry.term), (previous_term, entry.data, node_id)
            )
            first_previous_term, first_data, first_node_id = first_seen
            if first_previous_term != previous_term or first_data != entry.data:
                raise RuleViolation(
                    "log matching",
                    f"{self.name(node_id)} has {_entry_text(entry)} after an entry of term {previous_term}, "
                    f"but {self.name(first_node_id)} had {_data_text(first_data)} with that index and term "
                    f"after an entry of term {first_previous_term}",
                    [ObjectId.entry(entry.index)],
                )
            previous_term = entry.term

    def _check_elected(self, node_id: int, after: RaftState) -> None:
        """Check election safety and leader completeness for a node that has just become the leader."""
        term = after.current_term
        leader = self.leaders.setdefault(term, node_id)
        if leader != node_id:
            raise RuleViolation(
                "election safety",
                f"{self.name(leader)} and {self.name(node_id)} both lead term {term}",
                [_ELECTION],
            )
        log = after.log
        for entry, commit_term in zip(self.committed, self._commit_terms, strict=True):
            if entry.index < log.base_index:
                continue  # covered by a snapshot, which contains only committed entries
            # Delayed votes can elect a node in an old term. It need not have what later terms have committed.
            if commit_term < term and log.term_at(entry.index) != entry.term:
                raise RuleViolation(
                    "leader completeness",
                    f"{self.name(node_id)} leads term {term} without entry {entry.index} "
                    f"of term {entry.term}, committed in term {commit_term}",
                    [ObjectId.entry(entry.index), _ELECTION],
                )

    def _check_commit(self, node_id: int, old_commit: int, after: RaftState) -> None:
        """Check state machine safety for the entries after ``old_commit``, and record the new ones."""
        commit = after.commit_index
        if commit < old_commit:
            raise RuleViolation(
                "commit index",
                f"{self.name(node_id)} regressed from {old_commit} to {commit}",
                [ObjectId.entry(old_commit)],
            )
        if commit > after.log.last_index:
            raise _beyond_log(self.name(node_id), after)
        committed = self.committed
        log = after.log
        # A snapshot covers some of the newly committed entries, so only its last index and term can be
        # checked.
        if log.base_index > old_commit:
            self._check_snapshot(node_id, after)
        for entry in log.entries(max(old_commit, log.base_index) + 1, commit):
            if entry.index > len(committed):
                committed.append(entry)
                self._commit_terms.append(after.current_term)
                self._committers.append(node_id)
                continue
            recorded = committed[entry.index - 1]
            if recorded is not entry and recorded != entry:
                raise RuleViolation(
                    "state machine safety",
                    f"{self.name(node_id)} commits {_entry_text(entry)}, but "
                    f"{self.name(self._committers[entry.index - 1])} committed {_entry_text(recorded)}",
                    [ObjectId.entry(entry.index)],
                )

    def _check_snapshot(self, node_id: int, state: RaftState) -> None:
        """Check that a snapshot covers only committed entries and has the right term."""
        base = state.log.base_index
        term = state.log.base_term
        if base > len(self.committed):
            description = (
                f"{self.name(node_id)} has a snapshot at {base}, but only {len(self.committed)} is committed"
            )
            raise RuleViolation("snapshot", description, [ObjectId.entry(base), _SNAPSHOTS])
        if term and self.committed[base - 1].term != term:
            committed_term = self.committed[base - 1].term
            description = (
                f"{self.name(node_id)} has a snapshot at {base} of term {term} instead of {committed_term}"
            )
            raise RuleViolation("snapshot", description, [ObjectId.entry(base), _SNAPSHOTS])

    def _check_changed_match_indexes(self, before: RaftState, after: RaftState) -> None:
        """Check each match index that a leader's step has changed.

        After an election, or if the step has added or removed members, check all match indexes.
        """
        assert after.leadership is not None
        progress = after.leadership.progress
        old_progress: tuple[Progress, ...] = () if before.leadership is None else before.leadership.progress
        if old_progress is progress:
            return
        if len(old_progress) != len(progress):
            for peer in progress:
                self._check_match_index(after, peer)
            return
        for old, peer in zip(old_progress, progress, strict=True):
            if old.match_index != peer.match_index or old.node_id != peer.node_id:
                self._check_match_index(after, peer)

    def _check_match_index(self, leader: RaftState, peer: Progress) -> None:
        """Check that a follower has the leader's entry at its match index.

        The leader's match index for itself must not exceed what it has persisted.
        """
        match = peer.match_index
        member = self._states.get(peer.node_id)
        if member is leader:
            if match > leader.persisted_index:
                raise RuleViolation(
                    "match index",
                    f"leader {peer.node_id} has match index {match} for itself, "
                    f"but persisted only {leader.persisted_index}",
                    [ObjectId.entry(match)],
                )
            return
        # The leader of a later term may have replaced the member's entry.
        if match == 0 or member is None or member.current_term > leader.current_term:
            return
        log = member.log
        if match < log.base_index or match < leader.log.base_index:
            return  # a snapshot has replaced the entry, so its term is unknown
        if log.term_at(match) != leader.log.term_at(match):
            problem = "the logs differ at that index"
            if log.last_index < match:
                problem = f"that log ends at {log.last_index}"
            raise RuleViolation(
                "match index",
                f"{self.name(leader.config.node_id)} has match index {match} "
                f"for {self.name(peer.node_id)}, but {problem}",
                [ObjectId.entry(match)],
            )

    def _check_configuration(self, node_id: int, meta: SnapshotMeta) -> None:
        """Check that all nodes derive the same configuration from the same entry."""
        known = self._configurations.setdefault(meta.index, meta)
        if known != meta:
            description = f"{self.name(node_id)} derived {meta}, but another member derived {known}"
            raise RuleViolation("configuration", description, [ObjectId.entry(meta.index), _MEMBERSHIP])


def _check_new_entries_not_durable(node_id: int, before: RaftState, after: RaftState, first: int) -> None:
    """Check that queuing entries from ``first`` for writing does not mark any entry as durable."""
    if after.persisted_index > min(before.persisted_index, first - 1):
        description = f"member {node_id} treats its log as durable up to {after.persisted_index}"
        description += f", but persisted {before.persisted_index} and must still write from {first}"
        raise RuleViolation("durable", description, [ObjectId.entry(first)])


def check_commit_quorum(node_id: int, leader: RaftState) -> None:
    """Check that a committed entry is on a majority of each voter set of the configuration."""
    assert leader.leadership is not None
    commit = leader.commit_index
    configuration = leader.configuration
    holders = [peer.node_id for peer in leader.leadership.progress if peer.match_index >= commit]
    for group in (configuration.voters, configuration.outgoing):
        holding_voters = sum([voter in holders for voter in group])
        if group and 2 * holding_voters <= len(group):
            description = (
                f"leader {node_id} committed {commit}, stored only on {holders} of voters {list(group)}"
            )
            rule = "joint safety" if configuration.outgoing else "commit quorum"
            raise RuleViolation(rule, description, [ObjectId.entry(commit), _MEMBERSHIP])


def voted_for(message: Message) -> int:
    """Return the node that the message shows the sender voted for, or 0. A candidate votes for itself."""
    if isinstance(message, VoteReply) and message.vote_granted and not message.pre_vote:
        return message.to
    return message.sender if isinstance(message, VoteRequest) and not message.pre_vote else 0


def _entry_text(entry: Entry) -> str:
    return f"entry {entry.index} of term {entry.term} ({_data_text(entry.data)})"


def _data_text(data: bytes) -> str:
    return repr(data).removeprefix("b") if data else "a no-op"


def _beyond_log(name: str, state: RaftState) -> RuleViolation:
    description = f"{name} committed {state.commit_index} of {state.log.last_index} entries"
    return RuleViolation(
        "commit beyond log",
        description,
        [ObjectId.entry(state.commit_index), ObjectId.entry(state.log.last_index)],
    )
