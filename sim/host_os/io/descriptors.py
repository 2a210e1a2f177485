"""Stand-ins for the calls that take any descriptor: reads, writes, copies, duplicates and flags.

A real descriptor is one that was open before the run, or that of a real file which a program reads. Programs
can read from those, but can write only to the standard streams.

Real descriptors are below ``FIRST_DESCRIPTOR``, and simulated ones above. A simulated descriptor refers to a
``Description``, the open file description of POSIX. ``refuse`` fails the test, because the program does
something that is not simulated. ``harness()`` suspends the simulator's guard, so that a call reaches the real
system.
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
_FICLONE = 0x40049409
_FICLONERANGE = 0x4020940D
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
    """Begin a system call on a descriptor, and return what it refers to. Raise EBADF if it is closed."""
    system_call()
    return current_kernel().find(descriptor)


def resolve_standard(descriptor: int) -> int:
    """Translate 0, 1 or 2 to the calling process's own standard stream, if it has simulated ones.

    Only a process that was started with a command line has them. In all other cases, return ``descriptor``.
    """
    is_standard = 0 <= descriptor <= _STDERR
    if not is_standard or CURRENT_PROCESS.get(None) is None:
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
        os.fstat(descriptor)  # raises EBADF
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
        if view.nbytes == 0:  # ``cast`` rejects some empty views
            return memoryview(bytearray())
        return view.cast("B")


def scatter(buffers: Sequence[Any], source: Callable[[int], bytes]) -> int:
    """Read once into several buffers, as ``readv`` does, and return the number of bytes.

    Args:
        source: Performs the read. It gets the buffers' total size, and returns at most that many bytes.
    """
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


def _wait_or_raise_eagain(call: str, description: Description, ready: Callable[[], bool]) -> None:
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
    # A read of 0 bytes never waits. On a pipe or socket it simply succeeds. On a file it still reaches
    # ``description.read``, which checks for errors.
    if size == 0 and description.is_pipe_or_socket:
        return b""
    if size > 0:
        _wait_or_raise_eagain("os.read", description, description.readable)
    return description.read(size)


def read_into(descriptor: int, buffers: Sequence[Any]) -> int:
    """Stand in for ``os.readv``."""
    return scatter(buffers, lambda size: read(descriptor, size))


def write(descriptor: int, data: Any) -> int:
    """Stand in for ``os.write``."""
    descriptor = index(descriptor)
    if descriptor < FIRST_DESCRIPTOR:  # it is real, which is allowed only for standard output and error
        require_standard_stream("os.write", descriptor)
        with harness():  # in this block, ``os.write`` is the real function
            return os.write(descriptor, data)
    payload = bytes(memoryview(data))
    return _write_to_description("os.write", find(descriptor), payload)


def _write_to_description(call: str, description: Description, data: bytes) -> int:
    """Write ``data`` as Linux would, and return the number of bytes that were written.

    A blocking pipe or socket waits until it has taken all data. Anything else gets one attempt, in which it
    may take only a part.

    Args:
        call: The name of the program's function, for an error message.
    """
    written = 0

    def accepts_rest() -> bool:
        return description.accepts(len(data) - written)

    while True:
        try:
            _wait_or_raise_eagain(call, description, accepts_rest)
            written += description.write(data[written:])
        except OSError:
            if not written:
                raise
            return written  # after some bytes, a write reports their number instead of the error
        is_blocking_pipe_or_socket = description.blocking and description.is_pipe_or_socket
        if written == len(data) or not is_blocking_pipe_or_socket:
            return written


def write_parts(descriptor: int, buffers: Sequence[Any]) -> int:
    """Stand in for ``os.writev``."""
    return write(descriptor, b"".join(buffers))


def _copy(
    call: str, source: int, target: int, count: int, source_offset: int | None, target_offset: int | None
) -> int:
    """Copy at most ``count`` bytes from one descriptor to another, and return their number.

    Args:
        call: "os.sendfile" or "os.copy_file_range", whose errors differ.
        source: The descriptor of a file, which may be real.
        source_offset: Where to read. None means at the file's position, which then advances.
        target_offset: The same for writing.
    """
    is_target_real = target < FIRST_DESCRIPTOR
    if is_target_real:
        refuse_real(call, target)
    destination: Any = find(target)
    is_source_real = source < FIRST_DESCRIPTOR
    source_file: Any = _RealFile(source) if is_source_real else current_kernel().find(source)
    _require_non_negative(count, source_offset, target_offset)
    _require_copyable(call, source_file, destination)

    start = source_file.offset if source_offset is None else source_offset
    # Both calls may copy less than requested, so this limit is allowed. It bounds the memory used here.
    data = source_file.read_at(min(count, _COPY_BYTES_MAX), start)
    if not data:
        return 0
    if target_offset is None:
        copied = _write_to_description(call, destination, data)
    else:
        copied = destination.write_at(data, target_offset)
    # Advance the source only by what was written, which can be less than what was read.
    if source_offset is None:
        source_file.seek(start + copied)
    return copied


class _RealFile:
    """A real descriptor, with those methods of a simulated file that ``_copy`` needs of its source."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor

    @property
    def offset(self) -> int:
        return os.lseek(self._descriptor, 0, os.SEEK_CUR)

    def read_at(self, size: int, offset: int) -> bytes:
        return os.pread(self._descriptor, size, offset)

    def seek(self, offset: int) -> None:
        os.lseek(self._descriptor, offset, os.SEEK_SET)


def _require_non_negative(count: int, *offsets: int | None) -> None:
    """Raise EINVAL if the size or an offset of a copy is negative."""
    if index(count) < 0:
        raise os_error(errno.EINVAL)
    for offset in offsets:
        if offset is not None and index(offset) < 0:
            raise os_error(errno.EINVAL)


def _require_copyable(call: str, source: object, destination: Description) -> None:
    """Raise Linux's error if ``call``, "os.sendfile" or "os.copy_file_range", cannot copy between these."""
    is_copy_file_range = call == "os.copy_file_range"
    if destination.flags & os.O_APPEND:
        raise os_error(errno.EBADF if is_copy_file_range else errno.EINVAL)
    if not hasattr(source, "read_at"):  # the source must be a file
        raise os_error(errno.EINVAL)
    if is_copy_file_range and destination.is_pipe_or_socket:
        raise os_error(errno.EINVAL)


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
    is_real = index(fd) < FIRST_DESCRIPTOR
    if is_real:
        # The only real descriptor that a program may close is a duplicate of standard output or error.
        require_standard_stream("os.close", fd)
        if fd <= _STDERR:
            refuse(f"os.close({fd})", "all hosts and the test share the standard streams")
        with harness():  # in this block, ``os.close`` is the real function
            os.close(fd)
        return
    find(fd)  # raises EBADF if the descriptor is already closed
    current_kernel().close(fd)


def release(kernel: Kernel, owner: Process, descriptor: int) -> None:
    """Close the descriptor of a file or socket object, whose ``close`` method or finalizer has been called.

    This counts as a system call, at which a fault or a preemption can happen, only if the live owner is the
    caller. A finalizer can also run in another process, in none, or after the run.

    Args:
        kernel: That of the run in which the object was opened.
        owner: The process that has opened it.
    """
    try:
        is_in_own_run = kernel is Kernel.current and is_guarded_thread()
        if is_in_own_run and owner.alive and kernel.calling_process() is owner:
            find(descriptor)  # called only to begin the system call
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
    description = find(descriptor)
    current_kernel().require_free_descriptors()
    return current_kernel().add_descriptor(description)


def dup2(fd: int, fd2: int, inheritable: bool = True) -> int:
    """Stand in for ``os.dup2``: close ``fd2``, and make it refer to the same object as ``fd``."""
    kernel = current_kernel()
    fd2 = resolve_standard(fd2)  # the process may have simulated descriptors in place of 0, 1 and 2
    description = _begin_dup2(fd, fd2)
    if fd == fd2:
        if not inheritable:  # Python then calls dup3(2), which rejects equal descriptors
            raise os_error(errno.EINVAL)
        return fd2

    # All processes share one table of descriptors, in which a child has the same number as its parent.
    # Replacing the entry would thus redirect the other process too.
    caller = current_process()
    holders = kernel.holders.get(fd2)  # the processes in which it is open, or None if it is closed
    is_open_in_other_process = holders is not None and holders != [caller]
    if is_open_in_other_process:
        refuse(f"os.dup2({fd}, {fd2})", "another process has the second descriptor too")
    kernel.close(fd2)
    kernel.install_descriptor(fd2, description)
    _mark_inheritable(fd2, inheritable)
    return fd2


def _begin_dup2(source: int, target: int) -> Description:
    """Begin the system call ``dup2``, and return what ``source`` refers to.

    Raises:
        OSError: A number is negative, or ``source`` is closed (EBADF).
        Escape: One of the numbers is not that of a simulated descriptor. This fails the test.
    """
    if source < 0 or target < 0:
        raise os_error(errno.EBADF)
    is_source_real = source < FIRST_DESCRIPTOR
    if is_source_real:
        os.fstat(source)  # raises EBADF if it is closed
        _refuse_dup2(source, target)
    description = find(source)
    # The simulator issues numbers in sequence. One that it has not issued is real, or will be issued later.
    if not current_kernel().was_issued(target):
        _refuse_dup2(source, target)
    return description


def _refuse_dup2(fd: int, fd2: int) -> NoReturn:
    refuse(f"os.dup2({fd}, {fd2})", "both numbers must be of descriptors that the simulation has opened")


def pipe(flags: int = _O_CLOEXEC) -> tuple[int, int]:
    """Stand in for ``os.pipe`` and ``os.pipe2``. Return the descriptors for reading and for writing."""
    if index(flags) & _O_DIRECT:
        refuse("os.pipe2", "O_DIRECT is not simulated")
    system_call()
    has_unknown_flags = flags & ~(_O_NONBLOCK | _O_CLOEXEC)
    if has_unknown_flags:
        raise os_error(errno.EINVAL)

    current_kernel().require_free_descriptors(2)
    new_pipe = Pipe()
    is_blocking = not flags & _O_NONBLOCK
    new_pipe.reader.blocking = is_blocking
    new_pipe.writer.blocking = is_blocking
    read_descriptor = current_kernel().add_descriptor(new_pipe.reader)
    write_descriptor = current_kernel().add_descriptor(new_pipe.writer)
    is_inheritable = not flags & _O_CLOEXEC
    _mark_inheritable(read_descriptor, is_inheritable)
    _mark_inheritable(write_descriptor, is_inheritable)
    return read_descriptor, write_descriptor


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
    """Stand in for ``os.isatty``. No simulated descriptor is a terminal."""
    system_call()
    return False


def raise_no_terminal(descriptor: int, *_: object) -> None:
    """Stand in for the calls that need a terminal."""
    find(descriptor)
    raise os_error(errno.ENOTTY)


def control(descriptor: Any, command: int, argument: Any = 0) -> Any:
    """Stand in for ``fcntl.fcntl``, for the commands that duplicate a descriptor or handle its settings.

    Raises:
        Escape: The command or its argument is not simulated.
    """
    number = number_of(descriptor)
    kernel = current_kernel()
    description = find(number)
    if command in (_F_DUPFD, _F_DUPFD_CLOEXEC):
        return _duplicate(description, command, number_min=argument)
    if command == _F_GETFD:
        return 0 if number in kernel.inheritable else _FD_CLOEXEC
    if command == _F_SETFD:
        _mark_inheritable(number, inheritable=not argument & _FD_CLOEXEC)
        return 0
    if command == _F_GETFL:
        return _get_status_flags(description)
    if command == _F_SETFL:
        _set_status_flags(description, argument)
        return 0
    if command in (_F_GETPIPE_SZ, _F_SETPIPE_SZ):
        if not isinstance(description, PipeEnd):
            raise os_error(errno.EBADF)
        if command == _F_GETPIPE_SZ:
            return description.pipe.capacity
        return description.pipe.resize(argument)
    _refuse_fcntl(command, argument)


def _duplicate(description: Description, command: int, number_min: int) -> int:
    """Perform F_DUPFD or F_DUPFD_CLOEXEC: return a new descriptor whose number is at least ``number_min``."""
    kernel = current_kernel()
    # The simulator always issues the number after the highest so far. That is high enough if the minimum is
    # below all simulated numbers, or has been issued already. Any higher minimum is not simulated.
    is_next_number_high_enough = number_min <= FIRST_DESCRIPTOR or kernel.was_issued(number_min)
    if not is_next_number_high_enough:
        _refuse_fcntl(command, number_min)
    duplicate = kernel.add_descriptor(description)
    _mark_inheritable(duplicate, inheritable=command == _F_DUPFD)
    return duplicate


def _get_status_flags(description: Description) -> int:
    """Perform F_GETFL: return the access mode, and flags such as O_APPEND and O_NONBLOCK."""
    flags = description.flags & ~_CREATION_FLAGS
    return flags if description.blocking else flags | _O_NONBLOCK


def _set_status_flags(description: Description, flags: int) -> None:
    """Perform F_SETFL, which changes O_NONBLOCK and O_APPEND. Setting O_ASYNC or O_DIRECT is refused."""
    added_flags = flags & ~description.flags
    if added_flags & (_O_ASYNC | _O_DIRECT):
        _refuse_fcntl(_F_SETFL, flags)
    # A description keeps O_NONBLOCK in ``blocking``, and all other flags in ``flags``.
    description.blocking = not flags & _O_NONBLOCK
    description.flags &= ~os.O_APPEND
    description.flags |= flags & os.O_APPEND


def _refuse_fcntl(command: int, argument: object) -> NoReturn:
    refuse(f"fcntl.fcntl({command}, {argument!r})", "this command or flag is not simulated")


def ioctl(descriptor: Any, request: int, argument: Any = 0, mutate_flag: bool = True) -> Any:
    """Stand in for ``fcntl.ioctl``, for the requests FIONBIO and FIONREAD on a pipe or socket.

    Args:
        argument: A buffer that starts with a C int, which the request reads or fills.
        mutate_flag: If the buffer is writable, change it and return 0. Otherwise return its new contents.
    """
    description = find(number_of(descriptor))
    # These ask for the settings and size of a terminal, and no simulated descriptor is one.
    if request in (_TCGETS, _TIOCGWINSZ):
        raise os_error(errno.ENOTTY)
    if request in (_FICLONE, _FICLONERANGE):  # as on ext4; ``Path.copy`` then copies the bytes
        raise os_error(errno.EOPNOTSUPP)
    can_count_unread_bytes = hasattr(description, "available")  # true for pipes and sockets
    if request not in (_FIONBIO, _FIONREAD) or not can_count_unread_bytes:
        refuse(f"fcntl.ioctl({request:#x})", "only FIONREAD and FIONBIO of pipes and sockets are simulated")
    if isinstance(argument, int):  # Linux would take it as the address of the buffer
        raise os_error(errno.EFAULT)

    contents = argument.encode() if isinstance(argument, str) else bytes(argument)
    new_contents = _perform_ioctl(description, request, contents)
    is_changed_in_place = mutate_flag and not isinstance(argument, str) and not memoryview(argument).readonly
    if not is_changed_in_place:
        return new_contents
    with writable_view(argument) as view:
        view[:] = new_contents
    return 0


def _perform_ioctl(description: Any, request: int, buffer: bytes) -> bytes:
    """Perform FIONBIO or FIONREAD, and return the new contents of ``buffer``, which starts with a C int."""
    int_bytes = buffer[: _C_INT.size]
    if request == _FIONBIO:
        # The int is an input. Any value other than 0 selects non-blocking mode.
        description.blocking = not any(int_bytes)
        return buffer
    # The int receives the number of unread bytes. A buffer that is too short gets only the bytes that fit.
    unread_count = _C_INT.pack(description.available())
    return unread_count[: len(int_bytes)] + buffer[_C_INT.size :]
