"""Run the background conversion of old values (``rewrite``), one batch of values per log entry."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from ...world import Interrupted
from ..calls.call_log import UserCodeJob
from ..calls.crash_guard import CrashGuard
from ..calls.transaction import Outcome
from ..classes.definition import Definition
from ..deployment.rewrite import RewriteBatch, Rewriter
from .batch import Batch
from .entry import EntryBuilder

#: A batch of values that has failed, or that needs space in a full database, is retried after this many
#: seconds.
_RETRY_SECONDS: Final = 1.0
_NOT_CONVERTED: Final = "stored values of a state machine remain unconverted"


class RewriteRunner:
    """Runs the calls that each state machine's ``Rewriter`` prepares.

    Args:
        clock: Returns monotonic seconds, for metrics.
    """

    def __init__(self, entry: EntryBuilder, guard: CrashGuard, clock: Callable[[], float]) -> None:
        self._entry = entry
        self._guard = guard
        self._clock = clock

    def continue_rewrite(self, batch: Batch, definition: Definition, rewriter: Rewriter) -> UserCodeJob:
        """Convert some of the values that an earlier class has stored, if the next conversion is due.

        The conversions run as one call. This yields that call to the runner of user code, and receives its
        outcome.
        """
        now = self._entry.time.elapsed
        due_time = rewriter.next_due()
        if due_time is None or due_time > now or batch.is_closed:
            return

        call = rewriter.next_batch(self._entry.scope(definition), self._guard)
        started_at = self._clock()
        outcome = yield call
        if call.is_given_up:
            error = rewriter.give_up(call)
            batch.log.record_error(_NOT_CONVERTED, call.name, error)
        else:
            self._finish_rewrite_batch(batch, rewriter, call, outcome, started_at)

    def _finish_rewrite_batch(
        self,
        batch: Batch,
        rewriter: Rewriter,
        call: RewriteBatch,
        outcome: Outcome | Interrupted,
        started_at: float,
    ) -> None:
        """Add the values that ``call`` has converted to the entry, and schedule the rest of the rewrite.

        If a conversion hangs, the whole call times out, and it is unknown which value was at fault. The
        rewrite then continues with one value per call. When such a call fails too, its value is skipped.
        """
        has_single_value = call.values_max == 1
        has_found_faulty_value = has_single_value and _has_run_and_failed(outcome)
        if has_found_faulty_value:
            failure = batch.log.log_and_return_failure(call, outcome)
            assert failure is not None
            # Replace the failure by a successful outcome that leaves the value unconverted and moves on.
            outcome = call.skip_value(failure.message)
        elif isinstance(outcome, Outcome) and outcome.failure is None:
            batch.log.record_bug(call, outcome)  # a conversion that only raises does not fail the call

        failure = self._entry.add_call(batch, call, outcome)
        if failure is not None:  # the call has failed, or the database is full; nothing was written
            rewriter.retry_with_one_value(at=self._entry.time.elapsed + _RETRY_SECONDS)
            return
        assert isinstance(outcome, Outcome)
        # The number of values whose conversion has raised is reported after the last value.
        conversion_error = rewriter.record_success(call, outcome, seconds=self._clock() - started_at)
        if conversion_error:
            batch.log.record_error(_NOT_CONVERTED, call.name, conversion_error)


def _has_run_and_failed(outcome: Outcome | Interrupted) -> bool:
    """Return whether user code has started and then raised an exception or was interrupted."""
    if isinstance(outcome, Interrupted):
        return outcome.has_run
    return outcome.failure is not None
