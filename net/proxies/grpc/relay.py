"""Forward gRPC calls to the cluster, message by message.

Each client call becomes one upstream call with the client's metadata, so tokens, deadlines and ``hasleader``
behave as on a member. A call that an endpoint has not processed is retried on the next one; any other failure
goes to the client. Nothing is cached or coalesced, so every response comes fresh from the cluster.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final

import trio

from tercet.core.errors import OutcomeUnknown, TercetError
from tercet.core.rpc_errors import RpcError, RpcRejected, RpcUnknown, Status
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.core.wire.services import METHODS, Method
from tercet.net.client.rpc.channel import Call, GrpcChannel
from tercet.net.client.rpc.client import RpcClient
from tercet.net.client.rpc.errors import ClusterMismatch, NotProcessed

from ...common.call import StreamCall, StreamHandler, UnaryHandler
from .namespace import Namespace

# Fixed: the attempt to connect continues, and serves a later call.
CONNECT_SECONDS: Final = 5.0  # timeout for finding a reachable endpoint
MEMBER_LIST: Final = "/etcdserverpb.Cluster/MemberList"
#: Not offered, as in etcd's proxy; clients fall back to a unary Range.
RANGE_STREAM: Final = "/etcdserverpb.KV/RangeStream"
_READ_REQUEST_TYPES: Final[Mapping[str, type[rpc.RangeRequest | rpc.TxnRequest]]] = {
    "/etcdserverpb.KV/Range": rpc.RangeRequest,
    "/etcdserverpb.KV/Txn": rpc.TxnRequest,
}
_UNREACHABLE: Final = RpcRejected(Status.UNAVAILABLE, "all endpoints failed: no connection to the cluster")
_CONNECTION_LOST: Final = RpcUnknown(Status.UNAVAILABLE, "transport is closing")
#: Hop-by-hop metadata, which is not forwarded.
_HOP_BY_HOP: Final = frozenset({"user-agent", "te", "grpc-accept-encoding", "grpc-encoding"})


@dataclass(frozen=True, slots=True, kw_only=True)
class RelayLimits:
    """Maximum message sizes in bytes."""

    send_bytes: int = 1_572_864  # to the cluster
    receive_bytes: int = 2**31 - 1  # from the cluster


class Relay:
    """The gRPC methods of a proxy (``net.common.call.Methods``).

    Args:
        client: the connection to the cluster; must be open while calls are served.
        namespace: None forwards keys unchanged.
        members: returns the proxies to list in MemberList responses. None forwards MemberList to the cluster.
        ordered_reads: makes serializable reads linearizable, so that revisions never decrease.
        log_messages: logs the method and size of each message. Contents are omitted: they may be passwords.
    """

    def __init__(
        self,
        client: RpcClient,
        *,
        namespace: Namespace | None = None,
        limits: RelayLimits | None = None,
        members: Callable[[], Sequence[rpc.Member]] | None = None,
        ordered_reads: bool = False,
        log_messages: bool = False,
    ) -> None:
        """Register every method in ``stream``, including the unary ones. ``unary`` stays empty."""
        self._ordered_reads = ordered_reads
        self._log_messages = log_messages
        self._client = client
        self._namespace = namespace
        self._limits = limits or RelayLimits()
        self.unary: Mapping[str, UnaryHandler] = {}
        streams: dict[str, StreamHandler] = {}
        for path, method in METHODS.items():
            if path != RANGE_STREAM:
                is_streaming = method.client_streaming or method.server_streaming
                streams[path] = partial(self._stream if is_streaming else self._unary, method)
        if members is not None:
            streams[MEMBER_LIST] = partial(_list_proxies, members)
        self.stream: Mapping[str, StreamHandler] = streams

    # ---- unary calls

    def is_authenticated(self, metadata: Mapping[str, str], common_name: str) -> bool:
        """Return True: only the members know the users, so all callers share the large pool for uploads."""
        return True

    async def _unary(self, method: Method, call: StreamCall) -> None:
        """Forward one request and its response. Only a request that was not processed is sent again.

        If the endpoint is unavailable or its connection is lost, later calls use the next endpoint.
        """
        request = self._prepare_request(method, await call.receive() or b"")
        metadata = _forwarded_metadata(call.metadata)
        while True:
            connection = await self._connect()
            try:
                response = await connection.unary(method.path, request, metadata)
            except NotProcessed:
                self._client.connector.rotate_from(connection)
                continue
            except RpcError as error:
                if error.code == Status.UNAVAILABLE:
                    self._client.connector.rotate_from(connection)
                raise
            except OutcomeUnknown:
                self._client.connector.rotate_from(connection)
                raise _CONNECTION_LOST.fresh() from None
            await call.send(self._prepare_response(method, response))
            return

    # ---- streams

    async def _stream(self, method: Method, call: StreamCall) -> None:
        """Forward messages in both directions until the member ends the call, and raise its error, if any."""
        upstream = await self._start_upstream_call(method, call)
        failure: RpcError | None = None
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._send_requests, method, call, upstream, nursery.cancel_scope)
                try:
                    await self._send_responses(method, call, upstream)
                except RpcError as error:
                    # Raised after the nursery, which would wrap it in an exception group.
                    failure = error
                nursery.cancel_scope.cancel()
        finally:
            upstream.cancel()
        if failure is not None:
            raise failure.fresh()

    async def _start_upstream_call(self, method: Method, call: StreamCall) -> Call:
        """Start the call on the first endpoint that accepts a new stream."""
        while True:
            connection = await self._connect()
            try:
                return connection.start(method.path, _forwarded_metadata(call.metadata))
            except NotProcessed:
                self._client.connector.rotate_from(connection)

    async def _send_requests(
        self, method: Method, call: StreamCall, upstream: Call, scope: trio.CancelScope
    ) -> None:
        """Forward the client's messages. After an invalid one, fail the call and cancel ``scope``."""
        try:
            while (message := await call.receive()) is not None:
                upstream.send(self._prepare_request(method, message))
                await upstream.sent()
            upstream.close_sending()
        except RpcError as error:
            call.finish(error.code, error.message)
            scope.cancel()

    async def _send_responses(self, method: Method, call: StreamCall, upstream: Call) -> None:
        """Forward responses at the client's pace. Flow control limits the buffering to one window."""
        while True:
            try:
                message = await upstream.receive()
            except RpcError:
                raise
            except TercetError:
                raise _CONNECTION_LOST.fresh() from None
            if message is None:
                return
            await call.send(self._prepare_response(method, message))

    # ---- shared helpers

    async def _connect(self) -> GrpcChannel:
        """Return a connection to the cluster. Raise UNAVAILABLE if ``CONNECT_SECONDS`` pass first."""
        connection: GrpcChannel | None = None
        with self._client.world.clock.timeout(CONNECT_SECONDS):
            try:
                connection = await self._client.connection()
            except ClusterMismatch as error:
                raise RpcRejected(Status.UNAVAILABLE, f"the proxy has no endpoint: {error}") from None
        if connection is None:
            raise _UNREACHABLE.fresh()
        return connection

    def _prepare_request(self, method: Method, message: bytes) -> bytes:
        """Return a request as the cluster should get it. Raise ``RpcError`` if it is invalid or too big."""
        self._log_message("gRPC request", method, message)
        if self._ordered_reads and method.path in _READ_REQUEST_TYPES:
            request = _READ_REQUEST_TYPES[method.path].FromString(message)
            _make_linearizable(request)
            message = request.SerializeToString()
        if self._namespace is not None:
            message = self._namespace.request(method.path, message)
        _check_size("trying to send message", len(message), self._limits.send_bytes)
        return message

    def _prepare_response(self, method: Method, message: bytes) -> bytes:
        self._log_message("gRPC response", method, message)
        _check_size("received message", len(message), self._limits.receive_bytes)
        if self._namespace is not None:
            message = self._namespace.response(method.path, message)
        return message

    def _log_message(self, what: str, method: Method, message: bytes) -> None:
        if self._log_messages:
            self._client.world.probe.log("info", what, method=method.path, bytes=len(message))


def _make_linearizable(request: rpc.RangeRequest | rpc.TxnRequest) -> None:
    if isinstance(request, rpc.RangeRequest):
        request.serializable = False
        return
    for operation in (*request.success, *request.failure):  # a nested transaction is never serializable
        if operation.HasField("request_range"):
            operation.request_range.serializable = False


async def _list_proxies(members: Callable[[], Sequence[rpc.Member]], call: StreamCall) -> None:
    """Respond to MemberList with the proxies instead of the cluster's members."""
    await call.receive()
    await call.send(rpc.MemberListResponse(members=members()).SerializeToString())


def _check_size(what: str, size: int, limit: int) -> None:
    if size > limit:
        raise RpcRejected(Status.RESOURCE_EXHAUSTED, f"{what} larger than max ({size} vs. {limit})")


def _forwarded_metadata(metadata: Mapping[str, str]) -> tuple[tuple[str, str], ...]:
    return tuple(
        (name, value)
        for name, value in metadata.items()
        if not name.startswith(":") and name not in _HOP_BY_HOP
    )
