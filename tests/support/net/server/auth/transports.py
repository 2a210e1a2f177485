"""Send one request over gRPC, HTTP or a WebSocket, to a simulated or a real server, and report its result."""

from __future__ import annotations

import json
import ssl
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import trio
from google.protobuf.json_format import MessageToJson, ParseDict
from google.protobuf.message import Message

from tercet.core.rpc_errors import Status
from tercet.core.wire.grpc import MessageReader, frame_message
from tercet.core.wire.http2.frames import ErrorCode
from tercet.core.wire.services import METHODS, Method
from tercet.net.client.rpc.framing import ClientFraming
from tercet.net.tls.connection import TlsConnection
from tercet.net.world import Connection, World

from tests.support.e2e.processes import HOST
from tests.support.net.server import http_harness


class Result(NamedTuple):
    """All that a caller has received."""

    code: int  # a gRPC status or, outside the gateway, an HTTP status; 0: success
    error: str = ""
    responses: Sequence[Any] = ()  # messages, or the body of an HTTP response


CLOSED = Result(-1, "the server has closed the connection")
_AUTH_STATUS = METHODS["/etcdserverpb.Auth/AuthStatus"]


class _Closed(OSError):
    pass


class _RaisesAtEnd:
    """A connection that raises ``OSError`` at its end, whether the server has closed or reset it."""

    def __init__(self, inner: Connection) -> None:
        self.send_all = inner.send_all
        self.close = inner.close
        self._inner = inner

    async def receive(self, max_bytes: int) -> bytes:
        if data := await self._inner.receive(max_bytes):
            return data
        raise _Closed


@dataclass
class _Call:
    stream: int
    method: Method
    reader: MessageReader = field(default_factory=lambda: MessageReader(1 << 30, ""))
    headers: dict[str, str] = field(default_factory=dict)  # and trailers
    responses: list[Any] = field(default_factory=list)
    has_ended: bool = False


class _GrpcClient:
    """One connection. The table sends thousands of requests, for which ``h2`` is too slow."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._framing = ClientFraming("test")
        self._calls: dict[int, _Call] = {}

    async def begin(self, method: Method, request: Message, metadata: tuple[tuple[str, str], ...]) -> _Call:
        stream = self._framing.open(method.path, metadata)
        data = frame_message(request.SerializeToString())
        assert self._framing.send(stream, data, not method.client_streaming) == len(data)
        call = self._calls[stream] = _Call(stream, method)
        await self._connection.send_all(self._framing.take_output())
        return call

    def cancel(self, call: _Call) -> None:
        """Reset the call's stream with the next request, if it is still open."""
        self._framing.reset(call.stream, ErrorCode.CANCEL)

    async def until(self, condition: Callable[[], bool]) -> None:
        while not condition():
            if output := self._framing.take_output():
                await self._connection.send_all(output)
            events: list[Any] = self._framing.receive(await self._connection.receive(65536))
            for kind, stream, value in events:
                if kind == "data":
                    call = self._calls[stream]
                    call.responses += map(call.method.response.FromString, call.reader.feed(value))
                    self._framing.replenish_window(stream, 0)
                elif kind == "headers":
                    self._calls[stream].headers |= {name.decode(): text.decode() for name, text in value}
                elif kind == "end":
                    self._calls[stream].has_ended = True


class Port:
    """A client of one port. It keeps one connection for gRPC, and one for unary HTTP requests.

    Args:
        context: Is used for TLS; None: plaintext.
    """

    def __init__(self, world: World, number: int, context: ssl.SSLContext | None = None) -> None:
        self._world = world
        self._number = number
        self._context = context
        self._connections: list[Connection] = []
        self._grpc: _GrpcClient | None = None
        self._http: http_harness.Client | None = None

    def close(self) -> None:
        while self._connections:
            self._connections.pop().close()
        self._grpc = self._http = None

    async def grpc(self, method: Method, request: Message, token: str = "", count: int = 0) -> Result:
        """Call a method. Read ``count`` responses of its stream, or with 0 all."""
        return await self._unless_closed(lambda: self._call_grpc(method, request, token, count))

    async def gateway(self, path: str, method: Method, request: Message, token: str, count: int) -> Result:
        """Like ``grpc``, with a POST to ``path``."""
        return await self._unless_closed(lambda: self._call_gateway(path, method, request, token, count))

    async def websocket(self, path: str, method: Method, request: Message, token: str) -> Result:
        """Like ``gateway``, for the first response of a stream."""
        return await self._unless_closed(lambda: self._call_websocket(path, method, request, token))

    async def http(self, verb: str, path: str, body: bytes = b"", headers: Sequence[str] = ()) -> Result:
        """Send a request that is not a call of the gateway."""

        async def send() -> Result:
            status, text = await self._request(verb, path, body, headers)
            return Result(0, "", [text]) if status < 300 else Result(status, text.decode())

        return await self._unless_closed(send)

    async def _unless_closed(self, send: Callable[[], Awaitable[Result]]) -> Result:
        try:
            with trio.fail_after(90):
                return await send()
        except (OSError, trio.BrokenResourceError):
            self.close()
            return CLOSED

    async def _connect(self, protocol: str) -> Any:
        connection = await self._world.net.connect(HOST, self._number)
        self._connections.append(connection)
        if self._context is not None:
            self._context.set_alpn_protocols([protocol])
            connection = TlsConnection(connection, self._context)
            await connection.handshake()
        return _RaisesAtEnd(connection)

    async def _call_grpc(self, method: Method, request: Message, token: str, count: int) -> Result:
        client = self._grpc = self._grpc or _GrpcClient(await self._connect("h2"))
        call = await client.begin(method, request, (("token", token),) if token else ())
        await client.until(lambda: call.has_ended or _has_enough(call.responses, count))
        if not call.has_ended:
            # A rejected watch keeps its stream. Any event that it leaks arrives during this call.
            later = await client.begin(_AUTH_STATUS, _AUTH_STATUS.request(), ())
            await client.until(lambda: later.has_ended)
        client.cancel(call)
        status = call.headers
        return _result(int(status.get("grpc-status", 0)), status.get("grpc-message", ""), call.responses)

    async def _request(self, verb: str, path: str, body: bytes, headers: Sequence[str]) -> tuple[int, bytes]:
        client = self._http = self._http or http_harness.Client(await self._connect("http/1.1"))
        await client.send(verb, path, body, *headers)
        status, _, text = await client.response()
        return status, text

    async def _call_gateway(
        self, path: str, method: Method, request: Message, token: str, count: int
    ) -> Result:
        headers = [f"Authorization: {token}"] if token else []
        body = MessageToJson(request, indent=None).encode()
        if not method.server_streaming:
            return _result_of_json(method, [(await self._request("POST", path, body, headers))[1]])
        client = http_harness.Client(await self._connect("http/1.1"))
        await client.send("POST", path, body, *headers)
        head = await client.until(b"\r\n\r\n")
        if b"chunked" not in head:
            client.buffer = head + b"\r\n\r\n" + client.buffer
            text = (await client.response())[2]
        else:
            text = b""
            while size := int(await client.until(b"\r\n"), 16):
                text += (await client.until(b"\r\n"))[:size]
                if text.endswith(b"\n") and (0 < count <= text.count(b"\n") or b'"canceled"' in text):
                    break
        self._connections.pop().close()
        return _result_of_json(method, text.splitlines())

    async def _call_websocket(self, path: str, method: Method, request: Message, token: str) -> Result:
        client = http_harness.Client(await self._connect("http/1.1"))
        headers = ["Connection: Upgrade", "Upgrade: websocket", "Sec-WebSocket-Version: 13"]
        headers += [f"Sec-WebSocket-Key: {'A' * 22}=="]
        headers += [f"Sec-WebSocket-Protocol: Bearer, {token}"] if token else []
        await client.send("GET", path, b"", *headers)
        status, _, text = await client.response()
        if status == 101:
            body = MessageToJson(request, indent=None).encode()
            assert len(body) < 126
            await client.connection.send_all(bytes([0x81, 0x80 | len(body), 0, 0, 0, 0]) + body)  # mask 0
            while (text := _first_frame(client.buffer)) is None:
                client.buffer += await client.connection.receive(65536)
        self._connections.pop().close()
        return _result_of_json(method, [text])


def _first_frame(data: bytes) -> bytes | None:
    """Return the payload of a server's WebSocket frame, or None if it is incomplete."""
    if len(data) < 10:
        return None
    start = {126: 4, 127: 10}.get(data[1], 2)
    size = int.from_bytes(data[2:start]) or data[1]
    return data[start : start + size] if len(data) >= start + size else None


def _has_enough(responses: list[Any], count: int) -> bool:
    return 0 < count <= len(responses) or any(getattr(response, "canceled", False) for response in responses)


def _result_of_json(method: Method, lines: Sequence[bytes]) -> Result:
    responses = []
    for line in lines:
        if not line.startswith(b"{"):
            return Result(Status.UNKNOWN, line.decode().strip(), responses)
        fields = json.loads(line)
        error = fields.get("error", fields)
        if "code" in error:
            return Result(error["code"], error["message"], responses)
        fields = fields["result"] if method.server_streaming else fields
        responses.append(ParseDict(fields, method.response()))
    return _result(0, "", responses)


def _result(code: int, error: str, responses: list[Any]) -> Result:
    """Return a result. An error that a response carries counts like the status of the call."""
    for position, response in enumerate(responses):
        others = responses[:position] + responses[position + 1 :]
        if reason := getattr(response, "cancel_reason", ""):
            assert response.created and response.canceled
            name, _, text = reason.removeprefix("rpc error: code = ").partition(" desc = ")
            codes = {status.name.title().replace("_", ""): status for status in Status}
            return Result(codes.get(name, Status.UNKNOWN), text or reason, [*others, *response.events])
        for part in (response, *getattr(response, "groups", ())):
            for failure in (*getattr(part, "failures", ()), getattr(part, "failure", None)):
                if failure is not None and failure.code:
                    return Result(failure.code, failure.message, others)
    return Result(code, error, responses)
