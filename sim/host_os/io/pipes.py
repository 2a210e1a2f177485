"""Pipes, with the buffer of Linux: a ring of 16 pages, in which a write of at most one page is atomic."""

from __future__ import annotations

import errno
import os
import stat
from collections import deque
from typing import Final

from ..kernel import POLLERR, POLLHUP, POLLIN, POLLOUT, Description, os_error

__all__ = ["Pipe", "PipeEnd"]

_PAGE: Final = 4096
_CAPACITY_MAX: Final = 1 << 20  # /proc/sys/fs/pipe-max-size


class Pipe:
    """A new pipe and its two ends."""

    def __init__(self) -> None:
        self.capacity = 16 * _PAGE
        self.pages: deque[bytearray] = deque()
        self.consumed = 0  # bytes of the first page that were read; their space is not reused
        self.reader, self.writer = _Reader(self, os.O_RDONLY), _Writer(self, os.O_WRONLY)

    def is_full(self) -> bool:
        return len(self.pages) * _PAGE >= self.capacity

    def resize(self, size: int) -> int:
        """Perform F_SETPIPE_SZ, and return the new capacity in bytes."""
        capacity = 1 << (max(size, _PAGE) - 1).bit_length()
        if size < 0 or capacity > _CAPACITY_MAX:
            raise os_error(errno.EINVAL if size < 0 else errno.EPERM)
        if capacity < len(self.pages) * _PAGE:
            raise os_error(errno.EBUSY)
        self.capacity = capacity
        self.writer.changed.fire()
        return capacity


class PipeEnd(Description):
    """One end of a pipe. The operation of the other end fails."""

    file_type = stat.S_IFIFO
    has_local_peer = True

    def __init__(self, pipe: Pipe, flags: int) -> None:
        super().__init__()
        self.pipe, self.flags, self.is_closed = pipe, flags, False

    def available(self) -> int:
        return sum(map(len, self.pipe.pages)) - self.pipe.consumed

    def read(self, size: int) -> bytes:
        raise os_error(errno.EBADF)

    def write(self, data: bytes) -> int:
        raise os_error(errno.EBADF)

    def close(self) -> None:
        self.is_closed = True
        self.pipe.reader.changed.fire()
        self.pipe.writer.changed.fire()


class _Reader(PipeEnd):
    def readable(self) -> bool:
        return bool(self.pipe.pages) or self.pipe.writer.is_closed

    def events(self) -> int:
        return (POLLIN if self.pipe.pages else 0) | (POLLHUP if self.pipe.writer.is_closed else 0)

    def read(self, size: int) -> bytes:
        pipe, data = self.pipe, bytearray()
        while pipe.pages and len(data) < size:
            part = pipe.pages[0][pipe.consumed : pipe.consumed + size - len(data)]
            data += part
            pipe.consumed += len(part)
            if pipe.consumed == len(pipe.pages[0]):
                pipe.pages.popleft()
                pipe.consumed = 0
                pipe.writer.changed.fire()
        return bytes(data)


class _Writer(PipeEnd):
    def writable(self) -> bool:
        return not self.pipe.is_full() or self.pipe.reader.is_closed

    def accepts(self, size: int) -> bool:
        return not size or self.writable() or self._merged(size) > 0

    def events(self) -> int:
        return (0 if self.pipe.is_full() else POLLOUT) | (POLLERR if self.pipe.reader.is_closed else 0)

    def _merged(self, size: int) -> int:
        """Return how many bytes of a write go to the last page: all that exceed whole pages, or none."""
        pages = self.pipe.pages
        return size % _PAGE if pages and len(pages[-1]) + size % _PAGE <= _PAGE else 0

    def write(self, data: bytes) -> int:
        pipe = self.pipe
        if data and pipe.reader.is_closed:
            raise os_error(errno.EPIPE)
        if written := self._merged(len(data)):
            pipe.pages[-1] += data[:written]
        while written < len(data) and not pipe.is_full():
            pipe.pages.append(bytearray(data[written : written + _PAGE]))
            written += len(pipe.pages[-1])
        pipe.reader.changed.fire()
        return written
