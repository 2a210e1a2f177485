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
from enum import Enum, auto
from functools import partial
from itertools import takewhile
from os.path import basename
from traceback import walk_stack
from types import BuiltinMethodType, CodeType, FrameType
from typing import Any, Final
from weakref import WeakKeyDictionary

import msgspec
import trio

from ...engine.engine import seconds_to_ns
from ...engine.escape_guard import is_guarded_thread
from ...world.host import CURRENT_PROCESS, Process, ProcessDied
from ..kernel import (
    HostThread,
    Kernel,
    WaitQueue,
    block,
    current_process,
    machine_of,
    start_due_faults,
    until,
    with_slack,
)
from ..preemption import HARNESS, LIBRARY, ORIGINS, SIMULATOR, TESTED, locate, tested_frame

__tracebackhide__ = True  # hide these frames in pytest tracebacks

__all__ = [
    "Deadlock",
    "Lock",
    "LockTable",
    "current_locks",
    "new_reentrant_lock",
    "set_methods",
    "simulated_locks",
]

#: Like system calls, acquisitions are free up to a number. It is larger, because they are more frequent.
_FREE_ACQUISITIONS: Final = 20_000
#: Real seconds to wait for a lock that a thread outside the simulation may hold, such as a log handler's.
_FOREIGN_SECONDS: Final = 0.1
#: How often a caller lets preempted holders continue, before it waits for the lock like any other.
_HURRIES_MAX: Final = 100

_Lock: Any = _thread.LockType
_RLock: Any = _thread.RLock
#: Each import of ``_queue`` creates a new type, and a test can import a module a second time.
_QUEUES: Final = tuple(
    kind for kind in object.__subclasses__() if repr(queue.SimpleQueue) == type.__repr__(kind)
)
_REAL: Final = {kind: dict(vars(kind)) for kind in (_Lock, _RLock, *_QUEUES)}
_acquire_lock, _release_lock = _Lock.acquire, _Lock.release
_acquire_reentrant, _release_reentrant = _RLock.acquire, _RLock.release
_THREADING: Final = vars(threading)


class _Use(Enum):
    """How a call of a lock is simulated."""

    REAL = auto()  # not at all
    SWITCHING = auto()  # the thread may be preempted or killed at the call
    ATOMIC = auto()  # it may only wait
    SIGNAL = auto()  # like ``ATOMIC``, for the lock by which ``notify`` wakes a waiter. It has no holder.
    RESTORING = auto()  # like ``ATOMIC``, at the end of ``Condition.wait``


_REAL_USE, _SWITCHING, _ATOMIC, _SIGNAL, _RESTORING = _Use
#: By the origin of the caller. The simulator's own locks stand in for those in C code.
_USES: Final = {TESTED: _SWITCHING, LIBRARY: _SWITCHING, SIMULATOR: _ATOMIC, HARNESS: _REAL_USE}
#: The other functions of ``threading`` manage the real threads. ``wait`` and ``notify`` are atomic, because a
#: kill would leave a stale waiter behind in a condition that outlives the run.
_USES_IN_THREADING: Final = {
    **dict.fromkeys(("Thread.run", "Timer.run", "Condition.__enter__", "Condition.__exit__"), _SWITCHING),
    **dict.fromkeys(("_RLock.acquire", "_RLock.release"), _SWITCHING),
    **dict.fromkeys(("Condition.notify", "Condition._is_owned"), _ATOMIC),
    **dict.fromkeys(("Condition._release_save", "_RLock._release_save"), _ATOMIC),
    **dict.fromkeys(("Condition._acquire_restore", "_RLock._acquire_restore"), _RESTORING),
    "Condition.wait": _SIGNAL,
}


class Deadlock(AssertionError):
    """Threads wait for each other in a cycle. The message names the threads, the locks and the lines."""


class _Hold(msgspec.Struct, eq=False):
    lock: Any
    thread: HostThread | None  # None: a Trio task
    process: Process | None
    file: str | None  # where the lock was acquired
    line: int
    code: CodeType | None  # that called ``acquire``; None for a ``with`` statement, which also releases it


class LockTable:
    """Who holds and who awaits the locks of one run."""

    def __init__(self, kernel: Kernel) -> None:
        self.kernel = kernel
        self.held: dict[Any, _Hold] = {}
        self.created: WeakKeyDictionary[Any, tuple[str, int]] = WeakKeyDictionary()
        #: The lock or thread that each thread awaits without a timeout.
        self.awaited: dict[HostThread, Any] = {}
        self._queues: dict[int, dict[WaitQueue, Process]] = {}  # the waiters, by the ``id`` of the object
        self._blocked: dict[HostThread, Callable[[], bool]] = {}  # tells whether the wait is over
        self._wanted: Any = None  # the lock for which a preempted holder continues
        kernel.on_thread_killed = self._release_abandoned

    def switch_point(self, caller: FrameType, call: str) -> None:
        """Start the faults that are due, and let the seed preempt the calling thread."""
        kernel, thread = self.kernel, self.kernel.thread
        if thread is None:
            return
        # A dead thread needs its locks to unwind, so nothing here may raise ``ProcessDied`` again.
        if kernel.due_faults and thread.can_be_preempted():
            start_due_faults()
        if call != "release" and thread.can_be_preempted():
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
        is_lock = not isinstance(subject, _QUEUES)
        deadline = None if seconds is None else clock.monotonic_ns() + seconds_to_ns(with_slack(seconds))
        while True:
            if is_lock and subject in self.held and self._get_from_other_process(subject, attempt):
                return True
            left = None if deadline is None else (deadline - clock.monotonic_ns()) / 1e9
            if left is not None and left <= 0:
                return False
            changed = WaitQueue()
            has_changed = partial(self._has_changed, key, changed)
            if thread is None:
                block(f"{type(subject).__name__}.{'acquire' if is_lock else 'get'}", bool, left)
            else:
                state, handles_signals = thread.state, is_interruptible and thread.thread is thread.main
                try:
                    self._blocked[thread] = has_changed
                    self._queues.setdefault(key, {})[changed] = thread.process
                    if left is None and is_lock and subject in self.held:
                        self.begin_wait(thread, subject, is_with)
                    if handles_signals:
                        thread.give_way(until, state.or_signal(has_changed), left, (changed, state.signalled))
                    else:
                        thread.give_way(until, has_changed, left, (changed,))
                finally:
                    del self._blocked[thread]
                    self.awaited.pop(thread, None)
                    self._remove_waiter(key, changed)
                if handles_signals:
                    state.run_signal_handlers()
            if attempt():
                return True

    def _has_changed(self, key: int, changed: WaitQueue) -> bool:
        return changed not in self._queues.get(key, ())

    def _remove_waiter(self, key: int, changed: WaitQueue) -> None:
        if self._queues.get(key, {}).pop(changed, None) is not None and not self._queues[key]:
            del self._queues[key]

    def wake_one(self, subject: Any) -> None:
        """Wake one waiter, which the seed chooses. Each process gets one, because a process can be paused."""
        by_process: dict[Process, list[WaitQueue]] = {}
        for changed, process in self._queues.get(key := id(subject), {}).items():
            by_process.setdefault(process, []).append(changed)
        for changed in map(self.kernel.io_choices.choice, by_process.values()):
            self._remove_waiter(key, changed)
            changed.fire()

    def wake(self, subject: Any) -> None:
        """Wake those who wait for a lock or queue."""
        for changed in self._queues.pop(id(subject), ()):
            changed.fire()

    def released(self, lock: Any) -> None:
        """Record that a lock has become free."""
        self.held.pop(lock, None)
        if self._queues:  # ``id`` is slow, because it raises an audit event
            self.wake(lock)
        if self._wanted is lock and (thread := self.kernel.thread) is not None and thread.process.alive:
            thread.give_way(trio.lowlevel.checkpoint)

    def _get_from_other_process(self, lock: Any, attempt: Callable[[], bool]) -> bool:
        """Acquire a lock whose holder is merely preempted, for a caller that must not wait for that.

        A Trio task cannot wait at all. A thread of another process would not share the lock on a real system,
        as with that of a log handler, so a pause of the holder must not stop it.
        """
        thread, holder = self.kernel.thread, self.held[lock]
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
                _force_release(self.held.pop(hold.lock).lock)
                self.wake(hold.lock)

    # -- deadlocks --------------------------------------------------------------------------------

    def _chain(self, lock: Any) -> list[_Hold]:
        """Return the hold of ``lock``, that of the lock which its holder awaits, and so on."""
        chain: list[_Hold] = []
        while (hold := self.held.get(lock)) is not None and hold not in chain:
            chain.append(hold)
            lock = self.awaited.get(hold.thread) if hold.thread else None
        return chain

    def _blocker(self, thread: HostThread) -> HostThread | None:
        subject = self.awaited.get(thread)
        if subject is None or isinstance(subject, HostThread):
            return subject
        hold = self.held.get(subject)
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
            self.kernel.on_thread_error(f"{thread.name} on {thread.process.host.name}", error)

    def _is_certain(self, thread: HostThread) -> bool:
        """Return whether only its blocker can end a thread's wait. Any thread may release a plain lock."""
        subject = self.awaited[thread]
        if isinstance(subject, HostThread) or type(subject) is not _Lock:
            return True
        hold = self.held[subject]
        assert hold.thread is not None
        return hold.code is None or any(
            one.f_code is hold.code and _releases_in_handler(one) for one in _stack(hold.thread)
        )

    def describe_cycles(self) -> list[str]:
        """Return a line for each thread in a cycle of several, which a third thread could still break."""
        return [self._describe(one) for one in self.awaited if len(self._cycle(one)) > 1]

    def _describe(self, thread: HostThread) -> str:
        subject, blocker = self.awaited[thread], self._blocker(thread)
        assert blocker is not None
        where = locate(tested_frame(next(_stack(thread))))
        start = f"{thread.process.host.name} {thread.name} waits in {where}"
        if isinstance(subject, HostThread):
            return f"{start} for {blocker.name} to end"
        hold = self.held[subject]
        acquired = f"{basename(hold.file or '?')}:{hold.line}"
        return f"{start} for {self.name_of(subject)}, which {blocker.name} acquired at {acquired}"

    def name_of(self, lock: Any) -> str:
        """Return text such as "the lock created at jobs.py:7"."""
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
            _release_lock(lock)
        elif sys.version_info >= (3, 14):  # only the owner can release it
            lock._at_fork_reinit()
        else:
            _REAL[_RLock]["_release_save"](lock)


_table: LockTable | None = None


def current_locks() -> LockTable | None:
    """Return the locks of the run in progress, or None."""
    return _table


def _use_by(caller: FrameType | None) -> _Use:
    """Classify a call of a lock. ``caller`` is None if C code calls it as the function of a new thread."""
    if _table is None or caller is None or not is_guarded_thread():
        return _REAL_USE
    if (names := caller.f_globals) is _THREADING:
        return _USES_IN_THREADING.get(caller.f_code.co_qualname, _REAL_USE)
    return _USES[ORIGINS[names.get("__name__")]]


def _acquire(lock: Any, caller: FrameType, use: _Use, seconds: float | None, is_with: bool) -> bool:
    table = _table
    assert table is not None
    if use is _SWITCHING:
        table.switch_point(caller, "acquire")
        if (log := table.kernel.call_log) is not None:
            perform = partial(_take, table, lock, caller, use, seconds, is_with)
            return bool(log.lock_call("acquire", lock, caller, perform))
    return _take(table, lock, caller, use, seconds, is_with)


def _take(
    table: LockTable, lock: Any, caller: FrameType, use: _Use, seconds: float | None, is_with: bool
) -> bool:
    is_plain = type(lock) is _Lock
    real = _acquire_lock if is_plain else _acquire_reentrant
    if not is_plain and lock._is_owned():
        return bool(real(lock))
    if not real(lock, False):
        if seconds == 0:
            return False
        has_foreign_holder = not (use is _SIGNAL or lock in table.held or lock in table.created)
        if not (has_foreign_holder and real(lock, True, _FOREIGN_SECONDS)):
            # A signal interrupts neither the end of ``Condition.wait`` nor the wait for a lock in C code.
            is_python = use in (_SWITCHING, _SIGNAL)
            try:
                attempt = partial(real, lock, False)
                if not table.wait(lock, attempt, seconds, is_with, is_interruptible=is_python):
                    return False
            except ProcessDied:
                if use is not _RESTORING:
                    raise
                return True  # so that ``Condition.wait`` goes on to remove its waiter
    if use is not _SIGNAL:
        thread, where = table.kernel.thread, tested_frame(caller)
        process = CURRENT_PROCESS.get(None) if thread is None else thread.process
        is_scoped = is_with or use is _RESTORING or caller.f_code.co_name == "__enter__"
        file, code = where.f_globals.get("__file__"), None if is_scoped else where.f_code
        table.held[lock] = _Hold(lock, thread, process, file, where.f_lineno, code)
    return True


def _lock_methods(kind: type) -> dict[str, Any]:
    real_acquire, real_release = _REAL[kind]["acquire"], _REAL[kind]["release"]

    def acquire(self: Any, blocking: bool = True, timeout: float = -1) -> Any:
        caller: Any = sys._getframe().f_back
        if (use := _use_by(caller)) is _REAL_USE:
            return real_acquire(self, blocking, timeout)
        if timeout != -1:
            _acquire_lock(_thread.allocate_lock(), blocking, timeout)  # validates the arguments
        return _acquire(self, caller, use, 0 if not blocking else None if timeout == -1 else timeout, False)

    def __enter__(self: Any) -> Any:
        use = _use_by(caller := sys._getframe(1))
        return real_acquire(self) if use is _REAL_USE else _acquire(self, caller, use, None, True)

    def release(self: Any, *_: object) -> None:
        try:
            caller: Any = sys._getframe(1)  # faster than ``f_back``
        except ValueError:
            caller = None
        if (use := _use_by(caller)) is _REAL_USE or (table := _table) is None:
            real_release(self)
            return
        thread = table.kernel.thread
        if thread is not None and not thread.process.alive:
            hold = table.held.get(self)
            if hold is not None and hold.thread is not thread:  # a kill ended its wait in ``with condition``
                return
        if use is _SWITCHING and table.kernel.call_log is not None:
            table.kernel.call_log.lock_call("release", self, caller, partial(real_release, self))
        else:
            real_release(self)
        if kind is _Lock or not self._is_owned():
            table.released(self)
            if (
                use is _SWITCHING
                and thread is not None
                and (thread.is_preemptible or table.kernel.due_faults)
            ):
                table.switch_point(caller, "release")

    return {"acquire": acquire, "__enter__": __enter__, "release": release, "__exit__": release}


def _release_save(self: Any) -> Any:
    state = _REAL[_RLock]["_release_save"](self)
    if _use_by(sys._getframe(1)) is not _REAL_USE and _table is not None:
        _table.held.pop(self, None)
        _table.wake(self)
    return state


def _acquire_restore(self: Any, state: Any) -> None:
    if _use_by(caller := sys._getframe(1)) is not _REAL_USE:
        _acquire(self, caller, _RESTORING, None, True)
        if not self._is_owned():  # the process is dead
            return
        _release_reentrant(self)
    _REAL[_RLock]["_acquire_restore"](self, state)


def _queue_methods(kind: Any) -> dict[str, Any]:
    real_put, real_get = kind.put, kind.get

    def put(self: Any, item: Any, block: bool = True, timeout: float | None = None) -> None:
        caller: Any = sys._getframe().f_back
        if _use_by(caller) is _REAL_USE or (table := _table) is None:
            real_put(self, item)
            return
        table.switch_point(caller, "put")
        real_put(self, item)
        table.wake_one(self)
        table.switch_point(caller, "put")

    def get(self: Any, block: bool = True, timeout: float | None = None) -> Any:
        caller: Any = sys._getframe().f_back
        if _use_by(caller) is _REAL_USE or (table := _table) is None:
            return real_get(self, block, timeout)
        if block and timeout is not None and timeout < 0:
            raise ValueError("'timeout' must be a non-negative number")
        table.switch_point(caller, "get")
        if block and kind.empty(self):
            try:
                table.wait(self, lambda: not kind.empty(self), timeout)
            except BaseException:  # from a signal handler; another waiter must take the item
                table.wake_one(self)
                raise
        return real_get(self, False)

    def get_nowait(self: Any) -> Any:
        return get(self, False)

    return {"put": put, "put_nowait": put, "get": get, "get_nowait": get_nowait}


_METHODS: Final = {
    _Lock: _lock_methods(_Lock),
    _RLock: _lock_methods(_RLock) | {"_release_save": _release_save, "_acquire_restore": _acquire_restore},
    **{kind: _queue_methods(kind) for kind in _QUEUES},
}


def set_methods(kind: type, methods: dict[str, Any]) -> None:
    """Like ``setattr``, which built-in types reject. It updates no slot of an existing class."""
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
        set_methods(kind, methods)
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
            set_methods(kind, {name: _REAL[kind][name] for name in methods})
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


Lock.__module__ = threading.Lock.__module__


def new_reentrant_lock(*_: object, **__: object) -> Any:
    """Like ``Lock``, for the class that ``threading.RLock`` instantiates."""
    return _record_creation(_RLock())
