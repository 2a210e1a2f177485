"""Tests that the faults that take time or stop reading expose their planted bugs, and nothing else."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from tercet.jepsen_like.campaign.plan import Plan, RunResult, run_plan
from tercet.sim.faults.catalog import LEADER, Fault

from tests.support.plans import with_seeded_knobs
from tests.support.plugins.seeds import Scan

_SLOW_APPLY = (Fault(1500, "slow-apply", 3500, (LEADER,), 3000),)
_PAUSE = (Fault(1000, "pause", 2500, ("n1",)),)
_STALLED = (Fault(1000, "stalled-readers", 1000, (LEADER,)),)
_LEASES = Plan(seed=1, nodes=1, seconds=5.0, clients=2, workloads=("lease-expiry",), pause_ms=500)
_WATCHES = Plan(seed=1, nodes=1, seconds=2.0, clients=3, workloads=("mix", "large-range"), pause_ms=100)
_ACCESS = Plan(
    seed=1,
    nodes=1,
    seconds=3.0,
    clients=2,
    workloads=("register", "revoked-reads"),
    pause_ms=500,
    schedule=(Fault(0, "auth", 3000), Fault(0, "slow-reads", 3000, (), 40)),
)

_COMMITS = replace(_WATCHES, workloads=("mix",), schedule=(), knobs={"range.page_keys": 3})

CASES = {
    "commit-forgets-new-records": (_COMMITS, "memory equals disk"),
    "read-authorized-at-arrival": (_ACCESS, "no reads after revocation"),
    "renewal-counts-after-apply": (replace(_LEASES, schedule=_SLOW_APPLY), "timely renewals keep a lease"),
    "paused-leader-expires-leases": (replace(_LEASES, schedule=_PAUSE), "timely renewals keep a lease"),
    "revoked-leases-delay-expiry": (
        replace(
            _LEASES,
            workloads=("lease-expiry", "leases"),
            schedule=(),
            knobs={"lease.expired_per_sweep": 1},
            fail_fast=True,
        ),
        "expiry on time",
    ),
    "watch-size-omits-previous": (replace(_WATCHES, schedule=_STALLED), "bounded watch responses"),
    "connection-memory-unlimited": (replace(_WATCHES, schedule=_STALLED), "bounded memory per connection"),
    "member-memory-unlimited": (replace(_WATCHES, schedule=_STALLED), "bounded memory per member"),
}


def run(plan: Plan) -> RunResult:
    return run_plan(plan if plan.knobs else with_seeded_knobs(plan))[0]


@pytest.mark.nightly
@pytest.mark.parametrize("mutation", CASES)
def test_planted_bug_is_found_by_its_rule(mutation: str, scan: Scan) -> None:
    plan, rule = CASES[mutation]
    outcomes = (run(replace(plan, seed=seed, mutation=mutation)) for seed in scan(range(1, 9)))
    # With some seeds, a response that is too large breaks the limit of its connection first.
    assert any(outcome.violations and outcome.violations[0].property == rule for outcome in outcomes)


@pytest.mark.nightly
def test_expiries_are_checked_from_the_founding_of_a_cluster_with_peers(scan: Scan) -> None:
    pauses = tuple(Fault(1500, "pause", 2000, (name,)) for name in ("n1", "n2", "n3"))
    plan = replace(_LEASES, nodes=3, has_peers=True, schedule=pauses, mutation="paused-leader-expires-leases")
    outcomes = (run(replace(plan, seed=seed)) for seed in scan(range(1, 4)))
    rules = (violation.property for outcome in outcomes for violation in outcome.violations)
    assert "timely renewals keep a lease" in rules


@pytest.mark.costly
@pytest.mark.parametrize(
    "plan",
    [replace(_LEASES, schedule=(*_PAUSE, *_SLOW_APPLY)), replace(_WATCHES, schedule=_STALLED), _ACCESS],
)
def test_run_without_a_planted_bug_is_valid(plan: Plan) -> None:
    outcome = run(plan)
    assert outcome.verdict == "valid", outcome.reason
    assert set(outcome.faults_fired) >= {fault.kind for fault in plan.schedule}
