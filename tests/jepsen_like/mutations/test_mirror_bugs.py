"""The workload ``mirrors`` finds its planted bugs, and passes without them."""

from __future__ import annotations

from functools import partial

import pytest

from tercet.jepsen_like.campaign.constraints import parse_constraints
from tercet.jepsen_like.campaign.plan import run_plan
from tercet.jepsen_like.campaign.planner import campaign_plans
from tercet.jepsen_like.workloads.features.machines import mirrors
from tercet.jepsen_like.workloads.progress import PROPERTY as PROGRESS
from tercet.net.client.connect import connect
from tercet.net.client.mirror.mirror import Mirror
from tercet.sim.faults.catalog import Fault

from tests.support.plans import seeded_plan
from tests.support.plugins.seeds import Scan
from tests.support.plugins.tiers import nightly_except

pytestmark = pytest.mark.costly

#: The knobs and a part of the anomaly, by bug.
CASES = {
    "mirror-age-from-response": ({}, "bounded age"),
    "mirror-poll-confirms": ({}, "bounded age"),
    "mirror-half-loaded": ({"table_keys.page_keys": 2}, "the rows of version"),
    "mirror-loses-change": ({"table_keys.page_bytes": 1}, "the rows of version"),
}

small_plan = partial(
    seeded_plan,
    nodes=1,
    seconds=4.0,
    clients=1,
    pause_ms=2000,
    workloads=("register", "mirrors"),
    schedule=(),
    knobs={},
)


@pytest.mark.parametrize("bug", nightly_except(CASES, {"mirror-loses-change"}))
def test_workload_finds_planted_bug(bug: str, scan: Scan) -> None:
    knobs, anomaly = CASES[bug]
    for seed in scan(range(1, 20)):
        outcome, _ = run_plan(small_plan(seed=seed, knobs=knobs, mutation=bug))
        if outcome.verdict == "invalid":
            assert anomaly in outcome.reason
            correct, _ = run_plan(small_plan(seed=seed, knobs=knobs))
            assert correct.verdict == "valid", correct.reason
            return
    pytest.fail("no run has found the bug")


@pytest.mark.nightly
def test_workload_finds_a_read_that_exceeds_its_limit(monkeypatch: pytest.MonkeyPatch, scan: Scan) -> None:
    current = Mirror.current
    monkeypatch.setattr(Mirror, "current", lambda mirror, max_age=1.5: current(mirror, max_age))
    reasons = (run_plan(small_plan(seed=seed))[0].reason for seed in scan(range(1, 20)))
    assert any("current() of the mirror" in reason for reason in reasons)


def test_slow_clocks_cause_no_false_alarm() -> None:
    """At half speed, a correct mirror's age is half of the true one."""
    schedule = tuple(Fault(0, "clock-rate", 6000, (host,), -500_000) for host in ("c1", "n1"))
    outcome, _ = run_plan(small_plan(seed=1, seconds=6.0, schedule=schedule))
    assert outcome.faults_fired["clock-rate"] == 2
    assert outcome.verdict == "valid", outcome.reason


@pytest.mark.nightly
def test_mirror_that_stays_on_a_faulty_member_is_found_while_the_fault_lasts(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    [plan] = campaign_plans(
        [1], parse_constraints("lasting:cannot-confirm-reads", "register,mirrors", sizes=(3,))
    )
    outcome, _ = run_plan(plan)
    assert outcome.verdict == "valid", outcome.reason

    monkeypatch.setattr(mirrors, "connect", lambda urls, **options: connect(urls[:1], **options))
    outcome, _ = run_plan(plan)
    assert outcome.violations[0].cause() == ("mirrors", PROGRESS)
