"""Long reads: many keys, now and in the past, while they change and their history is compacted.

A scene writes many keys at once and remembers what there was at each revision. Then several things happen at
the same time: reads at different revisions, in order or not, whole or limited, alone or in a transaction; a
change; a compaction. Each answer must be what there was at its revision. Small pages and windows
(``roster.Invitation``) make the reads last while the rest goes on.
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
_AT_ONCE: Final = (2, 6)  # reads
_SLOW_READS: Final = (1, 4)
_PAUSE_MS: Final = 60  # of a reader, in which what is compacted is dropped
_LIMITS: Final = (0, 0, 0, 1, 7, _KEYS - 1)
_FILLING: Final = (0, 0, 40, 300)  # bytes that values have beside their number
_RECENT: Final = 4  # of the revisions with changes; older ones are mostly compacted

_Rows = tuple[KeyValue, ...]


async def play_readers(feature: FeatureClient) -> None:
    """One scene."""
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
    """A range as a stream, of which the client first takes one piece alone: the member has to wait."""

    def __init__(self, feature: FeatureClient, asked: Get) -> None:
        self.feature, self.asked = feature, asked
        self._call: Call | None = None
        self._pieces: list[bytes] = []

    async def begin(self) -> None:
        """Take the first piece. Raises as calls do."""
        connection = await self.feature.client.connection()
        self._call = connection.start(RANGE_STREAM, self.feature.client.metadata)
        self._call.send(self.asked.request().SerializeToString(), end=True)
        await self._take()

    async def finish(self) -> GetResult:
        """Take the others; the whole answer. Raises as calls do."""
        while await self._take():
            pass
        return read_get(rpc.RangeStreamResponse.FromString(b"".join(self._pieces)).range_response)

    async def _take(self) -> bool:
        assert self._call is not None
        with self.feature.clock.timeout(self.feature.client.request_timeout):
            piece = await self._call.receive()
            self._pieces.append(piece or b"")
            return piece is not None
        raise OutcomeUnknown("the rest of the answer did not come in time")

    def leave(self) -> None:
        """Want no more of it."""
        if self._call is not None:
            self._call.cancel()


class _Scene:
    def __init__(self, feature: FeatureClient) -> None:
        self.feature, self.draw, self.client = feature, feature.draw, feature.client
        self.keys = KvModel(feature, feature.name())
        self.serial = 0
        self._revisions: list[int] = []  # at which something changed
        self._states: list[_Rows] = []  # what there was from then on
        self._answers: list[tuple[Get, int, GetResult]] = []  # to be judged: what, the answer's revision, it

    async def finish(self) -> None:
        """All is as it was left, and a watch tells of it."""
        await self.keys.look()
        await self.keys.watch_again()

    # -- changes ----------------------------------------------------------------------------------

    async def change(self, count: int) -> None:
        """Put most of so many keys and delete the others, in one revision."""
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
        """Change some keys, and forget what reads that are under way have yet to come to; ``waits``: perhaps
        until it is dropped, which takes as long as they do."""
        await self.change(self.draw.randrange(1, _KEYS))
        revision = self.draw.choice((self._revisions[-1], *self._revisions[-_RECENT:]))
        await self._compact(revision, physical=waits and self.draw.random() < 0.5)

    async def _compact(self, revision: int, *, physical: bool) -> None:
        """Not in the end, when others need the past to come to theirs."""
        if self.feature.last:
            return
        self.feature.recorder.compacting([(self.feature.recorder.time(self.feature.setting.now()), revision)])
        call = partial(self.client.compact, revision, physical=physical)
        _only_compacted(await self.feature.answer("compact", call, value=revision))

    # -- reads ------------------------------------------------------------------------------------

    async def do_all_at_once(self) -> None:
        """Reads, a change and a compaction; then the reads are judged."""
        actions: list[Callable[[], Awaitable[None]]] = [
            self.draw.choice((self.read, self.read, self.read_together))
            for _ in range(self.draw.randrange(*_AT_ONCE))
        ]
        await self.feature.together(*actions, self.change_and_compact)
        self._judge()

    async def read_the_edge(self) -> None:
        """What a compaction leaves: everything at its own revision, and every event from there on."""
        if self.draw.random() < 0.4:
            revision = self._revisions[-1]
            await self._compact(revision, physical=True)
            await self._read(Get(self.keys.prefix, self.keys.end, revision=revision))
            self._judge()
            await self.keys.watch_again()

    async def read_slowly(self) -> None:
        """Begin to read everything, several times; while others change and compact it, take the rest of one
        answer after the other."""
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
        """A snapshot has what there was at its revision; the member that gives it may be behind."""
        found = await self.feature.answer("save", partial(save_keys, self.client, self.keys.prefix))
        if isinstance(found, RpcError):
            raise found
        revision, rows = found
        self.feature.same(f"the keys of a snapshot of revision {revision}", rows, self._rows_at(revision))

    async def read(self) -> None:
        """One range, of some kind."""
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
        """Several ranges in one transaction, which is of one revision."""
        asked = [self._some_range() for _ in range(self.draw.randrange(1, 4))]
        # One that may be stale makes no stale transaction.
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

    # -- judging ----------------------------------------------------------------------------------

    def _judge(self) -> None:
        answers, self._answers = self._answers, []
        for asked, revision, found in answers:
            at = asked.revision or revision
            rows = [row for row in self._rows_at(at) if asked.key <= row.key < asked.range_end]
            wanted = _shown(asked, rows)
            self.feature.same(f"the answer to {asked} at revision {at}", found.kvs, wanted)
            self.feature.same(f"the count of {asked} at revision {at}", found.count, len(rows))
            self.feature.same(f"whether {asked} leaves some out", found.more, len(wanted) < len(rows))

    def _must_be_new(self, revision: int, known: int) -> None:
        """An answer shows at least what was known when it was asked for."""
        self.feature.must(revision >= known, f"revision {revision} was read after {known} was written")

    def _rows_at(self, revision: int) -> _Rows:
        place = bisect(self._revisions, revision)
        return self._states[place - 1] if place else ()


def _shown(asked: Get, rows: Sequence[KeyValue]) -> _Rows:
    """What an answer shows of these rows, which are sorted by key."""
    by = attrgetter(asked.sort_target)
    found = sorted(rows, key=by, reverse=asked.sort_order == "descend")
    if asked.limit:
        found = found[: asked.limit]
    if asked.keys_only:
        found = [msgspec.structs.replace(row, value=b"") for row in found]
    return tuple(found)


def _only_compacted(answer: object) -> None:
    """Others compact, too; nothing else may be refused."""
    if isinstance(answer, RpcError) and answer != rpc_errors.COMPACTED:
        raise answer
