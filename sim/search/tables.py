"""The steps of each kind of search, in order: by default, with fixed seeds, for an example, and quick.

A table is a generator, because a step may get what the earlier ones have left of their allowances. *Required*
runs are made even beyond their allowance, and are then usually not charged to the budget.

A whole search first aims at the links and quorums of the test's own servers. It then goes through its
``stages``. Each has crashes, faults at requests, failing file calls, and random runs. If the test has several
servers, every second run is one of the ``storms``.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from itertools import chain, islice
from math import inf
from random import Random
from secrets import token_hex
from typing import Final

from ..engine.seeds import stream
from ..faults.catalog import kinds_aimed_as
from .attempts import AttemptQueue, Attempts
from .baselines import BaselinePool
from .budget import Allowance, Limit, SearchBudget, Shard, Uncharged, Until, cpu_seconds
from .fault_lengths import choose_fault_lengths
from .plan import TestPlan
from .point_search import CrashSweep, PointSearch
from .protocol_search import ProtocolSearch
from .random_plans import RANDOM, GeneratedPlans, HypothesisOptions, RandomPlans
from .request_faults import for_quick_verdict
from .request_search import OTHER_SEEDS, REQUESTS, RequestSearch
from .runs import SimulationResult
from .sources import Lookahead, PlanQueue, Source, Step
from .space import SearchSpace
from .stages import Stage, stages_for
from .storms import STORMS, plan_storms, storm_kinds
from .summary import Summary
from .takeovers import Returns

_DEFAULT_MAX_EXAMPLES: Final = 100  # Hypothesis's default of ``max_examples``
#: With that default, a test without members continues until it reaches one of these two limits.
_EXAMPLES_MAX: Final = 2000
_SEARCH_CPU_SECONDS: Final = 40.0
#: With that default, this many attempts are made however slow the runs are: at requests, with each kind of
#: crash at different lines, and with failing calls at different lines.
_REQUIRED_ATTEMPTS_MAX: Final = 200
#: A search with a time limit spends at most this share of it on link cuts and on faults at quorums.
_PROTOCOL_SHARE: Final = 0.5

#: The share of a stage's budget that goes to the faults at requests, if the test has any.
_REQUEST_SHARE: Final = 0.4
#: With members, the required attempts at requests may take up to this part of the random runs' share. Many of
#: those runs test the cluster rather than its callers.
_BORROWED_SHARE: Final = 0.5
#: Up to these shares of the allowance for requests, the search aims only at the first run, and then looks for
#: other orders of writes.
_FIRST_RUN_SHARE: Final = 0.35
_OTHER_SEEDS_SHARE: Final = 0.5

#: The share of the rest that goes to crashes and failing file calls. The random runs get what remains.
_FILE_SHARE_WITHOUT_FILES: Final = 0.1
_FILE_SHARE_CONCURRENT: Final = 0.5
_FILE_SHARE_SEQUENTIAL: Final = 0.9
#: Crashes during the recovery begin after this share of a sweep's allowance.
_SINGLE_CRASH_SHARE: Final = 0.7
#: The part of the share for files that is reserved for failing calls, if the test makes any.
_FAILED_CALL_SHARE: Final = 0.25

#: If there are many attempts at requests, the random runs get a first turn with this part of their share. A
#: bug in a protocol between equal hosts often needs two faults, and a few dozen random runs find it.
_EARLY_RANDOM_SHARE: Final = 1 / 3
_LATE_RANDOM_SHARE: Final = 0.2  # the attempts at what the random runs have revealed may take this part

_REQUIRED_CALLS_PER_SEED: Final = 0.3  # failing calls at different lines, in a search with fixed seeds
#: A search with at least this many fixed seeds tries each kind of fault at a request.
_SEEDS_FOR_EACH_KIND: Final = 10
#: A short search adds one silent death for this many of its runs. By rank, the deaths of a few hosts would
#: take the runs of the lost replies and the kills.
_RUNS_PER_ADDED_DEATH: Final = 10


class Table(ABC):
    """The steps of one search, and the state that their sources share.

    Args:
        summary: Receives the attempts that are planned, and those that were made.
        stream_for: Returns the random stream for a purpose. These choose the runs at the test's own servers.
        aims_at_requests: With False, the summary only lists the requests.
        added_deaths: The most silent deaths to make in addition to the budget. With None, they compete for it
            with the other faults at requests.
    """

    def __init__(
        self,
        space: SearchSpace,
        summary: Summary,
        budget: SearchBudget,
        stream_for: Callable[[str], Random],
        *,
        aims_at_requests: bool = True,
        added_deaths: int | None = None,
    ) -> None:
        baseline = space.baseline
        self.space = space
        self.summary = summary
        self.budget = budget
        self._added_deaths = added_deaths
        #: If it is not None, one run of this step follows each other run, unless ``search`` skips its turn.
        self.alternating: Step | None = None
        self.stages = stages_for(baseline, space.kinds, space.file_system)
        self.lengths = choose_fault_lengths(baseline, space.longest_fault_seconds)
        self.pool = (
            self._create_pool() if aims_at_requests else BaselinePool((), self.lengths, summary.points)
        )
        self.pool.add(baseline, space.shard)
        self.requests = RequestSearch(baseline, self.pool, space.shard)
        self.returns = Returns(pause_ms=self.lengths.long)
        self.points = PointSearch(baseline, self.lengths, space.shard, summary.points)
        rng = stream_for("protocol")
        self.protocol = ProtocolSearch(baseline, space.kinds, self.lengths.long, rng, summary.protocol)
        self._storms = plan_storms(baseline, storm_kinds(space), self.lengths.long, stream_for(STORMS))

    @abstractmethod
    def steps(self) -> Iterator[Step]:
        """Yield each step when the previous one has ended."""

    def runs_left(self) -> float:
        """Estimate the runs that ``steps`` has left. The number grows when a run reveals further requests."""
        return max(self.budget.expected_runs - self.budget.runs_made, 0)

    def _create_pool(self) -> BaselinePool:
        kinds = next((stage.kinds for stage in self.stages if stage.tries_single_faults), ())
        if self.space.hands_over:
            kinds += ("terminate",)
        power_cut = next(iter(kinds_aimed_as("power-cut", self.space.kinds)), None)
        is_aside = self._added_deaths is not None
        return BaselinePool(kinds, self.lengths, self.summary.points, power_cut, sets_deaths_aside=is_aside)

    def _added_death_steps(self, stage: _StageSteps) -> Iterator[Step]:
        """Make the silent deaths of a short search. They leave all its other runs as they are."""
        if self._added_deaths and stage.stage.tries_single_faults:
            deaths = Lookahead(self.pool.silent_deaths[: self._added_deaths])
            source = AttemptQueue(REQUESTS, stage.attempts, deaths)
            yield Step(source, Uncharged(self.budget), adds_baselines=False)

    def _alternate_with_storms(self, limit: Limit) -> None:
        first = next(self._storms, None)
        if first is not None:
            self.alternating = Step(
                PlanQueue(STORMS, chain([first], self._storms)), limit, adds_baselines=False
            )

    def _protocol_steps(self, limit: Limit, seed_count: int | None = None) -> Iterator[Step]:
        link_cuts, baselines = self.protocol.plan(self.space.shard, seed_count)
        yield Step(link_cuts, limit, adds_baselines=False, followed_by=baselines)
        yield Step(baselines, limit, adds_baselines=False, followed_by=self.protocol.at_quorums())
        yield Step(self.protocol.at_quorums(), limit, adds_baselines=False)
        self.protocol.runs_left = 0

    def _begin_stages(self) -> Iterator[_StageSteps]:
        """Yield each stage when its turn has come. It may spend the budget in proportion to its weight."""
        total_weight = sum(stage.weight for stage in self.stages)
        cumulative_weight = 0.0
        for stage in self.stages:
            cumulative_weight += stage.weight
            yield _StageSteps(self, stage, end=cumulative_weight / total_weight)

    def _random_plans(self, stage: Stage) -> RandomPlans:
        return RandomPlans(self.space, stage, self.lengths.long)

    def _plans_of_seeds(self, stage: Stage, seeds: Iterable[int]) -> Iterator[TestPlan]:
        """Return the plans of the seeds that fall to a stage, pseudo-randomly and by the stages' weights."""
        weights = [other.weight for other in self.stages]
        own_seeds = [seed for seed in seeds if stream(seed, "stage").choices(self.stages, weights) == [stage]]
        return self._random_plans(stage).of_seeds(own_seeds)


class DefaultTable(Table):
    """A search whose random runs Hypothesis generates. They share one budget with the aimed runs.

    Args:
        seconds: The wall time of the search, > 0. With None, the settings determine its length.
    """

    def __init__(
        self, space: SearchSpace, summary: Summary, options: HypothesisOptions, seconds: float | None = None
    ) -> None:
        is_random = options.seed is None and not options.settings.derandomize
        stream_for = partial(stream, space.shard.number, node=token_hex() if is_random else str(options.seed))
        max_examples = options.settings.max_examples
        budget = _choose_budget(space, max_examples, seconds)
        is_short = seconds is None and max_examples < _DEFAULT_MAX_EXAMPLES
        added_deaths = int(budget.runs_max) // _RUNS_PER_ADDED_DEATH if is_short else None
        super().__init__(space, summary, budget, stream_for, added_deaths=added_deaths)
        self._alternate_with_storms(Uncharged(self.budget) if seconds is None else Until(self.budget, 1))
        self._options = options
        self._has_time_limit = seconds is not None
        # Unless the user has set a budget, the search may exceed it to cover each line and request.
        has_default_budget = seconds is None and max_examples == _DEFAULT_MAX_EXAMPLES
        self._required = space.shard.part_of(_REQUIRED_ATTEMPTS_MAX) if has_default_budget else 0
        #: None until the stage that aims at requests has begun. Later stages may spend its rest.
        self._for_requests: Allowance | None = None

    def steps(self) -> Iterator[Step]:
        budget = self.budget
        yield from self._protocol_steps(
            Until(budget, _PROTOCOL_SHARE) if self._has_time_limit else Uncharged(budget)
        )
        for stage in self._begin_stages():
            yield from self._steps_of(stage)

    def _steps_of(self, stage: _StageSteps) -> Iterator[Step]:
        baseline = self.space.baseline
        required = self._required
        random_plans = self._random_plans(stage.stage)
        borrowed = stage.random_fraction * _BORROWED_SHARE if baseline.has_members else 0.0
        for_requests = Allowance(self.budget, stage.request_fraction, borrowed)
        if stage.stage.tries_single_faults:
            self._for_requests = for_requests

        def random_runs_until(end: float) -> Step:
            limit = Until(self.budget, end)
            return Step(GeneratedPlans(random_plans, self._options, limit), limit)

        yield from stage.first_crashes(required)
        if stage.has_requests:
            at_first_run = self.requests.at_first_run(stage.attempts)
            if self.requests.has_many_attempts:
                yield Step(at_first_run, for_requests, required=required)
                yield random_runs_until(self.budget.spent + stage.random_fraction * _EARLY_RANDOM_SHARE)
            else:
                yield Step(at_first_run, for_requests, _FIRST_RUN_SHARE, required)
            yield from stage.further_requests(for_requests, required)
        yield from self._added_death_steps(stage)
        yield from stage.further_file_faults(for_requests, required, required_calls=required)
        if self._for_requests is not None:
            if baseline.sent.requests:
                yield random_runs_until(stage.end - stage.random_fraction * _LATE_RANDOM_SHARE)
            yield stage.revealed_requests(self._for_requests, required)
        yield random_runs_until(stage.end)

    def runs_left(self) -> float:
        required = self.requests.count_required(self._required, self.summary.points)
        chargeable = _REQUEST_SHARE if self._for_requests is None else self._for_requests.chargeable
        uncharged = max(required - chargeable * self.budget.expected_runs, 0) if required else 0
        return super().runs_left() + uncharged + self.protocol.runs_left


class SeedsTable(Table):
    """A search with one random run for each seed. The aimed runs have a budget of as many more."""

    def __init__(self, space: SearchSpace, summary: Summary, seeds: Sequence[int]) -> None:
        self._has_seeds = bool(seeds)
        self._seeds = space.shard.share_of(list(seeds))
        self._seeds_left = len(self._seeds)
        stream_for = partial(stream, space.shard.number, node=repr(list(seeds)))
        budget = SearchBudget(runs=max(len(self._seeds), 1))
        added_deaths = 2 * len(self._seeds) // _RUNS_PER_ADDED_DEATH  # each seed stands for two runs
        super().__init__(space, summary, budget, stream_for, added_deaths=added_deaths)
        if seeds:
            self._alternate_with_storms(Uncharged(self.budget))
        #: None until the stage that aims at requests has begun. Later stages may spend its rest.
        self._for_requests: Allowance | None = None

    def steps(self) -> Iterator[Step]:
        if self._has_seeds:
            yield from self._protocol_steps(Uncharged(self.budget), len(self._seeds))
        for stage in self._begin_stages():
            seeds = PlanQueue(RANDOM, self._plans_of_seeds(stage.stage, self._seeds), self._count_seed)
            for step in self._steps_of(stage, seeds):
                yield step if step.source is seeds else step._replace(followed_by=seeds)

    def _steps_of(self, stage: _StageSteps, seeds: Source) -> Iterator[Step]:
        # The random runs are not charged, so the requests get their part of the budget.
        for_requests = Allowance(self.budget, stage.request_fraction + stage.random_fraction)
        if stage.stage.tries_single_faults:
            self._for_requests = for_requests

        yield from stage.first_crashes(required=0)
        if stage.has_requests:
            yield Step(self.requests.at_first_run(stage.attempts), for_requests, _FIRST_RUN_SHARE)
            if self.budget.runs_max >= _SEEDS_FOR_EACH_KIND:
                # By rank alone, the kills and lost replies at a few writes would use up the allowance.
                yield Step(self.requests.one_of_each_kind(stage.attempts), for_requests, required=inf)
            yield from stage.further_requests(for_requests, required=0)
        yield from self._added_death_steps(stage)
        required_calls = int(self.budget.runs_max * _REQUIRED_CALLS_PER_SEED)
        yield from stage.further_file_faults(for_requests, required=0, required_calls=required_calls)
        yield Step(seeds, Uncharged(self.budget))
        if self._for_requests is not None:
            yield stage.revealed_requests(self._for_requests, required=0)

    def _count_seed(self, _: SimulationResult) -> None:
        self._seeds_left -= 1

    def runs_left(self) -> float:
        attempts = min(super().runs_left(), self.summary.points.count_not_made())
        return attempts + self._seeds_left + self.protocol.runs_left


class ExampleTable(Table):
    """The few runs of one example of ``@given``. Faults at each point would add many to every example.

    Args:
        checksum: Identifies the example.
        failing_plans: Other examples have failed with these plans.
    """

    def __init__(
        self,
        space: SearchSpace,
        summary: Summary,
        checksum: int,
        seeds: Sequence[int],
        failing_plans: Sequence[TestPlan],
    ) -> None:
        self._seeds = seeds
        self._failing_plans = failing_plans
        stream_for = partial(stream, checksum, node=repr(seeds))
        super().__init__(space, summary, SearchBudget(runs=1), stream_for, aims_at_requests=False)

    def steps(self) -> Iterator[Step]:
        unlimited = Uncharged(self.budget)
        yield Step(PlanQueue("earlier failures", self._failing_plans), unlimited)
        for stage in self.stages:
            yield Step(PlanQueue(RANDOM, self._plans_of_seeds(stage, self._seeds)), unlimited)
        if self._seeds:
            yield Step(self.protocol.one_link_cut(), unlimited, adds_baselines=False)
            yield Step(self.protocol.one_at_quorum(), unlimited, adds_baselines=False)
            storms = PlanQueue(STORMS, islice(self._storms, len(self._seeds)))
            yield Step(storms, unlimited, adds_baselines=False)


class QuickTable(Table):
    """Only the main faults at each write: to a file, or in a request. There is no budget."""

    def __init__(self, space: SearchSpace, summary: Summary) -> None:
        super().__init__(space, summary, SearchBudget(runs=inf), partial(stream, 0))
        summary.is_quick = True
        self._at_requests = for_quick_verdict(
            self.pool.at_requests, has_members=space.baseline.has_members, pause_ms=self.lengths.long
        )

    def steps(self) -> Iterator[Step]:
        for stage in self._begin_stages():
            if self.space.baseline.uses_files:
                yield from stage.first_crashes(required=0)
            if stage.has_requests:
                source = AttemptQueue(REQUESTS, stage.attempts, Lookahead(self._at_requests))
                yield Step(source, Uncharged(self.budget))

    def runs_left(self) -> float:
        return sum(not self.summary.points.is_made(attempt) for attempt in self._at_requests)


def has_writes(space: SearchSpace) -> bool:
    """Return whether a ``QuickTable`` has anything to aim at, in any shard."""
    table = QuickTable(space._replace(shard=Shard()), Summary())
    return any(next(step.allowed(), None) is not None for step in table.steps())


class _StageSteps:
    """Divides the budget of one stage, and has the groups of steps that two tables share.

    Args:
        end: The value of ``budget.spent`` at which the stage ends.
    """

    def __init__(self, table: Table, stage: Stage, end: float) -> None:
        baseline = table.space.baseline
        self._table = table
        self.stage = stage
        self.end = end
        self.attempts = Attempts(baseline, stage.file_system, table.summary.points, table.returns)
        self.has_requests = stage.tries_single_faults and bool(table.pool.at_requests)
        self._failing_calls, self._lines_with_calls = table.points.failing_calls(stage, self.attempts)

        # These are fractions of the whole budget.
        left_in_stage = end - table.budget.spent
        self.request_fraction = left_in_stage * _REQUEST_SHARE if self.has_requests else 0.0
        self._file_fraction = (left_in_stage - self.request_fraction) * self._file_share()
        self.random_fraction = left_in_stage - self.request_fraction - self._file_fraction

        sweeps = table.points.sweeps(stage, self.attempts)
        self._sweeps = [(sweep, Allowance(table.budget, fraction=0.0)) for sweep in sweeps]
        self._divide_among_sweeps(self._file_fraction)

    def first_crashes(self, required: int) -> Iterator[Step]:
        """Crash at each line of the user's own code, which is the quickest way to cover a program."""
        baseline = self._table.space.baseline
        # With members, these runs are slow, and mostly repeat the crashes at the distinct requests.
        repeats_requests = baseline.has_members and self.has_requests and not baseline.uses_files
        if self._sweeps and not repeats_requests:
            yield from _crashes_at_lines(*self._sweeps[0], required)

    def further_requests(self, allowance: Allowance, required: int) -> Iterator[Step]:
        """Look for other orders of writes, and aim at the requests of all runs so far."""
        requests = self._table.requests
        # A shorter search needs its runs for faults.
        if self._table.budget.runs_max > self._table.space.shard.part_of(OTHER_SEEDS):
            yield Step(requests.other_seeds(), allowance, _OTHER_SEEDS_SHARE, required)
        yield Step(requests.at_all_baselines(self.attempts), allowance, required=required)

    def further_file_faults(
        self, for_requests: Allowance, required: int, required_calls: int
    ) -> Iterator[Step]:
        """Make the other crashes, and then the failing file calls."""
        # The crashes get their share of what the requests have not used.
        unused_by_requests = max(self.request_fraction - for_requests.spent, 0.0)
        file_fraction = self._file_fraction + unused_by_requests * self._file_share()
        self._divide_among_sweeps(file_fraction)
        for index, (sweep, allowance) in enumerate(self._sweeps):
            if index > 0:  # the first sweep has had its turn at the lines
                yield from _crashes_at_lines(sweep, allowance, required)
            yield Step(sweep.at_other_points(), allowance, _SINGLE_CRASH_SHARE)
            yield Step(sweep.during_recoveries(), allowance)
            yield Step(sweep.at_other_points(), allowance)
            sweep.report_second_crashes()
        # The failing calls get whatever the crashes have not used.
        unused_by_crashes = file_fraction - sum(allowance.spent for _, allowance in self._sweeps)
        for_calls = Allowance(self._table.budget, unused_by_crashes)
        yield Step(self._failing_calls, for_calls, required=min(self._lines_with_calls, required_calls))

    def revealed_requests(self, allowance: Allowance, required: int) -> Step:
        """Aim at the requests that the random runs have revealed. Required runs may outlast the stage."""
        source = self._table.requests.at_all_baselines(self.attempts)
        return Step(source, allowance, required=required, ends_at=inf if required else self.end)

    def _file_share(self) -> float:
        """Return the share that goes to crashes and failing calls, and not to random runs."""
        baseline = self._table.space.baseline
        if not baseline.uses_files:
            # No crash can leave a file half updated, so further crashes have little to find.
            return _FILE_SHARE_WITHOUT_FILES
        # An attempt has only one or two crashes, but a bug in a protocol or between threads usually needs a
        # combination of faults. Such tests therefore get more random runs.
        if baseline.has_threads or self._table.points.has_sends:
            return _FILE_SHARE_CONCURRENT
        return _FILE_SHARE_SEQUENTIAL

    def _divide_among_sweeps(self, fraction: float) -> None:
        """Give the sweeps equal parts of a fraction of the budget, less the part for failing file calls."""
        if self._lines_with_calls:
            fraction *= 1 - _FAILED_CALL_SHARE
        for _, allowance in self._sweeps:
            allowance.fraction = fraction / len(self._sweeps)


def _crashes_at_lines(sweep: CrashSweep, allowance: Allowance, required: int) -> Iterator[Step]:
    if allowance.has_left():
        yield Step(sweep.after_last_file_calls(), allowance, required=inf)
    yield Step(sweep.at_each_line(), allowance, required=required)


def _choose_budget(space: SearchSpace, max_examples: int, seconds: float | None) -> SearchBudget:
    """Return the budget that the user has set. By default, a test with cheap, varied runs gets more."""
    if seconds is not None:
        return SearchBudget(runs=inf, seconds=seconds)
    # More runs help only if they differ: in the order of threads, or in where faults hit the I/O.
    has_io_and_faults = bool(space.kinds and space.baseline.activity)
    has_varied_runs = space.baseline.has_threads or has_io_and_faults
    # Runs with a cluster are too slow for the larger budget. A ``max_examples`` that equals Hypothesis's
    # default is taken to mean that the user has not set it.
    if has_varied_runs and not space.baseline.has_members and max_examples == _DEFAULT_MAX_EXAMPLES:
        return SearchBudget(
            runs=space.shard.part_of(_EXAMPLES_MAX),
            seconds=_SEARCH_CPU_SECONDS / space.shard.total,
            clock=cpu_seconds,
            runs_min=space.shard.part_of(_DEFAULT_MAX_EXAMPLES),
        )
    return SearchBudget(runs=space.shard.part_of(max_examples))
