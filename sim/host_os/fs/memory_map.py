"""The stand-in for ``mmap``.

A map of a simulated file is a real map of an unnamed real file, which mirrors the inode. So it is a buffer,
with CPython's methods and the kernel's copy-on-write. A change of the inode reaches the mirror immediately.

A store through a method of the map is a system call that writes to the inode. No call announces a store
through the buffer, so the mirror is compared with the inode when that is read or synced, and when the map or
its process ends. In both cases the data is then in the page cache, and a power cut can lose any part of it.
"""

from __future__ import annotations

import errno
import mmap
import os
import tempfile
import weakref
from contextlib import nullcontext
from functools import partial
from operator import index
from typing import Any, Final

from ...engine.escape_guard import harness, is_guarded_thread, refuse
from ...world.inode import SECTOR, Inode
from ..io.descriptors import find, refuse_real
from ..kernel import (
    FIRST_DESCRIPTOR,
    Kernel,
    current_kernel,
    current_process,
    os_error,
    report_io,
    system_call,
)
from .files import OpenFile

__tracebackhide__ = True  # hide these frames in pytest tracebacks

__all__ = ["MemoryMap"]

_RealMap: Any = mmap.mmap
_MAP_SHARED, _PROT_READ, _PROT_WRITE = 1, 1, 2
_ACCESS_MODE: Final = os.O_WRONLY | os.O_RDWR
_COMPARED_BYTES: Final = 1 << 16
_ACCESSORS: Final = (
    "__getitem__", "__setitem__", "find", "move", "read", "read_byte", "readline", "rfind", "write",
    "write_byte",
)  # fmt: skip


class _Mirror:
    """The real file behind the maps that one process has of one inode. It observes the inode."""

    def __init__(self, file: OpenFile, inode: Inode) -> None:
        self._write = partial(file.system.write, file.node)
        self.inode, self.kernel, self.process = inode, current_kernel(), current_process()
        #: The offset and length of each map, and whether its stores reach the file.
        self.spans: dict[int, tuple[int, int, bool]] = {}
        self.maps: weakref.WeakValueDictionary[int, MemoryMap] = weakref.WeakValueDictionary()
        with harness():
            if memfd_create := getattr(os, "memfd_create", None):
                self.file: Any = open(memfd_create("tercet-mmap"), "r+b", 0)  # noqa: SIM115
            else:
                self.file = tempfile.TemporaryFile(buffering=0)  # noqa: SIM115
        self.extent = 0  # the size of the real file; it never shrinks, or an access could raise SIGBUS
        self._is_collecting = False
        self.reload()
        inode.mirrors += (self,)
        self._handle = self.process.next_handle()
        self.process.sockets[self._handle] = self
        self.kernel.cleanups.append(self.file.close)

    def reload(self) -> None:
        """Copy the whole inode."""
        self.resized(self.inode.size)
        self.changed(0, bytes(self.inode.data))

    def changed(self, offset: int, data: bytes) -> None:
        """Copy a write to the inode."""
        if not self._is_collecting:
            self.extent = max(self.extent, offset + len(data))
            self.file.seek(offset)
            self.file.write(data)
            self._check_maps()

    def resized(self, size: int) -> None:
        """Follow a change of the inode's size."""
        if size < self.extent:
            self.file.truncate(size)  # discards the rest; no other thread runs before the next line
        self.extent = max(self.extent, size)
        self.file.truncate(self.extent)
        self._check_maps()

    def _check_maps(self) -> None:
        for key, one in self.maps.items():
            offset, length, _ = self.spans[key]
            one._is_cut_off = offset + length > -(-self.inode.size // mmap.PAGESIZE) * mmap.PAGESIZE

    def collect(self, start: int, end: int) -> bool:
        """Write the sectors of a range that maps have changed to the inode. Return whether there were any."""
        if self._is_collecting:
            return False
        inode, changes = self.inode, 0
        self._is_collecting = True
        try:
            for offset, length, is_shared in list(self.spans.values()):
                stop = min(end, offset + length, inode.size) if is_shared else 0
                for at in range(max(start - start % SECTOR, offset), stop, _COMPARED_BYTES):
                    size = min(_COMPARED_BYTES, stop - at + -stop % SECTOR, inode.size - at)
                    self.file.seek(at)
                    if (new := self.file.read(size)) != (old := inode.read(at, size)):
                        changes += 1
                        for i in range(0, size, SECTOR):
                            if (sector := new[i : i + SECTOR]) != old[i : i + SECTOR]:
                                self._write(at + i, sector)
        finally:
            self._is_collecting = False
        return changes > 0

    def flush(self, start: int, end: int) -> None:
        """Collect the stores through buffers, before a range of the inode is used."""
        if self.collect(start, end):
            self.kernel.trusted.add("stores through the buffer of an mmap")

    def remove(self, key: int) -> None:
        """Forget a map that was closed."""
        if self in self.inode.mirrors:
            offset, length, _ = self.spans[key]
            self.flush(offset, offset + length)
            del self.spans[key]
            self.maps.pop(key, None)
            if not self.spans:
                self.cut()

    def cut(self, reset: bool = False, silent: bool = False) -> None:
        """End the mirror with its process. Stores by the ``finally`` blocks of a dead program are lost."""
        if self in self.inode.mirrors:
            self.flush(0, self.inode.size)
            self.inode.mirrors = tuple(one for one in self.inode.mirrors if one is not self)
            self.process.sockets.pop(self._handle, None)
            self.file.close()


def _mirror_of(file: OpenFile, inode: Inode, is_shared: bool) -> _Mirror:
    process = current_process()
    mirrors: list[Any] = list(inode.mirrors)
    for other in mirrors:
        if other.process is not process and (is_shared or any(span[2] for span in other.spans.values())):
            refuse("mmap.mmap", "processes cannot share memory; another one has mapped this file")
    return next((one for one in mirrors if one.process is process), None) or _Mirror(file, inode)


class _MapType(type):
    """Makes maps from before the run instances of the stand-in."""

    def __instancecheck__(cls, instance: object) -> bool:
        return type.__instancecheck__(_RealMap if cls is MemoryMap else cls, instance)


class MemoryMap(_RealMap, metaclass=_MapType):  # type: ignore[misc]
    """Stands in for ``mmap.mmap``. Anonymous maps and those of real files have no mirror."""

    _mirror: _Mirror | None = None
    _is_shared = False  # stores reach the file
    _is_cut_off = False  # the file ends before the last page
    _file: OpenFile
    _offset: int

    def __new__(cls, fileno: int, length: int, *args: Any, **options: Any) -> Any:
        is_simulated = Kernel.current is not None and is_guarded_thread()
        given = dict(zip(("flags", "prot", "access", "offset"), args, strict=False)) | options
        access, offset = given.get("access", mmap.ACCESS_DEFAULT), given.get("offset", 0)
        is_shared = access == mmap.ACCESS_WRITE or bool(
            access == mmap.ACCESS_DEFAULT
            and given.get("flags", _MAP_SHARED) & _MAP_SHARED
            and given.get("prot", _PROT_WRITE) & _PROT_WRITE
        )
        if not is_simulated or index(fileno) < FIRST_DESCRIPTOR:
            with harness() if is_simulated else nullcontext():
                real = _RealMap.__new__(cls, fileno, length, *args, **options)
            if is_simulated and is_shared and fileno >= 0:
                real.close()
                refuse_real("mmap.mmap", fileno)
            return real
        file = find(fileno)
        if not isinstance(file, OpenFile) or (inode := file.inode) is None:
            raise os_error(errno.ENODEV if length else errno.EINVAL)
        if index(length) >= 0 and index(offset) >= 0:
            if not length and not inode.size:
                raise ValueError("cannot mmap an empty file")
            if not length and offset >= inode.size:
                raise ValueError("mmap offset is greater than file size")
            if offset + length > inode.size:
                raise ValueError("mmap length is greater than file size")
            length = length or inode.size - offset
        if file.flags & _ACCESS_MODE == os.O_WRONLY or (is_shared and not file.flags & os.O_RDWR):
            raise os_error(errno.EACCES)
        mirror = _mirror_of(file, inode, is_shared)
        with harness():
            self = _RealMap.__new__(cls, mirror.file.fileno(), length, *args, **options)
        self._mirror, self._file, self._offset, self._is_shared = mirror, file, offset, is_shared
        mirror.spans[id(self)], mirror.maps[id(self)] = (offset, length, is_shared), self
        return self

    def __del__(self) -> None:
        if self._mirror is not None and self._mirror.kernel is Kernel.current:
            self._mirror.remove(id(self))

    def close(self) -> None:
        _RealMap.close(self)
        MemoryMap.__del__(self)
        self._mirror = None

    def __repr__(self) -> str:
        text: str = _RealMap.__repr__(self)
        return text.replace("MemoryMap", "mmap.mmap", 1) if type(self) is MemoryMap else text

    def __exit__(self, *_: object) -> None:
        MemoryMap.close(self)

    def _begin_call(self) -> _Mirror | None:
        """Begin a system call, and return the mirror. Return None if the map is not that of a live file."""
        mirror = self._mirror
        if mirror is None or mirror.kernel is not Kernel.current or not is_guarded_thread():
            return None
        system_call()
        return mirror if mirror in mirror.inode.mirrors and not self.closed else None

    def size(self) -> Any:
        size = _RealMap.size(self)
        return size if self._mirror is None else self._mirror.inode.size

    def flush(self, offset: int = 0, size: int | None = None, /) -> None:
        _RealMap.flush(self, offset, *(() if size is None else (size,)))  # checks the arguments
        if (mirror := self._begin_call()) is not None and self._is_shared:
            if self._offset + offset or (len(self) if size is None else size) < mirror.inode.size:
                mirror.kernel.trusted.add("mmap.flush of a part of a file, which synced all of it")
            self._file.sync()

    def resize(self, newsize: int, /) -> None:
        if (mirror := self._begin_call()) is None:
            _RealMap.resize(self, newsize)
            return
        mirror.flush(0, mirror.inode.size)
        old = len(self)
        self._remap(mirror, newsize)
        try:
            self._file.truncate(self._offset + newsize)
        except OSError:
            self._remap(mirror, old)
            raise

    def _remap(self, mirror: _Mirror, length: int) -> None:
        """Change only the length of the map. CPython's method also truncates the mirror, so restore that."""
        try:
            _RealMap.resize(self, length)
        finally:
            mirror.spans[id(self)] = (self._offset, len(self), self._is_shared)
            mirror.extent = max(mirror.extent, self._offset + len(self))
            mirror.reload()


def _stored_range(self: MemoryMap, name: str, args: tuple[Any, ...]) -> tuple[int, int]:
    """Return the range of the map that a method has just changed."""
    if name == "__setitem__":
        span = range(len(self))[args[0]]
        ends = (span, span) if isinstance(span, int) else (span[0], span[-1]) if span else (0, -1)
        return min(ends), max(ends) + 1
    if name == "move":
        return args[0], args[0] + args[2]
    return self.tell() - (memoryview(args[0]).nbytes if name == "write" else 1), self.tell()


def _accessor(name: str) -> Any:
    inherited, stores = getattr(_RealMap, name), name in ("__setitem__", "move", "write", "write_byte")

    def method(self: MemoryMap, *args: Any) -> Any:
        mirror = self._begin_call() if stores and self._is_shared else None
        if self._is_cut_off and not self.closed:
            refuse("mmap", "the file has become shorter than its map, so Linux can send SIGBUS")
        if mirror is None:
            return inherited(self, *args)
        report_io("write", "mmap", self._file.path)
        result = inherited(self, *args)
        start, end = _stored_range(self, name, args)
        mirror.collect(self._offset + start, self._offset + end)
        return result

    method.__name__ = name
    return method


for _name in _ACCESSORS:
    setattr(MemoryMap, _name, _accessor(_name))
