"""Watch clients that record every stream exactly as the server sent it.

The client library's watch hides events that a reconnect repeats, so this module records each watch of each
stream separately. A stream has one or several watches. They cover all keys or a few, start at an old,
current, just-compacted or future revision, and may use filters and fragments. Readers are sometimes slow, and
watches are sometimes canceled. When a stream breaks or is abandoned, the next one resumes on another member,
at the same or an earlier revision. Some watches use the client library and are recorded as one watch across
reconnects.

One client is the *scribe*: it watches all keys from the first revision and never abandons a working stream,
so nearly every revision has evidence. After all faults have healed, every watch client must receive the
latest revision. A watch that does not is reported (``Watch.undelivered``).
"""

from __future__ import annotations

import random
from contextlib import suppress
from typing import TYPE_CHECKING, Final, Literal

import trio

from tercet.core.errors import TercetError
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.client.rpc import Compacted, Event, WatchCancelled
from tercet.net.client.rpc.values import event_of

from ..history.format import Watch, WatchBatch, WatchEvent
from .clients.operations import kv_of
from .generator import open_range_end
from .recorder import Recorder, WatchRecord

if TYPE_CHECKING:
    from tercet.net.client.rpc import RpcClient
    from tercet.net.client.rpc.channel import Call
    from tercet.net.client.rpc.watch import Watch as LibraryWatch
    from tercet.sim.run import ClientContext

__all__ = ["WatchClient"]

_PATH: Final = "/etcdserverpb.Watch/Watch"
_LIBRARY_FRACTION: Final = 0.4  # fraction of watches that use the client library
_STREAM_SECONDS: Final = (2, 12)  # lifetime of a stream in seconds
_FOREVER: Final = 1000
_SILENCE_SECONDS: Final = 3.0
_LAST_SECONDS: Final = 8.0  # for the latest revision to arrive after healing
_CANCEL_MS: Final = 2000
_EARLY_LOSS_FRACTION: Final = 0.5  # of the library's watches lose their stream before the first event
_LOSS_FRACTION: Final = 0.05  # of its batches are followed by such a loss
_LOSS_MS: Final = 500


class WatchClient:
    """Watches a range through a series of streams.

    Args:
        scribe: See the module docstring.
    """

    def __init__(
        self,
        client: RpcClient,
        recorder: Recorder,
        context: ClientContext,
        span: tuple[str, str],
        *,
        scribe: bool = False,
    ) -> None:
        self.client = client
        self.recorder = recorder
        self.context = context
        self.rng: random.Random = context.world.rng.stream("watch")
        self.key, self.range_end = span
        self.scribe = scribe
        self.limited = False  # use only the client library's watches; the server may support no others
        self.next = 1 if scribe else 0  # 0: nothing received yet
        self.last: WatchRecord | None = None  # the first watch of the latest stream
        self._due = 0  # the revision that must arrive before the end; 0: not finishing yet
        self._caught_up = trio.Event()
        self._stream_scope = trio.CancelScope()  # cancels the current stream

    async def run(self) -> None:
        """Watch until canceled."""
        rng = self.rng
        while True:
            lifetime = _FOREVER if self.scribe or self._due else rng.randrange(*_STREAM_SECONDS)
            try:
                with self.context.world.clock.timeout(lifetime) as self._stream_scope:
                    if self.limited or (rng.random() < _LIBRARY_FRACTION and not (self.scribe or self._due)):
                        await self._library_watch()
                    else:
                        await self._stream()
            except TercetError as error:
                await self._reauthenticate(str(error))
            self.client.rotate()
            await self.context.world.clock.sleep(rng.randrange(1, 300) / 1000)

    async def finish(self, revision: int) -> None:
        """Reconnect and wait for ``revision``. If it does not arrive, report the latest watch as stalled."""
        self._due = revision
        # a watch that resumes after the newest revision receives nothing, not even progress
        self._check_caught_up()
        self._stream_scope.cancel()
        with self.context.world.clock.timeout(_LAST_SECONDS * self.context.timeout_factor) as scope:
            await self._caught_up.wait()
        if scope.cancelled_caught and self.last is not None:
            self.last.mark_missing(revision)

    def _check_caught_up(self) -> None:
        if self._due and self.next > self._due:
            self._caught_up.set()

    async def _reauthenticate(self, reason: str) -> None:
        """Renew the token if the watch was rejected for lack of a valid one."""
        if any(text in reason for text in ("user name", "permission denied", "token")):
            with suppress(TercetError):
                await self.client.renew_token()

    # -- raw streams ------------------------------------------------------------------------------

    async def _stream(self) -> None:
        """Run one stream until it ends."""
        connection = await self.client.connection()
        call = connection.start(_PATH, self.client.metadata)
        try:
            invoked = self.recorder.time(self.context.now())
            wanted = {1: self._request(1)}
            if not self.scribe:
                for number in range(2, self.rng.choice((2, 2, 3, 5))):
                    wanted[number] = self._request(number)
            for request in wanted.values():
                call.send(rpc.WatchRequest(create_request=request).SerializeToString())
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._request_progress, call)
                if len(wanted) > 2:
                    nursery.start_soon(self._cancel, call, 2)
                try:
                    await self._listen(call, wanted, invoked)
                except TercetError as error:
                    await self._reauthenticate(str(error))
                nursery.cancel_scope.cancel()
        finally:
            call.cancel()

    def _request(self, number: int) -> rpc.WatchCreateRequest:
        """Build a create request. Watch 1 resumes the previous stream; the others are random."""
        rng = self.rng
        key, end = (self.key, self.range_end) if number == 1 else self._span()
        filters = [rng.choice((rpc.WatchCreateRequest.NOPUT, rpc.WatchCreateRequest.NODELETE))]
        return rpc.WatchCreateRequest(
            key=key.encode(),
            range_end=end.encode(),
            start_revision=self._first() if number == 1 else self._start(),
            prev_kv=rng.random() < 0.5,
            progress_notify=True,
            watch_id=number,
            fragment=rng.random() < 0.3,
            filters=filters if number > 1 and rng.random() < 0.4 else [],
        )

    def _span(self) -> tuple[str, str]:
        first = f"{self.key}{self.rng.randrange(4)}"
        open_end = open_range_end(self.recorder.header.features)
        return self.rng.choice(
            ((first, ""), (first, self.range_end), (self.key, self.range_end), (first, open_end))
        )

    def _first(self) -> int:
        if self.scribe or self._due or not self.next or self.rng.random() < 0.7:
            return self.next
        return max(self.next - self.rng.randrange(200), 2)

    def _start(self) -> int:
        """Pick a start revision: the current one, an old one, the compaction boundary, or a future one.

        The final stream has no future watch, which would suppress requested progress for the whole stream.
        """
        rng = self.rng
        newest = self.recorder.newest
        compacted = self.recorder.oldest
        past = max(newest - rng.randrange(100), 1)
        future = newest + rng.choice((5, 100))  # other workloads soon pass a near one
        start = rng.choice((0, past, max(0, compacted + rng.randrange(-1, 2)), future))
        return min(start, self._due) if self._due else start

    async def _request_progress(self, call: Call) -> None:
        pause = 0 if self.rng.random() < 0.3 else self.rng.randrange(50, 2000)
        while True:
            await self.context.world.clock.sleep(min(pause, 300 if self._due else pause) / 1000)
            pause = self.rng.randrange(50, 1000)
            with suppress(TercetError):  # the stream has ended; its receiver handles that
                call.send(rpc.WatchRequest(progress_request=rpc.WatchProgressRequest()).SerializeToString())

    async def _cancel(self, call: Call, number: int) -> None:
        await self.context.world.clock.sleep(self.rng.randrange(_CANCEL_MS) / 1000)
        with suppress(TercetError):
            cancel = rpc.WatchCancelRequest(watch_id=number)
            call.send(rpc.WatchRequest(cancel_request=cancel).SerializeToString())

    async def _listen(self, call: Call, wanted: dict[int, rpc.WatchCreateRequest], invoked: int) -> None:
        """Record responses until the stream or its first watch ends."""
        records: dict[int, WatchRecord] = {}
        fragments: dict[int, list[Event]] = {}
        slow = not self.scribe and self.rng.random() < 0.15
        while (data := await self._next_message(call, begun=bool(records))) is not None:
            message = rpc.WatchResponse.FromString(data)
            number = message.watch_id
            if message.created:
                if message.canceled:  # rejected; the response has no watch ID
                    await self._reauthenticate(message.cancel_reason)
                    return
                self._created(message, wanted[number], invoked, records)
            elif message.canceled:
                if message.compact_revision and number in records:
                    records[number].compacted(message.compact_revision)
                    if number == 1:
                        self.next = max(self.next, message.compact_revision)
                elif number == 1:
                    await self._reauthenticate(message.cancel_reason)
                records.pop(number, None)
                wanted.pop(number, None)
                if number == 1:
                    return
            elif number in records:
                parts = fragments.setdefault(number, [])
                parts += map(event_of, message.events)
                if not message.fragment:
                    self._record_batch(records[number], message.header.revision, parts, is_main=number == 1)
                    del fragments[number]
            elif number < 0:  # progress notification for all watches of the stream
                for other, record in records.items() if len(records) == len(wanted) else ():
                    self._record_batch(record, message.header.revision, [], is_main=other == 1)
            if slow and not self._due:
                await self.context.world.clock.sleep(self.rng.randrange(100) / 1000)

    async def _next_message(self, call: Call, *, begun: bool) -> bytes | None:
        """Return the next message, or None if the stream has ended.

        The scribe gives up on a member that does not even send progress. While finishing, every client gives
        up on a member that creates no watch, because that member may have been removed and be unable to
        start.
        """
        if not self.scribe and (begun or not self._due):
            return await call.receive()
        data: bytes | None = None
        with self.context.world.clock.timeout(_SILENCE_SECONDS):
            data = await call.receive()
        return data

    def _created(
        self,
        message: rpc.WatchResponse,
        request: rpc.WatchCreateRequest,
        invoked: int,
        records: dict[int, WatchRecord],
    ) -> None:
        number = message.watch_id
        newest = message.header.revision
        record = self.recorder.watch(_to_watch(self.context.number, request, invoked, newest))
        records[number] = record
        if number == 1:
            self.last = record
            self.next = self.next or request.start_revision or newest + 1

    def _record_batch(
        self, record: WatchRecord, revision: int, received: list[Event], *, is_main: bool
    ) -> None:
        events = tuple(map(_event, received))
        record.add(WatchBatch(self.recorder.time(self.context.now()), revision, events))
        if is_main:
            reached = events[-1].kv.mod_revision if events else revision
            self.next = max(self.next, reached + 1)
            self._check_caught_up()

    # -- client library watches -------------------------------------------------------------------

    async def _library_watch(self) -> None:
        """Run one client library watch across reconnects. No event may be missing or duplicated."""
        start = self.next if self.scribe or self._due or self.rng.random() < 0.5 else 0
        invoked = self.recorder.time(self.context.now())
        watch = self.client.watch(
            self.key.encode(), range_end=self.range_end.encode(), start_revision=start,
            progress_notify=True,
        )  # fmt: skip
        record: WatchRecord | None = None
        try:
            async with watch:
                request = rpc.WatchCreateRequest(
                    key=self.key.encode(), range_end=self.range_end.encode(),
                    start_revision=watch.next_revision,
                )  # fmt: skip
                record = self.last = self.recorder.watch(_to_watch(self.context.number, request, invoked, 0))
                # A client's first watch may start after the last write, and then receives nothing.
                self.next = self.next or watch.next_revision
                self._check_caught_up()
                await self._lose_stream(watch, _EARLY_LOSS_FRACTION)
                async for batch in watch:
                    received = tuple(_event(event) for event in batch.events)
                    record.add(WatchBatch(self.recorder.time(self.context.now()), batch.revision, received))
                    self.next = max(self.next, watch.next_revision)
                    self._check_caught_up()
                    await self._lose_stream(watch, _LOSS_FRACTION)
        except Compacted as error:
            self.next = max(self.next, error.compact_revision)
            if record is not None:
                record.compacted(error.compact_revision)
        except WatchCancelled as error:
            await self._reauthenticate(str(error))

    async def _lose_stream(self, watch: LibraryWatch, probability: float) -> None:
        """Sometimes end the stream and let others write, so that the watch resumes from every state."""
        if not self._due and self.rng.random() < probability:
            watch.close_stream()
            await self.context.world.clock.sleep(self.rng.randrange(_LOSS_MS) / 1000)


def _to_watch(process: int, request: rpc.WatchCreateRequest, invoked: int, created: int) -> Watch:
    names: dict[int, Literal["put", "delete"]] = {
        rpc.WatchCreateRequest.NOPUT: "put", rpc.WatchCreateRequest.NODELETE: "delete",
    }  # fmt: skip
    return Watch(
        process,
        request.key.decode(),
        invoked,
        range_end=request.range_end.decode(),
        start_revision=request.start_revision,
        created_revision=created,
        prev_kv=request.prev_kv,
        filters=tuple(names[number] for number in request.filters),
    )


def _event(event: Event) -> WatchEvent:
    prev = None if event.prev is None else kv_of(event.prev)
    return WatchEvent("delete" if event.kind == "delete" else "put", kv_of(event.kv), prev)
