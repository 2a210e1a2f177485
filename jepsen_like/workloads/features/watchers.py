"""Concurrent watches: while some start and stop, each of the others must receive all of its events.

An iteration keeps several watches open on the same few keys. They cover a key, a prefix or a range, and start
at the current or an older revision. A progress request gives the revision up to which a watch is complete. Up
to there, it must have delivered each event in its range once and in order, with the previous value.
"""

from __future__ import annotations

from functools import partial
from typing import Final

import msgspec

from tercet.net.client.rpc import Compacted, Event, Put, WatchCancelled
from tercet.net.client.rpc.prefix import prefix_end
from tercet.net.client.rpc.watch import Watch

from ..workload import feature_workload
from .base import FeatureClient, Indeterminate
from .kv_model import KvModel

__all__ = ["run_watchers"]

#: Some names are prefixes of others, so several watches overlap at each prefix length.
_NAMES: Final = ("a", "aa", "ab", "abc", "b", "ba", "bb", "c")
_STEPS: Final = (12, 36)
_PADDING: Final = (0, 0, 250)  # padding bytes, so that an idle watch falls behind
_WATCHES_MAX: Final = 6
_SILENCE_SECONDS: Final = 0.2  # idle time before a progress request
_TIMEOUT_SECONDS: Final = 3.0


class _Watcher(msgspec.Struct):
    """One watch. ``since`` is the first revision that it must deliver."""

    watch: Watch
    start: bytes
    end: bytes
    since: int
    received: list[Event] = []


@feature_workload(
    "watchers",
    checks="watch guarantee",
    pause_ms=500,
    weight=2,
    summary=("While concurrent watches on overlapping keys start and stop, each receives all of its events."),
    options={"watch_progress_notify_interval": 1.0},
    knobs={
        "limits.stream_queue_bytes": (500,),
        "net.client.rpc.framing.STREAM_WINDOW": (300,),
        "net.server.services.watch_hub._MANY_EVENTS": (2, 10000),
        "net.server.services.watcher._MAX_PENDING": (1, 5),
    },
    explanation="A watch must deliver every change in its range exactly once, complete and in order.",
)
async def run_watchers(feature: FeatureClient) -> None:
    """Run one iteration."""
    iteration = _Iteration(feature)
    try:
        steps = (
            iteration.put,
            iteration.put,
            iteration.put,
            iteration.delete,
            iteration.swap,
            iteration.open,
            iteration.open,
            iteration.leave,
        )
        for _ in range(feature.rng.randrange(*_STEPS)):
            await feature.rng.choice(steps)()
        for watcher in list(iteration.watchers):
            await iteration.verify(watcher)
    finally:
        for watcher in iteration.watchers:
            await watcher.watch.__aexit__()
    feature.deferred_check = iteration.finish


class _Iteration:
    def __init__(self, feature: FeatureClient) -> None:
        self.feature, self.rng, self.client = feature, feature.rng, feature.client
        self.keys = KvModel(feature, feature.name())
        self.watchers: list[_Watcher] = []
        self.serial = 0

    async def finish(self) -> None:
        """Verify the keys and their watch events."""
        await self.keys.verify()
        await self.keys.verify_events()

    # -- changes ----------------------------------------------------------------------------------

    def _value(self) -> bytes:
        self.serial += 1
        return b"%d" % self.serial + b"." * self.rng.choice(_PADDING)

    def _key(self) -> bytes:
        return self.keys.key(self.rng.choice(_NAMES))

    async def put(self) -> None:
        """Put one key."""
        key, value = self._key(), self._value()
        done = await self.feature.expect_ok("put", partial(self.client.put, key, value), key=key.decode())
        self.keys.put(key, value, 0, done.header.revision)

    async def swap(self) -> None:
        """Put several keys in one revision."""
        puts = [Put(self.keys.key(name), self._value()) for name in self.rng.sample(_NAMES, 3)]
        done = await self.feature.expect_ok(
            "swap", partial(self.client.txn, (), puts), key=puts[0].key.decode()
        )
        for one in puts:
            self.keys.put(one.key, one.value, 0, done.header.revision)

    async def delete(self) -> None:
        """Delete a prefix."""
        key = self._key()
        end = prefix_end(key)
        done = await self.feature.expect_ok(
            "delete", partial(self.client.delete, key, range_end=end), key=key.decode()
        )
        deleted = [other for other in self.keys.rows if key <= other < end]
        self.feature.check_equal("deleted count", done.deleted, len(deleted))
        self.keys.delete(deleted, done.header.revision)

    # -- watches ----------------------------------------------------------------------------------

    async def open(self) -> None:
        """Start a watch at the current revision or at a revision with a change."""
        if len(self.watchers) == _WATCHES_MAX:
            await self.leave()
        first, last = sorted(self.rng.sample(_NAMES, 2))
        start = self.keys.key(first)
        end = self.rng.choice((b"", prefix_end(start), prefix_end(start), self.keys.key(last)))
        since = self.rng.choice((0, 0, *self.keys.revisions[-3:]))
        watch = self.client.watch(
            start, range_end=end, start_revision=since, prev_kv=True, progress_notify=True
        )
        with self.feature.clock.timeout(_TIMEOUT_SECONDS) as scope:
            try:
                await watch.__aenter__()
            except (Compacted, WatchCancelled) as error:
                raise Indeterminate(str(error)) from None
        if scope.cancelled_caught:
            await watch.__aexit__()
            raise Indeterminate("timed out creating a watch")
        self.feature.record("watch", key=f"{start.decode()}..{end.decode()}", value=watch.next_revision)
        self.watchers.append(_Watcher(watch, start, end or start + b"\0", watch.next_revision))

    async def leave(self) -> None:
        """Close a random watch, possibly verifying it first."""
        if self.watchers:
            watcher = self.rng.choice(self.watchers)
            if self.rng.random() < 0.5:
                await self.verify(watcher)
            self.watchers.remove(watcher)
            await watcher.watch.__aexit__()
            self.feature.record("leave", key=f"{watcher.start.decode()}..{watcher.end.decode()}")

    async def verify(self, watcher: _Watcher) -> None:
        """Wait until a watch reports that it has caught up, then verify its events."""
        with self.feature.clock.timeout(_TIMEOUT_SECONDS) as scope:
            while watcher.watch.next_revision <= self.keys.revision:
                with self.feature.clock.timeout(_SILENCE_SECONDS) as silence:
                    try:
                        watcher.received += (await watcher.watch.receive()).events
                    except (Compacted, WatchCancelled) as error:
                        raise Indeterminate(str(error)) from None
                if silence.cancelled_caught:
                    await watcher.watch.request_progress()
        if scope.cancelled_caught:
            self.feature.check(
                not self.feature.is_final, f"the watch from {watcher.start!r} to {watcher.end!r} stalled"
            )
            raise Indeterminate("timed out waiting for watch events")
        received = [
            (event.kv.mod_revision, event.kv.key, event.kv if event.kind == "put" else None)
            for event in watcher.received
        ]
        expected = self.keys.events(watcher.start, watcher.end, watcher.since)
        self.feature.check_equal(
            f"the events of the watch from {watcher.start!r} to {watcher.end!r}", received, expected
        )
