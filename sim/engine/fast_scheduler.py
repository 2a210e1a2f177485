"""Trio's turns, taken by the simulated clock itself while nothing but virtual time can happen.

Between two turns Trio asks the operating system for events, looks for deadlines of its own and calls
instruments. A simulated world has none of these, and most of its turns run one task. So ``FastScheduler``
runs the tasks that an event has woken as ``trio._core._run.unrolled_run`` would, in the same order, and
hands back to Trio as soon as there is anything else to see to.

It needs private names of Trio. ``turns_of_trio`` gives None where one is missing; then Trio does it all:
slower, with the same digests.
"""

from __future__ import annotations

import signal
import threading
from contextlib import suppress
from operator import attrgetter
from typing import Any, Final

import outcome
import trio
import trio._core._run as _trio_run
import trio._core._traps as _trio_traps

__all__ = ["FastScheduler", "ignore_wake_ups", "turns_of_trio"]

#: So many turns while virtual time stands still, then Trio goes on, and counts.
_TURNS_MAX: Final = 1000
_birth = attrgetter("_counter")


class FastScheduler:
    """The turns of the Trio loop that runs in this thread."""

    def __init__(self) -> None:
        """Take hold of the loop; ``AttributeError`` when this Trio is made in another way."""
        context: Any = _trio_run.GLOBAL_RUN_CONTEXT
        runner = context.runner
        self._context = context
        self._runner = runner
        self._ready = runner.runq
        self._deadlines = runner.deadlines
        self._idle_waits = runner.waiting_for_idle
        self._asked = runner.entry_queue.queue
        self._asked_once = runner.entry_queue.idempotent_queue
        self._waits = _trio_traps.WaitTaskRescheduled
        self._yields = _trio_traps.CancelShieldedCheckpoint
        task = trio.lowlevel.current_task()
        needed = (
            task._next_send_fn, task._next_send, task._schedule_points, task._cancel_points, task._counter,
            task._abort_func, task._attempt_delivery_of_any_pending_cancel,
            task._cancel_status.effectively_cancelled, runner.task_exited, runner.ki_pending, runner.tasks,
            self._deadlines._active,
        )  # fmt: skip
        del needed

    def run(self) -> bool:
        """Run what can run until every task waits; False when Trio has to have a look first."""
        runner, ready, deadlines = self._runner, self._ready, self._deadlines
        for _ in range(_TURNS_MAX):
            if not ready:
                return bool(runner.tasks) and not deadlines._active
            if deadlines._active or self._asked or self._asked_once or self._idle_waits or runner.ki_pending:
                return False
            if len(ready) == 1:
                self._step(ready.popleft())
            else:
                batch = sorted(ready, key=_birth)
                ready.clear()
                _trio_run._r.shuffle(batch)
                while batch:
                    self._step(batch.pop())
        return False

    def _step(self, task: Any) -> None:
        send, value = task._next_send_fn, task._next_send
        task._next_send_fn = task._next_send = None
        self._context.task = task
        end: outcome.Outcome[object] | None = None
        try:
            message = task.context.run(send, value)
        except StopIteration as stop:
            end = outcome.Value(stop.value)
        except BaseException as error:
            trace = error.__traceback__
            end = outcome.Error(error.with_traceback(trace and trace.tb_next))  # without this function
            del trace
        if end is not None:
            self._runner.task_exited(task, end)
        else:
            task._schedule_points += 1
            if type(message) is self._waits:
                task._cancel_points += 1
                task._abort_func = message.abort_func
                if task._cancel_status.effectively_cancelled:
                    task._attempt_delivery_of_any_pending_cancel()
            elif message is self._yields:
                self._runner.reschedule(task)
            else:
                wrong = TypeError(f"a task of Trio waits for what is not Trio's: {message!r}")
                self._runner.reschedule(task, wrong)
                task._next_send_fn = task.coro.throw
        del self._context.task


def turns_of_trio() -> FastScheduler | None:
    """Those of the loop that runs now; to be called in a task."""
    try:
        return FastScheduler()
    except AttributeError:
        return None


def ignore_wake_ups() -> None:
    """A signal, such as a timer's, must not run the task by which Trio hears of it: that moves all others.

    Its handler runs as ever, and an interrupt still ends the run. Trio puts back what it found. To be called
    before any task runs: what came since Trio began to listen is forgotten.
    """
    if threading.current_thread() is threading.main_thread():
        signal.set_wakeup_fd(-1)
        with suppress(AttributeError):  # this Trio is made in another way
            runner: Any = _trio_run.GLOBAL_RUN_CONTEXT.runner
            runner.entry_queue.wakeup.drain()
