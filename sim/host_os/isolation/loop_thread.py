"""Run a simulation's Trio loop in a new thread, because the ``barrier`` confines a thread for good.

The caller's thread waits meanwhile. It handles signals, runs the ``watchdog``, and records the calls that
the barrier blocks.
"""

from __future__ import annotations

import os
import sys
import threading
from _thread import allocate_lock
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from contextvars import copy_context
from functools import partial
from math import inf
from time import monotonic
from typing import Any, Final, TypeVar

import outcome

from ..host_thread import freeze_thread
from ..kernel import Kernel
from .barrier import Barrier

__tracebackhide__ = True  # hide these frames in pytest tracebacks

T = TypeVar("T")

_POLL_SECONDS: Final = 0.02
#: The real seconds in which a run may still end after a second Ctrl-C.
_UNWIND_SECONDS: Final = 3.0


class _Interrupted(BaseException):
    """The watchdog has abandoned the run."""


def context_for_thread() -> Callable[[], AbstractContextManager[object]]:
    """Capture this thread's Hypothesis example, so that other threads can take part in it.

    Returns:
        A function that another thread calls to get a context manager. In its body, that thread has the
        example.
    """
    if "hypothesis" not in sys.modules:  # it is slow to import
        return nullcontext
    from hypothesis.control import _current_build_context
    from hypothesis.reporting import current_reporter, with_reporter

    # Hypothesis keeps both values per thread. Without them, calls such as ``note`` and ``event`` would not
    # work in the threads of a run.
    example = _current_build_context.value
    reporter = current_reporter()

    @contextmanager
    def in_example() -> Iterator[None]:
        with _current_build_context.with_value(example), with_reporter(reporter):
            yield

    return in_example


def _use_batch_scheduling() -> None:
    """Give this thread, and those that it starts, Linux's scheduling policy SCHED_BATCH; see sched(7).

    The threads of a run take turns, and each one wakes the next while it still holds the GIL. Under the
    default policy, Linux may switch immediately to the woken thread, which then finds the GIL taken and goes
    back to sleep. SCHED_BATCH avoids these useless context switches.
    """
    if sys.platform == "linux":
        with suppress(OSError):  # a sandbox may forbid it
            if os.sched_getscheduler(0) == os.SCHED_OTHER:
                os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))


class LoopThread:
    """The thread of one run's Trio loop."""

    def __init__(self, kernel: Kernel) -> None:
        """Create the run's barrier. The thread does not start yet."""
        self._kernel = kernel
        #: Confines the thread, and those that it starts.
        self.barrier = Barrier(kernel)
        #: Starts the watchdog's checks for a hang. Each ``next`` performs one, and yields the real seconds
        #: until the following one. The thread that waits for the run advances it.
        self.hang_checks: Callable[[], Iterator[float]] = lambda: iter(())
        #: A time limit or a signal is ending the run. Nothing that it does from then on is a verdict.
        self.is_stopping = False
        #: Released when the thread has its result.
        self._finished_lock = allocate_lock()
        #: The outcome of the function; None while it runs.
        self._result: outcome.Outcome[Any] | None = None
        #: The thread is stuck in a real wait, and the caller should return without it.
        self._is_abandoned = False

    def run(self, function: Callable[[], T]) -> T:
        """Call ``function`` in a new thread, wait for it, and return its result or raise its error.

        If a signal handler raises meanwhile, as that of a test's timeout does, end the run and raise that.
        """
        # Hypothesis keeps its current example per thread, and each thread of the run needs the caller's.
        self._kernel.hypothesis_context = context_for_thread()
        thread = self._create_thread(function)
        self._finished_lock.acquire()  # the new thread releases it when it has finished
        escapes = self._kernel.sim.engine.escapes
        escapes_before_stop = 0
        try:
            thread.start()
            self._wait_for_thread(seconds=inf)
        except BaseException as error:
            escapes_before_stop = len(escapes)
            self._stop(error)
            raise
        finally:
            self._join_or_freeze(thread)
            # The barrier blocks the run's real system calls. Let it report the last ones now.
            self.barrier.finish()
            if self.is_stopping:
                del escapes[escapes_before_stop:]

        result = self._result
        self._result = None
        if result is None:
            # The thread hangs, and the watchdog has ended the wait. It replaces this error with its report.
            raise _Interrupted
        value: T = result.unwrap()
        return value

    def _create_thread(self, function: Callable[[], object]) -> threading.Thread:
        """Return an unstarted thread for ``function``, with the calling thread's name and context."""
        caller = threading.current_thread()
        target = partial(copy_context().run, self._main, function, is_daemon=caller.daemon)
        # The thread starts as a daemon, so that Python can exit even if the run hangs. ``_main`` then sets
        # its flag to ``is_daemon``, so that the threads of the run inherit the caller's setting.
        return threading.Thread(target=target, name=caller.name, daemon=True)

    def _join_or_freeze(self, thread: threading.Thread) -> None:
        """Join the run's thread, or freeze it if it is stuck. Then undo the replacements that it has left."""
        has_finished = self._result is not None
        if has_finished:
            thread.join()
        elif thread.ident is not None:  # it has started
            # Python cannot kill a thread, so stop it forever.
            freeze_thread(thread.ident)
            if (simulated_thread := self._kernel.running_thread) is not None:
                freeze_thread(simulated_thread.real_thread.ident or 0)
        self._kernel.sim.engine.clean_up_after_loop()

    def abandon(self) -> None:
        """Make ``run`` raise without waiting for the thread."""
        self._is_abandoned = True

    def _main(self, function: Callable[[], object], is_daemon: bool) -> None:
        """Run in the new thread: install the barrier, call ``function``, and store its outcome.

        Args:
            is_daemon: Whether the thread that has called ``run`` is a daemon.
        """

        def call_behind_barrier() -> object:
            _use_batch_scheduling()
            self.barrier.confine_this_thread()
            with self._kernel.hypothesis_context():
                return function()

        thread: Any = threading.current_thread()
        # This thread has started as a daemon, and the threads of the run would inherit that. They must
        # inherit the caller's setting instead. The public attribute cannot be set on a running thread.
        thread._daemonic = is_daemon
        self._result = outcome.capture(call_behind_barrier)
        self._finished_lock.release()

    def _wait_for_thread(self, seconds: float) -> None:
        """Wait at most ``seconds`` of real time for the thread.

        Meanwhile, run the watchdog's checks, record the calls that the barrier blocks, and show progress.
        """
        deadline = monotonic() + seconds
        hang_checks = self.hang_checks()
        next_check_at = 0.0
        while self._result is None and not self._is_abandoned and monotonic() < deadline:
            if monotonic() >= next_check_at:
                next_check_at = monotonic() + next(hang_checks, inf)
            # This is a short sleep, which ends early when the thread finishes.
            self._finished_lock.acquire(timeout=_POLL_SECONDS)
            self.barrier.record_escapes()
            self._kernel.on_real_wait()

    def _stop(self, error: BaseException) -> None:
        """End the run between two events, because the waiting thread has received ``error``.

        An asynchronous exception would be quicker, but could hit Trio's loop or the simulator's cleanup. On a
        busy host, that cleanup can take any real time, so it is the watchdog that bounds the wait.
        """
        self.is_stopping = True
        sim = self._kernel.sim
        sim.engine.at(0, sim.abort, error)  # virtual time 0 is in the past, so this is the next event
        self._wait_for_thread(_UNWIND_SECONDS if isinstance(error, KeyboardInterrupt) else inf)
