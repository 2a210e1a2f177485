"""Turn attempts into plans, and record which of them have hit their points.

The run of an attempt may suggest a *follow-up*: a further attempt that needs the timing of that run.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable, Iterable, Iterator
from itertools import takewhile
from math import inf

from msgspec.structs import replace

from ..faults.catalog import KINDS, Fault
from .fault_points import Attempt, FaultPoint, PointSeeds
from .plan import FileSystem, TestPlan, sorted_by_time
from .point_coverage import Outcome, PointCoverage
from .request_faults import has_missed_delivery, plan_late_at_takeover
from .runs import SimulationResult
from .sources import ALWAYS_REQUIRED, Lookahead, Proposal, Source
from .takeovers import TAKEOVER_AND_RETURN, Returns, has_returned


class Attempts:
    """The attempts of one stage, from all of its sources. The ``subject`` of a proposal is its attempt."""

    def __init__(
        self, baseline: SimulationResult, file_system: FileSystem, coverage: PointCoverage, returns: Returns
    ) -> None:
        self._baseline = baseline
        # Without files, the default keeps the plan's text short.
        self._file_system = file_system if baseline.uses_files else TestPlan().file_system
        self._coverage = coverage
        self._returns = returns
        self._seeds = PointSeeds(baseline.plan.seed)
        #: The plans that were run, each with its outcome.
        self._outcomes: dict[TestPlan, Outcome] = {}

    def propose(self, attempts: Iterable[Attempt], first_place: float) -> Iterator[Proposal]:
        """Yield the proposals of attempts that are taken in this order."""
        seeds = self._seeds.copy()
        for index, attempt in enumerate(attempts):
            plan = self._plan_of(attempt, seeds)
            is_redundant = self._is_redundant(attempt, plan)
            yield Proposal(plan, first_place + index, is_redundant=is_redundant, subject=attempt)

    def take(self, proposal: Proposal) -> None:
        """Use up the seed of a proposal. A redundant one gets the outcome of the earlier run."""
        self._plan_of(proposal.subject, self._seeds)
        if proposal.is_redundant:
            self._coverage.add_made(proposal.subject, self._outcomes[proposal.plan])

    def observe(self, proposal: Proposal, result: SimulationResult) -> None:
        """Record the outcome of a run."""
        self._outcomes[proposal.plan] = self._outcome_of(proposal.subject, result)
        self._coverage.add_made(proposal.subject, self._outcomes[proposal.plan])

    def plan_follow_up(self, attempt: Attempt, result: SimulationResult, place: float) -> Proposal | None:
        """Return the follow-up of an attempt's run, or None. ``place`` is that of a late write."""
        follow_up = plan_late_at_takeover(attempt, result)
        if follow_up is None:
            follow_up = self._returns.plan_after(attempt, result)
            place = ALWAYS_REQUIRED  # only a few takeovers are followed
        if follow_up is None:
            return None
        self._coverage.add_planned([follow_up])
        [proposal] = self.propose([follow_up], place)
        return proposal._replace(share=1.0)

    def plan_lagged_crash(self, point: FaultPoint, kind: str, lag_ms: int) -> TestPlan:
        """Return the plan of a run with a crash shortly after a point."""
        return self._plan([point.fault(kind, lag=lag_ms)], self._seeds.choose_for_lagged_fault(kind))

    def _is_redundant(self, attempt: Attempt, plan: TestPlan) -> bool:
        """Return whether an earlier run of the plan can stand for this attempt.

        For example, the kill at a request may be the same plan as the kill at that request's source line.
        But if the test uses files, a sweep needs the result of the run to find the points of the recovery.
        Only the outcome has been stored, so the plan must then run again.
        """
        needs_recovery_points = self._baseline.uses_files and not attempt.is_at_request
        return plan in self._outcomes and not needs_recovery_points

    def _plan(self, faults: Iterable[Fault], seed: int) -> TestPlan:
        return TestPlan(seed, sorted_by_time(faults), file_system=self._file_system)

    def _plan_of(self, attempt: Attempt, seeds: PointSeeds) -> TestPlan:
        if attempt.baseline is not None:
            # With another plan, the send with the same number could be another request.
            schedule = sorted_by_time({*attempt.baseline.schedule, *attempt.faults})
            return replace(attempt.baseline, schedule=schedule)
        # A lasting failure of a call has its own name, so that it also gets the first run's seed once.
        name = attempt.name if len(attempt.points) == 1 else attempt.faults[0].kind
        return self._plan(attempt.faults, seeds.choose(name, attempt.points))

    def _outcome_of(self, attempt: Attempt, result: SimulationResult) -> Outcome:
        """Return whether the attempt's faults have hit their points, and have lasted as long as planned."""
        # The points were observed in an earlier run. A run with another seed can take another path, and so
        # can a test that is not deterministic.
        events = result.fired_events()
        have_fired = all(fault in events for fault in attempt.faults[: len(attempt.points)])
        if not have_fired or self._has_diverged_from_baseline(attempt, result):
            return Outcome.MISSED
        event = events[attempt.faults[0]]
        # A pause that is still going on when the test checks its assertions has not outlasted any lease.
        if KINDS[event.fault].can_outlast_lease and event.end is None:
            return Outcome.CUT_SHORT
        lacks_return = attempt.name == TAKEOVER_AND_RETURN and not has_returned(attempt, result)
        if lacks_return or has_missed_delivery(attempt, result):
            return Outcome.WITHOUT_EFFECT
        return Outcome.HIT

    def _has_diverged_from_baseline(self, attempt: Attempt, result: SimulationResult) -> bool:
        """Return whether a run has differed from its baseline where its fault was aimed at a request.

        The fault may then have hit another request. Runs with other seeds, and faults at points without a
        request, are not compared.
        """
        point = attempt.points[0]
        if point.request is None or result.plan.seed != (attempt.baseline or self._baseline.plan).seed:
            return False
        position, expected = attempt.repeats_until or (point.position, point.io)
        if position >= len(result.activity):
            return True
        actual = result.activity[position]
        return (actual.at, actual.host, actual.peer) != (expected.at, expected.host, expected.peer)


class AttemptSource(Source):
    """A source of attempts, which offers the follow-up of each run before its own next attempt."""

    #: The ``Proposal.place`` of the follow-up of a late write. With 0, any step with required runs makes it.
    _place_of_late_write: float = 0

    def __init__(self, name: str, attempts: Attempts) -> None:
        super().__init__(name)
        self._attempts = attempts
        #: The latest run, until its follow-up has been planned. A turn that ends with it plans none.
        self._latest: tuple[Attempt, SimulationResult] | None = None
        self._follow_up: Proposal | None = None

    @abstractmethod
    def _own_proposals(self) -> Iterator[Proposal]: ...

    @abstractmethod
    def _remove(self, attempt: Attempt) -> None: ...

    def upcoming(self) -> Iterator[Proposal]:
        if self._latest is not None:
            self._follow_up = self._attempts.plan_follow_up(*self._latest, self._place_of_late_write)
            self._latest = None
        if self._follow_up is not None:
            yield self._follow_up
        yield from self._own_proposals()

    def take(self, proposal: Proposal) -> None:
        if proposal is not self._follow_up:
            self._remove(proposal.subject)
        self._follow_up = None
        self._attempts.take(proposal)

    def observe(self, proposal: Proposal, result: SimulationResult) -> None:
        self._attempts.observe(proposal, result)
        self._latest = (proposal.subject, result)


class AttemptQueue(AttemptSource):
    """Offers the attempts of a queue in order. Those that are not taken remain in it.

    Args:
        count_max: No more attempts than this are offered.
        on_result: Receives each attempt with its run.
    """

    def __init__(
        self,
        name: str,
        attempts: Attempts,
        queue: Lookahead[Attempt],
        count_max: float = inf,
        on_result: Callable[[Attempt, SimulationResult], None] = lambda attempt, result: None,
    ) -> None:
        super().__init__(name, attempts)
        self._queue = queue
        self._count_max = count_max
        self._on_result = on_result
        self._taken = 0

    def _own_proposals(self) -> Iterator[Proposal]:
        proposals = self._attempts.propose(self._queue, first_place=self._taken)
        return takewhile(lambda proposal: proposal.place < self._count_max, proposals)

    def _remove(self, attempt: Attempt) -> None:
        self._queue.remove_first()
        self._taken += 1

    def observe(self, proposal: Proposal, result: SimulationResult) -> None:
        super().observe(proposal, result)
        self._on_result(proposal.subject, result)
