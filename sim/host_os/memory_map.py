"""The stand-in for ``mmap``, whose C code would do its own I/O."""

from __future__ import annotations

import mmap
import os
from contextlib import nullcontext
from typing import Any

from ..engine.escape_guard import harness, is_guarded_thread
from .files import find_file
from .kernel import FIRST_DESCRIPTOR

__tracebackhide__ = True  # hide these frames in pytest tracebacks

__all__ = ["MemoryMap"]

_RealMap = mmap.mmap


class MemoryMap:
    """Stands in for ``mmap.mmap``: each access is a read or write of the file, and ``flush`` is an fsync.

    It is not a buffer, so ``memoryview`` and ``struct.pack_into`` reject it.
    """

    def __new__(cls, fileno: int, *args: Any, **options: Any) -> Any:
        if fileno >= FIRST_DESCRIPTOR and is_guarded_thread():
            return super().__new__(cls)
        with harness() if is_guarded_thread() else nullcontext():
            return _RealMap(fileno, *args, **options)

    def __init__(
        self, fileno: int, length: int, *_: int, access: int = 0, offset: int = 0, **__: int
    ) -> None:
        self._file, self._offset, self._position, self.closed = find_file(fileno), offset, 0, False
        self._is_read_only = access in (mmap.ACCESS_READ, mmap.ACCESS_COPY)
        if not self.size():
            raise ValueError("cannot mmap an empty file")
        if offset + length > self.size():
            raise ValueError("mmap length is greater than file size")
        self._length = length or self.size() - offset

    def __enter__(self) -> MemoryMap:
        return self

    def close(self, *_: object) -> None:
        self.closed = True

    __exit__ = close

    def __len__(self) -> int:
        if self.closed:
            raise ValueError("mmap closed or invalid")
        return self._length

    def __getitem__(self, where: int | slice) -> Any:
        if isinstance(where, int):
            return self._file.read_at(1, self._offset + range(len(self))[where])[0]
        start, stop, step = where.indices(len(self))
        return self._file.read_at(max(stop - start, 0), self._offset + start) if step == 1 else self[:][where]

    def __setitem__(self, where: int | slice, value: Any) -> None:
        if self._is_read_only:
            raise TypeError("mmap can't modify a readonly memory map.")
        span = range(len(self))[where]
        span, data = (
            (range(span, span + 1), bytes([value])) if isinstance(span, int) else (span, bytes(value))
        )
        if len(span) != len(data) or span.step != 1:
            raise IndexError("mmap slice assignment is wrong size")
        self._file.write_at(data, self._offset + span.start)

    def size(self) -> int:
        return self._file.inode.size if self._file.inode else 0

    def resize(self, newsize: int) -> None:
        self._file.truncate(self._offset + newsize)
        self._length = newsize

    def flush(self, offset: int = 0, size: int = 0) -> None:
        self._file.sync()

    def tell(self) -> int:
        return self._position

    def seek(self, pos: int, whence: int = os.SEEK_SET) -> int:
        position = pos + (0, self._position, len(self))[whence]
        if not 0 <= position <= len(self):
            raise ValueError("seek out of range")
        self._position = position
        return position

    def read(self, n: int | None = None) -> bytes:
        data: bytes = self[self._position : None if n is None or n < 0 else self._position + n]
        self._position += len(data)
        return data

    def readline(self) -> bytes:
        end = self.find(b"\n")
        return self.read(None if end < 0 else end + 1 - self._position)

    def write(self, data: bytes) -> int:
        if self._position + len(data) > len(self):
            raise ValueError("data out of range")
        self[self._position : self._position + len(data)] = data
        self._position += len(data)
        return len(data)

    def find(self, sub: bytes, start: int | None = None, end: int | None = None) -> int:
        found: int = self[:].find(sub, self._position if start is None else start, end)
        return found
