"""The workload ``remote-calls`` finds a planted bug for each of its promises, and passes without them."""

from __future__ import annotations

from functools import partial

import pytest

from tercet.jepsen_like.campaign.constraints import parse_constraints
from tercet.jepsen_like.campaign.plan import Plan, run_plan
from tercet.jepsen_like.campaign.planner import campaign_plans
from tercet.jepsen_like.workloads.features.remote import workload
from tercet.jepsen_like.workloads.features.remote.ledger import (
    AT_MOST_ONCE,
    CHILD_TASK,
    DEFINITE_ERROR,
    FENCING,
)
from tercet.jepsen_like.workloads.progress import PROPERTY as PROGRESS
from tercet.net.client.connect import connect
from tercet.net.client.remote.target import Stream
from tercet.sim.faults.catalog import Fault

from tests.support.plans import seeded_plan
from tests.support.plugins.seeds import Scan
from tests.support.plugins.tiers import nightly_except

pytestmark = pytest.mark.costly

#: The property and a part of the anomaly, by bug.
CASES = {
    "call-sent-again": (AT_MOST_ONCE, "and before that on"),
    "call-lost-as-unavailable": (DEFINITE_ERROR, "although its method has started"),
    "call-cancel-does-not-wait": (CHILD_TASK, "after its cancellation was answered"),
    "call-task-survives-caller": (CHILD_TASK, "after its caller was lost"),
    "call-owner-trusts-itself": (FENCING, "after the takeover"),
    "presence-misses-departure": ("progress", "on_change to update its copy"),
}

small_plan = partial(
    seeded_plan,
    nodes=1,
    seconds=6.0,
    clients=1,
    pause_ms=2000,
    workloads=("register", "remote-calls"),
    schedule=(),
    knobs={},
)


@pytest.mark.parametrize("bug", nightly_except(CASES, {"call-sent-again"}))
def test_workload_finds_planted_bug(bug: str, scan: Scan) -> None:
    violated, anomaly = CASES[bug]
    for seed in scan(range(1, 20)):
        outcome, _ = run_plan(small_plan(seed=seed, mutation=bug))
        if anomaly in outcome.reason:  # a call that is sent again may first show a false ``Unavailable``
            assert outcome.violations[0].cause() == ("remote-calls", violated)
            correct, _ = run_plan(small_plan(seed=seed))
            assert correct.verdict == "valid", correct.reason
            return
    pytest.fail("no run has found the bug")


@pytest.mark.nightly
def test_workload_finds_a_cancelled_step_that_loses_an_item(
    monkeypatch: pytest.MonkeyPatch, scan: Scan
) -> None:
    next_item = Stream.__anext__

    async def wait_after_taking(stream: Stream[object]) -> object:
        item = await next_item(stream)
        await stream._calls.loop.sleep(0.002)
        return item

    monkeypatch.setattr(Stream, "__anext__", wait_after_taking)
    outcomes = (run_plan(small_plan(seed=seed))[0] for seed in scan(range(1, 20)))
    assert any("stream order" in outcome.reason for outcome in outcomes)


@pytest.mark.nightly
@pytest.mark.parametrize(
    "fault",
    [
        Fault(0, "clock-rate", 12_000, ("n1",), -500_000),
        Fault(2000, "pause", 8000, ("n1",)),
        Fault(2000, "pause", 8000, ("c1",)),
    ],
    ids=["slow clock", "paused member", "paused client"],
)
def test_task_that_its_own_host_delays_causes_no_false_alarm(fault: Fault) -> None:
    outcome, _ = run_plan(small_plan(seed=1, seconds=12.0, schedule=(fault,)))
    assert outcome.faults_fired[fault.kind] == 1
    assert outcome.verdict == "valid", outcome.reason


@pytest.mark.nightly
def test_class_that_waits_for_a_member_causes_no_false_alarm() -> None:
    """The member fails before the cluster has the apply version of presence tables."""
    workloads = ("register", "remote-calls")
    plan = Plan(
        seed=174008, seconds=25.0, clients=2, workloads=workloads, pause_ms=1500, lasting="member-down"
    )
    outcome, _ = run_plan(plan)
    assert outcome.verdict == "valid", outcome.reason


@pytest.mark.nightly
def test_node_that_stays_on_a_faulty_member_is_found_while_the_fault_lasts(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    [plan] = campaign_plans(
        [1], parse_constraints("lasting:member-down", "register,remote-calls", sizes=(3,))
    )
    outcome, _ = run_plan(plan)
    assert outcome.verdict == "valid", outcome.reason

    monkeypatch.setattr(workload, "connect", lambda urls, **options: connect(urls[:1], **options))
    outcome, _ = run_plan(plan)
    assert outcome.violations[0].cause() == ("remote-calls", PROGRESS)
