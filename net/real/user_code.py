"""Run user code in a worker thread, with a time limit (``World.user_code``).

The thread keeps user code away from the member. It cannot block the event loop, a signal handler cannot raise
inside it, and the exception that interrupts it cannot land in the member's code. The loop blocks for a short
job, which costs two context switches, and goes on with other work during a long one.

A call that exceeds its limit is abandoned: the job continues in a new thread, so it does not matter whether
the call sleeps, waits for a lock or catches the interrupt. Only a C function that holds the GIL still blocks
the member (``watchdog``). The limit is on the CPU time of the call, so that a throttled host fails no call.

While a counted attempt runs (``net.statemachine.attempts``), an empty file has its name. The file remains if
the process ends. It needs no fsync, because a call does not cut the power.
"""

from __future__ import annotations

import ctypes
import os
import sys
import threading
import time
import traceback
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from pathlib import Path
from queue import Empty, SimpleQueue
from typing import Final

import trio

from tercet.net.common.portable import thread_cpu_clock

from ..world import Interrupted, UserCall, UserJob
from .watchdog import Watchdog

__all__ = ["WALL_FACTOR", "ThreadedUserCode", "raise_in_thread"]

#: The event loop blocks for this long. Then the job should end soon, and the loop polls for that.
BLOCK_SECONDS: Final = 0.01  # Fixed: time on this host's CPU.
_POLL_SECONDS: Final = 0.002  # Fixed: only the interval of a poll.
#: The limit on the wall time of a call, as a multiple of that on its CPU time.
WALL_FACTOR: Final = 10
#: One poll counts for at most this long, so that a paused process does not use up the limit of a call.
_CHARGE_SECONDS_MAX: Final = 0.1  # Fixed: time on this host's CPU.
#: A method is rejected while this many of its abandoned calls are still running.
ABANDONED_MAX: Final = 16
_INTERRUPT_SECONDS: Final = 0.1  # between interrupts of an abandoned call. Fixed: time on this host's CPU.
_INTERRUPTS_MAX: Final = 5
_IDLE_SECONDS: Final = 10.0  # after which a worker exits. Fixed: it ends only unused threads.
_ATTEMPT_FILES_MAX: Final = 64  # each is left by one end of the process
_STACK_FRAMES: Final = 20


def raise_in_thread(thread: int, error: type[BaseException]) -> None:
    """Make the thread with this identifier raise ``error`` at its next bytecode."""
    # Not the attribute of ``pythonapi``, which a simulated host replaces.
    ctypes.pythonapi["PyThreadState_SetAsyncExc"](ctypes.c_ulong(thread), ctypes.py_object(error))


class TimeLimitExceeded(SystemExit):
    """Unwinds an abandoned call. Python creates the instance in the thread of that call."""

    def __init__(self) -> None:
        worker = threading.current_thread()
        if isinstance(worker, _Worker):
            worker.interrupts += 1
            if worker.interrupts > _INTERRUPTS_MAX:
                threading.Event().wait()  # the call catches every interrupt: stop its use of the CPU


class _Run:
    """The state of one job, shared by the event loop and the worker."""

    def __init__(self, job: UserJob, seconds: float) -> None:
        self.job = job
        self.seconds = seconds
        self.error: BaseException | None = None  # of the job itself
        self.finished = threading.Lock()
        self.finished.acquire()


class _Worker(threading.Thread):
    """Runs jobs until it is idle or abandoned."""

    def __init__(self, owner: ThreadedUserCode) -> None:
        super().__init__(name="state machine calls", daemon=True)
        self.inbox: SimpleQueue[tuple[_Run, Interrupted | None]] = SimpleQueue()
        #: Holds the call that is running. The thread that pops it decides the outcome of that call.
        self.running: list[UserCall] = []
        self.interrupts = 0
        self.is_abandoned = self.is_done = False
        self._owner = owner
        self._clock: Callable[[], float] = time.process_time  # ``run`` sets the clock of the thread
        self._released = threading.Event()  # no further interrupt will be sent

    def run(self) -> None:
        pid = os.getpid()
        self._clock = thread_cpu_clock()
        try:
            while self._serve():
                pass
        finally:
            if os.getpid() != pid:
                os._exit(0)  # a call has forked, and this child holds the member's sockets and locks
            self.is_done = True
            self._released.wait(2 * _INTERRUPT_SECONDS)  # or a new thread with its identifier could get one

    def _serve(self) -> bool:
        """Run one job, and return whether to wait for another."""
        outcome: object
        try:
            run, outcome = self.inbox.get(timeout=_IDLE_SECONDS)
        except Empty:
            try:
                self._owner.idle.remove(self)
            except ValueError:
                return True  # a job is on its way
            return False
        running = self.running
        owner = self._owner
        try:
            while True:
                call = run.job.send(outcome)
                if not ((call.attempt or owner.abandoned) and (outcome := owner.begin(call))):
                    running.append(call)
                    outcome = call.run()
                    try:
                        running.pop()
                    except IndexError:
                        return False
                    if call.attempt:
                        owner.end(call)
        except StopIteration:
            pass
        except BaseException as error:
            if self.is_abandoned:
                return False
            run.error = error
        owner.idle.append(self)
        run.finished.release()
        return True

    def cpu_seconds(self) -> float:
        """Return the CPU time of this thread, which has not ended; on macOS, that of the process."""
        return self._clock()

    def interrupt(self) -> None:
        """Interrupt the abandoned call until it has ended or is suspended."""
        while self.is_alive() and not self.is_done and self.interrupts <= _INTERRUPTS_MAX:
            raise_in_thread(self.ident or 0, TimeLimitExceeded)
            self.join(_INTERRUPT_SECONDS)
        self._released.set()


def _abandon_in_child() -> None:
    """Make the child of a call that forks exit when the call returns."""
    if isinstance(worker := threading.current_thread(), _Worker):
        worker.running.clear()


@cache
def _install_fork_hook() -> None:
    os.register_at_fork(after_in_child=_abandon_in_child)


class ThreadedUserCode:
    """The production ``UserCode``.

    Args:
        directory: For the files of running attempts. It is created when it is first needed.
    """

    def __init__(self, directory: Path, watchdog: Watchdog) -> None:
        _install_fork_hook()
        self._directory = directory
        self._watchdog = watchdog
        self._attempt = ""  # that is running
        self.idle: list[_Worker] = []
        self.abandoned: list[tuple[str, _Worker]] = []  # with the name of the call

    async def run(self, job: UserJob, seconds: float, close: Callable[[], None]) -> None:
        """As in ``UserCode``."""
        run = _Run(job, seconds)
        self._watchdog.enter()
        worker = self._start(run, None)
        try:
            if not run.finished.acquire(timeout=BLOCK_SECONDS):
                close()
                while worker is not None and (interrupted := await self._watch(run, worker)):
                    close()
                    worker = self._start(run, interrupted)
        except BaseException:  # the member is stopping
            close()
            # If this job has ended, its worker may be running another one, which would then never end.
            while worker is not None and not run.finished.acquire(timeout=_POLL_SECONDS):
                if self._abandon(worker):
                    break
            raise
        finally:
            self._watchdog.leave()
        if run.error is not None:
            raise run.error

    async def _watch(self, run: _Run, worker: _Worker) -> Interrupted | None:
        """Return None when the job has ended, or abandon the worker if a call exceeds its limit."""
        watched: list[UserCall] = []
        cpu_before = 0.0
        wall = 0.0
        polled = time.monotonic()
        while True:
            await trio.sleep(_POLL_SECONDS)
            if run.finished.acquire(blocking=False):
                return None
            current = worker.running[:1]
            before = polled
            polled = time.monotonic()
            try:
                cpu = worker.cpu_seconds() if current else 0.0
            except OSError:  # the process was paused, and the worker has ended its job and exited since
                continue
            if not (current and watched and current[0] is watched[0]):
                watched = current
                cpu_before = cpu
                wall = 0.0
                continue
            wall += min(polled - before, _CHARGE_SECONDS_MAX)
            is_busy = cpu - cpu_before >= run.seconds
            if is_busy or wall >= WALL_FACTOR * run.seconds:
                frame = sys._current_frames().get(worker.ident or 0)
                # A running frame has no line number at some jump instructions.
                lines = [
                    (one, line or one.f_code.co_firstlineno) for one, line in traceback.walk_stack(frame)
                ]
                if self._abandon(worker):
                    stack = traceback.StackSummary.extract(
                        iter(lines), limit=_STACK_FRAMES, lookup_lines=False
                    )
                    spent = (
                        f"{run.seconds:g} s of CPU time (" if is_busy else f"{wall:.1f} s ({WALL_FACTOR} x "
                    )
                    reason = f"was interrupted after {spent}--machine-call-timeout)"
                    places = (
                        f'  File "{one.filename}", line {one.lineno}, in {one.name}' for one in stack[::-1]
                    )
                    return Interrupted(reason, "\n".join(places))

    def _abandon(self, worker: _Worker) -> bool:
        """Take the running call from a worker. Return False if it runs none."""
        try:
            call = worker.running.pop()
        except IndexError:
            return False
        worker.is_abandoned = True
        if call.attempt:
            self.end(call)
        self.abandoned.append((call.name, worker))
        try:
            threading.Thread(target=worker.interrupt, name="interrupt a call", daemon=True).start()
        except RuntimeError:
            raise_in_thread(worker.ident or 0, TimeLimitExceeded)
        return True

    def _start(self, run: _Run, outcome: Interrupted | None) -> _Worker | None:
        """Pass a job to a worker. If there is no thread for one, reject its calls and return None."""
        try:
            worker = self.idle.pop()
        except IndexError:
            worker = _Worker(self)
            try:
                worker.start()
            except RuntimeError as problem:
                with suppress(StopIteration):
                    while True:
                        run.job.send(outcome)
                        outcome = Interrupted(f"was not run: {problem}", has_run=False)
                run.finished.release()
                return None
        worker.inbox.put((run, outcome))
        return worker

    def has_stopped_in(self, attempt: str) -> bool | None:
        """As in ``UserCode``."""
        if attempt == self._attempt:
            return None
        return attempt.isalnum() and os.path.exists(self._directory / attempt)

    def begin(self, call: UserCall) -> Interrupted | None:
        """Prepare for a call, in the worker. Return why it must not run; None if it may."""
        for one in [one for one in self.abandoned if not one[1].is_alive()]:
            with suppress(ValueError):
                self.abandoned.remove(one)
        if sum(name == call.name for name, _ in self.abandoned) >= ABANDONED_MAX:
            reason = f"was not run, because {ABANDONED_MAX} interrupted calls of it have not ended"
            return Interrupted(reason, has_run=False)
        if call.attempt:
            self._attempt = call.attempt
            try:
                self._directory.mkdir(exist_ok=True)
                for old in sorted(self._directory.iterdir(), key=os.path.getmtime)[:-_ATTEMPT_FILES_MAX]:
                    old.unlink()
                (self._directory / call.attempt).touch()
            except OSError as problem:
                self._attempt = ""
                return Interrupted(
                    f"was not run, because its attempt was not recorded: {problem}", has_run=False
                )
        return None

    def end(self, call: UserCall) -> None:
        """Record that a counted attempt has returned or was interrupted."""
        with suppress(OSError):
            (self._directory / call.attempt).unlink()
        self._attempt = ""
