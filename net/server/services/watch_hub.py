"""Dispatch applied events to the watchers of all streams on one member.

An index lookup per event finds the synced watchers; each queues the event and wakes its stream's sender.
Lagging watchers are not indexed. They read the store until they catch up and then join the index without
yielding, so no event is missed. If a batch has too many events, or its events have too many watchers, the
affected watchers read the rest of it from the store, so the work per batch is bounded.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Sequence
from typing import Final, Protocol

from tercet.core.mvcc.record import Event
from tercet.core.mvcc.store import Store
from tercet.core.mvcc.watch_index import WatchIndex

from ...common.work import WorkReport
from .watcher import FROM_OLDEST_UNSENT, Watcher, queued_size

_MANY_EVENTS: Final = 10_000  # in one batch
_MAX_DELIVERIES: Final = 30_000  # pairs of an event and a watcher in one batch
#: Queues keep their values in memory even after a compaction. Each time that events of this size have been
#: queued, the watchers that still have events from before the previous time read the store instead.
_QUEUED_BYTES: Final = 4 << 20
_DELIVERY_BYTES: Final = 8  # an element of a queue


class HubStream(Protocol):
    """The stream interface that the hub uses."""

    def wake(self, watcher: Watcher) -> None:
        """Signal that the watcher has output pending."""

    @property
    def watch_count(self) -> int:
        """The number of open watches on the stream."""

    @property
    def waits_for_client(self) -> bool:
        """Whether the client has yet to read responses that were sent."""

    def busy_watchers(self) -> list[Watcher]:
        """Return the watchers that have output pending, or whose output is being read."""

    def notify_idle(self) -> None:
        """Schedule progress notifications for idle watchers that requested them."""

    def shutdown(self) -> None:
        """End the stream, at shutdown."""


class WatchHub:
    """The streams and synced watchers of one member.

    Args:
        store: Returns the current store, which a snapshot can replace.
        subscribe: Subscribes to applied events and returns an unsubscribe function.
    """

    PENDING_WORK = ("streams", "_watchers", "_index")

    def __init__(
        self,
        store: Callable[[], Store],
        subscribe: Callable[[Callable[[Sequence[Event], int], None]], Callable[[], None]],
    ) -> None:
        self.store = store
        self.streams: dict[HubStream, None] = {}
        self.events_sent = 0
        self._index: WatchIndex[Watcher] = WatchIndex()
        self._watchers: dict[Watcher, HubStream] = {}
        self._queued_bytes = 0  # since ``_checked_revision``
        self._checked_revision = 0
        self.close = subscribe(self._publish)

    @property
    def watcher_count(self) -> int:
        """The number of synced watchers."""
        return len(self._watchers)

    @property
    def pending_events(self) -> int:
        """The number of events queued for synced watchers."""
        return sum(watcher.pending for watcher in self._watchers)

    def add_watcher(self, stream: HubStream, watcher: Watcher) -> None:
        """Start delivering new events to a synced watcher of ``stream``."""
        self._watchers[watcher] = stream
        self._index.add(watcher.start, watcher.end, watcher)

    def remove_watcher(self, watcher: Watcher) -> None:
        """Stop delivering events to a watcher. Idempotent."""
        if self._watchers.pop(watcher, None) is not None:
            self._index.remove(watcher.start, watcher.end, watcher)

    def catch_up(self, last_revision: int) -> None:
        """After a snapshot, make all watchers read the new store from revision ``last_revision`` + 1."""
        watchers = self._watchers
        self._watchers = {}
        self._index = WatchIndex()
        for watcher, stream in watchers.items():
            watcher.fall_behind(last_revision + 1)
            stream.wake(watcher)

    def _publish(self, events: Sequence[Event], revision: int) -> None:
        """Queue newly applied events, up to ``revision``, for their synced watchers, and wake the streams.

        This runs in the Raft loop, so its work is bounded: beyond ``_MANY_EVENTS`` or ``_MAX_DELIVERIES``,
        the affected watchers read the remaining events from the store.
        """
        if not self._watchers:
            return
        if len(events) > _MANY_EVENTS:
            first_revision = events[0].record.mod_revision
            self._defer_to_store(self.store().sorted_keys_changed(first_revision, revision), first_revision)
            return
        if self._queued_bytes > _QUEUED_BYTES:
            self._drop_old_queues(events[0].record.mod_revision)
        deliveries = 0
        for position, event in enumerate(events):
            if deliveries > _MAX_DELIVERIES:
                keys = sorted([later.record.key for later in events[position:]])
                self._defer_to_store(keys, event.record.mod_revision)
                return
            watchers = self._index.matching(event.record.key)
            if not watchers:
                continue
            deliveries += len(watchers)
            size = queued_size(event)
            previous_value = event.previous.data if event.previous is not None else None
            self._queued_bytes += size + len(previous_value or b"") + _DELIVERY_BYTES * len(watchers)
            for watcher in watchers:
                if watcher.wants(event):
                    self._watchers[watcher].wake(watcher)
                    is_queued = watcher.offer(event, size)
                    if not is_queued:  # its queue has overflowed, so it lags now
                        self.remove_watcher(watcher)

    def _drop_old_queues(self, revision: int) -> None:
        """Make the watchers that still have events from before the previous call read the store instead.

        That frees the values that their queues keep in memory. ``revision`` is that of the next event.
        """
        for watcher in list(self._watchers):
            if watcher.has_queued_event_before(self._checked_revision):
                self.remove_watcher(watcher)
                watcher.fall_behind(FROM_OLDEST_UNSENT)
        self._queued_bytes = 0
        self._checked_revision = revision

    def _defer_to_store(self, keys: Sequence[bytes], revision: int) -> None:
        """Make the watchers of any of the sorted ``keys`` read the store from ``revision`` on."""
        for watcher, stream in list(self._watchers.items()):
            position = bisect_left(keys, watcher.start)
            has_key_in_range = position < len(keys) and (watcher.end is None or keys[position] < watcher.end)
            if has_key_in_range:
                self.remove_watcher(watcher)
                watcher.fall_behind(revision)
                stream.wake(watcher)

    def report_work(self, report: WorkReport) -> None:
        """Report the oldest watcher."""
        if report.expects_idle and self._watchers:
            report.leftover(self, "WatchHub._watchers", len(self._watchers), about=next(iter(self._watchers)))
