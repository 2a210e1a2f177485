"""Detect that a state machine call blocks the interpreter, print all stacks, and end a standalone member.

No Python code runs while a C function holds the GIL, so kernel timers and ``faulthandler`` do the work. A
thread keeps postponing the timer, which therefore expires only if that thread does not get the GIL.

A timer also expires while the process is stopped or frozen. In a standalone member, it therefore only starts
a second one: its notification function is ``alarm``. A process that was merely paused is running again by
then, and cancels the alarm. Otherwise ``faulthandler`` handles SIGALRM, and calls the previous handler, which
is ``_exit``. (The default action would not end the first process of a container.)

An embedded member leaves SIGALRM and ``faulthandler.dump_traceback_later`` to its program. Its timer sends a
real-time signal, for which ``faulthandler`` only prints. That reads the stacks without the GIL, and can crash
the process if other threads are running. So this timer counts a worker's CPU time, which a pause stops.

Sources: timer_create(2), sigevent(3type). Only Linux has these timers.
"""

from __future__ import annotations

import ctypes
import faulthandler
import signal
import sys
import threading
import time
from typing import Final

from tercet.net.common.portable import signals_named

#: A standalone member exits if it is still blocked this long after the limit.
CONFIRM_SECONDS: Final = 2  # Fixed: time on this host's CPU.
_BEAT_SECONDS: Final = 0.1  # Fixed: time on this host's CPU.
_STDERR: Final = 2
_SIGEV_SIGNAL = 0
_SIGEV_THREAD = 2


class _SignalEvent(ctypes.Structure):
    _fields_ = (
        ("value", ctypes.c_long), ("signal", ctypes.c_int), ("notify", ctypes.c_int),
        ("function", ctypes.c_void_p), ("rest", ctypes.c_byte * 64),
    )  # fmt: skip


class Watchdog:
    """Watches the interpreter while jobs of user code run. It has no timer and no thread in between.

    Args:
        seconds: How long the interpreter may be blocked.
        exits: Whether the process belongs to the member, which then exits with status 14 (SIGALRM).
    """

    def __init__(self, seconds: float, *, exits: bool) -> None:
        self._seconds = seconds
        self._exits = exits
        self._running_jobs = 0
        # Each of these names a timer by the worker whose CPU time it counts. None: the monotonic clock.
        self._had_job_since_beat: set[threading.Thread | None] = set()
        self._armed: set[threading.Thread | None] = set()
        self._lock = threading.Lock()

    def enter(self) -> None:
        """Record the start of a job. Only the event loop calls this, ``watch`` and ``leave``."""
        self._running_jobs += 1

    def watch(self, thread: threading.Thread) -> None:
        """Watch a running thread that is about to get a job which has started."""
        worker = None if self._exits else thread
        self._had_job_since_beat.add(worker)
        if worker not in self._armed:
            self._arm(worker)

    def leave(self) -> None:
        """Record the end of a job."""
        self._running_jobs -= 1

    def _arm(self, worker: threading.Thread | None) -> None:
        """Set a timer, and start the thread that keeps postponing it, unless that is already done."""
        with self._lock:
            if worker in self._armed:
                return
            self._armed.add(worker)
            timer = _Timer.create(worker, exits=self._exits)
            if timer is None:
                return  # this system has no such timer; it counts as armed, so no later job retries
            timer.set(self._seconds)
            try:
                threading.Thread(
                    target=self._beat, args=(timer, worker), name="watchdog", daemon=True
                ).start()
            except RuntimeError:  # the process cannot start another thread; the next job retries
                timer.delete()
                self._armed.remove(worker)

    def _beat(self, timer: _Timer, worker: threading.Thread | None) -> None:
        """Postpone the timer at each beat, in a thread. Delete it after a whole beat without a job."""
        beat_at = time.monotonic()
        beats_after_pause = 0
        while True:
            time.sleep(_BEAT_SECONDS)
            previous_beat_at = beat_at
            beat_at = time.monotonic()
            timer.set(self._seconds)
            was_paused = time.monotonic() - previous_beat_at >= self._seconds / 2
            if was_paused:
                # After a pause, the timer's thread may start the alarm later than this beat. Keep beating
                # even without a job, so that a later beat cancels that alarm.
                beats_after_pause = round(CONFIRM_SECONDS / _BEAT_SECONDS)
            if beats_after_pause:
                beats_after_pause -= 1
                continue
            with self._lock:
                # Cleared before the test, so that a job which starts now either is seen or arms a new timer.
                self._armed.remove(worker)
                may_run_job = self._running_jobs > 0 and (worker is None or worker.is_alive())
                if not (may_run_job or worker in self._had_job_since_beat):
                    timer.delete()
                    return
                self._armed.add(worker)
                self._had_job_since_beat.discard(worker)


class _Timer:
    """A POSIX timer on the monotonic clock, or on the CPU time of a thread."""

    def __init__(self, libc: ctypes.CDLL, exits: bool) -> None:
        self._libc = libc
        self._exits = exits
        self._id = ctypes.c_void_p()

    @classmethod
    def create(cls, thread: threading.Thread | None, *, exits: bool) -> _Timer | None:
        """Return a timer that is not set; None if the system does not provide one.

        When it expires, all stacks are printed. With ``exits``, that happens only after ``CONFIRM_SECONDS``
        more, and ends the process.
        """
        if sys.platform != "linux" or not signals_named("RT"):
            return None
        libc = ctypes.PyDLL(None)
        if not hasattr(libc, "timer_create"):
            libc = ctypes.PyDLL("librt.so.1")  # before glibc 2.34
        event = _prepare_print_and_exit(libc) if exits else _prepare_print()
        timer = cls(libc, exits)
        clock = time.CLOCK_MONOTONIC
        if thread is not None and thread.ident is not None:
            clock = time.pthread_getcpuclockid(thread.ident)
        failed = libc.timer_create(clock, ctypes.byref(event), ctypes.byref(timer._id))
        return None if failed else timer

    def set(self, seconds: float) -> None:
        """Make the timer expire once after ``seconds``, and cancel an alarm that it has started."""
        whole, fraction = divmod(min(seconds, 1e9), 1)
        # A struct itimerspec: no interval, and then the delay, each in seconds and nanoseconds.
        setting = (ctypes.c_long * 4)(0, 0, int(whole), int(fraction * 1e9))
        self._libc.timer_settime(self._id, 0, setting, None)
        self._cancel_alarm()

    def delete(self) -> None:
        """Release the timer."""
        self._libc.timer_delete(self._id)
        self._cancel_alarm()

    def _cancel_alarm(self) -> None:
        if self._exits:
            signal.alarm(0)


def _prepare_print_and_exit(libc: ctypes.CDLL) -> _SignalEvent:
    """Make SIGALRM print all stacks and end the process. Return a timer event that starts the alarm."""
    # faulthandler prints, and then calls the handler that was installed before it, which is _exit.
    faulthandler.unregister(signal.SIGALRM)
    libc.signal(signal.SIGALRM.value, libc._exit)
    faulthandler.register(signal.SIGALRM, _STDERR, chain=True)
    # When the timer expires, the C library calls alarm(CONFIRM_SECONDS) in a new thread.
    alarm = ctypes.cast(libc.alarm, ctypes.c_void_p)
    return _SignalEvent(value=CONFIRM_SECONDS, notify=_SIGEV_THREAD, function=alarm)


def _prepare_print() -> _SignalEvent:
    """Make a real-time signal print all stacks. Return a timer event that sends this signal."""
    real_time_signal = max(signals_named("RT")) - 2
    faulthandler.register(real_time_signal, _STDERR)
    return _SignalEvent(signal=real_time_signal, notify=_SIGEV_SIGNAL)
