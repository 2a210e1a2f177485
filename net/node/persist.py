"""Group commit: collect hard state and entries during one fsync, and write them as the next WAL record.

The Raft task calls ``enqueue`` and ``after`` without waiting. A separate task writes one batch at a time, in
a disk thread, so batches grow with the load and a hung disk never blocks the event loop.

Invariant: a message passed to ``after`` is sent only when everything queued before it is durable. A
follower's AppendEntries response and a granted vote are such messages (Raft paper, figure 2).
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

from tercet.core.raft.types import Entry, HardState, Message

from .wakeup import Waker

__all__ = ["LogStorage", "Persister", "WalBatch"]


class LogStorage(Protocol):
    """The part of ``net.storage.wal.Storage`` that the persister uses; raises when the disk fails."""

    async def append(self, hard_state: HardState | None, entries: tuple[Entry, ...]) -> None: ...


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
        if existing and entries[0].index <= existing[-1].index:
            del existing[max(0, entries[0].index - existing[0].index) :]
        assert not existing or existing[-1].index + 1 == entries[0].index, "gap in the entries to persist"
        existing.extend(entries)


class Persister:
    """Orders WAL writes. Calls ``durable(batch)`` once per batch, in order, after its fsync has returned."""

    def __init__(self, storage: LogStorage, durable: Callable[[WalBatch], None]) -> None:
        self._storage = storage
        self._durable = durable
        self._next: WalBatch | None = None
        self._waker = Waker()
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
            batch = self._next = WalBatch()
        batch.term = term
        if hard_state is not None:
            batch.hard_state = hard_state
        if entries:
            batch.add_entries(entries)

    def after(self, messages: tuple[Message, ...]) -> bool:
        """Hold messages until all queued writes are durable. Return False if they can be sent now."""
        batch = self._next or self.writing
        if batch is None:
            return False
        batch.messages.extend(messages)
        return True

    def start(self) -> None:
        """Wake the writer task if a batch is queued."""
        if self._next is not None and not self.paused:
            self._waker.wake()

    async def run(self) -> None:
        """Write batches until cancelled. Disk errors propagate and must stop the node."""
        while True:
            batch = self._next
            if batch is None or self.paused:
                await self._waker.sleep()
                continue
            self._next, self.writing = None, batch
            await self._storage.append(batch.hard_state, tuple(batch.entries))
            self.writing = None
            self._durable(batch)
