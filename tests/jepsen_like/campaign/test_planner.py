"""The planner's coverage, seeds and constraints. No test here runs a simulation."""

from functools import cache
from itertools import combinations
from random import Random

import pytest

from tercet.jepsen_like.campaign.choices import BLOCK_SEEDS, EARLY_LASTING_RUNS, OPENING_RUNS
from tercet.jepsen_like.campaign.constraints import Constraints, parse_constraints
from tercet.jepsen_like.campaign.event_faults import EVENTS
from tercet.jepsen_like.campaign.lasting import LASTING_FAULTS
from tercet.jepsen_like.campaign.plan import Plan, require_valid_plan
from tercet.jepsen_like.campaign.planner import PHASES, TABLE, campaign_plans
from tercet.jepsen_like.campaign.scenarios import FAILPOINTS, SCENARIOS, reach_failpoint
from tercet.jepsen_like.workloads.fixed_rate.kinds import LOAD_KINDS
from tercet.jepsen_like.workloads.registry import WORKLOADS
from tercet.sim.faults.catalog import AT_POINTS, Fault, parse_kinds
from tercet.sim.faults.knobs import KNOBS, VISIBLE_KNOBS

from tests.support.plugins.tiers import nightly

pytestmark = pytest.mark.costly

FEATURES = {one.name for one in WORKLOADS.values() if one.is_feature and one.drawn}
MAIN = {one.name for one in WORKLOADS.values() if not one.is_feature and one.drawn}
FROZEN = {"v2", "v2-keys", "ttls"}
FIRST_SEEDS = pytest.mark.parametrize("first", [1, nightly(1001), nightly(123_456_001)])


@cache
def block_from(first: int) -> list[Plan]:
    return list(campaign_plans(range(first, first + BLOCK_SEEDS), Constraints()))


def plans_from(first: int) -> list[Plan]:
    return [plan for plan in block_from(first) if not plan.lasting]


def kinds_of(plan: Plan) -> set[str]:
    return {fault.kind for fault in plan.schedule}


@FIRST_SEEDS
def test_opening_runs_use_every_feature_workload(first: int) -> None:
    opening = plans_from(first)[:OPENING_RUNS]
    assert {name for plan in opening for name in plan.features} == FEATURES - FROZEN


@FIRST_SEEDS
def test_opening_run_pauses_all_members_across_a_lease_deadline_before_any_other_outage(first: int) -> None:
    plan = next(plan for plan in plans_from(first) if plan.main_workload == "lease-expiry")
    outages = [fault for fault in plan.schedule if fault.kind in parse_kinds("crash,partition,pause")]
    assert [(fault.at, fault.kind) for fault in outages[: plan.nodes]] == [(2400, "pause")] * plan.nodes


@FIRST_SEEDS
def test_first_20_runs_have_the_recommended_stack_under_a_crash_a_partition_and_a_pause(first: int) -> None:
    kinds = {
        fault.kind
        for plan in block_from(first)[:20]
        if plan.has_peers and all(TABLE[factor].keys() & plan.features for factor in ("machine", "spread"))
        for fault in plan.schedule
        if fault.targets == ("leader",) and fault.duration > 3000 and not fault.event
    }
    assert kinds >= {"kill", "isolate", "pause"}


@FIRST_SEEDS
def test_at_most_a_tenth_of_the_runs_has_a_workload_of_the_v2_api(first: int) -> None:
    assert {name for plan in block_from(first) for name in plan.workloads} >= FROZEN
    assert sum(not FROZEN.isdisjoint(plan.workloads) for plan in block_from(first)) <= BLOCK_SEEDS / 10


@FIRST_SEEDS
def test_block_uses_every_size_workload_fault_and_knob(first: int) -> None:
    plans = plans_from(first)
    assert {plan.nodes for plan in plans} == {1, 2, 3, 5}
    assert {plan.main_workload for plan in plans} == MAIN
    assert {name for plan in plans for name in plan.knobs} == {*KNOBS, *VISIBLE_KNOBS}
    kinds = set().union(*(kinds_of(plan) for plan in plans if plan.nodes >= 3))
    assert kinds >= {f"{kind}:{point}" for kind in AT_POINTS for point in FAILPOINTS}
    assert {kind.partition(":")[0] for kind in kinds} >= {*parse_kinds("all"), *WORKLOADS["leases"].bursts}
    assert {fault.event for plan in plans for fault in plan.schedule if fault.event} == {*EVENTS, "send"}


@FIRST_SEEDS
def test_block_uses_every_scenario(first: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each scenario is replaced by a latency that no generator draws."""
    marks = {name: Fault(0, "latency", 50, ("n1",), 9001 + number) for number, name in enumerate(SCENARIOS)}
    labeled = {name: lambda *_, mark=mark: [mark] for name, mark in marks.items()}
    monkeypatch.setattr("tercet.jepsen_like.campaign.planner.SCENARIOS", labeled)
    plans = campaign_plans(range(first, first + BLOCK_SEEDS), Constraints())
    faults = [fault for plan in plans if plan.nodes >= 3 for fault in plan.schedule]
    latencies = {fault.amount for fault in faults if fault.kind == "latency"}
    assert not [name for name, mark in marks.items() if mark.amount not in latencies]


@FIRST_SEEDS
def test_block_has_every_load_and_every_client_at_a_fixed_rate(first: int) -> None:
    loads = [plan.loads for plan in plans_from(first) if plan.workloads == ("fixed-rate",)]
    assert {kind for load in loads for kind in load.kinds} == set(LOAD_KINDS)
    assert len({(load.is_embedded, load.has_auth) for load in loads}) == 4


def test_later_runs_chain_phases_that_each_have_faults_at_events() -> None:
    plans = plans_from(1)
    phase_ms = round(plans[0].seconds * 1000)
    chained = [plan for plan in plans if plan.seconds * 1000 == PHASES * phase_ms]
    assert len(chained) > len(plans) / 3
    for plan in chained:
        phases = {fault.at // phase_ms for fault in plan.schedule if fault.event in EVENTS}
        assert phases == set(range(PHASES))


def test_most_pairs_of_feature_workloads_meet() -> None:
    pairs = {pair for plan in plans_from(1) for pair in combinations(sorted(plan.features), 2)}
    assert len(pairs) > 0.7 * len(list(combinations(FEATURES, 2)))


def test_state_machines_permissions_and_learners_are_common() -> None:
    plans = plans_from(1)[:100]
    assert sum(any("machines" in WORKLOADS[name].options for name in one.features) for one in plans) > 85
    assert sum("permissions" in one.features for one in plans) > 15
    assert sum(any((f.kind, f.amount) == ("grow", 1) for f in one.schedule) for one in plans) > 15


@FIRST_SEEDS
def test_workloads_and_faults_bring_what_they_need(first: int) -> None:
    for plan in plans_from(first):
        knobs = plan.knobs
        assert "watchers" not in plan.features or knobs["limits.stream_queue_bytes"] == 500
        assert "permissions" not in plan.features or "auth" in kinds_of(plan)
        assert "black-hole" not in kinds_of(plan) or knobs["snapshot_count"] == 5


@pytest.mark.parametrize(("point", "cause"), [
    ("committer.install.renamed", "black-hole"), ("snapshot.send.chunk", "black-hole"),
    ("committer.defragment.after", "defragment"), ("committer.purge.step", "compact"),
    ("start.counted", "kill"),
])  # fmt: skip
def test_failpoint_fault_comes_with_the_fault_that_reaches_it(point: str, cause: str) -> None:
    faults = reach_failpoint(Random(1), f"disk-errors:{point}", ("n1", "n2", "n3"), "n2", 0)
    assert {fault.kind for fault in faults} == {f"disk-errors:{point}", cause}


def test_options_fix_workloads_sizes_and_duration() -> None:
    for plan in campaign_plans(range(1, 31), parse_constraints("all", "txn,lock", (4,), 2.0)):
        assert (plan.workloads, plan.nodes, plan.seconds) == (("txn", "lock"), 4, 2.0)
        assert all(fault.at < 2000 for fault in plan.schedule)


def test_seed_has_the_same_plan_in_any_range() -> None:
    seeds = (12, 12, 3, BLOCK_SEEDS + 1, 20)
    [next_block] = campaign_plans([BLOCK_SEEDS + 1], Constraints())
    expected = [*block_from(1), next_block]
    assert list(campaign_plans(seeds, Constraints())) == [expected[seed - 1] for seed in seeds]


def test_lasting_faults_follow_the_opening_runs_in_order_and_exclude_everything_else() -> None:
    lasting = [plan for plan in block_from(1) if plan.lasting]
    assert lasting[0].seed == OPENING_RUNS + 1
    assert lasting[EARLY_LASTING_RUNS - 1].seed == OPENING_RUNS + EARLY_LASTING_RUNS
    assert [plan.lasting for plan in lasting[: len(LASTING_FAULTS)]] == list(LASTING_FAULTS)
    for plan in lasting:
        assert not any((plan.schedule, plan.knobs, plan.features, plan.runbook, plan.mixed_settings))


def test_state_machine_workload_makes_its_final_iteration_after_a_full_database() -> None:
    brief = {
        name for plan in plans_from(1) if "database-full" in kinds_of(plan) for name in plan.pacing.brief
    }
    assert brief and brief.isdisjoint(TABLE["machine"])


def test_named_kinds_only_filter_the_rows() -> None:
    plans = list(campaign_plans(range(1, 31), parse_constraints("crash,partition")))
    assert all(plan.schedule for plan in plans)
    assert {kind.partition(":")[0] for plan in plans for kind in kinds_of(plan)} <= set(
        parse_kinds("crash,partition")
    )
    assert sum(plan.mixed_settings for plan in plans) > 20
    assert sum(any(fault.event for fault in plan.schedule) for plan in plans) > 10


@pytest.mark.parametrize(("faults", "kinds"), [
    ("none", set()), ("overload", {"overload"}), ("lying-disk", {"lying-disk"}),
    ("scenarios:deposed", {"isolate-leader"}),
    ("crash-at-point:loop.applied", {"crash-at-point:loop.applied"}),
])  # fmt: skip
def test_every_plan_has_exactly_the_named_faults(faults: str, kinds: set[str]) -> None:
    for plan in campaign_plans(range(1, 13), parse_constraints(faults)):
        assert kinds_of(plan) == kinds
        assert not plan.lasting and not plan.runbook


@pytest.mark.parametrize("faults", ["all", "all,-crash", "scenarios"])
def test_shortest_runs_of_any_size_are_valid(faults: str) -> None:
    for plan in campaign_plans(range(1, 41), parse_constraints(faults, "", (1, 2, 9), 0.1)):
        require_valid_plan(plan)


def test_repr_recreates_every_plan() -> None:
    for plan in block_from(1):
        assert eval(repr(plan)) == plan
