"""Open files of the host's ``FileSystem``: opening, reading, writing and syncing.

``directories`` has the calls that change names, and ``metadata`` those that read or change attributes.

``report_io`` announces a change of the disk before it happens. That is a *crash point*: a simulated fault can
fail the call or kill the process there. ``refuse`` fails the test, because the program uses something that is
not simulated. ``FileSystem.null`` is the node of ``/dev/null``.
"""

from __future__ import annotations

import errno
import operator
import os
import stat
from typing import Any, Final, Literal, NamedTuple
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
from ..nodes import Directory, FileNode
from ..waiting import NEVER_READY, until
from .directories import begin_disk_call, inject_disk_faults, require_creatable
from .file_system import EntryEdit, FileSystem
from .metadata import clear_set_id_bits
from .paths import (
    Location,
    NodeDescription,
    PathResolver,
    current_file_system,
    decode_path,
    filename_in_errors,
    find_node,
    require_permission,
)

__tracebackhide__ = True  # hide these frames in pytest tracebacks


_STANDARD_STREAMS: Final = ("/dev/stdin", "/dev/stdout", "/dev/stderr")
_ACCESS_MODE: Final = os.O_WRONLY | os.O_RDWR
_PERMISSIONS_BY_ACCESS_MODE: Final = {
    os.O_RDONLY: os.R_OK,
    os.O_WRONLY: os.W_OK,
    os.O_RDWR: os.R_OK | os.W_OK,
    os.O_WRONLY | os.O_RDWR: os.R_OK | os.W_OK,  # a special mode of Linux; see open(2)
}
_O_DIRECTORY: Final = getattr(os, "O_DIRECTORY", 0)
_O_NOFOLLOW: Final = getattr(os, "O_NOFOLLOW", 0)
_O_SYNC: Final = getattr(os, "O_SYNC", 0) | getattr(os, "O_DSYNC", 0)
_O_TMPFILE: Final = getattr(os, "O_TMPFILE", 0) & ~_O_DIRECTORY
_O_PATH: Final = getattr(os, "O_PATH", 0)
_O_DIRECT: Final = getattr(os, "O_DIRECT", 0)
_O_NOATIME: Final = getattr(os, "O_NOATIME", 0)
_SEEK_DATA = 3
_SEEK_HOLE = 4
_PAGE_BYTES: Final = 4096
_FILE_BYTES_MAX: Final = 1 << 44  # as on ext4
_HOLE_BYTES_MAX: Final = 1 << 28  # a hole before written data takes real memory
_PARTIAL_WRITE_PROBABILITY: Final = 0.75  # that a write which fills the disk is short instead of failing
#: The codes under which writes and syncs enter the digest of the run.
_DIGEST_WRITE = 0x18
_DIGEST_SYNC = 0x19
#: After a failed ``flush``, closing a text file repeats the write this often. A real disk fails those too.
_FAILED_REPEATS: Final = 2


class _FailedWrite(NamedTuple):
    """A write that a fault has failed."""

    data: bytes
    code: int  # the errno
    time_ns: int  # the virtual time of the failure
    repeats_left: int = _FAILED_REPEATS

    def is_repeated_by(self, data: bytes, now: int) -> bool:
        """Return whether a write of ``data`` at the time ``now`` is a repetition that must fail too."""
        return self.repeats_left > 0 and self.time_ns == now and self.data == data


class OpenFile(NodeDescription):
    """An open file or directory. ``inode`` has the contents of a file, and is None for a directory."""

    def __init__(self, file_system: FileSystem, node: FileNode, flags: int) -> None:
        super().__init__()
        self.file_system = file_system  # the file system of its host
        self.node = node
        self.flags = flags  # of ``open``
        self.inode = None if isinstance(node, Directory) else node.contents
        self.offset = 0  # the position of the next ``read`` or ``write``
        self._last_write_was_short = False  # because of a fault; the next write then fails
        self._failed_write: _FailedWrite | None = None  # the latest write, if a fault has failed it

    @property
    def path(self) -> str:
        """The absolute path of the file, under its most recent name."""
        return self.node.path

    def _contents_for(self, access: Literal["reading", "writing"]) -> Inode:
        """Return the file's contents. Raise ``OSError`` unless it is a file that is open for ``access``."""
        forbidden_mode = os.O_WRONLY if access == "reading" else os.O_RDONLY
        access_mode = self.flags & _ACCESS_MODE
        if access_mode == forbidden_mode or self.flags & _O_PATH:  # O_PATH gives no access to the contents
            raise os_error(errno.EBADF)
        if self.inode is None:
            raise os_error(errno.EISDIR)
        return self.inode

    def read_at(self, size: int, offset: int) -> bytes:
        """Return at most ``size`` bytes from ``offset``. The caller must have begun the system call."""
        if size < 0 or offset < 0:
            raise os_error(errno.EINVAL)
        inode = self._contents_for("reading")
        disk = self.file_system.disk
        inject_disk_faults(self.file_system)
        # A read takes simulated time, except from a file of the real machine. A library often reads such a
        # file once and caches it, so only the first run in an interpreter would spend that time, and its
        # clocks would differ from those of its replays.
        if self.node.real_path is None:
            current_kernel().durations.add_file_call()
        data = inode.read(offset, size)
        if size and not self.flags & _O_NOATIME:
            self.file_system.update_access_time(self.node)
        if disk.misreads and data:  # a fault corrupts reads
            return disk.misread(data)
        return data

    def write_at(self, data: bytes, offset: int) -> int:
        """Write ``data`` at ``offset``, and return the number of bytes written.

        That number is smaller than ``len(data)`` if the disk fills up. With ``O_APPEND``, the data goes to
        the end regardless of ``offset``, as on Linux. With ``O_SYNC``, the file is then synced. The caller
        must already have begun the simulated system call.
        """
        _, count = self._write_to_page_cache(data, offset)
        if count and self.flags & _O_SYNC:
            self.sync()
        return count

    def _write_to_page_cache(self, data: bytes, offset: int) -> tuple[int, int]:
        """Write to the page cache, which a power cut can still lose.

        Returns:
            The offset at which the data was written, which with ``O_APPEND`` is the old end of the file, and
            the number of bytes written, which a fault or a full disk can reduce.
        """
        if offset < 0:
            raise os_error(errno.EINVAL)
        inode = self._contents_for("writing")
        file_system = self.file_system
        if not data or self.node is file_system.null:  # /dev/null discards everything
            return offset, len(data)
        data = self._inject_write_faults(data)  # can raise, or shorten the data
        if self.flags & os.O_APPEND:
            offset = inode.size
        self._require_size_within_limits(offset, len(data))
        if file_system.disk.capacity is not None:
            data = self._fit_to_disk(data, offset, file_system.disk.capacity)
        clear_set_id_bits(file_system, self.node)

        # Linux copies a write page by page, and a kill can stop it between two pages.
        spans_pages = offset % _PAGE_BYTES + len(data) > _PAGE_BYTES
        if spans_pages:
            self._write_in_two_parts(data, offset)
        else:
            file_system.write(self.node, offset, data)
        _add_write_to_digest(file_system, offset, data)
        return offset, len(data)

    def _require_size_within_limits(self, offset: int, size: int) -> None:
        """Reject a write of ``size`` bytes at ``offset`` that makes the file, or a hole in it, too large."""
        if offset + size > _FILE_BYTES_MAX:
            raise os_error(errno.EFBIG)
        # The simulator fills a hole before written data with zeros, which take real memory.
        hole_bytes = offset - len(self.node.contents.data)
        if hole_bytes > _HOLE_BYTES_MAX:
            limit_mib = _HOLE_BYTES_MAX >> 20
            refuse(f"write({self.path!r})", f"holes of more than {limit_mib} MiB are not simulated")

    def _write_in_two_parts(self, data: bytes, offset: int) -> None:
        """Write data that spans several pages, and let a fault kill the process at a random page boundary.

        Linux checks for SIGKILL before it copies each page, so even a kill can tear such a write.
        """
        file_system = self.file_system
        bytes_in_first_page = _PAGE_BYTES - offset % _PAGE_BYTES
        page_boundaries = range(bytes_in_first_page, len(data), _PAGE_BYTES)
        split = file_system.rng.choice(page_boundaries)
        file_system.write(self.node, offset, data[:split])
        # A fault may kill the process here, but not fail the call: Linux would return the bytes so far.
        second_part = f"{self.path} (the part after {split:,} of {len(data):,} bytes)"
        report_io("write", "write", second_part, faults=())
        file_system.write(self.node, offset + split, data[split:])

    def _fit_to_disk(self, data: bytes, offset: int, capacity: int) -> bytes:
        """Return the part of ``data`` to write on a disk of limited capacity, or raise ENOSPC."""
        file_system = self.file_system
        file_size = self.node.contents.size
        free_bytes = max(capacity - file_system.disk.used(), 0)
        # Overwriting existing bytes takes no space, so the write can extend to the file's end plus the free
        # space.
        fitting_bytes = file_size + free_bytes - offset
        # If only a part fits, a real write may store all of that part, store less, or fail. Programs must
        # handle each outcome, so the seed chooses one.
        fits_partly = 0 < fitting_bytes < len(data)
        if fits_partly and file_system.rng.random() < _PARTIAL_WRITE_PROBABILITY:
            fewer_bytes = file_system.rng.randint(1, fitting_bytes)
            count = file_system.rng.choice((fitting_bytes, fewer_bytes))
            data = data[:count]
        # This raises if the data, shortened or not, still does not fit.
        _require_space(file_system, growth=offset + len(data) - file_size)
        return data

    def _inject_write_faults(self, data: bytes) -> bytes:
        """Let faults act on a write that is about to happen, and return the part of ``data`` to write.

        Raises:
            OSError: A fault fails this write, or a fault of the previous write still has an effect.
            ProcessDied: A fault has killed the caller.
        """
        now = self.file_system.disk.engine.now
        previous_failure = self._failed_write
        self._failed_write = None
        try:
            # ``report_io`` raises if a fault fails this write. It returns True if a fault makes the write
            # *short*, which means that only a part of the data is written.
            is_short = report_io("write", "write", self.path, faults=faults_of_write(len(data)))
            # A short write means that the disk has filled up, so the attempt to write the rest fails.
            if self._last_write_was_short:
                raise disk_error(errno.ENOSPC)
            inject_disk_faults(self.file_system, allocates=True)
        except OSError as error:
            self._last_write_was_short = False
            self._failed_write = _FailedWrite(bytes(data), code=error.errno or errno.EIO, time_ns=now)
            raise

        # After a failed flush, Python's ``close`` immediately writes the same data again. A real disk would
        # still be failing, so that write gets the same error.
        if previous_failure is not None:
            self._fail_if_repetition(previous_failure, data, now)

        self._last_write_was_short = is_short
        if is_short:
            count = self.file_system.rng.randrange(1, len(data))
            return data[:count]
        return data

    def _fail_if_repetition(self, failure: _FailedWrite, data: bytes, now: int) -> None:
        """Raise the error of the previous write again, if a write of ``data`` immediately repeats it.

        When the flush of a buffered Python file fails, the data stays in the buffer, and ``close`` writes it
        again. A real disk would still be failing then. Only as many repetitions fail as ``close`` makes, so
        that a program's own retry can succeed.
        """
        if failure.is_repeated_by(data, now):
            self._failed_write = failure._replace(repeats_left=failure.repeats_left - 1)
            raise disk_error(failure.code)

    def read(self, size: int) -> bytes:
        data = self.read_at(size, self.offset)
        self.offset += len(data)
        return data

    def read_outside_simulation(self, size: int) -> bytes:
        """Read for a thread that C code has started. This takes no time, and no fault applies."""
        data = self._contents_for("reading").read(self.offset, size)
        self.offset += len(data)
        return data

    def write(self, data: bytes) -> int:
        """Write at the file's position, advance that, and return the number of bytes written."""
        offset, count = self._write_to_page_cache(data, self.offset)
        if count and self.node is not self.file_system.null:  # /dev/null has no position and needs no sync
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
        is_within_file = 0 <= offset < size
        if whence in (_SEEK_DATA, _SEEK_HOLE) and not is_within_file:
            raise os_error(errno.ENXIO)
        is_known_whence = os.SEEK_SET <= whence <= _SEEK_HOLE
        if not is_known_whence:
            raise os_error(errno.EINVAL)
        if whence == os.SEEK_CUR:
            position = self.offset + offset
        elif whence == os.SEEK_END:
            position = size + offset
        elif whence == _SEEK_HOLE:
            position = size  # Linux allows a file system to report no holes before the end of a file
        else:  # SEEK_SET, or SEEK_DATA, for which every byte counts as data
            position = offset
        if not 0 <= position <= _FILE_BYTES_MAX:
            raise os_error(errno.EINVAL)
        self.offset = 0 if self.node is self.file_system.null else position  # /dev/null always stays at 0
        return self.offset

    def truncate(self, size: int) -> None:
        """Set the file's size in bytes. The caller must already have begun the simulated system call."""
        if operator.index(size) < 0:
            raise os_error(errno.EINVAL)
        if self.flags & _O_PATH:
            raise os_error(errno.EBADF)
        is_writable = self.flags & _ACCESS_MODE != os.O_RDONLY
        if self.node.kind != stat.S_IFREG or not is_writable:
            raise os_error(errno.EINVAL)
        _resize(self.file_system, self.node, size, call="truncate")

    def allocate(self, offset: int, length: int) -> None:
        """Extend the file as ``os.posix_fallocate`` does."""
        if offset < 0 or length <= 0:
            raise os_error(errno.EINVAL)
        inode = self._contents_for("writing")
        _resize(self.file_system, self.node, max(offset + length, inode.size), call="fallocate")

    def sync(self) -> None:
        """Make the file's contents, or the directory's entries, durable, as ``fsync`` does.

        The caller must already have begun the simulated system call.
        """
        if self.flags & _O_PATH:
            raise os_error(errno.EBADF)
        if self.node is self.file_system.null:
            raise os_error(errno.EINVAL)
        try:
            report_io("sync", "fsync", self.path)  # lets a fault kill the process or fail the call
        except OSError as injected_error:
            # A failed sync still takes time, and loses data. ``_sync`` does both, and raises the error.
            _sync(self.file_system, self.node, injected_error)
        else:
            _sync(self.file_system, self.node)


def _add_write_to_digest(file_system: FileSystem, offset: int, data: bytes) -> None:
    """Add a write to the run's digest, the hash by which two runs are checked to be identical."""
    fingerprint = (offset << 16) ^ crc32(data)  # any number that depends on both would do
    file_system.disk.engine.note(_DIGEST_WRITE, file_system.machine.index, fingerprint)


def _require_space(file_system: FileSystem, growth: int) -> None:
    """Raise ``OSError`` (ENOSPC) unless the files can grow by ``growth`` bytes."""
    try:
        file_system.disk.check_space(growth)
    except OSError:
        raise disk_error(errno.ENOSPC) from None


def _resize(file_system: FileSystem, node: FileNode, size: int, call: str) -> None:
    """Set the size of a file for the system call ``call``, which is "truncate" or "fallocate"."""
    if size > _FILE_BYTES_MAX:
        raise os_error(errno.EFBIG)
    report_io("write", call, node.path)
    # Extending a file with ``truncate`` only leaves a hole, so that call cannot run out of space.
    allocates = call == "fallocate"
    inject_disk_faults(file_system, allocates=allocates)
    if allocates:
        _require_space(file_system, size - node.contents.size)
    clear_set_id_bits(file_system, node)
    file_system.resize(node, size)


def _sync(file_system: FileSystem, node: FileNode | None, injected_error: OSError | None = None) -> None:
    """Wait for the disk, and then make the earlier changes of ``node`` durable.

    If ``node`` is None, this syncs the whole file system, as ``os.sync`` does.

    Args:
        injected_error: The error with which a fault fails this sync of a ``node``, or None.

    Raises:
        OSError: The sync has failed. As on Linux, it has then lost unsynced writes for good.
        ProcessDied: A fault has killed the caller.
    """
    process = current_process()
    disk = file_system.disk
    process.disk_operation()  # counts the operation; a crash that is scheduled for it happens here
    # The disk can also fail a sync at random, except for ``os.sync``, which cannot report errors.
    if node is not None and injected_error is None:
        injected_error = disk.random_error()

    # The sync covers only the changes so far, and not those that are made during the wait.
    make_durable = file_system.begin_sync(node)
    duration_ns = disk.start_sync()
    _sleep_unless_trio_task(duration_ns)
    # A crash can also be scheduled for the end of the wait, when nothing is durable yet.
    file_system.machine.reached("sync")
    process.check()  # raises if the process has died

    if node is not None and injected_error is not None:
        file_system.fail_sync(node)
    else:
        if not disk.lying:  # a fault can make the disk acknowledge a sync without performing it
            make_durable()
        # Add the sync to the run's digest, the hash by which two runs are checked to be identical.
        disk.engine.note(_DIGEST_SYNC, file_system.machine.index, file_system.journal.sequence)
    end_call(None)  # a fault can kill the caller here, before the program learns the result
    if injected_error is not None:
        raise disk_error(injected_error.errno or errno.EIO)


def _sleep_unless_trio_task(delay_ns: int) -> None:
    """Block the calling thread for the duration of a sync. A Trio task cannot block, and skips the wait."""
    thread = current_kernel().running_thread
    if thread is not None:
        no_queues = ()
        thread.await_on_trio(until, NEVER_READY, delay_ns / SECOND, no_queues)


def begin_file_call(descriptor: Any) -> OpenFile:
    """Begin a system call on a descriptor, and return its open file or directory."""
    description = descriptors.find(descriptor)
    if not isinstance(description, OpenFile):  # a pipe or a socket
        raise os_error(errno.ESPIPE)
    return description


def open_descriptor(path: Any, flags: int, mode: int = 0o777, *, dir_fd: int | None = None) -> int:
    """Stand in for ``os.open``."""
    decoded_path = decode_path(path)
    flags = operator.index(flags)
    mode = operator.index(mode)
    if flags & _O_DIRECT:
        refuse(f"open({decoded_path!r})", "O_DIRECT is not simulated")
    if decoded_path in _STANDARD_STREAMS:
        streams = current_kernel().state().standard_streams
        # A process that runs a command line has simulated standard streams, and opening one duplicates it.
        if streams:
            stream_number = _STANDARD_STREAMS.index(decoded_path)
            return descriptors.dup(streams[stream_number])
    if flags & _O_PATH:  # Linux then ignores all flags except these
        flags &= _O_PATH | _O_DIRECTORY | _O_NOFOLLOW
    with filename_in_errors(path):
        file_system = begin_disk_call()
        current_kernel().require_free_descriptors()
        permissions = mode & 0o7777 & ~current_kernel().state().umask
        node = _find_or_create_node(file_system, decoded_path, flags, permissions, dir_fd)
    return current_kernel().add_descriptor(OpenFile(file_system, node, flags))


def _find_or_create_node(
    file_system: FileSystem, path: str, flags: int, permissions: int, dir_fd: int | None
) -> FileNode:
    """Find or create the node for ``os.open``, with the checks of Linux in their order.

    ``permissions`` are those of a new file.
    """
    creates_directory = flags & os.O_CREAT and flags & _O_DIRECTORY
    is_read_only_temporary_file = flags & _O_TMPFILE and flags & _ACCESS_MODE == os.O_RDONLY
    if creates_directory or is_read_only_temporary_file:
        raise os_error(errno.EINVAL)
    resolver = PathResolver(file_system)
    location = resolver.locate(path, dir_fd)
    if location.directory is file_system.devices:
        _require_simulated_device(path, location)

    if not flags & os.O_CREAT:
        existing = resolver.node_at(location, follow=not flags & _O_NOFOLLOW)
        return _open_existing(file_system, existing, flags, permissions)

    location = _follow_links_for_create(resolver, location, flags)
    node = location.find_node()
    if node is None:
        return _create_file(file_system, location, permissions)
    if flags & os.O_EXCL:
        raise os_error(errno.EEXIST)
    if isinstance(node, Directory):
        raise os_error(errno.EISDIR)
    return _open_existing(file_system, node, flags, permissions)


def _require_simulated_device(path: str, location: Location) -> None:
    """Reject the opening of an entry of ``/dev``, except for the null device and the directory ``shm``."""
    if location.name == "tty":  # a program has no controlling terminal
        raise os_error(errno.ENXIO)
    # The names "." and ".." are not ordinary. They refer to directories, which may be opened.
    if location.has_ordinary_name and location.name not in ("null", "shm"):
        refuse(f"open({path!r})", "devices are not simulated")


def _create_file(file_system: FileSystem, location: Location, permissions: int) -> FileNode:
    """Create an empty regular file under a name that is not in use."""
    require_creatable(file_system, location)
    report_io("write", "create", location.path)
    node = file_system.create_unnamed(location.directory, stat.S_IFREG | permissions)
    file_system.set_entries(EntryEdit(location.directory, location.name, node))
    return node


def _open_existing(file_system: FileSystem, node: FileNode, flags: int, permissions: int) -> FileNode:
    """Check that an existing node can be opened with these flags, and apply ``O_TRUNC``.

    Return the node. With ``O_TMPFILE``, the node is a directory, and the result is instead a new file in it
    that has no name and has these ``permissions``.
    """
    if flags & _O_DIRECTORY and not isinstance(node, Directory):
        raise os_error(errno.ENOTDIR)
    if flags & _O_TMPFILE and isinstance(node, Directory):
        require_permission(file_system, node, os.W_OK | os.X_OK)
        return file_system.create_unnamed(node, stat.S_IFREG | permissions)
    if flags & _O_PATH:  # it gives no access to the contents, so it needs no permission
        return node

    needed_access = _PERMISSIONS_BY_ACCESS_MODE[flags & _ACCESS_MODE]
    if flags & os.O_TRUNC:
        needed_access |= os.W_OK
    _check_access_and_load(file_system, node, needed_access)
    if flags & os.O_TRUNC and node.kind == stat.S_IFREG:
        report_io("write", "truncate", node.path)
        clear_set_id_bits(file_system, node)
        file_system.resize(node, new_size=0)
    return node


def _follow_links_for_create(resolver: PathResolver, location: Location, flags: int) -> Location:
    """Return the directory and the name at which ``O_CREAT`` finds or creates its file.

    That is ``location`` itself, unless a symbolic link is there. Linux then follows the link, even if its
    target does not exist yet.
    """
    # With O_EXCL or O_NOFOLLOW, a link is not followed, and ``open`` then fails on the link itself.
    may_follow = not flags & (os.O_EXCL | _O_NOFOLLOW)
    while location.has_ordinary_name:  # "/", "." and ".." are never links
        if location.has_trailing_slash:  # a trailing slash demands a directory, which ``open`` cannot create
            raise os_error(errno.EISDIR)
        node = location.find_node()
        if node is None or node.kind != stat.S_IFLNK or not may_follow:
            break
        location = resolver.follow_link(location, node)
    return location


def _check_access_and_load(file_system: FileSystem, node: FileNode, needed_access: int) -> None:
    """Check that an existing node can be opened for ``needed_access``, such as ``os.W_OK``.

    If the node shows a file of the real machine, also read that file's contents into it.
    """
    # Path resolution stops at a link only with O_NOFOLLOW, for which Linux reports ELOOP.
    if node.kind == stat.S_IFLNK:
        raise os_error(errno.ELOOP)
    if node.kind == stat.S_IFDIR and needed_access & os.W_OK:
        raise os_error(errno.EISDIR)
    require_permission(file_system, node, needed_access)
    if node.kind == stat.S_IFREG:
        if needed_access & os.W_OK:
            # The host gets its own copy of a real file, so that writes never reach the original.
            file_system.make_own_copy(node)
        else:
            node.load()
    elif node.kind == stat.S_IFSOCK:
        raise os_error(errno.ENXIO)
    elif node.kind != stat.S_IFDIR and node is not file_system.null:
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
        _truncate_descriptor(path, length)
        return
    system_call()
    with filename_in_errors(path):
        decode_path(path)  # Python rejects an invalid path before Linux sees the length
        if operator.index(length) < 0:
            raise os_error(errno.EINVAL)
        file_system = current_file_system()
        node = find_node(path)
        _check_access_and_load(file_system, node, os.W_OK)
        # /dev/null can be opened for writing, but only a regular file has a size to set.
        if node is file_system.null:
            raise os_error(errno.EINVAL)
        _resize(file_system, node, length, call="truncate")


def _truncate_descriptor(descriptor: int, length: int) -> None:
    """Perform ``os.ftruncate``. Refuse a descriptor of the real process, whose file must not change."""
    if descriptor < FIRST_DESCRIPTOR:
        descriptors.refuse_real("os.ftruncate", descriptor)
    file = descriptors.find(descriptor)
    if not isinstance(file, OpenFile):
        raise os_error(errno.EINVAL)
    file.truncate(length)
