"""Under ``@given``, each example has its own faults, and retries those with which others have failed."""

from __future__ import annotations

from typing import Any

import pytest
import trio
from hypothesis import Phase, given, settings
from hypothesis import strategies as st
from hypothesis.database import InMemoryExampleDatabase
from msgspec.structs import replace

import tercet
from tercet.sim.search.failing_plans import FailingPlans
from tercet.sim.search.last_failure import LastFailure
from tercet.sim.search.plan import TestPlan
from tercet.sim.search.runs import WorldConfig, run_test

from tests.support.sim.search.invocations import invoke
from tests.support.sim.search.udp_protocols import one_primary, rising_counter

FIXED = settings(database=None, derandomize=True, deadline=None)


def seeds_of_examples(**options: Any) -> list[tuple[int, ...]]:
    """Return the seeds of each example's runs, after the one without faults."""
    seeds: dict[int, list[int]] = {}

    @settings(FIXED, max_examples=5)
    @given(number=st.integers())
    @tercet.simulate(**options)
    async def test(world: tercet.SimulatedWorld, number: int) -> None:
        seeds.setdefault(number, []).append(world._sim.seed)

    test()
    return [tuple(of_example[1:3]) for of_example in seeds.values()]


@pytest.mark.costly
def test_each_example_has_its_own_seeds_which_are_the_same_in_the_next_session() -> None:
    seeds = seeds_of_examples()
    assert len({seed for of_example in seeds for seed in of_example}) == 2 * len(seeds) > 2
    assert seeds == seeds_of_examples()


@pytest.mark.costly
def test_chosen_seeds_apply_to_each_example() -> None:
    assert set(seeds_of_examples(seeds=[7, 9])) == {(7, 9)}


@pytest.mark.costly
def test_examples_that_only_draw_during_their_runs_have_their_own_seeds() -> None:
    seeds = set()

    @settings(FIXED, max_examples=5)
    @given(data=st.data())
    @tercet.simulate()
    async def test(world: tercet.SimulatedWorld, data: st.DataObject) -> None:
        data.draw(st.integers())
        seeds.add(world._sim.seed)

    test()
    assert len(seeds) > 3


def test_example_keeps_the_plans_of_its_first_run_unless_it_has_failed() -> None:
    async def nothing(world: tercet.SimulatedWorld) -> None: ...

    run = run_test(nothing, WorldConfig(members=0, clients=0, limit=1), TestPlan())
    plans = FailingPlans(LastFailure(FIXED, key=""))
    assert plans.plans_for("passed") == ()
    for seed in range(1, 6):
        plans.add(seed, replace(run, plan=TestPlan(seed), has_drawn=seed == 5))
    assert plans.plans_for("passed") == ()
    assert plans.plans_for(1) == (TestPlan(1),)
    assert plans.plans_for("new") == (TestPlan(4), TestPlan(3), TestPlan(2))


class Project:
    """A test that fails for a list with a large number, but only with the rare seeds that are ``unlucky``."""

    def __init__(self) -> None:
        self.database = InMemoryExampleDatabase()
        self.unlucky: list[int] = []
        self.is_fixed = False

    def create_test(self, phases: tuple[Phase, ...] = tuple(Phase)) -> Any:
        @settings(database=self.database, derandomize=False, phases=phases)
        @given(numbers=st.lists(st.integers(0, 99)))
        @tercet.simulate(faults="none")
        async def test(world: tercet.SimulatedWorld, numbers: list[int]) -> None:
            await trio.lowlevel.checkpoint()
            if not self.unlucky and world._sim.seed and len(numbers) > 2 and max(numbers) >= 10:
                self.unlucky.append(world._sim.seed)
            assert self.is_fixed or world._sim.seed not in self.unlucky or max(numbers, default=0) < 10

        invoke(test, pytest_argument="test_a.py::test", collects_summary=True)
        return test


@pytest.mark.costly
def test_input_shrinks_with_the_failing_plan_which_is_stored_until_the_test_passes() -> None:
    project = Project()
    for phases in (tuple(Phase), (Phase.reuse,)):
        with pytest.raises(AssertionError) as caught:
            project.create_test(phases)()
        assert "numbers=[10]" in "\n".join(caught.value.__notes__)
    project.is_fixed = True
    test = project.create_test((Phase.reuse,))
    test()
    test.tercet_simulation.execution.check_all_examples()
    assert not any(project.database.data.values())


@pytest.mark.costly
@pytest.mark.usefixtures("without_storms")
def test_examples_get_link_cuts_and_the_last_report_has_the_messages() -> None:
    @FIXED
    @given(checks=st.integers(6, 7), _=st.integers())
    @tercet.simulate(faults="cut-link", longest_fault=4)
    async def test(world: tercet.SimulatedWorld, checks: int, _: int) -> None:
        await one_primary(world, has_lease=False, checks=checks)

    invoke(test)
    with pytest.raises(AssertionError, match="two primaries") as caught:
        test()
    report = "\n".join(caught.value.__notes__)
    assert "checks=6" in report
    assert "cut-link a monitor" in report
    assert "> client" in report


@pytest.mark.costly
@pytest.mark.usefixtures("without_storms")
def test_each_example_gets_one_run_at_a_quorum() -> None:
    @settings(FIXED, max_examples=2)
    @given(_=st.booleans())
    @tercet.simulate(faults="partition,link", longest_fault=2, seeds=1)
    async def test(world: tercet.SimulatedWorld, _: bool) -> None:
        await rising_counter(world)

    execution = invoke(test, collects_summary=True)
    test()
    assert str(execution.summary).startswith("6 runs")
    assert "runs aimed at quorums of a, b, c" in str(execution.summary)
