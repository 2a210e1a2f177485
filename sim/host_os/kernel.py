"""The state that all system calls share, and the steps with which a simulated call begins, waits and ends.

The turn is with a simulated thread (see ``host_thread``), or with the simulation's Trio thread, which also
runs a program's own Trio tasks. So ``Kernel.running_thread`` is None exactly when the caller of a system call
is a Trio task or the simulator, and such a caller cannot block.

``Escape`` is the error for an action that the simulation cannot model. ``Process.check`` raises
``ProcessDied`` if the process is dead.
"""

from __future__ import annotations

import errno
import logging
import math
import os
import stat
import sys
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from types import FrameType
from typing import Any, Final, Protocol, TypeVar

import trio

from ..engine import escape_guard
from ..engine.seeds import stream
from ..world.errors import os_error as os_error
from ..world.host import CURRENT_PROCESS, Process, ProcessDied
from ..world.world import SimMachine, SimWorld
from .disk_errors import ERROR_OF_FAULT, FAULTS_OF_CALL, is_caused_by_disk_error
from .durations import Durations
from .host_thread import HostThread, ThreadTable
from .native_threads import NativeThreads
from .ownership import Owner
from .process_state import RLIMIT_NOFILE, ProcessState
from .waiting import WaitQueue, until

__tracebackhide__ = True  # hide these frames in pytest tracebacks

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
#: How error messages name a description, by its ``file_type``.
_NAME_OF_FILE_TYPE: Final = {stat.S_IFSOCK: "a socket", stat.S_IFIFO: "a pipe"}


class Description:
    """An open file description in the sense of POSIX: what descriptors refer to. No method blocks."""

    file_type = 0  # for the ``st_mode`` of a pipe or socket; 0 for anything else
    is_command_output = False  # it collects the standard output or error of a command
    has_local_peer = False  # another description, perhaps of another process, sees when it is closed

    def __init__(self) -> None:
        """Create a blocking description of the calling process. No descriptor refers to it yet."""
        #: The description ends with this process: its creator, or later a process that has inherited it.
        self.process = current_process()
        #: Empty until a child process inherits the description. Then, all processes that have ever had it.
        self.sharers: set[Process] = set()
        self.owner = Owner(self.process)  # detects use by an unrelated process
        #: Python is finalizing the file object that wraps this description. That can happen in any process,
        #: so ``check_owner`` then accepts every caller.
        self.is_finalizing = False
        self.changed = WaitQueue()  # fires when ``readable`` or ``writable`` may have changed
        self.blocking = True  # O_NONBLOCK is not set
        self.flags = os.O_RDWR  # the other flags of ``open``
        self.references = 0  # the number of descriptors, in all processes

    @property
    def is_pipe_or_socket(self) -> bool:
        return self.file_type != 0

    def check_owner(self) -> None:
        """Raise ``Escape`` if the calling process has neither created nor inherited this description.

        Simulated processes can share Python objects, so one could otherwise use the socket or file of
        another process, or one that is left over from an earlier run.
        """
        kernel = Kernel.current
        if kernel is None:  # between runs, there are no processes to tell apart
            return
        # A finalizer runs in whichever process happens to free the file object, which is not its fault.
        if self.is_finalizing:
            return
        caller = kernel.calling_process()
        # A caller that belongs to no process, such as the simulator itself, may use any description.
        if caller is self.process or caller is None:
            return
        if not escape_guard.is_guarded_thread():  # the caller is a real thread outside the simulation
            return
        if caller in self.sharers:  # it has inherited the description
            return
        self.owner.check(caller, resource=_NAME_OF_FILE_TYPE.get(self.file_type, "a file"))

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


class LockHeld(BaseException):
    """Code in ``Kernel.observing`` would have to wait for a lock."""


class CallRecorder(Protocol):
    """Records calls for a failure report. Each method returns ``perform()``, which makes the call."""

    def file_call(self, name: str, args: tuple[Any, ...], perform: Callable[[], Any]) -> Any: ...

    def sql_call(self, name: str, args: tuple[Any, ...], perform: Callable[[], Any]) -> Any: ...

    def lock_call(self, name: str, lock: Any, caller: FrameType, perform: Callable[[], Any]) -> Any: ...


class Kernel(ThreadTable):
    """The operating system of all hosts in one run.

    Args:
        on_thread_error: Called with a description of the thread and its unhandled exception.
    """

    #: The kernel of the run in progress, or None between runs.
    current: Kernel | None = None
    #: The real process exits after its only run, so collecting garbage would be a waste of time.
    is_single_run_process = False

    def __init__(self, sim: SimWorld, on_thread_error: Callable[[str, BaseException], None]) -> None:
        """Start without descriptors and processes. The callbacks do nothing until the world sets them."""
        super().__init__(sim)
        self.on_thread_error = on_thread_error
        #: The real ``time.monotonic()`` after which the watchdog stops the run.
        self.stop_at = math.inf
        #: Called many times a second in the real thread that waits for the run, outside the simulation.
        self.on_real_wait: Callable[[], None] = lambda: None
        self.entropy = stream(sim.seed, "entropy")  # the source of ``os.urandom``
        self.durations = Durations(sim.seed)  # of file calls and process starts
        self.descriptors: dict[int, Description] = {}  # numbers are unique across hosts, and never reused
        self.holders: dict[int, list[Process]] = {}  # of each descriptor; a child inherits the same number
        self.inheritable: set[int] = set()  # the descriptors without FD_CLOEXEC
        self.io_choices = stream(sim.seed, "io")  # for the outcomes that Linux leaves open
        self.cleanups: list[Callable[[], object]] = []  # called in reverse order after the run
        self.scratch_directory: str | None = None  # a real temporary directory, for SQLite
        #: Lets C code use the real paths or addresses with this prefix; see ``Barrier.allow``.
        self.allow_real: Callable[[str], None] = lambda prefix: None
        self.instance_counts: dict[str, int] = {}  # how many objects of each class ``hashes`` has numbered
        #: What the run has used but could not simulate, such as "SQLite". The summary of a search lists it.
        self.untested_assumptions: set[str] = set()
        self.native_threads = NativeThreads(self, self.untested_assumptions)  # those that C code starts
        #: By host, the functions that start the faults which are due at the host's next call.
        self.due_faults: dict[str, list[Callable[[], object]]] = {}
        #: Called with the host and each record that a program logs at an enabled level.
        self.on_log: Callable[[str, logging.LogRecord], None] = lambda host, record: None
        #: Returns whether a frame runs the user's own code, as opposed to a library.
        self.is_own_frame: Callable[[FrameType], bool] = lambda frame: False
        #: Called with the host and the arguments of ``report_io``.
        self.on_file_io: Callable[[str, str, str, str, tuple[str, ...]], None] = lambda *_: None
        #: The hosts on which the fault schedule has injected disk errors. Errors that the test injects
        #: itself do not count, because the test expects them.
        self.hosts_with_disk_faults: set[str] = set()
        #: Called with the description and the process whenever a descriptor of a live process is closed.
        self.on_close: list[Callable[[Description, Process], None]] = []
        #: Receives the programs' calls. It is None except in the run that a failure report shows.
        self.call_log: CallRecorder | None = None
        #: Called in a thread whose sleep or timeout has expired.
        self.on_timeout: Callable[[], None] = lambda: None
        #: Called when a step ends without a wait: the program has returned, or could have waited to receive.
        self.on_step_end: Callable[[], None] = lambda: None
        #: The caller is inside ``observing``.
        self.is_observing = False
        #: By host, the ``SavedFiles`` with which its disk starts.
        self.saved_files: dict[str, Any] = {}
        #: Called with each module that the run has imported for all functions and later runs.
        self.on_import: Callable[[object], None] = lambda module: None
        #: Called right before a command starts.
        self.on_command: Callable[[], None] = lambda: None
        #: Returns whether the caller runs with the modules of a command.
        self.is_in_command: Callable[[], bool] = lambda: False
        #: Top-level packages that the user wants commands to share with the test, instead of importing anew.
        self.shared_packages: tuple[str, ...] = ()
        #: The kinds of fault that have taken effect so far, apart from preemptions.
        self.fired_faults: Collection[str] = ()
        self._singletons: dict[object, Any] = {}  # the results of ``singleton``, by class
        self._last_descriptor = FIRST_DESCRIPTOR  # the highest number that ``add_descriptor`` has returned
        self._states: dict[Process, ProcessState] = {}  # created on first use

    def calling_process(self) -> Process | None:
        """Return the process of the running thread or Trio task, or None if that belongs to no process."""
        if self.running_thread is None:  # a Trio task is running
            return CURRENT_PROCESS.get(None)
        return self.running_thread.process

    def state(self, process: Process | None = None) -> ProcessState:
        """Return the state of a process; None means the caller's."""
        process = process or current_process()
        state = self._states.get(process)
        if state is None:
            state = self._states.setdefault(process, ProcessState(process))
        return state

    def end_timeout(self) -> None:
        """Note that a sleep or a timeout of the calling thread has expired."""
        self.durations.add_wake_up()  # a real wait always outlasts its timeout
        self.on_timeout()

    def is_between_steps(self, process: Process, caller: HostThread | None) -> bool:
        """Return whether no thread of a process is in a step. ``caller`` has just ended its own."""
        threads = (self.threads[id(thread)] for thread in self.state(process).threads)
        return not any(thread.is_in_step for thread in threads if thread is not caller)

    @contextmanager
    def observing(self) -> Iterator[None]:
        """Let the body read clocks and take free locks without any effect on the run, even in a thread.

        The body counts as a Trio task. If it needs a lock that is held, it gets ``LockHeld``.
        """
        saved = (self.running_thread, self.due_faults, self.is_observing)
        self.running_thread = None
        self.due_faults = {}
        self.is_observing = True
        try:
            yield
        finally:
            self.running_thread, self.due_faults, self.is_observing = saved

    def is_exit_explained_by_disk_fault(self, process: Process, error: BaseException) -> bool:
        """Return whether a scheduled disk fault has caused an unhandled error of a process.

        Such an error counts as a crash of the program, and does not fail the test.
        """
        return (
            process.host.name in self.hosts_with_disk_faults  # injected by the schedule, not by the test
            and self.state(process).has_disk_error  # a file call of this very process has failed
            and is_caused_by_disk_error(error)
        )

    @property
    def has_commands(self) -> bool:
        """Whether any process of the run has run a command."""
        return any(state.runs_command for state in self._states.values())

    def tolerates_error(self, process: Process, error: BaseException) -> bool:
        """Return whether an unhandled error of a process is excused by a fault, and does not fail the test.

        Many services exit if their database is unreachable, and rely on being restarted. So an ordinary error
        of a command is excused once any fault has happened.
        """
        if not self.state(process).runs_command:
            return False
        # A failed assertion is no ordinary error, so it always fails the test.
        if isinstance(error, AssertionError):
            return False
        if not isinstance(error, Exception | SystemExit):  # such as the exception of ``pytest.fail``
            return False
        return self.has_had_fault()

    def has_had_fault(self) -> bool:
        """Return whether any fault has taken effect so far."""
        if self.fired_faults:
            return True
        # A stall acts like a pause, but is not in ``fired_faults``.
        return any(preemption.is_stall for preemption in self.preemptor.fired)

    def singleton(self, kind: Callable[[], T]) -> T:
        """Return this run's only instance of ``kind``, creating it if necessary."""
        if kind not in self._singletons:
            self._singletons[kind] = kind()
        instance: T = self._singletons[kind]
        return instance

    def require_free_descriptors(self, count: int = 1) -> None:
        """Raise EMFILE if the caller has set ``RLIMIT_NOFILE``, and may not open ``count`` more."""
        limits = self.state().limits
        if RLIMIT_NOFILE not in limits:
            return
        soft_limit, _ = limits[RLIMIT_NOFILE]
        open_count = len(self.descriptors_of(current_process()))
        if open_count + count > soft_limit:
            raise os_error(errno.EMFILE)

    def add_descriptor(self, description: Description) -> int:
        """Return a new descriptor for ``description``."""
        self._last_descriptor += 1
        self.install_descriptor(self._last_descriptor, description)
        return self._last_descriptor

    def install_descriptor(self, descriptor: int, description: Description) -> None:
        """Make an unused descriptor number refer to ``description``.

        Normally only ``description.process`` can use the description, and gets the descriptor. Once a child
        has inherited it, several processes can, so the caller gets it.
        """
        self.descriptors[descriptor] = description
        is_inherited = bool(description.sharers)
        holder = current_process() if is_inherited else description.process
        self.holders[descriptor] = [holder]
        description.references += 1

    def pass_descriptor_to_child(self, descriptor: int, child: Process) -> None:
        """Let a child inherit an open descriptor of the caller."""
        description = self.descriptors[descriptor]
        description.sharers |= {current_process(), child}  # all processes that have ever had it
        description.references += 1
        self.holders[descriptor].append(child)  # the processes that have this number open now

    def descriptors_of(self, process: Process) -> list[int]:
        """Return the open descriptors of a process."""
        return [number for number, holders in self.holders.items() if process in holders]

    def lookup(self, descriptor: int) -> Description | None:
        """Return the description that a descriptor refers to, or None if it is closed in the calling process.

        All processes use one table, and a child has the same number as its parent for an inherited
        descriptor. So a number can be in the table although the caller has closed it.
        """
        description = self.descriptors.get(descriptor)
        if description is None:
            return None
        if not description.sharers:  # no child has inherited it, which is the common case
            return description
        # Python is flushing a file object that has been freed. That runs in whichever process has triggered
        # the garbage collection, so it does not matter whether the caller has the descriptor open.
        if description.is_finalizing:
            return description
        caller = self.calling_process()
        # ``sharers`` has all processes that have ever had it, and ``holders`` those that have it open now.
        has_caller_closed_it = caller in description.sharers and caller not in self.holders[descriptor]
        return None if has_caller_closed_it else description

    def was_issued(self, descriptor: int) -> bool:
        """Return whether ``add_descriptor`` has returned this number."""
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
        """Close a descriptor in one process, if it is open there.

        The description to which it refers is closed with its last descriptor in any process.

        Args:
            process: The process that closes it; None means the caller. This matters only for an inherited
                descriptor, which has the same number in the parent and in the child.
        """
        description = self.descriptors.get(descriptor)
        if description is None:
            return
        is_inherited = bool(description.sharers)
        if is_inherited:
            closer = process or current_process()
        else:
            closer = description.process
        if closer not in self.holders[descriptor]:
            return

        self._remove_holder(descriptor, closer)
        description.references -= 1
        if not closer.alive:  # its sockets and files have already ended with it
            return

        for notify in self.on_close:
            notify(description, closer)
        if description.references == 0:
            description.close()
            description.changed.fire()  # threads that wait on the closed descriptor must not wait forever
        elif is_inherited and closer is description.process:
            # The exit of ``description.process`` would close the description, which others still have open.
            self._move_to_remaining_holder(description)

    def _remove_holder(self, descriptor: int, process: Process) -> None:
        """Record that ``process`` has closed a descriptor. Forget the number if no process has it open."""
        holders = self.holders[descriptor]
        holders.remove(process)
        if not holders:
            del self.descriptors[descriptor]
            del self.holders[descriptor]
            self.inheritable.discard(descriptor)

    def _move_to_remaining_holder(self, description: Description) -> None:
        """Make sure that ``description.process`` is a process that still has the description open.

        A description is closed when ``description.process`` ends. That process has just closed a descriptor
        for it. Unless it has another one, hand the description to one of the other processes that share it.
        """
        remaining_holders: list[Process] = []
        for descriptor, candidate in self.descriptors.items():
            if candidate is description:
                remaining_holders += self.holders[descriptor]
        if description.process not in remaining_holders:
            description.move_to(remaining_holders[0])


def current_kernel() -> Kernel:
    """Return the kernel of the run in progress."""
    assert Kernel.current is not None
    return Kernel.current


def current_process() -> Process:
    """Return the simulated process of the calling thread or task.

    Raises:
        ProcessDied: The caller belongs to no process, such as a finalizer whose process has ended.
    """
    thread = current_kernel().running_thread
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

    Stand-ins call this first, because it is where the simulation can intervene: a fault can start, and a
    thread can be delayed, be preempted, or run its signal handlers.

    Raises:
        ProcessDied: The caller's process is dead.
    """
    kernel = current_kernel()
    if kernel.due_faults:  # an earlier call has triggered them
        start_due_faults()
    thread = kernel.running_thread
    if thread is None:  # the caller is a Trio task, which can be interrupted only at an ``await``
        process = current_process()
        process.check()
        return process

    thread.sleep_if_polling()  # also raises if the process is dead
    if thread.has_preemption_enabled:
        # A command is a whole application, whose calls mostly come from a few lines of a library such as an
        # ORM. So the preemptor has to tell these calls apart by the application's own lines.
        caller = sys._getframe(1)
        kernel.preemptor.at_call(thread, caller, "call", by_user_line=thread.state.runs_command)
    # As in CPython, only the main thread runs signal handlers.
    if thread.state.caught_signals and thread.is_main:
        thread.state.run_signal_handlers()
    return thread.process


def report_io(event: str, call: str, path: str, faults: tuple[str, ...] | None = None) -> bool:
    """Announce a file call before it takes effect, so that a fault can kill the caller or fail the call.

    Args:
        event: "write" for any change of the disk, or "sync".
        call: The name of the system call, such as "rename".
        path: What it acts on, for people: "/data/log", or "/data/a to /data/b".
        faults: The kinds of fault that can fail this call. None stands for its row in ``FAULTS_OF_CALL``.

    Returns:
        Whether a fault makes this write short, so that the caller must write only a part of its data.

    Raises:
        OSError: A fault has failed the call, which must not take effect.
        ProcessDied: A fault has killed the caller, so the call must not take effect.
    """
    kernel = current_kernel()
    process = current_process()
    _note_assumed_atomicity_of_task(kernel, process)
    if faults is None:
        faults = FAULTS_OF_CALL[call]
    # This callback can start a fault: it may kill the caller, or arm a disk error for this very call.
    kernel.on_file_io(process.host.name, event, call, path, faults)
    process.check()  # raises ``ProcessDied`` if the caller has been killed
    kernel.durations.add_file_call()

    fault = _take_armed_fault(process, applicable=faults)
    if fault is None:
        return False
    if fault in ERROR_OF_FAULT:
        raise disk_error(ERROR_OF_FAULT[fault])
    # The only kind of fault without an errno is the short write.
    kernel.state(process).has_disk_error = True
    return True


def _note_assumed_atomicity_of_task(kernel: Kernel, process: Process) -> None:
    """Record an untested assumption if a Trio task makes a file call on a host with other processes.

    A task yields only at an ``await``. So the other processes of its host never run between two of its file
    calls, as they could on a real host. The summary of a search tells the user so.
    """
    is_trio_task = kernel.running_thread is None
    host_has_other_processes = len(process.host.children) > 1
    if is_trio_task and host_has_other_processes:
        kernel.untested_assumptions.add("the atomicity of a Trio task's file calls between two awaits")


def _take_armed_fault(process: Process, applicable: tuple[str, ...]) -> str | None:
    """Remove and return the first ``applicable`` kind of fault that is armed on the host's disk, if any."""
    armed_faults = machine_of(process).disk.call_faults
    for fault in armed_faults:
        if fault.kind in applicable:
            armed_faults.remove(fault)  # each fault affects one call
            return fault.kind
    return None


def disk_error(code: int) -> OSError:
    """Return the error with which a fault fails a file call, and note that the caller has received it."""
    current_kernel().state().has_disk_error = True
    return os_error(code)


def end_call(result: T) -> T:
    """Return the result of a call, unless a fault that the call has triggered kills the caller first.

    A fault that a call triggers normally starts at the host's next system call. This function starts it as
    soon as the call has taken effect, so that a process can also die between a change of the disk and its
    next statement.
    """
    if current_kernel().due_faults:
        start_due_faults()
        current_process().check()  # raises ``ProcessDied`` if a fault has killed the caller
    return result


def start_due_faults() -> None:
    """Start the faults that the previous system call on the caller's host has triggered.

    If one of them pauses the host, a calling thread waits here until the pause ends.
    """
    kernel = current_kernel()
    process = current_process()
    if not process.alive:
        return
    for start_fault in kernel.due_faults.pop(process.host.name, ()):
        start_fault()

    thread = kernel.running_thread
    if thread is None:  # a Trio task cannot wait here; the scheduler stops it at its next ``await``
        return
    is_paused = process.alive and process.host.paused  # a fault may also have killed the process
    # A module is imported only by the first run in a real process. If the thread waited during an import,
    # that run would differ from a later run with the same seed.
    if is_paused and not escape_guard.is_importing():
        # The tasks of a paused host are not scheduled, so this checkpoint lasts until the pause ends.
        thread.wait_unless_hurried(trio.lowlevel.checkpoint)


def block(
    call: str, ready: Callable[[], object], seconds: float | None, *queues: WaitQueue, ends_step: bool = True
) -> bool:
    """Block the calling thread until ``ready()`` is true, and return True. Return False after a timeout.

    Args:
        call: The name of the blocking function, for the error message.
        ready: The condition. For a plain sleep, pass ``NEVER_READY``.
        seconds: The timeout on the host's monotonic clock, or None for no limit.
        queues: ``ready`` is evaluated again whenever one of these fires.
        ends_step: False for a file call, after which the thread goes on with the same work.

    Raises:
        Escape: The caller is a Trio task and would have to wait.
    """
    if ready():
        return True
    if seconds is not None and seconds <= 0:
        return False
    thread = current_kernel().running_thread
    if thread is None:  # the caller is a Trio task
        current_process().check()  # a task of a dead process gets ``ProcessDied``, and does not fail the test
        escape_guard.refuse(
            call,
            "it would block every task; await instead, use trio.to_thread.run_sync, or give the host a plain"
            " function",
        )
    # Only the main thread handles signals, and not while C code such as SQLite has made the call.
    handles_signals = thread.is_main and not thread.state.defers_handlers
    wait = partial(thread.wait_between_steps, call) if ends_step else thread.await_on_trio
    if handles_signals:
        is_ready = _block_interruptibly(thread, wait, ready, seconds, queues)
    else:
        is_ready = wait(until, ready, seconds, queues)
    if not is_ready:
        current_kernel().end_timeout()
    # Another thread may have used ``PyThreadState_SetAsyncExc`` on this one during the wait.
    thread.raise_pending_error()
    return is_ready


def _block_interruptibly(
    thread: HostThread,
    wait: Callable[..., bool],
    ready: Callable[[], object],
    seconds: float | None,
    queues: Iterable[WaitQueue],
) -> bool:
    """Perform the wait of ``block`` in a main thread, and run its signal handlers as signals arrive.

    As in CPython (PEP 475), the wait then continues for the rest of its timeout. The result is False if that
    expires before ``ready()`` is true.
    """
    state = thread.state
    clock = machine_of(thread.process).clock
    start_ns = clock.monotonic_ns()
    seconds_left = seconds
    while True:
        condition = state.ready_or_signalled(ready)
        was_woken = wait(until, condition, seconds_left, (*queues, state.signalled))
        if not was_woken:
            return False
        # The wait ends for a signal or for ``ready()``. Without a signal, it was the latter.
        if not state.caught_signals:
            return True
        state.run_signal_handlers()
        if seconds is not None:
            elapsed_seconds = (clock.monotonic_ns() - start_ns) / 1e9
            seconds_left = max(seconds - elapsed_seconds, 0)
