"""The v2 API checker, on handwritten histories and in simulated runs."""

from __future__ import annotations

from typing import Any

import pytest

from tercet.jepsen_like.campaign.plan import run_plan
from tercet.jepsen_like.checkers.dispatch import check_history
from tercet.jepsen_like.history.format import (
    Header,
    History,
    Kv,
    Operation,
    Response,
    Watch,
    WatchBatch,
    WatchEvent,
)

from tests.support.plans import seeded_plan
from tests.support.plugins.seeds import Scan

SECOND = 1_000_000_000


def call(f: str, index: int, invoke: float, *, mod: int = 0, value: str = "", ttl: int = 0) -> Operation:
    """Return a successful operation that took 0.1 s."""
    kvs = (Kv("/k/a", value, mod, mod, 0),) if mod else ()
    times = int(invoke * SECOND), int((invoke + 0.1) * SECOND)
    return Operation(1, f, *times, "ok", "/k/a", value, Response(index, kvs), lease=ttl)


WRITE = call("put", 5, 1, mod=5, value="x")


@pytest.mark.parametrize(("later", "reason"), [
    (call("get", 4, 2), "returned index 4, but index 5 had been returned before it was invoked"),
    (call("get", 6, 2), "a read at index 6 saw '/k/a' as absent and missed its change at index 5"),
    (call("get", 6, 2, mod=5, value="y"), "'/k/a' had 'y' at index 5, not 'x'"),
    (call("get", 6, 2, mod=3, value="w"), "with index 3 and missed its change at index 5"),
    (call("put", 5, 2, mod=5, value="y"), "returned index 5, but index 5 had been returned"),
])  # fmt: skip
def test_impossible_response_is_invalid(later: Operation, reason: str) -> None:
    found = check_history(History((WRITE, later), header=Header(model="v2")))
    assert (found.verdict, found.checker) == ("invalid", "v2") and reason in found.reason


def test_read_of_a_deleted_key_is_invalid() -> None:
    calls = (WRITE, call("delete", 6, 2, mod=6), call("get", 6, 3, mod=5, value="x"))
    verdict = check_history(History(calls, header=Header(model="v2")))
    assert "with index 5 and missed its change at index 6" in verdict.reason


def test_watch_that_skips_a_change_is_invalid() -> None:
    event = WatchEvent("put", Kv("/k/b", "z", 7, 7, 0))
    watch = Watch(1, "/k", SECOND, start_revision=4, batches=(WatchBatch(3 * SECOND, 7, (event,)),))
    found = check_history(History((WRITE,), (watch,), Header(model="v2")))
    assert found.reason == "a watch from index 4 to 7 missed the change of '/k/a' at 5"


def test_early_or_late_expiry_is_invalid() -> None:
    timed, header = call("put", 5, 1, mod=5, value="x", ttl=3), Header(model="v2", healed=SECOND)
    early = check_history(History((timed, call("get", 6, 2)), header=header))
    assert "expired 1.900 s before its TTL" in early.reason
    late = check_history(History((timed, call("get", 6, 12, mod=5, value="x")), header=header))
    assert "still existed 3.900 s after its TTL" in late.reason


@pytest.mark.nightly
@pytest.mark.parametrize("seed", [2, 3, 6])
def test_run_under_faults_is_valid(seed: int) -> None:
    outcome, _ = run_plan(seeded_plan(seed=seed, clients=5, pause_ms=1000, workloads=("v2",), seconds=8.0))
    assert (outcome.verdict, outcome.reason) == ("valid", "")


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("mutation", "checker", "plan"),
    [
        ("v2-refresh-keeps-deadline", "v2", {"clients": 5, "pause_ms": 100, "schedule": ()}),
        ("v2-events-not-persisted", "divergence", {}),
    ],
)
def test_planted_v2_bugs_are_found_quickly(
    mutation: str, checker: str, plan: dict[str, Any], scan: Scan
) -> None:
    """With busy clients, 2 of 3 runs find v2-refresh-keeps-deadline. All find v2-events-not-persisted."""
    plans = (
        seeded_plan(seed=seed, workloads=("v2",), mutation=mutation, **plan) for seed in scan(range(1, 31))
    )
    outcomes = (run_plan(plan)[0] for plan in plans)
    assert next(outcome.checker for outcome in outcomes if outcome.verdict == "invalid") == checker
