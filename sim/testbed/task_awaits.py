"""Observe where the tasks of ``spread``, ``work`` and ``serve`` and their children wait, to aim faults."""

from __future__ import annotations

import asyncio
import gc
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from types import FrameType
from typing import Any
from weakref import WeakKeyDictionary

import trio

from tercet.net.common.task_events import CURRENT_TASK

from ..recording.timeline import SourceLine
from .callbacks import observing_callbacks
from .own_code import is_own, source_line


class AwaitObserver(trio.abc.Instrument):
    """Reports each time that such a task begins to wait at another line.

    Args:
        on_await: Called in the task's context with the user's lines that wait, the outermost first.
        patches: Closing it ends the observation.
    """

    def __init__(self, on_await: Callable[[list[SourceLine]], None], patches: ExitStack) -> None:
        self._patches = patches
        self._on_await = on_await
        self._is_started = False
        self._lines_by_task: WeakKeyDictionary[object, list[SourceLine]] = WeakKeyDictionary()

    def start(self) -> None:
        """Observe the rest of the current run, which slows each step of a task. Further calls do nothing."""
        if not self._is_started:
            self._is_started = True
            trio.lowlevel.add_instrument(self)
            self._patches.enter_context(observing_callbacks(after=self._after_callback))

    def after_task_step(self, task: trio.lowlevel.Task) -> None:
        """Report the await at which a Trio task has stopped."""
        if task.context.get(CURRENT_TASK):
            task.context.run(self._report, task, task.coro)

    def _after_callback(self, handle: Any) -> None:
        task = getattr(handle._callback, "__self__", None)  # asyncio has no hook for the steps of tasks
        if isinstance(task, asyncio.Task) and handle._context.get(CURRENT_TASK):
            handle._context.run(self._report, task, task.get_coro())

    def _report(self, task: object, coroutine: Any) -> None:
        lines = [source_line(frame) for frame in _waiting_frames(coroutine) if is_own(frame)]
        if lines and lines != self._lines_by_task.get(task):
            self._on_await(lines)
        self._lines_by_task[task] = lines


def _waiting_frames(awaited: Any) -> Iterator[FrameType]:
    """Yield the frames of a suspended coroutine, and of the coroutines and generators that it awaits."""
    while True:
        if type(awaited).__name__ in ("async_generator_asend", "async_generator_athrow"):
            generator = gc.get_referents(awaited)[0]  # no attribute has it
            frame = generator.ag_frame
            awaited = generator.ag_await
        else:
            frame = getattr(awaited, "cr_frame", None)
            awaited = getattr(awaited, "cr_await", None)
        if frame is None:
            return
        yield frame
