"""The ``upgrades`` workload finds each way in which a value can cross a conversion."""

from __future__ import annotations

from typing import Any

import pytest

from tercet.core.errors import Unavailable
from tercet.jepsen_like.campaign.plan import run_plan
from tercet.jepsen_like.workloads.features.machines.prices import Sale, TillClient
from tercet.net.client.machines import calls
from tercet.sim.faults.catalog import Fault

from tests.support.plans import seeded_plan

pytestmark = pytest.mark.costly

SEEDS = range(3, 9)


def run_rollout(seed: int) -> Any:
    plan = seeded_plan(
        seed=seed, nodes=1, seconds=10.0, clients=2, pause_ms=2000, workloads=("register", "upgrades"),
        schedule=(Fault(4000, "rolling-restart"),),
    )  # fmt: skip
    return run_plan(plan)[0]


def test_callers_subscribers_and_row_tasks_of_both_versions_get_prices(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    check_price = TillClient._check_price
    received = set()

    def check_and_record(self: TillClient, role: str, outcome: object) -> None:
        if isinstance(outcome, Sale):
            received.add((role, outcome.price))
        check_price(self, role, outcome)

    monkeypatch.setattr(TillClient, "_check_price", check_and_record)
    outcome = run_rollout(SEEDS[0])
    assert outcome.verdict == "valid", outcome.reason
    assert received == {
        (role, price) for role in ("caller", "subscriber", "row task") for price in (20, 2000)
    }


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("check", "symptom"),
    [
        ("statemachine.evaluator.call_runner.version_failure", "received the price"),
        ("server.machines.queries.version_failure", "a row task of version"),
        ("client.machines.subscription.Subscription._version_error", "a subscriber of version"),
    ],
)
def test_missing_check_of_the_version_is_found(
    check: str, symptom: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(f"tercet.net.{check}", lambda *_: None)
    assert any(symptom in run_rollout(seed).reason for seed in SEEDS)


@pytest.mark.nightly
def test_unconverted_result_of_an_idempotency_key_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    function = "tercet.net.statemachine.calls.repeats.stored_result_for"
    monkeypatch.setattr(function, lambda active, calls, result, *_: result)
    assert any("a caller of version" in run_rollout(seed).reason for seed in SEEDS)


@pytest.mark.nightly
def test_rejection_of_a_command_that_has_run_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    decode_result = calls._decode_result

    def reject_late(method: Any, result: str) -> Any:
        if method.name == "sell":
            raise Unavailable("another version is active")
        return decode_result(method, result)

    monkeypatch.setattr(calls, "_decode_result", reject_late)
    assert any("was rejected, but has taken effect" in run_rollout(seed).reason for seed in SEEDS)
