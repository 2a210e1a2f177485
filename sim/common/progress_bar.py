"""The progress bar of all simulation, model checking and fuzzing commands, drawn by rich."""

from __future__ import annotations

import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Self

from rich.console import Console
from rich.progress import BarColumn, Progress, TextColumn, TimeElapsedColumn, TimeRemainingColumn
from rich.table import Column


class ProgressBar:
    """A context manager that shows a one-line bar on standard error, if that is a terminal.

    ``total`` is the number of steps, or None if it is unknown. The bar is erased at exit.
    """

    def __init__(self, text: str, total: int | None) -> None:
        """Prepare a bar with ``text`` after it. Nothing is drawn before the ``with`` block."""
        self._progress = Progress(
            BarColumn(20),
            TimeElapsedColumn(),
            TimeRemainingColumn(),
            TextColumn("{task.description}", markup=False, table_column=Column(no_wrap=True, ratio=1)),
            console=Console(stderr=True),
            expand=True,
            transient=True,
            redirect_stdout=False,  # rich would send it to standard error
            redirect_stderr=False,
        )
        self._task = self._progress.add_task(text, total=total)
        self._lock = threading.RLock()

    def __enter__(self) -> Self:
        if sys.stderr.isatty():
            self._progress.live.start(refresh=True)
        return self

    def __exit__(self, *_: object) -> None:
        with self._lock:
            self._progress.live.stop()

    def update(self, done: int, text: str | None = None, total: int | None = None) -> None:
        """Set the number of completed steps. None leaves the text or the total unchanged."""
        self._progress.update(self._task, completed=done, description=text, total=total)

    @contextmanager
    def hidden(self) -> Iterator[None]:
        """Erase the bar while the body prints. May be used from any thread."""
        with self._lock:
            shown = self._progress.live.is_started
            self._progress.live.stop()
            yield
            if shown:
                self._progress.live.start(refresh=True)
