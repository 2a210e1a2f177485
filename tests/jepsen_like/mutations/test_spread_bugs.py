"""The workloads of ``Client.spread`` find its planted bugs, and pass without them."""

from __future__ import annotations

from functools import partial

import pytest

from tercet.jepsen_like.campaign.plan import run_plan

from tests.support.plans import seeded_plan
from tests.support.plugins.seeds import Scan
from tests.support.plugins.tiers import nightly_except

pytestmark = pytest.mark.costly

#: The workload and a part of the anomaly, by bug.
CASES = {
    "spread-releases-early": ("spread", "at the same time"),
    "spread-settles-early": ("spread", "a crash loop has ended the tasks"),
    "spread-reuses-token": ("spread-table", "after a write with an unknown outcome"),
    "spread-ignores-deletion": ("spread-table", "one task for each key, after a"),
}


@pytest.mark.parametrize("bug", nightly_except(CASES, {"spread-releases-early"}))
def test_workload_finds_planted_bug(bug: str, scan: Scan) -> None:
    workload, anomaly = CASES[bug]
    plan = partial(
        seeded_plan,
        nodes=1,
        seconds=6.0,
        clients=1,
        pause_ms=2000,
        workloads=("register", workload),
        knobs={"spread.buckets": 5},
    )
    for seed in scan(range(1, 20)):
        outcome, _ = run_plan(plan(seed=seed, mutation=bug))
        if outcome.verdict == "invalid":
            assert anomaly in outcome.reason
            correct, _ = run_plan(plan(seed=seed))
            assert correct.verdict == "valid", correct.reason
            return
    pytest.fail("no run has found the bug")
