"""The machine that ``tercet bench --machines`` measures."""

from __future__ import annotations

from tercet.core.statemachine.declare import StateMachine, command, query

__all__ = ["Counter"]


class Counter(StateMachine):
    """A number."""

    value: int = 0

    @command
    def add(self, n: int = 1) -> int:
        """Add to it; what it is then."""
        self.value += n
        return self.value

    @query
    def read(self) -> int:
        """What it is."""
        return self.value
