"""The progress of a long search, at the end of pytest's current line.

``sim.progress_bar`` does not fit here: it would erase pytest's line, and its thread would draw during a run,
when clocks and locks are simulated.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from time import monotonic
from typing import Final

__all__ = ["ProgressLine"]

_FIRST_DRAW_SECONDS: Final = 3.0
_REFRESH_SECONDS: Final = 0.25
_ERASE_TO_END_OF_LINE: Final = "\x1b[K"
#: Saves the cursor, prints the text without wrapping it, and restores the cursor.
_PRINT_AT_CURSOR: Final = "\x1b7\x1b[?7l" + _ERASE_TO_END_OF_LINE + "{}\x1b[?7h\x1b8"


class ProgressLine:
    """Shows the phase, the number of runs and their rate, once a test has lasted 3 s.

    Args:
        terminal: A descriptor of the terminal. None shows nothing.
    """

    def __init__(self, terminal: int | None, clock: Callable[[], float] = monotonic) -> None:
        self._terminal = terminal
        self._clock = clock
        self._started_at = clock()
        #: The earliest time of the next refresh.
        self._next_refresh_at = self._started_at + _FIRST_DRAW_SECONDS
        #: The terminal shows text of this object.
        self._is_shown = False
        #: The finished runs of all phases.
        self._runs = 0
        #: Such as "searching".
        self.phase = "starting"

    def add_run(self) -> None:
        """Count a run that has ended."""
        self._runs += 1
        self.refresh()

    def refresh(self) -> None:
        """Draw the line, unless it was drawn a moment ago or the test has only just begun.

        Call it only between the runs of this process, because a run replaces the real clock with a simulated
        one.
        """
        if self._terminal is None:
            return
        now = self._clock()
        if now < self._next_refresh_at:
            return
        self._next_refresh_at = now + _REFRESH_SECONDS
        seconds = now - self._started_at
        runs = "1 run" if self._runs == 1 else f"{self._runs:,} runs"
        text = f" [{self.phase}: {runs} in {seconds:.0f} s, {self._runs / seconds:.1f} runs/s]"
        # Write to the terminal directly, because pytest captures ``sys.stdout``. The escape codes put the
        # cursor back, so pytest's next output continues its own line.
        os.write(self._terminal, _PRINT_AT_CURSOR.format(text).encode())
        self._is_shown = True

    def close(self) -> None:
        """Erase the line."""
        if self._terminal is not None and self._is_shown:
            os.write(self._terminal, _ERASE_TO_END_OF_LINE.encode())
            self._is_shown = False
