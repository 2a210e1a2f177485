"""The sources of the random runs. Their choices come from fixed seeds or from Hypothesis."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import cache, partial, wraps
from itertools import count
from math import ceil
from secrets import token_hex
from typing import Final, NamedTuple

import hypothesis
from hypothesis import HealthCheck, Phase, Verbosity, given, reject, settings
from hypothesis import strategies as st

from ..engine.seeds import stream
from ..faults.catalog import Schedule
from .budget import Until
from .hypothesis_calls import draw_integer, outside_current_example, target_coverage, target_scores
from .placement import DrawnRandom, FaultPlacer
from .plan import TestPlan, choose_preemption
from .runs import SimulationResult
from .sources import Proposal, Source
from .space import SearchSpace
from .stages import Stage, is_power_cut

RANDOM: Final = "random"  # the name of these sources
_SEED_MAX: Final = 2**32 - 1
_BATCH_RUNS_MAX: Final = 2000


class HypothesisOptions(NamedTuple):
    """How the user has configured Hypothesis for a test."""

    settings: settings
    name: str  # identifies the test in Hypothesis's database
    seed: object = None  # the argument of ``hypothesis.seed``, or None


class RandomPlans:
    """Generates the random plans of one stage."""

    def __init__(self, space: SearchSpace, stage: Stage, long_ms: int) -> None:
        self.space = space
        self._stage = stage
        self._long_ms = long_ms
        self._batch_numbers = count()

    def of_seeds(self, seeds: Iterable[int]) -> Iterator[TestPlan]:
        """Yield one plan for each seed."""
        placer = self._create_placer()
        for seed in seeds:
            schedule = placer.generate_schedule(stream(seed, "schedule"))
            uses_pct = seed % 2 == 1  # half of the runs schedule their tasks by random priorities
            yield self._plan(placer, schedule, seed, pct=uses_pct)

    def strategy(self) -> st.SearchStrategy[TestPlan]:
        """Return a Hypothesis strategy that generates the plans."""
        placer = self._create_placer()

        @st.composite
        def plans(draw: st.DrawFn) -> TestPlan:
            # Hypothesis often completes the first choices of an example with the simplest ones. If the seed
            # came first, about 30 runs would have the simplest schedule.
            schedule = placer.generate_schedule(DrawnRandom(draw_integer))
            seed = draw(st.integers(0, _SEED_MAX))
            pct = draw(st.booleans())
            return self._plan(placer, schedule, seed, pct=pct)

        return plans()

    def next_batch_id(self) -> str:
        """Return a name that no other batch of Hypothesis's runs has in this search."""
        return f"{self._stage.name}/{self.space.shard.number}/{next(self._batch_numbers)}"

    def _create_placer(self) -> FaultPlacer:
        return FaultPlacer(
            self.space.baseline,
            self._stage.kinds,
            self.space.members,
            loses_writes=is_power_cut(self._stage.crash_kind),
            longest_fault_seconds=self.space.longest_fault_seconds,
        )

    def _plan(self, placer: FaultPlacer, schedule: Schedule, seed: int, *, pct: bool) -> TestPlan:
        """Return the plan of a random run.

        Args:
            schedule: Its faults, from ``placer``.
            seed: The seed of the run. It also decides where threads are preempted.
            pct: Whether the run schedules its tasks by random priorities.
        """
        # A preemption that takes virtual time acts like a fault, so it needs a test that allows faults.
        allows_faults = bool(self.space.kinds)
        preemption_rng = stream(seed, "preemption")
        preempt = choose_preemption(preemption_rng, self._stage.kinds, may_delay=allows_faults)
        schedule = placer.maybe_lengthen_fault(schedule, seed, self._long_ms)
        schedule = placer.maybe_add_dns_fault(schedule, seed)
        return TestPlan(
            seed=seed, schedule=schedule, pct=pct, preempt=preempt, file_system=self._stage.file_system
        )


class _TurnEnded(BaseException):
    """Stops Hypothesis, which has no time limit of its own, without counting as a failure."""


class _SearchAborted(BaseException):
    """Carries an error that ends the search past Hypothesis, which would blame the plan and repeat it."""

    def __init__(self, error: BaseException) -> None:
        self.error = error


class _Verdict(NamedTuple):
    """The outcome of the run of one plan, for Hypothesis."""

    is_rejected: bool
    scores: dict[str, float]  # for ``hypothesis.target``, by label
    coverage: frozenset[str]
    error: BaseException | None


class GeneratedPlans(Source):
    """Offers the plans that Hypothesis generates, until ``limit`` is reached.

    Hypothesis cannot be asked for its next example. It calls a function with each one, and chooses further
    ones by the outcome. So this source makes the search's calls from within that function.

    Hypothesis keeps every example in memory. So a turn is divided into *batches*, which each start it anew.
    """

    def __init__(self, plans: RandomPlans, options: HypothesisOptions, limit: Until) -> None:
        super().__init__(RANDOM)
        self._plans = plans
        self._options = options
        self._limit = limit
        #: The plan of the current example, and whether the search has taken it.
        self._offered: TestPlan | None = None
        self._is_taken = False
        #: Returns the plans that the current batch has if all of them pass without a score.
        self._list_batch: Callable[[], list[TestPlan]] = list
        #: The outcomes of the current batch.
        self._verdicts: dict[TestPlan, _Verdict] = {}
        self._has_turn_ended = False

    def upcoming(self) -> Iterator[Proposal]:
        offered = self._offered
        if offered is not None and not self._is_taken:
            yield Proposal(offered)
        batch = self._list_batch()
        if (
            offered is not None and offered in batch
        ):  # otherwise the outcomes have steered Hypothesis elsewhere
            yield from map(Proposal, batch[batch.index(offered) + 1 :])

    def take(self, proposal: Proposal) -> None:
        self._is_taken = True

    def observe(self, proposal: Proposal, result: SimulationResult) -> None:
        # Steering makes each plan depend on the runs before it, so that no worker can start it early. That
        # costs nothing only if the test itself already steers with ``target``.
        coverage = result.coverage if result.scores else frozenset()
        self._verdicts[proposal.plan] = _Verdict(result.is_rejected, result.scores, coverage, result.error)

    def take_turn(self, make_next_run: Callable[[], bool]) -> None:
        budget = self._limit.budget
        while self._limit.has_left() and not self._has_turn_ended:
            runs_before = budget.runs_made
            self._run_batch(self.create_test(make_next_run))
            # The settings may exclude Hypothesis's phase that generates examples. A batch then makes no runs,
            # and this loop would never end.
            if budget.runs_made == runs_before:
                break

    def create_test(self, make_next_run: Callable[[], bool]) -> Callable[[TestPlan], None]:
        """Return the function that Hypothesis calls with each plan of a batch. It raises the run's error.

        The outcome of the function depends only on the plan, because Hypothesis may repeat an example at any
        time. A plan is run only once, so that also holds for a test that is not deterministic. When the turn
        has ended, a new plan stops Hypothesis instead, and has no outcome.
        """
        self._verdicts = {}

        def test(plan: TestPlan) -> None:
            """Run a plan unless its verdict is known, pass its scores to Hypothesis, and raise its error."""
            if plan not in self._verdicts:
                self._offer(plan, make_next_run)
            verdict = self._verdicts[plan]
            if verdict.is_rejected:
                reject()
            target_scores(verdict.scores)
            if self._plans.space.baseline.has_members:  # other programs have no coverage marks
                target_coverage(verdict.coverage)
            if verdict.error is not None:
                raise verdict.error

        return test

    def _offer(self, plan: TestPlan, make_next_run: Callable[[], bool]) -> None:
        """Let the search run a plan.

        Raises:
            _TurnEnded: The search has not run it.
            _SearchAborted: The run has no result, for example because a fixture could not be set up.
        """
        if self._limit.has_left() and not self._has_turn_ended:
            self._offered = plan
            self._is_taken = False
            try:
                self._has_turn_ended = not make_next_run()
            except BaseException as error:
                raise _SearchAborted(error) from None
        if plan not in self._verdicts:
            raise _TurnEnded

    def _run_batch(self, test: Callable[[TestPlan], None]) -> None:
        user_settings, name, user_seed = self._options
        # Each batch has its own database key and seed. With one fixed seed, all batches and shards would
        # generate the same runs.
        batch_id = self._plans.next_batch_id()
        key = f"{name}/{batch_id}"
        seed = None if user_seed is None else f"{user_seed}/{batch_id}"
        if seed is None and not user_settings.derandomize:
            seed = token_hex()  # the list of the batch needs the same one
        plans = self._plans.strategy()
        batch_settings = _batch_settings(user_settings, _batch_size(self._limit))
        self._list_batch = cache(partial(_list_plans, test, plans, batch_settings, key=key, seed=seed))
        run_batch = _as_hypothesis_test(test, plans, batch_settings, key=key, seed=seed)
        abort_error = None
        try:
            with suppress(_TurnEnded):
                run_batch()
        except _SearchAborted as aborted:
            abort_error = aborted.error
        except KeyboardInterrupt:
            raise
        except BaseException:  # ``pytest.fail`` raises no ``Exception``
            # Hypothesis re-raises the error of a failing run. Drop it, because the search has that run.
            if all(verdict.error is None for verdict in self._verdicts.values()):
                raise
        if abort_error is not None:  # raised outside the ``except`` block, so that it keeps its own context
            raise abort_error


def _list_plans(
    test: Callable[[TestPlan], None],
    plans: st.SearchStrategy[TestPlan],
    test_settings: settings,
    *,
    key: str,
    seed: str | None,
) -> list[TestPlan]:
    """Return the plans that ``_as_hypothesis_test`` generates if all of them pass without a score."""
    generated: dict[TestPlan, None] = {}

    @wraps(test)  # with ``derandomize``, Hypothesis derives its seed from the function
    def record(plan: TestPlan) -> None:
        generated[plan] = None

    without_effects = settings(test_settings, database=None, verbosity=Verbosity.quiet)
    if Phase.generate in test_settings.phases:
        with outside_current_example():
            _as_hypothesis_test(record, plans, without_effects, key=key, seed=seed)()
    return list(generated)


def _batch_size(limit: Until) -> int:
    """Return how many runs Hypothesis should generate to reach a limit; at least 1."""
    runs_left = limit.budget.runs_max * limit.end - limit.budget.runs_made
    # With a budget in seconds, ``runs_max`` is infinite, so the size of a batch needs its own limit.
    return max(ceil(min(runs_left, _BATCH_RUNS_MAX)), 1)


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


def _batch_settings(user_settings: settings, max_examples: int) -> settings:
    """Return settings without Hypothesis's shrinker and report, because ``simulate`` has its own."""
    adjusted = settings_for_simulations(user_settings)
    verbosity = user_settings.verbosity
    # Keep a higher verbosity, which the user has requested.
    if verbosity == Verbosity.normal:
        verbosity = Verbosity.quiet
    return settings(
        adjusted,
        max_examples=max_examples,
        phases=[phase for phase in adjusted.phases if phase is not Phase.shrink],
        report_multiple_bugs=False,
        print_blob=False,
        verbosity=verbosity,
    )


def settings_for_simulations(user_settings: settings) -> settings:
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
    return settings(
        user_settings, deadline=None, suppress_health_check=list(dict.fromkeys(checks)), phases=phases
    )
