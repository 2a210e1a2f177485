"""Runs with a lasting fault pass on a correct cluster, and find the bugs that healing would hide."""

from collections import Counter

import msgspec
import pytest
from click.testing import CliRunner

from tercet.jepsen_like.campaign.design import LASTING_EVERY, OPENING_RUNS, with_lasting_faults
from tercet.jepsen_like.campaign.lasting import LASTING_FAULTS
from tercet.jepsen_like.campaign.plan import Plan, resolve_plan, run_plan
from tercet.jepsen_like.campaign_command import campaign
from tercet.sim.faults.catalog import Fault

PROGRESS = "progress during a fault"


def lasting_plan(name: str, mutation: str = "") -> Plan:
    return Plan(seed=1, faults=f"lasting:{name}", mutation=mutation, fail_fast=True)


@pytest.mark.costly
@pytest.mark.parametrize("name", LASTING_FAULTS)
def test_cluster_makes_progress_while_the_fault_lasts(name: str) -> None:
    outcome, record = run_plan(lasting_plan(name))
    assert outcome.verdict == "valid", outcome.reason
    conditions = outcome.plan.conditions
    assert conditions is not None
    assert outcome.faults_fired.keys() >= {fault.kind for fault in conditions.faults}
    completed = {operation.f for operation in record.history.operations if operation.outcome == "ok"}
    assert completed >= {"progress.get", "progress.put", "progress.renew", "progress.event"}


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("mutation", "name", "violated"),
    [
        ("slow-read-round-abandoned", "long-round-trips", PROGRESS),
        ("heartbeats-behind-entries", "narrow-links", PROGRESS),
        ("copy-blocks-commits", "slow-copy", PROGRESS),
        ("members-defragment-together", "slow-copy", "no quorum defragments"),
        ("backlog-unlimited", "slow-backend", "bounded buffers"),
        ("quota-ignores-disk", "small-disk", "uncaught StorageFailed"),
        ("health-counts-responding-voters", "blocked-direction", "true health"),
    ],
)
def test_planted_bug_is_found(mutation: str, name: str, violated: str) -> None:
    outcome, record = run_plan(lasting_plan(name, mutation))
    assert outcome.verdict == "invalid"
    assert outcome.violations[0].property == violated
    assert "progress.bulk-put" not in {operation.f for operation in record.verdict.core}


@pytest.mark.costly
@pytest.mark.parametrize(
    ("mutation", "name", "seed", "target"),
    [
        pytest.param("one-full-disk-stops-writes", "full-disk", 3, "n4", id="learner"),
        pytest.param("stuck-leader-stays", "large-packet-loss", 4, "n1", id="leader"),
    ],
)
def test_unfit_member_must_not_stop_the_others(mutation: str, name: str, seed: int, target: str) -> None:
    outcome, _ = run_plan(Plan(seed=seed, faults=f"lasting:{name}"))
    assert outcome.verdict == "valid", outcome.reason
    assert outcome.plan.conditions.faults[-1].targets == (target,)
    outcome, _ = run_plan(Plan(seed=seed, faults=f"lasting:{name}", mutation=mutation, fail_fast=True))
    assert outcome.violations[0].property == PROGRESS


@pytest.mark.costly
def test_bounds_end_when_another_fault_begins() -> None:
    plan = resolve_plan(lasting_plan("slow-backend"))
    outcome, _ = run_plan(msgspec.structs.replace(plan, schedule=(Fault(2000, "power-cut-all", 5000),)))
    assert outcome.verdict == "valid", outcome.reason


def test_lasting_faults_follow_the_opening_runs_and_take_no_turn_from_the_design() -> None:
    designed: list[int] = []

    def plan_of(seed: int) -> Plan:
        designed.append(seed)
        return Plan(seed=seed)

    seeds = range(OPENING_RUNS + 2 * LASTING_EVERY * len(LASTING_FAULTS))
    plans = list(map(with_lasting_faults(plan_of, Plan(seed=0, mutation="double-vote")), seeds))
    lasting = [resolve_plan(plan) for plan in plans if plan.seed not in designed]
    assert lasting[0].seed == OPENING_RUNS
    assert Counter(plan.lasting for plan in lasting) == dict.fromkeys(LASTING_FAULTS, 2)
    assert {plan.mutation for plan in lasting} == {"double-vote"}
    assert with_lasting_faults(plan_of, Plan(seed=0), sizes=(1, 2)) is plan_of


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("--faults lasting:slow", "unknown lasting fault 'slow'"),
        ("--faults lasting --nodes 3,1", "needs at least 3 members, got 1"),
        ("--faults lasting --workload lock", "only with a built-in main workload"),
    ],
)
def test_invalid_options_are_usage_errors(options: str, message: str) -> None:
    result = CliRunner().invoke(campaign, ["run", *options.split()])
    assert result.exit_code == 2
    assert message in result.output
