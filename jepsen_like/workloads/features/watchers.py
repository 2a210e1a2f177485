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

from .base import FeatureClient, Indeterminate
from .kv_model import KvModel

__all__ = ["play_watchers"]

#: Some names are prefixes of others, so several watches overlap at each prefix length.
_NAMES: Final = ("a", "aa", "ab", "abc", "b", "ba", "bb", "c")
_STEPS: Final = (12, 36)
_FILLING: Final = (0, 0, 250)  # padding bytes, so that an idle watch falls behind
_WATCHES_MAX: Final = 6
_SILENCE_SECONDS: Final = 0.2  # idle time before a progress request
_PATIENCE_SECONDS: Final = 3.0


class _Ear(msgspec.Struct):
    """One watch. ``since`` is the first revision that it must deliver."""

    watch: Watch
    start: bytes
    end: bytes
    since: int
    told: list[Event] = []


async def play_watchers(feature: FeatureClient) -> None:
    """Run one iteration."""
    scene = _Scene(feature)
    try:
        steps = (
            scene.put,
            scene.put,
            scene.put,
            scene.delete,
            scene.swap,
            scene.open,
            scene.open,
            scene.leave,
        )
        for _ in range(feature.draw.randrange(*_STEPS)):
            await feature.draw.choice(steps)()
        for ear in list(scene.ears):
            await scene.hear(ear)
    finally:
        for ear in scene.ears:
            await ear.watch.__aexit__()
    feature.later = scene.finish


class _Scene:
    def __init__(self, feature: FeatureClient) -> None:
        self.feature, self.draw, self.client = feature, feature.draw, feature.client
        self.keys = KvModel(feature, feature.name())
        self.ears: list[_Ear] = []
        self.serial = 0

    async def finish(self) -> None:
        """Verify the keys and their watch events."""
        await self.keys.look()
        await self.keys.watch_again()

    # -- changes ----------------------------------------------------------------------------------

    def _value(self) -> bytes:
        self.serial += 1
        return b"%d" % self.serial + b"." * self.draw.choice(_FILLING)

    def _key(self) -> bytes:
        return self.keys.key(self.draw.choice(_NAMES))

    async def put(self) -> None:
        """Put one key."""
        key, value = self._key(), self._value()
        done = await self.feature.ask("put", partial(self.client.put, key, value), key=key.decode())
        self.keys.put(key, value, 0, done.header.revision)

    async def swap(self) -> None:
        """Put several keys in one revision."""
        puts = [Put(self.keys.key(name), self._value()) for name in self.draw.sample(_NAMES, 3)]
        done = await self.feature.ask("swap", partial(self.client.txn, (), puts), key=puts[0].key.decode())
        for one in puts:
            self.keys.put(one.key, one.value, 0, done.header.revision)

    async def delete(self) -> None:
        """Delete a prefix."""
        key = self._key()
        end = prefix_end(key)
        done = await self.feature.ask(
            "delete", partial(self.client.delete, key, range_end=end), key=key.decode()
        )
        gone = [other for other in self.keys.rows if key <= other < end]
        self.feature.same("deleted count", done.deleted, len(gone))
        self.keys.delete(gone, done.header.revision)

    # -- watches ----------------------------------------------------------------------------------

    async def open(self) -> None:
        """Start a watch at the current revision or at a revision with a change."""
        if len(self.ears) == _WATCHES_MAX:
            await self.leave()
        first, last = sorted(self.draw.sample(_NAMES, 2))
        start = self.keys.key(first)
        end = self.draw.choice((b"", prefix_end(start), prefix_end(start), self.keys.key(last)))
        since = self.draw.choice((0, 0, *self.keys.revisions[-3:]))
        watch = self.client.watch(
            start, range_end=end, start_revision=since, prev_kv=True, progress_notify=True
        )
        with self.feature.clock.timeout(_PATIENCE_SECONDS) as scope:
            try:
                await watch.__aenter__()
            except (Compacted, WatchCancelled) as error:
                raise Indeterminate(str(error)) from None
        if scope.cancelled_caught:
            await watch.__aexit__()
            raise Indeterminate("timed out creating a watch")
        self.feature.tell("watch", key=f"{start.decode()}..{end.decode()}", value=watch.next_revision)
        self.ears.append(_Ear(watch, start, end or start + b"\0", watch.next_revision))

    async def leave(self) -> None:
        """Close a random watch, possibly verifying it first."""
        if self.ears:
            ear = self.draw.choice(self.ears)
            if self.draw.random() < 0.5:
                await self.hear(ear)
            self.ears.remove(ear)
            await ear.watch.__aexit__()
            self.feature.tell("leave", key=f"{ear.start.decode()}..{ear.end.decode()}")

    async def hear(self, ear: _Ear) -> None:
        """Wait until a watch reports that it has caught up, then verify its events."""
        with self.feature.clock.timeout(_PATIENCE_SECONDS) as scope:
            while ear.watch.next_revision <= self.keys.revision:
                with self.feature.clock.timeout(_SILENCE_SECONDS) as silence:
                    try:
                        ear.told += (await ear.watch.receive()).events
                    except (Compacted, WatchCancelled) as error:
                        raise Indeterminate(str(error)) from None
                if silence.cancelled_caught:
                    await ear.watch.request_progress()
        if scope.cancelled_caught:
            self.feature.must(not self.feature.last, f"the watch from {ear.start!r} to {ear.end!r} stalled")
            raise Indeterminate("timed out waiting for watch events")
        told = [
            (event.kv.mod_revision, event.kv.key, event.kv if event.kind == "put" else None)
            for event in ear.told
        ]
        wanted = self.keys.events(ear.start, ear.end, ear.since)
        self.feature.same(f"the events of the watch from {ear.start!r} to {ear.end!r}", told, wanted)
