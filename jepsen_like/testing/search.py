"""Search for a plan that makes a test fail, and shrink it.

The first run is a baseline with seed 0 and no faults. It reveals the test's duration, its hosts and their
operations, from which ``placement`` generates faults. Then either Hypothesis generates seeds and schedules,
or a given list of seeds is run, each with a schedule derived from the seed.

Both use delta debugging to shrink a failure. Hypothesis's shrinker needs hundreds or thousands of runs,
because it does not know which faults fired, or that another seed may need fewer of them.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator
from itertools import combinations
from typing import Final

import hypothesis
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

from tercet.net.common.exception_groups import only_leaf
from tercet.sim.engine.seeds import stream
from tercet.sim.faults.catalog import Schedule
from tercet.sim.host_os.preemption import Preempt
from tercet.sim.testbed.nemesis import TriggeredFault

from ..shrink import shrink_schedule
from .hypothesis_calls import draw_integer, target_coverage
from .placement import DrawnRandom, FaultPlacer
from .plan import TestPlan, choose_preemption, in_order
from .runs import SimulationResult

__all__ = ["for_simulations", "search_seeds", "search_with_hypothesis", "shrink"]

_SEEDS: Final = 2**32 - 1
_HYPOTHESIS_EXAMPLES: Final = 100  # the default of ``max_examples``
#: With that default, a test without members continues until it reaches one of these two limits.
_EXAMPLES_MAX: Final = 2000
_SEARCH_CPU_SECONDS: Final = 40.0
_OTHER_SEEDS: Final = 5
_SHRINK_RUNS: Final = 60  # for each pass
#: With more preemptions left, ``_with_fewer_faults`` would take too many runs.
_PREEMPTIONS_TO_MOVE: Final = 8

RunPlan = Callable[[TestPlan], SimulationResult]


def search_with_hypothesis(
    run: RunPlan,
    baseline: SimulationResult,
    kinds: tuple[str, ...],
    members: int,
    user_settings: settings,
    name: str,
    seed: int | None = None,
) -> SimulationResult | None:
    """Search with Hypothesis. Return the shrunk failure, or None.

    Args:
        user_settings: The user's settings, such as the number of examples; ``for_simulations`` adjusts them.
        name: Identifies the test in Hypothesis's database.
        seed: The argument of ``hypothesis.seed``, or None.
    """
    placer = FaultPlacer(baseline, kinds, members)
    is_extended = (
        (baseline.has_threads or bool(kinds and baseline.activity))
        and not members
        and user_settings.max_examples == _HYPOTHESIS_EXAMPLES
    )
    deadline, runs = time.process_time() + _SEARCH_CPU_SECONDS, 0
    failed: list[SimulationResult] = []
    passed: set[Schedule] = set()

    @st.composite
    def plans(draw: st.DrawFn) -> TestPlan:
        seed = draw(st.integers(0, _SEEDS))
        preempt = choose_preemption(stream(seed, "preemption"), bool(kinds))
        return TestPlan(seed, placer.schedule(DrawnRandom(draw_integer)), draw(st.booleans()), preempt)

    def test(plan: TestPlan) -> None:
        nonlocal runs
        assume(plan.schedule not in passed)  # Hypothesis tries the simplest schedule about 30 times
        runs += 1
        if is_extended and not failed and runs > _HYPOTHESIS_EXAMPLES and time.process_time() > deadline:
            return
        result = run(plan)
        assume(not result.is_rejected)
        if members:  # other programs have no coverage marks
            target_coverage(result.coverage)
        if result.error is not None:
            failed[:] = [result]
            raise result.error
        if plan.schedule:
            passed.add(plan.schedule)

    # Under a shared key, each passing test would delete the stored examples of the failing ones.
    test._hypothesis_internal_add_digest = name.encode()  # type: ignore[attr-defined]
    searched = given(plan=plans())(test)
    if seed is not None:
        searched = hypothesis.seed(seed)(searched)
    examples = _EXAMPLES_MAX if is_extended else user_settings.max_examples
    searched._hypothesis_internal_use_settings = _quiet(user_settings, examples)  # type: ignore[attr-defined]
    try:
        searched()
    except Exception:
        if not failed:
            raise
    if not failed:
        return None
    return shrink(run, failed[0]) if Phase.shrink in user_settings.phases else failed[0]


def _quiet(user_settings: settings, examples: int) -> settings:
    """Return settings without Hypothesis's shrinker and report, because ``simulate`` has its own."""
    adjusted = for_simulations(user_settings)
    return settings(
        adjusted,
        max_examples=examples,
        phases=[phase for phase in adjusted.phases if phase is not Phase.shrink],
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
    run: RunPlan, baseline: SimulationResult, kinds: tuple[str, ...], members: int, seeds: Iterable[int]
) -> SimulationResult | None:
    """Run ``seeds`` until one fails, and return the shrunk failure, or None. Odd seeds use PCT.

    A failure that depends on drawn data is not shrunk here, because each run would draw other values.
    """
    placer, is_rejected = FaultPlacer(baseline, kinds, members), baseline.is_rejected
    for seed in seeds:
        preempt = choose_preemption(stream(seed, "preemption"), bool(kinds))
        result = run(TestPlan(seed, placer.schedule(stream(seed, "schedule")), seed % 2 == 1, preempt))
        if result.error is not None:
            return result if result.has_drawn else shrink(run, result)
        is_rejected = is_rejected and result.is_rejected
    if is_rejected and currently_in_test_context():
        reject()  # the example
    if is_rejected:
        raise Unsatisfiable("assume() discarded the test's run in every world")
    return None


def shrink(run: RunPlan, result: SimulationResult) -> SimulationResult:
    """Return a run with as few and as weak faults as were found to raise the same type of error."""
    assert result.error is not None
    smallest, kind = result, type(only_leaf(result.error))

    def fails(plan: TestPlan) -> bool:
        nonlocal smallest
        other = run(plan)
        if other.error is None or type(only_leaf(other.error)) is not kind:
            return False
        smallest = other
        return True

    if result.plan.preempt:  # list the seed's preemptions, so that they shrink like other faults
        plan = replace(result.plan, preempt=Preempt.NEVER)
        if not result.preemptions:
            smallest = replace(result, plan=plan)
        elif not fails(plan):
            fails(replace(plan, schedule=in_order({*plan.schedule, *result.preemptions})))
    extra_runs = 4 * min(len(smallest.preemptions), _SHRINK_RUNS)
    shrink_schedule(smallest.plan, fails, runs=_SHRINK_RUNS + extra_runs)
    size = len(smallest.plan.schedule)
    while len(smallest.preemptions) <= _PREEMPTIONS_TO_MOVE and any(
        map(fails, _with_fewer_faults(smallest.plan))
    ):
        pass
    if len(smallest.plan.schedule) < size:
        shrink_schedule(smallest.plan, fails, runs=_SHRINK_RUNS)
    while any(map(fails, _with_simpler_triggers(smallest.plan))):
        pass
    if smallest.plan.pct:
        fails(replace(smallest.plan, pct=False))
    return smallest


def _with_simpler_triggers(plan: TestPlan) -> Iterator[TestPlan]:
    """Yield plans in which one triggered fault starts earlier, or affects only the triggering host."""
    for fault in plan.schedule:
        if isinstance(fault, TriggeredFault):
            others = [other for other in plan.schedule if other is not fault]
            simpler = [
                replace(fault, lag=0),
                replace(fault, at=0),
                replace(fault, count=-(-fault.count // 2)),
            ]
            if fault.kind == "power-cut-all":
                simpler.append(replace(fault, kind="power-cut", targets=(fault.host,)))
            yield from (replace(plan, schedule=in_order([*others, one])) for one in simpler if one != fault)


def _with_fewer_faults(plan: TestPlan) -> Iterator[TestPlan]:
    """Yield plans that lack one fault, and have another seed or a trigger that has moved a little.

    A fault changes the task order and the number of messages, so it may be needed for that reason alone.
    """
    size = len(plan.schedule)
    for attempt in range(_OTHER_SEEDS * size):  # a long schedule deserves more effort
        rng = stream(attempt, "shrink")
        for rest in combinations(plan.schedule, size - 1):
            if attempt % 2 and rest:
                moved = (
                    replace(fault, count=max(1, fault.count + rng.randint(-3, 3)))
                    if isinstance(fault, TriggeredFault)
                    else fault
                    for fault in rest
                )
                yield replace(plan, seed=rng.choice((plan.seed, attempt)), schedule=in_order(moved))
            else:
                yield replace(plan, seed=attempt // 2 if rest else attempt, schedule=rest)
