"""Write coalescing: one write per dirty connection per loop iteration.

A response only appends to its connection's output buffer, and the first one adds the connection to ``dirty``.
The reader calls ``flush`` after each read, and the Raft loop after each batch. Stream tasks, hundreds of
which may run in one iteration, call ``request`` instead, so that a single flush follows them all.
"""

from __future__ import annotations

import trio

from tercet.core.wire.http2.connection import ServerConnection

from ...common.work import WorkReport


class Flusher:
    """The dirty connections of one server."""

    __slots__ = ("_requested", "_wake", "dirty")
    PENDING_WORK = ("dirty", "_requested")

    def __init__(self) -> None:
        #: Connections with pending output. Shared with each ``ServerConnection``, so never rebind it.
        self.dirty: list[ServerConnection] = []
        self._requested = False
        self._wake = trio.lowlevel.ParkingLot()

    def flush(self) -> None:
        """Write once per dirty connection without blocking. Never raises for a broken connection."""
        self._requested = False
        dirty = self.dirty
        if dirty:
            batch = dirty[:]
            dirty.clear()
            for protocol in batch:
                if protocol.owner is not None:  # None after the connection has ended
                    protocol.owner.flush()

    def request(self) -> None:
        """Schedule a ``flush``. Requests made before it runs are coalesced."""
        if not self._requested and self.dirty:
            self._requested = True
            self._wake.unpark_all()

    async def run(self) -> None:
        """Perform the requested flushes until cancelled."""
        while True:
            if self._requested:
                self.flush()
            if self._requested:  # a flushed connection has more output
                await trio.lowlevel.checkpoint()
            else:
                await self._wake.park()

    def report_work(self, report: WorkReport) -> None:
        """Report a requested flush."""
        report.queue(self, "a flush is requested", self._requested, self._wake)
