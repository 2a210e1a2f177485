"""Make every ``Lock``, ``RLock`` and ``SimpleQueue`` wait in virtual time, and report deadlocks.

A run replaces the methods of the built-in types, and leaves the objects and their state real. So a lock works
no matter when it was created or who refers to it. The standard library builds ``Condition``, ``Event``,
``Semaphore``, ``Queue`` and futures from these locks.

A ``_Hold`` records who has a lock. ``kernel.running_thread`` is the calling thread, or None if the caller is
a Trio task. A ``_CallKind`` says how much of a call is simulated.
"""

from __future__ import annotations

import _thread
import asyncio
import ctypes
import dis
import gc
import queue
import sys
import threading
import weakref
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from concurrent.futures.thread import _WorkItem
from contextlib import ExitStack, contextmanager, suppress
from enum import Enum, auto
from functools import partial
from os.path import basename
from traceback import walk_stack
from types import BuiltinMethodType, CodeType, FrameType, ModuleType
from typing import Any, Final
from weakref import WeakKeyDictionary

import msgspec
import trio

from ...engine.engine import seconds_to_ns
from ...engine.escape_guard import is_guarded_thread
from ...engine.origins import HARNESS, LIBRARY, ORIGINS, SIMULATOR, TESTED, tested_frame
from ...world.host import CURRENT_PROCESS, Process, ProcessDied
from ..host_thread import HostThread
from ..kernel import Kernel, LockHeld, block, current_kernel, current_process, machine_of, start_due_faults
from ..native_threads import is_native_thread
from ..preemption import locate
from ..waiting import NEVER_READY, WaitQueue, until, with_slack

__tracebackhide__ = True  # hide these frames in pytest tracebacks

#: Like system calls, acquisitions are free up to a number. It is larger, because they are more frequent.
_FREE_ACQUISITIONS: Final = 20_000
#: Real seconds to wait for a lock that a thread outside the simulation may hold, such as a log handler's.
_REAL_WAIT_SECONDS: Final = 0.1
#: How often a caller lets preempted holders continue, before it waits for the lock like any other.
_HURRIES_MAX: Final = 100

_Lock: Any = _thread.LockType
_RLock: Any = _thread.RLock
#: Each import of ``_queue`` creates a new type, and a test can import a module a second time.
_QUEUE_TYPES: Final = tuple(
    cls for cls in object.__subclasses__() if repr(queue.SimpleQueue) == type.__repr__(cls)
)
#: The original methods of each of these types, by name.
_REAL_METHODS: Final = {cls: dict(vars(cls)) for cls in (_Lock, _RLock, *_QUEUE_TYPES)}
_real_acquire_lock = _Lock.acquire
_real_release_lock = _Lock.release
_real_acquire_rlock = _RLock.acquire
_real_release_rlock = _RLock.release
#: The globals of ``threading``, by which its frames are recognized.
_THREADING_GLOBALS: Final = vars(threading)
_NO_TIMEOUT: Final = -1  # as the ``timeout`` of ``acquire``


class _CallKind(Enum):
    """The kinds of call of a lock or queue. They differ in how much of the call is simulated."""

    #: From outside the simulation, such as the test runner. Nothing is simulated.
    UNSIMULATED = auto()
    #: From the program or a library. It waits in virtual time, and the thread may be preempted or killed.
    PROGRAM = auto()
    #: From the simulator or inside ``Condition``. It waits in virtual time. On a lock, it never preempts.
    INTERNAL = auto()
    #: The internal call with which ``Condition.wait`` sleeps until ``notify``. That lock has no holder.
    CONDITION_SLEEP = auto()
    #: The internal call with which ``Condition.wait`` takes the condition's lock back.
    CONDITION_REACQUIRE = auto()


# Every call of a lock compares these, and a global is faster than an attribute of an enum.
_UNSIMULATED_CALL: Final = _CallKind.UNSIMULATED
_PROGRAM_CALL: Final = _CallKind.PROGRAM
_INTERNAL_CALL: Final = _CallKind.INTERNAL
_CONDITION_SLEEP: Final = _CallKind.CONDITION_SLEEP
_CONDITION_REACQUIRE: Final = _CallKind.CONDITION_REACQUIRE
#: By the origin of the caller. The simulator's own locks stand in for those in C code.
_CALL_KIND_BY_ORIGIN: Final = {
    TESTED: _PROGRAM_CALL,
    LIBRARY: _PROGRAM_CALL,
    SIMULATOR: _INTERNAL_CALL,
    HARNESS: _UNSIMULATED_CALL,
}
#: By the calling function in ``threading``. Its other functions manage the real threads, and use real locks.
#: ``wait`` and ``notify`` must not be interrupted, because a kill would leave a stale waiter behind in a
#: condition that outlives the run.
_CALL_KIND_IN_THREADING: Final = {
    "Thread.run": _PROGRAM_CALL,
    "Timer.run": _PROGRAM_CALL,
    "Condition.__enter__": _PROGRAM_CALL,
    "Condition.__exit__": _PROGRAM_CALL,
    "_RLock.acquire": _PROGRAM_CALL,
    "_RLock.release": _PROGRAM_CALL,
    **{f"serialize_iterator.{name}": _PROGRAM_CALL for name in ("__next__", "send", "throw", "close")},
    "_concurrent_tee.__next__": _PROGRAM_CALL,
    "Condition.notify": _INTERNAL_CALL,
    "Condition._is_owned": _INTERNAL_CALL,
    "Condition._release_save": _INTERNAL_CALL,
    "_RLock._release_save": _INTERNAL_CALL,
    "Condition._acquire_restore": _CONDITION_REACQUIRE,
    "_RLock._acquire_restore": _CONDITION_REACQUIRE,
    "Condition.wait": _CONDITION_SLEEP,
}


class Deadlock(AssertionError):
    """Threads wait for each other in a cycle. The message names the threads, the locks and the lines."""


class _Hold(msgspec.Struct, eq=False):
    """Records which thread holds a lock, and where it has acquired it."""

    lock: Any
    thread: HostThread | None  # None: a Trio task
    process: Process | None  # None: code that belongs to no process
    file: str | None  # where the lock was acquired
    line: int
    #: The function that called ``acquire``. None for a ``with`` statement, which is sure to release the lock.
    acquiring_function: CodeType | None


class LockTable:
    """Tracks the holders and the waiters of all locks and ``SimpleQueue`` objects in one run."""

    def __init__(self, kernel: Kernel) -> None:
        """Register with the kernel, so that the locks of a killed process are released."""
        self.kernel = kernel
        #: The holder of each lock that was acquired in the simulation, by lock.
        self.held: dict[Any, _Hold] = {}
        #: The file and the line at which each lock was created, if that happened during the run.
        self.creation_sites: WeakKeyDictionary[Any, tuple[str, int]] = WeakKeyDictionary()
        #: The lock or thread that each thread awaits without a timeout.
        self._awaited_by_thread: dict[HostThread, Any] = {}
        #: By the ``id`` of a lock or queue, the threads that sleep on it. The inner dictionary maps the
        #: ``WaitQueue`` that wakes one such thread to that thread's process.
        self._waiters_by_id: dict[int, dict[WaitQueue, Process]] = {}
        #: For each thread that waits for a lock or queue, a function that returns whether it has been woken.
        self._was_woken_by_thread: dict[HostThread, Callable[[], bool]] = {}
        #: A Trio task cannot block on a lock that a preempted thread holds, so ``_hurry`` lets that thread
        #: run until it releases the lock. This is the lock during that time, and None otherwise.
        self._lock_being_hurried: Any = None
        kernel.on_thread_killed = self._release_locks_of_dead_processes
        kernel.native_threads.has_lost_wakeup = self._has_lost_wakeup

    def _has_lost_wakeup(self, lock_or_queue: Any) -> bool:
        """Return whether a thread sleeps on a lock that is free, or on a queue that has an item."""
        if id(lock_or_queue) not in self._waiters_by_id:
            return False
        is_queue = isinstance(lock_or_queue, _QUEUE_TYPES)
        if is_queue:
            return not lock_or_queue.empty()
        lock = lock_or_queue
        if lock not in self.held:
            return True
        # A release by a native thread does not update ``held``, so also test the real state of a plain lock.
        return type(lock) is _Lock and not lock.locked()

    def allow_interruption(self, caller: FrameType, call: str) -> None:
        """Let the simulation interrupt the calling thread at a call of a lock or queue.

        As at a system call, a fault can start here, and the thread can be delayed or preempted.

        Args:
            caller: The frame that calls a method of a lock or queue.
            call: The name of that method, such as "acquire".
        """
        kernel = self.kernel
        thread = kernel.running_thread
        if thread is None:  # the caller is a Trio task, which can be interrupted only at an ``await``
            return
        # A killed thread still uses locks while it unwinds, and must not be interrupted. A fault that starts
        # here can kill the thread, so ``is_safe_to_suspend`` is called again below.
        if kernel.due_faults and thread.is_safe_to_suspend():
            start_due_faults()
        # A loop that polls a lock or queue never blocks, so virtual time would not advance.
        # ``sleep_if_polling`` counts the calls, and makes the thread sleep once they exceed ``free_calls``. A
        # release is not counted, because a loop cannot poll with it.
        if call != "release" and thread.is_safe_to_suspend():
            thread.sleep_if_polling(free_calls=_FREE_ACQUISITIONS)
        if thread.has_preemption_enabled:  # the run has preemptions, and the host has other threads
            kernel.preemptor.at_call(thread, caller, call)

    def wait(
        self,
        lock_or_queue: Any,
        attempt: Callable[[], bool],
        seconds: float | None,
        *,
        is_with_statement: bool = False,
        is_interruptible: bool = True,
    ) -> bool:
        """Block until ``attempt`` succeeds, and return True. Return False after a timeout.

        Args:
            lock_or_queue: ``attempt`` is repeated whenever this object changes.
            attempt: Tries to acquire the lock, or tests whether the queue has an item. It has just failed.
            seconds: The timeout in virtual time, or None for no limit.
            is_with_statement: A ``with`` statement acquires the lock, which matters for deadlock detection.
            is_interruptible: A main thread runs its signal handlers during the wait.

        Raises:
            Escape: The caller is a Trio task, which cannot block.
        """
        if self.kernel.is_observing:
            raise LockHeld
        clock = machine_of(current_process()).clock
        is_lock = not isinstance(lock_or_queue, _QUEUE_TYPES)
        deadline_ns = None
        if seconds is not None:
            # ``with_slack`` lengthens a very short timeout to Linux's timer slack of 50 µs.
            deadline_ns = clock.monotonic_ns() + seconds_to_ns(with_slack(seconds))

        while True:
            has_known_holder = is_lock and lock_or_queue in self.held
            # Two kinds of caller must not wait for a preempted holder: a Trio task, which cannot block, and a
            # thread of another process, which on a real system would have its own copy of the lock. For them,
            # this call runs the holder until it releases the lock. For any other caller, it returns False.
            if has_known_holder:
                was_acquired = self._acquire_from_preempted_holder(lock_or_queue, attempt)
                if was_acquired:
                    return True
            seconds_left = None
            if deadline_ns is not None:
                seconds_left = (deadline_ns - clock.monotonic_ns()) / 1e9
                if seconds_left <= 0:
                    self.kernel.end_timeout()
                    return False
            self._sleep_until_woken(
                lock_or_queue,
                seconds_left,
                is_with_statement=is_with_statement,
                is_interruptible=is_interruptible,
            )
            # This fails if another thread was faster, or if a signal or the timeout has ended the sleep.
            if attempt():
                return True

    def _sleep_until_woken(
        self, lock_or_queue: Any, seconds: float | None, *, is_with_statement: bool, is_interruptible: bool
    ) -> None:
        """Block the calling thread until a lock is released, or a queue gets an item.

        The sleep also ends after ``seconds`` (None: no limit), and, if ``is_interruptible``, at a signal for
        a main thread. ``is_with_statement`` means that a ``with`` statement acquires the lock.
        """
        is_lock = not isinstance(lock_or_queue, _QUEUE_TYPES)
        thread = self.kernel.running_thread
        if thread is None:  # the caller is a Trio task, so ``block`` raises ``Escape`` and names this call
            method = "acquire" if is_lock else "get"
            block(f"{type(lock_or_queue).__name__}.{method}", NEVER_READY, seconds)
            return

        # Each sleep has a queue of its own, so that ``wake_one`` can wake a single thread.
        object_id = id(lock_or_queue)
        waiter = WaitQueue()
        was_woken = partial(self._was_woken, object_id, waiter)
        state = thread.state
        handles_signals = is_interruptible and thread.is_main
        try:
            self._was_woken_by_thread[thread] = was_woken
            self._waiters_by_id.setdefault(object_id, {})[waiter] = thread.process
            # Only a wait without a timeout, for a lock with a known holder, can be part of a deadlock.
            has_known_holder = is_lock and lock_or_queue in self.held
            if seconds is None and has_known_holder:
                self.record_wait_and_check_deadlock(
                    thread, lock_or_queue, is_with_statement=is_with_statement
                )
            thread.end_step("acquire")
            # ``until`` tests its condition whenever one of the given queues fires. The simulator may also end
            # the sleep early ("hurry"), which is harmless, because the caller tries again in a loop.
            if handles_signals:
                thread.wait_unless_hurried(
                    until, state.ready_or_signalled(was_woken), seconds, (waiter, state.signalled)
                )
            else:
                thread.wait_unless_hurried(until, was_woken, seconds, (waiter,))
        finally:
            del self._was_woken_by_thread[thread]
            self.forget_wait(thread)
            self._remove_waiter(object_id, waiter)
        if handles_signals:
            state.run_signal_handlers()

    def _was_woken(self, object_id: int, waiter: WaitQueue) -> bool:
        """Return whether ``wake_all`` or ``wake_one`` has removed a waiter of the object with this ``id``."""
        return waiter not in self._waiters_by_id.get(object_id, ())

    def _remove_waiter(self, object_id: int, waiter: WaitQueue) -> None:
        """Remove a waiter of the lock or queue with this ``id``, if it is still registered."""
        waiters = self._waiters_by_id.get(object_id, {})
        was_registered = waiters.pop(waiter, None) is not None
        if was_registered and not waiters:
            del self._waiters_by_id[object_id]

    def wake_one(self, simple_queue: Any) -> None:
        """In each process, wake a random one of the threads that wait for a ``SimpleQueue``.

        Simulated processes can share a queue, such as one in a module. Waking one thread in total would then
        not be enough, because its process could be paused.
        """
        object_id = id(simple_queue)
        waiters_by_process: dict[Process, list[WaitQueue]] = {}
        for waiter, process in self._waiters_by_id.get(object_id, {}).items():
            waiters_by_process.setdefault(process, []).append(waiter)
        for candidates in waiters_by_process.values():
            chosen = self.kernel.io_choices.choice(candidates)
            self._remove_waiter(object_id, chosen)  # by this, the thread recognizes that it was woken
            chosen.fire()

    def wake_all(self, lock_or_queue: Any) -> None:
        """Wake all threads that wait for a lock or queue."""
        for waiter in self._waiters_by_id.pop(id(lock_or_queue), ()):
            waiter.fire()

    def record_release(self, lock: Any) -> None:
        """Record that a lock has become free, and wake its waiters."""
        self.held.pop(lock, None)
        if self._waiters_by_id:  # ``wake_all`` calls ``id``, which is slow because it raises an audit event
            self.wake_all(lock)
        # A Trio task cannot block on a lock. If a preempted thread holds the lock, the task resumes that
        # thread early with ``_hurry``. The thread has now released the lock, so it stops again and lets the
        # task run.
        if self._lock_being_hurried is lock:
            thread = self.kernel.running_thread
            if thread is not None and thread.process.alive:
                thread.wait_unless_hurried(trio.lowlevel.checkpoint)

    def is_held_by_other(self, lock: Any, thread: HostThread | None) -> bool:
        """Return whether ``lock`` has a recorded holder, and that is not ``thread``."""
        hold = self.held.get(lock)
        return hold is not None and hold.thread is not thread

    def _acquire_from_preempted_holder(self, lock: Any, attempt: Callable[[], bool]) -> bool:
        """Try to get a lock without waiting, by letting its preempted holder run until it releases the lock.

        This serves two kinds of callers that must not wait for the holder. The first is a Trio task, which
        cannot block at all. The second is a thread of another process. Simulated processes share the locks in
        modules, such as that of a log handler, but real processes would each have their own. So a pause of
        the holder must not stop another process.

        Args:
            attempt: Tries to acquire the lock, and returns whether it has.

        Returns:
            True if the caller now holds the lock, and False if it has to wait after all.
        """
        thread = self.kernel.running_thread  # None for a Trio task
        # Within one process, waiting for the holder is what a real thread would do.
        if thread is not None and self.held[lock].process is thread.process:
            return False
        # One turn may not be enough: the holder can wait again before it releases the lock, or depend on the
        # holder of another lock.
        for _ in range(_HURRIES_MAX):
            self._release_locks_of_dead_processes()  # the holder's process may be dead
            if attempt():
                return True
            hold = self._hold_to_hurry(lock)
            if hold is None:  # the holder is not merely preempted
                return False
            if thread is None:
                self._hurry(hold)
            else:
                # Only Trio's thread can give another thread the turn, so this thread's task has to do it.
                thread.await_on_trio(self._hurry_on_trio, hold)
        return False

    def _hold_to_hurry(self, lock: Any) -> _Hold | None:
        """Find the thread that has to run next so that ``lock`` becomes free, and return its hold.

        The holder of ``lock`` may itself wait for a second lock, whose holder waits for a third, and so on.
        Only the last thread in that chain can make progress.

        Returns:
            The record of the lock that this last thread holds, or None if it cannot be made to run now.
        """
        chain = self._chain_of_holds(lock)
        # No simulated code holds the lock.
        if not chain:
            return None
        holder = chain[-1].thread
        # A Trio task (None) cannot be resumed from here, nor can a thread in a call such as ``sleep``.
        if holder is None or not holder.can_be_hurried():
            return None
        # ``can_be_hurried`` is also true during a wait for a lock or queue. Resuming such a thread is useless
        # until that wait has been satisfied.
        was_holder_woken = self._was_woken_by_thread.get(holder)  # None if it waits for no lock or queue
        if was_holder_woken is not None and not was_holder_woken():
            return None
        return chain[-1]

    def _hurry(self, hold: _Hold) -> None:
        """Resume the preempted thread that has the lock of ``hold``, until it releases that lock or waits.

        Only a Trio task may call this, because only Trio's thread can give another thread the turn.
        """
        assert hold.thread is not None
        # This tells ``record_release`` to stop the holder again as soon as it has released this lock.
        self._lock_being_hurried = hold.lock
        try:
            hold.thread.hurry()
        finally:
            self._lock_being_hurried = None

    async def _hurry_on_trio(self, hold: _Hold) -> None:
        """Call ``_hurry`` on behalf of a thread, if the holder is still preempted."""
        if hold.thread is not None and hold.thread.can_be_hurried():
            self._hurry(hold)

    def _release_locks_of_dead_processes(self) -> None:
        """Release the locks that dead processes still hold.

        A lock in a module outlives a simulated process, whereas a really restarted program has a new one.
        """
        for hold in list(self.held.values()):
            if hold.process is None or hold.process.alive:
                continue
            # A killed thread that has not ended yet releases its locks itself, in its ``finally`` blocks.
            is_unwinding = hold.thread is not None and id(hold.thread.real_thread) in self.kernel.threads
            if is_unwinding:
                continue
            del self.held[hold.lock]
            _force_release(hold.lock)
            self.wake_all(hold.lock)

    # -- deadlocks --------------------------------------------------------------------------------

    def _chain_of_holds(self, lock: Any) -> list[_Hold]:
        """Return the record of who holds ``lock``, then that of the lock which this holder awaits, and so on.

        The list is empty if no simulated code holds ``lock``.
        """
        chain: list[_Hold] = []
        hold = self.held.get(lock)
        # In a deadlock the chain is a cycle, so stop at the first repetition.
        while hold is not None and hold not in chain:
            chain.append(hold)
            # A Trio task holds the lock, and a task never waits for one.
            if hold.thread is None:
                break
            # If the holder awaits nothing, or joins a thread, ``held`` has no entry, and the chain ends.
            awaited_lock = self._awaited_by_thread.get(hold.thread)
            hold = self.held.get(awaited_lock)
        return chain

    def _blocker_of(self, thread: HostThread) -> HostThread | None:
        """Return the thread that ``thread`` joins, or the holder of the lock that it awaits, or None."""
        lock_or_thread = self._awaited_by_thread.get(thread)
        if lock_or_thread is None or isinstance(lock_or_thread, HostThread):
            return lock_or_thread
        hold = self.held.get(lock_or_thread)
        return None if hold is None else hold.thread

    def _cycle_through(self, first: HostThread) -> list[HostThread]:
        """Return the live threads that wait for each other in a cycle through ``first``, or an empty list.

        The list starts with ``first``. Each thread waits for the next, and the last one for ``first``.
        """
        cycle = [first]
        blocker = self._blocker_of(first)
        while blocker is not None and blocker not in cycle:
            cycle.append(blocker)
            blocker = self._blocker_of(blocker)
        # The walk can also end in a cycle that ``first`` only waits for, without being a part of it.
        if blocker is first and all(thread.process.alive for thread in cycle):
            return cycle
        return []

    def record_wait_and_check_deadlock(
        self, thread: HostThread, lock_or_thread: Any, *, is_with_statement: bool = False
    ) -> None:
        """Record that ``thread`` starts to wait without a timeout, and fail the test if that is a deadlock.

        The caller must call ``forget_wait`` when the wait ends.

        Args:
            lock_or_thread: The lock that it wants, or the ``HostThread`` that it joins.
            is_with_statement: A ``with`` statement acquires the lock.
        """
        self._awaited_by_thread[thread] = lock_or_thread
        cycle = self._cycle_through(thread)
        if not cycle:
            return
        # Any thread may release a plain ``Lock``. So a thread may deliberately call ``acquire`` on a lock
        # that it holds, to sleep until another thread releases it. Waiting for one's own lock therefore
        # counts as a deadlock only in a ``with`` statement.
        waits_for_itself = len(cycle) == 1
        if waits_for_itself and not is_with_statement:
            return
        # If a thread outside the cycle could still release one of the locks, this is no deadlock yet.
        is_certain = all(map(self._only_blocker_can_end_wait, cycle))
        if not is_certain:
            return
        lines = ["threads wait for each other:", *map(self._describe_wait, cycle)]
        error = Deadlock("\n  ".join(lines))
        self.kernel.on_thread_error(f"{thread.name} on {thread.process.host.name}", error)

    def forget_wait(self, thread: HostThread) -> None:
        """Record that ``thread`` no longer waits for a lock or for another thread."""
        self._awaited_by_thread.pop(thread, None)

    def _only_blocker_can_end_wait(self, thread: HostThread) -> bool:
        """Return whether the wait of ``thread`` can be ended only by the one thread that it waits for.

        ``thread`` is part of a cycle of threads that wait for each other, so a lock that it awaits is held by
        another thread of that cycle. If the result is true for all these threads, the cycle is a deadlock.
        """
        lock_or_thread = self._awaited_by_thread[thread]
        is_plain_lock = type(lock_or_thread) is _Lock
        if not is_plain_lock:  # it is a joined thread, or an ``RLock``, which only its holder frees
            return True
        # Any thread may release a plain lock. Assume that no other one will if the holder's own code is going
        # to release it, at the end of a ``with`` statement or in a ``finally`` block.
        hold = self.held[lock_or_thread]
        assert hold.thread is not None
        if hold.acquiring_function is None:  # a ``with`` statement has acquired it
            return True
        # The holder has called ``acquire``. Check whether the function that did so is still running, and is
        # inside a ``try`` statement whose ``finally`` block calls ``release``.
        for frame in _frames_of(hold.thread):
            if frame.f_code is hold.acquiring_function and _will_release_in_finally(frame):
                return True
        return False

    def describe_cycles(self) -> list[str]:
        """Return a line for each thread that is in a cycle of waits with other threads.

        These are the possible deadlocks that have not failed the test, because they are not certain.
        """
        lines = []
        for thread in self._awaited_by_thread:
            has_cycle_with_others = len(self._cycle_through(thread)) > 1
            if has_cycle_with_others:
                lines.append(self._describe_wait(thread))
        return lines

    def _describe_wait(self, thread: HostThread) -> str:
        """Return a sentence that says where a thread waits, and for which lock or thread."""
        lock_or_thread = self._awaited_by_thread[thread]
        blocker = self._blocker_of(thread)
        assert blocker is not None
        innermost_frame = next(_frames_of(thread))
        where = locate(tested_frame(innermost_frame))
        who_waits_where = f"{thread.process.host.name} {thread.name} waits in {where}"
        if isinstance(lock_or_thread, HostThread):
            return f"{who_waits_where} for {blocker.name} to end"
        hold = self.held[lock_or_thread]
        lock_name = self.name_of(lock_or_thread)
        acquired_at = f"{basename(hold.file or '?')}:{hold.line}"
        return f"{who_waits_where} for {lock_name}, which {blocker.name} acquired at {acquired_at}"

    def name_of(self, lock: Any) -> str:
        """Return text such as "the lock created at jobs.py:7", or "the lock jobs.MUTEX" for an older one."""
        creation_site = self.creation_sites.get(lock)
        if creation_site is not None:
            file, line = creation_site
            return f"the lock created at {basename(file)}:{line}"
        for name, value in _named_globals():
            if value is lock:
                return f"the lock {name}"
        return "a lock created before the run"


def _frames_of(thread: HostThread) -> Iterator[FrameType]:
    """Return the current frames of a thread, innermost first."""
    thread_id = thread.real_thread.ident or 0  # it is None only before the thread has started
    innermost_frame = sys._current_frames()[thread_id]
    return (frame for frame, _ in walk_stack(innermost_frame))


def _will_release_in_finally(frame: FrameType) -> bool:
    """Return whether the frame is inside a ``try`` statement whose ``finally`` block calls ``release``.

    Python compiles a ``finally`` block into an exception handler that raises the exception again. So this
    follows an imagined exception from the current instruction through all enclosing handlers.
    """
    bytecode: Any = dis.Bytecode(frame.f_code)
    raised_at = frame.f_lasti  # the offset of an instruction
    # The exception passes through each handler at most once, so their number bounds the loop.
    handlers_max = len(bytecode.exception_entries)
    for _ in range(handlers_max):
        instructions = _exception_handler_at(bytecode, raised_at)
        if instructions is None:  # the exception would leave the function
            return False
        calls_release = any(instruction.argval == "release" for instruction in instructions)
        if calls_release:
            return True
        raised_at = instructions[-1].offset  # the handler raises the exception again at its end
    return False


def _exception_handler_at(bytecode: Any, offset: int) -> list[dis.Instruction] | None:
    """Return the instructions that handle an exception at ``offset`` until they reraise it, or None."""
    for entry in bytecode.exception_entries:
        if entry.start <= offset < entry.end:
            return _instructions_until_reraise(bytecode, entry.target)
    return None


def _instructions_until_reraise(bytecode: dis.Bytecode, start: int) -> list[dis.Instruction]:
    """Return the instructions from the offset ``start`` up to the next RERAISE, without that."""
    instructions = []
    for instruction in bytecode:
        if instruction.offset < start:
            continue
        if instruction.opname == "RERAISE":
            break
        instructions.append(instruction)
    return instructions


def _named_globals() -> Iterator[tuple[str, Any]]:
    """Yield the globals of the code under test and the attributes of its classes, with their names."""
    for module_name, module in sys.modules.copy().items():
        if type(module) is not ModuleType or ORIGINS[module_name] != TESTED:
            continue
        for name, value in list(vars(module).items()):
            yield f"{module_name}.{name}", value
            if issubclass(type(value), type):  # a class; ``isinstance`` could make a lazy object load
                for attribute, attribute_value in list(vars(value).items()):
                    yield f"{module_name}.{name}.{attribute}", attribute_value


def _force_release(lock: Any) -> None:
    """Release a ``Lock`` or ``RLock``, no matter which thread holds it."""
    # The lock may be free already: a ``release`` method that was bound before the run bypasses the table.
    with suppress(RuntimeError):
        if type(lock) is _Lock:
            _real_release_lock(lock)
        elif sys.version_info >= (3, 14):
            lock._at_fork_reinit()  # resets the ``RLock``, because ``_release_save`` now checks the owner
        else:
            real_release_save = _REAL_METHODS[_RLock]["_release_save"]
            real_release_save(lock)  # releases all levels of the ``RLock``, and does not check the owner


#: The table of the run in progress, or None between runs.
_table: LockTable | None = None


def current_locks() -> LockTable | None:
    """Return the locks of the run in progress, or None."""
    return _table


def _classify_call(caller: FrameType | None) -> _CallKind:
    """Return the kind of a call of a lock or queue, which depends on whose code makes it.

    Args:
        caller: The calling frame, or None if C code calls the method as the function of a new thread.
    """
    is_run_in_progress = _table is not None
    if not is_run_in_progress or caller is None or not is_guarded_thread():
        return _UNSIMULATED_CALL
    caller_globals = caller.f_globals
    # ``threading`` uses locks both for the program, as in ``Condition``, and to manage the real threads.
    if caller_globals is _THREADING_GLOBALS:
        return _CALL_KIND_IN_THREADING.get(caller.f_code.co_qualname, _UNSIMULATED_CALL)
    origin = ORIGINS[caller_globals.get("__name__")]  # the program, a library, the simulator or the runner
    return _CALL_KIND_BY_ORIGIN[origin]


def _report_if_in_native_thread(lock_or_queue: Any, method: str) -> None:
    """Report that a thread of C code has made a lock or queue ready, which wakes no simulated thread."""
    table = _table
    if table is not None and not is_guarded_thread() and is_native_thread():
        table.kernel.native_threads.note_release(lock_or_queue, method)


def _simulate_acquire(
    lock: Any, caller: FrameType, call_kind: _CallKind, seconds: float | None, is_with_statement: bool
) -> bool:
    """Acquire a lock in the simulation. First allow a preemption, and record the call for a failure report.

    Args:
        lock: A built-in ``Lock`` or ``RLock``.
        caller: The frame that has called the lock.
        call_kind: Only a call of the program or of a library can be preempted, and is recorded.
        seconds: The timeout in virtual seconds; 0 for no wait, and None for no limit.
        is_with_statement: A ``with`` statement acquires the lock, which is then sure to be released.

    Returns:
        True if the caller now holds the lock, and False if the timeout has expired.
    """
    table = _table
    assert table is not None
    if call_kind is _PROGRAM_CALL:
        table.allow_interruption(caller, "acquire")
        log = table.kernel.call_log
        if log is not None:  # this run is for a failure report; the log performs the call, and records it
            perform = partial(
                _acquire_and_record_holder, table, lock, caller, call_kind, seconds, is_with_statement
            )
            return bool(log.lock_call("acquire", lock, caller, perform))
    return _acquire_and_record_holder(table, lock, caller, call_kind, seconds, is_with_statement)


def _acquire_and_record_holder(
    table: LockTable,
    lock: Any,
    caller: FrameType,
    call_kind: _CallKind,
    seconds: float | None,
    is_with_statement: bool,
) -> bool:
    """Acquire a lock, waiting in virtual time if necessary, and record its holder.

    Return False after a timeout, and otherwise True. In one case, the caller does not hold the lock although
    the result is True: its process was killed during a ``_CONDITION_REACQUIRE``.

    Args:
        caller: The frame that has called the lock.
        call_kind: ``Condition.wait`` makes two special calls. It first sleeps by acquiring a private lock
            (``_CONDITION_SLEEP``), and then takes the condition's lock back (``_CONDITION_REACQUIRE``).
        seconds: The timeout; 0 for no wait, and None for no limit.
        is_with_statement: A ``with`` statement acquires the lock.
    """
    is_reentrant = type(lock) is not _Lock
    real_acquire = _real_acquire_rlock if is_reentrant else _real_acquire_lock
    if is_reentrant and lock._is_owned():  # the caller holds it already
        return bool(real_acquire(lock))

    # Never block in real time, because a simulated holder could not run meanwhile.
    was_free = real_acquire(lock, False)  # ``blocking=False``
    if not was_free:
        try:
            if not _wait_for_lock(table, lock, call_kind, seconds, is_with_statement=is_with_statement):
                return False
        except ProcessDied:
            if call_kind is not _CONDITION_REACQUIRE:
                raise
            # The process was killed while ``Condition.wait`` was taking its lock back. An exception here
            # would skip the cleanup in ``wait``, and leave a stale waiter in a condition that may outlive the
            # process. So pretend that the lock was acquired.
            return True
    if call_kind is _CONDITION_SLEEP:  # this lock only serves as a wakeup, so it has no holder
        return True

    # Record the holder, for deadlock reports and to free the lock if its process dies.
    thread = table.kernel.running_thread  # None for a Trio task
    process = CURRENT_PROCESS.get(None) if thread is None else thread.process
    frame = tested_frame(caller)  # the innermost frame of the code under test
    file = frame.f_globals.get("__file__")
    # The deadlock check needs to know whether the holder will release the lock. It assumes so for a ``with``
    # statement, a wrapper's ``__enter__``, and ``Condition.wait``. After a plain ``acquire``, it searches the
    # acquiring function for a ``finally`` block that releases the lock.
    is_sure_to_release = (
        is_with_statement or call_kind is _CONDITION_REACQUIRE or caller.f_code.co_name == "__enter__"
    )
    acquiring_function = None if is_sure_to_release else frame.f_code
    table.held[lock] = _Hold(lock, thread, process, file, frame.f_lineno, acquiring_function)
    return True


def _wait_for_lock(
    table: LockTable, lock: Any, call_kind: _CallKind, seconds: float | None, *, is_with_statement: bool
) -> bool:
    """Wait for a lock that is not free, and acquire it. Return False after a timeout.

    Args:
        seconds: The timeout in virtual time; 0 for no wait, and None for no limit.
        is_with_statement: A ``with`` statement acquires the lock.
    """
    if seconds == 0:
        return False
    real_acquire = _real_acquire_lock if type(lock) is _Lock else _real_acquire_rlock
    # A lock that the run knows nothing about may be held by a thread outside the simulation. That thread
    # needs real time to release it, so first wait briefly in real time. This does not apply to the private
    # lock that ``Condition.wait`` creates in order to sleep on it until ``notify``.
    is_sleep_of_condition = call_kind is _CONDITION_SLEEP
    is_simulated_lock = is_sleep_of_condition or lock in table.held or lock in table.creation_sites
    if not is_simulated_lock:
        was_acquired = real_acquire(lock, timeout=_REAL_WAIT_SECONDS)
        if was_acquired:
            return True
    # Signal handlers do not run while ``Condition.wait`` takes its lock back, or during a wait for one of the
    # simulator's own locks, which stand in for locks in C code.
    is_interruptible = call_kind in (_PROGRAM_CALL, _CONDITION_SLEEP)
    attempt = partial(real_acquire, lock, blocking=False)
    return table.wait(
        lock, attempt, seconds, is_with_statement=is_with_statement, is_interruptible=is_interruptible
    )


def _lock_methods(cls: type) -> dict[str, Any]:
    """Return the methods that replace those of the built-in type ``Lock`` or ``RLock``, by name."""
    release = _release_method(cls)
    return {
        "acquire": _acquire_method(cls),
        "__enter__": _enter_method(cls),
        "release": release,
        "__exit__": release,
    }


def _acquire_method(cls: type) -> Callable[..., Any]:
    """Return the replacement for ``acquire`` of the built-in type ``Lock`` or ``RLock``.

    The method is replaced for every lock in the interpreter, including those of the test runner. So the
    calling frame determines whether a call is simulated. A simulated call waits in virtual time.
    """
    real_acquire = _REAL_METHODS[cls]["acquire"]

    def acquire(self: Any, blocking: bool = True, timeout: float = _NO_TIMEOUT) -> Any:
        """Acquire the lock, with the arguments and the result of ``threading.Lock.acquire``."""
        caller: Any = sys._getframe().f_back
        call_kind = _classify_call(caller)
        if call_kind is _UNSIMULATED_CALL:
            return real_acquire(self, blocking, timeout)
        seconds = None  # the timeout in virtual time; None for no limit, and 0 for no wait
        if timeout != _NO_TIMEOUT:
            # Let CPython validate the arguments, on a new lock, which is free and so cannot block.
            _real_acquire_lock(_thread.allocate_lock(), blocking, timeout)
            seconds = timeout
        if not blocking:
            seconds = 0
        return _simulate_acquire(self, caller, call_kind, seconds, is_with_statement=False)

    return acquire


def _enter_method(cls: type) -> Callable[..., Any]:
    """Return the replacement for ``__enter__`` of the built-in type ``Lock`` or ``RLock``.

    The method is replaced for every lock in the interpreter, including those of the test runner. So the
    calling frame determines whether a call is simulated.
    """
    real_acquire = _REAL_METHODS[cls]["acquire"]

    def __enter__(self: Any) -> Any:
        caller = sys._getframe(1)
        call_kind = _classify_call(caller)
        if call_kind is _UNSIMULATED_CALL:
            return real_acquire(self)
        return _simulate_acquire(self, caller, call_kind, seconds=None, is_with_statement=True)

    return __enter__


def _release_method(cls: type) -> Callable[..., None]:
    """Return the replacement for ``release`` and ``__exit__`` of the built-in type ``Lock`` or ``RLock``.

    The method is replaced for every lock in the interpreter, including those of the test runner. So the
    calling frame determines whether a call is simulated. A simulated call releases the real lock, wakes the
    threads that wait for it, and then allows a preemption.
    """
    real_release = _REAL_METHODS[cls]["release"]

    def release(self: Any, *_: object) -> None:
        """Release the lock. In a simulated call, also wake its waiters and allow a preemption."""
        try:
            caller: Any = sys._getframe(1)  # faster than ``f_back``
        except ValueError:  # no Python code has called it
            caller = None
        call_kind = _classify_call(caller)
        table = _table
        if call_kind is _UNSIMULATED_CALL or table is None:
            real_release(self)
            _report_if_in_native_thread(self, "release")
            return

        kernel = table.kernel
        thread = kernel.running_thread  # None for a Trio task
        # A thread that is killed in ``Condition.wait`` leaves its ``with`` block without having the lock. It
        # must not release the lock of the thread that does have it.
        is_killed = thread is not None and not thread.process.alive
        if is_killed and table.is_held_by_other(self, thread):
            return

        is_call_of_program = call_kind is _PROGRAM_CALL
        if is_call_of_program and kernel.call_log is not None:
            # This run is for a failure report. The log performs the release, and records it.
            kernel.call_log.lock_call("release", self, caller, partial(real_release, self))
        else:
            real_release(self)
        if cls is _RLock and self._is_owned():  # it was acquired more than once, and is still held
            return

        table.record_release(self)
        # A fault or a preemption can happen after a program's release. If none is possible, skip the call,
        # which saves time.
        may_be_interrupted = thread is not None and (thread.has_preemption_enabled or kernel.due_faults)
        if is_call_of_program and may_be_interrupted:
            table.allow_interruption(caller, "release")

    return release


def _release_save(self: Any) -> Any:
    """Stand in for ``RLock._release_save``, with which ``Condition.wait`` releases the lock completely."""
    state = _REAL_METHODS[_RLock]["_release_save"](self)
    caller = sys._getframe(1)
    if _classify_call(caller) is not _UNSIMULATED_CALL and _table is not None:
        # Tell the run's table of locks that this one is free, and wake the threads that wait for it.
        _table.held.pop(self, None)
        _table.wake_all(self)
    return state  # the recursion count and the owner, which ``Condition.wait`` restores afterward


def _acquire_restore(self: Any, state: Any) -> None:
    """Stand in for ``RLock._acquire_restore``, with which ``Condition.wait`` takes the lock back.

    Args:
        state: The lock's recursion count and owner from before the wait.
    """
    caller = sys._getframe(1)
    if _classify_call(caller) is not _UNSIMULATED_CALL:
        # Only the real method can restore ``state``, but it would block in real time. So first acquire the
        # lock in virtual time and release it again. No other thread can run before the real method takes it.
        # ``is_with_statement`` lets the deadlock check assume that this thread itself will release the lock.
        _simulate_acquire(self, caller, _CONDITION_REACQUIRE, seconds=None, is_with_statement=True)
        if not self._is_owned():  # the process has died during the wait
            return
        _real_release_rlock(self)
    real_acquire_restore = _REAL_METHODS[_RLock]["_acquire_restore"]
    real_acquire_restore(self, state)


def _futures_in(item: Any) -> list[Any]:
    """Return the futures in a queue's item, if it is a job like those of executors, aiosqlite and AnyIO."""
    if type(item) is _WorkItem:
        return [item.future]
    return [part for part in item if issubclass(type(part), _FUTURES)] if type(item) is tuple else []


def note_submitted(item: Any) -> Any:
    """Return an item that the caller puts into a queue. Report it if it is a job."""
    for future in _futures_in(item):
        current_kernel().on_submit(future)
    return item


def note_taken(item: Any) -> Any:
    """Return an item from a queue. If it is a job, the calling thread now works on it."""
    for future in _futures_in(item):
        if thread := current_kernel().running_thread:
            thread.job = weakref.ref(future)
    return item


def _queue_methods(cls: Any) -> dict[str, Any]:
    """Return the methods that replace those of the built-in type ``SimpleQueue``, by name."""
    put = _put_method(cls)
    get = _get_method(cls)

    def get_nowait(self: Any) -> Any:
        return get(self, block=False)

    return {"put": put, "put_nowait": put, "get": get, "get_nowait": get_nowait}


def _put_method(cls: Any) -> Callable[..., None]:
    """Return the replacement for ``put`` of the type ``SimpleQueue``, which also wakes a simulated waiter."""
    real_put = cls.put

    def put(self: Any, item: Any, block: bool = True, timeout: float | None = None) -> None:
        """Add an item, as ``SimpleQueue.put`` does, and wake one simulated thread that waits for it."""
        # The queue has no size limit, so ``block`` and ``timeout`` have no effect, as in the real method.
        caller: Any = sys._getframe().f_back
        table = _table
        if _classify_call(caller) is _UNSIMULATED_CALL or table is None:
            real_put(self, item)
            _report_if_in_native_thread(self, "put")
            return
        # Allow a preemption before the item is added, and again afterward, so that a consumer can run before
        # ``put`` returns.
        table.allow_interruption(caller, "put")
        real_put(self, note_submitted(item))
        table.wake_one(self)
        table.allow_interruption(caller, "put")

    return put


def _get_method(cls: Any) -> Callable[..., Any]:
    """Return the replacement for ``get`` of the type ``SimpleQueue``, which waits in virtual time."""
    real_get = cls.get

    def get(self: Any, block: bool = True, timeout: float | None = None) -> Any:
        """Remove and return an item, as ``SimpleQueue.get`` does. Raise ``Empty`` after the timeout."""
        caller: Any = sys._getframe().f_back
        table = _table
        if _classify_call(caller) is _UNSIMULATED_CALL or table is None:
            return real_get(self, block, timeout)
        if block and timeout is not None and timeout < 0:
            raise ValueError("'timeout' must be a non-negative number")
        table.allow_interruption(caller, "get")  # a fault or a preemption can happen here
        if block and cls.empty(self):
            try:
                table.wait(self, lambda: not cls.empty(self), timeout)
            except BaseException:  # such as the exception of a signal handler
                # ``put`` wakes only one thread. If it has chosen this one, pass the wake-up on, or the item
                # would stay in the queue while the others sleep.
                table.wake_one(self)
                raise
        # This raises ``Empty`` if the wait has timed out.
        return note_taken(real_get(self, block=False))

    return get


_FUTURES: Final = (asyncio.Future, Future)
_SIMULATED_METHODS: Final = {
    _Lock: _lock_methods(_Lock),
    _RLock: _lock_methods(_RLock) | {"_release_save": _release_save, "_acquire_restore": _acquire_restore},
    **{cls: _queue_methods(cls) for cls in _QUEUE_TYPES},
}


def set_methods(cls: type, methods: dict[str, Any]) -> None:
    """Replace methods of a built-in type, which ``setattr`` would reject.

    The type's C slots stay as they are, so this does not work for operators such as ``__add__``.
    """
    namespace = gc.get_referents(vars(cls))[0]  # the dictionary behind the read-only view
    namespace.update(methods)
    ctypes.pythonapi.PyType_Modified(ctypes.py_object(cls))  # clears Python's method cache


def _rebinding_property(name: str, default: Any) -> property:
    """Return a property for ``Condition`` that looks up the method ``name`` of its lock on every access.

    A condition stores bound methods of its lock when it is created. One from before the run would therefore
    keep calling the real methods.

    Args:
        default: ``Condition``'s own method of that name, for an instance that stores none; or None.
    """

    def get_method(self: Any) -> Any:
        stored = vars(self).get(name)
        if type(stored) is BuiltinMethodType:
            # This is a real method that was bound before the run. Look it up again, to get the replacement.
            lock = stored.__self__
            return getattr(lock, name)
        if stored is None:
            return default.__get__(self)  # binds the class's own function to the condition
        return stored

    def set_method(self: Any, method: Any) -> None:
        vars(self).update({name: method})

    return property(get_method, set_method)


#: The lock methods that a ``Condition`` stores, each with the class's own method of that name, or None.
_CONDITION_METHODS: Final = {
    name: vars(threading.Condition).get(name)
    for name in ("acquire", "release", "_release_save", "_acquire_restore")
}


@contextmanager
def simulated_locks(kernel: Kernel) -> Iterator[None]:
    """Simulate all locks in the body. Afterward, release those that the run has acquired and still holds."""
    global _table
    table = LockTable(kernel)
    _table = table
    _replace_methods()
    try:
        yield
    finally:
        _table = None
        _restore_methods()
        # A lock in a module outlives the run, and would block the next run or test.
        for hold in table.held.values():
            _force_release(hold.lock)


@contextmanager
def without_coverage_lock() -> Iterator[None]:
    """Keep the tracers that coverage.py creates for new threads from using its lock, in the body.

    A tracer acquires that lock from C code, so the call seems to come from the traced function, and the
    simulator could preempt the thread there. The run would then differ from one without coverage. The lock is
    unnecessary, because only one simulated thread runs at a time.
    """
    collector_class = getattr(sys.modules.get("coverage.collector"), "Collector", None)
    with ExitStack() as stack:
        for collector in getattr(collector_class, "_collectors", ()):
            if hasattr(collector, "data_lock"):
                stack.callback(setattr, collector, "data_lock", collector.data_lock)
                collector.data_lock = None
        yield


def _replace_methods() -> None:
    """Make the built-in lock and queue types, and all existing conditions, use the simulated methods."""
    for cls, methods in _SIMULATED_METHODS.items():
        set_methods(cls, methods)
    # A ``Condition`` stores its lock's methods as instance attributes. In one from before the run, these are
    # the real methods. A property of the class overrides such an attribute, and returns the simulated method.
    for name, own_method in _CONDITION_METHODS.items():
        setattr(threading.Condition, name, _rebinding_property(name, default=own_method))


def _restore_methods() -> None:
    """Give ``Condition`` and the built-in lock and queue types their real methods back."""
    # ``_replace_methods`` has added a property to ``Condition`` for each of these names. Where the class had
    # a method of that name (``own_method``), the property has overwritten it.
    for name, own_method in _CONDITION_METHODS.items():
        # A real thread may be waiting on a condition, so a method must not be missing even for an instant.
        if own_method is None:
            delattr(threading.Condition, name)
        else:
            setattr(threading.Condition, name, own_method)
    for cls, methods in _SIMULATED_METHODS.items():
        set_methods(cls, {name: _REAL_METHODS[cls][name] for name in methods})


def _record_creation(lock: Any) -> Any:
    """Record the line of the code under test that is creating ``lock``, and return the lock."""
    if _table is not None and is_guarded_thread():
        frame = tested_frame(sys._getframe(2))  # above this function and the lock's constructor
        _table.creation_sites[lock] = (frame.f_code.co_filename, frame.f_lineno)
    return lock


class _LockClass(type):
    """Makes ``isinstance(lock, threading.Lock)`` true for real locks while ``Lock`` replaces that name."""

    def __instancecheck__(cls, instance: object) -> bool:
        return isinstance(instance, _Lock)


class Lock(metaclass=_LockClass):
    """Stands in for ``threading.Lock``. It returns a real lock, and records where that was created."""

    def __new__(cls) -> Any:
        return _record_creation(_thread.allocate_lock())


Lock.__module__ = threading.Lock.__module__


def new_reentrant_lock(*_: object, **__: object) -> Any:
    """Stand in for the class that ``threading.RLock`` instantiates, and record where the lock is created."""
    return _record_creation(_RLock())
