"""Remember the plans with which examples of ``@given`` have failed, so that Hypothesis can shrink them.

Each example has its own seeds, and so its own faults. A smaller example would rarely fail with those, but it
often fails with the faults of the larger one.

Hypothesis may repeat an example at any time, and requires the same outcome. So the plans that an example
retries are fixed when it first runs.
"""

from __future__ import annotations

from collections.abc import Hashable
from typing import Final

from .last_failure import LastFailure
from .plan import TestPlan
from .runs import SimulationResult

_RETRIED_PLANS_MAX: Final = 3  # each adds a run to every passing example


class FailingPlans:
    """The plans of one test. ``stored`` keeps the latest one, as Hypothesis keeps the failing input."""

    def __init__(self, stored: LastFailure) -> None:
        self._stored = stored
        loaded = stored.load()
        self._latest_first: tuple[TestPlan, ...] = () if loaded is None else (loaded[0],)
        self._by_example: dict[Hashable, tuple[TestPlan, ...]] = {}

    def plans_for(self, example: Hashable) -> tuple[TestPlan, ...]:
        """Return the plans that an example tries before its own seeds."""
        return self._by_example.setdefault(example, self._latest_first)

    def add(self, example: Hashable, failure: SimulationResult) -> None:
        """Record the run with which an example has failed."""
        if failure.has_drawn:  # in another position among the example's runs, it would draw other values
            return
        self._by_example[example] = (failure.plan,)
        others = (plan for plan in self._latest_first if plan != failure.plan)
        self._latest_first = (failure.plan, *others)[:_RETRIED_PLANS_MAX]
        self._stored.save(failure.plan, is_shrunk=False)

    def forget_stored(self) -> None:
        """Delete the stored plan, after all examples have passed with it."""
        self._stored.clear()
