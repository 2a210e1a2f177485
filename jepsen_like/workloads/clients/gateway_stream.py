"""A streaming call through the JSON gateway, on a dedicated connection.

It is usually a WebSocket with one JSON object per message. A call that needs only its first request may use a
POST instead, which returns JSON lines.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Any, Final

import msgspec
import trio
from google.protobuf.json_format import MessageToJson
from wsproto.connection import Connection as Frames
from wsproto.connection import ConnectionType
from wsproto.events import CloseConnection, TextMessage

from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.core.wire.services import Method
from tercet.net.client.rpc.errors import ConnectionLost, rpc_error
from tercet.net.connections.http_client import READ_BYTES, Headers, HttpExchange
from tercet.net.world import Connection, World

from .gateway_json import serialize_response
from .http_variants import encode_request, send_pieces

_POST_FRACTION: Final = 0.5  # fraction of eligible calls that use POST
_SPLIT_FRACTION: Final = 0.3  # fraction of messages that are split into two frames
_BROKEN: Final = (OSError, trio.ClosedResourceError)
# The opcodes and the FIN bit in the first byte of a WebSocket frame.
_TEXT: Final = 1
_CONTINUATION: Final = 0
_FIN: Final = 0x80
_MASKED: Final = 0x80  # in its second byte
_WEBSOCKET_KEY: Final = "dGhlIHNhbXBsZSBub25jZQ=="


def headers_of(authority: str, metadata: tuple[tuple[str, str], ...]) -> Headers:
    """Convert gRPC metadata to HTTP headers."""
    headers = [("Host", authority)]
    for key, value in metadata:
        name = "Authorization" if key == "token" else f"Grpc-Metadata-{key}"
        headers.append((name, value))
    return headers


class GatewayStream:
    """The part of ``net.client.rpc.channel.Call`` that a client uses. It connects on the first receive."""

    def __init__(
        self, world: World, authority: str, method: Method, path: str, metadata: tuple[tuple[str, str], ...]
    ) -> None:
        """Prepare a call of ``method``, whose HTTP path is ``path``, on the member at ``authority``."""
        self.ended = False
        self.on_end: Callable[[], None] | None = None  # called once, by ``cancel``
        self.abandoned = False
        self.is_retryable = False  # without effect: HTTP/1.1 has no PING
        self._world = world
        self._authority = authority
        self._method = method
        self._path = path
        self._headers = headers_of(authority, metadata)
        self._rng = world.rng.stream("gateway")
        self._connection: Connection | None = None
        self._http: HttpExchange | None = None
        self._frames: Frames | None = None  # WebSocket state, set after the handshake
        self._queued: list[str] = []  # messages queued until the handshake
        self._unsent = b""  # frames that the connection has not accepted yet
        self._may_post = True  # no request follows the first one
        self._responses: deque[str | bytes] = deque()  # received but not yet consumed
        self._partial_message = b""  # incomplete WebSocket message

    @property
    def messages(self) -> deque[str | bytes]:
        """The responses that have arrived and were not received yet, as JSON text."""
        return self._responses

    # -- sending ----------------------------------------------------------------------------------

    def send(self, message: bytes, *, end: bool = False) -> None:
        """See ``Call.send``."""
        request = self._method.request.FromString(message)
        # A POST has a single body, so it fits only a first request that no other one will follow.
        self._may_post = not self._queued and (end or _is_only_request(request))
        text = MessageToJson(request, indent=None)
        if self._frames is None:
            self._queued.append(text)
        else:
            self._unsent += self._framed(text)
            self._flush()

    def _framed(self, text: str) -> bytes:
        """Encode a message as 1 or 2 frames. The mask is zero, so the payload is unchanged."""
        data = text.encode()
        if self._rng.random() >= _SPLIT_FRACTION:
            return _frame(_TEXT | _FIN, data)
        middle = len(data) // 2
        return _frame(_TEXT, data[:middle]) + _frame(_CONTINUATION | _FIN, data[middle:])

    def _flush(self) -> None:
        assert self._connection is not None
        try:
            sent_bytes = self._connection.try_send(self._unsent)
            self._unsent = self._unsent[sent_bytes:]
        except _BROKEN:
            self._unsent = b""  # the receiver will see the error

    async def _connect(self) -> None:
        """Connect and send the POST request or the WebSocket handshake."""
        host, _, port = self._authority.partition(":")
        connection = await self._world.net.connect(host, int(port))
        self._connection = connection
        needs_post = not self._method.server_streaming
        if needs_post or (self._may_post and self._rng.random() < _POST_FRACTION):
            await self._send_post(connection)
        else:
            await self._send_websocket_handshake(connection)

    async def _send_post(self, connection: Connection) -> None:
        """Send all queued messages as the body of one request."""
        body = "".join(self._queued).encode()
        self._http, pieces = encode_request(self._rng, connection, "POST", self._path, self._headers, body)
        await send_pieces(self._world.clock, connection, pieces)

    async def _send_websocket_handshake(self, connection: Connection) -> None:
        upgrade = [
            ("Connection", "Upgrade"), ("Upgrade", "websocket"),
            ("Sec-WebSocket-Version", "13"), ("Sec-WebSocket-Key", _WEBSOCKET_KEY),
        ]  # fmt: skip
        self._http = HttpExchange(connection, "GET", self._path, [*self._headers, *upgrade])
        await self._http.send()

    # -- receiving --------------------------------------------------------------------------------

    async def receive(self) -> bytes | None:
        """Return the next response, or None at the end of the stream; see ``Call.receive``."""
        try:
            if self._connection is None:
                await self._connect()
            while not self._responses and not self.ended:
                await self._receive_more()
        except _BROKEN as problem:
            self.cancel()
            raise ConnectionLost(f"{self._authority}: {problem}") from problem
        if not self._responses:
            return None
        return self._decode_response(self._responses.popleft())

    def _decode_response(self, text: str | bytes) -> bytes:
        """Return the protobuf encoding of a JSON response. If it is an error, end the call and raise it."""
        response: dict[str, Any] = msgspec.json.decode(text)
        if "code" in response:  # the request was rejected before the stream began
            self.cancel()
            raise rpc_error(response["code"], response["message"])
        if not self._method.server_streaming:  # a unary response has no envelope
            response = {"result": response}
        if "error" in response:
            self.cancel()
            error = response["error"]  # the code is named grpc_code before etcd 3.6
            raise rpc_error(error.get("code") or error["grpc_code"], error["message"])
        return serialize_response(response["result"], self._method)

    async def _receive_more(self) -> None:
        """Receive and parse the next bytes."""
        assert self._connection is not None
        data = await self._connection.receive(READ_BYTES)
        if not data:
            self.cancel()
            raise ConnectionLost(f"{self._authority} closed the connection")
        if self._frames is None:
            self._read_response(data)
        else:
            self._frames.receive_data(data)
            self._read_frames(self._frames)
        if self._unsent:
            self._flush()

    def _read_response(self, data: bytes) -> None:
        """Parse bytes of the HTTP response, which either accepts the WebSocket or has JSON lines."""
        http = self._http
        assert http is not None
        http.feed(data)
        if http.status == 101:  # Switching Protocols
            self._frames = Frames(ConnectionType.CLIENT, trailing_data=http.trailing_data)
            self._unsent = b"".join(map(self._framed, self._queued))
            self._read_frames(self._frames)
            return
        self._responses += http.take_lines()
        if http.complete:
            self._responses += http.chunks  # a last line without a newline
            self.cancel()

    def _read_frames(self, frames: Frames) -> None:
        for event in frames.events():
            if isinstance(event, TextMessage):
                self._partial_message += event.data.encode()
                if event.message_finished:
                    self._responses.append(self._partial_message)
                    self._partial_message = b""
            elif isinstance(event, CloseConnection):
                self.cancel()

    def cancel(self) -> None:
        """See ``Call.cancel``. Messages that have already arrived can still be received."""
        if self.on_end is not None:
            self.on_end()
            self.on_end = None
        self.ended = True
        if self._connection is not None:
            self._connection.close()


def _is_only_request(request: Any) -> bool:
    """Return whether no further request will follow: a watch that never requests progress."""
    return isinstance(request, rpc.WatchRequest) and not request.create_request.progress_notify


def _frame(kind: int, data: bytes) -> bytes:
    """Encode a client frame (RFC 6455). ``kind`` is its first byte."""
    size = len(data)
    if size < 126:
        length = bytes([_MASKED | size])
    else:  # 126 announces a length of 2 bytes
        length = bytes([_MASKED | 126]) + size.to_bytes(2, "big")
    mask = bytes(4)
    assert size < 1 << 16, "requests of streams are small"
    return bytes([kind]) + length + mask + data
