"""Guided search favors rare coverage marks and stays deterministic."""

from __future__ import annotations

import random

from tercet.jepsen_like.campaign.guided import GENERATION, GuidedSearch
from tercet.jepsen_like.campaign.plan import Plan, RunResult, written_out
from tercet.jepsen_like.campaign.scenarios import SCENARIOS
from tercet.sim.faults.catalog import kinds_named

RARE = "keeper.install.renamed"


def come_to(plan: Plan, **points: int) -> RunResult:
    """Return the result of a run that hit these coverage marks."""
    return RunResult(
        seed=plan.seed, digest="", verdict="valid", virtual_seconds=1, cpu_seconds=1, check_seconds=0,
        faults_fired={}, operations=1, unknown_operations=0, problems=[], plan=written_out(plan),
        points={"wal.append.after": 100, **points},
    )  # fmt: skip


def plans_of(count: int, order: random.Random) -> list[Plan]:
    """Return the plans of a campaign whose runs finish in random order. Only seed 3 hits the rare mark."""
    steering = GuidedSearch(Plan(seed=seed, seconds=8.0) for seed in range(count))
    found: list[Plan] = []
    under_way: list[int] = []
    while len(found) < count or under_way:
        if len(found) < count and len(under_way) < 7 and not steering.waits:
            under_way.append(len(found))
            found.append(next(steering))
        else:
            number = under_way.pop(order.randrange(len(under_way)))
            points = {RARE: 1} if found[number].seed == 3 else {}
            steering.done(number, come_to(found[number], **points))
    return found


def test_plans_favor_rare_marks_regardless_of_completion_order() -> None:
    count = 10 * GENERATION
    plans = plans_of(count, random.Random(1))
    assert plans == plans_of(count, random.Random(2))
    assert all(plan.schedule is None for plan in plans[: 2 * GENERATION]), "no results are available yet"
    later = [plan for plan in plans[2 * GENERATION :] if plan.schedule is not None]
    assert count // 4 < len(later) < count * 3 // 4, "the other plans depend only on their seeds"
    rare = written_out(Plan(seed=3, seconds=8.0))
    alike = [plan for plan in later if plan.sizes == rare.sizes and plan.profile == rare.profile]
    assert len(alike) > len(later) // 2
    assert len({plan.schedule for plan in alike}) == len(alike), "no run is repeated"
    falls = [fault.kind for plan in later for fault in plan.schedule or () if RARE in fault.kind]
    assert len(falls) > 5, "crashes target the rare failpoint"
    assert all(written_out(plan) == plan for plan in later), "guided plans are fully resolved"
    watched = [plan for plan in later if "permissions" in (plan.features or ())]
    assert watched and all("auth" in [fault.kind for fault in plan.schedule or ()] for plan in watched)


def test_consecutive_seeds_cover_every_fault_kind_and_scenario() -> None:
    plans = [written_out(Plan(seed=seed)) for seed in range(900, 900 + len(kinds_named("all")))]
    seen = {fault.kind.partition(":")[0] for plan in plans for fault in plan.schedule or ()}
    assert set(kinds_named("all")) <= seen
    assert len(SCENARIOS) <= len(plans) // 2
