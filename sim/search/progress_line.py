"""Show the progress of a search: as one redrawn line on a terminal, or as plain lines at growing intervals.

No thread draws it, because a thread would make a fixture's ``fork`` unsafe. The test's own thread does, while
it waits for the thread of a run or for the fork server. Thus ``sim.common.progress_bar`` does not fit.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from os import write  # a fixture may replace ``os.write`` with a mock
from time import monotonic
from typing import Final, NamedTuple

#: A test that ends sooner shows nothing.
_FIRST_DRAW_SECONDS: Final = 1.5
_REFRESH_SECONDS: Final = 0.25
#: Each plain line doubles the test's age, but the interval between two stays in this range.
_PLAIN_INTERVAL_SECONDS_MIN: Final = 10.0
_PLAIN_INTERVAL_SECONDS_MAX: Final = 300.0
#: Prints a text in the row below the cursor, because pytest's own row may be full. The escape codes move down
#: and up, which scrolls if there is no such row. They then save the cursor, clear that row, print the text
#: without wrapping it, and restore the cursor.
_PRINT_BELOW_CURSOR: Final = "\x1bD\x1bM\x1b7\x1bD\r\x1b[K\x1b[?7l{}\x1b[?7h\x1b8"


class ProgressOutput(NamedTuple):
    """Where progress is shown."""

    descriptor: int
    #: It is a terminal to which nothing else writes during a test, so one line can be redrawn.
    can_redraw: bool = False
    #: pytest may have left its own line unfinished.
    needs_line_break: bool = False
    #: Only the messages of ``ProgressLine.print`` are shown.
    is_quiet: bool = False


STANDARD_ERROR: Final = ProgressOutput(2)


class Outlook(NamedTuple):
    """The work that a search has left. ``Attempt.is_main`` defines the main faults."""

    runs_left: int = 0  # an estimate; 0 if there is none
    main_faults_made: int = 0
    main_faults: int = 0

    @property
    def has_covered_writes(self) -> bool:
        return 0 < self.main_faults == self.main_faults_made


class ProgressLine:
    """Shows the phase of a search, the number of its runs and their rate.

    Args:
        output: None shows nothing.
        test_name: Begins each plain line.
        clock: Returns real seconds.
    """

    def __init__(
        self, output: ProgressOutput | None, test_name: str, clock: Callable[[], float] = monotonic
    ) -> None:
        """Start the clock. Nothing is shown in the first ``_FIRST_DRAW_SECONDS``."""
        self._output = output
        self._test_name = test_name
        self._clock = clock
        self._started_at = clock()
        #: The earliest time of the next refresh.
        self._next_refresh_at = self._started_at + _FIRST_DRAW_SECONDS
        #: The output has text of this object.
        self._is_shown = False
        #: It has ended the line that pytest may have left unfinished.
        self._has_ended_line = False
        #: Follows the rate, such as the smallest failure so far. "" adds nothing.
        self.detail = ""
        #: Describes the run in progress; see ``describe_progress``. It is "" between two runs.
        self.run_status = ""
        #: The finished runs of all phases.
        self._runs = 0
        #: Such as "searching".
        self.phase = "starting"
        #: With ``@given``, the phases repeat for each example.
        self._past_phases: set[str] = set()
        #: Returns the state of the search. It is shown only in the phase "searching".
        self.outlook: Callable[[], Outlook] = Outlook
        #: The latest line has counted the main faults, so their end gets a line without delay.
        self._awaits_main_faults = False

    def enter_phase(self, phase: str) -> None:
        """Name the current phase. Once progress is shown, a new phase does not wait for the next interval."""
        self.phase = phase
        if self._is_shown and phase not in self._past_phases:
            # A phase that ends in a moment needs no line.
            self._next_refresh_at = min(self._next_refresh_at, self._clock() + _FIRST_DRAW_SECONDS)
        self._past_phases.add(phase)

    def add_run(self) -> None:
        """Count a run that has ended."""
        self._runs += 1
        if self._awaits_main_faults and self.outlook().has_covered_writes:
            self._next_refresh_at = self._clock()
        self.refresh()

    def refresh(self, run_status: str = "") -> None:
        """Show the progress, unless it was shown a moment ago or the test has only just begun.

        Call it only in the test's own thread, because the threads of a run cannot write to a real descriptor.
        """
        self.run_status = run_status
        if self._output is not None and self._clock() >= self._next_refresh_at:
            self._draw(self._output)

    def show_before_slow_step(self) -> None:
        """Show the progress now unless it has been shown, because no ``refresh`` will come for a while."""
        if self._output is not None and not self._is_shown:
            self._draw(self._output)

    def print(self, message: str) -> None:
        """Write whole lines now, which stay visible even if the process is killed in the next moment."""
        output = self._output
        if output is None:
            return
        # Erase the progress line, which is in the row that the message will use.
        if output.can_redraw and self._is_shown:
            _write_text(output, _PRINT_BELOW_CURSOR.format(""))
        _write_text(output, self._as_lines(output, message))

    def close(self) -> None:
        """Erase the line on a terminal, and show nothing afterward."""
        if self._output is not None and self._output.can_redraw and self._is_shown:
            _write_text(self._output, _PRINT_BELOW_CURSOR.format(""))
        self._output = None
        self.outlook = Outlook  # frees the search

    def _draw(self, output: ProgressOutput) -> None:
        """Redraw the line, or print a new one if the output cannot redraw, and plan the next refresh."""
        if output.is_quiet:
            return
        now = self._clock()
        seconds = now - self._started_at
        outlook = self.outlook() if self.phase == "searching" else Outlook()
        self._awaits_main_faults = outlook.main_faults_made < outlook.main_faults
        if output.can_redraw:
            text = _PRINT_BELOW_CURSOR.format(f"[{self._describe(seconds, outlook)}]")
            interval = _REFRESH_SECONDS
        else:
            text = self._as_lines(output, f"{self._test_name} [{self._describe(seconds, outlook)}]")
            interval = min(max(seconds, _PLAIN_INTERVAL_SECONDS_MIN), _PLAIN_INTERVAL_SECONDS_MAX)
        self._next_refresh_at = now + interval
        self._is_shown = True
        _write_text(output, text)

    def _as_lines(self, output: ProgressOutput, text: str) -> str:
        """Return the text with the line breaks that it needs as the next output."""
        line_break = "\n" if output.needs_line_break and not self._has_ended_line else ""
        self._has_ended_line = True
        return f"{line_break}{text}\n"

    def _describe(self, seconds: float, outlook: Outlook) -> str:
        """Return text such as "searching: 12 of about 90 runs in 4 s, 3.0 runs/s"."""
        if self._runs == 0:
            text = f"{self.phase}: no run has ended in {seconds:.0f} s"
        else:
            runs = "1 run" if self._runs == 1 else f"{self._runs:,} runs"
            if outlook.runs_left:
                runs = f"{self._runs:,} of about {self._runs + outlook.runs_left:,} runs"
            rate = self._runs / seconds
            speed = f"{rate:.1f} runs/s" if rate >= 0.5 else f"{1 / rate:.0f} s/run"
            text = f"{self.phase}: {runs} in {seconds:.0f} s, {speed}"
        if outlook.has_covered_writes:
            text += "; every write has had its main faults"
        elif outlook.main_faults:
            text += f"; {outlook.main_faults_made} of {outlook.main_faults} main faults at writes"
        return "; ".join(filter(None, [text, self.detail, self.run_status]))


def _write_text(output: ProgressOutput, text: str) -> None:
    """Write to the descriptor itself, because pytest captures ``sys.stderr``, and a run replaces it."""
    with suppress(OSError):  # a pipe whose reader has exited must not fail the test
        write(output.descriptor, text.encode(errors="replace"))
