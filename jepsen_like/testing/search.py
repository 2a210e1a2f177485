"""Search for a plan that makes a test fail, and shrink it.

The first run is a baseline with seed 0 and no faults. It reveals the test's duration, its hosts and their
operations. The search then goes through its ``stages``. In each, it first crashes the programs at their
``crash_points``, one at a time, and then again during their recovery. It also fails each file call.
After that, ``placement`` generates random schedules, whose choices come from Hypothesis or from a given list
of seeds.

A failure is shrunk by delta debugging. Hypothesis's shrinker needs hundreds or thousands of runs, because it
does not know which faults fired, or that another seed may need fewer of them.

This module uses these terms:

- A *plan* is the seed and the fault schedule that determine a run.
- A *crash point* is the moment just before or after a write, sync or send of a program.
- A *stage* is a part of the search with its own kinds of fault and its own share of the budget.
  ``budget.spent`` goes from 0 to 1 over the whole search, and limits within it are values on that scale.
- A *shard* is one of several processes that divide a search.
- A fault with a *trigger* starts at the ``count``-th ``event`` of a host, ``lag`` ms later, instead of at a
  fixed time. The events are counted from the time ``at``. A fault has *fired* if it has taken effect.
- A *preemption* delays one thread at a line of code. *PCT* (probabilistic concurrency testing) schedules
  tasks by random priorities.
- *Members* are the servers of a Tercet cluster in the test, as opposed to the test's own programs.
"""

from __future__ import annotations

import gc
import random
import time
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from itertools import combinations, count, cycle, islice
from math import ceil, inf
from typing import Final, NamedTuple, NoReturn, TypeVar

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
from tercet.sim.faults.catalog import Fault, Schedule
from tercet.sim.faults.kind import CALL_FAULTS
from tercet.sim.host_os.preemption import Preempt

from ..shrink import shrink_schedule
from .crash_points import (
    CrashPoint,
    PointSeeds,
    after_last_call,
    crash_points,
    interleaved,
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

_SEED_MAX: Final = 2**32 - 1
_HYPOTHESIS_EXAMPLES: Final = 100  # the default of ``max_examples``
#: With that default, a test without members continues until it reaches one of these two limits.
_EXAMPLES_MAX: Final = 2000
_SEARCH_CPU_SECONDS: Final = 40.0
#: The share of a stage's budget that goes to crash points. The random runs get the rest.
_CRASH_SHARE_WITHOUT_FILES: Final = 0.1
_CRASH_SHARE_CONCURRENT: Final = 0.5
_CRASH_SHARE_SEQUENTIAL: Final = 0.9
#: Crashes during the recovery begin after this share of the budget for crash points.
_FIRST_CRASH_SHARE: Final = 0.7
#: The share of the budget for crash points that is reserved for failing file calls, if the test makes any.
_FAILED_CALL_SHARE: Final = 0.25
#: If there is time, each point is killed at this many more times, with other seeds.
_KILL_REPEATS: Final = 2
#: With the default budget, each kind of crash is tried at this many lines, however slow the runs are.
_LINES_MAX: Final = 200
_AFTER_LAST_CALL_MS: Final = 5  # longer than an fsync
#: To remove a fault, the shrinker makes this many attempts for each fault in the schedule.
_ATTEMPTS_PER_FAULT: Final = 5
#: The shrinker tries this many other seeds to reproduce a failure on a common file system.
_COMMON_FILE_SYSTEM_SEEDS: Final = 50
_TRIGGER_SHIFT_MAX: Final = 3  # the shrinker moves a trigger by at most this many operations
_SHRINK_RUNS: Final = 60  # for each pass
#: The first pass gets extra runs for each preemption, up to this many preemptions.
_PREEMPTIONS_WITH_EXTRA_RUNS: Final = 60
_SHRINK_RUNS_PER_PREEMPTION: Final = 4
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

    def share_of(self, items: list[T]) -> list[T]:
        """Return the items that belong to this shard: every ``total``-th one."""
        return items[self.number - 1 :: self.total]


class _FailedCall(NamedTuple):
    """A file call of the baseline, and the kind of fault that makes it fail."""

    kind: str
    point: CrashPoint


class _Budget:
    """The limit of a search in runs and in time, and how much of it has been spent.

    Args:
        runs: The maximum number of runs.
        seconds: The maximum time, as measured by ``clock``.
        runs_min: The time limit does not end a search before this many runs.
    """

    def __init__(
        self,
        runs: float,
        seconds: float = inf,
        clock: Callable[[], float] = time.monotonic,
        runs_min: int = 1,
    ) -> None:
        self.runs = runs
        #: The runs that have been charged to this budget.
        self.runs_made = 0
        self._runs_min = runs_min
        self._seconds = seconds
        self._clock = clock
        self._started_at = clock()

    @property
    def spent(self) -> float:
        """The fraction that has been spent of the runs or of the time, whichever is larger. 1 is all."""
        elapsed = self._clock() - self._started_at
        # The time does not count as used up (1 or more) until the minimum number of runs has been made.
        progress_to_minimum = self.runs_made / self._runs_min
        time_spent = min(elapsed / self._seconds, progress_to_minimum)
        runs_spent = self.runs_made / self.runs
        return max(runs_spent, time_spent)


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
        self._run = run
        self._baseline = baseline
        self._kinds = kinds
        self._members = members
        self._shard = shard
        self._summary = summary
        self._failures = failures
        self._on_shrink = on_shrink
        #: The stages, in the order in which they run.
        self._stages = stages_for(baseline, kinds, file_system)
        #: Whether the search may exceed its budget in order to crash once at every source line.
        #: ``with_hypothesis`` sets this if the user has chosen no budget.
        self._covers_all_lines = False

        # The members come first in ``hosts``. Their crash points are left out, because Tercet's own tests
        # cover those.
        program_hosts = baseline.hosts[members:]
        all_points = crash_points(baseline, program_hosts)
        #: The baseline's crash points at which a fault can start, in the order of time.
        self._points = _before_healing(all_points, baseline)
        # Once the test has called ``wait_until_healed``, no fault can start. The summary tells the user about
        # the code that therefore goes untested.
        points_after_healing = all_points[len(self._points) :]
        summary.add_late_points(points_after_healing)

    @_frozen_heap()
    def with_hypothesis(
        self, user_settings: settings, name: str, seed: object = None, seconds: float | None = None
    ) -> SimulationResult | None:
        """Search for a failure at crash points, and with random runs that Hypothesis generates.

        Return the shrunk failure, or None if all runs have passed.

        Args:
            user_settings: The user's settings, such as the number of examples.
            name: Identifies the test in Hypothesis's database.
            seed: The argument of ``hypothesis.seed``, or None.
            seconds: The wall time of the search, > 0. With None, the settings determine its length.
        """
        # If the user has set no budget, crash at every source line even if that exceeds the default one.
        self._covers_all_lines = seconds is None and user_settings.max_examples == _HYPOTHESIS_EXAMPLES
        budget = self._choose_budget(user_settings.max_examples, seconds)
        may_shrink = Phase.shrink in user_settings.phases
        for stage, stage_end in self._stage_ends():
            failure = self._try_crash_points(stage, budget, stage_end)
            if failure is None:
                failure = self._try_random_runs(stage, budget, stage_end, user_settings, name, seed)
            if failure is not None:
                return self._shrink(failure) if may_shrink else failure

        # A search that collects its failures gets here even if runs have failed.
        return self._first_collected_failure(may_shrink=may_shrink)

    def _first_collected_failure(self, *, may_shrink: bool) -> SimulationResult | None:
        """Return the first of the failures that the search has collected, or None if there are none.

        The caller raises that one and lists the others, so all of them are shrunk in place.
        """
        if self._failures is None or not self._failures.by_signature:
            return None
        failures = list(self._failures.by_signature.values())
        if may_shrink:
            for failure in failures:
                # ``signature`` includes the line that raised the error. If only the types of errors were
                # compared, one failure could shrink into another.
                failure.result = self._shrink(failure.result, kind_of=signature)
        return failures[0].result

    def _choose_budget(self, max_examples: int, seconds: float | None) -> _Budget:
        """Return the budget that the user has set. By default, a test with cheap, varied runs gets more."""
        if seconds is not None:
            return _Budget(runs=inf, seconds=seconds)
        # More runs help only if they differ: in the order of threads, or in where faults hit the I/O.
        has_io_and_faults = bool(self._kinds and self._baseline.activity)
        has_varied_runs = self._baseline.has_threads or has_io_and_faults
        # Runs with a cluster are too slow for the larger budget. A ``max_examples`` that equals Hypothesis's
        # default is taken to mean that the user has not set it.
        if has_varied_runs and not self._members and max_examples == _HYPOTHESIS_EXAMPLES:
            return _Budget(
                runs=_EXAMPLES_MAX,
                seconds=_SEARCH_CPU_SECONDS,
                clock=cpu_seconds,
                runs_min=_HYPOTHESIS_EXAMPLES,
            )
        return _Budget(runs=max_examples)

    def with_seeds(self, seeds: Iterable[int], *, tries_crash_points: bool) -> SimulationResult | None:
        """Search for a failure with one random run for each of the given seeds, without Hypothesis.

        Return the shrunk failure, or None if all runs have passed. If ``hypothesis.assume`` has discarded
        every run, the test has checked nothing, so this raises instead of letting it pass.

        Args:
            tries_crash_points: Whether each stage begins with runs at crash points. In all, there are at most
                as many of those as there are seeds.
        """
        own_seeds = self._shard.share_of(list(seeds))
        stage_of = {seed: self._stage_for_seed(seed) for seed in own_seeds}
        # Only the runs at crash points are charged to this budget. It must not be 0, which is a divisor.
        crash_budget = _Budget(runs=max(len(own_seeds), 1))
        runs_before = self._summary.runs
        for stage, stage_end in self._stage_ends():
            failure = None
            if tries_crash_points:
                failure = self._try_crash_points(stage, crash_budget, stage_end)
            if failure is None:
                stage_seeds = [seed for seed in own_seeds if stage_of[seed] is stage]
                failure = self._try_seeds(stage, stage_seeds)
            if failure is not None:
                # A run that has called ``data.draw`` cannot be shrunk: each attempt would draw other values.
                return failure if failure.has_drawn else self._shrink(failure)

        # The test has checked something if ``hypothesis.assume`` has accepted the baseline or a run of this
        # search. The summary counts only accepted runs, so its count has grown in the latter case.
        has_valid_run = not self._baseline.is_rejected or self._summary.runs > runs_before
        if not has_valid_run:
            _reject_unchecked_test()
        return None

    def _stage_for_seed(self, seed: int) -> Stage:
        """Assign a seed to a stage, pseudo-randomly and in proportion to the weights of the stages."""
        weights = [stage.weight for stage in self._stages]
        (stage,) = stream(seed, "stage").choices(self._stages, weights)
        return stage

    def _shrink(
        self, failure: SimulationResult, kind_of: Callable[[BaseException], Hashable] | None = None
    ) -> SimulationResult:
        """Announce that shrinking begins, and return the shrunk failure. See ``shrink``."""
        self._on_shrink()
        return shrink(self._run, failure, kind_of or _type_of)

    def _stage_ends(self) -> Iterator[tuple[Stage, float]]:
        """Yield each stage with the fraction of the budget that may be spent by its end."""
        total = sum(stage.weight for stage in self._stages)
        so_far = 0.0
        for stage in self._stages:
            so_far += stage.weight
            yield stage, so_far / total

    def _count(self, plan: TestPlan, budget: _Budget | None = None) -> SimulationResult:
        """Run a plan, and count the run in the summary and in ``budget``, if that is given.

        Callers stop at the first result that has an error. A search that collects its failures must go on, so
        it stores a failing run in ``_failures``, and returns a copy without the error.
        """
        result = self._run(plan)
        self._summary.add_run(result)
        # As in Hypothesis, a run that ``assume`` has discarded does not count.
        if budget is not None and not result.is_rejected:
            budget.runs_made += 1
        if result.error is not None and self._failures is not None:
            self._failures.add(result)
            return replace(result, error=None)  # the search goes on as after a pass
        return result

    # -- crash points -----------------------------------------------------------------------------

    def _try_crash_points(self, stage: Stage, budget: _Budget, stage_end: float) -> SimulationResult | None:
        """Crash the programs at their crash points, and then fail their file calls. Return the first failure.

        This uses only a share of the stage's budget, and leaves the rest for the random runs.

        Args:
            stage_end: The value of ``budget.spent`` at which the stage ends.
        """
        points_by_kind = self._crash_points_by_kind(stage)
        call_fault_kinds = _call_fault_kinds(stage)
        left_in_stage = stage_end - budget.spent
        allowance = left_in_stage * self._crash_share()  # a fraction of the whole budget
        allowance_end = budget.spent + allowance

        # The crashes and the failing file calls share the allowance. If there are calls to fail, reserve a
        # part of it for them.
        crash_allowance = allowance
        if call_fault_kinds and self._baseline.uses_files:
            crash_allowance *= 1 - _FAILED_CALL_SHARE
        failure = self._sweep_crashes(stage, points_by_kind, budget, crash_allowance)
        if failure is not None:
            return failure
        # The failing calls get their reserved share, and whatever the crashes have not used.
        return self._try_failed_calls(stage, call_fault_kinds, budget, allowance_end)

    def _sweep_crashes(
        self, stage: Stage, points_by_kind: dict[str, list[CrashPoint]], budget: _Budget, allowance: float
    ) -> SimulationResult | None:
        """Try each kind of crash at its crash points, and return the first failure.

        Args:
            allowance: The fraction of ``budget`` that the runs may spend. The kinds share it equally.
        """
        for kind, points in points_by_kind.items():
            sweep = _CrashSweep(
                stage._replace(crash=kind),
                points,
                run=self._count,  # runs a plan, and counts the run in the summary and the budget
                budget=budget,
                allowance=allowance / len(points_by_kind),
                shard=self._shard,
                seeds=PointSeeds(self._baseline.plan.seed),
                summary=self._summary,
                covers_all_lines=self._covers_all_lines,
            )
            failure = sweep.find_failure()
            if failure is not None:
                return failure
        return None

    def _crash_points_by_kind(self, stage: Stage) -> dict[str, list[CrashPoint]]:
        """Return the points to try for each kind of crash that the stage allows and that has any."""
        # ``stage.crash`` is the kind of crash that this stage tries at crash points, such as "kill". The user
        # may have excluded that kind, so the last line keeps only those in ``stage.kinds``.
        by_kind = {stage.crash: self._points}
        if stage.crash == "kill":
            # On a host with several programs, also kill only the one that makes the call. The others keep
            # running, and may see the files that it has left.
            shared_points = crash_points(self._baseline, self._baseline.shared_hosts)
            by_kind["kill-process"] = _before_healing(shared_points, self._baseline)
        return {kind: points for kind, points in by_kind.items() if points and kind in stage.kinds}

    def _crash_share(self) -> float:
        """Return the share of a stage's budget that goes to crash points rather than to random runs."""
        if not self._baseline.uses_files:
            return _CRASH_SHARE_WITHOUT_FILES
        # A run at a crash point has only one or two crashes, but a bug in a protocol or between threads
        # usually needs a combination of faults. Such tests therefore get more random runs.
        sends_messages = any(point.io.event == "send" for point in self._points)
        if self._baseline.has_threads or sends_messages:
            return _CRASH_SHARE_CONCURRENT
        return _CRASH_SHARE_SEQUENTIAL

    def _try_failed_calls(
        self, stage: Stage, kinds: Sequence[str], budget: _Budget, end: float
    ) -> SimulationResult | None:
        """Fail one file call in each run, until ``budget.spent`` reaches ``end``. Return the first failure.

        The first runs fail one call of each source line. If the user has set no budget
        (``_covers_all_lines``), up to ``_LINES_MAX`` of these runs are made even beyond ``end``.

        Args:
            kinds: The ways in which a call may fail, such as "no-space".
        """
        one_per_line, other_calls = self._list_failed_calls(kinds)
        runs_required = 0  # even if the budget has been spent
        if self._covers_all_lines:
            runs_required = min(len(one_per_line), _LINES_MAX)
        seeds = PointSeeds(self._baseline.plan.seed)
        for runs_made, (kind, point) in enumerate(one_per_line + other_calls):
            is_in_budget = budget.spent < end
            if not is_in_budget and runs_made >= runs_required:
                break
            seed = seeds.choose(kind, [point])
            plan = _crash_plan(stage, [point.fault(kind)], seed)
            # Runs beyond ``end`` are not charged, so that the random runs keep their share of the runs.
            charged_budget = budget if is_in_budget else None
            result = self._count(plan, charged_budget)
            # The call was observed in the baseline. ``seeds`` may have chosen a different seed, with which
            # the run can take another path. So the call counts as tried only if the fault has fired.
            if kind in result.fired:
                self._summary.add_tried(kind, _identity([point]))
            if result.error is not None:
                return result
        return None

    def _list_failed_calls(self, kinds: Sequence[str]) -> tuple[list[_FailedCall], list[_FailedCall]]:
        """Return this shard's file calls to fail, and add them to the summary.

        Returns:
            Two lists. The first has one call for each source line and kind of fault, and the second has all
            other calls. In both, the kinds alternate, so that a short search tries each of them.
        """
        one_per_line: list[list[_FailedCall]] = []  # a list for each kind
        other_calls: list[list[_FailedCall]] = []
        for kind in kinds:
            # The fault must start before the call that it fails. ``io.faults`` lists how the call can fail.
            points = [point for point in self._points if point.is_before and kind in point.io.faults]
            line_points, other_points = lines_first(points)
            line_points = self._shard.share_of(line_points)
            other_points = self._shard.share_of(other_points)
            one_per_line.append([_FailedCall(kind, point) for point in line_points])
            other_calls.append([_FailedCall(kind, point) for point in other_points])
            # The summary reports how many of these calls the search has had time to fail.
            self._summary.add_possible(kind, [_identity([point]) for point in line_points + other_points])
        return interleaved(one_per_line), interleaved(other_calls)

    # -- random runs ------------------------------------------------------------------------------

    def _placer(self, stage: Stage) -> FaultPlacer:
        """Return a generator of fault schedules for a stage."""
        return FaultPlacer(self._baseline, stage.kinds, self._members, loses_writes=stage.crash in POWER_CUTS)

    def _plan(
        self, stage: Stage, placer: FaultPlacer, seed: int, rng: random.Random, *, pct: bool
    ) -> TestPlan:
        """Return the plan of a random run. ``rng`` chooses its faults, and ``seed`` everything else."""
        # ``stream`` derives an independent random generator from the seed and a label. A preemption that
        # takes virtual time acts like a fault, so it is allowed only if the test allows some kind of fault.
        preempt = choose_preemption(stream(seed, "preemption"), stage.kinds, may_delay=bool(self._kinds))
        schedule = placer.schedule(rng)
        # Some runs also get a DNS fault, which is derived from the seed and the schedule.
        schedule = placer.with_dns_fault(schedule, seed)
        return TestPlan(seed=seed, schedule=schedule, pct=pct, preempt=preempt, file_system=stage.file_system)

    def _try_seeds(self, stage: Stage, seeds: list[int]) -> SimulationResult | None:
        """Make one random run for each seed, and return the first failure."""
        placer = self._placer(stage)
        for seed in seeds:
            # ``stream`` derives a random generator from the seed. The runs with odd seeds schedule their
            # tasks by random priorities (``pct``, probabilistic concurrency testing).
            plan = self._plan(stage, placer, seed, stream(seed, "schedule"), pct=seed % 2 == 1)
            result = self._count(plan)
            if result.error is not None:
                return result
        return None

    def _try_random_runs(
        self, stage: Stage, budget: _Budget, end: float, user_settings: settings, name: str, seed: object
    ) -> SimulationResult | None:
        """Let Hypothesis generate runs until ``budget.spent`` reaches ``end``. Return the first failure.

        Hypothesis keeps every example in memory, so a long search is divided into batches of runs, and starts
        Hypothesis anew for each batch.

        Args:
            name: Identifies the test in Hypothesis's database.
            seed: The user's argument for ``hypothesis.seed``, or None.
        """
        batch_numbers = count()
        while budget.spent < end:
            # Each batch has its own database key and seed. With one fixed seed, all batches and shards would
            # generate the same runs.
            batch = f"{stage.name}/{self._shard.number}/{next(batch_numbers)}"
            batch_seed = None if seed is None else f"{seed}/{batch}"
            runs_before = budget.runs_made
            failure = self._generate(stage, budget, end, user_settings, f"{name}/{batch}", batch_seed)
            if failure is not None:
                return failure
            # The settings may exclude Hypothesis's phase that generates examples. A batch then makes no runs,
            # and this loop would never end.
            if budget.runs_made == runs_before:
                break
        return None

    def _generate(
        self, stage: Stage, budget: _Budget, end: float, user_settings: settings, key: str, seed: str | None
    ) -> SimulationResult | None:
        """Run Hypothesis once, until ``budget.spent`` reaches ``end``. Return the failure, not yet shrunk.

        This builds a Hypothesis test whose examples are plans. It discards the plans that have passed before,
        and raises ``_StageEnded`` to stop Hypothesis when the budget is spent. After a failure it does not
        stop, because Hypothesis repeats the failing example.

        Args:
            key: Identifies this batch of runs in Hypothesis's database.
            seed: The argument for ``hypothesis.seed``, or None.
        """
        placer = self._placer(stage)
        failed: list[SimulationResult] = []  # the latest failing run, if there is one
        passed: set[Schedule] = set()  # the schedules of the runs that have passed
        passed_seeds: set[int] = set()  # the seeds of those that had no schedule

        @st.composite
        def plans(draw: st.DrawFn) -> TestPlan:
            seed = draw(st.integers(0, _SEED_MAX))
            pct = draw(st.booleans())
            return self._plan(stage, placer, seed, DrawnRandom(draw_integer), pct=pct)

        def test(plan: TestPlan) -> None:
            # Skip repeats. Runs without faults differ by their seeds, which choose the preemptions.
            assume(plan.schedule or plan.seed not in passed_seeds)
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

        batch_settings = _quiet(user_settings, _batch_size(budget, end))
        run_batch = _as_hypothesis_test(test, plans(), batch_settings, key=key, seed=seed)
        try:
            with suppress(_StageEnded):
                run_batch()
        except BaseException as error:  # ``pytest.fail`` raises no ``Exception``
            # Hypothesis re-raises the error of a failing run. That run is in ``failed``, and the caller
            # reports it after shrinking, so the error is dropped here. An interruption or a timeout, or an
            # error without a failing run, must end the search.
            if not failed or isinstance(error, KeyboardInterrupt | TimedOut):
                raise
        return failed[0] if failed else None


def _batch_size(budget: _Budget, end: float) -> int:
    """Return how many runs Hypothesis should generate to bring ``budget.spent`` to ``end``; at least 1."""
    runs_left = budget.runs * end - budget.runs_made
    # With a budget in seconds, ``budget.runs`` is infinite, so the size of a batch needs its own limit.
    size = min(runs_left, _EXAMPLES_MAX)
    return max(ceil(size), 1)


def _as_hypothesis_test(
    test: Callable[[TestPlan], None],
    plans: st.SearchStrategy[TestPlan],
    test_settings: settings,
    *,
    key: str,
    seed: str | None,
) -> Callable[[], None]:
    """Return a function that calls ``test`` with generated plans, as ``@given`` and ``@settings`` do.

    Args:
        key: Identifies the test in Hypothesis's database of failing examples.
        seed: The argument for ``hypothesis.seed``, or None.
    """
    # Hypothesis derives the database key from the function's source, which is the same for all simulated
    # tests, plus this attribute. Under a shared key, each passing test would delete the stored examples of
    # the failing ones.
    test._hypothesis_internal_add_digest = key.encode()  # type: ignore[attr-defined]
    hypothesis_test = given(plan=plans)(test)
    if seed is not None:
        hypothesis_test = hypothesis.seed(seed)(hypothesis_test)
    # This attribute is where ``@settings`` stores its argument.
    hypothesis_test._hypothesis_internal_use_settings = test_settings  # type: ignore[attr-defined]
    return hypothesis_test


class _CrashSweep:
    """Tries one kind of crash at each crash point, and then a second crash at each point of the recovery.

    Args:
        stage: Its attribute ``crash`` is the kind of crash.
        points: The crash points of the baseline, in the order of time.
        run: Runs a plan, and charges the run to the given budget unless that is None.
        allowance: The fraction of ``budget`` that the sweep may spend.
        covers_all_lines: Whether to exceed the allowance in order to crash once at each source line.
    """

    def __init__(
        self,
        stage: Stage,
        points: list[CrashPoint],
        *,
        run: Callable[[TestPlan, _Budget | None], SimulationResult],
        budget: _Budget,
        allowance: float,
        shard: Shard,
        seeds: PointSeeds,
        summary: Summary,
        covers_all_lines: bool,
    ) -> None:
        self._stage = stage
        self._points = points
        self._run = run
        self._budget = budget
        self._allowance = allowance
        self._seeds = seeds
        self._summary = summary
        #: The value of ``budget.spent`` when the sweep began.
        self._spent_before = budget.spent
        #: The code locations of the baseline's crash points. If a run with a crash reaches any other
        #: location, that location belongs to the program's recovery.
        self._usual_sites = {point.site for point in points}
        #: The name of the second crashes in the summary.
        self._recovery_label = f"{stage.crash} during recovery"
        #: The pairs of a crash point and a point of the recovery from it that runs have revealed so far.
        self._double_crashes: dict[Hashable, tuple[CrashPoint, ...]] = {}

        line_points, other_points = lines_first(points)
        #: This shard's points, in the order to try.
        self._own_points = shard.share_of(line_points + other_points)
        #: The number of points at the front of ``_own_points`` that each belong to a different source line.
        self._line_count = len(shard.share_of(line_points))
        #: The number of points at the front of ``_own_points`` that are tried even beyond the allowance.
        self._runs_required = min(self._line_count, _LINES_MAX) if covers_all_lines else 0

    def find_failure(self) -> SimulationResult | None:
        """Make the runs, and return the first one that fails, or None."""
        # Tell the summary which points exist, so that it can report how many of them were tried: for this
        # kind of crash, and for all kinds together.
        self._summary.add_possible(self._stage.crash, [_identity([point]) for point in self._own_points])
        self._summary.add_points(self._own_points)
        failure = None
        for result in self._runs():
            if result.error is not None:
                failure = result
                break
        # The points of recoveries are known only now, because the runs have revealed them.
        self._summary.add_possible(self._recovery_label, self._double_crashes)
        return failure

    def _runs(self) -> Iterator[SimulationResult]:
        """Make the runs one at a time, the most promising first, and yield their results."""
        # Begin with a crash just after each host's last file call, which exposes data that is never synced.
        if self._has_allowance():
            for point in after_last_call(self._points):
                yield self._crash_shortly_after(point)

        # Each step below takes its points from this iterator, and so continues where the previous one ended.
        single_crashes = self._single_crashes()
        yield from self._crash_at_each_line(single_crashes)
        # Go on with the other points, but reserve some of the allowance for crashes during the recovery.
        yield from self._crash_at_each(single_crashes, share=_FIRST_CRASH_SHARE)
        # The runs so far have collected the points of their recoveries in ``_double_crashes``.
        double_crashes = most_varied_first(self._double_crashes.values())
        yield from self._crash_at_each(iter(double_crashes))
        # Spend whatever is left on more single crashes.
        yield from self._crash_at_each(single_crashes)

    def _crash_at_each_line(
        self, single_crashes: Iterator[tuple[CrashPoint, ...]]
    ) -> Iterator[SimulationResult]:
        """Crash once at each source line, and yield the results.

        Args:
            single_crashes: Begins with one point for each line. This consumes at most those.
        """
        for points in islice(single_crashes, self._runs_required):
            # The first ``_runs_required`` lines are tried even if the allowance is spent. Such extra runs are
            # not charged, because a program with many lines would otherwise use up the budget before the
            # random runs begin.
            charged_budget = self._budget if self._has_allowance() else None
            yield self._crash_at(points, charged_budget)
        optional_lines = islice(single_crashes, self._line_count - self._runs_required)
        yield from self._crash_at_each(optional_lines)

    def _single_crashes(self) -> Iterator[tuple[CrashPoint, ...]]:
        """Return an iterator that passes over the points several times, with each point in a 1-tuple."""
        one_pass = [(point,) for point in self._own_points]
        if self._stage.crash in POWER_CUTS:
            return cycle(one_pass)  # the seed decides what a power cut loses, so every repeat is useful
        return iter(one_pass * (1 + _KILL_REPEATS))

    def _has_allowance(self, share: float = 1.0) -> bool:
        """Return whether the sweep has spent less than this share of its allowance."""
        return self._budget.spent < self._spent_before + self._allowance * share

    def _crash_at_each(
        self, sequences: Iterator[tuple[CrashPoint, ...]], share: float = 1.0
    ) -> Iterator[SimulationResult]:
        """Make a run for each sequence of points, until this share of the allowance has been spent.

        Each sequence has the points at which one run crashes: a single point, or a point and a second one in
        the recovery from it. ``share`` is a fraction of the allowance, and includes what the earlier runs of
        this sweep have spent.
        """
        while self._has_allowance(share):
            points = next(sequences, None)
            if points is None:
                return
            yield self._crash_at(points, self._budget)

    def _crash_shortly_after(self, point: CrashPoint) -> SimulationResult:
        """Make a run with a crash a few ms after a point, when an fsync that began there has finished."""
        fault = point.fault(self._stage.crash, lag=_AFTER_LAST_CALL_MS)
        seed = self._seeds.choose(self._stage.crash, points=[])
        return self._run(_crash_plan(self._stage, [fault], seed), self._budget)

    def _crash_at(self, points: tuple[CrashPoint, ...], budget: _Budget | None) -> SimulationResult:
        """Make a run with a crash at each of one or two points. Charge it to ``budget``, unless that is None.

        After a single crash, remember the points of the recovery, so that later runs can crash there too.
        """
        kind = self._stage.crash
        faults = [point.fault(kind) for point in points]
        seed = self._seeds.choose(kind, points)
        result = self._run(_crash_plan(self._stage, faults, seed), budget)
        fired_faults = [event for event in result.timeline if event.kind == "fault"]
        # The points were observed in an earlier run. If this run has a different seed, it can take another
        # path and miss them. So they count as tried only if every crash has fired.
        if len(fired_faults) >= len(points):
            self._add_to_summary(points)
        if len(points) == 1:
            self._collect_recovery_points(points[0], result)
        return result

    def _add_to_summary(self, points: tuple[CrashPoint, ...]) -> None:
        """Record that a run has crashed at one point, or at one point and then at one in the recovery."""
        label = self._stage.crash if len(points) == 1 else self._recovery_label
        # The summary counts the points both for each kind of crash and for all kinds together.
        self._summary.add_tried(label, _identity(points))
        self._summary.add_crash(points[0])

    def _collect_recovery_points(self, first_point: CrashPoint, result: SimulationResult) -> None:
        """Remember where a second crash could interrupt the recovery of a run that crashed at one point."""
        for second_point in recovery_points(result, first_point.io.host, self._usual_sites):
            pair = (first_point, second_point)
            self._double_crashes[_identity(pair)] = pair


def _reject_unchecked_test() -> NoReturn:
    """Keep a test from passing if all of its runs were discarded, because it has then checked nothing."""
    if currently_in_test_context():
        reject()  # raises, so that ``@given`` discards the current example and tries another one
    raise Unsatisfiable("assume() discarded the test's run in every world, or no recorded call succeeded")


def _call_fault_kinds(stage: Stage) -> list[str]:
    """Return the kinds of fault that a stage tries at each file call, such as "no-space"."""
    # These faults do not depend on what a power cut loses, so only the stage that kills processes tries them.
    if stage.crash != "kill":
        return []
    return [kind for kind in CALL_FAULTS if kind in stage.kinds]


def _crash_plan(stage: Stage, faults: Iterable[Fault], seed: int) -> TestPlan:
    """Return a plan with only these faults, on the stage's file system."""
    return TestPlan(seed, in_order(faults), file_system=stage.file_system)


def _before_healing(points: list[CrashPoint], baseline: SimulationResult) -> list[CrashPoint]:
    """Omit the points that follow ``wait_until_healed``, at which no fault can start."""
    return [point for point in points if point.io.at <= baseline.active_seconds]


def _identity(points: Sequence[CrashPoint]) -> tuple[object, ...]:
    """Return a key that identifies a sequence of crash points across runs, whose timing may differ."""
    return tuple((point.io.host, point.io.event, point.number, point.is_before) for point in points)


def _quiet(user_settings: settings, examples: int) -> settings:
    """Return settings without Hypothesis's shrinker and report, because ``simulate`` has its own.

    Args:
        examples: The number of runs for Hypothesis to generate.
    """
    adjusted = for_simulations(user_settings)
    verbosity = user_settings.verbosity
    # Keep a higher verbosity, which the user has asked for.
    if verbosity == Verbosity.normal:
        verbosity = Verbosity.quiet
    return settings(
        adjusted,
        max_examples=examples,
        phases=[phase for phase in adjusted.phases if phase is not Phase.shrink],
        report_multiple_bugs=False,
        print_blob=False,
        verbosity=verbosity,
    )


def for_simulations(user_settings: settings) -> settings:
    """Return ``user_settings`` without deadlines, the explain phase, and health checks that do not apply."""
    # A run simulates a whole system, so it is slow and draws many values by Hypothesis's standards.
    checks = [
        *user_settings.suppress_health_check,
        HealthCheck.too_slow,
        HealthCheck.data_too_large,
        HealthCheck.function_scoped_fixture,  # each run gets new ones
    ]
    # The explain phase would repeat a failing test many more times.
    phases = [phase for phase in user_settings.phases if phase is not Phase.explain]
    return settings(user_settings, deadline=None, suppress_health_check=checks, phases=phases)


def _type_of(error: BaseException) -> type:
    """Return the type of an error, or that of the only exception in a group."""
    return type(only_leaf(error))


def shrink(
    run: RunPlan, result: SimulationResult, kind_of: Callable[[BaseException], Hashable] = _type_of
) -> SimulationResult:
    """Return the simplest run that was found to fail like ``result``: with fewer and weaker faults.

    Args:
        run: Runs the test with a plan.
        result: The failing run to start from.
        kind_of: Two errors count as the same failure if this function returns equal values for them.
    """
    shrinker = _Shrinker(run, result, kind_of)
    shrinker.make_preemptions_explicit()
    shrinker.remove_faults()
    shrinker.apply(_with_simpler_triggers)
    if shrinker.smallest.uses_files:
        # Try a kill instead of each power cut, and the rules of ext4 and XFS instead of POSIX's. A failure
        # that remains can happen on more systems.
        shrinker.apply(_with_weaker_assumption)
    else:
        # The file system is irrelevant. "common" is the default, which the plan's text omits.
        shrinker.try_plan(replace(shrinker.smallest.plan, file_system="common"))
    # ``pct`` schedules tasks by random priorities. Prefer the ordinary scheduler, if the test still fails.
    if shrinker.smallest.plan.pct:
        shrinker.try_plan(replace(shrinker.smallest.plan, pct=False))
    return shrinker.smallest


class _Shrinker:
    """Runs simpler variants of a failing plan, and adopts each one that fails in the same way."""

    def __init__(
        self, run: RunPlan, failure: SimulationResult, kind_of: Callable[[BaseException], Hashable]
    ) -> None:
        assert failure.error is not None
        #: The simplest failing run so far.
        self.smallest = failure
        self._run = run
        self._kind_of = kind_of
        #: The kind of error that a variant must raise.
        self._error_kind = kind_of(failure.error)
        #: No variant is run after this value of ``cpu_seconds``.
        self._deadline = cpu_seconds() + _SHRINK_CPU_SECONDS

    def try_plan(self, plan: TestPlan) -> bool:
        """Run a plan, and make the run ``smallest`` if it fails in the same way. Return whether it does."""
        # Once the time is up, every variant is refused without a run, which ends all passes quickly.
        if cpu_seconds() > self._deadline:
            return False
        result = self._run(plan)
        if result.error is None or self._kind_of(result.error) != self._error_kind:
            return False
        self.smallest = result
        return True

    def try_variants(self, variants_of: Callable[[TestPlan], Iterator[TestPlan]]) -> bool:
        """Adopt the first variant of the smallest plan that still fails. Return whether there is one."""
        for plan in variants_of(self.smallest.plan):
            is_adopted = self.try_plan(plan)
            if is_adopted:
                return True
        return False

    def apply(self, variants_of: Callable[[TestPlan], Iterator[TestPlan]]) -> None:
        """Keep adopting variants of the smallest plan, until none of its variants fails."""
        has_shrunk = True
        while has_shrunk:
            has_shrunk = self.try_variants(variants_of)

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
            return
        fails_without_preemptions = self.try_plan(without_preemptions)
        if not fails_without_preemptions:
            schedule = in_order({*failure.plan.schedule, *failure.preemptions})
            self.try_plan(replace(without_preemptions, schedule=schedule))

    def remove_faults(self) -> None:
        """Remove and weaken faults by delta debugging. Then try to remove more with other seeds."""
        # Preemptions are removed like other faults, but a run may have many of them. So the number of runs
        # that delta debugging may make grows with their number, up to a limit.
        preemption_count = min(len(self.smallest.preemptions), _PREEMPTIONS_WITH_EXTRA_RUNS)
        self._delta_debug(runs=_SHRINK_RUNS + _SHRINK_RUNS_PER_PREEMPTION * preemption_count)

        size_before = len(self.smallest.plan.schedule)
        # ``_with_fewer_faults`` leaves out each fault in turn, and varies the seed and the timing. That takes
        # several runs for each fault or preemption, so it is skipped if many preemptions are left.
        while len(self.smallest.preemptions) <= _PREEMPTIONS_TO_MOVE:
            has_shrunk = self.try_variants(_with_fewer_faults)
            if not has_shrunk:
                break
        if len(self.smallest.plan.schedule) < size_before:  # the remaining faults may now shrink further
            self._delta_debug(runs=_SHRINK_RUNS)

    def _delta_debug(self, *, runs: int) -> None:
        """Remove and weaken the faults of the smallest plan, with at most this many runs."""
        # ``try_plan`` stores each success in ``smallest``, so the return value is not needed.
        shrink_schedule(self.smallest.plan, self.try_plan, runs=runs)


def _with_fault_replaced(plan: TestPlan, old: Fault, new: Fault) -> TestPlan:
    others = [fault for fault in plan.schedule if fault is not old]
    return replace(plan, schedule=in_order([*others, new]))


def _with_weaker_assumption(plan: TestPlan) -> Iterator[TestPlan]:
    """Yield plans with a kill in place of a power cut, or with a common file system."""
    for fault in plan.schedule:
        if fault.kind == "power-cut":
            yield _with_fault_replaced(plan, fault, replace(fault, kind="kill"))
    if plan.file_system == "posix":
        for seed in (plan.seed, *range(_COMMON_FILE_SYSTEM_SEEDS)):  # the seed decides what a power cut loses
            yield replace(plan, seed=seed, file_system="common")


def _with_simpler_triggers(plan: TestPlan) -> Iterator[TestPlan]:
    """Yield plans in which one triggered fault starts earlier, or affects only the triggering host."""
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
        if fault.kind == "power-cut-all":
            variants.append(replace(fault, kind="power-cut", targets=(fault.host,)))
        for variant in variants:
            if variant != fault:
                yield _with_fault_replaced(plan, fault, variant)


def _with_fewer_faults(plan: TestPlan) -> Iterator[TestPlan]:
    """Yield plans that lack one fault, and have another seed or triggers that have moved a little.

    A fault shifts the order of tasks and the numbers of later messages. A failure may need it for that reason
    alone, and then another seed or a moved trigger can take its place.
    """
    size = len(plan.schedule)
    for attempt in range(_ATTEMPTS_PER_FAULT * size):
        rng = stream(attempt, "shrink")
        # Leave out each fault in turn.
        for remaining in combinations(plan.schedule, size - 1):
            yield _perturbed(replace(plan, schedule=remaining), attempt, rng)


def _perturbed(plan: TestPlan, attempt: int, rng: random.Random) -> TestPlan:
    """Return a variation of a plan. Even attempts change its seed, and odd attempts move its triggers.

    The shrinker uses this after it has removed a fault, to look for a slightly different timing with which
    the test still fails. ``attempt`` counts these tries from 0.
    """
    if not plan.schedule:  # there is no trigger to move, so every attempt takes a new seed
        return replace(plan, seed=attempt)
    if attempt % 2 == 0:
        return replace(plan, seed=attempt // 2)  # the seeds 0, 1, 2 and so on
    # About half of the odd attempts also change the seed.
    seed = rng.choice((plan.seed, attempt))
    moved = [_with_moved_trigger(rng, fault) for fault in plan.schedule]
    return replace(plan, seed=seed, schedule=in_order(moved))


def _with_moved_trigger(rng: random.Random, fault: Fault) -> Fault:
    """Return the fault with its trigger a few operations earlier or later, if it has a trigger."""
    if not fault.event:
        return fault
    shift = rng.randint(-_TRIGGER_SHIFT_MAX, _TRIGGER_SHIFT_MAX)
    return replace(fault, count=max(1, fault.count + shift))
