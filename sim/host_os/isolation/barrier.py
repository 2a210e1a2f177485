"""Keep C code away from real files, sockets and processes, with a seccomp filter (see seccomp(2)).

The filter applies to the thread that installs it, and to the threads that this one starts. It cannot be
removed, so each run has a thread of its own (``loop_thread``). It passes the calls that could change
something to the ``supervisor``, which blocks and reports them. Reading is not restricted.

The simulator reaches the real system inside ``escape_guard.harness``, and ``Barrier.allow`` opens a path or
an address to all code of a run.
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
from functools import cache
from os import fstat as _real_fstat
from os import getpid as _real_getpid
from subprocess import DEVNULL, Popen, TimeoutExpired
from tempfile import TemporaryFile
from typing import Any, Final, NamedTuple

from ...engine import escape_guard
from ...engine.seeds import current_run_loop
from ..kernel import FIRST_DESCRIPTOR, Kernel
from . import supervisor
from .supervisor import SIMULATED, WRITE_FLAGS, Call, Shared, call_numbers

__all__ = ["UNGUARDED", "Barrier", "supervisor_connection"]

#: What the summary of a search lists as trusted if the system has no barrier.
UNGUARDED: Final = "that C code changes no real file and reaches no real address"


class _Machine(NamedTuple):
    audit_architecture: int  # from linux/audit.h
    seccomp: int  # the number of that system call


_MACHINES: Final = {"x86_64": _Machine(0xC000003E, 317), "aarch64": _Machine(0xC00000B7, 277)}
#: From this version, a listener reports that the last thread with its filter has ended.
_LINUX_MIN: Final = (5, 9)
_START_SECONDS: Final = 30.0

# Classic BPF, and the layout of ``struct seccomp_data``
_LOAD: Final = 0x20
_JUMP_IF_EQUAL: Final = 0x15
_JUMP_IF_AT_LEAST: Final = 0x35
_JUMP_IF_ANY_BIT: Final = 0x45
_RETURN: Final = 0x06
_NUMBER_OFFSET: Final = 0
_ARCHITECTURE_OFFSET: Final = 4
_ARGUMENTS_OFFSET: Final = 16
_Instruction = tuple[int, int, int, int]  # the code, the instructions to skip if true and if false, a value
_ALLOW: Final = (_RETURN, 0, 0, 0x7FFF0000)
_NOTIFY: Final = (_RETURN, 0, 0, 0x7FC00000)
_FAIL_WITH_ENOSYS: Final = (_RETURN, 0, 0, 0x00050000 | 38)

_CLONE3: Final = 435
_CLONE_THREAD: Final = 0x10000
_MAP_SHARED: Final = 1
_PR_SET_NO_NEW_PRIVS: Final = 38
_SET_MODE_FILTER: Final = 1
#: SECCOMP_FILTER_FLAG_NEW_LISTENER, and SPEC_ALLOW, without which older kernels slow the thread down.
_FILTER_FLAGS: Final = 8 | 4

_NEW_PROCESS: Final = ("fork", "vfork", "clone", "execve", "execveat")
_SOCKET_CALLS: Final = ("connect", "bind", "sendto")  # the others have a socket as their subject
_FILE_WRITES: Final = ("write", "writev", "pwrite", "pwritev", "pwritev2", "ftruncate", "mmap")


def _test_argument(position: int, jump: int, value: int, if_true: Any, if_false: Any) -> list[_Instruction]:
    return [(_LOAD, 0, 0, _ARGUMENTS_OFFSET + 8 * position), (jump, 0, 1, value), if_true, if_false]


def _rule(call: Call, channel: int) -> list[_Instruction]:
    """Return the instructions for one call. They spare the supervisor the frequent, harmless cases."""
    if call.name in ("open", "openat"):
        return _test_argument(call.position + 1, _JUMP_IF_ANY_BIT, WRITE_FLAGS, _NOTIFY, _ALLOW)
    if call.name in ("write", "writev"):
        return _test_argument(0, _JUMP_IF_AT_LEAST, 3, _NOTIFY, _ALLOW)
    if call.name == "fcntl":
        return _test_argument(0, _JUMP_IF_AT_LEAST, FIRST_DESCRIPTOR, _NOTIFY, _ALLOW)
    if call.name == "mmap":
        return _test_argument(3, _JUMP_IF_ANY_BIT, _MAP_SHARED, _NOTIFY, _ALLOW)
    if call.name == "clone":
        return _test_argument(0, _JUMP_IF_ANY_BIT, _CLONE_THREAD, _ALLOW, _NOTIFY)
    if call.name == "sendmsg":  # the supervisor cannot respond before it has received the listener
        return _test_argument(0, _JUMP_IF_EQUAL, channel, _ALLOW, _NOTIFY)
    return [_NOTIFY]


def _select_rule(ranges: list[tuple[int, list[_Instruction]]]) -> list[_Instruction]:
    """Return a binary search for the range of a call's number. Each range has its start and its rule.

    The kernel evaluates a new filter for every number, so a linear search would slow down each run.
    """
    if len(ranges) == 1:
        return ranges[0][1]
    middle = len(ranges) // 2
    lower = _select_rule(ranges[:middle])
    return [(_JUMP_IF_AT_LEAST, len(lower), 0, ranges[middle][0]), *lower, *_select_rule(ranges[middle:])]


def _compile_filter(machine: _Machine, channel: int) -> bytes:
    rules = {number: _rule(call, channel) for number, call in call_numbers().items()}
    rules[_CLONE3] = [_FAIL_WITH_ENOSYS]  # a filter cannot read its flags; glibc then calls ``clone``
    ranges: list[tuple[int, list[_Instruction]]] = []
    for number in range(max(rules) + 2):
        rule = rules.get(number, [_ALLOW])
        if not ranges or ranges[-1][1] != rule:
            ranges.append((number, rule))
    program = [
        (_LOAD, 0, 0, _ARCHITECTURE_OFFSET),
        (_JUMP_IF_EQUAL, 1, 0, machine.audit_architecture),
        _ALLOW,
        (_LOAD, 0, 0, _NUMBER_OFFSET),
        *_select_rule(ranges),
    ]
    return b"".join(struct.pack("HBBI", *instruction) for instruction in program)


def _start_supervisor(channel: int, shared: int) -> None:
    with ExitStack() as stack:
        process = os.open("/proc/self", os.O_RDONLY)
        stack.callback(os.close, process)
        memory = os.open("/proc/self/mem", os.O_RDONLY)
        stack.callback(os.close, memory)
        descriptors = (channel, process, memory, shared)
        numbers = [*descriptors, ctypes.addressof(escape_guard.exempt_thread)]
        if Kernel.is_disposable and threading.active_count() == 1:
            _fork_supervisor(descriptors, numbers)
            return
        Popen(
            [sys.executable, "-I", "-S", supervisor.__file__, *map(str, numbers)],
            stdin=DEVNULL,
            stdout=DEVNULL,
            stderr=DEVNULL,
            cwd="/",
            pass_fds=descriptors,
            start_new_session=True,  # Ctrl-C must not end it before the run
        ).wait(_START_SECONDS)


def _fork_supervisor(descriptors: tuple[int, ...], arguments: list[int]) -> None:
    """Start the supervisor without a new interpreter. Only a process that Tercet has started may do this."""
    if os.fork() != 0:
        return
    try:
        first_to_close = 3
        for kept in sorted(descriptors):
            os.closerange(first_to_close, kept)
            first_to_close = kept + 1
        os.closerange(first_to_close, os.sysconf("SC_OPEN_MAX"))
        supervisor._Supervisor(*arguments).serve()
    finally:
        os._exit(0)


class _Connection:
    """Starts a supervisor, which ends with this process. Raises ``OSError`` if that fails."""

    def __init__(self, machine: _Machine) -> None:
        self._machine = machine
        self._libc = ctypes.CDLL(None)
        #: How many runs have installed a filter.
        self.runs = 0
        channel, other_end = _socket.socketpair(_socket.AF_UNIX, _socket.SOCK_SEQPACKET)
        with closing(channel):
            with closing(other_end), TemporaryFile() as file:
                file.truncate(ctypes.sizeof(Shared))
                self.shared = Shared.from_buffer(mmap.mmap(file.fileno(), ctypes.sizeof(Shared)))
                _start_supervisor(other_end.fileno(), file.fileno())
            channel.settimeout(_START_SECONDS)
            if not channel.recv(16):
                raise ConnectionError("the supervisor has exited")
            channel.settimeout(None)
            # A socket object would warn at exit that it is still open.
            self._descriptor = channel.detach()
        self._identity = os.fstat(self._descriptor)
        self._hangup = select.poll()
        self._hangup.register(self._descriptor, select.POLLIN)
        code = _compile_filter(machine, self._descriptor)
        self._code = ctypes.create_string_buffer(code)
        self._program = struct.pack("HP", len(code) // 8, ctypes.addressof(self._code))

    def is_alive(self) -> bool:
        """Return whether the supervisor still runs, and the test has not closed its descriptor."""
        try:
            is_open = os.path.samestat(_real_fstat(self._descriptor), self._identity)
        except OSError:
            return False
        return is_open and not self._hangup.poll(0)

    def confine_this_thread(self) -> bool:
        """Install the filter. Return False if the kernel rejects it, as it does in some containers."""
        self._libc.prctl(*map(ctypes.c_long, (_PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0)))
        arguments = map(ctypes.c_long, (self._machine.seccomp, _SET_MODE_FILTER, _FILTER_FLAGS))
        listener = self._libc.syscall(*arguments, self._program)
        if listener < 0:
            return False
        self.runs += 1
        channel = _socket.socket(_socket.AF_UNIX, _socket.SOCK_SEQPACKET, 0, self._descriptor)
        try:
            rights = (_socket.SOL_SOCKET, _socket.SCM_RIGHTS, struct.pack("i", listener))
            channel.sendmsg([str(self.runs).encode()], [rights])
        finally:
            channel.detach()
            os.close(listener)
        return True


@cache
def _connect(pid: int) -> _Connection | None:
    """Return the supervisor of the process, or None if the system has none. A fork needs its own."""
    if sys.platform != "linux" or sys.maxsize < 2**32 or os.uname().machine not in _MACHINES:
        return None
    if tuple(map(int, re.findall(r"\d+", os.uname().release)[:2])) < _LINUX_MIN:
        return None
    with suppress(OSError, TimeoutExpired):
        if os.readlink("/proc/self") == str(pid):  # otherwise /proc has other thread IDs
            return _Connection(_MACHINES[os.uname().machine])
    return None


def supervisor_connection() -> _Connection | None:
    """Start the supervisor unless it runs. Return None if the system has no barrier."""
    pid = _real_getpid()  # a test that mocks ``os.getpid`` must not lose the barrier
    connection = _connect(pid)
    if connection is not None and not connection.is_alive():
        _connect.cache_clear()
        connection = _connect(pid)
    return connection


class Barrier:
    """The barrier of one run. Create it before anything is simulated."""

    def __init__(self, kernel: Kernel) -> None:
        self._kernel = kernel
        #: None if the system has no barrier.
        self._connection = supervisor_connection()
        #: Whether blocked calls count as escapes of this run.
        self._is_closed = False

    def confine_this_thread(self) -> None:
        """Subject the calling thread, and all threads that it starts, to the supervisor for good."""
        if self._connection is None or not self._connection.confine_this_thread():
            self._connection = None
            self._kernel.trusted.add(UNGUARDED)

    @contextmanager
    def closed(self) -> Iterator[None]:
        """Block the calls of confined threads in the body, which runs on Trio."""
        if self._connection is None:
            yield
            return
        shared = self._connection.shared
        shared.allowed = b""
        shared.reported = shared.seen = 0
        loop: Any = current_run_loop()
        self.allow(f"socket:[{_real_fstat(loop.entry_queue.wakeup.write_sock.fileno()).st_ino}]")
        for handler in logging.root.handlers:
            if isinstance(handler, logging.FileHandler) and type(handler).__module__.startswith("_pytest."):
                self.allow(os.path.realpath(handler.baseFilename))  # from --log-file
        shared.run = self._connection.runs
        self._is_closed = True
        try:
            yield
        finally:
            shared.run = 0

    def allow(self, prefix: str) -> None:
        """Let all code use the real paths or addresses that begin with ``prefix``, until the run ends.

        Args:
            prefix: An absolute path without symbolic links, or an address such as "127.0.0.1:5432".
        """
        if self._connection is not None:
            self._connection.shared.allowed += os.fsencode(prefix) + b"\n"

    def record_escapes(self) -> None:
        """Add the newly blocked calls to the run's escapes. Call this often, from outside the run.

        The supervisor delays a blocked call until then, so that its thread's stack shows the caller.
        """
        if self._connection is None or not self._is_closed:
            return
        shared = self._connection.shared
        while shared.seen < shared.reported:
            report = shared.reports[shared.seen]
            call = report.call.decode()
            subject = os.fsdecode(report.subject)
            what = f"{call}({subject!r})" if subject else call
            caller = _caller(report.thread, report.is_waiting)
            text = f"the system call {what} from {caller} was blocked: {_reason(call, subject)}"
            self._kernel.sim.engine.escapes.append(text)
            shared.seen += 1

    def finish(self) -> None:
        """Record the last escapes, after the run."""
        self.record_escapes()
        if self._connection is not None and not self._connection.is_alive():
            self._kernel.sim.engine.escapes.append(
                "the process that checks the system calls of C code has ended, so they failed with ENOSYS"
            )


def _caller(native_id: int, is_waiting: bool) -> str:
    """Describe the line of a thread. If its C code holds the GIL, the thread has continued by now."""
    for ident, frame in sys._current_frames().items():
        thread = threading._active.get(ident)  # type: ignore[attr-defined]
        if thread is not None and thread.native_id == native_id:
            lines = escape_guard.describe_callers(frame)
            if is_waiting:
                return lines
            if not lines.startswith(("?", "tercet.", "trio.")):
                return f"C code near {lines}"
    return "C code"


def _reason(call: str, subject: str) -> str:
    if subject == SIMULATED:
        return "C code cannot use a simulated file or socket; pass it an io.BytesIO, or bytes"
    if call in _NEW_PROCESS:
        return "C code tried to start a real process; subprocesses are not simulated"
    if call == "connect" and subject.endswith(":53"):
        return "C code tried to look up a name in the real DNS; use a library that is written in Python"
    if call == "connect" and subject.endswith((":5432", ".s.PGSQL.5432")):
        return 'it would reach a real database; declare a private one with servers={"db": "postgresql"}'
    if call in _SOCKET_CALLS or subject.startswith("socket:"):
        return (
            "it would use the real network. Only Python's sockets that are created during the run are"
            " simulated, and not those of C code"
        )
    if call in _FILE_WRITES:
        return "it would change a real file that was opened before the run; open it inside the program"
    return "it would change the real system. Only Python's file calls are simulated, and not those of C code"
