"""Two holders of one lock: never both at work, whatever happens to them."""

from __future__ import annotations

from typing import Any

import pytest

from tercet.net.client import lease
from tercet.net.client.rpc.lease import KeepAlive

from .fencing import compete


@pytest.mark.parametrize("seed", range(1, 16))
def test_a_holder_has_stopped_before_another_begins(seed: int) -> None:
    assert compete(seed).problems == []


def test_a_client_that_lets_its_body_run_on_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    def careless(*arguments: Any, on_lost: object, **options: Any) -> KeepAlive:
        return KeepAlive(*arguments, **options)

    monkeypatch.setattr(lease, "KeepAlive", careless)
    assert any(compete(seed).problems for seed in range(1, 16))  # more than every second one
