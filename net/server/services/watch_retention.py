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
from typing import Final

from tercet.core.mvcc.incremental import PAGE_KEYS, Steps
from tercet.core.mvcc.store import Store
from tercet.net.common.wakeup import Waker

from ...config import SharedLimits
from ...world import World
from .watch_hub import HubStream, WatchHub

__all__ = ["WatchRetention"]

#: The interval between two checks. Time is counted in checks, so that no client is blamed for a pause.
_CHECK_MS: Final = 50  # Fixed: only the interval of a poll.


class WatchRetention:
    """Delays the physical compactions of one member. ``run`` must be running while streams are served.

    Args:
        on_applied: The node's listeners, which it calls before a physical compaction can begin.
    """

    def __init__(
        self, world: World, hub: WatchHub, limits: SharedLimits, on_applied: list[Callable[[], None]]
    ) -> None:
        self._world = world
        self._hub = hub
        self._limits = limits
        # The compacted revision, as of the last applied entry.
        self._compacted = hub.store().compacted
        # The pinned store and revision; None while no compaction is delayed.
        self._pin: tuple[Store, int] | None = None
        # Wakes ``run`` when there is a pin.
        self._waker = Waker()
        on_applied.append(self._on_applied)

    def _on_applied(self) -> None:
        store = self._hub.store()
        if store.compacted == self._compacted:
            return
        self._compacted = store.compacted
        is_pinned = self._pin is not None and self._pin[0] is store
        if self._hub.streams and not is_pinned:
            self._move_pin(store, store.intact_from)
            self._waker.wake()

    def _move_pin(self, store: Store, revision: int) -> None:
        """Replace the pin. None is needed from the compacted revision on."""
        if self._pin is not None:
            self._pin[0].unpin(self._pin[1])
            self._pin = None
        if revision < store.compacted:
            store.pin(revision)
            self._pin = (store, revision)

    async def run(self) -> None:
        """Release the history of each compaction when the watchers have sent it, until cancelled."""
        while True:
            if self._pin is None:
                await self._waker.sleep()
                continue
            store, pinned = self._pin
            compacted = store.compacted
            await self._wait_for_streams(store, range(pinned, compacted + 1))
            if self._pin is not None and self._pin[0] is store:  # a snapshot may have replaced the store
                self._move_pin(store, compacted)

    async def _wait_for_streams(self, store: Store, revisions: range) -> None:
        """Wait until only slow streams have yet to send events of these revisions, or the time is up."""
        streams = list(self._hub.streams)
        stalled_ms: Counter[HubStream] = Counter()
        for _ in range(0, self._limits.watch_retention_ms, _CHECK_MS):
            behind = await self._world.budget.run(_streams_behind(streams, revisions))
            streams = [stream for stream in behind if stalled_ms[stream] < self._limits.watch_stall_ms]
            if not streams or self._hub.store() is not store:
                return
            for stream in streams:
                if stream.waits_for_client:
                    stalled_ms[stream] += _CHECK_MS
            await self._world.clock.sleep(_CHECK_MS / 1000)


def _streams_behind(streams: list[HubStream], revisions: range) -> Steps[list[HubStream]]:
    """Return the streams with a watcher whose oldest unsent revision is one of ``revisions``."""
    behind = []
    visited = 0
    for stream in streams:
        for watcher in stream.busy_watchers():
            oldest = watcher.oldest_unsent
            if oldest is not None and oldest in revisions:
                behind.append(stream)
                break
            visited += 1
            if not visited % PAGE_KEYS:
                yield
        visited += 1
        if not visited % PAGE_KEYS:
            yield
    return behind
