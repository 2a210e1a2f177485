"""Count what the runs of each source have reached, so that the summary shows a weak search."""

from __future__ import annotations

from collections import Counter
from typing import Final

from .runs import SimulationResult

FIRST_RUN: Final = "first run"  # stands for the source of the run without faults
#: A set takes no further run once it has this many states, which limits its memory to about 10 MB.
_STATES_MAX: Final = 100_000


class SourceCounts:
    """The runs, the failures and the distinct exposed states of a test, by the name of their source."""

    def __init__(self) -> None:
        self.runs: Counter[str] = Counter()
        self.failures: Counter[str] = Counter()
        self._states: dict[str, set[int]] = {}
        self._all_states: set[int] = set()

    def add(self, source: str, result: SimulationResult) -> None:
        """Count a run."""
        self.runs[source] += 1
        if result.error is not None:
            self.failures[source] += 1
        for states in (self._all_states, self._states.setdefault(source, set())):
            if len(states) < _STATES_MAX:
                states |= result.state_digests

    def lines(self) -> list[str]:
        """Return the lines of the summary. There are none for a replay, or if nothing has been searched."""
        if self.runs.keys() <= {FIRST_RUN}:
            return []
        runs = ", ".join(f"{source} {count:,}" for source, count in self.runs.items())
        lines = [f"runs by source: {runs}"]
        if self._all_states:
            counts = ", ".join(f"{source} {_size(states)}" for source, states in self._states.items())
            lines.append(f"{_size(self._all_states)} distinct exposed states: {counts}")
        return lines


def _size(states: set[int]) -> str:
    return f"{len(states):,}" if len(states) < _STATES_MAX else f"at least {_STATES_MAX:,}"
