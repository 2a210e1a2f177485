"""Keep compacted history until the existing watchers have sent it.

A compaction takes effect at once for reads and for new watches. But an existing watcher may not have sent the
compacted events yet, through no fault of its client: a large revision is read from the store later, and
watchers take turns. ``WatchRetention`` therefore pins the history when a compaction is applied, which delays
only its physical part.

The delay is bounded. A stream is no longer waited for once it has waited ``watch_stall_ms`` for its client,
and no stream after ``watch_retention_ms``. A watcher whose events are then removed is cancelled.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Final, NamedTuple

from tercet.core.mvcc.incremental import PAGE_KEYS, Steps
from tercet.core.mvcc.store import Store
from tercet.net.common.wakeup import Waker
from tercet.net.common.work import WorkReport

from ...config.member_config import SharedLimits
from ...world import World
from .watch_hub import HubStream, WatchHub

#: The interval between two checks. Time is counted in checks, so that no client is blamed for a pause.
_POLL_MS: Final = 50


class _Pin(NamedTuple):
    """A revision from which a store keeps its history."""

    store: Store
    revision: int


class WatchRetention:
    """Delays the physical compactions of one member. ``run`` must be running while streams are served."""

    PENDING_WORK = ("_pin",)

    def __init__(
        self, world: World, hub: WatchHub, limits: SharedLimits, on_applied: list[Callable[[], None]]
    ) -> None:
        """Start observing the compactions that the replica applies.

        Args:
            on_applied: The replica's listeners, which it calls before a physical compaction can begin.
        """
        self._world = world
        self._hub = hub
        self._limits = limits
        # The compacted revision, as of the last applied entry.
        self._compacted = hub.store().compacted
        # None while no compaction is delayed.
        self._pin: _Pin | None = None
        # Wakes ``run`` when there is a pin.
        self._waker = Waker()
        on_applied.append(self._on_applied)

    def _on_applied(self) -> None:
        """Pin the history after a new compaction, unless it is pinned already or there are no streams."""
        store = self._hub.store()
        if store.compacted == self._compacted:
            return
        self._compacted = store.compacted
        if self._hub.streams and not self._is_pinned(store):
            self._move_pin(store, store.intact_from)
            self._waker.wake()

    def _is_pinned(self, store: Store) -> bool:
        return self._pin is not None and self._pin.store is store

    def _move_pin(self, store: Store, revision: int) -> None:
        """Release the current pin, and pin ``revision`` if it is below the compacted revision."""
        if self._pin is not None:
            self._pin.store.unpin(self._pin.revision)
            self._pin = None
        if revision < store.compacted:
            store.pin(revision)
            self._pin = _Pin(store, revision)

    async def run(self) -> None:
        """Release the history of each compaction when the watchers have sent it, until cancelled."""
        while True:
            if self._pin is None:
                await self._waker.sleep()
                continue
            store, pinned_revision = self._pin
            compacted = store.compacted
            await self._wait_for_streams(store, range(pinned_revision, compacted + 1))
            if self._is_pinned(store):  # a snapshot may have replaced the store
                # This releases the pin, unless a further compaction has been applied during the wait.
                self._move_pin(store, compacted)

    async def _wait_for_streams(self, store: Store, revisions: range) -> None:
        """Wait until only slow streams have yet to send events of these revisions, or the time is up."""
        streams = list(self._hub.streams)
        stalled_ms: Counter[HubStream] = Counter()
        for _ in range(0, self._limits.watch_retention_ms, _POLL_MS):
            behind = await self._world.budget.run(_streams_behind(streams, revisions))
            streams = [stream for stream in behind if stalled_ms[stream] < self._limits.watch_stall_ms]
            if not streams or self._hub.store() is not store:
                return
            for stream in streams:
                if stream.waits_for_client:
                    stalled_ms[stream] += _POLL_MS
            await self._world.clock.sleep(_POLL_MS / 1000)

    def report_work(self, report: WorkReport) -> None:
        """Report a pinned revision."""
        report.queue(self, "it delays a compaction", self._pin is not None, self._waker.task)


def _streams_behind(streams: list[HubStream], revisions: range) -> Steps[list[HubStream]]:
    """Return the streams with a watcher whose oldest unsent revision is one of ``revisions``."""
    behind = []
    visited = 0  # streams and watchers
    for stream in streams:
        for watcher in stream.busy_watchers():
            oldest = watcher.oldest_unsent
            if oldest is not None and oldest in revisions:
                behind.append(stream)
                break
            visited += 1
            if visited % PAGE_KEYS == 0:
                yield
        visited += 1
        if visited % PAGE_KEYS == 0:
            yield
    return behind
