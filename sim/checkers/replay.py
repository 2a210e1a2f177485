"""The reference for every state: one state machine that applies the committed log and does nothing else.

It never restarts, installs a snapshot, evicts a value or drops compacted records. Checkers note during a run
what they have seen at an index. Members lag behind each other, so the log is replayed once, at the end.
"""

from __future__ import annotations

from collections.abc import Callable
from math import inf
from typing import Final

from msgspec.structs import replace

from tercet.core.auth.tokens import SimpleTokens
from tercet.core.command import ApplyResult
from tercet.core.machine import Machine
from tercet.core.raft.state import RaftState
from tercet.core.raft.types import Effects, Entry

from ..violation import Violation
from .state_diff import describe_difference
from .state_dump import dump

__all__ = ["REFERENCE", "Replay"]

#: The name of the reference in messages.
REFERENCE: Final = "a replay of the log"


class Replay:
    """A ``cluster.StepListener`` that collects the committed entries."""

    def __init__(self) -> None:
        self.machine = Machine()
        self.tokens = SimpleTokens(inf)  # all that the log has issued and not invalidated
        #: Called by ``run`` after each entry.
        self.on_applied: list[Callable[[Entry, ApplyResult], None]] = []
        self._log: dict[int, Entry] = {}
        self._has_forked = False
        self._checks: dict[int, list[tuple[Callable[[], str], Violation]]] = {}
        self._dump: object = None  # of ``machine``, if a check at this index has needed it

    def __call__(self, name: str, event: object, effects: object, state: RaftState) -> None:
        if isinstance(effects, Effects):
            for entry in effects.committed:
                self._has_forked |= self._log.setdefault(entry.index, entry).term != entry.term

    def expect(self, index: int, difference: Callable[[], str], violation: Violation) -> None:
        """Call ``difference`` after the entry ``index``. Any text becomes the detail of ``violation``."""
        self._checks.setdefault(index, []).append((difference, violation))

    def expect_state(self, machine: Machine, where: str, violation: Violation) -> None:
        """Require the current state of ``machine``, which messages call ``where``. Raises like ``dump``."""
        seen = dump(machine)

        def difference() -> str:
            self._dump = self._dump or dump(self.machine)
            return describe_difference({where: seen, REFERENCE: self._dump})

        self.expect(machine.applied_index, difference, violation)

    def run(self, last: int) -> Violation | None:
        """Replay the log up to the index ``last``, and return the earliest failed expectation."""
        if self._has_forked:
            return None  # there is no single log, which ``SafetyChecker`` reports
        found: list[Violation] = []
        while (entry := self._log.get(self.machine.applied_index + 1)) and entry.index <= last:
            result, self._dump = self.machine.apply(entry), None
            self.tokens.apply_events(self.machine.auth.take_token_events(), 0.0)
            for listener in self.on_applied:
                listener(entry, result)
            for difference, violation in self._checks.pop(entry.index, ()):
                if text := difference():
                    found.append(replace(violation, detail=f"at entry {entry.index}, {text}"))
        return min(found, key=lambda one: one.seconds or 0.0, default=None)
