"""The reduction of a storm, on a model of a test whose failure needs known faults."""

from __future__ import annotations

from collections.abc import Callable

import pytest
from msgspec.structs import replace

from tercet.sim.faults.catalog import Fault, Schedule
from tercet.sim.recording.timeline import FaultEvent, TimelineEvent
from tercet.sim.search.plan import TestPlan, read_plan
from tercet.sim.search.runs import SimulationResult
from tercet.sim.search.shrinking import shrink
from tercet.sim.search.storm_shrinking import reduce_storm

STORM = read_plan("1,stable,storm:a/b:timeout=300:unit=300:end=9000:longest=2000:faults=80:pause=100:drop=30")
PAUSES = tuple(Fault(at, "pause", 10, ("a",)) for at in range(40))
DROPS = tuple(Fault(at, "drop-message", 0, ("a", "b")) for at in range(40, 60))


def failure_of(plan: TestPlan, storm_faults: Schedule = ()) -> SimulationResult:
    timeline: list[TimelineEvent] = [
        FaultEvent(at=0, fault=fault.kind, position=position) for position, fault in enumerate(plan.schedule)
    ]
    return SimulationResult(
        plan=plan, error=None, digest="", seconds=1, hosts=(), timeline=timeline, storm_faults=storm_faults
    )


def reduce(reproduce: Callable[[TestPlan], SimulationResult | None]) -> tuple[list[Schedule], list[TestPlan]]:
    """Return the schedules that the reduction yields, and the plans that it runs."""
    plans = []

    def record(plan: TestPlan) -> SimulationResult | None:
        plans.append(plan)
        return reproduce(plan)

    results = reduce_storm(record, failure_of(STORM, PAUSES + DROPS))
    return [result.plan.schedule for result in results], plans


def test_independent_faults_are_removed_without_a_further_storm() -> None:
    needed = (PAUSES[3], PAUSES[30])
    schedules, plans = reduce(lambda plan: failure_of(plan) if set(needed) <= set(plan.schedule) else None)
    assert schedules[-1] == needed
    assert all(plan.storm is None for plan in plans)


def test_chain_of_faults_is_soon_given_up_for_a_storm_with_the_needed_rule() -> None:
    def reproduce(plan: TestPlan) -> SimulationResult | None:
        if plan.storm is not None:
            assert [rule.actions for rule in plan.storm.rules] == [("pause",)]
            return failure_of(plan, PAUSES[:3])
        needed = PAUSES if plan.seed == STORM.seed else PAUSES[:2]
        return failure_of(plan) if set(needed) <= set(plan.schedule) else None

    schedules, plans = reduce(reproduce)
    assert schedules[-1] == PAUSES[:2]
    assert len(plans) < 35


def test_storm_that_does_not_fail_as_a_schedule_yields_nothing() -> None:
    assert reduce(lambda plan: None)[0] == []


def test_similar_storms_keep_both_rules_of_a_failure_that_needs_both() -> None:
    _, plans = reduce(lambda plan: failure_of(plan) if plan.schedule == PAUSES + DROPS else None)
    assert STORM.storm is not None
    assert {plan.storm.rules for plan in plans if plan.storm} == {STORM.storm.rules}


@pytest.mark.parametrize(
    ("fault_count", "short_failure_at", "remaining", "seconds"),
    [(10, 100, 10, 60), (40, 100, 8, 160), (40, 150, 8, 180), (40, 200, 40, 180)],
)
def test_only_a_long_storm_gets_further_time(
    fault_count: int, short_failure_at: int, remaining: int, seconds: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    now = 0.0
    monkeypatch.setattr("tercet.sim.search.shrinking.cpu_seconds", lambda: now)

    def run(plan: TestPlan) -> SimulationResult:
        """Take half a second. Only complete storms fail, and a late one has eight faults."""
        nonlocal now
        now += 0.5
        if plan.storm is not None:
            fails = now == short_failure_at
        else:
            fails = plan.schedule == PAUSES[: fault_count if plan.seed == STORM.seed else 8]
        result = failure_of(plan, PAUSES[:8] if plan.storm else ())
        return replace(result, error=AssertionError() if fails else None)

    failure = replace(failure_of(STORM, PAUSES[:fault_count]), error=AssertionError())
    assert len(shrink(run, failure).plan.schedule) == remaining
    assert now == pytest.approx(seconds, abs=2)
