"""Measure a member's disks, so that it stops growing before they are full.

A write that fails on a full disk stops the member, and fails again at the next start. The quota alone does
not prevent that: it counts no free pages, it can be larger than the disk, and only the member that receives a
request checks it. Every member therefore measures its own disks, and keeps a *reserve* free for the writes in
flight and for the deletions and compactions that make room. A member without room is unfit
(``net.replica.fitness``).
"""

from __future__ import annotations

import errno
from collections.abc import Callable, Iterator
from math import inf
from typing import Final

from ..common.safeguards import Safeguard
from ..replica.fitness import NEAR_FULL_BYTES
from ..replica.replica import Replica
from ..replica.verdict import Problem
from ..telemetry.metrics import Sample
from ..world import DiskSpace, World

#: The disk space that the backend and its copy need for an automatic defragmentation, per byte of quota.
DISK_PER_QUOTA: Final = 3.5
#: The reserve of a disk, unless its size divided by ``_RESERVE_DIVISOR`` is smaller.
_RESERVE_BYTES: Final = 16 << 20
_RESERVE_DIVISOR: Final = 8
#: The backend's disk also keeps the size in use divided by this. A deletion first adds a tombstone per key.
_CLEANUP_DIVISOR: Final = 4
#: A full member resumes when it has room for its reserve divided by this.
_RESUME_DIVISOR: Final = 8
#: The interval between measurements. It only has to follow other programs, so it depends on no timer.
_POLL_SECONDS: Final = 1.0
#: The interval while the room is below ``NEAR_FULL_BYTES``.
_NEAR_FULL_POLL_SECONDS: Final = 0.1


def disk_room(
    space: DiskSpace, file_bytes: int, used_bytes: int, quota_bytes: int, *, for_cleanup: bool = False
) -> float:
    """Return the bytes by which a backend's file may grow on its disk; negative if it is too large.

    The result rises when the size in use falls, so a deletion makes room even without a defragmentation.

    Args:
        file_bytes: The size of the file.
        used_bytes: The part of it that is in use.
        quota_bytes: Negative if there is no quota.
        for_cleanup: Include the space that is kept for deletions and compactions.
    """
    spare_bytes = space.free_bytes - _reserve(space)
    room = spare_bytes if for_cleanup else spare_bytes - used_bytes // _CLEANUP_DIVISOR
    if quota_bytes < 0:
        return room
    # Free pages may take the file beyond the quota only while the disk has room for the copy that frees them.
    room_within_quota = quota_bytes - file_bytes
    room_besides_copy = spare_bytes - used_bytes
    return min(room, max(room_within_quota, room_besides_copy))


def _reserve(space: DiskSpace) -> int:
    """Return the bytes that a member keeps free on a disk."""
    return min(_RESERVE_BYTES, space.total_bytes // _RESERVE_DIVISOR)


class SpaceMonitor:
    """The free space on one member's disks. Only ``measure`` and ``require`` wait for a disk.

    A disk that has not been measured, or reports no size, counts as unlimited.

    Args:
        sizes: Returns the backend's size on disk and its size in use, in bytes.
        quota_bytes: Negative if there is no quota.
    """

    def __init__(
        self,
        world: World,
        backend_directory: str,
        wal_directory: str,
        sizes: Callable[[], tuple[int, int]],
        quota_bytes: int,
    ) -> None:
        """Start without a measurement. The two directories may be on one disk."""
        self._world = world
        self._backend_directory = backend_directory
        self._wal_directory = wal_directory
        self._sizes = sizes
        self._quota_bytes = quota_bytes
        #: The last measurements. Both may describe the same disk.
        self.backend_space: DiskSpace | None = None
        self.wal_space: DiskSpace | None = None
        # The free space plus the backend's file, when no temporary file existed. Commits do not change it.
        self._free_plus_file_bytes = inf
        self._room_at_measurement = inf  # the limit that does not depend on the backend's sizes
        #: Names for the copies of the backend that exist now. Their space returns, so it counts as room.
        self.temporary_files: set[str] = set()

    async def run(self, replica: Replica) -> None:
        """Measure periodically and report to ``replica``, until cancelled."""
        while True:
            await self.measure()
            self.report_to(replica)
            is_near_full = self.room() < NEAR_FULL_BYTES
            await self._world.clock.sleep(_NEAR_FULL_POLL_SECONDS if is_near_full else _POLL_SECONDS)

    def report_to(self, replica: Replica) -> None:
        """Pass the current room to ``replica``, unless the operator has disabled that safeguard."""
        if not Safeguard.DISK_RESERVE.is_enabled(self._world.environment):
            return
        room = self.room()
        cleanup_room = min(self._backend_room(for_cleanup=True), self._room_at_measurement)
        # A member at its limit would otherwise pause and resume with every write, and so would its successor.
        if replica.fitness.verdict.problem is Problem.NO_SPACE and self.backend_space is not None:
            margin = _reserve(self.backend_space) // _RESUME_DIVISOR
            room -= margin
            if replica.fitness.verdict.is_paused:
                cleanup_room -= margin
        spare_bytes = [inf]
        if self.backend_space is not None:
            spare_bytes.append(self.free_bytes() - _reserve(self.backend_space) // 2)
        if self.wal_space is not None:
            spare_bytes.append(self.wal_space.free_bytes - _reserve(self.wal_space) // 2)
        # An entry takes space twice: in the WAL and in the backend.
        replica.set_disk_room(room, cleanup_room / 2, max(room, min(spare_bytes) / 2))

    async def measure(self) -> None:
        """Measure both disks. After an error, keep the previous result; a write will report a failed disk."""
        had_temporary_files = bool(self.temporary_files)
        file_bytes, _ = self._sizes()  # read first, so that a concurrent commit can only lower the result
        try:
            directories = (self._backend_directory, self._wal_directory)
            backend_space, wal_space = await self._world.disk.spaces(*directories)
        except OSError:
            return
        self.backend_space = backend_space
        self.wal_space = wal_space
        spaces = [space for space in (backend_space, wal_space) if space is not None]
        if had_temporary_files or self.temporary_files:
            # Their space returns, so ``_free_plus_file_bytes`` keeps its value. They may use 75% of the
            # reserve, but not all of it, because the log still grows while they exist.
            rooms = [space.free_bytes - _reserve(space) // 4 for space in spaces]
        else:
            rooms = [] if wal_space is None else [wal_space.free_bytes - _reserve(wal_space)]
            if backend_space is not None:
                self._free_plus_file_bytes = backend_space.free_bytes + file_bytes
        self._room_at_measurement = min(rooms, default=inf)

    def free_bytes(self) -> float:
        """Return the free space on the backend's disk, including that of the temporary files."""
        file_bytes, _ = self._sizes()
        return self._free_plus_file_bytes - file_bytes

    def room(self) -> float:
        """Return the bytes that the member may still store. The result is negative if it is full."""
        return min(self._backend_room(), self._room_at_measurement)

    def has_room_for_views(self) -> bool:
        """Return whether open views may extend the file further with pages that it cannot reuse."""
        if self.backend_space is None:
            return True
        room = self._backend_room()
        if room <= 0:  # the operator of a full member needs a backup before the cleanup
            return self.free_bytes() >= _reserve(self.backend_space) // 2
        file_bytes, used_bytes = self._sizes()
        # Views may keep at most as many unused bytes in the file as it has room left to grow.
        return file_bytes - used_bytes <= room

    async def require(self, size: int) -> None:
        """Raise ``OSError`` (ENOSPC) unless a temporary file can grow by ``size`` bytes."""
        [space] = await self._world.disk.spaces(self._backend_directory)
        if space is not None and space.free_bytes - size < _reserve(space) // 2:
            problem = (
                f"the disk has only {space.free_bytes} bytes free, and must hold the snapshot next to the "
                "current database: defragment this member, or enlarge its disk"
            )
            raise OSError(errno.ENOSPC, problem, self._backend_directory)

    def warn_if_too_small(self) -> None:
        """Log a warning if the backend's disk is too small for the quota."""
        needed_bytes = int(DISK_PER_QUOTA * self._quota_bytes)
        if self._free_plus_file_bytes < needed_bytes:
            self._world.probe.log(
                "warn", "the disk is too small for the quota, so it may be full before the quota is "
                "reached; enlarge the disk or lower --quota-backend-bytes",
                path=self._backend_directory, available_bytes=self._free_plus_file_bytes,
                needed_bytes=needed_bytes, quota_bytes=self._quota_bytes,
            )  # fmt: skip

    def samples(self) -> Iterator[Sample]:
        """Yield the last measurements as metrics."""
        for directory, space in (("data", self.backend_space), ("wal", self.wal_space)):
            if space is not None:
                yield Sample("tercet_disk_free_bytes", float(space.free_bytes), (("directory", directory),))

    def _backend_room(self, *, for_cleanup: bool = False) -> float:
        """Return ``disk_room`` for the backend's current sizes; infinity if its disk is not measured."""
        if self.backend_space is None or self._free_plus_file_bytes == inf:
            return inf
        file_bytes, used_bytes = self._sizes()
        space = DiskSpace(self.backend_space.total_bytes, int(self._free_plus_file_bytes) - file_bytes)
        return disk_room(space, file_bytes, used_bytes, self._quota_bytes, for_cleanup=for_cleanup)
