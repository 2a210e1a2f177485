"""Planted driver bugs are found under the right property, and applied changes guide the search."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from tercet.jepsen_like.campaign.plan import Plan, run_plan
from tercet.jepsen_like.checkers.applied_order import with_applied_changes
from tercet.jepsen_like.checkers.dispatch import check_history
from tercet.jepsen_like.checkers.verdict import Limits
from tercet.jepsen_like.zoo.simulator_search import _plans

from ..seeds import Scan


@pytest.mark.parametrize(("mutation", "cause"), [
    ("read-released-early", ("driver", "read after apply")),
    ("snapshot-resumes-after-failed-write", ("driver", "stop after a failed write")),
    ("compaction-not-atomic", ("divergence", "memory equals disk")),
    ("data-directory-not-synced", ("durability", "durable entries")),
    ("failed-expiry-reported", ("leases", "final expiry")),
    ("watch-before-compaction", ("auto-compaction", "compacted start")),
])  # fmt: skip
def test_planted_driver_bug_is_found(mutation: str, cause: tuple[str, str], scan: Scan) -> None:
    outcomes = (run_plan(plan)[0] for seed in scan(range(50)) for plan in _plans(mutation, seed, 1, None))
    # Disks are checked at a sample of steps, so in some runs a real restart shows the difference first.
    assert any(one.violations[0].cause() == cause for one in outcomes if one.violations)


def test_applied_changes_decide_a_history_with_many_unobserved_writes() -> None:
    plan = Plan(seed=1, seconds=0.3, clients=3, pause_ms=100, workloads=("mix",), schedule=())
    _, record = run_plan(plan)
    # As after an outage: the writes took effect, but no client saw their responses.
    writes = [one for one in record.history.operations if one.f in ("txn", "delete", "put")]
    last_read = max(
        (one for one in record.history.operations if (one.f, one.outcome) == ("get", "ok")),
        key=lambda one: one.invoke,
    )
    lost = (replace(one, returned=None, outcome="info", result=None) for one in writes)
    history = replace(record.history, operations=(*lost, last_read), watches=())
    limits = Limits(steps=1000)
    assert check_history(history, limits=limits).verdict == "unknown"
    guided = with_applied_changes(history, record.result.changes, 10**12)
    assert check_history(guided, limits=limits).verdict == "valid"
