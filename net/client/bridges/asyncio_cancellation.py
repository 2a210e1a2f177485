"""Trio's cancellation for asyncio tasks: repeat a cancellation until it takes effect, and shield a cleanup.

asyncio has no public way to learn what a task waits for, and AnyIO has none to list the cancel scopes of a
task. This module is the only one that reads their private attributes. If one is missing, the task is still
cancelled every ``PAUSE_SECONDS``. AnyIO is never imported: a program that has not loaded it has no scopes.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, Final, Self

__all__ = ["PAUSE_SECONDS", "RepeatedCancellation", "UncancellableFuture", "shield_from_anyio"]

#: The number of consecutive suspensions at which a task is cancelled before a pause. A timer alone would
#: always miss the short wait of a loop that suppresses the cancellation of its long wait.
CANCELLATIONS_PER_BURST: Final = 16
#: The pause, in seconds. Without it, a task that waits again after each cancellation would occupy the CPU.
PAUSE_SECONDS: Final = 0.05  # Fixed: only a pause between attempts.


class UncancellableFuture(asyncio.Future[bool]):
    """A task that is cancelled while it awaits this future gets ``CancelledError`` once that is done."""

    def cancel(self, msg: Any = None) -> bool:
        return False


class RepeatedCancellation:
    """Cancels a task at every suspension, from ``start`` until ``stop`` or the end of the task.

    Create it where the code to be cancelled begins: only AnyIO shields that the task enters later protect it.
    All its cancellations together add 1 to the task's count of requests, until ``stop``.

    It works in bursts. Every ``PAUSE_SECONDS``, a burst cancels the task at up to ``CANCELLATIONS_PER_BURST``
    consecutive suspensions. It also starts a cancellation like this one for each child, which is a task that
    this task waits for.

    Attributes:
        has_cancelled: The task was cancelled at least once.
    """

    def __init__(self, task: asyncio.Task[Any]) -> None:
        """Record the task's present AnyIO scopes and cancellation requests, which belong to other code."""
        self.has_cancelled = False
        self._task = task
        self._outer_scopes = _anyio_scopes(task)  # their shields do not protect the task
        #: The task's count of cancellation requests now, and just before this object first cancels it.
        self._count_at_creation = task.cancelling()
        self._count_before_cancelling = self._count_at_creation
        self._message = f"cancelled by Tercet ({id(self):x})"
        self._is_started = False
        self._is_stopped = False
        self._cancellations_left_in_burst = CANCELLATIONS_PER_BURST
        self._timer: asyncio.TimerHandle | None = None
        #: ``_after_step`` is scheduled, or is a callback of ``_watched_future``.
        self._is_after_step_pending = False
        self._watched_future: asyncio.Future[Any] | None = None
        self._children: set[asyncio.Task[Any]] = set()

    @classmethod
    def of_whole_task(cls, task: asyncio.Task[Any]) -> Self:
        """Return a cancellation that also respects the AnyIO shields that the task has entered already."""
        cancellation = cls(task)
        cancellation._outer_scopes = []
        return cancellation

    def start(self) -> None:
        """Begin, unless that has happened or ``stop`` was called. The task must not be the caller."""
        if not self._is_started and not self._is_stopped:
            self._is_started = True
            self._begin_burst()

    def stop(self) -> None:
        """Cancel the task no more. The tasks that it has awaited are still cancelled until they end."""
        if self._is_stopped:
            return
        self._is_stopped = True
        if self._timer is not None:
            self._timer.cancel()
        if self.has_cancelled and self._task.cancelling() > self._count_at_creation:
            self._task.uncancel()

    def is_shielded(self) -> bool:
        """Return whether an AnyIO shield protects the task at present."""
        return any(scope.shield for scope in _anyio_scopes(self._task) if scope not in self._outer_scopes)

    def has_other_cause(self, error: asyncio.CancelledError) -> bool:
        """After ``stop``: return whether other code has also cancelled the task, and expects ``error``."""
        request_count = self._task.cancelling()
        if request_count <= self._count_at_creation:
            return False  # ``stop`` has withdrawn this object's request, and no other one was added
        if not self.has_cancelled or request_count > self._count_before_cancelling:
            return True  # the other request is the only one, or came after this object's first
        # The other request came first, and may be obsolete: before Python 3.13, a ``TaskGroup`` whose child
        # fails leaves its request in the count. A request that is still in effect has raised an error too.
        return self._contains_foreign_cancellation(error)

    def _contains_foreign_cancellation(self, error: BaseException) -> bool:
        """Return whether ``error`` or its chain of contexts has a cancellation with another message."""
        chained_error: BaseException | None = error
        while chained_error is not None:
            if isinstance(chained_error, asyncio.CancelledError) and chained_error.args != (self._message,):
                return True
            chained_error = chained_error.__context__
        return False

    def _begin_burst(self) -> None:
        """Cancel the task at its next suspensions, cancel its children, and schedule the next burst."""
        if self._task.done():
            return
        self._timer = self._task.get_loop().call_later(PAUSE_SECONDS, self._after_pause)
        self._cancellations_left_in_burst = CANCELLATIONS_PER_BURST
        children = self._anyio_children() if self.is_shielded() else _awaited_tasks(self._task)
        self._cancel_and_await_step()
        # A child can miss its one cancellation. A ``TaskGroup`` would then wait for it without a limit, and
        # ``gather`` would leave it running.
        for child in children:
            if child not in self._children:
                self._children.add(child)
                self._cancellation_for_child(child).start()

    def _anyio_children(self) -> list[asyncio.Task[Any]]:
        """Return the tasks of the AnyIO task groups that the code to be cancelled has opened.

        A task passes a cancellation on to them only once it has left its shield. Until then, the children of
        a body that waits in ``anyio.to_thread.run_sync`` would keep working without the lock.
        """
        inner_scopes = {scope for scope in _anyio_scopes(self._task) if scope not in self._outer_scopes}
        other_tasks = asyncio.all_tasks(self._task.get_loop()) - {self._task}
        return _sorted_by_name(
            [task for task in other_tasks if not inner_scopes.isdisjoint(_anyio_scopes(task))]
        )

    def _cancellation_for_child(self, child: asyncio.Task[Any]) -> RepeatedCancellation:
        """Return a cancellation that also respects the AnyIO shields that ``child`` has entered already."""
        cancellation = RepeatedCancellation(child)
        cancellation._outer_scopes = self._outer_scopes
        return cancellation

    def _after_pause(self) -> None:
        """Begin the next burst, even if the task has not run since its last cancellation."""
        # Stop waiting for the future of the last burst. The new burst looks up what the task awaits now.
        if self._watched_future is not None:
            removed_count = self._watched_future.remove_done_callback(self._after_step)
            if removed_count:
                self._is_after_step_pending = False
        self._begin_burst()

    def _cancel_and_await_step(self) -> None:
        """Cancel the task unless it is shielded, and call ``_after_step`` once the task has run again."""
        if not self.is_shielded():
            self._cancellations_left_in_burst -= 1
            self._cancel()
        if self._is_after_step_pending:
            return
        # The task is either scheduled to run, or awaits a future. In both cases, its own callback was added
        # first, so ``_after_step`` runs right after it.
        self._is_after_step_pending = True
        self._watched_future = _awaited_future(self._task)
        if self._watched_future is None:
            self._task.get_loop().call_soon(self._after_step)
        else:
            self._watched_future.add_done_callback(self._after_step)

    def _after_step(self, _: object = None) -> None:
        """Continue the burst after the task has run and suspended again."""
        self._is_after_step_pending = False
        if self._cancellations_left_in_burst > 0 and not self._is_stopped and not self._task.done():
            self._cancel_and_await_step()

    def _cancel(self) -> None:
        """Cancel the task once. Only the first cancellation stays in its count of requests."""
        task = self._task
        has_undelivered_cancellation = getattr(task, "_must_cancel", False)
        if has_undelivered_cancellation:
            return  # a second request would replace the message by which AnyIO recognizes its own
        is_already_counted = self.has_cancelled and task.cancelling() > self._count_at_creation
        if not self.has_cancelled:
            self.has_cancelled = True
            self._count_before_cancelling = task.cancelling()
        task.cancel(self._message)
        if is_already_counted:
            task.uncancel()


@contextmanager
def shield_from_anyio() -> Iterator[None]:
    """Keep AnyIO's cancel scopes from cancelling the current task, which they do in every loop iteration."""
    loop = asyncio._get_running_loop()
    task = None if loop is None else asyncio.current_task(loop)
    if task is None or not _anyio_scopes(task):
        yield
        return
    shield = sys.modules["anyio"].CancelScope(shield=True)
    shield.__enter__()
    try:
        yield
    finally:
        # Exit the shield only in its own task. AnyIO would raise elsewhere, which is the case when the
        # garbage collector closes the task of a closed loop.
        if asyncio._get_running_loop() is loop and asyncio.current_task(loop) is task:
            shield.__exit__(None, None, None)


def _anyio_scopes(task: asyncio.Task[Any]) -> list[Any]:
    """Return the AnyIO cancel scopes that contain a task."""
    states = getattr(sys.modules.get("anyio._backends._asyncio"), "_task_states", None)
    if states is None:
        return []
    scopes = []
    scope = getattr(states.get(task), "cancel_scope", None)
    while scope is not None:
        scopes.append(scope)
        scope = getattr(scope, "_parent_scope", None)
    return scopes


def _awaited_future(task: asyncio.Task[Any]) -> asyncio.Future[Any] | None:
    """Return the future that a suspended task awaits, or None if the task is about to run."""
    return getattr(task, "_fut_waiter", None)


def _awaited_tasks(task: asyncio.Task[Any]) -> list[asyncio.Task[Any]]:
    """Return the tasks that a task awaits: directly, in ``gather`` or ``wait_for``, or as a ``TaskGroup``."""
    future = _awaited_future(task)
    if future is None:
        return []
    # The future of ``gather`` lists its tasks in ``_children``. Any other future may be a task itself.
    children = [child for child in getattr(future, "_children", [future]) if isinstance(child, asyncio.Task)]
    # The future of ``wait_for`` or of a ``TaskGroup`` does not name its tasks, but their callbacks name it.
    for other in asyncio.all_tasks(task.get_loop()):
        callbacks = getattr(other, "_callbacks", None) or ()
        if any(_would_resolve(callback, future) for callback, _ in callbacks):
            children.append(other)
    return _sorted_by_name(children)


def _sorted_by_name(tasks: list[asyncio.Task[Any]]) -> list[asyncio.Task[Any]]:
    """Sort tasks, Task-9 before Task-10. ``all_tasks`` is ordered by address, which no run can replay."""
    return sorted(tasks, key=lambda task: (len(task.get_name()), task.get_name()))


def _would_resolve(callback: object, future: asyncio.Future[Any]) -> bool:
    """Return whether a task's callback belongs to a ``wait_for`` or ``TaskGroup`` that awaits ``future``."""
    if isinstance(callback, partial):  # ``wait_for`` runs its argument in a task only on Python 3.11
        return callback.func is getattr(asyncio.tasks, "_release_waiter", None) and callback.args == (future,)
    group = getattr(callback, "__self__", None)
    return isinstance(group, asyncio.TaskGroup) and getattr(group, "_on_completed_fut", None) is future
