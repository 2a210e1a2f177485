"""Tells of a disk that hangs, and when its member should not lead on it.

A disk that fails ends its member; one that never answers does not. Heartbeats go on without it, so the others
would follow a leader that can answer none of its clients. etcd's leader waits for its disk before it speaks
again, and so is replaced; ours gives way by itself.

Time is counted in ticks. A stopped process has none, so nobody blames the disk for that.
"""

from __future__ import annotations

from typing import Final

from ..world import Probe
from .persist import Persister, WalBatch

__all__ = ["LATE_SECONDS", "DiskMonitor"]

#: A disk that has not confirmed a write for so long is told of, and again each time that doubles.
LATE_SECONDS: Final = 3.0


class DiskMonitor:
    """Watches the writes of one member's log."""

    def __init__(self, probe: Probe, persister: Persister, tick_seconds: float) -> None:
        self._probe = probe
        self._persister = persister
        self._tick_seconds = tick_seconds
        self._write: WalBatch | None = None  # that was under way at the last tick
        self._due = LATE_SECONDS
        #: For how many seconds the disk has owed the confirmation of one write.
        self.silence = 0.0

    @property
    def complaint(self) -> str:
        """What is wrong with the disk; "" when nothing is."""
        if self.silence < LATE_SECONDS:
            return ""
        return f"the disk has not confirmed a write for {self.silence:.0f} s"

    def tick(self) -> bool:
        """Let a tick pass; True: the disk hangs, and a leader should give way now."""
        write = self._persister.writing
        if write is None or write is not self._write:
            self._write, self.silence, self._due = write, 0.0, LATE_SECONDS
            return False
        self.silence += self._tick_seconds
        if self.silence < self._due:
            return False
        self._due *= 2
        self._probe.log("warn", self.complaint)
        return True
