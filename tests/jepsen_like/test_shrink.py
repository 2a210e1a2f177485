"""Shrinking makes a failing schedule short and keeps it failing."""

import random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tercet.jepsen_like.campaign.plan import Plan
from tercet.jepsen_like.campaign.scenarios import SCENARIOS, draw_scenarios
from tercet.jepsen_like.campaign.shrink import Reproduction, shrink_plan
from tercet.jepsen_like.workloads.recorder import MAIN, Activity
from tercet.sim.faults.catalog import KINDS, Fault, Schedule, Trait, has_trait, parse_kinds
from tercet.sim.faults.knobs import generate_knobs
from tercet.strategies import fault_schedules

NODES = ("n1", "n2", "n3")
ALL = ",".join(parse_kinds("all"))


@pytest.mark.costly
@given(fault_schedules(ALL, NODES, seconds=15, min_size=2, max_size=12), st.integers(0, 1000))
@settings(max_examples=60, deadline=None)
def test_shrinking_keeps_the_two_faults_that_matter(schedule: Schedule, pick: int) -> None:
    first, second = schedule[pick % len(schedule)], schedule[(pick // 7) % len(schedule)]
    kinds = {first.kind, second.kind}
    runs = 0

    def fails(plan: Plan) -> bool:
        nonlocal runs
        runs += 1
        return kinds <= {fault.kind for fault in plan.schedule or ()}

    plan = Plan(seed=1, nodes=len(NODES), seconds=15, schedule=schedule, clients=5)
    shrunk = shrink_plan(plan, fails, runs=500)
    assert fails(shrunk.plan)
    assert len(shrunk.plan.schedule or ()) == len(kinds)
    targets = {target for fault in shrunk.plan.all_faults for target in fault.targets}
    assert f"c{shrunk.plan.clients}" == max(targets & {"c2", "c3"}, default="c1")
    assert shrunk.plan.seconds <= plan.seconds
    assert shrunk.runs <= 500


def test_irrelevant_knobs_are_reset_to_defaults() -> None:
    knobs = generate_knobs(3)
    plan = Plan(seed=3, schedule=(), clients=1, knobs=knobs)
    shrunk = shrink_plan(plan, lambda plan: "snapshot_count" in (plan.knobs or {}))
    assert shrunk.plan.knobs == {"snapshot_count": knobs["snapshot_count"]}


def test_shrinking_stops_at_its_limit() -> None:
    schedule = tuple(Fault(at, "isolate", 1000, ("n1",)) for at in range(100, 5000, 100))
    calls = 0

    def fails(plan: Plan) -> bool:
        nonlocal calls
        calls += 1
        return len(plan.schedule or ()) > 20

    shrunk = shrink_plan(Plan(seed=1, schedule=schedule, clients=1), fails, runs=10)
    assert calls == shrunk.runs == 10
    assert len(shrunk.plan.schedule or ()) > 20


def test_shrinking_starts_no_run_after_its_time_limit() -> None:
    plan = Plan(seed=1, schedule=(Fault(100, "isolate", 1000, ("n1",)),), clients=3)
    shrunk = shrink_plan(plan, lambda plan: pytest.fail("a run started"), seconds=0)
    assert (shrunk.plan, shrunk.runs, shrunk.is_complete) == (plan, 0, False)


def test_shrinking_keeps_only_the_operations_that_matter() -> None:
    everything = [
        Activity(name, n, ms) for ms in range(0, 8000, 50) for name in (MAIN, "lock") for n in (0, 1)
    ]
    needed = [Activity(MAIN, 1, 1250), Activity("lock", 0, 5000)]

    def executed(plan: Plan) -> list[Activity]:
        started = (one for one in everything if one.ms <= 1000 * (plan.until or 8))
        return [one for one in started if not any(idle.covers(one) for idle in plan.idle)]

    def fails(plan: Plan) -> Reproduction | bool:
        return set(needed) <= set(executed(plan)) and Reproduction(5.0, executed(plan))

    shrunk = shrink_plan(
        Plan(seed=1, schedule=(), clients=1), fails, reproduction=Reproduction(5.0, everything)
    )
    assert executed(shrunk.plan) == needed
    assert shrunk.is_complete and shrunk.plan.until == 6.0


def test_plan_without_a_schedule_cannot_be_shrunk() -> None:
    with pytest.raises(ValueError, match="resolved schedule"):
        shrink_plan(Plan(seed=1), lambda plan: True)


@given(fault_schedules(ALL, NODES, seconds=15))
@settings(max_examples=100, deadline=None)
def test_generated_schedules_stay_within_the_catalog(schedule: Schedule) -> None:
    assert list(schedule) == sorted(schedule)
    for fault in schedule:
        kind = KINDS[fault.kind]
        assert Trait.DESTRUCTIVE not in kind.traits
        assert 0 <= fault.at < 15_000
        assert kind.amounts[0] <= fault.amount <= kind.amounts[1]
        assert kind.durations[0] <= fault.duration <= kind.durations[1]
        assert (len(fault.targets) == 0) == (kind.targets == "all")


@pytest.mark.parametrize("size", [1, 2])
def test_scenarios_support_clusters_of_one_and_two(size: int) -> None:
    for name, scenario in SCENARIOS.items():
        for seed in range(20):
            assert all(fault.at >= 100 for fault in scenario(random.Random(seed), NODES[:size], 100)), name


@pytest.mark.parametrize("seed", range(30))
def test_scenarios_are_deterministic_and_within_the_catalog(seed: int) -> None:
    schedule = draw_scenarios(seed, NODES, 15.0)
    assert schedule == draw_scenarios(seed, NODES, 15.0)
    assert schedule and list(schedule) == sorted(schedule)
    assert all(fault.kind in KINDS and not has_trait(fault, Trait.DESTRUCTIVE) for fault in schedule)
    assert all(0 <= fault.at < 15_000 for fault in schedule)
