"""The ``upgrades`` workload finds each way in which the value of an added attribute can be lost."""

from __future__ import annotations

import pytest

from tercet.jepsen_like.campaign.plan import run_plan
from tercet.sim.faults.catalog import Fault

from tests.support.plans import seeded_plan

pytestmark = pytest.mark.costly


@pytest.mark.parametrize(
    ("check", "symptom"),
    [
        ("evaluator.call_runner.compare_caller", "once it was acknowledged"),
        ("calls.transaction.erasure_failure", "after the write of an older caller"),
    ],
)
def test_missing_check_is_found(check: str, symptom: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(f"tercet.net.statemachine.{check}", lambda *_: None)
    plan = seeded_plan(
        seed=3, nodes=1, seconds=10.0, clients=2, pause_ms=2000, workloads=("register", "upgrades"),
        schedule=(Fault(4000, "rolling-restart"),),
    )  # fmt: skip
    assert symptom in run_plan(plan)[0].reason
