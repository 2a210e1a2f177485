"""Change a command's copy of ``multiprocessing``, so that it uses nothing real.

Every start method becomes "spawn". Semaphores and shared memory are simulated, so no resource tracker is
needed. The rest of the package runs as it is.

Each command imports ``multiprocessing`` anew, and the ``_adapt`` functions change one module of that copy
each.

Sources: CPython's ``Modules/_multiprocessing/semaphore.c``, and the Linux manual page sem_overview(7).
"""

from __future__ import annotations

import os
import pickle
import pkgutil
import sys
import threading
from collections.abc import Callable, Sequence
from types import SimpleNamespace
from typing import Any, Final

from ...engine.escape_guard import refuse
from ...host_os.kernel import Description, block, current_kernel, current_process, system_call
from ...host_os.network.sockets import Socket
from ...host_os.process.thread_locks import Lock
from ...host_os.waiting import WaitQueue
from ...world.host import Process
from .children import reporting_errors, start_child
from .command_line import Command, find_target
from .fork_hints import hint_for_caller

__tracebackhide__ = True  # hide these frames in pytest tracebacks

NO_SHARED_MEMORY: Final = "named shared memory is not simulated; use multiprocessing.Array"
_RECURSIVE_MUTEX: Final = 0
_NEW_ARENA: Final = -1  # in place of the descriptor of existing shared memory
_NO_FORK: Final = 'fork is not simulated, so multiprocessing starts every process as with "spawn"'
_PICKLING_HINT: Final = "use a module-level function as the target, and arguments that can be pickled"

#: Its attribute ``name`` is that of the process which the thread is starting.
_process_being_started: Final = threading.local()


# -- semaphores -----------------------------------------------------------------------------------


class _Counter:
    """The part of a semaphore that processes share. As on Linux, the death of a holder does not change it."""

    def __init__(self, value: int) -> None:
        self.value = value
        self.increased = WaitQueue()


class _Counters(list[_Counter]):
    """The semaphores of a run, by handle."""


class _SemLock:
    """Replaces ``_multiprocessing.SemLock``. Each process has its own instance.

    Its methods, including the private ones, are those that ``multiprocessing`` calls. ``system_call()`` marks
    a point at which the simulator may preempt the caller, start a fault or run a signal handler.
    """

    SEM_VALUE_MAX: Final = (1 << 31) - 1

    def __init__(self, kind: int, value: int, maxvalue: int, name: object, unlink: object) -> None:
        """Create a semaphore. A simulated one has no name, so ``name`` and ``unlink`` are ignored."""
        if value < 0:
            raise ValueError("semaphore initial value must be >= 0")
        # The run has one list of all counters. Other processes find this one by its index in that list.
        counters = current_kernel().singleton(_Counters)
        counters.append(_Counter(value))
        self._attach(len(counters) - 1, kind, maxvalue)

    @classmethod
    def _rebuild(cls, handle: int, kind: int, maxvalue: int, name: object) -> _SemLock:
        """Return an instance for an existing semaphore. A child calls this when it unpickles one."""
        semaphore = cls.__new__(cls)
        semaphore._attach(handle, kind, maxvalue)
        return semaphore

    def _attach(self, handle: int, kind: int, maxvalue: int) -> None:
        """Connect this instance to a shared counter. ``multiprocessing`` reads the public attributes."""
        self.handle = handle  # the index in ``_Counters``
        self.kind = kind  # ``_RECURSIVE_MUTEX``, or another value for a semaphore
        self.maxvalue = maxvalue
        # If the semaphore had a name, ``multiprocessing`` would register it with its resource tracker for
        # removal at exit. A simulation has no such tracker.
        self.name = None
        self._counter = current_kernel().singleton(_Counters)[handle]
        self._acquisitions = 0  # by this process, less its releases
        self._holder: threading.Thread | None = None  # the thread that has acquired it last

    def acquire(self, block: bool = True, timeout: float | None = None) -> bool:
        """Decrement the shared counter once it is positive. Return False if the wait has timed out."""
        system_call()
        # A thread that already holds a recursive mutex only counts one more acquisition.
        is_reentry = self.kind == _RECURSIVE_MUTEX and self._is_mine()
        if not is_reentry:
            seconds = timeout if block else 0
            if not _wait_until_positive(self._counter, seconds):
                return False
            self._counter.value -= 1
            self._holder = threading.current_thread()
        self._acquisitions += 1
        return True

    def release(self) -> None:
        """Undo one acquisition, and wake the waiters if that makes the semaphore available.

        A recursive mutex becomes available only when its holder has undone all of its acquisitions.
        """
        # This raises if the process has been killed. Its ``finally`` blocks still run in the simulator, but
        # must not release what a real process would have left locked.
        current_process().check()
        if self.kind == _RECURSIVE_MUTEX:
            if not self._is_mine():
                # CPython raises this type of error too.
                raise AssertionError("attempt to release recursive lock not owned by thread")
        elif self._counter.value >= self.maxvalue:
            raise ValueError("semaphore or lock released too many times")
        self._acquisitions -= 1
        is_still_held = self.kind == _RECURSIVE_MUTEX and self._acquisitions > 0
        if not is_still_held:
            self._counter.value += 1
            self._counter.increased.fire()
        # This can run a signal handler. It comes last, so that the handler's exception cannot prevent the
        # release.
        system_call()

    def __enter__(self) -> bool:
        return self.acquire()

    def __exit__(self, *_: object) -> None:
        self.release()

    def _count(self) -> int:
        """Return how many acquisitions this process has not released yet."""
        return self._acquisitions

    def _is_mine(self) -> bool:
        """Return whether the calling thread holds this lock."""
        return self._acquisitions > 0 and self._holder is threading.current_thread()

    def _get_value(self) -> int:
        system_call()
        return self._counter.value

    def _is_zero(self) -> bool:
        return not self._get_value()

    def _after_fork(self) -> None:
        self._acquisitions = 0


def _wait_until_positive(counter: _Counter, seconds: float | None) -> bool:
    """Wait until the counter is positive. Return False if ``seconds`` pass first."""
    return block("multiprocessing's acquire", lambda: counter.value > 0, seconds, counter.increased)


def _adapt_synchronize(module: Any) -> None:
    """Make the locks and semaphores of ``multiprocessing.synchronize`` simulated ones."""
    module._multiprocessing = SimpleNamespace(SemLock=_SemLock)


# -- shared memory --------------------------------------------------------------------------------


class _Memory(Description):
    """The bytes of an arena, from which ``Value`` and ``Array`` are allocated."""

    def __init__(self, size: int) -> None:
        super().__init__()
        self.buffer = bytearray(size)


def _open_arena(arena: Any, size: int, fd: int = _NEW_ARENA) -> None:
    """Replace ``heap.Arena.__init__``. An arena is the shared memory behind ``Value`` and ``Array``.

    Args:
        size: The size of the memory in bytes.
        fd: In a child, the inherited descriptor of its parent's arena. Both then use the same ``bytearray``.
    """
    kernel = current_kernel()
    if fd == _NEW_ARENA:
        fd = kernel.add_descriptor(_Memory(size))
    memory: Any = kernel.find(fd)
    arena.size = size
    arena.fd = fd
    arena.buffer = memory.buffer


def _adapt_heap(module: Any) -> None:
    """Make ``multiprocessing.heap`` allocate simulated shared memory."""
    module.Arena.__init__ = _open_arena


def _adapt_shared_memory(module: Any) -> None:
    """Make each use of named shared memory fail the run, with advice."""
    module.SharedMemory.__init__ = lambda *_, **__: refuse("SharedMemory", NO_SHARED_MEMORY)


def _adapt_resource_tracker(module: Any) -> None:
    """Turn off the helper process that removes named semaphores and memory. A simulation has neither."""
    for name in ("ensure_running", "getfd", "register", "unregister"):
        setattr(module, name, lambda *_: None)


# -- processes ------------------------------------------------------------------------------------


def _start_spawned_child(path: object, arguments: Sequence[Any], descriptors: Sequence[int | None]) -> int:
    """Replace ``util.spawnv_passfds``: start a Python child process, and return its PID.

    Args:
        path: The path of Python. It is ignored, because the child runs in this interpreter.
        arguments: The child's command line, which starts with that path.
        descriptors: The descriptors that the child inherits. None stands for that of the resource tracker,
            which a simulation does not have.
    """
    command = Command((sys.executable, *map(os.fsdecode, arguments[1:])), dict(os.environ), os.getcwd())
    target = find_target(command)
    inherited = [number for number in descriptors if number is not None]
    # ``Process.start`` leaves the name of its process in this thread-local variable.
    name = getattr(_process_being_started, "name", target.name)
    child: Process = start_child(command, target, name, inherited)
    return child.pid


def _adapt_util(module: Any) -> None:
    """Make ``multiprocessing`` start its children as simulated processes."""
    module.spawnv_passfds = _start_spawned_child


def _adapt_context(module: Any) -> None:
    """Patch ``multiprocessing.context``, so that "fork" and "forkserver" start processes as "spawn" does."""
    real_start = module.SpawnProcess._Popen

    def start(process: Any) -> Any:
        """Replace ``_Popen``, the method with which ``multiprocessing`` creates the child."""
        # ``real_start`` leads to ``_start_spawned_child``, which needs the name but has no parameter for it.
        _process_being_started.name = process.name
        try:
            return real_start(process)
        except (pickle.PicklingError, AttributeError, TypeError) as error:
            # Pickling raises any of these three. The program may be correct with a real fork, which pickles
            # nothing, so the run fails with advice instead of an error that the program could catch.
            reason = f"{_NO_FORK}, but it cannot pickle this one ({error})"
            refuse("multiprocessing.Process.start", f"{reason}; {hint_for_caller() or _PICKLING_HINT}")

    for process_class in (module.ForkProcess, module.ForkServerProcess, module.SpawnProcess):
        process_class._Popen = staticmethod(start)
        # Like a spawned process, the child has inherited no state that it would have to reset.
        process_class._after_fork = staticmethod(lambda: None)
    # Locks and other objects check this name to decide whether they may be pickled for a child.
    module.ForkContext._name = "spawn"
    module.ForkServerContext._name = "spawn"


def _adapt_process(module: Any) -> None:
    """Patch ``multiprocessing.process``, so that an exception in a child's target fails the test.

    The package itself would only print the exception. ``_bootstrap`` is the method that calls ``run`` in the
    child.
    """
    real_bootstrap = module.BaseProcess._bootstrap

    def bootstrap(process: Any, *args: Any, **options: Any) -> Any:
        # A context manager from ``contextmanager`` also works as a decorator.
        decorate = reporting_errors()
        process.run = decorate(process.run)
        return real_bootstrap(process, *args, **options)

    module.BaseProcess._bootstrap = bootstrap


def _adapt_spawn(module: Any) -> None:
    """Add a note to the errors of a child that "fork" would not have caused.

    A spawned child imports the main module again and unpickles its target, which a forked child does not. An
    error in those steps may thus occur only in the simulator, and the note says so. The errors of the target
    itself do not get here, because ``multiprocessing`` catches them.
    """
    real_main = module._main

    def main(*args: Any) -> Any:
        try:
            return real_main(*args)
        except Exception as error:  # from the import of the main module, or from unpickling
            error.add_note(f"In the simulator, {_NO_FORK}. The child imports the program's modules again.")
            raise

    module._main = main


def _adapt_managers(module: Any) -> None:
    """Replace ``id`` in ``multiprocessing.managers`` with a function that numbers objects from 1.

    A manager sends the IDs of its objects to its clients. Real IDs are addresses, which differ between runs.
    """
    numbers: dict[int, int] = {}  # by address
    kept_alive: list[object] = []  # so that no address is reused

    def sequential_id(item: object) -> int:
        if id(item) not in numbers:
            kept_alive.append(item)
            numbers[id(item)] = len(kept_alive)
        return numbers[id(item)]

    module.id = sequential_id


def _adapt_reduction(module: Any) -> None:
    """Let a process pickle the stand-ins for sockets and for the class ``threading.Lock``."""
    module.register(Socket, module._reduce_socket)
    module.register(type(Lock), _reduce_lock_class)


def _reduce_lock_class(cls: type) -> Any:
    """Tell ``pickle`` how to store the class ``Lock``, the simulator's stand-in for ``threading.Lock``.

    A ``multiprocessing`` manager sends its child the classes that it can serve, and ``threading.Lock`` is one
    of them. ``pickle`` selects this function by the metaclass of ``cls``, so other classes with that
    metaclass get here too. The result has the same form as that of ``__reduce__``.
    """
    # The stand-in cannot be imported under its own name, so the child must look it up in ``threading``.
    if cls is Lock:
        return pkgutil.resolve_name, ("threading:Lock",)
    return cls.__qualname__  # a string makes ``pickle`` store the class by name, as usual


#: By the name of a module, the function that changes a command's copy of it.
ADAPTERS: Final[dict[str, Callable[[Any], None]]] = {
    "multiprocessing": lambda module: None,  # ``STAND_INS`` rejects it only for functions
    "multiprocessing.context": _adapt_context,
    "multiprocessing.heap": _adapt_heap,
    "multiprocessing.managers": _adapt_managers,
    "multiprocessing.process": _adapt_process,
    "multiprocessing.reduction": _adapt_reduction,
    "multiprocessing.resource_tracker": _adapt_resource_tracker,
    "multiprocessing.shared_memory": _adapt_shared_memory,
    "multiprocessing.spawn": _adapt_spawn,
    "multiprocessing.synchronize": _adapt_synchronize,
    "multiprocessing.util": _adapt_util,
}
