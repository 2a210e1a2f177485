"""The class of the instance on which a query runs.

A subclass rejects assignments where they happen, and slows neither a command nor a read. A ``__setattr__`` in
``StateMachine`` would slow each assignment of a command, and a comparison afterward would miss ``+=``.
"""

from __future__ import annotations

from abc import ABCMeta
from functools import lru_cache
from typing import Any, NoReturn


class _ReadOnly:
    __slots__ = ()

    def __init_subclass__(cls) -> None:
        """Skip the hooks of the other bases, because this is no new state machine."""

    def __setattr__(self, name: str, value: object) -> NoReturn:
        raise TypeError(f"a query cannot assign self.{name}: make it a command, or use a local variable")


@lru_cache(1024)
def read_only_class(machine: Any) -> Any:
    """Return a subclass of a state machine, with the same name, whose instances reject assignments."""
    namespace = {"__module__": machine.__module__, "__qualname__": machine.__qualname__, "__slots__": ()}
    # Calling the metaclass would run the user's own, which may register each class.
    return ABCMeta.__new__(type(machine), machine.__name__, (_ReadOnly, machine), namespace)
