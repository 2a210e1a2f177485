"""The Watch service: many watches per stream, each ordered, complete and resumable.

Two tasks serve a stream: the handler reads requests and the sender writes responses. The sender serves ready
watchers round-robin, one response each, so a watcher that replays a long history does not starve the others.
It sends the responses of many watchers together. Responses to control requests take priority and stay in
order. The sender reserves memory before it encodes events (``net.common.response_memory``). If a watch
accepts fragments, it encodes a large revision one fragment at a time. It cancels any other watch whose next
revision exceeds ``RESPONSE_BYTES_MAX``.

Clients resume after the revision of a progress notification, so it has two bounds. It is sent only when the
watchers that it covers have no pending events (etcd issue 15220). It is dropped while the store is below the
start revision of one of them (etcd issue 20221), as when a client resumes on a lagging member. A periodic
notification covers one watcher; a requested one covers all watchers of the stream.
"""

from __future__ import annotations

from collections import Counter, OrderedDict, deque
from collections.abc import Iterator
from contextlib import closing, contextmanager
from functools import partial
from io import BytesIO
from typing import NamedTuple

import trio
from google.protobuf.message import DecodeError

from tercet.core import rpc_errors
from tercet.core.auth.authorize import check_keys, end_to_check
from tercet.core.auth.values import ANONYMOUS, READ
from tercet.core.machine import Machine
from tercet.core.mvcc.incremental import PAGE_KEYS, Pace, Steps, finish, run_first_step
from tercet.core.mvcc.ranges import range_end_of
from tercet.core.mvcc.record import Event
from tercet.core.mvcc.store import Store
from tercet.core.rpc_errors import RpcError
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.core.wire.varint import decode_varint
from tercet.net.common.wakeup import Waker
from tercet.net.common.work import WorkReport
from tercet.net.replica.cooperative import restarting
from tercet.net.replica.replica import Replica
from tercet.net.server.auth.authenticator import Authenticator

from ...common.call import StreamCall
from ...common.response_memory import SMALL_BYTES, Reservation, account_of
from ...config.member_config import SharedLimits
from ...world import World
from ..fanout import Fanout
from ..traffic.monitor import TrafficMonitor, remote_of
from .base import ResponseWriter
from .declare import Access, bidirectional
from .watch_hub import WatchHub
from .watch_retention import WatchRetention
from .watcher import CHUNK_BYTES, EventEncoder, Watcher

#: Default interval of progress notifications for idle watchers.
PROGRESS_SECONDS = 600.0  # Fixed: etcd's default for a flag.
#: The size of the events of one revision for a watch without fragments, including previous values.
RESPONSE_BYTES_MAX = 32 << 20
_PATH = "/etcdserverpb.Watch/Watch"
_LEADERLESS_CHECKS = 3  # election timeouts without a leader before a hasleader stream ends
_MAX_WATCHES = 100_000  # per stream
_MAX_CONTROL = 10_000  # queued control responses per stream before reading pauses

_RESPONSES_PER_YIELD = 64  # responses per stream that are sent together, between checkpoints
_SHORT_STEPS = 8  # a read of history with more steps takes so much memory that only one runs at a time
_WATCH_ID_TAG = b"\x10"  # of a ``WatchResponse``
_FRAGMENT_FIELD = b"\x38\x01"  # ``fragment: true`` in a ``WatchResponse``
_NO_WATCH = -1  # the watch ID of a response that belongs to no single watch

_EMPTY_RANGE = "mvcc: watcher range is empty"
_DUPLICATE_ID = "mvcc: duplicate watch ID provided on the WatchStream"
_TOO_MANY = "etcdserver: too many watches on one stream"
_TOO_LARGE = (
    "etcdserver: the events of revision {revision} exceed the limit of {limit} bytes for a watch response: "
    "set fragment, omit prev_kv, watch a smaller range, or read the keys and watch from a later revision"
)


class _Unsent(NamedTuple):
    """The first event of a revision that no fragment has carried yet."""

    position: int  # among the changes of the revision
    size: int  # in bytes; 0 if it is not known yet


class WatchService:
    """``etcdserverpb.Watch`` of one member."""

    COMPONENTS = ("hub", "fanout", "_retention")
    PENDING_WORK = ("_streams", "_need_leader", "long_read")
    BACKGROUND_TASKS = ("_monitor_leader", "_monitor_permissions", "run")

    def __init__(
        self,
        world: World,
        member: Replica,
        responses: ResponseWriter,
        authenticator: Authenticator,
        traffic: TrafficMonitor,
        *,
        election_timeout: float,
        fragment_bytes: int,
        progress_needs_watch: bool,
        limits: SharedLimits,
    ) -> None:
        """Create the service, and subscribe it to the events that ``member`` applies.

        Args:
            election_timeout: In seconds.
            fragment_bytes: Larger responses are fragmented for watches that allow it.
            progress_needs_watch: Ignore a progress request on a stream without watches.
        """
        self.limits = limits
        self.world = world
        self.member = member
        self.responses = responses
        self.authenticator = authenticator
        self.traffic = traffic
        self.election_timeout = election_timeout
        self.fragment_bytes = fragment_bytes
        self.progress_needs_watch = progress_needs_watch
        self.encoder = EventEncoder()
        self.long_read = trio.Lock()  # admits one long read of the history at a time
        self._leaderless_checks = 0
        self._nursery: trio.Nursery | None = None  # while ``run`` runs
        self._streams: dict[_Stream, None] = {}
        self._need_leader: dict[_Stream, None] = {}  # streams opened with hasleader
        self._stream_opened = Waker()
        self.hub = WatchHub(lambda: member.machine.store, member.subscribe)
        self.fanout = Fanout(_Stream.wake_sender)
        self._retention = WatchRetention(world, self.hub, limits, member.on_applied)

    async def run(self, interval: float = PROGRESS_SECONDS) -> None:
        """Run the fan-out and send progress notifications every ``interval`` seconds, until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.fanout.run)
            nursery.start_soon(self._retention.run)
            nursery.start_soon(self._monitor_leader)
            nursery.start_soon(self._monitor_permissions)
            self._nursery = nursery
            try:
                while True:
                    await self.world.clock.sleep(interval)
                    for stream in list(self.hub.streams):
                        stream.notify_idle()
            finally:
                self._nursery = None

    def release(self, watchers: list[Watcher]) -> None:
        """Remove the watchers of a closed stream from the hub: a page now, the rest in the background."""
        remaining = run_first_step(self._remove_in_pages(watchers))
        if remaining is None:
            return
        if self._nursery is None:  # ``run`` is not running
            finish(remaining)
        else:
            self._nursery.start_soon(self.world.budget.run, remaining)

    def _remove_in_pages(self, watchers: list[Watcher]) -> Steps[None]:
        for number, watcher in enumerate(watchers, 1):
            self.hub.remove_watcher(watcher)
            if number % PAGE_KEYS == 0:
                yield

    async def _monitor_leader(self) -> None:
        """End the streams that may get no events.

        These are the ones that require a leader if there is none for several election timeouts, and all
        streams while the member is out of service.
        """
        while True:
            while not self._streams:
                await self._stream_opened.sleep()
            await self.world.clock.sleep(self.election_timeout)
            if self.member.leader_id:
                self._leaderless_checks = 0
            else:
                self._leaderless_checks += 1
            if self.member.fitness.verdict.is_out_of_service:
                # A waiter for a lock would miss its turn, and block all later ones, because it renews its
                # lease through another member. The mutex of etcd's Go client does not require a leader.
                for stream in list(self._streams):
                    stream.end(rpc_errors.NO_LEADER if stream in self._need_leader else rpc_errors.UNFIT_WAIT)
            elif self._leaderless_checks >= _LEADERLESS_CHECKS:
                for stream in list(self._need_leader):
                    stream.end(rpc_errors.NO_LEADER)

    async def _monitor_permissions(self) -> None:
        """Cancel the watches whose users have lost their permission, also if no event follows."""
        version = self.authenticator.permissions_version
        while True:
            await self.authenticator.wait_for_change(version)
            version = self.authenticator.permissions_version
            for stream in list(self._streams):
                await self.world.budget.run(stream.recheck_permissions())

    def shutdown(self) -> None:
        """End all streams, at shutdown."""
        for stream in list(self.hub.streams):
            stream.shutdown()

    @bidirectional(_PATH, access=Access.BY_REQUEST)
    async def watch(self, call: StreamCall) -> None:
        """Serve one stream until its client disconnects."""
        stream = _Stream(self, call)
        if call.metadata.get("hasleader") == "true":
            self._need_leader[stream] = None
            # The dispatcher admits such a stream only while there is a leader.
            self._leaderless_checks = 0
        self._streams[stream] = None
        self._stream_opened.wake()
        try:
            await stream.serve()
        finally:
            del self._streams[stream]
            self._need_leader.pop(stream, None)

    def idle_streams(self) -> Counter[object]:
        """Return the number of streams whose sender sleeps, by the ``Account`` of their connection."""
        return Counter(stream._account for stream in self._streams if stream._waker.task is not None)

    def report_work(self, report: WorkReport) -> None:
        """Report the streams that no queued notification will wake."""
        if report.is_audit:
            for stream in self._streams:
                if stream not in self.fanout:
                    stream.report_work(report)


class _Stream:
    """One watch stream and its watchers."""

    def __init__(self, service: WatchService, call: StreamCall) -> None:
        """Create a stream without watches. ``serve`` registers it with the hub."""
        self._service = service
        self._hub = service.hub
        self._writer = service.responses
        self._call = call
        self._account = account_of(call)
        self._remote = remote_of(call)
        self._watchers: dict[int, Watcher] = {}
        self._compacted: dict[int, None] = {}  # IDs of compacted watches, until the client cancels them
        self._identity = ANONYMOUS  # last resolved identity
        self._authorized_versions: dict[int, int] = {}  # by watch ID: the last ``permissions_version``
        self._next_id = 0
        self._control: deque[bytes] = deque()  # encoded responses that carry no events
        self._ready: OrderedDict[int, Watcher] = OrderedDict()  # watchers with output, in round-robin order
        self._replaying: Watcher | None = None  # its history is being read in several steps
        self._is_sending = False  # the sender waits until the transport accepts its responses
        self._progress_requested = False
        self._scope = trio.CancelScope()
        self._waker = Waker()  # of the sender
        self._control_room = trio.Event()  # set when the sender takes control responses
        self._is_closed = False

    async def serve(self) -> None:
        """Run the reader and the sender until the stream is cancelled or ended, then release its watchers."""
        self._hub.streams[self] = None
        try:
            with self._scope:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._send_all)
                    await self._receive_all()
                    await trio.Event().wait()  # a half-closed client still receives events
        finally:
            self._service.release(list(self._watchers.values()))
            self._is_closed = True
            del self._hub.streams[self]

    # ---- callbacks from the hub

    def wake(self, watcher: Watcher) -> None:
        """Queue a watcher that has output for the sender."""
        if not self._ready:  # otherwise the sender is already awake, or about to be
            self._service.fanout.notify(self)
        self._ready[watcher.id] = watcher

    def wake_sender(self) -> None:
        """Wake the sender task."""
        self._waker.wake()

    @property
    def watch_count(self) -> int:
        return len(self._watchers)

    @property
    def waits_for_client(self) -> bool:
        return self._is_sending or self._account.unread > 0

    def busy_watchers(self) -> list[Watcher]:
        """Return the watchers that have output pending, or whose history is being read."""
        if self._is_closed:
            return []
        watchers = list(self._ready.values())
        if self._replaying is not None:
            watchers.append(self._replaying)
        return watchers

    def notify_idle(self) -> None:
        """Schedule a progress notification for each watch that wants one and had no event since the last."""
        for watcher in self._watchers.values():
            if watcher.progress_notify and watcher.is_quiet:
                watcher.is_progress_due = True
                self.wake(watcher)
            watcher.is_quiet = True

    def shutdown(self) -> None:
        self.end(rpc_errors.STOPPED)

    def end(self, error: RpcError) -> None:
        """End the stream with an error status."""
        self._call.finish(error.code, error.message)
        self._scope.cancel()

    # ---- requests

    async def _receive_all(self) -> None:
        """Handle requests until the client half-closes. Reading pauses while too many responses wait."""
        while (message := await self._call.receive()) is not None:
            try:
                request = rpc.WatchRequest.FromString(message)
            except DecodeError:
                self.end(rpc_errors.undecodable("etcdserverpb.WatchRequest"))
                return
            self._service.traffic.record_requests(_PATH, self._call, self._remote, (message,))
            match request.WhichOneof("request_union"):
                case "create_request":
                    denial = await self._check_permission(request.create_request)
                    self._create(request.create_request, denial)
                case "cancel_request":
                    self._cancel(request.cancel_request.watch_id)
                case "progress_request":
                    self._progress_requested = bool(self._watchers) or not self._service.progress_needs_watch
            self._waker.wake()
            while len(self._control) >= _MAX_CONTROL:
                self._control_room = trio.Event()
                await self._control_room.wait()

    async def _check_permission(self, request: rpc.WatchCreateRequest) -> str:
        """Return the cancel reason if the client may not watch the range, otherwise ""."""
        try:
            self._identity = await self._service.authenticator.authenticate(self._call)
        except RpcError as error:
            return _as_reason(error)
        auth = self._service.member.machine.auth
        # As in ``_create``, an empty key stands for the smallest key.
        key = request.key or b"\0"
        rejection = check_keys(auth, self._identity, key, end_to_check(key, request.range_end), READ)
        return _as_reason(rejection) if rejection is not None else ""

    def recheck_permissions(self) -> Steps[None]:
        """Cancel the watches whose permission was revoked, one page of watches per step."""
        for number, watcher in enumerate(list(self._watchers.values()), 1):
            if self._is_active(watcher):
                self._reauthorize(watcher)
            if number % PAGE_KEYS == 0:
                yield

    def _reauthorize(self, watcher: Watcher) -> bool:
        """Return whether a watch is still permitted. If it is not, cancel it.

        The check is repeated only if the permissions have changed since the last one.
        """
        authenticator = self._service.authenticator
        version = authenticator.permissions_version  # 0 while auth is disabled
        if not version or self._authorized_versions.get(watcher.id) == version:
            return True
        error: RpcError | None
        try:
            self._identity = authenticator.renew(self._identity, self._call)
            range_end = b"\0" if watcher.end is None else watcher.end  # as a request writes "unbounded"
            error = check_keys(authenticator.auth, self._identity, watcher.start, range_end, READ)
        except RpcError as failure:
            error = failure
        if error is None:
            self._authorized_versions[watcher.id] = version
            return True
        self._cancel_with_reason(watcher, _as_reason(error))
        return False

    def _cancel_with_reason(self, watcher: Watcher, reason: str) -> None:
        self._drop(watcher.id)
        response = rpc.WatchResponse(watch_id=watcher.id, canceled=True, cancel_reason=reason)
        self._queue_control(self._hub.store().revision, response)

    def _create(self, request: rpc.WatchCreateRequest, denial: str) -> None:
        """Create or reject a watch, and queue the response. ``denial`` is "" if the client may watch."""
        store = self._hub.store()
        key = request.key or b"\0"  # an empty key stands for the smallest key
        end = range_end_of(key, request.range_end)
        reason = self._rejection_reason(request, key, end, denial)
        if reason:
            rejection = rpc.WatchResponse(
                watch_id=_NO_WATCH, created=True, canceled=True, cancel_reason=reason
            )
            self._queue_control(store.revision, rejection)
            return
        watcher = Watcher(
            request.watch_id or self._allocate_id(),
            key,
            end,
            next_revision=request.start_revision or store.revision + 1,
            start_revision=request.start_revision,
            compacted=store.compacted,
            pending_max=self._service.limits.watcher_events,
            no_put=rpc.WatchCreateRequest.NOPUT in request.filters,
            no_delete=rpc.WatchCreateRequest.NODELETE in request.filters,
            prev_kv=request.prev_kv,
            fragment=request.fragment,
            progress_notify=request.progress_notify,
        )
        self._watchers[watcher.id] = watcher
        self._queue_control(store.revision, rpc.WatchResponse(watch_id=watcher.id, created=True))
        if watcher.next_revision > store.revision:  # it has no history to read
            watcher.lagging = False
            self._hub.add_watcher(self, watcher)
        else:
            self.wake(watcher)

    def _rejection_reason(
        self, request: rpc.WatchCreateRequest, key: bytes, end: bytes | None, denial: str
    ) -> str:
        """Return why a watch on [key, end) cannot be created, or "" if it can."""
        if request.start_revision < 0:
            return rpc_errors.COMPACTED.message
        if denial:
            return denial
        if end is not None and end <= key:
            return _EMPTY_RANGE
        if request.watch_id and self._is_taken(request.watch_id):
            return _DUPLICATE_ID
        if len(self._watchers) + len(self._compacted) >= _MAX_WATCHES:
            return _TOO_MANY
        return ""

    def _is_taken(self, watch_id: int) -> bool:
        """Return whether the ID is in use. As in etcd, a compacted watch keeps it until cancelled."""
        return watch_id in self._watchers or watch_id in self._compacted

    def _allocate_id(self) -> int:
        while self._is_taken(self._next_id):
            self._next_id += 1
        watch_id = self._next_id
        self._next_id += 1
        return watch_id

    def _cancel(self, watch_id: int) -> None:
        """Cancel a watch at the client's request. An unknown ID gets no response."""
        was_compacted = watch_id in self._compacted
        self._compacted.pop(watch_id, None)
        was_active = self._drop(watch_id)
        if was_active or was_compacted:
            response = rpc.WatchResponse(watch_id=watch_id, canceled=True)
            self._queue_control(self._hub.store().revision, response)

    def _drop(self, watch_id: int) -> bool:
        """Remove a watcher without a response, and return whether it existed."""
        watcher = self._watchers.pop(watch_id, None)
        if watcher is None:
            return False
        self._ready.pop(watch_id, None)
        self._authorized_versions.pop(watch_id, None)
        self._hub.remove_watcher(watcher)
        return True

    def _queue_control(self, revision: int, response: rpc.WatchResponse) -> None:
        """Queue a control response. Revision 0 is omitted from the header."""
        self._control.append(self._writer.header(revision) + response.SerializeToString())
        self._waker.wake()

    # ---- responses

    async def _send_all(self) -> None:
        """Send control responses, then events, then a requested progress notification, until cancelled."""
        while True:
            if self._control:
                await self._send(self._take_control())
            elif self._ready:
                await self._send_events()
            elif self._progress_requested:
                self._queue_progress()
            if self._control or self._ready or self._progress_requested:
                await trio.lowlevel.checkpoint()
            else:
                await self._waker.sleep()

    async def _send(self, messages: list[bytes]) -> None:
        self._is_sending = True
        await self._call.send(*messages)
        self._is_sending = False

    def _take_control(self) -> list[bytes]:
        """Remove and return the next control responses, and let a paused reader continue."""
        self._control_room.set()
        return [self._control.popleft() for _ in range(min(len(self._control), _RESPONSES_PER_YIELD))]

    def _queue_progress(self) -> None:
        """Respond to a progress request, unless a watch starts after the current revision."""
        self._progress_requested = False
        revision = self._hub.store().revision
        if all(watcher.accepts_progress(revision) for watcher in self._watchers.values()):
            self._queue_control(revision, rpc.WatchResponse(watch_id=_NO_WATCH))

    async def _send_events(self) -> None:
        """Reserve memory, fill it with responses and send them. If memory is scarce, they are small."""
        await self._service.world.budget.wait()
        limit_bytes = CHUNK_BYTES if self._account.has_room(CHUNK_BYTES) else min(CHUNK_BYTES, SMALL_BYTES)
        if self._ready:
            next_watcher = next(iter(self._ready.values()))
            if next_watcher.fragment and next_watcher.lagging and next_watcher.needed_bytes > CHUNK_BYTES:
                await self._send_in_fragments(next_watcher)
                return
            limit_bytes = max(limit_bytes, next_watcher.needed_bytes)  # the whole revision must fit
        with await self._account.reserve(limit_bytes) as reservation:
            if messages := await self._take_events(limit_bytes):
                await self._send_reserved(messages, reservation)

    async def _send_reserved(self, messages: list[bytes], reservation: Reservation) -> None:
        size = sum(map(len, messages))
        reservation.resize(size)
        sample_weight = self._service.traffic.sample(1, size)
        if sample_weight:  # the traffic monitor has sampled these responses
            self._record_sample(sample_weight, messages, size)
        await self._send(messages)

    async def _send_in_fragments(self, watcher: Watcher) -> None:
        """Send a lagging watcher's next revision, of any size, with memory for one fragment at a time.

        The stream sends nothing else meanwhile: etcd's Go client assembles one response per stream, and loses
        events if another response arrives between two fragments.
        """
        service = self._service
        self._ready.move_to_end(watcher.id)  # it stays ready, so a compaction waits for it
        unsent: _Unsent | None = _Unsent(position=0, size=0)
        while unsent is not None:
            limit_bytes = max(unsent.size, min(CHUNK_BYTES, service.fragment_bytes))
            with await self._account.reserve(limit_bytes) as reservation:
                read = partial(self._read_fragment, watcher, unsent.position, limit_bytes)
                steps = restarting(lambda: service.member.machine, read)
                with closing(steps):
                    events, unsent = await service.world.budget.run(steps)
                if not (self._is_active(watcher) and self._reauthorize(watcher)):
                    return
                if events:
                    head = self._writer.header(watcher.next_revision) + watcher.id_field
                    if unsent is not None:
                        head += _FRAGMENT_FIELD
                    self._count_sent(watcher, len(events))
                    response = b"".join((head, *events))
                    events.clear()  # the reservation covers one copy
                    await self._send_reserved([response], reservation)
            await trio.lowlevel.checkpoint()
        watcher.needed_bytes = 0
        watcher.read_from(watcher.next_revision + 1)

    def _read_fragment(
        self, watcher: Watcher, first_position: int, limit_bytes: int, machine: Machine
    ) -> Steps[tuple[list[bytes], _Unsent | None]]:
        """Encode the events of a watcher's next revision that fit, from the change at ``first_position`` on.

        Returns:
            These events, and the first one that does not fit. None means that the revision is complete, or
                that the watch is cancelled.
        """
        store = machine.store
        if self._is_active(watcher) and watcher.is_compacted(store):
            self._cancel_compacted(watcher, store)
        if not self._is_active(watcher):
            return [], None
        revision = watcher.next_revision
        events: list[bytes] = []
        free_bytes = limit_bytes
        pace = Pace()
        with _pinned_for_events(store, revision):
            for position in range(first_position, store.change_count(revision)):
                event = store.change_at(revision, position)
                field = b""
                if watcher.covers(event.record.key) and watcher.wants(event):
                    field = self._service.encoder.encode_one(event, store, watcher.prev_kv_from(store))
                    if len(field) > free_bytes:
                        return events, _Unsent(position, len(field))
                    events.append(field)
                    free_bytes -= len(field)
                if pace.add(size=len(field)):
                    yield
        return events, None

    def _record_sample(self, weight: float, messages: list[bytes], size: int) -> None:
        """Attribute responses to one of their watches, which is chosen in proportion to its bytes."""
        traffic = self._service.traffic
        chosen = traffic.choose(messages)
        watcher = self._watchers.get(_watch_id_of(chosen))
        key = watcher.start if watcher is not None else b""
        user = self._identity.name or traffic.user_of(self._call)  # a stream outlives its token
        traffic.add(weight, _PATH, self._remote, user, key, sent=size)

    async def _take_events(self, limit_bytes: int) -> list[bytes]:
        """Return the next encoded responses of the ready watchers, in turn, up to about ``limit_bytes``.

        A lagging watcher must read its events from the history. If that takes more than one step, its
        responses are the last ones in the result.

        A watcher that has lost its permission, or whose events were compacted, is cancelled instead.
        """
        messages: list[bytes] = []
        total_bytes = 0
        budget = self._service.world.budget
        started = budget.now()
        store = self._hub.store()
        encoder = self._service.encoder
        has_auth = self._service.authenticator.permissions_version != 0
        # The watchers of a stream often get the same events, so the latest encoding is kept for the next one.
        last_encoded = None
        header = b""
        encoded_events: list[bytes] = []
        for _ in range(_RESPONSES_PER_YIELD):
            if (
                not self._ready or self._control or total_bytes >= limit_bytes
            ):  # control responses take priority
                break
            _watch_id, watcher = self._ready.popitem(last=False)
            if has_auth and not self._reauthorize(watcher):
                continue

            if watcher.lagging:
                steps = self._replay_steps(watcher, limit_bytes - total_bytes)
                responses = run_first_step(steps)
                started = budget.charge(started)
                if not isinstance(responses, list):  # it is the generator, because more steps remain
                    return messages + await self._finish_replay(watcher, steps)
                messages += responses
                total_bytes += sum(map(len, responses))
                # Further history is read in the next call, after other tasks have run.
                if watcher.has_output or budget.is_spent:
                    break
                continue

            if watcher.is_compacted(store):
                self._cancel_compacted(watcher, store)
                continue
            events, revision = watcher.take(store, limit_bytes - total_bytes)
            if watcher.needed_bytes:  # its next revision does not fit into the rest of ``limit_bytes``
                self._retry_with_more_memory(watcher)
                break
            prev_kv_from = watcher.prev_kv_from(store)
            if (events, prev_kv_from) != last_encoded:
                # Encode the events now, because compacted values may be evicted later.
                header = self._writer.header(revision)
                encoded_events = encoder.encode(events, store, prev_kv_from)
                last_encoded = (events, prev_kv_from)
            for response in self._build_responses(watcher, encoded_events, revision, header):
                messages.append(response)
                total_bytes += len(response)
        budget.charge(started)
        return messages

    def _replay_steps(self, watcher: Watcher, limit_bytes: int) -> Steps[list[bytes]]:
        """Return the steps that read a lagging watcher's next responses. They restart after a snapshot."""
        read_history = partial(self._read_history, watcher, watcher.next_revision, limit_bytes)
        return restarting(lambda: self._service.member.machine, read_history)

    async def _finish_replay(self, watcher: Watcher, steps: Steps[list[bytes]]) -> list[bytes]:
        """Run the remaining steps that read a watcher's history, and return its responses.

        A replay that needs more than a few steps waits for its turn, so only one long one runs at a time.
        """
        budget = self._service.world.budget
        self._replaying = watcher
        with closing(steps):
            responses = await budget.run(_run_short_steps(steps))
            if responses is None:
                async with self._service.long_read:
                    responses = await budget.run(steps)
        self._replaying = None
        return responses

    def _retry_with_more_memory(self, watcher: Watcher) -> None:
        """Put a watcher first in line, so that the next reservation fits its next revision.

        If that revision exceeds ``RESPONSE_BYTES_MAX`` and cannot be fragmented, cancel the watch instead.
        """
        # ``Watcher.take`` makes a synced watcher lag if its next revision is very large.
        if watcher.lagging:
            self._hub.remove_watcher(watcher)
        if watcher.fragment or watcher.needed_bytes <= RESPONSE_BYTES_MAX:
            self._ready[watcher.id] = watcher
            self._ready.move_to_end(watcher.id, last=False)
            return
        reason = _TOO_LARGE.format(revision=watcher.next_revision, limit=RESPONSE_BYTES_MAX)
        self._cancel_with_reason(watcher, reason)

    def _cancel_compacted(self, watcher: Watcher, store: Store) -> None:
        """Cancel a watcher because events that it needs were compacted."""
        self._drop(watcher.id)
        self._compacted[watcher.id] = None
        response = rpc.WatchResponse(watch_id=watcher.id, canceled=True, compact_revision=store.compacted)
        # As in etcd, the header of this response has no revision.
        self._queue_control(0, response)

    def _read_history(
        self, watcher: Watcher, first_revision: int, limit: int, machine: Machine
    ) -> Steps[list[bytes]]:
        """Serialize a batch of history from ``first_revision`` on, in several steps if it is large.

        Nothing is sent before the last step, so this can restart if a snapshot replaces the state machine.
        """
        if not self._is_active(watcher):
            return []
        store = machine.store
        # After a restart of these steps, this rewinds the watcher to the events that were not sent.
        watcher.read_from(first_revision)
        if watcher.is_compacted(store):
            self._cancel_compacted(watcher, store)
            return []
        with _pinned_for_events(store, first_revision):
            measure_max = CHUNK_BYTES if watcher.fragment else RESPONSE_BYTES_MAX
            events, revision = yield from watcher.read(store, limit, measure_max)
            if not self._is_active(watcher):  # cancelled in the meantime
                return []
            if watcher.needed_bytes:  # its next revision does not fit into ``limit``
                self._retry_with_more_memory(watcher)
                return []
            if not watcher.lagging:  # it has caught up
                self._hub.add_watcher(self, watcher)
            if not events:  # only a progress notification may be due
                return self._build_responses(watcher, [], revision, self._writer.header(revision))
            responses = yield from self._encode_history(watcher, events, store, revision)
            # Entries were applied between the steps. If one has revoked the user's permission, the responses
            # may contain events from after that.
            if not (self._is_active(watcher) and self._reauthorize(watcher)):
                return []
            self._count_sent(watcher, len(events))
            return responses

    def _encode_history(
        self, watcher: Watcher, events: list[Event], store: Store, revision: int
    ) -> Steps[list[bytes]]:
        """Encode events of the history in steps, and return their response, or its fragments.

        Unlike ``_build_responses``, this appends each event to a buffer as soon as it is encoded, so that a
        large revision is in memory only once.
        """
        head = self._writer.header(revision) + watcher.id_field
        pace = Pace()
        fragments: list[bytes] = []
        response = BytesIO()
        response.write(head)
        encoder = self._service.encoder
        prev_kv_from = watcher.prev_kv_from(store)
        for event in events:
            field = encoder.encode_one(event, store, prev_kv_from)
            if watcher.fragment:
                body_bytes = response.tell() - len(head)
                if body_bytes > 0 and body_bytes + len(field) > self._service.fragment_bytes:
                    fragments.append(head + _FRAGMENT_FIELD + response.getvalue()[len(head) :])
                    response.seek(len(head))
                    response.truncate()  # the next fragment has the same head
            response.write(field)
            if pace.add(size=len(field)):
                yield
                prev_kv_from = watcher.prev_kv_from(store)  # a compaction may have advanced meanwhile
        return [*fragments, response.getvalue()]

    def _count_sent(self, watcher: Watcher, event_count: int) -> None:
        """Record a response with this many events, and requeue the watcher if it has more."""
        if watcher.has_output:
            self._ready[watcher.id] = watcher
        if event_count:
            watcher.is_quiet = False
            self._hub.events_sent += event_count

    def _is_active(self, watcher: Watcher) -> bool:
        """Return whether this watcher is still active. Its ID may have been reused."""
        return self._watchers.get(watcher.id) is watcher

    def _build_responses(
        self, watcher: Watcher, encoded_events: list[bytes], revision: int, header: bytes
    ) -> list[bytes]:
        """Return the responses for encoded events, or for progress; requeue the watcher if it has more."""
        sends_progress = not encoded_events and watcher.is_progress_due and not watcher.lagging
        if sends_progress:
            watcher.is_progress_due = False
        self._count_sent(watcher, len(encoded_events))
        head = header + watcher.id_field
        if not encoded_events:
            # A response without events is a progress notification.
            return [head] if sends_progress and watcher.accepts_progress(revision) else []
        if watcher.fragment:
            return _fragments(head, encoded_events, self._service.fragment_bytes)
        return [b"".join((head, *encoded_events))]

    def report_work(self, report: WorkReport) -> None:
        """Report the unsent responses."""
        watcher = next((watcher for watcher in self._watchers.values() if watcher.has_output), None)
        has_output = watcher is not None or self._control or self._progress_requested
        report.queue(self, "it has watch responses to send", has_output, self._waker.task, watcher)


@contextmanager
def _pinned_for_events(store: Store, first_revision: int) -> Iterator[None]:
    """Protect the events from ``first_revision`` on, and their previous values, from a compaction."""
    pinned_revision = max(first_revision - 1, store.intact_from)
    store.pin(pinned_revision)
    try:
        yield
    finally:
        store.unpin(pinned_revision)


def _watch_id_of(response: bytes) -> int:
    """Return the ID in a response that starts with the header and ``Watcher.id_field``."""
    header_size, position = decode_varint(response, 1)  # after the header's tag
    position += header_size
    if not response.startswith(_WATCH_ID_TAG, position):
        return 0  # protobuf omits a field that is 0
    watch_id, _ = decode_varint(response, position + 1)
    return watch_id - (1 << 64) if watch_id >> 63 else watch_id  # a signed 64-bit integer


def _run_short_steps(steps: Steps[list[bytes]]) -> Steps[list[bytes] | None]:
    """Run at most ``_SHORT_STEPS`` steps. Return their result, or None if more remain."""
    for _ in range(_SHORT_STEPS):
        try:
            next(steps)
        except StopIteration as end:
            result: list[bytes] = end.value
            return result
        yield
    return None


def _fragments(head: bytes, encoded_events: list[bytes], limit: int) -> list[bytes]:
    """Split events into responses of about ``limit`` bytes. All but the last are marked as fragments."""
    responses: list[bytes] = []
    piece: list[bytes] = []
    piece_bytes = 0
    for event in encoded_events:
        if piece and piece_bytes + len(event) > limit:
            responses.append(head + _FRAGMENT_FIELD + b"".join(piece))
            piece = []
            piece_bytes = 0
        piece.append(event)
        piece_bytes += len(event)
    responses.append(head + b"".join(piece))
    return responses


def _as_reason(error: RpcError) -> str:
    """Format an error as etcd does for a cancel reason, in grpc-go's error syntax."""
    code_name = "".join(word.capitalize() for word in error.code.name.split("_"))
    return f"rpc error: code = {code_name} desc = {error.message}"
