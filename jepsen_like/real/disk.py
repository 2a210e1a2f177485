"""Disk faults for a real member: wipe its data, limit its file size, or corrupt its WAL."""

from __future__ import annotations

import os
import random
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from tercet.net.common import portable

from .processes import ProcessCluster


class ProcessDisk:
    """The data directory of one member of a ``ProcessCluster``. Setting a capacity calls ``on_full``."""

    def __init__(
        self, cluster: ProcessCluster, name: str, on_full: Callable[[], None] = lambda: None
    ) -> None:
        self._cluster = cluster
        self._name = name
        self._on_full = on_full
        self._capacity: int | None = None
        self.hides_capacity = True  # setting it has no effect: a limit on file size is never reported
        self.failed = False  # a disk fault since the last start may have stopped the member

    def wipe(self) -> None:
        """Delete all data. The member must be stopped."""
        self._cluster.wipe(self._name)

    def used(self) -> int:
        """Return 0: ``capacity`` is an absolute limit per file."""
        return 0

    @property
    def capacity(self) -> int | None:
        """The maximum size of any file in bytes; None: no limit. Writes fail with EFBIG instead of ENOSPC."""
        return self._capacity

    @capacity.setter
    def capacity(self, value: int | None) -> None:
        self._capacity = value
        if value is not None:
            self.failed = True
            self._on_full()
        if self._name in self._cluster.running():
            for pid in self._cluster.pids(self._name):
                with suppress(ProcessLookupError):
                    portable.limit_file_size(pid, value)

    def damage(self, kind: str, rng: random.Random) -> bool:
        """Truncate the last WAL file ("cut-tail") or flip a bit in it ("rot"). The member must be stopped.

        Returns:
            False if the member has no WAL, so that nothing was damaged.
        """
        wal_files = sorted(self._cluster.data_directory(self._name).rglob("*.wal"))
        sizes = {path: _written_bytes(path) for path in wal_files}
        written_files = [path for path in wal_files if sizes[path] > 1]
        if not written_files:
            return False
        path = written_files[-1]
        size = sizes[path]
        if kind == "cut-tail":
            os.truncate(path, rng.randrange(size // 2, size))
        else:
            _flip_bit(path, offset=rng.randrange(size // 4, size), bit=rng.randrange(8))
        return True


def _flip_bit(path: Path, *, offset: int, bit: int) -> None:
    with path.open("r+b") as file:
        file.seek(offset)
        (byte,) = file.read(1)
        file.seek(offset)
        file.write(bytes([byte ^ (1 << bit)]))


def _written_bytes(path: Path) -> int:
    """Return a file's length without its preallocated trailing zeros."""
    return len(path.read_bytes().rstrip(b"\0"))
