"""Simulated hosts and their processes.

A ``Host`` holds the state that outlives a process: disk, clock, address and the kernel side of connections. A
``Process`` is one execution of a program on a host. Every handle (file, connection, listener, timer)
belongs to a process and raises ``ProcessDied`` once that process is dead, so the ``finally`` blocks of a
killed program cannot affect the world.

A paused host buffers incoming data but defers task wakeups until it resumes. The same happens briefly while a
program blocks its event loop, e.g. in a blocking sync.
"""

from __future__ import annotations

import inspect
from collections import deque
from collections.abc import Callable, Mapping
from contextvars import ContextVar
from enum import Enum, auto
from typing import Final, Protocol, TypeAlias

import outcome
import trio

from tercet.net.common.wakeup import NOTHING
from tercet.net.world import World

from ..engine.engine import Engine

#: The process of the current task, for third-party code that has no ``World``.
CURRENT_PROCESS: ContextVar[Process] = ContextVar("current_process")


#: The armed operations (``Host.arm``) that fail with ``OSError`` instead of cutting the power.
DISK_FAILURES: Final = ("disk-error", "disk-full")
_MAX_LOG_LINES: Final = 1000
#: A log record: (virtual ns, level, message, fields).
LogLine: TypeAlias = tuple[int, str, str, Mapping[str, object]]


class Lifecycle(Enum):
    """What happens to all programs of a host."""

    START = auto()
    KILL = auto()
    POWER_CUT = auto()


class Outage(Enum):
    """A state in which a fault keeps a host."""

    KILLED = auto()
    POWERED_OFF = auto()
    FAILED = auto()  # the program exits by itself, and does not restart
    PAUSED = auto()
    REFUSING = auto()


class ProcessDied(BaseException):
    """Raised in a program whose process is dead. The program must not catch it."""


class DeferredWakeup(Protocol):
    """A wakeup, which a paused host can defer."""

    def fire(self) -> bool:
        """Deliver the wakeup. Return False if no task became runnable."""


class Mortal(Protocol):
    """A wait that ends when its process dies."""

    def die(self) -> None: ...


class Resource(Protocol):
    """Something that must be closed when its process ends, such as a socket or a memory map."""

    def cut(self, *, reset: bool, silent: bool = False) -> None:
        """Close it permanently. For a socket, ``reset`` and ``silent`` determine what the peer observes."""


class ServiceManager(Protocol):
    """Starts the programs of a host that runs each one in its own process.

    A fault returns the function that allows the programs to restart, or None if none is running.
    """

    #: Adds an event of the host to the timeline.
    log: Callable[[str], None]
    #: Adds a line that a command has printed.
    on_output: Callable[[str], None]
    #: The host has run several processes at once.
    is_shared: bool

    def kill_one(self, position: int) -> Callable[[], None] | None:
        """Kill the process at ``position``, from 0, modulo their number. Children follow their program."""

    def position_of(self, process: Process) -> int | None:
        """Return the position of a process for ``kill_one``, or None if it is not running."""

    def terminate(self, grace_ns: int) -> Callable[[], None] | None:
        """Send SIGTERM to all programs, and SIGKILL to those that still run after ``grace_ns``."""


class Host:
    """A simulated host. ``index`` starts at 0 and gives the first address, 10.0.0.(index + 1)."""

    def __init__(self, engine: Engine, name: str, index: int) -> None:
        """Create a host that has power, but no process and no faults."""
        self.engine = engine
        self.name = name
        self.index = index
        self.address = f"10.0.{(index + 1) >> 8}.{(index + 1) & 255}"
        self.record: str | None = None  # what its name resolves to; None: its address; "": nothing
        self.up = True  # False: powered off and unreachable
        self.paused = False
        self.stalled_until = 0  # the program's event loop is blocked until then, in virtual ns
        self.blocked = False  # paused or stalled: wakeups are deferred
        self.step_ns = 0  # CPU throttling: the cost of each task wakeup
        self.stalls: Mapping[str, int] = {}  # stall duration by failpoint, in ns
        self.errors_after: dict[str, int] = {}  # by failpoint: which later disk operation fails, from 1
        self.in_service = True  # False: only the fault atlas may start the program
        self.refuses = False  # connection attempts are reset
        self.outages: list[Outage] = []  # one for each active fault of a simulated test
        self.is_restart_due = False  # the program starts as soon as no outage prevents that
        self.process: Process | None = None  # the latest main process: a member, or the service manager
        self.children: list[Process] = []  # the live processes of the service manager, oldest first
        self.service_manager: ServiceManager | None = None
        self.pid_at_boot = 1000 * (index + 1)
        self.last_pid = self.pid_at_boot
        self.has_rebooted = False  # it has lost power since it last assigned a PID
        self.start_count = 0
        self.next_port = 32_768
        self.points: dict[str, int] = {}  # the hits of each failpoint and coverage mark
        self.lines: deque[LogLine] = deque(maxlen=_MAX_LOG_LINES)  # most recent log lines of all processes
        self._deferred: dict[DeferredWakeup, None] = {}
        #: Called when an armed crash point is reached; kills the current process.
        self.on_crash_point: Callable[[Host, str], None] | None = None
        self._armed: dict[str, int] = {}  # by kind of operation: the ``count`` of ``arm`` that remains
        #: Called with the name of each rare failpoint that is hit.
        self.on_rare_point: Callable[[str], None] | None = None
        #: Called with this host's name, "send", "datagram", "receive", "write" or "sync", and the peer or "".
        self.on_io: Callable[[str, str, str], None] | None = None
        #: Called with this host's name and each failpoint or coverage mark that it hits.
        self.on_mark: Callable[[str, str], None] | None = None

    @property
    def processes(self) -> list[Process]:
        """The latest main process, even if it is dead, and its live children."""
        return [] if self.process is None else [self.process, *self.children]

    @property
    def may_start(self) -> bool:
        """Whether no outage keeps the host down or paused."""
        return all(outage is Outage.REFUSING for outage in self.outages)

    def count(self, point: str) -> None:
        """Count a hit of a failpoint or coverage mark."""
        self.points[point] = self.points.get(point, 0) + 1
        if self.on_mark is not None:
            self.on_mark(self.name, point)

    def defer(self, waiter: DeferredWakeup) -> None:
        """Defer ``waiter`` until the host is unblocked. It fires once, even if it is deferred repeatedly."""
        self._deferred[waiter] = None

    def pause(self) -> None:
        self.paused = True
        self.blocked = True

    def resume(self) -> None:
        """Unpause the host and deliver the deferred wakeups in order."""
        self.paused = False
        self._unblock(None)

    def stall(self, nanoseconds: int) -> None:
        """Simulate the current task blocking the event loop for ``nanoseconds``.

        Virtual time cannot advance inside a call, so the host runs ahead of it: its clock shows the end of
        the stall, and its messages are sent at that time.
        """
        self.blocked = True
        self.stalled_until = max(self.engine.now, self.stalled_until) + nanoseconds
        self.engine.at(self.stalled_until, self._unblock)

    def _unblock(self, _: object) -> bool:
        """Deliver the deferred wakeups, unless the host is still paused or stalled."""
        if self.paused or self.stalled_until > self.engine.now:
            return False
        self.blocked = False
        deferred = self._deferred
        self._deferred = {}
        woke = False
        for waiter in deferred:  # if one stalls the host again, the rest are deferred again
            woke = waiter.fire() or woke
        return woke

    def clear_deferred(self) -> None:
        """Discard deferred wakeups after the program has died."""
        self._deferred.clear()
        self.paused = False
        self.blocked = False
        self.stalled_until = 0

    def arm(self, operation: str, count: int) -> None:
        """Arm a crash at the ``count``-th operation of a kind from now; 1 means the next one.

        With a ``count`` of 0, no operation triggers it, and the caller calls ``fire_armed_fault`` itself.

        ``disk`` and ``network`` crash before the operation takes effect, and ``sync`` just before it
        completes. ``point`` crashes at any failpoint, and a failpoint's name only at that one. ``step``
        pauses the host before a task runs (``sim.host_os.scheduler_hook``). ``disk-error`` fails a disk
        operation with EIO or ENOSPC.
        """
        self._armed[operation] = count

    def is_armed(self, operation: str) -> bool:
        """Return whether a crash is armed for this kind of operation."""
        return operation in self._armed

    def disarm(self, operation: str | None = None) -> None:
        """Disarm the crash for one kind of operation, or all crashes if None."""
        if operation is None:
            self._armed.clear()
        else:
            self._armed.pop(operation, None)

    def reached(self, operation: str) -> None:
        """Count an operation, and crash before it takes effect if a crash is due."""
        if self.is_due(operation):
            self.fire_armed_fault(operation)

    def is_due(self, operation: str) -> bool:
        """Count an operation and return whether the armed crash is due, which also disarms it."""
        countdown = self._armed.get(operation, 0)
        if countdown == 1:
            del self._armed[operation]
            return True
        if countdown > 1:
            self._armed[operation] = countdown - 1
        return False

    def fire_armed_fault(self, operation: str) -> None:
        """Carry out the fault that ``arm`` describes for this kind of operation, usually a power cut."""
        if self.on_crash_point is not None:
            self.on_crash_point(self, operation)


class Process:
    """One execution of a program on a host. ``number`` is unique on the host, but ``pid`` can be reused."""

    world: World  # its interfaces to the host

    def __init__(self, host: Host, number: int) -> None:
        """Create a live process without handles. The creator sets ``world``."""
        self.host = host
        self.number = number
        self.pid = host.pid_at_boot
        self.name = host.name  # for people; a program's process has the name of the program
        self.fatal_signal = ""  # the name of the signal that ended this process alone, if any
        #: It was a child process, and some of its code was stopped midway by a kill or by its own exit.
        self.was_killed = False
        #: Called in order once the process is dead. The keys prevent duplicates.
        self.on_end: dict[object, Callable[[], object]] = {}
        #: Called before it ends alone, while it is alive and has its sockets. The host goes on.
        self.before_end: Callable[[], object] | None = None
        self.alive = True
        self.scope = trio.CancelScope()
        self.done = trio.Event()
        self.error: BaseException | None = None  # the exception it exited with, unless it was killed
        self.ended: int | None = None  # time of the kill in virtual ns; later operations are rolled back
        #: By increasing handle, because a set would be unordered.
        self.resources: dict[int, Resource] = {}
        self.locks: dict[str, object] = {}
        #: Active waiters. All of them must be woken when the process dies, even in shielded scopes.
        self.waiting: dict[Mortal, None] = {}
        self._handles = 0
        #: The task that owns this process's Raft core; None until a core starts.
        self.core_task: trio.lowlevel.Task | None = None
        self.delayed_tasks = 0  # those that sleep at a checkpoint (``sim.world.checkpoints``)
        self.delay_buckets: dict[str, int] = {}  # by function: when its token bucket is full, in virtual ns
        self.restarts = False  # the program is restarted if it exits with an exception
        self.in_disk_thread = False  # a job of ``Disk.offload`` is running

    def die(self) -> None:
        """Invalidate all handles and wake all waiters with ``ProcessDied``."""
        self.alive = False
        for waiter in list(self.waiting):
            waiter.die()
        while self.on_end:
            oldest = next(iter(self.on_end))
            callback = self.on_end.pop(oldest)
            callback()

    def next_handle(self) -> int:
        self._handles += 1
        return self._handles

    def take_socket(self, previous: Process, handle: int) -> int:
        """Take over a socket of another process of the host, and return its new handle."""
        new_handle = self.next_handle()
        if handle in previous.resources:
            self.resources[new_handle] = previous.resources.pop(handle)
        return new_handle

    def check(self) -> None:
        """Raise ``ProcessDied`` if the process is dead."""
        if not self.alive:
            raise ProcessDied(self.host.name)

    def disk_operation(self) -> None:
        """Check for a crash. Call this before every disk operation."""
        host = self.host
        if host._armed:
            host.reached("disk")
        if not self.alive:
            raise ProcessDied(host.name)

    def blocking_disk_operation(self, name: str) -> None:
        """As ``disk_operation``, for a call that blocks its thread for as long as the disk hangs.

        Raises:
            AssertionError: The program made the call on the event loop while its Raft core runs.
        """
        core_task = self.core_task
        is_on_event_loop = not self.in_disk_thread and CURRENT_PROCESS.get(None) is self
        if core_task is not None and is_on_event_loop and self.alive:
            # The rule applies only while the core's task runs. Startup and shutdown may block.
            is_core_running = inspect.getcoroutinestate(core_task.coro) != inspect.CORO_CLOSED
            if is_core_running:
                raise AssertionError(f"{self.host.name} called {name} on the event loop of its Raft core")
        self.disk_operation()

    def network_operation(self) -> None:
        """Check for a crash. Call this before every network operation."""
        host = self.host
        if host._armed:
            host.reached("network")
        if not self.alive:
            raise ProcessDied(host.name)


class Waiter:
    """Parks one task of a process until a simulated event. Wakeups may be spurious, so wait in a loop."""

    __slots__ = ("_process", "_task")

    def __init__(self, process: Process) -> None:
        self._process = process
        self._task: trio.lowlevel.Task | None = None

    async def wait(self) -> None:
        """Wait for ``fire``. Safe to cancel. Raise ``ProcessDied`` if the process dies."""
        self._task = trio.lowlevel.current_task()
        waiting = self._process.waiting
        waiting[self] = None
        try:
            await trio.lowlevel.wait_task_rescheduled(self._abort)
        finally:
            waiting.pop(self, None)

    def fire(self) -> bool:
        """Wake the task, or defer the wakeup if the host is blocked. Return whether a task was woken."""
        task = self._task
        if task is None:
            return False
        host = self._process.host
        if host.blocked:
            host.defer(self)
            return False
        # With the fault ``slow-cpu``, each wakeup blocks the host for a while.
        if host.step_ns:
            host.stall(host.step_ns)
        self._task = None
        trio.lowlevel.reschedule(task, NOTHING)
        return True

    def die(self) -> None:
        """Make ``wait`` raise ``ProcessDied``."""
        task = self._task
        self._task = None
        if task is not None:
            trio.lowlevel.reschedule(task, outcome.Error(ProcessDied(self._process.host.name)))

    def _abort(self, _: object) -> trio.lowlevel.Abort:
        self._task = None  # no other side effects: the order of aborts is nondeterministic
        return trio.lowlevel.Abort.SUCCEEDED
