"""Make every ``Lock``, ``RLock`` and ``SimpleQueue`` wait in virtual time, and report deadlocks.

A run replaces the methods of the built-in types, and leaves the objects and their state real. So a lock works
no matter when it was created or who refers to it. The standard library builds ``Condition``, ``Event``,
``Semaphore``, ``Queue`` and futures from these locks.
"""

from __future__ import annotations

import _thread
import ctypes
import dis
import gc
import queue
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from itertools import takewhile
from os.path import basename
from traceback import walk_stack
from types import BuiltinMethodType, CodeType, FrameType
from typing import Any, Final, NamedTuple
from weakref import WeakKeyDictionary

import trio

from ..engine.engine import seconds_to_ns
from ..engine.escape_guard import is_guarded_thread
from ..world.host import CURRENT_PROCESS, Process, ProcessDied
from .kernel import HostThread, Kernel, WaitQueue, block, current_process, machine_of, start_due_faults, until
from .preemption import HARNESS, ORIGINS, SIMULATOR, TESTED, locate, tested_frame

__tracebackhide__ = True  # hide these frames in pytest tracebacks

__all__ = ["Deadlock", "Lock", "LockTable", "current_locks", "new_reentrant_lock", "simulated_locks"]

#: Like system calls, acquisitions are free up to a number. It is larger, because they are more frequent.
_FREE_ACQUISITIONS: Final = 20_000
#: Real seconds to wait for a lock that a thread outside the simulation may hold, such as a log handler's.
_FOREIGN_SECONDS: Final = 0.1
#: How often a caller lets preempted holders continue, before it waits for the lock like any other.
_HURRIES_MAX: Final = 100

_Lock: Any = _thread.LockType
_RLock: Any = _thread.RLock
_Queue: Any = queue.SimpleQueue
_REAL: Final = {kind: dict(vars(kind)) for kind in (_Lock, _RLock, _Queue)}
_THREADING: Final = vars(threading)
#: The methods of ``Condition`` that use a lock. No thread is preempted there, because a kill would leave a
#: stale waiter behind in a condition that outlives the run.
_IN_CONDITION: Final = frozenset({"wait", "notify", "_release_save", "_acquire_restore", "_is_owned"})


class Deadlock(AssertionError):
    """Threads wait for each other in a cycle. The message names the threads, the locks and the lines."""


class _Hold(NamedTuple):
    lock: Any
    thread: HostThread | None  # None: a Trio task
    process: Process | None
    code: CodeType  # where the lock was acquired
    line: int
    is_scoped: bool  # the holder is the one that will release it


class LockTable:
    """Who holds and who awaits the locks of one run. The keys are the ``id`` of locks and queues."""

    def __init__(self, kernel: Kernel) -> None:
        self.kernel = kernel
        self.held: dict[int, _Hold] = {}
        self.created: WeakKeyDictionary[Any, tuple[str, int]] = WeakKeyDictionary()
        #: The lock or thread that each thread awaits without a timeout.
        self.awaited: dict[HostThread, Any] = {}
        self._queues: dict[int, WaitQueue] = {}
        self._blocked: dict[HostThread, Callable[[], bool]] = {}  # tells whether the wait is over
        self._wanted: Any = None  # the lock for which a preempted holder continues
        kernel.on_thread_killed = self._release_abandoned

    def switch_point(self, caller: FrameType, call: str) -> None:
        """Start the faults that are due, and let the seed preempt the calling thread."""
        kernel, thread = self.kernel, self.kernel.thread
        if thread is None or not thread.can_be_preempted():  # a dead thread needs its locks to unwind
            return
        if kernel.due_faults:
            start_due_faults()
        thread.charge(_FREE_ACQUISITIONS)
        if thread.is_preemptible:
            kernel.preemptor.at_call(thread, caller, call)

    def wait(
        self,
        subject: Any,
        attempt: Callable[[], bool],
        seconds: float | None,
        is_with: bool = False,
        *,
        is_interruptible: bool = True,
    ) -> bool:
        """Repeat ``attempt``, which has just failed, when the lock or queue changes. False is a timeout."""
        key, thread, clock = id(subject), self.kernel.thread, machine_of(current_process()).clock
        deadline = None if seconds is None else clock.monotonic_ns() + seconds_to_ns(seconds)
        while True:
            if key in self.held and self._get_from_other_process(subject, attempt):
                return True
            left = None if deadline is None else (deadline - clock.monotonic_ns()) / 1e9
            if left is not None and left <= 0:
                return False
            changed = self._queues.setdefault(key, WaitQueue())
            has_changed = partial(self._has_changed, key, changed)
            if thread is None:
                block(
                    f"{type(subject).__name__}.{'get' if type(subject) is _Queue else 'acquire'}", bool, left
                )
            else:
                state, handles_signals = thread.state, is_interruptible and thread.thread is thread.main
                try:
                    self._blocked[thread] = has_changed
                    if left is None and key in self.held:
                        self.begin_wait(thread, subject, is_with)
                    if handles_signals:
                        thread.give_way(until, state.or_signal(has_changed), left, (changed, state.signalled))
                    else:
                        thread.give_way(until, has_changed, left, (changed,))
                finally:
                    del self._blocked[thread]
                    self.awaited.pop(thread, None)
                    if not changed.waiters and not has_changed():
                        del self._queues[key]
                if handles_signals:
                    state.run_signal_handlers()
            if attempt():
                return True

    def _has_changed(self, key: int, changed: WaitQueue) -> bool:
        return self._queues.get(key) is not changed

    def wake(self, subject: Any) -> None:
        """Wake those who wait for a lock or queue."""
        if (changed := self._queues.pop(id(subject), None)) is not None:
            changed.fire()

    def released(self, lock: Any) -> None:
        """Record that a lock has become free."""
        self.held.pop(id(lock), None)
        self.wake(lock)
        if self._wanted is lock and (thread := self.kernel.thread) is not None and thread.process.alive:
            thread.give_way(trio.lowlevel.checkpoint)

    def _get_from_other_process(self, lock: Any, attempt: Callable[[], bool]) -> bool:
        """Acquire a lock whose holder is merely preempted, for a caller that must not wait for that.

        A Trio task cannot wait at all. A thread of another process would not share the lock on a real system,
        as with that of a log handler, so a pause of the holder must not stop it.
        """
        thread, holder = self.kernel.thread, self.held[id(lock)]
        if thread is not None and holder.process is thread.process:
            return False
        for _ in range(_HURRIES_MAX):
            self._release_abandoned()
            if attempt():
                return True
            chain = self._chain(lock)
            if not chain or not (last := chain[-1]).thread or not last.thread.can_be_hurried():
                break
            if last.thread in self._blocked and not self._blocked[last.thread]():
                break
            if thread is None:
                self._hurry(last)
            else:
                thread.call(self._hurry_later, last)
        return False

    def _hurry(self, hold: _Hold) -> None:
        assert hold.thread is not None
        self._wanted = hold.lock
        try:
            hold.thread.hurry()
        finally:
            self._wanted = None

    async def _hurry_later(self, hold: _Hold) -> None:
        if hold.thread is not None and hold.thread.can_be_hurried():
            self._hurry(hold)

    def _release_abandoned(self) -> None:
        """Release the locks of dead processes. The restarted program would have new ones."""
        for hold in list(self.held.values()):
            is_unwinding = hold.thread is not None and id(hold.thread.thread) in self.kernel.threads
            if hold.process is not None and not hold.process.alive and not is_unwinding:
                _force_release(self.held.pop(id(hold.lock)).lock)
                self.wake(hold.lock)

    # -- deadlocks --------------------------------------------------------------------------------

    def _chain(self, lock: Any) -> list[_Hold]:
        """Return the hold of ``lock``, that of the lock which its holder awaits, and so on."""
        chain: list[_Hold] = []
        while (hold := self.held.get(id(lock))) is not None and hold not in chain:
            chain.append(hold)
            lock = self.awaited.get(hold.thread) if hold.thread else None
        return chain

    def _blocker(self, thread: HostThread) -> HostThread | None:
        subject = self.awaited.get(thread)
        if subject is None or isinstance(subject, HostThread):
            return subject
        hold = self.held.get(id(subject))
        return None if hold is None else hold.thread

    def _cycle(self, first: HostThread) -> list[HostThread]:
        cycle = [first]
        while (following := self._blocker(cycle[-1])) not in (None, *cycle):
            assert following is not None
            cycle.append(following)
        return cycle if following is first and all(one.process.alive for one in cycle) else []

    def begin_wait(self, thread: HostThread, subject: Any, is_with: bool = False) -> None:
        """Record in ``awaited`` that the caller waits for a lock or thread. Fail the test on a deadlock."""
        self.awaited[thread] = subject
        cycle = self._cycle(thread)
        if len(cycle) == 1 and not is_with:  # a second ``acquire`` is the usual way to wait for a signal
            return
        if cycle and all(map(self._is_certain, cycle)):
            error = Deadlock("\n  ".join(["threads wait for each other:", *map(self._describe, cycle)]))
            self.kernel.on_thread_error(f"a thread on {thread.process.host.name}", error)

    def _is_certain(self, thread: HostThread) -> bool:
        """Return whether only its blocker can end a thread's wait. Any thread may release a plain lock."""
        subject = self.awaited[thread]
        if isinstance(subject, HostThread) or type(subject) is not _Lock:
            return True
        hold = self.held[id(subject)]
        assert hold.thread is not None
        return hold.is_scoped or any(
            one.f_code is hold.code and _releases_in_handler(one) for one in _stack(hold.thread)
        )

    def describe_cycles(self) -> list[str]:
        """Return a line for each thread in a cycle of several, which a third thread could still break."""
        return [self._describe(one) for one in self.awaited if len(self._cycle(one)) > 1]

    def _describe(self, thread: HostThread) -> str:
        subject, blocker = self.awaited[thread], self._blocker(thread)
        assert blocker is not None
        where = locate(tested_frame(next(_stack(thread))))
        start = f"{thread.process.host.name} {thread.thread.name} waits in {where}"
        if isinstance(subject, HostThread):
            return f"{start} for {blocker.thread.name} to end"
        hold = self.held[id(subject)]
        acquired = f"{basename(hold.code.co_filename)}:{hold.line}"
        return f"{start} for {self._name(subject)}, which {blocker.thread.name} acquired at {acquired}"

    def _name(self, lock: Any) -> str:
        if (created := self.created.get(lock)) is not None:
            return f"the lock created at {basename(created[0])}:{created[1]}"
        names = (name for name, value in _global_values() if value is lock)
        return f"the lock {name}" if (name := next(names, "")) else "a lock created before the run"


def _stack(thread: HostThread) -> Iterator[FrameType]:
    return (frame for frame, _ in walk_stack(sys._current_frames()[thread.thread.ident or 0]))


def _releases_in_handler(frame: FrameType) -> bool:
    """Return whether the frame is inside a ``try`` whose ``finally`` block calls ``release``."""
    bytecode: Any = dis.Bytecode(frame.f_code)
    offset = frame.f_lasti
    for _ in bytecode.exception_entries:  # from the innermost handler outward
        entry = next((one for one in bytecode.exception_entries if one.start <= offset < one.end), None)
        if entry is None:
            break
        following = (one for one in bytecode if one.offset >= entry.target)
        handler = list(takewhile(lambda one: one.opname != "RERAISE", following))
        if any(one.argval == "release" for one in handler):
            return True
        offset = handler[-1].offset
    return False


def _global_values() -> Iterator[tuple[str, Any]]:
    """Yield the globals of the code under test and the attributes of its classes, with their names."""
    for module_name, module in sys.modules.copy().items():
        if type(module) is type(sys) and ORIGINS[module_name] == TESTED:
            for name, value in list(vars(module).items()):
                yield f"{module_name}.{name}", value
                if issubclass(type(value), type):
                    yield from (
                        (f"{module_name}.{name}.{key}", one) for key, one in list(vars(value).items())
                    )


def _force_release(lock: Any) -> None:
    with suppress(RuntimeError):  # it was released through a method that was bound before the run
        if type(lock) is _Lock:
            _REAL[_Lock]["release"](lock)
        elif sys.version_info >= (3, 14):  # only the owner can release it
            lock._at_fork_reinit()
        else:
            _REAL[_RLock]["_release_save"](lock)


_table: LockTable | None = None


def current_locks() -> LockTable | None:
    """Return the locks of the run in progress, or None."""
    return _table


def _table_for(caller: FrameType) -> LockTable | None:
    """Return the table, or None if the caller needs the real behavior."""
    if _table is None or not is_guarded_thread() or ORIGINS[caller.f_globals.get("__name__")] == HARNESS:
        return None
    if caller.f_globals is _THREADING and caller.f_code.co_name != "run":
        if not caller.f_code.co_qualname.startswith(("Condition.", "_RLock.")):
            return None  # the bookkeeping of real threads
    return _table


def _is_switch_point(caller: FrameType) -> bool:
    if caller.f_globals is _THREADING:
        return caller.f_code.co_name not in _IN_CONDITION
    return ORIGINS[caller.f_globals.get("__name__")] != SIMULATOR  # it stands in for a lock in C code


def _acquire(table: LockTable, lock: Any, caller: FrameType, seconds: float | None, is_with: bool) -> bool:
    real = _REAL[_Lock if type(lock) is _Lock else _RLock]["acquire"]
    kernel, name = table.kernel, caller.f_code.co_name
    if _is_switch_point(caller):
        table.switch_point(caller, "acquire")
    # ``Condition.notify`` wakes a waiter by releasing such a lock, so it has no holder.
    is_signal = name == "wait" and caller.f_globals is _THREADING
    is_nested = type(lock) is not _Lock and lock._is_owned()
    if not real(lock, False):
        if seconds == 0:
            return False
        has_foreign_holder = not (is_signal or id(lock) in table.held or lock in table.created)
        if not (has_foreign_holder and real(lock, True, _FOREIGN_SECONDS)):
            # A signal interrupts neither the end of ``Condition.wait`` nor the wait for a lock in C code.
            is_python = name != "_acquire_restore" and ORIGINS[caller.f_globals.get("__name__")] != SIMULATOR
            try:
                attempt = partial(real, lock, False)
                if not table.wait(lock, attempt, seconds, is_with, is_interruptible=is_python):
                    return False
            except ProcessDied:
                if name != "_acquire_restore":
                    raise
                return True  # so that ``Condition.wait`` goes on to remove its waiter
    if not (is_signal or is_nested):
        thread, where = kernel.thread, tested_frame(caller)
        process = CURRENT_PROCESS.get(None) if thread is None else thread.process
        is_scoped = is_with or name in ("__enter__", "_acquire_restore")
        table.held[id(lock)] = _Hold(lock, thread, process, where.f_code, where.f_lineno, is_scoped)
    return True


def _release(table: LockTable, lock: Any, caller: FrameType) -> None:
    thread = table.kernel.thread
    if thread is not None and not thread.process.alive:
        hold = table.held.get(id(lock))
        if hold is not None and hold.thread is not thread:  # a kill ended its wait inside ``with condition``
            return
    _REAL[_Lock if type(lock) is _Lock else _RLock]["release"](lock)
    if type(lock) is _Lock or not lock._is_owned():
        table.released(lock)
        if _is_switch_point(caller):
            table.switch_point(caller, "release")


def _lock_methods(kind: type) -> dict[str, Any]:
    real_acquire, real_release = _REAL[kind]["acquire"], _REAL[kind]["release"]

    def acquire(self: Any, blocking: bool = True, timeout: float = -1) -> Any:
        caller = sys._getframe(1)
        if (table := _table_for(caller)) is None:
            return real_acquire(self, blocking, timeout)
        if timeout != -1:
            _REAL[_Lock]["acquire"](_thread.allocate_lock(), blocking, timeout)  # validates the arguments
        return _acquire(table, self, caller, 0 if not blocking else None if timeout == -1 else timeout, False)

    def __enter__(self: Any) -> Any:
        caller = sys._getframe(1)
        table = _table_for(caller)
        return real_acquire(self) if table is None else _acquire(table, self, caller, None, True)

    def release(self: Any, *_: object) -> None:
        caller = sys._getframe().f_back  # None if C code calls it as the function of a new thread
        if caller is None or (table := _table_for(caller)) is None:
            real_release(self)
        else:
            _release(table, self, caller)

    return {"acquire": acquire, "__enter__": __enter__, "release": release, "__exit__": release}


def _release_save(self: Any) -> Any:
    state = _REAL[_RLock]["_release_save"](self)
    if (table := _table_for(sys._getframe(1))) is not None:
        table.held.pop(id(self), None)
        table.wake(self)
    return state


def _acquire_restore(self: Any, state: Any) -> None:
    if (table := _table_for(sys._getframe(1))) is not None:
        _acquire(table, self, sys._getframe(), None, True)
        if not self._is_owned():  # the process is dead
            return
        _REAL[_RLock]["release"](self)
    _REAL[_RLock]["_acquire_restore"](self, state)


def _put(self: Any, item: Any, block: bool = True, timeout: float | None = None) -> None:
    caller = sys._getframe().f_back
    if caller is None or (table := _table_for(caller)) is None:
        _REAL[_Queue]["put"](self, item)
        return
    table.switch_point(caller, "put")
    _REAL[_Queue]["put"](self, item)
    table.wake(self)
    table.switch_point(caller, "put")


def _get(self: Any, block: bool = True, timeout: float | None = None) -> Any:
    caller = sys._getframe().f_back
    if caller is None or (table := _table_for(caller)) is None:
        return _REAL[_Queue]["get"](self, block, timeout)
    if block and timeout is not None and timeout < 0:
        raise ValueError("'timeout' must be a non-negative number")
    table.switch_point(caller, "get")
    if block and _Queue.empty(self):
        table.wait(self, lambda: not _Queue.empty(self), timeout)
    return _REAL[_Queue]["get"](self, False)


def _get_nowait(self: Any) -> Any:
    return _get(self, False)


_METHODS: Final = {
    _Lock: _lock_methods(_Lock),
    _RLock: _lock_methods(_RLock) | {"_release_save": _release_save, "_acquire_restore": _acquire_restore},
    _Queue: {"put": _put, "put_nowait": _put, "get": _get, "get_nowait": _get_nowait},
}


def _set_methods(kind: type, methods: dict[str, Any]) -> None:
    """Like ``setattr``, which built-in types reject. None of the names has a slot to update."""
    namespace = gc.get_referents(vars(kind))[0]
    namespace.update(methods)
    ctypes.pythonapi.PyType_Modified(ctypes.py_object(kind))


def _rebound(name: str, default: Any) -> property:
    """Return an attribute for ``Condition``, whose instances from before the run have bound real methods."""

    def get(self: Any) -> Any:
        value = vars(self).get(name)
        if type(value) is BuiltinMethodType:
            return getattr(value.__self__, name)
        return default.__get__(self) if value is None else value

    return property(get, lambda self, value: vars(self).update({name: value}))


_CONDITION: Final = {
    name: vars(threading.Condition).get(name)
    for name in ("acquire", "release", "_release_save", "_acquire_restore")
}


@contextmanager
def simulated_locks(kernel: Kernel) -> Iterator[None]:
    """Simulate all locks in the body. Afterward, release those that the run has acquired and still holds."""
    global _table
    _table = table = LockTable(kernel)
    for kind, methods in _METHODS.items():
        _set_methods(kind, methods)
    for name, default in _CONDITION.items():
        setattr(threading.Condition, name, _rebound(name, default))
    try:
        yield
    finally:
        _table = None
        for name, default in _CONDITION.items():
            delattr(threading.Condition, name)
            if default is not None:
                setattr(threading.Condition, name, default)
        for kind, methods in _METHODS.items():
            _set_methods(kind, {name: _REAL[kind][name] for name in methods})
        for hold in table.held.values():
            _force_release(hold.lock)


def _record_creation(lock: Any) -> Any:
    if _table is not None and is_guarded_thread():
        where = tested_frame(sys._getframe(2))
        _table.created[lock] = where.f_code.co_filename, where.f_lineno
    return lock


class _LockClass(type):
    def __instancecheck__(cls, instance: object) -> bool:
        return isinstance(instance, _Lock)


class Lock(metaclass=_LockClass):
    """Stands in for ``threading.Lock``. It returns a real lock, and records where that was created."""

    def __new__(cls) -> Any:
        return _record_creation(_thread.allocate_lock())


def new_reentrant_lock(*_: object, **__: object) -> Any:
    """Like ``Lock``, for the class that ``threading.RLock`` instantiates."""
    return _record_creation(_RLock())
