"""The limits of a search: how many runs it may make, and which of them belong to this process.

``SearchBudget.spent`` goes from 0 to 1 over the whole search, and each ``Limit`` is a value on that scale.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from math import ceil, inf
from typing import NamedTuple, Protocol, TypeVar

T = TypeVar("T")


class TimeIsUp(BaseException):
    """Ends a test with ``@given`` whose time is up, because Hypothesis has no time limit of its own."""


class OtherProcesses:
    """The processes that have made runs for this one."""

    cpu_seconds = 0.0


def cpu_seconds() -> float:
    """Return the CPU time of this process, plus that of the runs which others have made for it."""
    return time.process_time() + OtherProcesses.cpu_seconds


class Shard(NamedTuple):
    """One of ``total`` processes that divide a search. ``number`` starts at 1."""

    number: int = 1
    total: int = 1

    def share_of(self, items: list[T]) -> list[T]:
        """Return the items that belong to this shard: every ``total``-th one."""
        return items[self.number - 1 :: self.total]

    def part_of(self, runs: int) -> int:
        """Return this shard's part of a number of runs, rounded up."""
        return ceil(runs / self.total)


class SearchBudget:
    """The limit of a search in runs and in time, and how much of it has been spent.

    Args:
        runs: The maximum number of runs, > 0.
        seconds: The maximum time, as measured by ``clock``.
        runs_min: The time limit does not end a search before this many runs.
    """

    def __init__(
        self,
        runs: float,
        seconds: float = inf,
        clock: Callable[[], float] = time.monotonic,
        runs_min: int = 1,
    ) -> None:
        self.runs_max = runs
        #: The runs that have been charged to this budget.
        self.runs_made = 0
        self._runs_min = runs_min
        self._seconds_max = seconds
        self._clock = clock
        self._started_at = clock()

    @contextmanager
    def without_charge(self) -> Iterator[None]:
        """Count neither the time nor the runs of the body."""
        began_at = self._clock()
        runs_before = self.runs_made
        try:
            yield
        finally:
            self._started_at += self._clock() - began_at
            self.runs_made = runs_before

    @property
    def spent(self) -> float:
        """The fraction that has been spent of the runs or of the time, whichever is larger. 1 is all."""
        fraction_of_runs = self.runs_made / self.runs_max
        elapsed_seconds = self._clock() - self._started_at
        fraction_of_time = elapsed_seconds / self._seconds_max
        # Keep the fraction of the time below 1 until the minimum number of runs has been made.
        fraction_of_time = min(fraction_of_time, self.runs_made / self._runs_min)
        return max(fraction_of_runs, fraction_of_time)

    @property
    def expected_runs(self) -> float:
        """The runs that the whole budget allows at the rate so far. Before the first run, the minimum."""
        if self._seconds_max == inf:
            return self.runs_max
        return self.runs_made / self.spent if self.spent else self._runs_min


class Limit(Protocol):
    """Says how many runs a step of a search may make, and whether they spend the budget."""

    def has_left(self, share: float = 1.0, after_runs: int = 0) -> bool:
        """Return whether less than this share is spent. With ``after_runs``, estimate it for that time."""

    def paying(self) -> AbstractContextManager[None]:
        """Return a context manager whose body makes one run."""


class Uncharged(NamedTuple):
    """Allows all runs, in addition to the budget."""

    budget: SearchBudget

    def has_left(self, share: float = 1.0, after_runs: int = 0) -> bool:
        return True

    def paying(self) -> AbstractContextManager[None]:
        return self.budget.without_charge()


class Until(NamedTuple):
    """Allows runs until ``budget.spent`` reaches ``end``."""

    budget: SearchBudget
    end: float

    def has_left(self, share: float = 1.0, after_runs: int = 0) -> bool:
        return self.budget.spent < self.end * share

    def paying(self) -> AbstractContextManager[None]:
        return nullcontext()


class Allowance:
    """A fraction of the budget, which only its own runs spend.

    Args:
        borrowed: Required runs beyond ``fraction`` are still charged, up to this further fraction.
    """

    def __init__(self, budget: SearchBudget, fraction: float, borrowed: float = 0.0) -> None:
        self._budget = budget
        #: It may grow when another allowance is not used up.
        self.fraction = fraction
        self._borrowed = borrowed
        #: The fraction of the budget that its runs have spent.
        self.spent = 0.0

    @property
    def chargeable(self) -> float:
        """The fraction of the budget to which further runs can be charged."""
        return max(self.fraction + self._borrowed - self.spent, 0)

    def has_left(self, share: float = 1.0, after_runs: int = 0) -> bool:
        further = after_runs / max(self._budget.expected_runs, 1) if after_runs else 0
        return self.spent + further < self.fraction * share and self._budget.spent + further < 1

    @contextmanager
    def paying(self) -> Iterator[None]:
        """Charge a run, unless it exceeds the allowance. The random runs then keep their share."""
        spent_before = self._budget.spent
        if self.chargeable and spent_before < 1:
            yield
            self.spent += self._budget.spent - spent_before
        else:
            with self._budget.without_charge():
                yield
