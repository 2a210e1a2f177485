"""Concurrent watches: while some start and stop, each of the others must receive all of its events.

An iteration keeps many watches open on the same few keys. They cover a key, a prefix or a range, and start
at the current or an older revision. A progress request gives the revision up to which a watch is complete. Up
to there, it must have delivered each event in its range once and in order. The public client follows the same
keys through a faulty proxy (``client_api.streams``).
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Final

import msgspec

from tercet.net.client.rpc.errors import Compacted, WatchCancelled
from tercet.net.client.rpc.prefix import prefix_end
from tercet.net.client.rpc.values import Compare, Delete, Event, Get, GetResult, Operation, Put
from tercet.net.client.rpc.watch import Watch
from tercet.sim.common.objects import ObjectId

from ..workload import feature_workload
from .base import FeatureClient, Indeterminate, retry_if_unknown
from .client_api.session import Session, open_session
from .client_api.streams import KEEPALIVE, Streams
from .kv_model import KvModel
from .mismatch import model_event_of

#: Some names are prefixes or immediate successors of others, so that ranges nest, overlap and touch.
_NAMES: Final = (b"a", b"a\0", b"aa", b"ab", b"a\xff", b"a\xff\xff", b"b", b"ba", b"bb", b"c", b"d", b"\xff")
_PREFIXES: Final = (b"", b"", b"a", b"a", b"a\xff", b"b", b"c")  # of the public client's streams
_STEPS: Final = (10, 22)
_STREAM_STEPS: Final = 8  # of ``check_streams``
_PADDINGS: Final = ((0,), (0, 0, 250))  # choices of padding bytes, so that an idle watch falls behind
_WATCHES_MAX: Final = (4, 14)  # enough for every rotation in the member's interval tree
_OPEN_ENDED_FRACTION: Final = 0.06  # of the ranges; they also receive the events of other workloads
_SHARED_FRACTION: Final = 0.3  # of the ranges equal that of another watch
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
    weight=3,
    summary=(
        "While watches on nested and overlapping ranges start and stop, each receives all of its events. The "
        "Python client's watches and views resume after lost connections."
    ),
    options={"watch_progress_notify_interval": 1.5},
    knobs={
        "limits.stream_queue_bytes": (500,),
        "client.stream_window": (300,),
        "client.progress_seconds": (1,),
        "watch.many_events": (2, 10000),
        "limits.watcher_events": (1, 5),
    },
    explanation="A watch must deliver every change in its range exactly once, complete and in order.",
)
async def run_watchers(feature: FeatureClient) -> None:
    """Change new keys under low-level watches and the public client's streams, and verify all of them."""
    iteration = _Iteration(feature)
    async with open_session(feature, keepalive=KEEPALIVE) as session:
        streams = Streams(session, iteration.keys, iteration.put)
        try:
            await _run_steps(feature, iteration, streams)
        finally:
            await streams.close()
            for watcher in iteration.watchers:
                await watcher.watch.__aexit__()
    feature.deferred_check = iteration.finish


async def check_streams(feature: FeatureClient, session: Session) -> None:
    """Run only the steps that change keys and follow them with the public client of ``session``."""
    rng = feature.rng
    iteration = _Iteration(feature)
    streams = Streams(session, iteration.keys, iteration.put)
    steps = (iteration.put_some, iteration.delete, streams.read_briefly, streams.follow, streams.resume)
    try:
        for _ in range(2):
            await streams.open(iteration.keys.prefix + rng.choice(_PREFIXES))
        for _ in range(_STREAM_STEPS):
            await rng.choice(steps)()
        await iteration.put_all()
        await streams.catch_up()
    finally:
        await streams.close()


async def _run_steps(feature: FeatureClient, iteration: _Iteration, streams: Streams) -> None:
    """Open watches and streams, take random steps, and then require that all of them catch up."""
    rng = feature.rng

    async def open_stream() -> None:
        await streams.open(iteration.keys.prefix + rng.choice(_PREFIXES))

    steps: tuple[Callable[[], Awaitable[object]], ...] = (
        iteration.put_some, iteration.put_some, iteration.delete, iteration.open,
        iteration.open, iteration.leave, iteration.leave, open_stream, streams.read_briefly, streams.follow,
        streams.follow, streams.resume, streams.resume,
    )  # fmt: skip
    for _ in range(iteration.watches_max - 2):
        await iteration.open()
    await open_stream()
    await open_stream()
    for _ in range(rng.randrange(*_STEPS)):
        await rng.choice(steps)()
    await iteration.put_all()
    await feature.concurrently(*(partial(iteration.verify, watcher) for watcher in iteration.watchers))
    await streams.catch_up()
    await rng.choice((streams.check_restore, streams.check_restore, streams.check_idle_progress))()


class _Iteration:
    """The writes and the low-level watches of an iteration."""

    def __init__(self, feature: FeatureClient) -> None:
        """Choose new keys, the size of their values, and the number of watches."""
        self.feature = feature  # records the calls
        self.rng = feature.rng  # draws the steps
        self.client = feature.client  # writes, and has the low-level watches
        self.keys = KvModel(feature, feature.name())  # the model
        self.watchers: list[_Watcher] = []  # the open low-level watches
        self.watches_max = self.rng.choice(_WATCHES_MAX)  # of these
        self._paddings = self.rng.choice(_PADDINGS)  # of the values
        self._serial = 0  # makes each value unique
        self._guard_key = self.keys.prefix[:-1]  # a key outside the model that every write changes
        self._guard_revision = 0  # that of the last write

    async def finish(self) -> None:
        """Verify the keys and their watch events."""
        await self.keys.verify()
        await self.keys.verify_events()

    # -- changes ----------------------------------------------------------------------------------

    def _unique_value(self) -> bytes:
        self._serial += 1
        return b"value %d;" % self._serial + b"." * self.rng.choice(self._paddings)

    async def _write(self, f: str, operations: Sequence[Operation]) -> int:
        """Apply operations exactly once, and return their revision.

        An unknown outcome is retried, so that the iteration and its watches outlive a fault. Each write also
        changes the guard key, so a retry of a write that was applied fails its comparison and reads the key.
        """
        unchanged = Compare.mod_revision(self._guard_key, "=", self._guard_revision)
        call = partial(
            self.client.txn, [unchanged], [*operations, Put(self._guard_key)], [Get(self._guard_key)]
        )
        response = await retry_if_unknown(partial(self.feature.expect_ok, f, call))
        last_result = response.responses[-1]
        if isinstance(last_result, GetResult):  # an earlier attempt has been applied
            self._guard_revision = last_result.kvs[0].mod_revision
        else:
            self._guard_revision = response.header.revision
        return self._guard_revision

    async def put(self, *keys: bytes) -> int:
        """Put keys in one revision, and return it."""
        puts = [Put(key, self._unique_value()) for key in keys]
        revision = await self._write("put", puts)
        for put in puts:
            self.keys.put(put.key, put.value, 0, revision)
        return revision

    async def put_some(self) -> None:
        """Put one or several keys."""
        names = self.rng.sample(_NAMES, self.rng.choice((1, 1, 3, 6)))
        await self.put(*(self.keys.prefix + name for name in names))

    async def put_all(self) -> None:
        """Put every key, so that a member looks up each of them in its index of watches."""
        await self.put(*(self.keys.prefix + name for name in _NAMES))

    async def delete(self) -> None:
        """Delete a prefix."""
        prefix = self.keys.prefix + self.rng.choice(_NAMES)
        revision = await self._write("delete", [Delete(prefix, prefix_end(prefix))])
        self.keys.delete([key for key in self.keys.rows if key.startswith(prefix)], revision)

    # -- watches ----------------------------------------------------------------------------------

    async def open(self) -> None:
        """Start a watch at the current revision or at a revision with a change."""
        if len(self.watchers) == self.watches_max:
            await self.leave()
        start, end = self._draw_range()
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
        self.feature.record("watch", key=f"{start!r}..{end!r}", value=watch.next_revision)
        self.watchers.append(_Watcher(watch, start, self._explicit_end(start, end), watch.next_revision))

    def _explicit_end(self, start: bytes, range_end: bytes) -> bytes:
        """Return the exclusive end of a watch's keys in the model, also for one key or an unbounded range."""
        if range_end == b"\0":
            return self.keys.end
        return range_end or start + b"\0"

    def _draw_range(self) -> tuple[bytes, bytes]:
        """Return the ``key`` and the ``range_end`` of a new watch. Some equal those of an open watch."""
        first, last = sorted(self.rng.sample(_NAMES, 2))
        start = self.keys.prefix + first
        later_key = self.keys.prefix + last
        # One key in both notations, a prefix, or most often a range up to a later key.
        end = self.rng.choice((b"", start + b"\0", prefix_end(start), *[later_key] * 4))
        if self.rng.random() < _OPEN_ENDED_FRACTION:
            return start, b"\0"
        if self.watchers and self.rng.random() < _SHARED_FRACTION:
            other = self.rng.choice(self.watchers)
            return other.start, other.end
        return start, end

    async def leave(self) -> None:
        """Close a random watch, possibly verifying it first."""
        if self.watchers:
            watcher = self.rng.choice(self.watchers)
            if self.rng.random() < 0.5:
                await self.verify(watcher)
            self.watchers.remove(watcher)
            await watcher.watch.__aexit__()
            self.feature.record("leave", key=f"{watcher.start!r}..{watcher.end!r}")

    async def verify(self, watcher: _Watcher) -> None:
        """Wait until a watch reports that it has caught up, then verify its events."""
        watch = ObjectId.watch_of_range(watcher.start, watcher.end)
        with self.feature.clock.timeout(_TIMEOUT_SECONDS) as scope:
            await self._catch_up(watcher)
        if scope.cancelled_caught:
            self.feature.check(
                not self.feature.is_final,
                f"the watch from {watcher.start!r} to {watcher.end!r} stalled",
                objects=[watch, ObjectId.revision(watcher.watch.next_revision)],
            )
            raise Indeterminate("timed out waiting for watch events")
        received = [
            model_event_of(event) for event in watcher.received if event.kv.key.startswith(self.keys.prefix)
        ]
        expected = self.keys.events(watcher.start, watcher.end, watcher.since)
        self.feature.check_events(
            f"the watch from {watcher.start!r} to {watcher.end!r}", received, expected, watch
        )

    async def _catch_up(self, watcher: _Watcher) -> None:
        """Receive until the watch has passed the last change. Request progress whenever it is silent."""
        while watcher.watch.next_revision <= self.keys.revision:
            with self.feature.clock.timeout(_SILENCE_SECONDS) as silence:
                try:
                    watcher.received += (await watcher.watch.receive()).events
                except (Compacted, WatchCancelled) as error:
                    raise Indeterminate(str(error)) from None
            if silence.cancelled_caught:
                await watcher.watch.request_progress()
