"""Find a task of ``spread`` or ``work``, or a remote method, that has failed in each of its attempts.

Tercet retries such a task, and a caller takes the failure of a method for a fault. So the test would pass
although the work has never been done.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import PurePath
from traceback import walk_tb
from typing import Final

from tercet.core.errors import OutcomeUnknown, Unavailable
from tercet.core.rpc_errors import DatabaseFull
from tercet.net.client.holding.conflict import Conflict
from tercet.net.client.recipes.task_errors import describe_error
from tercet.net.common.exception_groups import only_leaf
from tercet.net.common.task_events import TaskAttempt

from ..engine.escape_guard import is_guarded_thread
from ..world.host import CURRENT_PROCESS
from .client_calls import ADDRESS
from .own_code import is_own, is_own_class

#: A correct task gets these during a deployment, or when its job is deleted.
_CLUSTER_ERRORS: Final = (Unavailable, OutcomeUnknown, Conflict, DatabaseFull)


@dataclass
class _Task:
    """The attempts of one job, of one key of ``spread``, or of one method. Times are virtual seconds."""

    started_at: dict[int, float] = field(default_factory=dict)  # of the running attempts, by token
    timeouts: int = 0
    failures: int = 0
    outages: int = 0  # the further attempts that have failed, but with an excuse
    last_error: str = ""  # a text, because an exception would keep the task's sockets open
    longest_failure: float = 0.0
    longest_interrupted: float = 0.0  # of the attempts that were cancelled or killed
    has_returned: bool = False

    def add_failure(self, text: str, seconds: float) -> None:
        self.failures += 1
        self.last_error = text
        self.longest_failure = max(self.longest_failure, seconds)

    def always_fails(self, now: float) -> bool:
        """Return whether the task has failed, and no other attempt has come further than the failed ones."""
        durations = [self.longest_interrupted, *(now - start for start in self.started_at.values())]
        return self.failures > 0 and not self.has_returned and max(durations) <= self.longest_failure


class FailingTasks:
    """Follows the attempts of one run. ``now`` returns its virtual time in seconds."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._tasks: dict[str, _Task] = {}  # by the words for the task

    def add(self, attempt: TaskAttempt) -> None:
        """Record the start or the end of an attempt."""
        if not is_guarded_thread():  # the worker of a fixture is not part of the run
            return
        task = self._tasks.setdefault(attempt.task, _Task())
        if not attempt.has_ended:
            task.started_at[attempt.token] = self._now()
            return
        seconds = self._now() - task.started_at.pop(attempt.token, self._now())
        error = attempt.error
        is_killed = not CURRENT_PROCESS.get().alive
        if attempt.is_overdue and not is_killed:
            task.timeouts += 1
            # A test of the timeout itself lets one attempt hang. So does a task that has finished its job.
            if task.timeouts == 1 or (error is not None and _all_leaves(error, _is_imitated_outage)):
                task.outages += 1
            else:
                task.add_failure("TimeoutError: the task has exceeded its timeout", seconds)
        elif attempt.is_interrupted or is_killed:
            task.longest_interrupted = max(task.longest_interrupted, seconds)
        elif error is None:
            task.has_returned = True
        elif _all_leaves(error, _is_outage):
            task.outages += 1
        else:
            task.add_failure(_describe(only_leaf(error)), seconds)

    def require_progress(self) -> None:
        """Raise ``AssertionError`` if a task has failed in each attempt."""
        for name, task in self._tasks.items():
            if task.always_fails(self._now()):
                count = task.failures + task.outages
                attempts = "its only attempt" if count == 1 else f"all {count} attempts"
                raise AssertionError(
                    f"without any fault, {name} has failed in {attempts}, with {task.last_error}\n"
                    "To imitate an outage, raise ConnectionError() or a class of your own."
                )


def _all_leaves(error: BaseException, condition: Callable[[BaseException], bool]) -> bool:
    if isinstance(error, BaseExceptionGroup):
        return all(_all_leaves(child, condition) for child in error.exceptions)
    return condition(error)


def _is_outage(error: BaseException) -> bool:
    return isinstance(error, _CLUSTER_ERRORS) or _is_imitated_outage(error)


def _is_imitated_outage(error: BaseException) -> bool:
    # The error of a real connection, such as one to a wrong port, has a number.
    is_raised_by_hand = isinstance(error, ConnectionError) and error.errno is None
    return is_raised_by_hand or is_own_class(type(error))


def _describe(error: BaseException) -> str:
    """Return the class and the message of an error, and the innermost line of the user's code."""
    location = ""
    for frame, line in walk_tb(error.__traceback__):
        if is_own(frame):
            location = f" ({PurePath(frame.f_code.co_filename).name}, line {line})"
    return ADDRESS.sub("", describe_error(error)) + location
