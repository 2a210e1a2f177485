"""The public client's watches and views, for the workload ``watchers``.

A stream is read only in some steps, so between them it falls behind, loses its connection, and is compacted.
Reads are often cancelled, which must lose nothing. Each result is checked immediately. A stream that has
something to deliver may take as long as the faults last, and then a bounded time.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager
from enum import StrEnum
from functools import partial
from typing import Any, Final

from tercet.core.errors import TercetError
from tercet.core.rpc_errors import RpcError, Status
from tercet.core.wire.proto.rpc_pb2 import ResponseHeader
from tercet.net.client.keys.values import Event
from tercet.net.client.keys.watch import next_revision_of
from tercet.net.client.rpc.connection import KeepaliveParams
from tercet.net.client.rpc.errors import ClusterRestored, Compacted, Unreachable, WatchCancelled
from tercet.net.client.rpc.prefix import prefix_end
from tercet.net.common.tasks import in_background
from tercet.sim.common.objects import ObjectId

from ...accepted_errors import is_inconclusive
from ...clients.faulty_proxy import AFTER_REQUEST, BEFORE_REQUEST, CallFault, EndpointFault
from ..base import Anomaly, Indeterminate, about
from ..kv_model import KvModel
from .model import as_type_of
from .session import Session

#: With the default timeouts, a client notices a half-open connection only after a run has ended.
KEEPALIVE: Final = KeepaliveParams(dial=0.5, ping_after=0.4, ping_timeout=0.4, wait_for_settings=True)
_STREAMS_MAX: Final = 3
_HEALED_SECONDS: Final = 10.0  # for a stream to catch up, after all faults have healed
_OUTDATED_ENDPOINTS_SECONDS: Final = 2.5  # the same, if the client does not know the current members
_BRIEF_READ_SECONDS: Final = (0.0005, 0.002, 0.02, 0.101, 0.103, 0.15)  # a watch reconnects after 0.1 s
_OPENING_FAULTS: Final = (*AFTER_REQUEST, *BEFORE_REQUEST, CallFault.STALL)
_FAR_AHEAD: Final = 1_000_000_000  # revisions


class _RestoreEvidence(StrEnum):
    """How a watch can tell that its cluster was restored from a backup. The values appear in anomalies."""

    LOWER_REVISION = "a lower revision"  # the cluster is far behind the revision at which the watch starts
    OTHER_CLUSTER_ID = "another cluster ID"  # after a reconnection
    OTHER_EVENT = "another event"  # after a reconnection, an event that it has delivered has another value


class _Stream(ABC):
    """A watch or a view of one key or prefix, and its position in the model."""

    def __init__(self, session: Session, keys: KvModel, key: bytes, *, is_prefix: bool) -> None:
        self.feature = session.feature  # checks the results
        self.keys = keys  # the model
        self.key = key  # the key or the prefix that the stream follows
        self.is_prefix = is_prefix  # whether ``key`` is a prefix
        # The client gets ``key`` as ``str`` or as ``bytes``, and must return its results in the same type.
        self.argument = as_type_of(self.feature.rng.choice(("", b"")), key)
        self.id = ObjectId.watch("", key, prefix_end(key) if is_prefix else b"")  # names it in anomalies
        self.is_open = False  # it has been established, and must now reconnect without a limit
        self.has_ended = False  # it has raised a legal error, and is no longer read

    def covers(self, key: bytes) -> bool:
        """Return whether changes of the key belong to the stream."""
        return key.startswith(self.key) if self.is_prefix else key == self.key

    @property
    def covered_key(self) -> bytes:
        """A key that the stream covers."""
        return self.key + b"a" if self.is_prefix else self.key

    @property
    @abstractmethod
    def is_behind(self) -> bool:
        """Whether the stream must deliver more."""

    def describe_lag(self) -> str:
        """Say what a stream that is behind has not delivered."""
        return f"{self} has not caught up"

    @abstractmethod
    async def _receive(self) -> None:
        """Wait for the next item, and check it."""

    async def close(self) -> None:  # noqa: B027 (a view holds nothing between two reads)
        """Release the stream."""

    async def receive(self) -> None:
        """Wait for the next item or error, and check it."""
        await self._run_checking_errors(self._receive)

    async def _run_checking_errors(self, step: Callable[[], Awaitable[object]]) -> None:
        """Run a step of the stream. An error ends the stream, and must be one that the client may raise."""
        try:
            with about(self.id):
                await step()
            self.is_open = True
        except TercetError as error:
            text = f"{self} raised {error!r}, instead of continuing"
            self.feature.check(self._may_raise(error), text, objects=[self.id])
            self.has_ended = True

    def _may_raise(self, error: TercetError) -> bool:
        """Return whether the client may give up with this error, instead of reconnecting."""
        if isinstance(error, Unreachable):  # only the first attempt to connect has a timeout
            return not self.is_open
        if isinstance(error, WatchCancelled):  # a member may reject several new tokens in a row
            return "code = Unavailable" not in str(error)
        return isinstance(error, RpcError) and error.code != Status.UNAVAILABLE and is_inconclusive(error)


class _Watch(_Stream):
    """A ``WatchStream`` that starts after the revision ``since``, or at the current one if that is None."""

    def __init__(
        self, session: Session, keys: KvModel, key: bytes, *, is_prefix: bool, since: int | None
    ) -> None:
        super().__init__(session, keys, key, is_prefix=is_prefix)
        if is_prefix:
            self.stream = session.db.watch(prefix=self.argument, since=since)  # under test
        else:
            self.stream = session.db.watch(self.argument, since=since)
        self.since = keys.revision if since is None else since  # it must deliver all later events
        self.received: list[Event[Any]] = []  # so far
        # Without ``since``, the watch starts at its member's revision, which may lag behind the model's.
        self._may_start_earlier = since is None

    def __str__(self) -> str:
        return f"the watch of {self.key.decode(errors='backslashreplace')!r} since {self.since}"

    def _expected(self) -> list[Event[Any]]:
        """Return all events that the watch must deliver, as ``str`` or ``bytes`` like its argument."""
        events = []
        for revision, key, row in self.keys.events(self.keys.prefix, self.keys.end, self.since + 1):
            if self.covers(key):
                value = None if row is None else as_type_of(self.argument, row.value)
                is_created = row is not None and row.version == 1
                events.append(Event(as_type_of(self.argument, key), value, revision, is_created))
        return events

    @property
    def is_behind(self) -> bool:
        return len(self.received) < len(self._expected())

    def describe_lag(self) -> str:
        if not self.is_behind:  # the last event has arrived in this very step
            return super().describe_lag()
        missing = self._expected()[len(self.received)]
        return f"the event of revision {missing.revision} is still missing from {self}"

    async def open(self) -> None:
        """Establish the watch, as ``async with`` does."""
        await self._run_checking_errors(self.stream.__aenter__)

    async def close(self) -> None:
        await self.stream.__aexit__(None, None, None)

    async def _receive(self) -> None:
        """Wait for the next event, and check that it is the first one that the watch has not delivered."""
        event = await anext(aiter(self.stream))
        if self._may_start_earlier and not self.received:  # the first event shows where it has started
            self.since = min(self.since, event.revision - 1)
        undelivered = self._expected()[len(self.received) :]
        expected = undelivered[0] if undelivered else None
        self.feature.check_equal(f"event {len(self.received)} of {self}", event, expected)
        self.received.append(event)

    def _may_raise(self, error: TercetError) -> bool:
        """Also allow ``Compacted``, if the compaction can include an event that is not delivered yet."""
        # ``ClusterRestored`` is a subclass of ``Compacted``, but no compaction justifies it.
        if not isinstance(error, Compacted) or isinstance(error, ClusterRestored):
            return super()._may_raise(error)
        if self._may_start_earlier and not self.received:
            return True  # the revision at which the watch has started is unknown
        delivered_up_to = self.received[-1].revision if self.received else self.since
        first_needed_revision = delivered_up_to + 1
        # A watch can still start at the compaction revision itself.
        return first_needed_revision < error.compact_revision


class _View(_Stream):
    """An ``Observer`` of ``Client.views``."""

    def __init__(self, session: Session, keys: KvModel, prefix: bytes) -> None:
        super().__init__(session, keys, prefix, is_prefix=True)
        self._observer = session.db.views(prefix=self.argument)  # under test
        self._last_state: dict[Any, Any] | None = None  # None until it has yielded a state

    def __str__(self) -> str:
        return f"the view of {self.key.decode(errors='backslashreplace')!r}"

    def _expected(self) -> dict[Any, Any]:
        return {
            as_type_of(self.argument, key): as_type_of(self.argument, row.value)
            for key, row in self.keys.rows.items()
            if self.covers(key)
        }

    @property
    def is_behind(self) -> bool:
        return self._last_state != self._expected()

    async def _receive(self) -> None:
        view = await anext(aiter(self._observer))
        self.feature.check(view != self._last_state, f"{self} yielded the same state twice")
        self.feature.check_equal(str(self), view, self._expected())
        self._last_state = view


class Streams:
    """The open watches and views of an iteration. No key changes while one of these methods runs.

    Args:
        put: Puts a key, and returns the revision.
    """

    def __init__(self, session: Session, keys: KvModel, put: Callable[[bytes], Awaitable[int]]) -> None:
        self._session = session  # has the client under test
        self._feature = session.feature  # checks the results
        self._rng = session.feature.rng  # draws the steps
        self._proxy = session.proxy  # injects the faults
        self._keys = keys  # the model
        self._put = put  # changes it
        self._streams: list[_Stream] = []  # oldest first

    async def open(self, key: bytes) -> None:
        """Start a view or a watch of a key or a prefix. If too many streams are open, close the oldest."""
        if len(self._streams) == _STREAMS_MAX:
            await self._streams.pop(0).close()
        if self._rng.random() < 0.4:
            view = _View(self._session, self._keys, key)
            self._streams.append(view)
            await self._catch_up(view)
        else:
            await self._open_watch(key)

    async def _open_watch(self, key: bytes) -> None:
        """Start a watch: either now, or at or just before one of the last three revisions of the model."""
        rng = self._rng
        since = None
        if self._keys.revisions and rng.random() < 0.6:
            recent_revision = rng.choice(self._keys.revisions[-3:])
            since = recent_revision - rng.randint(0, 1)
        is_prefix = key == self._keys.prefix or rng.random() < 0.7
        watch = _Watch(self._session, self._keys, key, is_prefix=is_prefix, since=since)
        self._streams.append(watch)
        # A watch with ``since`` can wait until its first read establishes it. One without ``since`` would
        # miss the changes until then.
        if since is None or rng.random() < 0.5:
            await watch.open()

    async def close(self) -> None:
        """Release all streams."""
        for stream in self._streams:
            await stream.close()

    def _random_live_stream(self) -> _Stream | None:
        alive = [stream for stream in self._streams if not stream.has_ended]
        return self._rng.choice(alive) if alive else None

    async def read_briefly(self) -> None:
        """Read a stream for a moment, and cancel the read."""
        stream = self._random_live_stream()
        if stream is not None:
            await self._read_briefly(stream)

    async def _read_briefly(self, stream: _Stream) -> None:
        with self._feature.clock.timeout(self._rng.choice(_BRIEF_READ_SECONDS)):
            while not stream.has_ended:
                await stream.receive()

    async def follow(self) -> None:
        """Change a key of a stream that is up to date, and require that it delivers the change."""
        stream = self._random_live_stream()
        if stream is None:
            return
        await self._catch_up(stream)
        if self._rng.random() < 0.4:
            await self._read_briefly(stream)
        await self._put(stream.covered_key)
        await self._catch_up(stream)

    async def resume(self) -> None:
        """Break the connections of the streams, and require that one stream delivers what it has missed."""
        stream = self._random_live_stream()
        if stream is None:
            return
        await self._break_streams_and_change_key(stream)
        if self._rng.random() < 0.4:
            await self._read_briefly(stream)
        await self._catch_up_despite_faults(stream)

    async def _break_streams_and_change_key(self, stream: _Stream) -> None:
        """Break all streams, and then change a key of this one, which may or may not be up to date."""
        rng = self._rng
        if rng.random() < 0.6:
            await self._catch_up(stream)
        if rng.random() < 0.3:
            await self._put(stream.covered_key)
        self._break_streams()
        revision = await self._put(stream.covered_key)
        if rng.random() < 0.3:  # a watch must survive this if it has delivered all earlier revisions
            await self._feature.compact(revision)

    async def _catch_up_despite_faults(self, stream: _Stream) -> None:
        """Require that a broken stream catches up, although its next request or its endpoint may fail."""
        rng = self._rng
        fault_count = rng.choice((0, 0, 1))
        faults = rng.sample(_OPENING_FAULTS, fault_count)
        with self._proxy.failing_calls(("Watch", "Range"), faults):
            if rng.random() < 0.25 and len(self._session.rpc.endpoints) > 1:
                await self._catch_up_on_another_endpoint(stream)
            else:
                await self._catch_up(stream)

    def _break_streams(self) -> None:
        """Close the client's connections, end their calls, or make them half-open."""
        close = self._proxy.close_connections
        end_calls = self._proxy.end_streams
        inject_fault = self._rng.choice((close, close, end_calls, end_calls, self._proxy.stall_connections))
        inject_fault()

    async def _catch_up_on_another_endpoint(self, stream: _Stream) -> None:
        fault = self._rng.choice(list(EndpointFault))
        with self._proxy.failing_endpoint(fault, self._proxy.current_endpoint):
            await self._catch_up(stream)

    async def catch_up(self) -> None:
        """Require that every stream delivers the rest."""
        for stream in self._streams:
            await self._catch_up(stream)

    async def _catch_up(self, stream: _Stream) -> None:
        async with self._requiring_progress(stream, stream.describe_lag):
            while stream.is_behind and not stream.has_ended:
                await stream.receive()

    def _requiring_progress(
        self, stream: _Stream, describe_lag: Callable[[], str]
    ) -> AbstractAsyncContextManager[None]:
        """Return a scope that raises ``Anomaly`` if its body still waits long after healing."""
        return in_background(partial(self._report_stall, stream, describe_lag))

    async def _report_stall(self, stream: _Stream, describe_lag: Callable[[], str]) -> None:
        """Raise ``Anomaly`` some time after healing. The caller cancels this once the stream has caught up.

        Raises:
            Indeterminate: The cluster has other members by then, which the client may not know.
        """
        feature = self._feature
        await feature.context.stop.wait()  # until all faults have healed
        endpoints_at_healing = feature.context.endpoints
        if set(endpoints_at_healing) != set(self._session.rpc.endpoints):
            # The stream may still catch up through a remaining member, but it cannot be required to.
            await feature.clock.sleep(_OUTDATED_ENDPOINTS_SECONDS)
            raise Indeterminate("the members have changed")
        await feature.clock.sleep(_HEALED_SECONDS * feature.timeout_scale)
        if feature.context.endpoints != endpoints_at_healing:
            raise Indeterminate("the members have changed")
        text = f"{describe_lag()}, {_HEALED_SECONDS:g} s after all faults had healed"
        raise Anomaly(text, violates="progress", objects=[stream.id])

    # -- single watches ---------------------------------------------------------------------------

    async def check_idle_progress(self) -> None:
        """Require that an idle watch moves past the changes of other keys, which may be compacted."""
        is_real_cluster = self._feature.timeout_scale > 1
        if is_real_cluster:  # it may be an old release of etcd, which sends progress only every 10 minutes
            return
        watch = self._add_watch_of_key(self._keys.key("idle"), since=None)
        await watch.open()
        revision = await self._put(self._keys.key("a"))
        async with self._requiring_progress(watch, lambda: f"{watch} has not passed revision {revision}"):
            while next_revision_of(watch.stream) <= revision and not watch.has_ended:
                # The watch handles progress notifications only during a read. No event ends that read, so
                # cancel it periodically to look at the watch's position.
                with self._feature.clock.timeout(0.6):
                    await watch.receive()

    async def check_restore(self) -> None:
        """Show a new watch random evidence of a restored cluster, and check that it raises an error."""
        key = self._keys.key("restored")
        revision = await self._put(key)
        evidence = self._rng.choice(list(_RestoreEvidence))
        if evidence is _RestoreEvidence.LOWER_REVISION:
            watch = self._add_watch_of_key(key, since=revision + _FAR_AHEAD)
        else:
            watch = self._add_watch_of_key(key, since=revision - 1)
            await self._catch_up(watch)
            if watch.has_ended:
                return
            # Make the watch reconnect, let the proxy change its responses, and give it a new event to read.
            self._proxy.close_connections()
            self._proxy.replacement = await self._replacement_for(evidence, key)
            await self._put(key)
        await self._check_restore_is_noticed(watch, evidence)

    def _add_watch_of_key(self, key: bytes, since: int | None) -> _Watch:
        watch = _Watch(self._session, self._keys, key, is_prefix=False, since=since)
        self._streams.append(watch)
        return watch

    async def _check_restore_is_noticed(self, watch: _Watch, evidence: _RestoreEvidence) -> None:
        """Read a watch that has been shown ``evidence``. It must raise ``ClusterRestored``, repeatedly.

        Faults may make it raise another error instead, but it must not deliver an event.
        """
        feature = self._feature
        watch.has_ended = True  # keeps the other steps from reading it
        watch_calls_before = self._proxy.calls["Watch"]
        read = partial(anext, watch.stream)
        text = f"{watch} has not noticed {evidence}"
        try:
            async with self._requiring_progress(watch, lambda: text):
                outcome = await feature.attempt("restored", read)
        finally:
            self._proxy.replacement = None

        if isinstance(outcome, ClusterRestored):
            second_outcome = await feature.attempt("restored", read)
            raises_again = isinstance(second_outcome, ClusterRestored)
            feature.check(raises_again, f"{watch} continued with {second_outcome!r}", objects=[watch.id])
            return
        # If several streams have reconnected, the response that the proxy has changed may be another's.
        has_only_this_watch_reconnected = self._proxy.calls["Watch"] == watch_calls_before + 1
        if self._proxy.replaced and has_only_this_watch_reconnected:
            feature.check(isinstance(outcome, TercetError), text, objects=[watch.id])

    async def _replacement_for(self, evidence: _RestoreEvidence, key: bytes) -> tuple[bytes, bytes]:
        """Return bytes that occur in the responses of a watch of ``key``, and what the proxy sends instead.

        The proxy requires both to have the same length, so this changes only the case of letters or one bit.
        """
        if evidence is _RestoreEvidence.OTHER_EVENT:
            value = self._keys.rows[key].value
            return value, value.swapcase()
        response = await self._feature.expect_ok("witness", partial(self._feature.client.get, key))
        cluster_id = response.header.cluster_id
        return _encoded_cluster_id(cluster_id), _encoded_cluster_id(cluster_id ^ 1)


def _encoded_cluster_id(cluster_id: int) -> bytes:
    return ResponseHeader(cluster_id=cluster_id).SerializeToString()
