"""API 2 in simulated runs, and what its checker objects to."""

from __future__ import annotations

from typing import Any

import pytest

from tercet.jepsen_like.campaign.plan import Plan, run_plan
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

SECOND = 1_000_000_000


def call(f: str, index: int, invoke: float, *, mod: int = 0, value: str = "", ttl: int = 0) -> Operation:
    """One that took 0.1 s and was answered."""
    kvs = (Kv("/k/a", value, mod, mod, 0),) if mod else ()
    times = int(invoke * SECOND), int((invoke + 0.1) * SECOND)
    return Operation(1, f, *times, "ok", "/k/a", value, Response(index, kvs), lease=ttl)


WRITE = call("put", 5, 1, mod=5, value="x")


@pytest.mark.parametrize(("later", "reason"), [
    (call("get", 4, 2), "was told index 4, though 5 had been told before it began"),
    (call("get", 6, 2), "at index 6 '/k/a' was seen as absent, and not its change at index 5"),
    (call("get", 6, 2, mod=5, value="y"), "'/k/a' had 'y' at index 5, not 'x'"),
    (call("get", 6, 2, mod=3, value="w"), "was seen with index 3, and not its change at index 5"),
    (call("put", 5, 2, mod=5, value="y"), "was told index 5, though 5 had been told"),
])  # fmt: skip
def test_an_answer_that_cannot_be_is_objected_to(later: Operation, reason: str) -> None:
    found = check_history(History((WRITE, later), header=Header(model="v2")))
    assert (found.verdict, found.checker) == ("invalid", "v2") and reason in found.reason


def test_a_watch_that_passes_over_a_change_is_objected_to() -> None:
    event = WatchEvent("put", Kv("/k/b", "z", 7, 7, 0))
    watch = Watch(1, "/k", SECOND, start_revision=4, batches=(WatchBatch(3 * SECOND, 7, (event,)),))
    found = check_history(History((WRITE,), (watch,), Header(model="v2")))
    assert found.reason == "a watch from index 4 to 7 was not told of the change of '/k/a' at 5"


def test_keys_that_end_too_soon_or_too_late_are_objected_to() -> None:
    timed, header = call("put", 5, 1, mod=5, value="x", ttl=3), Header(model="v2", healed=SECOND)
    early = check_history(History((timed, call("get", 6, 2)), header=header))
    assert "was gone 1.900 s before its time" in early.reason
    late = check_history(History((timed, call("get", 6, 12, mod=5, value="x")), header=header))
    assert "was still there 3.900 s after its time" in late.reason


@pytest.mark.parametrize("seed", [2, 3, 6])
def test_a_run_under_faults_is_valid(seed: int) -> None:
    outcome, _ = run_plan(Plan(seed=seed, profile="v2", seconds=8.0))
    assert (outcome.verdict, outcome.reason) == ("valid", "")


@pytest.mark.parametrize(
    ("mutation", "checker", "plan"),
    [
        ("v2-refresh-keeps-deadline", "v2", {"clients": 5, "pause_ms": 100, "schedule": ()}),
        ("v2-events-not-persisted", "members", {}),
    ],
)
def test_planted_bugs_of_api_2_are_found_soon(mutation: str, checker: str, plan: dict[str, Any]) -> None:
    """Two of three runs show v2-refresh-keeps-deadline, where clients are busy, every one
    v2-events-not-persisted."""
    plans = (Plan(seed=seed, profile="v2", mutation=mutation, **plan) for seed in range(1, 31))
    outcomes = (run_plan(plan)[0] for plan in plans)
    assert next(outcome.checker for outcome in outcomes if outcome.verdict == "invalid") == checker
