"""State machines with one source of nondeterminism each, and a deterministic one.

They access these sources indirectly, to evade the purity lint.
"""

from __future__ import annotations

import random
from datetime import datetime
from typing import Any

import tercet

__all__ = ["MACHINES"]

_CALLS: list[list[str]] = []
_OUTSIDE: dict[str, Any] = {"now": lambda: datetime.now(), "draw": random.randrange, "set": set}


class Clean(tercet.StateMachine):
    """Uses only its arguments and fields."""

    seen: set[str]

    @tercet.command
    def act(self, names: list[str]) -> set[str]:
        """Remember names."""
        self.seen.update(names)
        return self.seen


class Clock(Clean):
    """Reads the date."""

    date: str = ""

    @tercet.command
    def act(self, names: list[str]) -> set[str]:
        """Note the year."""
        self.date = str(_OUTSIDE["now"]().year)
        return self.seen


class Chance(Clean):
    """Uses randomness."""

    drawn: int = 0

    @tercet.command
    def act(self, names: list[str]) -> set[str]:
        """Generate a random number."""
        self.drawn = _OUTSIDE["draw"](1 << 40)
        return self.seen


class Order(Clean):
    """Depends on set order."""

    first: str = ""

    @tercet.command
    def act(self, names: list[str]) -> set[str]:
        """Choose a name."""
        self.first = next(iter(_OUTSIDE["set"](names)))
        return self.seen


class Hidden(Clean):
    """Keeps a counter in a global variable."""

    calls: int = 0

    @tercet.command
    def act(self, names: list[str]) -> set[str]:
        """Count a call."""
        calls = _CALLS
        calls.append(names)
        self.calls = len(_CALLS)
        return self.seen


MACHINES = (Clean, Clock, Chance, Order, Hidden)
