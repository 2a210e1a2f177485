"""Describe a step of the Raft core by what it has changed and sent, and by its input."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, NamedTuple

from msgspec.structs import replace

from tercet.core.raft import types as raft
from tercet.core.raft.state import RaftState
from tercet.core.trace import Raised

from ..objects import Component, ObjectId
from ..timeline import Importance, StepEvent

__all__ = ["RecordedStep", "describe_step"]

_ROLES: Final = ("follower", "pre-candidate", "candidate", "leader")
#: Of a longer span of entries, only this many at each end become objects.
_SPAN_ENDS: Final = 32


class RecordedStep(NamedTuple):
    """One step of a member.

    For its start, ``event`` is None, and ``before`` is its last state before that; ``after`` if it has none.
    """

    at: float
    host: str
    event: raft.Event | None
    effects: raft.Effects
    before: RaftState
    after: RaftState


def describe_step(step: RecordedStep, member: Callable[[int], str]) -> StepEvent | None:
    """Return the event of a step, or None if the step has done nothing of interest, like most heartbeats.

    Args:
        member: Returns the name for a member's ID.
    """
    changes = _Changes(step, member)
    if step.event is None:
        changes.add_start()
    elif isinstance(step.effects, Raised):
        error = step.effects.error
        for member_id in step.after.configuration.members:
            error = error.replace(f"{member_id:x}", member(member_id))
        changes.add("raises an error: {}", Component.REPLICATION, Importance.MILESTONE, error)
    else:
        changes.add_election()
        changes.add_log()
        changes.add_reads()
        changes.add_snapshots_and_membership()
        changes.add_messages()
    if not changes.texts:
        return None
    message = step.event.message if isinstance(step.event, raft.Receive) else step.event
    # A step that is not routine, such as a rejection, also concerns the entry of the consistency check.
    if isinstance(message, raft.AppendRequest | raft.AppendReply) and changes.importance:
        changes.objects.append(ObjectId.entry(message.prev_log_index))
    if isinstance(message, raft.HeartbeatRequest) and step.after.commit_index == step.before.commit_index:
        message = replace(message, leader_commit=0)  # so that heartbeats with the same effect are folded
    return StepEvent(
        at=step.at,
        host=step.host,
        changes=", ".join(changes.texts),
        cause="" if message is None else _describe_input(message, member),
        pattern=" ".join([type(message).__name__, *changes.patterns]),
        importance=changes.importance,
        objects=tuple(dict.fromkeys(changes.objects)),
    )


class _Changes:
    """Collects the parts of one step's description."""

    def __init__(self, step: RecordedStep, member: Callable[[int], str]) -> None:
        self.texts: list[str] = []
        self.patterns: list[str] = []  # the texts without their values
        self.objects: list[ObjectId] = []
        self.importance = Importance.ROUTINE
        self._step = step
        self._member = member

    def add(
        self,
        template: str,
        component: Component,
        importance: Importance = Importance.ROUTINE,
        *values: object,
    ) -> None:
        self.texts.append(template.format(*values))
        self.patterns.append(template)
        self.objects.append(ObjectId.component(component, self._step.host))
        self.importance = max(self.importance, importance)

    def _add_entries(self, template: str, first: int, last: int, importance: Importance) -> None:
        span = f"entry {first}" if first == last else f"entries {first}-{last}"
        self.add(template, Component.REPLICATION, importance, span)
        indexes = range(first, last + 1)
        self.objects += map(ObjectId.entry, (*indexes[:_SPAN_ENDS], *indexes[-_SPAN_ENDS:]))

    def add_start(self) -> None:
        """Add the term, the vote and the log with which a member starts, and its promise not to vote."""
        state = self._step.after
        is_restart = self._step.before is not state
        importance = Importance.MILESTONE if is_restart else Importance.ROUTINE
        vote = self._member(state.voted_for) if state.voted_for else "nobody"
        template = f"{'restarts' if is_restart else 'starts'} in term {{}} (voted for {{}})"
        self.add(template, Component.ELECTION, importance, state.current_term, vote)
        template = "with its log up to entry {}, of which {} are committed and {} applied"
        indexes = (state.log.last_index, state.commit_index, state.applied_index)
        self.add(template, Component.REPLICATION, importance, *indexes)
        self.objects.append(ObjectId.component(Component.STORAGE, self._step.host))
        if state.lease_guard:
            milliseconds = state.lease_guard * state.config.tick_ms
            self.add("will not vote for {} ms", Component.READS, importance, milliseconds)

    def add_election(self) -> None:
        """Add a new role, term or leader, and each rule by which the step has rejected something."""
        _, _, _, effects, before, after = self._step
        if (before.role, before.current_term) != (after.role, after.current_term):
            # A leader that yields to a higher term is followed by the line of its successor.
            loses_quorum = before.role == raft.Role.LEADER and before.current_term == after.current_term
            changes_leader = after.role == raft.Role.LEADER or loses_quorum
            importance = Importance.MILESTONE if changes_leader else Importance.NOTABLE
            template = f"becomes {_ROLES[after.role]} in term {{}}"
            if before.role == raft.Role.LEADER:
                template = f"steps down to {_ROLES[after.role]} in term {{}}"
            self.add(template, Component.ELECTION, importance, after.current_term)
        elif before.leader_id != after.leader_id:
            leader = self._member(after.leader_id) if after.leader_id else "nobody"
            self.add("follows {}", Component.ELECTION, Importance.NOTABLE, leader)
        for rejection in effects.rejections:
            topic, _, _ = rejection.rule.partition("/")
            component = _COMPONENT_OF_RULES.get(topic, Component.REPLICATION)
            is_routine = rejection.rule in _ROUTINE_RULES
            importance = Importance.ROUTINE if is_routine else Importance.NOTABLE
            self.add(f"applies the rule {rejection.rule}", component, importance)

    def add_log(self) -> None:
        """Add the entries that the step deletes, appends, has on disk or commits, and dropped proposals."""
        _, _, _, effects, before, after = self._step
        first_new = effects.entries[0].index if effects.entries else after.log.last_index + 1
        if first_new <= before.log.last_index:
            self._add_entries("deletes {}", first_new, before.log.last_index, Importance.NOTABLE)
        if effects.entries:
            self._add_entries("appends {}", first_new, effects.entries[-1].index, Importance.ROUTINE)
        if after.persisted_index > before.persisted_index and isinstance(self._step.event, raft.Persisted):
            first = before.persisted_index + 1
            self._add_entries("has {} on disk", first, after.persisted_index, Importance.ROUTINE)
        if after.commit_index > before.commit_index:
            self._add_entries("commits {}", before.commit_index + 1, after.commit_index, Importance.ROUTINE)
            last = after.commit_index
            is_in_log = after.log.base_index <= last <= after.log.last_index
            # Point out the commit of an entry from another term, as in figure 8 of the Raft paper.
            if is_in_log and after.log.term_at(last) != after.current_term:
                template = "of term {} while in term {}"
                terms = (after.log.term_at(last), after.current_term)
                self.add(template, Component.REPLICATION, Importance.NOTABLE, *terms)
        if effects.dropped:
            self.add("drops {} proposals", Component.PROPOSALS, Importance.NOTABLE, len(effects.dropped))

    def add_reads(self) -> None:
        _, _, event, effects, _, after = self._step
        if effects.reads:
            template = "allows a read at entry {} (it has applied {})"
            indexes = (effects.reads[-1].read_index, after.applied_index)
            self.add(template, Component.READS, Importance.ROUTINE, *indexes)
        elif isinstance(event, raft.ReadIndex) and not effects.dropped_reads:
            self.add("waits for a read index", Component.READS)
        if effects.dropped_reads:
            self.add("drops a read", Component.READS, Importance.NOTABLE)

    def add_snapshots_and_membership(self) -> None:
        """Add a snapshot's installation, a compaction of the log, and a new or appended configuration."""
        _, _, event, effects, before, after = self._step
        if effects.install is not None:
            template = "begins to install the snapshot of entry {}"
            self.add(template, Component.SNAPSHOTS, Importance.NOTABLE, effects.install.index)
        if isinstance(event, raft.SnapshotInstalled):
            template = "has installed the snapshot of entry {}"
            self.add(template, Component.SNAPSHOTS, Importance.MILESTONE, event.index)
        elif after.log.base_index > before.log.base_index:
            template = "discards its log up to entry {}"
            self.add(template, Component.SNAPSHOTS, Importance.ROUTINE, after.log.base_index)
        if after.configuration != before.configuration:
            groups = {
                "voters": after.configuration.voters,
                "outgoing voters": after.configuration.outgoing,
                "learners": after.configuration.learners,
            }
            text = "; ".join(
                f"{name} {' '.join(sorted(map(self._member, ids)))}" for name, ids in groups.items() if ids
            )
            self.add("now has {}", Component.MEMBERSHIP, Importance.NOTABLE, text)
        if any(entry.kind == raft.EntryKind.CONF_CHANGE for entry in effects.entries):
            self.add("including a configuration change", Component.MEMBERSHIP, Importance.NOTABLE)

    def add_messages(self) -> None:
        effects = self._step.effects
        for messages, when in (
            (effects.send, "immediately"),
            (effects.send_after_persist, "after its fsync"),
        ):
            for message in messages:
                self._add_message(message, when)

    def _add_message(self, message: raft.Message, when: str) -> None:
        """Add a sent message, if it is of a kind that the story needs. ``when`` relates it to the fsync."""
        receiver = self._member(message.to)
        notable = Importance.NOTABLE
        match message:
            case raft.VoteReply(vote_granted=True, pre_vote=True):
                self.add("grants {} a pre-vote", Component.ELECTION, notable, receiver)
            case raft.VoteReply(vote_granted=True):
                template = f"votes for {{}} in term {{}} {when} (its own log ends at {{}} of term {{}})"
                log = self._step.after.log
                values = (receiver, message.term, log.last_index, log.term_at(log.last_index))
                self.add(template, Component.ELECTION, notable, *values)
            case raft.AppendReply(success=True) if self._step.effects.entries or when == "immediately":
                template = f"acknowledges up to entry {{}} {when}"
                self.add(template, Component.REPLICATION, Importance.ROUTINE, message.match_index)
                self.objects.append(ObjectId.entry(message.match_index))
            case raft.HeartbeatReply() if message.promise_ms:
                template = "promises {} not to vote for {} ms"
                self.add(template, Component.READS, Importance.ROUTINE, receiver, message.promise_ms)
            case raft.ReadIndexReply():
                template = "confirms entry {} as the read index of {}"
                self.add(template, Component.READS, Importance.ROUTINE, message.read_index, receiver)
            case raft.ProposeRequest():
                count = len(message.entries) + len(message.conf_changes)
                self.add(
                    "forwards {} proposals to {}", Component.PROPOSALS, Importance.ROUTINE, count, receiver
                )
            case raft.SnapshotRequest():
                template = "sends {} the snapshot of entry {}"
                self.add(template, Component.SNAPSHOTS, notable, receiver, message.meta.index)
            case raft.TimeoutNow():
                self.add("transfers its leadership to {}", Component.ELECTION, notable, receiver)


#: By the first part of a rule's name (``core.raft.rejections``). The other rules concern replication.
_COMPONENT_OF_RULES: Final = {
    "term": Component.ELECTION,
    "vote": Component.ELECTION,
    "election": Component.ELECTION,
    "transfer": Component.ELECTION,
    "read": Component.READS,
    "propose": Component.PROPOSALS,
    "snapshot": Component.SNAPSHOTS,
    "conf": Component.MEMBERSHIP,
}
#: A healthy cluster applies these all the time, because a quorum responds before the other members.
_ROUTINE_RULES: Final = frozenset(("message/late-reply", "append/old-ack", "read/old-round"))


def _describe_input(event: raft.Message | raft.Event, member: Callable[[int], str]) -> str:
    """Return text such as "AppendEntries from n1 (term 2, after entry 7, commit 6)".

    Return "" for a report of the driver, which the changes of the step imply.
    """
    match event:
        case raft.Tick():
            return "a tick"
        case raft.Persisted() | raft.Applied() | raft.SnapshotInstalled() | raft.SnapshotReady():
            return ""  # the changes imply it
        case raft.Propose() | raft.ProposeConfChange() | raft.ReadIndex() | raft.TransferLeader():
            return "its own request"
        case raft.SnapshotSent() | raft.Unreachable() | raft.MemberDown():
            return f"{type(event).__name__} {member(event.member)}"
        case raft.Receive():
            return _describe_input(event.message, member)
    name, details = _describe_message(event)
    return f"{name} from {member(event.sender)} ({', '.join([f'term {event.term}', *details])})"


def _describe_message(message: raft.Message) -> tuple[str, list[str]]:
    """Return the name of a message, as in the Raft paper where it has one, and phrases for its fields."""
    match message:
        case raft.VoteRequest():
            log = f"log ends at {message.last_log_index} of term {message.last_log_term}"
            name = "PreVote" if message.pre_vote else "RequestVote"
            return name, [log, "forced"] if message.forced else [log]
        case raft.VoteReply():
            name = "pre-vote" if message.pre_vote else "vote"
            return f"a {name}" if message.vote_granted else f"a rejected {name}", []
        case raft.AppendRequest():
            position = f"{len(message.entries)} new after entry {message.prev_log_index}"
            return "AppendEntries", [position, f"commit {message.leader_commit}"]
        case raft.AppendReply(success=True):
            return "an acknowledgment", [f"up to entry {message.match_index}"]
        case raft.AppendReply():
            return "a rejection", [f"after entry {message.prev_log_index}", f"hint {message.hint_index}"]
        case raft.HeartbeatRequest():
            return "a heartbeat", [f"commit {message.leader_commit}"] if message.leader_commit else []
        case raft.HeartbeatReply():
            return "a heartbeat response", [f"read round {message.context}"] if message.context else []
        case raft.SnapshotRequest():
            return "InstallSnapshot", [f"entry {message.meta.index}"]
    return type(message).__name__, []
