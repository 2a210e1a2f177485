"""The reference for every state: one state machine that applies the committed log and does nothing else.

It never restarts, installs a snapshot, evicts a value or drops compacted records. Checkers note during a run
what they have seen at an index. Members lag behind each other, so the log is replayed once, at the end.
"""

from __future__ import annotations

from collections.abc import Callable
from math import inf
from typing import Final, NamedTuple, TypeAlias

from tercet.core.auth.tokens import SimpleTokens
from tercet.core.command import ApplyResult
from tercet.core.machine import Machine
from tercet.core.raft.state import RaftState
from tercet.core.raft.types import Effects, Entry

from ..common.objects import ObjectId
from ..common.violation import Discrepancy, Violation
from .state_diff import find_difference
from .state_dump import dump

#: The name of the reference in messages.
REFERENCE: Final = "a replay of the log"
#: Adds the property, the host and the time of a comparison to its result.
Reporter: TypeAlias = Callable[[Discrepancy], Violation]


class _Check(NamedTuple):
    compare: Callable[[], Discrepancy | None]
    report: Reporter


class Replay:
    """A ``cluster.StepListener`` that collects the committed entries."""

    def __init__(self) -> None:
        """Start with an empty log and an empty state machine."""
        self.machine = Machine()
        self.tokens = SimpleTokens(inf)  # all that the log has issued and not invalidated
        #: Called by ``run`` after each entry.
        self.on_applied: list[Callable[[Entry, ApplyResult], None]] = []
        self._log: dict[int, Entry] = {}
        self._has_forked = False
        self._checks: dict[int, list[_Check]] = {}
        # By host and location: the last entry at which the whole state was right.
        self._equal_at: dict[tuple[str, str], int] = {}
        # The latest dump of ``machine``, and its applied index at that time.
        self._dump: object = None
        self._dump_index = -1

    def __call__(self, name: str, event: object, effects: object, state: RaftState) -> None:
        if isinstance(effects, Effects):
            for entry in effects.committed:
                first_seen = self._log.setdefault(entry.index, entry)
                if first_seen.term != entry.term:
                    self._has_forked = True

    def expect(self, index: int, compare: Callable[[], Discrepancy | None], report: Reporter) -> None:
        """Call ``compare`` after the entry ``index``, and pass a result other than None to ``report``."""
        self._checks.setdefault(index, []).append(_Check(compare, report))

    def expect_state(self, machine: Machine, host: str, where: str, report: Reporter) -> None:
        """Require the state that ``machine`` has now. Messages call it ``where``. Raises like ``dump``."""
        seen = dump(machine)
        index = machine.applied_index

        def compare() -> Discrepancy | None:
            difference = find_difference({where: seen, REFERENCE: self._current_dump()})
            if difference is None:
                self._equal_at[host, where] = index
            elif (host, where) in self._equal_at:
                detail = f"{difference.detail}; the states were equal at entry {self._equal_at[host, where]}"
                return difference._replace(detail=detail)
            return difference

        self.expect(index, compare, report)

    def _current_dump(self) -> object:
        """Return a dump of ``machine``. All checks at one index share it."""
        if self._dump_index != self.machine.applied_index:
            self._dump = dump(self.machine)
            self._dump_index = self.machine.applied_index
        return self._dump

    def run(self, last_index: int) -> Violation | None:
        """Replay the log up to ``last_index`` or a gap, and return the earliest failed expectation."""
        if self._has_forked:
            return None  # there is no single log, which ``SafetyChecker`` reports
        violations: list[Violation] = []
        while self.machine.applied_index < last_index:
            entry = self._log.get(self.machine.applied_index + 1)
            if entry is None:
                break
            self._apply(entry)
            for check in self._checks.pop(entry.index, ()):
                if difference := check.compare():
                    difference = difference.with_context(
                        f"at entry {entry.index}, ", ObjectId.entry(entry.index)
                    )
                    violations.append(check.report(difference))
        # The members lag behind each other, so the lowest index need not be the earliest in time.
        return min(violations, key=lambda violation: violation.seconds or 0.0, default=None)

    def _apply(self, entry: Entry) -> None:
        result = self.machine.apply(entry)
        self.tokens.apply_events(self.machine.auth.take_token_events(), 0.0)
        for listener in self.on_applied:
            listener(entry, result)
