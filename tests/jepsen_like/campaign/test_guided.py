"""Guided search favors rare coverage marks and stays deterministic."""

from __future__ import annotations

import random

import pytest

from tercet.jepsen_like.campaign.guided import GENERATION, GuidedSearch
from tercet.jepsen_like.campaign.plan import Plan, RunResult, resolve_plan

RARE = "committer.install.renamed"


def result_of(plan: Plan, **points: int) -> RunResult:
    """Return the result of a run that hit these coverage marks."""
    return RunResult(
        seed=plan.seed, digest="", verdict="valid", virtual_seconds=1, cpu_seconds=1, check_seconds=0,
        faults_fired={}, operations=1, unknown_operations=0, plan=resolve_plan(plan),
        points={"wal.append.after": 100, **points},
    )  # fmt: skip


def plans_of(count: int, order: random.Random) -> list[Plan]:
    """Return the plans of a campaign whose runs finish in random order. Only seed 3 hits the rare mark."""
    search = GuidedSearch(lambda seed: Plan(seed=seed, seconds=8.0), range(count))
    found: list[Plan] = []
    in_flight: list[int] = []
    while len(found) < count or in_flight:
        if len(found) < count and len(in_flight) < 7 and not search.is_blocked:
            in_flight.append(len(found))
            found.append(next(search))
        else:
            number = in_flight.pop(order.randrange(len(in_flight)))
            points = {RARE: 1} if found[number].seed == 3 else {}
            search.done(number, result_of(found[number], **points))
    return found


@pytest.mark.costly
def test_plans_favor_rare_marks_regardless_of_completion_order() -> None:
    count = 10 * GENERATION
    plans = plans_of(count, random.Random(1))
    assert plans == plans_of(count, random.Random(2))
    assert all(plan.schedule is None for plan in plans[: 2 * GENERATION]), "no results are available yet"
    later = [plan for plan in plans[2 * GENERATION :] if plan.schedule is not None]
    assert len(later) == (count - 2 * GENERATION) // 4
    rare = resolve_plan(Plan(seed=3, seconds=8.0))
    alike = [plan for plan in later if plan.knobs == rare.knobs and plan.main_workload == rare.main_workload]
    assert len(alike) > len(later) // 2
    assert len({plan.schedule for plan in alike}) == len(alike), "no run is repeated"
    faults = [fault.kind for plan in later for fault in plan.schedule or () if RARE in fault.kind]
    assert len(set(faults)) == 2 and len(faults) > 5, "crashes and I/O errors target the rare failpoint"
    assert all(resolve_plan(plan) == plan for plan in later), "guided plans are fully resolved"


def test_guided_runs_take_no_turn_from_the_design() -> None:
    asked: list[int] = []

    def plan_of(seed: int) -> Plan:
        asked.append(seed)
        return Plan(seed=seed)

    search, unguided = GuidedSearch(plan_of, range(4 * GENERATION)), []
    for number, plan in enumerate(search):
        search.done(number, result_of(plan))
        unguided += [plan.seed] * (plan.schedule is None)
    assert asked == unguided and len(asked) < 4 * GENERATION
