"""A run with ``peers`` has the defaults of ``tercet.member`` and ``tercet.connect``."""

from __future__ import annotations

from typing import Any

import pytest

from tercet.jepsen_like.campaign.plan import Plan, run_plan
from tercet.net.client.rpc.identity import ClusterIdentity, OtherCluster
from tercet.sim.world.probe import SimProbe

from tests.tools.default_campaign import default_plans


@pytest.fixture
def messages(monkeypatch: pytest.MonkeyPatch) -> set[str]:
    """The messages that all simulated hosts log. A run itself keeps only the latest."""
    logged = set()
    log = SimProbe.log

    def record(probe: SimProbe, level: Any, message: str, /, **fields: Any) -> None:
        logged.add(message)
        log(probe, level, message, **fields)

    monkeypatch.setattr(SimProbe, "log", record)
    return logged


def test_members_with_a_small_quota_have_peers() -> None:
    assert {plan.has_peers for plan in default_plans(range(1, 26)) if plan.main_workload == "quota"} == {True}


@pytest.mark.nightly
def test_default_campaign_compacts_by_size(messages: set[str]) -> None:
    for plan in default_plans(range(1, 61)):
        if plan.main_workload == "quota" and "auto-compaction" not in plan.features:
            outcome, record = run_plan(plan)
            assert outcome.verdict == "valid", outcome.reason
            if "completed auto compaction" in messages:
                assert record.result.compactions  # the watch checker must allow them
                return
    pytest.fail("no member has compacted")


@pytest.mark.nightly
def test_client_of_the_default_campaign_meets_another_incarnation(messages: set[str]) -> None:
    plan = next(plan for plan in default_plans(range(1, 26)) if plan.runbook == "lost-members-return")
    outcome, _ = run_plan(plan)
    assert outcome.verdict == "valid", outcome.reason
    assert any(message.startswith("following a recovered") for message in messages)


@pytest.mark.costly
def test_run_finds_clients_that_reject_their_own_cluster(monkeypatch: pytest.MonkeyPatch) -> None:
    def reject(*_: Any) -> None:
        raise OtherCluster("planted")

    monkeypatch.setattr(ClusterIdentity, "check", reject)
    outcome, _ = run_plan(
        Plan(seed=1, nodes=1, seconds=0.5, clients=1, workloads=("register",), has_peers=True)
    )
    assert outcome.verdict != "valid"
