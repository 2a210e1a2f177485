"""Runs with a lasting fault pass on a correct cluster, and find the bugs that healing would hide."""

from itertools import product
from pathlib import Path

import msgspec
import pytest
from click.testing import CliRunner

from tercet.jepsen_like.campaign.constraints import parse_constraints
from tercet.jepsen_like.campaign.lasting import LASTING_FAULTS, conditions_of
from tercet.jepsen_like.campaign.plan import Plan, run_plan
from tercet.jepsen_like.campaign.planner import campaign_plans
from tercet.jepsen_like.campaign.progress import describe_size
from tercet.jepsen_like.campaign.store import describe_run
from tercet.jepsen_like.campaign_command import campaign
from tercet.sim.faults.catalog import Fault

from tests.support.plugins.tiers import nightly

PROGRESS = "progress during a fault"
FRAMEWORK_CALLS = "command query event timer lock job lock-step election-step spread-step job-step"
#: Wherever a fault leaves the choice, only the first seed adds the framework, which makes a run much longer.
WITH_FRAMEWORK, WITHOUT_FRAMEWORK = 1, 4
#: Further tests below run these faults in CI.
TESTED_BELOW = ("large-packet-loss", "blocked-direction", "slow-backend")
IN_CI = [
    (name, WITH_FRAMEWORK if name == "cannot-confirm-reads" else WITHOUT_FRAMEWORK)
    for name in LASTING_FAULTS
    if name not in TESTED_BELOW
]


def lasting_plan(name: str, mutation: str = "", seed: int = WITH_FRAMEWORK) -> Plan:
    [plan] = campaign_plans([seed], parse_constraints(f"lasting:{name}", sizes=(3,)))
    return msgspec.structs.replace(plan, mutation=mutation)


@pytest.mark.costly
@pytest.mark.parametrize(
    ("name", "seed"),
    [*IN_CI, *(nightly(*case) for case in product(LASTING_FAULTS, [WITH_FRAMEWORK]) if case not in IN_CI)],
)
def test_cluster_makes_progress_while_the_fault_lasts(name: str, seed: int) -> None:
    outcome, record = run_plan(lasting_plan(name, seed=seed))
    assert outcome.verdict == "valid", outcome.reason
    conditions = outcome.plan.conditions
    assert conditions is not None
    assert outcome.faults_fired.keys() >= {fault.kind for fault in conditions.faults}
    assert not describe_size(outcome).startswith("0 faults")
    assert "schedule  0 faults" not in describe_run(Path(), outcome, record)
    outcome.plan = msgspec.structs.replace(outcome.plan, founding_fault="kill")
    assert describe_size(outcome).endswith("founded under kill")
    completed = {operation.f for operation in record.history.operations if operation.outcome == "ok"}
    assert completed >= {"progress.get", "progress.put", "progress.renew", "progress.event"}
    if conditions.framework is not None:
        assert completed >= {f"framework.{kind}" for kind in FRAMEWORK_CALLS.split()}
    if name in ("rollout", "replacement"):
        assert f"framework.{name}" in completed


def test_every_fault_that_leaves_space_runs_the_framework_with_some_seeds() -> None:
    for name in LASTING_FAULTS:
        has_framework = any(conditions_of(name, seed, 3).framework for seed in range(1, 11))
        assert has_framework == (name != "small-disk")


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("mutation", "name", "violated"),
    [
        ("unfit-member-renews-leases", "cannot-confirm-reads", PROGRESS),
        ("replacement-trusts-heartbeats", "hung-voter", "no voter is evicted"),
        ("leader-never-blamed", "narrow-leader", PROGRESS),
        ("leader-never-blamed", "leader-with-wrong-mtu", PROGRESS),
    ],
)
def test_sign_of_life_is_not_taken_for_the_ability_to_work(mutation: str, name: str, violated: str) -> None:
    outcome, _ = run_plan(lasting_plan(name, mutation))
    assert [violation.property for violation in outcome.violations[:1]] == [violated]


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
        pytest.param(
            "one-full-disk-stops-writes", "full-disk", 3, "n4", id="learner", marks=pytest.mark.nightly
        ),
        pytest.param("stuck-leader-stays", "large-packet-loss", 4, "n1", id="leader"),
    ],
)
def test_unfit_member_must_not_stop_the_others(mutation: str, name: str, seed: int, target: str) -> None:
    outcome, _ = run_plan(lasting_plan(name, seed=seed))
    assert outcome.verdict == "valid", outcome.reason
    assert outcome.plan.conditions.faults[-1].targets == (target,)
    outcome, _ = run_plan(lasting_plan(name, mutation, seed))
    assert outcome.violations[0].property == PROGRESS


@pytest.mark.costly
def test_tasks_leave_a_member_that_needs_one_snapshot_after_another() -> None:
    """Each snapshot waits for a reverse connection, and the leader truncates its log meanwhile."""
    plan = Plan(seed=2078, seconds=29.0, clients=2, workloads=("register",), lasting="blocked-direction")
    outcome, record = run_plan(msgspec.structs.replace(plan, pause_ms=2500))
    assert outcome.verdict == "valid", outcome.reason
    assert sum(line[2] == "applied snapshot" for line in record.result.logs["n1"]) > 3


@pytest.mark.costly
def test_bounds_end_when_another_fault_begins() -> None:
    plan = lasting_plan("slow-backend", seed=WITHOUT_FRAMEWORK)
    outcome, _ = run_plan(msgspec.structs.replace(plan, schedule=(Fault(5000, "power-cut-all", 5000),)))
    assert outcome.verdict == "valid", outcome.reason


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("--faults lasting:slow", "unknown lasting fault 'slow'"),
        ("--faults lasting --nodes 2,1", "needs at least 3 members"),
        ("--faults lasting --seconds 3", "has its own duration"),
        ("--faults lasting --workload lock", "only with one of the workloads"),
    ],
)
def test_invalid_options_are_usage_errors(options: str, message: str) -> None:
    result = CliRunner().invoke(campaign, ["run", *options.split()])
    assert result.exit_code == 2
    assert message in result.output
