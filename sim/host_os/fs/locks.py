"""Advisory file locks: ``flock``, POSIX record locks and open file description (OFD) locks.

| Kind | Owner | Released when |
|---|---|---|
| ``flock`` | the open file description | its last descriptor is closed |
| OFD | the open file description | its last descriptor is closed |
| POSIX | the process | the process closes any descriptor of the file |

All locks end with their process. POSIX and OFD locks conflict with each other, but not with ``flock``.

POSIX and OFD locks are both *record locks*: they cover a range of bytes. An open file description is what
``open`` creates, and what duplicates of a descriptor share.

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

__all__ = ["control", "flock", "lockf"]

# The values of Linux
_LOCK_SH = 1
_LOCK_EX = 2
_LOCK_NB = 4
_LOCK_UN = 8
_READ = 0  # F_RDLCK
_WRITE = 1  # F_WRLCK
_UNLOCK = 2  # F_UNLCK
_GET = 5  # F_GETLK
_SET = 6  # F_SETLK
_SET_WAITING = 7  # F_SETLKW
_OFD_COMMANDS: Final = {36: _GET, 37: _SET, 38: _SET_WAITING}  # F_OFD_GETLK, F_OFD_SETLK and F_OFD_SETLKW
_KIND_OF_OPERATION: Final = {_LOCK_SH: _READ, _LOCK_EX: _WRITE, _LOCK_UN: _UNLOCK}  # of ``flock``
_FLOCK_STRUCT: Final = struct.Struct("hhqqi")  # type, whence, start, length and PID
_DESCRIPTOR_MAX: Final = (1 << 31) - 1
_END: Final = 1 << 63  # the end of a lock that extends to the end of any file


class _Lock(NamedTuple):
    """A lock on the bytes from ``start`` up to, but excluding, ``end``."""

    owner: Process | Description
    kind: int  # _READ or _WRITE; in a request also _UNLOCK
    start: int
    end: int


class _Table:
    """The locks on one file that can conflict with each other."""

    def __init__(self) -> None:
        self.changed = WaitQueue()  # fires when a lock is taken or released
        self.held: dict[Process | Description, list[_Lock]] = {}  # by owner, sorted by start

    def conflict(self, wanted: _Lock) -> _Lock | None:
        """Return the first lock of another owner that excludes ``wanted``."""
        for owner, locks in self.held.items():
            if owner is wanted.owner:
                continue
            for lock in locks:
                overlaps = lock.start < wanted.end and wanted.start < lock.end
                if overlaps and _WRITE in (lock.kind, wanted.kind):
                    return lock
        return None

    def put(self, new: _Lock) -> None:
        """Replace the owner's locks in a range. Adjacent locks of the same kind become one.

        ``new`` gives the owner and the range. If its kind is ``_UNLOCK``, the range is left unlocked. The
        caller has checked for conflicts with other owners.
        """
        kept = []
        for old in self.held.get(new.owner, ()):
            overlaps_or_adjoins = old.start <= new.end and new.start <= old.end
            if overlaps_or_adjoins and old.kind == new.kind:
                # The new lock grows to cover the old one, which is not kept.
                new = new._replace(start=min(old.start, new.start), end=max(old.end, new.end))
                continue
            # Keep the parts of the old lock that lie outside the new range. Either part may be empty.
            before = old._replace(end=min(old.end, new.start))
            after = old._replace(start=max(old.start, new.end))
            kept += [part for part in (before, after) if part.start < part.end]
        if new.kind != _UNLOCK:
            kept.append(new)
        if kept:
            self.held[new.owner] = sorted(kept, key=lambda lock: lock.start)
        else:
            self.held.pop(new.owner, None)
        self.changed.fire()

    def release(self, owner: Process | Description) -> None:
        """Release all locks of an owner."""
        if self.held.pop(owner, None):
            self.changed.fire()


class _Locks:
    """All file locks of a run."""

    def __init__(self) -> None:
        self._tables: dict[tuple[object, bool], _Table] = {}  # by file, and whether it is for ``flock``
        self._waiting: list[tuple[_Table, _Lock]] = []  # the requests that block a thread
        current_kernel().on_close.append(self._on_close)

    def table(self, file: Description, is_flock: bool) -> _Table:
        """Return a file's table of ``flock`` locks, or that of its POSIX and OFD locks."""
        return self._tables.setdefault((_identity(file), is_flock), _Table())

    def _on_close(self, file: Description, process: Process) -> None:
        """Release the locks that end when ``process`` closes a descriptor of ``file``."""
        for is_flock in (False, True):
            table = self._tables.get((_identity(file), is_flock))
            if table is None:
                continue
            # Closing any descriptor of a file ends the process's POSIX locks on it.
            table.release(process)
            # The ``flock`` and OFD locks of an open file description end with its last descriptor.
            if not file.references:
                table.release(file)

    def acquire(self, call: str, table: _Table, wanted: _Lock, waits: bool) -> None:
        """Take the ``wanted`` lock, or unlock its range if its kind is ``_UNLOCK``.

        Args:
            call: The name of the function that the program has called, for error messages.
            table: The locks on the file.
            waits: Wait while another owner holds a conflicting lock, instead of raising EAGAIN.

        Raises:
            OSError: There is a conflict (EAGAIN), or waiting would be a deadlock (EDEADLK). No lock changes.
        """
        if wanted.kind != _UNLOCK:
            # After one conflicting lock has gone, there may be another.
            while (blocker := table.conflict(wanted)) is not None:
                if not waits:
                    raise os_error(errno.EAGAIN)
                if self._would_deadlock(wanted.owner, blocker.owner):
                    raise os_error(errno.EDEADLK)
                self._wait_for_release(call, table, wanted, blocker)
        # This releases nothing yet: it arranges for the owner's locks to be released when its process ends.
        _release_with_process(table, wanted.owner)
        table.put(wanted)

    def _wait_for_release(self, call: str, table: _Table, wanted: _Lock, blocker: _Lock) -> None:
        """Block the calling thread until ``blocker`` is no longer the first obstacle to ``wanted``."""
        # While the request is listed, the deadlock checks of other processes can see it.
        self._waiting.append((table, wanted))
        try:
            no_timeout = None
            block(call, lambda: table.conflict(wanted) != blocker, no_timeout, table.changed)
        finally:
            self._waiting.remove((table, wanted))

    def _would_deadlock(self, requester: Process | Description, holder: Process | Description | None) -> bool:
        """Return whether ``holder`` waits for ``requester``, directly or through other processes.

        Like Linux, this considers only POSIX locks, which are those that a process owns.
        """
        if not isinstance(requester, Process):
            return False
        # Follow the chain from each holder to the one that it waits for. Each step uses one waiting request,
        # so their number bounds the loop even if other processes form a cycle.
        for _ in range(len(self._waiting)):
            # The chain ends after a process that does not wait (None), or at a lock of another kind.
            if not isinstance(holder, Process):
                return False
            holder = self._blocker_of(holder)
            if holder is requester:
                return True
        return False

    def _blocker_of(self, process: Process) -> Process | Description | None:
        """Return the owner of a lock for which ``process`` waits, or None."""
        for table, request in self._waiting:
            if request.owner is process:
                blocker = table.conflict(request)
                if blocker is not None:
                    return blocker.owner
        return None


def _release_with_process(table: _Table, owner: Process | Description) -> None:
    """Arrange that an owner's locks in a table are released when its process ends.

    If that process has already ended, release them now.
    """
    process = owner if isinstance(owner, Process) else owner.process
    if process.alive:
        # When the process ends, call this function again, instead of releasing the locks outright. The reason
        # is that a child may have inherited the open file description. ``owner.process`` is then that child,
        # and the locks must last until it ends too. Each owner needs only one such callback per table, which
        # ``setdefault`` with this key ensures.
        process.on_end.setdefault((table, owner), lambda: _release_with_process(table, owner))
    else:
        table.release(owner)


def _identity(file: Any) -> object:
    """Return what identifies the file, directory, pipe or socket of a description."""
    return getattr(file, "node", file)


def _locks() -> _Locks:
    return current_kernel().singleton(_Locks)


def flock(descriptor: Any, operation: int, /) -> None:
    """Stand in for ``fcntl.flock``.

    As on Linux, a change between a shared and an exclusive lock is not atomic. The old lock is released
    first, and stays released if the new one is unavailable.
    """
    if descriptors.number_of(descriptor) > _DESCRIPTOR_MAX:  # CPython converts it to a C int first
        raise OverflowError("Python int too large to convert to C int")
    file = descriptors.find(descriptor)
    kind = _KIND_OF_OPERATION.get(index(operation) & ~_LOCK_NB)
    if kind is None:
        raise os_error(errno.EINVAL)
    table = _locks().table(file, is_flock=True)
    # The lock belongs to the open file description, and covers the whole file.
    wanted = _Lock(owner=file, kind=kind, start=0, end=_END)
    if table.held.get(file) == [wanted]:  # it already holds exactly this lock
        return
    table.release(file)
    _locks().acquire("fcntl.flock", table, wanted, waits=not operation & _LOCK_NB)
    # Another thread may have closed the file during the wait. No later close would release the new lock.
    if not file.references:
        table.release(file)


def lockf(descriptor: Any, command: int, length: int = 0, start: int = 0, whence: int = 0, /) -> None:
    """Stand in for ``fcntl.lockf``."""
    file = descriptors.find(descriptor)
    if command != _LOCK_UN and not command & (_LOCK_SH | _LOCK_EX):
        raise ValueError("unrecognized lockf argument")
    if command == _LOCK_UN:
        kind = _UNLOCK
    elif command & _LOCK_SH:
        kind = _READ
    else:
        kind = _WRITE
    wanted = _request(file, current_process(), kind, whence, index(start), index(length))
    _set_record_lock("fcntl.lockf", file, wanted, waits=not command & _LOCK_NB)


def control(descriptor: Any, command: int, argument: Any = 0, /) -> Any:
    """Stand in for ``fcntl.fcntl``. It passes the commands that are not about locks to ``descriptors``.

    A lock command either sets a lock, or asks which lock would prevent that (F_GETLK). Its ``argument`` and
    its result are both the bytes of a ``struct flock``.
    """
    # An OFD command works like its POSIX counterpart, but the open file description owns the lock.
    is_ofd = command in _OFD_COMMANDS
    posix_command = _OFD_COMMANDS.get(command, command)
    if posix_command not in (_GET, _SET, _SET_WAITING):
        return descriptors.control(descriptor, command, argument)
    file = descriptors.find(descriptor)
    buffer = _as_buffer(argument)
    # The program may pass fewer bytes than the structure has. The missing fields count as zero.
    padded = buffer.ljust(_FLOCK_STRUCT.size, b"\0")
    kind, whence, start, length, pid = _FLOCK_STRUCT.unpack_from(padded)
    if is_ofd and pid != 0:  # Linux reserves this field in an OFD request
        raise os_error(errno.EINVAL)
    # F_GETLK must ask about a read or write lock. Its OFD counterpart is exempt from this rule.
    if command == _GET and kind == _UNLOCK:
        raise os_error(errno.EINVAL)
    owner = file if is_ofd else current_process()
    wanted = _request(file, owner, kind, whence, start, length)

    if posix_command != _GET:
        _set_record_lock("fcntl.fcntl", file, wanted, waits=posix_command == _SET_WAITING)
        return buffer

    blocker = _locks().table(file, is_flock=False).conflict(wanted)
    if blocker is None:
        # F_GETLK reports "no conflict" by changing only the type to F_UNLCK.
        result = _FLOCK_STRUCT.pack(_UNLOCK, whence, start, length, pid)
    else:
        result = _pack_lock(blocker)
    # The result overwrites the start of the caller's buffer, whose length stays the same.
    return result[: len(buffer)] + buffer[len(result) :]


def _as_buffer(argument: Any) -> bytes:
    """Return the bytes of the argument that a program has passed to ``fcntl`` with a lock command."""
    if isinstance(argument, int):  # Linux would take it as the address of the structure
        raise os_error(errno.EFAULT)
    return argument.encode() if isinstance(argument, str) else bytes(argument)


def _pack_lock(lock: _Lock) -> bytes:
    """Return the ``struct flock`` with which F_GETLK reports a lock."""
    length = 0 if lock.end == _END else lock.end - lock.start
    pid = lock.owner.pid if isinstance(lock.owner, Process) else -1
    return _FLOCK_STRUCT.pack(lock.kind, os.SEEK_SET, lock.start, length, pid)


def _request(file: Any, owner: Process | Description, kind: int, whence: int, start: int, size: int) -> _Lock:
    """Return the lock, with its absolute range of bytes, that the fields of a ``struct flock`` describe.

    Args:
        whence: Whether ``start`` counts from the file's start, position or end, as in ``lseek``.
        size: The number of bytes. If it is negative, the lock covers the bytes before ``start``. If it is 0,
            the lock extends to the end of the file, however much that grows.
    """
    if kind not in (_READ, _WRITE, _UNLOCK) or whence not in (os.SEEK_SET, os.SEEK_CUR, os.SEEK_END):
        raise os_error(errno.EINVAL)
    position = _origin(file, whence) + start
    if position >= _END or position + size > _END:
        raise os_error(errno.EOVERFLOW)
    if size == 0:
        lock = _Lock(owner, kind, start=position, end=_END)
    elif size > 0:
        lock = _Lock(owner, kind, start=position, end=position + size)
    else:
        lock = _Lock(owner, kind, start=position + size, end=position)
    if lock.start < 0:
        raise os_error(errno.EINVAL)
    return lock


def _origin(file: Any, whence: int) -> int:
    """Return the offset from which ``whence`` counts. A pipe or socket has neither a position nor a size."""
    position = getattr(file, "offset", 0)
    inode = getattr(file, "inode", None)
    file_size = 0 if inode is None else inode.size
    origin_by_whence: tuple[int, ...] = (0, position, file_size)  # for SEEK_SET, SEEK_CUR and SEEK_END
    return origin_by_whence[whence]


def _set_record_lock(call: str, file: Description, wanted: _Lock, waits: bool) -> None:
    """Take or release a POSIX or OFD lock. The file must be open for the access that the lock protects."""
    access_mode = file.flags & (os.O_WRONLY | os.O_RDWR)
    # A read lock needs a file that is open for reading, and a write lock one that is open for writing.
    if wanted.kind == _READ and access_mode == os.O_WRONLY:
        raise os_error(errno.EBADF)
    if wanted.kind == _WRITE and access_mode == os.O_RDONLY:
        raise os_error(errno.EBADF)
    table = _locks().table(file, is_flock=False)
    _locks().acquire(call, table, wanted, waits)
    # Another thread may have closed the file during the wait. No later close would release the new lock.
    if not file.references:
        table.release(wanted.owner)
        raise os_error(errno.EBADF)
