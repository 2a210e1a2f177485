"""Watch clients that record every stream exactly as the server sent it.

The client library's watch hides events that a reconnect repeats, so this module records each watch of each
stream separately. A stream has one or several watches. They cover all keys or a few, start at an old,
current, just-compacted or future revision, and may use filters and fragments. Readers are sometimes slow, and
watches are sometimes canceled. When a stream breaks or is abandoned, the next one resumes on another member,
at the same or an earlier revision. Some watches use the client library and are recorded as one watch across
reconnects.

One client records all events: it watches all keys from the first revision and never abandons a working
stream, so nearly every revision has evidence. After all faults have healed, every watch client must receive
the latest revision. A watch that does not is reported (``Watch.undelivered``).
"""

from __future__ import annotations

import random
from contextlib import suppress
from typing import TYPE_CHECKING, Final, Literal

import trio

from tercet.core.errors import TercetError
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.client.rpc.errors import Compacted, WatchCancelled
from tercet.net.client.rpc.values import Event, event_of

from ..history.format import Watch, WatchBatch, WatchEvent
from .clients.operations import kv_of
from .generator import open_range_end
from .recorder import Recorder, WatchRecord

if TYPE_CHECKING:
    from tercet.net.client.rpc.channel import Call
    from tercet.net.client.rpc.client import RpcClient
    from tercet.net.client.rpc.watch import Watch as LibraryWatch
    from tercet.sim.run import ClientContext

_PATH: Final = "/etcdserverpb.Watch/Watch"
_LIBRARY_FRACTION: Final = 0.4  # fraction of watches that use the client library
_STREAM_SECONDS: Final = (2, 12)  # lifetime of a stream in seconds
_FOREVER_SECONDS: Final = 1000
_SILENCE_SECONDS: Final = 3.0
_LAST_SECONDS: Final = 8.0  # for the latest revision to arrive after healing
_CANCEL_MS: Final = 2000
_EARLY_LOSS_FRACTION: Final = 0.5  # of the library's watches lose their stream before the first event
_LOSS_FRACTION: Final = 0.05  # of its batches are followed by such a loss
_LOSS_MS: Final = 500
_FIRST_WRITE_REVISION: Final = 2  # an empty store has revision 1
_MAIN_WATCH: Final = 1  # the ID of a stream's first watch, which resumes that of the previous stream


class WatchClient:
    """Watches a range through a series of streams.

    Args:
        span: The first key and the end of the range.
        records_all: Whether this is the client that records all events.
    """

    def __init__(
        self,
        client: RpcClient,
        recorder: Recorder,
        context: ClientContext,
        span: tuple[str, str],
        *,
        records_all: bool = False,
    ) -> None:
        """Prepare the watches; ``run`` starts them."""
        self.client = client
        self.recorder = recorder
        self.context = context
        self.rng: random.Random = context.world.rng.stream("watch")
        self.key, self.range_end = span
        self.records_all = records_all
        self.limited = False  # use only the client library's watches; the server may support no others
        self.next_revision = 1 if records_all else 0  # of the main watch; 0: nothing received yet
        self.main_record: WatchRecord | None = None  # of the latest stream
        self._final_revision = 0  # must arrive before the end; 0: not finishing yet
        self._caught_up = trio.Event()
        self._stream_scope = trio.CancelScope()  # cancels the current stream

    @property
    def _is_finishing(self) -> bool:
        """Whether the client only waits for the final revision, after all faults have healed."""
        return self._final_revision != 0

    async def run(self) -> None:
        """Watch until canceled.

        A stream normally ends after a random lifetime, and the next one uses another member. The client that
        records all events, and any client that is finishing, keeps its stream and prefers a raw one.
        """
        rng = self.rng
        while True:
            needs_every_event = self.records_all or self._is_finishing
            lifetime = _FOREVER_SECONDS if needs_every_event else rng.randrange(*_STREAM_SECONDS)
            try:
                with self.context.world.clock.timeout(lifetime) as self._stream_scope:
                    if self.limited or (rng.random() < _LIBRARY_FRACTION and not needs_every_event):
                        await self._run_library_watch()
                    else:
                        await self._run_raw_stream()
            except TercetError as error:
                await self._reauthenticate(str(error))
            self.client.rotate()
            await self.context.world.clock.sleep(rng.randrange(1, 300) / 1000)

    async def finish(self, revision: int) -> None:
        """Reconnect and wait for ``revision``. If it does not arrive, report the latest watch as stalled."""
        self._final_revision = revision
        # Check now, because a watch that resumes after the newest revision receives not even progress.
        self._signal_if_caught_up()
        self._stream_scope.cancel()
        with self.context.world.clock.timeout(_LAST_SECONDS * self.context.timeout_factor) as scope:
            await self._caught_up.wait()
        if scope.cancelled_caught and self.main_record is not None:
            self.main_record.mark_missing(revision)

    def _signal_if_caught_up(self) -> None:
        if self._is_finishing and self.next_revision > self._final_revision:
            self._caught_up.set()

    async def _reauthenticate(self, reason: str) -> None:
        """Renew the token if the watch was rejected for lack of a valid one."""
        if any(text in reason for text in ("user name", "permission denied", "token")):
            with suppress(TercetError):
                await self.client.renew_token()

    # -- raw streams ------------------------------------------------------------------------------

    async def _run_raw_stream(self) -> None:
        """Create up to 4 watches on a new stream, and record their responses until it ends."""
        connection = await self.client.connection()
        call = connection.start(_PATH, self.client.metadata)
        try:
            invoked = self.recorder.time(self.context.now())
            requests = {_MAIN_WATCH: self._create_request(_MAIN_WATCH)}
            if not self.records_all:
                watch_count = self.rng.choice((1, 1, 2, 4))
                for watch_id in range(2, watch_count + 1):
                    requests[watch_id] = self._create_request(watch_id)
            for request in requests.values():
                call.send(rpc.WatchRequest(create_request=request).SerializeToString())
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._request_progress, call)
                # On a stream with 4 watches, cancel watch 2 while the others continue.
                if len(requests) > 2:
                    nursery.start_soon(self._cancel, call, 2)
                try:
                    await self._listen(call, requests, invoked)
                except TercetError as error:
                    await self._reauthenticate(str(error))
                nursery.cancel_scope.cancel()
        finally:
            call.cancel()

    def _create_request(self, watch_id: int) -> rpc.WatchCreateRequest:
        """Return the request for a watch. The main watch resumes the previous one; the others are random."""
        rng = self.rng
        is_main = watch_id == _MAIN_WATCH
        key, end = (self.key, self.range_end) if is_main else self._random_span()
        filters = [rng.choice((rpc.WatchCreateRequest.NOPUT, rpc.WatchCreateRequest.NODELETE))]
        return rpc.WatchCreateRequest(
            key=key.encode(),
            range_end=end.encode(),
            start_revision=self._resume_revision() if is_main else self._random_start_revision(),
            prev_kv=rng.random() < 0.5,
            progress_notify=True,
            watch_id=watch_id,
            fragment=rng.random() < 0.3,
            filters=filters if not is_main and rng.random() < 0.4 else [],
        )

    def _random_span(self) -> tuple[str, str]:
        first = f"{self.key}{self.rng.randrange(4)}"
        open_end = open_range_end(self.recorder.header.features)
        return self.rng.choice(
            ((first, ""), (first, self.range_end), (self.key, self.range_end), (first, open_end))
        )

    def _resume_revision(self) -> int:
        """Return where the main watch starts: usually after its last event, and sometimes earlier."""
        may_rewind = self.next_revision != 0 and not (self.records_all or self._is_finishing)
        if not may_rewind or self.rng.random() < 0.7:
            return self.next_revision
        return max(self.next_revision - self.rng.randrange(200), _FIRST_WRITE_REVISION)

    def _random_start_revision(self) -> int:
        """Pick a start revision: the current one, an old one, the compaction boundary, or a future one.

        The final stream has no future watch, which would suppress requested progress for the whole stream.
        """
        rng = self.rng
        newest = self.recorder.newest_revision
        compacted = self.recorder.compacted_revision
        past = max(newest - rng.randrange(100), 1)
        future = newest + rng.choice((5, 100))  # other workloads soon pass a near one
        near_compaction = max(0, compacted + rng.randrange(-1, 2))
        start = rng.choice((0, past, near_compaction, future))
        return min(start, self._final_revision) if self._is_finishing else start

    async def _request_progress(self, call: Call) -> None:
        """Request progress notifications at random intervals, which are short while finishing."""
        pause_ms = 0 if self.rng.random() < 0.3 else self.rng.randrange(50, 2000)
        while True:
            if self._is_finishing:
                pause_ms = min(pause_ms, 300)
            await self.context.world.clock.sleep(pause_ms / 1000)
            pause_ms = self.rng.randrange(50, 1000)
            with suppress(TercetError):  # the stream has ended; its receiver handles that
                call.send(rpc.WatchRequest(progress_request=rpc.WatchProgressRequest()).SerializeToString())

    async def _cancel(self, call: Call, watch_id: int) -> None:
        """Cancel one watch of a stream after a random time."""
        await self.context.world.clock.sleep(self.rng.randrange(_CANCEL_MS) / 1000)
        with suppress(TercetError):
            cancel = rpc.WatchCancelRequest(watch_id=watch_id)
            call.send(rpc.WatchRequest(cancel_request=cancel).SerializeToString())

    async def _listen(self, call: Call, requests: dict[int, rpc.WatchCreateRequest], invoked: int) -> None:
        """Record responses until the stream or its main watch ends, or the member rejects a watch.

        Args:
            requests: The request of each watch, by its ID. A watch is removed from it when it is canceled.
            invoked: When the requests were sent, on the history's clock.
        """
        records: dict[int, WatchRecord] = {}  # of the watches that are created and not canceled
        fragments: dict[int, list[Event]] = {}  # the events of each watch's incomplete response
        is_slow_reader = not self.records_all and self.rng.random() < 0.15
        while (data := await self._next_message(call, has_watches=bool(records))) is not None:
            message = rpc.WatchResponse.FromString(data)
            watch_id = message.watch_id
            revision = message.header.revision
            if message.created and message.canceled:  # rejected; the response has no watch ID
                await self._reauthenticate(message.cancel_reason)
                return
            if message.created:
                records[watch_id] = self._on_created(message, requests[watch_id], invoked)
            elif message.canceled:
                await self._on_canceled(message, records.pop(watch_id, None))
                requests.pop(watch_id, None)
                if watch_id == _MAIN_WATCH:
                    return
            elif watch_id in records:
                fragments.setdefault(watch_id, []).extend(map(event_of, message.events))
                if not message.fragment:
                    self._record_batch(watch_id, records[watch_id], revision, fragments.pop(watch_id))
            elif watch_id < 0 and len(records) == len(requests):
                # A response to a progress request has no watch ID, and covers the whole stream. It is
                # recorded only once the member has confirmed the creation of every watch.
                for other_id, record in records.items():
                    self._record_batch(other_id, record, revision, received=[])
            if is_slow_reader and not self._is_finishing:
                await self.context.world.clock.sleep(self.rng.randrange(100) / 1000)

    async def _next_message(self, call: Call, *, has_watches: bool) -> bytes | None:
        """Return the next message, or None if the stream has ended or the client gives up on it.

        With ``records_all``, give up on a member that does not even send progress. While finishing, every
        client gives up on a member that creates no watch, because that member may have been removed and be
        unable to start.
        """
        gives_up_on_silence = self.records_all or (self._is_finishing and not has_watches)
        if not gives_up_on_silence:
            return await call.receive()
        data: bytes | None = None
        with self.context.world.clock.timeout(_SILENCE_SECONDS):
            data = await call.receive()
        return data

    def _on_created(
        self, message: rpc.WatchResponse, request: rpc.WatchCreateRequest, invoked: int
    ) -> WatchRecord:
        """Start to record a watch that the member has created, and return its record."""
        newest = message.header.revision
        record = self.recorder.watch(_to_watch(self.context.number, request, invoked, newest))
        if message.watch_id == _MAIN_WATCH:
            self.main_record = record
            self.next_revision = self.next_revision or request.start_revision or newest + 1
        return record

    async def _on_canceled(self, message: rpc.WatchResponse, record: WatchRecord | None) -> None:
        """Record a compaction that has ended a watch. Prepare the main watch for its next attempt."""
        is_main = message.watch_id == _MAIN_WATCH
        if message.compact_revision and record is not None:
            record.compacted(message.compact_revision)
            if is_main:
                self.next_revision = max(self.next_revision, message.compact_revision)
        elif is_main:
            await self._reauthenticate(message.cancel_reason)

    def _record_batch(self, watch_id: int, record: WatchRecord, revision: int, received: list[Event]) -> None:
        """Record a complete response. One without events reports progress up to ``revision``."""
        events = tuple(map(_to_history_event, received))
        record.add(WatchBatch(self.recorder.time(self.context.now()), revision, events))
        if watch_id == _MAIN_WATCH:
            reached = events[-1].kv.mod_revision if events else revision
            self.next_revision = max(self.next_revision, reached + 1)
            self._signal_if_caught_up()

    # -- client library watches -------------------------------------------------------------------

    async def _run_library_watch(self) -> None:
        """Run one client library watch across reconnects. No event may be missing or duplicated."""
        resumes = self.records_all or self._is_finishing or self.rng.random() < 0.5
        start = self.next_revision if resumes else 0
        invoked = self.recorder.time(self.context.now())
        watch = self.client.watch(
            self.key.encode(),
            range_end=self.range_end.encode(),
            start_revision=start,
            progress_notify=True,
        )
        record: WatchRecord | None = None
        try:
            async with watch:
                record = self._start_recording(watch, invoked)
                await self._maybe_lose_stream(watch, _EARLY_LOSS_FRACTION)
                async for batch in watch:
                    received = tuple(_to_history_event(event) for event in batch.events)
                    record.add(WatchBatch(self.recorder.time(self.context.now()), batch.revision, received))
                    self.next_revision = max(self.next_revision, watch.next_revision)
                    self._signal_if_caught_up()
                    await self._maybe_lose_stream(watch, _LOSS_FRACTION)
        except Compacted as error:
            self.next_revision = max(self.next_revision, error.compact_revision)
            if record is not None:
                record.compacted(error.compact_revision)
        except WatchCancelled as error:
            await self._reauthenticate(str(error))

    def _start_recording(self, watch: LibraryWatch, invoked: int) -> WatchRecord:
        """Make a library watch that has just been created the main watch, and return its record."""
        request = rpc.WatchCreateRequest(
            key=self.key.encode(), range_end=self.range_end.encode(), start_revision=watch.next_revision
        )
        record = self.recorder.watch(_to_watch(self.context.number, request, invoked, created=0))
        self.main_record = record
        # A client's first watch may start after the last write. It then receives nothing, but has caught up.
        self.next_revision = self.next_revision or watch.next_revision
        self._signal_if_caught_up()
        return record

    async def _maybe_lose_stream(self, watch: LibraryWatch, probability: float) -> None:
        """Sometimes end the stream and let others write, so that the watch resumes from every state."""
        if not self._is_finishing and self.rng.random() < probability:
            watch.close_stream()
            await self.context.world.clock.sleep(self.rng.randrange(_LOSS_MS) / 1000)


def _to_watch(process: int, request: rpc.WatchCreateRequest, invoked: int, created: int) -> Watch:
    """Return the history's form of a watch. ``created`` is the revision at its creation; 0: unknown."""
    names: dict[int, Literal["put", "delete"]] = {
        rpc.WatchCreateRequest.NOPUT: "put",
        rpc.WatchCreateRequest.NODELETE: "delete",
    }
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


def _to_history_event(event: Event) -> WatchEvent:
    prev = None if event.prev is None else kv_of(event.prev)
    return WatchEvent("delete" if event.kind == "delete" else "put", kv_of(event.kv), prev)
