"""Describe a step of the Raft core by what it has changed and sent, and by its input.

The lines of a story and the violation of a rule use the same words.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from typing import Final, NamedTuple

from msgspec.structs import replace

from tercet.core.raft import types as raft
from tercet.core.raft.state import RaftState
from tercet.core.trace import Raised

from ..common.objects import Component, ObjectId
from ..recording.timeline import Importance, StepEvent

_ROLES: Final = ("follower", "pre-candidate", "candidate", "leader")
#: Of a longer span of entries, only this many at each end become objects.
_SPAN_ENDS: Final = 32


class RecordedStep(NamedTuple):
    """One step of a member.

    The start of a member counts as a step whose ``event`` is None. At a restart, ``before`` is the last state
    of the previous process. At the first start, it is the same object as ``after``.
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
    changes.add_all()
    if not changes.texts:
        return None
    message = step.event.message if isinstance(step.event, raft.Receive) else step.event
    # A step that is not routine, such as a rejection, also concerns the entry of the consistency check.
    is_routine = changes.importance == Importance.ROUTINE
    if isinstance(message, raft.AppendRequest | raft.AppendReply) and not is_routine:
        changes.objects.append(ObjectId.entry(message.prev_log_index))
    if isinstance(message, raft.HeartbeatRequest) and step.after.commit_index == step.before.commit_index:
        # The text omits a commit index of 0, so heartbeats with the same effect get equal lines.
        message = replace(message, leader_commit=0)
    return StepEvent(
        at=step.at,
        host=step.host,
        changes=", ".join(changes.texts),
        cause="" if message is None else _describe_input(message, member),
        pattern=" ".join([type(message).__name__, *changes.patterns]),
        importance=changes.importance,
        objects=tuple(dict.fromkeys(changes.objects)),
    )


def describe_wrong_step(step: RecordedStep, component: Component) -> str:
    """Describe a step that has broken a rule of ``component``, and the state on which it had to decide."""
    assert step.event is not None
    changes = _Changes(step, str)
    changes.add_all()
    results = ", ".join([*changes.texts, *_minor_results(step)]) or "no change"
    cause = _describe_input(step.event, str) or step.event
    return f"{results}; on {cause}. It had {', '.join(_preconditions(step.before, component))}"


def component_of_rule(rule: str) -> Component:
    """Return the component of a rule of the core, such as "vote/log", or of a check, such as "vote (5.2)"."""
    topic, *_ = re.split(r"/| \(", rule)
    return _COMPONENT_OF_RULES.get(topic, Component.REPLICATION)


class _Changes:
    """Collects the phrases that describe one step, with their objects and their highest importance."""

    def __init__(self, step: RecordedStep, member: Callable[[int], str]) -> None:
        self.texts: list[str] = []
        self.patterns: list[str] = []  # the texts without their values
        self.objects: list[ObjectId] = []
        self.importance = Importance.ROUTINE
        self._step = step
        self._member_name = member

    def add(
        self,
        template: str,
        component: Component,
        importance: Importance = Importance.ROUTINE,
        *values: object,
    ) -> None:
        """Add a phrase about a component of the step's member. ``template`` has a ``{}`` for each value."""
        self.texts.append(template.format(*values))
        self.patterns.append(template)
        self.objects.append(ObjectId.component(component, self._step.host))
        self.importance = max(self.importance, importance)

    def _add_entries(self, template: str, first: int, last: int, importance: Importance) -> None:
        span = f"entry {first}" if first == last else f"entries {first}-{last}"
        self.add(template, Component.REPLICATION, importance, span)
        indexes = range(first, last + 1)
        self.objects += map(ObjectId.entry, (*indexes[:_SPAN_ENDS], *indexes[-_SPAN_ENDS:]))

    def add_all(self) -> None:
        """Add everything of interest that the step has done."""
        effects = self._step.effects
        if self._step.event is None:
            self._add_start()
        elif isinstance(effects, Raised):
            self._add_error(effects.error)
        else:
            self._add_new_role_or_leader()
            self._add_rejections()
            self._add_log_changes()
            self._add_commit()
            if effects.dropped:
                self.add("drops {} proposals", Component.PROPOSALS, Importance.NOTABLE, len(effects.dropped))
            self._add_reads()
            self._add_snapshots()
            self._add_membership()
            for message in effects.send:
                self._add_message(message, waits_for_fsync=False)
            for message in effects.send_after_persist:
                self._add_message(message, waits_for_fsync=True)

    def _add_error(self, error: str) -> None:
        """Add the exception that the step has raised, with names in place of the members' IDs."""
        for member_id in self._step.after.configuration.members:
            error = error.replace(f"{member_id:x}", self._member_name(member_id))
        self.add("raises an error: {}", Component.REPLICATION, Importance.MILESTONE, error)

    def _add_start(self) -> None:
        """Add the term, the vote and the log with which a member starts, and its promise not to vote."""
        state = self._step.after
        is_restart = self._step.before is not state
        importance = Importance.MILESTONE if is_restart else Importance.ROUTINE
        vote = self._member_name(state.voted_for) if state.voted_for else "nobody"
        verb = "restarts" if is_restart else "starts"
        template = verb + " in term {} (voted for {})"
        self.add(template, Component.ELECTION, importance, state.current_term, vote)
        template = "with its log up to entry {}, of which {} are committed and {} applied"
        indexes = (state.log.last_index, state.commit_index, state.applied_index)
        self.add(template, Component.REPLICATION, importance, *indexes)
        self.objects.append(ObjectId.component(Component.STORAGE, self._step.host))
        if state.lease_guard:
            milliseconds = state.lease_guard * state.config.tick_ms
            self.add("will not vote for {} ms", Component.READS, importance, milliseconds)

    def _add_new_role_or_leader(self) -> None:
        """Add a new role or term of the member, or else the new leader that it follows."""
        before = self._step.before
        after = self._step.after
        has_new_term = before.current_term != after.current_term
        if has_new_term or before.role != after.role:
            was_leader = before.role == raft.Role.LEADER
            # A leader that yields to a higher term is no milestone, because its successor's election is one.
            has_lost_quorum = was_leader and not has_new_term
            is_milestone = after.role == raft.Role.LEADER or has_lost_quorum
            importance = Importance.MILESTONE if is_milestone else Importance.NOTABLE
            verb = "steps down to" if was_leader else "becomes"
            template = f"{verb} {_ROLES[after.role]} in term {{}}"
            self.add(template, Component.ELECTION, importance, after.current_term)
        elif before.leader_id != after.leader_id:
            leader = self._member_name(after.leader_id) if after.leader_id else "nobody"
            self.add("follows {}", Component.ELECTION, Importance.NOTABLE, leader)

    def _add_rejections(self) -> None:
        """Add each rule, such as "append/old-ack", by which the step has rejected or ignored something."""
        for rejection in self._step.effects.rejections:
            importance = Importance.ROUTINE if rejection.rule in _ROUTINE_RULES else Importance.NOTABLE
            self.add(f"applies the rule {rejection.rule}", component_of_rule(rejection.rule), importance)

    def _add_log_changes(self) -> None:
        """Add the entries that the step deletes or appends, and those that have reached the disk."""
        before = self._step.before
        after = self._step.after
        new_entries = self._step.effects.entries
        # Any old entry from this index on has been overwritten or truncated.
        first_new_index = new_entries[0].index if new_entries else after.log.last_index + 1
        if first_new_index <= before.log.last_index:
            self._add_entries("deletes {}", first_new_index, before.log.last_index, Importance.NOTABLE)
        if new_entries:
            self._add_entries("appends {}", first_new_index, new_entries[-1].index, Importance.ROUTINE)
        if after.persisted_index > before.persisted_index and isinstance(self._step.event, raft.Persisted):
            first_persisted = before.persisted_index + 1
            self._add_entries("has {} on disk", first_persisted, after.persisted_index, Importance.ROUTINE)

    def _add_commit(self) -> None:
        """Add the entries that the step commits."""
        after = self._step.after
        first_index = self._step.before.commit_index + 1
        last_index = after.commit_index
        if last_index < first_index:
            return
        self._add_entries("commits {}", first_index, last_index, Importance.ROUTINE)
        # Point out the commit of an entry from another term, as in figure 8 of the Raft paper.
        is_in_log = after.log.base_index <= last_index <= after.log.last_index
        if is_in_log and after.log.term_at(last_index) != after.current_term:
            terms = (after.log.term_at(last_index), after.current_term)
            self.add("of term {} while in term {}", Component.REPLICATION, Importance.NOTABLE, *terms)

    def _add_reads(self) -> None:
        """Add that the step allows a linearizable read, lets one wait for its read index, or drops one."""
        effects = self._step.effects
        if effects.reads:
            template = "allows a read at entry {} (it has applied {})"
            indexes = (effects.reads[-1].read_index, self._step.after.applied_index)
            self.add(template, Component.READS, Importance.ROUTINE, *indexes)
        elif isinstance(self._step.event, raft.ReadIndex) and not effects.dropped_reads:
            self.add("waits for a read index", Component.READS)
        if effects.dropped_reads:
            self.add("drops a read", Component.READS, Importance.NOTABLE)

    def _add_snapshots(self) -> None:
        """Add the start or the end of a snapshot's installation, or a truncation of the log's start."""
        step = self._step
        if step.effects.install is not None:
            template = "begins to install the snapshot of entry {}"
            self.add(template, Component.SNAPSHOTS, Importance.NOTABLE, step.effects.install.index)
        if isinstance(step.event, raft.SnapshotInstalled):
            template = "has installed the snapshot of entry {}"
            self.add(template, Component.SNAPSHOTS, Importance.MILESTONE, step.event.index)
        elif step.after.log.base_index > step.before.log.base_index:
            template = "discards its log up to entry {}"
            self.add(template, Component.SNAPSHOTS, Importance.ROUTINE, step.after.log.base_index)

    def _add_membership(self) -> None:
        """Add a new configuration, and whether the appended entries include a configuration change."""
        configuration = self._step.after.configuration
        if configuration != self._step.before.configuration:
            ids_by_role = {
                "voters": configuration.voters,
                "outgoing voters": configuration.outgoing,
                "learners": configuration.learners,
            }
            phrases = []
            for role, member_ids in ids_by_role.items():
                if member_ids:
                    names = sorted(map(self._member_name, member_ids))
                    phrases.append(" ".join([role, *names]))
            self.add("now has {}", Component.MEMBERSHIP, Importance.NOTABLE, "; ".join(phrases))
        if any(entry.kind == raft.EntryKind.CONF_CHANGE for entry in self._step.effects.entries):
            self.add("including a configuration change", Component.MEMBERSHIP, Importance.NOTABLE)

    def _add_message(self, message: raft.Message, *, waits_for_fsync: bool) -> None:
        """Add a message that the step sends, if it is of a kind that the story needs."""
        when = "after its fsync" if waits_for_fsync else "immediately"
        receiver = self._member_name(message.to)
        notable = Importance.NOTABLE
        match message:
            case raft.VoteReply(vote_granted=True, pre_vote=True):
                self.add("grants {} a pre-vote", Component.ELECTION, notable, receiver)
            case raft.VoteReply(vote_granted=True):
                template = f"votes for {{}} in term {{}} {when} (its own log ends at {{}} of term {{}})"
                log = self._step.after.log
                values = (receiver, message.term, log.last_index, log.term_at(log.last_index))
                self.add(template, Component.ELECTION, notable, *values)
            case raft.AppendReply(success=True) if self._step.effects.entries or not waits_for_fsync:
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


#: By the first part of a rule's name. The other rules concern replication.
_COMPONENT_OF_RULES: Final = {
    "term": Component.ELECTION,
    "vote": Component.ELECTION,
    "pre-vote": Component.ELECTION,
    "election": Component.ELECTION,
    "transfer": Component.ELECTION,
    "read": Component.READS,
    "leader lease": Component.READS,
    "propose": Component.PROPOSALS,
    "snapshot": Component.SNAPSHOTS,
    "conf": Component.MEMBERSHIP,
    "membership": Component.MEMBERSHIP,
}
#: A healthy cluster applies these all the time, because a quorum responds before the other members.
_ROUTINE_RULES: Final = frozenset(("message/late-reply", "append/old-ack", "read/old-round"))


def _describe_input(event: raft.Message | raft.Event, member: Callable[[int], str]) -> str:
    """Return text such as "AppendEntries from n1 (term 2, after entry 7, commit 6)".

    Return "" for a report of the driver, such as a finished fsync, because the step's changes imply it.
    """
    match event:
        case raft.Tick():
            return "a tick"
        case raft.Persisted() | raft.Applied() | raft.SnapshotInstalled() | raft.SnapshotReady():
            return ""
        case raft.Propose() | raft.ProposeConfChange() | raft.ReadIndex() | raft.TransferLeader():
            return "its own request"
        case raft.SnapshotSent() | raft.Unreachable() | raft.MemberDown():
            return f"{type(event).__name__} {member(event.member)}"
        case raft.Receive():
            return _describe_input(event.message, member)
    name, details = _describe_message(event)
    fields = ", ".join([f"term {event.term}", *details])
    return f"{name} from {member(event.sender)} ({fields})"


def _describe_message(message: raft.Message) -> tuple[str, list[str]]:
    """Return the name of a message, as in the Raft paper where it has one, and phrases for its fields."""
    match message:
        case raft.VoteRequest():
            log = f"log ends at {message.last_log_index} of term {message.last_log_term}"
            name = "PreVote" if message.pre_vote else "RequestVote"
            details = [log, "forced"] if message.forced else [log]
            return name, details
        case raft.VoteReply():
            vote = "pre-vote" if message.pre_vote else "vote"
            name = f"a {vote}" if message.vote_granted else f"a rejected {vote}"
            return name, []
        case raft.AppendRequest():
            position = f"{len(message.entries)} new after entry {message.prev_log_index}"
            return "AppendEntries", [position, f"commit {message.leader_commit}"]
        case raft.AppendReply(success=True):
            return "an acknowledgment", [f"up to entry {message.match_index}"]
        case raft.AppendReply():
            return "a rejection", [f"after entry {message.prev_log_index}", f"hint {message.hint_index}"]
        case raft.HeartbeatRequest():
            details = [f"commit {message.leader_commit}"] if message.leader_commit else []
            return "a heartbeat", details
        case raft.HeartbeatReply():
            details = [f"read round {message.context}"] if message.context else []
            return "a heartbeat response", details
        case raft.SnapshotRequest():
            return "InstallSnapshot", [f"entry {message.meta.index}"]
    return type(message).__name__, []


def _minor_results(step: RecordedStep) -> Iterator[str]:
    """Yield what a rule can be about, although it is too frequent for the lines of a story."""
    old = step.before.leadership
    new = step.after.leadership
    if old is not None and new is not None:
        old_matches = {peer.node_id: peer.match_index for peer in old.progress}
        for peer in new.progress:
            if peer.match_index != old_matches.get(peer.node_id, 0):
                yield f"sets the match index of {peer.node_id} to {peer.match_index}"
        if old.lease is not None and new.lease is not None and old.lease.end != new.lease.end:
            yield f"now has a lease for {new.lease.end - new.lease.now} ticks"
    if step.effects.committed:
        yield f"releases the entries up to {step.effects.committed[-1].index}"
    # A leader sends similar messages to all followers, so the first one stands for them.
    for message in (*step.effects.send[:1], *step.effects.send_after_persist[:1]):
        name, details = _describe_message(message)
        yield f"sends {name} to {message.to} ({', '.join([f'term {message.term}', *details])})"


def _preconditions(state: RaftState, component: Component) -> Iterator[str]:
    """Yield a phrase for each part of the state before a step on which the rules of ``component`` depend."""
    log = state.log
    leadership = state.leadership
    yield f"entries up to {log.last_index} of term {log.last_term}"
    yield f"commit index {state.commit_index} of term {log.term_at(state.commit_index)}"
    changes = log.changes(max(state.applied_index, log.base_index) + 1, log.last_index)
    if changes:
        yield f"unapplied configuration changes: {len(changes)}"
    if state.configuration.outgoing:
        yield f"voters {list(state.configuration.voters)} and {list(state.configuration.outgoing)}"
    if leadership is None:
        if component in (Component.ELECTION, Component.READS):
            yield f"votes from {list(state.granted)}"
            yield f"no message from a leader for {state.election_elapsed} ticks"
            yield f"a promise not to vote for {state.lease_guard} ticks"
        return
    followers = [peer for peer in leadership.progress if peer.node_id != state.config.node_id]
    if component != Component.READS:
        yield f"match indexes ({', '.join(f'{peer.node_id}: {peer.match_index}' for peer in followers)})"
        return
    yield f"last sent round {leadership.read_round}"
    yield f"confirmed rounds ({', '.join(f'{peer.node_id}: {peer.acked_round}' for peer in followers)})"
    if leadership.lease is not None:
        yield f"a lease for {max(0, leadership.lease.end - leadership.lease.now)} ticks"


def entries_of_step(
    before: RaftState, event: object, effects: raft.Effects, after: RaftState
) -> list[ObjectId]:
    """Return the entries at which a step has changed the log or an index, or that its message refers to."""
    indexes = [entry.index for entry in effects.entries[:1]]
    if after.log.last_index < before.log.last_index:
        indexes.append(after.log.last_index + 1)
    if after.commit_index != before.commit_index:
        indexes.append(after.commit_index)
    if after.persisted_index != before.persisted_index:
        indexes.append(after.persisted_index)
    message = event.message if type(event) is raft.Receive else None
    if type(message) is raft.AppendRequest:
        indexes.append(message.prev_log_index)
    elif type(message) is raft.AppendReply:
        indexes.append(message.match_index if message.success else message.prev_log_index)
    return [ObjectId.entry(index) for index in dict.fromkeys(indexes) if index]
