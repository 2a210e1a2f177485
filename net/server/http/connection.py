"""HTTP/1.1 on the client and peer ports: routes requests to ``handlers`` and the JSON gateway.

Each connection is one ``h11`` state machine and serves requests sequentially, with keep-alive. Header and
body sizes are bounded, idle clients are disconnected, and bad input can only close its own connection.
"""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable
from contextlib import suppress
from email.utils import formatdate
from functools import partial
from http import HTTPStatus
from typing import Any, Final

import h11
import trio

from tercet.core.rpc_errors import NOT_READY
from tercet.net.config import MemberConfig
from tercet.net.node.node import Node
from tercet.net.world import Connection, World

from ..call import Methods
from ..gateway.errors import HTTP_STATUS, GatewayFailure, error_body, stream_error_body
from ..gateway.fast_path import JsonFastPath
from ..gateway.gateway import Gateway
from ..handler_errors import Http1Handler, isolate_errors
from ..loopback_call import metadata_of
from ..startup_gate import GatedHandler, StartupGate
from .clean_path import redirect
from .cors import allowed_host, allowed_origin, cors_headers, host_error_text, host_name
from .fast_path import BUFFER_BYTES, SENT_BYTES, FastHandler, FastPath
from .handlers import (
    CHUNKED,
    JSON,
    Handlers,
    Headers,
    MetricsHandler,
    Produce,
    Request,
    Response,
    Router,
    StreamedResponse,
    V2Handlers,
    plain_error,
)
from .websocket import WebSocket, accepting_headers, is_websocket_upgrade, with_token

__all__ = [
    "BODY_BYTES_MAX",
    "HEAD_BYTES_MAX",
    "IDLE_SECONDS",
    "make_http1_handler",
    "make_metrics_handler",
    "make_router_handler",
    "only_http",
]

HEAD_BYTES_MAX: Final = 64 * 1024
BODY_BYTES_MAX: Final = 4 * 1024 * 1024  # a 1.5 MiB request in base64, plus headroom
#: Timeout for receiving a request, for each write, and for an idle connection.
IDLE_SECONDS: Final = 120.0
READ_BYTES: Final = 64 * 1024

_FROM_GRPC: Final = ("Grpc-Metadata-Content-Type", "application/grpc")


def make_http1_handler(
    node: Node,
    config: MemberConfig,
    methods: Methods | None,
    v2: V2Handlers | None = None,
    gate: StartupGate | None = None,
) -> Http1Handler:
    """Return the handler for HTTP/1.1 connections.

    Args:
        node: The member's node.
        config: The member's configuration.
        methods: The services behind the gateway. None selects the peer port's handler, which serves only the
            version and the member list.
        v2: The v2 API handlers, or None if the v2 API is disabled.
        gate: Holds requests for client data while it is closed. None disables waiting.
    """
    handlers = Handlers(node, config, methods, v2, gate)
    fast: FastHandler | None = v2
    if handlers.gateway is not None and config.enable_grpc_gateway:
        fast = JsonFastPath(handlers.gateway, v2)
    if fast is not None and gate is not None:
        fast = GatedHandler(gate, fast)
    return make_router_handler(handlers, fast, gate)


def make_metrics_handler(node: Node, config: MemberConfig, gate: StartupGate | None = None) -> Http1Handler:
    """Like ``make_http1_handler``, for a listener that serves only metrics and health checks."""
    return make_router_handler(MetricsHandler(node, config, None, gate=gate))


def make_router_handler(
    router: Router, fast_handler: FastHandler | None = None, gate: StartupGate | None = None
) -> Http1Handler:
    """Return a connection handler for a router, wrapped in ``isolate_errors``.

    Args:
        fast_handler: The fast-path handler. If None, every request takes the general path.
        gate: A request on the general path waits for it and gets 503 if it stays closed. None disables
            waiting.
    """

    async def handler(world: World, connection: Connection, first_bytes: bytes) -> None:
        if fast_handler is None:
            await _HttpConnection(world, connection, router, gate).serve(first_bytes)
            return
        config = router.config

        def allowed(host: str) -> bool:  # called after the TLS handshake
            return getattr(connection, "secure", False) or allowed_host(config.host_whitelist, host)

        headers = "".join(f"{name}: {value}\r\n" for name, value in cors_headers(config.cors, ""))
        fast = FastPath(world, connection, fast_handler, allowed, headers.encode())
        data: bytes | None = first_bytes
        while data is not None:
            data = await fast.serve(data)
            if data is not None:
                data = await _HttpConnection(world, connection, router, gate).serve(data, once=True)

    return isolate_errors(handler)


def only_http(world: World, handler: Http1Handler) -> Callable[[Connection], Awaitable[None]]:
    """Return the serve function for an HTTP-only listener."""

    async def serve(connection: Connection) -> None:
        await handler(world, connection, b"")

    return serve


class _HttpConnection:
    """Serves one connection on the general path."""

    def __init__(
        self, world: World, connection: Connection, handlers: Router, gate: StartupGate | None
    ) -> None:
        self._world = world
        self._connection = connection
        self._router = handlers
        self._gate = gate
        self._http = h11.Connection(h11.SERVER, max_incomplete_event_size=HEAD_BYTES_MAX)
        self._aborted = False  # a stream was aborted, usually by a client disconnect
        self._method = ""  # of the current request; "" until its headers are parsed
        self._origin = ""  # the Origin header, or ""

    async def serve(self, first_bytes: bytes, *, once: bool = False) -> bytes | None:
        """Serve requests until either side closes the connection, then return None.

        With ``once``, serve one request and return the bytes that follow it if the connection stays open.
        """
        try:
            if first_bytes:
                self._http.receive_data(first_bytes)
            while await self._one_request():
                if once and not self._http.trailing_data[1]:
                    return self._http.trailing_data[0]
                self._http.start_next_cycle()
        except (OSError, trio.BrokenResourceError, trio.ClosedResourceError):
            pass  # the client disconnected
        except h11.LocalProtocolError as error:  # an invalid response must not stop the member
            self._world.probe.log(
                "error", "failed to send an HTTP response", remote=self._connection.remote, error=str(error)
            )
        return None

    async def _one_request(self) -> bool:
        """Serve one request and return whether the connection can be reused."""
        self._method = ""
        try:
            with self._world.clock.timeout(IDLE_SECONDS) as scope:
                request = await self._receive_request()
            if scope.cancelled_caught or request is None:
                return False
            await self._respond(request)
        except h11.RemoteProtocolError as error:
            text = f"400 Bad Request: {_reason(error)}"
            await self._send_error(plain_error(error.error_status_hint or 400, text))
        except Response as response:
            await self._send_error(response)
        return self._http.our_state is h11.DONE and self._http.their_state is h11.DONE

    async def _receive_request(self) -> Request | None:
        event = await self._next_event()
        if not isinstance(event, h11.Request):
            return None
        request = Request(event, self._connection.remote)
        self._method = request.method
        self._origin = request.headers.get("origin", "")
        if self._http.they_are_waiting_for_100_continue:
            await self._send(h11.InformationalResponse(status_code=100, headers=[]))
        parts: list[bytes] = []
        size = 0
        while True:
            event = await self._next_event()
            if isinstance(event, h11.Data):
                size += len(event.data)
                if size > BODY_BYTES_MAX:
                    raise plain_error(413, "http: request body too large", [("Connection", "close")])
                parts.append(bytes(event.data))
            elif isinstance(event, h11.EndOfMessage):
                request.body = b"".join(parts)
                return request
            else:
                return None

    async def _next_event(self) -> Any:
        while True:
            event = self._http.next_event()
            if event is not h11.NEED_DATA:
                return event
            self._http.receive_data(await self._connection.receive(READ_BYTES))

    async def _respond(self, request: Request) -> None:
        gateway = self._router.gateway
        self._admit(request)
        if request.method == "CONNECT":  # a 200 would turn the connection into a tunnel
            raise plain_error(405, "Method Not Allowed")
        moved = redirect(request) if request.method != "OPTIONS" else None
        if moved is not None:
            raise moved
        if self._gate is not None and not await self._gate.admit(request.path):
            raise Response(503, [JSON], error_body(int(NOT_READY.code), NOT_READY.message))
        served = gateway is not None and self._router.config.enable_grpc_gateway
        if gateway is None or not (served and gateway.owns(request.path)) or request.method == "OPTIONS":
            response = await self._router.answer(self._world, request)
            if isinstance(response, StreamedResponse):
                await self._send_streamed(response)
            else:
                await self._send_response(response, request)
        elif not gateway.has_route(request.path):
            raise plain_error(404, "Not Found")
        elif gateway.is_stream(request.path) and is_websocket_upgrade(request.method, request.headers):
            await self._serve_websocket(gateway, request)
        elif request.method != "POST":
            raise plain_error(405, "Method Not Allowed")
        elif gateway.is_stream(request.path):
            await self._stream(gateway, request)
        else:
            await self._call(gateway, request)

    def _admit(self, request: Request) -> None:
        """Raise 403 for a foreign Origin, 421 for a plaintext request with a Host that is not listed.

        The fast path never takes a request with an Origin header, so all of them arrive here.
        """
        config, host = self._router.config, request.headers.get("host", "")
        if config.reject_cross_origin:
            if not allowed_origin(config.cors, self._origin, host):
                raise plain_error(403, f"cross-origin request rejected: add {self._origin!r} to --cors")
        elif self._router.gateway is None:  # etcd checks the Host on client ports only
            return
        if not getattr(self._connection, "secure", False) and not allowed_host(config.host_whitelist, host):
            self._world.probe.log(
                "warn", "rejecting HTTP request to prevent DNS rebinding attacks", host=host_name(host)
            )
            raise plain_error(421, host_error_text(host))

    async def _call(self, gateway: Gateway, request: Request) -> None:
        response = gateway.call(request.path, request.body, metadata_of(request.headers))
        try:
            body = await (self._unless_disconnected(response) if gateway.may_wait(request.path) else response)
        except GatewayFailure as failure:
            await self._fail(failure, request)
            return
        if body is None:
            return
        if len(body) == 1 and len(body[0]) <= BUFFER_BYTES:
            await self._send_response(Response(200, [JSON, _FROM_GRPC], body[0]), request)
            return
        await self._send(self._response(200, [JSON, _FROM_GRPC, CHUNKED]))
        for piece in body:
            await self._send(h11.Data(data=piece))
        await self._send(h11.EndOfMessage())

    async def _unless_disconnected(self, response: Awaitable[list[bytes]]) -> list[bytes] | None:
        """Wait for a slow response. Return None if the client disconnects first."""
        body: list[bytes] | None = None
        failure: GatewayFailure | None = None
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._watch_disconnect, nursery.cancel_scope)
            try:
                body = await response
            except GatewayFailure as error:
                failure = error  # re-raised below, to avoid an ExceptionGroup
            nursery.cancel_scope.cancel()
        if failure is not None:
            raise failure
        return body

    async def _fail(self, failure: GatewayFailure, request: Request) -> None:
        status = HTTP_STATUS.get(failure.code, 500)
        if failure.streaming and (self._http.their_http_version or b"") >= b"1.1":
            await self._send(self._response(status, [JSON, CHUNKED]))
            await self._send(h11.Data(data=stream_error_body(failure.code, failure.message)))
            await self._send(h11.EndOfMessage())
            return
        body = error_body(failure.code, failure.message)
        if not failure.from_service or (self._http.their_http_version or b"") < b"1.1":
            await self._send_response(Response(status, [JSON], body), request)
            return
        # The gateway announces a trailer here, which makes the body chunked.
        headers = [JSON, ("Trailer", "Grpc-Trailer-Content-Type"), CHUNKED]
        await self._send(self._response(status, headers))
        await self._send(h11.Data(data=body))
        await self._send(h11.EndOfMessage(headers=[("Grpc-Trailer-Content-Type", "application/grpc")]))

    async def _stream(self, gateway: Gateway, request: Request) -> None:
        """Stream JSON lines until the service finishes or the client disconnects."""
        produce = partial(
            gateway.stream, request.path, request.body, metadata_of(request.headers), request.remote
        )
        failure = await self._stream_body(produce, self._response(200, [JSON, _FROM_GRPC, CHUNKED]))
        if self._aborted:
            return  # possibly in mid-line, so nothing more can be sent
        if failure is not None and self._http.our_state is h11.SEND_RESPONSE:
            await self._fail(failure, request)
        elif self._http.our_state is h11.SEND_BODY:
            await self._send(h11.EndOfMessage())

    async def _serve_websocket(self, gateway: Gateway, request: Request) -> None:
        """Serve a streaming method over a WebSocket. The connection ends with the stream."""
        config = self._router.config  # with reject_cross_origin, _admit has checked the origin
        if self._origin and not config.reject_cross_origin and not cors_headers(config.cors, self._origin):
            raise plain_error(403, "Forbidden")
        headers = accepting_headers(request.headers)
        await self._send(h11.InformationalResponse(status_code=101, headers=headers))
        socket = WebSocket(self._connection, self._http.trailing_data[0])

        async def receive() -> bytes | None:
            message = None
            with suppress(OSError, trio.ClosedResourceError):
                message = await socket.receive()
            if message is None:
                scope.cancel()  # a WebSocket has no half-close
            return message

        async def write(line: bytes) -> None:
            try:
                await socket.send(line.decode().rstrip("\n"))
            except (OSError, trio.ClosedResourceError):  # do not raise through the service; see _while_there
                scope.cancel()
                await trio.lowlevel.checkpoint()

        metadata = metadata_of(with_token(request.headers))
        with trio.CancelScope() as scope:
            try:
                await gateway.stream_bidirectional(request.path, metadata, request.remote, receive, write)
            except GatewayFailure as failure:
                await write(stream_error_body(failure.code, failure.message))
            await socket.close()

    async def _send_streamed(self, response: StreamedResponse) -> None:
        """Send the headers immediately and the body as it is produced."""
        head = self._response(response.status, [*response.headers, CHUNKED])
        try:
            await self._send(head)
            await self._stream_body(response.produce, head)
        finally:
            response.end()
        if not self._aborted:
            await self._send(h11.EndOfMessage())

    async def _stream_body(self, produce: Produce, head: h11.Response) -> GatewayFailure | None:
        """Stream a body until it ends or the client disconnects. Return the failure, if any.

        ``head`` is sent before the first chunk unless it has already been sent.
        """

        async def write(piece: bytes) -> None:
            try:
                if self._http.our_state is h11.SEND_RESPONSE:
                    await self._send(head)
                await self._send(h11.Data(data=piece))
            except (OSError, trio.ClosedResourceError):
                # Do not raise through the service: its nursery would wrap the error in an ExceptionGroup.
                self._aborted = True
                nursery.cancel_scope.cancel()
                await trio.lowlevel.checkpoint()

        failure: GatewayFailure | None = None
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._watch_disconnect, nursery.cancel_scope)
            try:
                await produce(write)
            except GatewayFailure as error:
                failure = error
            except OSError:  # abort, so that the truncated body does not look complete
                self._aborted = True
            nursery.cancel_scope.cancel()
        return failure

    async def _watch_disconnect(self, scope: trio.CancelScope) -> None:
        """Cancel ``scope`` when the client disconnects. Pipelined bytes are kept."""
        early = 0
        try:
            while early <= HEAD_BYTES_MAX:
                data = await self._connection.receive(READ_BYTES)
                self._http.receive_data(data)
                if not data:
                    break
                early += len(data)
        except (OSError, trio.BrokenResourceError, trio.ClosedResourceError):
            pass
        self._aborted = True
        scope.cancel()

    async def _send_response(self, response: Response, request: Request) -> None:
        headers = response.headers
        if response.status != 204 and CHUNKED not in headers:
            headers = [*headers, ("Content-Length", str(len(response.body)))]
        data = self._http.send(self._response(response.status, headers)) or b""
        if response.body and request.method != "HEAD":
            data += self._http.send(h11.Data(data=response.body)) or b""
        if request.method == "HEAD" and response.body:
            self._http.send(h11.EndOfMessage())
        else:
            data += self._http.send(h11.EndOfMessage()) or b""
        await self._send_parts(data)

    async def _send_error(self, response: Response) -> None:
        """Send an error response. The connection closes if the request body was not fully read."""
        if self._http.our_state not in (h11.IDLE, h11.SEND_RESPONSE):
            return
        headers = [*response.headers, ("Content-Length", str(len(response.body)))]
        if self._http.their_state is not h11.DONE and ("Connection", "close") not in headers:
            headers.append(("Connection", "close"))
        await self._send(self._response(response.status, headers))
        if self._method != "HEAD":
            await self._send(h11.Data(data=response.body))
        await self._send(h11.EndOfMessage())

    async def _send(self, event: Any) -> None:
        await self._send_parts(self._http.send(event) or b"")

    async def _send_parts(self, data: bytes) -> None:
        """Send data in parts. Raises ``OSError`` if the client disconnects or stops reading."""
        for start in range(0, len(data), SENT_BYTES):
            with self._world.clock.timeout(IDLE_SECONDS) as scope:
                await self._connection.send_all(data[start : start + SENT_BYTES])
            if scope.cancelled_caught:
                raise TimeoutError("the client is not reading")

    def _response(self, status: int, headers: Headers) -> h11.Response:
        cors: Headers = []
        if self._router.gateway is not None:
            cors = cors_headers(self._router.config.cors, self._origin)
        date = ("Date", formatdate(self._world.clock.wall(), usegmt=True))
        return h11.Response(
            status_code=status, headers=[*cors, *headers, date], reason=HTTPStatus(status).phrase.encode()
        )


def _reason(error: h11.RemoteProtocolError) -> str:
    """Describe a protocol error without quoting the request bytes, which may contain a token."""
    return re.split(r"[:(]| b'", str(error), maxsplit=1)[0].strip()
