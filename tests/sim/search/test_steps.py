"""The loop of a search makes as many runs of each source as its step allows."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import count, islice
from random import Random

from tercet.sim.search.budget import Allowance, SearchBudget, Uncharged, Until
from tercet.sim.search.plan import TestPlan
from tercet.sim.search.runs import SimulationResult
from tercet.sim.search.search import Search
from tercet.sim.search.sources import PlanQueue, Step
from tercet.sim.search.space import SearchSpace
from tercet.sim.search.summary import Summary
from tercet.sim.search.tables import Table

FAILING_SEED = 999


def result_of(plan: TestPlan) -> SimulationResult:
    error = KeyError() if plan.seed == FAILING_SEED else None
    return SimulationResult(plan=plan, error=error, digest="", seconds=1, hosts=("a",), timeline=[])


def seeds_from(first: int) -> PlanQueue:
    return PlanQueue(f"from {first}", map(TestPlan, count(first)))


class ListedSteps(Table):
    """A table with a budget of 8 runs."""

    def __init__(self) -> None:
        super().__init__(SearchSpace(result_of(TestPlan()), ()), Summary(), SearchBudget(runs=8), Random)
        self.listed: list[Step] = []
        self.announced: list[list[int]] = []

    def steps(self) -> Iterator[Step]:
        return iter(self.listed)

    def run(self, *steps: Step) -> list[int]:
        """Return the seeds of the runs."""
        self.listed += steps
        seeds = []

        def run(plan: TestPlan) -> SimulationResult:
            seeds.append(plan.seed)
            return result_of(plan)

        def expect(plans: Iterable[TestPlan]) -> None:
            self.announced.append([plan.seed for plan in islice(plans, 4)])

        Search(self, run, expect).find_failure()
        return seeds


def test_steps_divide_an_allowance_by_their_shares() -> None:
    table = ListedSteps()
    half = Allowance(table.budget, 0.5)
    assert table.run(Step(seeds_from(10), half, share=0.25), Step(seeds_from(20), half)) == [10, 20, 21, 22]


def test_required_runs_beyond_an_allowance_leave_the_next_step_its_share() -> None:
    table = ListedSteps()
    required = Step(seeds_from(10), Allowance(table.budget, 0.125), required=3)
    assert table.run(required, Step(seeds_from(20), Until(table.budget, 0.375))) == [10, 11, 12, 20, 21]


def test_step_ends_after_the_run_that_reaches_its_end() -> None:
    table = ListedSteps()
    whole = Allowance(table.budget, 1)
    steps = [Step(seeds_from(first), whole, ends_at=0.25) for first in (10, 20)]
    assert table.run(*steps) == [10, 11, 20]


def test_alternating_step_has_every_second_run_and_spends_no_budget() -> None:
    table = ListedSteps()
    table.alternating = Step(seeds_from(50), Uncharged(table.budget))
    assert table.run(Step(seeds_from(10), Until(table.budget, 0.375))) == [10, 50, 11, 51, 12, 52]
    assert table.announced[:2] == [[50, 11, 51, 12], [11, 51, 12, 52]]


def test_failure_of_either_step_ends_the_search() -> None:
    for first, second, expected in [(998, 50, [998, 50, 999]), (10, 999, [10, 999])]:
        table = ListedSteps()
        table.alternating = Step(seeds_from(second), Uncharged(table.budget))
        whole = Until(table.budget, 1)
        assert table.run(Step(seeds_from(first), whole), Step(seeds_from(20), whole)) == expected


def test_workers_get_the_allowed_plans_and_then_those_of_the_later_source() -> None:
    table = ListedSteps()
    table.run(Step(seeds_from(10), Allowance(table.budget, 0), required=2, followed_by=seeds_from(20)))
    assert table.announced == [[11, 20, 21, 22], [20, 21, 22, 23]]
