"""Keep C code away from real files, sockets and processes, with a seccomp filter (see seccomp(2)).

The filter applies to the thread that installs it, and to the threads that this one starts. It cannot be
removed, so each run has a thread of its own (``loop_thread``). It passes the calls that could change
something to the ``supervisor``, which blocks and reports them. Reading is not restricted.

The simulator reaches the real system inside ``escape_guard.harness``, and ``Barrier.allow`` opens a path or
an address to all code of a run.

An *escape* is an attempt to reach the real system, which fails the run.
"""

from __future__ import annotations

import _socket  # a test may have replaced the names in ``socket`` and ``subprocess``
import ctypes
import logging
import mmap
import os
import re
import select
import struct
import sys
import threading
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import cache, partial
from os import fstat as _real_fstat
from os import getpid as _real_getpid
from subprocess import DEVNULL, Popen, TimeoutExpired
from tempfile import TemporaryFile
from types import FrameType
from typing import Any, Final, NamedTuple

from tercet.net.common.python_command import python_command

from ...engine import escape_guard
from ...engine.origins import is_infrastructure, is_internal
from ...engine.seeds import current_run_loop
from ..kernel import FIRST_DESCRIPTOR, Kernel
from ..native_threads import REMEDY, is_known_native_thread
from . import supervisor
from .supervisor import SIMULATED_DESCRIPTOR, WRITE_FLAGS, Call, Report, SharedMemory, calls_by_number

#: What the summary of a search lists as trusted if the system has no barrier.
UNGUARDED: Final = "that C code changes no real file and reaches no real address"


class _Architecture(NamedTuple):
    """The constants of Linux that differ between CPU architectures."""

    audit_id: int  # from linux/audit.h
    seccomp_call_number: int


_ARCHITECTURES: Final = {"x86_64": _Architecture(0xC000003E, 317), "aarch64": _Architecture(0xC00000B7, 277)}
#: From this version, a listener reports that the last thread with its filter has ended.
_LINUX_VERSION_MIN: Final = (5, 9)
_START_TIMEOUT_SECONDS: Final = 30.0
_GREETING_BYTES_MAX: Final = 16

# Classic BPF, and the layout of ``struct seccomp_data``
_LOAD: Final = 0x20
_JUMP_IF_EQUAL: Final = 0x15
_JUMP_IF_AT_LEAST: Final = 0x35
_JUMP_IF_ANY_BIT: Final = 0x45
_RETURN: Final = 0x06
_NUMBER_OFFSET: Final = 0
_ARCHITECTURE_OFFSET: Final = 4
_ARGUMENTS_OFFSET: Final = 16
_ARGUMENT_BYTES: Final = 8


class _Instruction(NamedTuple):
    """An instruction of classic BPF, as in ``struct sock_filter``."""

    code: int
    value: int  # the offset to load from, the value to compare with, or the result to return
    skip_if_true: int = 0  # for a jump, the number of instructions
    skip_if_false: int = 0


class _CallRange(NamedTuple):
    """Consecutive system call numbers that have the same rule. It ends where the next range starts."""

    first_number: int
    rule: list[_Instruction]


_INSTRUCTION_FORMAT: Final = struct.Struct("HBBI")
_ALLOW: Final = _Instruction(_RETURN, 0x7FFF0000)  # SECCOMP_RET_ALLOW
_NOTIFY: Final = _Instruction(_RETURN, 0x7FC00000)  # SECCOMP_RET_USER_NOTIF: the supervisor decides
_FAIL_WITH_ENOSYS: Final = _Instruction(_RETURN, 0x00050000 | 38)  # SECCOMP_RET_ERRNO

_CLONE3_CALL_NUMBER: Final = 435
_CLONE_THREAD: Final = 0x10000
_MAP_SHARED: Final = 1
_MMAP_FLAGS_POSITION: Final = 3
_FIRST_NONSTANDARD_DESCRIPTOR: Final = 3  # after stdin, stdout and stderr
_PR_SET_NO_NEW_PRIVS: Final = 38
_SET_MODE_FILTER: Final = 1
#: SECCOMP_FILTER_FLAG_NEW_LISTENER, and SPEC_ALLOW, without which older kernels slow the thread down.
_FILTER_FLAGS: Final = 8 | 4

_PROCESS_STARTING_CALLS: Final = ("fork", "vfork", "clone", "execve", "execveat")
_SOCKET_CALLS: Final = ("connect", "bind", "sendto")  # the others have a socket as their subject
_FILE_WRITES: Final = ("write", "writev", "pwrite", "pwritev", "pwritev2", "ftruncate", "mmap")
_DNS_PORT_SUFFIX: Final = ":53"
_POSTGRESQL_ADDRESS_SUFFIXES: Final = (":5432", ".s.PGSQL.5432")  # of its TCP port and its Unix socket


def _test_argument(
    position: int, comparison: int, value: int, *, if_true: _Instruction, if_false: _Instruction
) -> list[_Instruction]:
    """Return BPF code that compares a system call's argument with ``value``, and returns one of two results.

    Args:
        position: The index of the argument, from 0.
        comparison: One of the ``_JUMP_IF`` codes.
        if_true: The instruction that ends the filter if the comparison holds, such as ``_ALLOW``.
        if_false: The instruction that ends it otherwise.
    """
    return [
        _Instruction(_LOAD, _ARGUMENTS_OFFSET + _ARGUMENT_BYTES * position),
        # If the comparison holds, the next instruction runs. Otherwise the jump skips it.
        _Instruction(comparison, value, skip_if_false=1),
        if_true,
        if_false,
    ]


def _rule_for_call(call: Call, channel: int) -> list[_Instruction]:
    """Return BPF code that allows a call's frequent, harmless uses, and passes the others to the supervisor.

    Args:
        channel: The descriptor of the socket that is connected to the supervisor.
    """
    notify_if = partial(_test_argument, if_true=_NOTIFY, if_false=_ALLOW)
    allow_if = partial(_test_argument, if_true=_ALLOW, if_false=_NOTIFY)
    if call.name in ("open", "openat"):  # allow reading; the flags follow the path
        return notify_if(position=call.subject_position + 1, comparison=_JUMP_IF_ANY_BIT, value=WRITE_FLAGS)
    if call.name in ("write", "writev"):  # allow the standard streams
        return notify_if(position=0, comparison=_JUMP_IF_AT_LEAST, value=_FIRST_NONSTANDARD_DESCRIPTOR)
    if call.name == "fcntl":  # allow real descriptors, which are lower than the simulated ones
        return notify_if(position=0, comparison=_JUMP_IF_AT_LEAST, value=FIRST_DESCRIPTOR)
    if call.name == "mmap":  # allow private mappings
        return notify_if(position=_MMAP_FLAGS_POSITION, comparison=_JUMP_IF_ANY_BIT, value=_MAP_SHARED)
    if call.name == "clone":  # allow new threads
        return allow_if(position=0, comparison=_JUMP_IF_ANY_BIT, value=_CLONE_THREAD)
    # Allow ``sendmsg`` on the socket to the supervisor. The thread uses it to send the filter's listener, and
    # the supervisor cannot respond to any call before it has received that listener.
    if call.name == "sendmsg":
        return allow_if(position=0, comparison=_JUMP_IF_EQUAL, value=channel)
    return [_NOTIFY]


def _binary_search_for_rule(ranges: list[_CallRange]) -> list[_Instruction]:
    """Return BPF code that finds the range of the loaded call number by binary search, and runs its rule.

    The preceding BPF code must have loaded the number. When a filter is installed, Linux evaluates it once
    for every system call number, to cache which calls are always allowed. Each run installs a filter, so a
    linear search would slow down the start of each run.
    """
    if len(ranges) == 1:
        return ranges[0].rule
    middle = len(ranges) // 2
    lower_half = _binary_search_for_rule(ranges[:middle])
    upper_half = _binary_search_for_rule(ranges[middle:])
    jump = _Instruction(_JUMP_IF_AT_LEAST, ranges[middle].first_number, skip_if_true=len(lower_half))
    return [jump, *lower_half, *upper_half]


def _compile_filter(architecture: _Architecture, channel: int) -> bytes:
    """Return the seccomp filter, as the array of ``struct sock_filter`` that Linux takes.

    Args:
        channel: The descriptor of the socket that is connected to the supervisor.
    """
    rules = {number: _rule_for_call(call, channel) for number, call in calls_by_number().items()}
    # The filter distinguishes a new thread from a new process by the flags of the call. ``clone3`` passes its
    # flags in memory, which a filter cannot read. If the call fails with ENOSYS, glibc falls back to
    # ``clone``, which passes them in a register.
    rules[_CLONE3_CALL_NUMBER] = [_FAIL_WITH_ENOSYS]
    program = [
        # The rules know only this architecture's call numbers. A call that uses the convention of another
        # one, such as 32-bit x86, has a different number and is allowed unchecked.
        _Instruction(_LOAD, _ARCHITECTURE_OFFSET),
        _Instruction(_JUMP_IF_EQUAL, architecture.audit_id, skip_if_true=1),
        _ALLOW,
        # Load the number of the system call, and run the rule for it.
        _Instruction(_LOAD, _NUMBER_OFFSET),
        *_binary_search_for_rule(_merge_into_ranges(rules)),
    ]
    return b"".join(
        _INSTRUCTION_FORMAT.pack(step.code, step.skip_if_true, step.skip_if_false, step.value)
        for step in program
    )


def _merge_into_ranges(rules: dict[int, list[_Instruction]]) -> list[_CallRange]:
    """Divide all system call numbers into ranges with the same rule, so that the filter has fewer cases.

    Args:
        rules: The BPF code for each restricted call, by its number. All other calls are allowed.
    """
    ranges: list[_CallRange] = []
    first_higher_number = max(rules) + 1  # starts the last range, which allows all higher numbers
    for number in range(first_higher_number + 1):
        rule = rules.get(number, [_ALLOW])
        if not ranges or ranges[-1].rule != rule:
            ranges.append(_CallRange(number, rule))
    return ranges


def _start_supervisor(channel: int, shared: int) -> None:
    """Start the supervisor process, with access to this process's descriptors and memory.

    Args:
        channel: The descriptor of the supervisor's end of a socket pair.
        shared: The descriptor of the file that holds the ``SharedMemory`` structure.
    """
    with ExitStack() as stack:
        # We open these for the supervisor, which would need the permission to trace us to do so itself.
        process = os.open("/proc/self", os.O_RDONLY)
        stack.callback(os.close, process)
        memory = os.open("/proc/self/mem", os.O_RDONLY)
        stack.callback(os.close, memory)
        descriptors = (channel, process, memory, shared)
        # The supervisor reads this variable to learn which thread may use the real system at the moment.
        exemption_address = ctypes.addressof(escape_guard.exempt_thread)
        arguments = [*descriptors, exemption_address]
        if _can_fork_supervisor():
            _fork_supervisor(descriptors, arguments)
        else:
            _spawn_supervisor(descriptors, arguments)


def _can_fork_supervisor() -> bool:
    """Return whether this process is safe to fork: Tercet has started it for one run, and it has one thread.

    A lock that another thread holds would stay locked forever in the child.
    """
    return Kernel.is_single_run_process and threading.active_count() == 1


def _spawn_supervisor(descriptors: tuple[int, ...], arguments: list[int]) -> None:
    """Start the supervisor in a new interpreter, which inherits ``descriptors`` and gets ``arguments``."""
    # The supervisor needs only the standard library. The options -I and -S make Python ignore its environment
    # variables and all installed packages.
    launcher = Popen(
        python_command("-I", "-S", supervisor.__file__, *map(str, arguments)),
        stdin=DEVNULL,
        stdout=DEVNULL,
        stderr=DEVNULL,
        cwd="/",
        pass_fds=descriptors,
        start_new_session=True,  # Ctrl-C must not end it before the run
    )
    launcher.wait(_START_TIMEOUT_SECONDS)  # it forks the supervisor, and exits at once


def _fork_supervisor(descriptors: tuple[int, ...], arguments: list[int]) -> None:
    """Start the supervisor as a fork of this process, which is faster than starting a new interpreter.

    The caller must be the only thread of a process that Tercet has started for a single run.

    Args:
        descriptors: Those that the supervisor needs.
        arguments: For ``_Supervisor``.
    """
    is_parent = os.fork() != 0
    if is_parent:
        return
    try:
        _close_descriptors_except(descriptors)
        supervisor._Supervisor(*arguments).serve()
    finally:
        os._exit(0)  # the child must never return into the parent's code, or run its exit handlers


def _close_descriptors_except(kept: tuple[int, ...]) -> None:
    """Close all descriptors of this process, except the standard streams and ``kept``."""
    first_to_close = _FIRST_NONSTANDARD_DESCRIPTOR
    for descriptor in sorted(kept):
        os.closerange(first_to_close, descriptor)
        first_to_close = descriptor + 1
    os.closerange(first_to_close, os.sysconf("SC_OPEN_MAX"))


def _start_and_connect() -> tuple[int, SharedMemory]:
    """Start the supervisor, and wait until it is ready. Raise ``OSError`` if it fails to start.

    Returns:
        The descriptor of a socket that is connected to it, and the memory that is shared with it.
    """
    channel, other_end = _socket.socketpair(_socket.AF_UNIX, _socket.SOCK_SEQPACKET)
    with closing(channel):
        with closing(other_end), TemporaryFile() as file:
            file.truncate(ctypes.sizeof(SharedMemory))
            shared = SharedMemory.from_buffer(mmap.mmap(file.fileno(), ctypes.sizeof(SharedMemory)))
            _start_supervisor(other_end.fileno(), file.fileno())
        # The supervisor sends a greeting once it is ready. If it fails first, we read the end of the stream,
        # because our copy of its end is closed.
        channel.settimeout(_START_TIMEOUT_SECONDS)
        greeting = channel.recv(_GREETING_BYTES_MAX)
        if not greeting:
            raise ConnectionError("the supervisor has exited")
        channel.settimeout(None)
        return channel.detach(), shared  # once it is detached, ``closing`` leaves the descriptor open


class _Connection:
    """The connection to a supervisor process, which ends with this process.

    Creating it starts the supervisor, and raises ``OSError`` if that fails.
    """

    def __init__(self, architecture: _Architecture) -> None:
        """Start the supervisor, and compile the filter that each run will install."""
        self._architecture = architecture
        #: For ``prctl`` and ``syscall``, which Python lacks.
        self._libc = ctypes.CDLL(None)
        #: How many runs have installed a filter. This is also the number of the latest run.
        self.run_count = 0
        descriptor, shared = _start_and_connect()
        #: The memory that both processes read and write.
        self.shared = shared
        #: This end of the socket to the supervisor. A socket object would warn at exit that it is still open.
        self._descriptor = descriptor
        #: Distinguishes that socket from a file that gets its number after a test has closed it.
        self._socket_status = os.fstat(descriptor)
        #: Reports an event once the supervisor has exited, because it sends nothing after its greeting.
        self._exit_poller = select.poll()
        self._exit_poller.register(descriptor, select.POLLIN)

        code = _compile_filter(architecture, descriptor)
        #: The filter's instructions, to which ``_filter_program`` points.
        self._filter_code = ctypes.create_string_buffer(code)
        instruction_count = len(code) // _INSTRUCTION_FORMAT.size
        #: The filter as a ``struct sock_fprog``.
        self._filter_program = struct.pack("HP", instruction_count, ctypes.addressof(self._filter_code))

    def is_alive(self) -> bool:
        """Return whether the supervisor still runs, and the test has not closed its descriptor."""
        try:
            # If the test has closed the descriptor, another file may have got the same number.
            is_open = os.path.samestat(_real_fstat(self._descriptor), self._socket_status)
        except OSError:
            return False
        # The supervisor sends nothing after its greeting, so any event means that it has exited.
        return is_open and not self._exit_poller.poll(0)

    def confine_this_thread(self) -> bool:
        """Install the seccomp filter in the calling thread, and let the supervisor decide about its calls.

        Returns:
            False if the kernel rejects the filter, as it does in some containers.
        """
        # Without no_new_privs, only a privileged process may install a filter. The zeros are unused.
        prctl_arguments = (_PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0)
        self._libc.prctl(*map(ctypes.c_long, prctl_arguments))
        # glibc has no wrapper for seccomp(2). With these flags, the call returns the listener: a descriptor
        # on which Linux delivers the calls that the filter does not allow by itself.
        syscall_arguments = (self._architecture.seccomp_call_number, _SET_MODE_FILTER, _FILTER_FLAGS)
        listener = self._libc.syscall(*map(ctypes.c_long, syscall_arguments), self._filter_program)
        if listener < 0:
            return False
        self.run_count += 1
        self._send_listener(listener)
        return True

    def _send_listener(self, listener: int) -> None:
        """Send the new run's number and ``listener`` to the supervisor, and close our copy of the latter."""
        channel = _socket.socket(_socket.AF_UNIX, _socket.SOCK_SEQPACKET, proto=0, fileno=self._descriptor)
        try:
            # SCM_RIGHTS gives the supervisor its own copy of the descriptor.
            rights = (_socket.SOL_SOCKET, _socket.SCM_RIGHTS, struct.pack("i", listener))
            channel.sendmsg([str(self.run_count).encode()], [rights])
        finally:
            channel.detach()  # the socket object has only borrowed our descriptor, which later runs need
            os.close(listener)


@cache
def _connect(pid: int) -> _Connection | None:
    """Start a supervisor for this process, and return the connection, or None if that is not possible.

    Args:
        pid: The ID of this process. It is the key of the cache, so that a forked child gets its own.
    """
    if not _is_platform_supported():
        return None
    # If the supervisor cannot start, for example in a restricted container, runs go on without a barrier.
    with suppress(OSError, TimeoutExpired):
        # If /proc belongs to another PID namespace, the supervisor could not find our threads in it.
        if os.readlink("/proc/self") == str(pid):
            return _Connection(_ARCHITECTURES[os.uname().machine])
    return None


def _is_platform_supported() -> bool:
    """Return whether this is a recent 64-bit Linux, on a CPU whose system call numbers the filter knows."""
    is_64_bit = sys.maxsize >= 2**32
    if sys.platform != "linux" or not is_64_bit or os.uname().machine not in _ARCHITECTURES:
        return False
    release_numbers = re.findall(r"\d+", os.uname().release)
    linux_version = tuple(int(number) for number in release_numbers[:2])
    return linux_version >= _LINUX_VERSION_MIN


def supervisor_connection() -> _Connection | None:
    """Return this process's connection to the supervisor, and start the supervisor if none is running.

    The result is None if the system does not support the barrier.
    """
    pid = _real_getpid()  # the test may have mocked ``os.getpid``
    connection = _connect(pid)
    if connection is not None and not connection.is_alive():
        # The supervisor has died, or a test has closed its descriptor. Start a new one.
        _connect.cache_clear()
        connection = _connect(pid)
    return connection


class Barrier:
    """Blocks the system calls of one run that would change something real, and reports them as escapes.

    Create it before anything is simulated.
    """

    def __init__(self, kernel: Kernel) -> None:
        self._kernel = kernel
        #: None if the system has no barrier.
        self._connection = supervisor_connection()
        #: ``blocking_calls`` has begun. Until then, the shared memory has the reports of an earlier run.
        self._has_started = False

    def confine_this_thread(self) -> None:
        """Let the supervisor check the system calls of this thread, and of all threads that it starts.

        This cannot be undone. If the system does not support it, the run goes on without a barrier, and the
        summary of a search says so.
        """
        is_confined = self._connection is not None and self._connection.confine_this_thread()
        if not is_confined:
            self._connection = None
            self._kernel.untested_assumptions.add(UNGUARDED)

    @contextmanager
    def blocking_calls(self) -> Iterator[None]:
        """Make the supervisor block the system calls that change the real system, in the body.

        This affects the threads that have the filter. Outside the body, the supervisor lets all their calls
        proceed. The caller must be a Trio task, because this also allows the socket that wakes Trio's loop.
        """
        if self._connection is None:  # this system has no barrier
            yield
            return
        # One supervisor serves all runs, so clear what the previous one has left in the shared memory.
        shared = self._connection.shared
        shared.allowed_prefixes = b""
        shared.reports_written = 0
        shared.reports_read = 0
        self._allow_test_runner()
        shared.current_run = self._connection.run_count  # from now on, the supervisor blocks calls
        self._has_started = True
        try:
            yield
        finally:
            shared.current_run = supervisor.NO_RUN

    def _allow_test_runner(self) -> None:
        """Allow the real socket and files that Trio and pytest need during a run."""
        # Other threads wake Trio's loop through a real socket. It is allowed by the name that /proc gives it.
        loop: Any = current_run_loop()
        wakeup_descriptor = loop.entry_queue.wakeup.write_sock.fileno()
        self.allow(f"socket:[{_real_fstat(wakeup_descriptor).st_ino}]")
        # The program's log records must still reach the real file of pytest's option --log-file.
        for handler in logging.root.handlers:
            if isinstance(handler, logging.FileHandler) and is_infrastructure(type(handler).__module__):
                self.allow(os.path.realpath(handler.baseFilename))

    def allow(self, prefix: str) -> None:
        """Let all code use the real paths or addresses that begin with ``prefix``, until the run ends.

        Args:
            prefix: An absolute path without symbolic links, or an address such as "127.0.0.1:5432".
        """
        if self._connection is not None:
            self._connection.shared.allowed_prefixes += os.fsencode(prefix) + b"\n"

    def record_escapes(self) -> None:
        """Add a message for each newly blocked system call to ``engine.escapes``, which fails the run.

        Call this often, from a thread outside the run. The supervisor delays a blocked call until then, so
        that the stack of the calling thread still shows where the call comes from.
        """
        if self._connection is None or not self._has_started:
            return
        shared = self._connection.shared
        while shared.reports_read < shared.reports_written:
            report = shared.reports[shared.reports_read]
            self._kernel.sim.engine.escapes.append(_describe_blocked_call(report))
            shared.reports_read += 1  # the supervisor now lets the blocked thread continue

    def finish(self) -> None:
        """After the run, record the last blocked calls. Also fail the run if the supervisor has died."""
        self.record_escapes()
        if self._connection is not None and not self._connection.is_alive():
            self._kernel.sim.engine.escapes.append(
                "the process that checks the system calls of C code has ended, so they failed with ENOSYS"
            )


def _describe_blocked_call(report: Report) -> str:
    """Return the error message for a system call that the supervisor has blocked."""
    call = report.call.decode()
    subject = os.fsdecode(report.subject)  # the path or address, or ""
    call_text = f"{call}({subject!r})" if subject else call
    caller = _describe_caller(report.thread, is_waiting=report.is_waiting)
    reason = _reason_for_blocking(call, subject)
    if subject == SIMULATED_DESCRIPTOR and is_known_native_thread(report.thread):
        reason = f"a thread that C code has started cannot use a simulated file, pipe or socket. {REMEDY}"
    return f"the system call {call_text} from {caller} was blocked: {reason}"


def _describe_caller(native_id: int, *, is_waiting: bool) -> str:
    """Return the place in the code from which a thread has made a blocked system call, for a message.

    Args:
        native_id: The thread's ID in Linux, which differs from its ``ident`` in Python.
        is_waiting: Whether the thread is still in the call. The supervisor delays the call briefly so that we
            can read the stack. But if the thread holds the GIL, this function cannot run until that delay
            has ended, and the thread's current line is then only near the call.
    """
    frame = _current_frame_of(native_id)
    if frame is None:
        return "C code"
    location = escape_guard.describe_callers(frame)  # "module:line", or "?" if it is unknown
    if is_waiting:
        return location
    # The thread has moved on since the call.
    module = location.partition(":")[0]
    if module == "?" or is_internal(module):
        return "C code"
    return f"C code near {location}"


def _current_frame_of(native_id: int) -> FrameType | None:
    """Return the innermost frame of the thread with this ID in Linux, or None if Python does not know it."""
    for ident, frame in sys._current_frames().items():
        thread = threading._active.get(ident)  # type: ignore[attr-defined]
        if thread is not None and thread.native_id == native_id:
            return frame
    return None


def _reason_for_blocking(call: str, subject: str) -> str:
    """Return the part of the error message that explains why a call was blocked, and what to do instead.

    Args:
        subject: The path or address that the call acts on.
    """
    if subject == SIMULATED_DESCRIPTOR:
        return "C code cannot use a simulated file or socket; pass it an io.BytesIO, or bytes"
    if call in _PROCESS_STARTING_CALLS:
        return (
            "C code tried to start a real process; use threads, subprocess or multiprocessing, as with"
            ' backend="multiprocessing" for joblib'
        )
    if call == "inotify_add_watch":
        return (
            "inotify is not simulated; turn off reloading, as with --no-reload for Flask, or poll the files,"
            " as with watchdog's PollingObserver"
        )
    if call == "connect" and subject.endswith(_DNS_PORT_SUFFIX):
        return (
            "C code tried to look up a name in the real DNS; for PostgreSQL, declare the host with"
            ' servers={"db": "postgresql"}, and otherwise use a client that is written in Python'
        )
    if call == "connect" and subject.endswith(_POSTGRESQL_ADDRESS_SUFFIXES):
        return 'it would reach a real database; declare a private one with servers={"db": "postgresql"}'
    if call in _SOCKET_CALLS or subject.startswith("socket:"):
        return (
            "it would use the real network. Only Python's sockets that are created during the run are"
            " simulated, and not those of C code"
        )
    if call in _FILE_WRITES:
        return "it would change a real file that was opened before the run; open it inside the program"
    return "it would change the real system. Only Python's file calls are simulated, and not those of C code"
