"""Run a campaign: one simulation per seed. Failures are confirmed, saved and shrunk.

A failing seed is run again before it is reported. If the two digests differ, the failure is reported as
nondeterminism. With ``check_determinism``, every seed runs under two hash seeds and the digests are compared.
After a hypothetical failure, the campaign searches for a run in which the violation happens (``concrete``).
"""

from __future__ import annotations

import time
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, wait
from contextlib import ExitStack, nullcontext
from functools import partial
from itertools import chain, islice
from math import inf
from pathlib import Path
from typing import Final, NamedTuple, TypeAlias

import msgspec

from tercet.sim.common.violation import Checker, Violation
from tercet.sim.shrink import ObservedFaults

from ..checkers.evidence import missing_campaign_evidence
from ..checkers.verdict import Outcomes
from .concrete import find_concrete
from .dask_pool import DaskPool
from .journal import SeedRange, StoredCampaign
from .plan import Plan, Record, RunResult, run_plan, without_impossible_faults
from .pool import NoWorkers, Pool
from .shrink import SLACK_SECONDS, Reproduction, Shrunk, shrink_plan
from .store import save_plan, write_files
from .worker import Job, JobResult

_OTHER_HASH_SEED: Final = 20_011
_HARNESS_CHECKERS: Final = (Checker.DETERMINISM, Checker.HARNESS)  # failures that a rerun cannot confirm
_UPDATE_SECONDS: Final = 1.0  # maximum interval between listener updates
_QUEUED_PER_WORKER: Final = 3  # plans, including the one that runs
_PENDING_PER_WORKER: Final = 50  # the same, plus the results that wait for a slow earlier run
_CUT_SECONDS: Final = 0.001  # a shrunk run ends this long after its violation
_SEARCHES_MAX: Final = 3  # for a concrete failure, per campaign; one bug often breaks several rules


class CampaignListener:
    """Receives the progress of a campaign. The base class ignores it."""

    def on_running(self, running: Sequence[int], capacity: int) -> None:
        """Report the seeds that are running or about to start, and the pool's capacity."""

    def on_message(self, message: str) -> None:
        """Report a message for the user. May be called from any thread."""

    def on_failure(self, outcome: RunResult) -> None:
        """Report a failure as soon as it is found. The campaign yields its final result, unless it stops."""

    def on_search(self, hypothetical: RunResult, run_folder: Path | None) -> None:
        """Report that the search for a concrete failure begins, and where the hypothetical one is saved."""

    def on_search_end(self, runs: int, concrete: RunResult | None) -> None:
        """Report its number of runs, and its result if it has one."""


class Summary(msgspec.Struct, kw_only=True):
    """The totals of a campaign. ``mismatches`` counts seeds whose digests differed between runs."""

    runs: int = 0
    valid: int = 0
    invalid: int = 0
    unknown: int = 0
    mismatches: int = 0
    real: bool = False  # real processes: ``virtual_seconds`` is wall time, and there are no digests
    operations: int = 0
    outcomes: dict[str, Outcomes] = msgspec.field(default_factory=dict)  # by kind, of the main workloads
    virtual_seconds: float = 0.0
    cpu_seconds: float = 0.0
    faults_fired: dict[str, int] = msgspec.field(default_factory=dict)
    features: dict[str, int] = msgspec.field(default_factory=dict)  # runs with a complete iteration
    client_statistics: dict[str, int] = msgspec.field(default_factory=dict)  # see ``RunResult``
    #: (runs, total hits) for each coverage mark that was hit (``sim.recording.coverage_marks``).
    reached: dict[str, tuple[int, int]] = msgspec.field(default_factory=dict)
    failing: list[int] = msgspec.field(default_factory=list)
    missing: list[SeedRange] = msgspec.field(default_factory=list)  # requested seeds without a result
    #: The further seeds without a result, by the option that has stopped the campaign before them.
    left_out: dict[str, list[SeedRange]] = msgspec.field(default_factory=dict)

    @classmethod
    def of_campaign(cls, stored: StoredCampaign, excuses: Sequence[str] = ("--fail-fast",)) -> Summary:
        """Return the totals of a stored campaign.

        Args:
            excuses: The seeds that these options have left out are not missing. By default those of
                ``--minutes`` are, so that a slow job cannot let a merged campaign pass.
        """
        left_out = {option: seeds for option in excuses if (seeds := stored.left_out_by(option))}
        summary = cls(missing=stored.missing(excuses), left_out=left_out)
        for outcome in stored.outcomes:
            summary.add(outcome)
        return summary

    def add(self, outcome: RunResult) -> None:
        """Count one seed."""
        self.runs += 1
        setattr(self, outcome.verdict, getattr(self, outcome.verdict) + 1)
        if outcome.checker == Checker.DETERMINISM:
            self.mismatches += 1
        if outcome.verdict != "valid":
            self.failing.append(outcome.seed)
        self.real = self.real or outcome.plan.is_real
        self.operations += outcome.operations
        self.virtual_seconds += outcome.virtual_seconds
        self.cpu_seconds += outcome.cpu_seconds + outcome.check_seconds
        for kind, counts in outcome.outcomes.items():
            if "." not in kind:  # the kinds of a feature workload have its name as a prefix
                self.outcomes[kind] = self.outcomes.get(kind, Outcomes()) + counts
        for kind, count in outcome.faults_fired.items():
            self.faults_fired[kind] = self.faults_fired.get(kind, 0) + count
        for name in outcome.plan.features:
            self.features[name] = self.features.get(name, 0) + outcome.features.count(name)
        for name, count in outcome.client_statistics.items():
            self.client_statistics[name] = self.client_statistics.get(name, 0) + count
        for name, count in outcome.points.items():
            runs, times = self.reached.get(name, (0, 0))
            self.reached[name] = (runs + 1, times + count)

    @property
    def verdict(self) -> str:
        """The verdict of the whole campaign."""
        if self.invalid:
            return "invalid"
        if self.unknown or self.missing or not self.runs or missing_campaign_evidence(self.outcomes):
            return "unknown"
        return "valid"


def run_campaign(
    plans: Iterable[Plan],
    *,
    jobs: int = 1,
    dask_scheduler: str = "",
    folder: Path | None = None,
    check_determinism: bool = False,
    listener: CampaignListener | None = None,
) -> Generator[RunResult, None, None]:
    """Run plans in ``jobs`` processes and yield the results in the order of the plans.

    For the first hypothetical failure of each cause, the result is a concrete failure with the same seed and
    another plan, if ``find_concrete`` finds one.

    Args:
        dask_scheduler: Address of a Dask scheduler whose workers run the plans, or "" for local processes.
        folder: Directory for failing runs. None saves nothing.
        check_determinism: Also run each plan under a second hash seed and compare.
        listener: Receives progress updates.

    Raises:
        NoWorkers: The scheduler has no usable workers. Earlier results remain saved.
    """
    if listener is None:
        listener = CampaignListener()
    stack = ExitStack()

    def open_pool(hash_seed: int) -> _Pool:
        if dask_scheduler:
            return stack.enter_context(DaskPool(dask_scheduler, hash_seed, listener.on_message))
        return stack.enter_context(Pool(jobs, hash_seed))

    with stack:
        pool = open_pool(hash_seed=0)
        second_pool = open_pool(_OTHER_HASH_SEED) if check_determinism else None
        searched_causes: set[tuple[str, str]] = set()
        queue: list[_Queued] = []
        has_failed = False
        stack.callback(lambda: _save_later_failures(queue, folder, listener, has_failed=has_failed))
        for outcome, second_outcome in _run_queued(plans, queue, pool, second_pool, listener):
            if second_outcome is not None:
                outcome = _checked_for_determinism(outcome, second_outcome)
            has_failed = has_failed or outcome.verdict == "invalid"
            run_folder = _run_folder(folder, outcome)
            if outcome.verdict != "valid" and run_folder is not None:
                save_plan(run_folder, outcome.plan)
            if outcome.verdict != "valid" and outcome.checker not in _HARNESS_CHECKERS:
                listener.on_failure(outcome)
                outcome = confirm(outcome, pool, run_folder)
            # A hypothetical failure needs an event, such as a power cut, that its run did not have. Once per
            # cause, search for a run that has it.
            if outcome.is_hypothetical and len(searched_causes) < _SEARCHES_MAX:
                cause = outcome.violations[0].cause()
                if cause not in searched_causes:
                    searched_causes.add(cause)
                    outcome = _replaced_by_concrete(outcome, pool, folder, listener)
            yield outcome


_Pool: TypeAlias = Pool | DaskPool


class _Queued(NamedTuple):
    """A plan that a pool runs. ``second`` is its run under another hash seed, or None."""

    seed: int
    first: Future[JobResult]
    second: Future[JobResult] | None

    def unfinished(self) -> list[Future[JobResult]]:
        return [future for future in (self.first, self.second) if future is not None and not future.done()]

    def outcomes(self) -> tuple[RunResult, RunResult | None]:
        return _outcome_of(self.first), None if self.second is None else _outcome_of(self.second)


def _save_later_failures(
    queue: list[_Queued], folder: Path | None, listener: CampaignListener, *, has_failed: bool
) -> None:
    """Save the plans that have failed while an earlier one was running, if the campaign stops before them.

    Unless the campaign ``has_failed`` already, report the first one, so that the campaign cannot pass.
    """
    for queued in queue:
        if folder is None or queued.unfinished() or queued.first.cancelled() or queued.first.exception():
            continue
        outcome = queued.first.result().outcome
        if outcome is None or outcome.verdict != "invalid":
            continue
        # The signal that stops the campaign may also have killed a worker, which is a harness failure.
        if not has_failed and outcome.checker not in _HARNESS_CHECKERS:
            save_plan(folder / f"seed-{outcome.seed}", outcome.plan)
            listener.on_failure(outcome)
            has_failed = True
        else:
            run_folder = folder / "uncounted" / f"seed-{outcome.seed}"
            save_plan(run_folder, outcome.plan)
            listener.on_message(uncounted_line(run_folder))


def uncounted_line(run_folder: Path) -> str:
    """Return the message about a seed that had failed when its campaign stopped at an earlier one."""
    return f"a later seed has failed, and is not counted; its plan is in {run_folder}"


def _run_queued(
    plans: Iterable[Plan],
    queue: list[_Queued],
    pool: _Pool,
    second_pool: _Pool | None,
    listener: CampaignListener,
) -> Iterator[tuple[RunResult, RunResult | None]]:
    """Yield each plan's result from ``pool``, and that from ``second_pool`` or None.

    Only a few plans per worker are submitted at a time, because ``plans`` may be very long. They stay in
    ``queue`` until they are yielded.
    """
    remaining_plans = iter(plans)
    while True:
        capacity = pool.capacity
        workers = max(1, capacity)
        running = [queued for queued in queue if queued.unfinished()]
        free_slots = min(
            _QUEUED_PER_WORKER * workers - len(running), _PENDING_PER_WORKER * workers - len(queue)
        )
        for plan in islice(remaining_plans, max(0, free_slots)):
            first = pool.submit(Job(plan))
            second = None if second_pool is None else second_pool.submit(Job(plan))
            queue.append(_Queued(plan.seed, first, second))
            running.append(queue[-1])
        if not queue:
            return
        listener.on_running([queued.seed for queued in running[:capacity]], capacity)
        unfinished = [queued.unfinished() for queued in queue]
        if unfinished[0]:
            wait(chain.from_iterable(unfinished), _UPDATE_SECONDS, return_when=FIRST_COMPLETED)
        while queue and not queue[0].unfinished():
            yield queue.pop(0).outcomes()


def _replaced_by_concrete(
    hypothetical: RunResult, pool: _Pool, folder: Path | None, listener: CampaignListener
) -> RunResult:
    """Return a concrete failure that replaces a hypothetical one, or else the hypothetical one."""
    run_folder = _run_folder(folder, hypothetical)
    listener.on_search(hypothetical, run_folder)
    concrete, runs = find_concrete(hypothetical, partial(_run_in_order, pool))
    listener.on_search_end(runs, concrete)
    if concrete is None:
        return hypothetical
    if run_folder is not None:  # keep both, because the search may have found another bug
        confirm(hypothetical, pool, run_folder.parent / "hypothetical" / run_folder.name)
        (run_folder / "hypothetical.trace").unlink(missing_ok=True)
    return confirm(concrete, pool, run_folder)


def _run_in_order(pool: _Pool, plans: Sequence[Plan]) -> Iterator[RunResult]:
    """Yield the results in the order of the plans, so that they do not depend on the number of workers."""
    size = max(1, pool.capacity)
    for start in range(0, len(plans), size):
        futures = [pool.submit(Job(plan)) for plan in plans[start : start + size]]
        yield from map(_outcome_of, futures)


def _run_folder(folder: Path | None, outcome: RunResult) -> Path | None:
    return None if folder is None else folder / f"seed-{outcome.seed}"


def _outcome_of(future: Future[JobResult]) -> RunResult:
    done = future.result()
    if done.outcome is None:
        raise NoWorkers(f"a local worker process {done.refused}")
    return done.outcome


def _checked_for_determinism(first: RunResult, second: RunResult) -> RunResult:
    """Return ``first`` if two runs of a plan agree, and otherwise a violation of determinism.

    A harness failure of the second run is returned instead, because it proves no nondeterminism.
    """
    if first.digest == second.digest and first.verdict == second.verdict:
        return first
    if second.checker == Checker.HARNESS:
        return second
    detail = f"two runs differ: {first.digest} {first.verdict}, then {second.digest} {second.verdict}"
    violation = Violation(Checker.DETERMINISM, "same digest", detail)
    return msgspec.structs.replace(
        first, verdict="invalid", checker=violation.checker, reason=str(violation), violations=[violation]
    )


def confirm(outcome: RunResult, pool: _Pool, target: Path | None) -> RunResult:
    """Run a failing plan again and save it in ``target``. A different result counts as nondeterminism."""
    future = pool.submit(Job(outcome.plan, wants_files=target is not None))
    again = _outcome_of(future)
    if target is not None and (files := future.result().files):
        write_files(target, files)
    return _checked_for_determinism(outcome, again)


def can_shrink(outcome: RunResult) -> bool:
    """Return whether the run can be shrunk: the system under test failed under faults that we injected."""
    if outcome.verdict != "invalid" or outcome.plan.endpoints:
        return False
    return outcome.checker not in _HARNESS_CHECKERS


def shrink_run(
    plan: Plan,
    *,
    runs: int = 200,
    seconds: float = inf,
    jobs: int = 1,
    progress: Callable[[int, RunResult], None] = lambda runs, smallest: None,
) -> tuple[Shrunk, RunResult]:
    """Shrink a failing plan to one that has the same first violation and stops there. Also return its result.

    The first violation is closest to the cause. It may be of an invariant, although a client later observed
    another one that determined the plan's verdict. It is hypothetical only if the plan has no other.

    The result is the smallest failure that was seen, by ``run_size``. A larger budget never makes it larger.

    Args:
        runs: Maximum number of smaller plans to try.
        seconds: No smaller plan is tried after this much wall time.
        jobs: The number of processes, >= 1, including this one. It affects only the speed.
        progress: Called before each run with the number tried so far and the smallest failure.

    Raises:
        ValueError: The plan does not fail.
    """
    deadline = time.monotonic() + seconds
    first, record = run_plan(plan)
    if first.verdict != "invalid":
        raise ValueError(f"seed {plan.seed} does not fail: there is nothing to shrink")
    if not first.is_hypothetical:
        # A hypothetical check could end a smaller plan early, or fail it with the same property.
        first.plan = msgspec.structs.replace(first.plan, hypothetical_checks=False)
        if any(violation.is_hypothetical for violation in first.violations):
            first, record = run_plan(first.plan)  # such a violation hides the later ones of its checker
    progress(0, first)
    cause = _first_violation(first).cause()
    original = _trimmed(first, record, cause) or _reproduction(first, record)
    with Pool(jobs - 1) if jobs > 1 else nullcontext() as pool:
        shrunk = shrink_plan(
            (original.outcome or first).plan,
            lambda candidate: _trimmed(*run_plan(candidate), cause) or False,
            runs=runs,
            seconds=deadline - time.monotonic(),
            reproduction=original,
            progress=lambda tried, smallest: progress(tried, smallest.outcome or first),
            pool=pool,
        )
    return shrunk, shrunk.reproduction.outcome or first


def _trimmed(outcome: RunResult, record: Record, cause: tuple[str, str]) -> Reproduction | None:
    """Return a run's failure without the unfired faults, and without what follows the violation.

    A further run confirms the removal. Return None if no run without unfired faults has this cause.
    """
    if not outcome.violations or _first_violation(outcome).cause() != cause:
        return None
    plan = outcome.plan
    failure = _reproduction(outcome, record)
    end = plan.until or inf
    # Some checks report a violation later than it has happened, or only at the end of the run.
    delays = (_CUT_SECONDS, SLACK_SECONDS, inf)
    for until in sorted({min(end, round((failure.seconds or inf) + delay, 3)) for delay in delays}):
        fired = failure.faults.active(plan.schedule, 0.0, until)
        if fired == plan.schedule and until == end:
            return failure
        shorter = msgspec.structs.replace(plan, schedule=fired, until=None if until == inf else until)
        if confirmed := _trimmed(*run_plan(without_impossible_faults(shorter)), cause):
            return confirmed
    return None


def _first_violation(outcome: RunResult) -> Violation:
    """Return a failed run's earliest violation. A hypothetical one counts only if there is no other."""
    return min(outcome.violations, key=lambda one: (one.is_hypothetical, one.seconds is None, one.seconds))


def _reproduction(outcome: RunResult, record: Record) -> Reproduction:
    faults = ObservedFaults(record.result.timeline, outcome.began_seconds, record.result.schedule)
    return Reproduction(_first_violation(outcome).seconds, record.activity, outcome, faults)
