"""The view model of the player: each step's state changes, and when each message was in flight.

Pure: takes a ``Trace`` and returns plain values. States come from replaying the trace through the core. If
the replay of a node diverges (``verify`` reports why), its state is derived from the recorded effects alone.

Cut links, crashed nodes and disabled rules come from the trace's ``Conditions``, and messages from
``MessageTracker``. What-if branches start from the same two sources.
"""

from __future__ import annotations

import re
from contextlib import ExitStack
from typing import Any, NamedTuple

import msgspec

from tercet.core.raft import (
    AppendReply,
    AppendRequest,
    Applied,
    Configuration,
    Event,
    MemberDown,
    ProposeConfChange,
    RaftState,
    Receive,
    Rejection,
    Role,
    SnapshotInstalled,
    SnapshotMeta,
    SnapshotReady,
    SnapshotSent,
    Tick,
    TransferLeader,
    Unreachable,
    VoteReply,
    VoteRequest,
)
from tercet.core.raft.types import Effects, HeartbeatReply, HeartbeatRequest
from tercet.core.trace import Conditions, Note, Record, Replay, Start, Step, Trace
from tercet.sim.model.lab import LAB_WORLD
from tercet.sim.model.transcript.messages import TRANSCRIPT_WORLD, MessageTracker

from ..ablations import without
from ..i18n import Phrase, extract_numbers
from .commentary import (
    ClientResponses,
    is_awaited_acknowledgment,
    kept_entries,
    missing_entry,
    progress,
    request_handling,
    waiting_for_disk,
)
from .describe import consequences, event_text, message_text, range_text, rejection_text
from .differences import differences
from .entry_labels import entry_label
from .evidence import rejected_request, restart_losses
from .lab_steps import LabSteps, is_own_message, lab_message_text
from .notes import change_text, note_text, with_member_names

__all__ = ["CutLink", "InFlightMessage", "StepView", "View", "view_of"]

QUIET = 0
MESSAGES_ONLY = 1
STATE_CHANGE = 2
MILESTONE = 3
VOTER = 0
LEARNER = 1
NON_MEMBER = 2

#: The state tracked per node. ``base`` is the index of the last entry covered by its snapshot.
_FACTS = ("role", "term", "vote", "leader", "commit", "applied", "base", "seat", "joint")


class InFlightMessage(msgspec.Struct, frozen=True):
    """A message in flight. ``sender`` and ``to`` index the list of nodes; steps are 0-based."""

    sender: int
    to: int
    left: int  # the step that sent it
    arrived: int  # the step that received it; -1 if none
    kind: str  # vote, append, beat, read, propose, own (a student's class); replies end with "+"
    text: Phrase
    lost: int = -1  # the step that reports its loss; -1 if none
    pending: bool = False  # counts as in flight when the trace ends


class CutLink(NamedTuple):
    """A link that delivers nothing from ``sender`` to ``to``, which index the list of nodes."""

    sender: int
    to: int
    both_ways: bool  # the other direction is also cut, and is not listed separately


class StepView(msgspec.Struct, frozen=True, omit_defaults=True):
    """One trace record. ``change`` holds the changed state of its node, keyed as in ``_Node.facts``."""

    time_ns: int
    node: int  # index in the list of nodes; -1 if the record has no node
    kind: str  # tick, receive, propose, read, persisted, applied, start, or a note's kind
    weight: int = 0  # 0 invisible, 1 messages only, 2 state change, 3 role, term, fault or restart
    title: Phrase = "tick"
    details: tuple[Phrase, ...] = ()
    rejections: tuple[tuple[Phrase, str], ...] = ()  # rejections, as (explanation, source)
    change: dict[str, Any] = {}
    flight: int = -1  # index of the message received or lost
    mismatch: str = ""
    downs: tuple[int, ...] = ()  # nodes that crashed
    cuts: tuple[CutLink, ...] | None = None  # the cut links after this step; None if unchanged
    stalls: tuple[tuple[int, str], ...] | None = None  # likewise, nodes with "process" or a held component
    queue: tuple[int, ...] = ()  # the messages in flight in delivery order, if this step reorders them
    differences: tuple[str, ...] = ()  # from the Raft paper
    disabled_rules: tuple[str, ...] | None = None  # after this step; None if unchanged


class View(msgspec.Struct, frozen=True):
    """All data that the player draws."""

    title: Phrase
    facts: tuple[tuple[str, Phrase], ...]
    nodes: tuple[tuple[str, str], ...]  # name and hexadecimal ID
    steps: tuple[StepView, ...]
    flights: tuple[InFlightMessage, ...]
    origin_ns: int = 0  # the time that is shown as 0
    has_gaps: bool = False  # a member without steps may be running, and a log without its start may be whole


class _Node:
    """The state of one node while the view is built."""

    def __init__(self, index: int, node_id: int) -> None:
        self.index = index
        self.node_id = node_id
        self.state: RaftState | None = None  # None if the replay diverged
        self.up = False
        self.known = dict.fromkeys(_FACTS, 0)
        self.last_index = 0
        self.clock = (0, 0)
        self.unsynced = 0  # the first index that a stalled disk lacks; 0 if none
        self.changes: list[int] = []  # the indexes of the configuration changes that it has not applied
        self.configuration: Configuration | None = None  # the last one that a step's ``change`` has listed

    def facts(self, effects: Effects, event: Event) -> dict[str, int]:
        """Return the node's current state from the replay or, if that diverged, from the effects."""
        state = self.state
        if state is not None:
            return {
                "role": int(state.role), "term": state.current_term, "vote": state.voted_for,
                "leader": state.leader_id, "commit": state.commit_index, "applied": state.applied_index,
                "base": state.log.base_index, "seat": _membership(self.node_id, state.configuration),
                "joint": int(bool(state.configuration.outgoing)),
            }  # fmt: skip
        now = dict(self.known)
        if effects.hard_state is not None:
            now["term"], now["vote"] = effects.hard_state.current_term, effects.hard_state.voted_for
            now["commit"] = max(now["commit"], effects.hard_state.commit_index)
        if effects.soft_state is not None:
            soft = effects.soft_state
            now["role"], now["leader"], now["term"] = int(soft.role), soft.leader_id, soft.current_term
        if effects.committed:
            now["commit"] = max(now["commit"], effects.committed[-1].index)
        if effects.install is not None:
            now["base"], now["commit"] = effects.install.index, max(now["commit"], effects.install.index)
        if effects.configuration is not None:
            now["seat"] = _membership(self.node_id, effects.configuration)
        if isinstance(event, SnapshotReady):
            now["base"] = max(now["base"], event.release)
        elif isinstance(event, Applied | SnapshotInstalled):
            now["applied"] = max(now["applied"], event.index)
        return now

    def deleted_indexes(self, effects: Effects) -> range:
        """Return the indexes that a step has deleted from the end of the log, before ``last_index`` moves."""
        if not effects.entries or effects.install is not None:  # a snapshot has a phrase of its own
            return range(0)
        return range(effects.entries[0].index, self.last_index + 1)


def _membership(node: int, configuration: Configuration | SnapshotMeta) -> int:
    """Return the node's membership status: ``VOTER``, ``LEARNER`` or ``NON_MEMBER``."""
    if node in configuration.voters or node in configuration.outgoing:
        return VOTER
    return LEARNER if node in configuration.learners else NON_MEMBER


def view_of(trace: Trace, *, title: str = "", shared: int | None = None) -> View:
    """Build the player's view of ``trace``.

    Args:
        shared: For a what-if branch, the last record that it shares with the original run. Later steps also
            report the responses to clients, which a lesson describes in its own words.
    """
    return _ViewBuilder(trace, shared).view(title)


class _ViewBuilder:
    """Builds a view in one pass over a trace."""

    def __init__(self, trace: Trace, shared: int | None) -> None:
        self.trace = trace
        self.shared = len(trace.records) if shared is None else shared
        self.is_transcript = trace.header.world == TRANSCRIPT_WORLD  # also true once a branch has started
        self.responses = ClientResponses()
        self.committed = 0  # the highest commit index that any member of this cluster has had
        self.names = {node: trace.name_of(node) for node in trace.nodes}
        self.ids = sorted(self.names, key=lambda node: _natural(self.names[node]))
        self.nodes = {node: _Node(offset, node) for offset, node in enumerate(self.ids)}
        self.steps: list[StepView] = []
        self.conditions = Conditions()
        self.messages = MessageTracker(trace.header)
        self.drawn: dict[int, int] = {}  # message number -> index in ``View.flights``
        self.is_lab = trace.header.world == LAB_WORLD  # lab servers cannot be replayed through the core
        self.lab_steps = LabSteps(self.name_of)
        self.replay = Replay()
        self.replayed = self.mismatches = 0
        self.verdict = ""  # set if the run failed
        self.is_hypothetical = False  # the remaining steps did not happen
        self.context = ExitStack()  # holds the rules that the transcript disabled

    def name_of(self, node: int) -> str:
        return self.names.get(node) or f"{node:x}"

    def view(self, title: str) -> View:
        with ExitStack() as self.context:
            for position, record in enumerate(self.trace.records):
                self.steps.append(self._record(position, record))
        names = tuple((self.name_of(node), f"{node:x}") for node in self.ids)
        pending = self.messages.pending(self.conditions)
        flights = tuple(self._flight(number, number in pending) for number in self.drawn)
        # Only the checkpoints of a flight recording have sequence 0.
        has_gaps = any(isinstance(record, Step) and record.sequence == 0 for record in self.trace.records)
        steps = tuple(self.steps)
        return View(title or self._title(), self._facts(), names, steps, flights, self._origin(), has_gaps)

    def _origin(self) -> int:
        """Return the time from which the timeline of the test or the campaign counts, in ns."""
        for step in self.steps:
            if step.kind == "origin":
                return step.time_ns
        if self.trace.header.world == "simulated" or not self.steps:
            return 0
        return self.steps[0].time_ns

    def _flight(self, number: int, is_pending: bool) -> InFlightMessage:
        sent = self.messages.sent[number]
        message = sent.message
        kind = "own" if is_own_message(message) else _KINDS[type(message).__name__]
        text = lab_message_text(message) if self.is_lab else message_text(message)
        return InFlightMessage(
            self._index_of(message.sender), self._index_of(message.to), sent.left, sent.arrived,
            kind, text, sent.lost, is_pending,
        )  # fmt: skip

    def _record(self, position: int, record: Record) -> StepView:
        before = self.conditions
        self.conditions = self.conditions.after(record)
        first = len(self.messages.sent)
        flight = self.drawn.get(self.messages.add(record, self.conditions), -1)
        leaving = self.messages.sent[first:]
        for number, sent in enumerate(leaving, first):
            if sent.message.sender in self.nodes and sent.message.to in self.nodes:
                self.drawn[number] = len(self.drawn)
        match record:
            case Note():
                self.is_hypothetical |= record.kind == "hypothetical"
                self.is_transcript |= record.kind == "branch"
                return self._note(record, before, flight)
            case Start():
                return self._start(position, record)
            case Step() if record.error:
                step = self._raising_step(position, record, before, flight)
            case Step():
                step = self._step(position, record, flight, len(leaving))
        if self.is_hypothetical:
            return msgspec.structs.replace(step, title=("hypothetical: {0}", step.title))
        return step

    def _title(self) -> Phrase:
        header = self.trace.header
        if header.seed is None:
            return "{0} members, {1} world", len(self.ids), header.world
        return "{0} members, {1} world, seed {2}", len(self.ids), header.world, header.seed

    def _facts(self) -> tuple[tuple[str, Phrase], ...]:
        header = self.trace.header
        rows: list[tuple[str, Phrase]] = [("world", header.world)]
        if header.seed is not None:
            rows.append(("seed", str(header.seed)))
        if self.verdict:
            rows.append(("verdict", self.verdict))
        replay: Phrase = "matches the production core" if self.replayed else "nothing to replay"
        if self.mismatches:
            replay = "differs from the production core at {0} step(s)", self.mismatches
        # Omit a successful replay for a failed run, where it could be mistaken for a pass.
        if not self.is_lab and (self.mismatches or not self.verdict):
            rows.append(("replay", replay))
        if header.program:
            rows.append(("recorded by", header.program))
        if header.comment:
            rows.append(("comment", header.comment))
        return tuple(rows)

    def _note(self, record: Note, before: Conditions, flight: int) -> StepView:
        now = self.conditions
        crashed = [node for each, node in self.nodes.items() if each in now.down and each not in before.down]
        for node in crashed:
            node.up = False
        downs = tuple(node.index for node in crashed)
        title = note_text(record) if record.text else change_text(before, now, self.name_of)
        details: list[str] = []
        if record.kind == "broken" and self.is_transcript:
            title = with_member_names(title, self.names)
        if record.kind == "reset":  # the members of the new cluster have lost nothing when they start
            self.committed = 0
            for node in self.nodes.values():
                node.state = None
        if record.kind == "verdict":
            self.verdict, *details = record.text.split("\n")
            title = ("verdict: {0}", self.verdict)
        weight = {"client": STATE_CHANGE, "branch": QUIET}.get(record.kind, MILESTONE)
        offset = self._index_of(record.node) if record.node or len(downs) != 1 else downs[0]
        if now.disabled_rules != before.disabled_rules:
            self.context.close()
            for rule in now.disabled_rules:
                self.context.enter_context(without(rule))
        return StepView(
            record.time_ns,
            offset,
            record.kind,
            weight,
            title,
            tuple(details),
            flight=flight,
            downs=downs,
            cuts=None if now.cut == before.cut else self._cuts(),
            stalls=None if (now.paused, now.held) == (before.paused, before.held) else self._stalls(),
            queue=() if record.in_flight is None else self._queue(),
            disabled_rules=None if now.disabled_rules == before.disabled_rules else now.disabled_rules,
        )

    def _queue(self) -> tuple[int, ...]:
        return tuple(self.drawn[number] for number in self.messages.in_flight if number in self.drawn)

    def _cuts(self) -> tuple[CutLink, ...]:
        cut = {(self._index_of(sender), self._index_of(to)) for sender, to in self.conditions.cut}
        links = [CutLink(sender, to, (to, sender) in cut) for sender, to in sorted(cut)]
        return tuple(link for link in links if link.sender < link.to or not link.both_ways)

    def _stalls(self) -> tuple[tuple[int, str], ...]:
        paused = [(self._index_of(node), "process") for node in self.conditions.paused]
        return *paused, *((self._index_of(node), component) for node, component in self.conditions.held)

    def _start(self, position: int, record: Start) -> StepView:
        node = self.nodes[record.node]
        mismatch = self._replay_record(position, record)
        before_restart = node.state
        node.state = self.replay.states.get(record.node)
        node.up = True
        self.lab_steps.started(record)
        self.responses.restart(record.node)
        hard = record.hard_state
        base = 0 if record.snapshot is None or not self.is_lab else record.snapshot.index
        seat = NON_MEMBER if self.is_lab and record.node not in record.config.voters else VOTER
        node.known = {
            "role": 0, "term": hard.current_term, "vote": hard.voted_for, "leader": 0,
            "commit": hard.commit_index if node.state is None else node.state.commit_index,
            "applied": record.applied,
            "base": base if node.state is None else node.state.log.base_index,
            "seat": seat if node.state is None else _membership(record.node, node.state.configuration),
            "joint": 0 if node.state is None else int(bool(node.state.configuration.outgoing)),
        }  # fmt: skip
        entries = (
            record.entries
            if node.state is None
            else node.state.log.entries(node.state.log.base_index + 1, node.state.log.last_index)
        )
        node.last_index = node.known["base"] + len(entries)
        change: dict[str, Any] = {"up": True, **node.known, "cut": node.known["base"]}
        change["vote"], change["leader"] = self._index_of(hard.voted_for), -1
        change["add"] = [(entry.term, entry_label(entry, self.name_of)) for entry in entries]
        self._clock(node, change)
        self._configuration(node, change)
        self._unsynced(node, 0, change)
        self.committed = max(self.committed, node.known["commit"])
        details: tuple[Phrase, ...] = (("empty log, term {0}", hard.current_term),)
        if record.entries:
            details = (("log entries on disk: {0}; term {1}", len(record.entries), hard.current_term),)
        if before_restart is not None and node.state is not None:
            details += tuple(restart_losses(before_restart, node.state, self.name_of))
        return StepView(
            record.time_ns, node.index, "start", MILESTONE, "starts", details, (), change, mismatch=mismatch
        )

    def _step(self, position: int, record: Step, flight: int, sent: int) -> StepView:
        node = self.nodes[record.node]
        mismatch = self._replay_record(position, record)
        earlier = node.state
        node.state = self.replay.states.get(record.node)
        event = record.event
        effects = record.effects
        now = node.facts(effects, event)
        is_apply_held = (record.node, "apply") in self.conditions.held
        if self.is_transcript:
            # A transcript applies entries at once. The record that reports this is not a step of its own.
            now["applied"] = max(now["applied"], node.known["applied"])
            if effects.committed and not is_apply_held:
                now["applied"] = effects.committed[-1].index
        self.committed = max(self.committed, now["commit"])
        deleted = node.deleted_indexes(effects)
        lines = consequences(effects, self.name_of, node.known, now, deleted, is_apply_held)
        reasons, rejections = self._rejections(node, record, now["term"])
        lines += reasons
        change = self._change(node, effects, now)
        different = () if self.is_lab else tuple(differences(record, node.known, now))
        before = node.known
        node.known = now
        weight = self._weight(record, change, sent, lines)
        title = self._headline(record, change)
        if self.is_transcript and earlier is not None:
            notable, further = self._commentary(position, record, earlier, change)
            lines += notable + further
            has_moved_marks = bool(change.keys() & {"applied", "unsynced"})
            if notable or has_moved_marks or is_awaited_acknowledgment(record, node.state or earlier):
                weight = max(weight, STATE_CHANGE)
            if weight > QUIET:
                title = self._transcript_title(record, title)
        if self.is_lab:
            title, lines, is_notable = self.lab_steps.describe(
                record, before["term"], before["role"], now["role"], title, lines
            )
            weight = max(weight, STATE_CHANGE) if is_notable else weight
            if isinstance(event, Receive) and (event.message.sender, record.node) in self.conditions.cut:
                lines = ["sent before the link was cut", *lines]
        if not node.up:  # the trace starts while the node is already running
            node.up = change["up"] = True
        self._clock(node, change)
        self._configuration(node, change)
        return StepView(
            record.time_ns, node.index, type(event).__name__.lower(), weight,
            title, tuple(lines), tuple(rejections), change, flight, mismatch,
            differences=different,
        )  # fmt: skip

    def _commentary(
        self, position: int, record: Step, earlier: RaftState, change: dict[str, Any]
    ) -> tuple[list[Phrase], list[Phrase]]:
        """Return the details that make a transcript's step worth showing, and further ones."""
        node = self.nodes[record.node]
        state = node.state
        if state is None:
            return [], []
        notable = list(request_handling(record, earlier, state, self.name_of))
        is_disk_held = (record.node, "disk") in self.conditions.held
        if is_disk_held or node.unsynced:
            is_behind = state.persisted_index < state.log.last_index
            self._unsynced(node, state.persisted_index + 1 if is_behind else 0, change)
        if is_disk_held and node.unsynced and record.effects.entries:
            notable.append(("its stalled disk lacks {0}", range_text(node.unsynced, state.log.last_index)))
        if is_disk_held:
            notable += waiting_for_disk(earlier, state)
        if change.get("role") == Role.LEADER and not self.conditions.disabled_rules:
            states = {each: other.state for each, other in self.nodes.items() if other.state is not None}
            notable += missing_entry(state, states, self.committed)
        responses = self.responses.after(record, node.known["applied"])
        if position > self.shared:
            notable += responses
        further = [*kept_entries(record, earlier, state), *progress(record, earlier, state, self.name_of)]
        return notable, further

    def _transcript_title(self, record: Step, title: Phrase) -> Phrase:
        """Return a title that also has the term of a response, or the purpose of a tick."""
        if title == "tick":
            has_heartbeats = any(isinstance(sent, HeartbeatRequest) for sent in record.effects.send)
            return "its heartbeat timer expires" if has_heartbeats else "its clock advances by 1 tick"
        message = record.event.message if isinstance(record.event, Receive) else None
        if isinstance(message, VoteReply | AppendReply | HeartbeatReply):
            sender = self.name_of(message.sender)
            return (
                "receives a response of term {0} from {1}: {2}",
                message.term,
                sender,
                message_text(message),
            )
        return title

    def _unsynced(self, node: _Node, index: int, change: dict[str, Any]) -> None:
        """Record the first index that the node's stalled disk lacks, or 0, if it changed."""
        if index != node.unsynced:
            node.unsynced = change["unsynced"] = index

    def _rejections(
        self, node: _Node, record: Step, term: int
    ) -> tuple[list[Phrase], list[tuple[Phrase, str]]]:
        """Return the details that give the values behind a step's rejections, and ``StepView.rejections``.

        ``term`` is the node's term after the step.
        """
        details = []
        rules: list[tuple[Phrase, str]] = []
        for rejection in record.effects.rejections:
            if rejection.rule == "message/late-reply" and term > node.known["term"]:
                # The request is no longer pending only because this response has made the node a follower.
                rules.append(("A member that sees a higher term adopts it as a follower.", "Raft 5.1"))
                continue
            reason = None
            if node.state is not None:
                reason = rejected_request(record.event, rejection.rule, node.state, self.name_of)
            if reason is not None:
                details.append(reason)
            # The core's own detail is a terse note for developers.
            detail = rejection.detail if reason is None and not self.is_transcript else ""
            rules.append(rejection_text(Rejection(rejection.rule, detail), self.name_of))
        return details, rules

    def _raising_step(self, position: int, record: Step, before: Conditions, flight: int) -> StepView:
        node = self.nodes[record.node]
        node.up = False
        error = extract_numbers(record.error)
        if self.is_transcript:
            error = with_member_names(error, self.names)
        stop = ("{0} stops: {1}", self.name_of(record.node), error)
        return StepView(
            record.time_ns,
            node.index,
            "crash",
            MILESTONE,
            event_text(record.event, self.name_of),
            (stop,),
            flight=flight,
            mismatch=self._replay_record(position, record),
            downs=(node.index,),
            stalls=None if self.conditions.held == before.held else self._stalls(),
        )

    def _headline(self, record: Step, change: dict[str, Any]) -> Phrase:
        if isinstance(record.event, Tick):
            # A candidate that campaigns again keeps its role, and a sole voter sends no request.
            sent = record.effects.send + record.effects.send_after_persist
            requests_votes = any(isinstance(message, VoteRequest) for message in sent)
            if requests_votes or change.get("role", Role.FOLLOWER) != Role.FOLLOWER:
                return "its election timeout expires"
        return event_text(record.event, self.name_of)

    def _replay_record(self, position: int, record: Start | Step) -> str:
        """Replay a record through the core. Return the mismatch, or "" if there is none."""
        if self.is_lab:
            return ""
        known = record.node in self.replay.states
        found = self.replay.apply(position, record)
        self.replayed += found is None and known and isinstance(record, Step)
        self.mismatches += found is not None
        return "" if found is None else f"{found.what}: {found.text}"

    def _change(self, node: _Node, effects: Effects, now: dict[str, int]) -> dict[str, Any]:
        change: dict[str, Any] = {name: value for name, value in now.items() if value != node.known[name]}
        for name in ("vote", "leader"):
            if name in change:
                change[name] = self._index_of(now[name])
        if effects.install is not None:
            change["cut"] = node.last_index = effects.install.index
        if effects.entries:
            change["cut"] = effects.entries[0].index - 1
            change["add"] = [(entry.term, entry_label(entry, self.name_of)) for entry in effects.entries]
            node.last_index = effects.entries[-1].index
        return change

    def _index_of(self, node: int) -> int:
        return self.nodes[node].index if node in self.nodes else -1

    def _clock(self, node: _Node, change: dict[str, Any]) -> None:
        """Record the election timer as (elapsed ticks, election timeout) if it changed."""
        state = node.state
        if state is not None:
            leads = state.role == Role.LEADER
            clock = (0, 0) if leads else (state.election_elapsed, state.election_timeout)
            if clock != node.clock:
                node.clock = clock
                change["clock"] = clock

    def _configuration(self, node: _Node, change: dict[str, Any]) -> None:
        """Record the voters and learners that the node knows, and its unapplied changes, for the menus."""
        if node.state is None:
            return
        log = node.state.log
        first = max(node.state.applied_index, log.base_index) + 1
        changes = [entry.index for entry in log.changes(first, log.last_index)]
        if changes != node.changes:
            node.changes = change["changes"] = changes
        if node.state.configuration == node.configuration:
            return
        node.configuration = node.state.configuration
        for name, ids in (("voters", node.configuration.voters), ("learners", node.configuration.learners)):
            change[name] = [self.nodes[each].index for each in ids if each in self.nodes]

    def _weight(self, record: Step, change: dict[str, Any], sent: int, lines: list[Phrase]) -> int:
        if change.keys() & {"role", "term", "leader", "up", "seat", "joint"} or record.effects.install:
            return MILESTONE
        if lines or record.effects.rejections or change.keys() - {"clock", "applied", "base"}:
            return STATE_CHANGE
        if isinstance(record.event, Tick) and not sent:
            return QUIET
        if isinstance(record.event, _ADMIN_EVENTS):
            return STATE_CHANGE
        if isinstance(record.event, Receive):
            message = record.event.message
            beat = isinstance(message, HeartbeatRequest | HeartbeatReply)
            if self.is_lab:  # in figure 2, a heartbeat is an empty AppendEntries
                beat = isinstance(message, AppendRequest) and not message.entries
            return MESSAGES_ONLY if beat or not sent else STATE_CHANGE
        return MESSAGES_ONLY


#: Administrative requests and their results, which are always shown.
_ADMIN_EVENTS = (
    ProposeConfChange
    | TransferLeader
    | SnapshotReady
    | SnapshotInstalled
    | SnapshotSent
    | Unreachable
    | MemberDown
)

_KINDS = {
    "VoteRequest": "vote", "VoteReply": "vote+", "AppendRequest": "append", "AppendReply": "append+",
    "HeartbeatRequest": "beat", "HeartbeatReply": "beat+", "ProposeRequest": "propose",
    "ReadIndexRequest": "read", "ReadIndexReply": "read+", "SnapshotRequest": "snapshot",
    "TransferRequest": "transfer", "TimeoutNow": "transfer",
}  # fmt: skip


def _natural(name: str) -> list[tuple[int, str]]:
    """Return a natural sort key, which orders n2 before n10."""
    return [(int(part), "") if part.isdigit() else (0, part) for part in re.split(r"(\d+)", name)]
