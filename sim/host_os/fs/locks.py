"""Advisory file locks: ``flock``, POSIX record locks and open file description (OFD) locks.

| Kind | Owner | Released when |
|---|---|---|
| ``flock`` | the open file description | its last descriptor is closed |
| OFD | the open file description | its last descriptor is closed |
| POSIX | the process | the process closes any descriptor of the file |

All locks end with their process. POSIX and OFD locks conflict with each other, but not with ``flock``.

POSIX and OFD locks are both *record locks*: they cover a range of bytes.

Sources: the Linux manual pages flock(2) and fcntl_locking(2).
"""

from __future__ import annotations

import errno
import os
import struct
from operator import index
from typing import Any, Final, NamedTuple

from ...world.host import Process
from ..io import descriptors
from ..kernel import Description, block, current_kernel, current_process, os_error
from ..waiting import WaitQueue

__tracebackhide__ = True  # hide these frames in pytest tracebacks

# The values of Linux
_LOCK_SH = 1
_LOCK_EX = 2
_LOCK_NB = 4
_LOCK_UN = 8
_F_RDLCK = 0  # a shared lock, for reading
_F_WRLCK = 1  # an exclusive lock, for writing
_F_UNLCK = 2
_F_GETLK = 5
_F_SETLK = 6
_F_SETLKW = 7  # like F_SETLK, but it waits
#: The POSIX counterparts of F_OFD_GETLK, F_OFD_SETLK and F_OFD_SETLKW.
_POSIX_COMMAND_OF_OFD: Final = {36: _F_GETLK, 37: _F_SETLK, 38: _F_SETLKW}
_KIND_OF_OPERATION: Final = {_LOCK_SH: _F_RDLCK, _LOCK_EX: _F_WRLCK, _LOCK_UN: _F_UNLCK}  # of ``flock``
_FLOCK_STRUCT: Final = struct.Struct("hhqqi")  # see ``_FlockFields``
_DESCRIPTOR_MAX: Final = (1 << 31) - 1
_UNLIMITED_END: Final = 1 << 63  # the end of a lock that extends to the end of any file


class _Lock(NamedTuple):
    """A lock on the bytes from ``start`` up to, but excluding, ``end``."""

    owner: Process | Description
    kind: int  # F_RDLCK or F_WRLCK; in a request also F_UNLCK
    start: int
    end: int


class _FlockFields(NamedTuple):
    """The fields of a ``struct flock``, the argument of the lock commands of ``fcntl``."""

    kind: int
    whence: int
    start: int
    length: int
    pid: int


class _LockTable:
    """The locks on one file that can conflict with each other."""

    def __init__(self) -> None:
        self.changed = WaitQueue()  # fires when a lock is taken or released
        self.held: dict[Process | Description, list[_Lock]] = {}  # by owner, sorted by start

    def first_conflict(self, wanted: _Lock) -> _Lock | None:
        """Return the first lock of another owner that excludes ``wanted``."""
        for owner, locks in self.held.items():
            if owner is wanted.owner:
                continue
            for lock in locks:
                overlaps = lock.start < wanted.end and wanted.start < lock.end
                is_either_exclusive = _F_WRLCK in (lock.kind, wanted.kind)
                if overlaps and is_either_exclusive:
                    return lock
        return None

    def set_range(self, new: _Lock) -> None:
        """Replace the owner's locks in a range. Adjacent locks of the same kind become one.

        ``new`` gives the owner and the range. If its kind is ``_F_UNLCK``, the range is left unlocked. The
        caller has checked for conflicts with other owners.
        """
        resulting_locks = []
        for old in self.held.get(new.owner, ()):
            overlaps_or_adjoins = old.start <= new.end and new.start <= old.end
            if overlaps_or_adjoins and old.kind == new.kind:
                # The new lock grows to cover the old one, and replaces it.
                new = new._replace(start=min(old.start, new.start), end=max(old.end, new.end))
                continue
            # Keep the parts of the old lock that lie outside the new range. Either part may be empty.
            left_part = old._replace(end=min(old.end, new.start))
            right_part = old._replace(start=max(old.start, new.end))
            resulting_locks += [part for part in (left_part, right_part) if part.start < part.end]
        if new.kind != _F_UNLCK:
            resulting_locks.append(new)
        if resulting_locks:
            self.held[new.owner] = sorted(resulting_locks, key=lambda lock: lock.start)
        else:
            self.held.pop(new.owner, None)
        self.changed.fire()

    def release(self, owner: Process | Description) -> None:
        """Release all locks of an owner."""
        if self.held.pop(owner, None):
            self.changed.fire()


class _LockManager:
    """All file locks of a run."""

    def __init__(self) -> None:
        self._tables: dict[tuple[object, bool], _LockTable] = {}  # by file, and whether it is for ``flock``
        self._blocked_requests: list[tuple[_LockTable, _Lock]] = []
        current_kernel().on_close.append(self._on_close)

    def table(self, file: Description, is_flock: bool) -> _LockTable:
        """Return a file's table of ``flock`` locks, or that of its POSIX and OFD locks."""
        return self._tables.setdefault((_file_identity(file), is_flock), _LockTable())

    def _on_close(self, file: Description, process: Process) -> None:
        """Release the locks that end when ``process`` closes a descriptor of ``file``."""
        # A file has two independent tables: one for POSIX and OFD locks, and one for ``flock``.
        for is_flock in (False, True):
            table = self._tables.get((_file_identity(file), is_flock))
            if table is None:
                continue
            # Closing any descriptor of a file ends the process's POSIX locks on it.
            table.release(process)
            # The ``flock`` and OFD locks of an open file description end with its last descriptor.
            if not file.references:
                table.release(file)

    def acquire(self, call: str, table: _LockTable, wanted: _Lock, waits: bool) -> None:
        """Take the ``wanted`` lock, or unlock its range if its kind is ``_F_UNLCK``.

        Args:
            call: The name of the function that the program has called, for error messages.
            table: The locks on the file.
            waits: Wait while another owner holds a conflicting lock, instead of raising EAGAIN.

        Raises:
            OSError: There is a conflict (EAGAIN), or waiting would be a deadlock (EDEADLK). No lock changes.
        """
        is_unlock = wanted.kind == _F_UNLCK
        blocker = None if is_unlock else table.first_conflict(wanted)
        while blocker is not None:
            if not waits:
                raise os_error(errno.EAGAIN)
            if self._would_deadlock(wanted.owner, blocker.owner):
                raise os_error(errno.EDEADLK)
            self._wait_for_release(call, table, wanted, blocker)
            blocker = table.first_conflict(wanted)  # after one conflicting lock has gone, there may be more
        _release_when_process_ends(table, wanted.owner)
        table.set_range(wanted)

    def _wait_for_release(self, call: str, table: _LockTable, wanted: _Lock, blocker: _Lock) -> None:
        """Block the calling thread until ``blocker`` is no longer the first obstacle to ``wanted``."""
        # While the request is listed, the deadlock checks of other processes can see it.
        self._blocked_requests.append((table, wanted))
        try:
            no_timeout = None
            block(
                call,
                lambda: table.first_conflict(wanted) != blocker,
                no_timeout,
                table.changed,
                ends_step=False,
            )
        finally:
            self._blocked_requests.remove((table, wanted))

    def _would_deadlock(self, requester: Process | Description, holder: Process | Description | None) -> bool:
        """Return whether ``holder`` waits for ``requester``, directly or through other processes.

        Like Linux, this considers only POSIX locks, which are those that a process owns.
        """
        if not isinstance(requester, Process):
            return False
        # Follow the chain from each holder to the one that it waits for. Each step uses one waiting request,
        # so their number bounds the loop even if other processes form a cycle.
        for _ in range(len(self._blocked_requests)):
            # The chain ends after a process that does not wait (None), or at a lock of another kind.
            if not isinstance(holder, Process):
                return False
            holder = self._blocker_of(holder)
            if holder is requester:
                return True
        return False

    def _blocker_of(self, process: Process) -> Process | Description | None:
        """Return the owner of a lock for which ``process`` waits, or None."""
        for table, request in self._blocked_requests:
            if request.owner is process:
                blocker = table.first_conflict(request)
                if blocker is not None:
                    return blocker.owner
        return None


def _release_when_process_ends(table: _LockTable, owner: Process | Description) -> None:
    """Arrange that an owner's locks in a table are released when its process ends.

    If that process has already ended, release them now.
    """
    process = owner if isinstance(owner, Process) else owner.process
    if process.alive:
        # Check again when the process ends: a child that has inherited the open file description may have
        # become its ``process`` by then. ``setdefault`` registers one callback per table and owner.
        process.on_end.setdefault((table, owner), lambda: _release_when_process_ends(table, owner))
    else:
        table.release(owner)


def _file_identity(file: Any) -> object:
    """Return what identifies the file, directory, pipe or socket of a description."""
    return getattr(file, "node", file)  # a pipe or socket has no node


def _lock_manager() -> _LockManager:
    return current_kernel().singleton(_LockManager)


def flock(descriptor: Any, operation: int, /) -> None:
    """Stand in for ``fcntl.flock``.

    As on Linux, a change between a shared and an exclusive lock is not atomic. The old lock is released
    first, and stays released if the new one is unavailable.
    """
    if descriptors.number_of(descriptor) > _DESCRIPTOR_MAX:  # CPython converts it to a C int first
        raise OverflowError("Python int too large to convert to C int")
    file = descriptors.find(descriptor)
    operation_without_flag = index(operation) & ~_LOCK_NB  # that flag only says not to wait
    kind = _KIND_OF_OPERATION.get(operation_without_flag)
    if kind is None:
        raise os_error(errno.EINVAL)
    table = _lock_manager().table(file, is_flock=True)
    # The lock belongs to the open file description, and covers the whole file.
    wanted = _Lock(owner=file, kind=kind, start=0, end=_UNLIMITED_END)
    if table.held.get(file) == [wanted]:  # it already holds exactly this lock
        return
    table.release(file)  # the old lock, if any
    _lock_manager().acquire("fcntl.flock", table, wanted, waits=not operation & _LOCK_NB)
    # Another thread may have closed the file during the wait. No later close would release the new lock.
    if not file.references:
        table.release(file)


def lockf(descriptor: Any, command: int, length: int = 0, start: int = 0, whence: int = 0, /) -> None:
    """Stand in for ``fcntl.lockf``."""
    file = descriptors.find(descriptor)
    if command == _LOCK_UN:
        kind = _F_UNLCK
    elif command & _LOCK_SH:
        kind = _F_RDLCK
    elif command & _LOCK_EX:
        kind = _F_WRLCK
    else:
        raise ValueError("unrecognized lockf argument")
    wanted = _requested_lock(file, current_process(), kind, whence, index(start), index(length))
    _set_record_lock("fcntl.lockf", file, wanted, waits=not command & _LOCK_NB)


def control(descriptor: Any, command: int, argument: Any = 0, /) -> Any:
    """Stand in for ``fcntl.fcntl``. It passes the commands that are not about locks to ``descriptors``.

    A lock command either sets a lock, or asks which lock would prevent that (F_GETLK). Its ``argument`` and
    its result are both the bytes of a ``struct flock``.
    """
    # An OFD command works like its POSIX counterpart, but the open file description owns the lock.
    is_ofd = command in _POSIX_COMMAND_OF_OFD
    posix_command = _POSIX_COMMAND_OF_OFD.get(command, command)
    if posix_command not in (_F_GETLK, _F_SETLK, _F_SETLKW):
        return descriptors.control(descriptor, command, argument)
    file = descriptors.find(descriptor)
    buffer = _argument_bytes(argument)
    fields = _unpack_flock(buffer)
    if is_ofd and fields.pid != 0:  # Linux reserves this field in an OFD request
        raise os_error(errno.EINVAL)
    # F_GETLK must ask about a read or write lock. Its OFD counterpart is exempt from this rule.
    if command == _F_GETLK and fields.kind == _F_UNLCK:
        raise os_error(errno.EINVAL)
    owner = file if is_ofd else current_process()
    wanted = _requested_lock(file, owner, fields.kind, fields.whence, fields.start, fields.length)

    if posix_command == _F_GETLK:
        result = _pack_first_conflict(file, wanted, fields)
        # The result overwrites the start of the caller's buffer, whose length stays the same.
        return result[: len(buffer)] + buffer[len(result) :]
    _set_record_lock("fcntl.fcntl", file, wanted, waits=posix_command == _F_SETLKW)
    return buffer


def _unpack_flock(buffer: bytes) -> _FlockFields:
    """Decode a ``struct flock``. If the program has passed too few bytes, the missing fields are zero."""
    padded = buffer.ljust(_FLOCK_STRUCT.size, b"\0")
    return _FlockFields(*_FLOCK_STRUCT.unpack_from(padded))


def _pack_first_conflict(file: Description, wanted: _Lock, request: _FlockFields) -> bytes:
    """Return the result of F_GETLK: a ``struct flock`` with the first lock that prevents ``wanted``.

    If there is none, the result is the program's ``request`` with the type F_UNLCK.
    """
    blocker = _lock_manager().table(file, is_flock=False).first_conflict(wanted)
    if blocker is None:
        return _FLOCK_STRUCT.pack(*request._replace(kind=_F_UNLCK))
    return _pack_lock(blocker)


def _argument_bytes(argument: Any) -> bytes:
    """Return the bytes of the argument that a program has passed to ``fcntl`` with a lock command."""
    if isinstance(argument, int):  # Linux would take it as the address of the structure
        raise os_error(errno.EFAULT)
    return argument.encode() if isinstance(argument, str) else bytes(argument)


def _pack_lock(lock: _Lock) -> bytes:
    """Return the ``struct flock`` with which F_GETLK reports a lock."""
    length = 0 if lock.end == _UNLIMITED_END else lock.end - lock.start  # 0 means up to the end of the file
    pid = lock.owner.pid if isinstance(lock.owner, Process) else -1  # an OFD lock has no process
    return _FLOCK_STRUCT.pack(lock.kind, os.SEEK_SET, lock.start, length, pid)


def _requested_lock(
    file: Any, owner: Process | Description, kind: int, whence: int, start: int, size: int
) -> _Lock:
    """Return the lock, with its absolute range of bytes, that the fields of a ``struct flock`` describe.

    Args:
        whence: Whether ``start`` counts from the file's start, position or end, as in ``lseek``.
        size: The number of bytes. If it is negative, the lock covers the bytes before ``start``. If it is 0,
            the lock extends to the end of the file, however much that grows.
    """
    if kind not in (_F_RDLCK, _F_WRLCK, _F_UNLCK) or whence not in (os.SEEK_SET, os.SEEK_CUR, os.SEEK_END):
        raise os_error(errno.EINVAL)
    position = _origin_of_whence(file, whence) + start
    if position >= _UNLIMITED_END or position + size > _UNLIMITED_END:
        raise os_error(errno.EOVERFLOW)
    if size == 0:
        lock = _Lock(owner, kind, start=position, end=_UNLIMITED_END)
    elif size > 0:
        lock = _Lock(owner, kind, start=position, end=position + size)
    else:
        lock = _Lock(owner, kind, start=position + size, end=position)
    if lock.start < 0:
        raise os_error(errno.EINVAL)
    return lock


def _origin_of_whence(file: Any, whence: int) -> int:
    """Return the offset from which ``whence`` counts. A pipe or socket has neither a position nor a size."""
    if whence == os.SEEK_SET:
        return 0
    if whence == os.SEEK_CUR:
        return int(getattr(file, "offset", 0))
    inode = getattr(file, "inode", None)
    return 0 if inode is None else int(inode.size)


def _set_record_lock(call: str, file: Description, wanted: _Lock, waits: bool) -> None:
    """Take or release a POSIX or OFD lock. The file must be open for the access that the lock protects."""
    access_mode = file.flags & (os.O_WRONLY | os.O_RDWR)
    # A read lock needs a file that is open for reading, and a write lock one that is open for writing.
    if wanted.kind == _F_RDLCK and access_mode == os.O_WRONLY:
        raise os_error(errno.EBADF)
    if wanted.kind == _F_WRLCK and access_mode == os.O_RDONLY:
        raise os_error(errno.EBADF)
    table = _lock_manager().table(file, is_flock=False)
    _lock_manager().acquire(call, table, wanted, waits)
    # Another thread may have closed the file during the wait. No later close would release the new lock.
    if not file.references:
        table.release(wanted.owner)
        raise os_error(errno.EBADF)
