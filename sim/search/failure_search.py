"""Search for a failure of one test or example, and shrink it.

This is what surrounds the loop of ``search``: the stored plan of the last failure, the failures that a search
with a time limit collects, and the test whose runs were all discarded.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Hashable
from time import monotonic
from typing import NoReturn

import hypothesis
from hypothesis import reject
from hypothesis.errors import Unsatisfiable

from ..host_os.isolation.watchdog import RunStopped
from .distinct_failures import DistinctFailures, error_signature
from .early_report import EarlyReport
from .hypothesis_calls import is_called_by_given, is_reported
from .last_failure import LastFailure
from .plan import TestPlan
from .runner import Runner
from .runs import SimulationResult
from .search import Search
from .shrinking import error_type, shrink
from .tables import Table

__tracebackhide__ = True  # pytest shows only the test's frames

#: The real seconds after which shrinking stops a run. That is twice the CPU time that shrinking may use.
_SHRINK_SECONDS_MAX = 120.0


class FailureSearch:
    """The search of one table. Each of its public methods returns the shrunk failure, or None.

    Args:
        early: Receives each failure as soon as it is found, and each smaller one that shrinking finds.
        last_failure: If given, its plan is tried first, and it receives each failure.
        failures: If given, it receives the failures, and the search goes on to the end of its budget.
    """

    def __init__(
        self,
        table: Table,
        runner: Runner,
        early: EarlyReport,
        last_failure: LastFailure | None = None,
        failures: DistinctFailures | None = None,
    ) -> None:
        self._table = table
        self._runner = runner
        self._early = early
        self._last_failure = last_failure or LastFailure(hypothesis.settings(database=None), key="")
        self._failures = failures
        self._search = Search(table, runner.run_plan, runner.expect, self._report_failure)
        #: The plan of the last failure, if an earlier search has shrunk it.
        self._shrunk_plan: TestPlan | None = None
        self._runs_before = table.summary.runs

    def run_without_seeds(self, *, may_shrink: bool) -> SimulationResult | None:
        """Make a search that has no fixed seeds.

        Raises:
            RunStopped: A run has not ended in time. With ``failures``, the summary reports that instead.
        """
        try:
            failure = self._find_failure()
            if failure is not None:
                return self._shrink(failure) if may_shrink else failure
            self._require_accepted_run()
        except RunStopped as stopped:
            if self._failures is None:
                raise
            self._table.summary.stopped_run = str(stopped)
        return self._first_collected_failure(may_shrink=may_shrink)

    def run_with_seeds(self) -> SimulationResult | None:
        """Make a search with fixed seeds. Raise if ``hypothesis.assume`` has discarded every run."""
        return self._conclude(self._find_failure())

    def run_for_example(self, failing_plans: Collection[TestPlan]) -> SimulationResult | None:
        """Like ``run_with_seeds``. Other examples of ``@given`` have failed with ``failing_plans``."""
        failure = self._search.find_failure()
        if failure is None or failure.plan not in failing_plans:
            return self._conclude(failure)
        # The plan was shrunk for a larger example. Shrinking it for each smaller one would be slow.
        # Hypothesis distinguishes errors by their lines, so the last example must keep its own.
        is_last = is_reported() and not failure.has_drawn
        return self._shrink(failure, error_key=error_signature) if is_last else failure

    def _find_failure(self) -> SimulationResult | None:
        self._runner.progress.outlook = self._search.outlook
        return self._retry_last_failure() or self._search.find_failure()

    def _retry_last_failure(self) -> SimulationResult | None:
        """Run the plan of the last failure, if there is one. Return the run if it ends the search."""
        stored = self._last_failure.load()
        if stored is None:
            return None
        plan, is_shrunk = stored
        result = self._runner.run_plan(plan)
        if result.error is None:  # it does not count, so that no earlier search changes the summary
            self._last_failure.clear()
            return None
        self._table.summary.add_run(result, "earlier failures")
        self._shrunk_plan = plan if is_shrunk else None
        return result if self._report_failure(result) else None

    def _report_failure(self, result: SimulationResult) -> bool:
        """Store and announce a failing run, unless an equal one is known. Return whether to stop."""
        is_new = self._failures is None or self._failures.add(result)
        if is_new:
            self._last_failure.save(result.plan, is_shrunk=False)  # Ctrl-C may end the shrinking
            self._early.add_failure(result)
        return self._failures is None

    def _first_collected_failure(self, *, may_shrink: bool) -> SimulationResult | None:
        """Return the first of the failures that the search has collected, or None if there are none.

        If ``may_shrink``, first shrink all of them in place, because the report also lists the others.
        """
        if self._failures is None or not self._failures.by_signature:
            return None
        failures = list(self._failures.by_signature.values())
        if may_shrink:
            for failure in failures:
                # The signature includes the line that raised the error. If only the types of errors were
                # compared, one failure could shrink into another.
                failure.result = self._shrink(failure.result, error_key=error_signature)
        return failures[0].result

    def _conclude(self, failure: SimulationResult | None) -> SimulationResult | None:
        """End a search with fixed seeds."""
        if failure is not None:
            # A run that has called ``data.draw`` cannot be shrunk: each attempt would draw other values.
            return failure if failure.has_drawn else self._shrink(failure)
        self._require_accepted_run()
        return None

    def _require_accepted_run(self) -> None:
        # The summary does not count discarded runs.
        if self._table.space.baseline.is_rejected and self._table.summary.runs == self._runs_before:
            _reject_unchecked_test()

    def _shrink(
        self, failure: SimulationResult, error_key: Callable[[BaseException], Hashable] = error_type
    ) -> SimulationResult:
        """Announce that shrinking begins, and return the shrunk failure. See ``shrink``."""
        if failure.plan != self._shrunk_plan:
            self._runner.progress.enter_phase("shrinking")
            self._runner.stop_at = monotonic() + _SHRINK_SECONDS_MAX
            failure = shrink(
                self._runner.run_plan,
                failure,
                error_key,
                kinds=self._table.space.kinds,
                on_smaller=self._early.add_smaller,
                expect=self._runner.expect,
            )
        self._last_failure.save(failure.plan, is_shrunk=True)
        return failure


def _reject_unchecked_test() -> NoReturn:
    """Keep a test from passing if all of its runs were discarded, because it has then checked nothing."""
    if is_called_by_given():
        reject()  # raises, so that ``@given`` discards the current example and tries another one
    raise Unsatisfiable("assume() discarded the test's run in every world, or a history had nothing to check")
