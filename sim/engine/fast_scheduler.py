"""Fast path for Trio's run loop, driven by the simulated clock.

On every iteration, Trio polls the OS for I/O, and expires its deadlines. A simulated world has no real I/O, a
deadline is rarely due, and most iterations run a single task. ``FastScheduler`` therefore runs the tasks
woken by an event in the same order as ``trio._core._run.unrolled_run``, and returns control to Trio as soon
as anything else needs attention.

It depends on Trio internals. If one is missing, ``try_fast_scheduler`` returns None and Trio schedules
everything, which is slower but gives the same digests.
"""

from __future__ import annotations

import signal
import threading
from collections.abc import Callable
from contextlib import suppress
from operator import attrgetter
from typing import Any, Final

import outcome
import trio
import trio._core._run as _trio_run
import trio._core._traps as _trio_traps

#: Maximum iterations at one virtual time before returning to Trio, whose iterations count toward livelock.
_ITERATIONS_MAX: Final = 1000
_creation_order = attrgetter("_counter")


class FastScheduler:
    """Runs iterations of the current thread's Trio loop."""

    def __init__(self, has_hook: bool) -> None:
        """Attach to the running loop. Raise ``AttributeError`` if Trio's internals differ."""
        context: Any = _trio_run.GLOBAL_RUN_CONTEXT
        runner = context.runner
        self._context = context
        self._runner = runner
        self._has_hook = has_hook  # a ``SchedulerHook``, which must see every batch
        self._current_time = runner.clock.current_time
        self._instruments = runner.instruments
        self._instruments_by_hook = getattr(runner.instruments, "data", runner.instruments)  # a plain dict
        self.next_deadline: Callable[[], float] = runner.deadlines.next_deadline
        self._ready = runner.runq
        self._deadlines = runner.deadlines
        self._idle_waits = runner.waiting_for_idle
        self._entry_queue = runner.entry_queue.queue
        self._idempotent_queue = runner.entry_queue.idempotent_queue
        self._wait_trap = _trio_traps.WaitTaskRescheduled
        self._checkpoint_trap = _trio_traps.CancelShieldedCheckpoint
        task = trio.lowlevel.current_task()
        # Read the other internals once, so that a missing one raises now and not in the middle of a run.
        needed = (
            task._next_send_fn, task._next_send, task._schedule_points, task._cancel_points, task._counter,
            task._abort_func, task._attempt_delivery_of_any_pending_cancel,
            task._cancel_status.effectively_cancelled, runner.task_exited, runner.ki_pending, runner.tasks,
            self._deadlines._active,
        )  # fmt: skip
        del needed

    def run(self) -> bool:
        """Run tasks until all are blocked. Return False if Trio must take over first.

        Trio must take over if it has a deadline that is due, a callback from another thread, a task that
        waits for idleness or a pending interrupt; if all tasks have ended; and after ``_ITERATIONS_MAX``
        iterations.
        """
        runner = self._runner
        ready = self._ready
        deadlines = self._deadlines
        for _ in range(_ITERATIONS_MAX):
            # The clock counts its calls, by which the engine and the watchdog observe a user's tasks.
            reads_clock = self._has_hook or deadlines._active
            needs_trio = (
                (reads_clock and deadlines.next_deadline() <= self._current_time())
                or self._entry_queue
                or self._idempotent_queue
                or self._idle_waits
                or runner.ki_pending
            )
            if needs_trio:
                return False
            # A single task needs no shuffle, and Trio's own loop would draw no random number for it either.
            if len(ready) == 1 and not self._has_hook:
                self._step(ready.popleft())
            elif ready:
                batch = list(ready)
                ready.clear()
                if len(batch) > 1:
                    batch.sort(key=_creation_order)
                _trio_run._r.shuffle(batch)
                while batch:
                    self._step(batch.pop())
            if not ready:
                return bool(runner.tasks)
        return False

    def _step(self, task: Any) -> None:
        """Resume one task until it waits, yields or ends, exactly as Trio's ``unrolled_run`` would."""
        self._context.task = task
        if "before_task_step" in self._instruments_by_hook:
            self._instruments.call("before_task_step", task)
        send = task._next_send_fn
        value = task._next_send
        task._next_send_fn = None
        task._next_send = None
        final_outcome: outcome.Outcome[object] | None = None
        try:
            trap = task.context.run(send, value)
        except StopIteration as stop:
            final_outcome = outcome.Value(stop.value)
        except BaseException as error:
            trace = error.__traceback__
            final_outcome = outcome.Error(error.with_traceback(trace and trace.tb_next))  # omit this frame
            del trace
        if final_outcome is not None:
            self._runner.task_exited(task, final_outcome)
        else:
            task._schedule_points += 1
            if type(trap) is self._wait_trap:
                task._cancel_points += 1
                task._abort_func = trap.abort_func
                if task._cancel_status.effectively_cancelled:
                    task._attempt_delivery_of_any_pending_cancel()
            elif trap is self._checkpoint_trap:
                self._runner.reschedule(task)
            else:
                misuse = TypeError(f"a Trio task yielded a non-Trio object: {trap!r}")
                self._runner.reschedule(task, misuse)
                task._next_send_fn = task.coro.throw
        if "after_task_step" in self._instruments_by_hook:
            self._instruments.call("after_task_step", task)
        del self._context.task


def try_fast_scheduler(*, has_hook: bool) -> FastScheduler | None:
    """Return a scheduler for the running loop, or None if unsupported. Call this from a task."""
    try:
        return FastScheduler(has_hook)
    except AttributeError:
        return None


def disable_signal_wakeups() -> None:
    """Stop signals from waking Trio's entry-queue task, which would change the order of the tasks.

    Signal handlers still run, and an interrupt still ends the run. Trio restores the original wakeup fd. Call
    this before any task runs; it discards the wakeups that are already pending.
    """
    if threading.current_thread() is threading.main_thread():
        signal.set_wakeup_fd(-1)
        with suppress(AttributeError):  # Trio's internals differ
            runner: Any = _trio_run.GLOBAL_RUN_CONTEXT.runner
            runner.entry_queue.wakeup.drain()
