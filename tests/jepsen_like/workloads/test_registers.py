"""The workload whose tasks share a public client: it batches and hedges, and a stale batch fails its run."""

from __future__ import annotations

import pytest

from tercet.jepsen_like.campaign.plan import Plan, run_plan
from tercet.jepsen_like.campaign.progress import summary_lines
from tercet.jepsen_like.campaign.runner import Summary

from tests.support.plugins.seeds import Scan
from tests.support.plugins.tiers import nightly
from tests.tools.default_campaign import default_plans

pytestmark = pytest.mark.costly
stale_batches = pytest.mark.parametrize("mutation", ["stale-batched-gets", nightly("stale-batched-queries")])


def plan_with_fault(seed: int, kind: str, **fields: object) -> Plan:
    """Return a short run in which a fault hits the member of the first client."""
    return Plan.of(
        seed=seed,
        workloads=["machine-register"],
        seconds=2.0,
        pause_ms=300,
        schedule=f"{kind}@300+1700:n1",
        **fields,
    )


def test_summary_counts_the_batches_and_hedges_of_a_valid_run(scan: Scan) -> None:
    for seed in scan(range(1, 20)):
        outcome, _ = run_plan(plan_with_fault(seed, "pause", has_peers=True))
        assert outcome.verdict == "valid", outcome.reason
        if all(outcome.client_statistics.values()):
            break
    else:
        pytest.fail("no run has had every kind of batch, and a hedge")
    summary = Summary()
    summary.add(outcome)
    summary.add(outcome)
    gets, queries, commands, hedges = (2 * count for count in outcome.client_statistics.values())
    counts = f"get batches {gets}, query batches {queries}, command batches {commands}, hedges {hedges}"
    assert f"shared clients: {counts}" in summary_lines(summary)


@stale_batches
def test_stale_batch_on_a_cut_off_member_is_not_linearizable(mutation: str, scan: Scan) -> None:
    plans = (plan_with_fault(seed, "isolate", mutation=mutation) for seed in scan(range(1, 200)))
    causes = (violation.cause() for plan in plans for violation in run_plan(plan)[0].violations)
    assert ("cas-register", "linearizability") in causes


@pytest.mark.nightly
@stale_batches
def test_default_campaign_finds_a_stale_batch_within_24_seeds(mutation: str) -> None:
    """Most of these runs have no stale result, but a batch without a ReadIndex round."""
    plans = (
        plan for plan in default_plans(range(1, 25), mutation) if plan.main_workload == "machine-register"
    )
    properties = (violation.property for plan in plans for violation in run_plan(plan)[0].violations)
    assert any(name in ("confirmed leadership", "linearizability") for name in properties)
