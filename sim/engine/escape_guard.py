"""Detect escapes: calls from the simulated world to the real system.

There are two mechanisms. An audit hook sees files, sockets, processes and sleeps; ``sys.addaudithook`` is
irreversible, so the process has one hook, which is inactive outside runs. Functions that raise no audit event
(clocks, ``os.urandom``, starting threads, Trio's thread cache) are patched for the duration of a run. Other
threads are unaffected.

An escape raises ``Escape`` at the call site and is also recorded, so the run fails even if the program
suppresses the error. The import system, reads for tracebacks and Trio's check for numeric addresses are
allowed because they cannot affect a run. A module that is being imported may only read. Not detected:
``datetime.now``, and clock functions bound with ``from time import ...`` before the run.

For user programs, ``sim.host_os`` simulates most of these calls, and this module rejects the rest. Its
``barrier`` blocks the calls of C code.
"""

from __future__ import annotations

import ctypes
import importlib
import os
import random
import ssl
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from threading import get_ident, get_native_id
from traceback import walk_stack
from types import FrameType
from typing import Any, NoReturn

import trio

from tercet.net.common.portable import NEEDS_UNIX

from .origins import REAL_FILE_READERS, is_installed, is_tercet, passes_calls_on

_FORBIDDEN = (
    "open", "os.", "socket.", "subprocess.", "time.sleep", "fcntl.", "mmap.", "sqlite3.", "signal.", "pty.",
    "ssl.",
)  # fmt: skip
_HARMLESS = frozenset({
    "os.putenv", "os.unsetenv", "os.add_dll_directory", "os.walk", "os.fwalk", "socket.getservbyname",
    "socket.getservbyport", "os._clearenv",
})  # fmt: skip
#: The events that a module may cause while it is imported, besides opening a file for reading.
_READING = frozenset({
    "os.listdir", "os.scandir", "os.getxattr", "os.listxattr", "socket.gethostname", "socket.__new__",
})  # fmt: skip
_WRITE_FLAGS = os.O_WRONLY | os.O_RDWR | os.O_CREAT | os.O_TRUNC
_SQLITE_STAND_IN = "tercet.sim.applications.sqlite.connections"  # opens databases on the simulated disk
_CLOCKS = (
    "time", "time_ns", "monotonic", "monotonic_ns", "perf_counter", "perf_counter_ns", "process_time",
    "process_time_ns", "thread_time", "thread_time_ns", "sleep", "clock_gettime", "clock_gettime_ns",
)  # fmt: skip
_RECORDED_ESCAPES_MAX = 100
_NO_PROCESSES = "subprocesses are not available in a simulation"
NOT_ON_WINDOWS = f"simulating it {NEEDS_UNIX}"
_HINTS = {
    "time.sleep": "it would block every task; use await trio.sleep instead",
    "open": "real files are not available in a simulation",
    **dict.fromkeys(("subprocess.Popen", "os.system", "os.fork", "os.exec", "os.posix_spawn"), _NO_PROCESSES),
}


class Escape(RuntimeError):
    """A simulated program accessed the real system. The message names the call and the caller.

    It fails the test even if the program catches it. These are not simulated:

    - ``fork``, ``os.posix_spawn``, ``multiprocessing.shared_memory``, children that are not Python, and a
      ``preexec_fn`` other than ``os.setsid`` and ``os.setpgrp``.
    - In a function: a process of ``multiprocessing``, ``os.execv`` and ``os._exit``. In the test function
      itself: any child, and an alarm.
    - Signals that stop a process, ``os.kill(-1, ...)``, ``signal.pthread_kill``, ``signal.sigwaitinfo``,
      ``signal.sigtimedwait``, and blocking a signal in a process that has several threads.
    - Timers that count CPU time, ``faulthandler.dump_traceback_later`` and ``os.abort``.
    - Starting, changing or stopping a ``time_machine.travel`` during a run.
    - Changing the user or group, ``os.chroot``, and lowering the limit of memory, CPU time, file size or
      processes.
    - In a command line: ``tracemalloc.start``, and options that configure Python's C code, such as ``-O``,
      ``-b`` and another ``PYTHONHASHSEED``.
    - ``O_DIRECT``, a write after a hole of more than 256 MiB, named pipes, and devices other than
      ``/dev/null`` and a command line's standard streams.
    - Changes through a descriptor from before the run, and ``os.dup2`` with a real descriptor. Writes to
      standard output and error, pytest's log file, pipes and files without a name are allowed.
    - Unknown socket options, ``MSG_OOB``, ancillary data, multicast, raw sockets, Unix datagram sockets, and
      a port shared with ``SO_REUSEPORT``.
    - ``EPOLLET``, ``os.eventfd``, ``os.memfd_create``, ``os.splice``, terminals, and most of ``fcntl.ioctl``.
    - Maps of one file in two processes, if either is shared and writable, and a map whose file has become too
      short.
    - Subinterpreters, ``sys.set_lazy_imports``, ``sys.remote_exec`` and ``os.statx``.
    - gevent, eventlet, grpcio, pyzmq, LMDB, ``dbm.gnu`` and ``dbm.ndbm``.
    - A blocking call in a Trio task, such as ``time.sleep``.

    The barrier for C code needs x86-64 or AArch64, of which only the first is tested. These accesses are not
    detected:

    - Data that a program leaves in the buffer of a file object from before the run.
    - Those of threads that were started before the run.
    - Stores to a real file that was mapped before the run, locks on real files, and the semaphores of
      ``multiprocessing`` in a function.
    - What the test or a background thread does after the run, with an object of a program.
    """


_escapes: list[str] | None = None  # escapes of the guarded run; None outside runs
_thread = 0  # ID of the thread that executes the guarded run
_installed = False
_imports_in_progress = vars(importlib._bootstrap)["_module_locks"]  # by the name of the module
_modules_are_private = False  # the process that has the turn executes its own copy of each module
#: The native ID of the thread that is inside ``harness``, or 0. The barrier's supervisor reads this memory.
exempt_thread = ctypes.c_int(0)
_native_id = (get_native_id,)  # in a tuple, where no run replaces it


def is_guarded_thread() -> bool:
    """Return whether the current thread is executing a guarded run."""
    return _escapes is not None and get_ident() == _thread


def is_active() -> bool:
    """Return whether some thread is executing a guarded run, outside ``harness``."""
    return _escapes is not None


def hand_over(thread: int) -> None:
    """Continue the guarded run in the thread with this ID. No other thread is guarded."""
    global _thread
    _thread = thread


@contextmanager
def guard(escapes: list[str]) -> Iterator[None]:
    """Raise ``Escape`` for each escape in the body, and append its description to ``escapes``."""
    global _escapes, _installed, _thread
    if not _installed:
        sys.addaudithook(_hook)
        _installed = True
    patches = _patches()
    saved = [(owner, name, vars(owner).get(name)) for owner, name, _ in patches]
    for owner, name, replacement in patches:
        setattr(owner, name, replacement)
    outer = _escapes, _thread
    _escapes = escapes
    _thread = get_ident()
    try:
        yield
    finally:
        _escapes, _thread = outer
        for owner, name, original in saved:
            if original is None:  # the attribute was inherited
                delattr(owner, name)
            else:
                setattr(owner, name, original)


@contextmanager
def escapes_first(escapes: list[str]) -> Iterator[None]:
    """Raise ``Escape`` after the body if ``escapes`` is not empty. An error of the body becomes its cause."""
    try:
        yield
    except BaseException as error:
        if not escapes or isinstance(error, KeyboardInterrupt):
            raise
        # The error already is the first escape, so it keeps its own traceback.
        if isinstance(error, Escape) and str(error).startswith(escapes[0]):
            raise
        raise Escape("; ".join(dict.fromkeys(escapes))) from error
    if escapes:
        raise Escape("; ".join(dict.fromkeys(escapes)))


@contextmanager
def harness() -> Iterator[None]:
    """Suspend the guard so that the harness can access the real system, e.g. to show progress."""
    global _escapes
    saved = _escapes
    _escapes = None
    outer_thread = exempt_thread.value
    exempt_thread.value = _native_id[0]()
    try:
        yield
    finally:
        exempt_thread.value = outer_thread
        _escapes = saved


def set_modules_private(are_private: bool) -> None:
    """Tell ``is_importing`` whether the process that has the turn has its own modules, as a command does."""
    global _modules_are_private
    _modules_are_private = are_private


def shared_module_being_imported() -> str | None:
    """Return the name of the module whose import has begun last, if ``is_importing``, and otherwise None."""
    if not _imports_in_progress or not is_importing():  # the first test is much faster
        return None
    name: str | None = next(reversed(_imports_in_progress), None)
    return name


def is_importing() -> bool:
    """Return whether the caller runs as part of an import that happens only once per real process."""
    for frame, _ in walk_stack(sys._getframe()):
        if frame.f_globals.get("__name__") in REAL_FILE_READERS:
            return True
        # The process executes its own copy of this module, so the import is part of the run.
        if _modules_are_private and frame.f_code.co_name == "<module>":
            return False
    return False


def _patches() -> list[tuple[Any, str, Any]]:
    """Return the owner, the name and the replacement of each forbidden function without an audit event."""
    functions: list[tuple[Any, str, str]] = [(time, name, f"time.{name}") for name in _CLOCKS]
    functions += [
        (os, "urandom", "os.urandom"),
        (os, "getrandom", "os.urandom"),
        (random, "_urandom", "os.urandom"),
        (ssl, "RAND_bytes", "os.urandom"),
        (threading.Thread, "start", "threading.Thread.start"),
        (trio.to_thread, "run_sync", "trio.to_thread.run_sync"),
    ]
    return [
        (owner, name, _replacement(qualified_name, getattr(owner, name)))
        for owner, name, qualified_name in functions
        if getattr(owner, name, None) is not None  # depends on the platform
    ]


def _replacement(name: str, original: Callable[..., Any]) -> Callable[..., Any]:
    def replace(*args: Any, **kwargs: Any) -> Any:
        if not is_guarded_thread():
            return original(*args, **kwargs)
        refuse(name)

    return replace


def _hook(event: str, args: tuple[Any, ...]) -> None:
    """Refuse a forbidden audit event of the guarded thread, unless its caller may use the real system."""
    if _escapes is None or not event.startswith(_FORBIDDEN) or event in _HARMLESS or not is_guarded_thread():
        return
    if event == "open" and (_reads_time_zone(*args[:2]) or _reads_line_of_error(*args)):
        return
    caller = sys._getframe(1)
    if event.startswith("sqlite3.connect") and caller.f_globals.get("__name__") == _SQLITE_STAND_IN:
        return
    if _may_use_real_system(caller, event, args):
        return
    has_printable_argument = bool(args) and isinstance(args[0], str | int)
    refuse(f"{event}({args[0]!r})" if has_printable_argument else event)


def _may_use_real_system(caller: FrameType, event: str, args: tuple[Any, ...]) -> bool:
    """Return whether a call is made for one of ``REAL_FILE_READERS``, or for Trio's check of an address."""
    frame: FrameType | None = caller
    while frame is not None:
        module = frame.f_globals.get("__name__")
        is_check_for_numeric_address = module == "trio._socket" and event == "socket.getaddrinfo"
        if module in REAL_FILE_READERS or is_check_for_numeric_address:
            return True
        # The import system is further out, but a module that it executes may only read.
        if frame.f_code.co_name == "<module>" and not _only_reads(event, args):
            return False
        frame = frame.f_back
    return False


def _reads_time_zone(path: object, mode: object) -> bool:
    """The C module of ``zoneinfo`` keeps the real ``io.open`` from its import."""
    directories = getattr(sys.modules.get("zoneinfo"), "TZPATH", ())
    return mode == "r" and isinstance(path, str) and path.startswith(directories)


def _reads_line_of_error(path: object, mode: object, flags: object) -> bool:
    """For a ``SyntaxError``, the compiler tries to read the line from the file, even from "<string>"."""
    return mode == "rb" and flags == 0  # only CPython's own calls of ``fopen`` have no flags


def _only_reads(event: str, args: tuple[Any, ...]) -> bool:
    if event == "open":
        flags = args[2]
        return not flags & _WRITE_FLAGS
    return event in _READING


def describe_callers(innermost: FrameType) -> str:
    """Return the line of the program that made a call, such as "app:12" or "app:12 through requests.api:59".

    The search goes outward from ``innermost``, and skips the modules that only pass calls on. The part after
    "through" is the innermost line of an installed package. It is the whole result if the search reaches
    Tercet or the end of the stack without finding a line of the program. Without either, the result is "?".
    """
    package_line = None
    frame: FrameType | None = innermost
    while frame is not None:
        module = str(frame.f_globals.get("__name__"))
        if not passes_calls_on(module):
            if package_line is not None and is_tercet(module):
                break
            line = f"{module}:{frame.f_lineno}"
            if not is_installed(frame.f_code.co_filename):
                return line if package_line is None else f"{line} through {package_line}"
            package_line = package_line or line
        frame = frame.f_back
    return package_line or "?"


def refuse(what: str, hint: str | None = None) -> NoReturn:
    """Raise and record an ``Escape`` for the call ``what``. It names the program or package that called."""
    where = describe_callers(sys._getframe())
    hint = hint or _HINTS.get(what.partition("(")[0])
    text = f"{what} called from {where}" + (f": {hint}" if hint else "")
    if _escapes is not None and len(_escapes) < _RECORDED_ESCAPES_MAX:
        _escapes.append(text)
    raise Escape(text)
