"""The Watch service: many watches per stream, each ordered, complete and resumable.

Two tasks serve a stream: the handler reads requests and the sender writes responses. The sender serves ready
watchers round-robin, one response each, so a watcher that replays a long history does not starve the others.
It sends the responses of many watchers together. Responses to control requests take priority and stay in
order. The sender reserves memory before it encodes events (``net.response_memory``), and cancels a watch
whose next revision exceeds ``RESPONSE_BYTES_MAX``.

Clients resume after the revision of a progress notification, so it has two bounds. It is sent only when the
watchers that it covers have no pending events (etcd issue 15220). It is dropped while the store is below the
start revision of one of them (etcd issue 20221), as when a client resumes on a lagging member. A periodic
notification covers one watcher; a requested one covers all watchers of the stream.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from contextlib import closing
from functools import partial
from io import BytesIO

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
from tercet.net.auth.authenticator import Authenticator
from tercet.net.common.wakeup import Waker
from tercet.net.node.cooperative import restarting
from tercet.net.node.node import Node

from ...call import StreamCall
from ...config import SharedLimits
from ...response_memory import SMALL_BYTES, account_of
from ...world import World
from ..fanout import Fanout
from ..traffic.monitor import TrafficMonitor, remote_of
from .base import ResponseWriter
from .declare import Access, bidirectional
from .watch_hub import WatchHub
from .watch_retention import WatchRetention
from .watcher import CHUNK_BYTES, EventEncoder, Watcher

__all__ = ["PROGRESS_SECONDS", "WatchService"]

#: Default interval of progress notifications for idle watchers.
PROGRESS_SECONDS = 600.0  # Fixed: etcd's default for a flag.
#: The size of the events of one revision for one watch, including previous values.
RESPONSE_BYTES_MAX = 32 << 20
_PATH = "/etcdserverpb.Watch/Watch"
_LEADERLESS_CHECKS = 3  # election timeouts without a leader before a hasleader stream ends
_MAX_WATCHES = 100_000  # per stream
_MAX_CONTROL = 10_000  # queued control responses per stream before reading pauses

_RESPONSES_PER_YIELD = 64  # responses per stream that are sent together, between checkpoints
_SHORT_STEPS = 8  # a read of history with more steps takes so much memory that only one runs at a time
_WATCH_ID = b"\x10"  # the tag of that field
_FRAGMENT = b"\x38\x01"  # the field of a ``WatchResponse``

_EMPTY_RANGE = "mvcc: watcher range is empty"
_DUPLICATE_ID = "mvcc: duplicate watch ID provided on the WatchStream"
_TOO_MANY = "etcdserver: too many watches on one stream"
_TOO_LARGE = (
    "etcdserver: the events of revision {revision} exceed the limit of {limit} bytes for a watch response: "
    "watch a smaller range or without prev_kv, or read the keys and watch from a later revision"
)


class WatchService:
    """``etcdserverpb.Watch`` of one member.

    Args:
        election_timeout: In seconds.
        fragment_bytes: Larger responses are fragmented for watches that allow it.
        progress_needs_watch: Ignore a progress request on a stream without watches.
    """

    def __init__(
        self,
        world: World,
        member: Node,
        responses: ResponseWriter,
        authenticator: Authenticator,
        traffic: TrafficMonitor,
        *,
        election_timeout: float,
        fragment_bytes: int,
        progress_needs_watch: bool,
        limits: SharedLimits,
    ) -> None:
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
        self.long_read = trio.Lock()
        self._leaderless_checks = 0
        self._nursery: trio.Nursery | None = None  # while ``run`` runs
        self._streams: dict[_Stream, None] = {}
        self._need_leader: dict[_Stream, None] = {}  # streams opened with hasleader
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
        if self._nursery is None:
            finish(remaining)
        else:
            self._nursery.start_soon(self.world.budget.run, remaining)

    def _remove_in_pages(self, watchers: list[Watcher]) -> Steps[None]:
        for number, watcher in enumerate(watchers, 1):
            self.hub.remove_watcher(watcher)
            if not number % PAGE_KEYS:
                yield

    async def _monitor_leader(self) -> None:
        """End the streams that require a leader if there is none for several election timeouts."""
        while True:
            await self.world.clock.sleep(self.election_timeout)
            self._leaderless_checks = 0 if self.member.leader_id else self._leaderless_checks + 1
            if self._leaderless_checks >= _LEADERLESS_CHECKS:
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
            self._leaderless_checks = 0
        self._streams[stream] = None
        try:
            await stream.serve()
        finally:
            del self._streams[stream]
            self._need_leader.pop(stream, None)


class _Stream:
    """One watch stream and its watchers."""

    def __init__(self, service: WatchService, call: StreamCall) -> None:
        self._service = service
        self._hub = service.hub
        self._writer = service.responses
        self._call = call
        self._account = account_of(call)
        self._remote = remote_of(call)
        self._watchers: dict[int, Watcher] = {}
        self._compacted: dict[int, None] = {}  # IDs of compacted watches, until the client cancels them
        self._identity = ANONYMOUS  # last resolved identity
        self._allowed: dict[int, int] = {}  # by watch ID: auth stamp of the last permission check
        self._next_id = 0
        self._control: deque[bytes] = deque()
        self._ready: OrderedDict[int, Watcher] = OrderedDict()  # watchers with output, in round-robin order
        self._replaying: Watcher | None = None  # its history is being read in several steps
        self._is_sending = False  # the sender waits until the transport accepts its responses
        self._progress_requested = False
        self._scope = trio.CancelScope()
        self._waker = Waker()  # of the sender
        self._room = trio.Event()
        self._is_closed = False

    async def serve(self) -> None:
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
        if self._is_closed:
            return []
        watchers = list(self._ready.values())
        if self._replaying is not None:
            watchers.append(self._replaying)
        return watchers

    def notify_idle(self) -> None:
        for watcher in self._watchers.values():
            if watcher.progress_notify and watcher.quiet:
                watcher.progress_due = True
                self.wake(watcher)
            watcher.quiet = True

    def shutdown(self) -> None:
        self.end(rpc_errors.STOPPED)

    def end(self, error: RpcError) -> None:
        """End the stream with an error status."""
        self._call.finish(error.code, error.message)
        self._scope.cancel()

    # ---- requests

    async def _receive_all(self) -> None:
        while (message := await self._call.receive()) is not None:
            try:
                request = rpc.WatchRequest.FromString(message)
            except DecodeError:
                self.end(rpc_errors.undecodable("etcdserverpb.WatchRequest"))
                return
            self._service.traffic.record_requests(_PATH, self._call, self._remote, (message,))
            match request.WhichOneof("request_union"):
                case "create_request":
                    self._create(request.create_request, await self._check_permission(request.create_request))
                case "cancel_request":
                    self._cancel(request.cancel_request.watch_id)
                case "progress_request":
                    self._progress_requested = bool(self._watchers) or not self._service.progress_needs_watch
            self._waker.wake()
            while len(self._control) >= _MAX_CONTROL:
                self._room = trio.Event()
                await self._room.wait()

    async def _check_permission(self, request: rpc.WatchCreateRequest) -> str:
        """Return the cancel reason if the client may not watch the range, otherwise ""."""
        try:
            self._identity = await self._service.authenticator.authenticate(self._call)
        except RpcError as error:
            return _as_reason(error)
        auth = self._service.member.machine.auth
        key = request.key or b"\0"
        rejection = check_keys(auth, self._identity, key, end_to_check(key, request.range_end), READ)
        return _as_reason(rejection) if rejection is not None else ""

    def recheck_permissions(self) -> Steps[None]:
        """Call ``_still_allowed`` for every watch."""
        for number, watcher in enumerate(list(self._watchers.values()), 1):
            if self._is_active(watcher):
                self._still_allowed(watcher)
            if not number % PAGE_KEYS:
                yield

    def _still_allowed(self, watcher: Watcher) -> bool:
        """Recheck a watch's permission after an auth change, and cancel the watch if it was revoked."""
        authenticator = self._service.authenticator
        stamp = authenticator.permissions_version
        if not stamp or self._allowed.get(watcher.id) == stamp:
            return True
        error: RpcError | None
        try:
            self._identity = authenticator.renew(self._identity, self._call)
            range_end = b"\0" if watcher.end is None else watcher.end
            error = check_keys(authenticator.auth, self._identity, watcher.start, range_end, READ)
        except RpcError as failure:
            error = failure
        if error is None:
            self._allowed[watcher.id] = stamp
            return True
        self._drop(watcher.id)
        reason = _as_reason(error)
        response = rpc.WatchResponse(watch_id=watcher.id, canceled=True, cancel_reason=reason)
        self._queue_control(self._hub.store().revision, response)
        return False

    def _create(self, request: rpc.WatchCreateRequest, reason: str) -> None:
        store = self._hub.store()
        key = request.key or b"\0"
        end = range_end_of(key, request.range_end)
        if request.start_revision < 0:
            reason = rpc_errors.COMPACTED.message
        elif reason:
            pass
        elif end is not None and end <= key:
            reason = _EMPTY_RANGE
        elif request.watch_id and self._is_taken(request.watch_id):
            reason = _DUPLICATE_ID
        elif len(self._watchers) + len(self._compacted) >= _MAX_WATCHES:
            reason = _TOO_MANY
        if reason:
            rejection = rpc.WatchResponse(watch_id=-1, created=True, canceled=True, cancel_reason=reason)
            self._queue_control(store.revision, rejection)
            return
        watcher = Watcher(
            request.watch_id or self._free_id(),
            key,
            end,
            request.start_revision or store.revision + 1,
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
        if watcher.next_revision > store.revision:
            watcher.lagging = False
            self._hub.add_watcher(self, watcher)
        else:
            self.wake(watcher)

    def _is_taken(self, watch_id: int) -> bool:
        """Return whether the ID is in use. As in etcd, a compacted watch keeps it until cancelled."""
        return watch_id in self._watchers or watch_id in self._compacted

    def _free_id(self) -> int:
        while self._is_taken(self._next_id):
            self._next_id += 1
        self._next_id += 1
        return self._next_id - 1

    def _cancel(self, watch_id: int) -> None:
        compacted = watch_id in self._compacted
        self._compacted.pop(watch_id, None)
        if self._drop(watch_id) or compacted:
            self._queue_control(
                self._hub.store().revision, rpc.WatchResponse(watch_id=watch_id, canceled=True)
            )

    def _drop(self, watch_id: int) -> bool:
        watcher = self._watchers.pop(watch_id, None)
        if watcher is None:
            return False
        self._ready.pop(watch_id, None)
        self._allowed.pop(watch_id, None)
        self._hub.remove_watcher(watcher)
        return True

    def _queue_control(self, revision: int, response: rpc.WatchResponse) -> None:
        """Queue a control response. Revision 0 is omitted from the header."""
        self._control.append(self._writer.header(revision) + response.SerializeToString())
        self._waker.wake()

    # ---- responses

    async def _send_all(self) -> None:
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
        self._room.set()
        return [self._control.popleft() for _ in range(min(len(self._control), _RESPONSES_PER_YIELD))]

    def _queue_progress(self) -> None:
        self._progress_requested = False
        revision = self._hub.store().revision
        if all(watcher.accepts_progress(revision) for watcher in self._watchers.values()):
            self._queue_control(revision, rpc.WatchResponse(watch_id=-1))

    async def _send_events(self) -> None:
        """Reserve memory, fill it with responses and send them. If memory is scarce, they are small."""
        await self._service.world.budget.wait()
        limit = CHUNK_BYTES if self._account.has_room(CHUNK_BYTES) else min(CHUNK_BYTES, SMALL_BYTES)
        for first in self._ready.values():
            limit = max(limit, first.needed)
            break
        with await self._account.reserve(limit) as reservation:
            if messages := await self._take_events(limit):
                size = sum(map(len, messages))
                reservation.resize(size)
                weight = self._service.traffic.sample(1, size)
                if weight:
                    self._record_sample(weight, messages, size)
                await self._send(messages)

    def _record_sample(self, weight: float, messages: list[bytes], size: int) -> None:
        """Attribute responses to one of their watches, which is chosen in proportion to its bytes."""
        traffic = self._service.traffic
        watcher = self._watchers.get(_watch_id_of(traffic.choose(messages)))
        key = watcher.start if watcher is not None else b""
        user = self._identity.name or traffic.user_of(self._call)  # a stream outlives its token
        traffic.add(weight, _PATH, self._remote, user, key, sent=size)

    async def _take_events(self, limit: int) -> list[bytes]:
        """Return the next encoded responses of the ready watchers, in turn, up to about ``limit`` bytes.

        A lagging watcher must read its events from the history. If that takes more than one step, its
        responses are the last ones in the result.
        """
        messages: list[bytes] = []
        size = 0
        budget = self._service.world.budget
        started = budget.now()
        store = self._hub.store()
        encoder = self._service.encoder
        has_auth = self._service.authenticator.permissions_version  # 0 while auth is disabled
        # The watchers of a stream often get the same events, so the latest encoding is kept for the next one.
        encoded_input = None
        header = b""
        fields: list[bytes] = []
        for _ in range(_RESPONSES_PER_YIELD):
            if not self._ready or self._control or size >= limit:
                break
            _watch_id, watcher = self._ready.popitem(last=False)
            if has_auth and not self._still_allowed(watcher):
                continue

            if watcher.lagging:
                history = partial(self._read_history, watcher, watcher.next_revision, limit - size)
                steps = restarting(lambda: self._service.member.machine, history)
                result = run_first_step(steps)  # the responses, or the generator if more steps remain
                started = budget.charge(started)
                if not isinstance(result, list):
                    return messages + await self._finish_replay(watcher, steps)
                messages += result
                size += sum(map(len, result))
                if watcher.has_output or budget.is_spent:
                    break
                continue

            if watcher.is_compacted(store):
                self._cancel_compacted(watcher, store)
                continue
            events, revision = watcher.take(store, limit - size)
            if watcher.needed:  # the bytes of a revision that does not fit into the rest of ``limit``
                self._postpone(watcher)
                break
            prev_kv_from = watcher.prev_kv_from(store)
            if (events, prev_kv_from) != encoded_input:
                # Encode the events now, because compacted values may be evicted later.
                header = self._writer.header(revision)
                fields = encoder.encode(events, store, prev_kv_from)
                encoded_input = (events, prev_kv_from)
            for response in self._responses(watcher, fields, revision, header):
                messages.append(response)
                size += len(response)
        budget.charge(started)
        return messages

    async def _finish_replay(self, watcher: Watcher, steps: Steps[list[bytes]]) -> list[bytes]:
        """Run the remaining steps that read a watcher's history, and return its responses.

        A replay that needs more than a few steps waits for its turn, so only one long one runs at a time.
        """
        budget = self._service.world.budget
        self._replaying = watcher
        with closing(steps):
            responses = await budget.run(_first_steps(steps))
            if responses is None:
                async with self._service.long_read:
                    responses = await budget.run(steps)
        self._replaying = None
        return responses

    def _postpone(self, watcher: Watcher) -> None:
        """Make a watcher the next one, with a reservation for the revision that did not fit."""
        if watcher.lagging:
            self._hub.remove_watcher(watcher)
        if watcher.needed <= RESPONSE_BYTES_MAX:
            self._ready[watcher.id] = watcher
            self._ready.move_to_end(watcher.id, last=False)
            return
        self._drop(watcher.id)
        reason = _TOO_LARGE.format(revision=watcher.next_revision, limit=RESPONSE_BYTES_MAX)
        response = rpc.WatchResponse(watch_id=watcher.id, canceled=True, cancel_reason=reason)
        self._queue_control(self._hub.store().revision, response)

    def _cancel_compacted(self, watcher: Watcher, store: Store) -> None:
        """Cancel a watcher because events that it needs were compacted."""
        self._drop(watcher.id)
        self._compacted[watcher.id] = None
        response = rpc.WatchResponse(watch_id=watcher.id, canceled=True, compact_revision=store.compacted)
        self._queue_control(0, response)

    def _read_history(self, watcher: Watcher, begin: int, limit: int, machine: Machine) -> Steps[list[bytes]]:
        """Serialize a batch of history from revision ``begin``, in several steps if it is large.

        Nothing is sent before the last step, so this can restart if a snapshot replaces the state machine.
        """
        if not self._is_active(watcher):
            return []
        store = machine.store
        watcher.read_from(begin)
        if watcher.is_compacted(store):
            self._cancel_compacted(watcher, store)
            return []
        pinned = max(begin - 1, store.intact_from)  # the previous values are those of the preceding revision
        store.pin(pinned)
        try:
            events, revision = yield from watcher.read(store, limit, RESPONSE_BYTES_MAX)
            if not self._is_active(watcher):  # cancelled in the meantime
                return []
            if watcher.needed:
                self._postpone(watcher)
                return []
            if not watcher.lagging:
                self._hub.add_watcher(self, watcher)
            if not events:
                return self._responses(watcher, [], revision, self._writer.header(revision))
            responses = yield from self._encode_history(watcher, events, store, revision)
            # Entries were applied between the steps, so the batch may extend past a revocation.
            if not (self._is_active(watcher) and self._still_allowed(watcher)):
                return []
            self._count_sent(watcher, len(events))
            return responses
        finally:
            store.unpin(pinned)

    def _encode_history(
        self, watcher: Watcher, events: list[Event], store: Store, revision: int
    ) -> Steps[list[bytes]]:
        """Like ``_responses``, but in steps and with only one copy of the events in memory."""
        head = self._writer.header(revision) + watcher.id_field
        pace = Pace()
        fragments: list[bytes] = []
        response = BytesIO()
        response.write(head)
        for event in events:
            (field,) = self._service.encoder.encode([event], store, watcher.prev_kv_from(store))
            size = response.tell() - len(head)
            if watcher.fragment and size and size + len(field) > self._service.fragment_bytes:
                fragments.append(head + _FRAGMENT + response.getvalue()[len(head) :])
                response.truncate(response.seek(len(head)))
            response.write(field)
            if pace.add(size=len(field)):
                yield
        return [*fragments, response.getvalue()]

    def _count_sent(self, watcher: Watcher, events: int) -> None:
        """Record a response with this many events, and requeue the watcher if it has more."""
        if watcher.has_output:
            self._ready[watcher.id] = watcher
        if events:
            watcher.quiet = False
            self._hub.events_sent += events

    def _is_active(self, watcher: Watcher) -> bool:
        """Return whether this watcher is still active. Its ID may have been reused."""
        return self._watchers.get(watcher.id) is watcher

    def _responses(self, watcher: Watcher, fields: list[bytes], revision: int, header: bytes) -> list[bytes]:
        """Return the responses for encoded events, or for progress; requeue the watcher if it has more."""
        progress = not fields and watcher.progress_due and not watcher.lagging
        if progress:
            watcher.progress_due = False
        self._count_sent(watcher, len(fields))
        head = header + watcher.id_field
        if not fields:
            return [head] if progress and watcher.accepts_progress(revision) else []
        if watcher.fragment:
            return _fragments(head, fields, self._service.fragment_bytes)
        return [b"".join((head, *fields))]


def _watch_id_of(response: bytes) -> int:
    """Return the ID in a response that starts with the header and ``Watcher.id_field``."""
    header_size, position = decode_varint(response, 1)
    position += header_size
    if not response.startswith(_WATCH_ID, position):
        return 0
    watch_id, _ = decode_varint(response, position + 1)
    return watch_id - (1 << 64) if watch_id >> 63 else watch_id


def _first_steps(steps: Steps[list[bytes]]) -> Steps[list[bytes] | None]:
    """Run at most ``_SHORT_STEPS`` steps. Return their result, or None if more remain."""
    for _ in range(_SHORT_STEPS):
        try:
            next(steps)
        except StopIteration as end:
            result: list[bytes] = end.value
            return result
        yield
    return None


def _fragments(head: bytes, fields: list[bytes], limit: int) -> list[bytes]:
    """Split events into responses of about ``limit`` bytes. All but the last are marked as fragments."""
    pieces: list[list[bytes]] = [[]]
    size = 0
    for field in fields:
        if size and size + len(field) > limit:
            pieces.append([])
            size = 0
        pieces[-1].append(field)
        size += len(field)
    return [head + _FRAGMENT + b"".join(piece) for piece in pieces[:-1]] + [head + b"".join(pieces[-1])]


def _as_reason(error: RpcError) -> str:
    """Format an error as etcd does for a cancel reason, in grpc-go's error syntax."""
    words = error.code.name.split("_")
    return f"rpc error: code = {''.join(word.capitalize() for word in words)} desc = {error.message}"
