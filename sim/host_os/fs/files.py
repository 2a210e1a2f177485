"""Open files of the host's ``FileSystem``: opening, reading, writing and syncing.

``directories`` has the calls that change names, and ``metadata`` those that read or change attributes.
"""

from __future__ import annotations

import errno
import operator
import os
import stat
from typing import Any, Final, NamedTuple
from zlib import crc32

from ...engine.engine import SECOND
from ...engine.escape_guard import refuse
from ...world.inode import Inode
from ..disk_errors import faults_of_write
from ..io import descriptors
from ..kernel import (
    FIRST_DESCRIPTOR,
    current_kernel,
    current_process,
    disk_error,
    end_call,
    os_error,
    report_io,
    system_call,
    until,
)
from ..nodes import Directory, Node
from .directories import begin_disk_call, remove, require_creatable, use_disk
from .file_system import FileSystem
from .metadata import drop_privileges, status
from .paths import (
    NodeDescription,
    Place,
    Resolver,
    current_file_system,
    find_node,
    naming,
    parse,
    real_file,
    require,
)

__tracebackhide__ = True  # hide these frames in pytest tracebacks

__all__ = [
    "OpenFile", "find_file", "fsync", "open_descriptor", "real_file", "remove", "status",
    "sync_all", "truncate",
]  # fmt: skip

_STANDARD_STREAMS: Final = ("/dev/stdin", "/dev/stdout", "/dev/stderr")
_ACCESS_MODE: Final = os.O_WRONLY | os.O_RDWR
_PERMISSIONS: Final = (os.R_OK, os.W_OK, os.R_OK | os.W_OK, os.R_OK | os.W_OK)  # by access mode
_O_DIRECTORY, _O_NOFOLLOW = (getattr(os, name, 0) for name in ("O_DIRECTORY", "O_NOFOLLOW"))
_O_SYNC: Final = getattr(os, "O_SYNC", 0) | getattr(os, "O_DSYNC", 0)
_O_TMPFILE: Final = getattr(os, "O_TMPFILE", 0) & ~_O_DIRECTORY
_O_PATH, _O_DIRECT, _O_NOATIME = (getattr(os, name, 0) for name in ("O_PATH", "O_DIRECT", "O_NOATIME"))
_SEEK_DATA, _SEEK_HOLE = 3, 4
_PAGE: Final = 4096  # in bytes
_MAX_SIZE: Final = 1 << 44  # in bytes, as on ext4
_MAX_HOLE: Final = 1 << 28  # in bytes; a hole before written data takes real memory
_NOTE_WRITE, _NOTE_SYNC = 0x18, 0x19
#: After a failed ``flush``, closing a text file repeats the write this often. A real disk fails those too.
_FAILED_REPEATS: Final = 2


class _FailedWrite(NamedTuple):
    """A write that a fault has failed with the errno ``code``, at the virtual time ``at`` in ns."""

    data: bytes
    code: int
    at: int
    repeats_left: int = _FAILED_REPEATS


class OpenFile(NodeDescription):
    """An open file or directory. ``inode`` has the contents of a file, and is None for a directory."""

    def __init__(self, system: FileSystem, node: Node, flags: int) -> None:
        super().__init__()
        self.system, self.node, self.flags = system, node, flags
        self.inode = None if isinstance(node, Directory) else node.contents
        self.offset = 0
        self._was_cut_short = False  # a fault has made the latest write short, so the next one fails
        self._failed_write: _FailedWrite | None = None  # the latest write, if a fault has failed it

    @property
    def path(self) -> str:
        """The absolute path of the file, under its most recent name."""
        return self.node.path

    def _contents(self, forbidden_mode: int) -> Inode:
        if self.flags & _ACCESS_MODE == forbidden_mode or self.flags & _O_PATH:
            raise os_error(errno.EBADF)
        if self.inode is None:
            raise os_error(errno.EISDIR)
        return self.inode

    def read_at(self, size: int, offset: int) -> bytes:
        """Return at most ``size`` bytes from ``offset``, within a system call that has begun."""
        if size < 0 or offset < 0:
            raise os_error(errno.EINVAL)
        inode, disk = self._contents(os.O_WRONLY), self.system.disk
        use_disk(self.system)
        if self.node.real is None:  # a cache can spare later runs the reading of a real file
            current_kernel().durations.add_call()
        data = inode.read(offset, size)
        if size and not self.flags & _O_NOATIME:
            self.system.note_access(self.node)
        return disk.misread(data) if disk.misreads and data else data

    def write_at(self, data: bytes, offset: int) -> int:
        """Write within a system call that has begun, and return the count. It is short if the disk fills up.

        With ``O_APPEND``, the data goes to the end regardless of ``offset``, as on Linux.
        """
        count = self._write(data, offset)[1]
        if count and self.flags & _O_SYNC:
            self.sync()
        return count

    def _write(self, data: bytes, offset: int) -> tuple[int, int]:
        """Return the offset and the length of what was written."""
        if offset < 0:
            raise os_error(errno.EINVAL)
        inode, system = self._contents(os.O_RDONLY), self.system
        if not data or self.node is system.null:
            return offset, len(data)
        data = self._begin_write(data)
        offset = inode.size if self.flags & os.O_APPEND else offset
        if offset + len(data) > _MAX_SIZE:
            raise os_error(errno.EFBIG)
        if offset - len(inode.data) > _MAX_HOLE:
            refuse(f"write({self.path!r})", f"holes of more than {_MAX_HOLE >> 20} MiB are not simulated")
        if system.disk.capacity is not None:
            fitting = inode.size + max(system.disk.capacity - system.disk.used(), 0) - offset
            if 0 < fitting < len(data) and system.rng.random() < 0.75:
                data = data[: system.rng.choice((fitting, system.rng.randint(1, fitting)))]
            _require_space(system, offset + len(data) - inode.size)
        drop_privileges(system, self.node)
        # Linux checks for SIGKILL before it copies each page, so even a kill can tear a write.
        boundaries = range(_PAGE - offset % _PAGE, len(data), _PAGE)
        copied = system.rng.choice(boundaries) if boundaries else 0
        if copied:
            system.write(self.node, offset, data[:copied])
            rest = f"{self.path} (the part after {copied:,} of {len(data):,} bytes)"
            report_io("write", "write", rest, faults=())  # after some bytes, a write returns their number
        system.write(self.node, offset + copied, data[copied:])
        system.disk.engine.note(_NOTE_WRITE, system.machine.index, offset << 16 ^ crc32(data))
        return offset, len(data)

    def _begin_write(self, data: bytes) -> bytes:
        """Announce a write, and return the part of ``data`` that faults let through. Raise ``OSError``."""
        now = self.system.disk.engine.now
        failed = self._failed_write
        self._failed_write = None
        try:
            is_short = report_io("write", "write", self.path, faults_of_write(len(data)))
            if self._was_cut_short:
                raise disk_error(errno.ENOSPC)
            use_disk(self.system, allocates=True)
        except OSError as error:
            self._was_cut_short = False
            self._failed_write = _FailedWrite(bytes(data), error.errno or errno.EIO, now)
            raise
        if failed is not None and failed.repeats_left and failed.at == now and failed.data == data:
            self._failed_write = failed._replace(repeats_left=failed.repeats_left - 1)
            raise disk_error(failed.code)
        self._was_cut_short = is_short
        return data[: self.system.rng.randrange(1, len(data))] if is_short else data

    def read(self, size: int) -> bytes:
        data = self.read_at(size, self.offset)
        self.offset += len(data)
        return data

    def write(self, data: bytes) -> int:
        offset, count = self._write(data, self.offset)
        if count and self.node is not self.system.null:
            self.offset = offset + count  # before the sync, during which other threads run
            if self.flags & _O_SYNC:
                self.sync()
        return count

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        """Move the offset as ``os.lseek`` does. A file has no holes, which Linux allows."""
        offset, size = operator.index(offset), self.node.contents.size
        if self.flags & _O_PATH:
            raise os_error(errno.EBADF)
        if whence in (_SEEK_DATA, _SEEK_HOLE) and not 0 <= offset < size:
            raise os_error(errno.ENXIO)
        if not 0 <= whence <= _SEEK_HOLE:
            raise os_error(errno.EINVAL)
        position = (offset, self.offset + offset, size + offset, offset, size)[whence]
        if not 0 <= position <= _MAX_SIZE:
            raise os_error(errno.EINVAL)
        self.offset = 0 if self.node is self.system.null else position
        return self.offset

    def truncate(self, size: int) -> None:
        """Set the size in bytes, within a system call that has begun."""
        if operator.index(size) >= 0 and self.flags & _O_PATH:
            raise os_error(errno.EBADF)
        if size < 0 or self.node.kind != stat.S_IFREG or not self.flags & _ACCESS_MODE:
            raise os_error(errno.EINVAL)
        _resize(self.system, self.node, size, "truncate")

    def allocate(self, offset: int, length: int) -> None:
        """Extend the file as ``os.posix_fallocate`` does."""
        if offset < 0 or length <= 0:
            raise os_error(errno.EINVAL)
        _resize(self.system, self.node, max(offset + length, self._contents(os.O_RDONLY).size), "fallocate")

    def sync(self) -> None:
        """Make the file's contents, or the directory's entries, durable, within a call that has begun."""
        if self.flags & _O_PATH or self.node is self.system.null:
            raise os_error(errno.EBADF if self.flags & _O_PATH else errno.EINVAL)
        try:
            report_io("sync", "fsync", self.path)
        except OSError as problem:
            _sync(self.system, self.node, problem)
        else:
            _sync(self.system, self.node)


def _require_space(system: FileSystem, growth: int) -> None:
    """Raise ``OSError`` (ENOSPC) unless the files can grow by ``growth`` bytes."""
    try:
        system.disk.check_space(growth)
    except OSError:
        raise disk_error(errno.ENOSPC) from None


def _resize(system: FileSystem, node: Node, size: int, call: str) -> None:
    if size > _MAX_SIZE:
        raise os_error(errno.EFBIG)
    report_io("write", call, node.path)
    allocates = call == "fallocate"
    use_disk(system, allocates=allocates)
    if allocates:
        _require_space(system, size - node.contents.size)
    drop_privileges(system, node)
    system.resize(node, size)


def _sync(system: FileSystem, node: Node | None, problem: OSError | None = None) -> None:
    """Sync one node, or all with None. A thread waits for the disk, but a Trio task cannot.

    Args:
        problem: The error with which a fault fails the sync, or None. The pages are then clean, not durable.
    """
    process, thread, disk = current_process(), current_kernel().thread, system.disk
    process.disk_operation()
    if node is not None and problem is None:  # ``os.sync`` reports no errors
        problem = disk.random_error()
    complete, delay = system.begin_sync(node), disk.start_sync()
    if thread is not None:
        thread.call(until, bool, delay / SECOND, ())
    system.machine.reached("sync")
    process.check()
    if node is not None and problem is not None:
        system.fail_sync(node)
        end_call(None)
        raise disk_error(problem.errno or errno.EIO)
    if not disk.lying:
        complete()
    disk.engine.note(_NOTE_SYNC, system.machine.index, system.journal.stamp)
    end_call(None)


def find_file(descriptor: Any) -> OpenFile:
    """Begin a system call on the descriptor of a file or directory."""
    found = descriptors.find(descriptor)
    if not isinstance(found, OpenFile):
        raise os_error(errno.ESPIPE)
    return found


def open_descriptor(path: Any, flags: int, mode: int = 0o777, *, dir_fd: int | None = None) -> int:
    """Stand in for ``os.open``."""
    text, flags, mode = parse(path), operator.index(flags), operator.index(mode)
    if flags & _O_DIRECT:
        refuse(f"open({text!r})", "O_DIRECT is not simulated")
    if text in _STANDARD_STREAMS and (streams := current_kernel().state().standard_streams):
        return descriptors.dup(streams[_STANDARD_STREAMS.index(text)])
    if flags & _O_PATH:
        flags &= _O_PATH | _O_DIRECTORY | _O_NOFOLLOW
    with naming(path):
        system = begin_disk_call()
        node = _open(system, text, flags, mode & 0o7777 & ~current_kernel().state().umask, dir_fd)
    return current_kernel().add(OpenFile(system, node, flags))


def _open(system: FileSystem, path: str, flags: int, mode: int, dir_fd: int | None) -> Node:
    if (flags & os.O_CREAT and flags & _O_DIRECTORY) or (flags & _O_TMPFILE and not flags & _ACCESS_MODE):
        raise os_error(errno.EINVAL)
    resolver = Resolver(system)
    place = resolver.place(path, dir_fd)
    if place.directory is system.devices and place.name == "tty":  # a program has no controlling terminal
        raise os_error(errno.ENXIO)
    if place.directory is system.devices and place.is_entry and place.name not in ("null", "shm"):
        refuse(f"open({path!r})", "devices are not simulated")
    if flags & os.O_CREAT:
        place = _follow_to_create(resolver, place, flags)
        if (node := place.get()) is None:
            require_creatable(system, place)
            report_io("write", "create", place.path)
            node = system.create(place.directory, stat.S_IFREG | mode)
            system.set_entries((place.directory, place.name, node))
            return node
        if flags & os.O_EXCL or isinstance(node, Directory):
            raise os_error(errno.EEXIST if flags & os.O_EXCL else errno.EISDIR)
    else:
        node = resolver.node(place, follow=not flags & _O_NOFOLLOW)
    if flags & _O_DIRECTORY and not isinstance(node, Directory):
        raise os_error(errno.ENOTDIR)
    if flags & _O_TMPFILE and isinstance(node, Directory):
        require(system, node, os.W_OK | os.X_OK)
        return system.create(node, stat.S_IFREG | mode)
    if not flags & _O_PATH:
        _prepare(system, node, _PERMISSIONS[flags & _ACCESS_MODE] | (os.W_OK if flags & os.O_TRUNC else 0))
        if flags & os.O_TRUNC and node.kind == stat.S_IFREG:
            report_io("write", "truncate", node.path)
            drop_privileges(system, node)
            system.resize(node, 0)
    return node


def _follow_to_create(resolver: Resolver, place: Place, flags: int) -> Place:
    """Return the place at which ``O_CREAT`` finds or creates its file."""
    while place.is_entry:
        if place.has_slash:
            raise os_error(errno.EISDIR)
        if (node := place.get()) is None or node.kind != stat.S_IFLNK or flags & (os.O_EXCL | _O_NOFOLLOW):
            break
        place = resolver.through(place, node)
    return place


def _prepare(system: FileSystem, node: Node, wanted: int) -> None:
    """Check that an existing node can be opened with the ``wanted`` permissions, and load a real file."""
    if node.kind == stat.S_IFLNK:
        raise os_error(errno.ELOOP)
    if node.kind == stat.S_IFDIR and wanted & os.W_OK:
        raise os_error(errno.EISDIR)
    require(system, node, wanted)
    if node.kind == stat.S_IFREG:
        system.copy_up(node) if wanted & os.W_OK else node.load()
    elif node.kind == stat.S_IFSOCK:
        raise os_error(errno.ENXIO)
    elif node.kind != stat.S_IFDIR and node is not system.null:
        refuse(f"open({node.path!r})", "devices and named pipes are not simulated")


def fsync(fd: Any) -> None:
    """Stand in for ``os.fsync`` and ``os.fdatasync``."""
    if not isinstance(found := descriptors.find(fd), OpenFile):
        raise os_error(errno.EINVAL)
    found.sync()


def sync_all() -> None:
    """Stand in for ``os.sync``."""
    system_call()
    report_io("sync", "sync", "/")
    _sync(current_file_system(), None)


def truncate(path: Any, length: int) -> None:
    """Stand in for ``os.truncate`` and ``os.ftruncate``."""
    if isinstance(path, int):
        if path < FIRST_DESCRIPTOR:
            descriptors.refuse_real("os.ftruncate", path)
        if not isinstance(found := descriptors.find(path), OpenFile):
            raise os_error(errno.EINVAL)
        return found.truncate(length)
    system_call()
    with naming(path):
        if operator.index(length) < 0:
            raise os_error(errno.EINVAL)
        system, node = current_file_system(), find_node(path)
        _prepare(system, node, os.W_OK)
        if node is system.null:
            raise os_error(errno.EINVAL)
        return _resize(system, node, length, "truncate")
