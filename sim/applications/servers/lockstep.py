"""Run a real server in lockstep with the simulation. ``lockstep.c`` is the server's side.

Invariant: once started, the server runs only inside the methods of ``RealServer``, which return when all of
its processes wait. The processes report that themselves, so the load of the machine makes no difference.
Only one of them, or the simulator, runs at a time: it has the "turn", and passes it on through a semaphore.
During a run, call these methods inside ``escape_guard.harness``.

Both sides map ``_SharedMemory``. It holds the server's virtual clocks, and a table of its processes. An
index in that table is a *slot*. The server is *idle* while all of its processes wait.
"""

from __future__ import annotations

import _socket
import ctypes
import mmap
import os
import select
import subprocess
import time
from contextlib import ExitStack, closing, suppress
from functools import cache
from pathlib import Path
from tempfile import TemporaryFile
from typing import IO, Final, NamedTuple

from tercet.sim.common.extensions import ServerError

from ...engine.engine import SECOND
from ...host_os.isolation.watchdog import ProgramHung
from .programs import ServerKind
from .storage import DataDirectory, descriptor_path, process_options

#: Real seconds for which a server may compute without waiting.
BUSY_SECONDS = 60.0
_CRASH_CHECK_SECONDS: Final = 0.2  # between two checks whether the process with the turn still exists
_EXIT_WAIT_SECONDS: Final = 5.0
#: How many of its timers a server may wait for while it starts or shuts down.
_TIMERS_MAX: Final = 1000
_NEVER: Final = 2**63 - 1  # the deadline of a wait without a timeout
_MAIN_SLOT: Final = 0  # of the server's first process, which accepts the connections
_SHARED_BETWEEN_PROCESSES: Final = 1  # the argument ``pshared`` of ``sem_init``
_FIRST_PID: Final = 100
_LOG_CHARACTERS: Final = 2000  # that an error shows
_WAITING: Final = 1  # from ``enum state``
_RUNNABLE: Final = 2
_EXITED: Final = 3


class _ProcessEntry(ctypes.Structure):
    """The entry of one process in the shared memory. The layout is that in ``lockstep.c``."""

    _fields_ = (
        ("turn", ctypes.c_int64 * 8),  # a semaphore
        ("deadline", ctypes.c_int64),  # of its wait, on the monotonic clock
        ("state", ctypes.c_int64),
        ("pid", ctypes.c_int64),  # as the server sees it; never reused
        ("real_pid", ctypes.c_int64),
    )


class _OptionChangeEntry(ctypes.Structure):
    """An ``OptionChange`` in the shared memory. The layout is that in ``lockstep.c``."""

    _fields_ = (
        ("connection", ctypes.c_int64),
        ("level", ctypes.c_int64),
        ("option", ctypes.c_int64),
        ("value", ctypes.c_int64),
    )


class _SharedMemory(ctypes.Structure):
    """The memory that the simulator shares with the server. The layout is that in ``lockstep.c``."""

    _fields_ = (
        ("idle", ctypes.c_int64 * 8),  # a semaphore, which returns the turn to the simulator
        ("wall_ns", ctypes.c_int64),
        ("monotonic_ns", ctypes.c_int64),
        ("entropy", ctypes.c_int64),  # the state of the random generator
        ("simulator_pid", ctypes.c_int64),
        ("next_pid", ctypes.c_int64),
        ("is_stopping", ctypes.c_int64),  # the first process must kill the others and exit
        ("used_slots", ctypes.c_int64),  # how many of ``processes`` have been used
        ("running_slot", ctypes.c_int64),  # the slot that has the turn
        ("earliest_slot", ctypes.c_int64),  # while the server is idle, the slot with the next deadline
        ("address", ctypes.c_int64),  # the IPv4 address that the server sees as its own
        ("port", ctypes.c_int64),
        ("accepted_count", ctypes.c_int64),  # how many connections the server has accepted
        ("option_change_count", ctypes.c_int64),  # how many of ``option_changes`` are unread
        ("processes", _ProcessEntry * 512),
        ("option_changes", _OptionChangeEntry * 8192),
    )


class OptionChange(NamedTuple):
    """A call of ``setsockopt`` by the server, for one of the options that set TCP's timers."""

    connection: int  # the value of ``RealServer.connection_count`` after it was opened
    level: int
    option: int
    value: int


class Worker(NamedTuple):
    """The process of the server that serves a connection."""

    slot: int  # the index in ``_SharedMemory.processes``, which a later process can reuse
    pid: int  # as the server sees it


@cache
def _libc() -> ctypes.CDLL:
    return ctypes.CDLL(None)


def _is_zombie(pid: int) -> bool:
    """Return whether a real process has ended, but its parent has not reaped it."""
    try:
        status = Path(f"/proc/{pid}/stat").read_text(encoding="utf-8")
    except OSError:  # there is no such process
        return False
    # The state follows the name, which is in parentheses.
    _, _, fields_after_name = status.rpartition(") ")
    return fields_after_name.startswith("Z")


def _try_acquire(semaphore: ctypes.Array[ctypes.c_int64], timeout_seconds: float) -> bool:
    """Wait for a POSIX semaphore in real time. Return False after a timeout or an interruption."""
    deadline_ns = time.time_ns() + round(timeout_seconds * 1e9)
    seconds, nanoseconds = divmod(deadline_ns, SECOND)
    deadline = (ctypes.c_long * 2)(seconds, nanoseconds)  # a ``struct timespec``
    return bool(_libc().sem_timedwait(semaphore, deadline) == 0)


def _initialize_shared_memory(shared: _SharedMemory, seed: int, wall_ns: int) -> None:
    """Prepare the shared memory of a server that is about to start, for a run that begins at ``wall_ns``."""
    # Redis seeds its random generators with the wall time at its start. To make them depend on the run's
    # seed, the server's wall clock starts early by a fraction of a second that the seed determines.
    shared.wall_ns = wall_ns - seed % SECOND
    shared.monotonic_ns = SECOND  # the same in every run
    shared.entropy = seed
    shared.simulator_pid = os.getpid()
    shared.next_pid = _FIRST_PID
    # The simulator and the server take turns: the simulator waits on ``idle``, and the server on ``turn``.
    # A new server already has the turn, so both semaphores start at 0.
    initial_value = 0
    _libc().sem_init(shared.idle, _SHARED_BETWEEN_PROCESSES, initial_value)
    _libc().sem_init(shared.processes[_MAIN_SLOT].turn, _SHARED_BETWEEN_PROCESSES, initial_value)


class RealServer:
    """A private server.

    Its methods raise ``ServerError`` if it exits, and ``ProgramHung`` if it stays busy for ``BUSY_SECONDS``.
    Only ``stop`` may follow either.
    """

    def __init__(self, name: str, kind: ServerKind, data: DataDirectory) -> None:
        """Describe the server of the host ``name``. No process exists before ``start``."""
        self.name = name  # of its host
        self.kind = kind
        self._data = data
        #: How many connections ``connect`` has opened. The server accepts them in the same order.
        self.connection_count = 0
        #: Releases what ``start`` has acquired.
        self._resources = ExitStack()
        #: All processes of the server wait, so the simulator has the turn. This stays False if a method
        #: raises while the server runs.
        self._is_idle = False
        #: The server still has the turn with which it was started.
        self._is_starting = False
        #: How far the server's monotonic clock is ahead of its host's, in ns. The server's start advances
        #: only its own clock.
        self._monotonic_offset_ns = 0
        # ``start`` sets the remaining attributes.
        self._shared: _SharedMemory  # the memory that the server also maps
        self._main_process: subprocess.Popen[bytes]  # the server's first process, which starts the others
        self._all_exited_pipe: int  # becomes readable when all of the server's processes have exited
        self._socket_path: str  # of its Unix socket

    def start(self, library: Path, seed: int, wall_ns: int) -> None:
        """Start the server from its initial data. Call ``stop`` afterwards, even if this raises.

        Only the first start with this data directory waits until the server is ready. Later, the server boots
        in parallel with the run, and the first use waits for it. Linux kills the server when the calling
        thread ends, because ``lockstep.c`` sets PR_SET_PDEATHSIG.

        Args:
            library: The compiled ``lockstep.c``, which is loaded into the server.
            seed: Determines the server's random numbers. It has at most 63 bits.
            wall_ns: The virtual time at which the run begins, since the Unix epoch.
        """
        # Every start leaves a log file behind.
        is_first_start = not self._data.log.exists()
        self._data.restore()
        # A path through a descriptor is short enough for a Unix socket, and works for a server that runs as
        # another user.
        directory = os.open(self._data.path, os.O_RDONLY)
        self._resources.callback(os.close, directory)
        self._socket_path = f"{descriptor_path(directory)}/{self.kind.socket_name}"
        # The server inherits the descriptors of both files, and maps the temporary one as shared memory.
        with TemporaryFile() as memory, library.open("rb") as code:
            self._map_shared_memory(memory)
            _initialize_shared_memory(self._shared, seed, wall_ns)
            self._spawn(directory, library=code.fileno(), memory=memory.fileno())
        self._resources.callback(self._kill)
        self._is_starting = True
        if is_first_start:  # an unsuitable installation must fail before the run
            self._finish_starting()

    def _map_shared_memory(self, file: IO[bytes]) -> None:
        """Give an empty file the size of ``_SharedMemory``, and map it as ``_shared`` until ``stop``."""
        file.truncate(ctypes.sizeof(_SharedMemory))
        self._shared = _SharedMemory.from_buffer(mmap.mmap(file.fileno(), 0))
        # The map keeps a descriptor open until it is freed, which happens when this attribute is deleted.
        self._resources.callback(delattr, self, "_shared")

    def _finish_starting(self) -> None:
        """If the server is still starting, run it until it is ready for connections.

        Whenever it sleeps meanwhile, its clock jumps to the end of that sleep. This takes no time in the run.
        """
        if not self._is_starting:
            return
        self._is_starting = False
        self._wait_until_idle()  # the server has had the turn since ``start``
        for _ in range(_TIMERS_MAX):
            self._require_alive()
            if self.kind.is_ready(self._data.path):
                # Starting has advanced the server's monotonic clock, but not the host's. This offset keeps
                # ``set_clocks`` from turning the server's clock back.
                self._monotonic_offset_ns = self._shared.monotonic_ns
                return
            self._skip_to_next_timer()
        raise self._error_with_log("does not finish starting")

    def _spawn(self, directory: int, library: int, memory: int) -> None:
        """Start the server's first process, which inherits the three descriptors.

        Args:
            directory: The descriptor of its data directory.
            library: The descriptor of the compiled ``lockstep.c``.
            memory: The descriptor of the file that it must map as shared memory.
        """
        command = self.kind.start_command(descriptor_path(directory))
        # Nothing is written to this pipe. Only the server's processes keep its other end open, so it becomes
        # readable when the last of them has exited.
        self._all_exited_pipe, other_end = os.pipe()
        self._resources.callback(os.close, self._all_exited_pipe)
        # The linker loads our library into the server, and the library finds the shared memory.
        options = process_options(LD_PRELOAD=descriptor_path(library), TERCET_LOCKSTEP=str(memory))
        with open(other_end, "wb"), self._data.log.open("wb") as log:
            try:
                self._main_process = subprocess.Popen(
                    command,
                    cwd="/",
                    stdout=log,
                    stderr=log,
                    pass_fds=(directory, library, memory, other_end),
                    start_new_session=True,  # Ctrl-C must not end it before the run
                    **options,
                )
            except OSError as error:
                raise ServerError(f"cannot run {command[0]}: {error}") from None

    def stop(self) -> None:
        """Kill the server, if it runs."""
        self._resources.close()

    def save(self) -> None:
        """Shut the server down, and make its data the initial data. Open transactions are rolled back."""
        self._finish_starting()
        self._request_shutdown()
        self._run_until_exit()
        exit_status = self._main_process.wait(BUSY_SECONDS)
        if exit_status:
            raise self._error_with_log("has failed to save its data")
        self._data.save()

    def _request_shutdown(self) -> None:
        """Request a shutdown of the server, and let it run so that it notices."""
        if self.kind.shutdown_signal is not None:  # PostgreSQL needs a signal
            self._main_process.send_signal(self.kind.shutdown_signal)
            self._give_turn(_MAIN_SLOT)
            return
        # Redis needs a request from a client.
        connection, _ = self.connect()
        with closing(connection):
            connection.send(self.kind.shutdown_request)
            self._give_turn(_MAIN_SLOT)

    def _run_until_exit(self) -> None:
        """Run a server that is shutting down until its first process has exited."""
        # The server may sleep while it shuts down, and its clock does not advance by itself. So move the
        # clock to the end of each sleep, and give up if there are too many of them.
        for _ in range(_TIMERS_MAX):
            if self._has_announced_exit():
                return
            self._skip_to_next_timer()
        raise self._error_with_log("does not shut down")

    def connect(self, address: str = "127.0.0.1") -> tuple[_socket.socket, Worker]:
        """Open a real connection to the server, and let the server accept it.

        Args:
            address: The IPv4 address to which the simulated client has connected.

        Returns:
            Our end of the connection, which is non-blocking, and the process of the server that serves it.
        """
        self._finish_starting()
        connection = _socket.socket(_socket.AF_UNIX, _socket.SOCK_STREAM)
        try:
            connection.setblocking(False)
            connection.connect(self._socket_path)
            self.connection_count += 1
            # ``lockstep.c`` returns these two when the server calls ``getsockname`` on a connection.
            self._shared.address = int.from_bytes(_socket.inet_aton(address))
            self._shared.port = self.kind.port
            # A server such as PostgreSQL forks for each connection, and the child will get the next PID. If
            # the server does not fork, ``_find_worker`` returns its first process instead.
            child_pid = self._shared.next_pid
            self._give_turn(_MAIN_SLOT)  # let the first process run, which accepts the connection
            self._require_alive()
        except BaseException:
            connection.close()
            raise
        return connection, self._find_worker(child_pid)

    def _find_worker(self, child_pid: int) -> Worker:
        """Return the server's process with this PID, or its first process if the server has not forked."""
        processes = self._shared.processes
        for slot in range(self._shared.used_slots):
            if processes[slot].pid == child_pid:
                return Worker(slot, child_pid)
        return Worker(_MAIN_SLOT, processes[_MAIN_SLOT].pid)

    def take_option_changes(self) -> list[OptionChange]:
        """Return the socket options that the server has set since the previous call."""
        unread = self._shared.option_changes[: self._shared.option_change_count]
        self._shared.option_change_count = 0
        return [OptionChange(entry.connection, entry.level, entry.option, entry.value) for entry in unread]

    def wake(self, worker: Worker) -> None:
        """Let the server react to a change of the worker's connection."""
        process = self._shared.processes[worker.slot]
        # The worker may have exited, and another process may have its slot by now.
        if process.pid == worker.pid and process.state == _WAITING:
            self._give_turn(worker.slot)
            self._require_alive()

    def set_clocks(self, wall_ns: int, monotonic_ns: int) -> None:
        """Set the clocks to those of the host, and let the server handle the timers that are due."""
        self._finish_starting()
        shared = self._shared
        shared.wall_ns = wall_ns
        # The server's monotonic clock is ahead of the host's by the time that the server took to start.
        shared.monotonic_ns = monotonic_ns + self._monotonic_offset_ns
        # Waking the process with the earliest deadline is enough: when it waits again, it wakes the next
        # process that is due.
        if shared.processes[shared.earliest_slot].deadline <= shared.monotonic_ns:
            self._give_turn(shared.earliest_slot)
            self._require_alive()

    def next_timer_ns(self) -> int | None:
        """Return the time from the latest ``set_clocks`` to the next timer, or None if there is none."""
        deadline: int = self._shared.processes[self._shared.earliest_slot].deadline
        return None if deadline == _NEVER else deadline - int(self._shared.monotonic_ns)

    def _skip_to_next_timer(self) -> None:
        """Advance the server's monotonic clock to its next timer, if it has one, and let the server run."""
        delay_ns = self.next_timer_ns()
        if delay_ns is not None:
            self._shared.monotonic_ns += delay_ns
        # Wake the process with the earliest deadline. It passes the turn on to all others that are due.
        self._give_turn(self._shared.earliest_slot)

    def _give_turn(self, slot: int) -> None:
        """Let the process in a slot run, and return when all processes of the server wait again."""
        self._is_idle = False
        self._shared.running_slot = slot
        _libc().sem_post(self._shared.processes[slot].turn)
        self._wait_until_idle()

    def _wait_until_idle(self) -> None:
        """Block until the server returns the turn through the semaphore ``idle``.

        A process that crashes cannot return the turn. So this waits in short intervals of real time, and
        checks for a crash after each.
        """
        for _ in range(round(BUSY_SECONDS / _CRASH_CHECK_SECONDS)):
            if _try_acquire(self._shared.idle, timeout_seconds=_CRASH_CHECK_SECONDS):
                self._is_idle = True
                return
            if self._has_crashed():
                raise self._error_with_log("has crashed")
        raise ProgramHung(
            f"{self.kind.title} on {self.name} has been busy for {BUSY_SECONDS:g} s of real time. Computing"
            " takes no virtual time, so no timeout can end a statement or script that never waits"
        )

    def _has_crashed(self) -> bool:
        """Return whether the server's first process, or the process that has the turn, has crashed.

        A process announces an orderly exit in the shared memory. It has crashed if it has ended without that.
        """
        main_has_ended = self._main_process.poll() is not None
        if main_has_ended:
            return not self._has_announced_exit()
        # Only the process with the turn can run. If it has ended, its parent cannot have run to reap it, so
        # it is still a zombie.
        running = self._shared.processes[self._shared.running_slot]
        if not _is_zombie(running.real_pid):
            return False
        return running.state in (_WAITING, _RUNNABLE)  # an orderly exit would have set another state

    def _has_announced_exit(self) -> bool:
        """Return whether the server's first process has exited in an orderly way, or is about to."""
        return bool(self._shared.processes[_MAIN_SLOT].state == _EXITED)

    def _require_alive(self) -> None:
        if self._has_announced_exit():
            raise self._error_with_log("has exited")

    def _error_with_log(self, problem: str) -> ServerError:
        """Return an error about the server that includes the end of its log."""
        log = self._data.log.read_text(encoding="utf-8", errors="replace")
        output = log[-_LOG_CHARACTERS:].strip()
        message = f"{self.kind.title} on {self.name} {problem}"
        return ServerError(f"{message}. Its output:\n{output}" if output else message)

    def _kill(self) -> None:
        """End all processes of the server, whatever state it is in."""
        # A server that is still starting cannot exit on request. If it fails to start, it is killed below.
        with suppress(ServerError, ProgramHung):
            self._finish_starting()
        is_idle_and_alive = self._is_idle and self._main_process.poll() is None
        if is_idle_and_alive:
            self._request_exit()
        # This ends a server that was busy or has not reacted. Linux then kills its children too, because
        # ``lockstep.c`` sets PR_SET_PDEATHSIG in each of them.
        self._main_process.kill()
        self._main_process.wait()

    def _request_exit(self) -> None:
        """Make an idle server's first process kill and reap the others, and wait a while for all to exit.

        If the first process were simply killed, its children could remain as zombies, because PID 1 of a
        container may not reap them.
        """
        # Wake the first process. Our library in it sees this flag, and does the rest.
        self._shared.is_stopping = True
        _libc().sem_post(self._shared.processes[_MAIN_SLOT].turn)
        # Wait for the pipe. ``Popen.wait`` with a timeout would poll, and so notice the exit later.
        exit_event = select.poll()
        exit_event.register(self._all_exited_pipe, select.POLLIN)
        exit_event.poll(_EXIT_WAIT_SECONDS * 1000)
