"""Minimize a failing plan by delta debugging: its workloads, faults, clients, operations and knobs.

Most failures depend on timing, which any change disturbs. A run that passes is therefore only weak evidence
that a removed part is needed, and a candidate with many faults is retried under other seeds.

A smaller plan can have a larger run, because the violation may move to a later time. The result is the
smallest failure of all that were seen. No pass knows the budget, which only decides where the sequence of
candidates ends. So a larger budget never gives a larger result.

A workload generates its operations as it runs, so they cannot be removed from a list. The shrinker instead
makes workloads idle during intervals of decreasing length, which keeps the others near their times.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import suppress
from math import inf
from typing import Final, TypeAlias

import msgspec
from msgspec.structs import replace

from tercet.sim.cluster import member_names
from tercet.sim.common.ddmin import ddmin
from tercet.sim.faults.catalog import KINDS, Fault, Trait
from tercet.sim.faults.client_faults import hits_members
from tercet.sim.shrink import (
    ObservedFaults,
    fault_complexity,
    predict_candidates,
    simpler_faults,
    simpler_kinds,
    timed_faults,
)

from ..workloads.fixed_rate.driver import FIXED_RATE
from ..workloads.recorder import Activity, Idle
from .plan import Plan, RunResult, without_impossible_faults
from .pool import Pool
from .worker import Job, JobResult

SLACK_SECONDS: Final = 1.0  # how much later than the known violation a smaller plan may fail
_LAST_MS: Final = 5000  # the part of a long run that is tried alone
_LAST_MS_TRIES: Final = 5
_LEAD_MS: Final = 300  # before the first fault of a plan whose start is removed
_FEW_FAULTS: Final = 3  # a plan with more is worth runs under other seeds
_RECURRENCE: Final = 0.5  # the assumed probability that such a plan fails if it has all needed parts
_CERTAIN: Final = 0.85  # a part stays once it is needed with this probability
_WHOLE_RUN_MS: Final = 2**31
_SIMPLEST_WORKLOAD: Final = "register"
_CAMPAIGN_KINDS: Final = frozenset(name for name, kind in KINDS.items() if Trait.TESTBED not in kind.traits)

_Part: TypeAlias = Fault | str  # a fault, or the name of a workload


class Reproduction(msgspec.Struct, frozen=True):
    """What a failing simulation reveals to the shrinker.

    Attributes:
        seconds: The virtual time of the violation; None if only the checks at the end of the run find it.
        activity: The operations and iterations that the workloads started.
        outcome: The run's result, whose plan may have fewer faults than the one that was tried.
        faults: When its faults took effect.
    """

    seconds: float | None = None
    activity: Sequence[Activity] = ()
    outcome: RunResult | None = None
    faults: ObservedFaults = ObservedFaults()


class Shrunk(msgspec.Struct, frozen=True):
    """The smallest failing plan that was found. Unless ``is_complete``, a limit ended the search."""

    plan: Plan
    reproduction: Reproduction
    runs: int
    is_complete: bool


def run_size(plan: Plan, operations: int) -> tuple[int, ...]:
    """Return the key that orders failing runs, the smallest first."""
    return (
        len(plan.schedule),
        operations,
        fault_complexity(plan),
        len(plan.workloads),
        plan.nodes,
        plan.clients,
        len(plan.knobs),
    )


def _size(plan: Plan, reproduction: Reproduction) -> tuple[int, ...]:
    if reproduction.outcome is None:
        return run_size(plan, len(reproduction.activity))
    return run_size(plan, reproduction.outcome.operations)


def shrink_plan(
    plan: Plan,
    fails: Callable[[Plan], Reproduction | bool],
    *,
    runs: int = 200,
    seconds: float = inf,
    reproduction: Reproduction | None = None,
    progress: Callable[[int, Reproduction], None] = lambda runs, smallest: None,
    pool: Pool | None = None,
) -> Shrunk:
    """Shrink a failing plan. The order is ``run_size``.

    Args:
        fails: Runs a plan and returns False unless it fails in the same way. Operations are removed and runs
            are cut short only if it returns a ``Reproduction``.
        runs: Maximum number of runs, >= 1.
        seconds: No run starts after this much wall time.
        reproduction: What the run of ``plan`` revealed.
        progress: Called before each run with the number of earlier runs and the smallest failure.
        pool: Runs the following candidates meanwhile. Those without a violation need no call of ``fails``.
    """
    deadline = time.monotonic() + seconds
    original = reproduction or Reproduction()
    failures: list[Reproduction | None] = []  # one for each candidate so far
    started: dict[bytes, Future[JobResult]] = {}

    def shrink_with(replay: Callable[[Plan], Reproduction | None]) -> None:
        _Shrinker(plan, original, replay).shrink()

    def passes_in_worker(candidate: Plan, pool: Pool) -> bool:
        """Return whether a worker finds no violation. If none has the candidate, start the following ones."""
        if future := started.pop(msgspec.json.encode(candidate), None):
            outcome = future.result().outcome
            return outcome is not None and not outcome.violations
        for obsolete in started.values():
            obsolete.cancel()
        started.clear()
        count = min(pool.capacity, runs - len(failures) - 1)
        for later in predict_candidates(shrink_with, failures, count):
            started[msgspec.json.encode(later)] = pool.submit(Job(later))
        return False

    def run_within_budget(candidate: Plan) -> Reproduction | None:
        if len(failures) >= runs or time.monotonic() >= deadline:
            raise _BudgetSpent
        progress(len(failures), shrinker.smallest[1])
        has_passed = pool is not None and passes_in_worker(candidate, pool)
        failure = False if has_passed else fails(candidate)
        failures.append(Reproduction() if failure is True else failure or None)
        return failures[-1]

    shrinker = _Shrinker(plan, original, run_within_budget)
    is_complete = False
    with suppress(_BudgetSpent):
        shrinker.shrink()
        is_complete = True
    return Shrunk(*shrinker.smallest, len(failures), is_complete)


class _BudgetSpent(Exception):
    """The limit on runs or time has been reached."""


class _Shrinker:
    """The passes. They reduce ``plan``, whose run has revealed ``failure``.

    That run may be larger than ``smallest``, because a plan with fewer clients, for example, often shrinks
    further in the end.
    """

    def __init__(self, plan: Plan, failure: Reproduction, run: Callable[[Plan], Reproduction | None]) -> None:
        self.smallest = plan, failure
        self._run = run
        self._tried: set[bytes] = set()
        self._adopts_larger_runs = True
        self._adopt(plan, failure)

    def shrink(self) -> None:
        """Repeat all passes until none of them reduces the smallest failure."""
        while True:
            before = self.plan
            self._apply_all_passes()
            if self.plan == before:
                if self.failure is self.smallest[1]:
                    return
                # A larger run has led to nothing better. Some passes have not seen the smallest one yet.
                self._adopt(*self.smallest)
                self._adopts_larger_runs = False

    def _apply_all_passes(self) -> None:
        self._attempt(replace(self.plan, schedule=()))
        for _ in range(_LAST_MS_TRIES):
            self._remove_start(self._violation_ms - _LAST_MS)
        self._remove_parts()
        self._remove_start(min((fault.at for fault in self.plan.schedule), default=0) - _LEAD_MS)
        self._remove_operations(_WHOLE_RUN_MS)
        self._apply(
            _simpler_loads, _default_settings, self._simpler_kinds, _fewer_hosts, _shorter_fault_phase
        )
        self._remove_operations(4096, 1024)
        self._remove_operations(_WHOLE_RUN_MS, in_one_process=True)
        self._reset_knobs()
        self._remove_operations(256, 64, 16)
        self._apply(simpler_faults)

    @property
    def _violation_ms(self) -> int:
        """The time of the violation in the schedule, or the end of the faults if that is earlier."""
        seconds = (self.failure.seconds or inf) - self.failure.faults.began_seconds
        return round(min(seconds, self.plan.seconds) * 1000)

    @property
    def _tries_other_seeds(self) -> bool:
        return len(self.plan.schedule) > _FEW_FAULTS and not self.plan.is_real

    def _adopt(self, plan: Plan, failure: Reproduction) -> None:
        if plan.until is not None and failure.seconds is not None:
            plan = replace(plan, until=round(failure.seconds + SLACK_SECONDS, 3))
        self.plan = plan
        self.failure = failure

    def _attempt(self, candidate: Plan, *, reseeds: bool = False, activity_limit: float = inf) -> bool:
        """Run a candidate, and return whether the passes continue from it.

        Args:
            reseeds: A candidate that was tried before gets another seed, instead of being rejected.
            activity_limit: A run that starts this many operations is rejected, unless it is the smallest.
        """
        candidate = without_impossible_faults(candidate)
        if reseeds and msgspec.json.encode(candidate) in self._tried:
            candidate = replace(candidate, seed=candidate.seed + len(self._tried))
        key = msgspec.json.encode(candidate)
        if key in self._tried or candidate == self.plan:
            return False
        self._tried.add(key)
        failure = self._run(candidate)
        if failure is None:
            return False
        if failure.outcome is not None:
            candidate = failure.outcome.plan
        size = _size(candidate, failure)
        is_within_limit = len(failure.activity) < activity_limit
        if size < _size(*self.smallest) or (size == _size(*self.smallest) and is_within_limit):
            self.smallest = candidate, failure
        elif not (is_within_limit and self._adopts_larger_runs):
            return False
        self._adopt(candidate, failure)
        return True

    def _apply(self, *passes: Callable[[Plan], Iterator[Plan]]) -> None:
        """Repeat each pass until none of its candidates is adopted."""
        for candidates in passes:
            while any(map(self._attempt, candidates(self.plan))):
                pass

    def _faults_since(self, ms: int) -> Sequence[Fault]:
        """Return the faults that start at or after a time of the schedule, or are in effect after it."""
        observed = self.failure.faults
        active = observed.active(self.plan.schedule, observed.began_seconds + ms / 1000, inf)
        return [fault for fault in self.plan.schedule if fault.at >= ms or fault in active]

    def _remove_start(self, ms: int) -> None:
        """Try the plan without its first ``ms``, if that saves more time than the slack adds."""
        plan = self.plan
        if ms > SLACK_SECONDS * 1000 and not plan.lasting:
            shifted = tuple(replace(fault, at=max(0, fault.at - ms)) for fault in self._faults_since(ms))
            until = None if plan.until is None else round(plan.until - ms / 1000, 3)
            shorter = replace(plan, schedule=shifted, seconds=round(plan.seconds - ms / 1000, 3), until=until)
            self._attempt(shorter, reseeds=self._tries_other_seeds)

    def _priors(self) -> dict[_Part, float]:
        """Return the removable parts, each with a guess of the probability that the failure needs it."""
        plan = self.plan
        checker = self.failure.outcome and self.failure.outcome.checker
        priors: dict[_Part, float] = {name: 0.8 if name == checker else 0.2 for name in plan.features}
        main = plan.main_workload
        if main != _SIMPLEST_WORKLOAD and not main.endswith(".py") and not plan.is_real:
            priors[main] = 0.3
        recent = self._faults_since(self._violation_ms - 1000)
        for fault in plan.schedule:
            time_weight = 1.0 if fault in recent else 0.5
            target_weight = 1.0 if hits_members(fault) else 0.4
            priors[fault] = time_weight * target_weight * min(0.4, 4 / len(plan.schedule))
        return priors

    def _remove_parts(self) -> None:
        """Remove faults and workloads, always trying the set with the largest expected gain.

        Source: Wang and others, "Probabilistic delta debugging", 2021.
        """
        learned: dict[_Part, float] = {}
        while True:
            needed = {part: learned.get(part, prior) for part, prior in self._priors().items()}
            if min(needed.values(), default=1.0) > _CERTAIN:
                return
            removed: list[_Part] = []
            none_needed = 1.0  # a probability, like the values of ``needed``
            for part in sorted(needed, key=needed.__getitem__):
                if (len(removed) + 1) * (1 - needed[part]) <= len(removed):
                    break
                removed.append(part)
                none_needed *= 1 - needed[part]
            if not self._attempt(_without(self.plan, removed), reseeds=self._tries_other_seeds):
                recurrence = _RECURRENCE if self._tries_other_seeds else 1.0
                learned |= {part: needed[part] / (1 - recurrence * none_needed) for part in removed}

    def _remove_operations(self, *lengths: int, in_one_process: bool = False) -> None:
        """Divide the run into intervals of each length in ms, and try to make each workload idle in each one.

        With ``in_one_process``, an attempt makes only one process of a workload idle, instead of all.
        """
        for length in lengths:
            candidates = []
            for workload, process, started_ms in self.failure.activity:
                start = started_ms - started_ms % length
                candidates.append(Idle(workload, process if in_one_process else None, start, start + length))
            for idle in dict.fromkeys(candidates):
                activity = self.failure.activity  # each successful attempt changes it
                if any(map(idle.covers, activity)):
                    plan = replace(self.plan, idle=(*self.plan.idle, idle))
                    self._attempt(plan, activity_limit=len(activity))

    def _reset_knobs(self) -> None:
        ddmin(
            (self.plan.knobs).items(),
            lambda kept, _: kept if self._attempt(replace(self.plan, knobs=dict(kept))) else None,
        )

    def _simpler_kinds(self, plan: Plan) -> Iterator[Plan]:
        yield from simpler_kinds(plan, self.failure.faults, member_names(plan.nodes), _CAMPAIGN_KINDS)
        yield from timed_faults(plan, self.failure.faults)


def _without(plan: Plan, parts: Sequence[_Part]) -> Plan:
    """Return the plan without these parts. The simplest workload replaces a removed main workload."""
    faults = list(plan.schedule)
    for part in parts:
        if isinstance(part, Fault):
            faults.remove(part)
    workloads = tuple(name for name in plan.workloads if name not in parts)
    if plan.main_workload in parts:
        workloads = (_SIMPLEST_WORKLOAD, *workloads)
    return replace(plan, schedule=tuple(faults), workloads=workloads)


def _shorter_fault_phase(plan: Plan) -> Iterator[Plan]:
    """End the run soon after the last fault."""
    end = max((fault.at + fault.duration for fault in plan.schedule), default=0) / 1000
    for seconds in (end + 1, end + 3, (plan.seconds + end) / 2):
        seconds = float(round(max(seconds, 1.0)))
        if seconds < min(plan.seconds, plan.until or inf):
            yield replace(plan, seconds=seconds)


def _simpler_loads(plan: Plan) -> Iterator[Plan]:
    if plan.main_workload != FIXED_RATE:
        return
    for kind in plan.loads.kinds:
        yield replace(plan, loads=replace(plan.loads, kinds=(kind,)))
    yield replace(plan, loads=replace(plan.loads, is_embedded=False))
    yield replace(plan, loads=replace(plan.loads, has_auth=False))


def _default_settings(plan: Plan) -> Iterator[Plan]:
    yield replace(plan, runbook="")
    yield replace(plan, founding_fault="")
    yield replace(plan, has_peers=False, founding_fault="", runbook="")
    yield replace(plan, mixed_settings=False)
    if plan.knobs:
        yield replace(plan, knobs={})


def _fewer_hosts(plan: Plan) -> Iterator[Plan]:
    if plan.nodes > 3:
        yield replace(plan, nodes=3)
    for clients in range(1, plan.clients):
        yield replace(plan, clients=clients)
