"""Run libpq, the C library behind psycopg and psycopg2, on the simulated network.

A run with a PostgreSQL server redirects libpq's own calls of the C library to this module: sockets, name
resolution, clocks and environment variables. libpq then holds a simulated descriptor, so its blocking
functions, the drivers' wait loops and ``select([connection], ...)`` all work. In other runs, the barrier
blocks its connections.

No exception can pass through C code. A failed call returns an errno, and signal handlers run afterwards.

The stand-in for a C function is written in Python. It has the same arguments, and gets a pointer as an
integer. libpq reaches it through a *trampoline*, a small C function that preserves a pending Python
exception.
"""

from __future__ import annotations

import ctypes
import errno
import os
import socket
import struct
import sys
from collections.abc import Callable
from ctypes import c_char_p, c_int, c_long, c_size_t, c_ssize_t, c_uint, c_void_p
from functools import cache, partial
from inspect import unwrap
from itertools import count
from pathlib import Path
from types import FrameType
from typing import Any, Final, NamedTuple, NoReturn

from tercet.net.common.optional_libraries import require_recent

from ...engine.escape_guard import Escape, is_guarded_thread
from ...host_os.io.polling import new_poll
from ...host_os.kernel import FIRST_DESCRIPTOR, Kernel, block, current_kernel, current_process, os_error
from ...host_os.network.sockets import Socket, address_of
from ...host_os.ownership import Owner
from ...host_os.process.environment import wall_ns
from ...host_os.waiting import WaitQueue
from ...world.host import ProcessDied
from .import_table import Library, defines_symbol, import_pointers, loaded_libraries, replace_pointer

__tracebackhide__ = True  # hide these frames in pytest tracebacks

#: What libpq sends when a connection is closed or collected.
_TERMINATE_MESSAGE: Final = b"X\0\0\0\4"
#: Kerberos would read the real machine's credentials.
_DEFAULT_VARIABLES: Final = {"PGGSSENCMODE": "disable"}
_NULL: Final = 0
_F_GETFL: Final = 3
_F_SETFL: Final = 4
_POLL_REQUEST: Final = struct.Struct("ihh")  # ``struct pollfd``: descriptor, wanted and returned events
#: The fields of ``struct sockaddr_in`` and ``struct sockaddr_un``, after the two bytes of the family.
_PORT_FIELD: Final = slice(2, 4)
_HOST_FIELD: Final = slice(4, 8)
_PATH_FIELD: Final = slice(2, None)
_ADDRESS_PADDING: Final = bytes(8)  # ``sin_zero``

#: Unlike other descriptors, these differ from run to run. Python may collect a connection of an earlier
#: run at any time, and libpq then closes its number.
_descriptor_numbers = count(1 << 30)
#: By descriptor, the creator of each socket that libpq has not closed, in any run.
_socket_owners: dict[int, Owner] = {}
#: By name, the address of the function that replaces it. The first call of ``enable`` fills this in.
_trampolines: dict[str, int] = {}


class _Redirection:
    """The state of one run."""

    def __init__(self) -> None:
        self.is_enabled = False  # the run has a PostgreSQL server
        self.sockets: dict[int, Socket] = {}  # by descriptor
        self.getenv_results: dict[str, ctypes.Array[ctypes.c_char]] = {}  # C strings, by their text
        self.mutex_unlocked = WaitQueue()  # fires when psycopg2 releases the mutex of a connection
        self._libraries: set[Library] = set()  # those that are redirected

    def redirect(self, kernel: Kernel, library: Library, names: tuple[str, ...]) -> None:
        """Make a library call our stand-ins instead of the C functions ``names``, until the run ends.

        A library calls each imported function through a pointer. This replaces those pointers, and has the
        kernel put them back after the run. It does nothing for a library that is already redirected.
        """
        if library in self._libraries:
            return
        self._libraries.add(library)
        pointers = import_pointers(library)
        for name in names:
            if name in pointers:  # a build uses only some of them, such as ``fcntl`` or ``fcntl64``
                previous = replace_pointer(pointers[name], _trampolines[name])
                kernel.cleanups.append(partial(replace_pointer, pointers[name], previous))


def _current_redirection() -> _Redirection:
    return current_kernel().singleton(_Redirection)


def enable(kernel: Kernel, trampolines: Path) -> None:
    """Make libpq use the simulated network in the kernel's run, which must not have begun.

    Args:
        trampolines: The path of the library that was compiled from ``trampolines.c``.
    """
    if not _trampolines:
        _load_trampolines(trampolines)
    kernel.singleton(_Redirection).is_enabled = True
    # Redirect libpq's calls of the C library now, and not only when a program opens a connection. A program
    # may wrongly use a connection from an earlier run, and only a redirected call can detect that.
    _redirect_libraries(kernel)


def _load_trampolines(path: Path) -> None:
    """Load the compiled ``trampolines.c``, and assign one of its trampolines to each redirected function.

    The library gets the address of each function's Python callback, and ``_trampolines`` gets the address of
    the trampoline that calls it.
    """
    library = ctypes.CDLL(str(path.absolute()))
    # The library has two arrays of function pointers. The trampoline at each index calls the callback at the
    # same index.
    table_type = c_size_t * c_long.in_dll(library, "trampoline_count").value
    callbacks = table_type.in_dll(library, "callbacks")
    trampolines = table_type.in_dll(library, "trampolines")
    for index, name in enumerate(_REDIRECTED_FUNCTIONS):
        callback_address = ctypes.cast(_c_callback(name), c_void_p).value
        assert callback_address is not None
        callbacks[index] = callback_address
        _trampolines[name] = trampolines[index]


# -- the stand-ins for the drivers ----------------------------------------------------------------


def redirecting(name: str) -> Callable[..., Any]:
    """Return a stand-in for a function that a PostgreSQL driver calls before each connection.

    A program can load libpq at any time during a run. So the stand-in first redirects all copies that are
    new, and then calls the original function.

    Args:
        name: The function's name, with that of its module.
    """
    module, _, function = name.rpartition(".")

    def stand_in(*args: Any, **options: Any) -> Any:
        if _current_redirection().is_enabled:  # the run has a PostgreSQL server
            _redirect_libraries(current_kernel())
        # During a run, the module's attribute is a wrapper that would lead back here. ``unwrap`` finds the
        # original function behind it.
        original = unwrap(getattr(sys.modules[module], function))
        return original(*args, **options)

    return stand_in


def parse_conninfo(*args: Any, **options: Any) -> Any:
    """Reject a psycopg that lacks the functions of ``redirecting``. Each version calls this to connect."""
    require_recent("psycopg")
    return unwrap(sys.modules["psycopg.connection"].conninfo_to_dict)(*args, **options)


def in_python(function: str) -> Callable[..., Any]:
    """Return a stand-in that calls a function of ``psycopg.waiting`` instead of its version in C.

    The C version would wait on the real system, which does not know the simulated descriptors. The Python
    version uses the simulated calls.
    """

    def stand_in(*args: Any, **options: Any) -> Any:
        # During a run, the module's attribute may be a wrapper. ``unwrap`` finds the original behind it.
        python_version = unwrap(getattr(sys.modules["psycopg.waiting"], function))
        return python_version(*args, **options)

    return stand_in


def _redirect_libraries(kernel: Kernel) -> None:
    """Redirect every loaded copy of libpq and of psycopg2's extension module."""
    redirection = kernel.singleton(_Redirection)
    for library in loaded_libraries():
        # A wheel bundles its copy under a name such as "libpq-1a2b3c4d.so.5".
        is_libpq = os.path.basename(library.path).startswith((b"libpq.", b"libpq-"))
        if is_libpq:
            redirection.redirect(kernel, library, tuple(_LIBPQ_FUNCTIONS))
        elif defines_symbol(library, "PyInit__psycopg"):
            # This is psycopg2's extension module. A program that runs as a command line loads its own copy
            # under another file name, so the module is recognized by its entry point.
            redirection.redirect(kernel, library, tuple(_PSYCOPG2_FUNCTIONS))


# -- the stand-ins for the C library --------------------------------------------------------------


def _find_socket(descriptor: int) -> Socket:
    """Return the socket of one of libpq's descriptors.

    Raises:
        Escape: Another process, in this run or an earlier one, has created the socket.
        OSError: The descriptor is not open in this run.
    """
    if descriptor in _socket_owners:
        _socket_owners[descriptor].check(current_process(), "a PostgreSQL connection")
    sockets = _current_redirection().sockets
    if descriptor not in sockets:
        raise os_error(errno.EBADF)
    return sockets[descriptor]


def _socket(family: int, kind: int, protocol: int) -> int:
    """Stand in for ``socket``, and return a descriptor that no other run uses.

    Python may collect a connection of an earlier run at any time, and libpq then closes its descriptor. That
    must not close a socket of the current run.
    """
    descriptor = next(_descriptor_numbers)  # this counter is shared by all runs, and is never reset
    connection = _new_socket_at(descriptor, family, kind, protocol)
    # A new ``Socket`` follows ``socket.setdefaulttimeout``, which must not affect C code.
    connection.setblocking(not kind & socket.SOCK_NONBLOCK)
    _current_redirection().sockets[descriptor] = connection
    # Remember the creator, to detect when another process uses the connection.
    _socket_owners[descriptor] = Owner(current_process())
    return descriptor


def _new_socket_at(descriptor: int, family: int, kind: int, protocol: int) -> Socket:
    """Create a simulated socket whose descriptor has the given number, as ``socket`` and ``dup2`` would."""
    kernel = current_kernel()
    temporary_descriptor = Socket(family, kind, protocol).detach()
    kernel.install_descriptor(descriptor, kernel.find(temporary_descriptor))
    kernel.close(temporary_descriptor)
    return Socket(family, kind, protocol, fileno=descriptor)


def _close(descriptor: int) -> int:
    """Stand in for ``close``. A descriptor of an earlier run is only forgotten."""
    _socket_owners.pop(descriptor, None)
    connection = _current_redirection().sockets.pop(descriptor, None)
    if connection is not None:
        current_kernel().close(connection.detach())
    return 0


def _connect(descriptor: int, address: int, size: int) -> int:
    """Stand in for ``connect``. ``address`` points to a ``struct sockaddr`` of ``size`` bytes.

    The socket is an IPv4 or a Unix socket. On failure this raises ``OSError``, which libpq gets as an errno.
    """
    connection = _find_socket(descriptor)
    raw = ctypes.string_at(address, size)
    if connection.family == socket.AF_INET:
        host = socket.inet_ntoa(raw[_HOST_FIELD])
        port = int.from_bytes(raw[_PORT_FIELD])
        connection.connect((host, port))
    else:  # a Unix socket, whose path is padded with null bytes
        connection.connect(raw[_PATH_FIELD].rstrip(b"\0"))
    return 0


def _send(descriptor: int, buffer: int, size: int, flags: int) -> int:
    """Stand in for ``send``, and return the number of bytes sent from the address ``buffer``."""
    data = ctypes.string_at(buffer, size)
    # libpq sends this message when it closes a connection. The garbage collector can cause that while another
    # simulated process is running, which must not use the socket. Then only pretend to send it.
    if data == _TERMINATE_MESSAGE and not _belongs_to_caller(descriptor):
        return size
    return _find_socket(descriptor).send(data, flags)


def _belongs_to_caller(descriptor: int) -> bool:
    """Return whether a descriptor is open in this run, and belongs to the calling process."""
    description = current_kernel().descriptors.get(descriptor)
    return description is not None and description.process is current_process()


def _recv(descriptor: int, buffer: int, size: int, flags: int) -> int:
    """Stand in for ``recv``, and return the number of bytes stored at the address ``buffer``."""
    data = _find_socket(descriptor).recv(size, flags)
    ctypes.memmove(buffer, data, len(data))
    return len(data)


def _poll(request: int, length: int, milliseconds: int) -> int:
    """Stand in for ``poll``. libpq polls one descriptor at a time.

    Args:
        request: The address of a ``struct pollfd``. The events that have occurred are written back to it.
        length: The number of such structures, which is always 1.
        milliseconds: The timeout, or a negative number for none.

    Returns:
        The number of descriptors that have an event, which is 0 after a timeout.
    """
    descriptor, wanted, _ = _POLL_REQUEST.unpack(ctypes.string_at(request, _POLL_REQUEST.size))
    poll = new_poll()
    poll.register(descriptor, wanted)
    events_by_descriptor = dict(poll.poll(milliseconds))
    events = events_by_descriptor.get(descriptor, 0)
    ctypes.memmove(request, _POLL_REQUEST.pack(descriptor, wanted, events), _POLL_REQUEST.size)
    return 1 if events else 0


def _fcntl(descriptor: int, command: int, argument: int) -> int:
    """Stand in for ``fcntl``. Only the flag O_NONBLOCK has an effect."""
    connection = _find_socket(descriptor)
    if command == _F_SETFL:
        connection.setblocking(not argument & os.O_NONBLOCK)
    if command == _F_GETFL and not connection.getblocking():
        return os.O_NONBLOCK
    return 0


def _setsockopt(descriptor: int, level: int, option: int, value: int, size: int) -> int:
    """Stand in for ``setsockopt``. ``value`` points to a C ``int``, as for all options that libpq sets."""
    _find_socket(descriptor).setsockopt(level, option, c_int.from_address(value).value)
    return 0


def _getsockopt(descriptor: int, level: int, option: int, value: int, size: int) -> int:
    """Stand in for ``getsockopt``. ``value`` points to the C ``int`` that receives the result."""
    c_int.from_address(value).value = _find_socket(descriptor).getsockopt(level, option)
    return 0


def _getsockname(descriptor: int, address: int, size: int) -> int:
    """Stand in for ``getsockname``.

    Args:
        address: Points to the ``struct sockaddr`` that receives the socket's local address.
        size: Points to the integer that receives the length of that structure.
    """
    connection = _find_socket(descriptor)
    # The structure starts with the family. For a Unix socket without a name, that is all.
    raw = struct.pack("H", connection.family)
    if connection.family == socket.AF_INET:
        host, port = connection.getsockname()
        raw += port.to_bytes(2) + socket.inet_aton(host) + _ADDRESS_PADDING
    ctypes.memmove(address, raw, len(raw))
    c_uint.from_address(size).value = len(raw)
    return 0


def _getaddrinfo(name: bytes | None, service: bytes | None, hints: int, result: int) -> int:
    """Stand in for ``getaddrinfo``, and resolve the name of a simulated host. Return 0 or an error code.

    libpq will pass the result to the real ``freeaddrinfo``, so the C library must allocate it. This function
    therefore only replaces the name with its IP address, and then calls the real one.
    """
    try:
        address = address_of(os.fsdecode(name or b"localhost"))
        socket.inet_aton(address)  # raises unless it is numeric
    except OSError:
        return socket.EAI_NONAME
    # For a numeric address, the real function queries no name server.
    status: int = _real_function("getaddrinfo")(address.encode(), service, hints, result)
    return status


def _getenv(name: bytes) -> int:
    """Stand in for ``getenv``. Return the address of the value, or NULL if the variable is not set."""
    key = os.fsdecode(name)
    # The simulated process's variables are only in ``os.environ``. The defaults turn off Kerberos, which
    # would read the real machine's credentials.
    value = os.environ.get(key, _DEFAULT_VARIABLES.get(key))
    if value is None:
        return _NULL
    strings = _current_redirection().getenv_results  # keeps the memory valid until the run ends
    if value not in strings:
        strings[value] = ctypes.create_string_buffer(os.fsencode(value))
    return ctypes.addressof(strings[value])


def _gettimeofday(result: int, zone: int | None) -> int:
    """Stand in for ``gettimeofday``. ``result`` points to the ``struct timeval`` to fill in."""
    seconds, microseconds = divmod(wall_ns() // 1000, 1_000_000)
    timeval = (c_long * 2).from_address(result)
    timeval[:] = [seconds, microseconds]
    return 0


def _time(result: int | None) -> int:
    """Stand in for ``time``. Return the seconds, and also store them at ``result`` unless that is NULL."""
    seconds = wall_ns() // 1_000_000_000
    if result:
        c_long.from_address(result).value = seconds
    return seconds


def _lock_mutex(mutex: int) -> int:
    """Stand in for ``pthread_mutex_lock``, and wait in virtual time.

    psycopg2 holds a mutex during each statement, so threads that share a connection wait here.
    """
    is_locked = False

    def try_lock() -> bool:
        nonlocal is_locked
        if not is_locked:  # ``block`` may call this again after a success
            is_locked = _libc().pthread_mutex_trylock(c_void_p(mutex)) == 0
        return is_locked

    # A real wait would stop the whole simulation, including the holder. So let ``block`` call ``try_lock``
    # now and whenever a mutex has been unlocked, until it succeeds.
    no_timeout = None
    block("psycopg2", try_lock, no_timeout, _current_redirection().mutex_unlocked)
    return 0


def _unlock_mutex(mutex: int) -> int:
    """Stand in for ``pthread_mutex_unlock``, and wake the threads that wait in ``_lock_mutex``."""
    status: int = _real_function("pthread_mutex_unlock")(mutex)
    _current_redirection().mutex_unlocked.fire()
    return status


class _RedirectedFunction(NamedTuple):
    """A function of the C library that is redirected."""

    stand_in: Callable[..., int]
    result_type: Any
    argument_types: tuple[Any, ...]


#: The redirected functions of each library, by name.
_LIBPQ_FUNCTIONS: Final = {
    "socket": _RedirectedFunction(_socket, c_int, (c_int, c_int, c_int)),
    "close": _RedirectedFunction(_close, c_int, (c_int,)),
    "connect": _RedirectedFunction(_connect, c_int, (c_int, c_void_p, c_uint)),
    "send": _RedirectedFunction(_send, c_ssize_t, (c_int, c_void_p, c_size_t, c_int)),
    "recv": _RedirectedFunction(_recv, c_ssize_t, (c_int, c_void_p, c_size_t, c_int)),
    "poll": _RedirectedFunction(_poll, c_int, (c_void_p, c_size_t, c_int)),
    "fcntl": _RedirectedFunction(_fcntl, c_int, (c_int, c_int, c_long)),
    "fcntl64": _RedirectedFunction(_fcntl, c_int, (c_int, c_int, c_long)),
    "setsockopt": _RedirectedFunction(_setsockopt, c_int, (c_int, c_int, c_int, c_void_p, c_uint)),
    "getsockopt": _RedirectedFunction(_getsockopt, c_int, (c_int, c_int, c_int, c_void_p, c_void_p)),
    "getsockname": _RedirectedFunction(_getsockname, c_int, (c_int, c_void_p, c_void_p)),
    "getaddrinfo": _RedirectedFunction(_getaddrinfo, c_int, (c_char_p, c_char_p, c_void_p, c_void_p)),
    "getenv": _RedirectedFunction(_getenv, c_size_t, (c_char_p,)),
    "gettimeofday": _RedirectedFunction(_gettimeofday, c_int, (c_void_p, c_void_p)),
    "time": _RedirectedFunction(_time, c_long, (c_void_p,)),
}
_PSYCOPG2_FUNCTIONS: Final = {
    "pthread_mutex_lock": _RedirectedFunction(_lock_mutex, c_int, (c_void_p,)),
    "pthread_mutex_unlock": _RedirectedFunction(_unlock_mutex, c_int, (c_void_p,)),
}
_REDIRECTED_FUNCTIONS: Final = _LIBPQ_FUNCTIONS | _PSYCOPG2_FUNCTIONS
#: The stand-ins whose first argument is a descriptor.
_STAND_INS_WITH_DESCRIPTOR: Final = (
    _close,
    _connect,
    _send,
    _recv,
    _fcntl,
    _setsockopt,
    _getsockopt,
    _getsockname,
)


@cache
def _libc() -> ctypes.CDLL:
    return ctypes.CDLL(None)


def _prototype(name: str) -> Any:
    """Return the ``ctypes`` type of a redirected function."""
    function = _REDIRECTED_FUNCTIONS[name]
    return ctypes.CFUNCTYPE(function.result_type, *function.argument_types, use_errno=True)


@cache
def _real_function(name: str) -> Any:
    """Return the C library's own version of a redirected function."""
    prototype = _prototype(name)
    return prototype((name, _libc()))


@cache
def _c_callback(name: str) -> Any:
    """Return a C function that libpq can call in place of the C library's function ``name``.

    The cache keeps it alive forever, because a thread that the simulator has stopped for good may still be
    inside it.
    """
    stand_in = _REDIRECTED_FUNCTIONS[name].stand_in
    result_of_failure = _NULL if stand_in is _getenv else -1

    def callback(*args: Any) -> Any:
        """Call the stand-in. If it raises, report a failure as C does: set errno, and return -1 or NULL."""
        # Outside a run, in a thread that is not simulated, or for a real file, libpq works as usual.
        if Kernel.current is None or not is_guarded_thread() or _has_real_descriptor(stand_in, args):
            return _real_function(name)(*args)
        try:
            return _call_deferring_signals(stand_in, args)
        except OSError as error:
            ctypes.set_errno(error.errno or errno.EIO)
        except (ProcessDied, Escape):
            # The process was killed, or has made a forbidden call. The run already knows about either.
            ctypes.set_errno(errno.EIO)
        except BaseException as error:
            # The exception cannot pass through C code, so let the engine fail the run with it.
            Kernel.current.sim.engine.fail(error)
            ctypes.set_errno(errno.EIO)
        return result_of_failure

    return _prototype(name)(callback)


def _has_real_descriptor(stand_in: object, args: tuple[Any, ...]) -> bool:
    """Return whether a call of libpq operates on a real descriptor, and not on a simulated one.

    Real descriptors are those below ``FIRST_DESCRIPTOR``. They belong to files, or to connections from before
    the run. Such a call goes to the real C library, where the barrier still applies.

    Args:
        stand_in: Identifies the C function that libpq has called.
        args: The arguments of that call.
    """
    if stand_in is _poll:  # its first argument points to a structure that starts with the descriptor
        descriptor = c_int.from_address(args[0]).value
    elif stand_in in _STAND_INS_WITH_DESCRIPTOR:
        descriptor = args[0]
    else:
        return False
    return descriptor < FIRST_DESCRIPTOR


def _call_deferring_signals(stand_in: Callable[..., int], args: tuple[Any, ...]) -> int:
    """Call a stand-in on behalf of libpq, and hold back the program's signal handlers meanwhile.

    A handler may raise an exception, which could not pass through libpq's C code to the program.
    """
    thread = current_kernel().running_thread
    if thread is None:  # the caller is a Trio task, in which no handler runs
        return stand_in(*args)
    was_alive = thread.process.alive
    was_deferring = thread.state.defers_handlers
    thread.state.defers_handlers = True
    try:
        return stand_in(*args)
    except ProcessDied:
        # ``ProcessDied`` cannot pass through libpq either, and the killed program could handle the resulting
        # connection error and continue. So raise it again once libpq has returned. A process that was dead
        # before the call is already unwinding.
        if was_alive:
            caller_of_libpq = sys._getframe(2)  # frame 1 is the ``callback`` that libpq has called
            _raise_died_on_return_to(caller_of_libpq)
        raise
    finally:
        thread.state.defers_handlers = was_deferring


def _raise_died_on_return_to(frame: FrameType) -> None:
    """Make a frame of the calling thread raise ``ProcessDied`` as soon as it continues.

    The driver would otherwise raise an ordinary connection error, which a killed program could handle.
    """
    frame.f_trace = _raise_died
    sys.settrace(lambda *_: None)  # Python calls ``f_trace`` only while the thread has a trace function


def _raise_died(frame: FrameType, event: str, _: object) -> NoReturn:
    """Raise ``ProcessDied`` in the traced frame. This is a trace function."""
    raise ProcessDied
