"""A thread pool for blocking disk operations, with a low-overhead handoff.

``trio.to_thread`` names the thread, copies the context and acquires a limiter, which costs 60 us of CPU and
several scheduler iterations. This pool queues the job directly to an idle thread and wakes the task with one
call, which costs 28 us (both for an empty job). WAL writes need no task: see ``start``.

Idle threads exit after a timeout.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from queue import Empty, SimpleQueue
from typing import Any, Final, TypeVar

import outcome
import trio

T = TypeVar("T")

_IDLE_SECONDS: Final = 10.0  # Fixed: it ends only unused threads.


class DiskThreads:
    """Runs up to ``max_threads`` jobs concurrently in threads and queues the rest. Bound to one Trio run."""

    def __init__(self, max_threads: int) -> None:
        self._max_threads = max_threads
        self._idle: list[_Worker] = []
        self._busy = 0
        self._waiting: deque[trio.lowlevel.Task] = deque()

    @trio.lowlevel.enable_ki_protection
    async def run(self, job: Callable[[], T]) -> T:
        """Run ``job`` in a thread and return its result. Cancellation is checked only on entry."""
        await trio.lowlevel.checkpoint_if_cancelled()
        while self._busy >= self._max_threads:
            self._waiting.append(trio.lowlevel.current_task())
            await trio.lowlevel.wait_task_rescheduled(_deny_abort)
        self._busy += 1
        resume_caller = partial(_reschedule, trio.lowlevel.current_trio_token(), trio.lowlevel.current_task())
        try:
            self.start(job, resume_caller)
            result: T = await trio.lowlevel.wait_task_rescheduled(_deny_abort)
        finally:
            self._busy -= 1
            if self._waiting:
                trio.lowlevel.reschedule(self._waiting.popleft())
        return result

    def start(self, job: Callable[[], T], deliver: Callable[[outcome.Outcome[T]], None]) -> None:
        """Run ``job`` in a thread immediately, even at the limit. That thread then calls ``deliver``."""
        try:
            worker = self._idle.pop()
        except IndexError:
            worker = _Worker(self._idle)
        worker.jobs.put((job, deliver))


def _reschedule(
    token: trio.lowlevel.TrioToken, task: trio.lowlevel.Task, result: outcome.Outcome[Any]
) -> None:
    """From another thread, resume ``task`` with ``result``, unless its Trio run has ended."""
    with suppress(trio.RunFinishedError):
        token.run_sync_soon(trio.lowlevel.reschedule, task, result)


def _deny_abort(_: Any) -> trio.lowlevel.Abort:
    return trio.lowlevel.Abort.FAILED


class _Worker:
    """A worker thread and its job queue. It adds itself to ``idle`` after each job."""

    def __init__(self, idle: list[_Worker]) -> None:
        self.jobs: SimpleQueue[tuple[Callable[[], Any], Callable[[Any], None]]] = SimpleQueue()
        self._idle = idle
        threading.Thread(target=self._work, name="disk", daemon=True).start()

    def _work(self) -> None:
        """Run jobs and deliver their outcomes, until none has arrived for ``_IDLE_SECONDS``."""
        while True:
            try:
                job, deliver = self.jobs.get(timeout=_IDLE_SECONDS)
            except Empty:
                try:
                    self._idle.remove(self)
                except ValueError:  # a caller has just claimed this worker and is about to queue a job
                    continue
                return
            result = outcome.capture(job)
            self._idle.append(self)
            deliver(result)
            del job, deliver, result  # drop the references while idle
