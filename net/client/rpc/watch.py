"""A watch that resumes after a lost stream and delivers each event exactly once, in revision order.

The resume revision is known once the server has created the watch, so a watch without a start revision misses
nothing either. Events and progress notifications advance it; nothing lowers it. A batch never ends in the
middle of a revision.

After a restore from a backup, the same revisions name other changes. A watch ends when its client moves to
another incarnation. With etcd or a proxy, which report none, three checks detect a restore:

1. A response carries another cluster ID. A client that stays with its cluster raises ``ClusterMismatch``
   before that, unless a proxy has switched clusters behind its connection.
2. The member is below a revision that the watch has reached, and a linearizable read confirms it. A member
   that only lags returns a revision that is high enough.
3. A new stream starts at the last delivered event instead of the resume revision. It must repeat that event,
   and no other one below the resume revision. This also works when the restored cluster has overtaken the old
   revision, but only for revisions that are not compacted.
"""

from __future__ import annotations

import re
from bisect import bisect_left
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from math import inf
from operator import attrgetter
from typing import Final, NamedTuple, NoReturn

from tercet.core.errors import TercetError
from tercet.core.rpc_errors import RpcError
from tercet.core.wire.proto import kv_pb2
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.connections.backoff import Backoff

from .channel import Call, GrpcChannel
from .errors import ClusterMismatch, ClusterRestored, Compacted, ConnectionLost, NotProcessed, WatchCancelled
from .protocols import Caller
from .values import Event, KeyValue, WatchBatch, event_of, key_value_of

PATH = "/etcdserverpb.Watch/Watch"
RETRY_SECONDS = 0.1
#: An idle watch with ``track_progress`` requests a progress notification at this interval, and also after
#: the checks of its member, which need no reader.
PROGRESS_SECONDS: Final = 5.0  # Fixed: a late notification ends no watch.
#: The start of the reason with which a member rejects a watch if it has no quorum to check the token.
_UNAVAILABLE: Final = "rpc error: code = Unavailable "
_PROGRESS_REQUEST: Final = rpc.WatchRequest(progress_request=rpc.WatchProgressRequest()).SerializeToString()
_RENEWALS_MAX = 5  # token renewals before an auth error is raised
_REVISION_OF: Final = attrgetter("kv.mod_revision")


class MessageBatch(NamedTuple):
    """A ``WatchBatch`` with protobuf events, for a caller that converts them to a type of its own."""

    revision: int
    events: Sequence[kv_pb2.Event]


def orders_requested_progress(version: str) -> bool:
    """Return whether a server of this version sends a requested progress notification after earlier events.

    Older releases of etcd can send it ahead of them (etcd issue 15220 and its follow-ups), and a watch that
    resumed from it would skip these events. Periodic notifications are ordered in every version.
    """
    numbers = re.match(r"(\d{1,9})\.(\d{1,9})\.(\d{1,9})", version)
    if numbers is None:
        return False
    release = tuple(map(int, numbers.groups()))
    return release >= (3, 5, 13) or (3, 4, 31) <= release < (3, 5, 0)


def _request_ordered_progress(status_call: Call | None, call: Call) -> None:
    """Request progress on ``call`` if its member's version passes ``orders_requested_progress``."""
    if status_call is None or not status_call.messages:
        return
    if orders_requested_progress(rpc.StatusResponse.FromString(status_call.messages[0]).version):
        call.send(_PROGRESS_REQUEST)


def _lacks_quorum(response: rpc.WatchResponse) -> bool:
    return response.cancel_reason.startswith(_UNAVAILABLE)


class Watch:
    """One watch on its own stream; a context manager and an iterator over ``WatchBatch``.

    ``next_revision`` is the resume revision: every earlier event has been delivered. One task at a time may
    call ``receive``. See ``RpcClient.watch`` for the arguments.
    """

    def __init__(
        self,
        client: Caller,
        key: bytes,
        range_end: bytes,
        start_revision: int,
        *,
        prev_kv: bool,
        progress_notify: bool,
        track_progress: bool,
        seen_revision: int,
        resume: bool,
    ) -> None:
        """Set the resume revision. No stream is opened before ``async with`` or the first ``receive``."""
        self._client = client
        self._key = key
        self._range_end = range_end
        self._prev_kv = prev_kv
        self._progress_notify = progress_notify or track_progress
        self._track_progress = track_progress
        self._resume = resume
        self.next_revision = start_revision  # 0: from now on
        self.reconnects = 0
        self._backoff = Backoff(client.world)
        # The incarnation that the watch has seen.
        self._restores: int | None = None  # those of the client at the first stream
        self._cluster_id = 0  # 0: not known
        self._seen_revision = seen_revision  # the cluster has reached this revision
        self._replay_from = start_revision  # the start revision of a new stream
        self._last_events: tuple[Event, ...] = ()  # those delivered at ``_replay_from``
        self._restore_evidence = ""  # empty until a restore is detected
        # The current stream.
        self._connection: GrpcChannel
        self._call: Call | None = None
        self._status_call: Call | None = None  # for the member's version
        self._revision_call: Call | None = None  # a linearizable read, while the member seems to lag
        self._fragments: list[kv_pb2.Event] = []
        # The delivered puts that a new stream has yet to repeat (check 3); None: that replay is over.
        self._puts_to_replay: set[KeyValue[bytes]] | None = None
        self._next_progress_request_at = inf  # on the monotonic clock; inf: never

    async def __aenter__(self) -> Watch:
        """Create the watch. Raises the errors of ``receive``; then, or if cancelled, no stream stays open."""
        try:
            await self._open()
        except BaseException:
            self.close_stream()
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        self.close_stream()

    def __del__(self) -> None:
        """End a watch that was iterated without ``async with``, at its next message."""
        if self._call is not None:
            self._call.abandoned = True

    def __aiter__(self) -> Watch:
        return self

    async def __anext__(self) -> WatchBatch:
        return await self.receive()

    async def receive(self) -> WatchBatch:
        """Return the next batch, without a time limit. A cancelled call loses no batch.

        Raises:
            ClusterMismatch: The endpoints now belong to another cluster.
            ClusterRestored: The cluster has another incarnation than the watch has seen; the watch is over.
            Compacted: Undelivered revisions were compacted; the watch is over.
            WatchCancelled: The server ended the watch permanently.
            ConnectionLost: The stream ended; only without ``resume``.
        """
        revision, messages = await self.receive_messages()
        return WatchBatch(revision, tuple(map(event_of, messages)))

    async def receive_messages(self) -> MessageBatch:
        """Like ``receive``, but do not convert the events."""
        while True:
            if self._call is None:
                await self._open()
                continue
            response = await self._next_response(self._call)
            # ``_open`` renews an expired token, and moves to a member that may have a quorum.
            if response is None or _lacks_quorum(response) or self._is_cancelled_for_token(response):
                await self._reconnect()
                continue
            batch = self._read(response)
            if batch is not None:
                return batch

    async def _next_response(self, call: Call) -> rpc.WatchResponse | None:
        """Return the stream's next response, or None if the stream has ended or failed."""
        try:
            message = await self._next_message(call)
        except ClusterRestored:
            raise
        except TercetError:
            return None
        return None if message is None else rpc.WatchResponse.FromString(message)

    def _is_cancelled_for_token(self, response: rpc.WatchResponse) -> bool:
        """Return whether the server has cancelled the watch for a reason that a new token can fix."""
        return response.canceled and self._client.lacks_token(response.cancel_reason)

    async def request_progress(self) -> None:
        """Request a progress notification, a batch without events; see ``orders_requested_progress``."""
        if self._call is not None:
            self._call.send(_PROGRESS_REQUEST)

    async def _next_message(self, call: Call) -> bytes | None:
        """Return the stream's next message, or None at its end. Request progress while it is idle.

        If ``_on_created`` has started a linearizable read, first wait for that, so that no message of a
        restored cluster is delivered.
        """
        if self._revision_call is not None:
            await self._check_revision(self._revision_call)
        clock = self._client.world.clock
        while not call.messages and self._next_progress_request_at < inf:
            with clock.timeout(self._next_progress_request_at - clock.monotonic()) as idle:
                message = await call.receive()
            self._next_progress_request_at = clock.monotonic() + PROGRESS_SECONDS
            if not idle.cancelled_caught:
                return message
            _request_ordered_progress(self._status_call, call)
        return await call.receive()

    async def _reconnect(self) -> None:
        """Close the stream and pause before reconnecting.

        The next stream uses the next endpoint. Without ``resume``, raise ``ConnectionLost`` instead of
        pausing.
        """
        if self._call is not None:
            self.close_stream()
            self._client.connector.rotate_from(self._connection)
        if not self._resume:
            raise ConnectionLost("the stream of a watch ended")
        self.reconnects += 1
        await self._backoff.sleep()

    async def _open(self) -> None:
        """Create the watch on any endpoint that responds.

        Transient errors are retried without a limit, unless ``resume`` is false. If the first response makes
        the watch close its stream, this returns without one, and ``receive`` calls it again.
        """
        if self._restore_evidence:
            raise ClusterRestored(self._restore_evidence)
        needs_new_token = False
        renewals = 0
        while True:
            message: bytes | None = None  # stays None after an error that another endpoint may not have
            try:
                if needs_new_token:
                    await self._client.renew_token()
                    needs_new_token = False
                message = await self._create()
            except RpcError as error:
                if not self._client.stream_may_reopen(error):
                    raise
            except (ClusterMismatch, ClusterRestored):
                raise
            except TercetError:
                pass
            response = None if message is None else rpc.WatchResponse.FromString(message)
            if response is None or _lacks_quorum(response):
                await self._reconnect()
                continue
            if self._client.lacks_token(response.cancel_reason) and renewals < _RENEWALS_MAX:
                needs_new_token = True
                renewals += 1
                self.close_stream()
                continue
            if not response.created and not response.canceled:  # no valid response to a create request
                self._raise_cancelled(response)
            self._read(response)
            return

    async def _create(self) -> bytes | None:
        """Return the first response on a new stream, or None if none arrived in time."""
        self._connection = await self._client.connection()
        if self._restores not in (None, self._client.restores):
            self._fail_restored("the client has moved to another incarnation")
        self._restores = self._client.restores
        window = self._client.connector.windows.of_watches(PATH)
        try:
            call = await window.start(self._connection, (("hasleader", "true"), *self._client.metadata))
        except NotProcessed:
            self._client.connector.rotate_from(
                self._connection
            )  # it is at its stream limit until other watches end
            raise
        window.keep_stream(call)
        window.leave()
        call.is_retryable = True
        self._call = call
        self._fragments.clear()
        # Expect only the puts again: some releases of etcd drop a deletion at the compaction revision (etcd
        # issue 19179).
        self._puts_to_replay = {event.kv for event in self._last_events if event.kind == "put"}
        request = rpc.WatchCreateRequest(
            key=self._key,
            range_end=self._range_end,
            start_revision=self._replay_from,
            prev_kv=self._prev_kv,
            progress_notify=self._progress_notify,
            fragment=True,
        )
        call.send(rpc.WatchRequest(create_request=request).SerializeToString())
        if self._track_progress:
            # Query the member's version. Without it, the watch requests no progress notifications.
            with suppress(NotProcessed):
                self._status_call = self._start_unary("/etcdserverpb.Maintenance/Status", b"")
                window.keep_stream(self._status_call)
        message = None
        with self._client.world.clock.timeout(self._client.request_timeout):
            message = await call.receive()
        return message

    def _start_unary(self, path: str, request: bytes) -> Call:
        """Send a request to the stream's member. The call outlives a cancelled ``receive``."""
        call = self._connection.start(path, self._client.metadata)
        call.is_retryable = True
        call.send(request, end=True)
        return call

    def _read(self, response: rpc.WatchResponse) -> MessageBatch | None:
        """Process a response. Return its batch, or None if it contains nothing for the caller."""
        self._check_cluster(response.header.cluster_id)
        if response.canceled:
            self._on_cancelled(response)
            return None
        if response.created:  # also reached from ``receive``, after a cancelled ``_open``
            self._on_created(response.header.revision)
            return None
        if response.fragment:
            self._fragments += response.events
            return None
        # A list keeps a Python object for each event, which costs more than an iteration over the field.
        received = [*self._fragments, *response.events] if self._fragments else response.events
        self._fragments = []
        return self._deliver(received, response.header.revision)

    def _on_cancelled(self, response: rpc.WatchResponse) -> None:
        """Raise the error of a cancelled watch, unless only delivered revisions were compacted.

        In that case, close the stream. The next one replays what remains of those revisions.
        """
        is_only_replay_compacted = self._replay_from < response.compact_revision <= self.next_revision
        if is_only_replay_compacted:
            self._replay_from = response.compact_revision
            self._last_events = ()
            self.close_stream()
        else:
            self._raise_cancelled(response)

    def _deliver(self, received: Sequence[kv_pb2.Event], header_revision: int) -> MessageBatch | None:
        """Return the batch for the events of a whole response, and advance the resume revision past it.

        A new stream repeats the last delivered events (check 3). They are checked and left out. A response
        without events is a progress notification. Return None if the response has nothing new.
        """
        # The stream has sent all events up to this revision.
        complete_through = received[-1].kv.mod_revision if received else header_revision
        replayed_count = bisect_left(received, self.next_revision, key=_REVISION_OF)
        self._check_replay(received[:replayed_count], complete_through)
        events = received[replayed_count:] if replayed_count else received
        is_only_replay = bool(received) and not events
        is_progress_of_lagging_member = not received and complete_through < self.next_revision - 1
        if is_only_replay or is_progress_of_lagging_member:
            return None
        if events:
            self._replay_from = complete_through
            last_revision_start = bisect_left(events, complete_through, key=_REVISION_OF)
            self._last_events = tuple(map(event_of, events[last_revision_start:]))
        self.next_revision = max(self.next_revision, complete_through + 1)
        self._seen_revision = max(self._seen_revision, complete_through)
        return MessageBatch(header_revision, events)

    def _on_created(self, revision: int) -> None:
        """Handle the creation of the watch on a member that is at ``revision``.

        A watch without a start revision starts after it. If the member is below a revision that the watch has
        seen, start check 2.
        """
        self._backoff.reset()
        if not self.next_revision:
            self.next_revision = self._replay_from = revision + 1
        if self._track_progress and self._call is not None:
            self._call.on_checked = partial(_request_ordered_progress, self._status_call)
            self._next_progress_request_at = self._client.world.clock.monotonic() + PROGRESS_SECONDS
        if revision >= self._seen_revision:
            # A revision counts as seen only if the member has it and the watch has no more events to
            # deliver for it.
            passed_revision = min(revision, self.next_revision - 1)
            self._seen_revision = max(self._seen_revision, passed_revision)
            return
        # The member either lags or was restored. A linearizable read tells which; see ``_check_revision``.
        request = rpc.RangeRequest(key=self._key or b"\0", count_only=True)
        try:
            self._revision_call = self._start_unary("/etcdserverpb.KV/Range", request.SerializeToString())
        except NotProcessed:
            self.close_stream()
            self._client.connector.rotate_from(self._connection)

    def _check_cluster(self, cluster_id: int) -> None:
        """Detect a restore from a changed cluster ID (check 1). etcd's gRPC proxy may send the ID 0."""
        self._cluster_id = self._cluster_id or cluster_id
        if cluster_id not in (0, self._cluster_id):
            self._fail_restored(f"the cluster ID changed from {self._cluster_id:x} to {cluster_id:x}")

    async def _check_revision(self, call: Call) -> None:
        """Detect a restore from the revision of the linearizable read ``call`` (check 2). Raise its error."""
        message = await call.receive()
        if message is None:
            raise ConnectionLost("a read ended without a response")
        self._revision_call = None
        revision = rpc.RangeResponse.FromString(message).header.revision
        if revision < self._seen_revision:
            self._fail_restored(f"the revision went back from {self._seen_revision} to {revision}")

    def _check_replay(self, events: Sequence[kv_pb2.Event], complete_through: int) -> None:
        """Detect a restore from replayed events that differ from the delivered ones (check 3).

        The stream is complete up to the revision ``complete_through``, and ``events`` are those of its newest
        response that precede the resume revision.
        """
        if self._puts_to_replay is None:
            return
        replayed = {key_value_of(event.kv) for event in events}
        self._puts_to_replay -= replayed
        never_delivered = replayed - {event.kv for event in self._last_events}
        has_skipped_puts = bool(self._puts_to_replay) and complete_through >= self._replay_from
        if never_delivered or has_skipped_puts:
            self._fail_restored(f"the events before revision {self.next_revision} have changed")
        if complete_through >= self.next_revision - 1:
            self._puts_to_replay = None  # the stream has reached the resume revision

    def _fail_restored(self, evidence: str) -> NoReturn:
        """End the watch permanently with ``ClusterRestored``."""
        self.close_stream()
        self._restore_evidence = evidence
        raise ClusterRestored(evidence)

    def close_stream(self) -> None:
        """Cancel the watch's calls. If the watch is used again, it resumes on a new stream."""
        for call in (self._call, self._status_call, self._revision_call):
            if call is not None:
                call.cancel()
        self._call = self._status_call = self._revision_call = None
        self._next_progress_request_at = inf

    def _raise_cancelled(self, response: rpc.WatchResponse) -> None:
        self.close_stream()
        if response.compact_revision:
            raise Compacted(response.compact_revision)
        raise WatchCancelled(response.cancel_reason or "the server cancelled the watch")
