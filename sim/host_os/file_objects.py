"""Stand-ins for ``open`` and its file objects."""

from __future__ import annotations

import errno
import io
import os
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

from ..engine.escape_guard import harness, is_guarded_thread
from . import descriptors
from .buffering import add_layers
from .files import OpenFile, find_file, open_descriptor, real_file
from .kernel import FIRST_DESCRIPTOR, current_kernel, os_error, system_call

__tracebackhide__ = True  # hide these frames in pytest tracebacks

__all__ = ["open_file"]

_MODE_FLAGS: Final = {
    "r": 0, "w": os.O_CREAT | os.O_TRUNC, "a": os.O_CREAT | os.O_APPEND, "x": os.O_CREAT | os.O_EXCL,
}  # fmt: skip
_real_open = open


class _RawFile(io.RawIOBase):
    """Stands in for ``io.FileIO``, under the standard library's buffering and text layers."""

    def __init__(self, name: Any, descriptor: int, mode: str, closefd: bool) -> None:
        self.name, self.mode, self.closefd = name, mode, False
        self._kernel, self._description = current_kernel(), descriptors.find(descriptor)
        self._descriptor, self.closefd = descriptor, closefd

    def fileno(self) -> int:
        if self.closed:
            raise ValueError("I/O operation on closed file")
        return self._descriptor

    def readable(self) -> bool:
        return "r" in self.mode or "+" in self.mode

    def writable(self) -> bool:
        return "r" not in self.mode or "+" in self.mode

    def seekable(self) -> bool:
        return isinstance(self._description, OpenFile)

    def _file(self) -> OpenFile:
        self.fileno()
        if not isinstance(self._description, OpenFile):
            raise os_error(errno.ESPIPE)
        return self._description

    def seek(self, offset: int, whence: int = os.SEEK_SET, /) -> int:
        return self._file().seek(offset, whence)

    def truncate(self, size: int | None = None, /) -> int:
        size = self._file().offset if size is None else size
        find_file(self.fileno()).truncate(size)
        return size

    def readinto(self, buffer: Any, /) -> int | None:
        if not is_guarded_thread() or self._kernel is not current_kernel():
            raise os_error(errno.EBADF)
        with memoryview(buffer).cast("B") as view, suppress(BlockingIOError):
            data = descriptors.read(self.fileno(), len(view))
            view[: len(data)] = data
            return len(data)
        return None

    def write(self, data: Any, /) -> int | None:
        if not (self._description.process.alive and is_guarded_thread()):
            if is_guarded_thread():
                system_call()
            return memoryview(data).nbytes  # the file has outlived its process, as that of a log handler can
        with suppress(BlockingIOError):
            return descriptors.write(self.fileno(), data)
        return None

    def close(self) -> None:
        if not self.closed and self.closefd:
            self._kernel.close(self._descriptor)
        super().close()


def open_file(
    file: Any,
    mode: str = "r",
    buffering: int = -1,
    encoding: str | None = None,
    errors: str | None = None,
    newline: str | None = None,
    closefd: bool = True,
    opener: Callable[[Any, int], int] | None = None,
) -> Any:
    """Stand in for ``open``."""
    kinds, is_updated = [letter for letter in mode if letter in _MODE_FLAGS], "+" in mode
    if len(kinds) != 1 or set(mode) - set("rwaxbt+") or {"b", "t"} <= set(mode):
        raise ValueError(f"invalid mode: {mode!r}")
    if "b" in mode and (encoding, errors, newline) != (None, None, None):
        raise ValueError("binary mode doesn't take an encoding, errors or newline argument")
    if buffering == 0 and "b" not in mode:
        raise ValueError("can't have unbuffered text I/O")
    flags = _MODE_FLAGS[kinds[0]] | (os.O_RDWR if is_updated else os.O_RDONLY if "r" in mode else os.O_WRONLY)
    target: int | str | None
    if isinstance(file, int):
        target = file if file < FIRST_DESCRIPTOR else None
    else:  # such a read is no disk operation, because libraries cache it and so make it only in the first run
        file = os.fspath(file)
        target = real_file(file) if flags == os.O_RDONLY and opener is None else None
    if target is not None:
        with harness():
            return _real_open(target, mode, buffering, encoding, errors, newline, closefd)
    descriptor = file if isinstance(file, int) else (opener or open_descriptor)(file, flags)
    raw = _RawFile(file, descriptor, f"{kinds[0]}b{'+' * is_updated}", closefd)
    if raw.seekable() and find_file(descriptor).inode is None:
        raw.close()
        raise os_error(errno.EISDIR, file)
    if "a" in mode and raw.seekable():
        raw.seek(0, os.SEEK_END)
    return add_layers(raw, mode, buffering, encoding=encoding, errors=errors, newline=newline)
