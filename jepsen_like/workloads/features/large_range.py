"""Long range reads at current and older revisions, concurrent with writes and compactions.

An iteration writes many keys at once and remembers the state at each revision. It then runs a change, a
compaction and several reads concurrently. The reads vary in revision, sort order and limit, and some are in
transactions. Each response must match the state at its revision. Small pages and flow-control windows
(``registry.FeatureSpec``) make the reads overlap with the other operations.
"""

from __future__ import annotations

from bisect import bisect
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from operator import attrgetter
from typing import Final

import msgspec

from tercet.core import rpc_errors
from tercet.core.errors import OutcomeUnknown
from tercet.core.rpc_errors import RpcError
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.client.rpc import Delete, Get, Put
from tercet.net.client.rpc.channel import Call
from tercet.net.client.rpc.range_stream import RANGE_STREAM
from tercet.net.client.rpc.values import GetResult, KeyValue, read_get

from .base import FeatureClient
from .kv_model import KvModel
from .snapshot import save_keys

__all__ = ["play_readers"]

_KEYS: Final = 30
_ROUNDS: Final = (3, 9)
_AT_ONCE: Final = (2, 6)  # concurrent reads
_SLOW_READS: Final = (1, 4)
_PAUSE_MS: Final = 60  # a reader's pause, during which compacted data is removed
_LIMITS: Final = (0, 0, 0, 1, 7, _KEYS - 1)
_FILLING: Final = (0, 0, 40, 300)  # padding bytes per value
_RECENT: Final = 4  # recent revisions to read at; older ones are usually compacted

_Rows = tuple[KeyValue, ...]


async def play_readers(feature: FeatureClient) -> None:
    """Run one iteration."""
    scene = _Scene(feature)
    await scene.change(_KEYS)
    for _ in range(feature.draw.randrange(*_ROUNDS)):
        await scene.change(feature.draw.randrange(1, _KEYS // 2))
        await scene.do_all_at_once()
        await scene.read_slowly()
        await scene.read_the_edge()
    await scene.save()
    feature.later = scene.finish


class _SlowRead:
    """A streamed range whose client pauses after the first chunk, which applies backpressure to the
    member.
    """

    def __init__(self, feature: FeatureClient, asked: Get) -> None:
        self.feature, self.asked = feature, asked
        self._call: Call | None = None
        self._pieces: list[bytes] = []

    async def begin(self) -> None:
        """Receive the first chunk. Propagates RPC errors."""
        connection = await self.feature.client.connection()
        self._call = connection.start(RANGE_STREAM, self.feature.client.metadata)
        self._call.send(self.asked.request().SerializeToString(), end=True)
        await self._take()

    async def finish(self) -> GetResult:
        """Receive the remaining chunks and return the whole response. Propagates RPC errors."""
        while await self._take():
            pass
        return read_get(rpc.RangeStreamResponse.FromString(b"".join(self._pieces)).range_response)

    async def _take(self) -> bool:
        assert self._call is not None
        with self.feature.clock.timeout(self.feature.client.request_timeout):
            piece = await self._call.receive()
            self._pieces.append(piece or b"")
            return piece is not None
        raise OutcomeUnknown("timed out waiting for the rest of the response")

    def leave(self) -> None:
        """Cancel the stream."""
        if self._call is not None:
            self._call.cancel()


class _Scene:
    def __init__(self, feature: FeatureClient) -> None:
        self.feature, self.draw, self.client = feature, feature.draw, feature.client
        self.keys = KvModel(feature, feature.name())
        self.serial = 0
        self._revisions: list[int] = []  # revisions with changes
        self._states: list[_Rows] = []  # the state from each of those revisions on
        # unchecked reads: request, header revision, response
        self._answers: list[tuple[Get, int, GetResult]] = []

    async def finish(self) -> None:
        """Verify the keys and their watch events."""
        await self.keys.look()
        await self.keys.watch_again()

    # -- changes ----------------------------------------------------------------------------------

    async def change(self, count: int) -> None:
        """Change ``count`` keys in one revision: put most of them and delete the others."""
        steps: list[Put | Delete] = []
        for number in self.draw.sample(range(_KEYS), count):
            key = self.keys.key(f"{number:02}")
            if key in self.keys.rows and self.draw.random() < 0.3:
                steps.append(Delete(key))
            else:
                self.serial += 1
                steps.append(Put(key, b"%06d" % self.serial + b"." * self.draw.choice(_FILLING)))
        done = await self.feature.ask("change", partial(self.client.txn, (), steps), value=count)
        for step in steps:
            if isinstance(step, Put):
                self.keys.put(step.key, step.value, 0, done.header.revision)
            else:
                self.keys.delete([step.key], done.header.revision)
        self._revisions.append(done.header.revision)
        self._states.append(self.keys.in_order())

    async def change_and_compact(self, *, waits: bool = True) -> None:
        """Change some keys, then compact revisions that in-flight reads still need.

        If ``waits`` is true, the compaction may be physical, which blocks until those reads finish.
        """
        await self.change(self.draw.randrange(1, _KEYS))
        revision = self.draw.choice((self._revisions[-1], *self._revisions[-_RECENT:]))
        await self._compact(revision, physical=waits and self.draw.random() < 0.5)

    async def _compact(self, revision: int, *, physical: bool) -> None:
        """Compact, except in the final iteration, when other workloads need the history to finish."""
        if self.feature.last:
            return
        self.feature.recorder.compacting([(self.feature.recorder.time(self.feature.setting.now()), revision)])
        call = partial(self.client.compact, revision, physical=physical)
        _only_compacted(await self.feature.answer("compact", call, value=revision))

    # -- reads ------------------------------------------------------------------------------------

    async def do_all_at_once(self) -> None:
        """Run reads, a change and a compaction concurrently, then check the reads."""
        actions: list[Callable[[], Awaitable[None]]] = [
            self.draw.choice((self.read, self.read, self.read_together))
            for _ in range(self.draw.randrange(*_AT_ONCE))
        ]
        await self.feature.together(*actions, self.change_and_compact)
        self._judge()

    async def read_the_edge(self) -> None:
        """Check that a compaction keeps the state at its own revision and every event from there on."""
        if self.draw.random() < 0.4:
            revision = self._revisions[-1]
            await self._compact(revision, physical=True)
            await self._read(Get(self.keys.prefix, self.keys.end, revision=revision))
            self._judge()
            await self.keys.watch_again()

    async def read_slowly(self) -> None:
        """Start several streamed reads, then finish them one by one between changes and compactions."""
        begun: list[_SlowRead] = []
        try:
            for _ in range(self.draw.randrange(*_SLOW_READS)):
                revision = self.draw.choice((0, 0, *self._revisions[-2:]))
                read = _SlowRead(self.feature, Get(self.keys.prefix, self.keys.end, revision=revision))
                begun.append(read)
                _only_compacted(refused := await self.feature.answer("begin", read.begin, value=revision))
                if refused is not None:
                    begun.pop()
            self.draw.shuffle(begun)
            for read in begun:
                await self.change_and_compact(waits=False)
                await self.feature.clock.sleep(self.draw.randrange(_PAUSE_MS) / 1000)
                found = await self.feature.answer("rest", read.finish, value=read.asked.revision)
                if isinstance(found, RpcError):
                    _only_compacted(found)
                else:
                    self._answers.append((read.asked, found.header.revision, found))
        finally:
            for read in begun:
                read.leave()
        self._judge()

    async def save(self) -> None:
        """Check that a snapshot matches the state at its revision. The member that serves it may lag."""
        found = await self.feature.answer("save", partial(save_keys, self.client, self.keys.prefix))
        if isinstance(found, RpcError):
            raise found
        revision, rows = found
        self.feature.same(f"the keys of a snapshot of revision {revision}", rows, self._rows_at(revision))

    async def read(self) -> None:
        """Read a random range."""
        await self._read(self._some_range())

    async def _read(self, asked: Get) -> None:
        call = partial(
            self.client.get, asked.key, range_end=asked.range_end, revision=asked.revision, limit=asked.limit,
            keys_only=asked.keys_only, sort_order=asked.sort_order, sort_target=asked.sort_target,
        )  # fmt: skip
        known = self._revisions[-1]
        found = await self.feature.answer("range", call, key=asked.key.decode(), value=asked.revision)
        if isinstance(found, RpcError):
            _only_compacted(found)
        else:
            self._must_be_new(found.header.revision, known)
            self._answers.append((asked, found.header.revision, found))

    async def read_together(self) -> None:
        """Read several ranges in one transaction, which must see a single revision."""
        asked = [self._some_range() for _ in range(self.draw.randrange(1, 4))]
        # A transaction is linearizable unless all of its reads are serializable.
        asked[1:] = [msgspec.structs.replace(one, serializable=True) for one in asked[1:]]
        call, known = partial(self.client.txn, (), asked), self._revisions[-1]
        found = await self.feature.answer("txn", call, value=len(asked))
        if isinstance(found, RpcError):
            _only_compacted(found)
            return
        self._must_be_new(found.header.revision, known)
        for one, answer in zip(asked, found.responses, strict=True):
            assert isinstance(answer, GetResult)
            self._answers.append((one, found.header.revision, answer))

    def _some_range(self) -> Get:
        start, end = self.keys.prefix, self.keys.end
        if self.draw.random() < 0.3:
            first, last = sorted(self.draw.sample(range(_KEYS), 2))
            start, end = self.keys.key(f"{first:02}"), self.keys.key(f"{last:02}")
        order = self.draw.choice(("", "", "ascend", "descend"))
        return Get(
            start, end,
            revision=self.draw.choice((0, *self._revisions[-_RECENT:])),
            limit=self.draw.choice(_LIMITS),
            keys_only=self.draw.random() < 0.2,
            sort_order=order,
            sort_target=self.draw.choice(("key", "value")) if order else "key",
        )  # fmt: skip

    # -- checks -----------------------------------------------------------------------------------

    def _judge(self) -> None:
        answers, self._answers = self._answers, []
        for asked, revision, found in answers:
            at = asked.revision or revision
            rows = [row for row in self._rows_at(at) if asked.key <= row.key < asked.range_end]
            wanted = _shown(asked, rows)
            self.feature.same(f"the response to {asked} at revision {at}", found.kvs, wanted)
            self.feature.same(f"the count of {asked} at revision {at}", found.count, len(rows))
            self.feature.same(f"the more flag of {asked}", found.more, len(wanted) < len(rows))

    def _must_be_new(self, revision: int, known: int) -> None:
        """Check that a response is at least as recent as the last write acknowledged before the request."""
        self.feature.must(revision >= known, f"revision {revision} was read after {known} was written")

    def _rows_at(self, revision: int) -> _Rows:
        place = bisect(self._revisions, revision)
        return self._states[place - 1] if place else ()


def _shown(asked: Get, rows: Sequence[KeyValue]) -> _Rows:
    """Return the expected result of a request for these rows, which are sorted by key."""
    by = attrgetter(asked.sort_target)
    found = sorted(rows, key=by, reverse=asked.sort_order == "descend")
    if asked.limit:
        found = found[: asked.limit]
    if asked.keys_only:
        found = [msgspec.structs.replace(row, value=b"") for row in found]
    return tuple(found)


def _only_compacted(answer: object) -> None:
    """Raise any error except a compaction error, which other clients' compactions may cause."""
    if isinstance(answer, RpcError) and answer != rpc_errors.COMPACTED:
        raise answer
