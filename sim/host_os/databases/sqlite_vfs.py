"""An SQLite VFS (https://sqlite.org/vfs.html) on the simulated disk and clock.

It is registered through ``ctypes`` in the library that ``sqlite3`` uses. It makes the same writes, syncs and
unlinks as SQLite's Unix VFS. File locks and the WAL index are in memory.

``ctypes`` discards an exception that leaves a callback, and SQLite would then assume success. So a callback
stores the exception in ``pending`` and returns an I/O error. ``sqlite`` raises it when SQLite has returned.
"""

from __future__ import annotations

import _sqlite3
import ctypes
import errno
import os
import posixpath
import sqlite3
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from ctypes import CFUNCTYPE, POINTER, c_char_p, c_int, c_int64, c_void_p
from functools import cache
from itertools import count
from typing import Any, Final

from ...engine.escape_guard import is_guarded_thread, refuse
from ...engine.seeds import stream
from ...world.host import Process, ProcessDied
from ..fs import files, metadata
from ..kernel import Kernel, current_kernel, current_process, machine_of
from ..nodes import Node
from ..process import environment, threads

__tracebackhide__ = True  # hide these frames in pytest tracebacks

__all__ = ["NAME", "activate", "load_library", "pending"]

#: The value of the URI parameter ``vfs`` that selects this VFS.
NAME: Final = "tercet"

# The constants of sqlite3.h, without the prefix SQLITE_.
_OK, _BUSY, _IOERR, _NOTFOUND, _FULL, _CANTOPEN = 0, 5, 10, 12, 13, 14
_IOERR_READ, _IOERR_SHORT_READ, _IOERR_WRITE, _IOERR_FSYNC, _IOERR_DIR_FSYNC, _IOERR_TRUNCATE = (
    _IOERR | number << 8 for number in range(1, 7)
)
_IOERR_FSTAT, _IOERR_DELETE, _IOERR_SHMSIZE, _IOERR_DELETE_NOENT, _IOERR_CORRUPTFS = (
    _IOERR | number << 8 for number in (7, 10, 19, 23, 33)
)
_LOCK_NONE, _LOCK_SHARED, _LOCK_RESERVED, _LOCK_PENDING, _LOCK_EXCLUSIVE = range(5)
_OPEN_READONLY, _OPEN_READWRITE, _OPEN_CREATE, _OPEN_DELETEONCLOSE, _OPEN_EXCLUSIVE = 1, 2, 4, 8, 16
_OPEN_MAIN_DB, _OPEN_MAIN_JOURNAL, _OPEN_SUPER_JOURNAL, _OPEN_WAL = 0x100, 0x800, 0x4000, 0x80000
_SHM_UNLOCK, _SHM_EXCLUSIVE = 1, 8
_ACCESS_EXISTS, _ACCESS_READWRITE = 0, 1
_MUTEX_STATIC_OPEN: Final = 4
_FCNTL_HAS_MOVED: Final = 20
_IOCAP_POWERSAFE_OVERWRITE: Final = 0x1000

_SECTOR_SIZE: Final = 4096
_PATH_MAX: Final = 512
_FILE_MODE: Final = 0o644
_UNIX_EPOCH_MS: Final = 210_866_760_000_000  # in milliseconds since Julian day 0
_HIDDEN_NAME: Final = ctypes.create_string_buffer(b"hidden during a simulation")
_UNDONE_COMMIT: Final = (
    "loses an SQLite commit: the power cut restored {}, so SQLite rolls the commit back. With"
    " journal_mode=DELETE, only PRAGMA synchronous=EXTRA syncs the removal of the journal. Use that, or"
    " journal_mode=WAL with synchronous=FULL"
)


class _Pending(threading.local):
    #: What a callback of this thread could not raise. While it is set, the thread's callbacks do no I/O.
    error: BaseException | None = None
    #: Whether this thread is in a call that will raise ``error``. A finalizer of the C module is not.
    is_expected = False


pending: Final = _Pending()


# -- files ----------------------------------------------------------------------------------------


def _is_caller(process: Process) -> bool:
    """Return whether a callback runs on behalf of this process, and may make system calls.

    The garbage collector can close a connection on behalf of another process or of none, even after the run.
    """
    if pending.error is None and process.alive and Kernel.current is not None and is_guarded_thread():
        with suppress(ProcessDied):
            return current_process() is process
    return False


def _sync_parent(path: str) -> None:
    try:
        descriptor = files.open_descriptor(posixpath.dirname(path), os.O_RDONLY)
    except OSError:  # the Unix VFS ignores this, too
        return
    try:
        files.find_file(descriptor).sync()
    finally:
        current_kernel().close(descriptor)


class _Shared:
    """What all connections of a host to one file share."""

    def __init__(self) -> None:
        self.files: list[_File] = []
        self.regions: list[ctypes.Array[ctypes.c_char]] = []  # the WAL index


class _File:
    """An ``sqlite3_file``. Its public methods are the ``sqlite3_io_methods``; None means SQLITE_OK."""

    def __init__(self, vfs: _Vfs, address: int, descriptor: int, path: str, flags: int) -> None:
        self._vfs, self._address, self._descriptor, self._path = vfs, address, descriptor, path
        self.process = current_process()
        self.node = files.find_file(descriptor).node
        is_journal = flags & (_OPEN_MAIN_JOURNAL | _OPEN_SUPER_JOURNAL | _OPEN_WAL)
        self._syncs_parent = bool(is_journal and flags & _OPEN_CREATE)
        #: Whether the removal of this file is a commit. A rollback first reads the journal's header.
        self._removal_commits = bool(flags & _OPEN_MAIN_JOURNAL and flags & _OPEN_CREATE)
        self._level = _LOCK_NONE
        self._shm_locks: dict[int, int] = {}  # the flags of each locked slot
        self._is_mapped = False
        shared = vfs.shared.get(self.node)
        # After a power cut, the threads of the dead process may not have closed their files yet.
        if shared is None or not any(file.process.alive for file in shared.files):
            shared = vfs.shared[self.node] = _Shared()
        self._shared = shared
        shared.files.append(self)

    def _others(self) -> list[_File]:
        return [file for file in self._shared.files if file is not self]

    def close(self) -> None:
        del _open_files[self._address]
        self._shared.files.remove(self)
        if not self._shared.files and self._vfs.shared.get(self.node) is self._shared:
            del self._vfs.shared[self.node]
        if self._removal_commits:
            self._vfs.closed_journals[self.process.host.name, self._path] = self.node
        self._vfs.kernel.close(self._descriptor)

    def read(self, buffer: int, size: int, offset: int) -> int | None:
        self._removal_commits &= offset > 0
        try:
            data = files.find_file(self._descriptor).read_at(size, offset)
        except OSError as error:  # SQLite reports this code as "database disk image is malformed"
            if error.errno == errno.EIO and sqlite3.sqlite_version_info >= (3, 34):
                return _IOERR_CORRUPTFS
            raise
        ctypes.memmove(buffer, data.ljust(size, b"\0"), size)
        return _IOERR_SHORT_READ if len(data) < size else None

    def write(self, buffer: int, size: int, offset: int) -> int | None:
        data, written = ctypes.string_at(buffer, size), 0
        try:
            while written < size:
                written += files.find_file(self._descriptor).write_at(data[written:], offset + written)
        except OSError as error:
            return _FULL if error.errno == errno.ENOSPC else _IOERR_WRITE
        return None

    def truncate(self, size: int) -> None:
        files.find_file(self._descriptor).truncate(size)

    def sync(self, flags: int) -> None:
        files.find_file(self._descriptor).sync()
        if self._syncs_parent:  # this also makes the name of a new database durable
            self._syncs_parent = False
            with suppress(OSError):
                _sync_parent(self._path)

    def file_size(self, result: Any) -> None:
        result[0] = files.status(self._descriptor).st_size

    def lock(self, level: int) -> int | None:
        if level <= self._level:
            return None
        highest = max((file._level for file in self._others()), default=_LOCK_NONE)
        if highest >= (_LOCK_PENDING if level == _LOCK_SHARED else _LOCK_RESERVED):
            return _BUSY
        if level == _LOCK_EXCLUSIVE and highest != _LOCK_NONE:
            if self._level == _LOCK_RESERVED:
                self._level = _LOCK_PENDING  # keeps new readers out
            return _BUSY
        self._level = level
        return None

    def unlock(self, level: int) -> None:
        self._level = min(self._level, level)

    def check_reserved_lock(self, result: Any) -> None:
        result[0] = any(file._level >= _LOCK_RESERVED for file in self._shared.files)

    def file_control(self, operation: int, argument: int) -> int | None:
        if operation != _FCNTL_HAS_MOVED or not _is_caller(self.process):
            return _NOTFOUND
        try:
            has_moved = metadata.look_up(self._path) is not self.node
        except OSError:
            has_moved = True
        c_int.from_address(argument).value = has_moved
        return None

    def sector_size(self) -> int:
        return _SECTOR_SIZE

    def device_characteristics(self) -> int:
        return _IOCAP_POWERSAFE_OVERWRITE

    def shm_map(self, region: int, size: int, extends: int, result: Any) -> None:
        regions = self._shared.regions
        self._is_mapped = True
        if extends and len(regions) <= region:
            # The file is visible and takes space, but SQLite never trusts what a previous run left in it.
            descriptor = files.open_descriptor(f"{self._path}-shm", os.O_RDWR | os.O_CREAT, _FILE_MODE)
            try:
                files.find_file(descriptor).allocate(0, (region + 1) * size)
            finally:
                current_kernel().close(descriptor)
            while len(regions) <= region:
                regions.append(ctypes.create_string_buffer(size))
        result[0] = ctypes.addressof(regions[region]) if region < len(regions) else None

    def shm_lock(self, first: int, number: int, flags: int) -> int | None:
        slots = range(first, first + number)
        if flags & _SHM_UNLOCK:
            for slot in slots:
                self._shm_locks.pop(slot, None)
            return None
        if not _is_caller(self.process):
            return _IOERR
        for file in self._others():
            if any(
                (held | flags) & _SHM_EXCLUSIVE for slot, held in file._shm_locks.items() if slot in slots
            ):
                return _BUSY
        self._shm_locks.update(dict.fromkeys(slots, flags))
        return None

    def shm_barrier(self) -> None:
        """Do nothing, because only one thread runs at a time."""

    def shm_unmap(self, deletes: int) -> None:
        was_mapped, self._is_mapped = self._is_mapped, False
        self._shm_locks.clear()
        if was_mapped and not any(file._is_mapped for file in self._shared.files):
            self._shared.regions.clear()
            if deletes and _is_caller(self.process):
                with suppress(OSError):
                    files.remove(f"{self._path}-shm")


class _Vfs:
    """The ``sqlite3_vfs`` of one run. Its public methods are the callbacks; None means SQLITE_OK."""

    current: _Vfs | None = None

    def __init__(self, kernel: Kernel, library: ctypes.CDLL) -> None:
        self.kernel, self._library = kernel, library
        self.entropy = stream(kernel.sim.seed, "sqlite")
        self.shared: dict[Node, _Shared] = {}
        #: By host and path, the last closed journal whose removal is a commit.
        self.closed_journals: dict[tuple[str, str], Node] = {}
        self._committed_journals: set[Node] = set()  # removed without a sync
        self._temporary_files = count(1)

    @property
    def process(self) -> Process:
        return current_process()

    def _is_opening_shared_cache(self) -> bool:
        """Return whether SQLite holds the mutex that it takes only for this. The flags do not tell.

        All hosts would share the cache of one path.
        """
        mutex = c_void_p(self._library.sqlite3_mutex_alloc(_MUTEX_STATIC_OPEN))
        if self._library.sqlite3_mutex_try(mutex) != _OK:
            return True
        self._library.sqlite3_mutex_leave(mutex)
        return False

    def open(self, name: bytes | None, address: int, flags: int, flags_out: Any) -> None:
        if flags & _OPEN_MAIN_DB and self._is_opening_shared_cache():
            refuse("SQLite's shared-cache mode", "it is simulated only for in-memory databases; use WAL")
        path = f"/tmp/etilqs_{next(self._temporary_files)}" if name is None else os.fsdecode(name)
        mode = os.O_RDWR if flags & _OPEN_READWRITE else os.O_RDONLY
        mode |= os.O_CREAT if flags & _OPEN_CREATE else 0
        mode |= os.O_EXCL if flags & _OPEN_EXCLUSIVE and name is not None else 0
        try:
            descriptor = files.open_descriptor(path, mode, _FILE_MODE)
        except OSError as error:
            if error.errno == errno.EISDIR or not flags & _OPEN_READWRITE:
                raise
            flags = flags & ~(_OPEN_READWRITE | _OPEN_CREATE) | _OPEN_READONLY
            descriptor = files.open_descriptor(path, os.O_RDONLY)
        if flags & _OPEN_DELETEONCLOSE:
            with suppress(OSError):
                files.remove(path)
        file = _open_files[address] = _File(self, address, descriptor, path, flags)
        c_void_p.from_address(address).value = ctypes.addressof(_IO_METHODS)
        if flags_out:
            flags_out[0] = flags
        is_hot_journal = flags & _OPEN_MAIN_JOURNAL and flags & _OPEN_READWRITE and not flags & _OPEN_CREATE
        if is_hot_journal and file.node in self._committed_journals:
            self._committed_journals.remove(file.node)
            if (on_loss := machine_of(file.process).disk.on_loss) is not None:
                on_loss(_UNDONE_COMMIT.format(path))

    def delete(self, name: bytes, syncs_parent: int) -> int | None:
        path = os.fsdecode(name)
        journal = self.closed_journals.pop((self.process.host.name, path), None)
        try:
            files.remove(path)
        except FileNotFoundError:
            return _IOERR_DELETE_NOENT
        if syncs_parent & 1:
            try:
                _sync_parent(path)
            except OSError:
                return _IOERR_DIR_FSYNC
        elif journal is not None:
            self._committed_journals.add(journal)
        return None

    def access(self, name: bytes, kind: int, result: Any) -> None:
        if kind != _ACCESS_EXISTS:
            result[0] = metadata.access(name, os.R_OK | os.W_OK if kind == _ACCESS_READWRITE else os.R_OK)
            return
        result[0] = False
        with suppress(OSError):
            result[0] = files.status(os.fsdecode(name)).st_size > 0

    def full_pathname(self, name: bytes, size: int, buffer: int) -> int | None:
        path = os.path.realpath(name) + b"\0"
        if len(path) > size:
            return _CANTOPEN
        ctypes.memmove(buffer, path, len(path))
        return None

    def sleep(self, microseconds: int) -> int:
        threads.sleep(microseconds / 1e6)
        return microseconds

    def current_time_int64(self, result: Any) -> None:
        result[0] = _UNIX_EPOCH_MS + environment.wall_ns() // 1_000_000


# -- the C interface ------------------------------------------------------------------------------

_open_files: dict[int, _File] = {}  # by the address of the ``sqlite3_file``
#: The callbacks and structures to which SQLite has pointers. They are never freed, because the interpreter's
#: last garbage collection may close a connection that a program has left open.
_c_objects: list[object] = []
ctypes.pythonapi.Py_IncRef(ctypes.py_object(_c_objects))


def _c_function(function: Callable[..., int], *arguments: Any) -> int | None:
    _c_objects.append(pointer := CFUNCTYPE(c_int, c_void_p, *arguments)(function))
    return ctypes.cast(pointer, c_void_p).value


def _callback(method: Callable[..., int | None], failure: int | None, *arguments: Any) -> int | None:
    """Return the address of a C function that calls a method of ``_Vfs`` or ``_File``.

    Args:
        failure: The result after an exception, and for a caller that may not make system calls. With None,
            the method runs for every caller, as it must if it releases something.
        arguments: The C types of the arguments after the first.
    """
    is_finalizing = sys.is_finalizing  # by then, the module's names may have been cleared

    def call(address: int, *args: Any) -> int:
        if is_finalizing():
            return failure or 0
        try:
            if method is _Vfs.open:  # or SQLite would close the file after a failure
                c_void_p.from_address(args[1]).value = None
            target = _open_files.get(address) or _Vfs.current
            if target is not None and (failure is None or _is_caller(target.process)):
                return method(target, *args) or _OK
        except OSError:
            pass
        except BaseException as error:
            if pending.is_expected and pending.error is None:
                pending.error = error
        return failure or _IOERR

    return _c_function(call, *arguments)


def _randomness(vfs: int, size: int, buffer: int) -> int:
    """Seed SQLite's generator. It must not give up the turn, because SQLite holds a global mutex."""
    current = _Vfs.current  # None if the run has ended since another real thread made this call
    seed = os.urandom(size) if current is None else current.entropy.getrandbits(8 * size).to_bytes(size)
    ctypes.memmove(buffer, seed, size)
    return size


class _IoMethods(ctypes.Structure):
    """``sqlite3_io_methods`` in version 2. It lacks ``xFetch``, so ``PRAGMA mmap_size`` has no effect."""

    _fields_ = (("version", c_int), ("methods", c_void_p * 16))


class _CVfs(ctypes.Structure):
    """``sqlite3_vfs`` in version 2."""

    _fields_ = (
        ("version", c_int), ("file_size", c_int), ("path_max", c_int), ("next", c_void_p), ("name", c_void_p),
        ("data", c_void_p), ("open", c_void_p), ("delete", c_void_p), ("access", c_void_p),
        ("full_pathname", c_void_p), ("dynamic_loading", c_void_p * 4), ("randomness", c_void_p),
        ("sleep", c_void_p), ("current_time", c_void_p), ("last_error", c_void_p),
        ("current_time_int64", c_void_p),
    )  # fmt: skip


_IO_METHODS: Final = _IoMethods(
    2,
    (
        _callback(_File.close, None),
        _callback(_File.read, _IOERR_READ, c_void_p, c_int, c_int64),
        _callback(_File.write, _IOERR_WRITE, c_void_p, c_int, c_int64),
        _callback(_File.truncate, _IOERR_TRUNCATE, c_int64),
        _callback(_File.sync, _IOERR_FSYNC, c_int),
        _callback(_File.file_size, _IOERR_FSTAT, POINTER(c_int64)),
        _callback(_File.lock, _IOERR, c_int),
        _callback(_File.unlock, None, c_int),
        _callback(_File.check_reserved_lock, _IOERR, POINTER(c_int)),
        _callback(_File.file_control, None, c_int, c_void_p),
        _callback(_File.sector_size, None),
        _callback(_File.device_characteristics, None),
        _callback(_File.shm_map, _IOERR_SHMSIZE, c_int, c_int, c_int, POINTER(c_void_p)),
        _callback(_File.shm_lock, None, c_int, c_int, c_int),
        _callback(_File.shm_barrier, None),
        _callback(_File.shm_unmap, None, c_int),
    ),
)
_C_NAME: Final = ctypes.create_string_buffer(NAME.encode())
_C_VFS: Final = _CVfs(
    version=2,
    file_size=ctypes.sizeof(c_void_p),
    path_max=_PATH_MAX,
    name=ctypes.addressof(_C_NAME),
    open=_callback(_Vfs.open, _CANTOPEN, c_char_p, c_void_p, c_int, POINTER(c_int)),
    delete=_callback(_Vfs.delete, _IOERR_DELETE, c_char_p, c_int),
    access=_callback(_Vfs.access, _IOERR, c_char_p, c_int, POINTER(c_int)),
    full_pathname=_callback(_Vfs.full_pathname, _CANTOPEN, c_char_p, c_int, c_void_p),
    randomness=_c_function(_randomness, c_int, c_void_p),
    sleep=_callback(_Vfs.sleep, _IOERR, c_int),
    current_time_int64=_callback(_Vfs.current_time_int64, _IOERR, POINTER(c_int64)),
)
_c_objects += [_IO_METHODS, _C_VFS]


@cache
def load_library() -> ctypes.CDLL | None:
    """Return the library that ``sqlite3`` uses, or None if the interpreter hides its symbols."""
    try:
        library = ctypes.CDLL(getattr(_sqlite3, "__file__", None))  # None: the executable
        library.sqlite3_vfs_find.restype = library.sqlite3_mutex_alloc.restype = c_void_p
    except (AttributeError, OSError, TypeError):
        return None
    _C_VFS.dynamic_loading = _CVfs.from_address(library.sqlite3_vfs_find(None)).dynamic_loading
    return library


def activate(library: ctypes.CDLL) -> None:
    """Make the VFS available until the end of the current run, if it is not yet."""
    if _Vfs.current is not None:
        return
    kernel = current_kernel()
    _Vfs.current = _Vfs(kernel, library)
    default = _CVfs.from_address(library.sqlite3_vfs_find(None))
    # ``ATTACH 'file:name?vfs=unix'`` would open a real file, so the real VFSs lose their names. Other
    # threads still get the default one. "memdb" has no files, and ``deserialize`` needs it.
    changes, address = [(default, "randomness", _C_VFS.randomness)], ctypes.addressof(default)
    while address:
        vfs = _CVfs.from_address(address)
        if ctypes.string_at(vfs.name) != b"memdb":
            changes.append((vfs, "name", ctypes.addressof(_HIDDEN_NAME)))
        address = vfs.next
    originals = [(vfs, field, getattr(vfs, field)) for vfs, field, _ in changes]

    def apply(values: list[tuple[_CVfs, str, Any]]) -> None:
        for vfs, field, value in values:
            setattr(vfs, field, value)
        # The real process has one generator. This makes it take a new seed from the default VFS.
        library.sqlite3_randomness(0, None)

    def deactivate() -> None:
        library.sqlite3_vfs_unregister(ctypes.byref(_C_VFS))
        apply(originals)
        _Vfs.current = None

    apply(changes)
    library.sqlite3_vfs_register(ctypes.byref(_C_VFS), 0)
    kernel.cleanups.append(deactivate)
