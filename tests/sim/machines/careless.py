"""Machines that look at what they must not, each at something else, and one that does not.

They do it through variables, where the lint cannot see it.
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
    """Looks at its arguments and fields only."""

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
    """Draws."""

    drawn: int = 0

    @tercet.command
    def act(self, names: list[str]) -> set[str]:
        """Draw a number."""
        self.drawn = _OUTSIDE["draw"](1 << 40)
        return self.seen


class Order(Clean):
    """Takes the first of a set."""

    first: str = ""

    @tercet.command
    def act(self, names: list[str]) -> set[str]:
        """Choose a name."""
        self.first = next(iter(_OUTSIDE["set"](names)))
        return self.seen


class Hidden(Clean):
    """Counts in a variable outside."""

    calls: int = 0

    @tercet.command
    def act(self, names: list[str]) -> set[str]:
        """Count a call."""
        calls = _CALLS
        calls.append(names)
        self.calls = len(_CALLS)
        return self.seen


MACHINES = (Clean, Clock, Chance, Order, Hidden)
