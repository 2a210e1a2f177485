"""The view model of the player: each step's state changes, and when each message was in flight.

Pure: takes a ``Trace`` and returns plain values. States come from replaying the trace through the core. If
the replay of a node diverges (``verify`` reports why), its state is derived from the recorded effects alone.

Cut links, crashed nodes and disabled rules come from the trace's ``Conditions``, and messages from
``MessageTracker``. What-if branches start from the same two sources.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from contextlib import ExitStack
from typing import Any, NamedTuple

import msgspec
from msgspec.structs import replace

from tercet.core.raft import (
    AppendReply,
    AppendRequest,
    Applied,
    Configuration,
    Entry,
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
from tercet.core.trace import Conditions, Note, Record, Replay, Start, Step, Trace, verify
from tercet.sim.model.lab import LAB_WORLD
from tercet.sim.model.transcript.messages import TRANSCRIPT_WORLD, MessageTracker

from ..ablations import planted_in_core, without
from ..i18n import Phrase, extract_numbers
from .commentary import (
    ClientRequest,
    ClientResponses,
    counts,
    is_awaited_acknowledgment,
    is_response,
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

# The values of ``StepView.weight``.
QUIET = 0
MESSAGES_ONLY = 1
STATE_CHANGE = 2
MILESTONE = 3
#: The ``StepView.node`` of a record that concerns no node, and the index of an unknown node.
NO_NODE = -1
# The values of the fact "seat".
VOTER = 0
LEARNER = 1
NON_MEMBER = 2

#: The state tracked per node. "base" is the index of the last entry covered by its snapshot, "seat" its
#: membership status, and "joint" is 1 in a joint configuration.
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
    """One trace record.

    ``change`` holds the changed state of its node, keyed as in ``_FACTS``. If the log changes, "cut" is the
    last index that remains, and "add" has the term and the label of each entry after it.
    """

    time_ns: int
    node: int  # index in the list of nodes, or ``NO_NODE``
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
    client: ClientRequest | None = None  # a transcript's newest request, by node index; None if unchanged


class View(msgspec.Struct, frozen=True):
    """All data that the player draws."""

    title: Phrase
    facts: tuple[tuple[str, Phrase], ...]
    nodes: tuple[tuple[str, str], ...]  # name and hexadecimal ID
    steps: tuple[StepView, ...]
    flights: tuple[InFlightMessage, ...]
    origin_ns: int = 0  # the time that is shown as 0
    has_gaps: bool = False  # a member without steps may be running, and a log without its start may be whole

    def name_at(self, step: StepView) -> str:
        """Return the name of a step's node, or "" if it has none."""
        if step.node == NO_NODE:
            return ""
        name, _ = self.nodes[step.node]
        return name


class _MemberState:
    """The state of one member while the view is built."""

    def __init__(self, index: int, node_id: int) -> None:
        """Create a member that has not started. ``index`` is its position in ``View.nodes``."""
        self.index = index
        self.node_id = node_id
        self.state: RaftState | None = None  # None if the replay diverged
        self.up = False
        self.last_facts = dict.fromkeys(_FACTS, 0)
        self.last_index = 0
        self.clock = (0, 0)  # elapsed ticks and election timeout
        self.first_unsynced_index = 0  # that a stalled disk lacks; 0 if none
        self.unapplied_changes: list[int] = []  # the indexes of those configuration changes
        self.configuration: Configuration | None = None  # the last one that a step's ``change`` has listed

    def facts(self, effects: Effects, event: Event) -> dict[str, int]:
        """Return the facts after a step, from the replayed state or, if that diverged, from the effects."""
        if self.state is not None:
            return facts_of(self.node_id, self.state)
        facts = dict(self.last_facts)
        if effects.hard_state is not None:
            facts["term"] = effects.hard_state.current_term
            facts["vote"] = effects.hard_state.voted_for
            facts["commit"] = max(facts["commit"], effects.hard_state.commit_index)
        if effects.soft_state is not None:
            facts["role"] = int(effects.soft_state.role)
            facts["leader"] = effects.soft_state.leader_id
            facts["term"] = effects.soft_state.current_term
        if effects.committed:
            facts["commit"] = max(facts["commit"], effects.committed[-1].index)
        if effects.install is not None:
            facts["base"] = effects.install.index
            facts["commit"] = max(facts["commit"], effects.install.index)
        if effects.configuration is not None:
            facts["seat"] = _membership(self.node_id, effects.configuration)
        if isinstance(event, SnapshotReady):
            facts["base"] = max(facts["base"], event.release)
        elif isinstance(event, Applied | SnapshotInstalled):
            facts["applied"] = max(facts["applied"], event.index)
        return facts

    def deleted_indexes(self, effects: Effects) -> range:
        """Return the indexes that a step has deleted from the end of the log, before ``last_index`` moves."""
        if not effects.entries or effects.install is not None:  # a snapshot has a phrase of its own
            return range(0)
        return range(effects.entries[0].index, self.last_index + 1)


def facts_of(node_id: int, state: RaftState) -> dict[str, int]:
    """Return the value of each of ``_FACTS`` in a replayed state."""
    return {
        "role": int(state.role),
        "term": state.current_term,
        "vote": state.voted_for,
        "leader": state.leader_id,
        "commit": state.commit_index,
        "applied": state.applied_index,
        "base": state.log.base_index,
        "seat": _membership(node_id, state.configuration),
        "joint": int(bool(state.configuration.outgoing)),
    }


def _membership(node: int, configuration: Configuration | SnapshotMeta) -> int:
    """Return the node's membership status: ``VOTER``, ``LEARNER`` or ``NON_MEMBER``."""
    if node in configuration.voters or node in configuration.outgoing:
        return VOTER
    return LEARNER if node in configuration.learners else NON_MEMBER


def omissions(trace: Trace) -> list[Phrase]:
    """Return a sentence for each real member whose beginning or later steps the trace lacks."""
    phrases: list[Phrase] = []
    for node, term in trace.missing_beginnings().items():
        name = trace.name_of(node)
        if term is None:
            phrases.append(
                ("the trace lacks the start of {0}; record it with --trace, and add its file", name)
            )
        else:
            phrases.append(
                ("the trace lacks the beginning of {0}, whose records start in term {1}", name, term)
            )
    for name in map(trace.name_of, trace.members_with_gaps()):
        phrases.append(
            ("{0} appears to be down, but sends messages: its trace has a gap, or the clocks differ", name)
        )
    return phrases


def view_of(trace: Trace, *, title: str = "", shared: int | None = None) -> View:
    """Build the player's view of ``trace``.

    Args:
        shared: For a what-if branch, the last record that it shares with the original run. Later steps also
            report the responses to clients, which a lesson describes in its own words. They are visible
            if they receive a response or a duplicated message, even one that changes nothing.
    """
    return _ViewBuilder(trace, shared).view(title)


class _ViewBuilder:
    """Builds a view in one pass over a trace."""

    def __init__(self, trace: Trace, shared: int | None) -> None:
        """Order the nodes by name. ``shared`` is as for ``view_of``."""
        self.trace = trace
        self.last_shared_position = len(trace.records) if shared is None else shared
        self.is_transcript = trace.header.world == TRANSCRIPT_WORLD  # also true once a branch has started
        self.responses = ClientResponses()
        self.highest_commit_index = 0  # that any member of this cluster has had
        self.names = {node: trace.name_of(node) for node in trace.nodes}
        self.node_ids = sorted(self.names, key=lambda node: _natural_key(self.names[node]))
        self.nodes = {node: _MemberState(offset, node) for offset, node in enumerate(self.node_ids)}
        self.steps: list[StepView] = []
        self.conditions = Conditions()
        self.messages = MessageTracker(trace.header)
        self.flight_indexes: dict[int, int] = {}  # in ``View.flights``, by message number
        self.duplicated_flights: set[int] = set()  # the indexes of both copies
        self.is_lab = trace.header.world == LAB_WORLD  # lab servers cannot be replayed through the core
        self.lab_steps = LabSteps(self.name_of)
        self.replay = Replay()
        #: The position of the first record of each process that a planted bug changes.
        self.effects_of_bug: set[int] = set()
        if trace.header.planted_bug:
            self.effects_of_bug = {found.position for found in verify(trace.records).mismatches}
        self.replayed_count = 0
        self.mismatch_count = 0
        self.verdict = ""  # set if the run failed
        self.is_hypothetical = False  # the remaining steps did not happen
        self.disabled_rule_contexts = ExitStack()  # holds the rules that the transcript disabled

    def name_of(self, node: int) -> str:
        return self.names.get(node) or f"{node:x}"

    def view(self, title: str) -> View:
        """Process all records and return the view. An empty ``title`` is derived from the header."""
        with planted_in_core(self.trace.header.planted_bug), ExitStack() as self.disabled_rule_contexts:
            for position, record in enumerate(self.trace.records):
                request = self.responses.newest
                step = self._view_of_record(position, record)
                self.steps.append(self._with_client(step, request))
        names = tuple((self.name_of(node), f"{node:x}") for node in self.node_ids)
        pending = self.messages.pending(self.conditions)
        flights = tuple(
            self._view_of_message(number, is_pending=number in pending) for number in self.flight_indexes
        )
        # Only the checkpoints of a flight recording have sequence 0.
        has_gaps = any(isinstance(record, Step) and record.sequence == 0 for record in self.trace.records)
        steps = tuple(self.steps)
        return View(
            title or self._default_title(),
            self._summary_rows(),
            names,
            steps,
            flights,
            self._origin_ns(),
            has_gaps,
        )

    def _with_client(self, step: StepView, before: ClientRequest | None) -> StepView:
        """End the requests at the nodes that crash. Add the newest request, unless it is ``before``."""
        for index in step.downs:
            self.responses.forget(self.node_ids[index])
        request = self.responses.newest
        if request is None or request is before:
            return step
        return replace(step, client=request._replace(member=self._index_of(request.member)))

    def _origin_ns(self) -> int:
        """Return the time from which the timeline of the test or the campaign counts, in ns.

        That is the time of the note "origin". Without one, it is 0 in a simulation, and otherwise the time of
        the first step.
        """
        for step in self.steps:
            if step.kind == "origin":
                return step.time_ns
        if self.trace.header.world == "simulated" or not self.steps:
            return 0
        return self.steps[0].time_ns

    def _view_of_message(self, number: int, *, is_pending: bool) -> InFlightMessage:
        """Return the view of the tracker's message with this number."""
        sent = self.messages.sent[number]
        message = sent.message
        kind = "own" if is_own_message(message) else MESSAGE_KINDS[type(message).__name__]
        text = lab_message_text(message) if self.is_lab else message_text(message)
        return InFlightMessage(
            sender=self._index_of(message.sender),
            to=self._index_of(message.to),
            left=sent.left,
            arrived=sent.arrived,
            kind=kind,
            text=text,
            lost=sent.lost,
            pending=is_pending,
        )

    def _view_of_record(self, position: int, record: Record) -> StepView:
        """Advance the conditions, the messages and the nodes by one record, and return its view."""
        before = self.conditions
        self.conditions = self.conditions.after(record)
        sent_before = len(self.messages.sent)
        flight = self._track_messages(record)
        has_sent = len(self.messages.sent) > sent_before
        match record:
            case Note():
                self.is_hypothetical |= record.kind == "hypothetical"
                self.is_transcript |= record.kind == "branch"
                return self._view_of_note(record, before, flight)
            case Start():
                return self._view_of_start(position, record)
            case Step() if record.error:
                step = self._view_of_raising_step(position, record, before, flight)
            case Step():
                step = self._view_of_step(position, record, flight, has_sent=has_sent)
        if self.is_hypothetical:
            return replace(step, title=("hypothetical: {0}", step.title))
        return step

    def _track_messages(self, record: Record) -> int:
        """Give an index in ``View.flights`` to each message that a record sends.

        Returns:
            The index of the message that the record delivers or loses, or -1 if there is none.
        """
        first_new = len(self.messages.sent)
        delivered_or_lost = self.messages.add(record, self.conditions)
        flight = self.flight_indexes.get(delivered_or_lost, -1)
        for number, sent in enumerate(self.messages.sent[first_new:], first_new):
            # The player cannot draw a message to or from a node that is not in the trace.
            if sent.message.sender in self.nodes and sent.message.to in self.nodes:
                self.flight_indexes[number] = len(self.flight_indexes)
        return flight

    def _default_title(self) -> Phrase:
        header = self.trace.header
        if header.seed is None:
            return "{0} members, {1} world", len(self.node_ids), header.world
        return "{0} members, {1} world, seed {2}", len(self.node_ids), header.world, header.seed

    def _summary_rows(self) -> tuple[tuple[str, Phrase], ...]:
        """Return ``View.facts``: the origin of the trace, its verdict and the result of its replay."""
        header = self.trace.header
        rows: list[tuple[str, Phrase]] = [("world", header.world)]
        if header.seed is not None:
            rows.append(("seed", str(header.seed)))
        if header.planted_bug:
            rows.append(("planted bug", header.planted_bug))
        if self.verdict:
            rows.append(("verdict", self.verdict))
        replay: Phrase = "matches the production core" if self.replayed_count else "nothing to replay"
        if self.mismatch_count:
            replay = "differs from the production core at {0} step(s)", self.mismatch_count
        # Omit a successful replay for a failed run, where it could be mistaken for a pass.
        if not self.is_lab and (self.mismatch_count or not self.verdict):
            rows.append(("replay", replay))
        rows += [("incomplete", omission) for omission in omissions(self.trace)]
        if header.program:
            rows.append(("recorded by", header.program))
        if header.comment:
            rows.append(("comment", header.comment))
        return tuple(rows)

    def _view_of_note(self, record: Note, before: Conditions, flight: int) -> StepView:
        """Return the view of a note, and apply its crashes and its disabled rules to the replay.

        Args:
            before: The conditions before the note.
            flight: The index of the message that it reports as lost, or -1.
        """
        now = self.conditions
        downs = self._mark_crashed_nodes(before)
        if record.kind == "reset":
            self._forget_cluster()
        if record.text.endswith("is duplicated"):  # the command moves both copies to the front
            self.duplicated_flights.update(self._delivery_order()[:2])
        if now.disabled_rules != before.disabled_rules:
            self._disable_only(now.disabled_rules)

        title = note_text(record) if record.text else change_text(before, now, self.name_of)
        details: list[str] = []
        if record.kind == "broken" and self.is_transcript:
            title = with_member_names(title, self.names)
        if record.kind == "verdict":
            self.verdict, *details = record.text.split("\n")
            title = ("verdict: {0}", self.verdict)
        weight = {"client": STATE_CHANGE, "branch": QUIET}.get(record.kind, MILESTONE)
        node_index = self._index_of(record.node)
        if not record.node and len(downs) == 1:  # the note names no node, but concerns only one
            node_index = downs[0]
        return StepView(
            record.time_ns,
            node_index,
            record.kind,
            weight,
            title,
            tuple(details),
            flight=flight,
            downs=downs,
            cuts=None if now.cut == before.cut else self._cut_links(),
            stalls=None
            if (now.paused, now.held) == (before.paused, before.held)
            else self._stalled_components(),
            queue=() if record.in_flight is None else self._delivery_order(),
            disabled_rules=None if now.disabled_rules == before.disabled_rules else now.disabled_rules,
        )

    def _mark_crashed_nodes(self, before: Conditions) -> tuple[int, ...]:
        """Mark the nodes that have gone down since the conditions ``before``, and return their indexes."""
        newly_down = set(self.conditions.down) - set(before.down)
        crashed = [node for node in self.nodes.values() if node.node_id in newly_down]
        for node in crashed:
            node.up = False
        return tuple(node.index for node in crashed)

    def _forget_cluster(self) -> None:
        """Forget the members' states, as the player does. The starts of a new cluster then lose nothing."""
        self.highest_commit_index = 0
        self.responses = ClientResponses()
        self.nodes = {node_id: _MemberState(node.index, node_id) for node_id, node in self.nodes.items()}

    def _disable_only(self, rules: tuple[str, ...]) -> None:
        """Disable these rules of the core and enable all others, so that the replay matches the recording."""
        self.disabled_rule_contexts.close()
        for rule in rules:
            self.disabled_rule_contexts.enter_context(without(rule))

    def _delivery_order(self) -> tuple[int, ...]:
        """Return the indexes of the messages in flight, in delivery order."""
        return tuple(
            self.flight_indexes[number] for number in self.messages.in_flight if number in self.flight_indexes
        )

    def _cut_links(self) -> tuple[CutLink, ...]:
        """Return the cut links. One that is cut in both directions is listed once."""
        cut = {(self._index_of(sender), self._index_of(to)) for sender, to in self.conditions.cut}
        links = [CutLink(sender, to, (to, sender) in cut) for sender, to in sorted(cut)]
        return tuple(link for link in links if link.sender < link.to or not link.both_ways)

    def _stalled_components(self) -> tuple[tuple[int, str], ...]:
        paused = [(self._index_of(node), "process") for node in self.conditions.paused]
        held = [(self._index_of(node), component) for node, component in self.conditions.held]
        return (*paused, *held)

    def _view_of_start(self, position: int, record: Start) -> StepView:
        """Return the view of a node's start. Its ``change`` is the node's whole state, with its log."""
        node = self.nodes[record.node]
        mismatch = self._replay_record(position, record)
        before_restart = node.state
        node.state = self.replay.states.get(record.node)
        node.up = True
        self.lab_steps.started(record)
        self.responses.forget(record.node)
        facts = self._facts_at_start(record, node.state)
        node.last_facts = facts
        entries = record.entries
        if node.state is not None:
            entries = node.state.log.entries(node.state.log.base_index + 1, node.state.log.last_index)
        node.last_index = facts["base"] + len(entries)
        self.highest_commit_index = max(self.highest_commit_index, facts["commit"])
        change = self._change_at_start(node, entries)

        details: tuple[Phrase, ...] = (("empty log, term {0}", facts["term"]),)
        if record.entries:
            details = (("log entries on disk: {0}; term {1}", len(record.entries), facts["term"]),)
        if before_restart is not None and node.state is not None:
            details += tuple(restart_losses(before_restart, node.state, self.name_of))
        return StepView(
            record.time_ns,
            node.index,
            "start",
            MILESTONE,
            "starts",
            details,
            change=change,
            mismatch=mismatch,
        )

    def _change_at_start(self, node: _MemberState, entries: Sequence[Entry]) -> dict[str, Any]:
        """Return the whole state of a node that has just started with this log, as ``StepView.change``."""
        facts = node.last_facts
        # Replace the whole displayed log: keep nothing after the base, and add all entries.
        change: dict[str, Any] = {"up": True, **facts, "cut": facts["base"]}
        change["vote"] = self._index_of(facts["vote"])
        change["leader"] = NO_NODE
        change["add"] = [(entry.term, entry_label(entry, self.name_of)) for entry in entries]
        self._add_clock(node, change)
        self._add_configuration(node, change)
        self._add_unsynced(node, 0, change)
        return change

    def _facts_at_start(self, record: Start, state: RaftState | None) -> dict[str, int]:
        """Return the facts of a node that starts. ``state`` is None if the start cannot be replayed."""
        facts = dict.fromkeys(_FACTS, 0)
        facts["term"] = record.hard_state.current_term
        facts["vote"] = record.hard_state.voted_for
        facts["commit"] = record.hard_state.commit_index
        facts["applied"] = record.applied
        if state is not None:
            replayed = facts_of(record.node, state)
            for name in ("commit", "base", "seat", "joint"):
                facts[name] = replayed[name]
        elif self.is_lab:
            facts["base"] = 0 if record.snapshot is None else record.snapshot.index
            facts["seat"] = VOTER if record.node in record.config.voters else NON_MEMBER
        return facts

    def _view_of_step(self, position: int, record: Step, flight: int, *, has_sent: bool) -> StepView:
        """Replay a step of the core, and return its view.

        Args:
            flight: The index of the message that the step receives, or -1.
            has_sent: Whether any message leaves in this step.
        """
        node = self.nodes[record.node]
        mismatch = self._replay_record(position, record)
        state_before = node.state
        node.state = self.replay.states.get(record.node)
        event = record.event
        effects = record.effects
        is_apply_held = (record.node, "apply") in self.conditions.held
        before = node.last_facts
        after = self._facts_after(node, record, is_apply_held=is_apply_held)
        self.highest_commit_index = max(self.highest_commit_index, after["commit"])

        deleted = node.deleted_indexes(effects)
        details = consequences(effects, self.name_of, before, after, deleted, is_apply_held=is_apply_held)
        reasons, rejections = self._explain_rejections(node, record, after["term"])
        details += reasons
        change = self._track_change(node, effects, after)
        node.last_facts = after
        weight = self._importance_of(record, change, has_sent=has_sent, has_details=bool(details))
        step = StepView(
            time_ns=record.time_ns,
            node=node.index,
            kind=type(event).__name__.lower(),
            weight=weight,
            title=self._step_title(record, change),
            details=tuple(details),
            rejections=tuple(rejections),
            change=change,
            flight=flight,
            mismatch=mismatch,
            differences=() if self.is_lab else tuple(differences(record, before, after)),
        )
        if self.is_transcript and state_before is not None:
            step = self._with_commentary(step, position, record, state_before)
        if self.is_lab:
            step = self._with_lab_text(step, record, before, after)

        # The weight must not depend on these parts of the change, so they are added last.
        return replace(step, change=step.change | self._minor_changes(node))

    def _facts_after(self, node: _MemberState, record: Step, *, is_apply_held: bool) -> dict[str, int]:
        """Return a node's facts after a step that has just been replayed."""
        facts = node.facts(record.effects, record.event)
        if self.is_transcript:
            # A transcript applies entries at once. The record that reports this is not a step of its own.
            facts["applied"] = max(facts["applied"], node.last_facts["applied"])
            if record.effects.committed and not is_apply_held:
                facts["applied"] = record.effects.committed[-1].index
        return facts

    def _minor_changes(self, node: _MemberState) -> dict[str, Any]:
        """Record and return the changes of a node's timer and configuration, and whether it is newly up."""
        change: dict[str, Any] = {}
        if not node.up:  # the trace starts while the node is already running
            node.up = True
            change["up"] = True
        self._add_clock(node, change)
        self._add_configuration(node, change)
        return change

    def _with_commentary(self, step: StepView, position: int, record: Step, before: RaftState) -> StepView:
        """Return the step of a transcript with the explanations for students, which can make it visible."""
        node = self.nodes[record.node]
        after = node.state
        notable: list[Phrase] = []
        further: list[Phrase] = []
        # The state is None if the replay has diverged. Only ``notable`` details make the step visible.
        if after is not None:
            self._track_stalled_disk(node, after, step.change)
            notable = self._notable_details(record, before, after, step.change)
            responses = self.responses.after(record, node.last_facts["applied"], self.highest_commit_index)
            # Before the branch, a lesson describes the responses in its own words.
            if position > self.last_shared_position:
                notable += responses
            further = [*kept_entries(record, before), *progress(record, before, after, self.name_of)]
            further += counts(record, before, after, self.name_of)
        weight = step.weight
        is_in_branch = position > self.last_shared_position
        if is_in_branch and (is_response(record) or step.flight in self.duplicated_flights):
            weight = max(weight, STATE_CHANGE)
        changes_applied_or_unsynced = bool(step.change.keys() & {"applied", "unsynced"})
        if notable or changes_applied_or_unsynced or is_awaited_acknowledgment(record, after or before):
            weight = max(weight, STATE_CHANGE)
        title = step.title if weight == QUIET else self._transcript_title(record, step.title)
        return replace(step, weight=weight, title=title, details=(*step.details, *notable, *further))

    def _with_lab_text(
        self, step: StepView, record: Step, before: dict[str, int], after: dict[str, int]
    ) -> StepView:
        """Return a step in the terms of the lab. ``before`` and ``after`` are its node's facts."""
        title, details, is_notable = self.lab_steps.describe(
            record, before["term"], before["role"], after["role"], step.title, list(step.details)
        )
        event = record.event
        if isinstance(event, Receive) and (event.message.sender, record.node) in self.conditions.cut:
            details = ["sent before the link was cut", *details]
        weight = max(step.weight, STATE_CHANGE) if is_notable else step.weight
        return replace(step, weight=weight, title=title, details=tuple(details))

    def _track_stalled_disk(self, node: _MemberState, state: RaftState, change: dict[str, Any]) -> None:
        """Update the first index that the node's disk lacks, while it is stalled and until it catches up."""
        is_disk_held = (node.node_id, "disk") in self.conditions.held
        if is_disk_held or node.first_unsynced_index:
            is_behind = state.persisted_index < state.log.last_index
            self._add_unsynced(node, state.persisted_index + 1 if is_behind else 0, change)

    def _notable_details(
        self, record: Step, before: RaftState, after: RaftState, change: dict[str, Any]
    ) -> list[Phrase]:
        """Describe a step's handling of requests, its stalled disk, and an entry that a new leader lacks."""
        node = self.nodes[record.node]
        notable = list(request_handling(record, before, after, self.name_of))
        is_disk_held = (record.node, "disk") in self.conditions.held
        if is_disk_held and node.first_unsynced_index and record.effects.entries:
            notable.append(
                ("its stalled disk lacks {0}", range_text(node.first_unsynced_index, after.log.last_index))
            )
        if is_disk_held:
            notable += waiting_for_disk(before, after)
        if change.get("role") == Role.LEADER and not self.conditions.disabled_rules:
            states = {other.node_id: other.state for other in self.nodes.values() if other.state is not None}
            notable += missing_entry(after, states, self.highest_commit_index)
        return notable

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

    def _add_unsynced(self, node: _MemberState, index: int, change: dict[str, Any]) -> None:
        """Record the first index that the node's stalled disk lacks, or 0, if it changed."""
        if index != node.first_unsynced_index:
            node.first_unsynced_index = index
            change["unsynced"] = index

    def _explain_rejections(
        self, node: _MemberState, record: Step, term: int
    ) -> tuple[list[Phrase], list[tuple[Phrase, str]]]:
        """Return the details that give the values behind a step's rejections, and ``StepView.rejections``.

        ``term`` is the node's term after the step.
        """
        details = []
        explanations: list[tuple[Phrase, str]] = []
        for rejection in record.effects.rejections:
            if rejection.rule == "message/late-reply" and term > node.last_facts["term"]:
                # The request is no longer pending only because this response has made the node a follower.
                explanations.append(("A member that sees a higher term adopts it as a follower.", "Raft 5.1"))
                continue
            reason = None
            if node.state is not None:
                reason = rejected_request(record.event, rejection.rule, node.state, self.name_of)
            if reason is not None:
                details.append(reason)
            # The core's own detail is a terse note for developers. Show it only if there is no better reason,
            # and never to students.
            detail = rejection.detail if reason is None and not self.is_transcript else ""
            explanations.append(rejection_text(Rejection(rejection.rule, detail), self.name_of))
        return details, explanations

    def _view_of_raising_step(self, position: int, record: Step, before: Conditions, flight: int) -> StepView:
        """Return the view of a step in which the core has raised an exception, as its node's crash."""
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
            stalls=None if self.conditions.held == before.held else self._stalled_components(),
        )

    def _step_title(self, record: Step, change: dict[str, Any]) -> Phrase:
        """Return a step's title: its event or, for a tick that starts an election, the timeout."""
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
        has_state = record.node in self.replay.states
        mismatch = self.replay.apply(position, record)
        if mismatch is not None:
            self.mismatch_count += 1
            return f"{mismatch.what}: {mismatch.text}"
        if position in self.effects_of_bug:
            self.mismatch_count += 1
            return f"planted bug {self.trace.header.planted_bug}"
        # The replay skips a step of a node without a state, so that step does not count as replayed.
        if has_state and isinstance(record, Step):
            self.replayed_count += 1
        return ""

    def _track_change(self, node: _MemberState, effects: Effects, facts: dict[str, int]) -> dict[str, Any]:
        """Return ``StepView.change`` for a step that leads to ``facts``, and update the node's last index."""
        change: dict[str, Any] = {
            name: value for name, value in facts.items() if value != node.last_facts[name]
        }
        for name in ("vote", "leader"):
            if name in change:
                change[name] = self._index_of(facts[name])
        if effects.install is not None:
            change["cut"] = effects.install.index
            node.last_index = effects.install.index
        if effects.entries:
            change["cut"] = effects.entries[0].index - 1
            change["add"] = [(entry.term, entry_label(entry, self.name_of)) for entry in effects.entries]
            node.last_index = effects.entries[-1].index
        return change

    def _index_of(self, node: int) -> int:
        """Return the position of a node's ID in ``View.nodes``, or ``NO_NODE`` for 0 and unknown IDs."""
        return self.nodes[node].index if node in self.nodes else NO_NODE

    def _add_clock(self, node: _MemberState, change: dict[str, Any]) -> None:
        """Record the election timer as (elapsed ticks, election timeout) if it changed."""
        state = node.state
        if state is not None:
            is_leader = state.role == Role.LEADER
            clock = (0, 0) if is_leader else (state.election_elapsed, state.election_timeout)
            if clock != node.clock:
                node.clock = clock
                change["clock"] = clock

    def _add_configuration(self, node: _MemberState, change: dict[str, Any]) -> None:
        """Record the voters and learners that the node knows, and its unapplied changes, for the menus."""
        if node.state is None:
            return
        log = node.state.log
        first = max(node.state.applied_index, log.base_index) + 1
        changes = [entry.index for entry in log.changes(first, log.last_index)]
        if changes != node.unapplied_changes:
            node.unapplied_changes = changes
            change["changes"] = changes
        if node.state.configuration == node.configuration:
            return
        node.configuration = node.state.configuration
        for name, ids in (("voters", node.configuration.voters), ("learners", node.configuration.learners)):
            change[name] = [self.nodes[node_id].index for node_id in ids if node_id in self.nodes]

    def _importance_of(
        self, record: Step, change: dict[str, Any], *, has_sent: bool, has_details: bool
    ) -> int:
        """Return how important a step is, from ``QUIET`` to ``MILESTONE``. The player hides light steps."""
        if change.keys() & {"role", "term", "leader", "up", "seat", "joint"} or record.effects.install:
            return MILESTONE
        changes_visible_state = bool(change.keys() - {"clock", "applied", "base"})
        if has_details or record.effects.rejections or changes_visible_state:
            return STATE_CHANGE
        if isinstance(record.event, Tick) and not has_sent:
            return QUIET
        if isinstance(record.event, _ADMIN_EVENTS):
            return STATE_CHANGE
        if isinstance(record.event, Receive):
            message = record.event.message
            is_heartbeat = isinstance(message, HeartbeatRequest | HeartbeatReply)
            if self.is_lab:  # in figure 2, a heartbeat is an empty AppendEntries
                is_heartbeat = isinstance(message, AppendRequest) and not message.entries
            return MESSAGES_ONLY if is_heartbeat or not has_sent else STATE_CHANGE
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

MESSAGE_KINDS = {
    "VoteRequest": "vote", "VoteReply": "vote+", "AppendRequest": "append", "AppendReply": "append+",
    "HeartbeatRequest": "beat", "HeartbeatReply": "beat+", "ProposeRequest": "propose",
    "ReadIndexRequest": "read", "ReadIndexReply": "read+", "SnapshotRequest": "snapshot",
    "TransferRequest": "transfer", "TimeoutNow": "transfer",
}  # fmt: skip


def _natural_key(name: str) -> list[tuple[int, str]]:
    """Return a natural sort key, which orders n2 before n10."""
    return [(int(part), "") if part.isdigit() else (0, part) for part in re.split(r"(\d+)", name)]
