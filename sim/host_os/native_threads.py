"""Keep virtual time from overtaking the threads that C code has started, and keep them out of the simulation.

Such a *native thread* runs in real time, and never has the turn. Computing takes no virtual time, so the
clock stops while a native thread is busy. Linux shows in /proc what each one is doing. The wait is
bounded, because some threads never rest. Virtual time then *overtakes* the thread, and the run reports that.

The seed cannot order what a native thread does. So it must not wake a simulated wait, or use a simulated
socket or pipe. Native threads are recognized by the barrier's filter, which they inherit.
"""

from __future__ import annotations

import errno
import os
import platform
import re
import struct
import sys
import threading
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from enum import Enum, auto
from functools import partial
from os import close, listdir, lseek, read, stat  # a test may have mocked the names in ``os`` and ``time``
from os import open as open_descriptor
from threading import get_native_id
from time import monotonic, sleep
from typing import Any, Final, NoReturn

from ..engine.escape_guard import describe_callers, harness
from .host_thread import ThreadTable


class _State(Enum):
    """The activity of a thread."""

    WORKING = auto()  # it computes or sleeps
    TIMED_WAIT = auto()  # it may continue by itself, but the idle threads of many pools wait like this too
    IDLE = auto()  # only another thread can make it continue


#: For how many real seconds the clock waits for a thread in each state. The count for ``WORKING`` restarts
#: whenever the thread becomes idle. The other one never restarts.
WAIT_SECONDS_MAX = {_State.WORKING: 3.0, _State.TIMED_WAIT: 1.0}
_MACHINE: Final = platform.machine()
_POLL_SECONDS: Final = 0.0005
#: A Trio task can start a thread too. If no simulated thread has run, scan only at this virtual interval.
_SCAN_INTERVAL_NS: Final = 10_000_000
_RELEASES_MAX: Final = 1000
_ESCAPES_MAX: Final = 100
#: The names of threads for which no program waits. This one returns free memory to Linux.
_HOUSEKEEPING_THREADS: Final = ("jemalloc_bg_thd",)
_STACK_BYTES_MAX: Final = 1 << 15
_READ_BYTES: Final = 1 << 16
#: These run the code of other libraries, so their frames do not identify the owner of a thread.
_RUNTIME_FILES: Final = re.compile(r"ld-|python|libpython|_ctypes\.|lib(c|m|pthread|stdc\+\+|gcc_s|ffi)[.-]")
_CODE_MAPPING: Final = re.compile(r"^(\w+)-(\w+) r-x.*/(.*?)(?: \(deleted\))?$", re.MULTILINE)
_FILTER_COUNT: Final = re.compile(r"Seccomp_filters:\s*(\d+)")
REMEDY: Final = (
    "Let the program itself wait in a blocking call of the library, in asyncio.to_thread if necessary, or"
    " use a library that is written in Python"
)
#: The numbers of ``nanosleep`` and ``clock_nanosleep``, and that of ``futex``.
_SLEEP_CALLS: Final = {"x86_64": (35, 230), "aarch64": (101, 115)}.get(_MACHINE, ())
_FUTEX_CALL: Final = {"x86_64": 202, "aarch64": 98}.get(_MACHINE)
#: Positions in the file "syscall" of a blocked thread. The timeout is the fourth argument of ``futex``.
_FUTEX_TIMEOUT_FIELD: Final = 4
_STACK_POINTER_FIELD: Final = -2


class _Thread:
    """A native thread. It can outlive its run, and serve later ones."""

    def __init__(self, native_id: int) -> None:
        self.native_id = native_id
        self._directory = f"/proc/self/task/{native_id}"
        self.state = _State.IDLE
        #: The real seconds for which the clock has waited for it, in each state.
        self.waited_seconds_by_state = dict.fromkeys(WAIT_SECONDS_MAX, 0.0)
        self._stack_pointer: int | None = None  # from the last time that it was blocked
        self._library: str | None = None

    def read_state(self) -> None:
        """Read the thread's state; see "syscall" in proc(5)."""
        try:
            fields = _read_text(f"{self._directory}/syscall").split()
            self.state = _state_of(fields)
            if self.state is _State.TIMED_WAIT and self._name() in _HOUSEKEEPING_THREADS:
                self.state = _State.IDLE
        except OSError:  # it has ended
            self.state = _State.IDLE
            return
        # Linux shows the stack pointer, which ``library`` needs, only while the thread is blocked.
        is_blocked = fields != ["running"]
        if is_blocked:
            self._stack_pointer = int(fields[_STACK_POINTER_FIELD], 16)
        if self.state is _State.IDLE:  # its next job gets the full wait again
            self.waited_seconds_by_state[_State.WORKING] = 0.0

    @property
    def is_overtaken(self) -> bool:
        """Whether it is busy, and the clock no longer waits for it."""
        if self.state is _State.IDLE:
            return False
        return self.waited_seconds_by_state[self.state] >= WAIT_SECONDS_MAX[self.state]

    def extend_wait(self, seconds: float) -> None:
        """Let the clock wait longer for this busy thread, in its current state."""
        self.waited_seconds_by_state[self.state] -= seconds

    def library(self) -> str:
        """Return the name of the library whose code it runs, or "C code" if that is unknown."""
        if self._library is None and self._stack_pointer is not None:
            with suppress(OSError):
                self._library = _innermost_library(self._stack_pointer)
            self._stack_pointer = None  # searching the same stack again would be slow and useless
        return self._library or "C code"

    def _name(self) -> str:
        return _read_text(f"{self._directory}/comm").strip()


#: The threads of the real process that Python has not started, by their IDs in Linux. The value is None for
#: one that no run has started either.
_threads: dict[int, _Thread | None] = {}
#: For messages, the file name of each library of which a command has a copy, by that of the copy.
original_library_names: dict[str, str] = {}


class NativeThreads:
    """Watches the native threads during one run.

    Args:
        assumptions: Receives a line for each library whose thread virtual time has overtaken.
    """

    def __init__(self, table: ThreadTable, assumptions: set[str]) -> None:
        """Note the native threads that exist already, so that this run is not blamed for them."""
        self._table = table
        self._assumptions = assumptions
        #: Returns whether a simulated thread waits for a lock or queue, although that is ready.
        self.has_lost_wakeup: Callable[[Any], bool] = lambda subject: False
        #: The libraries whose threads virtual time has overtaken.
        self.overtaken: set[str] = set()
        #: The locks and queues that native threads have made ready since the clock last waited, each with
        #: the description of that call.
        self._unchecked_releases: deque[tuple[Any, str]] = deque(maxlen=_RELEASES_MAX)
        #: The threads of earlier runs are awaited, but not reported. Another test may have left them.
        self._native_ids_before_run = _native_ids()
        #: Those of all threads when ``_has_only_python_threads`` last listed them.
        self._listed_ids = self._native_ids_before_run
        self._turns_at_last_scan = 0
        self._next_scan_ns = 0

    def before_advance(self, next_time_ns: int) -> None:
        """Let the native threads finish their work before the engine advances to this virtual time."""
        # A scan reads /proc, so skip it if no simulated thread has run since the previous one. A Trio task
        # can start a native thread too, so skip it only until ``_next_scan_ns``.
        has_simulated_thread_run = self._table.turns != self._turns_at_last_scan
        if not has_simulated_thread_run and next_time_ns < self._next_scan_ns:
            return
        self._turns_at_last_scan = self._table.turns
        self._next_scan_ns = next_time_ns + _SCAN_INTERVAL_NS
        self.wait_until_idle()
        self._fail_on_lost_wakeups()

    def _fail_on_lost_wakeups(self) -> None:
        """Fail the run if a simulated thread sleeps on a lock or queue that a native one has made ready."""
        while self._unchecked_releases:
            subject, call = self._unchecked_releases.popleft()
            if self.has_lost_wakeup(subject):
                self._record_escape(call, "it cannot wake a simulated thread")

    def wait_until_idle(self) -> None:
        """Block in real time while a native thread is busy, unless it has been overtaken."""
        with harness():
            if self._has_only_python_threads() or not _scan_native_threads():
                return
            while True:
                awaited = self._scan_for_awaited_threads()
                if not awaited:
                    # The scan may have found thread A idle just before B woke A and became idle itself.
                    awaited = self._scan_for_awaited_threads()
                if not awaited:
                    return
                started_at = monotonic()
                sleep(_POLL_SECONDS)
                for thread in awaited:
                    thread.waited_seconds_by_state[thread.state] += monotonic() - started_at

    def _has_only_python_threads(self) -> bool:
        """Return True if no native thread exists. Counting the threads is much faster than listing them."""
        python_ids = _ids_of_python_threads()
        if _count_threads() != len(python_ids):
            return False
        # Equal numbers alone prove nothing: Python may still list a thread that has ended.
        if self._listed_ids != python_ids:
            self._listed_ids = _native_ids()
        return self._listed_ids == python_ids

    def _scan_for_awaited_threads(self) -> list[_Thread]:
        """Return the threads for which the clock must wait now, and record those that it overtakes."""
        awaited = []
        for thread in _scan_native_threads():
            if self._is_overtaken_and_of_this_run(thread):
                self.overtaken.add(thread.library())
                self._assumptions.add(f"that no program waits for a thread of {thread.library()}")
            if thread.state is not _State.IDLE and not thread.is_overtaken:
                awaited.append(thread)
        return awaited

    def _is_overtaken_and_of_this_run(self, thread: _Thread) -> bool:
        """Return whether the clock has overtaken a thread that this run has started."""
        return thread.is_overtaken and thread.native_id not in self._native_ids_before_run

    def _overtaken_threads_of_this_run(self) -> list[_Thread]:
        return [thread for thread in _scan_native_threads() if self._is_overtaken_and_of_this_run(thread)]

    def check_at_time_limit(self) -> None:
        """Fail the run with ``Escape`` if an overtaken thread may be why it has reached its time limit."""
        # Wait once more for the overtaken threads. One that then tries to wake the program is known to be the
        # cause, and gets a more specific error.
        with harness():
            for thread in self._overtaken_threads_of_this_run():
                thread.extend_wait(WAIT_SECONDS_MAX[_State.WORKING])
        self.wait_until_idle()
        self._fail_on_lost_wakeups()
        with harness():
            # A thread in a timed wait is not blamed, because the idle threads of many pools wait like that.
            overtaken = self._overtaken_threads_of_this_run()
            libraries = {thread.library() for thread in overtaken if thread.state is _State.WORKING}
        for library in sorted(libraries):
            self._table.sim.engine.escapes.append(
                f"a thread of {library} was still working when the test reached its time limit: virtual time"
                f" waits only {WAIT_SECONDS_MAX[_State.WORKING]:g} s for a thread that C code has started."
                f" {REMEDY}"
            )

    def explain_failure(self, error: BaseException) -> None:
        """Add a note to the error of a run in which virtual time has overtaken a thread."""
        if self.overtaken:
            error.add_note(
                f"Virtual time went on while a thread of {', '.join(sorted(self.overtaken))} was busy. If the"
                f" program waits for that thread, the wait has timed out too early. {REMEDY}."
            )

    # -- in a native thread -----------------------------------------------------------------------

    def note_release(self, subject: Any, method: str) -> None:
        """Record that the calling native thread has released a lock, or has put an item in a queue.

        That is harmless unless a simulated thread waits for it, which is known only once all are blocked.
        """
        self._unchecked_releases.append((subject, _describe_call(f"{type(subject).__name__}.{method}")))

    def refuse(self, call: str, reason: str) -> NoReturn:
        """Fail the run with ``Escape``, and the call with ``EPERM``, as the barrier does."""
        self._record_escape(_describe_call(call), reason)
        raise OSError(errno.EPERM, os.strerror(errno.EPERM))

    def _record_escape(self, call: str, reason: str) -> None:
        escapes = self._table.sim.engine.escapes
        if len(escapes) < _ESCAPES_MAX:
            escapes.append(f"{call}: {reason}. {REMEDY}")


def is_native_thread() -> bool:
    """Return whether C code has started the calling thread."""
    return not _is_python_thread(vars(threading)["_active"].get(threading.get_ident()))


def is_known_native_thread(native_id: int) -> bool:
    """Return whether the clock has found the thread with this ID in Linux to be a native thread."""
    return _threads.get(native_id) is not None


def _is_python_thread(thread: threading.Thread | None) -> bool:
    # ``threading.current_thread`` creates a dummy object for a thread that Python has not started.
    return thread is not None and not isinstance(thread, vars(threading)["_DummyThread"])


def _describe_call(call: str) -> str:
    """Return the start of a message about a call of the calling native thread."""
    thread = _threads.get(get_native_id())  # missing if no scan has happened since it started
    library = "C code" if thread is None else thread.library()
    caller = describe_callers(sys._getframe())
    if caller != "?":  # otherwise the callback is a function of the standard library
        call += f" called from {caller}"
    return f"{call} in a thread that {library} has started"


def _native_ids() -> set[int]:
    """Return the IDs in Linux of all threads of the real process."""
    try:
        return set(map(int, listdir("/proc/self/task")))
    except OSError:  # this is not Linux
        return set()


def _count_threads() -> int:
    """Return the number of threads of the real process, or 0 if it is unknown."""
    try:
        return stat("/proc/self/task").st_nlink - 2  # a directory has two links, and one per subdirectory
    except OSError:  # this is not Linux
        return 0


def _scan_native_threads() -> list[_Thread]:
    """Return the native threads that any run has started, with their current states."""
    _update_thread_table(_native_ids() - _ids_of_python_threads())
    threads = [thread for thread in _threads.values() if thread is not None]
    for thread in threads:
        thread.read_state()
    return threads


def _ids_of_python_threads() -> set[int]:
    """Return the IDs in Linux of the threads that Python has started."""
    threads = list(vars(threading)["_active"].values())
    return {thread.native_id for thread in threads if _is_python_thread(thread)}


def _update_thread_table(native_ids: set[int]) -> None:
    """Give ``_threads`` exactly these keys: forget the threads that have ended, and add the new ones."""
    for native_id in _threads.keys() - native_ids:
        del _threads[native_id]
    for native_id in native_ids - _threads.keys():
        with suppress(OSError):  # it has ended
            # A thread that a run has started has inherited the barrier's filter, which the main thread of the
            # real process lacks.
            is_behind_barrier = _filter_count(f"/proc/self/task/{native_id}") > _filter_count("/proc/self")
            _threads[native_id] = _Thread(native_id) if is_behind_barrier else None


def _filter_count(directory: str) -> int:
    """Return the number of seccomp filters of the thread with this directory in /proc."""
    match = _FILTER_COUNT.search(_read_text(f"{directory}/status"))
    return 0 if match is None else int(match[1])


def _state_of(fields: list[str]) -> _State:
    """Interpret the file "syscall" of a thread: the call's number, its arguments, and two addresses."""
    # "-1" means that the thread is blocked outside a system call, as by a page fault.
    is_in_system_call = fields[0] not in ("running", "-1")
    if not is_in_system_call:
        return _State.WORKING
    call_number = int(fields[0])
    if call_number in _SLEEP_CALLS:
        return _State.WORKING
    # A futex wait whose timeout is a null pointer ends only when another thread wakes it.
    if call_number == _FUTEX_CALL and int(fields[_FUTEX_TIMEOUT_FIELD], 16) == 0:
        return _State.IDLE
    # Even without a timeout, a call such as ``epoll_wait`` or ``read`` can wait for a timer.
    return _State.TIMED_WAIT


def _innermost_library(stack_pointer: int) -> str | None:
    """Return the file name of the first library to whose code a word on a thread's stack points, or None.

    This approximates a backtrace: a word that points to code is usually a return address.
    """
    code_ranges = _code_ranges_of_libraries()
    with _opened("/proc/self/mem") as memory:
        lseek(memory, stack_pointer & ~7, os.SEEK_SET)  # aligned to a word of 8 bytes
        stack = read(memory, _STACK_BYTES_MAX)
    for (word,) in struct.iter_unpack("P", stack):
        for addresses, name in code_ranges:
            if word in addresses:
                return name
    return None


def _code_ranges_of_libraries() -> list[tuple[range, str]]:
    """Return the addresses of each loaded library's code with its file name. Omit Python and the runtime."""
    code_ranges = []
    for start, end, file_name in _CODE_MAPPING.findall(_read_text("/proc/self/maps")):
        name = original_library_names.get(file_name, file_name)
        if not _RUNTIME_FILES.match(name):
            code_ranges.append((range(int(start, 16), int(end, 16)), name))
    return code_ranges


def _read_text(path: str) -> str:
    with _opened(path) as descriptor:
        return os.fsdecode(b"".join(iter(partial(read, descriptor, _READ_BYTES), b"")))


@contextmanager
def _opened(path: str) -> Iterator[int]:
    descriptor = open_descriptor(path, os.O_RDONLY)
    try:
        yield descriptor
    finally:
        close(descriptor)
