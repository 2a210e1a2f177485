"""Report a failure in a few lines as soon as it is found, because the full report may never come.

Shrinking can take minutes. Meanwhile, Ctrl-C or a time limit may end the process, the latter even without an
exception. So the lines bypass pytest's capture, like the progress line.
"""

from __future__ import annotations

import signal
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager

from tercet.net.common.exception_groups import only_leaf

from .failure_report import error_headline, format_fault_count
from .plan import TestPlan
from .progress_line import ProgressLine
from .runs import SimulationResult


@contextmanager
def sigterm_as_interrupt() -> Iterator[None]:
    """Let SIGTERM, with which CI ends a job, raise ``KeyboardInterrupt``, unless it has a handler."""
    is_main_thread = threading.current_thread() is threading.main_thread()
    if not is_main_thread or signal.getsignal(signal.SIGTERM) is not signal.SIG_DFL:
        yield
        return
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        yield
    finally:
        if signal.getsignal(signal.SIGTERM) is signal.default_int_handler:  # a fixture may have set its own
            signal.signal(signal.SIGTERM, signal.SIG_DFL)


class EarlyReport:
    """Prints the failures of one search, and remembers the smallest run for an interruption.

    Args:
        replay_command: Returns the shell command that replays a plan.
        example: The arguments from ``@given`` by name, which a plan does not include.
        prints_failures: False leaves out the lines for a new failure.
    """

    def __init__(
        self,
        test_name: str,
        progress: ProgressLine,
        replay_command: Callable[[TestPlan], str],
        example: Mapping[str, object],
        *,
        prints_failures: bool,
    ) -> None:
        self._test_name = test_name
        self._progress = progress
        self._replay_command = replay_command
        self._example = example
        self._prints_failures = prints_failures
        #: The latest run that was found or that shrinking has adopted. None until a run has failed.
        self._smallest: SimulationResult | None = None
        progress.detail = ""  # an earlier example may have left its own

    def add_failure(self, failure: SimulationResult) -> None:
        """Print a run that has just failed."""
        self._smallest = failure
        if self._prints_failures:
            self._progress.print(self._describe(failure, "found a failure"))

    def add_smaller(self, smaller: SimulationResult) -> None:
        """Remember a run that shrinking has adopted, and show its plan with the progress."""
        self._smallest = smaller
        self._progress.detail = f"smallest so far: '{smaller.plan}'"

    def report_interruption(self, interruption: BaseException) -> None:
        """Report the smallest failure, if there is one, when an error ends the test before its report."""
        if self._smallest is None:
            return
        text = self._describe(self._smallest, "was interrupted after a failure")
        # After Ctrl-C, pytest would print a note next to these lines, and pytest-xdist would not show it.
        if not isinstance(interruption, KeyboardInterrupt):
            interruption.add_note(text)
        self._progress.print(text)

    def _describe(self, failure: SimulationResult, event: str) -> str:
        assert failure.error is not None
        headline = error_headline(only_leaf(failure.error))
        lines = [f"{self._test_name} {event} {format_fault_count(failure.timeline)}: {headline}"]
        lines += [f"  {name}={value!r}" for name, value in self._example.items()]
        lines.append(f"  {self._replay_command(failure.plan)}")
        return "\n".join(lines)
