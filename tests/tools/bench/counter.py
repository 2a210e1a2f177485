"""The state machine of the benchmarks and the soak."""

from __future__ import annotations

from tercet.net.statemachine.base import StateMachine
from tercet.net.statemachine.declare import command, query

#: The flags of a standalone member that runs it.
COUNTER_FLAGS = ("--machine", f"{__file__}:Counter")


class Counter(StateMachine):
    """A replicated counter."""

    value: int = 0

    @command
    def add(self, n: int = 1) -> int:
        """Add ``n`` and return the new value."""
        self.value += n
        return self.value

    @query
    def read(self) -> int:
        """Return the current value."""
        return self.value

    @command
    def add_for(self, request: str) -> int:
        """Add 1. As in a real service, each call has another argument."""
        self.value += 1
        return self.value

    @query
    def read_for(self, request: str) -> int:
        """Like ``read``, with an argument that differs for each call."""
        return self.value
