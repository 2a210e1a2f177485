"""Detect a stalled disk, log it, and make a leader transfer leadership.

A disk error stops the member, but a hung disk does not. Heartbeats do not depend on the disk, so followers
would keep following a leader that cannot respond to its clients. etcd's leader blocks on the disk before it
sends again and is therefore replaced; Tercet's leader steps down explicitly.

Time is counted in ticks, so a paused process is not mistaken for a stalled disk.
"""

from __future__ import annotations

from typing import Final

from ..world import Probe
from .persist import Persister, WalBatch

__all__ = ["STALL_SECONDS", "DiskMonitor"]

#: Warn when a write is pending for this long, and again each time the duration doubles.
STALL_SECONDS: Final = 3.0


class DiskMonitor:
    """Monitors the WAL writes of one member."""

    def __init__(self, probe: Probe, persister: Persister, tick_seconds: float) -> None:
        self._probe = probe
        self._persister = persister
        self._tick_seconds = tick_seconds
        self._write: WalBatch | None = None  # in flight at the last tick
        self._due = STALL_SECONDS
        #: Seconds for which the current write has been pending.
        self.stalled_seconds = 0.0

    @property
    def stall_message(self) -> str:
        """A description of the stall, or "" if the disk is healthy."""
        if self.stalled_seconds < STALL_SECONDS:
            return ""
        return f"disk stalled: WAL write pending for {self.stalled_seconds:.0f}s"

    def tick(self) -> bool:
        """Advance one tick. Return True if the disk is stalled and a leader should step down."""
        write = self._persister.writing
        if write is None or write is not self._write:
            self._write, self.stalled_seconds, self._due = write, 0.0, STALL_SECONDS
            return False
        self.stalled_seconds += self._tick_seconds
        if self.stalled_seconds < self._due:
            return False
        self._due *= 2
        self._probe.log("warn", self.stall_message)
        return True
