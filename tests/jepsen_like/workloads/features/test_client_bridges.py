"""The workload ``client-bridges``: the asyncio and blocking clients under faults, and their planted bugs."""

import sys

import coverage
import pytest
from msgspec.structs import replace

from tercet.jepsen_like.campaign.plan import run_plan
from tercet.jepsen_like.real.runner import require_supported
from tercet.jepsen_like.workloads.features.client_api import applications, bridges
from tercet.sim.faults.catalog import Fault

from tests.support.plans import seeded_plan
from tests.support.plugins.seeds import Scan
from tests.support.plugins.tiers import nightly
from tests.tools.default_campaign import default_plans

PLAN = seeded_plan(
    seed=1, nodes=1, seconds=3.0, workloads=("register", "client-bridges"), clients=3, pause_ms=2000,
    schedule=(), fail_fast=True,
)  # fmt: skip


@pytest.mark.costly
def test_run_with_client_faults_is_valid_and_replays() -> None:
    schedule = (
        Fault(300, "isolate", 2500, ("c1",)),
        Fault(500, "pause", 2300, ("c2",)),
        Fault(700, "kill", 300, ("c3",)),
    )
    plan = replace(PLAN, schedule=schedule)
    outcome, record = run_plan(plan)
    assert outcome.verdict == "valid", outcome.reason
    assert outcome.faults_fired.keys() >= {"isolate", "pause", "kill"}
    again, second_record = run_plan(plan)
    assert again.digest == outcome.digest
    assert second_record.history == record.history


@pytest.mark.nightly
def test_coverage_measurement_does_not_change_a_run_with_threads() -> None:
    plan = replace(PLAN, until=0.5)
    outcome, _ = run_plan(plan)
    measurement = coverage.Coverage(data_file=None, config_file=False, include=["*/client/bridges/*"])
    with measurement.collect():
        measured, _ = run_plan(plan)
    assert measured.digest == outcome.digest


@pytest.mark.costly
@pytest.mark.parametrize(
    ("mutation", "anomaly"),
    [
        ("asyncio-cancels-once", "still runs 6 s after its eviction"),
        nightly("blocking-call-ignores-loss", "still runs 6 s after its eviction"),
        nightly("asyncio-timeout-drops-event", "the watch of"),
    ],
)
def test_planted_bug_is_found(mutation: str, anomaly: str, scan: Scan) -> None:
    plans = (replace(PLAN, seed=seed, mutation=mutation) for seed in scan(range(1, 20)))
    assert any(anomaly in outcome.reason for outcome, _ in map(run_plan, plans))


@pytest.mark.nightly
@pytest.mark.parametrize("mutation", ["asyncio-cancels-once", "blocking-call-ignores-loss"])
def test_partitioned_holder_that_goes_on_violates_mutual_exclusion(
    mutation: str, monkeypatch: pytest.MonkeyPatch, scan: Scan
) -> None:
    # Long holds, in bodies that need no response, make it likely that the partition meets one.
    monkeypatch.setattr(bridges, "_HOLD_FACTORS", (30,))
    monkeypatch.setattr(bridges, "_CHECKS", (bridges._contend,))
    monkeypatch.setattr(bridges, "_KINDS", ("election",))
    monkeypatch.setattr(applications.AsyncioApplication, "steps", (applications._stop_helper,))
    monkeypatch.setattr(applications.BlockingApplication, "steps", (applications._sleep_in_client,))
    schedule = (Fault(800, "isolate", 3200, ("c1",)),)
    plan = replace(PLAN, seconds=4.0, clients=2, schedule=schedule, mutation=mutation, until=4.5)
    plans = (replace(plan, seed=seed) for seed in scan(range(1, 60)))
    assert any("at the same time" in outcome.reason for outcome, _ in map(run_plan, plans))


def test_default_campaign_runs_the_workload_with_client_faults() -> None:
    [plan] = [plan for plan in default_plans(range(1, 51)) if "client-bridges" in plan.features]
    kinds = {fault.kind for fault in plan.schedule if fault.targets[:1] in (("c1",), ("c2",), ("c3",))}
    assert "isolate" in kinds
    assert kinds & {"pause", "kill"}


def test_real_processes_are_rejected() -> None:
    with pytest.raises(ValueError, match="client-bridges runs only in the simulator"):
        require_supported(replace(PLAN, against=sys.executable))
