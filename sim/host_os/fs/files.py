"""Open files of the host's ``FileSystem``: opening, reading, writing and syncing.

``directories`` has the calls that change names, and ``metadata`` those that read or change attributes.

``report_io`` announces a change of the disk before it happens. That is a *crash point*: a simulated fault can
fail the call or kill the process there. ``refuse`` fails the test, because the program uses something that is
not simulated. A *real* file is one of the machine on which the test runs, and ``system.null`` is the node of
``/dev/null``.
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
)
from ..nodes import Directory, Node
from ..waiting import until
from .directories import begin_disk_call, remove, require_creatable, use_disk
from .file_system import Edit, FileSystem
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
    "OpenFile",
    "find_file",
    "fsync",
    "open_descriptor",
    "real_file",
    "remove",
    "status",
    "sync_all",
    "truncate",
]

_STANDARD_STREAMS: Final = ("/dev/stdin", "/dev/stdout", "/dev/stderr")
_ACCESS_MODE: Final = os.O_WRONLY | os.O_RDWR
_PERMISSIONS: Final = (os.R_OK, os.W_OK, os.R_OK | os.W_OK, os.R_OK | os.W_OK)  # by access mode
_O_DIRECTORY: Final = getattr(os, "O_DIRECTORY", 0)
_O_NOFOLLOW: Final = getattr(os, "O_NOFOLLOW", 0)
_O_SYNC: Final = getattr(os, "O_SYNC", 0) | getattr(os, "O_DSYNC", 0)
_O_TMPFILE: Final = getattr(os, "O_TMPFILE", 0) & ~_O_DIRECTORY
_O_PATH: Final = getattr(os, "O_PATH", 0)
_O_DIRECT: Final = getattr(os, "O_DIRECT", 0)
_O_NOATIME: Final = getattr(os, "O_NOATIME", 0)
_SEEK_DATA = 3
_SEEK_HOLE = 4
_PAGE: Final = 4096  # in bytes
_MAX_SIZE: Final = 1 << 44  # in bytes, as on ext4
_MAX_HOLE: Final = 1 << 28  # in bytes; a hole before written data takes real memory
_PARTIAL_WRITE_PROBABILITY: Final = 0.75  # that a write which fills the disk is short instead of failing
#: The codes under which writes and syncs enter the digest of the run.
_NOTE_WRITE = 0x18
_NOTE_SYNC = 0x19
#: After a failed ``flush``, closing a text file repeats the write this often. A real disk fails those too.
_FAILED_REPEATS: Final = 2


class _FailedWrite(NamedTuple):
    """A write that a fault has failed with the errno ``code``, at the virtual time ``at`` in ns."""

    data: bytes
    code: int
    at: int
    repeats_left: int = _FAILED_REPEATS

    def is_repeated_by(self, data: bytes, now: int) -> bool:
        """Return whether a write of ``data`` at the time ``now`` is a repetition that must fail too."""
        return self.repeats_left > 0 and self.at == now and self.data == data


class OpenFile(NodeDescription):
    """An open file or directory. ``inode`` has the contents of a file, and is None for a directory."""

    def __init__(self, system: FileSystem, node: Node, flags: int) -> None:
        super().__init__()
        self.system = system  # the file system of its host
        self.node = node
        self.flags = flags  # of ``open``
        self.inode = None if isinstance(node, Directory) else node.contents
        self.offset = 0  # the position of the next ``read`` or ``write``
        self._was_cut_short = False  # a fault has made the latest write short, so the next one fails
        self._failed_write: _FailedWrite | None = None  # the latest write, if a fault has failed it

    @property
    def path(self) -> str:
        """The absolute path of the file, under its most recent name."""
        return self.node.path

    def _contents(self, forbidden_mode: int) -> Inode:
        """Return the file's contents for a read or a write, after checking that it is open for that.

        Args:
            forbidden_mode: The access mode that rules the operation out: ``os.O_WRONLY`` for a read, and
                ``os.O_RDONLY`` for a write. A file that was opened with ``O_PATH`` allows neither.
        """
        if self.flags & _ACCESS_MODE == forbidden_mode or self.flags & _O_PATH:
            raise os_error(errno.EBADF)
        if self.inode is None:
            raise os_error(errno.EISDIR)
        return self.inode

    def read_at(self, size: int, offset: int) -> bytes:
        """Return at most ``size`` bytes from ``offset``. The caller must have begun the system call."""
        if size < 0 or offset < 0:
            raise os_error(errno.EINVAL)
        inode = self._contents(forbidden_mode=os.O_WRONLY)
        disk = self.system.disk
        # A fault can fail the read or crash the host here.
        use_disk(self.system)
        # A read takes simulated time, except from a file of the real machine. A library often reads such a
        # file once and caches it, so only the first run in an interpreter would spend that time, and its
        # clocks would differ from those of its replays.
        if self.node.real is None:
            current_kernel().durations.add_call()
        data = inode.read(offset, size)
        if size and not self.flags & _O_NOATIME:
            self.system.note_access(self.node)
        if disk.misreads and data:  # a fault corrupts reads
            return disk.misread(data)
        return data

    def write_at(self, data: bytes, offset: int) -> int:
        """Write ``data`` at ``offset``, and return the number of bytes written.

        That number is smaller than ``len(data)`` if the disk fills up. With ``O_APPEND``, the data goes to
        the end regardless of ``offset``, as on Linux. With ``O_SYNC``, the file is then synced. The caller
        must already have begun the simulated system call.
        """
        _, count = self._write(data, offset)
        if count and self.flags & _O_SYNC:
            self.sync()
        return count

    def _write(self, data: bytes, offset: int) -> tuple[int, int]:
        """Write to the page cache, which a power cut can still lose.

        Returns:
            The offset at which the data was written, which with ``O_APPEND`` is the old end of the file, and
            the number of bytes written, which a fault or a full disk can reduce.
        """
        if offset < 0:
            raise os_error(errno.EINVAL)
        inode = self._contents(forbidden_mode=os.O_RDONLY)
        system = self.system
        if not data or self.node is system.null:  # /dev/null discards everything
            return offset, len(data)
        # A fault can fail the write here, or shorten it.
        data = self._begin_write(data)
        if self.flags & os.O_APPEND:
            offset = inode.size
        if offset + len(data) > _MAX_SIZE:
            raise os_error(errno.EFBIG)
        # ``inode.data`` holds the file's bytes in real memory. A write past its end leaves a hole, which the
        # simulator has to fill with zeros, so the size of a hole is limited.
        if offset - len(inode.data) > _MAX_HOLE:
            refuse(f"write({self.path!r})", f"holes of more than {_MAX_HOLE >> 20} MiB are not simulated")
        if system.disk.capacity is not None:
            data = self._fit_to_disk(data, offset, system.disk.capacity)
        drop_privileges(system, self.node)  # a write clears the set-user-ID and set-group-ID bits

        # Linux copies a write page by page, and a kill can stop it between two pages.
        spans_pages = offset % _PAGE + len(data) > _PAGE
        if spans_pages:
            self._write_in_two_parts(data, offset)
        else:
            system.write(self.node, offset, data)
        # Add the write to the run's digest, the hash by which two runs are checked to be identical. The
        # fingerprint only has to depend on both the offset and the data.
        fingerprint = (offset << 16) ^ crc32(data)
        system.disk.engine.note(_NOTE_WRITE, system.machine.index, fingerprint)
        return offset, len(data)

    def _write_in_two_parts(self, data: bytes, offset: int) -> None:
        """Write data that spans several pages, and let a fault kill the process at a random page boundary.

        Linux checks for SIGKILL before it copies each page, so even a kill can tear such a write.
        """
        system = self.system
        bytes_in_first_page = _PAGE - offset % _PAGE
        page_boundaries = range(bytes_in_first_page, len(data), _PAGE)
        split = system.rng.choice(page_boundaries)
        system.write(self.node, offset, data[:split])
        # A fault may kill the process here, but not fail the call: Linux would return the bytes so far.
        second_part = f"{self.path} (the part after {split:,} of {len(data):,} bytes)"
        report_io("write", "write", second_part, faults=())
        system.write(self.node, offset + split, data[split:])

    def _fit_to_disk(self, data: bytes, offset: int, capacity: int) -> bytes:
        """Return the part of ``data`` to write on a disk of limited capacity, or raise ENOSPC."""
        system = self.system
        file_size = self.node.contents.size
        free_bytes = max(capacity - system.disk.used(), 0)
        # Overwriting existing bytes takes no space, so the write can extend to the file's end plus the free
        # space.
        fitting_bytes = file_size + free_bytes - offset
        # If only a part fits, a real write may store all of that part, store less, or fail. Programs must
        # handle each outcome, so the seed chooses one.
        if 0 < fitting_bytes < len(data) and system.rng.random() < _PARTIAL_WRITE_PROBABILITY:
            fewer_bytes = system.rng.randint(1, fitting_bytes)
            count = system.rng.choice((fitting_bytes, fewer_bytes))
            data = data[:count]
        # This raises if the data, shortened or not, still does not fit.
        _require_space(system, offset + len(data) - file_size)
        return data

    def _begin_write(self, data: bytes) -> bytes:
        """Let faults act on a write that is about to happen, and return the part of ``data`` to write.

        Raises:
            OSError: A fault fails this write; or a fault has made the previous write short; or this write
                immediately repeats one that a fault has failed.
            ProcessDied: A fault has killed the caller.
        """
        now = self.system.disk.engine.now
        previous_failure = self._failed_write
        self._failed_write = None
        try:
            # ``report_io`` raises if a fault fails this write. It returns True if a fault makes the write
            # *short*, which means that only a part of the data is written.
            is_short = report_io("write", "write", self.path, faults=faults_of_write(len(data)))
            # A short write means that the disk has filled up, so the attempt to write the rest fails.
            if self._was_cut_short:
                raise disk_error(errno.ENOSPC)
            use_disk(self.system, allocates=True)  # can fail at random
        except OSError as error:
            # Remember the failure, in order to recognize a repetition of this write.
            self._was_cut_short = False
            self._failed_write = _FailedWrite(bytes(data), code=error.errno or errno.EIO, at=now)
            raise

        # When the flush of a buffered Python file fails, the data stays in the buffer, and ``close``
        # immediately writes it again. A real disk would still be failing then, so a write of the same data at
        # the same time must fail here too. ``repeats_left`` limits that to the number of attempts that
        # ``close`` makes, so that a program's own retry can succeed.
        if previous_failure is not None and previous_failure.is_repeated_by(data, now):
            self._failed_write = previous_failure._replace(repeats_left=previous_failure.repeats_left - 1)
            raise disk_error(previous_failure.code)

        self._was_cut_short = is_short
        if is_short:
            count = self.system.rng.randrange(1, len(data))
            return data[:count]
        return data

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
        """Move the file's position as ``os.lseek`` does, and return the new position."""
        offset = operator.index(offset)
        size = self.node.contents.size
        if self.flags & _O_PATH:
            raise os_error(errno.EBADF)
        # SEEK_DATA and SEEK_HOLE look for the next data or hole from an offset within the file.
        if whence in (_SEEK_DATA, _SEEK_HOLE) and not 0 <= offset < size:
            raise os_error(errno.ENXIO)
        if not os.SEEK_SET <= whence <= _SEEK_HOLE:
            raise os_error(errno.EINVAL)
        # Linux allows a file system to report no holes. The next data is then at the offset itself, and the
        # next hole is at the end of the file.
        position_by_whence = (
            offset,  # SEEK_SET
            self.offset + offset,  # SEEK_CUR
            size + offset,  # SEEK_END
            offset,  # SEEK_DATA
            size,  # SEEK_HOLE
        )
        position = position_by_whence[whence]
        if not 0 <= position <= _MAX_SIZE:
            raise os_error(errno.EINVAL)
        self.offset = 0 if self.node is self.system.null else position  # /dev/null always stays at 0
        return self.offset

    def truncate(self, size: int) -> None:
        """Set the file's size in bytes. The caller must already have begun the simulated system call."""
        # An ``O_PATH`` descriptor cannot be truncated, which gives EBADF. But Linux checks the size first, so
        # a negative size must skip this check and give EINVAL below.
        if operator.index(size) >= 0 and self.flags & _O_PATH:
            raise os_error(errno.EBADF)
        is_writable = self.flags & _ACCESS_MODE != os.O_RDONLY
        if size < 0 or self.node.kind != stat.S_IFREG or not is_writable:
            raise os_error(errno.EINVAL)
        _resize(self.system, self.node, size, call="truncate")

    def allocate(self, offset: int, length: int) -> None:
        """Extend the file as ``os.posix_fallocate`` does."""
        if offset < 0 or length <= 0:
            raise os_error(errno.EINVAL)
        inode = self._contents(forbidden_mode=os.O_RDONLY)
        _resize(self.system, self.node, max(offset + length, inode.size), call="fallocate")

    def sync(self) -> None:
        """Make the file's contents, or the directory's entries, durable, as ``fsync`` does.

        The caller must already have begun the simulated system call.
        """
        if self.flags & _O_PATH:
            raise os_error(errno.EBADF)
        if self.node is self.system.null:
            raise os_error(errno.EINVAL)
        try:
            report_io("sync", "fsync", self.path)  # lets a fault kill the process or fail the call
        except OSError as problem:
            # A failed sync still takes time, and loses data. ``_sync`` does both, and then raises the error.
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
    """Set the size of a file for the system call ``call``, which is "truncate" or "fallocate"."""
    if size > _MAX_SIZE:
        raise os_error(errno.EFBIG)
    report_io("write", call, node.path)
    # Extending a file with ``truncate`` only leaves a hole, so that call cannot run out of space.
    allocates = call == "fallocate"
    use_disk(system, allocates=allocates)
    if allocates:
        _require_space(system, size - node.contents.size)
    drop_privileges(system, node)  # a change of the size clears the set-user-ID and set-group-ID bits
    system.resize(node, size)


def _sync(system: FileSystem, node: Node | None, problem: OSError | None = None) -> None:
    """Wait for the disk, and then make the earlier changes of ``node`` durable.

    If ``node`` is None, this syncs the whole file system, as ``os.sync`` does.

    Args:
        problem: The error with which a fault has already decided to fail this sync, or None.

    Raises:
        OSError: The sync has failed. As on Linux, it has then lost unsynced writes for good.
        ProcessDied: A fault has killed the caller.
    """
    process = current_process()
    thread = current_kernel().thread
    disk = system.disk
    process.disk_operation()  # counts the operation; a crash that is scheduled for it happens here
    # The disk can also fail a sync at random, except for ``os.sync``, which cannot report errors.
    if node is not None and problem is None:
        problem = disk.random_error()

    make_durable = system.begin_sync(node)  # covers only the changes so far, and not those during the wait
    delay_ns = disk.start_sync()
    if thread is not None:  # a Trio task cannot block, and skips the wait
        # Block the thread in ``until``, which waits for a condition or a timeout. ``bool()`` is always False,
        # so only the timeout ends this wait.
        never_ready = bool
        no_queues = ()
        thread.call(until, never_ready, delay_ns / SECOND, no_queues)
    # A crash can also be scheduled for the end of the wait, when nothing is durable yet.
    system.machine.reached("sync")
    process.check()  # raises if the process has died

    # A fault may be set to kill the process right after this sync, before the program learns the result.
    # ``end_call`` performs that kill, so it precedes both the error and the normal return. Its argument is
    # the result of the system call, and a sync has none.
    if node is not None and problem is not None:
        system.fail_sync(node)
        end_call(None)
        raise disk_error(problem.errno or errno.EIO)
    if not disk.lying:  # a fault can make the disk acknowledge a sync without performing it
        make_durable()
    # Add the sync to the run's digest, the hash by which two runs are checked to be identical.
    disk.engine.note(_NOTE_SYNC, system.machine.index, system.journal.stamp)
    end_call(None)


def find_file(descriptor: Any) -> OpenFile:
    """Begin a system call on the descriptor of a file or directory."""
    description = descriptors.find(descriptor)
    if not isinstance(description, OpenFile):
        raise os_error(errno.ESPIPE)
    return description


def open_descriptor(path: Any, flags: int, mode: int = 0o777, *, dir_fd: int | None = None) -> int:
    """Stand in for ``os.open``."""
    text = parse(path)
    flags = operator.index(flags)
    mode = operator.index(mode)
    if flags & _O_DIRECT:
        refuse(f"open({text!r})", "O_DIRECT is not simulated")
    if text in _STANDARD_STREAMS:
        streams = current_kernel().state().standard_streams
        # A process that runs a command line has simulated standard streams, and opening one duplicates it.
        if streams:
            stream_number = _STANDARD_STREAMS.index(text)
            return descriptors.dup(streams[stream_number])
    if flags & _O_PATH:  # Linux then ignores the other flags
        flags &= _O_PATH | _O_DIRECTORY | _O_NOFOLLOW
    with naming(path):
        system = begin_disk_call()
        permissions = mode & 0o7777 & ~current_kernel().state().umask
        node = _open(system, text, flags, permissions, dir_fd)
    return current_kernel().add(OpenFile(system, node, flags))


def _open(system: FileSystem, path: str, flags: int, mode: int, dir_fd: int | None) -> Node:
    """Find or create the node for ``os.open``, with the checks of Linux in their order.

    ``mode`` has the permissions of a new file.
    """
    if flags & os.O_CREAT and flags & _O_DIRECTORY:
        raise os_error(errno.EINVAL)
    if flags & _O_TMPFILE and flags & _ACCESS_MODE == os.O_RDONLY:
        raise os_error(errno.EINVAL)
    resolver = Resolver(system)
    place = resolver.place(path, dir_fd)
    if place.directory is system.devices:
        _require_simulated_device(path, place)

    if not flags & os.O_CREAT:
        existing = resolver.node(place, follow=not flags & _O_NOFOLLOW)
        return _open_existing(system, existing, flags, mode)

    place = _follow_to_create(resolver, place, flags)
    node = place.get()
    if node is None:
        return _create_file(system, place, mode)
    if flags & os.O_EXCL:
        raise os_error(errno.EEXIST)
    if isinstance(node, Directory):
        raise os_error(errno.EISDIR)
    return _open_existing(system, node, flags, mode)


def _require_simulated_device(path: str, place: Place) -> None:
    """Reject the opening of an entry of ``/dev``, except for the null device and the directory ``shm``."""
    if place.name == "tty":  # a program has no controlling terminal
        raise os_error(errno.ENXIO)
    if place.is_entry and place.name not in ("null", "shm"):
        refuse(f"open({path!r})", "devices are not simulated")


def _create_file(system: FileSystem, place: Place, permissions: int) -> Node:
    """Create an empty regular file under a name that is not in use."""
    require_creatable(system, place)
    report_io("write", "create", place.path)
    node = system.create(place.directory, stat.S_IFREG | permissions)
    system.set_entries(Edit(place.directory, place.name, node))
    return node


def _open_existing(system: FileSystem, node: Node, flags: int, permissions: int) -> Node:
    """Check that an existing node can be opened with these flags, and apply ``O_TRUNC``.

    Return the node. With ``O_TMPFILE``, the node is a directory, and the result is instead a new file in it
    that has no name and has these ``permissions``.
    """
    if flags & _O_DIRECTORY and not isinstance(node, Directory):
        raise os_error(errno.ENOTDIR)
    if flags & _O_TMPFILE and isinstance(node, Directory):
        require(system, node, os.W_OK | os.X_OK)
        return system.create(node, stat.S_IFREG | permissions)
    if flags & _O_PATH:  # it gives no access to the contents, so it needs no permission
        return node

    wanted = _PERMISSIONS[flags & _ACCESS_MODE]
    if flags & os.O_TRUNC:
        wanted |= os.W_OK
    _check_and_load(system, node, wanted)
    if flags & os.O_TRUNC and node.kind == stat.S_IFREG:
        report_io("write", "truncate", node.path)
        drop_privileges(system, node)  # a truncation clears the set-user-ID and set-group-ID bits
        system.resize(node, new_size=0)
    return node


def _follow_to_create(resolver: Resolver, place: Place, flags: int) -> Place:
    """Return the directory and the name at which ``O_CREAT`` finds or creates its file.

    That is ``place`` itself, unless a symbolic link is there. Linux then follows the link, even if its target
    does not exist yet.
    """
    # ``is_entry`` is false for "/", "." and "..". Those are existing directories, so there is no link to
    # follow.
    while place.is_entry:
        if place.has_slash:  # a trailing slash demands a directory, which ``open`` cannot create
            raise os_error(errno.EISDIR)
        node = place.get()
        # With O_EXCL or O_NOFOLLOW, a link is not followed, and ``open`` then fails on the link itself.
        if node is None or node.kind != stat.S_IFLNK or flags & (os.O_EXCL | _O_NOFOLLOW):
            break
        place = resolver.follow_link(place, node)
    return place


def _check_and_load(system: FileSystem, node: Node, wanted: int) -> None:
    """Check that an existing node can be opened with the ``wanted`` permissions, such as ``os.W_OK``.

    If the node shows a file of the real machine, also read that file's contents into it.
    """
    # Path resolution stops at a link only with O_NOFOLLOW, for which Linux reports ELOOP.
    if node.kind == stat.S_IFLNK:
        raise os_error(errno.ELOOP)
    if node.kind == stat.S_IFDIR and wanted & os.W_OK:
        raise os_error(errno.EISDIR)
    require(system, node, wanted)
    if node.kind == stat.S_IFREG:
        if wanted & os.W_OK:
            # The host gets its own copy of a real file, so that writes never reach the original.
            system.copy_up(node)
        else:
            node.load()
    elif node.kind == stat.S_IFSOCK:
        raise os_error(errno.ENXIO)
    elif node.kind != stat.S_IFDIR and node is not system.null:
        refuse(f"open({node.path!r})", "devices and named pipes are not simulated")


def fsync(fd: Any) -> None:
    """Stand in for ``os.fsync`` and ``os.fdatasync``."""
    file = descriptors.find(fd)
    if not isinstance(file, OpenFile):
        raise os_error(errno.EINVAL)
    file.sync()


def sync_all() -> None:
    """Stand in for ``os.sync``."""
    system_call()
    report_io("sync", "sync", "/")
    _sync(current_file_system(), node=None)


def truncate(path: Any, length: int) -> None:
    """Stand in for ``os.truncate`` and ``os.ftruncate``."""
    if isinstance(path, int):
        # Lower numbers are descriptors of the real process, whose files a simulation must not change.
        if path < FIRST_DESCRIPTOR:
            descriptors.refuse_real("os.ftruncate", path)
        file = descriptors.find(path)
        if not isinstance(file, OpenFile):
            raise os_error(errno.EINVAL)
        file.truncate(length)
        return
    system_call()
    with naming(path):
        if operator.index(length) < 0:
            raise os_error(errno.EINVAL)
        system = current_file_system()
        node = find_node(path)
        # Make the same checks as for opening the file for writing.
        _check_and_load(system, node, os.W_OK)
        if node is system.null:  # it can be opened for writing, but only a regular file has a size to set
            raise os_error(errno.EINVAL)
        _resize(system, node, length, call="truncate")
