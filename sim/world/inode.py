"""A simulated file: its page cache contents and its durable contents.

A write updates the cache immediately and is queued as a pending operation; ``commit`` applies the oldest
pending operations to the durable bytes. As on a real disk with a volatile cache, a power cut preserves a
random part of the rest: nothing, everything, a prefix whose last write is torn at a sector boundary, or an
arbitrary set of sectors.

Every operation has a timestamp. A program in a blocking sync is simulated ahead of time; if it dies during
the sync, its later operations are rolled back.

Bytes that were never written are zeros and use no memory, so preallocation is free.
"""

from __future__ import annotations

import random
from bisect import bisect_right
from copy import copy
from typing import Protocol, TypeAlias

SECTOR = 512
_BEFORE_THE_RUN = -1  # a virtual time
#: The modes of a power cut that keep a random part of what is not durable.
PARTIAL_MODES = ("prefix", "scatter")

#: (offset, data) is a write; (size, None) sets the file's size.
_Operation: TypeAlias = tuple[int, bytes | None]


class Shadow(Protocol):
    """A copy of an inode's cache that a program has mapped into its memory. Positions are in bytes."""

    def changed(self, offset: int, data: bytes) -> None:
        """Follow a write."""

    def resized(self, size: int) -> None:
        """Follow a change of the size."""

    def reload(self) -> None:
        """Follow any other change."""

    def flush(self, start: int, end: int) -> None:
        """Write to the inode what the program has stored in this range."""


class Inode:
    """A file's contents. ``number`` increases in creation order."""

    __slots__ = (
        "_committed_count",
        "_durable",
        "_pending",
        "_pending_times",
        "data",
        "durable_size",
        "number",
        "shadows",
        "size",
    )

    def __init__(self, number: int) -> None:
        self.number = number
        self.data = bytearray()  # the cache; may be shorter than ``size``
        self.size = 0
        self.shadows: tuple[Shadow, ...] = ()
        self._durable = bytearray()
        self.durable_size = 0
        self._pending: list[_Operation] = []
        self._pending_times: list[int] = []  # timestamps of the pending operations, non-decreasing
        self._committed_count = 0  # total number of operations made durable

    # -- the page cache ---------------------------------------------------------------------------

    def write(self, offset: int, data: bytes, at: int = 0) -> None:
        """Write to the cache at virtual time ``at`` (ns): now, or when the program unblocks."""
        _put(self.data, offset, data)
        self.size = max(self.size, offset + len(data))
        self._pending.append((offset, bytes(data)))
        self._pending_times.append(at)
        for shadow in self.shadows:
            shadow.changed(offset, data)

    def resize(self, size: int, at: int = 0) -> None:
        del self.data[size:]
        self.size = size
        self._pending.append((size, None))
        self._pending_times.append(at)
        for shadow in self.shadows:
            shadow.resized(size)

    def roll_back_after(self, now: int) -> None:
        """Roll back the operations after ``now``, when the program died."""
        kept_count = bisect_right(self._pending_times, now)
        if kept_count == len(self._pending_times):
            return
        del self._pending[kept_count:]
        del self._pending_times[kept_count:]
        self._rebuild_cache()

    def shorten_write(self, write_count: int, length: int) -> None:
        """Keep only ``length`` bytes of the last write, if ``written`` is still ``write_count``."""
        if self._pending and write_count == self.written:
            offset, data = self._pending[-1]
            assert data is not None
            self._pending[-1] = (offset, data[:length])
            self._rebuild_cache()

    def _rebuild_cache(self) -> None:
        """Compute the page cache from the durable contents and the pending operations."""
        self.data = bytearray(self._durable)
        self.size = self.durable_size
        for offset, data in self._pending:
            if data is None:
                del self.data[offset:]
                self.size = offset
            else:
                _put(self.data, offset, data)
                self.size = max(self.size, offset + len(data))

    def fail_sync(self, write_count: int, rng: random.Random, *, may_revert: bool, kept: int = 0) -> None:
        """Handle a failed sync: it loses some or all unsynced writes, and no later sync will persist them.

        Linux marks the pages as clean. ext4 and XFS keep the lost data in the page cache, and Btrfs reverts
        it (Rebello et al., "Can Applications Recover from fsync Failures?", ATC 2020).

        Args:
            write_count: ``written`` when the sync began.
            may_revert: Whether the cache may lose the data too.
            kept: The number of operations, as ``written`` counts them, that are certainly not lost.
        """
        # Lose the last operation, the last two, or all that are not durable yet.
        lost_count = rng.choice((1, 2, write_count))
        self.commit(max(kept, write_count - lost_count))
        stays_cached = not may_revert or rng.random() < 0.5
        # ``roll_back_after`` also rebuilds the cache, so save that first.
        cached_data = bytearray(self.data)
        cached_size = self.size
        self.roll_back_after(_BEFORE_THE_RUN)  # discards all operations that are still pending
        if stays_cached:
            self.data = cached_data
            self.size = cached_size
        for shadow in self.shadows:
            shadow.reload()

    def read(self, offset: int, length: int) -> bytes:
        end = min(offset + length, self.size)
        for shadow in self.shadows:
            shadow.flush(offset, end)
        return bytes(self.data[offset:end]).ljust(end - offset, b"\0")

    # -- durability -------------------------------------------------------------------------------

    @property
    def written(self) -> int:
        """The number of writes and size changes so far, for use with ``commit``."""
        for shadow in self.shadows:
            shadow.flush(0, self.size)
        return self._committed_count + len(self._pending)

    @property
    def dirty(self) -> bool:
        return bool(self._pending)

    def durable_bytes(self) -> bytes:
        """Return the contents that a power cut cannot lose. Trailing zeros may be omitted."""
        return bytes(self._durable)

    def commit(self, write_count: int) -> None:
        """Make the first ``write_count`` operations durable, as ``written`` counts them."""
        count = min(write_count - self._committed_count, len(self._pending))
        if count <= 0:
            return
        for operation in self._pending[:count]:
            self._make_durable(operation)
        del self._pending[:count]
        del self._pending_times[:count]
        self._committed_count += count

    def copy(self) -> Inode:
        """Return an independent file with the same cached, pending and durable contents."""
        other = copy(self)
        other.data = self.data.copy()
        other._durable = self._durable.copy()
        other._pending = self._pending.copy()
        other._pending_times = self._pending_times.copy()
        other.shadows = ()
        return other

    def own_cut_mode(self, mode: str, rng: random.Random) -> str:
        """Return the mode for this file in a power cut of ``mode``. Each is written back at its own time."""
        return rng.choice(("lose", mode)) if mode in PARTIAL_MODES and self._pending else mode

    def power_cut(self, mode: str, rng: random.Random) -> str:
        """Lose unsynced data, and return the mode that was applied, or "clean" if there was none.

        Args:
            mode: What survives. "lose": nothing. "keep": everything. "prefix": the oldest operations, and the
                first sectors of the next one. "scatter": random sectors. "tear": everything except some
                sectors of the last write. If that write has only one sector, it is lost, and the result is
                "lose".
        """
        pending = self._pending
        self._pending = []
        self._pending_times.clear()
        # Lost operations count too, so that ``written`` does not decrease.
        self._committed_count += len(pending)
        if mode == "keep":
            for operation in pending:
                self._make_durable(operation)
        elif mode == "prefix":
            self._keep_prefix(pending, rng)
        elif mode == "scatter":
            self._keep_sectors(pending, rng)
        elif mode == "tear":
            mode = self._tear(pending, rng)
        self.data = bytearray(self._durable)
        self.size = self.durable_size
        return mode if pending else "clean"

    def _keep_prefix(self, pending: list[_Operation], rng: random.Random) -> None:
        """Persist a random number of the oldest operations, and of the first sectors of the next one."""
        count = rng.randrange(len(pending) + 1)
        for operation in pending[:count]:
            self._make_durable(operation)
        if count == len(pending):
            return
        offset, data = pending[count]
        if data is None:
            return  # a change of the size is atomic
        sectors = _split_into_sectors(offset, data)
        kept_count = rng.randrange(len(sectors) + 1)
        for sector in sectors[:kept_count]:
            self._make_durable(sector)

    def _tear(self, pending: list[_Operation], rng: random.Random) -> str:
        """Persist all but a part of the last write. Return "tear", or "lose" if that cannot be split."""
        if not pending:
            return "lose"
        offset, data = pending[-1]
        for operation in pending[:-1]:
            self._make_durable(operation)

        sectors = _split_into_sectors(offset, data) if data else []
        if len(sectors) < 2:
            return "lose"
        kept_count = rng.randint(1, len(sectors) - 1)
        for sector in rng.sample(sectors, kept_count):
            self._make_durable(sector)
        return "tear"

    def _keep_sectors(self, pending: list[_Operation], rng: random.Random) -> None:
        """Persist each sector of each write, and each change of the size, with a probability of 50%."""
        for operation in pending:
            offset, data = operation
            atomic_parts = [operation] if data is None else _split_into_sectors(offset, data)
            for part in atomic_parts:
                if rng.getrandbits(1):
                    self._make_durable(part)

    def _make_durable(self, operation: _Operation) -> None:
        """Make one operation durable."""
        offset, data = operation
        if data is None:
            del self._durable[offset:]
            self.durable_size = offset
        else:
            _put(self._durable, offset, data)
            self.durable_size = max(self.durable_size, offset + len(data))

    # -- corruption -------------------------------------------------------------------------------

    def flip(self, bit: int) -> None:
        """Simulate bit rot: flip one bit in both the cache and the durable contents."""
        for shadow in self.shadows:
            shadow.flush(0, self.size)
        for store in (self.data, self._durable):
            if bit // 8 < len(store):
                store[bit // 8] ^= 1 << bit % 8
        for shadow in self.shadows:
            shadow.reload()

    def cut_tail(self, count: int) -> None:
        """Durably truncate the last ``count`` bytes of the file."""
        self.commit(self.written)
        self.resize(max(0, self.size - count))
        self.commit(self.written)


def _put(store: bytearray, offset: int, data: bytes) -> None:
    """Write ``data`` at ``offset``, and fill a gap before it with zeros."""
    gap = offset - len(store)
    if gap > 0:
        store.extend(bytes(gap))
    store[offset : offset + len(data)] = data


def _split_into_sectors(offset: int, data: bytes) -> list[_Operation]:
    """Split a write at the sector boundaries, into one write for each sector."""
    writes: list[_Operation] = []
    start = 0
    while start < len(data):
        bytes_to_boundary = SECTOR - (offset + start) % SECTOR
        writes.append((offset + start, data[start : start + bytes_to_boundary]))
        start += bytes_to_boundary
    return writes
