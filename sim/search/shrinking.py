"""Shrink the plan of a failing run by delta debugging.

Hypothesis's shrinker needs hundreds or thousands of runs, because it does not know which faults fired, or
that another seed may need fewer of them.

A variant is adopted only if its run is no larger by ``_size``. The time limit only decides where the sequence
of variants ends, so more time never gives a larger result.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Collection, Hashable, Iterator
from itertools import combinations
from math import ceil, inf
from typing import Final, NamedTuple, get_args

from msgspec.structs import replace

from tercet.net.common.exception_groups import only_leaf

from ..engine.seeds import stream
from ..faults.catalog import KINDS, Fault, Trait, has_trait
from ..faults.kind import Symptom
from ..host_os.isolation.watchdog import RunStopped
from ..host_os.preemption import Preempt, Preemption
from ..shrink import (
    ObservedFaults,
    Size,
    fault_complexity,
    predict_candidates,
    shrink_schedule,
    simpler_kinds,
    with_fault_replaced,
)
from .budget import cpu_seconds
from .plan import TestPlan, sorted_by_time
from .runs import EXPECTED_PLANS_MAX, ExpectPlans, Mitigation, RunPlan, SimulationResult
from .stages import is_power_cut
from .storm_shrinking import LONG_SCHEDULE_MIN, reduce_storm

#: To remove a fault, the shrinker makes this many attempts for each fault in the schedule.
_ATTEMPTS_PER_FAULT: Final = 5
#: The shrinker tries this many other seeds to reproduce a failure on a common file system.
_COMMON_FILE_SYSTEM_SEEDS: Final = 50
_TRIGGER_SHIFT_MAX: Final = 3  # the shrinker moves a trigger by at most this many operations
_DELTA_DEBUG_RUNS: Final = 60  # for each pass
#: The first pass gets extra runs for each preemption, up to this many preemptions.
_PREEMPTIONS_WITH_EXTRA_RUNS_MAX: Final = 60
_EXTRA_RUNS_PER_PREEMPTION: Final = 4
#: A run that polls until the time limit takes seconds, and shrinking makes hundreds of runs.
_SHRINK_CPU_SECONDS: Final = 60.0
#: Up to this much further time passes while the schedule of a storm is still long.
_LONG_STORM_CPU_SECONDS: Final = 120.0
#: With more preemptions left, ``_variants_with_one_fault_fewer`` would take too many runs.
_PREEMPTIONS_TO_VARY_MAX: Final = 8


class _Bisection(NamedTuple):
    """A duration above ``low_ms`` and up to ``high_ms`` is bisected in steps of ``step_ms``."""

    low_ms: int
    high_ms: float
    step_ms: int


_BISECTIONS: Final = (
    _Bisection(low_ms=10_000, high_ms=inf, step_ms=1000),
    _Bisection(low_ms=1000, high_ms=10_000, step_ms=100),
)


def error_type(error: BaseException) -> type:
    """Return the type of an error, or that of the only exception in a group."""
    return type(only_leaf(error))


def shrink(
    run: RunPlan,
    failure: SimulationResult,
    error_key: Callable[[BaseException], Hashable] = error_type,
    *,
    kinds: Collection[str] = KINDS,
    on_smaller: Callable[[SimulationResult], None] = lambda smaller: None,
    expect: ExpectPlans = lambda plans: None,
) -> SimulationResult:
    """Return the simplest run that was found to fail like ``failure``: with fewer and weaker faults.

    Args:
        run: Runs the test with a plan.
        failure: The failing run to start from.
        error_key: Two errors count as the same failure if this function returns equal values for them.
        kinds: The kinds of fault that the test allows.
        on_smaller: Receives each new smallest run, so that the caller has it after an interruption.
    """
    assert failure.error is not None
    original_error_key = error_key(failure.error)
    time_limit = _TimeLimit(failure)
    failures: list[SimulationResult | None] = []
    passing_plans: set[TestPlan] = set()  # they have run, and have not failed in the same way

    def shrink_with(replay: Callable[[TestPlan], SimulationResult | None]) -> None:
        _apply_passes(_Shrinker(replay, failure), kinds)

    def later_variants() -> Iterator[TestPlan]:
        yield from predict_candidates(shrink_with, failures, EXPECTED_PLANS_MAX)

    def reproduce(plan: TestPlan) -> SimulationResult | None:
        """Return the run of a plan if it fails in the same way, and record that for the predictions."""
        # Once the time is up, every variant is rejected without a run, which ends all passes quickly.
        if time_limit.has_passed():
            return None
        expect(later_variants())
        result = run_variant(plan)
        # The traceback would keep the world alive.
        failures.append(None if result is None else replace(result, error=None))
        return result

    def run_variant(plan: TestPlan) -> SimulationResult | None:
        """Return the run of a plan if it fails in the same way. Otherwise note that it has passed."""
        try:
            result = run(plan)
        except RunStopped:  # a variant may never end, and the failure that is known must not be lost
            time_limit.expire()
            return None
        if result.error is None or error_key(result.error) != original_error_key:
            passing_plans.add(plan)
            return None
        return result

    def adopt(smaller: SimulationResult) -> None:
        time_limit.observe(smaller)
        on_smaller(smaller)

    smallest = _apply_passes(_Shrinker(reproduce, failure, adopt), kinds)
    passes_if = set()
    for mitigation, plan in _mitigated_plans(smallest):
        if plan not in passing_plans and not time_limit.has_passed():
            run_variant(plan)
        if plan in passing_plans:
            passes_if.add(mitigation)
    return replace(smallest, passes_if=frozenset(passes_if)) if passes_if else smallest


class _TimeLimit:
    """The CPU time for shrinking one failure."""

    def __init__(self, failure: SimulationResult) -> None:
        self._is_long_storm = failure.plan.storm is not None and _size(failure)[0] >= LONG_SCHEDULE_MIN
        further_seconds = _LONG_STORM_CPU_SECONDS if self._is_long_storm else 0
        self._deadline = cpu_seconds() + _SHRINK_CPU_SECONDS + further_seconds

    def observe(self, smaller: SimulationResult) -> None:
        """Leave only the usual time once a storm's schedule is no longer long."""
        if self._is_long_storm and _size(smaller)[0] < LONG_SCHEDULE_MIN:
            self._is_long_storm = False
            self._deadline = min(self._deadline, cpu_seconds() + _SHRINK_CPU_SECONDS)

    def expire(self) -> None:
        """Allow no further run."""
        self._deadline = -inf

    def has_passed(self) -> bool:
        return cpu_seconds() > self._deadline


def _mitigated_plans(failure: SimulationResult) -> Iterator[tuple[Mitigation, TestPlan]]:
    """Yield the plans whose runs show what a failure assumes about the disk."""
    if not failure.uses_files:
        return
    plan = failure.plan
    if plan.file_system == "posix":
        yield Mitigation.COMMON_FILE_SYSTEM, replace(plan, file_system="common")
    schedule = []
    for fault in plan.schedule:
        if not is_power_cut(fault.kind):
            schedule.append(fault)
        elif has_trait(fault, Trait.ARMED):  # it acts in the middle of a call, which no kill can imitate
            return
        else:
            hosts = fault.targets or failure.hosts
            schedule += (replace(fault, kind="kill", targets=(host,)) for host in hosts)
    if tuple(schedule) != plan.schedule:
        yield Mitigation.KILLS, replace(plan, schedule=sorted_by_time(schedule))


def _apply_passes(shrinker: _Shrinker, kinds: Collection[str]) -> SimulationResult:
    """Return the smallest failure after all passes."""
    shrinker.make_storm_explicit()
    shrinker.make_preemptions_explicit()
    shrinker.remove_faults()
    shrinker.adopt_variants_repeatedly(_variants_with_simpler_trigger)
    # A fault includes the effect of a basic kind that replaces it, so the test need not allow that by name.
    shrinker.prefer_simpler_kinds({*kinds, *get_args(Symptom)})
    shrinker.prefer_common_file_system()
    shrinker.prefer_ordinary_scheduler()
    shrinker.bisect_durations()
    return shrinker.smallest


def _size(result: SimulationResult) -> Size:
    """Return the key that orders failing runs.

    The smaller run has fewer faults. Ties are broken by fewer preemptions, simpler faults, a common file
    system, the ordinary scheduler and shorter faults, in this order.
    """
    plan = result.plan
    faults = [fault for fault in plan.schedule if not isinstance(fault, Preemption)]
    preemption_count = len(plan.schedule) - len(faults)
    if plan.preempt:  # the seed has chosen them
        preemption_count = len(result.preemptions)
    return (
        len(faults) + len(result.storm_faults),
        preemption_count,
        fault_complexity(plan),
        plan.file_system == "posix",
        plan.pct,
        sum(fault.duration for fault in faults),
    )


class _Shrinker:
    """Runs simpler variants of a failing plan, and adopts each one that fails in the same way."""

    def __init__(
        self,
        reproduce: Callable[[TestPlan], SimulationResult | None],
        failure: SimulationResult,
        on_smaller: Callable[[SimulationResult], None] = lambda smaller: None,
    ) -> None:
        """Start from ``failure``. ``reproduce`` returns the run of a plan if it fails in the same way."""
        #: The simplest failing run so far.
        self.smallest = failure
        self._reproduce = reproduce
        self._on_smaller = on_smaller
        self._tried_plans = {failure.plan}

    def _adopt_if_failing(self, plan: TestPlan) -> bool:
        """Run a plan, and return whether it was adopted: it fails in the same way, and is no larger."""
        # Several passes may propose the same plan. If it was adopted, ``smallest`` is at least as small.
        if plan in self._tried_plans:
            return False
        self._tried_plans.add(plan)
        result = self._reproduce(plan)
        if result is None:
            return False
        if _size(result) > _size(self.smallest):  # the seed may have chosen more preemptions
            return False
        self.smallest = result
        self._on_smaller(result)
        return True

    def _adopt_first_failing_variant(self, variants_of: Callable[[TestPlan], Iterator[TestPlan]]) -> bool:
        """Adopt the first variant of the smallest plan that still fails. Return whether there is one."""
        for plan in variants_of(self.smallest.plan):
            is_adopted = self._adopt_if_failing(plan)
            if is_adopted:
                return True
        return False

    def adopt_variants_repeatedly(self, variants_of: Callable[[TestPlan], Iterator[TestPlan]]) -> None:
        """Keep adopting variants of the smallest plan, until none of its variants fails."""
        has_shrunk = True
        while has_shrunk:
            has_shrunk = self._adopt_first_failing_variant(variants_of)

    def make_storm_explicit(self) -> None:
        """Replace a storm with a few of its faults, or of those of a similar storm."""
        if self.smallest.plan.storm is None:
            return
        for result in reduce_storm(self._reproduce, self.smallest):
            self._tried_plans.add(result.plan)
            self.smallest = result
            self._on_smaller(result)

    def make_preemptions_explicit(self) -> None:
        """Move the preemptions that the seed chose into the schedule, where they shrink like other faults.

        If ``plan.preempt`` is set, the seed chooses preemptions during the run, so they are not in the
        schedule. This first tries the plan without them. If that passes, it tries the plan with the
        preemptions of the failing run as explicit faults.
        """
        failure = self.smallest
        if not failure.plan.preempt:
            return
        without_preemptions = replace(failure.plan, preempt=Preempt.NEVER)
        if not failure.preemptions:  # none has fired, so the run would be the same
            self.smallest = replace(failure, plan=without_preemptions)
            self._tried_plans.add(without_preemptions)
            return
        fails_without_preemptions = self._adopt_if_failing(without_preemptions)
        if not fails_without_preemptions:
            schedule = sorted_by_time({*failure.plan.schedule, *failure.preemptions})
            self._adopt_if_failing(replace(without_preemptions, schedule=schedule))

    def remove_faults(self) -> None:
        """Remove and weaken faults by delta debugging. Then try to remove more with other seeds."""
        # A run may have many preemptions, each of which takes a few runs to remove.
        preemption_count = min(len(self.smallest.preemptions), _PREEMPTIONS_WITH_EXTRA_RUNS_MAX)
        self._delta_debug(runs_max=_DELTA_DEBUG_RUNS + _EXTRA_RUNS_PER_PREEMPTION * preemption_count)

        fault_count = len(self.smallest.plan.schedule)
        self._remove_faults_by_varying_timing()
        if len(self.smallest.plan.schedule) < fault_count:  # the remaining faults may now shrink further
            self._delta_debug(runs_max=_DELTA_DEBUG_RUNS)

    def _remove_faults_by_varying_timing(self) -> None:
        """Remove faults one at a time, as long as the test still fails with some other seed or timing.

        This takes several runs for each fault or preemption, so it stops if the run has many preemptions.
        """
        while len(self.smallest.preemptions) <= _PREEMPTIONS_TO_VARY_MAX:
            # Another seed can replace the last fault only if the bug is a race that needs none. That is too
            # rare to spend the slow runs of a cluster on it.
            if self.smallest.has_members and len(self.smallest.plan.schedule) == 1:
                break
            has_shrunk = self._adopt_first_failing_variant(_variants_with_one_fault_fewer)
            if not has_shrunk:
                break

    def _delta_debug(self, *, runs_max: int) -> None:
        """Remove and weaken the faults of the smallest plan, with at most this many runs."""
        # The callback stores each success in ``smallest``, so the return value is not needed.
        shrink_schedule(self.smallest.plan, self._adopt_if_failing, runs=runs_max)

    def prefer_simpler_kinds(self, kinds: Collection[str]) -> None:
        """Try a simpler one of ``kinds`` for each fault, such as a kill instead of a power cut."""

        def variants_of(plan: TestPlan) -> Iterator[TestPlan]:
            return simpler_kinds(plan, ObservedFaults(self.smallest.timeline), self.smallest.hosts, kinds)

        previous_smallest = self.smallest
        self.adopt_variants_repeatedly(variants_of)
        if (
            self.smallest is not previous_smallest
        ):  # a fault that no longer counts operations may now be shorter
            self._delta_debug(runs_max=_DELTA_DEBUG_RUNS)

    def bisect_durations(self) -> None:
        """Shorten each long fault to nearly the least duration that fails, which points to a timeout.

        The coarse steps come first, so a fault that they shorten to a few seconds then gets the fine ones.
        """
        for low_ms, high_ms, step_ms in _BISECTIONS:
            for fault in self.smallest.plan.schedule:
                if not isinstance(fault, Preemption) and low_ms < fault.duration <= high_ms:
                    self._bisect_duration(fault, step_ms)

    def _bisect_duration(self, fault: Fault, step_ms: int) -> None:
        """Search for the least multiple of ``step_ms`` for which the fault must last.

        The bounds count steps: the test fails with ``failing_steps``, and is assumed to pass with
        ``passing_steps``. Each shorter duration that fails is adopted.
        """
        failing_steps = ceil(fault.duration / step_ms)
        passing_steps = self._longest_passing_duration(fault) // step_ms
        while failing_steps - passing_steps > 1:
            steps = (passing_steps + failing_steps) // 2
            shorter = replace(fault, duration=steps * step_ms)
            if self._adopt_if_failing(with_fault_replaced(self.smallest.plan, fault, shorter)):
                fault = shorter
                failing_steps = steps
            else:
                passing_steps = steps

    def _longest_passing_duration(self, fault: Fault) -> int:
        """Return the longest duration in ms to which an earlier pass has failed to shorten a fault, or 0."""
        durations = {other.duration for plan in self._tried_plans for other in plan.schedule}
        for duration in sorted(durations, reverse=True):
            variant = with_fault_replaced(self.smallest.plan, fault, replace(fault, duration=duration))
            if duration < fault.duration and variant in self._tried_plans:
                return duration
        return 0

    def prefer_common_file_system(self) -> None:
        """Try the rules of ext4 and XFS instead of those of POSIX, under which a power cut loses more."""
        if self.smallest.uses_files:
            self.adopt_variants_repeatedly(_variants_with_common_file_system)
        else:
            # The run uses no files. Switch to the default file system only to shorten the plan's text.
            self._adopt_if_failing(replace(self.smallest.plan, file_system="common"))

    def prefer_ordinary_scheduler(self) -> None:
        """If the plan schedules tasks by random priorities (``pct``), try it without that."""
        if self.smallest.plan.pct:
            self._adopt_if_failing(replace(self.smallest.plan, pct=False))


def _variants_with_common_file_system(plan: TestPlan) -> Iterator[TestPlan]:
    """Yield variants of a failing plan in which a power cut loses only what ext4 or XFS can lose."""
    if plan.file_system == "posix":
        yield replace(plan, file_system="common")
        # The seed decides what a power cut loses, so the same failure may need another seed there.
        for seed in range(_COMMON_FILE_SYSTEM_SEEDS):
            yield replace(plan, seed=seed, file_system="common")


def _variants_with_simpler_trigger(plan: TestPlan) -> Iterator[TestPlan]:
    """Yield plans in which one triggered fault starts earlier."""
    for fault in plan.schedule:
        if not fault.event:  # it has no trigger
            continue
        # A triggered fault starts ``lag`` ms after the ``count``-th ``event`` since the time ``at``. So
        # lowering any of these three numbers makes it start earlier.
        variants = [
            replace(fault, lag=0),
            replace(fault, at=0),
            replace(fault, count=ceil(fault.count / 2)),
        ]
        for variant in variants:
            if variant != fault:
                yield with_fault_replaced(plan, fault, variant)


def _variants_with_one_fault_fewer(plan: TestPlan) -> Iterator[TestPlan]:
    """Yield plans that lack one fault, and have another seed or triggers that have moved a little.

    A fault shifts the order of tasks and the numbers of later messages. A failure may need it for that reason
    alone, and then another seed or a moved trigger can take its place.
    """
    fault_count = len(plan.schedule)
    for attempt in range(_ATTEMPTS_PER_FAULT * fault_count):
        rng = stream(attempt, "shrink")
        # Leave out each fault in turn.
        for remaining_faults in combinations(plan.schedule, fault_count - 1):
            shorter_plan = replace(plan, schedule=remaining_faults)
            yield _with_other_seed_or_triggers(shorter_plan, attempt, rng)


def _with_other_seed_or_triggers(plan: TestPlan, attempt: int, rng: random.Random) -> TestPlan:
    """Return a variation of a plan. Even attempts change its seed, and odd attempts move its triggers.

    The shrinker uses this after it has removed a fault, to look for a slightly different timing with which
    the test still fails. ``attempt`` counts these tries from 0. A fault's trigger is the operation at which
    it starts, such as a host's third write.
    """
    if not plan.schedule:  # there is no trigger to move, so every attempt takes a new seed
        return replace(plan, seed=attempt)
    if attempt % 2 == 0:
        return replace(plan, seed=attempt // 2)  # the seeds 0, 1, 2 and so on
    # About half of the odd attempts also change the seed.
    seed = rng.choice((plan.seed, attempt))
    moved = [_with_moved_trigger(rng, fault) for fault in plan.schedule]
    return replace(plan, seed=seed, schedule=sorted_by_time(moved))


def _with_moved_trigger(rng: random.Random, fault: Fault) -> Fault:
    """Return the fault with its trigger a few operations earlier or later, if it has a trigger."""
    if not fault.event:
        return fault
    shift = rng.randint(-_TRIGGER_SHIFT_MAX, _TRIGGER_SHIFT_MAX)
    return replace(fault, count=max(1, fault.count + shift))
