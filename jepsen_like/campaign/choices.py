"""The sources of the planner's choices, and the one that campaigns use: a covering design.

Independent random draws multiply: a bug that needs one workload, one fault and one knob would wait for all
three to coincide. So each run of a campaign takes the values that the runs before it have used least. Among
those it prefers the ones that they have combined least with its other values, which is the greedy
construction of a pairwise covering array (Cohen et al. 1997, AETG).

The design starts again with each *block* of seeds, so that a seed has the same predecessors in any range.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable, Mapping
from typing import Final, Protocol

from tercet.sim.engine.seeds import stream

#: Blocks begin at the seeds 1, 201, 401 and so on. Each one uses every row of the planner's table.
BLOCK_SEEDS: Final = 200
#: The first runs of a block are short, and together use every feature workload that is not late.
OPENING_RUNS: Final = 10
#: This many runs with a lasting fault follow them. Each costs about half as much as another run.
EARLY_LASTING_RUNS: Final = 6
#: The values that the first run prefers: the subsystems that have had the most bugs.
_SMOKE_TEST: Final = ("watch", "machines", "spread", "auto-compaction", "lock", "tokens", "uniform")
#: The main workload of the last opening run. Only opening runs have the calm phase that its bugs need.
_CALM_WORKLOAD: Final = "lease-expiry"
#: In these factors, a tie goes to the earlier row.
_ORDERED_FACTORS: Final = ("pattern", "lasting")


class Choices(Protocol):
    """Selects the rows of one plan."""

    seed: int  # of the plan; it also determines the times, targets and magnitudes of the faults
    is_opening: bool  # the plan has one phase, and none of the rows that are ``is_late``

    def pick(self, factor: str, weights: Mapping[str, float], group: Hashable) -> str:
        """Return a key of ``weights``, in proportion to its weight among the picks of the same ``group``."""


def block_start(seed: int) -> int:
    """Return the first seed of the block that contains ``seed``."""
    return seed - (seed - 1) % BLOCK_SEEDS


class CoveringChoices:
    """The choices for the seeds of one block, in order. Call ``advance`` after each plan."""

    def __init__(self, first_seed: int) -> None:
        self.first_seed = first_seed
        self.seed = first_seed
        self.is_opening = True
        self._rng = stream(first_seed, "covering")
        self._uses: Counter[tuple[str, Hashable, str]] = Counter()
        self._pairs: Counter[tuple[str, str]] = Counter()
        self._values_of_run: list[str] = []

    def advance(self) -> None:
        """Continue with the next seed."""
        self.seed += 1
        self.is_opening = self.seed < self.first_seed + OPENING_RUNS
        self._values_of_run = []

    def pick(self, factor: str, weights: Mapping[str, float], group: Hashable) -> str:
        """Return the value that the block has used least for its weight."""
        if self.seed == self.first_seed:
            weights = {value: 1 for value in weights if value in _SMOKE_TEST} or weights
        if _CALM_WORKLOAD in weights and self.seed == self.first_seed + OPENING_RUNS - 1:
            weights = {_CALM_WORKLOAD: 1}
        if "lasting" in weights and 0 <= self.seed - self.first_seed - OPENING_RUNS < EARLY_LASTING_RUNS:
            weights = {"lasting": 1}
        if self.is_opening and factor in ("machine", "feature"):
            weights = dict.fromkeys(weights, 1)
        usage = {value: (self._uses[factor, group, value] + 1) / weight for value, weight in weights.items()}
        least_usage = min(usage.values())
        tied = [value for value in usage if usage[value] == least_usage]
        chosen = tied[0] if factor in _ORDERED_FACTORS else self._least_combined(tied)

        self._uses[factor, group, chosen] += 1
        for other in self._values_of_run:
            self._pairs[chosen, other] += 1
            self._pairs[other, chosen] += 1
        self._values_of_run.append(chosen)
        return chosen

    def _least_combined(self, values: list[str]) -> str:
        def pairings(value: str) -> int:
            return sum(self._pairs.get((value, other), 0) for other in self._values_of_run)

        self._rng.shuffle(values)
        return min(values, key=pairings)
