"""Reduce a failing storm to a short schedule, which ``shrinking`` then simplifies like any other.

Stable random streams keep the rest of a run as it was when an irrelevant fault is removed. But an early fault
may have decided who leads, and then all later ones depend on it. So if many faults remain, this looks for
another failure of the same rules, and reduces that.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from itertools import combinations, cycle
from typing import Final, TypeAlias

from msgspec.structs import replace

from ..common.ddmin import ddmin
from ..engine.seeds import stream
from ..faults.catalog import KINDS, Fault
from ..faults.storm_plan import ACTIONS
from .plan import TestPlan, sorted_by_time
from .runs import SimulationResult

#: Returns the run of a plan if it fails in the same way, and otherwise None.
Reproduce: TypeAlias = Callable[[TestPlan], SimulationResult | None]

_FEW_FAULTS: Final = 4  # so few need no further storm
#: A schedule with this many faults is *long*: its report is hard to read, so it is worth further runs.
LONG_SCHEDULE_MIN: Final = 11
_FURTHER_STORMS_MAX: Final = 120
_FURTHER_STORMS_IF_LONG_MAX: Final = 500
_RUNS_PER_FAILURE_MAX: Final = 80  # unless its schedule is still long
#: A long schedule is given up after this many passing runs in a row. Its faults depend on each other.
_PASSES_IN_A_ROW_MAX: Final = 18
_SEEDS: Final = 2**16


def reduce_storm(reproduce: Reproduce, failure: SimulationResult) -> Iterator[SimulationResult]:
    """Yield failing runs without a storm, each with fewer faults than the one before. There may be none."""
    fewest = len(failure.storm_faults) + len(failure.plan.schedule) + 1
    kinds = {fault.kind for fault in failure.storm_faults}
    for reduced in _remove_faults(reproduce, failure):
        fewest = len(reduced.plan.schedule)
        kinds = {fault.kind for fault in reduced.plan.schedule}
        yield reduced
    for count, plan in enumerate(_similar_storms(failure.plan, kinds)):
        count_max = _FURTHER_STORMS_IF_LONG_MAX if fewest >= LONG_SCHEDULE_MIN else _FURTHER_STORMS_MAX
        if fewest <= _FEW_FAULTS or count >= count_max:
            return
        assert plan.storm is not None
        # A storm that fails early has few faults on which the later ones can depend.
        other = reproduce(replace(plan, storm=replace(plan.storm, faults_max=2 * fewest)))
        for reduced in () if other is None else _remove_faults(reproduce, other):
            if len(reduced.plan.schedule) < fewest:
                fewest = len(reduced.plan.schedule)
                yield reduced


def _similar_storms(plan: TestPlan, kinds: set[str]) -> Iterator[TestPlan]:
    """Yield storms with other seeds, and with the rules that make these kinds of fault, or two of three."""
    assert plan.storm is not None
    rules = [rule for rule in plan.storm.rules if any(ACTIONS[action] in kinds for action in rule.actions)]
    if not rules:  # the failure needs no fault of the storm
        return
    # A failure that has resisted the removal of its faults rarely needs only one rule.
    subsets = [tuple(rules), *(combinations(rules, 2) if len(rules) > 2 else ())]
    rng = stream(plan.seed, "similar storms")
    for subset in cycle(subsets):
        yield replace(plan, seed=rng.randrange(_SEEDS), storm=replace(plan.storm, rules=subset))


def _remove_faults(reproduce: Reproduce, failure: SimulationResult) -> Iterator[SimulationResult]:
    """Yield ever shorter failing schedules of a storm's faults, with its seed."""
    reduction = _Reduction(reproduce, replace(failure.plan, storm=None))
    faults = reduction.attempt([*failure.plan.schedule, *failure.storm_faults])
    if faults is None:
        return
    yield reduction.smallest
    # Most failures need only one or two of the rules.
    for family in dict.fromkeys(KINDS[fault.kind].family for fault in failure.storm_faults):
        others = [fault for fault in faults if fault.kind in KINDS and KINDS[fault.kind].family != family]
        remaining = reduction.attempt(others)
        if remaining is not None:
            faults = remaining
    # ``faults`` has the latest first. Their removal leaves most of the run as it was.
    ddmin(faults, reduction.attempt)
    yield reduction.smallest


class _Reduction:
    """Tries subsets of the faults of one failure, with a limited number of runs."""

    #: The latest run that has failed.
    smallest: SimulationResult

    def __init__(self, reproduce: Reproduce, plan: TestPlan) -> None:
        self._reproduce = reproduce
        self._plan = plan
        self._tried: set[TestPlan] = set()
        self._passes_in_a_row = 0

    def attempt(self, faults: Sequence[Fault], _removed: Sequence[Fault] = ()) -> list[Fault] | None:
        """If the test fails with these faults, return those that it may need, the latest first."""
        if self._has_given_up():
            return None
        result = self._run(faults)
        if result is None:
            return None
        fired = list(result.fired_events())
        # The run ends at its failure, and a trigger may have lost its event.
        if len(fired) < len(faults):
            result = self._run(fired) or result
        self.smallest = result
        return list(reversed(result.plan.schedule))

    def _has_given_up(self) -> bool:
        if not self._tried:  # there is no ``smallest`` yet
            return False
        if len(self.smallest.plan.schedule) >= LONG_SCHEDULE_MIN:
            return self._passes_in_a_row >= _PASSES_IN_A_ROW_MAX
        return len(self._tried) >= _RUNS_PER_FAILURE_MAX

    def _run(self, faults: Sequence[Fault]) -> SimulationResult | None:
        plan = replace(self._plan, schedule=sorted_by_time(faults))
        if plan in self._tried:
            return None
        self._tried.add(plan)
        result = self._reproduce(plan)
        self._passes_in_a_row = self._passes_in_a_row + 1 if result is None else 0
        return result
