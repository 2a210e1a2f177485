"""Concretize an abstract run, so that every delivered message was actually sent.

The search elides deliveries that change no state and only produce a response, or whose response is constant.
It also represents messages that are equivalent for their receiver by a single one. Reading or replaying a run
requires the real messages. This module re-executes the run, generates all elided responses eagerly, and
inserts a move for each one that is used later.
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from tercet.core.raft import Config, Message

from .moves import execute_move
from .node_model import NodeModel, StepResult, digest_of, initial_node
from .scope import IoMode, Kind, Move, Scope

__all__ = ["concretize", "node_config"]


def node_config(scope: Scope, node: int) -> Config:
    """Return the configuration of one node of the scope."""
    voters = tuple(range(1, scope.nodes + 1))
    return Config(
        node_id=node,
        voters=voters,
        election_ticks=2,
        pre_vote=scope.pre_vote,
        check_quorum=False,
        max_append_entries=scope.batch or 1024,
    )


def concretize(scope: Scope, moves: Sequence[Move]) -> tuple[Move, ...]:
    """Return ``moves`` with the elided deliveries inserted.

    Raises:
        ValueError: A move is not enabled, or delivers a message that cannot have been sent.
    """
    run = _Run(scope)
    followed = [run.execute(position, move) for position, move in enumerate(moves)]
    found = []
    for position, move in enumerate(followed):
        found.append(move)
        found += [each for at, each in run.needed if at == position]
    return tuple(found)


class _Run:
    def __init__(self, scope: Scope) -> None:
        self.scope = scope
        size = scope.nodes + scope.joining
        self.nodes = {node: initial_node(node_config(scope, node)) for node in range(1, size + 1)}
        #: Each message's origin: None if a move sent it, otherwise (move index, elided delivery).
        self.sources: dict[Message, tuple[int, Move] | None] = {}
        self.needed: list[tuple[int, Move]] = []

    def execute(self, position: int, move: Move) -> Move:
        """Execute a move and return it with the concrete message."""
        if move.message is not None:
            move = replace(move, message=self._sent(move, move.message))
        outcome = self._outcome(move)
        if outcome is None:
            raise ValueError(f"move is not enabled in this core: {move}")
        self.nodes[move.node] = outcome.local
        for message in outcome.sent:
            self.sources.setdefault(message, None)
        self._respond(
            position, [each for each in self.sources if each.to == move.node or each in outcome.sent]
        )
        return move

    def _outcome(self, move: Move) -> StepResult | None:
        found = execute_move(self.scope, self.nodes[move.node], move)
        return next((each for each in found if each.how == move.how), None)

    def _respond(self, position: int, messages: Sequence[Message]) -> None:
        """Generate all responses to ``messages`` that leave the responder unchanged."""
        while messages:
            fresh = []
            for message in messages:
                local = self.nodes.get(message.to)
                if local is None:
                    continue
                move = Move(Kind.DELIVER, message.to, message)
                outcome = self._outcome(move)
                if outcome is None or outcome.how != IoMode.DONE or not _is_unchanged(local, outcome):
                    continue
                for response in outcome.sent:
                    if response not in self.sources:
                        self.sources[response] = (position, move)
                        fresh.append(response)
            messages = fresh

    def _sent(self, move: Move, message: Message) -> Message:
        """Return a sent message equivalent to ``message``, and mark the deliveries it depends on as
        needed.
        """
        found: Message | None = message
        if message not in self.sources:
            wanted = _outcome_key(self._outcome(move))
            found = next(
                (
                    each
                    for each in self.sources
                    if each.to == message.to
                    and type(each) is type(message)
                    and _outcome_key(self._outcome(replace(move, message=each))) == wanted
                ),
                None,
            )
        if found is None:
            raise ValueError(f"need messages that were sent, got {message}")
        self._need(found)
        return found

    def _need(self, message: Message) -> None:
        source = self.sources[message]
        if source is None:
            return
        self.sources[message] = None
        request = source[1].message
        assert request is not None
        self._need(request)
        self.needed.append(source)


def _is_unchanged(local: NodeModel, outcome: StepResult) -> bool:
    """Return whether the outcome leaves the node unchanged."""
    unseen = outcome.fact is None and outcome.broken is None
    return unseen and digest_of(outcome.local) == digest_of(local)


def _outcome_key(outcome: StepResult | None) -> object:
    """Return a comparison key for an outcome."""
    return None if outcome is None else (digest_of(outcome.local), outcome.sent, outcome.broken)
