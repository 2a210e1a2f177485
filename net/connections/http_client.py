"""The HTTP/1.1 client, for bootstrap, discovery, the v2 proxy and the workloads. Callers set the timeouts."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from typing import Final, NamedTuple, Protocol

import h11
import trio

from ..common.address import read_url
from ..world import Connection

READ_BYTES: Final = 64 * 1024
HEAD_BYTES_MAX: Final = 16 * 1024
#: The largest body that ``receive_response`` buffers.
RESPONSE_BYTES_MAX: Final = 1_048_576
_SWITCHING_PROTOCOLS: Final = 101
_FORM: Final = ("Content-Type", "application/x-www-form-urlencoded")

Headers = list[tuple[str, str]]


class Response(NamedTuple):
    """A complete HTTP response. Header names are lowercase."""

    status: int
    headers: dict[bytes, bytes]
    body: bytes


class HttpExchange:
    """One request and its response on ``connection``, which the caller closes.

    ``headers`` must include ``Host`` and, if there is a body, its length or transfer encoding. The
    constructor raises ``ValueError`` for an invalid request. The async methods raise ``OSError`` if the
    connection fails or the response is invalid or truncated; the connection is then unusable.
    """

    def __init__(
        self,
        connection: Connection,
        method: str,
        target: str,
        headers: Headers,
        body: Sequence[bytes] = (),
        *,
        head_bytes_max: int = HEAD_BYTES_MAX,
    ) -> None:
        """Encode the request, without sending it. ``head_bytes_max`` limits the head of the response."""
        self._connection = connection
        self._http = h11.Connection(h11.CLIENT, max_incomplete_event_size=head_bytes_max)
        try:
            request = h11.Request(method=method, target=target, headers=headers)
            #: The encoded request: the head, each part of ``body``, and the end. Parts may be empty.
            self.request_parts = [self._encode(request)]
            for part in body:
                self.request_parts.append(self._encode(h11.Data(part)) if part else b"")
            self.request_parts.append(self._encode(h11.EndOfMessage()))
        except h11.LocalProtocolError as problem:
            raise ValueError(f"invalid HTTP request: {problem}") from None
        self.status = 0  # 0 until the response head arrives
        self.headers: dict[bytes, bytes] = {}  # by lowercase name
        self.raw_headers: list[tuple[bytes, bytes]] = []  # as received
        self.chunks: deque[bytes] = deque()  # the part of the body that is received but not consumed
        self.complete = False  # the response has ended, or the connection has switched protocols

    def _encode(self, event: h11.Event) -> bytes:
        return self._http.send(event) or b""

    @property
    def trailing_data(self) -> bytes:
        """The bytes received after a complete response."""
        data, _is_closed = self._http.trailing_data
        return data

    @property
    def reusable(self) -> bool:
        """Whether the response is complete and the connection can carry another exchange."""
        is_done = self._http.our_state is h11.DONE and self._http.their_state is h11.DONE
        return is_done and not self.trailing_data

    def feed(self, data: bytes) -> None:
        """Parse received bytes; b"" means EOF. Raises ``h11.RemoteProtocolError`` if they are invalid."""
        self._http.receive_data(data)
        while not self.complete:
            event = self._http.next_event()
            if event is h11.NEED_DATA:
                return
            if isinstance(event, h11.Data):
                self.chunks.append(bytes(event.data))
            elif isinstance(event, (h11.Response, h11.InformationalResponse)):
                is_interim = event.status_code < 200 and event.status_code != _SWITCHING_PROTOCOLS
                if not is_interim:
                    self.status = event.status_code
                    self.headers = dict(event.headers)
                    self.raw_headers = event.headers.raw_items()
            else:  # the end of the message, or a switch to another protocol
                self.complete = True

    def take_lines(self) -> list[bytes]:
        """Consume the complete lines in ``chunks`` and return them without their newlines."""
        *lines, rest = b"".join(self.chunks).split(b"\n")
        self.chunks = deque([rest] if rest else [])
        return lines

    async def send(self) -> None:
        """Send the whole request."""
        await self._connection.send_all(b"".join(self.request_parts))

    async def receive_more(self) -> None:
        """Receive and parse the next bytes of an incomplete response."""
        try:
            data = await self._connection.receive(READ_BYTES)
            has_ended_before_head = not data and not self.status
            if has_ended_before_head:  # h11's own message would only describe its state machine
                raise ConnectionResetError(
                    "the server closed the connection without a complete HTTP response"
                )
            self.feed(data)
        except (h11.RemoteProtocolError, trio.ClosedResourceError) as problem:
            raise ConnectionResetError(str(problem)) from None

    async def receive_head(self) -> None:
        """Wait for the status and the headers."""
        while not self.status:
            await self.receive_more()

    async def receive_chunk(self) -> bytes:
        """Return the next chunk of the body; b"" at the end."""
        while not self.chunks and not self.complete:
            await self.receive_more()
        return self.chunks.popleft() if self.chunks else b""

    async def receive_response(self) -> Response:
        """Return the whole response. Raises ``ValueError`` if its body exceeds ``RESPONSE_BYTES_MAX``."""
        body = bytearray()
        while chunk := await self.receive_chunk():
            body += chunk
            if len(body) > RESPONSE_BYTES_MAX:
                raise ValueError("the response is too large")
        return Response(self.status, self.headers, bytes(body))


class _Dialer(Protocol):
    """A ``net.connections.dial.Dialer``. That module imports this one."""

    async def dial(self, url: str) -> Connection: ...


async def http_request(
    dialer: _Dialer, url: str, target: str, *, method: str = "GET", form: str = "", proxy: str = ""
) -> Response:
    """Send one request on a new connection and return the response.

    ``proxy`` is the URL of an HTTP proxy, or "" for none.

    Raises:
        OSError: The connection failed, or the response is not valid HTTP.
        ValueError: The request is invalid, or the response is too large.
    """
    headers = [("Host", read_url(url).authority), ("Connection", "close")]
    if form:
        headers += [_FORM, ("Content-Length", str(len(form)))]
    if proxy:
        target = url + target  # a proxy needs the whole URL
    connection = await dialer.dial(proxy or url)
    try:
        exchange = HttpExchange(connection, method, target, headers, [form.encode()])
        await exchange.send()
        return await exchange.receive_response()
    finally:
        connection.close()


async def open_tunnel(connection: Connection, authority: str) -> None:
    """Open a tunnel to ``authority`` (``host:port``) through an HTTP proxy. Raises like ``http_request``."""
    exchange = HttpExchange(connection, "CONNECT", authority, [("Host", authority)])
    await exchange.send()
    await exchange.receive_head()
    if exchange.status != 200:
        raise ConnectionAbortedError(f"the HTTP proxy rejected a tunnel to {authority}: {exchange.status}")
