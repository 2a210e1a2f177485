"""An in-memory flight recorder of the most recent steps of a member's Raft core.

Every step that changes state is recorded, which covers minutes in a quiet cluster. Under load, each 0.5 s
period is recorded until its budget is spent; after that only role and term changes are kept. A step with
sequence 0 marks the start of the recording or the end of a gap, and its effects summarize the state there.
Old steps are dropped only up to one that has such a summary, so the recording always starts with the state.
Only the last few heartbeats are kept. Large values are truncated to bound memory, so the recording cannot be
replayed through the core. Most recordings are never read, so a step with little data is truncated only then.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, replace
from typing import Any, Final

import msgspec

from tercet.core.command import HEADER, Command
from tercet.core.raft import NO_EFFECTS
from tercet.core.raft.membership import meta_of
from tercet.core.raft.state import RaftState
from tercet.core.raft.types import (
    AppendRequest,
    Effects,
    Entry,
    EntryKind,
    Event,
    HardState,
    HeartbeatReply,
    HeartbeatRequest,
    Message,
    Persisted,
    Propose,
    ProposeRequest,
    Receive,
    SnapshotMeta,
    SoftState,
    Tick,
)
from tercet.core.trace import Step, step_of
from tercet.core.wire.proto import rpc_pb2 as rpc

from ..world import World
from .trace_writer import with_step_hook

STEPS_MAX: Final = 3000
#: Maximum number of log entries in the recorded steps; each is at most a few hundred bytes.
ENTRIES_MAX: Final = 20_000
HEARTBEATS_MAX: Final = 60
#: Number of steps and entries recorded per ``PERIOD_TICKS``.
BUDGET: Final = 100
PERIOD_TICKS: Final = 5  # Fixed: only limits the rate of recording.
DATA_BYTES_MAX: Final = 200
SHOWN_BYTES: Final = 32
_PARSED_BYTES_MAX: Final = 2 << 20  # parsing a larger put on every step would stall the event loop
#: A step whose entries have more data is truncated at once, so that the recording does not retain them.
_RETAINED_BYTES_MAX: Final = 4 << 10
_ENTRY_OVERHEAD_BYTES: Final = 100
#: A summary of the state has at most this many entries from the end of the log.
_LAST_ENTRIES: Final = 8
#: A full recording can start at this many steps, each of which has a summary of the state before it.
_STARTING_POINTS: Final = 30
#: A summary is marked by the sequence 0. Heartbeats are not numbered, and only need a different one.
_SUMMARY_SEQUENCE: Final = 0
_HEARTBEAT_SEQUENCE: Final = 1
#: Events recorded even without effects: a received message or a completed fsync.
_ALWAYS_RECORDED: Final = (Receive, Persisted)
_HEARTBEATS: Final = frozenset((HeartbeatRequest, HeartbeatReply))
_MESSAGES_WITH_ENTRIES: Final = frozenset((AppendRequest, ProposeRequest))


@dataclass(slots=True)
class _Record:
    step: Step
    #: The share of ``ENTRIES_MAX`` that the step takes.
    cost: int
    is_truncated: bool = False
    #: The summary of the state before the step. It is shown only once all earlier steps have been dropped.
    summary: Step | None = None

    @property
    def can_be_first(self) -> bool:
        return self.summary is not None or self.step.sequence == _SUMMARY_SEQUENCE

    def truncate(self) -> None:
        if not self.is_truncated:
            event = _truncate_event(self.step.event)
            effects = _truncate_effects(self.step.effects)
            self.step = msgspec.structs.replace(self.step, event=event, effects=effects)
            self.is_truncated = True


class FlightRecorder:
    """Records one member. The member must use ``world`` instead of the original world."""

    def __init__(self, world: World) -> None:
        """Start in a gap, so that the recording begins with a summary of the state."""
        self._clock = world.clock
        self.world = replace(world, probe=with_step_hook(world.probe, self._step))
        #: Number of steps recorded so far, excluding heartbeats.
        self.count = 0
        self._recorded: deque[_Record] = deque()
        self._heartbeats: deque[tuple[int, int, Event, Effects]] = deque(maxlen=HEARTBEATS_MAX)
        self._cost = 0
        self._budget_left = BUDGET
        self._ticks = 0
        self._has_gap = True
        self._previous_state: RaftState | None = None

    def steps(self) -> list[Step]:
        """Return the recorded steps, oldest first."""
        heartbeats = (
            Step(node, _HEARTBEAT_SEQUENCE, time_ns, event, effects, b"")
            for time_ns, node, event, effects in self._heartbeats
        )
        for record in self._recorded:
            record.truncate()
        steps = [record.step for record in self._recorded]
        if self._recorded and self._recorded[0].summary is not None:
            steps.insert(0, self._recorded[0].summary)
        return sorted([*steps, *heartbeats], key=lambda step: step.time_ns)

    def _step(self, event: Any, effects: Any, state: Any) -> None:
        """Handle one step of the core: record it, or note a gap. Ticks renew the budget.

        ``event`` is None for the initial state of the node. A ``soft_state`` in the effects marks a change of
        role, term or leader, which is not subject to the remaining budget.
        """
        # This is the fast path under load. A tick must pass it, because only ticks renew the budget.
        is_over_budget = self._budget_left <= 0 and effects.soft_state is None and type(event) is not Tick
        if is_over_budget or event is None:
            self._has_gap = True
        else:
            if type(event) is Tick:
                self._ticks += 1
                if self._ticks % PERIOD_TICKS == 0:
                    self._budget_left = BUDGET
                    # The summary precedes this step in the recording, so it shows the state before the step.
                    self._end_gap(self._previous_state or state)
            if effects is not NO_EFFECTS or type(event) in _ALWAYS_RECORDED:
                self._maybe_record(event, effects, state)
        self._previous_state = state

    def _maybe_record(self, event: Event, effects: Effects, state: RaftState) -> None:
        """Record a step if the budget allows it.

        Heartbeats cost nothing, because they have a queue of their own. A step with a ``soft_state`` may
        exceed the remaining budget, unless it costs more than that of a whole period.
        """
        if is_heartbeat(event, effects):
            self._heartbeats.append((int(self._clock.wall() * 1e9), state.config.node_id, event, effects))
            return
        cost = 1 + len(effects.entries)
        may_exceed_budget = effects.soft_state is not None and cost <= BUDGET
        if cost > self._budget_left and not may_exceed_budget:
            self._has_gap = True
            # Skip the rest of the period too, even steps that are cheap enough.
            self._budget_left = 0
            return
        self._budget_left -= cost
        before = self._previous_state or state
        self._end_gap(before)
        record = _Record(self._make_step(event, effects, state, self.count + 1), cost)
        if self.count % (STEPS_MAX // _STARTING_POINTS) == 0:
            summary = _truncate_effects(_summary(before))
            time_ns = record.step.time_ns
            record.summary = step_of(state.config.node_id, _SUMMARY_SEQUENCE, time_ns, Tick(), summary, b"")
        self._record(record)

    def _end_gap(self, state: RaftState) -> None:
        """Record a state summary if steps were skipped."""
        if self._has_gap:
            self._has_gap = False
            summary = self._make_step(Tick(), _summary(state), state, _SUMMARY_SEQUENCE)
            self._record(_Record(summary, cost=_LAST_ENTRIES))

    def _make_step(self, event: Event, effects: Effects, state: RaftState, sequence: int) -> Step:
        time_ns = int(self._clock.wall() * 1e9)
        return step_of(state.config.node_id, sequence, time_ns, event, effects, b"")

    def _record(self, record: _Record) -> None:
        """Append a step, and drop the oldest ones beyond ``STEPS_MAX`` and ``ENTRIES_MAX``."""
        self.count += 1
        if _retained_bytes(record.step) > _RETAINED_BYTES_MAX:
            record.truncate()
        recorded = self._recorded
        recorded.append(record)
        self._cost += record.cost
        while len(recorded) >= STEPS_MAX or self._cost > ENTRIES_MAX or not recorded[0].can_be_first:
            self._cost -= recorded.popleft().cost


def is_heartbeat(event: Event, effects: Effects) -> bool:
    """Return whether the step involves nothing but ticks and heartbeats."""
    if type(event) is Receive:
        if type(event.message) not in _HEARTBEATS:
            return False
    elif type(event) is not Tick:
        return False
    if effects is NO_EFFECTS:
        return True
    return _HEARTBEATS.issuperset(map(type, effects.send)) and effects == Effects(send=effects.send)


def _retained_bytes(step: Step) -> int:
    """Estimate the memory of the entries that a step refers to. A shared entry counts each time."""
    event = step.event
    effects = step.effects
    entries = effects.entries + effects.committed
    commands = effects.dropped
    messages = effects.send + effects.send_after_persist
    if type(event) is Receive:
        messages += (event.message,)
    elif type(event) is Propose:
        commands += event.entries
    for message in messages:
        if type(message) is AppendRequest:
            entries += message.entries
        elif type(message) is ProposeRequest:
            commands += message.entries
    total = _ENTRY_OVERHEAD_BYTES * (len(entries) + len(commands))
    for entry in entries:
        total += len(entry.data)
    for command in commands:
        total += len(command)
    return total


def _summary(state: RaftState) -> Effects:
    """Summarize a state as the effects that would have produced it."""
    log = state.log
    base = max(log.base_index, log.last_index - _LAST_ENTRIES)
    return Effects(
        hard_state=HardState(state.current_term, state.voted_for, state.commit_index),
        soft_state=SoftState(state.role, state.leader_id, state.current_term),  # type: ignore[arg-type]
        install=SnapshotMeta(base, log.term_at(base), state.configuration.voters) if base else None,
        entries=log.entries(base + 1, log.last_index),
        configuration=meta_of(state.configuration, base, log.term_at(base) if base else 0),
    )


def _truncate_effects(effects: Effects) -> Effects:
    """Return the effects with truncated commands, and only the index range of committed entries."""
    if not (effects.entries or effects.committed or effects.dropped or _carry_entries(effects.send)):
        return effects
    return msgspec.structs.replace(
        effects,
        entries=_truncate_entries(effects.entries),
        committed=tuple(Entry(entry.term, entry.index) for entry in _first_and_last(effects.committed)),
        send=tuple(map(_truncate_message, effects.send)),
        send_after_persist=tuple(map(_truncate_message, effects.send_after_persist)),
        dropped=tuple(map(_truncate_command, effects.dropped)),
    )


def _carry_entries(messages: tuple[Message, ...]) -> bool:
    return not _MESSAGES_WITH_ENTRIES.isdisjoint(map(type, messages))


def _first_and_last(entries: tuple[Entry, ...]) -> tuple[Entry, ...]:
    """Return the first and last entry, which identify the range."""
    return (entries[0], entries[-1]) if len(entries) > 2 else entries


def _truncate_event(event: Event) -> Event:
    if isinstance(event, Receive):
        return Receive(_truncate_message(event.message))
    if isinstance(event, Propose):
        return Propose(tuple(map(_truncate_command, event.entries)))
    return event


def _truncate_message(message: Message) -> Message:
    """Truncate a message deterministically, so that sender and receiver records still match."""
    if type(message) not in _MESSAGES_WITH_ENTRIES:
        return message
    if isinstance(message, AppendRequest):
        return msgspec.structs.replace(message, entries=_truncate_entries(message.entries))
    if isinstance(message, ProposeRequest):
        return msgspec.structs.replace(message, entries=tuple(map(_truncate_command, message.entries)))
    return message


def _truncate_entries(entries: tuple[Entry, ...]) -> tuple[Entry, ...]:
    if all(len(entry.data) <= DATA_BYTES_MAX for entry in entries):
        return entries
    return tuple(
        Entry(entry.term, entry.index, _truncate_command(entry.data), entry.kind)
        if entry.kind == EntryKind.NORMAL
        else entry
        for entry in entries
    )


def _truncate_command(data: bytes) -> bytes:
    """Truncate a large command: keep a prefix of a put's key and value, or else only the header."""
    if len(data) <= DATA_BYTES_MAX:
        return data
    head = data[: HEADER.size]
    if head[0] != Command.PUT or len(data) > _PARSED_BYTES_MAX:
        return head
    put = rpc.PutRequest.FromString(data[HEADER.size :])
    return head + rpc.PutRequest(key=put.key[:SHOWN_BYTES], value=put.value[:SHOWN_BYTES]).SerializeToString()
