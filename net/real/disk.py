"""The ``Disk`` interface of ``net.world`` on the local file system.

Syncs run in dedicated threads (``net.real.thread_pool``), so they never queue behind slow name lookups.
"""

from __future__ import annotations

import errno
import os
import shutil
import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, TypeVar

import outcome
import trio

from ..common import portable
from ..common.descriptors import close_number_on_fork, delaying_forks
from ..world import DiskSpace
from .bind_errors import lock_error
from .thread_pool import DiskThreads

if TYPE_CHECKING:
    from .backend import RealBackend

T = TypeVar("T")


class RealFile:
    """A file written at explicit offsets; see ``net.world.DiskFile``."""

    __slots__ = ("_descriptor", "_is_close_deferred", "_on_fork", "_path", "_running_jobs", "_threads")

    def __init__(self, path: str, descriptor: int, threads: DiskThreads) -> None:
        self._path = path
        self._descriptor = descriptor
        self._on_fork = close_number_on_fork(descriptor)
        self._threads = threads
        self._running_jobs = 0  # number of threads using the descriptor
        self._is_close_deferred = False

    def size(self) -> int:
        return os.fstat(self._checked_descriptor()).st_size

    def write_at(self, offset: int, data: bytes) -> None:
        _write_fully(self._checked_descriptor(), offset, data)

    def read_at(self, offset: int, length: int) -> bytes:
        """Return ``length`` bytes from ``offset``, or fewer if the file ends before."""
        parts: list[bytes] = []
        while length > 0:
            part = portable.read_at(self._checked_descriptor(), min(length, 1 << 30), offset)
            if not part:
                break
            parts.append(part)
            offset += len(part)
            length -= len(part)
        return parts[0] if len(parts) == 1 else b"".join(parts)

    def truncate(self, size: int) -> None:
        os.ftruncate(self._checked_descriptor(), size)

    def allocate(self, size: int) -> None:
        portable.allocate(self._checked_descriptor(), size)

    async def sync(self) -> None:
        await self._job(partial(portable.sync_data, self._checked_descriptor()))

    async def persist(self, offset: int, data: bytes) -> float:
        self._check_open()
        return await self._job(partial(self._write_and_sync, offset, data))

    def start_persist(
        self, offset: int, data: bytes, deliver: Callable[[outcome.Outcome[float]], None]
    ) -> None:
        """Start ``persist``. ``deliver`` may be called in a disk thread. Call ``end_job`` after it."""
        self._threads.start(partial(self._write_and_sync, offset, data), deliver)
        self._running_jobs += 1

    def end_job(self) -> None:
        """Note that a thread no longer uses the file, and perform a deferred ``close``."""
        self._running_jobs -= 1
        if self._is_close_deferred and not self._running_jobs:
            self._is_close_deferred = False
            self.close()

    def _write_and_sync(self, offset: int, data: bytes) -> float:
        """Write durably, in a disk thread. Return the seconds of the write without the sync."""
        write_seconds = self._timed_write(offset, data)
        portable.sync_data(self._descriptor)
        return write_seconds

    def _timed_write(self, offset: int, data: bytes) -> float:
        started = time.monotonic()
        _write_fully(self._descriptor, offset, data)
        return time.monotonic() - started

    def close(self) -> None:
        """Close the file, or let ``end_job`` close it if a thread still uses the descriptor."""
        if self._descriptor < 0:
            return
        if self._running_jobs:
            self._is_close_deferred = True
            return
        self._on_fork.close()
        os.close(self._descriptor)
        self._descriptor = -1

    def _check_open(self) -> None:
        if self._descriptor < 0 or self._is_close_deferred:
            raise OSError(errno.EBADF, "the file was closed", self._path)

    def _checked_descriptor(self) -> int:
        self._check_open()
        return self._descriptor

    async def _job(self, work: Callable[[], T]) -> T:
        """Run ``work`` in a thread, deferring any close until it has finished."""
        self._running_jobs += 1
        try:
            return await self._threads.run(work)
        finally:
            self.end_job()


class _NoFsyncFile(RealFile):
    """A file for ``--unsafe-no-fsync``. Its writes survive a process crash, but not a power cut."""

    __slots__ = ()

    async def sync(self) -> None:
        self._check_open()
        await trio.lowlevel.checkpoint()

    async def persist(self, offset: int, data: bytes) -> float:
        self._check_open()
        write_seconds = self._timed_write(offset, data)
        await trio.lowlevel.checkpoint()
        return write_seconds

    def start_persist(
        self, offset: int, data: bytes, deliver: Callable[[outcome.Outcome[float]], None]
    ) -> None:
        self._running_jobs += 1
        deliver(outcome.capture(self._timed_write, offset, data))


def _write_fully(descriptor: int, offset: int, data: bytes) -> None:
    """Write all of ``data`` at ``offset``, continuing after short writes."""
    written = portable.write_at(descriptor, data, offset)
    if written == len(data):
        return
    rest = memoryview(data)[written:]
    while rest:
        offset += written
        written = portable.write_at(descriptor, rest, offset)
        rest = rest[written:]


class RealLock:
    """An advisory lock that is released when the process exits."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._on_fork = close_number_on_fork(descriptor)

    def release(self) -> None:
        if self._descriptor >= 0:
            self._on_fork.close()
            os.close(self._descriptor)
            self._descriptor = -1


class RealDisk:
    """The local file system. Directories are created with mode 0700 and files with 0600.

    Args:
        threads: Maximum number of concurrent syncs.
        durable: If False, opened files are never synced, so a power cut may lose their contents.
        directory: The base of relative paths; "": the working directory at the time of each operation.
    """

    def __init__(self, threads: int = 4, *, durable: bool = True, directory: str = "") -> None:
        self._resolve: Callable[[str], str] = partial(os.path.join, directory)
        self._file_class = RealFile if durable else _NoFsyncFile
        self._threads = DiskThreads(threads)

    async def offload(self, job: Callable[[], T]) -> T:
        return await self._threads.run(job)

    async def spaces(self, *directories: str) -> Sequence[DiskSpace | None]:
        paths = [self._resolve(directory) for directory in directories]
        usages = await self._threads.run(lambda: [shutil.disk_usage(path) for path in paths])
        return [DiskSpace(usage.total, usage.free) if usage.total else None for usage in usages]

    def exists(self, path: str) -> bool:
        return os.path.exists(self._resolve(path))

    def real_path(self, path: str) -> str:
        return os.path.realpath(self._resolve(path))

    def list(self, path: str) -> list[str]:
        return sorted(os.listdir(self._resolve(path)))

    def make_dirs(self, path: str) -> None:
        """Create a directory and its missing parents with mode 0700, and make its path durable."""
        # os.makedirs applies its mode only to the last directory.
        missing: list[str] = []
        path = self._resolve(path)
        directory = path
        while directory and not os.path.isdir(directory):
            missing.append(directory)
            directory = os.path.dirname(directory)
        for directory in reversed(missing):
            try:
                os.mkdir(directory, 0o700)
            except FileExistsError:
                # Another member may have created a shared parent, and "wal/" comes after "wal".
                if not os.path.isdir(directory):
                    raise
        portable.sync_name(path)

    def read(self, path: str) -> bytes:
        with open(self._resolve(path), "rb") as file:
            return file.read()

    def write_atomic(self, path: str, data: bytes) -> None:
        """Replace a file durably through ``<path>.tmp``. A crash leaves the old or the new content."""
        path = self._resolve(path)
        temporary = f"{path}.tmp"
        descriptor = portable.open_file(temporary, os.O_WRONLY | os.O_CREAT | os.O_TRUNC)
        try:
            _write_fully(descriptor, 0, data)
            portable.sync_file(descriptor)
        finally:
            os.close(descriptor)
        os.replace(temporary, path)
        self.sync_dir(os.path.dirname(path))

    @delaying_forks()
    def open(self, path: str, *, create: bool = False, read_only: bool = False) -> RealFile:
        if read_only and os.path.isdir(self._resolve(path)):  # the kernel rejects it only for writing
            raise IsADirectoryError(errno.EISDIR, os.strerror(errno.EISDIR), path)
        flags = (os.O_RDONLY if read_only else os.O_RDWR) | (os.O_CREAT if create else 0)
        return self._file_class(path, portable.open_file(self._resolve(path), flags), self._threads)

    def open_backend(self, path: str, *, quota_bytes: int = 0) -> RealBackend:
        from .backend import RealBackend  # imported lazily: plain file access does not need LMDB

        return RealBackend(self._resolve(path), self._threads, quota_bytes=quota_bytes)

    def rename(self, old: str, new: str) -> None:
        os.replace(self._resolve(old), self._resolve(new))

    def remove(self, path: str) -> None:
        os.unlink(self._resolve(path))

    def sync_dir(self, path: str) -> None:
        portable.sync_directory(self._resolve(path))

    @delaying_forks()
    def lock(self, path: str) -> RealLock:
        """Lock a file, creating it if needed. ``BlockingIOError`` names the holder in a note, if known."""
        descriptor = portable.open_file(self._resolve(path), os.O_RDWR | os.O_CREAT)
        try:
            portable.lock_file(descriptor)
        except BlockingIOError:
            os.close(descriptor)
            raise lock_error(path) from None
        except BaseException:
            os.close(descriptor)
            raise
        return RealLock(descriptor)


def working_directory() -> str:
    """Return the working directory of the process, or "" if it was deleted."""
    try:
        return os.getcwd()
    except OSError:
        return ""
