"""Run user code in a worker thread, with a time limit (``World.user_code``).

The thread keeps user code away from the member. It cannot block the event loop, a signal handler cannot raise
inside it, and the exception that interrupts it cannot land in the member's code. The loop blocks for a short
job, which costs two context switches, and goes on with other work during a long one.

A call that exceeds its limit is abandoned: the job continues in a new thread, so it does not matter whether
the call sleeps, waits for a lock or catches the interrupt. Only a C function that holds the GIL still blocks
the member. So that its caller cannot block the next member too, a retry first runs in a forked process.
"""

from __future__ import annotations

import ctypes
import os
import select
import signal
import sys
import threading
import time
import traceback
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from queue import Empty, SimpleQueue
from typing import Any, Final, NoReturn

import trio

from ..common.portable import can_fork
from ..world import Interrupted, UserCall, UserJob

__all__ = ["ThreadedUserCode", "raise_in_thread"]

#: The event loop blocks for this long. Then the job should end soon, and the loop polls for that.
BLOCK_SECONDS: Final = 0.01
_POLL_SECONDS: Final = 0.002
#: One poll counts for at most this long, so that a paused process does not use up the limit of a call.
_CHARGE_SECONDS_MAX: Final = 0.1
#: A method is rejected while this many of its abandoned calls are still running.
ABANDONED_MAX: Final = 16
_INTERRUPT_SECONDS: Final = 0.1  # between interrupts of an abandoned call
_INTERRUPTS_MAX: Final = 5
_IDLE_SECONDS: Final = 10.0  # after which a worker exits
_TRIAL_SECONDS: Final = 0.1  # after which a trial starts no further call
_TRIAL_CALL_SECONDS_MAX: Final = 10.0  # caps the limit of a call in a trial
_STACK_FRAMES: Final = 20


def raise_in_thread(thread: int, error: type[BaseException]) -> None:
    """Make the thread with this identifier raise ``error`` at its next bytecode."""
    ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(thread), ctypes.py_object(error))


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

    def __init__(self, job: UserJob, seconds: float, close: Callable[[], None]) -> None:
        self.job = job
        self.seconds = seconds
        self.close = close
        self.verified: int | None = None  # further calls that have passed the trial; None: no trial
        self.trial_failure: Interrupted | None = None  # of the call after those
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
        self._released = threading.Event()  # no further interrupt will be sent

    def run(self) -> None:
        pid = os.getpid()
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
        running, owner = self.running, self._owner
        try:
            while True:
                call = run.job.send(outcome)
                needs_check = call.needs_trial or run.verified is not None or owner.abandoned
                if not (needs_check and (outcome := owner.rejection(run, call))):
                    running.append(call)
                    outcome = call.run()
                    try:
                        running.pop()
                    except IndexError:
                        return False
        except StopIteration:
            pass
        except BaseException as error:
            if self.is_abandoned:
                return False
            run.error = error
        owner.idle.append(self)
        run.finished.release()
        return True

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
    """The production ``UserCode``."""

    def __init__(self) -> None:
        _install_fork_hook()
        self.idle: list[_Worker] = []
        self.abandoned: list[tuple[str, _Worker]] = []  # with the name of the call

    async def run(self, job: UserJob, seconds: float, close: Callable[[], None]) -> None:
        """As in ``UserCode``."""
        run = _Run(job, seconds, close)
        worker = self._start(run, None)
        try:
            if not run.finished.acquire(timeout=BLOCK_SECONDS):
                if run.verified is None:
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
        if run.error is not None:
            raise run.error

    async def _watch(self, run: _Run, worker: _Worker) -> Interrupted | None:
        """Return None when the job has ended, or abandon the worker if a call exceeds its limit."""
        watched: list[UserCall] = []
        spent, polled = 0.0, time.monotonic()
        while True:
            await trio.sleep(_POLL_SECONDS)
            if run.finished.acquire(blocking=False):
                return None
            current, before, polled = worker.running[:1], polled, time.monotonic()
            is_same = current and watched and current[0] is watched[0]
            watched, spent = current, spent + min(polled - before, _CHARGE_SECONDS_MAX) if is_same else 0.0
            if spent >= run.seconds:
                frame = sys._current_frames().get(worker.ident or 0)
                # A running frame has no line number at some jump instructions.
                lines = [
                    (one, line or one.f_code.co_firstlineno) for one, line in traceback.walk_stack(frame)
                ]
                if self._abandon(worker):
                    stack = traceback.StackSummary.extract(
                        iter(lines), limit=_STACK_FRAMES, lookup_lines=False
                    )
                    reason = f"was interrupted after {run.seconds:g} s (--machine-call-timeout)"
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

    def rejection(self, run: _Run, call: UserCall) -> Interrupted | None:
        """Return why a call must not run; None if it may. This is called in the worker."""
        # A closed job can go on: an entry takes one request after an overdue timer has used up the trial.
        if call.needs_trial and (run.verified is None or run.verified < (run.trial_failure is None)):
            run.verified = 0
            run.verified, run.trial_failure = _trial(run, call)
        if run.verified is not None:
            run.verified -= 1
            if run.verified < (run.trial_failure is None):
                run.close()  # the trial has not reached the calls after this one
            if run.verified == -1 and run.trial_failure is not None:
                return run.trial_failure
        for one in [one for one in self.abandoned if not one[1].is_alive()]:
            with suppress(ValueError):
                self.abandoned.remove(one)
        if sum(name == call.name for name, _ in self.abandoned) >= ABANDONED_MAX:
            reason = f"was not run, because {ABANDONED_MAX} interrupted calls of it have not ended"
            return Interrupted(reason, has_run=False)
        return None


def _trial(run: _Run, call: UserCall) -> tuple[int, Interrupted | None]:
    """Run the rest of a job in a child process. Return how many calls passed, and why the next did not."""
    seconds = min(run.seconds, _TRIAL_CALL_SECONDS_MAX)
    if not can_fork():
        return sys.maxsize, None
    descriptors: tuple[int, ...] = ()
    try:
        reader, writer = descriptors = os.pipe()
        pid = os.fork()
    except OSError:  # no descriptor or no memory; the calls are probably harmless
        for one in descriptors:
            os.close(one)
        return sys.maxsize, None
    if not pid:
        _run_in_child(run, call, writer, seconds)
    os.close(writer)
    poller, received, milliseconds = select.poll(), b"", 4000 * (_TRIAL_SECONDS + seconds)
    poller.register(reader, select.POLLIN)
    while not received.endswith(b"\n") and poller.poll(milliseconds) and (data := os.read(reader, 4096)):
        received += data
    os.close(reader)
    with suppress(OSError):
        os.kill(pid, signal.SIGKILL)
        os.waitpid(pid, 0)
    reason = "did not return in a trial run, and may have blocked or stopped another member"
    return received.count(b"."), None if received.endswith(b"\n") else Interrupted(reason)


def _run_in_child(run: _Run, call: Any, writer: int, seconds: float) -> NoReturn:
    try:
        signal.set_wakeup_fd(-1)
        signal.signal(signal.SIGALRM, signal.SIG_DFL)  # the kernel ends the process, whatever holds the GIL
        signal.setitimer(signal.ITIMER_REAL, _TRIAL_SECONDS + 2 * seconds)
        # If this thread can run, the member can interrupt the call. It may even return there: a call that
        # uses a thread pool or a lock can wait forever here, because a child has no other threads.
        with suppress(RuntimeError):
            threading.Timer(_TRIAL_SECONDS + seconds, os.write, (writer, b".\n")).start()
        pid, began = os.getpid(), time.monotonic()
        with suppress(StopIteration):
            while True:
                outcome = call.run()
                if os.getpid() != pid:
                    os._exit(0)
                os.write(writer, b".")
                if time.monotonic() > began + _TRIAL_SECONDS:
                    break
                call = run.job.send(outcome)
        os.write(writer, b"\n")
    finally:
        os._exit(0)
