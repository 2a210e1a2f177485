"""Stand-ins for the file functions of ``os``, on the host's ``SimDisk``.

A host sees its simulated disk on top of the real file system, which is read-only. So a program can read its
templates and certificates, and can create files in any directory. Opening a real file for writing copies it
to the simulated disk. ``HOME`` and the directories of devices and processes hide the real ones.

As POSIX specifies, ``fsync`` of a file makes its contents durable, and only ``fsync`` of a directory makes
the names in it durable. Changes to directories themselves are durable immediately. Permissions and
owners are accepted, but not stored. All timestamps of a file are the time of its last change.
"""

from __future__ import annotations

import errno
import os
import posixpath
import stat
from collections.abc import Iterator
from contextlib import suppress
from os import stat as _real_stat
from typing import Any, Final

from ..engine.engine import SECOND
from ..engine.escape_guard import harness, refuse
from ..world.disk import SimDisk
from ..world.inode import Inode
from . import descriptors
from .kernel import (
    HOME,
    Description,
    block,
    current_kernel,
    current_process,
    machine_of,
    os_error,
    system_call,
)

__tracebackhide__ = True  # hide these frames in pytest tracebacks

__all__ = [
    "OpenFile",
    "access",
    "chdir",
    "find_file",
    "flock",
    "fsync",
    "ignore_metadata",
    "link",
    "listdir",
    "mkdir",
    "open_descriptor",
    "readlink",
    "real_file",
    "remove",
    "rename",
    "rmdir",
    "scandir",
    "set_times",
    "space",
    "status",
    "sync_all",
    "truncate",
]  # fmt: skip

_HIDDEN: Final = tuple(f"/{name}/" for name in (HOME[1:], "dev", "proc", "sys"))
_NULL: Final = "/dev/null"
_ACCESS_MODE: Final = os.O_WRONLY | os.O_RDWR
_O_DIRECTORY: Final = getattr(os, "O_DIRECTORY", 0)
_O_SYNC: Final = getattr(os, "O_SYNC", 0) | getattr(os, "O_DSYNC", 0)
_EARLIEST_NS: Final = 1_700_000_000 * SECOND  # the timestamp of directories
_REPORTED_CAPACITY: Final = 1 << 40  # in bytes, of a disk that has no limit
_LOCK_EXCLUSIVE, _LOCK_NONBLOCKING, _UNLOCK = 2, 4, 8
_real_open, _real_listdir, _real_readlink = open, os.listdir, os.readlink


# -- names ----------------------------------------------------------------------------------------


def _disk() -> SimDisk:
    disk = machine_of(current_process()).disk
    disk.directories.setdefault(HOME)
    return disk


def _operation() -> SimDisk:
    """Begin a call that reads or changes the disk. It is a crash point, and can fail with an I/O error."""
    system_call().disk_operation()
    disk = _disk()
    disk.check_error()
    return disk


def _absolute(path: Any, dir_fd: int | None = None) -> str:
    if isinstance(path, int):
        return find_file(path).path
    if not (name := os.fsdecode(path)):
        raise os_error(errno.ENOENT, path)
    base = current_kernel().state().directory if dir_fd is None else find_file(dir_fd).path
    return posixpath.normpath("/" + posixpath.join(base, name).lstrip("/"))


def _real_status(path: str) -> os.stat_result | None:
    if not f"{path}/".startswith(_HIDDEN):
        with suppress(OSError):
            return _real_stat(path)
    return None


def _is_directory(path: str) -> bool:
    if path in _disk().directories:
        return True
    return (real := _real_status(path)) is not None and stat.S_ISDIR(real.st_mode)


def _exists(path: str) -> bool:
    return path in _disk().files or path in _disk().directories or _real_status(path) is not None


def _missing(path: str, given: Any) -> OSError:
    """Return the error for a path that is not on the simulated disk."""
    if _exists(path):
        return OSError(errno.EROFS, "Real files are read-only in a simulation", given)
    parent = posixpath.dirname(path)
    return os_error(errno.ENOTDIR if _exists(parent) and not _is_directory(parent) else errno.ENOENT, given)


def _require_parent(path: str, given: Any) -> None:
    if not _is_directory(posixpath.dirname(path)):
        raise _missing(path, given)


def _file_at(path: str, given: Any) -> Inode:
    if _is_directory(path):
        raise os_error(errno.EISDIR, given)
    if path not in _disk().files:
        raise _missing(path, given)
    return _disk().files[path]


def status(path: Any, *, dir_fd: int | None = None, follow_symlinks: bool = True) -> os.stat_result:
    """Stand in for ``os.stat``, ``os.fstat`` and ``os.lstat``. The simulated disk has no symbolic links."""
    disk = _disk()
    if isinstance(path, int):
        if not isinstance(opened := descriptors.find(path), OpenFile):
            return _status(stat.S_IFSOCK, path, 0, 1)
        name, inode = opened.path, opened.inode
    else:
        name = _absolute(path, dir_fd)
        inode = disk.files.get(name)
    if inode is None and name not in disk.directories and (real := _real_status(name)) is not None:
        return real
    system_call()
    if inode is not None:
        links, modified = list(disk.files.values()).count(inode), current_kernel().modified.get(inode)
        return _status(stat.S_IFREG | 0o644, inode.number, inode.size, links, modified)
    if name not in disk.directories:
        raise _missing(name, path)
    return _status(stat.S_IFDIR | 0o755, int.from_bytes(name.encode()) % 1_000_000_007 << 20, 4096, 2)


def _status(mode: int, number: int, size: int, links: int, modified: int | None = None) -> os.stat_result:
    ns = _EARLIEST_NS if modified is None else modified
    times = {f"st_{kind}time{unit}": time for kind in "amc" for unit, time in (("", ns / 1e9), ("_ns", ns))}
    fields = (mode, number, 0, links, 0, 0, size, *[ns // SECOND] * 3)
    return os.stat_result(fields, times | {"st_blksize": 4096})


def _touch(inode: Inode, ns: int | None = None) -> None:
    current_kernel().modified[inode] = machine_of(current_process()).clock.wall_ns() if ns is None else ns


def set_times(path: Any, times: Any = None, *, ns: Any = None, dir_fd: Any = None, **_: object) -> None:
    """Stand in for ``os.utime``."""
    status(path, dir_fd=dir_fd)
    if (inode := _disk().files.get(_absolute(path, dir_fd))) is not None:
        _touch(inode, ns[1] if ns else round(times[1] * SECOND) if times else None)


def access(path: Any, mode: int, *, dir_fd: int | None = None, **_: object) -> bool:
    """Stand in for ``os.access``."""
    return _exists(_absolute(path, dir_fd))


def ignore_metadata(path: Any, *_: object, dir_fd: int | None = None, **__: object) -> list[str]:
    """Stand in for ``os.chmod`` and the like, which only check that the file exists."""
    status(path, dir_fd=dir_fd)
    return []


def space(path: Any) -> os.statvfs_result:
    """Stand in for ``os.statvfs`` and ``os.fstatvfs``. A block has one byte."""
    status(path)
    disk = _disk()
    total = _REPORTED_CAPACITY if disk.capacity is None else disk.capacity
    free = max(total - disk.used(), 0)
    return os.statvfs_result((1, 1, total, free, free, *[_REPORTED_CAPACITY] * 3, 0, 255))


def readlink(path: Any, *, dir_fd: int | None = None) -> Any:
    """Stand in for ``os.readlink``. Only the real file system has symbolic links."""
    if (name := _absolute(path, dir_fd)) in _disk().files or _real_status(name) is None:
        status(path, dir_fd=dir_fd)
        raise os_error(errno.EINVAL, path)
    target = _real_readlink(name)
    return os.fsencode(target) if isinstance(path, bytes) else target


def chdir(path: Any) -> None:
    """Stand in for ``os.chdir``. All programs of a host share the working directory."""
    if not stat.S_ISDIR(status(path).st_mode):
        raise os_error(errno.ENOTDIR, path)
    current_kernel().state().directory = _absolute(path)


def listdir(path: Any = None) -> list[Any]:
    """Stand in for ``os.listdir``. The names are sorted."""
    given = "." if path is None else path
    if not stat.S_ISDIR(status(given).st_mode):
        raise os_error(errno.ENOTDIR, given)
    directory, disk = _absolute(given), _disk()
    paths = [posixpath.split(one) for one in (*disk.files, *disk.directories)]
    names = {name for parent, name in paths if parent == directory and name}
    if _real_status(directory) is not None:
        with harness():
            names.update(_real_listdir(directory))
    return [os.fsencode(name) if isinstance(path, bytes) else name for name in sorted(names)]


class _Entry:
    """Stands in for ``os.DirEntry``."""

    def __init__(self, directory: Any, name: Any) -> None:
        self.name = name
        self.path = name if isinstance(directory, int) else posixpath.join(directory, name)
        self._absolute = posixpath.join(_absolute(directory), os.fsdecode(name))

    def __fspath__(self) -> Any:
        return self.path

    def stat(self, *, follow_symlinks: bool = True) -> os.stat_result:
        return status(self._absolute)

    def inode(self) -> int:
        return self.stat().st_ino

    def is_dir(self, *, follow_symlinks: bool = True) -> bool:
        return _is_directory(self._absolute)

    def is_file(self, *, follow_symlinks: bool = True) -> bool:
        return _exists(self._absolute) and not self.is_dir()

    def is_symlink(self) -> bool:
        return False

    is_junction = is_symlink


class scandir(Iterator[_Entry]):
    """Stands in for ``os.scandir``."""

    def __init__(self, path: Any = None) -> None:
        directory = "." if path is None else path if isinstance(path, int) else os.fspath(path)
        self._entries = iter([_Entry(directory, name) for name in listdir(directory)])

    def __next__(self) -> _Entry:
        return next(self._entries)

    def __enter__(self) -> scandir:
        return self

    def close(self, *_: object) -> None:
        self._entries = iter(())

    __exit__ = close


def mkdir(path: Any, mode: int = 0o777, *, dir_fd: int | None = None) -> None:
    """Stand in for ``os.mkdir``."""
    disk, name = _operation(), _absolute(path, dir_fd)
    if _exists(name):
        raise os_error(errno.EEXIST, path)
    _require_parent(name, path)
    disk.directories[name] = None


def rmdir(path: Any, *, dir_fd: int | None = None) -> None:
    """Stand in for ``os.rmdir``."""
    disk, name = _operation(), _absolute(path, dir_fd)
    if listdir(name):
        raise os_error(errno.ENOTEMPTY, path)
    if name not in disk.directories:
        raise _missing(name, path)
    disk.commit_directory(name)  # or a power cut could restore a file without its directory
    del disk.directories[name]


def remove(path: Any, *, dir_fd: int | None = None) -> None:
    """Stand in for ``os.remove`` and ``os.unlink``."""
    disk, name = _operation(), _absolute(path, dir_fd)
    _file_at(name, path)
    disk.change("unlink", name)


def link(src: Any, dst: Any, *, src_dir_fd: Any = None, dst_dir_fd: Any = None, **_: object) -> None:
    """Stand in for ``os.link``."""
    disk, old, new = _operation(), _absolute(src, src_dir_fd), _absolute(dst, dst_dir_fd)
    inode = _file_at(old, src)
    if _exists(new):
        raise os_error(errno.EEXIST, dst)
    _require_parent(new, dst)
    disk.change("link", new, inode)


def rename(src: Any, dst: Any, *, src_dir_fd: int | None = None, dst_dir_fd: int | None = None) -> None:
    """Stand in for ``os.rename`` and ``os.replace``."""
    disk, old, new = _operation(), _absolute(src, src_dir_fd), _absolute(dst, dst_dir_fd)
    _require_parent(new, dst)
    if old not in disk.directories:
        if old not in disk.files:
            raise _missing(old, src)
        if _is_directory(new):
            raise os_error(errno.EISDIR, dst)
        disk.change("rename", f"{old}\0{new}", disk.files[old])
    elif new.startswith(f"{old}/"):
        raise os_error(errno.EINVAL, src)
    elif old != new:
        if _exists(new):
            rmdir(new)
        disk.move_directory(old, new)


# -- contents -------------------------------------------------------------------------------------


class OpenFile(Description):
    """An open file or directory. The inode of a directory is None."""

    def __init__(self, path: str, inode: Inode | None, flags: int) -> None:
        super().__init__()
        self.path, self.inode, self.flags = path, inode, flags
        self.offset = 0
        self.lock = 0  # the operation of ``flock`` that it holds

    def _contents(self, forbidden_mode: int) -> Inode:
        if self.inode is None:
            raise os_error(errno.EISDIR)
        if self.flags & _ACCESS_MODE == forbidden_mode:
            raise os_error(errno.EBADF)
        return self.inode

    def read_at(self, size: int, offset: int) -> bytes:
        inode, disk = self._contents(os.O_WRONLY), _operation()
        data = inode.read(offset, size)
        return disk.misread(data) if disk.misreads and data else data

    def write_at(self, data: bytes, offset: int) -> int:
        inode, disk = self._contents(os.O_RDONLY), _operation()
        if data and self.path != _NULL:
            disk.check_space(offset + len(data) - inode.size)
            inode.write(offset, data, disk.program_now())
            disk.note_write(offset, data)
            _touch(inode)
        if self.flags & _O_SYNC:
            self.sync()
        return len(data)

    def read(self, size: int) -> bytes:
        data = self.read_at(size, self.offset)
        self.offset += len(data)
        return data

    def write(self, data: bytes) -> int:
        if self.flags & os.O_APPEND:
            self.seek(0, os.SEEK_END)
        offset, self.offset = self.offset, self.offset + len(data)  # other threads run during O_SYNC
        try:
            return self.write_at(data, offset)
        except OSError:
            self.offset = offset
            raise

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        position = offset + (0, self.offset, self.inode.size if self.inode else 0)[whence]
        if position < 0:
            raise os_error(errno.EINVAL)
        self.offset = position
        return position

    def truncate(self, size: int) -> None:
        inode, disk = self._contents(os.O_RDONLY), _operation()
        if size < 0:
            raise os_error(errno.EINVAL)
        disk.check_space(size - inode.size)
        inode.resize(size, disk.program_now())
        _touch(inode)

    def allocate(self, offset: int, length: int) -> None:
        self.truncate(max(offset + length, self._contents(os.O_RDONLY).size))

    def sync(self) -> None:
        """Make the file's contents, or the directory's entries, durable.

        A thread waits for the disk. A Trio task cannot wait here, so its sync takes no time.
        """
        process, disk, thread = system_call(), _disk(), current_kernel().thread
        process.disk_operation()
        inode, mark = self.inode or Inode(0), disk.namespace_changes
        if thread is None:
            disk.sync_now(inode, process)
        else:
            thread.call(disk.sync, inode, process)
        if self.inode is None and not disk.lying:
            disk.commit_changes(self.path, mark)


def find_file(descriptor: Any) -> OpenFile:
    """Begin a system call on the descriptor of a file or directory."""
    found = descriptors.find(descriptor)
    if not isinstance(found, OpenFile):
        raise os_error(errno.ESPIPE)
    return found


def _is_real_file(path: str) -> bool:
    return path not in _disk().files and _real_status(path) is not None and not _is_directory(path)


def open_descriptor(path: Any, flags: int, mode: int = 0o777, *, dir_fd: int | None = None) -> int:
    """Stand in for ``os.open``."""
    name, creates = _absolute(path, dir_fd), flags & os.O_CREAT
    if name.startswith("/dev/") and name != _NULL:
        refuse(f"open({name!r})", "devices are not simulated")
    disk = _operation()
    inode = Inode(0) if name == _NULL else disk.files.get(name)
    if creates and flags & os.O_EXCL and _exists(name):
        raise os_error(errno.EEXIST, path)
    if _is_directory(name):
        if flags & _ACCESS_MODE or creates:
            raise os_error(errno.EISDIR, path)
    elif flags & _O_DIRECTORY:
        raise os_error(errno.ENOTDIR if _exists(name) else errno.ENOENT, path)
    elif _is_real_file(name):
        inode = disk.new_inode()
        with harness(), _real_open(name, "rb") as real:
            inode.write(0, real.read())
        inode.commit(inode.written)
        if flags & _ACCESS_MODE:
            disk.link_durably(name, inode)
    elif inode is None:
        if not creates:
            raise _missing(name, path)
        _require_parent(name, path)
        disk.change("link", name, inode := disk.new_inode())
        _touch(inode)
    if inode is not None and inode.size and flags & os.O_TRUNC and flags & _ACCESS_MODE:
        inode.resize(0, disk.program_now())
        disk.note_write(0, b"")
        _touch(inode)
    return current_kernel().add(OpenFile(name, inode, flags))


def fsync(fd: Any) -> None:
    """Stand in for ``os.fsync`` and ``os.fdatasync``."""
    find_file(fd).sync()


def sync_all() -> None:
    """Stand in for ``os.sync``."""
    entries = list(_disk().files.items())
    for path, inode in entries:
        OpenFile(path, inode, 0).sync()
    for path in sorted({*_disk().directories, *(posixpath.dirname(path) for path, _ in entries)}):
        OpenFile(path, None, 0).sync()


def truncate(path: Any, length: int) -> None:
    """Stand in for ``os.truncate`` and ``os.ftruncate``."""
    if isinstance(path, int):
        find_file(path).truncate(length)
    else:
        descriptor = open_descriptor(path, os.O_WRONLY)
        try:
            find_file(descriptor).truncate(length)
        finally:
            current_kernel().close(descriptor)


def flock(descriptor: Any, operation: int) -> None:
    """Stand in for ``fcntl.flock``. A lock ends with its last descriptor, or with its process."""
    file, table = find_file(descriptor), current_kernel().descriptors

    def holders() -> list[OpenFile]:
        files = [one for one in table.values() if isinstance(one, OpenFile) and one.process is file.process]
        same = [one for one in files if one.lock and one.inode is file.inode]
        return [one for one in same if (one.lock | operation) & _LOCK_EXCLUSIVE]

    file.lock = 0
    file.changed.fire()
    if operation & _UNLOCK:
        return
    while waited := holders():
        if operation & _LOCK_NONBLOCKING:
            raise os_error(errno.EAGAIN)
        block("fcntl.flock", lambda: waited[0] not in holders(), None, waited[0].changed)
    file.lock = operation


def real_file(path: Any) -> str | None:
    """Return the absolute path if ``path`` names a real file that the simulated disk does not hide."""
    return name if _is_real_file(name := _absolute(path)) else None
