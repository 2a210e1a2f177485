"""HTTP/1.1 on the client and peer ports: routes requests to ``handlers`` and the JSON gateway.

``protocol`` does the I/O. This module admits requests and routes them, either inline or in the connection's
task. An inline request that fails before it has any effect is repeated in the task, which reports the error.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Mapping
from contextlib import aclosing, closing, nullcontext, suppress
from functools import partial
from http import HTTPStatus
from typing import Final

import trio

from tercet.core.rpc_errors import NOT_READY
from tercet.core.wire.services import Method
from tercet.net.common.request_memory import IsAuthenticated
from tercet.net.common.tasks import in_background
from tercet.net.config.member_config import MemberConfig
from tercet.net.replica.replica import Replica
from tercet.net.tls.listener import offer_only_http1
from tercet.net.world import Connection, World

from ...common.call import Methods, UnaryHandler
from ...connections.handler_errors import Http1Handler, isolate_errors, status_of
from ...replica.startup_gate import StartupGate
from ..gateway.calls import LineWriter
from ..gateway.errors import ErrorFormat, ErrorResponse, GatewayFailure
from ..gateway.gateway import PARSE_INLINE_BYTES, Gateway, encode_chunked, encode_small
from ..grpc.durations import CallDurations
from ..health_monitor import HealthMonitor
from ..loopback_call import CallbackCall, metadata_of
from .clean_path import redirect
from .cors import allowed_host, allowed_origin, cors_headers, host_error_text, host_name
from .handlers import (
    CHUNKED,
    JSON,
    Handlers,
    MetricsHandler,
    Request,
    Response,
    Router,
    StreamedResponse,
    V2Handlers,
    plain_error,
)
from .health import NO_NOTICES, Notices
from .parser import Head, ProtocolError
from .protocol import BUFFER_BYTES, Headers, HttpProtocol, InlineHandler, InlineRouter, encode_headers
from .websocket import WebSocket, accepting_headers, is_websocket_upgrade, with_token

_SUCCESS: Final = [JSON, ("Grpc-Metadata-Content-Type", "application/grpc")]
_SUCCESS_LINES: Final = encode_headers(_SUCCESS)


def make_http1_handler(
    replica: Replica,
    config: MemberConfig,
    methods: Methods | None,
    v2: V2Handlers | None = None,
    gate: StartupGate | None = None,
    durations: CallDurations | None = None,
    health_monitor: HealthMonitor | None = None,
    notices: Notices = NO_NOTICES,
) -> Http1Handler:
    """Return the handler for HTTP/1.1 connections.

    Args:
        replica: The member's replica.
        config: The member's configuration.
        methods: The services behind the gateway. None selects the peer port's handler, which serves only the
            version, the member list and the member's health report.
        v2: The v2 API handlers, or None if the v2 API is disabled.
        gate: Holds requests for client data while it is closed. None disables waiting.
        durations: Records the gateway's calls, unless it is None.
        health_monitor: Supplies that report and the metrics of the cluster's health. None omits them.
        notices: What the health checks report about the other components.
    """
    handlers = Handlers(replica, config, methods, v2, gate, durations, health_monitor, notices)
    is_authenticated = _authenticate_nobody if methods is None else methods.is_authenticated
    return make_router_handler(handlers, inline=v2, gate=gate, is_authenticated=is_authenticated)


def make_metrics_handler(
    replica: Replica,
    config: MemberConfig,
    gate: StartupGate | None = None,
    health_monitor: HealthMonitor | None = None,
    notices: Notices = NO_NOTICES,
) -> Http1Handler:
    """Like ``make_http1_handler``, for a listener that serves only metrics and health checks."""
    router = MetricsHandler(replica, config, None, gate=gate, health_monitor=health_monitor, notices=notices)
    return make_router_handler(router, is_metrics_port=True)


def _authenticate_nobody(metadata: Mapping[str, str], common_name: str) -> bool:
    return False


def make_router_handler(
    router: Router,
    inline: InlineRouter | None = None,
    gate: StartupGate | None = None,
    is_authenticated: IsAuthenticated = _authenticate_nobody,
    *,
    is_metrics_port: bool = False,
) -> Http1Handler:
    """Return a connection handler for a router, wrapped in ``isolate_errors``.

    Args:
        inline: Serves requests outside the gateway without a task. If None, ``router`` gets all of them.
        gate: A request waits for it and gets 503 if it stays closed. None disables waiting.
        is_authenticated: By default, all large requests share the small pool of unknown callers.
        is_metrics_port: Whether probes may reach the port under any host name, even that of a local node.
    """

    async def handler(world: World, connection: Connection, first_bytes: bytes) -> None:
        http = _HttpConnection(world, connection, router, inline, gate, is_authenticated, is_metrics_port)
        await http.serve(first_bytes)

    return _RouterHandler(router, isolate_errors(handler))


class _RouterHandler:
    """An ``Http1Handler`` that has its router as a component."""

    COMPONENTS = ("_router",)

    def __init__(self, router: Router, serve: Http1Handler) -> None:
        self._router = router
        self._serve = serve

    def __call__(self, world: World, connection: Connection, first_bytes: bytes) -> Awaitable[None]:
        return self._serve(world, connection, first_bytes)


def only_http(world: World, handler: Http1Handler) -> Callable[[Connection], Awaitable[None]]:
    """Return the serve function for a listener with only HTTP/1.1, as a waiting node has."""

    async def serve(connection: Connection) -> None:
        offer_only_http1(connection)
        await handler(world, connection, b"")

    return serve


class _HttpConnection:
    """Routes the requests of one connection."""

    def __init__(
        self,
        world: World,
        connection: Connection,
        router: Router,
        inline: InlineRouter | None,
        gate: StartupGate | None,
        is_authenticated: IsAuthenticated,
        is_metrics_port: bool,
    ) -> None:
        self._is_metrics_port = is_metrics_port
        self._world = world
        self._connection = connection
        self._router = router
        self._inline = inline
        self._gate = gate
        self._gateway = router.gateway if router.config.enable_grpc_gateway else None
        self._errors = router.gateway.errors if router.gateway else ErrorFormat()
        self._connected_scope = trio.CancelScope()  # see ``_while_connected``
        self._http = HttpProtocol(world, connection, router.config.max_request_bytes, is_authenticated)

    @property
    def _origin(self) -> str:
        return self._http.headers.get("origin", "")

    async def serve(self, first_bytes: bytes) -> None:
        """Serve requests until either side closes the connection."""
        self._http.open(first_bytes, self, self._encode_headers([]))
        with closing(self._http), suppress(ConnectionError):
            try:
                while received := await self._http.next_request():
                    head, body = received
                    request = Request(
                        head.method,
                        head.target,
                        head.fields.headers,
                        body,
                        self._connection.remote,
                        self._http.account,
                    )
                    await self._respond_or_fail(request)
                    del received, body, request  # an idle connection must not keep its last body
            except ProtocolError as error:
                await self._send(plain_error(error.status, error.text))

    async def _respond_or_fail(self, request: Request) -> None:
        """Serve a request, and turn an exception into an error response if one can still be sent."""
        try:
            await self._respond(request)
        except Response as response:
            await self._send(response)
        except Exception as error:
            if isinstance(error, ConnectionError) or self._http.streaming:
                raise  # the client is gone, or has received part of another response
            status = status_of(self._world.probe, error)
            await self._send_failure(GatewayFailure(status.code, status.message, from_service=False))

    def bind(self, head: Head, http: HttpProtocol) -> InlineHandler | None:
        """Return the inline handler for requests with this head, or None if they need the task.

        A request with an Origin header never gets here, so only the Host must be checked.
        """
        if self._gate is not None and not self._gate.is_open:
            return None
        if not self._allows_host(head.fields.headers["host"]):
            return None
        if self._gateway is not None and head.target.startswith("/v3"):
            return _bind_call(self._world, self._gateway, head, http, self._connection.remote)
        return self._inline.bind(head, http) if self._inline is not None else None

    async def _respond(self, request: Request) -> None:
        """Route a request to the gateway or the router, and send the response.

        Raises:
            Response: A rejection or redirect that the caller must send.
        """
        gateway = self._gateway
        self._check_origin_and_host(request)
        if request.method == "CONNECT":  # a 200 would turn the connection into a tunnel
            raise plain_error(405, "Method Not Allowed")
        moved = redirect(request) if request.method != "OPTIONS" else None
        if moved is not None:
            raise moved
        if self._gate is not None and not await self._gate.admit(request.path):
            await self._send_failure(GatewayFailure(NOT_READY.code, NOT_READY.message, from_service=False))
        elif gateway is None or not gateway.owns(request.path) or request.method == "OPTIONS":
            response = await self._router.handle(self._world, request)
            if isinstance(response, StreamedResponse):
                await self._send_streamed(response)
            else:
                await self._send(response)
        else:
            await self._serve_gateway(gateway, request)

    async def _serve_gateway(self, gateway: Gateway, request: Request) -> None:
        """Serve a request under a gateway prefix: as a WebSocket, a stream of lines or a unary call."""
        if not gateway.has_route(request.path):
            await self._send_error(self._errors.no_route(HTTPStatus.NOT_FOUND))
        elif gateway.is_stream(request.path) and is_websocket_upgrade(request.method, request.headers):
            await self._serve_websocket(gateway, request)
        elif request.method != "POST":
            await self._send_error(self._errors.no_route(HTTPStatus.METHOD_NOT_ALLOWED))
        elif gateway.is_stream(request.path):
            await self._serve_stream(gateway, request)
        else:
            await self._serve_call(gateway, request)

    def _check_origin_and_host(self, request: Request) -> None:
        """Protect against requests from other web sites (see ``cors``).

        Raises:
            Response: 403 for a foreign Origin, or 421 for a plaintext request whose Host is not listed.
        """
        config = self._router.config
        host = request.headers.get("host", "")
        if config.reject_cross_origin and not allowed_origin(config.cors, self._origin, host):
            # Any site can send the origin "null", from a sandboxed frame.
            advice = (
                "serve the page over HTTP" if self._origin == "null" else f"add {self._origin!r} to --cors"
            )
            raise plain_error(403, f"cross-origin request rejected: {advice}")
        is_client_port = self._router.gateway is not None
        is_private_port = config.serves_only_own_user and not self._is_metrics_port
        if not (is_client_port or is_private_port or config.checks_host_on_all_ports):
            return
        if not self._allows_host(host):
            self._world.probe.log(
                "warn", "rejecting HTTP request to prevent DNS rebinding attacks", host=host_name(host)
            )
            raise plain_error(421, host_error_text(host))

    def _allows_host(self, host: str) -> bool:
        """Return whether the Host header is acceptable. With TLS, every host is."""
        listed = self._router.config.host_whitelist
        return allowed_host(listed, host) or getattr(self._connection, "secure", False)

    async def _serve_call(self, gateway: Gateway, request: Request) -> None:
        """Serve a unary gateway call. A call that may wait is cancelled if its client disconnects."""
        body: AsyncGenerator[bytes, None] | None = None

        async def call() -> None:
            nonlocal body
            metadata = metadata_of(request.headers)
            account = self._http.account
            body = await gateway.call(
                self._world, request.path, request.body, metadata, account, request.remote
            )

        try:
            if gateway.may_wait(request.path):
                await self._while_connected(call)
            else:
                await call()
        except GatewayFailure as failure:
            await self._send_failure(failure)
            return
        assert body is not None
        await self._send_json(body)

    async def _send_json(self, body: AsyncGenerator[bytes, None]) -> None:
        """Send the response of a successful unary call: whole if it is short, and otherwise in chunks."""
        async with aclosing(body):
            first = await anext(body)
            # Only the last piece can be this short. As in Go, such a body is sent with its length.
            if len(first) <= BUFFER_BYTES:
                rest = [piece async for piece in body]
                await self._send(Response(200, _SUCCESS, first + b"".join(rest)))
                return
            await self._http.begin(200, self._encode_headers(_SUCCESS))
            await self._http.write(first)
            async for piece in body:
                await self._http.write(piece)
        await self._http.end()

    async def _send_failure(self, failure: GatewayFailure) -> None:
        """Send the error response of a gateway call."""
        if self._http.is_http_1_0:  # it has no chunks, and therefore no trailers
            failure = GatewayFailure(failure.code, failure.message, from_service=False)
        await self._send_error(self._errors.response(failure))

    async def _send_error(self, error: ErrorResponse) -> None:
        if error.trailers is None:
            await self._send(Response(error.status, error.headers, error.body))
        else:
            await self._http.begin(error.status, self._encode_headers(error.headers))
            await self._http.write(error.body)
            await self._http.end(error.trailers)

    async def _serve_stream(self, gateway: Gateway, request: Request) -> None:
        """Stream JSON lines until the service finishes or the client disconnects."""
        metadata = metadata_of(request.headers)
        writer = LineWriter(self._write, self._write_in_pieces)
        account = self._http.account
        stream = partial(
            gateway.stream, self._world, request.path, request.body, metadata, request.remote, writer, account
        )
        try:
            await self._while_connected(stream)
        except GatewayFailure as failure:
            if not self._http.streaming:
                await self._send_failure(failure)
                return
        if not self._http.streaming:  # the stream ended without a response
            if not self._router.config.behavior.gateway_v2:
                raise ConnectionError("etcd 3.4 closes the connection")
            await self._http.begin(200, self._encode_headers([]))
        await self._http.end()

    async def _serve_websocket(self, gateway: Gateway, request: Request) -> None:
        """Serve a streaming method over a WebSocket. The connection ends with the stream."""
        config = self._router.config
        # With ``reject_cross_origin``, ``_check_origin_and_host`` has checked the origin already.
        if self._origin and not config.reject_cross_origin and not cors_headers(config.cors, self._origin):
            raise plain_error(403, "Forbidden")
        early_bytes = await self._http.switch_protocols(encode_headers(accepting_headers(request.headers)))
        headers = with_token(request.headers)
        socket = WebSocket(self._connection, early_bytes, self._http.account, self._http.uploads, headers)
        client = _WebSocketClient(socket)
        metadata = metadata_of(headers)
        with suppress(OSError, trio.ClosedResourceError), client.connected:
            try:
                await gateway.stream_bidirectional(
                    self._world,
                    request.path,
                    metadata,
                    request.remote,
                    client.receive,
                    LineWriter(client.write, client.write_in_pieces),
                    self._http.account,
                )
            except GatewayFailure as failure:
                await client.write(self._errors.stream_line(failure.code, failure.message))
            await socket.close()

    async def _send_streamed(self, response: StreamedResponse) -> None:
        """Send the headers immediately and the body as it is produced."""
        try:
            await self._http.begin(response.status, self._encode_headers(response.headers))
            await self._while_connected(partial(response.produce, self._write))
        finally:
            response.end()
        await self._http.end()

    async def _write(self, piece: bytes) -> None:
        await self._send_body(partial(self._http.write, piece))

    async def _write_in_pieces(self, size: int, pieces: AsyncIterator[bytes]) -> None:
        await self._send_body(partial(self._http.write_in_pieces, size, pieces))

    async def _send_body(self, send_chunk: Callable[[], Awaitable[None]]) -> None:
        """Send a chunk of a body within ``_while_connected``. A gateway stream begins with its first line."""
        try:
            if not self._http.streaming:
                await self._http.begin(200, self._encode_headers(_SUCCESS))
            await send_chunk()
        except ConnectionError:
            # Do not raise through the service: its nursery would wrap the error in an ExceptionGroup.
            self._connected_scope.cancel()
            await trio.lowlevel.checkpoint()

    async def _while_connected(self, work: Callable[[], Awaitable[None]]) -> None:
        """Run ``work``, and cancel it if the client disconnects.

        Raises:
            ConnectionError: The client disconnected or ``work`` raised ``OSError``. Nothing more may be sent,
                so that a truncated body does not look complete.
            GatewayFailure: From ``work``.
        """

        async def watch() -> None:
            await self._http.wait_disconnect()
            self._connected_scope.cancel()

        failure: GatewayFailure | None = None
        with trio.CancelScope() as self._connected_scope:
            async with in_background(watch):
                try:
                    await work()
                except GatewayFailure as error:
                    failure = error  # a disconnect takes precedence
                except OSError:
                    self._connected_scope.cancel()
        if self._connected_scope.cancel_called:
            raise ConnectionError("the response was aborted")
        if failure is not None:
            raise failure

    async def _send(self, response: Response) -> None:
        lines = self._encode_headers([header for header in response.headers if header != CHUNKED])
        with response.reservation or nullcontext():
            await self._http.send_response(
                response.status, lines, response.body, chunked=CHUNKED in response.headers
            )

    def _encode_headers(self, headers: Headers) -> bytes:
        """Encode the headers of a response, with the CORS headers on a client port."""
        cors = cors_headers(self._router.config.cors, self._origin) if self._router.gateway else []
        return encode_headers([*cors, *headers])


class _WebSocketClient:
    """Passes the lines of a gateway stream over a WebSocket, each as one message without its newline.

    A disconnect cancels ``connected``. It is not raised, because the nursery of the service would wrap the
    error in an ``ExceptionGroup``.
    """

    def __init__(self, socket: WebSocket) -> None:
        self.connected = trio.CancelScope()
        self._socket = socket

    async def receive(self) -> bytes | None:
        """Return the next message, or None if the client has gone."""
        message = None
        with suppress(OSError, trio.ClosedResourceError):
            message = await self._socket.receive()
        if message is None:
            self.connected.cancel()  # a WebSocket has no half-close
        return message

    async def write(self, line: bytes) -> None:
        await self._send_or_cancel(self._socket.send(line.removesuffix(b"\n")))

    async def write_in_pieces(self, line_bytes: int, pieces: AsyncIterator[bytes]) -> None:
        async with aclosing(_without_newline(pieces)) as text:
            await self._send_or_cancel(self._socket.send_in_pieces(line_bytes - len(b"\n"), text))

    async def _send_or_cancel(self, sending: Awaitable[None]) -> None:
        try:
            await sending
        except (OSError, trio.ClosedResourceError):
            self.connected.cancel()
            await trio.lowlevel.checkpoint()


async def _without_newline(pieces: AsyncIterator[bytes]) -> AsyncGenerator[bytes, None]:
    """Yield the pieces of a line of JSON, which contains no other newline, without the one at its end."""
    async for piece in pieces:
        yield piece.removesuffix(b"\n")


def _bind_call(
    world: World, gateway: Gateway, head: Head, http: HttpProtocol, remote: str
) -> InlineHandler | None:
    """Return the inline handler for a gateway method that has a callback, or None for other requests.

    The handler parses the body in the event loop, so a request with a large body is left to the task.
    """
    route = gateway.callback_route(head.target)
    has_large_body = (head.fields.length or 0) > PARSE_INLINE_BYTES
    if route is None or head.method != "POST" or has_large_body:
        return None
    return _InlineCalls(world, gateway, route, metadata_of(head.fields.headers), http, remote).try_start


class _InlineCalls:
    """Serves the gateway calls of one connection that have the same request head, without a task."""

    __slots__ = ("_gateway", "_handler", "_http", "_metadata", "_method", "_now", "_remote", "_world")

    def __init__(
        self, world: World, gateway: Gateway, route: tuple[Method, UnaryHandler], metadata: dict[str, str],
        http: HttpProtocol, remote: str,
    ) -> None:  # fmt: skip
        """Keep what all the calls share. ``route`` is a result of ``Gateway.callback_route``."""
        self._world = world
        self._now = world.clock.monotonic
        self._gateway = gateway
        self._method, self._handler = route
        self._metadata = metadata
        self._http = http
        self._remote = remote

    def try_start(self, body: bytes) -> bool:
        """Start a call and return True, or return False without any effect if the body is invalid."""
        try:
            message = self._gateway.first_message(self._method, body)
        except GatewayFailure:
            return False  # the connection's task repeats the request and reports the error
        done = partial(self._respond, self._gateway.start_timer(self._method), self._now())
        account = self._http.account
        self._handler(CallbackCall(message, self._metadata, done, account=account, remote=self._remote))
        return True

    def _respond(self, record_success: Callable[[bool], None], started: float, call: CallbackCall) -> None:
        """Record the metrics of a call that has ended, and send its error or its response as JSON."""
        method = self._method
        record_success(call.error is None)
        traffic = self._gateway.traffic
        if traffic is not None:
            sent_bytes = sum(map(len, call.parts))
            traffic.record_call(method.path, self._metadata, self._remote, call.message, sent_bytes, started)
        if call.error is not None:
            error = self._gateway.errors.response(GatewayFailure(call.error.code, call.error.message))
            self._http.reply(error.status, encode_headers(error.headers), error.body, error.trailers or b"")
            return
        whole_json = encode_small(method, call.parts)
        if whole_json is None:  # the response is too large to convert in one step
            self._http.reply_in_pieces(_SUCCESS_LINES, encode_chunked(self._world, method, call))
            return
        if call.reservation is not None:  # the protobuf response is no longer needed
            call.reservation.resize(0)
        self._http.reply(200, _SUCCESS_LINES, whole_json)
