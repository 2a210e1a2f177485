"""The process that decides about the system calls of a run's threads (see seccomp_unotify(2)).

``barrier`` starts this file as a script, so it imports only the standard library. A thread of the test's
process could not do its work: C code often makes a system call while it holds the GIL.

During a run, a call that would change something real fails with ``EPERM``, and is reported; a ``write``
discards its data instead. At all other times, calls proceed, so a thread pool that a library has started
during a run serves later tests as usual. This guards against accidents. It is no sandbox for hostile code.

The *subject* of a call is what it acts on, as text: a path, a network address or a PID. A thread keeps the
filter of the run that has started it, even after that run.
"""

from __future__ import annotations

import ctypes
import errno
import mmap
import os
import select
import socket
import stat
import struct
import sys
import time
from contextlib import suppress
from typing import Final, NamedTuple

__all__ = ["CALLS", "SIMULATED", "WRITE_FLAGS", "Call", "Shared", "call_numbers"]


class Call(NamedTuple):
    """A system call that can change something outside the process."""

    name: str
    x86_64: int
    aarch64: int | None  # None: this architecture lacks the call
    subject: str  # what it acts on: "path", "descriptor", "address", "process" or ""
    position: int = 0  # of the argument with the subject
    directory: int | None = None  # the position of the descriptor at which a relative path starts


CALLS: Final = (
    Call("open", 2, None, "path"),
    Call("creat", 85, None, "path"),
    Call("openat", 257, 56, "path", position=1, directory=0),
    Call("openat2", 437, 437, "path", position=1, directory=0),
    Call("mkdir", 83, None, "path"),
    Call("mkdirat", 258, 34, "path", position=1, directory=0),
    Call("mknod", 133, None, "path"),
    Call("mknodat", 259, 33, "path", position=1, directory=0),
    Call("rmdir", 84, None, "path"),
    Call("unlink", 87, None, "path"),
    Call("unlinkat", 263, 35, "path", position=1, directory=0),
    Call("rename", 82, None, "path"),
    Call("renameat", 264, 38, "path", position=1, directory=0),
    Call("renameat2", 316, 276, "path", position=1, directory=0),
    Call("link", 86, None, "path", position=1),
    Call("linkat", 265, 37, "path", position=3, directory=2),
    Call("symlink", 88, None, "path", position=1),
    Call("symlinkat", 266, 36, "path", position=2, directory=1),
    Call("truncate", 76, 45, "path"),
    Call("chmod", 90, None, "path"),
    Call("fchmodat", 268, 53, "path", position=1, directory=0),
    Call("fchmodat2", 452, 452, "path", position=1, directory=0),
    Call("chown", 92, None, "path"),
    Call("lchown", 94, None, "path"),
    Call("fchownat", 260, 54, "path", position=1, directory=0),
    Call("utime", 132, None, "path"),
    Call("utimes", 235, None, "path"),
    Call("futimesat", 261, None, "path", position=1, directory=0),
    Call("utimensat", 280, 88, "path", position=1, directory=0),
    Call("setxattr", 188, 5, "path"),
    Call("lsetxattr", 189, 6, "path"),
    Call("setxattrat", 463, 463, "path", position=1, directory=0),
    Call("removexattr", 197, 14, "path"),
    Call("lremovexattr", 198, 15, "path"),
    Call("removexattrat", 466, 466, "path", position=1, directory=0),
    Call("execve", 59, 221, "path"),
    Call("execveat", 322, 281, "path", position=1, directory=0),
    Call("chdir", 80, 49, "path"),
    Call("chroot", 161, 51, "path"),
    Call("mount", 165, 40, "path", position=1),
    Call("umount2", 166, 39, "path"),
    Call("write", 1, 64, "descriptor"),
    Call("writev", 20, 66, "descriptor"),
    Call("pwrite", 18, 68, "descriptor"),
    Call("pwritev", 296, 70, "descriptor"),
    Call("pwritev2", 328, 287, "descriptor"),
    Call("sendfile", 40, 71, "descriptor"),
    Call("splice", 275, 76, "descriptor", position=2),
    Call("copy_file_range", 326, 285, "descriptor", position=2),
    Call("mmap", 9, 222, "descriptor", position=4),
    Call("ftruncate", 77, 46, "descriptor"),
    Call("fallocate", 285, 47, "descriptor"),
    Call("fchmod", 91, 52, "descriptor"),
    Call("fchown", 93, 55, "descriptor"),
    Call("fsetxattr", 190, 7, "descriptor"),
    Call("fremovexattr", 199, 16, "descriptor"),
    Call("fcntl", 72, 25, "descriptor"),  # only for a simulated descriptor, as in ``fdopen``
    Call("fchdir", 81, 50, "descriptor"),
    Call("listen", 50, 201, "descriptor"),
    Call("accept", 43, 202, "descriptor"),
    Call("accept4", 288, 242, "descriptor"),
    Call("shutdown", 48, 210, "descriptor"),
    Call("sendmsg", 46, 211, "descriptor"),
    Call("sendmmsg", 307, 269, "descriptor"),
    Call("connect", 42, 203, "address", position=1),
    Call("bind", 49, 200, "address", position=1),
    Call("sendto", 44, 206, "address", position=4),
    Call("kill", 62, 129, "process"),
    Call("fork", 57, None, ""),
    Call("vfork", 58, None, ""),
    Call("clone", 56, 220, ""),
    Call("io_uring_setup", 425, 425, ""),
    Call("io_uring_enter", 426, 426, ""),
    Call("io_submit", 209, 2, ""),
    Call("mq_open", 240, 180, ""),
    Call("mq_unlink", 241, 181, ""),
    Call("settimeofday", 164, 170, ""),
    Call("clock_settime", 227, 112, ""),
    Call("sethostname", 170, 161, ""),
)
WRITE_FLAGS: Final = os.O_WRONLY | os.O_RDWR | os.O_CREAT | os.O_TRUNC
#: The subject of a call on a descriptor that only the simulator knows.
SIMULATED: Final = "a simulated descriptor"
_FIRST_SIMULATED: Final = 1 << 24  # ``kernel.FIRST_DESCRIPTOR``

# From linux/seccomp.h
_RECEIVE: Final = 0xC0502100
_SEND: Final = 0xC0182101
_CONTINUE: Final = 1
_NOTIFICATION: Final = struct.Struct("QIIiIQ6Q")
_RESPONSE: Final = struct.Struct("QqiI")

_PROCEED: Final = 0  # in place of an errno
_AT_FDCWD: Final = -100
_AF_UNIX: Final = 1
_AF_NETLINK: Final = 16
_O_TMPFILE: Final = 0o20000000
_PATH_BYTES_MAX: Final = 4096
_SOCKADDR_IN_BYTES: Final = 8  # up to the end of its IPv4 address
_SOCKADDR_IN6_BYTES: Final = 24  # up to the end of its IPv6 address
_RUN_NUMBER_BYTES_MAX: Final = 32  # as decimal text
#: RTM_GETLINK and RTM_GETADDR, with which glibc lists the network interfaces.
_NETLINK_QUERIES: Final = (18, 22)
#: Writing to these changes no data. glibc implements each ``multiprocessing.Lock`` as a file in /dev/shm.
_HARMLESS_PATHS: Final = (
    "/dev/null", "/dev/zero", "/dev/tty", "/dev/pts/", "/dev/urandom", "/dev/stdout", "/dev/stderr",
    "/proc/self/task/", "/dev/shm/sem.",
)  # fmt: skip
#: glibc tries these daemons when it looks up a user, and reads the files in /etc if they are absent.
_NAME_SERVICES: Final = ("/var/run/nscd/", "/run/nscd/", "/run/systemd/userdb/", "/var/lib/sss/pipes/")
#: How long a blocked thread waits for the test's process to read its stack. That fails if it holds the GIL.
_STACK_WAIT_SECONDS: Final = 0.1
_STACK_POLL_SECONDS: Final = 0.002


class _Report(ctypes.Structure):
    """A blocked system call, in the memory that the supervisor shares with the test's process."""

    _fields_ = (
        ("thread", ctypes.c_int),  # the native ID of the caller
        ("is_waiting", ctypes.c_bool),  # the caller is still in the call
        ("call", ctypes.c_char * 32),
        ("subject", ctypes.c_char * 512),
    )


class Shared(ctypes.Structure):
    """The memory that the test's process shares with the supervisor."""

    _fields_ = (
        ("run", ctypes.c_int),  # the number of the run in progress, from 1; 0 between runs
        ("allowed", ctypes.c_char * 8192),  # lines with the beginnings of subjects that the run may use
        ("reported", ctypes.c_int),  # how many ``reports`` the supervisor has written
        ("seen", ctypes.c_int),  # how many of them the test's process has read
        ("reports", _Report * 5),
    )


def call_numbers() -> dict[int, Call]:
    """Return ``CALLS`` by their numbers on this machine, which must be x86-64 or AArch64."""
    machine = os.uname().machine
    calls = {}
    for call in CALLS:
        number = getattr(call, machine)  # the fields are named after the architectures
        if number is not None:
            calls[number] = call
    return calls


class _Supervisor:
    """Allows or blocks the filtered system calls of one test process.

    Each run installs a seccomp filter, and sends its *listener*: the descriptor on which Linux delivers that
    filter's calls.

    Args:
        channel: A socket that delivers the listener of each run's filter.
        process: A descriptor of the process's directory in /proc.
        memory: A descriptor of its memory. The process has opened it, so no permission to trace is needed.
        shared: A descriptor of the file that holds the ``Shared`` structure.
        exemption: The address of ``escape_guard.exempt_thread``.
    """

    def __init__(self, channel: int, process: int, memory: int, shared: int, exemption: int) -> None:
        self._channel = socket.socket(fileno=channel)
        self._process = process
        self._memory = memory
        self._exemption = exemption
        self._shared = Shared.from_buffer(mmap.mmap(shared, ctypes.sizeof(Shared)))
        self._calls = call_numbers()  # by the number of the system call
        #: By listener, the calls that were blocked, with their subjects.
        self._blocked: dict[int, set[tuple[str, str]]] = {}
        #: By listener, the number of the run that has installed the filter.
        self._runs: dict[int, int] = {}
        #: The files that the simulator has opened for writing in the latest run, such as bytecode caches.
        self._own_files: set[str] = set()

    def serve(self) -> None:
        """Respond to system calls until the test's process has ended, and no thread with a filter is left."""
        self._exempt_thread()  # a trial read of that process's memory, which raises if it is forbidden
        self._channel.send(b"ready")
        poller = select.poll()
        poller.register(self._channel, select.POLLIN)
        # The channel is closed when the test's process ends. ``_runs`` has a key for each open listener,
        # which is the descriptor that delivers the calls of one run's filter.
        while self._channel.fileno() >= 0 or self._runs:
            for descriptor, events in poller.poll():
                if descriptor == self._channel.fileno():
                    self._add_listener(poller)
                elif events & select.POLLIN:
                    # A thread waits in a system call. If a signal interrupts that call meanwhile, Linux
                    # withdraws the notification, and no response is needed.
                    with suppress(FileNotFoundError, InterruptedError):
                        self._respond(descriptor)
                else:
                    self._remove_listener(poller, descriptor)

    def _remove_listener(self, poller: select.poll, listener: int) -> None:
        """Close the listener of a filter whose last thread has ended."""
        poller.unregister(listener)
        os.close(listener)
        del self._blocked[listener]
        del self._runs[listener]

    def _add_listener(self, poller: select.poll) -> None:
        """Receive the number of a new run and the listener of its filter, and start to poll that listener."""
        run, descriptors, _, _ = socket.recv_fds(self._channel, _RUN_NUMBER_BYTES_MAX, maxfds=1)
        # Every message has a listener, so this is the end of the stream: the test's process has ended.
        if not descriptors:
            poller.unregister(self._channel)
            self._channel.close()
            return
        listener = descriptors[0]
        poller.register(listener, select.POLLIN)
        self._blocked[listener] = set()
        self._runs[listener] = int(run)
        self._own_files.clear()  # they were exempt only for the previous run

    def _respond(self, listener: int) -> None:
        """Receive one system call from a filter's descriptor, and make Linux perform it or fail it."""
        import fcntl  # not on Windows

        notification = bytearray(_NOTIFICATION.size)
        fcntl.ioctl(listener, _RECEIVE, notification)
        # This is a ``struct seccomp_notif``. The response must repeat the call's ID.
        call_id, thread, _flags, number, _architecture, _address, *args = _NOTIFICATION.unpack(notification)
        call = self._calls[number]
        try:
            error = self._decide(listener, thread, call, args)
        except (OSError, OverflowError, struct.error):  # an argument points to unmapped memory
            error = errno.EFAULT

        # A thread can outlive its run, and keeps that run's filter. ``listener`` identifies the filter.
        is_of_current_run = self._shared.run == self._runs[listener]
        if not error:
            response = _response(call_id, flags=_CONTINUE)  # Linux performs the call
        elif error == errno.EPERM and call.name == "write" and is_of_current_run:
            # After an error, a buffered file such as that of a log handler would keep the data, and write it
            # after the run. So the call appears to succeed. Its report still fails the test.
            size = args[2]
            response = _response(call_id, result=size)
        else:
            response = _response(call_id, error=error)
        fcntl.ioctl(listener, _SEND, response)

    def _decide(self, listener: int, thread: int, call: Call, args: list[int]) -> int:
        """Return the errno with which a call fails, or 0 if it may proceed. Report a newly blocked call.

        A thread keeps the filter of the run that has started it, so calls also arrive between runs, and from
        the threads of earlier runs.

        Args:
            listener: Identifies the filter, and so the run that has started the thread.
            thread: The native ID of the calling thread.
            args: The call's six argument registers.
        """
        current_run = self._shared.run
        is_between_runs = current_run == 0
        blocked_before = self._blocked[listener]
        # Between runs, a call is denied only if it repeats one that was blocked earlier (see below). If this
        # filter has never blocked a call, there is nothing to check.
        if is_between_runs and not blocked_before:
            return _PROCEED
        is_thread_of_test = os.access(f"task/{thread}", os.F_OK, dir_fd=self._process)
        # A child process inherits the filter. A thread can start one only after its run has ended, so the
        # child is not part of any run.
        if not is_thread_of_test:
            return _PROCEED

        subject = self._subject(call, args)  # the path, address or PID that it acts on
        if thread == self._exempt_thread():  # the simulator itself makes the call
            if call.name in ("open", "openat"):
                # The file may be written later, when the exemption has ended. Those writes are harmless too.
                self._own_files.add(os.path.realpath(subject))
            return _PROCEED
        has_own_run_ended = current_run != self._runs[listener]
        # A library's background thread can outlive its run and retry a call that was blocked. That call was
        # made for the simulated program, so it must not reach the real system now either.
        if has_own_run_ended and (call.name, subject) in blocked_before:
            return errno.EPERM
        if is_between_runs or self._is_harmless(call, args, subject):
            return _PROCEED
        return self._block(listener, thread, call, subject)

    def _block(self, listener: int, thread: int, call: Call, subject: str) -> int:
        """Return the errno for a forbidden call on ``subject``, and report the call unless it is a repeat.

        ``thread`` is the native ID of the caller, and ``listener`` identifies its run. A repeat is a call
        with the same name and subject as an earlier one from that run.
        """
        # These two fail without a report, because their callers have a harmless fallback. Without io_uring,
        # libraries use ordinary calls. Without a name service daemon, glibc reads the files in /etc.
        if call.name == "io_uring_setup":
            return errno.ENOSYS
        if call.name == "connect" and subject.startswith(_NAME_SERVICES):
            return errno.ENOENT
        blocked_before = self._blocked[listener]
        if (call.name, subject) not in blocked_before:
            blocked_before.add((call.name, subject))
            self._report(thread, call, subject)
        return errno.EPERM

    def _report(self, thread: int, call: Call, subject: str) -> None:
        """Write a blocked call to the shared memory, and wait briefly for the test's process to read it."""
        shared = self._shared
        # The array is full. The call is still blocked, and the earlier reports already fail the test.
        if shared.reported >= len(shared.reports):
            return
        report = shared.reports[shared.reported]
        report.thread = thread
        report.call = call.name.encode()
        report.subject = os.fsencode(subject)[: _Report.subject.size - 1]  # leave room for the null byte
        report.is_waiting = True
        # Incrementing the counter publishes the report. The test's process polls the counter, reads the stack
        # of the blocked thread, and increments ``seen``. If the blocked thread holds the GIL, that process
        # cannot run any Python code until we respond, so the wait needs a time limit.
        shared.reported += 1
        deadline = time.monotonic() + _STACK_WAIT_SECONDS
        while shared.seen < shared.reported and time.monotonic() < deadline:
            time.sleep(_STACK_POLL_SECONDS)
        report.is_waiting = False

    # -- which calls are harmless -----------------------------------------------------------------

    def _is_harmless(self, call: Call, args: list[int], subject: str) -> bool:
        """Return whether a call changes nothing that outlasts the run, or the run has allowed its subject.

        Args:
            args: The call's six argument registers.
            subject: The path, address or PID that the call acts on.
        """
        allowed_prefixes = os.fsdecode(self._shared.allowed).splitlines()
        if subject.startswith((*_HARMLESS_PATHS, *allowed_prefixes)):
            return True
        # C code is using the descriptor of a simulated file or socket. Linux does not know that number, so
        # the call cannot work, and the user should get a report.
        if subject == SIMULATED:
            return False
        if call.name in ("open", "openat", "openat2"):
            return self._is_harmless_open(call, args)
        if call.name == "mmap":
            # Only shared maps get here. A writable one is checked below, like a write to its descriptor.
            protection = args[2]
            if not protection & mmap.PROT_WRITE:
                return True
        if call.name == "kill":
            signal_number = args[1]
            if signal_number == 0:  # it only checks that the target exists
                return True
            return os.access(f"task/{subject}", os.F_OK, dir_fd=self._process)  # the process signals itself
        if subject == "netlink":
            # glibc uses a netlink socket to list the network interfaces. Binding or connecting it changes
            # nothing, but a message could reconfigure the network.
            return call.name != "sendto" or self._is_netlink_query(message_address=args[1])
        if call.subject == "descriptor":
            if subject in self._own_files:  # the simulator has opened it, as it does a bytecode cache
                return True
            return self._holds_no_data(descriptor=_as_int(args[call.position]))
        return False

    def _is_harmless_open(self, call: Call, args: list[int]) -> bool:
        """Return whether a call of ``open``, ``openat`` or ``openat2`` cannot change any lasting file."""
        if call.name == "openat2":
            open_how_address = args[2]
            (flags,) = struct.unpack("Q", self._read(open_how_address, size=8))  # the first field
            return not flags & WRITE_FLAGS
        # The filter passes the other two on only if they open for writing. Their flags follow the path.
        flags = args[call.position + 1]
        return bool(flags & _O_TMPFILE)  # such a file has no name, and disappears when it is closed

    def _is_netlink_query(self, message_address: int) -> bool:
        """Return whether a netlink message only lists the network interfaces, as those of glibc do.

        Other messages could reconfigure the network.
        """
        # A ``struct nlmsghdr`` starts with four bytes for the length, and two for the type.
        (message_type,) = struct.unpack("4xH", self._read(message_address, size=6))
        return message_type in _NETLINK_QUERIES

    def _holds_no_data(self, descriptor: int) -> bool:
        """Return whether a write to this descriptor of the test's process would change no lasting data.

        That is so if it is closed, or is a standard stream, a pipe, a kernel object or a file without a name.
        """
        try:
            status = os.stat(f"fd/{descriptor}", dir_fd=self._process)  # relative to /proc/PID
        except FileNotFoundError:
            return True
        # The descriptor may be a duplicate of standard output or error, and either of those may be closed.
        for stream in (1, 2):
            with suppress(FileNotFoundError):
                if os.path.samestat(status, os.stat(f"fd/{stream}", dir_fd=self._process)):
                    return True
        if stat.S_ISREG(status.st_mode) and status.st_nlink == 0:  # pytest captures output in such files
            return True
        # "anon_inode:" is how /proc shows kernel objects such as an eventfd.
        return self._name_of(descriptor).startswith(("pipe:", "anon_inode:"))

    # -- reading the arguments --------------------------------------------------------------------

    def _read(self, address: int, size: int) -> bytes:
        """Read from the memory of the test's process."""
        return os.pread(self._memory, size, address)

    def _exempt_thread(self) -> int:
        """Return the native ID of the thread that is in ``escape_guard.harness``, and so unrestricted."""
        return int.from_bytes(self._read(self._exemption, 4), sys.byteorder)

    def _subject(self, call: Call, args: list[int]) -> str:
        """Return the absolute path, the address or the PID that a call acts on, or "" if it has none.

        Args:
            args: The call's six argument registers. A pointer among them refers to the memory of the test's
                process.
        """
        # ``call.subject`` is the kind of thing that the call acts on, and ``call.position`` which argument
        # names it.
        if call.subject == "path":
            return self._path_of(call, args)
        if call.subject == "descriptor":
            return self._name_of(_as_int(args[call.position]))
        if call.subject == "address":
            return self._address_of(call, args)
        if call.subject == "process":
            return str(_as_int(args[call.position]))
        return ""

    def _path_of(self, call: Call, args: list[int]) -> str:
        """Return the absolute form of the path among a call's argument registers ``args``."""
        # A relative path starts at a descriptor in calls such as ``openat``, and otherwise at the working
        # directory, for which ``_AT_FDCWD`` stands.
        directory = _AT_FDCWD if call.directory is None else _as_int(args[call.directory])
        pointer = args[call.position]
        path = b""  # a null pointer means the directory's descriptor itself
        if pointer:
            path = _c_string(self._read(pointer, _PATH_BYTES_MAX))
        return os.path.normpath(os.path.join(self._name_of(directory), os.fsdecode(path)))

    def _address_of(self, call: Call, args: list[int]) -> str:
        """Return the network address among a call's argument registers ``args``, as text."""
        pointer = args[call.position]
        if not pointer:  # as in ``sendto`` on a connected socket, so name that socket instead
            socket_descriptor = _as_int(args[0])
            return self._name_of(socket_descriptor)
        # The next argument is the length of the address. The caller may have passed any number.
        size = min(_as_int(args[call.position + 1]), _PATH_BYTES_MAX)
        return _format_address(self._read(pointer, max(size, 0)))

    def _name_of(self, descriptor: int) -> str:
        """Return a descriptor's path, or a name such as "socket:[1234]".

        The descriptor is one of the test's process, and ``_AT_FDCWD`` stands for its working directory. For a
        simulated descriptor, which Linux does not know, the result is the marker ``SIMULATED``.
        """
        if descriptor >= _FIRST_SIMULATED:
            return SIMULATED
        link = "cwd" if descriptor == _AT_FDCWD else f"fd/{descriptor}"
        try:
            return os.readlink(link, dir_fd=self._process)
        except FileNotFoundError:
            return f"descriptor {descriptor}"


def _response(call_id: int, *, result: int = 0, error: int = 0, flags: int = 0) -> bytes:
    """Return a ``struct seccomp_notif_resp``, which ends a call with ``result`` or the errno ``error``."""
    return _RESPONSE.pack(call_id, result, -error, flags)


def _as_int(register: int) -> int:
    """Return the signed C ``int`` in a 64-bit argument register."""
    return ctypes.c_int(register).value


def _c_string(data: bytes) -> bytes:
    """Return the bytes before the first null byte."""
    return data.partition(b"\0")[0]


def _format_address(address: bytes) -> str:
    """Convert a ``struct sockaddr`` into text such as "10.0.0.1:80", "/run/app.sock" or "netlink"."""
    # Every address starts with two bytes for the family. For IP, the port follows in network byte order, and
    # then the IPv4 address, or four bytes of flow information and the IPv6 address.
    family = int.from_bytes(address[:2], sys.byteorder)
    port = int.from_bytes(address[2:4], "big")
    if family == socket.AF_INET and len(address) >= _SOCKADDR_IN_BYTES:
        ip = socket.inet_ntop(family, address[4:_SOCKADDR_IN_BYTES])
        return f"{ip}:{port}"
    if family == socket.AF_INET6 and len(address) >= _SOCKADDR_IN6_BYTES:
        ip = socket.inet_ntop(family, address[8:_SOCKADDR_IN6_BYTES])
        return f"[{ip}]:{port}"
    if family == _AF_UNIX:
        path = address[2:]
        if path.startswith(b"\0"):  # an abstract name
            return "@" + os.fsdecode(_c_string(path[1:]))
        return os.fsdecode(_c_string(path))
    if family == _AF_NETLINK:
        return "netlink"
    return f"address family {family}"


if __name__ == "__main__":
    if os.fork() == 0:  # so that the test's process has no child for which ``os.wait`` would wait
        _Supervisor(*map(int, sys.argv[1:])).serve()
    os._exit(0)
