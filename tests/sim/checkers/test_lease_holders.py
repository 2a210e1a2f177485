"""A client that counts a TTL from the response, or not at all, fails a run without faults."""

from __future__ import annotations

from typing import Any

import pytest

from tercet.jepsen_like.campaign.plan import run_plan
from tercet.net.client.rpc.lease import KeepAlive, trusted_until

from tests.support.plans import seeded_plan


@pytest.mark.costly
@pytest.mark.parametrize("module", ["holding.lease", "rpc.lease"], ids=["grant", "renewal"])
def test_ttl_that_starts_late_is_reported(module: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        f"tercet.net.client.{module}.trusted_until", lambda start, ttl: trusted_until(start + 0.001, ttl)
    )
    outcome, _ = run_plan(
        seeded_plan(
            seed=1,
            clients=4,
            pause_ms=2000,
            nodes=1,
            workloads=("register", "lock"),
            schedule=(),
            fail_fast=True,
        )
    )
    assert [one.cause() for one in outcome.violations] == [("driver", "TTL counts from the request")]


@pytest.mark.costly
def test_body_that_starts_without_the_deadline_of_the_grant_is_reported(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def without_deadline(*arguments: Any, alive_until: float, **options: Any) -> KeepAlive:
        return KeepAlive(*arguments, **options)

    monkeypatch.setattr("tercet.net.client.holding.lease.KeepAlive", without_deadline)
    outcome, _ = run_plan(
        seeded_plan(
            seed=1,
            clients=4,
            pause_ms=2000,
            nodes=1,
            workloads=("register", "lock"),
            schedule=(),
            fail_fast=True,
        )
    )
    assert [violation.cause() for violation in outcome.violations] == [
        ("driver", "TTL counts from the request")
    ]
