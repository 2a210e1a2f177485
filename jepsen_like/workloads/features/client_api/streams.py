"""The public client's watches and views, for the workload ``watchers``.

A stream is read only in some steps, so between them it falls behind, loses its connection, and is compacted.
Reads are often cancelled, which must lose nothing. Each result is checked immediately. A stream that has
something to deliver may take as long as the faults last, and then a bounded time.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final

from tercet.core.errors import TercetError
from tercet.core.rpc_errors import RpcError, Status
from tercet.core.wire.proto.rpc_pb2 import ResponseHeader
from tercet.net.client.rpc import ClusterRestored, Compacted, KeepaliveParams, Unreachable, WatchCancelled
from tercet.net.client.rpc.prefix import prefix_end
from tercet.net.client.values import Event
from tercet.net.client.watch import next_revision_of
from tercet.net.common.tasks import in_background
from tercet.sim.objects import ObjectId

from ...accepted_errors import is_inconclusive
from ...clients.faulty_proxy import AFTER_REQUEST, BEFORE_REQUEST, CallFault, EndpointFault
from ..base import Anomaly, Indeterminate, about
from ..kv_model import KvModel
from .model import as_type_of
from .session import Session

__all__ = ["KEEPALIVE", "Streams"]

#: With the default timeouts, a client notices a half-open connection only after a run has ended.
KEEPALIVE: Final = KeepaliveParams(dial=0.5, ping_after=0.4, ping_timeout=0.4, wait_for_settings=True)
_STREAMS_MAX: Final = 3
_HEALED_SECONDS: Final = 10.0  # for a stream to catch up, after all faults have healed
_BRIEF_READ_SECONDS: Final = (0.0005, 0.002, 0.02, 0.101, 0.103, 0.15)  # a watch reconnects after 0.1 s
_OPENING_FAULTS: Final = (*AFTER_REQUEST, *BEFORE_REQUEST, CallFault.STALL)
_FAR_AHEAD: Final = 1_000_000_000  # revisions


class _Stream(ABC):
    """A watch or a view of one key or prefix, and its position in the model."""

    def __init__(self, session: Session, keys: KvModel, key: bytes, *, is_prefix: bool) -> None:
        self.feature = session.feature  # checks the results
        self.keys = keys  # the model
        self.key = key  # or the prefix
        self.is_prefix = is_prefix  # whether ``key`` is one
        self.argument = as_type_of(self.feature.rng.choice(("", b"")), key)  # ``key`` as the client gets it
        self.id = ObjectId.watch("", key, prefix_end(key) if is_prefix else b"")  # also of a view
        self.is_open = False  # it has been established, and must now reconnect without a limit
        self.has_ended = False  # with an error that the client may raise

    def covers(self, key: bytes) -> bool:
        """Return whether changes of the key belong to the stream."""
        return key.startswith(self.key) if self.is_prefix else key == self.key

    @property
    def some_key(self) -> bytes:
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
        await self._checked(self._receive)

    async def _checked(self, step: Callable[[], Awaitable[object]]) -> None:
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
        if isinstance(error, Unreachable):
            return not self.is_open
        if isinstance(error, WatchCancelled):  # a member may reject several new tokens in a row
            return "code = Unavailable" not in str(error)
        return isinstance(error, RpcError) and error.code != Status.UNAVAILABLE and is_inconclusive(error)


class _Watch(_Stream):
    """A ``WatchStream``, which starts after the revision ``since``; None: now."""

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
        # A member that lags starts a watch without a revision earlier than the model.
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
        await self._checked(self.stream.__aenter__)

    async def close(self) -> None:
        await self.stream.__aexit__(None, None, None)

    async def _receive(self) -> None:
        event = await anext(aiter(self.stream))
        if self._may_start_earlier and not self.received:
            self.since = min(self.since, event.revision - 1)
        expected = self._expected()[len(self.received) :]
        self.feature.check_equal(f"event {len(self.received)} of {self}", event, next(iter(expected), None))
        self.received.append(event)

    def _may_raise(self, error: TercetError) -> bool:
        """Also allow ``Compacted``, if the compaction can include an event that is not delivered yet."""
        if not isinstance(error, Compacted) or isinstance(error, ClusterRestored):
            return super()._may_raise(error)
        # A watch can still start at the compaction revision itself.
        if self.received:
            return error.compact_revision > self.received[-1].revision + 1
        return self._may_start_earlier or error.compact_revision > self.since + 1


class _View(_Stream):
    """An ``Observer`` of ``Client.views``."""

    def __init__(self, session: Session, keys: KvModel, prefix: bytes) -> None:
        super().__init__(session, keys, prefix, is_prefix=True)
        self._observer = session.db.views(prefix=self.argument)  # under test
        self._last: dict[Any, Any] | None = None  # None: it has yielded nothing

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
        return self._last != self._expected()

    async def _receive(self) -> None:
        view = await anext(aiter(self._observer))
        self.feature.check(view != self._last, f"{self} yielded the same state twice")
        self.feature.check_equal(str(self), view, self._expected())
        self._last = view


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
        """Start a view or a watch of a key or a prefix."""
        rng = self._rng
        if len(self._streams) == _STREAMS_MAX:
            await self._streams.pop(0).close()
        if rng.random() < 0.4:
            self._streams.append(_View(self._session, self._keys, key))
            await self._catch_up(self._streams[-1])
            return
        since = None
        if self._keys.revisions and rng.random() < 0.6:
            since = rng.choice(self._keys.revisions[-3:]) - rng.randrange(2)
        is_prefix = key == self._keys.prefix or rng.random() < 0.7
        watch = _Watch(self._session, self._keys, key, is_prefix=is_prefix, since=since)
        self._streams.append(watch)
        if since is None or rng.random() < 0.5:  # otherwise the first read establishes it
            await watch.open()

    async def close(self) -> None:
        """Release all streams."""
        for stream in self._streams:
            await stream.close()

    def _some_stream(self) -> _Stream | None:
        alive = [stream for stream in self._streams if not stream.has_ended]
        return self._rng.choice(alive) if alive else None

    async def read_briefly(self) -> None:
        """Read a stream for a moment, and cancel the read."""
        stream = self._some_stream()
        if stream is not None:
            await self._read_briefly(stream)

    async def _read_briefly(self, stream: _Stream) -> None:
        with self._feature.clock.timeout(self._rng.choice(_BRIEF_READ_SECONDS)):
            while not stream.has_ended:
                await stream.receive()

    async def follow(self) -> None:
        """Change a key of a stream that is up to date, and require that it delivers the change."""
        stream = self._some_stream()
        if stream is None:
            return
        await self._catch_up(stream)
        if self._rng.random() < 0.4:
            await self._read_briefly(stream)
        await self._put(stream.some_key)
        await self._catch_up(stream)

    async def resume(self) -> None:
        """Break a stream, change its keys before and after that, and require that it catches up."""
        rng = self._rng
        stream = self._some_stream()
        if stream is None:
            return
        key = stream.some_key
        if rng.random() < 0.6:
            await self._catch_up(stream)
        if rng.random() < 0.3:
            await self._put(key)
        self._break_streams()
        revision = await self._put(key)
        if rng.random() < 0.3:  # the watch may have delivered everything before this revision, or not
            await self._feature.compact(revision)
        if rng.random() < 0.4:
            await self._read_briefly(stream)
        faults = rng.sample(_OPENING_FAULTS, rng.choice((0, 0, 1)))
        with self._proxy.failing_calls(("Watch", "Range"), faults):
            if rng.random() < 0.25 and len(self._session.rpc.endpoints) > 1:
                await self._catch_up_elsewhere(stream)
            else:
                await self._catch_up(stream)

    def _break_streams(self) -> None:
        proxy = self._proxy
        faults = [proxy.close_connections] * 2 + [proxy.end_streams] * 2 + [proxy.stall_connections]
        inject_fault = self._rng.choice(faults)
        inject_fault()

    async def _catch_up_elsewhere(self, stream: _Stream) -> None:
        with self._proxy.failing_endpoint(
            self._rng.choice(list(EndpointFault)), self._proxy.current_endpoint
        ):
            await self._catch_up(stream)

    async def catch_up(self) -> None:
        """Require that every stream delivers the rest."""
        for stream in self._streams:
            await self._catch_up(stream)

    async def _catch_up(self, stream: _Stream) -> None:
        async with in_background(partial(self._report_stall, stream, stream.describe_lag)):
            while stream.is_behind and not stream.has_ended:
                await stream.receive()

    async def _report_stall(self, stream: _Stream, describe: Callable[[], str]) -> None:
        """Raise ``Anomaly`` some time after healing. The caller cancels this once the stream has caught up.

        Raises:
            Indeterminate: The cluster has other members by then, which the client may not know.
        """
        feature = self._feature
        await feature.context.stop.wait()
        endpoints = feature.context.endpoints
        if set(endpoints) != set(self._session.rpc.endpoints):
            await feature.clock.sleep(_HEALED_SECONDS / 4)
            raise Indeterminate("the members have changed")
        await feature.clock.sleep(_HEALED_SECONDS * feature.timeout_scale)
        if feature.context.endpoints != endpoints:
            raise Indeterminate("the members have changed")
        text = describe()
        raise Anomaly(
            f"{text}, {_HEALED_SECONDS:g} s after all faults had healed",
            violates="progress",
            objects=[stream.id],
        )

    # -- single watches ---------------------------------------------------------------------------

    async def check_idle_progress(self) -> None:
        """Require that an idle watch moves past the changes of other keys, which may be compacted."""
        if self._feature.timeout_scale > 1:  # an old release of etcd sends progress only every 10 minutes
            return
        watch = _Watch(self._session, self._keys, self._keys.key("idle"), is_prefix=False, since=None)
        self._streams.append(watch)
        await watch.open()
        revision = await self._put(self._keys.key("a"))
        async with in_background(
            partial(self._report_stall, watch, lambda: f"{watch} has not passed revision {revision}")
        ):
            while next_revision_of(watch.stream) <= revision and not watch.has_ended:
                with self._feature.clock.timeout(0.6):
                    await watch.receive()

    async def check_restore(self) -> None:
        """Show a watch the evidence of a restored cluster. It must raise ``ClusterRestored``, repeatedly.

        The evidence is either a start revision far beyond that of the cluster, or a response that the proxy
        changes after the watch has reconnected.
        """
        key = self._keys.key("restored")
        revision = await self._put(key)
        evidence = self._rng.choice(("a lower revision", "another cluster ID", "another event"))
        since = revision + _FAR_AHEAD if evidence == "a lower revision" else revision - 1
        watch = _Watch(self._session, self._keys, key, is_prefix=False, since=since)
        self._streams.append(watch)
        if evidence != "a lower revision":
            await self._catch_up(watch)
            if watch.has_ended:
                return
            self._proxy.close_connections()
            self._proxy.replacement = await self._replacement(evidence, key)
            await self._put(key)
        watch.has_ended = True  # only this method reads it from now on
        watches_before = self._proxy.calls["Watch"]
        try:
            async with in_background(
                partial(self._report_stall, watch, lambda: f"{watch} has not noticed {evidence}")
            ):
                outcome = await self._feature.attempt("restored", partial(anext, watch.stream))
        finally:
            self._proxy.replacement = None
        if isinstance(outcome, ClusterRestored):
            again = await self._feature.attempt("restored", partial(anext, watch.stream))
            self._feature.check(
                isinstance(again, ClusterRestored), f"{watch} continued with {again!r}", objects=[watch.id]
            )
            return
        # The changed response may belong to another stream, unless only this watch has reconnected.
        has_seen_evidence = self._proxy.replaced and self._proxy.calls["Watch"] == watches_before + 1
        if has_seen_evidence:
            self._feature.check(
                isinstance(outcome, TercetError), f"{watch} has not noticed {evidence}", objects=[watch.id]
            )

    async def _replacement(self, evidence: str, key: bytes) -> tuple[bytes, bytes]:
        """Return bytes of a watch's responses, and what a restored cluster would send instead."""
        if evidence == "another event":
            value = self._keys.rows[key].value
            return value, value.swapcase()
        response = await self._feature.expect_ok("witness", partial(self._feature.client.get, key))
        cluster_id = response.header.cluster_id
        return _encoded_cluster_id(cluster_id), _encoded_cluster_id(cluster_id ^ 1)


def _encoded_cluster_id(cluster_id: int) -> bytes:
    return ResponseHeader(cluster_id=cluster_id).SerializeToString()
