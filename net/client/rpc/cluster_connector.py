"""Keep a client with its cluster: query each new server, and apply the rules of ``identity``.

An endpoint of another cluster is treated like one that the client cannot connect to.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from contextvars import ContextVar, copy_context
from functools import partial
from math import inf
from typing import Final

import trio
from google.protobuf.message import DecodeError

from tercet.core.errors import OutcomeUnknown, TercetError
from tercet.core.incarnation import Incarnation
from tercet.core.rpc_errors import RpcError
from tercet.core.rpc_errors import Status as Code
from tercet.core.wire.proto.cluster_health_pb2 import IncarnationResponse
from tercet.net.common.task_events import ASYNCIO_CONTEXT
from tercet.net.world import Connection, World

from .channel import Call
from .connection import DEFAULT_KEEPALIVE, GrpcConnection
from .connector import Connector, DialSettings
from .endpoints import Endpoint
from .errors import ClusterMismatch, NotProcessed
from .identity import (
    INCARNATION_PATH,
    ClusterIdentity,
    Metadata,
    OtherCluster,
    cluster_id_of,
    identity_queries,
)

#: A client that is entered in this context passes each ``ClusterMismatch`` to these, on its Trio loop.
#: It first dials for its timeout, because a load balancer may send only one connection to another cluster.
MISMATCH_LISTENERS: Final = ContextVar[Sequence[Callable[[Exception], None]]]("mismatch_listeners")


class ClusterConnector(Connector):
    """A connector that accepts only the servers of one cluster.

    Args:
        identity: What the client knows of its cluster. The connector updates it.
        token: Returns the metadata with the client's current token.
        on_restore: Called when the client has moved to a recovered or restored incarnation of its cluster.
    """

    def __init__(
        self,
        world: World,
        settings: DialSettings,
        open_channel: Callable[[Connection, str], GrpcConnection],
        *,
        identity: ClusterIdentity,
        token: Callable[[], Metadata],
        on_restore: Callable[[], None],
    ) -> None:
        super().__init__(world, settings, open_channel)
        self._identity = identity
        self._token = token
        self._on_restore = on_restore
        self._mismatch_listeners: Sequence[Callable[[Exception], None]] = ()
        self._mismatch_since = inf  # on the monotonic clock; inf: none since the last accepted server

    def start(self, nursery: trio.Nursery) -> None:
        """See ``Connector``."""
        super().start(nursery)
        program_context = ASYNCIO_CONTEXT.get() or copy_context()
        self._mismatch_listeners = tuple(program_context.get(MISMATCH_LISTENERS, ()))

    def is_own_cluster(self, cluster_id: int, incarnation_id: int) -> bool:
        """See ``Connector``."""
        own = self._identity.incarnation
        is_own_incarnation = own is None or incarnation_id in (0, own.id)
        return is_own_incarnation and self._identity.cluster_id in (0, cluster_id)

    async def _dial(self, url: str, authority: str, lap: int) -> GrpcConnection:
        """Connect to an endpoint, and check its server if needed. That may raise ``OtherCluster``."""
        channel = await super()._dial(url, authority, lap)
        if not self._identity.needs_check(url):
            # The client knows no cluster ID yet, so it takes that of the first response instead of querying.
            channel.when_cluster_id_arrives(partial(self._on_first_response, channel, url))
            if not self._identity.has_met_etcd:
                self._learn_incarnation_soon(channel)
            return channel
        try:
            await self._check_server(channel, url)
        except BaseException:
            channel.close()
            raise
        self._mismatch_since = inf
        return channel

    def _record_dial_error(self, url: str, error: OSError) -> None:
        """Remember why ``url`` failed, and log when it first turns out to belong to another cluster."""
        # ``on_unreachable`` has usually reported the outage before the restored cluster starts.
        if isinstance(error, OtherCluster) and not isinstance(self.endpoints.errors.get(url), OtherCluster):
            self.world.probe.log("warn", "skipping an endpoint of another cluster", url=url, error=str(error))
        super()._record_dial_error(url, error)

    def _check_after_lap(self) -> None:
        """Raise ``ClusterMismatch`` if more than half of the endpoints belong to another cluster.

        Fewer may be addresses that were given away, so a watch keeps waiting for the client's own cluster.
        """
        urls = [url for url in self.endpoints.urls if url not in self._identity.fallbacks]
        urls_of_other_cluster = [
            url for url in urls if isinstance(self.endpoints.errors.get(url), OtherCluster)
        ]
        if 2 * len(urls_of_other_cluster) > len(urls):
            now = self.world.clock.monotonic()
            self._mismatch_since = min(self._mismatch_since, now)
            if self._mismatch_listeners and now < self._mismatch_since + self.settings.request_timeout:
                return
            error = ClusterMismatch(f"the cluster was restored or replaced: {self.endpoints.describe()}")
            for listener in self._mismatch_listeners:
                listener(error)
            raise error

    async def _check_server(self, channel: GrpcConnection, url: str) -> None:
        """Accept a new server, and move to its incarnation if needed, or raise ``OSError``."""
        if self._identity.incarnation is None and not self._identity.has_met_etcd:
            # The cluster may not have had its first leader, and a status request must not wait for it.
            self._identity.check(url, await self._query_cluster_id(channel))
            self._learn_incarnation_soon(channel)
            return
        response = await _receive_incarnation(_request_incarnation(channel))
        if response is None:
            self._identity.check(url, await self._query_cluster_id(channel))
            return
        self._identity.check(url, response.header.cluster_id)
        incarnation = Incarnation.decode(response.incarnation)
        own = self._identity.incarnation or incarnation
        if self._identity.is_successor(incarnation) and await self._reaches_leader(own):
            raise ConnectionError("it has a recovered or restored copy, and the original has a leader")
        if self._identity.is_successor(incarnation):  # another attempt may have moved the client meanwhile
            self._move_to(incarnation, channel)

    async def _reaches_leader(self, incarnation: Incarnation) -> bool:
        """Return whether an endpoint belongs to ``incarnation``, and has a leader or is just electing one."""
        has_leader = False

        async def query(endpoint: Endpoint) -> None:
            nonlocal has_leader
            lap = self.endpoints.lap
            with suppress(OSError), closing(await self._connect(*endpoint, lap)) as channel:
                response = await _receive_incarnation(_request_incarnation(channel))
                if response is None or response.is_leaderless:
                    return
                if Incarnation.decode(response.incarnation).id == incarnation.id:
                    has_leader = True
                    nursery.cancel_scope.cancel()

        with self.world.clock.timeout(max(self.settings.keepalive.dial, DEFAULT_KEEPALIVE.dial)):
            async with trio.open_nursery() as nursery:
                for endpoint in self.endpoints.all:
                    nursery.start_soon(query, endpoint)
        return has_leader

    def _move_to(self, incarnation: Incarnation, channel: GrpcConnection) -> None:
        """Leave the client's incarnation for that of ``channel``, and end the leases and the watches."""
        self.world.probe.log("warn", "following a recovered or restored cluster; leases and watches are lost")
        assert self._identity.incarnation is not None
        self._identity.former_ids.append(self._identity.incarnation.id)
        self._identity.incarnation = incarnation
        for other in self._channels:
            if other is not channel:
                other.close("the cluster was recovered or restored")
        self._on_restore()

    def _learn_incarnation_soon(self, channel: GrpcConnection) -> None:
        """Request the first incarnation ahead of the connection's other calls, which do not wait for it."""
        call = _request_incarnation(channel)

        async def learn() -> None:
            """Record the response, or leave a connection whose incarnation is unknown or another one."""
            try:
                with self.world.clock.timeout(self._dial_seconds) as scope:
                    response = await _receive_incarnation(call)
                if scope.cancelled_caught:
                    call.cancel()
                    self.rotate_from(channel)
                elif response is None:
                    self._identity.has_met_etcd = True
                elif self._identity.is_successor(Incarnation.decode(response.incarnation)):
                    channel.close("another connection has reported another incarnation")
            except OtherCluster as error:
                channel.close(str(error))
            except ConnectionError:
                self.rotate_from(channel)  # the next connection queries again

        self.tasks.start_soon(learn)

    async def _query_cluster_id(self, channel: GrpcConnection) -> int:
        """Return the cluster ID of a new connection's server. Raise ``ConnectionError`` if it sends none."""
        cause = "the response has none"
        for path, metadata in identity_queries(self._token()):
            try:
                cluster_id = cluster_id_of(path, await channel.unary(path, b"", metadata))
            except TercetError as error:
                cause = str(error)
                if isinstance(error, OutcomeUnknown):  # a proxy without members would delay each query
                    break
            else:
                if cluster_id:
                    return cluster_id
        raise ConnectionError(f"cannot read the cluster ID: {cause}")

    def _on_first_response(self, channel: GrpcConnection, url: str, cluster_id: int) -> None:
        """Handle the cluster ID of a connection that was opened before the client had received any.

        There are several such connections if the first server responds only after the client has left it.
        """
        is_first = not self._identity.cluster_id
        try:
            self._identity.check(url, cluster_id)
        except OtherCluster as error:
            channel.close(str(error))
        if is_first and channel is not self.latest:
            self.rotate()  # the current connection has not been checked


def _request_incarnation(channel: GrpcConnection) -> Call:
    """Query a new connection's server for its incarnation. Raises ``ConnectionError`` if it is closed."""
    try:
        call = channel.start(INCARNATION_PATH)
    except NotProcessed as error:
        raise ConnectionError(str(error)) from None
    call.is_retryable = True
    call.send(b"", end=True)
    return call


async def _receive_incarnation(call: Call) -> IncarnationResponse | None:
    """Return the response, or None if the server lacks the method. Raises ``ConnectionError``."""
    try:
        message = await call.receive()
        await call.receive()  # the end of the stream, which counts toward the server's limit until then
        response = IncarnationResponse.FromString(message or b"")
    except (TercetError, DecodeError) as error:
        # A proxy may deny a method that it does not know.
        lacking = (Code.UNIMPLEMENTED, Code.PERMISSION_DENIED, Code.UNAUTHENTICATED)
        if isinstance(error, RpcError) and error.code in lacking:
            return None
        raise ConnectionError(f"cannot read the cluster ID: {error}") from None
    return response if response.incarnation else None
