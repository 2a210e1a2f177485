"""Tasks that sleep until another one has work for them.

Cheaper than an event or a channel, as a loop that is woken some ten thousand times a second wants it, and
nothing is remembered: who works looks for work before it sleeps.

Ctrl-C in a program with a member or client waits meanwhile, as wherever ``enable_ki_protection`` stands: who
had said where it sleeps, and did not come to it, would be woken though it has ended.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Generator
from typing import Final, TypeVar

import outcome
import trio

__all__ = ["NOTHING", "WaitList", "Waker"]

T = TypeVar("T")


class _Nothing(outcome.Outcome[None]):
    """None, again and again; ``outcome.Value`` is good for one task only."""

    __slots__ = ()

    def unwrap(self) -> None:
        return None

    def send(self, gen: Generator[T, None, object]) -> T:
        return gen.send(None)

    async def asend(self, agen: AsyncGenerator[T, None]) -> T:
        return await agen.asend(None)


#: What a task gets that is woken for no other reason than to look: for ``trio.lowlevel.reschedule``.
NOTHING: Final = _Nothing()


class Waker:
    """A wait point for one task. ``task`` is the waiting task; if it is None, ``wake`` does nothing."""

    __slots__ = ("task",)

    def __init__(self) -> None:
        self.task: trio.lowlevel.Task | None = None

    @trio.lowlevel.enable_ki_protection
    def wake(self) -> None:
        """Wake the waiting task, if there is one."""
        task, self.task = self.task, None
        if task is not None:
            trio.lowlevel.reschedule(task, NOTHING)

    @trio.lowlevel.enable_ki_protection
    async def sleep(self) -> None:
        """Sleep until woken or cancelled; one task at a time."""
        assert self.task is None, "somebody sleeps here"
        self.task = trio.lowlevel.current_task()

        def abort(_: object) -> trio.lowlevel.Abort:
            self.task = None
            return trio.lowlevel.Abort.SUCCEEDED

        await trio.lowlevel.wait_task_rescheduled(abort)


class WaitList:
    """Where any number of tasks sleep until all are woken."""

    __slots__ = ("_tasks",)

    def __init__(self) -> None:
        self._tasks: dict[trio.lowlevel.Task, None] = {}

    @trio.lowlevel.enable_ki_protection
    def wake(self) -> None:
        """Let all who sleep go on."""
        tasks, self._tasks = self._tasks, {}
        for task in tasks:
            trio.lowlevel.reschedule(task, NOTHING)

    @trio.lowlevel.enable_ki_protection
    async def sleep(self) -> None:
        """Sleep until woken or cancelled."""
        task = trio.lowlevel.current_task()
        self._tasks[task] = None

        def abort(_: object) -> trio.lowlevel.Abort:
            del self._tasks[task]
            return trio.lowlevel.Abort.SUCCEEDED

        await trio.lowlevel.wait_task_rescheduled(abort)
