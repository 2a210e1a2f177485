"""The stand-in for ``mmap``.

A map of a simulated file is a real map of an unnamed real file, which shadows the inode. So it is a buffer,
with CPython's methods and the kernel's copy-on-write. A change of the inode reaches the shadow immediately.

A store through a method of the map is a system call that writes to the inode. No call announces a store
through the buffer, so the shadow is compared with the inode when that is read or synced, and when the map or
its process ends. In both cases the data is then in the page cache, and a power cut can lose any part of it.

The *inode* holds the contents of the simulated file, and its *shadow* is a real file with the same contents.
A *store* is a write to mapped memory, and stores into a map with ``MAP_SHARED`` reach the file.
``kernel.untested_assumptions`` lists for the test's report what the run has used but could not simulate
exactly. ``harness()`` suspends the simulator's guard against access to real files.
"""

from __future__ import annotations

import errno
import mmap
import os
import tempfile
import weakref
from functools import partial
from operator import index
from typing import Any, Final, NamedTuple

from ..engine.escape_guard import harness, is_guarded_thread, refuse
from ..host_os.fs.files import OpenFile
from ..host_os.io.descriptors import find, refuse_real
from ..host_os.kernel import (
    FIRST_DESCRIPTOR,
    Kernel,
    current_kernel,
    current_process,
    os_error,
    report_io,
    system_call,
)
from ..world.inode import SECTOR, Inode

__tracebackhide__ = True  # hide these frames in pytest tracebacks

_RealMap: Any = mmap.mmap
_MAP_SHARED = 1
_MS_SYNC = 4
_PROT_WRITE = 2
_ACCESS_MODE: Final = os.O_WRONLY | os.O_RDWR
_COMPARED_BYTES: Final = 1 << 16  # how much of the shadow is read and compared at a time
#: The methods of a map that access its memory, and those among them that change it.
_ACCESSORS: Final = (
    "__getitem__",
    "__setitem__",
    "find",
    "move",
    "read",
    "read_byte",
    "readline",
    "rfind",
    "write",
    "write_byte",
)
_STORING_ACCESSORS: Final = ("__setitem__", "move", "write", "write_byte")


class _MappedSpan(NamedTuple):
    """The part of a file that one map covers."""

    offset: int
    length: int
    writes_to_file: bool  # the map is shared and writable, so its stores reach the file


def _round_up(size: int, unit: int) -> int:
    return (size + unit - 1) // unit * unit


def _open_unnamed_file() -> Any:
    """Return an empty real file without a name. It is in memory if the platform supports that."""
    with harness():
        memfd_create = getattr(os, "memfd_create", None)
        if memfd_create is None:
            return tempfile.TemporaryFile(buffering=0)
        return open(memfd_create("tercet-mmap"), "r+b", buffering=0)


class _Shadow:
    """The real file behind the maps that one process has of one inode. It observes the inode."""

    def __init__(self, file: OpenFile, inode: Inode) -> None:
        """Create a real file with the contents of ``inode``, which belongs to the simulated ``file``."""
        #: Writes bytes to the simulated file at an offset.
        self._write_to_inode = partial(file.file_system.write, file.node)
        self.inode = inode
        self.kernel = current_kernel()  # identifies the run
        self.process = current_process()
        #: The span of each open map, by the map's ``id``.
        self.spans: dict[int, _MappedSpan] = {}
        #: The open maps, by their ``id``.
        self.maps: weakref.WeakValueDictionary[int, MemoryMap] = weakref.WeakValueDictionary()
        self.real_file = _open_unnamed_file()
        self.real_file_size = 0  # it never shrinks, or an access could raise SIGBUS
        self._is_copying_stores = False  # ``copy_stores_to_inode`` is running
        self.reload()

        # Observe the inode. From now on, it calls ``changed``, ``resized``, ``reload`` and ``flush``.
        inode.shadows += (self,)
        self._handle = self.process.next_handle()
        self.process.resources[self._handle] = self
        self.kernel.cleanups.append(self.real_file.close)  # in case the process outlasts the run

    def is_attached(self) -> bool:
        """Return whether the shadow still follows its inode. That ends with its last map or its process."""
        return self in self.inode.shadows

    def reload(self) -> None:
        """Copy the whole inode to the real file."""
        self.resized(self.inode.size)
        self.changed(0, bytes(self.inode.data))

    def changed(self, offset: int, data: bytes) -> None:
        """Repeat a write to the simulated file in the real file behind the maps, so that they show it."""
        # Skip a write that this shadow has made itself, to copy a change from a map to the simulated file.
        if self._is_copying_stores:
            return
        self.real_file_size = max(self.real_file_size, offset + len(data))
        self.real_file.seek(offset)
        self.real_file.write(data)
        self._mark_maps_beyond_file()  # the file may have grown to cover more of a map

    def resized(self, size: int) -> None:
        """Apply a change of the simulated file's size to the real file. The inode calls this.

        The real file keeps its greatest size, because touching a mapped page beyond its end would
        kill the interpreter with SIGBUS. So a truncation only turns the removed part into zeros.
        """
        if size < self.real_file_size:
            # This discards the rest. No other thread can touch it before the size is restored below.
            self.real_file.truncate(size)
        self.real_file_size = max(self.real_file_size, size)
        self.real_file.truncate(self.real_file_size)
        self._mark_maps_beyond_file()

    def _mark_maps_beyond_file(self) -> None:
        """Record in each map whether it has pages beyond the end of the file, whose use fails the test."""
        for map_id, memory_map in self.maps.items():
            span = self.spans[map_id]
            end_of_last_page = _round_up(self.inode.size, mmap.PAGESIZE)
            memory_map._extends_past_file = span.offset + span.length > end_of_last_page

    def copy_stores_to_inode(self, start: int, end: int) -> bool:
        """Find what the program has stored into its maps, and write that to the simulated file.

        Only the file's bytes from ``start`` to ``end`` are searched. Return whether any had changed.
        """
        # Reading the inode makes it call ``flush``, which would reenter this method.
        if self._is_copying_stores:
            return False
        has_changed = False
        self._is_copying_stores = True
        try:
            for span in list(self.spans.values()):
                if not span.writes_to_file:
                    continue
                if self._copy_stores_in_span(span, start, end):
                    has_changed = True
        finally:
            self._is_copying_stores = False
        return has_changed

    def _copy_stores_in_span(self, span: _MappedSpan, start: int, end: int) -> bool:
        """Write to the simulated file what the program has stored into the one map that covers ``span``.

        A store into memory makes no call, so this finds the changes by comparing the map with the file. It
        covers the file offsets from ``start`` to ``end``. Return whether it has found a change.
        """
        file_size = self.inode.size
        end = min(end, span.offset + span.length, file_size)
        # Widen the range to whole disk sectors, but not beyond the file's end. A map starts at a page
        # boundary, which is also a sector boundary.
        sectors_start = max(start - start % SECTOR, span.offset)
        sectors_end = min(_round_up(end, SECTOR), file_size)
        has_changed = False
        # Compare the range in pieces, to limit the memory that a large file needs.
        for offset in range(sectors_start, end, _COMPARED_BYTES):
            size = min(_COMPARED_BYTES, sectors_end - offset)
            if self._copy_changed_sectors(offset, size):
                has_changed = True
        return has_changed

    def _copy_changed_sectors(self, offset: int, size: int) -> bool:
        """Compare ``size`` bytes at ``offset`` in the real and the simulated file, and update the latter.

        ``offset`` must be the start of a disk sector. Only the sectors that differ are written. Return
        whether there were any.
        """
        self.real_file.seek(offset)
        mapped_bytes = self.real_file.read(size)
        file_bytes = self.inode.read(offset, size)
        if mapped_bytes == file_bytes:
            return False
        for start in range(0, size, SECTOR):
            sector = mapped_bytes[start : start + SECTOR]
            if sector != file_bytes[start : start + SECTOR]:
                self._write_to_inode(offset + start, sector)
        return True

    def flush(self, start: int, end: int) -> None:
        """Bring a range of the simulated file up to date with the maps, before it is read or synced.

        The methods of a map write to the simulated file at once. So this finds only what a program has stored
        through the map's buffer, as with a ``memoryview``.
        """
        if self.copy_stores_to_inode(start, end):
            # A store through the buffer is not a system call, so the simulator could not inject a fault at
            # it. Report that the run may therefore have missed a bug.
            self.kernel.untested_assumptions.add("stores through the buffer of an mmap")

    def remove(self, map_id: int) -> None:
        """Forget the closed map with this ``id``, after copying its last changes to the simulated file."""
        if not self.is_attached():  # the shadow has already ended with its process
            return
        span = self.spans[map_id]
        self.flush(span.offset, span.offset + span.length)
        del self.spans[map_id]
        self.maps.pop(map_id, None)
        if not self.spans:  # that was the last map, so close the shadow too
            self.cut()

    def cut(self, reset: bool = False, silent: bool = False) -> None:
        """End the shadow: copy the last stores to the simulated file, and stop observing that file.

        The process calls this when it ends. Later stores, by the ``finally`` blocks of a killed program, thus
        never reach the file. ``reset`` and ``silent`` are unused. The process passes them because it ends its
        sockets by the same method.
        """
        if self.is_attached():
            self.flush(0, self.inode.size)
            self.inode.shadows = tuple(shadow for shadow in self.inode.shadows if shadow is not self)
            self.process.resources.pop(self._handle, None)
            self.real_file.close()


def _shadow_of(file: OpenFile, inode: Inode, writes_to_file: bool) -> _Shadow:
    """Return the calling process's shadow of an inode for a new map, and create it if necessary.

    ``writes_to_file`` tells whether stores into the new map reach the simulated file.
    """
    process = current_process()
    shadows: tuple[Any, ...] = inode.shadows
    own_shadow: _Shadow | None = None
    for shadow in shadows:
        if shadow.process is process:
            own_shadow = shadow
        elif writes_to_file or any(span.writes_to_file for span in shadow.spans.values()):
            # Each process has its own shadow, so one would not see the other's stores at once.
            refuse("mmap.mmap", "processes cannot share memory; another one has mapped this file")
    return _Shadow(file, inode) if own_shadow is None else own_shadow


def _arguments_by_name(args: tuple[Any, ...], options: dict[str, Any]) -> dict[str, Any]:
    """Return the optional arguments of ``mmap.mmap``, whether they were passed by position or by keyword."""
    positional = dict(zip(("flags", "prot", "access", "offset"), args, strict=False))
    return positional | options


def _map_real_descriptor(
    map_class: type, fileno: int, length: int, args: tuple[Any, ...], options: dict[str, Any]
) -> Any:
    """Map a real file, or anonymous memory if ``fileno`` is -1. Refuse a map that can change a real file."""
    # Create the map even if it is refused below, so that invalid arguments get their usual error.
    with harness():  # allows access to real files
        real_map = _RealMap.__new__(map_class, fileno, length, *args, **options)
    is_anonymous = fileno < 0
    if not is_anonymous and _is_shared_and_writable(_arguments_by_name(args, options)):
        real_map.close()
        refuse_real("mmap.mmap", fileno)
    return real_map


def _is_shared_and_writable(arguments: dict[str, Any]) -> bool:
    """Return whether stores reach the file, given the arguments of ``mmap.mmap`` by name."""
    # A caller gives either ``access``, or ``flags`` and ``prot``. By default, a map is shared and writable.
    access = arguments.get("access", mmap.ACCESS_DEFAULT)
    if access != mmap.ACCESS_DEFAULT:
        return bool(access == mmap.ACCESS_WRITE)
    flags = arguments.get("flags", _MAP_SHARED)
    protection = arguments.get("prot", _PROT_WRITE)
    return bool(flags & _MAP_SHARED and protection & _PROT_WRITE)


def _length_of_map(length: int, offset: int, file_size: int) -> int:
    """Check a new map against the file's size, and return its length. A length of 0 means up to the end."""
    if index(length) < 0 or index(offset) < 0:
        return length  # the real constructor raises the error
    maps_to_end = length == 0
    if maps_to_end and file_size == 0:
        raise ValueError("cannot mmap an empty file")
    if maps_to_end and offset >= file_size:
        raise ValueError("mmap offset is greater than file size")
    if offset + length > file_size:
        raise ValueError("mmap length is greater than file size")
    return file_size - offset if maps_to_end else length


def _require_access(file: OpenFile, writes_to_file: bool) -> None:
    """Raise EACCES unless the file is open for reading, and also for writing if stores will reach it."""
    is_write_only = file.flags & _ACCESS_MODE == os.O_WRONLY
    is_read_write = file.flags & os.O_RDWR
    if is_write_only or (writes_to_file and not is_read_write):
        raise os_error(errno.EACCES)


class _MapType(type):
    """Makes ``isinstance`` accept the maps that were created before the run as instances of the stand-in."""

    def __instancecheck__(cls, instance: object) -> bool:
        if cls is MemoryMap:
            return type.__instancecheck__(_RealMap, instance)
        return type.__instancecheck__(cls, instance)  # ``cls`` is a program's subclass


class MemoryMap(_RealMap, metaclass=_MapType):  # type: ignore[misc]
    """Stands in for ``mmap.mmap``. Anonymous maps and those of real files have no shadow."""

    _shadow: _Shadow | None = None
    _writes_to_file = False  # it is shared and writable, so its stores reach the file
    _extends_past_file = False  # the file ends before the last page
    _file: OpenFile  # the mapped file, if there is a shadow
    _offset: int  # at which the map starts in that file

    def __new__(cls, fileno: int, length: int, *args: Any, **options: Any) -> Any:
        """Create a map. Linux cannot map a simulated file, so for such a file this maps its shadow."""
        is_in_simulation = Kernel.current is not None and is_guarded_thread()
        arguments = _arguments_by_name(args, options)
        writes_to_file = _is_shared_and_writable(arguments)
        if not is_in_simulation:
            return _RealMap.__new__(cls, fileno, length, *args, **options)

        if index(fileno) < FIRST_DESCRIPTOR:  # a real file, or -1 for an anonymous map
            return _map_real_descriptor(cls, fileno, length, args, options)

        # The descriptor is simulated. Make the checks of Linux, and then map the shadow instead of the file.
        file = find(fileno)
        if not isinstance(file, OpenFile) or file.inode is None:  # a pipe, a socket or a directory
            # Linux cannot map these. The errno differs for a length of 0, which is invalid in itself.
            raise os_error(errno.ENODEV if length else errno.EINVAL)
        offset = arguments.get("offset", 0)
        length = _length_of_map(length, offset, file.inode.size)
        _require_access(file, writes_to_file)
        shadow = _shadow_of(file, file.inode, writes_to_file)
        with harness():  # allows access to real files
            self = _RealMap.__new__(cls, shadow.real_file.fileno(), length, *args, **options)
        self._shadow = shadow
        self._file = file
        self._offset = offset
        self._writes_to_file = writes_to_file
        shadow.spans[id(self)] = _MappedSpan(offset, length, writes_to_file)
        shadow.maps[id(self)] = self
        return self

    def __del__(self) -> None:
        """Remove this map from its shadow, which saves its last stores. Do nothing after the run."""
        if self._shadow is not None and self._shadow.kernel is Kernel.current:
            self._shadow.remove(id(self))

    def close(self) -> None:
        _RealMap.close(self)
        MemoryMap.__del__(self)  # saves the last stores to the simulated file
        self._shadow = None

    def __repr__(self) -> str:
        text: str = _RealMap.__repr__(self)
        return text.replace("MemoryMap", "mmap.mmap", 1) if type(self) is MemoryMap else text

    def __exit__(self, *_: object) -> None:
        MemoryMap.close(self)

    def _begin_call_if_simulated(self) -> _Shadow | None:
        """Begin a system call on a map of a simulated file, and return the map's shadow.

        Return None if the call does not concern the simulation, and the real method is enough.
        """
        shadow = self._shadow
        # The map may have no simulated file, may have outlived its run, or may be used by a thread that is
        # not part of the simulation.
        if shadow is None or shadow.kernel is not Kernel.current or not is_guarded_thread():
            return None
        system_call()
        # The shadow may have ended with its process. Another thread may also have closed the map just now,
        # because ``system_call`` can preempt the caller.
        if not shadow.is_attached() or self.closed:
            return None
        return shadow

    def size(self) -> Any:
        """Return the size of the mapped file, which can differ from the length of the map."""
        real_size = _RealMap.size(self)  # raises if the map is closed
        return real_size if self._shadow is None else self._shadow.inode.size

    def flush(self, offset: int = 0, size: int | None = None, /, **options: int) -> None:
        """Sync the file of a shared map. The simulator syncs all of it, even if only a part is requested."""
        # This object really maps a temporary copy of the simulated file, its shadow. The real method syncs
        # only that copy. Call it so that invalid arguments raise their usual errors.
        if size is None:
            _RealMap.flush(self, offset, **options)
        else:
            _RealMap.flush(self, offset, size, **options)
        shadow = self._begin_call_if_simulated()
        if shadow is None or not self._writes_to_file:  # the map cannot change a simulated file
            return
        if not (options.get("flags") or _MS_SYNC) & _MS_SYNC:  # Linux syncs nothing for ``MS_ASYNC``
            return
        if size is None or size == -1:
            size = len(self)
        offset_in_file = self._offset + offset
        covers_file = offset_in_file == 0 and size >= shadow.inode.size
        if not covers_file:
            # A real power cut could still lose the rest, so this run may miss a bug. Report that.
            shadow.kernel.untested_assumptions.add("mmap.flush of a part of a file, which synced all of it")
        self._file.sync()

    def resize(self, newsize: int, /) -> None:
        """Change the length of the map and the size of its file. An error leaves the map's old length."""
        shadow = self._begin_call_if_simulated()
        if shadow is None:  # the map has no simulated file
            _RealMap.resize(self, newsize)
            return
        # The map shows the shadow, a real copy of the simulated file. ``_remap`` overwrites that copy, so
        # first save what the program has written to the map.
        shadow.flush(0, shadow.inode.size)
        old_length = len(self)
        self._remap(shadow, newsize)
        try:
            self._file.truncate(self._offset + newsize)
        except OSError:
            self._remap(shadow, old_length)
            raise

    def _remap(self, shadow: _Shadow, length: int) -> None:
        """Change the length of the map, but not the size of the simulated file.

        The map shows ``shadow``, a real file with the contents of the simulated one. The real ``resize`` also
        resizes that file, which can discard data. So restore the file afterward, even if ``resize`` fails.
        """
        try:
            _RealMap.resize(self, length)
        finally:
            # Record the length that the map has now. ``reload`` then restores the real file to
            # ``real_file_size`` bytes, which must cover the whole map.
            shadow.spans[id(self)] = _MappedSpan(self._offset, len(self), self._writes_to_file)
            shadow.real_file_size = max(shadow.real_file_size, self._offset + len(self))
            shadow.reload()


def _stored_range(memory_map: MemoryMap, name: str, args: tuple[Any, ...]) -> tuple[int, int]:
    """Return the range of a map, as its start and end, that a call of one of its methods has just changed.

    Args:
        name: The method, which is ``__setitem__``, ``move``, ``write`` or ``write_byte``.
        args: The arguments of that call.
    """
    if name == "__setitem__":
        return _range_of_subscript(args[0], len(memory_map))
    if name == "move":
        destination, _, count = args
        return destination, destination + count
    # ``write`` and ``write_byte`` have advanced the position past the bytes that they stored.
    count = memoryview(args[0]).nbytes if name == "write" else 1
    return memory_map.tell() - count, memory_map.tell()


def _range_of_subscript(index_or_slice: Any, length: int) -> tuple[int, int]:
    """Return the start and end of a range that includes all positions of ``map[index_or_slice]``."""
    # Indexing a ``range`` converts a negative index or a slice to actual positions.
    positions = range(length)[index_or_slice]
    if isinstance(positions, int):
        return positions, positions + 1
    if not positions:  # an empty slice has no positions to include, so an arbitrary short range will do
        return -1, 1
    first_and_last = (positions[0], positions[-1])  # the first is the greater one if the slice runs backward
    return min(first_and_last), max(first_and_last) + 1


def _wrap_accessor(name: str) -> Any:
    """Return a wrapper for the method ``name`` of ``mmap.mmap``, which reads or changes the mapped memory.

    If the method stores into a shared map of a simulated file, the wrapper makes that a system call, and
    copies the stored bytes to the file.
    """
    inherited = getattr(_RealMap, name)
    is_store = name in _STORING_ACCESSORS

    def method(self: MemoryMap, *args: Any) -> Any:
        """Call the inherited method, and copy what it stores in a shared map to the simulated file."""
        shadow = None
        if is_store and self._writes_to_file:
            shadow = self._begin_call_if_simulated()
        # If the file has been truncated below the map, a real access could kill the process with SIGBUS. That
        # is not simulated, so fail the test. A closed map is left to the real method, which raises
        # ``ValueError``.
        if self._extends_past_file and not self.closed:
            refuse("mmap", "the file has become shorter than its map, so Linux can send SIGBUS")
        if shadow is None:  # the call does not change a simulated file
            return inherited(self, *args)
        # A fault can kill the process here, before the store.
        report_io("write", "mmap", self._file.path)
        result = inherited(self, *args)
        # Copy the changed bytes to the simulated file, in which the map begins at ``_offset``.
        start, end = _stored_range(self, name, args)
        shadow.copy_stores_to_inode(self._offset + start, self._offset + end)
        return result

    method.__name__ = name
    return method


for _name in _ACCESSORS:
    setattr(MemoryMap, _name, _wrap_accessor(_name))
