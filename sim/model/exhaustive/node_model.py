"""The model of one node for exhaustive search: its core and disk as a single value, and its transitions.

Three reductions shrink the state space without losing relevant behavior:

- Timers are abstracted. A timeout is a move, so tick counters are fixed at 0.
- Writes and applies complete within the move that causes them, unless the move spends budget on a crash
  during the write, a slow write or a state machine stall.
- A crashed node restarts immediately. Downtime is equivalent to not receiving messages, which may always stay
  in flight.
"""

from __future__ import annotations

import msgspec
from msgspec.structs import replace

from tercet.core.errors import Corruption
from tercet.core.raft import (
    AppendReply,
    Applied,
    Config,
    Effects,
    Entry,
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

__all__ = [
    "NodeModel",
    "StepResult",
    "Steps",
    "apply_events",
    "crashed",
    "digest_of",
    "initial_node",
    "resume",
    "sync",
    "without_hint",
    "without_reason",
]

_LEADER = int(Role.LEADER)
Steps = list[tuple[Event | None, Effects, RaftState]]  # for traces; event None means a restart
_Write = tuple[HardState | None, tuple[Entry, ...]]


class NodeModel(msgspec.Struct, frozen=True, gc=False):
    """One node. ``pending`` and ``held`` are empty unless a slow write is in flight."""

    config: Config
    state: RaftState
    hard: HardState
    disk: Log  # durable entries
    pending: tuple[_Write, ...] = ()
    held: tuple[Message, ...] = ()  # messages to send once ``pending`` is durable
    stalled: bool = False


class StepResult(msgspec.Struct, frozen=True, gc=False):
    """One possible outcome of an event at a node."""

    how: IoMode
    local: NodeModel
    sent: tuple[Message, ...]
    fact: Observation | None
    broken: tuple[str, str] | None = None  # rule and description of a node-local violation


def initial_node(config: Config) -> NodeModel:
    """Return a node's initial state."""
    return NodeModel(config, _normalized(restart(config, HardState())), HardState(), empty_log())


def digest_of(local: NodeModel) -> bytes:
    """Return a digest that is equal for nodes with identical future behavior."""
    parts = (local.hard, local.disk.digest(), local.pending, local.held, local.stalled)
    return state_digest(local.state) + msgspec.msgpack.encode(parts)


def _normalized(state: RaftState) -> RaftState:
    """Normalize ``state`` by resetting timers and sorting unordered fields."""
    leadership = state.leadership
    if leadership is not None:
        progress = tuple([replace(peer, active=True) for peer in leadership.progress])
        leadership = replace(leadership, progress=progress, heartbeat_elapsed=0, transfer_elapsed=0)
    return replace(
        state,
        election_elapsed=0,
        election_timeout=state.config.election_ticks,
        campaigns=0,
        conflict_term=0 if state.persisted_index == state.log.last_index else state.conflict_term,
        granted=tuple(sorted(state.granted)),
        refused=tuple(sorted(state.refused)),
        leadership=leadership,
    )


def without_hint(local: NodeModel) -> NodeModel:
    """Clear the durable commit hint, which is irrelevant for a node that will not crash again."""
    return replace(local, hard=replace(local.hard, commit_index=0))


def without_reason(message: Message) -> Message:
    """Return the message without its rejection reason."""
    if isinstance(message, VoteReply | AppendReply) and message.rejection:
        return replace(message, rejection="")
    return message


class _Run:
    """The steps of one node within one move."""

    def __init__(self, local: NodeModel, strict: bool, steps: Steps | None) -> None:
        self.before = local
        self.local = local
        self.strict = strict
        self.steps = steps
        self.sent: list[Message] = []
        self.reads: list[tuple[int, int]] = []

    def step(self, event: Event) -> Effects:
        state = self.local.state
        try:
            after, effects = step(state, event)
        except Exception as error:  # any exception from the core is a violation
            if self.steps is not None:
                self.steps.append((event, Raised.of(error), state))
            if isinstance(error, Corruption):
                raise RuleViolation("corruption", f"node {state.config.node_id}: {error}") from error
            description = f"node {state.config.node_id} at {event}: {type(error).__name__}: {error}"
            raise RuleViolation("core failed", description) from error
        _check_step(state, after, effects)
        if self.steps is not None:
            self.steps.append((event, effects, after))
        self.local = replace(self.local, state=after)
        self.reads += [(read.context, read.read_index) for read in effects.reads]
        return effects

    def send(self, messages: tuple[Message, ...]) -> None:
        if self.strict:
            for message in messages:
                _check_promise(self.local, message)
        self.sent += messages

    def queue(self, effects: Effects) -> None:
        """Queue the effects behind a slow write."""
        local = self.local
        pending = local.pending
        if effects.hard_state is not None or effects.entries:
            pending = (*pending, (effects.hard_state, effects.entries))
        self.local = replace(local, pending=pending, held=local.held + effects.send_after_persist)

    def write(self, effects: Effects) -> None:
        """Persist the effects immediately and send the dependent messages."""
        self.local = _written(self.local, effects.hard_state, effects.entries)
        self.send(effects.send_after_persist)
        if effects.entries:
            last = effects.entries[-1]
            self.settle(self.step(Persisted(last.index, last.term, self.local.state.current_term)))

    def settle(self, effects: Effects) -> None:
        """Execute ``effects`` and all effects that result from them."""
        self.send(effects.send)
        if self.local.pending:
            self.queue(effects)
        else:
            self.write(effects)
        self.apply()

    def apply(self) -> None:
        state = self.local.state
        while not self.local.stalled and state.applied_index < state.released_index:
            self.settle(self.step(Applied(state.released_index)))
            state = self.local.state

    def sent_messages(self) -> tuple[Message, ...]:
        """Return the sent messages. Rejection reasons have no effect and are stripped unless tracing."""
        if self.steps is not None:
            return tuple(self.sent)
        return tuple([without_reason(message) for message in self.sent])

    def outcome(self, how: IoMode, broken: RuleViolation | None = None) -> StepResult:
        faithful = self.steps is not None
        local = self.local if faithful else replace(self.local, state=_normalized(self.local.state))
        fact = observation_of(self.before.state, local.state, tuple(self.reads))
        description = None if broken is None else (broken.rule, broken.text)
        return StepResult(how, local, self.sent_messages(), fact, description)

    def died(self, how: IoMode, hard: HardState, disk: Log) -> StepResult:
        """Return the outcome of a crash at this point."""
        config = self.before.config
        try:
            state = restart(config, hard, disk.entries(1, disk.last_index))
        except ValueError as error:
            broken = ("lost on disk", f"node {config.node_id} cannot start: {error}")
            return StepResult(how, self.before, self.sent_messages(), None, broken)
        if self.steps is not None:
            self.steps.append((None, Effects(), state))
        else:
            state = _normalized(state)
        return StepResult(how, NodeModel(config, state, hard, disk), self.sent_messages(), None)


def _written(local: NodeModel, hard: HardState | None, entries: tuple[Entry, ...]) -> NodeModel:
    disk = local.disk
    if entries:
        disk = disk.truncated(entries[0].index - 1) if entries[0].index <= disk.last_index else disk
        disk = disk.append(entries)
    return replace(local, hard=hard or local.hard, disk=disk)


def apply_events(
    local: NodeModel,
    events: tuple[Event, ...],
    *,
    strict: bool = True,
    steps: Steps | None = None,
    only: IoMode | None = None,
) -> list[StepResult]:
    """Apply ``events`` to ``local`` and return one outcome per possible I/O mode.

    Args:
        steps: If given, receives each step, and states are not normalized. Requires ``only``.
        only: Return only the outcome with this mode.
    """
    found: list[StepResult] = []
    run = _Run(local, strict, steps)
    try:
        effects = run.step(events[0])
        for event in events[1:]:
            run.settle(effects)
            effects = run.step(event)
        run.send(effects.send)
    except RuleViolation as violation:
        return [run.outcome(IoMode.DONE, violation)]
    writes = effects.hard_state is not None or bool(effects.entries)
    if writes and not run.local.pending:
        found += _failed_writes(run, effects, only)
    if only in (None, IoMode.DONE):
        found.append(_done(run, effects))
    if only in (None, IoMode.STALL) and not local.stalled:
        stalled = _done(run, effects, stall=True)
        if stalled.local.state.applied_index < stalled.local.state.released_index:
            found.append(stalled)
    return found


def _fork(run: _Run) -> _Run:
    other = _Run(run.before, run.strict, run.steps)
    other.local = run.local
    other.sent = list(run.sent)
    other.reads = list(run.reads)
    return other


def _done(run: _Run, effects: Effects, stall: bool = False) -> StepResult:
    run = _fork(run)
    if stall:
        run.local = replace(run.local, stalled=True)
    try:
        if run.local.pending:
            run.queue(effects)
        else:
            run.write(effects)
        run.apply()
    except RuleViolation as violation:
        return run.outcome(IoMode.STALL if stall else IoMode.DONE, violation)
    return run.outcome(IoMode.STALL if stall else IoMode.DONE)


def _failed_writes(run: _Run, effects: Effects, only: IoMode | None) -> list[StepResult]:
    found = []
    local = run.local
    if only in (None, IoMode.LOST):
        found.append(_fork(run).died(IoMode.LOST, local.hard, local.disk))
    half = effects.entries[: len(effects.entries) // 2]
    if only in (None, IoMode.TORN) and (half or (effects.entries and effects.hard_state is not None)):
        torn = _written(local, effects.hard_state, half)
        found.append(_fork(run).died(IoMode.TORN, torn.hard, torn.disk))
    if only in (None, IoMode.SLOW):
        slow = _fork(run)
        slow.queue(effects)
        try:
            slow.apply()
            found.append(slow.outcome(IoMode.SLOW))
        except RuleViolation as violation:
            found.append(slow.outcome(IoMode.SLOW, violation))
    return found


def crashed(local: NodeModel, steps: Steps | None = None) -> StepResult:
    """Crash and restart between two events, losing pending writes."""
    return _Run(local, False, steps).died(IoMode.LOST, local.hard, local.disk)


def sync(local: NodeModel, strict: bool = True, steps: Steps | None = None) -> StepResult:
    """Complete the slow write and the writes queued behind it."""
    run = _Run(local, strict, steps)
    last: Entry | None = None
    for hard, entries in local.pending:
        run.local = _written(run.local, hard, entries)
        last = entries[-1] if entries else last
    run.local = replace(run.local, pending=(), held=())
    try:
        run.send(local.held)
        if last is not None:
            run.settle(run.step(Persisted(last.index, last.term, run.local.state.current_term)))
    except RuleViolation as violation:
        return run.outcome(IoMode.DONE, violation)
    return run.outcome(IoMode.DONE)


def resume(local: NodeModel, strict: bool = True, steps: Steps | None = None) -> StepResult:
    """Resume a stalled state machine."""
    run = _Run(local, strict, steps)
    run.local = replace(local, stalled=False)
    try:
        run.apply()
    except RuleViolation as violation:
        return run.outcome(IoMode.DONE, violation)
    return run.outcome(IoMode.DONE)


def _check_step(before: RaftState, after: RaftState, effects: Effects) -> None:
    """Check the node-local invariants."""
    node = after.config.node_id
    if after.current_term < before.current_term:
        raise RuleViolation(
            "term", f"node {node} regressed from {before.current_term} to {after.current_term}"
        )
    if after.commit_index < before.commit_index:
        description = f"node {node} regressed from {before.commit_index} to {after.commit_index}"
        raise RuleViolation("commit index", description)
    if after.commit_index > after.log.last_index:
        description = f"node {node} committed {after.commit_index} of {after.log.last_index} entries"
        raise RuleViolation("commit beyond log", description)
    if after.leadership is not None and after.commit_index > before.commit_index:
        check_commit_quorum(node, after)
    if effects.configuration is not None:
        _check_configuration(after, effects.configuration)
    if before.role == _LEADER == after.role and before.current_term == after.current_term:
        last = before.log.last_index
        if (effects.entries and effects.entries[0].index != last + 1) or after.log.last_index < last:
            raise RuleViolation("leader append-only", f"node {node} changed its log before {last + 1}")


def _check_configuration(state: RaftState, meta: SnapshotMeta) -> None:
    """Check that the configuration follows from the log and that consecutive quorums intersect."""
    configuration = configuration_of(state.config.voters)
    for entry in state.log.entries(1, meta.index):
        if entry.kind:
            before = configuration
            configuration = after_change(configuration, entry)
            if not quorums_intersect(before, configuration):
                description = f"{before} and {configuration} (entry {entry.index}) have disjoint quorums"
                raise RuleViolation("joint safety", description)
    if meta_of(configuration, meta.index, meta.term) != meta:
        description = f"node {state.config.node_id} derived {meta}, but its log gives {configuration}"
        raise RuleViolation("configuration", description)


def _check_promise(local: NodeModel, message: Message) -> None:
    """Check that an outgoing vote or acknowledgment is backed by durable state."""
    hard = local.hard
    if type(message) is VoteReply and message.vote_granted and not message.pre_vote:
        voted = hard.current_term == message.term and hard.voted_for == message.to
        kept = voted or hard.current_term > message.term
    elif type(message) is AppendReply and message.success:
        held = hard.current_term == message.term and _is_durable(local, message)
        kept = held or hard.current_term > message.term
    else:
        return
    if not kept:
        raise RuleViolation(
            "promise before disk", f"{message} with {hard} and {local.disk.last_index} entries"
        )


def _is_durable(local: NodeModel, reply: AppendReply) -> bool:
    """Return whether the disk has the acknowledged entries, not merely a log of that length."""
    index = reply.match_index
    if local.state.current_term != reply.term:  # the in-memory log has changed since the acknowledgment
        return local.disk.last_index >= index
    return local.disk.term_at(index) == local.state.log.term_at(index)
