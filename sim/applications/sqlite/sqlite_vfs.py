"""An SQLite VFS (https://sqlite.org/vfs.html) on the simulated disk and clock.

It is registered through ``ctypes`` in the library that ``sqlite3`` uses. It makes the same writes, syncs and
unlinks as SQLite's Unix VFS. File locks and the WAL index are in memory.

``ctypes`` discards an exception that leaves a callback, and SQLite would then assume success. So a callback
stores the exception in ``pending`` and returns an I/O error. ``connections`` raises it after SQLite returns.

SQLite passes pointers for results, so ``result[0] = value`` returns a value to it. The *WAL index* is the
shared memory ("shm") through which the connections to a database in WAL mode coordinate. With a rollback
journal instead, SQLite commits by deleting the journal; if it finds one later, it undoes that transaction.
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
from functools import cache, partial
from itertools import count
from typing import Any, Final, NamedTuple

from ...engine.escape_guard import is_guarded_thread, refuse
from ...engine.seeds import stream
from ...host_os.fs import directories, files, metadata
from ...host_os.kernel import Kernel, current_kernel, current_process, machine_of
from ...host_os.nodes import FileNode
from ...host_os.process import environment, threads
from ...world.host import Process, ProcessDied

__tracebackhide__ = True  # hide these frames in pytest tracebacks

#: The value of the URI parameter ``vfs`` that selects this VFS.
NAME: Final = "tercet"

# The constants of sqlite3.h, without the prefix SQLITE_.
_OK = 0
_BUSY = 5
_IOERR = 10
_NOTFOUND = 12
_FULL = 13
_CANTOPEN = 14
_IOERR_READ = _IOERR | (1 << 8)
_IOERR_SHORT_READ = _IOERR | (2 << 8)
_IOERR_WRITE = _IOERR | (3 << 8)
_IOERR_FSYNC = _IOERR | (4 << 8)
_IOERR_DIR_FSYNC = _IOERR | (5 << 8)
_IOERR_TRUNCATE = _IOERR | (6 << 8)
_IOERR_FSTAT = _IOERR | (7 << 8)
_IOERR_DELETE = _IOERR | (10 << 8)
_IOERR_SHMSIZE = _IOERR | (19 << 8)
_IOERR_DELETE_NOENT = _IOERR | (23 << 8)
_IOERR_CORRUPTFS = _IOERR | (33 << 8)
_LOCK_NONE = 0
_LOCK_SHARED = 1
_LOCK_RESERVED = 2
_LOCK_PENDING = 3
_LOCK_EXCLUSIVE = 4
_OPEN_READONLY = 1
_OPEN_READWRITE = 2
_OPEN_CREATE = 4
_OPEN_DELETEONCLOSE = 8
_OPEN_EXCLUSIVE = 16
_OPEN_MAIN_DB = 0x100
_OPEN_MAIN_JOURNAL = 0x800
_OPEN_SUPER_JOURNAL = 0x4000
_OPEN_WAL = 0x80000
_SHM_UNLOCK = 1
_SHM_EXCLUSIVE = 8
_ACCESS_EXISTS = 0
_ACCESS_READWRITE = 1
_MUTEX_STATIC_OPEN: Final = 4
_FCNTL_HAS_MOVED: Final = 20
_IOCAP_POWERSAFE_OVERWRITE: Final = 0x1000

_SECTOR_SIZE: Final = 4096
_PATH_MAX: Final = 512
_FILE_MODE: Final = 0o644
_UNIX_EPOCH_MS: Final = 210_866_760_000_000  # in milliseconds since Julian day 0
#: In place of an error code, this tells ``_c_callback`` to run the method for every caller.
_ALWAYS_RUNS: Final = None
_HIDDEN_NAME: Final = ctypes.create_string_buffer(b"hidden during a simulation")
_UNDONE_COMMIT_MESSAGE: Final = (
    "loses an SQLite commit: the power cut restored {}, so SQLite rolls the commit back. With"
    " journal_mode=DELETE, only PRAGMA synchronous=EXTRA syncs the removal of the journal. Use that, or"
    " journal_mode=WAL with synchronous=FULL"
)


class _PendingError(threading.local):
    #: What a callback of this thread could not raise. While it is set, the thread's callbacks do no I/O.
    error: BaseException | None = None
    #: Whether this thread is in a call that will raise ``error``. A finalizer of the C module is not.
    will_be_raised = False


pending: Final = _PendingError()


# -- files ----------------------------------------------------------------------------------------


def _may_act_for(process: Process) -> bool:
    """Return whether the running callback may make system calls on behalf of ``process``.

    It may only if that process is alive and is the caller, and if no earlier callback has left an exception
    in ``pending``. The caller can be another process or none, because the garbage collector can close a
    connection at any time, even after the run.
    """
    if pending.error is not None or not process.alive:
        return False
    if Kernel.current is None or not is_guarded_thread():  # the caller is outside any simulation
        return False
    with suppress(ProcessDied):  # ``current_process`` raises this if the caller belongs to no process
        return current_process() is process
    return False


def _sync_parent_directory(path: str) -> None:
    """Make a file's directory entry durable, by an fsync of its directory."""
    try:
        descriptor = files.open_descriptor(posixpath.dirname(path), os.O_RDONLY)
    except OSError:  # the Unix VFS ignores this, too
        return
    try:
        files.begin_file_call(descriptor).sync()
    finally:
        current_kernel().close(descriptor)


def _open_descriptor(path: str, flags: int, is_temporary: bool) -> tuple[int, int]:
    """Open a simulated file as SQLite's Unix VFS does for the SQLITE_OPEN_* bits in ``flags``.

    Return the descriptor, and the bits that have taken effect. Those differ from ``flags`` if the file could
    be opened only for reading.
    """
    os_flags = os.O_RDWR if flags & _OPEN_READWRITE else os.O_RDONLY
    if flags & _OPEN_CREATE:
        os_flags |= os.O_CREAT
    # ``_Vfs.open`` gives each temporary file a new name, so such a file needs no ``O_EXCL``.
    if flags & _OPEN_EXCLUSIVE and not is_temporary:
        os_flags |= os.O_EXCL
    try:
        descriptor = files.open_descriptor(path, os_flags, _FILE_MODE)
    except OSError as error:
        is_directory = error.errno == errno.EISDIR
        was_read_only = not flags & _OPEN_READWRITE
        if is_directory or was_read_only:  # a retry for reading cannot help
            raise
        # The file may be write-protected, so retry for reading only.
        flags &= ~(_OPEN_READWRITE | _OPEN_CREATE)
        flags |= _OPEN_READONLY
        descriptor = files.open_descriptor(path, os.O_RDONLY)
    if flags & _OPEN_DELETEONCLOSE:
        # Remove the name immediately, and ignore a failure. The file lasts until it is closed.
        with suppress(OSError):
            directories.remove(path)
    return descriptor, flags


def _set_io_methods(file_address: int, methods_address: int | None) -> None:
    """Set ``pMethods``, the first field of an ``sqlite3_file``, which points to its callbacks or is NULL."""
    c_void_p.from_address(file_address).value = methods_address


def _is_opened_for_rollback(flags: int) -> bool:
    """Return whether SQLite opens an existing journal for writing, which it does to roll that back."""
    writes_existing_file = flags & _OPEN_READWRITE and not flags & _OPEN_CREATE
    return bool(flags & _OPEN_MAIN_JOURNAL and writes_existing_file)


class _SharedFileState:
    """What all connections of a host to one file share."""

    def __init__(self) -> None:
        self.files: list[_File] = []  # one for each connection that has it open
        self.index_regions: list[ctypes.Array[ctypes.c_char]] = []  # the WAL index


class _File:
    """An ``sqlite3_file``. SQLite calls its public methods, which are the ``sqlite3_io_methods``.

    A method without a result reports SQLITE_OK by returning, and an error by raising ``OSError``.
    """

    def __init__(self, vfs: _Vfs, address: int, descriptor: int, path: str, flags: int) -> None:
        """Represent a file that ``_Vfs.open`` has just opened with the SQLITE_OPEN_* bits in ``flags``."""
        self._vfs = vfs
        self._address = address  # of the C structure, by which callbacks find this object
        self._descriptor = descriptor  # of the simulated file
        self._path = path
        self.process = current_process()  # the process that has opened it
        self.node = files.begin_file_call(descriptor).node  # identifies the file, even after a rename
        is_journal = flags & (_OPEN_MAIN_JOURNAL | _OPEN_SUPER_JOURNAL | _OPEN_WAL)
        is_rollback_journal = flags & _OPEN_MAIN_JOURNAL
        may_be_new = flags & _OPEN_CREATE
        #: Whether the next sync also syncs the directory. The Unix VFS does that at the first sync of a new
        #: journal, so that the journal's name survives a power cut.
        self._must_sync_parent = bool(is_journal and may_be_new)
        #: Whether deleting this file would commit a transaction. That holds for a new rollback journal, until
        #: ``read`` sees that SQLite uses it for a rollback.
        self._is_commit_journal = bool(is_rollback_journal and may_be_new)
        self._lock_level = _LOCK_NONE  # on the database; see ``lock``
        self._shm_lock_flags: dict[int, int] = {}  # of this connection's locks on the WAL index, by slot
        self._has_mapped_index = False  # the WAL index, with ``shm_map``
        self._shared = vfs.shared_state_of(self.node)  # common to all connections to this file
        self._shared.files.append(self)

    def _other_connections(self) -> list[_File]:
        """Return the files of the other connections to the same database."""
        return [file for file in self._shared.files if file is not self]

    def close(self) -> None:
        """Close the file, which releases its locks."""
        del _open_files[self._address]
        self._shared.files.remove(self)
        self._vfs.discard_if_unused(self.node, self._shared)
        # SQLite commits by closing its journal and then deleting it. Remember the journal, so that
        # ``_Vfs.delete`` can recognize that commit.
        if self._is_commit_journal:
            self._vfs.closed_commit_journals[self.process.host.name, self._path] = self.node
        self._vfs.kernel.close(self._descriptor)

    def read(self, buffer: int, size: int, offset: int) -> int:
        """Read ``size`` bytes at ``offset`` into the C buffer at the address ``buffer``.

        Return an SQLite result code.
        """
        # SQLite commits a transaction by deleting its rollback journal, but it also deletes the journal after
        # a rollback. Only a rollback reads the journal's start, so the deletion that follows is no commit.
        if offset == 0:
            self._is_commit_journal = False
        try:
            data = files.begin_file_call(self._descriptor).read_at(size, offset)
        except OSError as error:
            # Since 3.34, the Unix VFS reports EIO with this code, which programs see as "database disk image
            # is malformed". ``_c_callback`` turns any other error into SQLITE_IOERR_READ.
            if error.errno == errno.EIO and sqlite3.sqlite_version_info >= (3, 34):
                return _IOERR_CORRUPTFS
            raise
        ctypes.memmove(buffer, data.ljust(size, b"\0"), size)  # SQLite requires zeros after a short read
        return _IOERR_SHORT_READ if len(data) < size else _OK

    def write(self, buffer: int, size: int, offset: int) -> int:
        """Write ``size`` bytes from the C buffer at the address ``buffer``. Continue after a short write.

        Return an SQLite result code.
        """
        data = ctypes.string_at(buffer, size)
        written = 0
        try:
            while written < size:
                file = files.begin_file_call(self._descriptor)  # each part is a system call
                written += file.write_at(data[written:], offset + written)
        except OSError as error:
            return _FULL if error.errno == errno.ENOSPC else _IOERR_WRITE
        return _OK

    def truncate(self, size: int) -> None:
        files.begin_file_call(self._descriptor).truncate(size)

    def sync(self, flags: int) -> None:
        """Sync the file. The first sync of a new journal also syncs its directory."""
        files.begin_file_call(self._descriptor).sync()
        if self._must_sync_parent:  # this also makes the name of a new database durable
            self._must_sync_parent = False
            with suppress(OSError):
                _sync_parent_directory(self._path)

    def file_size(self, result: Any) -> None:
        """Store the file's size in ``result[0]``."""
        result[0] = metadata.status(self._descriptor).st_size

    def lock(self, level: int) -> int:
        """Raise this connection's lock to ``level``. Return SQLITE_BUSY if another one's is in the way.

        The levels are, in increasing order: NONE, SHARED (reading), RESERVED (intending to write), PENDING
        (waiting for readers to finish) and EXCLUSIVE (writing). See https://sqlite.org/lockingv3.html.
        """
        if level <= self._lock_level:
            return _OK
        levels_of_others = (file._lock_level for file in self._other_connections())
        highest_other_level = max(levels_of_others, default=_LOCK_NONE)
        if level == _LOCK_SHARED:
            conflicting_level = _LOCK_PENDING  # a reader can join a writer until that is about to commit
        else:
            conflicting_level = _LOCK_RESERVED  # there is only one writer at a time
        if highest_other_level >= conflicting_level:
            return _BUSY
        if level == _LOCK_EXCLUSIVE and highest_other_level != _LOCK_NONE:  # readers remain
            # The request fails, and SQLite will repeat it. Meanwhile, a writer gets PENDING, which keeps new
            # readers out, so that they cannot delay it forever.
            if self._lock_level == _LOCK_RESERVED:
                self._lock_level = _LOCK_PENDING
            return _BUSY
        self._lock_level = level
        return _OK

    def unlock(self, level: int) -> None:
        """Lower this connection's lock on the database to ``level``."""
        self._lock_level = min(self._lock_level, level)

    def check_reserved_lock(self, result: Any) -> None:
        """Store in ``result[0]`` whether any connection is writing to the database, or intends to."""
        result[0] = any(file._lock_level >= _LOCK_RESERVED for file in self._shared.files)

    def file_control(self, operation: int, argument: int) -> int:
        """Handle one of SQLite's special requests. Only SQLITE_FCNTL_HAS_MOVED is supported.

        That request asks whether the file has been renamed or removed since it was opened. The result is
        stored in the C integer at the address ``argument``.
        """
        # SQLITE_NOTFOUND tells SQLite that an operation is not supported, which it tolerates. Looking the
        # path up is a system call, so this is also the result if the caller may make none, as after a kill.
        if operation != _FCNTL_HAS_MOVED or not _may_act_for(self.process):
            return _NOTFOUND
        try:
            has_moved = metadata.look_up(self._path) is not self.node
        except OSError:
            has_moved = True
        c_int.from_address(argument).value = has_moved
        return _OK

    def sector_size(self) -> int:
        return _SECTOR_SIZE

    def device_characteristics(self) -> int:
        return _IOCAP_POWERSAFE_OVERWRITE

    def shm_map(self, region: int, size: int, extends: int, result: Any) -> None:
        """Give SQLite the address of one region of the WAL index, the memory that connections share.

        Args:
            region: The number of the region, from 0.
            size: The size of each region in bytes.
            extends: Whether to create the region if it is missing.
            result: Receives the address, or NULL if the region is missing.
        """
        index_regions = self._shared.index_regions
        self._has_mapped_index = True
        if extends and len(index_regions) <= region:
            # The regions are in memory, but the "-shm" file must grow too, so that it takes its disk space.
            self._extend_index_file((region + 1) * size)
            while len(index_regions) <= region:
                index_regions.append(ctypes.create_string_buffer(size))
        region_exists = region < len(index_regions)
        result[0] = ctypes.addressof(index_regions[region]) if region_exists else None

    def _extend_index_file(self, size: int) -> None:
        """Make the file of the WAL index at least ``size`` bytes long, and create it if necessary.

        The index itself is in memory. Its file exists only so that programs see it and it takes disk space.
        It needs no contents, because SQLite never trusts what an earlier process has left in it.
        """
        descriptor = files.open_descriptor(f"{self._path}-shm", os.O_RDWR | os.O_CREAT, _FILE_MODE)
        try:
            files.begin_file_call(descriptor).allocate(offset=0, length=size)
        finally:
            current_kernel().close(descriptor)

    def shm_lock(self, first_slot: int, slot_count: int, flags: int) -> int:
        """Lock or unlock a range of the WAL index's slots, which are numbered reader-writer locks.

        Args:
            flags: Whether to unlock, to take a shared lock, or to take an exclusive one.

        Returns:
            SQLITE_OK, SQLITE_BUSY if a lock of another connection conflicts, or SQLITE_IOERR if the
            caller may not take locks.
        """
        slots = range(first_slot, first_slot + slot_count)
        if flags & _SHM_UNLOCK:
            for slot in slots:
                self._shm_lock_flags.pop(slot, None)
            return _OK
        # SQLite also gets here when a killed process unwinds, or when the garbage collector closes the
        # connection from another process. Such a caller may release locks, as above, but must not take new
        # ones.
        if not _may_act_for(self.process):
            return _IOERR
        if self._has_shm_conflict(slots, wants_exclusive=bool(flags & _SHM_EXCLUSIVE)):
            return _BUSY
        self._shm_lock_flags.update(dict.fromkeys(slots, flags))
        return _OK

    def _has_shm_conflict(self, slots: range, wants_exclusive: bool) -> bool:
        """Return whether another connection's lock on the WAL index prevents locking these slots."""
        for other in self._other_connections():
            for slot, held_flags in other._shm_lock_flags.items():
                is_either_exclusive = wants_exclusive or held_flags & _SHM_EXCLUSIVE
                if slot in slots and is_either_exclusive:
                    return True
        return False

    def shm_barrier(self) -> None:
        """Do nothing, because only one thread runs at a time."""

    def shm_unmap(self, deletes: int) -> None:
        """Stop using the WAL index. Its last user frees it and, if ``deletes`` is set, removes its file."""
        was_mapped = self._has_mapped_index
        self._has_mapped_index = False
        self._shm_lock_flags.clear()
        was_last_user = was_mapped and not any(file._has_mapped_index for file in self._shared.files)
        if was_last_user:
            self._shared.index_regions.clear()
            # SQLite also gets here when a killed process unwinds, or when the garbage collector closes the
            # connection from another process. Neither may change the disk, so the file then stays.
            if deletes and _may_act_for(self.process):
                with suppress(OSError):  # like the Unix VFS, ignore a failure
                    directories.remove(f"{self._path}-shm")


class _Vfs:
    """The ``sqlite3_vfs`` of one run.

    When SQLite calls a method without a result, that reports SQLITE_OK by returning, and an error by raising
    ``OSError``.
    """

    current: _Vfs | None = None

    def __init__(self, kernel: Kernel, library: ctypes.CDLL) -> None:
        """Start without open files. ``library`` is the SQLite library that will call this VFS."""
        self.kernel = kernel
        self._library = library
        self.entropy = stream(kernel.sim.seed, "sqlite")  # seeds SQLite's random generator
        self._shared_by_node: dict[FileNode, _SharedFileState] = {}
        #: SQLite commits by closing its rollback journal and then deleting it. This holds each journal
        #: between those two steps, by host and path, so that ``delete`` can recognize a commit.
        self.closed_commit_journals: dict[tuple[str, str], FileNode] = {}
        #: The journals whose removal was a commit, but was not synced. A power cut can restore them.
        self._unsynced_commit_journals: set[FileNode] = set()
        self._temporary_file_numbers = count(1)

    @property
    def process(self) -> Process:
        """The calling process. Unlike a file, the VFS belongs to no process and acts for any caller."""
        return current_process()

    def shared_state_of(self, node: FileNode) -> _SharedFileState:
        """Return what the connections to a file share, and create it for the first connection."""
        shared = self._shared_by_node.get(node)
        # After a power cut, the threads of dead processes may not have closed their files yet. Their locks
        # and WAL index must not survive, so start afresh then.
        if shared is None or not any(file.process.alive for file in shared.files):
            shared = _SharedFileState()
            self._shared_by_node[node] = shared
        return shared

    def discard_if_unused(self, node: FileNode, shared: _SharedFileState) -> None:
        """Forget the state that the connections to a file have shared, if the last of them has closed it."""
        # A killed process may close its files only after a new process has opened the database with fresh
        # state. That state must stay.
        if not shared.files and self._shared_by_node.get(node) is shared:
            del self._shared_by_node[node]

    def _is_opening_shared_cache(self) -> bool:
        """Return whether SQLite is opening a database in shared-cache mode.

        The flags of ``open`` do not show that, but SQLite holds SQLITE_MUTEX_STATIC_OPEN only then. The mode
        cannot be simulated, because all hosts would share the cache of one path.
        """
        # For a static mutex, "alloc" returns the existing one. Trying to lock it shows whether it is held.
        mutex = c_void_p(self._library.sqlite3_mutex_alloc(_MUTEX_STATIC_OPEN))
        if self._library.sqlite3_mutex_try(mutex) != _OK:
            return True
        self._library.sqlite3_mutex_leave(mutex)
        return False

    def open(self, name: bytes | None, address: int, flags: int, flags_out: Any) -> None:
        """Open a database, a journal or a temporary file on the simulated disk.

        Args:
            name: The path, or None for a temporary file.
            address: The address of the ``sqlite3_file`` structure that SQLite has allocated for the file.
            flags: The SQLITE_OPEN_* bits that SQLite requests.
            flags_out: Unless it is NULL, it receives the bits that have taken effect.
        """
        if flags & _OPEN_MAIN_DB and self._is_opening_shared_cache():
            refuse("SQLite's shared-cache mode", "it is simulated only for in-memory databases; use WAL")
        if name is None:
            # The Unix VFS gives its temporary files this prefix, too.
            path = f"/tmp/etilqs_{next(self._temporary_file_numbers)}"
        else:
            path = os.fsdecode(name)
        descriptor, effective_flags = _open_descriptor(path, flags, is_temporary=name is None)

        file = _File(self, address, descriptor, path, effective_flags)
        _open_files[address] = file
        _set_io_methods(address, ctypes.addressof(_IO_METHODS))
        if flags_out:
            flags_out[0] = effective_flags
        # SQLite commits by deleting the journal. If that deletion was not synced, a power cut can bring the
        # journal back, and SQLite now opens it to roll back a transaction that was already committed.
        if _is_opened_for_rollback(effective_flags) and file.node in self._unsynced_commit_journals:
            self._report_undone_commit(file, path)

    def _report_undone_commit(self, journal: _File, path: str) -> None:
        """Report that a power cut has restored the journal of a committed transaction."""
        self._unsynced_commit_journals.remove(journal.node)
        on_loss = machine_of(journal.process).disk.on_loss
        if on_loss is not None:
            on_loss(_UNDONE_COMMIT_MESSAGE.format(path))

    def delete(self, name: bytes, syncs_parent: int) -> int:
        """Remove a file, and sync its directory if ``syncs_parent`` is set. Return a result code.

        SQLite commits a transaction by deleting its rollback journal. Unless the directory is synced, a power
        cut can restore the journal, and SQLite then undoes the commit. So this method remembers such
        journals, and ``open`` reports the loss if it meets one again.
        """
        path = os.fsdecode(name)
        # This is None unless the file is a journal whose removal commits a transaction.
        commit_journal = self.closed_commit_journals.pop((self.process.host.name, path), None)
        try:
            directories.remove(path)
        except FileNotFoundError:
            return _IOERR_DELETE_NOENT
        # Like the Unix VFS, test only the lowest bit of this flag.
        if syncs_parent & 1:
            try:
                _sync_parent_directory(path)
            except OSError:
                return _IOERR_DIR_FSYNC
        elif commit_journal is not None:
            self._unsynced_commit_journals.add(commit_journal)
        return _OK

    def access(self, name: bytes, kind: int, result: Any) -> None:
        """Check whether a file exists, is readable, or is readable and writable, depending on ``kind``.

        The result is stored in ``result[0]``.
        """
        if kind == _ACCESS_EXISTS:
            result[0] = False  # remains if ``status`` fails
            with suppress(OSError):
                size = metadata.status(os.fsdecode(name)).st_size
                result[0] = size > 0  # the Unix VFS treats an empty file as missing
        elif kind == _ACCESS_READWRITE:
            result[0] = metadata.access(name, os.R_OK | os.W_OK)
        else:
            result[0] = metadata.access(name, os.R_OK)

    def full_pathname(self, name: bytes, size: int, buffer: int) -> int:
        """Store the absolute path of a file in the C buffer at the address ``buffer``, of ``size`` bytes."""
        path = os.path.realpath(name) + b"\0"
        if len(path) > size:
            return _CANTOPEN
        ctypes.memmove(buffer, path, len(path))
        return _OK

    def sleep(self, microseconds: int) -> int:
        threads.sleep(microseconds / 1e6)
        return microseconds

    def current_time_int64(self, result: Any) -> None:
        """Store the host's wall time in ``result[0]``, in ms since Julian day 0."""
        result[0] = _UNIX_EPOCH_MS + environment.wall_ns() // 1_000_000


# -- the C interface ------------------------------------------------------------------------------

_open_files: dict[int, _File] = {}  # by the address of the ``sqlite3_file``
#: The callbacks and structures to which SQLite has pointers. They are never freed, because the interpreter's
#: last garbage collection may close a connection that a program has left open.
_c_objects: list[object] = []
ctypes.pythonapi.Py_IncRef(ctypes.py_object(_c_objects))


def _c_function(function: Callable[..., int], *argument_types: Any) -> int | None:
    """Wrap ``function`` as a C callback for SQLite, and return the callback's address.

    The callback returns an ``int``. Its parameters are a pointer, followed by ``argument_types``.
    """
    prototype = CFUNCTYPE(c_int, c_void_p, *argument_types)
    pointer = prototype(function)
    _c_objects.append(pointer)  # the address is valid only while this object exists
    return ctypes.cast(pointer, c_void_p).value


def _c_callback(
    method: Callable[..., int | None], error_code: int | None, *argument_types: Any
) -> int | None:
    """Wrap a method of ``_Vfs`` or ``_File`` as a C function for SQLite, and return that function's address.

    The C function returns an SQLite result code, and never raises.

    Args:
        error_code: The result if the method raises. It is also the result, without a call of the method, if
            the caller may not make system calls, as after a kill. Pass ``_ALWAYS_RUNS`` instead for a method
            that must run for every caller, such as one that releases a lock.
        argument_types: The C types of the arguments after the first, which is the address of the VFS or of a
            file.
    """
    # SQLite can invoke ``call`` while Python exits, when the globals of this module may already be cleared.
    # So the values that ``call`` needs at that time are kept in its closure.
    is_finalizing = sys.is_finalizing
    always_runs = error_code is _ALWAYS_RUNS
    result_at_exit = _OK if always_runs else error_code
    result_of_failure = _IOERR if always_runs else error_code

    def call(address: int, *args: Any) -> Any:
        """Call ``method`` on the file or VFS at ``address``, and convert an exception to a result code."""
        if is_finalizing():  # the interpreter is closing a leftover connection, and must do no I/O
            return result_at_exit
        try:
            if method is _Vfs.open:
                # Until ``open`` succeeds, the new file must have no methods, or SQLite would close it.
                _name, file_address, _flags, _flags_out = args
                _set_io_methods(file_address, methods_address=None)
            instance = _open_files.get(address) or _Vfs.current  # the address is that of a file or of the VFS
            if instance is not None and (always_runs or _may_act_for(instance.process)):
                result = method(instance, *args)
                return _OK if result is None else result
        except OSError:
            # An I/O error of the simulated disk is an ordinary failure, for which SQLite needs only the code.
            pass
        except BaseException as error:  # such as ``ProcessDied``, when a fault kills the caller
            # Store the first exception, which ``_Session.call`` raises once SQLite has returned. A finalizer
            # of the C module does not go through that method, so there the exception is dropped.
            if pending.will_be_raised and pending.error is None:
                pending.error = error
        return result_of_failure

    return _c_function(call, *argument_types)


def _randomness(vfs: int, size: int, buffer: int) -> int:
    """Fill the C buffer at the address ``buffer`` with ``size`` bytes, which seed SQLite's random generator.

    This must not let another thread run, because SQLite holds a global mutex during the call.
    """
    current = _Vfs.current
    # During a run, SQLite's default VFS uses this function too, so a real thread outside the simulation can
    # call it. If the run ends at just that moment, there is no current VFS with a seeded generator.
    if current is None:
        seed = os.urandom(size)
    else:
        seed = current.entropy.getrandbits(8 * size).to_bytes(size)
    ctypes.memmove(buffer, seed, size)
    return size


class _IoMethods(ctypes.Structure):
    """``sqlite3_io_methods`` in version 2. It lacks ``xFetch``, so ``PRAGMA mmap_size`` has no effect."""

    _fields_ = (("version", c_int), ("methods", c_void_p * 16))


class _CVfs(ctypes.Structure):
    """``sqlite3_vfs`` in version 2."""

    _fields_ = (
        ("version", c_int),
        ("file_size", c_int),
        ("path_max", c_int),
        ("next", c_void_p),
        ("name", c_void_p),
        ("data", c_void_p),
        ("open", c_void_p),
        ("delete", c_void_p),
        ("access", c_void_p),
        ("full_pathname", c_void_p),
        ("dynamic_loading", c_void_p * 4),
        ("randomness", c_void_p),
        ("sleep", c_void_p),
        ("current_time", c_void_p),
        ("last_error", c_void_p),
        ("current_time_int64", c_void_p),
    )


_IO_METHODS: Final = _IoMethods(
    2,
    (
        _c_callback(_File.close, _ALWAYS_RUNS),
        _c_callback(_File.read, _IOERR_READ, c_void_p, c_int, c_int64),
        _c_callback(_File.write, _IOERR_WRITE, c_void_p, c_int, c_int64),
        _c_callback(_File.truncate, _IOERR_TRUNCATE, c_int64),
        _c_callback(_File.sync, _IOERR_FSYNC, c_int),
        _c_callback(_File.file_size, _IOERR_FSTAT, POINTER(c_int64)),
        _c_callback(_File.lock, _IOERR, c_int),
        _c_callback(_File.unlock, _ALWAYS_RUNS, c_int),
        _c_callback(_File.check_reserved_lock, _IOERR, POINTER(c_int)),
        _c_callback(_File.file_control, _ALWAYS_RUNS, c_int, c_void_p),
        _c_callback(_File.sector_size, _ALWAYS_RUNS),
        _c_callback(_File.device_characteristics, _ALWAYS_RUNS),
        _c_callback(_File.shm_map, _IOERR_SHMSIZE, c_int, c_int, c_int, POINTER(c_void_p)),
        _c_callback(_File.shm_lock, _ALWAYS_RUNS, c_int, c_int, c_int),
        _c_callback(_File.shm_barrier, _ALWAYS_RUNS),
        _c_callback(_File.shm_unmap, _ALWAYS_RUNS, c_int),
    ),
)
_C_NAME: Final = ctypes.create_string_buffer(NAME.encode())
_C_VFS: Final = _CVfs(
    version=2,
    file_size=ctypes.sizeof(c_void_p),
    path_max=_PATH_MAX,
    name=ctypes.addressof(_C_NAME),
    open=_c_callback(_Vfs.open, _CANTOPEN, c_char_p, c_void_p, c_int, POINTER(c_int)),
    delete=_c_callback(_Vfs.delete, _IOERR_DELETE, c_char_p, c_int),
    access=_c_callback(_Vfs.access, _IOERR, c_char_p, c_int, POINTER(c_int)),
    full_pathname=_c_callback(_Vfs.full_pathname, _CANTOPEN, c_char_p, c_int, c_void_p),
    randomness=_c_function(_randomness, c_int, c_void_p),
    sleep=_c_callback(_Vfs.sleep, _IOERR, c_int),
    current_time_int64=_c_callback(_Vfs.current_time_int64, _IOERR, POINTER(c_int64)),
)
_c_objects += [_IO_METHODS, _C_VFS]


@cache
def load_library() -> ctypes.CDLL | None:
    """Return the library that ``sqlite3`` uses, or None if the interpreter hides its symbols."""
    try:
        # A built-in module has no file. ``CDLL(None)`` then opens the executable, which contains it.
        library = ctypes.CDLL(getattr(_sqlite3, "__file__", None))
        # Both return pointers, which ctypes would truncate to C ints. A hidden symbol raises here.
        library.sqlite3_vfs_find.restype = c_void_p
        library.sqlite3_mutex_alloc.restype = c_void_p
    except (AttributeError, OSError, TypeError):
        return None
    # Borrow the default VFS's functions for loading extensions, which are real shared libraries.
    default = _default_vfs(library)
    _C_VFS.dynamic_loading = default.dynamic_loading
    return library


def _default_vfs(library: ctypes.CDLL) -> _CVfs:
    """Return SQLite's default VFS, which is the first of its linked list of VFSs."""
    return _CVfs.from_address(library.sqlite3_vfs_find(None))


class _FieldAssignment(NamedTuple):
    """A value for a field of a real VFS."""

    vfs: _CVfs
    field: str
    value: Any


def _isolating_assignments(library: ctypes.CDLL) -> list[_FieldAssignment]:
    """Return the changes to SQLite's own VFSs that keep real files and real randomness out of a run."""
    default = _default_vfs(library)
    # SQLite seeds its random generator from the default VFS, so that must use the run's seed too.
    assignments = [_FieldAssignment(default, "randomness", _C_VFS.randomness)]
    # ``ATTACH 'file:name?vfs=unix'`` would open a real file. So walk the linked list of VFSs, and hide their
    # names. Threads outside the simulation still get the default one, which they need not name.
    address = ctypes.addressof(default)
    while address:
        vfs = _CVfs.from_address(address)
        # The VFS "memdb" stays available, because it has no files and ``deserialize`` needs it.
        if ctypes.string_at(vfs.name) != b"memdb":
            assignments.append(_FieldAssignment(vfs, "name", ctypes.addressof(_HIDDEN_NAME)))
        address = vfs.next
    return assignments


def activate(library: ctypes.CDLL) -> None:
    """Register the simulated VFS with SQLite for the current run, unless it is already registered.

    This also changes fields of SQLite's real VFSs, so that they cannot affect the run. The end of the run
    restores them.
    """
    if _Vfs.current is not None:
        return
    kernel = current_kernel()
    _Vfs.current = _Vfs(kernel, library)
    changes = _isolating_assignments(library)
    originals = [_FieldAssignment(vfs, field, getattr(vfs, field)) for vfs, field, _ in changes]
    _assign_and_reseed(library, changes)
    make_default = 0  # simulated connections select the VFS by its name
    library.sqlite3_vfs_register(ctypes.byref(_C_VFS), make_default)
    kernel.cleanups.append(partial(_deactivate, library, originals))


def _deactivate(library: ctypes.CDLL, originals: list[_FieldAssignment]) -> None:
    """Undo ``activate``. ``originals`` has the earlier values of the fields of the real VFSs."""
    library.sqlite3_vfs_unregister(ctypes.byref(_C_VFS))
    _assign_and_reseed(library, originals)
    _Vfs.current = None


def _assign_and_reseed(library: ctypes.CDLL, assignments: list[_FieldAssignment]) -> None:
    """Set fields of the real VFSs, and make SQLite's random generator take a new seed from the default."""
    for vfs, field, value in assignments:
        setattr(vfs, field, value)
    library.sqlite3_randomness(0, None)  # a request for no bytes resets the generator
