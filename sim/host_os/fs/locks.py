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
from ..kernel import Description, WaitQueue, block, current_kernel, current_process, os_error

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
            touches = old.start <= new.end and new.start <= old.end
            if touches and old.kind == new.kind:
                new = new._replace(start=min(old.start, new.start), end=max(old.end, new.end))
                continue
            # Keep the parts of the old lock that lie outside the new range.
            before = old._replace(end=min(old.end, new.start))
            after = old._replace(start=max(old.start, new.end))
            kept += [part for part in (before, after) if part.start < part.end]
        if new.kind != _UNLOCK:
            kept.append(new)
        self.held[new.owner] = sorted(kept, key=lambda lock: lock.start)
        if not kept:
            del self.held[new.owner]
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
            if not file.references:  # that was the last descriptor
                table.release(file)

    def acquire(self, call: str, table: _Table, wanted: _Lock, waits: bool) -> None:
        """Take or release a lock. Raise ``OSError`` (EAGAIN or EDEADLK), which leaves the locks unchanged.

        If another owner's lock conflicts with ``wanted``, wait for it if ``waits`` is set. ``call`` names the
        program's function for error messages.
        """
        while wanted.kind != _UNLOCK:
            blocker = table.conflict(wanted)
            if blocker is None:
                break
            if not waits:
                raise os_error(errno.EAGAIN)
            if self._would_deadlock(wanted.owner, blocker.owner):
                raise os_error(errno.EDEADLK)
            # While the request is listed, the deadlock checks of other processes can see it.
            self._waiting.append((table, wanted))
            try:
                # Wait until this blocker is gone. The loop then checks again, because there may be another.
                block(call, lambda: table.conflict(wanted) != blocker, None, table.changed)  # noqa: B023
            finally:
                self._waiting.remove((table, wanted))
        _release_with_process(table, wanted.owner)
        table.put(wanted)

    def _would_deadlock(self, owner: object, holder: object) -> bool:
        """Return whether ``holder`` waits for ``owner``, even indirectly. Linux checks only POSIX locks."""
        # Follow the chain of who waits for whom. Each step uses one waiting request, so their number bounds
        # the loop even if other processes form a cycle.
        for _ in self._waiting:
            # The chain ends at a process that does not wait (None), or at a lock that is not a POSIX lock.
            if not isinstance(holder, Process) or not isinstance(owner, Process):
                break
            holder = self._blocker_of(holder)
            if holder is owner:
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
    """Release an owner's locks when its process ends, or now if that has ended."""
    process = owner if isinstance(owner, Process) else owner.process
    if process.alive:
        # The callback checks again, because a child may have taken over the description by then.
        process.on_end.setdefault((table, owner), lambda: _release_with_process(table, owner))
    else:
        table.release(owner)


def _identity(file: Any) -> object:
    """Return what identifies the file, directory, pipe or socket of a description."""
    return getattr(file, "node", file)


def _locks() -> _Locks:
    return current_kernel().singleton(_Locks)


def flock(descriptor: Any, operation: int, /) -> None:
    """Stand in for ``fcntl.flock``. As in Linux, a conversion that fails or waits gives up the old lock.

    A conversion is a change between a shared and an exclusive lock.
    """
    if descriptors.number_of(descriptor) > _DESCRIPTOR_MAX:
        raise OverflowError("Python int too large to convert to C int")
    file = descriptors.find(descriptor)
    kind = _KIND_OF_OPERATION.get(index(operation) & ~_LOCK_NB)
    if kind is None:
        raise os_error(errno.EINVAL)
    table = _locks().table(file, is_flock=True)
    # The lock belongs to the open file description, and covers the whole file.
    wanted = _Lock(file, kind, 0, _END)
    # Requesting the lock that the description already holds changes nothing.
    if table.held.get(file) != [wanted]:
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

    For a lock command, ``argument`` has the bytes of a ``struct flock``, and so has the result. The command
    either sets a lock, or asks which lock would prevent that (F_GETLK).
    """
    is_ofd = command in _OFD_COMMANDS
    action = _OFD_COMMANDS.get(command, command)
    if action not in (_GET, _SET, _SET_WAITING):
        return descriptors.control(descriptor, command, argument)
    file = descriptors.find(descriptor)
    # Linux would take an integer as the address of the structure.
    if isinstance(argument, int):
        raise os_error(errno.EFAULT)
    given = argument.encode() if isinstance(argument, str) else bytes(argument)
    padded = given.ljust(_FLOCK_STRUCT.size, b"\0")
    kind, whence, start, length, pid = _FLOCK_STRUCT.unpack_from(padded)
    # Linux requires a PID of 0 in an OFD request, and F_GETLK must ask about a read or write lock.
    if (is_ofd and pid) or (command == _GET and kind == _UNLOCK):
        raise os_error(errno.EINVAL)
    owner = file if is_ofd else current_process()
    wanted = _request(file, owner, kind, whence, start, length)
    if action != _GET:
        _set_record_lock("fcntl.fcntl", file, wanted, waits=action == _SET_WAITING)
        return given
    blocker = _locks().table(file, is_flock=False).conflict(wanted)
    if blocker is None:
        # F_GETLK reports "no conflict" by changing only the type to F_UNLCK.
        result = _FLOCK_STRUCT.pack(_UNLOCK, whence, start, length, pid)
    else:
        result = _pack_lock(blocker)
    # The result overwrites the caller's buffer, whose length stays the same.
    return result[: len(given)] + given[len(result) :]


def _pack_lock(lock: _Lock) -> bytes:
    """Return the ``struct flock`` with which F_GETLK reports a lock."""
    length = 0 if lock.end == _END else lock.end - lock.start
    pid = lock.owner.pid if isinstance(lock.owner, Process) else -1
    return _FLOCK_STRUCT.pack(lock.kind, os.SEEK_SET, lock.start, length, pid)


def _request(file: Any, owner: Process | Description, kind: int, whence: int, start: int, size: int) -> _Lock:
    """Return the lock that the fields of a ``struct flock`` describe. A negative size extends backward.

    ``start`` is relative to the position that ``whence`` selects, as in ``lseek``. A size of 0 means up to
    the end of the file, however much that grows.
    """
    if kind not in (_READ, _WRITE, _UNLOCK) or whence not in (os.SEEK_SET, os.SEEK_CUR, os.SEEK_END):
        raise os_error(errno.EINVAL)
    position = getattr(file, "offset", 0)  # pipes and sockets have neither a position nor a size
    inode = getattr(file, "inode", None)
    file_size = 0 if inode is None else inode.size
    offset_by_whence = (0, position, file_size)
    start += offset_by_whence[whence]
    if start >= _END or start + size > _END:
        raise os_error(errno.EOVERFLOW)
    if size == 0:
        end = _END
    elif size > 0:
        end = start + size
    else:
        end = start
        start += size
    if start < 0:
        raise os_error(errno.EINVAL)
    return _Lock(owner, kind, start, end)


def _set_record_lock(call: str, file: Description, wanted: _Lock, waits: bool) -> None:
    """Take or release a POSIX or OFD lock. The file must be open for the access that the lock protects."""
    mode = getattr(file, "flags", os.O_RDWR) & (os.O_WRONLY | os.O_RDWR)
    # A read lock needs a file that is open for reading, and a write lock one that is open for writing.
    if (wanted.kind, mode) in ((_READ, os.O_WRONLY), (_WRITE, os.O_RDONLY)):
        raise os_error(errno.EBADF)
    table = _locks().table(file, is_flock=False)
    _locks().acquire(call, table, wanted, waits)
    # Another thread may have closed the file during the wait. No later close would release the new lock.
    if not file.references:
        table.release(wanted.owner)
        raise os_error(errno.EBADF)
