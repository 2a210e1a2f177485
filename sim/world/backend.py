"""Simulated ``net.world.Backend`` with the same crash guarantees as the real one.

The rows are attached to the file's inode, so renames, removals, unsynced directories and power cuts affect a
backend like any other file. A commit takes as long as an fsync and becomes durable at a random time within
that interval, before it returns. It is atomic: a crash before that time loses all of it, and a later crash
loses none. A lying disk loses acknowledged commits at the next power cut.
"""

from __future__ import annotations

import errno
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Final
from zlib import crc32

from tercet.net.world import Change

from .backend_inode import BackendInode, Bucket, State
from .disk import SimDisk
from .host import Process, Waiter

__all__ = ["SimBackend"]

#: A knob. A real commit reads its changes in a thread; this many ms may pass first, while the loop runs.
THREAD_DELAY_MS: Final = 0


class _View:
    def __init__(self, state: State, process: Process) -> None:
        self._state: State | None = state
        self._process = process

    def get(self, bucket: str, key: bytes) -> bytes | None:
        found = self._bucket(bucket)
        return None if found is None else found.rows.get(key)

    def scan(
        self, bucket: str, start: bytes = b"", end: bytes | None = None, limit: int = 0
    ) -> Iterator[tuple[bytes, bytes]]:
        found = self._bucket(bucket)
        if found is None:
            return
        keys = found.keys(start, end)
        for key in keys[:limit] if limit else keys:
            yield key, found.rows[key]

    def buckets(self) -> tuple[str, ...]:
        self._bucket("")
        state = self._state or {}
        return tuple(name for name in sorted(state) if state[name].rows)

    def close(self) -> None:
        self._state = None

    def _bucket(self, bucket: str) -> Bucket | None:
        self._process.check()
        state = self._state
        if state is None:
            raise OSError(errno.EBADF, "the backend was closed")
        return state.get(bucket)


class SimBackend:
    """An open backend of one process; see ``net.world.Backend``."""

    def __init__(self, process: Process, disk: SimDisk, inode: BackendInode) -> None:
        self._process = process
        self._disk = disk
        self._inode = inode
        self._state = inode.state  # the process's view: a commit is visible once it has returned
        self._closed = self._has_failed = False

    async def commit(self, changes: Iterable[Change]) -> None:
        if THREAD_DELAY_MS:
            await self._disk.wait_for_thread(self._process, THREAD_DELAY_MS * 1_000_000)
        state, growth, checksum = self._with_changes(changes)
        with self._committing():
            await self._disk.commit(_Commit(self._disk, self._inode, self._process, state, growth, checksum))
        self._process.check()
        self._state = self._inode.state

    def commit_now(self, changes: Iterable[Change]) -> None:
        self._process.blocking_disk_operation("commit_now")
        state, growth, checksum = self._with_changes(changes)
        disk = self._disk
        with self._committing():
            disk.check_error()
            disk.check_space(growth)
        if disk.host.is_due("sync"):
            disk.host.crash_at("sync")
            self._process.check()
        self._inode.settle(state, durable=False)
        self._state = state
        disk.block(partial(self._settle, state, checksum))

    @contextmanager
    def _committing(self) -> Iterator[None]:
        """Note a commit that succeeds after one has failed, for ``sim.checkers.driver_rules``."""
        has_failed = self._has_failed
        try:
            yield
        except OSError:
            self._has_failed = True
            raise
        self._disk.committed_after_error |= has_failed

    def _settle(self, state: State, checksum: int) -> None:
        self._inode.settle(state, durable=not self._disk.lying)
        self._disk.note_commit(checksum)

    def get(self, bucket: str, key: bytes) -> bytes | None:
        return self._now().get(bucket, key)

    def borrow(self, bucket: str, key: bytes) -> bytes | None:
        return self._now().get(bucket, key)

    def borrow_unverified(self, bucket: str, key: bytes) -> bytes | None:
        return self._now().get(bucket, key)

    def scan(
        self, bucket: str, start: bytes = b"", end: bytes | None = None, limit: int = 0
    ) -> Iterator[tuple[bytes, bytes]]:
        return self._now().scan(bucket, start, end, limit)

    def view(self) -> _View:
        return self._now()

    def size(self) -> int:
        return max(self._inode.high_water, self._inode.in_use())

    def size_in_use(self) -> int:
        return self._inode.in_use()

    def readers(self) -> int:
        return 1  # states are immutable, so views hold no resources

    async def defragment(self) -> None:
        state, _, checksum = self._with_changes(())
        await self._disk.commit(_Commit(self._disk, self._inode, self._process, state, 0, checksum))
        self._process.check()
        self._inode = self._disk.replace_backend(self._inode, self._process)

    def close(self) -> None:
        self._closed = True

    def _now(self) -> _View:
        if self._closed:
            raise OSError(errno.EBADF, "the backend was closed")
        if self._disk.error_rate:
            self._disk.check_error()
        return _View(self._state, self._process)

    def _with_changes(self, changes: Iterable[Change]) -> tuple[State, int, int]:
        """Return the state after the changes, its growth in bytes, and a checksum for the run's digest."""
        self._process.disk_operation()
        if self._closed:
            raise OSError(errno.EBADF, "the backend was closed")
        state = dict(self._state)
        copied: dict[str, None] = {}  # buckets already copied
        growth = checksum = 0
        for bucket, key, value in changes:
            if not 0 < len(key) <= 480:
                raise ValueError(f"need a key of 1 to 480 bytes, got {len(key)}")
            if bucket not in copied:
                copied[bucket] = None
                state[bucket] = state[bucket].copy() if bucket in state else Bucket({}, 0)
            rows = state[bucket]
            checksum = crc32(key, checksum)
            if value is None:
                rows.remove(key)
            else:
                rows.put(key, bytes(value))
                growth += len(key) + len(value)
                checksum = crc32(value, checksum)
        return state, growth, checksum


class _Commit:
    """A commit in flight."""

    def __init__(
        self, disk: SimDisk, inode: BackendInode, process: Process, state: State, growth: int, checksum: int
    ) -> None:
        self.waiter = Waiter(process)
        self.finished = False
        self.growth = growth
        self._disk = disk
        self._inode = inode
        self._process = process
        self._state = state
        self._checksum = checksum

    def settle(self, _: object) -> bool:
        """Make the commit durable if its process is still alive."""
        if self._process.alive:
            self._inode.settle(self._state, durable=not self._disk.lying)
            self._disk.note_commit(self._checksum)
        return False

    def complete(self, _: object) -> bool:
        """Wake the caller of the commit."""
        self.finished = True
        return self.waiter.fire()
