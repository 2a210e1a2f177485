"""A simulated run with state machines of users is a function of its seed, as any other."""

from __future__ import annotations

import pytest

from tercet.jepsen_like.campaign.plan import Plan, run_plan


@pytest.mark.parametrize("seed", [3, 4])
def test_a_run_with_machines_repeats(seed: int) -> None:
    plan = Plan(seed=seed, seconds=4.0, profile="machine", clients=3)
    first, second = run_plan(plan)[0], run_plan(plan)[0]
    assert first.verdict == "valid", first.reason
    assert first.digest == second.digest
