"""Stand-ins for ``socket``: the socket class, with blocking calls and timeouts, and name resolution.

A ``Transport`` is the kernel's side of a socket. ``refuse`` raises ``Escape``, for something that the
simulation does not model.
"""

from __future__ import annotations

import _socket
import asyncio
import errno
import io
import os
import socket
import struct
import sys
import warnings
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import cache
from operator import index
from socket import AF_INET, SOCK_DGRAM, SOCK_STREAM, SOL_SOCKET, AddressFamily, SocketKind
from typing import Any, Final

from ...engine.escape_guard import is_guarded_thread, refuse
from ...world.names import ANY, LOOPBACK
from ...world.network import unix_port
from ..fs.directories import unix_socket_name
from ..io.buffering import add_layers
from ..io.descriptors import refuse_real, release, scatter, writable_view
from ..kernel import (
    FIRST_DESCRIPTOR,
    Kernel,
    block,
    current_kernel,
    current_process,
    machine_of,
    os_error,
    system_call,
)
from ..native_threads import is_native_thread
from .resolver import lookup_seconds, wait_for_lookup, wait_for_reverse_lookup
from .socket_options import get_option, set_option
from .transports import Address, TcpTransport, Transport, UdpTransport, channel_pair

__tracebackhide__ = True  # hide these frames in pytest tracebacks

_getaddrinfo_in_executor = asyncio.BaseEventLoop.getaddrinfo
#: The seed chooses one of these durations for each lookup, so that other tasks can sometimes overtake it.
_LOOKUP_DURATIONS_SECONDS: Final = (0, 0, 0.0002)

_AF_UNIX: Final = getattr(socket, "AF_UNIX", 1)
_MSG_DONTWAIT: Final = int(getattr(socket, "MSG_DONTWAIT", 0))  # arithmetic on an ``IntFlag`` is slow
_MSG_NOSIGNAL: Final = int(getattr(socket, "MSG_NOSIGNAL", 0))
_MSG_PEEK: Final = int(socket.MSG_PEEK)
_SOCK_NONBLOCK: Final = getattr(socket, "SOCK_NONBLOCK", 0)
#: The flags of ``send`` and ``recv`` that are simulated, or make no difference.
_SUPPORTED_FLAGS: Final = sum(
    getattr(socket, f"MSG_{name}", 0)
    for name in ("PEEK", "DONTWAIT", "WAITALL", "NOSIGNAL", "MORE", "CMSG_CLOEXEC")
)
_DATAGRAM_BYTES_MAX: Final = 1 << 16
_PORT_MAX: Final = 65_535
_TIMEOUT_SECONDS_MAX: Final = 9e9  # CPython stores it as a 64-bit number of ns
_C_INT: Final = struct.Struct("i")
_SO_REUSEPORT: Final = getattr(socket, "SO_REUSEPORT", -1)
_UNIX_NAME_BYTES_MAX: Final = 108
_USE_DEFAULT: Final = -1  # as the family or type of a new socket, which then uses TCP over IPv4
_TYPE_MASK: Final = 0xF  # without SOCK_NONBLOCK and SOCK_CLOEXEC
_PORT_BY_SERVICE: Final = {
    "ftp": 21,
    "ssh": 22,
    "smtp": 25,
    "domain": 53,
    "http": 80,
    "ntp": 123,
    "https": 443,
}
_PROTOCOL_BY_TYPE: Final = {SOCK_STREAM: socket.IPPROTO_TCP, SOCK_DGRAM: socket.IPPROTO_UDP}


class Socket(socket.socket):
    """Stands in for ``socket.socket``. The base class never opens a real descriptor.

    As in CPython, the object has a descriptor and a timeout, and does the waiting. The kernel's side of the
    socket is a ``Transport``, whose methods never block.

    The methods that send and receive call each other through the class, as in ``Socket.send(self, data)``,
    because a subclass such as ``SSLSocket`` overrides them. The methods of a real socket are written in C,
    and never call those of a subclass either.
    """

    _fd = -1  # the descriptor; -1 once it is closed or detached, or if ``__init__`` has failed

    def __init__(self, family: int = -1, type: int = -1, proto: int = -1, fileno: int | None = None) -> None:
        """Create a socket, or wrap the descriptor ``fileno``. As in CPython, -1 selects a default."""
        self._io_refs = 0  # for the base class: the number of open files from ``makefile``
        self._closed = False  # for the base class: ``close`` or ``detach`` has been called
        self._process = system_call()  # the simulated process that has created this object
        self._kernel = current_kernel()  # identifies the run in which it was created
        self._proto = max(proto, 0)  # the default is 0

        if fileno is None:
            self._kernel.require_free_descriptors()
            fileno = self._kernel.add_descriptor(_new_transport(family, type))
        elif index(fileno) < 0:
            raise ValueError("negative file descriptor")
        elif fileno < FIRST_DESCRIPTOR:  # it is a descriptor of the real process
            refuse_real("socket.socket", fileno)
        transport = self._kernel.find(fileno)
        if not isinstance(transport, Transport):
            raise os_error(errno.ENOTSOCK)
        #: The kernel's side of the socket. ``begin_call`` looks it up again at each system call.
        self._transport = transport
        self._fd = fileno

        has_nonblock_flag = type > 0 and type & _SOCK_NONBLOCK  # the default of -1 has no flags
        #: In seconds; 0 for a non-blocking socket, and None for no limit.
        self._timeout = 0.0 if has_nonblock_flag else socket.getdefaulttimeout()
        if self._timeout is not None:  # CPython implements a timeout with a non-blocking descriptor
            transport.blocking = False

    def __repr__(self) -> str:
        """Return the text that CPython gives for a socket, with the addresses that it has so far."""
        state = " [closed]" if self._closed else ""
        text = f"<socket.socket{state} fd={self._fd}, family={self.family:d}, type={self.type:d}"
        text += f", proto={self.proto}"
        if self._fd >= 0 and not self._transport.is_unix:
            # ``peer_address`` raises if the socket is not connected, and the text then lacks that part.
            with suppress(OSError):
                host, port = self._transport.local_address()
                if port:  # it is bound
                    text += f", laddr={(host, port)}"
                text += f", raddr={self._transport.peer_address()}"
        return f"{text}>"

    def __del__(self) -> None:
        """Close the descriptor. As in CPython, warn if the program has left it open."""
        if self._fd >= 0:
            # A process that has ended had no need to close its sockets, so it gets no warning.
            is_leak = self._process.alive and self._fd in self._kernel.descriptors
            self._kernel.close(self._fd, self._process)
            if is_leak:
                warnings.warn(f"unclosed {self!r}", ResourceWarning, stacklevel=2, source=self)

    def begin_call(self) -> Transport:
        """Begin a system call on this socket, and return the kernel's side of it.

        Raises:
            OSError: The socket is closed, or its process has ended (EBADF).
        """
        # A fault or a preemption can happen here, but only for a caller inside the simulation.
        if is_guarded_thread():
            system_call()
        elif self._kernel is Kernel.current and is_native_thread():
            self._kernel.native_threads.refuse(
                f"socket.{sys._getframe(1).f_code.co_name}",
                "it cannot use a simulated socket, or wake asyncio's loop through one",
            )
        description = self._kernel.find(self.fileno())
        if not isinstance(description, Transport):  # ``os.dup2`` has put a file under this number
            raise os_error(errno.ENOTSOCK)
        self._transport = description  # ``os.dup2`` may also have put another socket under this number
        return description

    def _may_wait(self) -> bool:
        """Return whether a call waits until it can proceed, with or without a timeout."""
        if self._timeout is None:
            # ``fcntl`` can set O_NONBLOCK on the descriptor without changing the socket's timeout.
            return self._transport.blocking
        return self._timeout > 0

    def _is_fully_blocking(self) -> bool:
        """Return whether the socket has no timeout, and its descriptor does not have O_NONBLOCK either.

        Only then does ``send``, or ``recv`` with MSG_WAITALL, wait until all of its bytes are transferred.
        """
        return self._timeout is None and self._may_wait()

    def _wait_until(self, call: str, ready: Callable[[], bool], flags: int = 0) -> None:
        """Block until ``ready()`` is true.

        Args:
            call: The name of the blocking function, for error messages.
            flags: The flags of ``send`` or ``recv``.

        Raises:
            BlockingIOError: The socket or this call is non-blocking.
            TimeoutError: The socket's timeout has expired.
        """
        unsupported_flags = flags & ~_SUPPORTED_FLAGS
        if unsupported_flags:
            refuse(call, f"the flags {unsupported_flags:#x} are not simulated")
        if ready():
            # A thread that works off a backlog never waits, but each message is still a step of its own.
            if call == "socket.recv" and self._may_wait() and asyncio._get_running_loop() is None:
                current_kernel().on_step_end()
            return
        is_nonblocking_call = not self._may_wait() or flags & _MSG_DONTWAIT
        if is_nonblocking_call:
            raise os_error(errno.EAGAIN)
        # The wait also ends if another thread closes the socket, which sets ``_fd`` to -1.
        ended_in_time = block(call, lambda: self._fd < 0 or ready(), self._timeout, self._transport.changed)
        if not ended_in_time:
            raise TimeoutError("timed out")
        self.begin_call()  # raises EBADF if the socket was closed during the wait

    # -- attributes and options -------------------------------------------------------------------

    @property
    def family(self) -> AddressFamily:
        return AddressFamily(_AF_UNIX) if self._transport.is_unix else AF_INET

    @property
    def type(self) -> SocketKind:
        return self._transport.type

    @property
    def proto(self) -> int:
        return self._proto

    def fileno(self) -> int:
        """Return the descriptor, or -1 once closed. Fail the run if the socket is open from an earlier run.

        Each run uses the same descriptors, so that socket's number would now refer to another socket.
        """
        is_from_earlier_run = self._kernel is not Kernel.current
        if self._fd >= 0 and is_from_earlier_run:
            self._transport.check_owner()  # fails the run
        return self._fd

    def gettimeout(self) -> float | None:
        return self._timeout

    timeout = property(gettimeout)

    def settimeout(self, value: float | None, /) -> None:
        if value is not None and not value >= 0:  # this form also rejects NaN
            raise ValueError("Timeout value out of range")
        if value is not None and value > _TIMEOUT_SECONDS_MAX:
            raise OverflowError("timeout doesn't fit into C timeval")
        # As in CPython, any timeout makes the descriptor non-blocking, and this object does the waiting.
        self.begin_call().blocking = value is None
        self._timeout = None if value is None else float(value)

    def getblocking(self) -> bool:
        return self._timeout != 0

    def setblocking(self, flag: bool, /) -> None:
        self.settimeout(None if flag else 0.0)

    def setsockopt(self, level: int, option: int, value: Any, length: int | None = None, /) -> None:
        if value is None:
            refuse("socket.setsockopt", "an option without a value is not simulated")
        set_option(self.begin_call(), level, option, value)

    def getsockopt(self, level: int, option: int, length: int | None = None, /) -> Any:
        """Return an option as an integer, or as at most ``length`` bytes."""
        value = get_option(self.begin_call(), level, option)
        raw = _C_INT.pack(value) if isinstance(value, int) else bytes(value)
        if length:
            return raw[:length]
        # Without ``length``, the caller gets the first bytes as a C ``int``, even if the option is a
        # structure.
        (number,) = _C_INT.unpack_from(raw.ljust(_C_INT.size, b"\0"))
        return number

    def getsockname(self) -> Any:
        transport = self.begin_call()
        return transport.path if transport.is_unix else transport.local_address()

    def getpeername(self) -> Any:
        address = self.begin_call().peer_address()  # raises unless it is connected
        # The peer of a Unix socket is reported as unnamed.
        return "" if self._transport.is_unix else address

    # -- connections ------------------------------------------------------------------------------

    def bind(self, address: Any, /) -> None:
        """Bind to an IPv4 address, or create the name of a Unix socket."""
        transport = self.begin_call()
        try:
            transport.bind(self._parse_address(address, for_bind=True))
        except OSError as error:
            # With SO_REUSEPORT, Linux could let the sockets share the port. The simulator cannot, and
            # EADDRINUSE would look like a bug in the program.
            reuses_port = transport.options.get((SOL_SOCKET, _SO_REUSEPORT))
            if error.errno == errno.EADDRINUSE and reuses_port:
                refuse("socket.bind", "sockets cannot share a port with SO_REUSEPORT")
            raise
        if self._transport.is_unix:
            # Remember the socket's name, for ``getsockname``.
            self._transport.path = _unix_name(address)

    def listen(self, backlog: int = 128, /) -> None:
        self.begin_call().listen(_checked_c_int(backlog))

    def accept(self) -> tuple[Socket, Any]:
        """Wait for a connection, and return a new socket for it with the peer's address."""
        listener = self.begin_call()
        self._wait_until("socket.accept", listener.readable)
        self._kernel.require_free_descriptors()
        descriptor = self._kernel.add_descriptor(self._transport.accept())
        accepted = Socket(proto=self._proto, fileno=descriptor)
        return accepted, accepted.getpeername()

    def connect(self, address: Any, /) -> None:
        """Start to connect, and wait for the result. A non-blocking socket raises EINPROGRESS instead."""
        transport = self.begin_call()
        transport.connect(self._parse_address(address))
        if not self._may_wait() and not transport.writable():
            raise os_error(errno.EINPROGRESS)
        # The socket becomes writable when the attempt has ended, whether it has succeeded or failed.
        self._wait_until("socket.connect", transport.writable)
        connect_errno = transport.take_error()
        if connect_errno:
            raise os_error(connect_errno)

    def connect_ex(self, address: Any, /) -> int:
        """Like ``connect``, but return the errno, or 0. A failed name lookup still raises."""
        try:
            self.connect(address)
        except socket.gaierror:  # a subclass of ``OSError``, which the next clause would catch
            raise
        except OSError as error:
            return error.errno or errno.EAGAIN  # a timeout has no errno
        return 0

    def shutdown(self, how: int, /) -> None:
        if _checked_c_int(how) not in (socket.SHUT_RD, socket.SHUT_WR, socket.SHUT_RDWR):
            raise os_error(errno.EINVAL)
        ends_reading = how != socket.SHUT_WR
        ends_writing = how != socket.SHUT_RD
        self.begin_call().shutdown(ends_reading, ends_writing)

    def dup(self) -> Socket:
        transport = self.begin_call()
        new_descriptor = self._kernel.add_descriptor(transport)
        copy = Socket(proto=self._proto, fileno=new_descriptor)
        copy._timeout = self._timeout
        return copy

    def detach(self) -> int:
        fd = self._fd
        self._fd = -1
        self._closed = True
        return fd

    def _real_close(self) -> None:
        """Close the descriptor. The base class calls this once all files from ``makefile`` are closed too."""
        if self._fd >= 0:
            fd = self._fd
            self._fd = -1
            release(self._kernel, self._process, fd)

    def _parse_address(self, address: Any, *, for_bind: bool = False) -> Address:
        """Validate an address from the program, and return the host and the port that it stands for.

        With ``for_bind``, this also creates the file of a Unix socket.
        """
        if self._transport.is_unix:
            return self._parse_unix_address(address, for_bind)
        if not isinstance(address, tuple) or len(address) != 2:
            raise TypeError(f"AF_INET address must be a pair (host, port), not {address!r}")
        host, port = address
        if not 0 <= index(port) <= _PORT_MAX:
            raise OverflowError("port must be 0-65535")
        return os.fsdecode(host), port

    def _parse_unix_address(self, address: Any, for_bind: bool) -> Address:
        """Validate the address of a Unix socket, and return the host and the port that stand for it.

        The simulated network knows only hosts and ports, so it represents the socket's name as a special port
        on the loopback address. With ``for_bind``, this also creates the socket's file.
        """
        is_bound = bool(self._transport.path)
        if for_bind and is_bound:
            raise os_error(errno.EINVAL)
        name = _unix_name(address)
        if for_bind and not name:
            refuse("socket.bind", "automatic names of Unix sockets are not simulated")
        # All paths to the socket's file give the same name here, and thus the same port.
        canonical_name = unix_socket_name(os.fsdecode(name), creates=for_bind)
        return LOOPBACK, unix_port(canonical_name)

    # -- data -------------------------------------------------------------------------------------

    def recvfrom(self, size: int, flags: int = 0, /) -> tuple[bytes, Any]:
        """Wait for data, and return at most ``size`` bytes with their sender, which is None for a stream."""
        transport = self.begin_call()
        if index(size) < 0:
            raise ValueError("negative buffersize in recv")
        # On a stream, a read of 0 bytes returns immediately. On a UDP socket, it waits for a datagram and
        # consumes it, like any other read.
        if not size and self.type == SOCK_STREAM:
            return b"", None
        if transport.is_listening():
            raise os_error(errno.EINVAL if transport.is_unix else errno.ENOTCONN)
        self._wait_until("socket.recv", transport.readable, flags)
        data, sender = transport.receive(size, peek=bool(flags & _MSG_PEEK))
        waits_for_all = _requests_full_read(flags) and self._is_fully_blocking() and self.type == SOCK_STREAM
        if waits_for_all:
            data = Socket._receive_rest(self, data, size)
        return data, sender

    def _receive_rest(self, data: bytes, size: int) -> bytes:
        """Extend the ``data`` of a first read to ``size`` bytes, or to the end of the stream."""
        # If the first read has returned nothing, the stream has already ended.
        while 0 < len(data) < size:
            more = Socket.recv(self, size - len(data))
            if not more:
                break
            data += more
        return data

    def recv(self, size: int, flags: int = 0, /) -> bytes:
        if index(size) == 0:  # unlike ``recvfrom``, this consumes no datagram
            return b""
        data, _ = Socket.recvfrom(self, size, flags)
        return data

    def recvfrom_into(self, buffer: Any, nbytes: int = 0, flags: int = 0) -> tuple[int, Any]:
        """Receive into ``buffer``, and return the size and the sender. ``nbytes`` 0 means its whole size."""
        with writable_view(buffer) as view:
            if nbytes < 0:
                raise ValueError("negative buffersize in recv_into")
            if nbytes > len(view):
                raise ValueError("buffer too small for requested bytes")
            size = len(view) if nbytes == 0 else nbytes
            data, sender = Socket.recvfrom(self, size, flags)
            view[: len(data)] = data
        return len(data), sender

    def recv_into(self, buffer: Any, nbytes: int = 0, flags: int = 0) -> int:
        size, _ = Socket.recvfrom_into(self, buffer, nbytes, flags)
        return size

    def recvmsg(self, size: int, ancbufsize: int = 0, flags: int = 0, /) -> tuple[bytes, list[Any], int, Any]:
        """Return the data, the ancillary data (always empty), the message's flags, and the sender."""
        if index(size) < 0 or index(ancbufsize) < 0:
            raise ValueError("negative buffer size in recvmsg()")
        # Receive a datagram as a whole, to learn whether ``size`` truncates it.
        limit = size if self.type == SOCK_STREAM else _DATAGRAM_BYTES_MAX
        data, sender = Socket.recvfrom(self, limit, flags)
        message_flags = int(socket.MSG_TRUNC) if len(data) > size else 0
        return data[:size], [], message_flags, sender

    def recvmsg_into(
        self, buffers: Iterable[Any], ancbufsize: int = 0, flags: int = 0, /
    ) -> tuple[int, list[Any], int, Any]:
        """Receive into ``buffers``. Return the size, the ancillary data (empty), the flags and the sender."""
        message_flags = 0
        sender = None

        # ``scatter`` calls this with the total size of the buffers, and copies the result into them.
        def receive(size: int) -> bytes:
            nonlocal message_flags, sender
            data, _, message_flags, sender = Socket.recvmsg(self, size, ancbufsize, flags)
            return data

        received = scatter(list(buffers), receive)
        return received, [], message_flags, sender

    def send(self, data: Any, flags: int = 0, /) -> int:
        """Send data, and return how many bytes were accepted. As on Linux, a blocking socket sends all."""
        transport = self.begin_call()
        payload = bytes(memoryview(data))
        self._wait_until("socket.send", transport.writable, flags)
        sent = transport.write(payload)
        # Only a fully blocking call continues after a partial write. A socket with a timeout does not,
        # because CPython gives it a non-blocking descriptor.
        while sent < len(payload) and self._is_fully_blocking() and not flags & _MSG_DONTWAIT:
            self._wait_until("socket.send", transport.writable)
            sent += transport.write(payload[sent:])
        return sent

    def sendall(self, data: Any, flags: int = 0, /) -> None:
        """Send all of ``data``, or raise ``TimeoutError``."""
        payload = bytes(memoryview(data))
        clock = machine_of(self._transport.process).clock
        timeout = self._timeout
        start_ns = clock.monotonic_ns()
        sent = Socket.send(self, payload, flags)
        while sent < len(payload):
            # The timeout limits the whole call, whereas each ``send`` would start it anew. So wait here, with
            # the remaining time, until ``send`` can proceed without waiting.
            if timeout:
                seconds_left = timeout - (clock.monotonic_ns() - start_ns) / 1e9
                transport = self._transport
                if not block("socket.send", transport.writable, seconds_left, transport.changed):
                    raise TimeoutError("timed out")
            sent += Socket.send(self, payload[sent:], flags)

    def sendto(self, *args: Any) -> int:
        """Take either ``(data, address)`` or ``(data, flags, address)``. A stream ignores the address."""
        if len(args) not in (2, 3):
            raise TypeError(f"sendto() takes 2 or 3 arguments ({len(args)} given)")
        buffer, *optional_flags, destination = args
        data = bytes(memoryview(buffer))
        flags = index(optional_flags[0]) if optional_flags else 0
        address = self._parse_address(destination)
        if self.type == SOCK_STREAM:
            return Socket.send(self, data, flags)
        transport = self.begin_call()
        self._wait_until("socket.send", transport.writable, flags)
        return transport.send_to(data, address)

    def sendmsg(
        self, buffers: Iterable[Any], ancdata: Any = (), flags: int = 0, address: Any = None, /
    ) -> int:
        """Send the concatenation of ``buffers``, to ``address`` if given. Ancillary data is rejected."""
        data = b"".join(buffers)
        if list(ancdata):
            refuse("socket.sendmsg", "ancillary data is not simulated")
        if address is None:
            return Socket.send(self, data, flags)
        return Socket.sendto(self, data, flags, address)

    def makefile(self, mode: str = "r", buffering: int | None = None, **options: Any) -> Any:
        """Return a file object for this socket.

        It has the simulator's buffer instead of the standard one, whose real lock would stop the whole
        simulation if a second thread had to wait for it.
        """
        if buffering == 0:
            return super().makefile(mode, buffering=0)  # type: ignore[call-overload]
        # Take only the unbuffered binary file from the base class, and add the buffer and the text layer.
        binary_mode = mode.replace("b", "") + "b"
        raw = super().makefile(binary_mode, buffering=0)  # type: ignore[call-overload]
        if buffering is None or buffering < 0:
            buffering = io.DEFAULT_BUFFER_SIZE
        # A socket's input and output are separate streams, so ``is_duplex`` gives each its own buffer.
        return add_layers(raw, mode, buffering, is_duplex=True, **options)

    def sendfile(self, file: Any, offset: int = 0, count: int | None = None) -> int:
        """Send a file's contents with ``send``. The base class would use ``os.sendfile``."""
        return self._sendfile_use_send(file, offset, count)  # type: ignore[attr-defined, no-any-return]


def _requests_full_read(flags: int) -> bool:
    """Return whether the flags of ``recv`` have MSG_WAITALL, and none that overrides it, such as MSG_PEEK."""
    relevant_flags = flags & ~_MSG_NOSIGNAL  # this one means nothing for a read
    return relevant_flags == socket.MSG_WAITALL


def _unix_name(address: Any) -> str | bytes:
    """Return a Unix address as ``getsockname`` does: a path as text, an abstract name as bytes."""
    name = os.fsencode(address) if isinstance(address, str) else bytes(memoryview(address))
    if len(name) > _UNIX_NAME_BYTES_MAX:
        raise OSError("AF_UNIX path too long")
    return name if name.startswith(b"\0") else os.fsdecode(name)


def _checked_c_int(value: int) -> int:
    """Return an argument as an ``int``. Raise CPython's error if it does not fit a C ``int``."""
    if not -(1 << 31) <= index(value) < 1 << 31:
        raise OverflowError("Python int too large to convert to C int")
    return index(value)


def _new_transport(family: int, kind: int) -> Transport:
    """Return the kernel's side of a new socket. The arguments are those of ``socket.socket``."""
    kind = SOCK_STREAM if kind == _USE_DEFAULT else kind & _TYPE_MASK  # the mask removes the flags
    if family not in (_USE_DEFAULT, AF_INET, _AF_UNIX):  # as on a kernel that was built without the family
        raise OSError(errno.EAFNOSUPPORT, "the simulated network supports only IPv4 and Unix sockets")
    is_udp = kind == SOCK_DGRAM and family != _AF_UNIX
    if kind != SOCK_STREAM and not is_udp:
        refuse("socket.socket", "the simulated network supports only TCP, UDP and Unix streams")
    transport = TcpTransport() if kind == SOCK_STREAM else UdpTransport()
    transport.is_unix = family == _AF_UNIX
    return transport


def new_socket(socket_class: Any, *_: object, **__: object) -> socket.socket:
    """Stand in for ``socket.socket.__new__``, also for a program's subclasses."""
    return _socket.socket.__new__(_simulated_class(socket_class))


@cache
def _simulated_class(socket_class: type[socket.socket]) -> type[socket.socket]:
    """Return the class to instantiate in place of ``socket.socket`` or one of its subclasses."""
    if issubclass(socket_class, Socket):
        return socket_class
    if socket_class is Socket.__base__:  # ``socket.socket`` itself
        return Socket
    # In the new class, ``Socket`` comes between the subclass and ``socket.socket``.
    return type(socket_class.__name__, (socket_class, Socket), {})


def socketpair(family: int | None = None, type: int = SOCK_STREAM, proto: int = 0) -> tuple[Socket, Socket]:
    """Stand in for ``socket.socketpair``: return two Unix stream sockets, connected to each other."""
    system_call()
    if family not in (None, _AF_UNIX):
        raise os_error(errno.EOPNOTSUPP)
    _new_transport(_AF_UNIX, type)  # only to reject the types that are not simulated
    first_end, second_end = channel_pair()
    first = Socket(type=type, fileno=current_kernel().add_descriptor(first_end))
    second = Socket(type=type, fileno=current_kernel().add_descriptor(second_end))
    return first, second


def getaddrinfo(host: Any, port: Any, family: int = 0, type: int = 0, proto: int = 0, flags: int = 0) -> Any:
    """Stand in for ``socket.getaddrinfo``. The names of the simulated hosts resolve to IPv4 addresses."""
    must_be_numeric = flags & socket.AI_NUMERICHOST
    if not must_be_numeric:
        wait_for_lookup(host)  # a fault can make the name server slow
    # Without a host, a server (AI_PASSIVE) gets the wildcard address, and a client the loopback address.
    if not host:
        host = ANY if flags & socket.AI_PASSIVE else LOOPBACK
    name = os.fsdecode(host)
    address = address_of(name)
    is_numeric = address == name  # only an IP address resolves to itself
    accepts_ipv4 = family in (socket.AF_UNSPEC, AF_INET)  # hosts have no other addresses
    is_forbidden_name = must_be_numeric and not is_numeric
    if not accepts_ipv4 or is_forbidden_name:
        raise socket.gaierror(socket.EAI_NONAME, f"lookup {name}: no such host")
    port_number = _port_number(port)

    # There is one result for TCP and one for UDP. A ``type`` or ``proto`` other than 0 selects among them.
    canonical_name = ""
    results = []
    for kind, protocol in _PROTOCOL_BY_TYPE.items():
        if type in (0, kind) and proto in (0, protocol):
            results.append((AF_INET, kind, protocol, canonical_name, (address, port_number)))
    return results


def _port_number(service: Any) -> int:
    """Return the port for a number, a name such as "http", or None. Raise ``gaierror`` if there is none."""
    try:
        port = int(service or 0)
    except ValueError:
        port = _PORT_BY_SERVICE.get(os.fsdecode(service), -1)  # an unknown name fails like a negative number
    if port < 0:
        raise socket.gaierror(socket.EAI_SERVICE, "Servname not supported for ai_socktype")
    return port


def address_of(name: str) -> str:
    """Like ``gethostbyname``, but without waiting for a slow name server."""
    return current_kernel().sim.network.names.address_of(name, current_process().host)


def gethostbyname(name: str) -> str:
    """Stand in for ``socket.gethostbyname``."""
    wait_for_lookup(name)
    return address_of(name)


def gethostbyaddr(address: str) -> tuple[str, list[str], list[str]]:
    """Stand in for ``socket.gethostbyaddr`` and ``socket.gethostbyname_ex``."""
    wait_for_reverse_lookup(address)
    name = current_kernel().sim.network.names.name_of(address, current_process().host)
    return name, [], [address_of(address)]


async def getaddrinfo_on_loop(loop: Any, host: Any, port: Any, **options: int) -> Any:
    """Stand in for asyncio's ``loop.getaddrinfo``, and resolve the name without a thread where possible.

    The real method always uses a thread pool. A program with several threads is slower to simulate, and the
    search for failures would spend runs on the order of those threads.
    """
    # If the program already uses the pool, the lookup must queue behind its jobs, as it would in reality.
    if loop._default_executor is not None:
        return await _getaddrinfo_in_executor(loop, host, port, **options)
    # The real lookup would yield to the loop, and take a varying time. Keep both effects.
    await asyncio.sleep(current_kernel().entropy.choice(_LOOKUP_DURATIONS_SECONDS))
    # If a fault has made the name server slow, the lookup needs a thread after all, or it would block the
    # loop.
    if lookup_seconds(host):
        return await _getaddrinfo_in_executor(loop, host, port, **options)
    return socket.getaddrinfo(host, port, **options)


def getnameinfo(address: Any, flags: int) -> tuple[str, str]:
    """Stand in for ``socket.getnameinfo``. The service is always the port's number, and never a name."""
    host = address[0]
    if not flags & socket.NI_NUMERICHOST:
        host, _, _ = gethostbyaddr(host)
    return host, str(address[1])
