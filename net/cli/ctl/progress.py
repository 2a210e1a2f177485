"""A progress bar with counts, percentage and time left. The bar is omitted on narrow terminals."""

from __future__ import annotations

import os
import time

from ..goflags.go_format import duration_text
from .output import write

__all__ = ["ProgressBar"]

BAR_MIN = 3


class ProgressBar:
    """A one-line progress bar. ``show`` redraws it and ``finish`` ends the line."""

    def __init__(self, total: int) -> None:
        self._total = total
        self._started = time.monotonic()
        self.done = 0

    def show(self) -> None:
        """Draw the current progress."""
        left = self._left()
        self._draw(f" {left}" if left else "")

    def finish(self) -> None:
        """Draw the final state with the elapsed time."""
        self.done = self._total
        took = max(1, round(time.monotonic() - self._started))
        self._draw(f" {duration_text(took)}")
        write("\n")

    def _left(self) -> str:
        if not 0 < self.done < self._total:
            return ""
        passed = time.monotonic() - self._started
        seconds = round(passed / self.done * (self._total - self.done))
        return f"{seconds // 60:02d}m{seconds % 60:02d}s" if seconds else ""

    def _draw(self, tail: str) -> None:
        head = f" {self.done} / {self._total} "
        percent = f" {100 * self.done / self._total:7.2f}%"
        width = self._width() - len(head) - len(percent) - len(tail) - 3
        bar = ""
        if width >= BAR_MIN:
            filled = width * self.done // self._total
            bar = "B" + ("o" * filled).ljust(width) + "!"
        else:
            head = head.rstrip()
        write("\r" + head + bar + percent + tail)

    @staticmethod
    def _width() -> int:
        try:
            return os.get_terminal_size(1).columns
        except OSError:
            return 0
