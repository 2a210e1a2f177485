"""Coverage marks: counters for rare conditions that a run reached, like FoundationDB's CODE_PROBE.

A campaign that never hits a mark has not tested that condition, however many seeds it ran. ``COVERAGE_MARKS``
lists all marks: Raft conditions, fault effects, the core's rejection rules, command types and the drivers'
failpoints (``net.common.failpoint_names``).
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from types import MappingProxyType
from typing import Final

from tercet.core.command import Command
from tercet.core.machine import command_of
from tercet.core.raft import NO_EFFECTS, leader_lease, read_index
from tercet.core.raft.rejections import RULES
from tercet.core.raft.state import RaftState
from tercet.core.raft.types import (
    Effects,
    EntryKind,
    ProposeRequest,
    ReadIndex,
    ReadIndexRequest,
    Role,
    SnapshotRequest,
    TimeoutNow,
)
from tercet.net.common.failpoint_names import POINTS

RAFT_MARKS: Final[Mapping[str, str]] = MappingProxyType({
    "entry appended": "a leader appended entries, which are not replicated yet",
    "machine writes appended": "a leader appended the writes of state machine calls",
    "read requested": "a member began a linearizable read",
    "vote granted": "a member voted for another one",
    "learner promoted": "a learner became a voter",
    "log truncated": "a new leader overwrote entries in a member's log",
    "truncated unwritten": "entries were overwritten before their predecessors were persisted",
    "committed at start": "a member started with committed entries to reapply",
    "snapshot needed": "a leader had compacted entries that a follower needed",
    "snapshot installed": "a snapshot replaced a member's log",
    "leader elected": "a candidate won an election",
    "lease before commit": "a leader held a valid lease before committing an entry of its term",
    "leader deposed": "a leader stepped down after a higher term or loss of quorum",
    "election repeated": "a candidate failed to win and started another election",
    "leadership handed over": "a leader sent TimeoutNow to transfer leadership",
    "configuration joint": "a joint configuration took effect",
    "learner": "a configuration included learners",
    "proposal dropped": "the core dropped a proposal because no leader could accept it",
    "proposal forwarded": "a follower forwarded a proposal to the leader",
    "read dropped": "the core dropped an unconfirmed ReadIndex request",
    "read forwarded": "a follower requested a read index from the leader",
    "several entries at once": "one step committed more than 8 entries",
})  # fmt: skip

#: The effects of faults, counted where they occur.
FAULT_MARKS: Final[Mapping[str, str]] = MappingProxyType({
    "disk.error": "a read, write or fsync failed",
    "disk.full": "a write failed with ENOSPC",
    "disk.lost-name": "a power cut undid the creation, renaming or removal of a file or directory",
    "disk.misread": "a read returned a flipped bit",
    "disk.torn": "a power cut tore the last write",
    "disk.wiped": "a member's disk was wiped and the member was replaced",
    "own work rejected": "an expiry, a timer, a compaction or a membership change was rejected once",
    "stalled": "a program stalled at a failpoint",
    "tried again": "a client retried a call with an indeterminate outcome",
    "wire.cut-snapshot": "a snapshot transfer was aborted",
    "wire.damaged": "a bit was flipped in a peer frame",
    "wire.damaged-snapshot": "a chunk of a snapshot was repeated, dropped or altered",
    "wire.delayed": "a peer message was delayed and reordered",
    "wire.repeated": "a peer message was duplicated",
    "wire.withheld": "a peer message was dropped by type",
})  # fmt: skip

_MARK_OF_COMMANDS: Final = {int(command): f"entry {command.name}" for command in Command}
_AUTH_MARK: Final = "entry AUTH"  # one of ``core.auth.commands``
_COMMAND_MARKS: Final = (*_MARK_OF_COMMANDS.values(), _AUTH_MARK)
_MARK_OF_MESSAGES: Final = {
    SnapshotRequest: "snapshot needed",
    TimeoutNow: "leadership handed over",
    ProposeRequest: "proposal forwarded",
    ReadIndexRequest: "read forwarded",
}
_MACHINE_WRITES: Final = bytes([Command.MACHINE_WRITES])
_SMALL_COMMIT_ENTRIES_MAX: Final = 8
_CANDIDATE: Final = int(Role.CANDIDATE)
_LEADER: Final = int(Role.LEADER)

#: All coverage marks with their descriptions.
COVERAGE_MARKS: Final[Mapping[str, str]] = MappingProxyType({
    **POINTS,
    **RAFT_MARKS,
    **FAULT_MARKS,
    **{rule: info.sentence for rule, info in RULES.items()},
    **dict.fromkeys(_COMMAND_MARKS, "the state machine applied a command of this type"),
})  # fmt: skip


class Marks:
    """A ``cluster.StepListener`` that calls ``on_mark`` with the host and each mark that a step hits."""

    def __init__(self, on_mark: Callable[[str, str], None]) -> None:
        self._on_mark = on_mark
        self._host = ""  # of the current step
        self._states: dict[str, RaftState] = {}

    def __call__(self, name: str, event: object, effects: object, state: RaftState) -> None:
        """Count the marks of one step, by comparing ``state`` with the member's previous state."""
        before = self._states.get(name)
        self._states[name] = state
        self._host = name
        if type(event) is ReadIndex:
            self._count("read requested")
        if event is None:  # the member has started
            if state.commit_index > state.applied_index:
                self._count("committed at start")
        elif effects is not NO_EFFECTS and isinstance(effects, Effects):
            assert before is not None
            self._count_effects(before, effects, state)
            self._count_entries_and_votes(before, effects, state)

    def _count(self, mark: str) -> None:
        self._on_mark(self._host, mark)

    def _count_effects(self, before: RaftState, effects: Effects, state: RaftState) -> None:
        """Count the marks that the effects of a step show, apart from appended entries and votes."""
        for rejection in effects.rejections:
            self._count(rejection.rule)
        for entry in effects.committed:
            command = entry.data if entry.kind == EntryKind.NORMAL else command_of(entry)
            if command:
                self._count(_MARK_OF_COMMANDS.get(command[0], _AUTH_MARK))
        for message in effects.send:
            if type(message) in _MARK_OF_MESSAGES:
                self._count(_MARK_OF_MESSAGES[type(message)])
        if effects.entries and effects.entries[0].index <= before.log.last_index:
            self._count("log truncated")
            last_kept_index = effects.entries[0].index - 1
            if before.persisted_index < last_kept_index:
                self._count("truncated unwritten")
        if state.commit_index != before.commit_index and leader_lease.valid(before):
            had_committed_in_term = read_index.leader_is_ready(before)
            if not had_committed_in_term:
                self._count("lease before commit")
        if len(effects.committed) > _SMALL_COMMIT_ENTRIES_MAX:
            self._count("several entries at once")
        if effects.install is not None:
            self._count("snapshot installed")
        if effects.dropped:
            self._count("proposal dropped")
        if effects.dropped_reads:
            self._count("read dropped")
        if effects.configuration is not None:
            self._count_configuration(before, effects)
        if effects.soft_state is not None:
            self._count_role(before, state)

    def _count_entries_and_votes(self, before: RaftState, effects: Effects, state: RaftState) -> None:
        if effects.entries and state.role == _LEADER:
            self._count("entry appended")
            if any(entry.data.startswith(_MACHINE_WRITES) for entry in effects.entries):
                self._count("machine writes appended")
        has_new_vote = state.voted_for != 0 and state.voted_for != before.voted_for
        if has_new_vote and state.voted_for != state.config.node_id:
            self._count("vote granted")

    def _count_configuration(self, before: RaftState, effects: Effects) -> None:
        assert effects.configuration is not None
        if effects.configuration.outgoing:
            self._count("configuration joint")
        if effects.configuration.learners:
            self._count("learner")
        if any(learner in effects.configuration.voters for learner in before.configuration.learners):
            self._count("learner promoted")

    def _count_role(self, before: RaftState, state: RaftState) -> None:
        was_leader = before.role == _LEADER
        is_leader = state.role == _LEADER
        if is_leader and not was_leader:
            self._count("leader elected")
        elif was_leader and not is_leader:
            self._count("leader deposed")
        elif before.role == _CANDIDATE and state.role == _CANDIDATE:
            self._count("election repeated")
