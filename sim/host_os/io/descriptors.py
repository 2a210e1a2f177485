"""Stand-ins for the calls that take any descriptor: reads, writes, copies, duplicates and flags.

A real descriptor is one that was open before the run, or that of a real file which a program reads. Programs
can read from those, but can write only to the standard streams.

Real descriptors are below ``FIRST_DESCRIPTOR``, and simulated ones above. A simulated descriptor refers to a
``Description``, the open file description of POSIX. Its ``file_type`` is set for a pipe or socket, and is 0
for a file. ``refuse`` fails the test, because the program does something that is not simulated. ``harness()``
suspends the simulator's guard, so that a call reaches the real system.
"""

from __future__ import annotations

import errno
import os
import struct
import sys
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from operator import index
from typing import Any, Final, NoReturn

from ...engine.escape_guard import harness, is_guarded_thread, refuse
from ...world.host import CURRENT_PROCESS, Process
from ..kernel import (
    FIRST_DESCRIPTOR,
    Description,
    Kernel,
    block,
    current_kernel,
    current_process,
    os_error,
    system_call,
)
from .pipes import Pipe, PipeEnd

__tracebackhide__ = True  # hide these frames in pytest tracebacks

__all__ = [
    "close",
    "close_range",
    "control",
    "control_device",
    "copy_file_range",
    "dup",
    "dup2",
    "find",
    "get_inheritable",
    "is_standard_stream",
    "isatty",
    "no_terminal",
    "number_of",
    "pipe",
    "read",
    "read_into",
    "refuse_real",
    "release",
    "require_standard_stream",
    "resolve_standard",
    "scatter",
    "sendfile",
    "set_blocking",
    "set_inheritable",
    "writable_view",
    "write",
    "write_parts",
]

# The values of Linux
_F_DUPFD = 0
_F_GETFD = 1
_F_SETFD = 2
_F_GETFL = 3
_F_SETFL = 4
_FD_CLOEXEC = 1
_F_DUPFD_CLOEXEC = 1030
_F_SETPIPE_SZ = 1031
_F_GETPIPE_SZ = 1032
_FIONREAD = 0x541B
_FIONBIO = 0x5421
_TCGETS = 0x5401
_TIOCGWINSZ = 0x5413
_O_NONBLOCK: Final = getattr(os, "O_NONBLOCK", 0)
_O_CLOEXEC: Final = getattr(os, "O_CLOEXEC", 0)
_O_ASYNC: Final = getattr(os, "O_ASYNC", 0)
_O_DIRECT: Final = getattr(os, "O_DIRECT", 0)
_C_INT: Final = struct.Struct("i")
_C_INT_LIMIT: Final = 1 << 31
_STDERR: Final = 2  # the highest descriptor of a standard stream
#: The flags of ``open`` that F_GETFL does not return.
_CREATION_FLAGS: Final = os.O_CREAT | os.O_EXCL | os.O_TRUNC | _O_CLOEXEC | _O_NONBLOCK
_COPY_BYTES_MAX: Final = 1 << 20  # of one call of ``sendfile`` or ``copy_file_range``


def number_of(file: Any) -> int:
    """Return a descriptor, given itself or an object with ``fileno``."""
    if not isinstance(file, int):
        if not hasattr(file, "fileno"):
            raise TypeError("argument must be an int, or have a fileno() method.")
        file = file.fileno()
        if not isinstance(file, int):
            raise TypeError("fileno() returned a non-integer")
    if not -_C_INT_LIMIT <= file < _C_INT_LIMIT:
        raise OverflowError("Python int too large to convert to C int")
    if file < 0:
        raise ValueError(f"file descriptor cannot be a negative integer ({file})")
    return int(file)


def find(descriptor: Any) -> Description:
    """Begin a system call on a descriptor, and return what it refers to."""
    system_call()
    return current_kernel().find(descriptor)


def resolve_standard(descriptor: int) -> int:
    """Return the simulated descriptor for 0, 1 or 2 in a command, and otherwise the argument."""
    if not 0 <= descriptor <= _STDERR or CURRENT_PROCESS.get(None) is None:
        return descriptor
    streams = current_kernel().state().standard_streams
    return streams[descriptor] if streams else descriptor


def is_standard_stream(descriptor: int) -> bool:
    """Return whether a real descriptor refers to standard output or error. Raise EBADF if it is closed."""
    with harness():
        file_status = os.fstat(descriptor)
        # ``sys.stdout`` and ``sys.stderr`` need not be descriptors 1 and 2, as when pytest captures output.
        for stream in (sys.stdout, sys.stderr, 1, 2):
            with suppress(OSError, TypeError, ValueError):  # a stream can be closed or have no descriptor
                if os.path.samestat(file_status, os.fstat(number_of(stream))):
                    return True
    return False


def refuse_real(call: str, descriptor: int) -> NoReturn:
    """Refuse a call on a real descriptor. Raise EBADF instead if that is closed."""
    with harness():
        os.fstat(descriptor)
    refuse(f"{call}({descriptor})", "the descriptor is real; open it inside the simulation")


def require_standard_stream(call: str, descriptor: int) -> None:
    """Refuse a change through a real descriptor, unless that refers to standard output or error."""
    if not is_standard_stream(descriptor):
        refuse_real(call, descriptor)


# -- data -----------------------------------------------------------------------------------------


def writable_view(buffer: Any) -> memoryview:
    """Return the bytes of a buffer that a call is to fill. Raise ``TypeError`` if it is read-only."""
    with memoryview(buffer) as view:
        if view.readonly or not view.c_contiguous:
            raise TypeError(f"argument must be read-write bytes-like object, not {type(buffer).__name__}")
        return view.cast("B") if view.nbytes else memoryview(bytearray())


def scatter(buffers: Sequence[Any], source: Callable[[int], bytes]) -> int:
    """Fill ``buffers`` in order with the result of ``source(total size)``, and return its length."""
    with ExitStack() as stack:
        views = [stack.enter_context(writable_view(buffer)) for buffer in buffers]
        total_size = sum(map(len, views))
        data = source(total_size)
        start = 0
        for view in views:
            part = data[start : start + len(view)]
            view[: len(part)] = part
            start += len(part)
    return len(data)


def _wait(call: str, description: Description, ready: Callable[[], bool]) -> None:
    """Wait until ``ready()`` is true. For a non-blocking description, raise EAGAIN instead."""
    timeout = None if description.blocking else 0
    if not block(call, ready, timeout, description.changed):
        raise os_error(errno.EAGAIN)


def read(descriptor: int, size: int) -> bytes:
    """Stand in for ``os.read``."""
    size = index(size)
    description = find(descriptor)
    if size < 0:
        raise os_error(errno.EINVAL)
    if size:
        _wait("os.read", description, description.readable)
    # An empty read of a pipe or socket returns at once. That of a file still checks for errors below.
    elif description.file_type:
        return b""
    return description.read(size)


def read_into(descriptor: int, buffers: Sequence[Any]) -> int:
    """Stand in for ``os.readv``."""
    return scatter(buffers, lambda size: read(descriptor, size))


def write(descriptor: int, data: Any) -> int:
    """Stand in for ``os.write``."""
    descriptor = index(descriptor)
    if descriptor < FIRST_DESCRIPTOR:
        require_standard_stream("os.write", descriptor)
        with harness():
            return os.write(descriptor, data)
    payload = bytes(memoryview(data))
    return _write("os.write", find(descriptor), payload)


def _write(call: str, description: Description, data: bytes) -> int:
    """Write like the kernel: a blocking pipe or socket takes all data, but a file can take a part."""
    written = 0
    while True:
        try:
            _wait(call, description, lambda: description.accepts(len(data) - written))  # noqa: B023
            written += description.write(data[written:])
        except OSError:
            if not written:
                raise
            return written  # after some bytes, a write reports their number instead of the error
        is_blocking_stream = description.blocking and description.file_type
        if written == len(data) or not is_blocking_stream:
            return written


def write_parts(descriptor: int, buffers: Sequence[Any]) -> int:
    """Stand in for ``os.writev``."""
    return write(descriptor, b"".join(buffers))


def _copy(
    call: str, source: int, target: int, count: int, source_offset: int | None, target_offset: int | None
) -> int:
    """Copy at most ``count`` bytes between descriptors, and return the number. The source may be real.

    An offset of None means that the copy starts at the file's position, and advances it.

    ``call`` is "os.sendfile" or "os.copy_file_range", whose errors differ.
    """
    if target < FIRST_DESCRIPTOR:
        refuse_real(call, target)
    destination: Any = find(target)
    is_source_real = source < FIRST_DESCRIPTOR
    file: Any = None if is_source_real else current_kernel().find(source)
    if index(count) < 0:
        raise os_error(errno.EINVAL)
    for offset in (source_offset, target_offset):
        if offset is not None and index(offset) < 0:
            raise os_error(errno.EINVAL)
    is_range = call == "os.copy_file_range"
    if destination.flags & os.O_APPEND:
        raise os_error(errno.EBADF if is_range else errno.EINVAL)
    if not is_source_real and not hasattr(file, "read_at"):  # the source must be a file
        raise os_error(errno.EINVAL)
    if is_range and destination.file_type:  # only ``sendfile`` writes to pipes and sockets
        raise os_error(errno.EINVAL)

    # Both calls may copy less than requested, so the limit is allowed, and bounds the memory used here.
    count = min(count, _COPY_BYTES_MAX)
    start = source_offset
    if start is None:
        start = os.lseek(source, 0, os.SEEK_CUR) if is_source_real else file.offset
    data = os.pread(source, count, start) if is_source_real else file.read_at(count, start)
    if not data:
        return 0

    if target_offset is None:
        copied = _write(call, destination, data)
    else:
        copied = destination.write_at(data, target_offset)
    # Advance the source only by what was written, which can be less than what was read.
    if source_offset is None:
        if is_source_real:
            os.lseek(source, start + copied, os.SEEK_SET)
        else:
            file.seek(start + copied)
    return copied


def sendfile(out_fd: int, in_fd: int, offset: int | None, count: int) -> int:
    """Stand in for ``os.sendfile``."""
    return _copy("os.sendfile", in_fd, out_fd, count, source_offset=offset, target_offset=None)


def copy_file_range(
    src: int, dst: int, count: int, offset_src: int | None = None, offset_dst: int | None = None
) -> int:
    """Stand in for ``os.copy_file_range``."""
    return _copy("os.copy_file_range", src, dst, count, offset_src, offset_dst)


# -- the table ------------------------------------------------------------------------------------


def close(fd: int) -> None:
    """Stand in for ``os.close``."""
    if index(fd) < FIRST_DESCRIPTOR:
        # The only real descriptor that a program may close is a duplicate of standard output or error.
        require_standard_stream("os.close", fd)
        if fd <= _STDERR:
            refuse(f"os.close({fd})", "all hosts and the test share the standard streams")
        with harness():
            os.close(fd)
        return
    find(fd)  # begins the system call, and raises EBADF
    current_kernel().close(fd)


def release(kernel: Kernel, owner: Process, descriptor: int) -> None:
    """Close the descriptor of a file or socket object.

    That is a system call if the live owner makes it. Finalizers also close objects on behalf of no process,
    and after the run.

    ``kernel`` and ``owner`` are those of the run and the process that opened the object.
    """
    try:
        if kernel is Kernel.current and is_guarded_thread() and owner.alive:
            # The caller is a simulated thread if one is running, and otherwise a Trio task.
            caller = CURRENT_PROCESS.get(None) if kernel.thread is None else kernel.thread.process
            if caller is owner:
                find(descriptor)  # begins the system call
    finally:
        # The descriptor is closed even if the system call raises, as it does when a fault kills the caller.
        kernel.close(descriptor, owner)


def close_range(low: int, high: int) -> None:
    """Stand in for ``os.closerange``. It leaves real descriptors open, because they belong to the test."""
    process = system_call()
    kernel = current_kernel()
    for number in kernel.descriptors_of(process):
        if low <= number < high:
            kernel.close(number)


def dup(descriptor: int) -> int:
    """Stand in for ``os.dup``."""
    return current_kernel().add(find(descriptor))


def dup2(fd: int, fd2: int, inheritable: bool = True) -> int:
    """Stand in for ``os.dup2``."""
    kernel = current_kernel()
    # A process that runs a command line has simulated descriptors in place of 0, 1 and 2.
    fd2 = resolve_standard(fd2)
    if min(fd, fd2) < 0:
        raise os_error(errno.EBADF)
    if fd < FIRST_DESCRIPTOR:
        os.fstat(fd)  # raises EBADF if the real descriptor is closed
        description = None
    else:
        description = find(fd)
    if description is None or not kernel.was_issued(fd2):
        refuse(f"os.dup2({fd}, {fd2})", "both numbers must be of descriptors that the simulation has opened")
    if fd == fd2:
        # Python then calls dup3(2), which rejects equal descriptors.
        if not inheritable:
            raise os_error(errno.EINVAL)
        return fd2
    # All processes share one table of descriptors, in which a child has the same number as its parent.
    # Replacing the entry would thus redirect the other process too.
    only_caller = [current_process()]
    if kernel.holders.get(fd2, only_caller) != only_caller:
        refuse(f"os.dup2({fd}, {fd2})", "another process has the second descriptor too")
    kernel.close(fd2)
    kernel.install(fd2, description)
    _mark_inheritable(fd2, inheritable)
    return fd2


def pipe(flags: int = _O_CLOEXEC) -> tuple[int, int]:
    """Stand in for ``os.pipe`` and ``os.pipe2``."""
    if index(flags) & _O_DIRECT:
        refuse("os.pipe2", "O_DIRECT is not simulated")
    system_call()
    if flags & ~(_O_NONBLOCK | _O_CLOEXEC):
        raise os_error(errno.EINVAL)
    new_pipe = Pipe()
    new_pipe.reader.blocking = new_pipe.writer.blocking = not flags & _O_NONBLOCK
    numbers = current_kernel().add(new_pipe.reader), current_kernel().add(new_pipe.writer)
    for number in numbers:
        _mark_inheritable(number, not flags & _O_CLOEXEC)
    return numbers


# -- flags ----------------------------------------------------------------------------------------


def set_blocking(descriptor: int, blocking: bool) -> None:
    """Stand in for ``os.set_blocking``."""
    find(descriptor).blocking = bool(blocking)


def _mark_inheritable(descriptor: int, inheritable: object) -> None:
    if inheritable:
        current_kernel().inheritable.add(descriptor)
    else:
        current_kernel().inheritable.discard(descriptor)


def set_inheritable(descriptor: int, inheritable: bool) -> None:
    """Stand in for ``os.set_inheritable``."""
    find(descriptor)
    _mark_inheritable(descriptor, inheritable)


def get_inheritable(descriptor: int) -> bool:
    """Stand in for ``os.get_inheritable``."""
    find(descriptor)
    return descriptor in current_kernel().inheritable


def isatty(descriptor: int) -> bool:
    """Stand in for ``os.isatty``."""
    system_call()
    return False


def no_terminal(descriptor: int, *_: object) -> None:
    """Stand in for the calls that need a terminal."""
    find(descriptor)
    raise os_error(errno.ENOTTY)


def control(descriptor: Any, command: int, argument: Any = 0) -> Any:
    """Stand in for ``fcntl.fcntl``.

    Each supported case returns. All others reach the refusal at the end.
    """
    number = number_of(descriptor)
    kernel = current_kernel()
    description = find(number)
    if command in (_F_DUPFD, _F_DUPFD_CLOEXEC):
        # The argument is the lowest acceptable number. A new descriptor is above all that were issued.
        if argument <= FIRST_DESCRIPTOR or kernel.was_issued(argument):
            duplicate = kernel.add(description)
            _mark_inheritable(duplicate, command == _F_DUPFD)
            return duplicate
    elif command == _F_GETFD:
        return 0 if number in kernel.inheritable else _FD_CLOEXEC
    elif command == _F_SETFD:
        _mark_inheritable(number, not argument & _FD_CLOEXEC)
        return 0
    elif command == _F_GETFL:
        flags = description.flags & ~_CREATION_FLAGS
        return flags if description.blocking else flags | _O_NONBLOCK
    elif command == _F_SETFL:
        added_flags = argument & ~description.flags
        if not added_flags & (_O_ASYNC | _O_DIRECT):
            description.blocking = not argument & _O_NONBLOCK
            description.flags &= ~os.O_APPEND
            description.flags |= argument & os.O_APPEND
            return 0
    elif command in (_F_GETPIPE_SZ, _F_SETPIPE_SZ):
        if not isinstance(description, PipeEnd):
            raise os_error(errno.EBADF)
        if command == _F_GETPIPE_SZ:
            return description.pipe.capacity
        return description.pipe.resize(argument)
    refuse(f"fcntl.fcntl({command}, {argument!r})", "this command or flag is not simulated")


def control_device(descriptor: Any, request: int, argument: Any = 0, mutate_flag: bool = True) -> Any:
    """Stand in for ``fcntl.ioctl``.

    FIONBIO sets or clears non-blocking mode, and FIONREAD returns the number of unread bytes.
    """
    description = find(number_of(descriptor))
    # These ask for the settings and size of a terminal, and no simulated descriptor is one.
    if request in (_TCGETS, _TIOCGWINSZ):
        raise os_error(errno.ENOTTY)
    if request not in (_FIONBIO, _FIONREAD) or not hasattr(description, "available"):
        refuse(f"fcntl.ioctl({request:#x})", "only FIONREAD and FIONBIO of pipes and sockets are simulated")
    # Linux would take an integer as the address of the buffer.
    if isinstance(argument, int):
        raise os_error(errno.EFAULT)
    # Both requests take a buffer that starts with a C int. Any bytes after that int stay as they are.
    buffer_before = argument.encode() if isinstance(argument, str) else bytes(argument)
    int_bytes = buffer_before[: _C_INT.size]
    trailing_bytes = buffer_before[_C_INT.size :]
    if request == _FIONBIO:
        # The int is an input. Any value other than 0 selects non-blocking mode.
        description.blocking = not any(int_bytes)
        buffer_after = buffer_before
    else:
        # The int is an output. A buffer that is shorter than an int receives only the bytes that fit.
        unread_count = _C_INT.pack(description.available())
        buffer_after = unread_count[: len(int_bytes)] + trailing_bytes
    # Like ``fcntl.ioctl``, return the new contents, unless the caller's buffer may be changed in place.
    if not mutate_flag or isinstance(argument, str) or memoryview(argument).readonly:
        return buffer_after
    with writable_view(argument) as view:
        view[:] = buffer_after
    return 0
