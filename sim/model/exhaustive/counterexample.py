"""Turn the labels of a search into a concrete counterexample: a list of moves and a trace.

The search names nodes as in each state's canonical form, so reconstructing a run requires composing the
renamings. The run is then replayed on the unreduced core, including its timers, which yields an ordinary
trace and confirms the violation.
"""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from tercet.core.raft import Effects, Event, HardState, Message, RaftState, restart
from tercet.core.raft.log import empty_log
from tercet.core.trace import Conditions, Header, Note, TraceEncoder
from tercet.sim.checkers.invariants import RuleViolation

from .concretize import concretize, node_config
from .interning import IDENTITY, Interner
from .moves import execute_move
from .node_model import NodeModel, StepResult, Steps, without_reason
from .node_states import Label
from .observations import History, logs_agree, match_index_valid, update_history, with_read
from .scope import IoMode, Kind, Move, Scope, describe_move
from .search import Finding, Search

_MOVE_NS = 1_000_000  # trace time between two moves; the model has no clock


def moves_of(search: Search, finding: Finding) -> tuple[Move, ...]:
    """Return the moves of a finding, with consistent node IDs.

    The result includes the deliveries that the search elided (see ``concretize``), so it may be longer than
    the list of labels.
    """
    interner = search.interner
    state = search.initial_state()
    # The renaming from the IDs of the result to those of ``state``. Initially, any naming works.
    to_canonical = IDENTITY
    moves = []
    for count, label in enumerate(finding.labels, 1):
        moves.append(_move_of(interner, label, interner.inverse[to_canonical]))
        if count < len(finding.labels):  # the last transition is the violation, and leads to no state
            renaming, state = search.follow(state, label)
            to_canonical = interner.composed[renaming][to_canonical]
    return concretize(search.scope, moves)


def _move_of(interner: Interner, label: Label, renaming: int) -> Move:
    """Return the move that a label stands for, with ``renaming`` applied to all its node IDs."""
    node_id = interner.renamings[renaming][label.position + 1]
    argument = interner.renamed_argument(renaming, label.kind, label.argument)
    if label.kind == Kind.DELIVER:
        message = interner.messages[argument]
        return Move(label.kind, node_id, message, how=label.io_mode, again=label.is_duplicated)
    return Move(label.kind, node_id, how=label.io_mode, number=argument)


class Replayed(msgspec.Struct, frozen=True):
    """The result of replaying moves. ``rule`` is "" if there was no violation."""

    rule: str
    text: str
    trace: bytes


class _Cluster:
    """The nodes of a replay, with their real timers. ``chunks`` holds the encoded trace so far."""

    def __init__(self, scope: Scope, comment: str) -> None:
        """Start the nodes with empty disks, and begin the trace with ``comment`` in its header."""
        node_count = scope.nodes + scope.joining
        self.scope = scope
        self.history = History()
        self.encoder = TraceEncoder()
        members = tuple((node, f"n{node}") for node in range(1, node_count + 1))
        header = Header(program="tercet explore", world="explored", members=members, comment=comment)
        self.chunks = [self.encoder.begin(header)]
        self.now_ns = 0
        self.nodes: dict[int, NodeModel] = {}
        self.sent: dict[Message, Message] = {}  # by the same message without its rejection reason
        for node in range(1, node_count + 1):
            config = node_config(scope, node)
            state = restart(config, HardState())
            self.nodes[node] = NodeModel(config, state, HardState(), empty_log())
            self.record([(None, Effects(), state)])

    def record(self, steps: Sequence[tuple[Event | None, Effects, RaftState]]) -> None:
        """Add steps to the trace. A step without an event is the start of a node."""
        for event, effects, state in steps:
            is_restart = event is None and self.now_ns > 0
            if is_restart:  # the model has no downtime, so the crash is recorded at the same time
                self.chunks.append(self.encoder.update(self.now_ns, Conditions(down=(state.config.node_id,))))
            self.chunks.append(self.encoder.record(self.now_ns, event, effects, state))

    def note(self, node: int, kind: str, text: str) -> None:
        """Add a note to the trace. ``node`` is 0 if it concerns no single node."""
        self.chunks.append(self.encoder.encode(Note(node, self.now_ns, kind, text)))

    def move(self, move: Move) -> None:
        """Execute a move. Raise ``RuleViolation`` if it violates a rule."""
        self.now_ns += _MOVE_NS
        note_kind = _note_kind(move)
        if note_kind is not None:
            self.note(move.node, note_kind, describe_move(move))
        if move.kind == Kind.READ:
            self.history = with_read(self.history, move.number)
        outcome = self._execute_and_record(move)
        self.nodes[move.node] = outcome.model
        self.sent |= {without_reason(message): message for message in outcome.sent}
        if outcome.violation is not None:
            raise RuleViolation(*outcome.violation)
        self.check(move.node, outcome)

    def _execute_and_record(self, move: Move) -> StepResult:
        """Return the outcome of a move, and record its steps. Raise ``ValueError`` if it is not enabled."""
        # The search strips rejection reasons. Deliver the message with its reason, as the trace has recorded
        # it when it was sent.
        if move.message is not None:
            move = msgspec.structs.replace(move, message=self.sent.get(move.message, move.message))
        steps: Steps = []
        outcomes = execute_move(self.scope, self.nodes[move.node], move, steps=steps, only=move.how)
        self.record(steps)
        outcome = next((outcome for outcome in outcomes if outcome.io_mode == move.how), None)
        if outcome is None:
            raise ValueError(f"move is not enabled in this core: {move}")
        return outcome

    def check(self, moved: int, outcome: StepResult) -> None:
        """Check a move's observation against the history and the other nodes.

        Args:
            moved: The ID of the node that has made the move.

        Raises:
            RuleViolation: A check failed.
        """
        observation = outcome.observation
        if observation is None:
            return
        self.history = update_history(self.history, observation)
        moved_state = self.nodes[moved].state
        for node, other in self.nodes.items():
            if observation.log_changed and node != moved and not logs_agree(moved_state.log, other.state.log):
                description = f"members {moved} and {node} share an entry but differ before it"
                raise RuleViolation("log matching", description)
        for peer, match_index in observation.matches:
            if not match_index_valid(moved_state, self.nodes[peer].state, match_index):
                description = f"leader {moved} has an incorrect match index {match_index} for member {peer}"
                raise RuleViolation("match index", description)


def _note_kind(move: Move) -> str | None:
    """Return the kind of the trace's note for a move, or None for a delivery, which needs no note."""
    if move.how in (IoMode.LOST, IoMode.TORN):
        return "crash"
    if move.kind == Kind.DELIVER:
        return None
    return "other" if move.kind == Kind.CAMPAIGN else "client"


def replay_moves(scope: Scope, moves: Sequence[Move], comment: str = "") -> Replayed:
    """Replay ``moves`` on the current core and record a trace, which ends at the first violation.

    Raises:
        ValueError: A move is not enabled, e.g. because the run depends on a bug that is not planted.
    """
    cluster = _Cluster(scope, comment)
    rule = text = ""
    for move in moves:
        try:
            cluster.move(move)
        except RuleViolation as violation:
            rule = violation.rule
            text = violation.text
            cluster.note(node=0, kind="other", text=f"{rule}: {text}")
            break
    return Replayed(rule, text, b"".join(cluster.chunks))
