"""Planted bugs that make the result of a state machine command depend on the member that applies it."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import AbstractContextManager
from hashlib import blake2b
from typing import Any, Final

from tercet.core.rpc_errors import RpcRejected, Status
from tercet.core.statemachine import sets
from tercet.core.statemachine.declare import StateMachine
from tercet.core.statemachine.definition import Function
from tercet.net.world import CURRENT_WORLD

from .mutation import Mutation, replaced

__all__ = ["MUTATIONS"]

_call = Function.call
_in_order = sets._in_order

#: The period of the timer, and the virtual time that a call is taken to last.
_TIMER_SECONDS: Final = 0.05
_CALL_SECONDS: Final = 0.002


def _call_until_the_timer_fires(self: Function, machine: StateMachine, arguments: str) -> bytes:
    world = CURRENT_WORLD.get(None)
    is_command = not getattr(getattr(type(machine), self.function.__name__), "is_query", False)
    if world is not None and is_command and world.clock.monotonic() % _TIMER_SECONDS < _CALL_SECONDS:
        raise RpcRejected(Status.RESOURCE_EXHAUSTED, "the command has exceeded its budget")
    return _call(self, machine, arguments)


def _apply_depends_on_clock() -> AbstractContextManager[None]:
    return replaced(Function, "call", _call_until_the_timer_fires)


def _in_hash_order(elements: Iterable[Any]) -> list[Any]:
    """Simulated members share one process, so the name of the host stands in for its hash seed."""
    world = CURRENT_WORLD.get(None)
    seed = "" if world is None else world.name
    return sorted(_in_order(elements), key=lambda one: blake2b(f"{seed}{one!r}".encode()).digest())


def _set_order_per_member() -> AbstractContextManager[None]:
    return replaced(sets, "_in_order", _in_hash_order)


MUTATIONS = (
    Mutation(
        "apply-depends-on-clock",
        "Tercet's former line budget",
        "A member rejects a state machine command if its own timer fires during the call.",
        "state machine commands that members apply at different times",
        _apply_depends_on_clock,
        world="simulated",
    ),
    Mutation(
        "set-order-per-member",
        "Tercet's former set fields",
        "A set field iterates and pops in an order that depends on the member's hash seed.",
        "a command that pops from a set with several elements",
        _set_order_per_member,
        world="simulated",
    ),
)
