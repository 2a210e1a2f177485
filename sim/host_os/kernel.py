"""The state that all system calls share, and the threads that take turns with the simulation.

A simulated thread is a real thread, but only one thread has the *turn* at a time: the simulation's Trio
thread, or a simulated thread. Each simulated thread has a Trio task, which lends it the turn and gets it back
at the thread's next blocking call or preemption. The task then waits on behalf of the thread. So the seed
orders threads as it orders tasks, pauses and crashes apply to both, and no state of the simulation needs a
lock.

Python cannot kill a thread. Instead, every system call of a dead process raises ``ProcessDied``.

The Trio thread is also where a program's own Trio tasks run. So ``Kernel.thread`` is None exactly when the
caller of a system call is a Trio task or the simulator, and such a caller cannot block.

Terms: a *program* is a function or a *command* (a command line, which gets its own copy of the modules) that
a host runs. A thread is *charged* when it is made to sleep for its calls, because computing takes no virtual
time. It is *hurried* when its preemption is cut short. ``Escape`` is the error for an action that the
simulation cannot model. ``Process.check`` raises ``ProcessDied`` if the process is dead.
"""

from __future__ import annotations

import errno
import logging
import os
import stat
import sys
import threading
import warnings
from _thread import LockType, allocate_lock, get_ident
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Iterable
from contextlib import AbstractContextManager, nullcontext, suppress
from contextvars import Context, copy_context
from functools import partial
from traceback import walk_stack
from types import FrameType
from typing import Any, Final, NoReturn, Protocol, TypeVar
from weakref import WeakValueDictionary

import outcome
import trio

from tercet.net.real.user_code import raise_in_thread
from tercet.net.world import CURRENT_WORLD

from ..engine import escape_guard
from ..engine.engine import seconds_to_ns
from ..engine.seeds import current_run_loop, join_run_loop, stream
from ..world.host import CURRENT_PROCESS, DeferredWakeup, Process, ProcessDied, Waiter
from ..world.world import SimMachine, SimWorld
from .disk_errors import ERROR_OF_FAULT, FAULTS_OF_CALL, is_caused_by_disk_error
from .durations import Durations
from .nodes import Directory
from .ownership import Owner
from .preemption import Preemptor

__tracebackhide__ = True  # hide these frames in pytest tracebacks

__all__ = [
    "FIRST_DESCRIPTOR", "POLLERR", "POLLHUP", "POLLIN", "POLLNVAL", "POLLOUT", "POLLRDHUP",
    "CallRecorder", "Description", "HostThread", "Kernel", "ProcessState", "WaitQueue", "block",
    "current_kernel", "current_process", "disk_error", "end_call", "freeze_thread", "machine_of", "os_error",
    "polling_charge", "report_io", "start_due_faults", "system_call", "until", "with_slack",
]  # fmt: skip

T = TypeVar("T")

#: Far above all real descriptors, so that C code that is given a simulated one fails with EBADF.
FIRST_DESCRIPTOR: Final = 1 << 24
# The events of ``poll`` and ``epoll``, with the values of Linux.
POLLIN = 0x1
POLLOUT = 0x4
POLLERR = 0x8
POLLHUP = 0x10
POLLNVAL = 0x20
POLLRDHUP = 0x2000
#: A thread that makes this many system calls at one virtual time is charged time for them.
_FREE_CALLS: Final = 1000
#: After a thread has caught this many ``ProcessDied`` errors, a trace function interrupts its handlers.
_CATCHES_BEFORE_TRACE: Final = 10
#: After a thread has caught this many, it is frozen.
_CATCHES_MAX: Final = 200
#: How error messages name a description, by its ``file_type``.
_KINDS: Final = {stat.S_IFSOCK: "a socket", stat.S_IFIFO: "a pipe"}
_TIMER_SLACK_SECONDS: Final = 5e-5
_POLLING_CHARGE_MIN_SECONDS: Final = 1e-4
#: A polling thread is charged one more second for each 50 s that it has been polling, which is 2%.
_BUSY_NS_PER_CHARGED_SECOND: Final = 50e9

_start_real_thread = threading.Thread.start
_join_real_thread = threading.Thread.join
_real_acquire = LockType.acquire
_real_release = LockType.release


def os_error(code: int, *filename: object) -> OSError:
    """Return the ``OSError`` subclass for an errno, with the system's message."""
    return OSError(code, os.strerror(code), *filename)


class WaitQueue:
    """The tasks and threads that wait for a change of one object."""

    __slots__ = ("waiters",)

    def __init__(self) -> None:
        self.waiters: dict[DeferredWakeup, None] = {}  # a set in order of arrival

    def fire(self) -> bool:
        """Wake all waiters, which evaluate their conditions again. Return whether one became runnable."""
        has_woken = False
        for waiter in self.waiters:
            if waiter.fire():
                has_woken = True
        return has_woken


class Description:
    """An open file description in the sense of POSIX: what descriptors refer to. No method blocks."""

    file_type = 0  # for ``st_mode``, if it is not on the disk
    has_local_peer = False  # another description, perhaps of another process, sees when it is closed

    def __init__(self) -> None:
        #: The description ends with this process: its creator, or later a process that has inherited it.
        self.process = current_process()
        self.sharers: set[Process] = set()  # once a child has inherited it, all processes that have had it
        self.owner = Owner(self.process)  # detects use by an unrelated process
        self.is_finalizing = False  # Python is flushing its file object, on behalf of any process
        self.changed = WaitQueue()  # fires when ``readable`` or ``writable`` may have changed
        self.blocking = True  # O_NONBLOCK is not set
        self.flags = os.O_RDWR  # the other flags of ``open``
        self.references = 0  # the number of descriptors, in all processes

    def check_owner(self) -> None:
        """Raise ``Escape`` if the calling process has neither created nor inherited this description.

        This also applies to a description that is left over from an earlier run.
        """
        kernel = Kernel.current
        # Between runs there are no processes to tell apart. A finalizer runs in whichever process happens to
        # free the file object, which is not that program's fault.
        if kernel is None or self.is_finalizing:
            return
        caller = CURRENT_PROCESS.get(None) if kernel.thread is None else kernel.thread.process
        if caller is self.process or caller is None:
            return
        if escape_guard.is_guarded_thread() and caller not in self.sharers:
            # Real threads outside the simulation, and processes that have inherited it, do not get here.
            self.owner.check(caller, _KINDS.get(self.file_type, "a file"))

    def move_to(self, process: Process) -> None:
        """Tie the description's lifetime to ``process``, after the old one has closed its descriptors."""
        self.process = process

    def readable(self) -> bool:
        """Return whether ``read`` would return or fail immediately."""
        return True

    def writable(self) -> bool:
        """Return whether ``write`` would accept a byte or fail immediately."""
        return True

    def events(self) -> int:
        """Return the mask that ``poll`` would report for all events."""
        events = 0
        if self.readable():
            events |= POLLIN
        if self.writable():
            events |= POLLOUT
        return events

    def read(self, size: int) -> bytes:
        """Read at most ``size`` bytes. Call this only if ``readable``."""
        raise NotImplementedError

    def accepts(self, size: int) -> bool:
        """Return whether a ``write`` of ``size`` bytes would accept some or fail immediately."""
        return self.writable()

    def write(self, data: bytes) -> int:
        """Write a prefix of ``data`` and return its length. Call this only if ``accepts``."""
        raise NotImplementedError

    def close(self) -> None:
        """Release the object after its last descriptor was closed."""


class ProcessState:
    """The state of a process in the operating system, apart from its descriptors."""

    def __init__(self, process: Process) -> None:
        self.program = process  # the first process of its program, which the service manager has started
        self.parent: Process | None = None  # None for that process, and for an orphan
        self.children: list[Process] = []  # those for which it has not waited yet, alive or not
        self.child_names: Counter[str] = Counter()  # how many children it has started under each name
        self.child_ended = WaitQueue()  # fires when one of ``children`` ends
        self.group = process.pid  # the ID of its process group
        self.session = process.pid  # the ID of its session
        self.exit_code = 0  # from 0 to 255, once a child has exited
        self.exit_now: Callable[[int], object] | None = None  # performs ``os._exit`` for a command
        self.arguments: tuple[str, ...] = ()  # the program and the arguments of a command
        self.standard_streams: tuple[int, ...] = ()  # a command's descriptors in place of 0, 1 and 2
        self.thread_exit_handlers: list[Callable[[], object]] = []  # called before its threads are joined
        self.directory: Directory | None = None  # the working directory; None: the initial one
        self.umask = 0o022  # the permission bits that new files do not get
        self.threads: dict[threading.Thread, None] = {}  # its unfinished threads, oldest first
        self.thread_names: Counter[str] = Counter()  # how many threads it has started under each name
        self.main_has_ended = False  # the main function has ended, and its thread only shuts down
        self.main_ended = WaitQueue()  # fires when ``main_has_ended`` is set
        #: Each function that ``atexit.register`` was given, and the same function with its arguments bound.
        self.exit_handlers: list[tuple[object, Callable[[], object]]] = []
        self.signal_handlers: dict[int, object] = {}  # those that the program has set, by signal
        self.blocked_signals: set[int] = set()  # the mask of ``pthread_sigmask``
        self.pending_signals: set[int] = set()  # they arrived while they were blocked
        self.caught_signals: dict[int, Callable[..., object]] = {}  # their handlers have yet to run
        self.has_caught_signal = False  # ``caught_signals`` has had an entry at some time
        self.defers_handlers = False  # the main thread is in C code, whose callbacks are not the program's
        self.handled_signals = 0  # how many handlers have run
        self.signalled = WaitQueue()  # fires when a signal is caught or becomes pending
        self.wakeup_descriptor = -1  # from ``signal.set_wakeup_fd``; -1 for none
        self.has_disk_error = False  # a fault has failed one of its file calls
        self.runs_command = False  # it has its own modules
        self.is_starting = False  # it prepares to run the main module of a command
        self.is_logging = False  # one of its threads is in the handlers of a log record

    def or_signal(self, ready: Callable[[], object]) -> Callable[[], object]:
        """Return a wait condition that is true if ``ready()`` is, or if the process has caught a signal.

        The caller must also wait on the queue ``signalled``.
        """
        return lambda: self.caught_signals or ready()

    def run_signal_handlers(self) -> None:
        """Call the handlers of the caught signals, lowest number first. Their exceptions propagate."""
        while self.caught_signals and not self.defers_handlers:
            number = min(self.caught_signals)
            # ``signal.pause`` waits for this count to change.
            self.handled_signals += 1
            handler = self.caught_signals.pop(number)
            # Python passes a handler the frame that the signal has interrupted.
            handler(number, sys._getframe(1))


class CallRecorder(Protocol):
    """Records calls for a failure report. Each method returns ``perform()``, which makes the call."""

    def file_call(self, name: str, args: tuple[Any, ...], perform: Callable[[], Any]) -> Any: ...

    def sql_call(self, name: str, args: tuple[Any, ...], perform: Callable[[], Any]) -> Any: ...

    def lock_call(self, name: str, lock: Any, caller: FrameType, perform: Callable[[], Any]) -> Any: ...


class Kernel:
    """The operating system of all hosts in one run.

    Args:
        on_thread_error: Called with a description of the thread and its unhandled exception.
    """

    #: The kernel of the run in progress, or None between runs.
    current: Kernel | None = None
    #: The real process exits after its only run, so collecting garbage would be a waste of time.
    is_disposable = False

    def __init__(self, sim: SimWorld, on_thread_error: Callable[[str, BaseException], None]) -> None:
        self.sim = sim  # the hosts, the network and the engine
        self.on_thread_error = on_thread_error
        self.entropy = stream(sim.seed, "entropy")  # the source of ``os.urandom``
        self.nursery: trio.Nursery  # for the tasks of threads; set while the run lasts
        self.thread: HostThread | None = None  # has the turn; None: the Trio thread has it
        self.threads: dict[int, HostThread] = {}  # unfinished ones, by the ``id`` of their ``Thread``
        self.turns = 0  # how often a thread has been given the turn; the watchdog takes it as progress
        self.preemptor = Preemptor(sim.engine)  # decides where threads are preempted
        self.durations = Durations(sim.seed)  # of file calls and process starts
        self.on_thread_killed: Callable[[], object] = lambda: None  # called after the thread has unwound
        self.descriptors: dict[int, Description] = {}  # numbers are unique across hosts, and never reused
        self.holders: dict[int, list[Process]] = {}  # of each descriptor; a child inherits the same number
        self.inheritable: set[int] = set()  # the descriptors without FD_CLOEXEC
        self.io_choices = stream(sim.seed, "io")  # for the outcomes that Linux leaves open
        self.cleanups: list[Callable[[], object]] = []  # called in reverse order after the run
        self.scratch: str | None = None  # a real temporary directory, for SQLite
        #: Lets C code use the real paths or addresses with this prefix; see ``Barrier.allow``.
        self.allow_real: Callable[[str], None] = lambda prefix: None
        self.instances: dict[str, int] = {}  # how many objects of each class ``hashes`` has numbered
        #: Returns a context manager that gives a thread the test runner's thread-local state.
        self.inherit: Callable[[], AbstractContextManager[object]] = nullcontext
        #: What the run has used but could not simulate, such as "SQLite". The summary of a search lists it.
        self.trusted: set[str] = set()
        #: By host, the functions that start the faults which are due at the host's next call.
        self.due_faults: dict[str, list[Callable[[], object]]] = {}
        #: The nemesis is injecting a fault, possibly in a program's thread, which must then keep its turn.
        self.is_injecting_fault = False
        #: Called with the host and each record that a program logs at an enabled level.
        self.on_log: Callable[[str, logging.LogRecord], None] = lambda host, record: None
        #: Called with the host and the arguments of ``report_io``.
        self.on_file_io: Callable[[str, str, str, str, tuple[str, ...]], None] = lambda *_: None
        #: The hosts on which a schedule has injected disk errors. A test that injects one itself expects it.
        self.hosts_with_disk_faults: set[str] = set()
        #: Called with the description and the process whenever a descriptor of a live process is closed.
        self.on_close: list[Callable[[Description, Process], None]] = []
        #: Receives the programs' calls. It is None except in the run that a failure report shows.
        self.call_log: CallRecorder | None = None
        #: By host, the ``SavedFiles`` with which its disk starts.
        self.saved_files: dict[str, Any] = {}
        #: Called right before a command starts.
        self.on_command: Callable[[], None] = lambda: None
        #: The top-level packages of which all commands use the test's copy, in addition to the usual ones.
        self.shared_packages: tuple[str, ...] = ()
        #: Puts the modules of a process in place. Its tasks and their threads need not call this.
        self.switch_to: Callable[[Process | None], None] = lambda process: None
        #: The kinds of fault that have taken effect so far, apart from preemptions.
        self.fired_faults: Collection[str] = ()
        self._singletons: dict[object, Any] = {}  # the results of ``singleton``, by class
        self._last_descriptor = FIRST_DESCRIPTOR  # the highest number that ``add`` has returned
        self._states: dict[Process, ProcessState] = {}  # created on first use

    def state(self, process: Process | None = None) -> ProcessState:
        """Return the state of a process; None means the caller's."""
        process = process or current_process()
        state = self._states.get(process)
        if state is None:
            state = self._states.setdefault(process, ProcessState(process))
        return state

    def explains_exit(self, process: Process, error: BaseException) -> bool:
        """Return whether a scheduled disk fault explains an unhandled error, so that the program restarts."""
        return (
            process.host.name in self.hosts_with_disk_faults
            and self.state(process).has_disk_error
            and is_caused_by_disk_error(error)
        )

    @property
    def has_commands(self) -> bool:
        """Whether any process of the run has run a command."""
        return any(state.runs_command for state in self._states.values())

    def tolerates_error(self, process: Process, error: BaseException) -> bool:
        """Return whether a fault may have caused a command's unhandled error, which then fails no test.

        Many services exit if their database is unreachable, and rely on being restarted.
        """
        if not self.state(process).runs_command:
            return False
        # No fault excuses a failed assertion, or an exception such as that of ``pytest.fail``.
        if isinstance(error, AssertionError) or not isinstance(error, Exception | SystemExit):
            return False
        if self.fired_faults:
            return True
        # A stall is a preemption of up to many seconds. It acts like a pause, but is not in ``fired_faults``.
        return any(preemption.is_stall for preemption in self.preemptor.fired)

    def singleton(self, kind: Callable[[], T]) -> T:
        """Return this run's only instance of ``kind``, creating it if necessary."""
        if kind not in self._singletons:
            self._singletons[kind] = kind()
        instance: T = self._singletons[kind]
        return instance

    def add(self, description: Description) -> int:
        """Return a new descriptor for ``description``."""
        self._last_descriptor += 1
        self.install(self._last_descriptor, description)
        return self._last_descriptor

    def install(self, descriptor: int, description: Description) -> None:
        """Make an unused descriptor number refer to ``description``.

        The descriptor belongs to the description's process, or to the caller if several processes share the
        description.
        """
        self.descriptors[descriptor] = description
        if description.sharers:  # any of several processes may be duplicating its descriptor
            holder = current_process()
        else:
            holder = description.process
        self.holders[descriptor] = [holder]
        description.references += 1

    def pass_on(self, descriptor: int, child: Process) -> None:
        """Let a child inherit an open descriptor of the caller."""
        description = self.descriptors[descriptor]
        description.sharers |= {current_process(), child}
        description.references += 1
        self.holders[descriptor].append(child)

    def descriptors_of(self, process: Process) -> list[int]:
        """Return the open descriptors of a process."""
        return [number for number, holders in self.holders.items() if process in holders]

    def lookup(self, descriptor: int) -> Description | None:
        """Return the description that a descriptor refers to, or None if the descriptor is closed.

        A parent and its child use the same number for an inherited descriptor. Once the caller has closed it,
        the result is None even though the other process still has it open.
        """
        description = self.descriptors.get(descriptor)
        if description is None:
            return None
        # ``sharers`` is empty until a child inherits the description. From then on, it has every process that
        # has ever had the description, even one that has closed it since.
        if not description.sharers:
            return description
        # A finalizer may flush the file in any of the processes, so the caller does not matter then.
        if description.is_finalizing:
            return description
        caller = CURRENT_PROCESS.get(None) if self.thread is None else self.thread.process
        was_open_in_caller = caller in description.sharers
        # ``holders`` has only the processes in which this descriptor is open now.
        if was_open_in_caller and caller not in self.holders[descriptor]:
            return None
        return description

    def was_issued(self, descriptor: int) -> bool:
        """Return whether ``add`` has returned this number."""
        return FIRST_DESCRIPTOR < descriptor <= self._last_descriptor

    def find(self, descriptor: Any) -> Description:
        """Return what a number, or an object with ``fileno``, refers to.

        Raises:
            OSError: The descriptor is closed (EBADF).
            Escape: It belongs to another process.
        """
        number = descriptor if isinstance(descriptor, int) else descriptor.fileno()
        description = self.lookup(number)
        if description is None:
            raise os_error(errno.EBADF)
        description.check_owner()
        # The descriptors of a dead process can still be in the table, but count as closed.
        if not description.process.alive:
            raise os_error(errno.EBADF)
        return description

    def close(self, descriptor: int, process: Process | None = None) -> None:
        """Close a descriptor if it is open, and close its description if no other descriptor refers to it.

        Args:
            process: The process whose descriptor is closed, if several share it. None means the caller.
        """
        description = self.descriptors.get(descriptor)
        if description is None:
            return
        holders = self.holders[descriptor]
        # Only one process has ever had this description, so there is no choice.
        if not description.sharers:
            process = description.process
        elif process is None:
            process = current_process()
        # With a shared description, this process may have closed the number already, or never had it.
        if process not in holders:
            return

        holders.remove(process)
        if not holders:
            del self.descriptors[descriptor]
            del self.holders[descriptor]
            self.inheritable.discard(descriptor)
        description.references -= 1
        if not process.alive:  # its sockets and files have already ended with it
            return

        for notify in self.on_close:
            notify(description, process)
        if not description.references:
            description.close()
            # Wake those who wait on the closed descriptor, so that they do not wait forever.
            description.changed.fire()
        elif description.sharers and process is description.process:
            self._move_to_remaining_holder(description)

    def _move_to_remaining_holder(self, description: Description) -> None:
        """Tie a shared description to another process, if its own process has no descriptor for it left."""
        remaining: list[Process] = []
        for descriptor, other in self.descriptors.items():
            if other is description:
                remaining += self.holders[descriptor]
        if description.process not in remaining:
            description.move_to(remaining[0])


def current_kernel() -> Kernel:
    """Return the kernel of the run in progress."""
    assert Kernel.current is not None
    return Kernel.current


def current_process() -> Process:
    """Return the simulated process of the calling thread or task.

    Raises:
        ProcessDied: The caller belongs to no process, such as a finalizer whose process has ended.
    """
    thread = current_kernel().thread
    process = CURRENT_PROCESS.get(None) if thread is None else thread.process
    if process is None:
        raise ProcessDied
    return process


def machine_of(process: Process) -> SimMachine:
    """Return the host of a process, with its disk and clock."""
    assert isinstance(process.host, SimMachine)
    return process.host


def system_call() -> Process:
    """Begin a simulated system call, and return the caller's process.

    Faults that are due start first. A thread may then be charged virtual time or be preempted, and a main
    thread runs the handlers of the signals that it has caught.

    Raises:
        ProcessDied: The caller's process is dead.
    """
    kernel = current_kernel()
    if kernel.due_faults:
        start_due_faults()
    thread = kernel.thread
    if thread is not None:
        thread.charge()
        # A command is typically a whole application, whose calls all pass through a few lines of its
        # libraries. So its calls are told apart by the application's own line.
        if thread.is_preemptible:
            kernel.preemptor.at_call(thread, sys._getframe(1), "call", by_own_line=thread.state.runs_command)
        # As in CPython, only the main thread runs signal handlers.
        if thread.state.caught_signals and thread.thread is thread.main:
            thread.state.run_signal_handlers()
        return thread.process
    # The caller is a Trio task, which can be neither charged nor preempted here.
    process = current_process()
    process.check()
    return process


def report_io(event: str, call: str, path: str, faults: tuple[str, ...] | None = None) -> bool:
    """Announce a change ("write") or a "sync" of the disk that is about to happen. It is a crash point.

    Args:
        call: The name of the system call, such as "rename".
        path: What it acts on, for people: "/data/log", or "/data/a to /data/b".
        faults: The kinds of fault that can fail this call. None stands for its row in ``FAULTS_OF_CALL``.

    Returns:
        Whether a fault makes this write short.

    Raises:
        OSError: A fault has failed the call, which must not take effect.
        ProcessDied: A fault has killed the caller, so the call must not take effect.
    """
    kernel = current_kernel()
    process = current_process()
    # A Trio task cannot be preempted here, so the host's other processes never run between its file calls.
    if kernel.thread is None and len(process.host.children) > 1:
        kernel.trusted.add("the atomicity of a Trio task's file calls between two awaits")
    if faults is None:
        faults = FAULTS_OF_CALL[call]
    # This callback can start a fault: it may kill the caller, or arm a disk error for this very call.
    kernel.on_file_io(process.host.name, event, call, path, faults)
    process.check()
    kernel.durations.add_call()

    armed_faults = machine_of(process).disk.call_faults
    for kind in armed_faults:
        if kind in faults:
            armed_faults.remove(kind)  # each fault affects one call
            if kind in ERROR_OF_FAULT:
                raise disk_error(ERROR_OF_FAULT[kind])
            # A fault without an errno is a short write.
            kernel.state(process).has_disk_error = True
            return True
    return False


def disk_error(code: int) -> OSError:
    """Return the error with which a fault fails a file call, and note that the caller has received it."""
    current_kernel().state().has_disk_error = True
    return os_error(code)


def end_call(result: T) -> T:
    """Return the result of a call, unless a fault that the call has triggered kills the caller first.

    Without this, no kill could fall between a change of the disk and the program's next statement.
    """
    if current_kernel().due_faults:
        start_due_faults()
        current_process().check()
    return result


def start_due_faults() -> None:
    """Start the faults that the previous system call on the caller's host has triggered.

    If one of them pauses the host, a calling thread waits here until the pause ends.
    """
    kernel = current_kernel()
    process = current_process()
    if not process.alive:
        return
    for start in kernel.due_faults.pop(process.host.name, ()):
        start()
    if kernel.thread is None:  # a Trio task cannot wait here; the scheduler stops it at its next ``await``
        return
    # A paused host's tasks are not scheduled, so the checkpoint lasts until the pause ends. An import is not
    # interrupted, because only the first run in a real process performs it.
    if process.alive and process.host.paused and not escape_guard.is_importing():
        kernel.thread.give_way(trio.lowlevel.checkpoint)


async def until(ready: Callable[[], object], seconds: float | None, queues: Iterable[WaitQueue]) -> bool:
    """Wait until ``ready()`` is true, and return True. Return False after a timeout.

    Args:
        seconds: The timeout on the host's monotonic clock, or None for no limit.
        queues: ``ready`` is evaluated again whenever one of these fires.
    """
    process = current_process()
    clock = machine_of(process).clock
    # The timer and all queues wake the same waiter. A wakeup does not say why, so the loop checks again.
    waiter = Waiter(process)
    deadline = None
    timer = None
    if seconds is not None:
        deadline = clock.monotonic_ns() + seconds_to_ns(seconds)
        timer = clock.start_timer(seconds_to_ns(seconds), waiter)
    for queue in queues:
        queue.waiters[waiter] = None
    try:
        while not ready():
            if deadline is not None and clock.monotonic_ns() >= deadline:
                return False
            process.check()
            await waiter.wait()
        return True
    finally:
        for queue in queues:
            queue.waiters.pop(waiter, None)
        if timer is not None:
            clock.stop_timer(timer)


def block(call: str, ready: Callable[[], object], seconds: float | None, *queues: WaitQueue) -> bool:
    """Block the calling thread until ``ready()`` is true, and return True. Return False after a timeout.

    Args:
        call: The name of the blocking function, for the error message.
        ready: The condition. For a plain sleep, pass ``bool``, which returns False.
        seconds: The timeout on the host's monotonic clock, or None for no limit.
        queues: ``ready`` is evaluated again whenever one of these fires.

    Raises:
        Escape: The caller is a Trio task and would have to wait.
    """
    if ready():
        return True
    if seconds is not None and seconds <= 0:
        return False
    thread = current_kernel().thread
    if thread is None:
        # A Trio task cannot block. If its process is dead, though, it gets ``ProcessDied`` and not
        # ``Escape``.
        current_process().check()
        escape_guard.refuse(
            call,
            "it would block every task; await instead, use trio.to_thread.run_sync, or give the host a plain"
            " function",
        )
    # Only the main thread handles signals, and not while C code such as SQLite has made the call.
    if thread.thread is thread.main and not thread.state.defers_handlers:
        is_ready = _block_interruptibly(thread, ready, seconds, queues)
    else:
        is_ready = thread.call(until, ready, seconds, queues)
    # Another thread may have used ``PyThreadState_SetAsyncExc`` on this one during the wait.
    thread.raise_pending_error()
    return is_ready


def _block_interruptibly(
    thread: HostThread, ready: Callable[[], object], seconds: float | None, queues: Iterable[WaitQueue]
) -> bool:
    """Wait in the main thread. Signal handlers run meanwhile, and do not extend the timeout (PEP 475)."""
    state = thread.state
    clock = machine_of(thread.process).clock
    start_ns = clock.monotonic_ns()
    seconds_left = seconds
    while True:
        was_woken = thread.call(until, state.or_signal(ready), seconds_left, (*queues, state.signalled))
        if not was_woken:
            return False
        # The wait ends for a signal or for ``ready()``. Without a signal, it was the latter.
        if not state.caught_signals:
            return True
        state.run_signal_handlers()
        if seconds is not None:
            elapsed_seconds = (clock.monotonic_ns() - start_ns) / 1e9
            seconds_left = max(seconds - elapsed_seconds, 0)


class HostThread:
    """A simulated thread: a real thread, and the Trio task that lets it run and performs its waits.

    The two alternate, and the one that runs has the *turn*. To wait, the thread stores a request
    (an async function) and blocks. The task awaits the request, stores its result, and resumes the thread.

    Creating an instance starts ``thread`` in the calling process.

    Args:
        on_exit: Called on Trio with the outcome of ``thread.run``, unless the process has died.
        main: The first thread of the program; None if it is this one.
    """

    def __init__(
        self,
        thread: threading.Thread,
        on_exit: Callable[[outcome.Outcome[Any]], object],
        main: threading.Thread | None = None,
    ) -> None:
        kernel = current_kernel()
        self.kernel = kernel
        self.process = system_call()  # the thread belongs to the process that starts it
        self.state = kernel.state()  # of that process
        self.thread = thread  # the real thread
        self.main = main or thread  # the program's main thread, which handles signals
        #: For people: the name of the process, and unless this is its main thread, a unique one within it.
        self.name = self._choose_name()
        self.exited = WaitQueue()  # fires when the thread has ended
        #: The asyncio tasks that were created in this thread, by increasing number.
        self.tasks: WeakValueDictionary[int, Any] = WeakValueDictionary()
        self._context = Context()  # identifies the process, for the thread and for its task
        self._context.run(CURRENT_PROCESS.set, self.process)
        self._context.run(CURRENT_WORLD.set, self.process.world)

        self._resumed = _Gate()  # the task releases it to give the thread the turn
        self._yielded = _Gate()  # the thread releases it to give the turn back
        self._request: Callable[[], Awaitable[Any]] | None = None  # what the thread waits for
        self._result: outcome.Outcome[Any] | None = None  # of the request, and finally of ``thread.run``
        self._scope = trio.CancelScope()  # around the task's waits; cancelled when the process dies

        self._killed = False  # each further system call raises ``ProcessDied``
        self._frozen = False  # the real thread is blocked forever; see ``freeze``
        self._returned = False  # ``thread.run`` has ended
        self._catches = 0  # how many ``ProcessDied`` errors have been raised in the thread

        #: The calls since virtual time last advanced, by the ``free_calls`` argument of ``charge``.
        self._calls: dict[int, int] = {}
        self._counted_at = -1  # the virtual time in ns to which ``_calls`` refers
        self._busy_since = -1  # since this virtual time in ns, it has waited only for its charges

        self.is_preemptible = False  # the run has preemptions, and other code of its host could run meanwhile
        self.preempted_at: str | None = None  # the name of the preemption site, while it is preempted
        self.pending_error: type[BaseException] | None = None  # from ``PyThreadState_SetAsyncExc``
        self._giving_way: trio.CancelScope | None = None  # around the wait, while it is in ``give_way``
        self._is_hurried = False  # it runs in ``hurry``
        self._is_ahead = False  # it has run in ``hurry``, so the request that its task performs is obsolete

        self._start()
        self.key: tuple[str, int] = kernel.preemptor.add(self)  # its host, and its number there
        kernel.threads[id(thread)] = self
        kernel.state().threads[thread] = None
        # This makes the process call ``die`` when it ends.
        self.process.waiting[self] = None
        # The task inherits the context, and thus belongs to the process: a pause of the host stops it.
        self._context.run(kernel.nursery.start_soon, self._drive, on_exit)
        # The thread that starts this one may just have become preemptible, because it is no longer alone.
        if kernel.thread is not None and kernel.thread.is_preemptible:
            kernel.preemptor.watch_code(kernel.thread)

    def _choose_name(self) -> str:
        """Return a name such as "web" for a main thread, and "web/worker" or "web/worker#2" for others."""
        if self.main is self.thread:
            return self.process.name
        self.state.thread_names[self.thread.name] += 1
        number = self.state.thread_names[self.thread.name]
        name = f"{self.process.name}/{self.thread.name}"
        return name if number == 1 else f"{name}#{number}"

    def _start(self) -> None:
        """Start the real thread, as a daemon, so that Python can exit even if it is frozen."""
        thread: Any = self.thread
        if thread.ident is not None:
            raise RuntimeError("threads can only be started once")
        # ``process.threads`` reads this to tell simulated threads from real ones, and to find their process.
        thread._simulated_by = Owner(self.process)
        is_daemon = thread.daemon
        thread._daemonic = True
        # The real thread starts in ``_main``, where it blocks until its task gives it the first turn.
        thread.run = partial(self._main, thread.run, current_run_loop())
        # ``harness`` lets the simulator use the real system, which includes starting a real thread.
        with escape_guard.harness():
            _start_real_thread(thread)
        thread._daemonic = is_daemon  # the program still sees its own setting

    # -- on Trio ----------------------------------------------------------------------------------

    async def _drive(self, on_exit: Callable[[outcome.Outcome[Any]], object]) -> None:
        """Alternate between running the thread and awaiting its request, until it ends or its process dies.

        This is the body of the thread's Trio task.
        """
        has_ended = False
        try:
            # The death of the process ends this block, by an error or by a cancellation of the scope.
            with suppress(ProcessDied), self._scope:
                await self._wait_while_stalled()
                while self.process.alive:
                    has_ended = self._run_until_next_request()
                    if has_ended:
                        break
                    assert self._request is not None
                    try:
                        self._deliver(outcome.Value(await self._request()))
                    except BaseException as error:
                        # The thread raises the request's error at its next turn. But if this task itself is
                        # cancelled, the next line ends the loop instead.
                        self._deliver(outcome.Error(error))
                        await trio.lowlevel.checkpoint_if_cancelled()
                    if self.kernel.preemptor.stalled_until:
                        await self._wait_while_stalled()
        finally:
            # If the loop was cut short, the real thread is still blocked in a request, and has to end too.
            if not (has_ended or self._returned or self._frozen):
                self._unwind()
            result = self._result
            self._result = None
            self._unregister()
        self.exited.fire()
        # The outcome of a killed thread is not the program's doing, so nobody is told about it.
        if result is not None and self.process.alive and not (self._killed or self._frozen):
            on_exit(result)

    def _unwind(self) -> None:
        """Resume the waiting thread with ``ProcessDied``, and let it run its ``finally`` blocks."""
        self._killed = True
        with warnings.catch_warnings():  # about the sockets and coroutines that it leaves open
            warnings.simplefilter("ignore")
            self._lend_turn()

    def _unregister(self) -> None:
        """Remove the thread, which has ended, from the tables of the kernel and of its process."""
        del self.kernel.threads[id(self.thread)]
        del self.kernel.state().threads[self.thread]
        del self.process.waiting[self]
        self.kernel.preemptor.remove(self)
        if not self.process.alive:
            self.kernel.on_thread_killed()

    async def _wait_while_stalled(self) -> None:
        """If another thread's preemption has stalled the whole process, wait until that stall ends."""
        engine = self.kernel.sim.engine
        stalled_until = self.kernel.preemptor.stalled_until
        while (remaining_ns := stalled_until.get(self.process, 0) - engine.now) > 0:
            await engine.sleep(remaining_ns / 1e9)

    def _deliver(self, result: outcome.Outcome[Any]) -> None:
        """Store the result of a request for the thread, unless ``hurry`` has already ended that wait."""
        if not self._is_ahead:
            self._result = result

    def _run_until_next_request(self) -> bool:
        """Let the thread run until it has stored its next request. Return True if it has ended instead."""
        if self._is_ahead:  # ``hurry`` has already run it that far
            self._is_ahead = False
            return self._returned or self._frozen
        return self._lend_turn()

    def can_be_hurried(self) -> bool:
        """Return whether ``hurry`` may be called, which is so while the thread waits in ``give_way``."""
        return self._giving_way is not None and not self._frozen

    def hurry(self) -> None:
        """End the thread's ``give_way`` early, and run the thread from the calling task until it waits again.

        This lets a preempted thread release a lock that the caller needs and cannot wait for.
        """
        assert self._giving_way is not None
        # The task's wait ends, but the thread must not depend on that task being scheduled. So provide the
        # result here, and tell the task to discard its own.
        self._giving_way.cancel()
        self._result = outcome.Value(None)
        self._is_ahead = True
        self._is_hurried = True
        # The thread may belong to another process than the caller, and each command has its own modules.
        self.kernel.switch_to(self.process)
        self._lend_turn()
        self.kernel.switch_to(CURRENT_PROCESS.get(None))
        self._is_hurried = False

    def abandon(self) -> None:
        """Make the thread unwind at its next turn, because the run has failed. Any thread may call this."""
        self._killed = True

    def _lend_turn(self) -> bool:
        """Resume the real thread, and block Trio's thread until it waits or ends. Return whether it ended."""
        kernel = self.kernel
        # From here on, system calls are made for this thread, and the escape guard applies to it.
        kernel.thread = self
        kernel.turns += 1
        escape_guard.hand_over(self.thread.ident or 0)
        try:
            # The first line wakes the thread, and the second blocks until it gives the turn back.
            self._resumed.release()
            self._yielded.acquire()
            if self._returned and not self._frozen:
                _join_real_thread(self.thread)  # finalizers of its thread-local values still need the turn
        except BaseException as error:  # an asynchronous exception, such as the watchdog's
            # The thread still runs. It must stop before Trio continues, or two threads would have the turn.
            self.freeze()
            kernel.sim.engine.fail(error)
        finally:
            escape_guard.hand_over(get_ident())
            kernel.thread = None
        return self._returned or self._frozen

    def die(self) -> None:
        """End the thread's wait, because its process has died."""
        self._scope.cancel()

    def freeze(self) -> None:
        """Block the real thread forever, and give the turn back to Trio. Any thread may call this.

        This is the last resort for a thread that does not end, because Python cannot kill a thread.
        """
        self._frozen = True
        # Another thread can be stopped at once. The thread itself must first give the turn back; see below.
        if self.thread.ident != get_ident():
            freeze_thread(self.thread.ident or 0)
        with suppress(RuntimeError):  # the thread has just given up the turn itself
            self._yielded.release()
        if self.thread.ident == get_ident():
            _Gate().acquire()  # never returns

    # -- in the thread ----------------------------------------------------------------------------

    def _main(self, run: Callable[[], object], run_loop: object) -> None:
        """Replace ``thread.run``: wait for the first turn, call the original ``run``, and store its outcome.

        Args:
            run_loop: Trio's run loop, which the thread joins so that it can wake tasks.
        """
        self._resumed.acquire()
        del vars(self.thread)["run"]  # ``_start`` has set this attribute, which refers to ``run``
        join_run_loop(run_loop)
        context = copy_context()  # Python 3.14 can give a thread a context
        # Add the variables that identify the process and its world.
        for variable, value in self._context.items():
            context.run(variable.set, value)

        result = None
        with self.kernel.inherit():
            if self.is_preemptible:
                self.kernel.preemptor.watch_code(self)
            # A thread that was killed before its first turn never runs the program's code.
            if not self._killed:
                result = outcome.capture(context.run, run)
            # The program's code has ended, and the remaining cleanup must not be preempted.
            self.is_preemptible = False
            self.kernel.preemptor.stop_watching()
        context.run(self._close_tasks)

        self._result = result if self.process.alive else None
        self._request = None
        self._returned = True
        del run, result, context  # their finalizers must run while this thread has the turn
        self._yielded.release()

    def _close_tasks(self) -> None:
        """If the process is dead, close the coroutines of the thread's asyncio tasks.

        Otherwise the garbage collector would run their ``finally`` blocks after the simulation has ended.
        """
        if self.process.alive:
            return
        for task in list(self.tasks.values()):
            # Keep asyncio from logging that the task is unfinished, or that it has failed.
            task._log_destroy_pending = False
            task._log_traceback = False
            for _ in range(_CATCHES_BEFORE_TRACE):  # each await in a ``finally`` block takes one attempt
                # Each attempt starts a new count, so that ``_raise_died`` does not freeze the thread for the
                # errors of many tasks together.
                self._catches = 0
                with suppress(BaseException):
                    task.get_coro().close()
                    break

    def call(self, function: Callable[..., Awaitable[T]], *args: Any) -> T:
        """Block this thread while its Trio task awaits ``function(*args)``, and return or raise the result.

        Raises:
            ProcessDied: The thread has been killed, before or during the wait.
        """
        self._raise_if_dead()
        self._request = partial(function, *args)
        # Give the turn to the task, and block until it has stored the result.
        self._yielded.release()
        self._resumed.acquire()
        result = self._result
        self._result = None
        self._raise_if_dead()
        # The thread may have become preemptible during the wait, because another thread has started.
        if self.is_preemptible:
            self.kernel.preemptor.watch_code(self)
        assert result is not None
        value: T = result.unwrap()
        return value

    def give_way(self, function: Callable[..., Awaitable[object]], *args: Any) -> None:
        """Block this thread while its Trio task awaits ``function(*args)``. ``hurry`` may end that early.

        Unlike ``call``, this is for a wait that may end early without harm: a preemption, a sleep that
        ``charge`` imposes, or a wait whose condition the caller checks again.
        """
        scope = trio.CancelScope()
        self._giving_way = scope
        try:
            self.call(_within, scope, function, args)
        finally:
            self._giving_way = None

    def can_be_preempted(self) -> bool:
        """Return whether the thread runs its program normally: it is neither dying nor inside ``hurry``."""
        # If the thread were preempted and killed while it injects a fault, that fault would never end.
        if self.kernel.is_injecting_fault:
            return False
        return self.process.alive and not (self._killed or self._returned or self._is_hurried)

    def charge(self, free_calls: int = _FREE_CALLS) -> None:
        """Count a call that need not block, so that virtual time passes for a loop that polls.

        The charge grows with the time for which the thread has been busy. A burst of work thus costs little,
        and a loop that watches the clock reaches any deadline soon, at most 2% late.

        Args:
            free_calls: The thread sleeps after this many calls. Each value has its own counter.
        """
        self._raise_if_dead()
        engine = self.kernel.sim.engine
        if engine.now != self._counted_at:  # the thread has really waited since its last call
            self._counted_at = engine.now
            self._busy_since = engine.now
            self._calls.clear()
        calls = self._calls.get(free_calls, 0) + 1
        self._calls[free_calls] = calls
        # Only the first run in a real process performs an import, so a sleep there would make runs differ.
        if calls >= free_calls and not escape_guard.is_importing():
            self._calls.clear()
            seconds = polling_charge(engine.now - self._busy_since)
            self.give_way(until, bool, seconds, ())  # a plain sleep, because ``bool()`` is False
            # This sleep is not a real wait. Keep the next call from taking it for one and resetting
            # ``_busy_since``.
            self._counted_at = engine.now
            self.raise_pending_error()

    def raise_pending_error(self) -> None:
        """Raise the exception that another thread has set for this one, unless C code has made the call."""
        if self.pending_error is not None and not self.state.defers_handlers:
            error = self.pending_error
            self.pending_error = None
            raise error

    def _raise_if_dead(self) -> None:
        """Raise ``ProcessDied`` if the thread must not make system calls any more."""
        if self._killed or not self.process.alive or self._returned:
            self._raise_died()

    def _raise_died(self) -> NoReturn:
        """Raise ``ProcessDied``, with more force if the program keeps catching it.

        A loop around a bare ``except`` would never end. So a trace function first raises the error inside the
        program's handlers too. If that does not end the thread either, it is frozen.
        """
        self._catches += 1
        if self._catches > _CATCHES_MAX:
            self.freeze()
        if self._catches > _CATCHES_BEFORE_TRACE:
            # Trace each frame of the program, from the caller out to the start of the thread. The simulator's
            # own frames must be able to finish their cleanup.
            for frame, _ in walk_stack(sys._getframe(1)):
                if frame.f_code is HostThread._main.__code__:
                    break
                module = frame.f_globals.get("__name__", "")
                if not module.startswith(("tercet.", "outcome.")):
                    frame.f_trace = _interrupt_handler
            sys.settrace(lambda *_: None)  # Python calls ``f_trace`` only if the thread has a trace function
        raise ProcessDied(self.process.host.name)


def freeze_thread(ident: int) -> None:
    """Stop another thread for good, at its next bytecode."""
    # The other thread blocks forever when it constructs this exception.
    raise_in_thread(ident, _Freeze)
    # Python 3.11 has one flag for all pending exceptions, and a traced thread loops while it is set.
    # Receiving an exception here clears it.
    with suppress(ProcessDied):
        raise_in_thread(get_ident(), ProcessDied)
        while True:  # until the exception arrives
            pass


def with_slack(seconds: float) -> float:
    """Lengthen a very short timeout to Linux's default timer slack of 50 µs; see prctl(2)."""
    if 0 < seconds < _TIMER_SLACK_SECONDS:
        return _TIMER_SLACK_SECONDS
    return seconds


def polling_charge(busy_ns: int) -> float:
    """Return the seconds to charge a thread or task that has been polling for ``busy_ns``."""
    return _POLLING_CHARGE_MIN_SECONDS + busy_ns / _BUSY_NS_PER_CHARGED_SECOND


async def _within(scope: trio.CancelScope, function: Callable[..., Awaitable[object]], args: Any) -> None:
    """Await ``function(*args)`` inside ``scope``, so that cancelling the scope ends the wait."""
    with scope:
        await function(*args)


def _interrupt_handler(frame: FrameType, event: str, _: object) -> Any:
    """Raise ``ProcessDied`` at the next line that a frame executes. This is a trace function.

    The frame is about to catch ``ProcessDied``, so that line is in its ``except`` block, where the same
    ``try`` statement cannot catch the error again.
    """
    if event == "line":
        raise ProcessDied
    return _interrupt_handler


class _Freeze(BaseException):
    """Blocks forever in its constructor. ``freeze_thread`` raises the class in another thread.

    Python creates the instance in the thread that is to raise the exception, so that thread never continues.
    """

    def __init__(self) -> None:
        _Gate().acquire()


class _Gate:
    """A real lock that starts locked, so ``acquire`` blocks until another thread calls ``release``.

    It binds the real methods, because ``thread_locks`` replaces those of the lock type during a run.
    """

    __slots__ = ("acquire", "release")

    def __init__(self) -> None:
        lock = allocate_lock()
        self.acquire = partial(_real_acquire, lock)
        self.release = partial(_real_release, lock)
        self.acquire()
