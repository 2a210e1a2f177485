"""The systematic part of a search: crash the programs at each crash point, and fail each of their file calls.

This module uses these terms:

- The *baseline* is the test's run without faults.
- A *crash point* is the moment just before or after a write, sync or send of a program.
- A *stage* is a part of the search with its own kinds of fault and its own share of the budget.
- ``budget.spent`` goes from 0 to 1 over the whole search. An *allowance* is a fraction of the budget.
- A *shard* is one of several processes that divide a search.
- A fault has *fired* if it has taken effect.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from itertools import cycle, islice
from typing import Final, NamedTuple

from ..faults.catalog import Fault
from ..faults.kind import CALL_FAULTS
from .budget import SearchBudget, Shard
from .crash_points import (
    CrashPoint,
    CrashSequence,
    PointSeeds,
    crash_points,
    interleaved,
    last_file_point_of_each_host,
    most_varied_first,
    recovery_points,
    split_one_per_line,
)
from .plan import TestPlan, sorted_by_time
from .runs import SimulationResult
from .stages import POWER_CUTS, Stage
from .summary import Summary

__all__ = ["CrashSearch"]

#: The share of a stage's budget that goes to crash points. The random runs get the rest.
_CRASH_SHARE_WITHOUT_FILES: Final = 0.1
_CRASH_SHARE_CONCURRENT: Final = 0.5
_CRASH_SHARE_SEQUENTIAL: Final = 0.9
#: Crashes during the recovery begin after this share of a sweep's allowance.
_SINGLE_CRASH_SHARE: Final = 0.7
#: The share of the budget for crash points that is reserved for failing file calls, if the test makes any.
_FAILED_CALL_SHARE: Final = 0.25
#: If there is time, each point is killed at this many more times, with other seeds.
_KILL_REPEATS: Final = 2
#: With the default budget, each kind of crash is tried at this many lines, however slow the runs are.
_REQUIRED_LINES_MAX: Final = 200
_LAG_AFTER_LAST_CALL_MS: Final = 5  # longer than an fsync

#: Runs a plan, and charges the run to the given budget unless that is None.
_RunAndCharge = Callable[[TestPlan, SearchBudget | None], SimulationResult]


class _CallToFail(NamedTuple):
    """The point just before a file call of the baseline, and the kind of fault that makes the call fail."""

    kind: str
    point: CrashPoint


class CrashSearch:
    """Injects faults at the crash points of a test's programs, usually one fault in each run.

    Args:
        run_and_charge: Runs a plan, and charges the run to the given budget unless that is None.
        baseline: A passing run without faults.
        members: The number of cluster members.
        shard: Selects the points that this process tries.
        summary: Receives the points that exist, and those that were tried.
    """

    def __init__(
        self,
        run_and_charge: _RunAndCharge,
        baseline: SimulationResult,
        members: int,
        shard: Shard,
        summary: Summary,
    ) -> None:
        self._run_and_charge = run_and_charge
        self._baseline = baseline
        self._shard = shard
        self._summary = summary
        #: Whether to inject a fault once at every source line, even if that exceeds the budget.
        self.must_cover_all_lines = False

        # The members come first in ``hosts``. Their crash points are left out, because Tercet's own tests
        # cover those.
        program_hosts = baseline.hosts[members:]
        all_points = crash_points(baseline, program_hosts)
        #: The baseline's crash points at which a fault can start, in the order of time.
        self._points = _points_before_healing(all_points, baseline)
        # No fault can start after the test has called ``wait_until_healed``. The summary warns about that.
        summary.add_points_after_healing(all_points[len(self._points) :])

    def find_failure(self, stage: Stage, budget: SearchBudget, stage_end: float) -> SimulationResult | None:
        """Crash the programs at their crash points, and then fail their file calls. Return the first failure.

        This uses only a share of the stage's budget, and leaves the rest for the random runs.

        Args:
            stage_end: The value of ``budget.spent`` at which the stage ends.
        """
        points_by_kind = self._points_by_crash_kind(stage)
        call_fault_kinds = _call_fault_kinds(stage)
        left_in_stage = stage_end - budget.spent
        allowance = left_in_stage * self._share_of_stage()  # a fraction of the whole budget
        allowance_end = budget.spent + allowance

        # If there are file calls to fail, reserve a part of the allowance for them.
        crash_allowance = allowance
        if call_fault_kinds and self._baseline.uses_files:
            crash_allowance *= 1 - _FAILED_CALL_SHARE
        failure = self._try_crashes(stage, points_by_kind, budget, crash_allowance)
        if failure is not None:
            return failure
        # The failing calls also get whatever the crashes have not used.
        return self._try_failing_calls(stage, call_fault_kinds, budget, allowance_end)

    def _points_by_crash_kind(self, stage: Stage) -> dict[str, list[CrashPoint]]:
        """Return the crash points to try in this stage of the search, by kind of crash.

        A stage has one main kind, such as "kill". A kind is omitted if it is not allowed or has no points.
        """
        candidates = {stage.crash_kind: self._points}
        if stage.crash_kind == "kill":
            # On a host with several programs, also kill only the one that makes the call. The others keep
            # running, and may see the files that it has left.
            shared_host_points = crash_points(self._baseline, self._baseline.shared_hosts)
            candidates["kill-process"] = _points_before_healing(shared_host_points, self._baseline)
        return {kind: points for kind, points in candidates.items() if points and kind in stage.kinds}

    def _share_of_stage(self) -> float:
        """Return the share of a stage's budget that goes to crash points rather than to random runs."""
        if not self._baseline.uses_files:
            # No crash can leave a file half updated, so runs at crash points have little to find.
            return _CRASH_SHARE_WITHOUT_FILES
        # A run at a crash point has only one or two crashes, but a bug in a protocol or between threads
        # usually needs a combination of faults. Such tests therefore get more random runs.
        sends_messages = any(point.io.event == "send" for point in self._points)
        if self._baseline.has_threads or sends_messages:
            return _CRASH_SHARE_CONCURRENT
        return _CRASH_SHARE_SEQUENTIAL

    def _try_crashes(
        self,
        stage: Stage,
        points_by_kind: dict[str, list[CrashPoint]],
        budget: SearchBudget,
        allowance: float,
    ) -> SimulationResult | None:
        """Try each kind of crash at its crash points, and return the first failure.

        Args:
            allowance: The fraction of ``budget`` that the runs may spend. The kinds share it equally.
        """
        for kind, points in points_by_kind.items():
            sweep = _CrashSweep(
                stage._replace(crash_kind=kind),
                points,
                run_and_charge=self._run_and_charge,
                budget=budget,
                allowance=allowance / len(points_by_kind),
                shard=self._shard,
                seeds=PointSeeds(self._baseline.plan.seed),
                summary=self._summary,
                must_cover_all_lines=self.must_cover_all_lines,
            )
            failure = sweep.find_failure()
            if failure is not None:
                return failure
        return None

    def _try_failing_calls(
        self, stage: Stage, kinds: Sequence[str], budget: SearchBudget, allowance_end: float
    ) -> SimulationResult | None:
        """Fail one file call in each run, and return the first run in which the test fails.

        This stops when ``budget.spent`` reaches ``allowance_end``. With ``must_cover_all_lines``, it goes on
        until it has failed one call of each source line, for up to ``_REQUIRED_LINES_MAX`` runs.

        Args:
            kinds: The ways in which a call may fail, such as "no-space".
        """
        one_call_per_line, other_calls = self._plan_calls_to_fail(kinds)
        runs_required = 0
        if self.must_cover_all_lines:
            runs_required = min(len(one_call_per_line), _REQUIRED_LINES_MAX)
        seeds = PointSeeds(self._baseline.plan.seed)
        for runs_made, call in enumerate(one_call_per_line + other_calls):
            if budget.spent < allowance_end:
                result = self._fail_call(stage, call, seeds, charge_to=budget)
            elif runs_made < runs_required:
                # Do not charge this extra run, so that the random runs keep their share of the budget.
                result = self._fail_call(stage, call, seeds, charge_to=None)
            else:
                break
            if result.error is not None:
                return result
        return None

    def _fail_call(
        self, stage: Stage, call: _CallToFail, seeds: PointSeeds, *, charge_to: SearchBudget | None
    ) -> SimulationResult:
        """Make a run in which one file call fails, and record the call in the summary."""
        seed = seeds.choose(call.kind, [call.point])
        plan = _plan_with_faults(stage, [call.point.fault(call.kind)], seed)
        result = self._run_and_charge(plan, charge_to)
        # With another seed than the baseline's, the run can take another path and never make the call.
        if call.kind in result.fired:
            self._summary.add_tried_point(call.kind, _key_across_runs([call.point]))
        return result

    def _plan_calls_to_fail(self, kinds: Sequence[str]) -> tuple[list[_CallToFail], list[_CallToFail]]:
        """Return the file calls that the search should make fail, and report them to the coverage summary.

        If the search is split over several shards, the result has only this shard's share.

        Returns:
            Two lists. The first covers the code quickly: it has one call for each source line and kind of
            fault. The second has the other calls. In both, the kinds alternate, so that a short search tries
            each of them.
        """
        line_calls_by_kind: list[list[_CallToFail]] = []
        other_calls_by_kind: list[list[_CallToFail]] = []
        for kind in kinds:
            line_points, other_points = split_one_per_line(self._points_before_calls_that_can_fail(kind))
            line_calls = [_CallToFail(kind, point) for point in self._shard.share_of(line_points)]
            other_calls = [_CallToFail(kind, point) for point in self._shard.share_of(other_points)]
            line_calls_by_kind.append(line_calls)
            other_calls_by_kind.append(other_calls)
            keys = [_key_across_runs([call.point]) for call in line_calls + other_calls]
            self._summary.add_possible_points(kind, keys)
        return interleaved(line_calls_by_kind), interleaved(other_calls_by_kind)

    def _points_before_calls_that_can_fail(self, kind: str) -> list[CrashPoint]:
        """Return the point just before each file call that this kind of fault can make fail."""
        return [point for point in self._points if point.is_before and kind in point.io.faults]


class _CrashSweep:
    """Tries one kind of crash at each crash point, and then a second crash at each point of the recovery.

    Args:
        stage: Gives the kind of crash and the file system.
        points: The crash points of the baseline, in the order of time.
        run_and_charge: Runs a plan, and charges the run to the given budget unless that is None.
        allowance: The fraction of ``budget`` that the sweep may spend.
        must_cover_all_lines: Whether to exceed the allowance in order to crash once at each source line.
    """

    def __init__(
        self,
        stage: Stage,
        points: list[CrashPoint],
        *,
        run_and_charge: _RunAndCharge,
        budget: SearchBudget,
        allowance: float,
        shard: Shard,
        seeds: PointSeeds,
        summary: Summary,
        must_cover_all_lines: bool,
    ) -> None:
        self._stage = stage
        self._baseline_points = points
        self._run_and_charge = run_and_charge
        self._budget = budget
        self._allowance = allowance
        self._seeds = seeds
        self._summary = summary
        self._spent_at_start = budget.spent
        #: The code locations of the run without faults. After a crash, any other location counts as recovery.
        self._baseline_locations = {point.location_key for point in points}
        #: The name of the second crashes in the summary.
        self._recovery_label = f"{stage.crash_kind} during recovery"
        #: The plans for two crashes that runs have revealed so far: a point, and a point in its recovery.
        self._double_crashes: dict[Hashable, CrashSequence] = {}

        line_points, other_points = split_one_per_line(points)
        #: This shard's points in the order to try: first one point for each source line, then the others.
        self._shard_points = shard.share_of(line_points + other_points)
        line_count = len(shard.share_of(line_points))
        #: This many source lines get a crash even if the sweep has spent its part of the budget.
        self._required_line_count = min(line_count, _REQUIRED_LINES_MAX) if must_cover_all_lines else 0
        #: The remaining lines get one only while that part lasts.
        self._optional_line_count = line_count - self._required_line_count

    def find_failure(self) -> SimulationResult | None:
        """Make runs that crash at this sweep's crash points. Return the first run that fails, or None.

        This also tells the summary which points exist, so that it can report how many of them were tried.
        """
        keys = [_key_across_runs([point]) for point in self._shard_points]
        self._summary.add_possible_points(self._stage.crash_kind, keys)
        self._summary.add_baseline_points(self._shard_points)
        failure = None
        for result in self._make_runs():
            if result.error is not None:
                failure = result
                break
        # A second crash can interrupt the recovery from the first. Only the runs above have revealed the
        # points at which that is possible.
        self._summary.add_possible_points(self._recovery_label, self._double_crashes.keys())
        return failure

    def _make_runs(self) -> Iterator[SimulationResult]:
        """Make the runs one at a time, the most promising first, and yield their results.

        Each run crashes a host at a *point*, which is an operation of the run without faults. A double crash
        also crashes it again while it recovers. The *allowance* is this sweep's share of the search's budget.
        """
        # Begin with a crash just after each host's last file call, which exposes data that is never synced.
        if self._has_allowance():
            for point in last_file_point_of_each_host(self._baseline_points):
                yield self._crash_shortly_after(point)

        # Each step below takes its points from this iterator, and so continues where the previous one ended.
        single_crashes = self._single_crashes()
        yield from self._crash_at_each_line(single_crashes)
        # Go on with the other points, but reserve some of the allowance for crashes during the recovery.
        yield from self._crash_within_allowance(single_crashes, share=_SINGLE_CRASH_SHARE)
        # The runs so far have collected the points of their recoveries in ``_double_crashes``.
        double_crashes = most_varied_first(self._double_crashes.values())
        yield from self._crash_within_allowance(iter(double_crashes))
        # Spend whatever is left on more single crashes.
        yield from self._crash_within_allowance(single_crashes)

    def _crash_at_each_line(self, single_crashes: Iterator[CrashSequence]) -> Iterator[SimulationResult]:
        """Make one run with a crash for each source line that writes or sends, and yield the results.

        The first ``_required_line_count`` lines are always tried. The others are tried only while this
        sweep's share of the search budget, its allowance, lasts.

        Args:
            single_crashes: The crashes to try, of which the first ones cover each line once. The rest stay in
                the iterator.
        """
        required_lines = islice(single_crashes, self._required_line_count)
        for points in required_lines:
            # Runs beyond the allowance are not charged. Otherwise a program with many lines would use up the
            # budget before the random runs begin.
            budget = self._budget if self._has_allowance() else None
            yield self._crash_at(points, charge_to=budget)
        optional_lines = islice(single_crashes, self._optional_line_count)
        yield from self._crash_within_allowance(optional_lines)

    def _single_crashes(self) -> Iterator[CrashSequence]:
        """Return the crashes to try, one per run. They cover this shard's crash points several times."""
        one_pass = [(point,) for point in self._shard_points]  # each sequence has only one crash
        if self._stage.crash_kind in POWER_CUTS:
            # The seed decides what a power cut loses, so every repeat is useful. The budget ends the cycle.
            return cycle(one_pass)
        # A kill loses no written data, so a few repeats with other seeds suffice.
        return iter(one_pass * (1 + _KILL_REPEATS))

    def _has_allowance(self, share: float = 1.0) -> bool:
        """Return whether the sweep has spent less than this share of its allowance."""
        return self._budget.spent < self._spent_at_start + self._allowance * share

    def _crash_within_allowance(
        self, sequences: Iterator[CrashSequence], share: float = 1.0
    ) -> Iterator[SimulationResult]:
        """Make a run for each sequence of crash points, and yield the results.

        The *allowance* is the part of the search's budget that this sweep may spend. Stop when all runs of
        the sweep together have spent ``share`` of it. The untried sequences remain in the iterator.
        """
        while self._has_allowance(share):
            points = next(sequences, None)
            if points is None:
                return
            yield self._crash_at(points, charge_to=self._budget)

    def _crash_shortly_after(self, point: CrashPoint) -> SimulationResult:
        """Make a run with a crash a few ms after ``point``, which is a host's last file call.

        An fsync at that point has finished by then, so the crash exposes the data that is never synced.
        """
        kind = self._stage.crash_kind
        fault = point.fault(kind, lag=_LAG_AFTER_LAST_CALL_MS)
        seed = self._seeds.choose_for_lagged_fault(kind)
        return self._run_and_charge(_plan_with_faults(self._stage, [fault], seed), self._budget)

    def _crash_at(self, points: CrashSequence, *, charge_to: SearchBudget | None) -> SimulationResult:
        """Make one run that crashes at ``points``, and record them in the summary.

        ``points`` is a single crash point, or one followed by a second in the recovery from it. After a
        single crash, remember the points that the recovery passes, so that later runs can crash there too.
        """
        kind = self._stage.crash_kind
        faults = [point.fault(kind) for point in points]
        seed = self._seeds.choose(kind, points)
        result = self._run_and_charge(_plan_with_faults(self._stage, faults, seed), charge_to)
        # The points were observed in an earlier run. If this run has a different seed, it can take another
        # path and miss them. So they count as tried only if every crash has fired.
        fired_faults = [event for event in result.timeline if event.kind == "fault"]
        if len(fired_faults) >= len(points):
            self._record_as_tried(points)
        if len(points) == 1:
            self._collect_recovery_points(points[0], result)
        return result

    def _record_as_tried(self, points: CrashSequence) -> None:
        """Tell the summary that a run has crashed at one point, and possibly again in the recovery."""
        label = self._stage.crash_kind if len(points) == 1 else self._recovery_label
        self._summary.add_tried_point(label, _key_across_runs(points))  # for the count of this label
        self._summary.add_crashed_point(points[0])  # for the total over all kinds, without second crashes

    def _collect_recovery_points(self, first_point: CrashPoint, result: SimulationResult) -> None:
        """Remember where a second crash could interrupt the recovery of a run that crashed at one point."""
        for second_point in recovery_points(result, first_point.io.host, self._baseline_locations):
            pair = (first_point, second_point)
            self._double_crashes[_key_across_runs(pair)] = pair


def _call_fault_kinds(stage: Stage) -> list[str]:
    """Return the kinds of fault that a stage tries at each file call, such as "no-space"."""
    # One stage crashes a program with a kill, and others with a power cut. A failed file call has the
    # same effect in all of them, so only the former tries these faults.
    if stage.crash_kind != "kill":
        return []
    return [kind for kind in CALL_FAULTS if kind in stage.kinds]


def _plan_with_faults(stage: Stage, faults: Iterable[Fault], seed: int) -> TestPlan:
    """Return a plan with only these faults, on the stage's file system."""
    return TestPlan(seed, sorted_by_time(faults), file_system=stage.file_system)


def _points_before_healing(points: list[CrashPoint], baseline: SimulationResult) -> list[CrashPoint]:
    """Omit the points that follow ``wait_until_healed``, at which no fault can start."""
    return [point for point in points if point.io.at <= baseline.active_seconds]


def _key_across_runs(points: Sequence[CrashPoint]) -> tuple[object, ...]:
    """Return a key that identifies a sequence of crash points across runs, whose timing may differ."""
    return tuple((point.io.host, point.io.event, point.number, point.is_before) for point in points)
