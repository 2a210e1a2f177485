"""Run the client library over the JSON gateway: HTTP/1.1 for calls, WebSockets or JSON lines for streams.

A ``GatewayConnection`` replaces the client's gRPC connection, so everything built on a client (watches,
leases, recipes) can use the gateway and gets the same checks. Requests are pipelined on one persistent
connection.
"""

from __future__ import annotations

import sys
from collections import deque
from typing import TYPE_CHECKING, Any, Final, cast

import msgspec
import trio
from google.protobuf.json_format import MessageToJson

from tercet.core.rpc_errors import Status
from tercet.core.wire.services import METHODS, Method
from tercet.net.client.rpc.client import RpcClient
from tercet.net.client.rpc.connector import Connector, DialSettings
from tercet.net.client.rpc.errors import ConnectionLost, NotProcessed, rpc_error
from tercet.net.connections.http_client import READ_BYTES, HttpExchange
from tercet.net.server.gateway.gateway import ROUTES
from tercet.net.world import Connection, World

from .gateway_json import serialize_response
from .gateway_stream import GatewayStream, headers_of
from .http_variants import encode_request, send_pieces

if TYPE_CHECKING:
    from tercet.net.client.rpc.connection import GrpcConnection
    from tercet.sim.run import ClientContext

#: The HTTP path of each gRPC method. If a method has several, the first one wins.
_PATHS: Final = {method: f"/v3{path}" for path, method in reversed(tuple(ROUTES.items()))}
#: Calls that may block for a long time and would delay the requests pipelined after them.
_BLOCKING: Final = ("/v3lockpb.Lock/Lock", "/v3electionpb.Election/Campaign", "/tercetpb.Machines/Events")


class GatewayClient(RpcClient):
    """A client that uses the JSON gateways of its endpoints.

    Args:
        like: The client whose world, endpoints and timeout are copied.
        login: See ``open_client``.
    """

    def __init__(self, like: RpcClient, login: tuple[str, str] | None = None) -> None:
        def open_channel(connection: Connection, authority: str) -> GrpcConnection:
            return cast("GrpcConnection", GatewayConnection(like.world, connection, authority))

        settings = DialSettings(like.endpoints, like.request_timeout)
        super().__init__(lambda _: Connector(like.world, settings, open_channel), login)
        self._has_range_stream = False  # not supported by the gateway
        self.batches = False


class _GatewayContext:
    """A proxy for a ``ClientContext`` that creates gateway clients."""

    def __init__(self, context: ClientContext) -> None:
        self._context = context

    def __getattr__(self, name: str) -> Any:
        return getattr(self._context, name)

    def client(
        self,
        endpoint: int | None = None,
        request_timeout: float = 5.0,
        login: tuple[str, str] | None = None,
    ) -> RpcClient:
        return GatewayClient(self._context.client(endpoint, request_timeout), login)


def via_gateway(context: ClientContext) -> ClientContext:
    """Return a view of the context whose clients use the JSON gateway."""
    return cast("ClientContext", _GatewayContext(context))


class GatewayConnection:
    """The part of ``GrpcConnection`` that a client uses. Responses arrive only while ``run`` is running."""

    def __init__(self, world: World, connection: Connection, authority: str) -> None:
        self.usable = True
        self.streams_max = sys.maxsize  # requests are pipelined, and each stream has its own connection
        self._world = world
        self._connection = connection
        self._authority = authority
        self._rng = world.rng.stream("gateway")
        self._in_flight: deque[_Exchange] = deque()  # in-flight requests, in response order
        self._sending = trio.Lock()

    def lacks_leader(self) -> bool:
        """Return False, because this connection does not probe its member."""
        return False

    async def unary(
        self,
        path: str,
        message: bytes,
        metadata: tuple[tuple[str, str], ...] = (),
        is_retryable: bool = False,
    ) -> bytes:
        """Send a protobuf request as JSON, and return the response as protobuf; see ``GrpcConnection.unary``.

        ``is_retryable`` has no effect, because HTTP/1.1 has no PING with which to detect a dead connection.
        """
        if not self.usable:
            raise NotProcessed("the connection has been closed")
        if path in _BLOCKING:
            self.usable = False  # later requests would be blocked behind this one
        method = METHODS[path]
        body = MessageToJson(method.request.FromString(message), indent=None).encode()
        headers = headers_of(self._authority, metadata)
        http, chunks = encode_request(self._rng, self._connection, "POST", _PATHS[path], headers, body)
        exchange = _Exchange(http)
        try:
            await self._send(exchange, chunks)
            await exchange.ended.wait()
        finally:
            exchange.ended.set()  # the caller is no longer waiting
            self._close_if_idle()
        if exchange.loss_reason:
            raise ConnectionLost(exchange.loss_reason)
        return _decode_response(http, method)

    async def _send(self, exchange: _Exchange, chunks: list[bytes]) -> None:
        """Send one request after the earlier ones. A partial request makes the connection unusable."""
        async with self._sending:
            self._in_flight.append(exchange)
            try:
                await send_pieces(self._world.clock, self._connection, chunks)
            except (OSError, trio.ClosedResourceError) as problem:
                self.close(str(problem) or "closed")
            except trio.Cancelled:
                self.close("a request was canceled while being sent")
                raise

    def start(self, path: str, metadata: tuple[tuple[str, str], ...] = ()) -> GatewayStream:
        """Like ``GrpcConnection.start``, but on a dedicated connection."""
        return GatewayStream(self._world, self._authority, METHODS[path], _PATHS[path], metadata)

    async def run(self) -> None:
        """Receive until the connection ends, then fail all in-flight calls."""
        reason = "closed by the member"
        try:
            while data := await self._connection.receive(READ_BYTES):
                self._feed_responses(data)
                self._close_if_idle()
        except (OSError, trio.ClosedResourceError) as problem:
            reason = str(problem) or "closed"
        finally:
            self.close(reason)

    def _feed_responses(self, data: bytes) -> None:
        """Pass received bytes to the oldest requests, and end each one whose response is complete."""
        while data:
            if not self._in_flight:
                raise ValueError(f"{self._authority} sent an unsolicited response: {data[:200]!r}")
            http = self._in_flight[0].http
            http.feed(data)
            if not http.complete:
                return
            self._in_flight.popleft().ended.set()
            data = http.trailing_data

    def retire(self) -> None:
        """Accept no more calls, and close when the in-flight calls have ended."""
        self.usable = False
        self._close_if_idle()

    def _close_if_idle(self) -> None:
        if not self.usable and all(exchange.ended.is_set() for exchange in self._in_flight):
            self.close("retired")

    def close(self, reason: str) -> None:
        """Close immediately. In-flight calls become indeterminate."""
        self.usable = False
        self._connection.close()
        while self._in_flight:
            self._in_flight.popleft().lose(reason)


def _decode_response(http: HttpExchange, method: Method) -> bytes:
    """Return the protobuf encoding of a complete JSON response, or raise the error that it contains."""
    body = b"".join(http.chunks)
    # Some servers have no gateway. A gateway's 404 for a missing lease or member has a JSON body.
    if http.status == 404 and not body.startswith(b"{"):
        raise rpc_error(Status.UNIMPLEMENTED, "the server has no JSON gateway")
    response = msgspec.json.decode(body)
    if http.status != 200:
        raise rpc_error(response["code"], response["message"])
    return serialize_response(response, method)


class _Exchange:
    """One request and its response. ``ended`` is set when the response is complete, lost or abandoned."""

    def __init__(self, http: HttpExchange) -> None:
        self.http = http
        self.loss_reason = ""  # why there is no response; "" unless it is lost
        self.ended = trio.Event()

    def lose(self, reason: str) -> None:
        """Mark the response as lost."""
        self.loss_reason = self.loss_reason or reason
        self.ended.set()
