"""Wait for key changes inside the member.

No change is missed: there is no checkpoint between reading the store and registering the waiter, so no entry
is applied in between. Without waiters, apply has no overhead.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

import trio

from tercet.core import rpc_errors
from tercet.core.mvcc.record import Event, Record
from tercet.core.mvcc.watch_index import WatchIndex
from tercet.net.replica.replica import Replica

#: Start and exclusive end; None means unbounded.
Range = tuple[bytes, "bytes | None"]

#: A batch with more events wakes all waiters, because a lookup for each event would stall the member.
_MANY_EVENTS: Final = 10_000
#: The events of the history that are examined between two checkpoints.
_EVENTS_PER_STEP: Final = 1000


class KeyWaiter:
    def __init__(self) -> None:
        self.woken = trio.Event()
        self.revision = 0  # the first one that may have changed its keys

    def wake(self, revision: int) -> None:
        if not self.woken.is_set():
            self.revision = revision
            self.woken.set()


class KeyWaiters:
    """The tasks of one member that are waiting for key changes."""

    PENDING_WORK = ("_waiting", "_index", "_unsubscribe", "_stopped")

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._index: WatchIndex[int] = WatchIndex()
        self._waiting: dict[int, KeyWaiter] = {}
        self._last_waiter_id = 0
        self._unsubscribe: Callable[[], None] | None = None
        self._stopped = False
        replica.fitness.on_out_of_service.append(lambda: self.wake_all(0))

    async def wait(self, *ranges: Range) -> int:
        """Wait until a key in one of the ranges is put or deleted. This may also return without a change.

        Returns:
            The first revision during the wait that may have such a change.

        Raises:
            RpcError: STOPPED if the member is stopping; UNFIT_WAIT if it is out of service.
        """
        self._require_serving()
        self._last_waiter_id += 1
        waiter_id = self._last_waiter_id
        waiter = KeyWaiter()
        self._waiting[waiter_id] = waiter
        for start, end in ranges:
            self._index.add(start, end, waiter_id)
        if self._unsubscribe is None:
            self._unsubscribe = self._replica.subscribe(self._publish)
        try:
            await waiter.woken.wait()
        finally:
            self._leave(waiter_id, ranges)
        self._require_serving()
        return waiter.revision

    def _require_serving(self) -> None:
        if self._stopped:
            raise rpc_errors.STOPPED.fresh()
        if self._replica.fitness.verdict.is_out_of_service:
            raise rpc_errors.UNFIT_WAIT.fresh()

    async def events(self, start: bytes, end: bytes | None, revision: int) -> tuple[list[Event], int]:
        """Wait for events in [start, end) at or after ``revision``.

        Returns:
            The events of one or more complete revisions, and the revision to resume from.

        Raises:
            RpcError: COMPACTED if such an event may be gone, or an error of ``wait``.
        """
        while True:
            store = self._replica.machine.store
            if revision < store.compacted:
                raise rpc_errors.COMPACTED.fresh()
            if revision > store.revision:
                # Skip the revisions of other keys, which may be compacted during a long wait.
                revision = max(revision, await self.wait((start, end)))
                continue
            events, revision = store.events_since(revision, start, end, limit=_EVENTS_PER_STEP)
            if events:
                return events, revision
            await trio.lowlevel.checkpoint()

    def wake_all(self, revision: int) -> None:
        """Wake all waiters, because any key may have changed at ``revision`` or later."""
        for waiter in self._waiting.values():
            waiter.wake(revision)

    def record_at(self, key: bytes, revision: int) -> Record:
        """Return the record of a key that existed at ``revision``. Raises ``RpcError`` (COMPACTED)."""
        store = self._replica.machine.store
        record = store.at(key, revision) if revision >= store.compacted else None
        if record is None:
            raise rpc_errors.COMPACTED.fresh()
        return record

    def data_of(self, record: Record) -> bytes:
        """Return the encoded key-value pair of an event's record.

        Raises:
            RpcError: COMPACTED if the record was compacted since the caller received the event.
        """
        store = self._replica.machine.store
        if store.may_lack(record):
            raise rpc_errors.COMPACTED.fresh()
        return store.data_of(record)

    def stop(self) -> None:
        """Fail all current and future waits, at shutdown."""
        self._stopped = True
        self.wake_all(0)

    def _leave(self, waiter_id: int, ranges: Sequence[Range]) -> None:
        """Unregister a waiter. After the last one, unsubscribe from the replica's events."""
        del self._waiting[waiter_id]
        for start, end in ranges:
            self._index.remove(start, end, waiter_id)
        if not self._waiting and self._unsubscribe is not None:
            self._unsubscribe()
            self._unsubscribe = None

    def _publish(self, events: Sequence[Event], revision: int) -> None:
        """Wake the waiters whose ranges contain a key of these newly applied events."""
        if len(events) > _MANY_EVENTS:
            self.wake_all(events[0].record.mod_revision)
            return
        for event in events:
            for waiter_id in self._index.matching(event.record.key):
                self._waiting[waiter_id].wake(event.record.mod_revision)
