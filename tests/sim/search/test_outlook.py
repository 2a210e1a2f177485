"""A search reports its remaining work correctly, and shards divide that work."""

from __future__ import annotations

from contextlib import suppress

import pytest
from hypothesis import Phase, settings
from msgspec.structs import replace

import tercet
from tercet.sim.faults.catalog import Environment, parse_kinds
from tercet.sim.search.baselines import BaselinePool
from tercet.sim.search.budget import Shard
from tercet.sim.search.fault_lengths import choose_fault_lengths
from tercet.sim.search.plan import TestPlan
from tercet.sim.search.point_coverage import PointCoverage
from tercet.sim.search.progress_line import Outlook
from tercet.sim.search.random_plans import HypothesisOptions
from tercet.sim.search.runs import RunPlan, SimulationResult, WorldConfig, run_test
from tercet.sim.search.search import Search
from tercet.sim.search.space import SearchSpace
from tercet.sim.search.summary import Summary
from tercet.sim.search.tables import DefaultTable, SeedsTable
from tercet.sim.testbed.sent_requests import SentRequests

pytestmark = pytest.mark.costly

ALL_KINDS = parse_kinds("all", Environment.SIMULATOR | Environment.PROGRAMS | Environment.MEMBERS)


def run_writer(plan: TestPlan) -> SimulationResult:
    async def write() -> None:
        async with tercet.connect() as db:
            for key in ("north", "south", "east", "west"):
                with suppress(tercet.TercetError):
                    await db.put(key, "value")

    async def test(world: tercet.SimulatedWorld) -> None:
        await world.run_clients(write)
        await world.wait_until_healed()

    return run_test(test, WorldConfig(members=1, clients=1, limit=600), plan)


@pytest.fixture(scope="module")
def baseline() -> SimulationResult:
    return run_writer(TestPlan())


def list_runs(
    baseline: SimulationResult,
    shard: Shard,
    seeds: int | None = None,
    kinds: tuple[str, ...] = ALL_KINDS,
    run: RunPlan | None = None,
) -> list[tuple[TestPlan, Outlook]]:
    """Return the plans of a search, each with the outlook before it. Without ``run``, no fault fires."""
    runs = []

    def record(plan: TestPlan) -> SimulationResult:
        runs.append((plan, search.outlook()))
        return run(plan) if run else replace(baseline, plan=plan, sent=SentRequests())

    space = SearchSpace(baseline, kinds, 1, "common", shard)
    options = HypothesisOptions(settings(max_examples=100, derandomize=True, phases=[Phase.generate]), "")
    if seeds is None:
        search = Search(DefaultTable(space, Summary(), options), record)
    else:
        search = Search(SeedsTable(space, Summary(), range(seeds)), record)
    search.find_failure()
    return runs


@pytest.mark.parametrize("seeds", [None, 10])
def test_total_is_close_to_the_number_of_runs(baseline: SimulationResult, seeds: int | None) -> None:
    runs = list_runs(baseline, Shard(), seeds)
    for made, (_, outlook) in enumerate(runs):
        assert made + outlook.runs_left == pytest.approx(len(runs), rel=0.2)
        assert not outlook.has_covered_writes


def test_total_is_the_number_of_seeds_if_no_fault_can_be_aimed(baseline: SimulationResult) -> None:
    runs = list_runs(baseline, Shard(), seeds=3, kinds=("clock-skew",))
    assert [outlook.runs_left for _, outlook in runs] == [3, 2, 1]


def test_shards_make_equal_parts_of_the_runs(baseline: SimulationResult) -> None:
    whole = list_runs(baseline, Shard())
    shards = [list_runs(baseline, Shard(number, 4)) for number in (1, 2, 3, 4)]
    assert [len(runs) for runs in shards] == pytest.approx([len(whole) / 4] * 4, rel=0.2)
    first_plans = {plan for plan, _ in whole[:12]}
    assert first_plans <= {plan for runs in shards for plan, _ in runs}


def test_writes_are_covered_once_each_has_had_its_kill(baseline: SimulationResult) -> None:
    runs = list_runs(baseline, Shard(), seeds=8, kinds=("kill",), run=run_writer)
    plans = [plan for plan, outlook in runs if not outlook.has_covered_writes]
    assert len(plans) < len(runs)
    assert len({plan.schedule for plan in plans}) >= runs[0][1].main_faults == 4


def test_ten_seeds_try_each_kind_of_fault_at_a_request(baseline: SimulationResult) -> None:
    pool = BaselinePool(ALL_KINDS, choose_fault_lengths(baseline, None), PointCoverage())
    pool.add(baseline, Shard())
    schedules = [set(plan.schedule) for plan, _ in list_runs(baseline, Shard(), seeds=10)]
    tried = {attempt.name for attempt in pool.at_requests if set(attempt.faults) in schedules}
    assert tried == {attempt.name for attempt in pool.at_requests}
    assert len(tried) >= 8
