"""Roll back an *inner command*, which another command or ``upgrade`` calls, if it raises an exception.

A savepoint copies the ordinary fields that the call uses, and few inner commands need one. So a call runs up
to three times, until no inner command has failed without a savepoint:

1. Without savepoints. This run also counts if an exception has ended the whole call, unseen by its code.
2. With a savepoint for the inner commands that failed in the first run, which are known by their number.
3. With a savepoint for each. The second run may have taken another path, on the state that was rolled back.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Container, Mapping, Sequence
from types import TracebackType
from typing import Any, Final

from ..declare import transaction_of
from ..rows.undo_log import UndoLog

#: A run is abandoned after this many failures without a savepoint. Their changes may keep a loop from ending.
FAILURES_MAX: Final = 10_000
_ALL_NUMBERS: Final = range(sys.maxsize)


class RunAbandoned(BaseException):
    """Ends a run whose outcome will be dropped. The user's ``except Exception`` does not catch it."""


class InnerCommands:
    """The inner commands of one run of a call. ``declare`` numbers them, in the order in which they start."""

    __slots__ = ("_failed", "_first_traceback", "_undo_log", "count", "with_savepoint")

    def __init__(self, with_savepoint: Container[int] = ()) -> None:
        self.count = 0
        self.with_savepoint = with_savepoint
        self._undo_log = UndoLog() if with_savepoint else None
        self._failed: set[int] = set()  # those that have raised an exception without a savepoint
        self._first_traceback: TracebackType | None = None  # from where the first of them was called

    def call_with_savepoint(
        self, function: Callable[..., Any], machine: Any, args: Sequence[Any], named: Mapping[str, Any]
    ) -> Any:
        """Run an inner command. If it raises, restore the fields, timers, events and its arguments."""
        log = self._undo_log
        assert log is not None
        call = transaction_of(machine)
        call.timers = log.journal(call.timers)
        event_count = len(call.events)
        outdated_value = call.outdated_value
        try:
            with log.savepoint(vars(machine), args, named, outdated_value):
                return function(machine, *args, **named)
        except BaseException:
            del call.events[event_count:]
            call.outdated_value = outdated_value
            raise

    def record_failure(self, number: int, problem: BaseException) -> None:
        """Record that an inner command without a savepoint has raised. May raise ``RunAbandoned``."""
        if not self._failed:
            self._first_traceback = problem.__traceback__
        self._failed.add(number)
        if len(self._failed) > FAILURES_MAX:
            raise RunAbandoned

    def next_run(self, problem: BaseException | None) -> InnerCommands | None:
        """End this run, and return the inner commands of the next; None if the outcome of this one counts.

        Args:
            problem: The exception that has ended this run; None if it has returned.
        """
        first_traceback = self._first_traceback
        self._first_traceback = None  # its frames refer to this object
        if first_traceback is None or (problem is not None and _was_never_handled(problem, first_traceback)):
            return None
        if self.with_savepoint or isinstance(problem, RunAbandoned):
            return InnerCommands(_ALL_NUMBERS)
        return InnerCommands(self._failed)


def _was_never_handled(problem: BaseException, origin: TracebackType) -> bool:
    """Return whether ``problem`` has come from ``origin`` through no function that has ``try`` or ``with``.

    A handler that raises the same exception again may have decided that from the failed command's changes.
    """
    assert problem.__traceback__ is not None
    entry = problem.__traceback__.tb_next  # the first is that of the transaction
    while entry is not None and entry is not origin:
        code = entry.tb_frame.f_code
        is_wrapper_of_command = code is origin.tb_frame.f_code
        if code.co_exceptiontable and not is_wrapper_of_command:
            return False
        entry = entry.tb_next
    return entry is origin
