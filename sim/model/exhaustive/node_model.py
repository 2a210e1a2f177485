"""The model of one node for exhaustive search: its core and disk as a single value, and its transitions.

Three reductions shrink the state space without losing relevant behavior:

- Timers are abstracted. A timeout is a move, so tick counters are fixed at 0.
- Writes and applies complete within the move that causes them, unless the move spends budget on a crash
  during the write, a slow write or a state machine stall.
- A crashed node restarts immediately. Downtime is equivalent to not receiving messages, which may always stay
  in flight.
"""

from __future__ import annotations

from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from tercet.core.errors import Corruption
from tercet.core.raft import (
    AppendReply,
    Applied,
    Config,
    Effects,
    Entry,
    EntryKind,
    Event,
    HardState,
    Log,
    Message,
    Persisted,
    RaftState,
    Role,
    SnapshotMeta,
    VoteReply,
    restart,
    state_digest,
    step,
)
from tercet.core.raft.log import empty_log
from tercet.core.raft.membership import meta_of
from tercet.core.raft.quorum import configuration_of
from tercet.core.trace import Raised
from tercet.sim.checkers.invariants import RuleViolation, check_commit_quorum

from ..random.configurations import after_change, quorums_intersect
from .observations import Observation, observation_of
from .scope import IoMode

_LEADER = int(Role.LEADER)
Steps = list[tuple[Event | None, Effects, RaftState]]  # for traces; event None means a restart
_Write = tuple[HardState | None, tuple[Entry, ...]]


class NodeModel(msgspec.Struct, frozen=True, gc=False):
    """One node. ``pending_writes`` and ``held_messages`` are empty unless a slow write is in flight."""

    config: Config
    state: RaftState
    hard_state: HardState  # durable
    disk: Log  # durable entries
    pending_writes: tuple[_Write, ...] = ()
    held_messages: tuple[Message, ...] = ()  # to send once the pending writes are durable
    stalled: bool = False  # the state machine applies nothing


class Violation(NamedTuple):
    """The contents of a ``RuleViolation``, as a value that can be memoized."""

    rule: str
    text: str


class StepResult(msgspec.Struct, frozen=True, gc=False):
    """One possible outcome of an event at a node."""

    io_mode: IoMode
    model: NodeModel  # the node after the event
    sent: tuple[Message, ...]
    observation: Observation | None
    violation: Violation | None = None  # of a node-local invariant


def initial_node(config: Config) -> NodeModel:
    """Return a node's initial state."""
    return NodeModel(config, _normalized(restart(config, HardState())), HardState(), empty_log())


def digest_of(model: NodeModel) -> bytes:
    """Return a digest that is equal for nodes with identical future behavior."""
    parts = (model.hard_state, model.disk.digest(), model.pending_writes, model.held_messages, model.stalled)
    return state_digest(model.state) + msgspec.msgpack.encode(parts)


def _normalized(state: RaftState) -> RaftState:
    """Reset timers and sort unordered fields, so that states with the same behavior are equal."""
    leadership = state.leadership
    if leadership is not None:
        # ``active`` records a response since the last quorum check, so it counts as a timer.
        progress = tuple([replace(peer, active=True) for peer in leadership.progress])
        leadership = replace(leadership, progress=progress, heartbeat_elapsed=0, transfer_elapsed=0)
    return replace(
        state,
        election_elapsed=0,
        election_timeout=state.config.election_ticks,
        # The number of campaigns affects only the random election timeout.
        campaigns=0,
        # This term only exposes the report of an outdated write, so it is irrelevant once the whole log is
        # durable.
        conflict_term=0 if state.persisted_index == state.log.last_index else state.conflict_term,
        granted=tuple(sorted(state.granted)),
        refused=tuple(sorted(state.refused)),
        leadership=leadership,
    )


def without_commit_hint(model: NodeModel) -> NodeModel:
    """Clear the commit index on disk, which is irrelevant for a node that will not crash again."""
    return replace(model, hard_state=replace(model.hard_state, commit_index=0))


def without_reason(message: Message) -> Message:
    """Return the message without its rejection reason."""
    if isinstance(message, VoteReply | AppendReply) and message.rejection:
        return replace(message, rejection="")
    return message


class _Execution:
    """The steps of one node within one move.

    Args:
        strict: Check each vote and acknowledgment against the disk when it is sent.
        steps: If given, receives each step for a trace, and results are not normalized.
    """

    def __init__(self, model: NodeModel, *, strict: bool, steps: Steps | None) -> None:
        self.before = model
        self.model = model
        self.strict = strict
        self.steps = steps
        self.sent: list[Message] = []
        self.reads: list[tuple[int, int]] = []  # confirmed: context and read index

    def fork(self) -> _Execution:
        """Return a copy that continues independently. Both append to the same ``steps``."""
        copy = _Execution(self.before, strict=self.strict, steps=self.steps)
        copy.model = self.model
        copy.sent = list(self.sent)
        copy.reads = list(self.reads)
        return copy

    def step(self, event: Event) -> Effects:
        """Step the core, and return the effects for the caller to execute.

        Raises:
            RuleViolation: The core raised an exception, or violated a node-local invariant.
        """
        state = self.model.state
        try:
            after, effects = step(state, event)
        except Exception as error:  # any exception from the core is a violation
            if self.steps is not None:
                self.steps.append((event, Raised.of(error), state))
            if isinstance(error, Corruption):
                raise RuleViolation("corruption", f"member {state.config.node_id}: {error}") from error
            description = f"member {state.config.node_id} at {event}: {type(error).__name__}: {error}"
            raise RuleViolation("core failed", description) from error
        _check_step(state, after, effects)
        if self.steps is not None:
            self.steps.append((event, effects, after))
        self.model = replace(self.model, state=after)
        self.reads += [(read.context, read.read_index) for read in effects.reads]
        return effects

    def send(self, messages: tuple[Message, ...]) -> None:
        if self.strict:
            for message in messages:
                _check_promise(self.model, message)
        self.sent += messages

    def queue_write(self, effects: Effects) -> None:
        """Leave the effects' write pending, and hold the messages that depend on it."""
        model = self.model
        writes = model.pending_writes
        if _needs_write(effects):
            writes = (*writes, (effects.hard_state, effects.entries))
        messages = model.held_messages + effects.send_after_persist
        self.model = replace(model, pending_writes=writes, held_messages=messages)

    def write(self, effects: Effects) -> None:
        """Persist the effects and send the dependent messages, or queue both behind a slow write."""
        if self.model.pending_writes:
            self.queue_write(effects)
            return
        self.model = _after_write(self.model, effects.hard_state, effects.entries)
        self.send(effects.send_after_persist)
        if effects.entries:
            self.report_persisted(effects.entries[-1])

    def report_persisted(self, last: Entry) -> None:
        """Tell the core that its log is durable up to ``last``, and execute the effects."""
        self.execute(self.step(Persisted(last.index, last.term, self.model.state.current_term)))

    def execute(self, effects: Effects) -> None:
        """Execute ``effects`` and all effects that result from them."""
        self.send(effects.send)
        self.write(effects)
        self.apply_committed()

    def apply_committed(self) -> None:
        """Apply the entries that the core has released, unless the state machine is stalled."""
        while not self.model.stalled and _has_unapplied_entries(self.model.state):
            self.execute(self.step(Applied(self.model.state.released_index)))

    def sent_messages(self) -> tuple[Message, ...]:
        """Return the sent messages. Rejection reasons have no effect and are stripped unless tracing."""
        if self.steps is not None:
            return tuple(self.sent)
        return tuple([without_reason(message) for message in self.sent])

    def result(self, io_mode: IoMode, error: RuleViolation | None = None) -> StepResult:
        """Return the outcome of the move if it ends at this point."""
        model = self.model
        if self.steps is None:
            model = replace(model, state=_normalized(model.state))
        observation = observation_of(self.before.state, model.state, tuple(self.reads))
        violation = None if error is None else Violation(error.rule, error.text)
        return StepResult(io_mode, model, self.sent_messages(), observation, violation)

    def result_after_crash(self, io_mode: IoMode, hard_state: HardState, disk: Log) -> StepResult:
        """Return the outcome if the node crashes at this point, and restarts from the given durable state."""
        config = self.before.config
        try:
            state = restart(config, hard_state, disk.entries(1, disk.last_index))
        except ValueError as error:
            violation = Violation("lost on disk", f"member {config.node_id} cannot start: {error}")
            return StepResult(io_mode, self.before, self.sent_messages(), None, violation)
        if self.steps is not None:
            self.steps.append((None, Effects(), state))
        else:
            state = _normalized(state)
        return StepResult(io_mode, NodeModel(config, state, hard_state, disk), self.sent_messages(), None)


def _needs_write(effects: Effects) -> bool:
    return effects.hard_state is not None or bool(effects.entries)


def _has_unapplied_entries(state: RaftState) -> bool:
    return state.applied_index < state.released_index


def _after_write(model: NodeModel, hard_state: HardState | None, entries: tuple[Entry, ...]) -> NodeModel:
    """Return the node after a durable write. ``entries`` replace the log from their first index."""
    disk = model.disk
    if entries:
        if entries[0].index <= disk.last_index:
            disk = disk.truncated(entries[0].index - 1)
        disk = disk.append(entries)
    return replace(model, hard_state=hard_state or model.hard_state, disk=disk)


def apply_events(
    model: NodeModel,
    events: tuple[Event, ...],
    *,
    strict: bool = True,
    steps: Steps | None = None,
    only: IoMode | None = None,
) -> list[StepResult]:
    """Apply ``events`` to a node, and return one outcome for each I/O mode that the last event can have.

    Args:
        strict: Check each vote and acknowledgment against the disk when it is sent.
        steps: If given, receives each step, and states are not normalized. Requires ``only``.
        only: Return only the outcome with this mode.
    """
    execution = _Execution(model, strict=strict, steps=steps)
    try:
        # The last event's write and apply are left undone, because the outcomes below differ in them.
        effects = execution.step(events[0])
        for event in events[1:]:
            execution.execute(effects)
            effects = execution.step(event)
        execution.send(effects.send)
    except RuleViolation as violation:
        return [execution.result(IoMode.DONE, violation)]
    results: list[StepResult] = []
    # Behind a slow write, the new one is only queued, so it cannot fail or be slow by itself.
    if _needs_write(effects) and not execution.model.pending_writes:
        results += _results_of_faulty_write(execution, effects, only)
    if only in (None, IoMode.DONE):
        results.append(_result_of_write(execution, effects, IoMode.DONE))
    if only in (None, IoMode.STALL) and not model.stalled:
        stalled = _result_of_write(execution, effects, IoMode.STALL)
        if _has_unapplied_entries(stalled.model.state):  # otherwise the stall delays nothing
            results.append(stalled)
    return results


def _result_of_write(execution: _Execution, effects: Effects, io_mode: IoMode) -> StepResult:
    """Write and apply ``effects`` on a fork of the execution. ``io_mode`` is DONE, SLOW or STALL."""
    execution = execution.fork()
    if io_mode == IoMode.STALL:
        execution.model = replace(execution.model, stalled=True)
    try:
        if io_mode == IoMode.SLOW:
            execution.queue_write(effects)
        else:
            execution.write(effects)
        execution.apply_committed()
    except RuleViolation as violation:
        return execution.result(io_mode, violation)
    return execution.result(io_mode)


def _results_of_faulty_write(
    execution: _Execution, effects: Effects, only: IoMode | None
) -> list[StepResult]:
    """Return the outcomes in which the write of ``effects`` is lost, torn or slow, or ``only`` one."""
    results = []
    model = execution.model
    if only in (None, IoMode.LOST):
        results.append(execution.result_after_crash(IoMode.LOST, model.hard_state, model.disk))
    if only in (None, IoMode.TORN) and _can_tear(effects):
        first_half = effects.entries[: len(effects.entries) // 2]
        torn = _after_write(model, effects.hard_state, first_half)
        results.append(execution.result_after_crash(IoMode.TORN, torn.hard_state, torn.disk))
    if only in (None, IoMode.SLOW):
        results.append(_result_of_write(execution, effects, IoMode.SLOW))
    return results


def _can_tear(effects: Effects) -> bool:
    """Return whether a write has at least two parts. A torn one keeps its hard state and half its entries."""
    part_count = len(effects.entries)
    if effects.hard_state is not None:
        part_count += 1
    return part_count >= 2


def crash(model: NodeModel, *, steps: Steps | None = None) -> StepResult:
    """Crash and restart between two events, losing pending writes."""
    execution = _Execution(model, strict=False, steps=steps)
    return execution.result_after_crash(IoMode.LOST, model.hard_state, model.disk)


def sync(model: NodeModel, *, strict: bool = True, steps: Steps | None = None) -> StepResult:
    """Complete the slow write and the writes queued behind it, and send the messages that they held."""
    execution = _Execution(model, strict=strict, steps=steps)
    last_entry: Entry | None = None
    for hard_state, entries in model.pending_writes:
        execution.model = _after_write(execution.model, hard_state, entries)
        if entries:
            last_entry = entries[-1]
    execution.model = replace(execution.model, pending_writes=(), held_messages=())
    try:
        execution.send(model.held_messages)
        if last_entry is not None:
            execution.report_persisted(last_entry)
    except RuleViolation as violation:
        return execution.result(IoMode.DONE, violation)
    return execution.result(IoMode.DONE)


def resume(model: NodeModel, *, strict: bool = True, steps: Steps | None = None) -> StepResult:
    """Resume a stalled state machine."""
    execution = _Execution(model, strict=strict, steps=steps)
    execution.model = replace(model, stalled=False)
    try:
        execution.apply_committed()
    except RuleViolation as violation:
        return execution.result(IoMode.DONE, violation)
    return execution.result(IoMode.DONE)


def _check_step(before: RaftState, after: RaftState, effects: Effects) -> None:
    """Raise ``RuleViolation`` if one step of the core violates an invariant that involves no other node."""
    node = after.config.node_id
    if after.current_term < before.current_term:
        raise RuleViolation(
            "term", f"member {node} regressed from {before.current_term} to {after.current_term}"
        )
    if after.commit_index < before.commit_index:
        description = f"member {node} regressed from {before.commit_index} to {after.commit_index}"
        raise RuleViolation("commit index", description)
    if after.commit_index > after.log.last_index:
        description = f"member {node} committed {after.commit_index} of {after.log.last_index} entries"
        raise RuleViolation("commit beyond log", description)
    if after.leadership is not None and after.commit_index > before.commit_index:
        check_commit_quorum(node, after)
    if effects.configuration is not None:
        _check_configuration(after, effects.configuration)
    is_still_leader = before.role == _LEADER and after.role == _LEADER
    if is_still_leader and before.current_term == after.current_term:
        _check_only_appends(before, after, effects)


def _check_only_appends(before: RaftState, after: RaftState, effects: Effects) -> None:
    """Check that a step of a leader has neither overwritten nor removed any of its entries."""
    next_index = before.log.last_index + 1
    overwrites = bool(effects.entries) and effects.entries[0].index != next_index
    if overwrites or after.log.last_index < before.log.last_index:
        node = after.config.node_id
        raise RuleViolation("leader append-only", f"member {node} changed its log before {next_index}")


def _check_configuration(state: RaftState, meta: SnapshotMeta) -> None:
    """Check that the configuration in ``meta`` follows from the log, and that consecutive quorums overlap."""
    configuration = configuration_of(state.config.voters)
    for entry in state.log.entries(1, meta.index):
        # Derive the configuration from the log, independently of the one that the core has in effect.
        if entry.kind != EntryKind.NORMAL:
            before = configuration
            configuration = after_change(configuration, entry)
            if not quorums_intersect(before, configuration):
                description = f"{before} and {configuration} (entry {entry.index}) have disjoint quorums"
                raise RuleViolation("joint safety", description)
    if meta_of(configuration, meta.index, meta.term) != meta:
        description = f"member {state.config.node_id} derived {meta}, but its log gives {configuration}"
        raise RuleViolation("configuration", description)


def _check_promise(model: NodeModel, message: Message) -> None:
    """Check that an outgoing vote or acknowledgment is backed by durable state."""
    hard_state = model.hard_state
    if type(message) is VoteReply and message.vote_granted and not message.pre_vote:
        is_on_disk = hard_state.current_term == message.term and hard_state.voted_for == message.to
    elif type(message) is AppendReply and message.success:
        is_on_disk = hard_state.current_term == message.term and _is_durable(model, message)
    else:
        return
    is_superseded = hard_state.current_term > message.term  # the node can never act in that term again
    if not is_on_disk and not is_superseded:
        raise RuleViolation(
            "promise before disk", f"{message} with {hard_state} and {model.disk.last_index} entries"
        )


def _is_durable(model: NodeModel, reply: AppendReply) -> bool:
    """Return whether the disk has the acknowledged entries, not merely a log of that length."""
    index = reply.match_index
    # In a later term, the log in memory may no longer have that entry, so only the length can be checked.
    if model.state.current_term != reply.term:
        return model.disk.last_index >= index
    return model.disk.term_at(index) == model.state.log.term_at(index)
