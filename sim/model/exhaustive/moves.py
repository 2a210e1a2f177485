"""The enabled events of a node, and the execution of moves."""

from __future__ import annotations

from msgspec.structs import replace

from tercet.core.raft import Event, Propose, RaftState, ReadIndex, Receive, Role, Tick
from tercet.core.raft.types import (
    Change,
    ChangeKind,
    ConfChange,
    ProposeConfChange,
    TransferLeader,
)

from .node_model import NodeModel, StepResult, Steps, apply_events, crashed, resume, sync
from .scope import IoMode, Kind, Move, Scope

__all__ = ["enabled_events", "execute_move"]


def enabled_events(scope: Scope, local: NodeModel) -> tuple[Kind, ...]:
    """Return the events other than deliveries that are enabled at this node, ignoring the budget."""
    state = local.state
    leads = state.role == Role.LEADER
    kinds = []
    if not leads and state.current_term < scope.terms and not (scope.pre_vote and state.granted):
        kinds.append(Kind.CAMPAIGN)
    if leads:
        kinds += [Kind.PROPOSE, Kind.BEAT, Kind.READ, Kind.CHANGE, Kind.TRANSFER]
    elif state.leader_id:
        kinds.append(Kind.READ)
    if local.pending:
        kinds.append(Kind.SYNC)
    if local.stalled:
        kinds.append(Kind.APPLY)
    kinds.append(Kind.CRASH)
    return tuple(kinds)


def execute_move(
    scope: Scope, local: NodeModel, move: Move, *, steps: Steps | None = None, only: IoMode | None = None
) -> list[StepResult]:
    """Return all outcomes of ``move`` at ``local``, ignoring ``move.how``. See
    ``node_model.apply_events``."""
    if move.kind == Kind.CRASH:
        return [crashed(local, steps)]
    if move.kind == Kind.SYNC:
        return [sync(local, scope.strict, steps)]
    if move.kind == Kind.APPLY:
        return [resume(local, scope.strict, steps)]
    events: tuple[Event, ...]
    if move.kind == Kind.CAMPAIGN:
        waits = max(1, local.state.election_timeout - local.state.election_elapsed)
        if steps is None:  # skip ahead so that a single tick triggers the timeout
            waits = 1
            local = replace(
                local, state=replace(local.state, election_elapsed=local.state.election_timeout - 1)
            )
        events = (Tick(),) * waits
    else:
        events = (_event(scope, local.state, move),)
    return apply_events(local, events, strict=scope.strict, steps=steps, only=only)


def _event(scope: Scope, state: RaftState, move: Move) -> Event:
    if move.kind == Kind.DELIVER:
        assert move.message is not None
        return Receive(move.message)
    if move.kind == Kind.PROPOSE:
        return Propose((b"%d" % move.number,))
    if move.kind == Kind.READ:
        return ReadIndex(move.number)
    if move.kind == Kind.BEAT:
        return Tick()
    if move.kind == Kind.TRANSFER:
        return TransferLeader(move.number)
    assert move.kind == Kind.CHANGE
    changes = tuple([Change(ChangeKind(kind), node) for kind, node in scope.changes[move.number - 1]])
    return ProposeConfChange(ConfChange(changes))
