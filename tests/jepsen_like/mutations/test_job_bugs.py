"""The workload ``jobs`` finds the planted bugs of job tables, and passes without them."""

from __future__ import annotations

from functools import partial

import pytest

from tercet.jepsen_like.campaign.plan import run_plan

from tests.support.plans import seeded_plan
from tests.support.plugins.seeds import Scan
from tests.support.plugins.tiers import nightly_except

pytestmark = pytest.mark.costly

#: A part of the anomaly, by bug.
ANOMALIES = {
    "job-lost-on-failure": "is lost",
    "job-finishes-twice": "runs again after finishing",
    "job-stale-attempt-writes": "the stale attempt",
    "job-frees-place-early": "exceed the limit of their group",
    "job-exceeds-slots": "3 attempts in 2 slots",
    "job-overtakes-retry": "in a group with a limit of 1",
    "job-overtakes-on-failure": "before the on_failure",
    "job-ignores-priority": "has overtaken the ready jobs",
    "job-loses-update": "the update of the job",
    "job-ignores-pause": "during a pause",
    "job-exceeds-rate": "at a rate of",
    "job-waits-beside-slot": "the ready jobs to run in the free slots",
    "job-keeps-lost-worker": "the removal of an expired worker",
}
SMALL_KNOBS = {"jobs.steps_max": 1, "jobs.per_page": 2, "jobs.fetch_bytes": 1}
plan = partial(
    seeded_plan, nodes=1, seconds=4.0, clients=1, pause_ms=2000, workloads=("register", "jobs"), schedule=()
)


@pytest.mark.parametrize(
    "bug",
    nightly_except(ANOMALIES, {"job-lost-on-failure"}),
)
def test_workload_finds_planted_bug(bug: str, scan: Scan) -> None:
    for seed in scan(range(1, 20)):
        outcome, _ = run_plan(plan(seed=seed, mutation=bug, knobs={}))
        # One bug can have several effects, and a run reports only the first.
        if outcome.verdict == "invalid" and ANOMALIES[bug] in outcome.reason:
            return
    pytest.fail("no run has found the bug")


@pytest.mark.parametrize("knobs", [{}, SMALL_KNOBS], ids=["default", "small"])
def test_workload_passes_without_a_bug(knobs: dict[str, int]) -> None:
    outcome, _ = run_plan(plan(seed=1, knobs=knobs))
    assert outcome.verdict == "valid", outcome.reason
