"""Run a user's task, for both ``Client.spread`` and ``Client.work``."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from tercet.net.common.exception_groups import only_leaf
from tercet.net.common.task_events import TASK_ATTEMPTS, TaskAttempt
from tercet.net.world import World

from ..holding.handle import LockHandle
from .task_binding import TaskNotAsync
from .task_errors import is_bug
from .task_log import TaskLog


async def call_task(
    task: Callable[[], Awaitable[object]], name: str, held: LockHandle, *,
    world: World, log: TaskLog, on_failure: Callable[[ExceptionGroup[Exception]], None],
    is_overdue: Callable[[], bool] = lambda: False,
) -> None:  # fmt: skip
    """Run ``task`` until it ends or ``held`` is lost. If it has a bug, a simulated test fails.

    Args:
        name: The words for the task in a message.
        on_failure: Receives the exceptions of the task, also if a cancellation then propagates.
        is_overdue: Returns whether the task has exceeded its timeout.

    Raises:
        TypeError: The task is not async.
    """
    TASK_ATTEMPTS.send(TaskAttempt(name, held.revision))
    has_returned = False
    error = None
    try:
        with held.cancel_scope, log.running(held, name):
            await task()
            has_returned = True
    except* TaskNotAsync as group:
        # A plain TypeError, so that an enclosing block does not blame its own task.
        raise TypeError(str(only_leaf(group))) from None
    except* Exception as group:  # a cancellation in the same group passes
        error = group
        on_failure(group)
        if is_bug(group):
            world.report_bug(name, only_leaf(group))
    finally:
        is_interrupted = not has_returned and (error is None or held.lost)
        TASK_ATTEMPTS.send(TaskAttempt(name, held.revision, True, is_interrupted, error, is_overdue()))
        del error  # its traceback refers to this frame
