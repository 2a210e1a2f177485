"""Long range reads at current and older revisions, concurrent with writes and compactions.

An iteration writes many keys at once and remembers the state at each revision. It then runs a change, a
compaction and several reads concurrently. The reads vary in revision, sort order and limit, and some are in
transactions. Each response must match the state at its revision. Small pages and flow-control windows
(``registry.Workload.knobs``) make the reads overlap with the other operations.
"""

from __future__ import annotations

from bisect import bisect
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from operator import attrgetter
from typing import Final, NamedTuple

import msgspec

from tercet.core import rpc_errors
from tercet.core.errors import OutcomeUnknown
from tercet.core.rpc_errors import RpcError
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.client.rpc.channel import Call
from tercet.net.client.rpc.client import RpcClient
from tercet.net.client.rpc.errors import Compacted, WatchCancelled
from tercet.net.client.rpc.range_stream import RANGE_STREAM
from tercet.net.client.rpc.values import Delete, Get, GetResult, KeyValue, Put, read_get
from tercet.sim.common.objects import Component, ObjectId
from tercet.sim.faults.operator import LOGIN

from ..workload import feature_workload
from .base import FeatureClient, Indeterminate, retry_if_unknown
from .kv_model import KvModel
from .snapshot import save_keys

_KEYS: Final = 30
_ROUNDS: Final = (1, 3)
_CONCURRENT_READS: Final = (2, 6)  # concurrent reads
_SLOW_READS: Final = (1, 4)
_PAUSE_MS: Final = 60  # a reader's pause, during which compacted data is removed
_UNREAD_CHANGES: Final = 4
_WATCH_SECONDS: Final = 5.0
_LIMITS: Final = (0, 0, 0, 1, 7, _KEYS - 1)
_PADDING: Final = (0, 0, 40, 300)  # padding bytes per value
_RECENT: Final = 4  # recent revisions to read at; older ones are usually compacted

_Rows = tuple[KeyValue[bytes], ...]


@feature_workload(
    "large-range",
    checks="range consistency",
    pause_ms=2500,
    summary=(
        "Slowly consumed range responses, saved snapshots and watches stay correct during writes and "
        "compactions."
    ),
    gateway=False,
    bursts=("stalled-readers",),
    options={"corrupt_check_time": 0.9, "compact_hash_check_enabled": True, "compact_hash_check_time": 0.7},
    knobs={
        "range.first_batch": (1,),
        "range.page_keys": (1, 3, 10),
        "limits.stream_queue_bytes": (500,),
        "client.stream_window": (300,),
    },
)
async def run_large_range(feature: FeatureClient) -> None:
    """Create the keys, read them in each way while they change, and then save a snapshot."""
    iteration = _Iteration(feature)
    await iteration.create_under_slow_watch()
    for _ in range(feature.rng.randrange(*_ROUNDS)):
        await iteration.change(feature.rng.randrange(1, _KEYS // 2))
        await iteration.read_concurrently()
        # A member defers the expensive requests of a connection that has unread responses, so use another.
        async with feature.context.client(
            request_timeout=feature.client.request_timeout, login=LOGIN
        ) as reader:
            await iteration.read_slowly(reader)
        await iteration.read_at_compaction()
    await iteration.save()
    feature.deferred_check = iteration.finish


class _SlowRead:
    """A streamed range whose client pauses after the first chunk, so that the member must wait for it."""

    def __init__(self, feature: FeatureClient, client: RpcClient, request: Get) -> None:
        self.feature = feature
        self.client = client
        self.request = request
        self._call: Call | None = None
        self._pieces: list[bytes] = []

    async def begin(self) -> None:
        """Receive the first chunk. Propagates RPC errors."""
        connection = await self.client.connection()
        self._call = connection.start(RANGE_STREAM, self.client.metadata)
        self._call.send(self.request.request().SerializeToString(), end=True)
        await self._receive()

    async def finish(self) -> GetResult:
        """Receive the remaining chunks and return the whole response. Propagates RPC errors."""
        while await self._receive():
            pass
        return read_get(rpc.RangeStreamResponse.FromString(b"".join(self._pieces)).range_response)

    async def _receive(self) -> bool:
        """Receive one chunk. Return False if the stream has ended instead."""
        assert self._call is not None
        with self.feature.clock.timeout(self.feature.client.request_timeout):
            piece = await self._call.receive()
            if piece is None:
                return False
            if self._pieces:
                has_keys = bool(rpc.RangeStreamResponse.FromString(piece).range_response.kvs)
                self.feature.check(has_keys, "RangeStream sent a further message without keys")
            self._pieces.append(piece)
            return True
        raise OutcomeUnknown("timed out waiting for the rest of the response")

    def cancel(self) -> None:
        """Cancel the stream."""
        if self._call is not None:
            self._call.cancel()


class _CompletedRead(NamedTuple):
    """A read that can be checked once the model has all concurrent changes."""

    request: Get
    header_revision: int
    response: GetResult


class _Iteration:
    """The steps of an iteration, and the state of its keys at each revision."""

    def __init__(self, feature: FeatureClient) -> None:
        self.feature = feature
        self.rng = feature.rng
        self.client = feature.client
        self.keys = KvModel(feature, feature.name())
        self.serial = 0
        self._revisions: list[int] = []  # revisions with changes
        self._states: list[_Rows] = []  # the state from each of those revisions on
        self._unchecked_reads: list[_CompletedRead] = []

    async def finish(self) -> None:
        """Verify the keys and their watch events."""
        await self.keys.verify()
        await self.keys.verify_events()

    # -- changes ----------------------------------------------------------------------------------

    async def change(self, count: int) -> None:
        """Change ``count`` keys in one revision: put most of them and delete the others."""
        steps: list[Put | Delete] = []
        for number in self.rng.sample(range(_KEYS), count):
            key = self.keys.key(f"{number:02}")
            if key in self.keys.rows and self.rng.random() < 0.3:
                steps.append(Delete(key))
            else:
                self.serial += 1
                steps.append(Put(key, b"%06d" % self.serial + b"." * self.rng.choice(_PADDING)))
        response = await self.feature.expect_ok("change", partial(self.client.txn, (), steps), value=count)
        for step in steps:
            if isinstance(step, Put):
                self.keys.put(step.key, step.value, 0, response.header.revision)
            else:
                self.keys.delete([step.key], response.header.revision)
        self._revisions.append(response.header.revision)
        self._states.append(self.keys.in_order())

    async def create_under_slow_watch(self) -> None:
        """Create the keys, and compact the unread events of a watch, for ``sim.checkers.shared_limits``."""
        await self.change(_KEYS)
        if self.feature.is_final:  # it does not compact
            return
        with self.feature.clock.timeout(_WATCH_SECONDS) as scope, suppress(Compacted, WatchCancelled):
            async with self.client.watch(self.keys.prefix, range_end=self.keys.end) as watch:
                for _ in range(_UNREAD_CHANGES):
                    await self.change(_KEYS // 3)
                await retry_if_unknown(partial(self.feature.compact, self.keys.revision))
                while watch.next_revision <= self.keys.revision:
                    await watch.receive()
        if scope.cancelled_caught:
            raise Indeterminate("timed out waiting for watch events")

    async def change_and_compact(self, *, may_be_physical: bool = True) -> None:
        """Change some keys, then compact revisions that in-flight reads still need.

        A physical compaction blocks until those reads finish.
        """
        await self.change(self.rng.randrange(1, _KEYS))
        revision = self.rng.choice((self._revisions[-1], *self._revisions[-_RECENT:]))
        await self.feature.compact(revision, physical=may_be_physical and self.rng.random() < 0.5)

    # -- reads ------------------------------------------------------------------------------------

    async def read_concurrently(self) -> None:
        """Run reads, a change and a compaction concurrently, then check the reads."""
        actions: list[Callable[[], Awaitable[None]]] = [
            self.rng.choice((self.read, self.read, self.read_in_txn))
            for _ in range(self.rng.randrange(*_CONCURRENT_READS))
        ]
        await self.feature.concurrently(*actions, self.change_and_compact)
        self._check_reads()

    async def read_at_compaction(self) -> None:
        """Check that a compaction keeps the state at its own revision and every event from there on."""
        if self.rng.random() < 0.4:
            revision = self._revisions[-1]
            await self.feature.compact(revision, physical=True)
            await self._read(Get(self.keys.prefix, self.keys.end, revision=revision))
            self._check_reads()
            await self.keys.verify_events()

    async def read_slowly(self, reader: RpcClient) -> None:
        """Start several streamed reads, then finish them one by one between changes and compactions."""
        reads: list[_SlowRead] = []
        try:
            for _ in range(self.rng.randrange(*_SLOW_READS)):
                revision = self.rng.choice((0, 0, *self._revisions[-2:]))
                request = Get(self.keys.prefix, self.keys.end, revision=revision)
                read = _SlowRead(self.feature, reader, request)
                reads.append(read)  # before it begins, so that it is also canceled after an error
                error = await self.feature.request("begin", read.begin, value=revision, client=reader)
                _raise_unless_compacted(error)
                if error is not None:  # its revision is compacted, so there is nothing to finish
                    reads.pop()
            self.rng.shuffle(reads)
            for read in reads:
                # A physical compaction would wait for the reads that only this loop finishes.
                await self.change_and_compact(may_be_physical=False)
                await self.feature.clock.sleep(self.rng.randrange(_PAUSE_MS) / 1000)
                await self._finish_slow_read(read)
        finally:
            for read in reads:
                read.cancel()
        self._check_reads()

    async def _finish_slow_read(self, read: _SlowRead) -> None:
        """Receive the rest of a read, and keep it for ``_check_reads``. A compaction may reject it."""
        response = await self.feature.request("rest", read.finish, value=read.request.revision)
        if isinstance(response, RpcError):
            _raise_unless_compacted(response)
        else:
            self._unchecked_reads.append(_CompletedRead(read.request, response.header.revision, response))

    async def save(self) -> None:
        """Check that a snapshot matches the state at its revision. The member that serves it may lag."""
        saved = await self.feature.request("save", partial(save_keys, self.client, self.keys.prefix))
        if isinstance(saved, RpcError):
            raise saved
        revision, rows = saved
        self.feature.check_equal(
            f"the keys of a snapshot of revision {revision}",
            rows,
            self._rows_at(revision),
            objects=[ObjectId.revision(revision), ObjectId.component(Component.SNAPSHOTS)],
        )

    async def read(self) -> None:
        """Read a random range."""
        await self._read(self._random_range())

    async def _read(self, request: Get) -> None:
        """Read a range, and keep the response for ``_check_reads``. A compaction may reject it."""
        call = partial(
            self.client.get,
            request.key,
            range_end=request.range_end,
            revision=request.revision,
            limit=request.limit,
            keys_only=request.keys_only,
            sort_order=request.sort_order,
            sort_target=request.sort_target,
        )
        acknowledged = self._revisions[-1]
        response = await self.feature.request("range", call, key=request.key.decode(), value=request.revision)
        if isinstance(response, RpcError):
            _raise_unless_compacted(response)
        else:
            self._check_fresh(response.header.revision, acknowledged)
            self._unchecked_reads.append(_CompletedRead(request, response.header.revision, response))

    async def read_in_txn(self) -> None:
        """Read several ranges in one transaction, which must see a single revision."""
        requests = [self._random_range() for _ in range(self.rng.randrange(1, 4))]
        # A transaction is linearizable unless all of its reads are serializable.
        requests[1:] = [msgspec.structs.replace(request, serializable=True) for request in requests[1:]]
        call = partial(self.client.txn, (), requests)
        acknowledged = self._revisions[-1]
        result = await self.feature.request("txn", call, value=len(requests))
        if isinstance(result, RpcError):
            _raise_unless_compacted(result)
            return
        self._check_fresh(result.header.revision, acknowledged)
        for request, response in zip(requests, result.responses, strict=True):
            assert isinstance(response, GetResult)
            self._unchecked_reads.append(_CompletedRead(request, result.header.revision, response))

    def _random_range(self) -> Get:
        """Return a read of all or some keys, at the current or a recent revision, with random options."""
        start = self.keys.prefix
        end = self.keys.end
        if self.rng.random() < 0.3:
            first, last = sorted(self.rng.sample(range(_KEYS), 2))
            start = self.keys.key(f"{first:02}")
            end = self.keys.key(f"{last:02}")
        order = self.rng.choice(("", "", "ascend", "descend"))
        return Get(
            start,
            end,
            revision=self.rng.choice((0, *self._revisions[-_RECENT:])),
            limit=self.rng.choice(_LIMITS),
            keys_only=self.rng.random() < 0.2,
            sort_order=order,
            sort_target=self.rng.choice(("key", "value")) if order else "key",
        )

    # -- checks -----------------------------------------------------------------------------------

    def _check_reads(self) -> None:
        """Compare each unchecked read with the state at its revision."""
        reads = self._unchecked_reads
        self._unchecked_reads = []
        for request, header_revision, response in reads:
            revision = request.revision or header_revision
            rows = [row for row in self._rows_at(revision) if request.key <= row.key < request.range_end]
            expected = _expected_rows(request, rows)
            self.feature.check_equal(
                f"the response to {request} at revision {revision}", response.kvs, expected
            )
            self.feature.check_equal(
                f"the count of {request} at revision {revision}", response.count, len(rows)
            )
            self.feature.check_equal(f"the more flag of {request}", response.more, len(expected) < len(rows))

    def _check_fresh(self, revision: int, acknowledged: int) -> None:
        """Check that a response is at least as recent as the last write acknowledged before the request."""
        self.feature.check(
            revision >= acknowledged,
            f"revision {revision} was read after {acknowledged} was written",
            objects=[
                ObjectId.revision(acknowledged),
                ObjectId.component(Component.READS),
                ObjectId.prefix(self.keys.prefix),
            ],
        )

    def _rows_at(self, revision: int) -> _Rows:
        position = bisect(self._revisions, revision)
        return self._states[position - 1] if position else ()


def _expected_rows(request: Get, rows: Sequence[KeyValue[bytes]]) -> _Rows:
    """Return the expected result of a request for these rows, which are sorted by key."""
    sort_key = attrgetter(request.sort_target)
    selected = sorted(rows, key=sort_key, reverse=request.sort_order == "descend")
    if request.limit:
        selected = selected[: request.limit]
    if request.keys_only:
        selected = [msgspec.structs.replace(row, value=b"") for row in selected]
    return tuple(selected)


def _raise_unless_compacted(response: object) -> None:
    """Raise any error except a compaction error, which other clients' compactions may cause."""
    if isinstance(response, RpcError) and response != rpc_errors.COMPACTED:
        raise response
