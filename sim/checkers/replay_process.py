"""The program of a twin: another interpreter that applies the same entries under circumstances of its own.

It answers each list of entries on its standard input with what they did to users' machines. Its clock stands
still at a time that it is told, its hash seed comes from the environment; and it may do every command twice,
the first time for nothing, so that what a machine keeps outside of its fields shows.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import wraps
from importlib import import_module
from typing import IO, Any, TypeAlias

import msgspec

from tercet.core.machine import Machine
from tercet.core.raft.types import Entry
from tercet.core.statemachine.declare import StateMachine
from tercet.core.statemachine.definition import Definition, Function, definition_of
from tercet.net.startup.state_machine_loader import import_file

__all__ = ["ClassRef", "Doing", "Task", "receive", "send"]


class ClassRef(msgspec.Struct, frozen=True):
    """Where a class is."""

    module: str
    file: str
    name: str


class Task(msgspec.Struct, frozen=True):
    """What a twin is told first."""

    path: list[str]  # to import from
    places: list[ClassRef]
    clock: float  # Unix seconds at which it is started, and stays
    twice: bool


#: What one entry did: its index, the answer, and the rows that it changed.
Doing: TypeAlias = tuple[int, bytes, list[tuple[bytes, bytes | None]]]


def send(pipe: IO[bytes], value: object) -> None:
    """Write a message."""
    data = msgspec.msgpack.encode(value)
    pipe.write(len(data).to_bytes(4, "big") + data)
    pipe.flush()


def receive(pipe: IO[bytes], kind: Any) -> Any:
    """Read a message; None at the end."""
    head = pipe.read(4)
    return msgspec.msgpack.decode(pipe.read(int.from_bytes(head, "big")), type=kind) if head else None


def _load(place: ClassRef) -> type[StateMachine]:
    try:
        module = import_module(place.module)
    except ImportError:
        module = import_file(place.file)
    found: type[StateMachine] = getattr(module, place.name)
    return found


class _Twice(Definition):
    """Does every command twice; only the second time counts."""

    def function(self, method: str, version: int) -> Function:
        found = super().function(method, version)
        if getattr(found.run, "__code__", None) is not _again(found.run).__code__:
            found.run = _again(found.run)
        return found


def _again(function: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(function)
    def act(machine: StateMachine, *arguments: Any, **named: Any) -> Any:
        with suppress(Exception):  # it will come again
            function(machine, *arguments, **named)
        machine._state.forget()
        return function(machine, *arguments, **named)

    return act


def _apply(definitions: list[Definition], entries: list[Entry]) -> list[Doing]:
    machine, done = Machine(definitions), list[Doing]()
    for entry in entries:
        outcome = machine.apply(entry)
        changes = machine.take_changes()
        rows = sorted((key, value) for (bucket, key), value in changes.items() if bucket == "machine")
        if rows or outcome.body:
            done.append((entry.index, outcome.body, rows))
    return done


def main() -> None:
    """Serve until the input ends."""
    inbox, outbox = os.fdopen(os.dup(0), "rb"), os.fdopen(os.dup(1), "wb")
    os.dup2(2, 1)  # what users' code prints
    import time_machine  # only here: who talks to a twin needs no other clock

    task: Task = receive(inbox, Task)
    sys.path[:] = task.path
    with time_machine.travel(task.clock, tick=False):
        make = _Twice if task.twice else definition_of
        definitions = [make(_load(place)) for place in task.places]
        with suppress(BrokenPipeError):  # who asked does not wait any more
            while (entries := receive(inbox, list[Entry])) is not None:
                send(outbox, _apply(definitions, entries))


if __name__ == "__main__":
    main()
