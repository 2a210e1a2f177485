"""Execute a simulated test: run its set-up, search or replay, and raise a failure with its report."""

from __future__ import annotations

import gc
import os
import sys
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from math import inf
from pathlib import Path
from tempfile import TemporaryDirectory
from time import monotonic
from typing import Any, NoReturn

import hypothesis
from hypothesis import Phase

from ..engine.interrupts import remember_interrupts
from ..host_os.isolation.watchdog import RunStopped
from .budget import TimeIsUp
from .distinct_failures import DistinctFailures
from .earlier_runs import StateLeaked, find_leak
from .early_report import EarlyReport, sigterm_as_interrupt
from .examples import Examples
from .failure_report import format_failure_list
from .failure_search import FailureSearch
from .hypothesis_calls import freeze_heap, is_called_by_given
from .invocation import DecoratedTest, Invocation
from .plan import TestPlan, read_plan
from .progress_line import STANDARD_ERROR, ProgressLine
from .random_plans import HypothesisOptions
from .reproduction import error_with_report, replay_plan, set_up_error_with_report, trim_traceback
from .runner import Runner
from .runs import SimulationResult
from .sometimes import NeverReached, SituationCounts
from .summary import Summary, describe_retried_errors
from .tables import DefaultTable, QuickTable, SeedsTable, has_writes

__tracebackhide__ = True  # pytest shows only the test's frames

#: If this environment variable is not empty, every run checks the members. Tercet's own tests set it.
CHECK_MEMBERS_VARIABLE = "TERCET_CHECK_MEMBERS"
#: If ``assume`` discards the run without faults, seeds up to this one are tried instead.
_BASELINE_SEED_MAX = 20
#: A run that is in progress when the time of a search is up may go on for this many real seconds.
_GRACE_SECONDS = 5.0
_SEARCH_SECONDS_MIN = 0.001
_STOPPED_RUN_ADVICE = (
    "The test has no verdict. If the run is only slow, allow more time with --tercet-seconds. If its virtual"
    " time hardly advances, a program polls too often. The replay command has no limit, and Ctrl-C ends it."
)
_SOMETIMES_NEEDS_PLUGIN = (
    "with @given, only Tercet's pytest plugin sees the last example, and so can check the argument sometimes;"
    " put @given directly above simulate, and let pytest collect that test"
)


class Execution:
    """One invocation of a test in progress. With ``@given``, ``run`` is called for each example."""

    def __init__(self, test: DecoratedTest, invocation: Invocation) -> None:
        self.test = test
        self.invocation = invocation
        #: With ``collects_summary``, what the searches have covered.
        self.summary = self._create_summary()
        self.examples = Examples(test, invocation)
        #: The real ``time.monotonic()`` at which ``search_seconds`` are up. None until the test has started.
        self.search_ends_at: float | None = None
        #: A run has failed, so the time limit must no longer end the test.
        self.has_failed = False
        #: The progress line of the latest call, if pytest provides none.
        self._progress_without_plugin: ProgressLine | None = None

    def run(self, arguments: dict[str, Any], settings: hypothesis.settings, seed: object) -> None:
        """Execute the decorated test: run its set-up, and then search for a failure or replay one.

        A failure is raised as the test's own error, with the report in its notes.

        Args:
            arguments: The test's fixtures and generated values, by name.
            settings: The user's settings for Hypothesis, such as the number of examples.
            seed: The argument of ``@hypothesis.seed``, or None.
        """
        if self.test.required_situations and is_called_by_given() and not self.invocation.generated_names:
            raise TypeError(_SOMETIMES_NEEDS_PLUGIN)
        session = self.invocation.session
        runner_class = Runner if session is None else session.runner_class
        with self._server_directory() as directory:
            runner = runner_class(
                test=self.test.function,
                set_up_function=self.test.set_up_function,
                world_config=self.test.world_config,
                arguments=arguments,
                generated_names=self.invocation.generated_names,
                session=session,
                directory=directory,
                progress=self._progress_line(),
            )
            runner.prepare()
            self._apply_time_limit(runner)
            summary = self.summary if self.invocation.collects_summary else self._create_summary()
            # The test's own ``@seed`` takes precedence over the option ``--hypothesis-seed``.
            seed = self.invocation.command_line_seed if seed is None else seed
            options = HypothesisOptions(settings, self.invocation.name, seed)
            try:
                with sigterm_as_interrupt(), remember_interrupts(), _frozen_heap():
                    _run_set_up(runner)
                    self._search_and_report(runner, options, summary, arguments)
            except KeyboardInterrupt:
                self._report_interrupt(runner, summary)
                raise
            except RunStopped as stopped:
                # The time limit has interrupted a further example, after earlier runs have passed. The test
                # then passes, and its summary names the stopped run. In any other case it has no verdict.
                if self._may_end_between_examples():
                    self.summary.stopped_run = str(stopped)
                    raise TimeIsUp from None
                stopped.add_note(_STOPPED_RUN_ADVICE)
                raise stopped.with_traceback(None) from None

    def _report_interrupt(self, runner: Runner, summary: Summary) -> None:
        """Print what the search has covered until Ctrl-C, and the commands that replay its latest runs."""
        progress = runner.progress
        replay_command = self.invocation.replay_command
        headline = f"{self.invocation.name} was interrupted {progress.run_status}".rstrip()
        progress.print(f"{headline}\nThe search covered: {summary}")
        # In later phases, the command of the failure is the one to replay.
        if runner.plan_in_progress is not None and progress.phase == "searching":
            progress.print(f"The run in progress: {replay_command(runner.plan_in_progress)}")
            for plan in runner.failures_of_workers():
                progress.print(f"A worker has found a failure: {replay_command(plan)}")

    def _progress_line(self) -> ProgressLine:
        """Return the plugin's progress line, or else one on standard error that all examples share."""
        if self.invocation.session is not None:
            return self.invocation.session.progress
        if self._progress_without_plugin is None or not is_called_by_given():
            self._progress_without_plugin = ProgressLine(STANDARD_ERROR, self.invocation.name)
        return self._progress_without_plugin

    def _apply_time_limit(self, runner: Runner) -> None:
        """Set the time at which the runner stops its runs.

        A replay has no limit. Once an example has failed, the time limit of the search no longer applies, so
        that Hypothesis can shrink its data.

        Raises:
            TimeIsUp: This is a further example of ``@given``, for which no time is left.
        """
        if self.invocation.is_replay:
            runner.stop_at = inf
        elif self.invocation.search_seconds is not None and not self.has_failed:
            # With ``@given``, the first example starts the clock for all of them.
            if self.search_ends_at is None:
                self.search_ends_at = monotonic() + self.invocation.search_seconds
            if monotonic() > self.search_ends_at and self._may_end_between_examples():
                raise TimeIsUp
            runner.stop_at = self.search_ends_at + _GRACE_SECONDS

    def _may_end_between_examples(self) -> bool:
        """Return whether the plugin may end a test with ``@given`` and a time limit now, as passed."""
        has_passing_runs = self.summary.runs > 0
        has_time_limit = self.invocation.search_seconds is not None
        return is_called_by_given() and has_time_limit and has_passing_runs and not self.has_failed

    def _server_directory(self) -> AbstractContextManager[Path | None]:
        """Return a context manager that provides a real directory for the data of servers such as PostgreSQL.

        It provides None if this process does not start such servers.
        """
        # Under pytest, the test has a session. Its directory is None except in the fork server, because only
        # that process starts such servers.
        if self.invocation.session is not None:
            return nullcontext(self.invocation.session.directory)
        if self.test.world_config.servers:
            return _temporary_directory()
        return nullcontext()

    def _create_early_report(self, runner: Runner, arguments: Mapping[str, object]) -> EarlyReport:
        """Return the object that prints this call's failures before they are shrunk."""
        example = {name: arguments[name] for name in self.invocation.generated_names}
        # Many further examples fail while Hypothesis shrinks their data.
        is_further_example = is_called_by_given() and self.has_failed
        return EarlyReport(
            self.invocation.name,
            runner.progress,
            self.invocation.replay_command,
            example,
            prints_failures=not is_further_example,
        )

    def _search_and_report(
        self, runner: Runner, options: HypothesisOptions, summary: Summary, arguments: dict[str, Any]
    ) -> None:
        """Search for a failure. Return if there is none, and otherwise raise its error with the report."""
        early = self._create_early_report(runner, arguments)
        runner.progress.enter_phase("searching")
        runner.checks_members = self._checks_members_in_every_run()
        failures = DistinctFailures()  # only a search with a time limit goes on after its first failure
        try:
            failure = self._find_failure(runner, options, summary, failures, early)
        except BaseException as interruption:  # such as Ctrl-C, or a program that hangs
            self._add_known_failures(interruption, failures, early)
            raise
        if failure is None:
            if not is_called_by_given():
                self._require_situations(summary)
            self._print_summary(summary)
            return
        if not self.invocation.needs_report:
            assert failure.error is not None
            raise failure.error
        self._raise_with_report(runner, failure, summary, failures, early)

    def _checks_members_in_every_run(self) -> bool:
        """Return False if the members are checked only in the run for the report of a failure."""
        # With ``@given``, the report may not be able to repeat the failing run; see ``reproduction``.
        return (
            self.invocation.is_replay or is_called_by_given() or bool(os.environ.get(CHECK_MEMBERS_VARIABLE))
        )

    def _raise_with_report(
        self,
        runner: Runner,
        failure: SimulationResult,
        summary: Summary,
        failures: DistinctFailures,
        early: EarlyReport,
    ) -> NoReturn:
        """Raise the error of a failing run with the report in its notes, or ``StateLeaked`` from that error.

        Args:
            failures: All failures that a search with a time limit has collected.
        """
        runner.progress.enter_phase("reporting")
        self.has_failed = True
        runner.checks_members = True  # the run for the report decides whether Tercet is to blame
        if not self.invocation.is_replay:
            runner.stop_at = None  # the report repeats a run that is known to end
        try:
            error = error_with_report(runner, self.test.world_config, self.invocation, failure)
            # The runs may share one interpreter, so the real cause may be state that an earlier run has left,
            # such as a global variable. In that case, report the leak, and chain the failure to it.
            leak = self._find_leaked_state(runner, failure, summary)
        except BaseException as interruption:  # both steps repeat the run
            self._add_known_failures(interruption, failures, early)
            raise
        self._note_collected_failures(failures, error)
        if retried := failure.retried_errors():
            error.add_note(f"In this run, {describe_retried_errors(retried)}")
        if summary.stopped_run is not None:
            error.add_note(f"Also, {summary.stopped_run}")
        error = error.with_traceback(trim_traceback(error))
        if leak is not None:
            raise leak from error
        raise error

    def _add_known_failures(
        self, interruption: BaseException, failures: DistinctFailures, early: EarlyReport
    ) -> None:
        """Add the failures found so far to an error that prevents their report, so that they are not lost."""
        self._note_collected_failures(failures, interruption)
        early.report_interruption(interruption)

    def _create_summary(self) -> Summary:
        """Return a summary without runs that knows which situations the test requires."""
        summary = Summary()
        summary.situations = SituationCounts(self.test.required_situations)
        return summary

    def check_all_examples(self) -> None:
        """After the last example of ``@given``, check what no single example has to satisfy.

        Raises:
            ValueError: No example has had one of the exempt hosts.
            NeverReached: No example has reached one of the required situations.
        """
        self.examples.conclude()
        self._require_situations(self.summary)

    def _require_situations(self, summary: Summary) -> None:
        """Raise ``NeverReached`` if the search has missed a situation that the test requires."""
        # A replay is no search. A shard makes only a part of one, so the plugin adds up the shards' counts.
        # The summary of a quick verdict shows the missing situations.
        is_whole_search = not self.invocation.is_replay and self.invocation.shard.total == 1
        if is_whole_search and not summary.is_quick and summary.situations.missing:
            message = summary.situations.describe_failure(summary.runs, has_faults=self.test.has_faults)
            raise NeverReached(f"{message}\nThe search covered: {summary}")

    def _print_summary(self, summary: Summary) -> None:
        """Print what a passing search has covered, unless the pytest plugin does that."""
        # With ``@given``, there would be a line for each example.
        if not self.invocation.collects_summary and not is_called_by_given():
            print(f"{self.invocation.name} passed: {summary}", file=sys.stderr)

    def _find_leaked_state(
        self, runner: Runner, failure: SimulationResult, summary: Summary
    ) -> StateLeaked | None:
        """Return an error if the failure comes from state that an earlier run has left in this interpreter.

        Return None if nothing suggests that.
        """
        # A replay is the only run in its interpreter, and so is each run in a child of the fork server.
        is_forked = self.invocation.hash_seed_of_forks is not None
        if self.invocation.is_replay or is_forked:
            return None
        # The check repeats the run in a new interpreter, where ``@given`` would generate other arguments.
        if is_called_by_given():
            return None
        has_first_run_passed = summary.runs > 0  # the summary does not count a first run that fails
        command = None if self.invocation.session is None else self.invocation.session.command
        return find_leak(failure, has_first_run_passed, runner.run_plan, command)

    def _note_collected_failures(self, failures: DistinctFailures, error: BaseException) -> None:
        """Add the failures of a long search to the error that ends the test."""
        if failures.by_signature:
            note = format_failure_list(list(failures.by_signature.values()), self.invocation.replay_command)
            error.add_note(note)

    def _find_failure(
        self,
        runner: Runner,
        options: HypothesisOptions,
        summary: Summary,
        failures: DistinctFailures,
        early: EarlyReport,
    ) -> SimulationResult | None:
        """Make the replay or the search that the options select. Return a failing run, or None.

        Args:
            summary: Receives the runs.
            failures: Receives all failures if the search has a time limit, and so goes on after the first.
        """
        if self.invocation.replay_plan_text is not None:
            plan = read_plan(self.invocation.replay_plan_text)
            return replay_plan(runner, self.test.world_config, plan, summary)
        baseline = _run_baseline(runner)
        if baseline.error is not None:
            early.add_failure(baseline)
            return baseline
        summary.add_run(baseline)
        if is_called_by_given():
            return self.examples.search(runner, baseline, options.settings, summary, early)
        if not baseline.is_rejected:  # a discarded run may have stopped before it created its hosts
            self.test.require_known_exempt_hosts(self.test.program_hosts(baseline))
        space = self.test.search_space(baseline, self.invocation.shard)
        targets = (sorted(baseline.hosts), baseline.has_members)
        last_failure = self.invocation.last_failure(self.test, options.settings, targets)
        may_shrink = Phase.shrink in options.settings.phases
        # A time limit from the command line overrides the test's list of seeds.
        if self.search_ends_at is not None:
            # The set-up and the baseline have used some of the time.
            seconds_left = max(self.search_ends_at - monotonic(), _SEARCH_SECONDS_MIN)
            table = DefaultTable(space, summary, options, seconds_left)
            search = FailureSearch(table, runner, early, last_failure, failures)
            return search.run_without_seeds(may_shrink=may_shrink)
        if self.invocation.is_quick and has_writes(space):
            search = FailureSearch(QuickTable(space, summary), runner, early, last_failure)
            if baseline.is_rejected:  # this raises if all further runs are discarded too
                return search.run_with_seeds()
            return search.run_without_seeds(may_shrink=may_shrink)
        if self.test.seeds is not None:
            seeds_table = SeedsTable(space, summary, self.test.seeds)
            return FailureSearch(seeds_table, runner, early, last_failure).run_with_seeds()
        search = FailureSearch(DefaultTable(space, summary, options), runner, early, last_failure)
        return search.run_without_seeds(may_shrink=may_shrink)


@contextmanager
def _frozen_heap() -> Iterator[None]:
    """Exempt the existing objects from garbage collection in the body, which makes the runs of a test.

    Every few runs cause a full collection, which would spend most of its time on the imported modules.
    """
    if is_called_by_given():  # the few runs of one example would not repay the final collection
        yield
        return
    freeze_heap()
    try:
        yield
    finally:
        # Otherwise the next search would freeze this one's garbage, and a session would grow without bound.
        gc.collect()
        gc.unfreeze()


@contextmanager
def _temporary_directory() -> Iterator[Path]:
    with TemporaryDirectory(prefix="tercet-") as name:
        yield Path(name)


def _run_baseline(runner: Runner) -> SimulationResult:
    """Run the test without faults, with seed 0. If ``hypothesis.assume`` discards the run, try more seeds."""
    baseline = runner.run_plan(TestPlan(seed=0))
    # With ``@given``, the example's data is the likely reason for a discard, so other seeds would not help.
    if is_called_by_given():
        return baseline
    # A discarded run may have stopped early, and would not show the test's duration.
    while baseline.is_rejected and baseline.plan.seed < _BASELINE_SEED_MAX:
        baseline = runner.run_plan(TestPlan(seed=baseline.plan.seed + 1))
    return baseline


def _run_set_up(runner: Runner) -> None:
    """Run the test's set-up function, if it has one. If that fails, raise its error with a report."""
    failed_set_up = runner.run_set_up()
    if failed_set_up is not None:
        runner.show_output(failed_set_up)
        raise set_up_error_with_report(failed_set_up)
