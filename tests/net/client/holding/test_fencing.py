"""Mutual exclusion of lock holders under pauses, partitions and clock drift."""

from __future__ import annotations

from typing import Any

import pytest

from tercet.net.client.holding import lease
from tercet.net.client.rpc.lease import KeepAlive

from tests.support.net.client.fencing import compete
from tests.support.plugins.seeds import Scan
from tests.support.plugins.tiers import nightly_except


@pytest.mark.costly
@pytest.mark.parametrize("seed", nightly_except(range(1, 16), [1]))
def test_holder_stops_before_the_next_one_starts(seed: int) -> None:
    assert compete(seed).problems == []


@pytest.mark.costly
def test_planted_client_that_does_not_cancel_its_body_is_detected(
    monkeypatch: pytest.MonkeyPatch, scan: Scan
) -> None:
    def without_on_lost(*arguments: Any, on_lost: object, **options: Any) -> KeepAlive:
        return KeepAlive(*arguments, **options)

    monkeypatch.setattr(lease, "KeepAlive", without_on_lost)
    assert any(compete(seed).problems for seed in scan(range(1, 16)))  # more than half of the seeds detect it
