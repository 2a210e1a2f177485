"""Search for a plan that makes a test fail, and shrink it.

The first run is a baseline with seed 0 and no faults. It reveals the test's duration, its hosts and their
operations. The search then goes through its ``stages``. In each, it first crashes the programs at their
``crash_points``, one at a time, and then again during their recovery. It also fails each file call.
After that, ``placement`` generates random schedules, whose choices come from Hypothesis or from a given list
of seeds.

A failure is shrunk by delta debugging. Hypothesis's shrinker needs hundreds or thousands of runs, because it
does not know which faults fired, or that another seed may need fewer of them.
"""

from __future__ import annotations

import gc
import random
import time
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from itertools import chain, combinations, count, cycle, islice, zip_longest
from math import ceil, inf
from typing import Final, NamedTuple, TypeVar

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
from tercet.sim.faults.kind import CALL_FAULTS
from tercet.sim.host_os.preemption import Preempt

from ..shrink import shrink_schedule
from .crash_points import (
    CrashPoint,
    PointSeeds,
    after_last_call,
    crash_points,
    lines_first,
    most_varied_first,
    recovery_points,
)
from .distinct_failures import DistinctFailures, signature
from .fork_server import cpu_seconds
from .hypothesis_calls import draw_integer, target_coverage
from .placement import DrawnRandom, FaultPlacer
from .plan import FileSystem, TestPlan, choose_preemption, in_order
from .runs import SimulationResult, TimedOut
from .stages import POWER_CUTS, Stage, stages_for
from .summary import Summary

__all__ = ["Search", "Shard", "for_simulations", "shrink"]

_SEEDS: Final = 2**32 - 1
_HYPOTHESIS_EXAMPLES: Final = 100  # the default of ``max_examples``
#: With that default, a test without members continues until it reaches one of these two limits.
_EXAMPLES_MAX: Final = 2000
_SEARCH_CPU_SECONDS: Final = 40.0
#: The part of the runs for crash points after which those of the recovery have their turn.
_FIRST_CRASH_SHARE: Final = 0.7
#: The part of the runs for crash points that kills leave for failed calls, if the test has any.
_FAILED_CALL_SHARE: Final = 0.25
#: If there is time, each point is killed at this many more times, with other seeds.
_KILL_REPEATS: Final = 2
#: With the default budget, each kind of crash is tried at this many lines, however slow the runs are.
_LINES_MAX: Final = 200
_AFTER_LAST_CALL_MS: Final = 5  # longer than an fsync
_OTHER_SEEDS: Final = 5
_SHRINK_RUNS: Final = 60  # for each pass
#: A run that polls until the time limit takes seconds, and shrinking makes hundreds of runs.
_SHRINK_CPU_SECONDS: Final = 60.0
#: With more preemptions left, ``_with_fewer_faults`` would take too many runs.
_PREEMPTIONS_TO_MOVE: Final = 8

T = TypeVar("T")
RunPlan = Callable[[TestPlan], SimulationResult]


class Shard(NamedTuple):
    """One of ``total`` parts of a search. ``number`` starts at 1."""

    number: int = 1
    total: int = 1


class _Budget:
    """Measures how much of a search has been spent: the larger of the parts of its runs and of its time.

    Args:
        runs_min: The time does not end a search before this many runs.
    """

    def __init__(
        self,
        runs: float,
        seconds: float = inf,
        clock: Callable[[], float] = time.monotonic,
        runs_min: int = 1,
    ) -> None:
        self.runs, self.runs_made = runs, 0
        self._seconds, self._clock, self._begun, self._runs_min = seconds, clock, clock(), runs_min

    @property
    def spent(self) -> float:
        """0 at the start, and 1 or more at the end."""
        of_time = min((self._clock() - self._begun) / self._seconds, self.runs_made / self._runs_min)
        return max(self.runs_made / self.runs, of_time)


class _StageEnded(BaseException):
    """Stops Hypothesis, which has no time limit of its own, without counting as a failure."""


@contextmanager
def _frozen_heap() -> Iterator[None]:
    """Exempt the existing objects from garbage collection in the body.

    Every few runs cause a full collection, which would spend most of its time on the imported modules.
    """
    gc.freeze()
    try:
        yield
    finally:
        gc.unfreeze()


class Search:
    """The search for a failure of one test. Its methods return the shrunk failure, or None.

    Args:
        run: Runs the test once.
        baseline: A passing run without faults.
        kinds: The allowed kinds of fault.
        members: The number of cluster members.
        file_system: The weakest file system that the search may assume.
        shard: The shards of a search divide its crash points and seeds, and draw different random runs.
        summary: Receives each run.
        on_shrink: Called when the search has ended and shrinking begins.
        failures: If given, it receives the failures, and the search goes on to the end of its budget.
    """

    def __init__(
        self,
        run: RunPlan,
        baseline: SimulationResult,
        kinds: tuple[str, ...],
        members: int,
        file_system: FileSystem,
        shard: Shard,
        summary: Summary,
        failures: DistinctFailures | None = None,
        on_shrink: Callable[[], None] = lambda: None,
    ) -> None:
        self._on_shrink = on_shrink
        self._run, self._baseline, self._kinds, self._members = run, baseline, kinds, members
        self._shard, self._summary = shard, summary
        self._failures = failures
        self._stages = stages_for(baseline, kinds, file_system)
        points = crash_points(baseline, baseline.hosts[members:])  # campaigns crash the members
        self._points = _before_healing(points, baseline)
        summary.add_late_points(points[len(self._points) :])
        #: The user has set no budget, so the search may exceed it to crash at every line.
        self._covers_all_lines = False

    @_frozen_heap()
    def with_hypothesis(
        self, user_settings: settings, name: str, seed: object = None, seconds: float | None = None
    ) -> SimulationResult | None:
        """Let Hypothesis generate the random runs.

        Args:
            user_settings: The user's settings, such as the number of examples.
            name: Identifies the test in Hypothesis's database.
            seed: The argument of ``hypothesis.seed``, or None.
            seconds: The wall time of the search, > 0. With None, the settings determine its length.
        """
        baseline = self._baseline
        has_many_runs = baseline.has_threads or bool(self._kinds and baseline.activity)
        self._covers_all_lines = seconds is None and user_settings.max_examples == _HYPOTHESIS_EXAMPLES
        if seconds is not None:
            budget = _Budget(inf, seconds)
        elif has_many_runs and not self._members and user_settings.max_examples == _HYPOTHESIS_EXAMPLES:
            budget = _Budget(_EXAMPLES_MAX, _SEARCH_CPU_SECONDS, cpu_seconds, _HYPOTHESIS_EXAMPLES)
        else:
            budget = _Budget(user_settings.max_examples)
        for stage, end in self._stage_ends():
            key = f"{stage.name}/{self._shard.number}"
            failure = self._try_crash_points(stage, budget, end)
            for batch in count():  # Hypothesis remembers every example, so a long search restarts it
                runs_before = budget.runs_made
                if failure is not None or budget.spent >= end:
                    break
                batch_seed = None if seed is None else f"{seed}/{key}/{batch}"
                failure = self._generate(
                    stage, budget, end, user_settings, f"{name}/{key}/{batch}", batch_seed
                )
                if budget.runs_made == runs_before:  # the settings may exclude the phase that generates
                    break
            if failure is not None:
                return self._shrink(failure) if Phase.shrink in user_settings.phases else failure
        if self._failures is None or not self._failures.by_signature:
            return None
        failures = list(self._failures.by_signature.values())
        if Phase.shrink in user_settings.phases:
            for distinct in failures:  # by its type alone, one failure could shrink into another
                distinct.result = self._shrink(distinct.result, signature)
        return failures[0].result

    def with_seeds(self, seeds: Iterable[int], *, tries_crash_points: bool) -> SimulationResult | None:
        """Make one random run for each seed, and at most as many at crash points. Odd seeds use PCT.

        A failure that depends on drawn data is not shrunk here, because each run would draw other values.
        """
        own = list(seeds)[self._shard.number - 1 :: self._shard.total]
        weights = [stage.weight for stage in self._stages]
        stage_of = {seed: stream(seed, "stage").choices(self._stages, weights)[0] for seed in own}
        budget, runs_before = _Budget(max(len(own), 1)), self._summary.runs
        for stage, end in self._stage_ends():
            failure = self._try_crash_points(stage, budget, end) if tries_crash_points else None
            placer = self._placer(stage)
            for seed in own:
                if failure is None and stage_of[seed] is stage:
                    plan = self._plan(stage, placer, seed, stream(seed, "schedule"), pct=seed % 2 == 1)
                    result = self._count(plan)
                    failure = None if result.error is None else result
            if failure is not None:
                return failure if failure.has_drawn else self._shrink(failure)
        if self._baseline.is_rejected and self._summary.runs == runs_before:
            if currently_in_test_context():
                reject()  # the example
            raise Unsatisfiable(
                "assume() discarded the test's run in every world, or no recorded call succeeded"
            )
        return None

    def _shrink(
        self, failure: SimulationResult, kind_of: Callable[[BaseException], Hashable] | None = None
    ) -> SimulationResult:
        self._on_shrink()
        return shrink(self._run, failure, kind_of or _type_of)

    def _stage_ends(self) -> Iterator[tuple[Stage, float]]:
        """Yield each stage with the part of the budget that may be spent by its end."""
        total = sum(stage.weight for stage in self._stages)
        so_far = 0.0
        for stage in self._stages:
            so_far += stage.weight
            yield stage, so_far / total

    def _count(self, plan: TestPlan, budget: _Budget | None = None) -> SimulationResult:
        result = self._run(plan)
        self._summary.add_run(result)
        if budget is not None:
            budget.runs_made += not result.is_rejected
        if result.error is not None and self._failures is not None:
            self._failures.add(result)
            return replace(result, error=None)  # the search goes on as after a pass
        return result

    # -- crash points -----------------------------------------------------------------------------

    def _try_crash_points(self, stage: Stage, budget: _Budget, stage_end: float) -> SimulationResult | None:
        """Try the stage's crashes at their points, within a part of the stage."""
        crashes = {stage.crash: self._points}
        if stage.crash == "kill":  # the programs that survive may see what the killed one has left
            shared_hosts = self._baseline.shared_hosts
            crashes["kill-process"] = _before_healing(
                crash_points(self._baseline, shared_hosts), self._baseline
            )
        crashes = {kind: points for kind, points in crashes.items() if points and kind in stage.kinds}
        # The bugs of protocols and threads need several faults, so the random runs matter more for those.
        is_concurrent = self._baseline.has_threads or any(one.io.event == "send" for one in self._points)
        share = 0.1 if not self._baseline.uses_files else 0.5 if is_concurrent else 0.9
        length = (stage_end - budget.spent) * share
        end = budget.spent + length
        call_faults = [kind for kind in CALL_FAULTS if kind in stage.kinds and stage.crash == "kill"]
        if call_faults and self._baseline.uses_files:
            length *= 1 - _FAILED_CALL_SHARE
        length /= max(len(crashes), 1)
        for kind, points in crashes.items():
            if (failure := self._try_crash(stage._replace(crash=kind), points, budget, length)) is not None:
                return failure
        return self._try_failed_calls(stage, call_faults, budget, end)

    def _try_failed_calls(
        self, stage: Stage, kinds: Sequence[str], budget: _Budget, end: float
    ) -> SimulationResult | None:
        """Fail each file call in each way that applies to it, until the budget has reached ``end``."""
        first_turns: list[list[tuple[str, CrashPoint]]] = []
        later_turns: list[list[tuple[str, CrashPoint]]] = []
        own = slice(self._shard.number - 1, None, self._shard.total)
        for kind in kinds:
            points = [point for point in self._points if point.is_before and kind in point.io.faults]
            of_lines, others = lines_first(points)
            first_turns.append([(kind, point) for point in of_lines[own]])
            later_turns.append([(kind, point) for point in others[own]])
            self._summary.add_seen(kind, (_identity([point]) for point in (*of_lines[own], *others[own])))
        first = _interleaved(first_turns)
        runs_required = min(len(first), _LINES_MAX) if self._covers_all_lines else 0
        seeds = PointSeeds(self._baseline.plan.seed)
        for number, (kind, point) in enumerate([*first, *_interleaved(later_turns)]):
            is_in_budget = budget.spent < end
            if not is_in_budget and number >= runs_required:
                break
            plan = self._crash_plan(stage, (point.fault(kind),), seeds.choose(kind, [point]))
            result = self._count(plan, budget if is_in_budget else None)
            if kind in result.fired:
                self._summary.add_tried(kind, _identity([point]))
            if result.error is not None:
                return result
        return None

    def _try_crash(
        self, stage: Stage, all_points: list[CrashPoint], budget: _Budget, length: float
    ) -> SimulationResult | None:
        """Crash at each point, and then at the points of each recovery, in ``length`` of the budget."""
        begin, usual_sites = budget.spent, {point.site for point in all_points}
        of_lines, others = lines_first(all_points)
        first = [(point,) for point in (*of_lines, *others)][self._shard.number - 1 :: self._shard.total]
        line_count = len(of_lines[self._shard.number - 1 :: self._shard.total])
        runs_required = min(line_count, _LINES_MAX) if self._covers_all_lines else 0
        second: dict[object, tuple[CrashPoint, ...]] = {}
        # The seed decides what a power cut loses, so the points are tried repeatedly.
        is_power_cut = stage.crash in POWER_CUTS
        seeds = PointSeeds(self._baseline.plan.seed)
        labels = stage.crash, f"{stage.crash} during recovery"
        self._summary.add_seen(labels[0], map(_identity, first))
        self._summary.add_points(point for (point,) in first)

        def try_one(points: tuple[CrashPoint, ...], charged: _Budget | None) -> SimulationResult:
            faults = tuple(point.fault(stage.crash) for point in points)
            result = self._count(self._crash_plan(stage, faults, seeds.choose(stage.crash, points)), charged)
            if sum(event.kind == "fault" for event in result.timeline) >= len(points):
                self._summary.add_tried(labels[len(points) - 1], _identity(points))
                self._summary.add_crash(points[0])
            if len(points) == 1:
                for later in recovery_points(result, points[0].io.host, usual_sites):
                    second[_identity((*points, later))] = (*points, later)
            return result

        def try_each(sequences: Iterator[tuple[CrashPoint, ...]], part: float) -> Iterator[SimulationResult]:
            while budget.spent < begin + length * part and (points := next(sequences, None)) is not None:
                yield try_one(points, budget)

        def results() -> Iterator[SimulationResult]:
            for point in after_last_call(all_points) if budget.spent < begin + length else ():
                fault = point.fault(stage.crash, _AFTER_LAST_CALL_MS)
                yield self._count(self._crash_plan(stage, (fault,), seeds.choose(stage.crash, [])), budget)
            remaining = cycle(first) if is_power_cut else iter(first * (1 + _KILL_REPEATS))
            for points in islice(remaining, runs_required):
                # Runs beyond the share are extra, or a large program would get no random runs.
                yield try_one(points, budget if budget.spent < begin + length else None)
            yield from try_each(islice(remaining, line_count - runs_required), 1.0)
            yield from try_each(remaining, _FIRST_CRASH_SHARE)
            yield from try_each(iter(most_varied_first(second.values())), 1.0)
            yield from try_each(remaining, 1.0)

        failure = next((result for result in results() if result.error is not None), None)
        self._summary.add_seen(labels[1], second)
        return failure

    def _crash_plan(self, stage: Stage, faults: Schedule, seed: int) -> TestPlan:
        return TestPlan(seed, in_order(faults), file_system=stage.file_system)

    # -- random runs ------------------------------------------------------------------------------

    def _placer(self, stage: Stage) -> FaultPlacer:
        return FaultPlacer(self._baseline, stage.kinds, self._members, loses_writes=stage.crash in POWER_CUTS)

    def _plan(
        self, stage: Stage, placer: FaultPlacer, seed: int, rng: random.Random, *, pct: bool
    ) -> TestPlan:
        preempt = choose_preemption(stream(seed, "preemption"), stage.kinds, may_delay=bool(self._kinds))
        schedule = placer.with_dns_fault(placer.schedule(rng), seed)
        return TestPlan(seed, schedule, pct, preempt, stage.file_system)

    def _generate(
        self, stage: Stage, budget: _Budget, end: float, user_settings: settings, key: str, seed: str | None
    ) -> SimulationResult | None:
        """Run Hypothesis once, until the budget has reached ``end``. Return the failure, not yet shrunk."""
        placer = self._placer(stage)
        failed: list[SimulationResult] = []
        passed: set[Schedule] = set()
        passed_seeds: set[int] = set()  # of the runs without a schedule

        @st.composite
        def plans(draw: st.DrawFn) -> TestPlan:
            seed, pct = draw(st.integers(0, _SEEDS)), draw(st.booleans())
            return self._plan(stage, placer, seed, DrawnRandom(draw_integer), pct=pct)

        def test(plan: TestPlan) -> None:
            assume(plan.schedule or plan.seed not in passed_seeds)  # the seed chooses the preemptions
            assume(plan.schedule not in passed)  # Hypothesis tries the simplest schedule about 30 times
            if not failed and budget.spent >= end:
                raise _StageEnded
            result = self._count(plan, budget)
            assume(not result.is_rejected)
            if self._members:  # other programs have no coverage marks
                target_coverage(result.coverage)
            if result.error is not None:
                failed[:] = [result]
                raise result.error
            if plan.schedule:
                passed.add(plan.schedule)
            else:
                passed_seeds.add(plan.seed)

        # Under a shared key, each passing test would delete the stored examples of the failing ones.
        test._hypothesis_internal_add_digest = key.encode()  # type: ignore[attr-defined]
        searched = given(plan=plans())(test)
        if seed is not None:
            searched = hypothesis.seed(seed)(searched)
        examples = max(ceil(min(budget.runs * end - budget.runs_made, _EXAMPLES_MAX)), 1)
        searched._hypothesis_internal_use_settings = _quiet(user_settings, examples)  # type: ignore[attr-defined]
        try:
            with suppress(_StageEnded):
                searched()
        except BaseException as error:  # ``pytest.fail`` raises no ``Exception``
            if not failed or isinstance(error, KeyboardInterrupt | TimedOut):
                raise
        return failed[0] if failed else None


def _interleaved(lists: Iterable[list[T]]) -> list[T]:
    """Return the first item of each list, then the second of each, and so on."""
    return [item for item in chain.from_iterable(zip_longest(*lists)) if item is not None]


def _before_healing(points: list[CrashPoint], baseline: SimulationResult) -> list[CrashPoint]:
    """Omit the points that follow ``wait_until_healed``, at which no fault can start."""
    return [point for point in points if point.io.at <= baseline.active_seconds]


def _identity(points: Sequence[CrashPoint]) -> tuple[object, ...]:
    return tuple((point.io.host, point.io.event, point.number, point.is_before) for point in points)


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
    """Return ``user_settings`` without deadlines, the explain phase, and health checks that do not apply."""
    checks = [*user_settings.suppress_health_check, HealthCheck.too_slow, HealthCheck.data_too_large]
    checks.append(HealthCheck.function_scoped_fixture)  # each run gets new ones
    phases = [phase for phase in user_settings.phases if phase is not Phase.explain]
    return settings(user_settings, deadline=None, suppress_health_check=checks, phases=phases)


def _type_of(error: BaseException) -> type:
    return type(only_leaf(error))


def shrink(
    run: RunPlan, result: SimulationResult, kind_of: Callable[[BaseException], Hashable] = _type_of
) -> SimulationResult:
    """Return a run with as few and as weak faults as were found to raise an error of the same kind."""
    assert result.error is not None
    smallest = result
    kind = kind_of(result.error)
    deadline = cpu_seconds() + _SHRINK_CPU_SECONDS

    def fails(plan: TestPlan) -> bool:
        nonlocal smallest
        if cpu_seconds() > deadline:
            return False
        other = run(plan)
        if other.error is None or kind_of(other.error) != kind:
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
    if not smallest.uses_files:
        fails(replace(smallest.plan, file_system="common"))  # shortens the plan's text
    else:
        while any(map(fails, _with_weaker_assumption(smallest.plan))):
            pass
    if smallest.plan.pct:
        fails(replace(smallest.plan, pct=False))
    return smallest


def _with_weaker_assumption(plan: TestPlan) -> Iterator[TestPlan]:
    """Yield plans with a kill in place of a power cut, or with a common file system."""
    for fault in plan.schedule:
        if fault.kind == "power-cut":
            others = [other for other in plan.schedule if other is not fault]
            yield replace(plan, schedule=in_order([*others, replace(fault, kind="kill")]))
    if plan.file_system == "posix":
        for seed in (plan.seed, *range(10 * _OTHER_SEEDS)):  # the seed decides what a power cut loses
            yield replace(plan, seed=seed, file_system="common")


def _with_simpler_triggers(plan: TestPlan) -> Iterator[TestPlan]:
    """Yield plans in which one triggered fault starts earlier, or affects only the triggering host."""
    for fault in plan.schedule:
        if fault.event:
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
                    replace(fault, count=max(1, fault.count + rng.randint(-3, 3))) if fault.event else fault
                    for fault in rest
                )
                yield replace(plan, seed=rng.choice((plan.seed, attempt)), schedule=in_order(moved))
            else:
                yield replace(plan, seed=attempt // 2 if rest else attempt, schedule=rest)
