"""What can be done from outside to the disk of a member: wipe it, fill it, damage the log."""

from __future__ import annotations

import os
import random
import resource
from contextlib import suppress
from pathlib import Path
from typing import Final

from .processes import ProcessCluster

__all__ = ["DAMAGES", "ProcessDisk"]

#: Kinds of ``sim.faults.catalog.KINDS`` that ``ProcessDisk.damage`` knows.
DAMAGES: Final = ("rot", "cut-tail")


class ProcessDisk:
    """The data directory of one member of a fleet."""

    def __init__(self, fleet: ProcessCluster, name: str) -> None:
        self._fleet, self._name = fleet, name
        self._capacity: int | None = None
        self.failed = False  # since the last start it may have stopped its member

    def wipe(self) -> None:
        """All is lost. The member must not run."""
        self._fleet.wipe(self._name)

    def used(self) -> int:
        """Capacities count from here."""
        return 0

    @property
    def capacity(self) -> int | None:
        """Beyond so many bytes nothing can be written into any file; None: no limit. The kernel says EFBIG
        where a full disk would say ENOSPC."""
        return self._capacity

    @capacity.setter
    def capacity(self, value: int | None) -> None:
        self._capacity = value
        self.failed = self.failed or value is not None
        most = resource.RLIM_INFINITY if value is None else value
        if self._name in self._fleet.running():
            with suppress(ProcessLookupError):
                resource.prlimit(
                    self._fleet.pid(self._name), resource.RLIMIT_FSIZE, (most, resource.RLIM_INFINITY)
                )

    def damage(self, kind: str, draw: random.Random) -> bool:
        """Flip a bit of the log, or cut its tail off; False when there is no log. The member must not run."""
        logs = sorted((self._fleet.folder / self._name).rglob("*.wal"))
        written = [(path, size) for path in logs if (size := _written(path)) > 1]
        if not written:
            return False
        path, size = written[-1]
        if kind == "cut-tail":
            os.truncate(path, draw.randrange(size // 2, size))
            return True
        with path.open("r+b") as file:
            place = draw.randrange(size // 4, size)
            file.seek(place)
            (byte,) = file.read(1)
            file.seek(place)
            file.write(bytes([byte ^ 1 << draw.randrange(8)]))
        return True


def _written(path: Path) -> int:
    """How long a file is without the zeros at its end, which were allocated ahead."""
    return len(path.read_bytes().rstrip(b"\0"))
