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
from .moves import execute_move
from .node_model import NodeModel, StepResult, Steps, without_reason
from .observations import History, logs_agree, match_index_valid, update_history, with_read
from .scope import IoMode, Kind, Move, Scope, describe_move
from .search import Finding, Search

__all__ = ["Replayed", "moves_of", "replay_moves"]

_MOVE_NS = 1_000_000  # trace time between two moves; the model has no clock


def moves_of(search: Search, finding: Finding) -> tuple[Move, ...]:
    """Return the moves of a finding, with consistent node IDs.

    The result includes the deliveries that the search elided (see ``concretize``), so it may be longer than
    the list of labels.
    """
    interner = search.interner
    known, state = 0, search.initial_state()  # all nodes are initially symmetric, so any naming works
    moves = []
    for step_index, label in enumerate(finding.labels):
        kind = Kind(label & 15)
        how = IoMode(label >> 4 & 7)
        twice = bool(label & 1 << 7)
        position = label >> 8 & 255
        argument = label >> 16
        back = interner.inverse[known]
        node = interner.renamings[back][position + 1]
        message = None
        number = argument
        if kind == Kind.DELIVER:
            message = interner.messages[interner.renamed_messages[back][argument]]
            number = 0
        elif kind == Kind.TRANSFER:
            number = interner.renamings[back][argument]
        moves.append(Move(kind, node, message, how, number, twice))
        if step_index + 1 < len(finding.labels):
            renaming, state = search.follow(state, label)
            known = interner.after[renaming][known]
    return concretize(search.scope, moves)


class Replayed(msgspec.Struct, frozen=True):
    """The result of replaying moves. ``rule`` is "" if there was no violation."""

    rule: str
    text: str
    trace: bytes
    digests: tuple[bytes, ...]  # one per move; identical for two replays of the same run


class _Cluster:
    def __init__(self, scope: Scope, comment: str) -> None:
        size = scope.nodes + scope.joining
        self.scope = scope
        self.history = History()
        self.encoder = TraceEncoder()
        members = tuple((node, f"n{node}") for node in range(1, size + 1))
        header = Header(program="tercet sim explore", world="explored", members=members, comment=comment)
        self.chunks = [self.encoder.begin(header)]
        self.now_ns = 0
        self.nodes: dict[int, NodeModel] = {}
        self.sent: dict[Message, Message] = {}  # abstract message -> concrete message
        for node in range(1, size + 1):
            config = node_config(scope, node)
            state = restart(config, HardState())
            self.nodes[node] = NodeModel(config, state, HardState(), empty_log())
            self.record([(None, Effects(), state)])

    def record(self, steps: Sequence[tuple[Event | None, Effects, RaftState]]) -> None:
        for event, effects, state in steps:
            if event is None and self.now_ns:  # in this model, a crashed node restarts immediately
                self.chunks.append(self.encoder.update(self.now_ns, Conditions(down=(state.config.node_id,))))
            self.chunks.append(self.encoder.record(self.now_ns, event, effects, state))

    def move(self, move: Move) -> None:
        """Execute a move. Raise ``RuleViolation`` if it violates a rule."""
        self.now_ns += _MOVE_NS
        kind = "crash" if move.how in (IoMode.LOST, IoMode.TORN) else "client"
        if kind == "crash" or move.kind != Kind.DELIVER:
            kind = "other" if move.kind == Kind.CAMPAIGN and kind == "client" else kind
            self.chunks.append(self.encoder.encode(Note(move.node, self.now_ns, kind, describe_move(move))))
        if move.kind == Kind.READ:
            self.history = with_read(self.history, move.number)
        steps: Steps = []
        before = self.nodes[move.node]
        if move.message is not None:
            move = msgspec.structs.replace(move, message=self.sent.get(move.message, move.message))
        found = execute_move(self.scope, before, move, steps=steps, only=move.how)
        self.record(steps)
        outcome = next((each for each in found if each.how == move.how), None)
        if outcome is None:
            raise ValueError(f"move is not enabled in this core: {move}")
        self.nodes[move.node] = outcome.local
        self.sent |= {without_reason(message): message for message in outcome.sent}
        if outcome.broken is not None:
            raise RuleViolation(*outcome.broken)
        self.check(move.node, outcome)

    def check(self, moved: int, outcome: StepResult) -> None:
        """Check a move's observation against the history and the other nodes, or raise ``RuleViolation``."""
        observation = outcome.fact
        if observation is None:
            return
        self.history = update_history(self.history, observation)
        mine = self.nodes[moved].state
        for node, other in self.nodes.items():
            if observation.log_changed and node != moved and not logs_agree(mine.log, other.state.log):
                description = f"nodes {moved} and {node} share an entry but differ before it"
                raise RuleViolation("log matching", description)
        for peer, match_index in observation.matches:
            if not match_index_valid(mine, self.nodes[peer].state, match_index):
                description = f"leader {moved} has an incorrect match index {match_index} for node {peer}"
                raise RuleViolation("match index", description)


def replay_moves(scope: Scope, moves: Sequence[Move], comment: str = "") -> Replayed:
    """Replay ``moves`` on the current core and record a trace.

    Raises:
        ValueError: A move is not enabled, e.g. because the run depends on a bug that is not planted.
    """
    cluster = _Cluster(scope, comment)
    digests = []
    rule = text = ""
    for move in moves:
        try:
            cluster.move(move)
        except RuleViolation as violation:
            rule = violation.rule
            text = violation.text
            cluster.chunks.append(cluster.encoder.encode(Note(0, cluster.now_ns, "other", f"{rule}: {text}")))
        digests.append(cluster.chunks[-1])
        if rule:
            break
    return Replayed(rule, text, b"".join(cluster.chunks), tuple(digests))
