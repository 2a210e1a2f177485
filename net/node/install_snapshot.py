"""Replace the log with a received snapshot without blocking the Raft loop.

Writes that are already queued belong to the old log and complete first. Later writes wait for the new log.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Final

import trio

from tercet.core.raft.types import SnapshotMeta

from ..world import Clock
from .persist import Persister

__all__ = ["SnapshotInstaller"]

#: Interval at which to check whether the WAL writer is idle.
POLL_SECONDS: Final = 0.001


class SnapshotInstaller:
    """Installs one snapshot at a time; the core requests no other until this one completes."""

    def __init__(self, clock: Clock, persister: Persister) -> None:
        self._clock = clock
        self._persister = persister
        self._pending: SnapshotMeta | None = None
        self._due = trio.Event()

    @property
    def pending(self) -> bool:
        """Whether an installation is pending or in progress."""
        return self._pending is not None

    def schedule(self, meta: SnapshotMeta) -> None:
        """Schedule the installation of the received snapshot."""
        self._pending = meta
        self._due.set()

    async def run(self, install: Callable[[SnapshotMeta], Awaitable[None]]) -> None:
        """Call ``install`` for each scheduled snapshot with WAL writes paused, until cancelled."""
        persister = self._persister
        while True:
            await self._due.wait()
            self._due = trio.Event()
            meta = self._pending
            assert meta is not None
            while not persister.idle:
                await self._clock.sleep(POLL_SECONDS)
            persister.paused = True
            await install(meta)
            persister.paused = False
            self._pending = None
