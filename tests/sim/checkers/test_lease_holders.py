"""A client that counts a TTL from the response fails a run without faults."""

from __future__ import annotations

import pytest

from tercet.jepsen_like.campaign.plan import Plan, run_plan
from tercet.net.client.rpc.lease import trusted_until


@pytest.mark.costly
@pytest.mark.parametrize("module", ["lease", "rpc.lease"], ids=["grant", "renewal"])
def test_ttl_that_starts_late_is_reported(module: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        f"tercet.net.client.{module}.trusted_until", lambda start, ttl: trusted_until(start + 0.001, ttl)
    )
    outcome, _ = run_plan(Plan(seed=1, nodes=1, workloads=("lock",), schedule=(), fail_fast=True))
    assert [one.cause() for one in outcome.violations] == [("driver", "TTL counts from the request")]
