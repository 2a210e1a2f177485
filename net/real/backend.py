"""The ``Backend`` interface of ``net.world``, implemented with LMDB.

LMDB is a single-file copy-on-write B+ tree with two alternating roots. A commit writes new pages, syncs them
and then writes the new root, so it is atomic across crashes. Readers see a snapshot, whose pages are not
reused until it is released. The file never shrinks by itself.

All buckets share one tree, with the bucket name as a key prefix, so a small database takes only a few pages.
The map only reserves address space, and cannot grow while a view is open. It is far larger than any database,
unless the process has a limit on address space; then the quota sizes it (``map_bytes``). Reads are memory
accesses in the caller's thread; commits run in a worker thread.
"""

from __future__ import annotations

import errno
import os
import shutil
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from struct import Struct as Layout
from typing import Final, TypeAlias, TypeVar

import google_crc32c
import lmdb
import trio

from tercet.core.errors import Corruption

from ..common import portable
from ..world import Change
from .thread_pool import DiskThreads

__all__ = ["OnDamage", "RealBackend", "map_bytes"]

T = TypeVar("T")

_MAP_BYTES = 1 << 40
_MAP_BYTES_MIN = 1 << 31
#: A map has this much room beyond the quota, and a quarter of the quota, for writes that were admitted before
#: the alarm and for the pages that a compaction copies.
_MAP_MARGIN_BYTES = 64 << 20
#: The address space that a member needs besides its maps: code, heap and the stacks of its threads.
_HEAP_BYTES = 768 << 20
_FREE_BYTES_MIN = 1 << 20
#: Free space that a defragmentation leaves for the log.
_DEFRAGMENT_MARGIN_BYTES = 4 << 20
_NAME_END = b"\0"
_AFTER_NAME_END = b"\1"
#: Called with the bucket and key of a corrupt row.
OnDamage: TypeAlias = Callable[[str, bytes], object]


@contextmanager
def _translated(path: str) -> Iterator[None]:
    """Translate LMDB errors into ``OSError`` and ``Corruption``."""
    try:
        yield
    except lmdb.MapFullError as error:
        raise _no_address_space("the database's memory map is full", path) from error
    except lmdb.MemoryError as error:
        raise _no_address_space(
            "there is not enough memory or address space for the database", path
        ) from error
    except (
        lmdb.CorruptedError,
        lmdb.InvalidError,
        lmdb.PageNotFoundError,
        lmdb.VersionMismatchError,
    ) as error:
        raise Corruption(f"the database {path} is damaged: {error}") from error
    except lmdb.Error as error:
        for number in (errno.EMFILE, errno.ENFILE):
            if os.strerror(number) in str(error):
                raise OSError(number, os.strerror(number), path) from error
        full = os.strerror(errno.ENOSPC) in str(error) or _is_full(path)
        raise OSError(errno.ENOSPC if full else errno.EIO, str(error), path) from error


def _no_address_space(problem: str, path: str) -> OSError:
    """Return an ENOMEM error, which names the limit on address space if there is one."""
    limit = portable.address_space_limit()
    if limit < 4 * _MAP_BYTES:
        problem += f": raise the limit on address space (ulimit -v, LimitAS=), which is {limit >> 20} MiB"
    return OSError(errno.ENOMEM, problem, path)


def map_bytes(path: str, quota_bytes: int = 0) -> int:
    """Return the size of the map for a backend file, which need not exist.

    Args:
        quota_bytes: A member's quota; negative if it has none. 0 is for a tool, which needs only one map.

    Raises:
        OSError: ENOMEM, because the limit on address space is too low for a member with this quota.
    """
    limit = portable.address_space_limit()
    data_bytes = max(quota_bytes, os.path.getsize(path) if os.path.exists(path) else 0)
    needed = data_bytes + data_bytes // 4 + _MAP_MARGIN_BYTES
    # A defragmentation and a received snapshot map a second file.
    total = 2 * needed + _HEAP_BYTES
    if quota_bytes and total > limit:
        problem = (
            f"a database of up to {data_bytes >> 20} MiB needs {(total >> 20) + 1} MiB of address space, but "
            f"the limit is {limit >> 20} MiB: raise it (ulimit -v, LimitAS=), or lower --quota-backend-bytes"
        )
        raise OSError(errno.ENOMEM, problem, path)
    # Take more if there is room, because a leader with a larger quota can fill this member's backend too.
    return max(needed, min(_MAP_BYTES, (limit - _HEAP_BYTES) // 4)) >> 20 << 20


def _is_full(path: str) -> bool:
    """Return whether the disk is full. LMDB reports the first symptom, a short write, as an I/O error."""
    try:
        return shutil.disk_usage(os.path.dirname(path) or ".").free < _FREE_BYTES_MIN
    except OSError:
        return False


class _Environment:
    """A reference-counted LMDB environment."""

    def __init__(self, path: str, on_damage: OnDamage | None, quota_bytes: int) -> None:
        self.path = path
        self.handle = _open(path, map_bytes(path, quota_bytes))
        #: The largest file for which the map still has its margins; the inverse of ``map_bytes``.
        self.size_limit = (int(self.handle.info()["map_size"]) - _MAP_MARGIN_BYTES) * 4 // 5
        self.users = 1
        self._on_damage = on_damage
        self._pad_truncated_file()

    def _pad_truncated_file(self) -> None:
        """Zero-pad a truncated file, because reading the map past its end would kill the process."""
        with _translated(self.path), self.handle.begin():
            needed = (int(self.handle.info()["last_pgno"]) + 1) * int(self.handle.stat()["psize"])
        if os.path.getsize(self.path) < needed:
            os.truncate(self.path, needed)

    def value(self, key: bytes, stored: memoryview) -> memoryview:
        """Return the value of a stored row. Raise ``Corruption`` if its checksum does not match."""
        try:
            return verify_checksum(key, stored)
        except ChecksumError:
            bucket, _, rest = key.partition(_NAME_END)
            if self._on_damage is not None:
                self._on_damage(bucket.decode(errors="replace"), rest)
                return stored[CHECKSUM_BYTES:]
            raise Corruption(
                f"the database {self.path} is damaged: a row of {bucket.decode(errors='replace')!r} "
                f"({rest.hex()}) does not match its checksum"
            ) from None

    def release(self) -> None:
        """Drop a reference, and close the environment if it was the last one."""
        self.users -= 1
        if not self.users:
            self.handle.close()

    def write(self, changes: Iterable[Change]) -> None:
        """Commit the changes durably."""
        with _translated(self.path):
            # Clear stale readers: a killed ``tercetctl backup`` would otherwise pin its pages forever.
            self.handle.reader_check()
            with self.handle.begin(write=True) as transaction:
                for bucket, key, value in changes:
                    if value is None:
                        transaction.delete(_full_key(bucket, key))
                    else:
                        transaction.put(full := _full_key(bucket, key), add_checksum(full, value))

    def measure(self) -> tuple[int, int]:
        """Return the file size and the size in use, in bytes."""
        with _translated(self.path), self.handle.begin():
            last, tree = int(self.handle.info()["last_pgno"]), self.handle.stat()
        page = int(tree["psize"])
        pages = 2 + int(tree["branch_pages"] + tree["leaf_pages"] + tree["overflow_pages"])
        return (last + 1) * page, min(last + 1, pages) * page


class _View:
    """A read transaction: a snapshot of the state when it started."""

    def __init__(self, environment: _Environment) -> None:
        self._environment: _Environment | None = environment
        self._path = environment.path
        with _translated(environment.path):
            self._transaction = environment.handle.begin(buffers=True)
        environment.users += 1

    def renew(self) -> None:
        """Advance to the latest committed state."""
        assert self._environment is not None
        self._transaction.abort()
        with _translated(self._environment.path):
            self._transaction = self._environment.handle.begin(buffers=True)

    def borrow(self, bucket: str, key: bytes) -> memoryview | None:
        self._check()
        full = _full_key(bucket, key)
        try:
            found: memoryview | None = self._transaction.get(full)
        except lmdb.Error:
            with _translated(self._path):  # entered only on failure, because this is the hot path
                raise
        return None if found is None or self._environment is None else self._environment.value(full, found)

    def borrow_unverified(self, bucket: str, key: bytes) -> memoryview | None:
        self._check()
        try:
            found: memoryview | None = self._transaction.get(_full_key(bucket, key))
        except lmdb.Error:
            with _translated(self._path):
                raise
        return None if found is None else found[CHECKSUM_BYTES:]

    def get(self, bucket: str, key: bytes) -> bytes | None:
        found = self.borrow(bucket, key)
        return None if found is None else bytes(found)

    def scan(
        self, bucket: str, start: bytes = b"", end: bytes | None = None, limit: int = 0
    ) -> Iterator[tuple[bytes, bytes]]:
        self._check()
        assert self._environment is not None
        name, value = bucket.encode(), self._environment.value
        last = name + _AFTER_NAME_END if end is None else name + _NAME_END + end
        with _translated(self._path), self._transaction.cursor() as cursor:
            found = cursor.set_range(_full_key(bucket, start))
            count = 0
            while found and not (limit and count >= limit):
                key = bytes(cursor.key())
                if key >= last:
                    return
                yield key[len(name) + 1 :], bytes(value(key, cursor.value()))
                count += 1
                found = cursor.next()

    def buckets(self) -> tuple[str, ...]:
        self._check()
        names: list[str] = []
        with _translated(self._path), self._transaction.cursor() as cursor:
            found = cursor.first()
            while found:
                name = bytes(cursor.key()).partition(_NAME_END)[0]
                names.append(name.decode())
                found = cursor.set_range(name + _AFTER_NAME_END)
        return tuple(sorted(names))

    def close(self) -> None:
        environment, self._environment = self._environment, None
        if environment is not None:
            self._transaction.abort()
            # An aborted transaction keeps one of the 126 reader slots until the object is freed. A leader
            # keeps the closed view of each snapshot transfer for a while, and would run out of slots.
            del self._transaction
            environment.release()

    def _check(self) -> None:
        if self._environment is None:
            raise OSError(errno.EBADF, "the backend was closed")


class RealBackend:
    """An LMDB file; see ``net.world.Backend``.

    Args:
        threads: Runs the commits.
        on_damage: Called with the bucket and key of a corrupt row, which is then returned as is. If None, a
            corrupt row raises ``Corruption``.
        quota_bytes: See ``map_bytes``.
    """

    def __init__(
        self, path: str, threads: DiskThreads, on_damage: OnDamage | None = None, *, quota_bytes: int = 0
    ) -> None:
        portable.require_unix("a data directory")
        self._path = path
        self._threads = threads
        self._quota_bytes = quota_bytes
        _remove_copy(path)  # of an interrupted defragmentation or creation
        if not os.path.exists(path):
            _create(path)
        self._on_damage = on_damage
        self._environment = _Environment(path, on_damage, quota_bytes)
        self._current = _View(self._environment)
        self._sizes = self._environment.measure()
        self._closed = False

    async def commit(self, changes: Iterable[Change]) -> None:
        await self._job(lambda: self._environment.write(changes))
        self._refresh()

    def commit_now(self, changes: Iterable[Change]) -> None:
        self._check()
        self._environment.write(changes)
        self._refresh()

    def get(self, bucket: str, key: bytes) -> bytes | None:
        return self._current.get(bucket, key)

    def borrow(self, bucket: str, key: bytes) -> memoryview | None:
        return self._current.borrow(bucket, key)

    def borrow_unverified(self, bucket: str, key: bytes) -> memoryview | None:
        return self._current.borrow_unverified(bucket, key)

    def scan(
        self, bucket: str, start: bytes = b"", end: bytes | None = None, limit: int = 0
    ) -> Iterator[tuple[bytes, bytes]]:
        return self._current.scan(bucket, start, end, limit)

    def view(self) -> _View:
        self._check()
        return _View(self._environment)

    def size(self) -> int:
        return self._sizes[0]

    def size_in_use(self) -> int:
        return self._sizes[1]

    def size_limit(self) -> int:
        return max(self._quota_bytes, self._environment.size_limit)

    def readers(self) -> int:
        return self._environment.users - 1  # exclude the backend's own reference

    async def defragment(self, *, spare_bytes: int = 0) -> None:
        old = self._environment
        self._environment = await self._job(lambda: self._rewrite(spare_bytes))
        self._current.close()
        self._current = _View(self._environment)
        self._sizes = self._environment.measure()
        if old.users > 1:  # the last view closes it
            old.release()
            return
        # The kernel frees the pages of the replaced file when it is closed, which takes 100 ms per gigabyte.
        with trio.CancelScope(shield=True):
            await self._threads.run(old.release)

    def _rewrite(self, spare_bytes: int) -> _Environment:
        """Replace the file with a compact copy, and return its environment.

        Every step that needs space or a descriptor comes before the rename. If one failed after it, later
        commits would go to a deleted file.
        """
        path, copy = self._path, f"{self._path}.defrag"
        directory = os.path.dirname(path) or "."
        # A copy that fills the disk would make the next write to the log fail, which stops the member.
        needed = self.size_in_use() + _DEFRAGMENT_MARGIN_BYTES + spare_bytes
        free = shutil.disk_usage(directory).free
        if free < needed:
            text = f"the copy needs {needed >> 20} MiB of free space, but the disk has {free >> 20} MiB"
            raise OSError(errno.ENOSPC, text, path)
        with ExitStack() as cleanup, ExitStack() as undo:
            cleanup.callback(_remove_copy, path)
            cleanup.callback(os.close, folder := portable.open_file(directory, os.O_RDONLY))
            cleanup.callback(os.close, file := portable.open_file(copy, os.O_RDWR | os.O_CREAT | os.O_TRUNC))
            with _translated(path):
                self._environment.handle.copyfd(file, compact=True)
            portable.sync_file(file)
            environment = _Environment(copy, self._on_damage, self._quota_bytes)
            undo.callback(environment.release)
            os.replace(copy, path)
            try:
                os.replace(f"{copy}-lock", f"{path}-lock")  # open views keep the old lock file
                portable.sync_file(folder)
            except OSError as error:
                raise Corruption(f"cannot complete the replacement of {path}: {error.strerror}") from error
            undo.pop_all()
        environment.path = path
        return environment

    def close(self) -> None:
        if not self._closed:
            self._closed = True
            self._current.close()
            self._environment.release()

    def _refresh(self) -> None:
        self._current.renew()
        self._sizes = self._environment.measure()

    def _check(self) -> None:
        if self._closed:
            raise OSError(errno.EBADF, "the backend was closed", self._path)

    async def _job(self, work: Callable[[], T]) -> T:
        self._check()
        return await self._threads.run(work)


def _create(path: str) -> None:
    """Create an empty backend durably.

    It gets its name last. Otherwise a power cut could keep the name without LMDB's first pages, and every
    later start would reject the file as damaged.
    """
    copy = f"{path}.defrag"
    try:
        with _translated(path), _open(copy, _MAP_MARGIN_BYTES) as handle:
            handle.sync(True)
        os.replace(copy, path)
    finally:
        _remove_copy(path)
    portable.sync_directory(os.path.dirname(path))


def _remove_copy(path: str) -> None:
    for name in (f"{path}.defrag", f"{path}.defrag-lock"):
        with suppress(FileNotFoundError):
            os.unlink(name)


def _full_key(bucket: str, key: bytes) -> bytes:
    return bucket.encode() + _NAME_END + key


def _open(path: str, size: int) -> lmdb.Environment:
    while True:
        try:
            with _translated(path):
                return lmdb.open(path, subdir=False, map_size=size, mode=0o600)
        except OSError as error:  # some processors have less address space than the default map needs
            is_limited = portable.address_space_limit() < 4 * _MAP_BYTES
            if error.errno != errno.ENOMEM or is_limited or size <= _MAP_BYTES_MIN:
                raise
            size >>= 2


# Row checksums for the backend. LMDB has none and would silently return corrupt data.
#
# A stored row consists of a marker byte, a CRC-32C of the key and value, and the value.

_MARK: Final = 0xC1
_HEAD: Final = Layout(">BI")
#: Size of the header that precedes the value.
CHECKSUM_BYTES: Final = _HEAD.size


class ChecksumError(Exception):
    """A row does not match its checksum."""


def add_checksum(key: bytes, value: bytes) -> bytes:
    """Return the value prefixed with its checksum header."""
    return _HEAD.pack(_MARK, google_crc32c.extend(google_crc32c.value(key), value)) + value


def verify_checksum(key: bytes, stored: memoryview) -> memoryview:
    """Verify a stored row and return its value without copying.

    Raises:
        ChecksumError: The key or value is corrupt.
    """
    if len(stored) < _HEAD.size or stored[0] != _MARK:
        raise ChecksumError
    value = stored[_HEAD.size :]
    if google_crc32c.extend(google_crc32c.value(key), value) != _HEAD.unpack_from(stored)[1]:
        raise ChecksumError
    return value
