"""End a run in which the thread that has the turn neither waits in the simulator nor returns.

Such a thread waits for something real, or computes forever. Virtual time stalls meanwhile, so only the
thread that waits for the run can notice. The limits depend on the machine. Therefore the error fails the
whole test, and is not shrunk. The watchdog also stops a run that makes progress, but has no real time left.

``Kernel.running_thread`` is the simulated thread that has the turn, or None while Trio's own thread has it.
"""

from __future__ import annotations

import dis
import sys
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from time import monotonic, process_time, thread_time
from types import FrameType
from typing import Any, Final, NamedTuple

from tercet.net.real.user_code import is_in_debugger, raise_in_thread

from ...engine import escape_guard
from ...engine.origins import LAUNCHER_FUNCTIONS, is_simulator_or_trio, is_user_code
from ..host_thread import HostThread
from ..kernel import Kernel
from ..preemption import locate
from ..process.thread_locks import current_locks
from .loop_thread import LoopThread

#: Real seconds for which a program may be blocked outside the simulator.
BLOCKED_SECONDS = 5.0
#: CPU seconds that a program may use between two waits. Calls of state machines have a lower limit.
CPU_SECONDS = 15.0
#: The watchdog checks this many times during ``BLOCKED_SECONDS``.
_CHECKS_UNTIL_BLOCKED: Final = 10
#: After the first hang, the intervals and the CPU limit are divided by this.
_SPEEDUP_AFTER_HANG: Final = 10
#: A process that uses less CPU time between two checks is blocked, and not just competing with others.
_IDLE_CPU_SECONDS_MAX: Final = 0.003
_SHOWN_FRAMES_MAX: Final = 20
_BLOCKED_MESSAGE: Final = (
    "has been blocked outside the simulator for {:g} s. It may wait for a socket or pipe that was created"
    " before the run (create it inside the program), or in C code that does its own I/O"
)
_SPINNING_MESSAGE: Final = (
    "has used {:g} s of CPU time without a blocking call. A loop that waits for another thread or task must"
    " sleep, or call a lock, a queue or a clock"
)
_READ_ONLY_LOOP_MESSAGE: Final = (
    "is in a loop that only reads, so no other thread can run and end it. Sleep in the loop, or wait for a"
    " threading.Event"
)
#: This many consecutive checks must find a thread in such a loop.
_CHECKS_UNTIL_READ_ONLY_LOOP: Final = 3
#: The beginnings of the names of the instructions that neither call nor store anything.
_READ_ONLY_OPNAME_PREFIXES: Final = (
    "LOAD_", "JUMP_", "POP_JUMP_", "NOP", "NOT_TAKEN", "EXTENDED_ARG", "TO_BOOL", "UNARY_", "BINARY_",
    "COMPARE_OP", "IS_OP", "CONTAINS_OP",
)  # fmt: skip


class ProgramHung(BaseException):
    """A program neither waited in the simulator nor returned. The message has its stack.

    A program also blocks outside the simulator on a method that was bound before the run, as in ``acquire =
    lock.acquire``, and on an ``io.BufferedRWPair`` that threads share.
    """

    #: The sites at which other threads were preempted meanwhile. Such a thread may hold a lock in C code.
    preempted_at: frozenset[str] = frozenset()


class RunStopped(BaseException):
    """A run was stopped when its real time was up, so it has neither passed nor failed."""


class _StackEntry(NamedTuple):
    """A frame, and the line that it was executing when the stack was read."""

    frame: FrameType
    line: int | None  # some instructions have no line


@contextmanager
def watch(kernel: Kernel, loop: LoopThread) -> Iterator[None]:
    """Raise ``ProgramHung`` from the body, which runs the simulation, if that stops making progress."""
    watchdog = _Watchdog(kernel, loop)
    # The test's thread, which waits for the run to end, calls ``next`` on this generator at intervals. Each
    # call checks once whether the run hangs.
    loop.hang_checks = watchdog.check_periodically
    try:
        yield
    finally:
        loop.hang_checks = lambda: iter(())
        # If there is a report, the watchdog has ended the run by force, and any exception from the body is
        # only a consequence of that. Raise the first report instead, which describes the original hang.
        if watchdog.reports:
            error = ProgramHung(watchdog.reports[0])
            error.preempted_at = frozenset(watchdog.preempted_at)
            raise error from None


def _raise_hung(*_: object) -> None:
    """Fail the run. The engine calls this as an event."""
    raise ProgramHung


class _PeriodWithoutProgress:
    """A period in which a run has made no progress, and what the watchdog has observed during it."""

    def __init__(self, progress: object, cpu_seconds: float) -> None:
        self.progress = progress  # a value that changes when the run advances
        self._cpu_seconds_at_start = cpu_seconds  # what the run had used before this period
        self._idle_checks = 0  # consecutive checks between which the run has used almost no CPU time
        self._read_only_loop_checks = 0  # consecutive checks that have found a thread in a read-only loop

    def count_check(self, *, is_idle: bool, thread: HostThread | None) -> None:
        """Record one more check without progress.

        Args:
            is_idle: The run has used almost no CPU time since the previous check.
            thread: The simulated thread that is running, or None for a Trio task.
        """
        if is_idle:
            self._idle_checks += 1
        else:
            self._idle_checks = 0
        # A loop like ``while not flag: pass`` cannot end while no other thread gets to run.
        if not is_idle and _is_in_read_only_loop(thread):
            self._read_only_loop_checks += 1
        else:
            self._read_only_loop_checks = 0

    def diagnose(self, cpu_seconds: float, *, cpu_seconds_max: float) -> str | None:
        """Return the part of an error message that says how the run hangs, or None if it may yet continue.

        Args:
            cpu_seconds: The CPU time that the run has used so far.
            cpu_seconds_max: How much it may use without progress. This is ``CPU_SECONDS``, or less if the
                run hangs again while it cleans up after a hang.
        """
        if self._read_only_loop_checks >= _CHECKS_UNTIL_READ_ONLY_LOOP:  # such as ``while not flag: pass``
            return _READ_ONLY_LOOP_MESSAGE
        if self._idle_checks >= _CHECKS_UNTIL_BLOCKED:  # a real blocking call
            return _BLOCKED_MESSAGE.format(BLOCKED_SECONDS)
        if cpu_seconds - self._cpu_seconds_at_start >= cpu_seconds_max:  # any other endless computation
            # The user sees only the message of a run's first hang, for which the limit is ``CPU_SECONDS``.
            return _SPINNING_MESSAGE.format(CPU_SECONDS)
        return None


class _Watchdog:
    """Detects that a run hangs, and interrupts it. Its methods run in the thread that waits for the run."""

    def __init__(self, kernel: Kernel, loop: LoopThread) -> None:
        """Prepare to watch the run whose Trio loop is in the thread ``loop``."""
        self._kernel = kernel
        self._loop = loop
        #: The real seconds between two checks.
        self._check_interval_seconds = BLOCKED_SECONDS / _CHECKS_UNTIL_BLOCKED
        #: A message with a stack for each hang. Those after the first come from ``finally`` blocks.
        self.reports: list[str] = []
        #: The places in the code at which threads were preempted when the first hang was found. Such a thread
        #: may hold the lock for which the hanging one waits.
        self.preempted_at: set[str] = set()
        #: The value of ``_progress`` when an exception was last sent to a hanging Trio task. If the value is
        #: still the same at the next hang, the exception has had no effect.
        self._progress_at_last_interrupt: object = None

    def _progress(self) -> object:
        """Return a value that changes whenever the simulation advances or switches to a thread."""
        return self._kernel.sim.engine.progress, self._kernel.turns

    def check_periodically(self) -> Iterator[float]:
        """Check for a hang each time this generator is resumed, and interrupt the run if there is one.

        Yields:
            The real seconds that the caller should wait before it resumes the generator.

        Raises:
            RunStopped: ``Kernel.stop_at`` has passed. The caller ends the run, as it does after Ctrl-C.
        """
        own_cpu_at_start = thread_time()
        cpu_at_last_check = 0.0
        period: _PeriodWithoutProgress | None = None
        while True:
            # After a hang, only the run's ``finally`` blocks execute. If they hang too, give up sooner.
            speedup = _SPEEDUP_AFTER_HANG if self.reports else 1
            yield self._check_interval_seconds / speedup

            # Once a hang has been found, the run must end with that report, and not count as merely stopped.
            if monotonic() > self._kernel.stop_at and not self.reports and not self._loop.is_stopping:
                self._stop_unless_debugging()

            own_cpu = thread_time() - own_cpu_at_start  # this thread's polling is not part of the run
            cpu_of_run = process_time() - own_cpu
            # A task that catches every exception would keep a stopped run advancing forever.
            progress = None if self._loop.is_stopping else self._progress()
            is_idle = cpu_of_run - cpu_at_last_check < _IDLE_CPU_SECONDS_MAX
            cpu_at_last_check = cpu_of_run
            # The simulator's own use of the real system may take long, and counts as progress.
            is_simulator_working = not escape_guard.is_active()
            if period is None or progress != period.progress or is_simulator_working:
                period = _PeriodWithoutProgress(progress, cpu_of_run)
                continue

            period.count_check(is_idle=is_idle, thread=self._kernel.running_thread)
            problem = period.diagnose(cpu_of_run, cpu_seconds_max=CPU_SECONDS / speedup)
            if problem is not None:
                self._interrupt(problem)
                period = None

    def _stop_unless_debugging(self) -> None:
        """Raise ``RunStopped``, unless the user is in a debugger."""
        if not is_in_debugger(self._running_stack()):
            raise RunStopped

    def _running_stack(self) -> list[_StackEntry]:
        """Return the frames of the thread or Trio task that has the turn; see ``_stack_of_thread``."""
        thread = self._kernel.running_thread
        if thread is None:
            return _stack_of_thread(self._kernel.sim.engine.loop_thread)
        return _stack_of_thread(thread.real_thread.ident)

    def _interrupt(self, problem: str) -> None:
        """Report the thread or Trio task that hangs, stop it, and make the run fail.

        This does nothing if the thread or task is stopped in a debugger, where it only waits for the user.

        Args:
            problem: The rest of a sentence that begins with the thread or task.
        """
        engine = self._kernel.sim.engine
        thread = self._kernel.running_thread  # None if a Trio task hangs
        frames = self._running_stack()
        if is_in_debugger(frames):
            return
        if self._loop.is_stopping:  # a replay, which has no time limit, might not hang
            self._loop.abandon()
            return

        culprit = "a Trio task" if thread is None else f"a thread on {thread.process.host.name}"
        self.reports.append(f"{culprit} {problem}:\n{_format_stack(frames)}")
        is_first_hang = len(self.reports) == 1
        if is_first_hang:
            self._record_preempted_threads()
        for simulated_thread in list(self._kernel.threads.values()):
            simulated_thread.abandon()  # it could hang in the same way, so make it unwind
        # Virtual time 0 is in the past, so the run fails as soon as the engine gets control again.
        engine.at(0, _raise_hung)
        if thread is None:
            self._interrupt_trio_task()
        else:
            thread.freeze()  # Python cannot kill a thread, so block it forever, and let the engine continue

    def _record_preempted_threads(self) -> None:
        """Note where threads are preempted. One may hold a lock in C code, and so have caused the hang."""
        for thread in list(self._kernel.threads.values()):
            if thread.preempted_at is not None:
                self.preempted_at.add(thread.preempted_at)

    def _interrupt_trio_task(self) -> None:
        """Raise ``ProgramHung`` in the task that hangs. If that has failed before, give up Trio's thread."""
        if self._progress_at_last_interrupt == self._progress():
            # The simulation has not advanced since the last attempt. So the task is blocked in a real call,
            # and cannot receive an exception, which Python delivers only between bytecodes.
            self._loop.abandon()
        else:
            self._progress_at_last_interrupt = self._progress()
            raise_in_thread(self._kernel.sim.engine.loop_thread, ProgramHung)


def _is_in_read_only_loop(thread: HostThread | None) -> bool:
    """Return whether a thread is in a loop like ``while not flag: pass``, which it cannot end itself."""
    if thread is None:
        return False
    frame = sys._current_frames().get(thread.real_thread.ident or 0)
    if frame is None:
        return False
    current_offset = frame.f_lasti
    instructions = list(dis.get_instructions(frame.f_code))
    # A loop ends with a backward jump. Look for one around the current instruction whose body neither calls
    # nor stores anything.
    for jump in instructions:
        if "JUMP_BACKWARD" not in jump.opname:
            continue
        loop_offsets = range(jump.argval, jump.offset + 1)  # from the jump's target to the jump
        if current_offset not in loop_offsets:
            continue
        names = [instruction.opname for instruction in instructions if instruction.offset in loop_offsets]
        if all(name.startswith(_READ_ONLY_OPNAME_PREFIXES) for name in names):
            return True
    return False


def _stack_of_thread(ident: int | None) -> list[_StackEntry]:
    """Return a thread's frames with their line numbers, innermost first, or [] if it is not running."""
    innermost = sys._current_frames().get(ident or 0)  # ``ident`` is None before the thread has started
    if innermost is None:
        return []
    return [_StackEntry(frame, line) for frame, line in traceback.walk_stack(innermost)]


def _module_name(frame: FrameType) -> str:
    """Return the name of the module whose code a frame runs."""
    return str(frame.f_globals.get("__name__"))


def _format_stack(frames: list[_StackEntry]) -> str:
    """Format the program's part of a stack like a traceback. The innermost frame is the first one."""
    entries = []
    for frame, line in frames:
        if frame.f_code.co_name in LAUNCHER_FUNCTIONS:  # no frame from here outward is the program's
            break
        entries.append((frame, line or frame.f_code.co_firstlineno))
    # Hide the frames of the simulator and of Trio.
    shown = [(frame, line) for frame, line in entries if not is_simulator_or_trio(_module_name(frame))]
    if not shown:  # the simulator itself hangs
        shown = entries
    summary = traceback.StackSummary.extract(shown, limit=_SHOWN_FRAMES_MAX)
    return "".join(reversed(summary.format()))


def blocked_threads() -> list[str]:
    """Return the lines of a report on what the run is waiting for.

    Each simulated thread and asyncio task gets a line with its host and the place in the user's code. Further
    lines describe the threads that wait for each other's locks.
    """
    lines = []
    innermost_frames = sys._current_frames()
    if Kernel.current is not None:
        for thread in Kernel.current.threads.values():
            lines += _describe_waits(thread, innermost_frames[thread.real_thread.ident or 0])
    locks = current_locks()
    if locks is not None:
        lines += locks.describe_cycles()
    return lines


def _describe_waits(thread: HostThread, innermost: FrameType) -> list[str]:
    """Return a line for a thread and for each of its asyncio tasks, if their stacks have user code.

    Args:
        innermost: The frame that the thread is executing.
    """
    lines = []
    host = thread.process.host.name
    stack = [frame for frame, _ in traceback.walk_stack(innermost)]
    user_frame = _first_user_frame(stack)
    if user_frame is not None:
        # The stack is innermost first, so the frames before the user's are those that it has called.
        library_call = _describe_library_call(stack[: stack.index(user_frame)])
        lines.append(f"{host} waits in {locate(user_frame)} (thread {thread.real_thread.name}{library_call})")
    # A suspended task is not on the thread's stack. Its frames are those of its chain of coroutines.
    for task in thread.tasks.values():
        if task.done():
            continue
        user_frame = _first_user_frame(_awaited_frames(task.get_coro()))
        if user_frame is not None:
            lines.append(f"{host} waits in {locate(user_frame)}")
    return lines


def _first_user_frame(stack: list[FrameType]) -> FrameType | None:
    """Return the first frame that runs the user's own code, or None."""
    return next(filter(_runs_user_code, stack), None)


def _describe_library_call(inner: list[FrameType]) -> str:
    """Return text such as ", in Queue.get" if user code waits in a library function, and otherwise "".

    Args:
        inner: The frames that the user code has called, innermost first.
    """
    # The names of the simulator's and Trio's functions would mean nothing to the user.
    library_frames = [frame for frame in inner if not is_simulator_or_trio(_module_name(frame))]
    if not library_frames:
        return ""
    outermost = library_frames[-1]
    is_called_by_user = outermost is inner[-1]
    # The user calls a future's method through a stand-in, which only wraps it.
    is_method_of_future = _module_name(outermost) == "concurrent.futures._base"
    if is_called_by_user or is_method_of_future:
        return f", in {outermost.f_code.co_qualname}"
    return ""


def _awaited_frames(coroutine: Any) -> list[FrameType]:
    """Return the frames of a suspended coroutine and of those that it awaits, innermost first."""
    frame = getattr(coroutine, "cr_frame", None)
    if frame is None:
        return []
    return [*_awaited_frames(coroutine.cr_await), frame]


def _runs_user_code(frame: FrameType) -> bool:
    """Return whether a frame belongs to neither the standard library, Tercet nor an installed package."""
    return is_user_code(_module_name(frame), frame.f_code.co_filename)
