"""End a run in which the thread that has the turn neither waits in the simulator nor returns.

Such a thread waits for something real, or computes forever. Virtual time stalls meanwhile, so only the
thread that waits for the run can notice. The limits depend on the machine. Therefore the error fails the
whole test, and is not shrunk.

Only one thread of a run executes at a time, and is said to have the *turn*. ``Kernel.thread`` is that
simulated thread, or None while Trio's own thread has the turn.
"""

from __future__ import annotations

import dis
import sys
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from time import process_time, thread_time
from types import FrameType
from typing import Any, Final

from tercet.net.real.user_code import raise_in_thread

from ...engine import escape_guard
from ..host_thread import HostThread
from ..kernel import Kernel
from ..preemption import locate
from ..process.thread_locks import current_locks
from .loop_thread import LoopThread

__all__ = ["ProgramHung", "blocked_threads", "watch"]

#: Real seconds for which a program may be blocked outside the simulator.
BLOCKED_SECONDS = 5.0
#: CPU seconds that a program may use between two waits. Calls of state machines have a lower limit.
CPU_SECONDS = 15.0
_CHECKS: Final = 10  # per ``BLOCKED_SECONDS``
#: A process that uses less CPU time between two checks is blocked, and not just competing with others.
_IDLE_SECONDS: Final = 0.003
_SIMULATOR: Final = ("tercet.sim.", "trio.", "outcome.")
#: The functions that start a Trio task and a thread. The frames from there outward are not the program's.
_STACK_BOTTOMS: Final = ("unrolled_run", "_bootstrap_inner")
_SHOWN_FRAMES_MAX: Final = 20
_BLOCKED: Final = (
    "has been blocked outside the simulator for {:g} s. It may wait for a socket or pipe that was created"
    " before the run (create it inside the program), or in C code that does its own I/O"
)
_SPINNING: Final = (
    "has used {:g} s of CPU time without a blocking call. A loop that waits for another thread or task must"
    " sleep, or call a lock, a queue or a clock"
)
_ONLY_READING: Final = (
    "is in a loop that only reads, so no other thread can run and end it. Sleep in the loop, or wait for a"
    " threading.Event"
)
_READING_CHECKS: Final = 3  # that must find a thread in such a loop, one after another
#: The beginnings of the names of the instructions that neither call nor store anything.
_READING_INSTRUCTIONS: Final = (
    "LOAD_", "JUMP_", "POP_JUMP_", "NOP", "NOT_TAKEN", "EXTENDED_ARG", "TO_BOOL", "UNARY_", "BINARY_",
    "COMPARE_OP", "IS_OP", "CONTAINS_OP",
)  # fmt: skip


class ProgramHung(BaseException):
    """A program neither waited in the simulator nor returned. The message has its stack."""

    #: The sites at which other threads were preempted meanwhile. Such a thread may hold a lock in C code.
    preempted_at: frozenset[str] = frozenset()


@contextmanager
def watch(kernel: Kernel, loop: LoopThread) -> Iterator[None]:
    """Raise ``ProgramHung`` from the body, which runs the simulation, if that stops making progress."""
    watchdog = _Watchdog(kernel, loop)
    # The thread that waits for the run advances this iterator, and each step is one check.
    loop.checks = watchdog.check_periodically()
    try:
        yield
    finally:
        loop.checks = iter(())
        # The watchdog has ended the run by force, so any exception of the body is only a consequence. The
        # first report describes the original hang, and replaces it.
        if watchdog.reports:
            error = ProgramHung(watchdog.reports[0])
            error.preempted_at = frozenset(watchdog.preempted_at)
            raise error from None


def _raise_hung(*_: object) -> None:
    """Fail the run. The engine calls this as an event."""
    raise ProgramHung


class _Watchdog:
    """Detects that a run hangs, and interrupts it. Its methods run in the thread that waits for the run."""

    def __init__(self, kernel: Kernel, loop: LoopThread) -> None:
        self._kernel = kernel
        self._loop = loop
        #: The real seconds between two checks.
        self._interval = BLOCKED_SECONDS / _CHECKS
        #: A message with a stack for each hang. Those after the first come from ``finally`` blocks.
        self.reports: list[str] = []
        #: The sites at which threads were preempted at the first hang.
        self.preempted_at: set[str] = set()
        #: The progress of the run when a Trio task was last interrupted.
        self._interrupted_at: object = None

    def _progress(self) -> object:
        """Return a value that changes whenever the simulation advances or switches to a thread."""
        return self._kernel.sim.engine.progress, self._kernel.turns

    def check_periodically(self) -> Iterator[float]:
        """Yield the real seconds to wait, then check for a hang, and repeat that forever.

        A run hangs if it makes no progress, and meanwhile loops without changing anything, uses no CPU time
        (so it is blocked in a real call), or uses too much of it.
        """
        own_cpu_at_start = thread_time()
        last_progress: object = None
        cpu_at_last_progress = 0.0
        cpu_at_last_check = 0.0
        idle_checks = 0  # consecutive checks between which the run has used almost no CPU time
        reading_checks = 0  # consecutive checks that have found a thread in a loop that only reads
        while True:
            # After a report, only ``finally`` blocks run, and the time limits are divided by this.
            speedup = _CHECKS if self.reports else 1
            yield self._interval / speedup

            cpu = process_time() - (thread_time() - own_cpu_at_start)  # without this thread's polling
            progress = self._progress()
            is_idle = cpu - cpu_at_last_check < _IDLE_SECONDS
            cpu_at_last_check = cpu
            # Start counting again after progress. The same applies while the guard is inactive, because the
            # simulator is then doing real work of its own, which may take long.
            if progress != last_progress or not escape_guard.is_active():
                last_progress = progress
                cpu_at_last_progress = cpu
                idle_checks = 0
                reading_checks = 0
                continue

            idle_checks = idle_checks + 1 if is_idle else 0
            is_reading = not is_idle and _only_reads(self._kernel.thread)
            reading_checks = reading_checks + 1 if is_reading else 0
            if reading_checks >= _READING_CHECKS:
                self._interrupt(_ONLY_READING)
            elif idle_checks >= _CHECKS:
                self._interrupt(_BLOCKED.format(BLOCKED_SECONDS))
            elif cpu - cpu_at_last_progress >= CPU_SECONDS / speedup:
                self._interrupt(_SPINNING.format(CPU_SECONDS))
            else:
                continue
            last_progress = None  # so that the next check starts counting again

    def _interrupt(self, problem: str) -> None:
        """Report the thread or Trio task that hangs, stop it, and make the run fail.

        Args:
            problem: The rest of a sentence that begins with the thread or task.
        """
        engine = self._kernel.sim.engine
        thread = self._kernel.thread
        ident = engine.loop_thread if thread is None else thread.thread.ident
        innermost = sys._current_frames().get(ident or 0)
        frames = list(traceback.walk_stack(innermost)) if innermost else []
        if any(_module(frame) == "bdb" for frame, _ in frames):  # it is stopped in a debugger
            return

        culprit = "a Trio task" if thread is None else f"a thread on {thread.process.host.name}"
        self.reports.append(f"{culprit} {problem}:\n{_format_stack(frames)}")
        is_first_report = len(self.reports) == 1
        # Every other thread could hang in the same way, so make each unwind at its next turn. A preempted
        # thread may hold the lock in C code that has caused the hang, so note where it stopped.
        for other in list(self._kernel.threads.values()):
            if is_first_report and other.preempted_at is not None:
                self.preempted_at.add(other.preempted_at)
            other.abandon()
        # A time in the past means now, so the run fails as soon as the engine gets control again.
        engine.at(0, _raise_hung)

        # Get the turn back to the engine. Python cannot kill a thread, so a simulated one is stopped forever.
        if thread is not None:
            thread.freeze()
        elif self._interrupted_at == self._progress():
            # We have already raised an exception in this task, without effect. It is in a real wait, where it
            # cannot receive one, so give up Trio's thread.
            self._loop.abandon()
        else:
            self._interrupted_at = self._progress()
            raise_in_thread(engine.loop_thread, ProgramHung)


def _only_reads(thread: HostThread | None) -> bool:
    """Return whether a thread is in a loop like ``while not flag: pass``, which it cannot end itself."""
    if thread is None:
        return False
    frame = sys._current_frames().get(thread.thread.ident or 0)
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
        if all(name.startswith(_READING_INSTRUCTIONS) for name in names):
            return True
    return False


def _module(frame: FrameType) -> str:
    """Return the name of the module whose code a frame runs."""
    return str(frame.f_globals.get("__name__"))


def _format_stack(frames: list[tuple[FrameType, Any]]) -> str:
    """Format the program's part of a stack like a traceback.

    Args:
        frames: Each frame with its line number or None, innermost first.
    """
    entries = []
    for frame, line in frames:
        # This function has started the task or thread, so the remaining frames are not the program's.
        if frame.f_code.co_name in _STACK_BOTTOMS:
            break
        entries.append((frame, line or frame.f_code.co_firstlineno))
    shown = [(frame, line) for frame, line in entries if not _module(frame).startswith(_SIMULATOR)]
    if not shown:  # the simulator itself hangs
        shown = entries
    summary = traceback.StackSummary.extract(shown, limit=_SHOWN_FRAMES_MAX)
    return "".join(reversed(summary.format()))


def blocked_threads() -> list[str]:
    """Return a line for each simulated thread and asyncio task: its host, and where it waits in user code."""
    lines = []
    innermost_frames = sys._current_frames()
    if Kernel.current is not None:
        for thread in Kernel.current.threads.values():
            lines += _describe_waits(thread, innermost_frames[thread.thread.ident or 0])
    # Also describe the threads that wait for each other's locks.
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
        library_call = _library_call(stack[: stack.index(user_frame)])
        lines.append(f"{host} waits in {locate(user_frame)} (thread {thread.thread.name}{library_call})")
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
    return next(filter(_is_user_code, stack), None)


def _library_call(inner: list[FrameType]) -> str:
    """Return text such as ", in Queue.get" if user code waits in a library function, and otherwise "".

    Args:
        inner: The frames that the user code has called, innermost first.
    """
    if not inner:
        return ""
    # The outermost frame is the function that the user has called. The names of the simulator's replacements
    # would mean nothing to the user.
    called = inner[-1]
    if _module(called).startswith(_SIMULATOR):
        return ""
    return f", in {called.f_code.co_qualname}"


def _awaited_frames(coroutine: Any) -> list[FrameType]:
    """Return the frames of a suspended coroutine and of those that it awaits, innermost first."""
    frame = getattr(coroutine, "cr_frame", None)
    if frame is None:
        return []
    return [*_awaited_frames(coroutine.cr_await), frame]


def _is_user_code(frame: FrameType) -> bool:
    """Return whether a frame belongs to neither the standard library, Tercet nor an installed package."""
    package = _module(frame).partition(".")[0]
    is_library = package in sys.stdlib_module_names or package == "tercet"
    return not is_library and "site-packages" not in frame.f_code.co_filename
