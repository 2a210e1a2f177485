"""A minimal v2 API client for any world: one connection, one request at a time."""

from __future__ import annotations

from base64 import b64encode
from collections import deque
from types import TracebackType
from typing import Any
from urllib.parse import quote, urlencode

import msgspec
import trio

from tercet.core.errors import OutcomeUnknown
from tercet.core.rpc_errors import NO_SPACE
from tercet.net.connections.http_client import HttpExchange
from tercet.net.world import Connection, World

from .http_variants import encode_request, send_pieces

_WITH_BODY = ("PUT", "POST")
_BROKEN = (OSError, trio.BrokenResourceError, trio.ClosedResourceError)


def host_of(url: str) -> str:
    """Return the host in a member's client URL."""
    return url.removeprefix("http://").partition(":")[0]


class V2Reply(msgspec.Struct, frozen=True):
    """A response or a watch event."""

    status: int
    index: int  # X-Etcd-Index; 0 if absent
    body: Any  # the decoded JSON; None if there was none

    @property
    def node(self) -> dict[str, Any]:
        """The node of a successful response."""
        node: dict[str, Any] = self.body["node"]
        return node


class V2Client:
    """A client of the member at ``host:port``. Use it in ``async with``; it connects on the first request.

    ``login`` is the (name, password) sent with each request. It may be changed.
    """

    def __init__(
        self, world: World, host: str, port: int = 2379, *, login: tuple[str, str] | None = None
    ) -> None:
        self._world = world
        self._host = host
        self._port = port
        self.login = login
        self._rng = world.rng.stream("manners")
        self._connection: Connection | None = None
        self._exchange: HttpExchange | None = None  # None once its response has been consumed
        self._lines: deque[bytes] = deque()  # complete body lines that are not consumed yet

    async def __aenter__(self) -> V2Client:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def close(self) -> None:
        """Close the connection. The next request reconnects."""
        if self._connection is not None:
            self._connection.close()
            self._connection = None

    async def request(self, method: str, key: str, **fields: str | int) -> V2Reply:
        """Send a request for a key with these parameters, and return the response.

        Raises:
            OutcomeUnknown: The connection failed, or the status is 5xx. A write may have taken effect.
        """
        await self.begin(method, key, **fields)
        reply = await self.next()
        if reply is None:
            raise OutcomeUnknown("the response has no body")
        await self._discard_rest()
        _require_definite(reply.status, reply.body)
        return reply

    async def begin(self, method: str, key: str, **fields: str | int) -> None:
        """Like ``request``, but for a streaming response, whose lines ``next`` returns."""
        form = urlencode(fields)
        path = f"/v2/keys{quote(key)}"
        if form and method not in _WITH_BODY:
            path = f"{path}?{form}"
        await self._begin(method, path, form)

    async def request_path(self, method: str, path: str, body: str = "") -> tuple[int, Any]:
        """Request any other path. Return the status and the decoded JSON or None. Raises like ``request``."""
        exchange = await self._begin(method, path, body)
        reply = await self.next()
        if reply is not None:
            await self._discard_rest()
        decoded = None if reply is None else reply.body
        _require_definite(exchange.status, decoded)
        return exchange.status, decoded

    async def _discard_rest(self) -> None:
        """Read the response to its end, so that the connection can be reused."""
        while await self.next() is not None:
            pass

    async def _begin(self, method: str, target: str, body: str) -> HttpExchange:
        self._lines.clear()
        try:
            exchange = await self._send(method, target, body)
            await exchange.receive_head()
        except _BROKEN as problem:
            raise self._close_with_error(problem) from problem
        self._lines += exchange.take_lines()
        return exchange

    async def next(self) -> V2Reply | None:
        """Wait for the next line of the response; None at its end. Raises like ``request``."""
        exchange = self._exchange
        if exchange is None:
            raise self._close_with_error("no response is pending")
        while not self._lines:
            if exchange.complete:
                self._exchange = None
                if not exchange.reusable:
                    self.close()
                return None
            try:
                await exchange.receive_more()
            except _BROKEN as problem:
                raise self._close_with_error(problem) from problem
            self._lines += exchange.take_lines()
        index = int(exchange.headers.get(b"x-etcd-index", b"0"))
        return V2Reply(exchange.status, index, msgspec.json.decode(self._lines.popleft()))

    def _close_with_error(self, problem: object) -> OutcomeUnknown:
        """Close the connection, and return the error for the caller to raise."""
        self.close()
        return OutcomeUnknown(f"{self._host}: {problem}")

    async def _send(self, method: str, target: str, form: str) -> HttpExchange:
        """Send a request. Reconnect first if the previous response has not been read to its end."""
        if self._connection is None or self._exchange is not None:
            self.close()
            self._connection = await self._world.net.connect(self._host, self._port)
        body = form.encode() if method in _WITH_BODY else b""
        headers = [("Host", self._host)]
        if body:
            headers.append(("Content-Type", "application/x-www-form-urlencoded"))
        if self.login is not None:
            credentials = b64encode(":".join(self.login).encode()).decode()
            headers.append(("Authorization", f"Basic {credentials}"))
        self._exchange, pieces = encode_request(self._rng, self._connection, method, target, headers, body)
        await send_pieces(self._world.clock, self._connection, pieces)
        return self._exchange


def _require_definite(status: int, body: object) -> None:
    if status >= 500:  # for example, the request timed out on the member
        # The v2 API has no error code for a full database. It reports an internal error with this cause.
        is_full = isinstance(body, dict) and NO_SPACE.message in (body.get("cause"), body.get("message"))
        cause = NO_SPACE.fresh() if is_full else None
        raise OutcomeUnknown(f"status {status}: {body}") from cause
