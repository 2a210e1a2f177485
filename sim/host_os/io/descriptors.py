"""Stand-ins for the calls that take any descriptor: reads, writes, copies, duplicates and flags.

A real descriptor is one that was open before the run, or that of a real file which a program reads. Programs
can read from those, but can write only to the standard streams.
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
]  # fmt: skip

_F_DUPFD, _F_GETFD, _F_SETFD, _F_GETFL, _F_SETFL = range(5)
_F_DUPFD_CLOEXEC, _F_SETPIPE_SZ, _F_GETPIPE_SZ = 1030, 1031, 1032
_FIONREAD, _FIONBIO, _TCGETS, _TIOCGWINSZ = 0x541B, 0x5421, 0x5401, 0x5413
_O_NONBLOCK, _O_CLOEXEC, _O_ASYNC, _O_DIRECT = (
    getattr(os, name, 0) for name in ("O_NONBLOCK", "O_CLOEXEC", "O_ASYNC", "O_DIRECT")
)
#: The flags of ``open`` that F_GETFL does not return.
_CREATION_FLAGS: Final = os.O_CREAT | os.O_EXCL | os.O_TRUNC | _O_CLOEXEC | _O_NONBLOCK
_COPY_BYTES_MAX: Final = 1 << 20  # of one call of ``sendfile`` or ``copy_file_range``


def number_of(file: Any) -> int:
    """Return a descriptor, given itself or an object with ``fileno``."""
    if not isinstance(file, int):
        if not hasattr(file, "fileno"):
            raise TypeError("argument must be an int, or have a fileno() method.")
        if not isinstance(file := file.fileno(), int):
            raise TypeError("fileno() returned a non-integer")
    if not -(1 << 31) <= file < 1 << 31:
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
    if not 0 <= descriptor <= 2 or CURRENT_PROCESS.get(None) is None:
        return descriptor
    streams = current_kernel().state().standard_streams
    return streams[descriptor] if streams else descriptor


def is_standard_stream(descriptor: int) -> bool:
    """Return whether a real descriptor refers to standard output or error. Raise EBADF if it is closed."""
    with harness():
        found = os.fstat(descriptor)
        for stream in (sys.stdout, sys.stderr, 1, 2):
            with suppress(OSError, TypeError, ValueError):  # a stream can be closed or have no descriptor
                if os.path.samestat(found, os.fstat(number_of(stream))):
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
        data, start = source(sum(map(len, views))), 0
        for view in views:
            part = data[start : start + len(view)]
            view[: len(part)] = part
            start += len(part)
    return len(data)


def _wait(call: str, description: Description, ready: Callable[[], bool]) -> None:
    if not block(call, ready, None if description.blocking else 0, description.changed):
        raise os_error(errno.EAGAIN)


def read(descriptor: int, size: int) -> bytes:
    """Stand in for ``os.read``."""
    size, description = index(size), find(descriptor)
    if size < 0:
        raise os_error(errno.EINVAL)
    if size:
        _wait("os.read", description, description.readable)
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
            return written
        if written == len(data) or not (description.blocking and description.file_type):
            return written


def write_parts(descriptor: int, buffers: Sequence[Any]) -> int:
    """Stand in for ``os.writev``."""
    return write(descriptor, b"".join(buffers))


def _copy(call: str, source: int, target: int, count: int, offsets: tuple[int | None, int | None]) -> int:
    """Copy from a file, which may be real, and return the number of bytes. None selects a file's position."""
    if target < FIRST_DESCRIPTOR:
        refuse_real(call, target)
    destination: Any = find(target)
    file: Any = current_kernel().find(source) if source >= FIRST_DESCRIPTOR else None
    if index(count) < 0 or any(index(offset) < 0 for offset in offsets if offset is not None):
        raise os_error(errno.EINVAL)
    is_range = call == "os.copy_file_range"
    if destination.flags & os.O_APPEND:
        raise os_error(errno.EBADF if is_range else errno.EINVAL)
    if (file is not None and not hasattr(file, "read_at")) or (is_range and destination.file_type):
        raise os_error(errno.EINVAL)
    count, start = min(count, _COPY_BYTES_MAX), offsets[0]
    if start is None:
        start = os.lseek(source, 0, os.SEEK_CUR) if file is None else file.offset
    data = os.pread(source, count, start) if file is None else file.read_at(count, start)
    if not data:
        return 0
    copied: int = (
        _write(call, destination, data) if offsets[1] is None else destination.write_at(data, offsets[1])
    )
    if offsets[0] is None:
        os.lseek(source, start + copied, os.SEEK_SET) if file is None else file.seek(start + copied)
    return copied


def sendfile(out_fd: int, in_fd: int, offset: int | None, count: int) -> int:
    """Stand in for ``os.sendfile``."""
    return _copy("os.sendfile", in_fd, out_fd, count, (offset, None))


def copy_file_range(
    src: int, dst: int, count: int, offset_src: int | None = None, offset_dst: int | None = None
) -> int:
    """Stand in for ``os.copy_file_range``."""
    return _copy("os.copy_file_range", src, dst, count, (offset_src, offset_dst))


# -- the table ------------------------------------------------------------------------------------


def close(fd: int) -> None:
    """Stand in for ``os.close``."""
    if index(fd) < FIRST_DESCRIPTOR:
        require_standard_stream("os.close", fd)
        if fd <= 2:
            refuse(f"os.close({fd})", "all hosts and the test share the standard streams")
        with harness():
            os.close(fd)
        return
    find(fd)
    current_kernel().close(fd)


def release(kernel: Kernel, owner: Process, descriptor: int) -> None:
    """Close the descriptor of a file or socket object.

    That is a system call if the live owner makes it. Finalizers also close objects on behalf of no process,
    and after the run.
    """
    try:
        if kernel is Kernel.current and is_guarded_thread() and owner.alive:
            if owner is (CURRENT_PROCESS.get(None) if kernel.thread is None else kernel.thread.process):
                find(descriptor)
    finally:
        kernel.close(descriptor, owner)


def close_range(low: int, high: int) -> None:
    """Stand in for ``os.closerange``. It leaves real descriptors open, because they belong to the test."""
    process, kernel = system_call(), current_kernel()
    for number in kernel.descriptors_of(process):
        if low <= number < high:
            kernel.close(number)


def dup(descriptor: int) -> int:
    """Stand in for ``os.dup``."""
    return current_kernel().add(find(descriptor))


def dup2(fd: int, fd2: int, inheritable: bool = True) -> int:
    """Stand in for ``os.dup2``."""
    kernel = current_kernel()
    fd2 = resolve_standard(fd2)
    if min(fd, fd2) < 0:
        raise os_error(errno.EBADF)
    if fd < FIRST_DESCRIPTOR:
        os.fstat(fd)
    description = find(fd) if fd >= FIRST_DESCRIPTOR else None
    if description is None or not kernel.was_issued(fd2):
        refuse(f"os.dup2({fd}, {fd2})", "both numbers must be of descriptors that the simulation has opened")
    if fd == fd2:
        if not inheritable:
            raise os_error(errno.EINVAL)
        return fd2
    if kernel.holders.get(fd2, [current_process()]) != [current_process()]:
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
    new = Pipe()
    new.reader.blocking = new.writer.blocking = not flags & _O_NONBLOCK
    numbers = current_kernel().add(new.reader), current_kernel().add(new.writer)
    for number in numbers:
        _mark_inheritable(number, not flags & _O_CLOEXEC)
    return numbers


# -- flags ----------------------------------------------------------------------------------------


def set_blocking(descriptor: int, blocking: bool) -> None:
    """Stand in for ``os.set_blocking``."""
    find(descriptor).blocking = bool(blocking)


def _mark_inheritable(descriptor: int, inheritable: object) -> None:
    marked = current_kernel().inheritable
    marked.add(descriptor) if inheritable else marked.discard(descriptor)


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
    """Stand in for ``fcntl.fcntl``."""
    number, kernel = number_of(descriptor), current_kernel()
    description = find(number)
    if command in (_F_DUPFD, _F_DUPFD_CLOEXEC) and (
        argument <= FIRST_DESCRIPTOR or kernel.was_issued(argument)
    ):
        _mark_inheritable(copy := kernel.add(description), command == _F_DUPFD)
        return copy
    if command == _F_GETFD:
        return int(number not in kernel.inheritable)
    if command == _F_SETFD:
        _mark_inheritable(number, not argument & 1)
        return 0
    if command == _F_GETFL:
        return description.flags & ~_CREATION_FLAGS | (0 if description.blocking else _O_NONBLOCK)
    if command == _F_SETFL and not argument & (_O_ASYNC | _O_DIRECT) & ~description.flags:
        description.blocking = not argument & _O_NONBLOCK
        description.flags = description.flags & ~os.O_APPEND | argument & os.O_APPEND
        return 0
    if command in (_F_GETPIPE_SZ, _F_SETPIPE_SZ):
        if not isinstance(description, PipeEnd):
            raise os_error(errno.EBADF)
        return description.pipe.capacity if command == _F_GETPIPE_SZ else description.pipe.resize(argument)
    refuse(f"fcntl.fcntl({command}, {argument!r})", "this command or flag is not simulated")


def control_device(descriptor: Any, request: int, argument: Any = 0, mutate_flag: bool = True) -> Any:
    """Stand in for ``fcntl.ioctl``."""
    description = find(number_of(descriptor))
    if request in (_TCGETS, _TIOCGWINSZ):
        raise os_error(errno.ENOTTY)
    if request not in (_FIONBIO, _FIONREAD) or not hasattr(description, "available"):
        refuse(f"fcntl.ioctl({request:#x})", "only FIONREAD and FIONBIO of pipes and sockets are simulated")
    if isinstance(argument, int):
        raise os_error(errno.EFAULT)
    result = bytes(argument.encode() if isinstance(argument, str) else argument)
    if request == _FIONBIO:
        description.blocking = not any(result[:4])
    else:
        result = (struct.pack("i", description.available()) + result[4:])[: len(result)]
    if not mutate_flag or isinstance(argument, str) or memoryview(argument).readonly:
        return result
    scatter([argument], lambda _: result)
    return 0
