"""Search for a plan that makes a test fail, and shrink it.

The first run is a baseline with seed 0 and no faults. It reveals the test's duration and hosts, which
determine when and where faults are generated. Then either Hypothesis generates and shrinks seeds and
schedules, or a given list of seeds is run, each with a schedule derived from the seed.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from hypothesis import (
    HealthCheck,
    Phase,
    Verbosity,
    assume,
    currently_in_test_context,
    given,
    reject,
    settings,
)
from hypothesis import strategies as st
from hypothesis.errors import Unsatisfiable
from msgspec.structs import replace

from tercet.sim.faults.catalog import generate_schedule

from ..campaign.shrink import shrink_schedule
from .plan import TestPlan
from .runs import SimulationResult
from .scripted import target_coverage
from .strategies import fault_schedules

__all__ = ["for_simulations", "search_seeds", "search_with_hypothesis", "with_fewer_faults"]

_MARGIN = 1.5  # faults make a test run longer than its baseline
_SHORTEST_SECONDS = 0.02
_SEEDS = 2**32 - 1
_OTHER_SEEDS = 5

RunPlan = Callable[[TestPlan], SimulationResult]


def search_with_hypothesis(
    run: RunPlan,
    baseline: SimulationResult,
    kinds: tuple[str, ...],
    members: int,
    user_settings: settings,
    name: str,
) -> SimulationResult | None:
    """Search and shrink with Hypothesis. Return the smallest failure, or None.

    Args:
        user_settings: The user's settings, such as the number of examples; ``for_simulations`` adjusts them.
        name: Identifies the test in Hypothesis's database.
    """
    failed: list[SimulationResult] = []

    def test(plan: TestPlan) -> None:
        result = run(plan)
        assume(not result.is_rejected)
        target_coverage(result.coverage)
        if result.error is not None:
            failed[:] = [result]
            raise result.error

    # Under a shared key, each passing test would delete the stored examples of the failing ones.
    test._hypothesis_internal_add_digest = name.encode()  # type: ignore[attr-defined]
    plans = st.builds(TestPlan, st.integers(0, _SEEDS), _schedules(baseline, kinds, members), st.booleans())
    searched = given(plan=plans)(test)
    searched._hypothesis_internal_use_settings = _quiet(user_settings)  # type: ignore[attr-defined]
    try:
        searched()
    except Exception:
        if not failed:
            raise
    return with_fewer_faults(run, failed[0]) if failed else None


def with_fewer_faults(run: RunPlan, result: SimulationResult) -> SimulationResult:
    """Remove the faults without which the test still fails under another seed.

    Even a harmless fault changes the task order, so the shrinker may have kept it for that reason alone.
    """
    schedule = result.plan.schedule
    for omitted in range(len(schedule)):
        fewer = schedule[:omitted] + schedule[omitted + 1 :]
        for seed in range(_OTHER_SEEDS):
            other = run(replace(result.plan, seed=seed, schedule=fewer))
            if type(other.error) is type(result.error):
                return with_fewer_faults(run, other)
    return result


def _schedules(
    baseline: SimulationResult, kinds: tuple[str, ...], members: int
) -> st.SearchStrategy[tuple[object, ...]]:
    if not kinds or not baseline.hosts:
        return st.just(())
    return fault_schedules(",".join(kinds), baseline.hosts, _window(baseline), max_size=6, leader=members > 0)


def _quiet(user_settings: settings) -> settings:
    """Return settings that silence Hypothesis's report, because ``simulate`` writes its own."""
    return settings(
        for_simulations(user_settings),
        report_multiple_bugs=False,
        print_blob=False,
        verbosity=Verbosity.quiet if user_settings.verbosity == Verbosity.normal else user_settings.verbosity,
    )


def for_simulations(user_settings: settings) -> settings:
    """Return ``user_settings`` without deadlines, health checks for slow or large examples, and the explain
    phase."""
    checks = [*user_settings.suppress_health_check, HealthCheck.too_slow, HealthCheck.data_too_large]
    phases = [phase for phase in user_settings.phases if phase is not Phase.explain]
    return settings(user_settings, deadline=None, suppress_health_check=checks, phases=phases)


def search_seeds(
    run: RunPlan, baseline: SimulationResult, kinds: tuple[str, ...], seeds: Iterable[int]
) -> SimulationResult | None:
    """Run ``seeds`` until one fails, and return the shrunk failure, or None. Odd seeds use PCT.

    A failure that depends on drawn data is not shrunk here, because each run would draw other values.
    """
    is_rejected = baseline.is_rejected
    for seed in seeds:
        schedule = (
            generate_schedule(seed, baseline.hosts, _window(baseline), kinds)
            if kinds and baseline.hosts
            else ()
        )
        result = run(TestPlan(seed, schedule, pct=seed % 2 == 1))
        if result.error is not None:
            return result if result.has_drawn else _shrunk(run, result)
        is_rejected = is_rejected and result.is_rejected
    if is_rejected and currently_in_test_context():
        reject()  # the example
    if is_rejected:
        raise Unsatisfiable("assume() discarded the test's run in every world")
    return None


def _shrunk(run: RunPlan, result: SimulationResult) -> SimulationResult:
    kind = type(result.error)
    plan = shrink_schedule(result.plan, lambda plan: type(run(plan).error) is kind).plan
    return run(plan)


def _window(baseline: SimulationResult) -> float:
    """Return the length in virtual seconds of the period in which faults may start."""
    return max(baseline.seconds * _MARGIN, _SHORTEST_SECONDS)
