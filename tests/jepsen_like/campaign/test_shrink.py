"""Shrinking makes a failing schedule short and keeps it failing."""

import random
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner
from hypothesis import given, settings
from hypothesis import strategies as st

from tercet.jepsen_like.campaign import runner
from tercet.jepsen_like.campaign.plan import Plan, run_plan
from tercet.jepsen_like.campaign.scenarios import SCENARIOS, draw_scenarios
from tercet.jepsen_like.campaign.shrink import Reproduction, run_size, shrink_plan
from tercet.jepsen_like.campaign.store import load_run, save_run
from tercet.jepsen_like.campaign_command import campaign
from tercet.jepsen_like.workloads.recorder import MAIN, Activity
from tercet.sim.faults.catalog import KINDS, Fault, Schedule, Trait, generate_schedule, has_trait
from tercet.sim.faults.knobs import generate_knobs
from tercet.sim.faults.schedules import read_faults
from tercet.sim.recording.timeline import FaultEvent
from tercet.sim.shrink import ObservedFaults

NODES = ("n1", "n2", "n3")
SCHEDULES = st.integers(0, 10_000).map(lambda seed: generate_schedule(seed, NODES, 15.0))


@pytest.mark.costly
@given(SCHEDULES, st.integers(0, 1000))
@settings(max_examples=20, deadline=None)
def test_shrinking_keeps_the_two_faults_that_matter(schedule: Schedule, pick: int) -> None:
    first, second = schedule[pick % len(schedule)], schedule[(pick // 7) % len(schedule)]
    kinds = {first.kind, second.kind}
    runs = 0

    def fails(plan: Plan) -> bool:
        nonlocal runs
        runs += 1
        return kinds <= {fault.kind for fault in plan.schedule}

    plan = Plan(seed=1, nodes=len(NODES), seconds=15, schedule=schedule, clients=5)
    shrunk = shrink_plan(plan, fails, runs=500)
    assert fails(shrunk.plan)
    assert len(shrunk.plan.schedule) == len(kinds)
    targets = {target for fault in shrunk.plan.schedule for target in fault.targets}
    assert f"c{shrunk.plan.clients}" == max(targets & {"c2", "c3"}, default="c1")
    assert shrunk.plan.seconds <= plan.seconds
    assert shrunk.runs <= 500


def test_irrelevant_knobs_are_reset_to_defaults() -> None:
    knobs = generate_knobs(3)
    plan = Plan(seed=3, schedule=(), clients=1, knobs=knobs)
    shrunk = shrink_plan(plan, lambda plan: "snapshot_count" in plan.knobs)
    assert shrunk.plan.knobs == {"snapshot_count": knobs["snapshot_count"]}


def test_shrinking_stops_at_its_limit() -> None:
    schedule = tuple(Fault(at, "isolate", 1000, ("n1",)) for at in range(100, 5000, 100))
    calls = 0

    def fails(plan: Plan) -> bool:
        nonlocal calls
        calls += 1
        return len(plan.schedule) > 20

    shrunk = shrink_plan(Plan(seed=1, schedule=schedule, clients=1), fails, runs=10)
    assert calls == shrunk.runs == 10
    assert len(shrunk.plan.schedule) > 20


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
        Plan(seed=1, schedule=(), clients=1, until=5.0), fails, reproduction=Reproduction(5.0, everything)
    )
    assert executed(shrunk.plan) == needed
    assert shrunk.is_complete and shrunk.plan.until == 6.0


def with_operations(count: int) -> Reproduction:
    return Reproduction(activity=[Activity(MAIN, 0, 0)] * count)


@pytest.mark.parametrize("seed", range(5))
def test_result_is_the_smallest_failure_seen_with_every_budget(seed: int) -> None:
    schedule = read_faults("power-cut@130+900:n1,partition@250+900:n1/n2,pause@900+900:n3")
    plan = Plan(seed=1, nodes=5, schedule=schedule, clients=4, knobs={"snapshot_count": 5})
    sizes = [run_size(plan, 50)]

    def fails(candidate: Plan) -> Reproduction | bool:
        rng = random.Random(f"{seed} {candidate}")  # any change may move the violation
        if not candidate.schedule or rng.random() < 0.5:
            return False
        operations = rng.randrange(1, 100)
        sizes.append(run_size(candidate, operations))
        return with_operations(operations)

    results = []
    for budget in range(40):
        del sizes[1:]
        shrunk = shrink_plan(plan, fails, runs=budget, reproduction=with_operations(50))
        results.append(run_size(shrunk.plan, len(shrunk.reproduction.activity)))
        assert results[-1] == min(sizes)
    assert results == sorted(results, reverse=True)
    assert results[-1] < results[0]


def test_smallest_run_gets_the_passes_that_a_larger_run_has_had_in_its_place() -> None:
    def fails(plan: Plan) -> Reproduction | bool:
        if not plan.schedule or plan.idle:
            return False
        return with_operations(10 if plan.clients == 2 else 20)

    plan = Plan(seed=1, schedule=read_faults("pause@0+900:n1"), clients=2)
    shrunk = shrink_plan(plan, fails, reproduction=with_operations(10))
    assert (shrunk.plan.clients, shrunk.plan.schedule) == (2, read_faults("pause@0+200:n1"))
    assert shrunk.is_complete


@pytest.mark.parametrize(
    ("original", "simpler"),
    [
        ("crash-at-disk@100+900:n2=31", "kill@700+300:n2"),
        ("crash-in-sync@100+900:leader=3", "power-cut@700+300:n2"),
        ("power-cut-all@100+900", "kill@100+900:n3"),
        ("partition@100+900:n1/n2", "isolate@100+900:n2"),
        ("bridge@100+900:n1", "isolate@100+900:n3"),
        ("deaf@100+900:n1", "one-way@100+900:n3/n1"),
        ("mute@100+900:n1", "one-way@100+900:n1/n3"),
        ("kill@100+300:n2~send7:n2", "kill@700+300:n2"),
    ],
)
def test_fault_gets_a_simpler_kind(original: str, simpler: str) -> None:
    plan = Plan(seed=1, schedule=read_faults(original), clients=1)
    event = FaultEvent(at=1.7, end=2.0, fault=plan.schedule[0].kind, targets=("n2",))
    failure = Reproduction(faults=ObservedFaults([event], began_seconds=1.0))

    def fails(candidate: Plan) -> Reproduction | bool:
        return candidate.schedule in (plan.schedule, read_faults(simpler)) and failure

    assert shrink_plan(plan, fails, reproduction=failure).plan.schedule == read_faults(simpler)


@pytest.mark.costly
def test_interrupted_command_saves_the_result_of_the_runs_so_far(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    plan = Plan(
        seed=1, seconds=1.0, clients=3, pause_ms=500, workloads=("txn", "lock"), knobs={},
        schedule=read_faults("latency@10+500:n2=5"), mutation="keys-only-lease", fail_fast=True,
    )  # fmt: skip
    save_run(tmp_path, *run_plan(plan))

    def run_until_clients_are_removed(candidate: Plan) -> Any:
        if candidate.clients < plan.clients:
            raise KeyboardInterrupt
        return run_plan(candidate)

    monkeypatch.setattr(runner, "run_plan", run_until_clients_are_removed)
    done = CliRunner().invoke(campaign, ["shrink", str(tmp_path), "--jobs=1"])
    assert "shrinking stopped early" in done.output
    saved = load_run(tmp_path / "shrunk").outcome
    assert saved.verdict == "invalid"
    assert saved.plan.schedule == ()


def test_failure_that_depends_on_timing_is_tried_under_other_seeds() -> None:
    schedule = tuple(Fault(at, "pause", 200, ("n1",)) for at in range(0, 800, 100))
    plan = Plan(seed=1, seconds=1.0, schedule=schedule, clients=1)
    shrunk = shrink_plan(plan, lambda one: one.seed != 1 and schedule[0] in one.schedule)
    assert shrunk.plan.schedule == schedule[:1]


def test_long_run_is_reduced_to_its_last_seconds_and_the_faults_that_last_into_them() -> None:
    schedule = read_faults("kill@1000+500:n1,isolate@14000+2000:n2,pause@19000+900:n3")
    timeline = [
        FaultEvent(at=one.at / 1000, end=(one.at + one.duration) / 1000, fault=one.kind, position=position)
        for position, one in enumerate(schedule)
    ]
    failure = Reproduction(20.0, faults=ObservedFaults(timeline, played=schedule))
    plan = Plan(seed=1, seconds=25.0, schedule=schedule, clients=1, until=20.0)
    shrunk = shrink_plan(plan, lambda one: bool(one.schedule), runs=2, reproduction=failure).plan
    assert shrunk.schedule == read_faults("isolate@0+2000:n2,pause@4000+900:n3")
    assert (shrunk.seconds, shrunk.until) == (10.0, 6.0)


@pytest.mark.costly
def test_unfired_faults_are_removed_without_any_budget() -> None:
    timed = Fault(0, "kill", 100, ("n3",))
    triggered = Fault(0, "latency", 500, ("self",), 5, event="send")
    never_triggered = Fault(0, "latency", 500, ("self",), 5, event="send", count=100_000)
    too_late = Fault(3900, "kill", 100, ("n2",))
    plan = Plan(
        seed=1, seconds=4.0, clients=3, pause_ms=500, workloads=("register", "lock"), knobs={},
        schedule=(timed, timed, triggered, never_triggered, too_late), mutation="keys-only-lease",
    )  # fmt: skip
    shrunk, outcome = runner.shrink_run(plan, seconds=0)
    assert shrunk.plan.schedule == (timed, triggered)
    assert run_plan(shrunk.plan)[0].digest == outcome.digest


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
