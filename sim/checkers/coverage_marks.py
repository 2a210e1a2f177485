"""Rare situations that a run got into, counted: what the core refused, and what a log may live through.

A campaign that never came here has not tested what happens here, however many seeds it ran. ``LANDMARKS`` is
all there is to come by: these situations, what faults do, every rule by which the core refuses something,
every command, and the named points of the drivers (``net.failpoint_names``).
"""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType
from typing import Final

from tercet.core.command import Command
from tercet.core.raft import NO_EFFECTS, leader_lease, read_index
from tercet.core.raft.rejections import RULES
from tercet.core.raft.state import RaftState
from tercet.core.raft.types import (
    Effects,
    EntryKind,
    ProposeRequest,
    ReadIndexRequest,
    Role,
    SnapshotRequest,
    TimeoutNow,
)
from tercet.net.failpoint_names import POINTS

__all__ = ["EFFECTS", "LANDMARKS", "SITUATIONS", "Marks"]

SITUATIONS: Final[Mapping[str, str]] = MappingProxyType({
    "log truncated": "a member's log had entries that another leader replaced",
    "truncated unwritten": "entries are replaced while the disk has not even those before them",
    "committed at start": "a member starts with entries that it has to apply again",
    "snapshot needed": "a leader has let go what another member lacks",
    "snapshot installed": "a snapshot takes the place of a member's log",
    "leader elected": "somebody wins an election",
    "lease before commit": "a leader's lease runs while it has committed nothing of its own term",
    "leader deposed": "a leader hears of a newer term, or of nobody",
    "election repeated": "a candidate gets no majority and stands again",
    "leadership handed over": "a leader tells another member to stand at once",
    "configuration joint": "two configurations count until one is left",
    "learner": "a configuration has members without a vote",
    "proposal dropped": "the core takes a proposal back: there is nobody to propose to",
    "proposal forwarded": "a member sends a proposal to the leader",
    "read dropped": "nobody confirms a read index any more",
    "read forwarded": "a member asks the leader for a read index",
    "several entries at once": "one step commits more than a few entries",
})  # fmt: skip

#: What faults have really done, counted where they did it.
EFFECTS: Final[Mapping[str, str]] = MappingProxyType({
    "disk.error": "a read, write or sync failed",
    "disk.full": "a write found no space",
    "disk.misread": "a read returned a wrong bit",
    "disk.torn": "a power cut left a part of the last write",
    "disk.wiped": "a member lost its disk, and another took its place",
    "stalled": "a program stood still at a named point",
    "tried again": "a client repeated a call whose outcome was unknown",
    "wire.cut-snapshot": "a connection broke that carried a snapshot",
    "wire.damaged": "a bit of a frame between members was flipped",
    "wire.delayed": "a message between members was overtaken by others",
    "wire.repeated": "a message between members came again",
    "wire.withheld": "a message between members was kept back for its type",
})  # fmt: skip

_COMMANDS: Final = {int(command): f"entry {command.name}" for command in Command}
_AUTH: Final = "entry AUTH"  # one of ``core.auth.commands``, or in the name of a user
_SENT: Final = {
    SnapshotRequest: "snapshot needed", TimeoutNow: "leadership handed over",
    ProposeRequest: "proposal forwarded", ReadIndexRequest: "read forwarded",
}  # fmt: skip
_SEVERAL: Final = 8
_CANDIDATE: Final = int(Role.CANDIDATE)
_LEADER: Final = int(Role.LEADER)

#: Everything that is counted, and what it means.
LANDMARKS: Final[Mapping[str, str]] = MappingProxyType({
    **POINTS,
    **SITUATIONS,
    **EFFECTS,
    **{rule: told.sentence for rule, told in RULES.items()},
    **dict.fromkeys((*_COMMANDS.values(), _AUTH), "the state machine carries such a command out"),
})  # fmt: skip


class Marks:
    """Counts for the members of one cluster; a ``cluster.StepListener``."""

    def __init__(self) -> None:
        self.counts: dict[str, int] = {}
        self._states: dict[str, RaftState] = {}

    def __call__(self, name: str, event: object, effects: object, state: RaftState) -> None:
        before = self._states.get(name)
        self._states[name] = state
        if event is None:
            if state.commit_index > state.applied_index:
                self._count("committed at start")
        elif effects is not NO_EFFECTS and isinstance(effects, Effects):
            assert before is not None
            self._look(before, effects, state)

    def _count(self, situation: str) -> None:
        self.counts[situation] = self.counts.get(situation, 0) + 1

    def _look(self, before: RaftState, effects: Effects, state: RaftState) -> None:
        for refusal in effects.refusals:
            self._count(refusal.rule)
        for entry in effects.committed:
            if entry.kind == EntryKind.NORMAL and entry.data:
                self._count(_COMMANDS.get(entry.data[0], _AUTH))
        for message in effects.send:
            if type(message) in _SENT:
                self._count(_SENT[type(message)])
        if effects.entries and effects.entries[0].index <= before.log.last_index:
            self._count("log truncated")
            if before.persisted_index < effects.entries[0].index - 1:
                self._count("truncated unwritten")
        if state.commit_index != before.commit_index and leader_lease.valid(before):
            if not read_index.leader_is_ready(before):
                self._count("lease before commit")
        if len(effects.committed) > _SEVERAL:
            self._count("several entries at once")
        if effects.install is not None:
            self._count("snapshot installed")
        if effects.dropped:
            self._count("proposal dropped")
        if effects.dropped_reads:
            self._count("read dropped")
        if effects.configuration is not None:
            self._count_configuration(effects)
        if effects.soft_state is not None:
            self._count_role(before, state)

    def _count_configuration(self, effects: Effects) -> None:
        assert effects.configuration is not None
        if effects.configuration.outgoing:
            self._count("configuration joint")
        if effects.configuration.learners:
            self._count("learner")

    def _count_role(self, before: RaftState, state: RaftState) -> None:
        if state.role == _LEADER != before.role:
            self._count("leader elected")
        elif before.role == _LEADER != state.role:
            self._count("leader deposed")
        elif before.role == _CANDIDATE == state.role:
            self._count("election repeated")
