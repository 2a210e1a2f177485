"""Deduplicate the failures of a long search by where their errors were raised, as fuzzers do with crashes.

Messages are ignored, because they contain the data of a run.
"""

from __future__ import annotations

from collections.abc import Hashable
from traceback import walk_tb
from typing import Final

import msgspec

from tercet.net.common.exception_groups import only_leaf

from ..engine.origins import ORIGINS, TESTED
from ..recording.timeline import SourceLine
from ..testbed.own_code import is_own
from .runs import SimulationResult

_FAILURES_MAX: Final = 10  # shrinking each can take a minute


class DistinctFailure(msgspec.Struct):
    """A failing run, and the number of runs that have failed in the same way."""

    result: SimulationResult
    runs: int = 1


class DistinctFailures:
    """Groups failing runs by the signatures of their errors. Keeps the first run of up to 10 groups."""

    def __init__(self) -> None:
        #: In the order in which they were found.
        self.by_signature: dict[Hashable, DistinctFailure] = {}

    def add(self, result: SimulationResult) -> bool:
        """Count a run that has failed, and return whether it has begun a new group."""
        assert result.error is not None
        key = error_signature(result.error)
        if key in self.by_signature:
            self.by_signature[key].runs += 1
            return False
        has_room = len(self.by_signature) < _FAILURES_MAX
        if has_room:
            self.by_signature[key] = DistinctFailure(result)
        return has_room


def error_signature(error: BaseException) -> Hashable:
    """Return a key that is equal for errors that probably come from the same bug.

    It consists of the error's type, its errno or SQLite code, and two lines of its traceback: the innermost
    one in the user's own code, and the innermost one in any code under test, including third-party packages.
    """
    # Trio wraps the error of a task in exception groups, which say nothing about the bug.
    leaf = only_leaf(error)
    # One line may raise the same type for different reasons, such as a full disk and a missing file.
    error_codes = (getattr(leaf, "errno", None), getattr(leaf, "sqlite_errorcode", None))
    # Compare types by name, because a program that is imported again in each run has new classes.
    return type(leaf).__qualname__, error_codes, raising_line(leaf), _innermost_tested_line(leaf)


def _innermost_tested_line(error: BaseException) -> tuple[str, int] | None:
    """Return the file and line of the innermost frame outside the standard library, Trio and Tercet."""
    innermost = None
    # The traceback goes from the outermost frame to the innermost, so the last match remains.
    for frame, line_number in walk_tb(error.__traceback__):
        module = frame.f_globals.get("__name__")
        if ORIGINS[module] == TESTED:
            innermost = (frame.f_code.co_filename, line_number)
    return innermost


def raising_line(error: BaseException) -> SourceLine | None:
    """Return the innermost line of the user's own code in an error's traceback, or None."""
    line = None
    for frame, number in walk_tb(error.__traceback__):
        if is_own(frame):
            line = SourceLine(frame.f_code.co_filename, number, frame.f_code.co_name)
    return line
