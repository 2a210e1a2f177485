"""Group commit: collect hard state and entries during one fsync, and write them as the next WAL record.

The Raft task calls ``enqueue``, ``hold_until_durable`` and ``start`` without waiting. A disk thread writes
one batch at a time, so batches grow with the load and a hung disk never blocks the event loop. Creating a WAL
segment takes several disk operations, so a separate task writes the rare batch that needs one.

Invariant: a held message is sent only when everything queued before it is durable. A follower's
AppendEntries response and a granted vote are such messages (Raft paper, figure 2).

``SnapshotInstaller`` pauses writes while the log is replaced.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Final, Protocol

import trio

from tercet.core.raft.types import Entry, HardState, Message, SnapshotMeta

from ..world import Clock, IoWaker


class LogStorage(Protocol):
    """The part of ``net.storage.wal.Storage`` that the persister uses; raises when the disk fails."""

    async def append(self, hard_state: HardState | None, entries: tuple[Entry, ...]) -> None: ...

    def start_append(
        self,
        waker: IoWaker,
        hard_state: HardState | None,
        entries: tuple[Entry, ...],
        done: Callable[[], None],
    ) -> bool: ...


class WalBatch:
    """One batch: the newest hard state, a contiguous run of entries, and the messages that wait for both.

    ``term`` is the core's term when the batch was last extended.
    """

    __slots__ = ("entries", "hard_state", "messages", "term")

    def __init__(self) -> None:
        self.term = 0
        self.hard_state: HardState | None = None
        self.entries: list[Entry] = []
        self.messages: list[Message] = []

    def add_entries(self, entries: tuple[Entry, ...]) -> None:
        """Append entries, replacing any existing entries from the first new index onward."""
        existing = self.entries
        overlaps = existing and entries[0].index <= existing[-1].index
        if overlaps:
            kept_count = max(0, entries[0].index - existing[0].index)
            del existing[kept_count:]
        assert not existing or existing[-1].index + 1 == entries[0].index, "gap in the entries to persist"
        existing.extend(entries)


class Persister:
    """Orders WAL writes. Calls ``durable(batch)`` once per batch, in order, after its fsync has returned."""

    PENDING_WORK = ("_next", "writing", "paused")

    def __init__(self, storage: LogStorage, waker: IoWaker, durable: Callable[[WalBatch], None]) -> None:
        self._storage = storage
        self._waker = waker  # of the Raft task
        self._on_durable = durable
        self._next: WalBatch | None = None  # collects what is queued during a write
        self._needs_segment = trio.Event()  # set if ``run`` has to write ``writing``
        #: The batch whose fsync has not returned yet; None: no write is in flight.
        self.writing: WalBatch | None = None
        #: While true, writes are queued but not started, because the log is being replaced.
        self.paused = False

    @property
    def idle(self) -> bool:
        """Whether no write is queued or in flight."""
        return self._next is None and self.writing is None

    def enqueue(self, hard_state: HardState | None, entries: tuple[Entry, ...], term: int) -> None:
        """Add hard state and entries to the next batch. ``term`` is the core's current term."""
        batch = self._next
        if batch is None:
            batch = WalBatch()
            self._next = batch
        batch.term = term
        if hard_state is not None:
            batch.hard_state = hard_state
        if entries:
            batch.add_entries(entries)

    def hold_until_durable(self, messages: tuple[Message, ...]) -> bool:
        """Hold messages until all queued writes are durable. Return False if they can be sent now."""
        batch = self._next or self.writing
        if batch is None:
            return False
        batch.messages.extend(messages)
        return True

    def start(self) -> None:
        """Start writing the queued batch, unless a write is in flight. The Raft task calls this."""
        batch = self._next
        if batch is None or self.writing is not None or self.paused:
            return
        self._next = None
        self.writing = batch
        entries = tuple(batch.entries)
        has_started = self._storage.start_append(self._waker, batch.hard_state, entries, self._finish)
        if not has_started:
            self._needs_segment.set()

    async def run(self) -> None:
        """Write the batches that need a new segment, until cancelled. Disk errors must stop the member."""
        while True:
            await self._needs_segment.wait()
            self._needs_segment = trio.Event()
            assert self.writing is not None
            await self._storage.append(self.writing.hard_state, tuple(self.writing.entries))
            self._finish()

    def _finish(self) -> None:
        """Report that the batch in flight is durable, and allow the next write."""
        batch = self.writing
        assert batch is not None
        self.writing = None
        self._on_durable(batch)

    @property
    def could_write(self) -> bool:
        """Whether a batch is queued that nothing holds back."""
        return self._next is not None and self.writing is None and not self.paused


#: Interval at which to check whether the WAL writer is idle.
POLL_SECONDS: Final = 0.001


class SnapshotInstaller:
    """Installs one snapshot at a time; the core requests no other until this one completes.

    Writes that are already queued belong to the old log and complete first. Later writes wait for the new
    log.
    """

    PENDING_WORK = ("_pending",)

    def __init__(self, clock: Clock, persister: Persister) -> None:
        self._clock = clock
        self._persister = persister
        self._pending: SnapshotMeta | None = None
        self._scheduled = trio.Event()

    @property
    def pending(self) -> bool:
        """Whether an installation is pending or in progress."""
        return self._pending is not None

    def schedule(self, meta: SnapshotMeta) -> None:
        """Schedule the installation of the received snapshot."""
        self._pending = meta
        self._scheduled.set()

    async def run(self, install: Callable[[SnapshotMeta], Awaitable[None]]) -> None:
        """Call ``install`` for each scheduled snapshot with WAL writes paused, until cancelled."""
        persister = self._persister
        while True:
            await self._scheduled.wait()
            self._scheduled = trio.Event()
            meta = self._pending
            assert meta is not None
            while not persister.idle:
                await self._clock.sleep(POLL_SECONDS)
            persister.paused = True
            await install(meta)
            persister.paused = False
            self._pending = None
