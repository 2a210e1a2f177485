"""End a run in which the thread that has the turn neither waits in the simulator nor returns.

Such a thread waits for something real, or computes forever. Virtual time stalls meanwhile, so only the
thread that waits for the run can notice. The limits depend on the machine. Therefore the error fails the
whole test, and is not shrunk.
"""

from __future__ import annotations

import dis
import sys
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import takewhile
from pathlib import PurePath
from time import process_time, thread_time
from types import FrameType
from typing import Any, Final

from tercet.net.real.user_code import raise_in_thread

from ...engine import escape_guard
from ..kernel import HostThread, Kernel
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
    reports: list[str] = []
    interrupted_at: object = None  # the progress of the run when a Trio task was last interrupted
    engine, interval = kernel.sim.engine, BLOCKED_SECONDS / _CHECKS
    preempted_at: set[str] = set()

    def fail(*_: object) -> None:
        raise ProgramHung

    def interrupt(problem: str) -> None:
        nonlocal interrupted_at
        thread = kernel.thread
        frame = sys._current_frames().get(engine.loop_thread if thread is None else thread.thread.ident or 0)
        frames = list(traceback.walk_stack(frame)) if frame else []
        if any(one.f_globals.get("__name__") == "bdb" for one, _ in frames):  # stopped in a debugger
            return
        who = "a Trio task" if thread is None else f"a thread on {thread.process.host.name}"
        reports.append(f"{who} {problem}:\n{_format_stack(frames)}")
        for other in list(kernel.threads.values()):  # each of them could hang in the same way
            if len(reports) == 1 and other.preempted_at is not None:
                preempted_at.add(other.preempted_at)
            other.abandon()
        engine.at(0, fail)
        if thread is not None:
            thread.freeze()
        elif interrupted_at == (engine.progress, kernel.turns):  # a real wait does not see the exception
            loop.abandon()
        else:
            interrupted_at = engine.progress, kernel.turns
            raise_in_thread(engine.loop_thread, ProgramHung)

    def check_periodically() -> Iterator[float]:
        """Yield the real seconds until each check."""
        progress: object = None
        own_cpu = thread_time()
        since, latest, idle_checks, reading_checks = 0.0, 0.0, 0, 0
        # After a report, only ``finally`` blocks run, and those that hang get less patience.
        while True:
            yield interval / _CHECKS if reports else interval
            cpu = process_time() - (thread_time() - own_cpu)  # without this thread's polling
            previous, progress = progress, (engine.progress, kernel.turns)
            idle_checks = idle_checks + 1 if cpu - latest < _IDLE_SECONDS else 0
            latest = cpu
            if progress != previous or not escape_guard.is_active():
                since, idle_checks, reading_checks = cpu, 0, 0
                continue
            reading_checks = reading_checks + 1 if not idle_checks and _only_reads(kernel.thread) else 0
            if reading_checks >= _READING_CHECKS:
                interrupt(_ONLY_READING)
                progress = None
            elif idle_checks >= _CHECKS or cpu - since >= (CPU_SECONDS / _CHECKS if reports else CPU_SECONDS):
                is_blocked = idle_checks >= _CHECKS
                interrupt(_BLOCKED.format(BLOCKED_SECONDS) if is_blocked else _SPINNING.format(CPU_SECONDS))
                progress = None

    loop.checks = check_periodically()
    try:
        yield
    finally:
        loop.checks = iter(())
        if reports:
            error = ProgramHung(reports[0])
            error.preempted_at = frozenset(preempted_at)
            raise error from None


def _only_reads(thread: HostThread | None) -> bool:
    """Return whether a thread is in a loop like ``while not flag: pass``, which it cannot end itself."""
    if thread is None or (frame := sys._current_frames().get(thread.thread.ident or 0)) is None:
        return False
    offset, instructions = frame.f_lasti, list(dis.get_instructions(frame.f_code))
    loops = (
        [one for one in instructions if jump.argval <= one.offset <= jump.offset]
        for jump in instructions
        if "JUMP_BACKWARD" in jump.opname and jump.argval <= offset <= jump.offset
    )
    return any(all(one.opname.startswith(_READING_INSTRUCTIONS) for one in loop) for loop in loops)


def _module(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__"))


def _format_stack(frames: list[tuple[FrameType, Any]]) -> str:
    """Format the program's part of a stack, which is given with the innermost frame first."""
    own = takewhile(lambda one: one[0].f_code.co_name not in ("unrolled_run", "_bootstrap_inner"), frames)
    lines = [(one, line or one.f_code.co_firstlineno) for one, line in own]
    shown = [one for one in lines if not _module(one[0]).startswith(_SIMULATOR)] or lines
    return "".join(reversed(traceback.StackSummary.extract(shown, limit=20).format()))


def blocked_threads() -> list[str]:
    """Return a line for each simulated thread and asyncio task: its host, and where it waits in user code."""
    lines, frames = [], sys._current_frames()
    for thread in () if Kernel.current is None else Kernel.current.threads.values():
        stacks = [[one for one, _ in traceback.walk_stack(frames[thread.thread.ident or 0])]]
        stacks += [_awaited_frames(task.get_coro()) for task in thread.tasks.values() if not task.done()]
        for stack in stacks:
            if (frame := next(filter(_is_user_code, stack), None)) is not None:
                where = (
                    f"{frame.f_code.co_name} at {PurePath(frame.f_code.co_filename).name}:{frame.f_lineno}"
                )
                if stack is stacks[0]:
                    where += f" (thread {thread.thread.name}{_library_call(stack[: stack.index(frame)])})"
                lines.append(f"{thread.process.host.name} waits in {where}")
    return lines if (locks := current_locks()) is None else lines + locks.describe_cycles()


def _library_call(inner: list[FrameType]) -> str:
    """Return text such as ", in Queue.get" for the frames below user code, given with the innermost first."""
    is_library = inner and not _module(inner[-1]).startswith(_SIMULATOR)
    return f", in {inner[-1].f_code.co_qualname}" if is_library else ""


def _awaited_frames(coroutine: Any) -> list[FrameType]:
    frame = getattr(coroutine, "cr_frame", None)
    return [] if frame is None else [*_awaited_frames(coroutine.cr_await), frame]


def _is_user_code(frame: FrameType) -> bool:
    package = _module(frame).partition(".")[0]
    is_library = package in sys.stdlib_module_names or package == "tercet"
    return not is_library and "site-packages" not in frame.f_code.co_filename
