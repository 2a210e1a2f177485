"""The HTTP/1.1 fast path: small, fully buffered requests, each served with a single write.

Clients repeat the same headers, so each header block is parsed once per connection and then looked up by its
bytes. No parser runs and no task waits for the response. If the handler sets ``FastRequest.cached_handler``,
the request line is cached too. Anything unusual (another HTTP version, a chunked body, an unknown header, an
unsupported path) falls back to the general path in ``connection``, one request at a time.
"""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from email.utils import formatdate
from http import HTTPStatus
from typing import Final, Protocol, TypeAlias

import trio

from tercet.net.world import Connection, World

from ..loopback_call import metadata_of

__all__ = [
    "BUFFER_BYTES",
    "SENT_BYTES",
    "DeferBody",
    "FastHandler",
    "FastPath",
    "FastRequest",
    "Reply",
    "SendBody",
]  # fmt: skip

#: Larger requests take the general path.
REQUEST_BYTES_MAX: Final = 64 * 1024
#: Idle timeout. A connection is closed after 1 to 1.5 times this duration.
IDLE_SECONDS: Final = 120.0
_CACHED_HEADS_MAX: Final = 32  # per connection
_CACHED_HEAD_BYTES: Final = 4096  # bytes; longer header blocks are not cached
_CACHED_REQUEST_BYTES: Final = 1024  # bytes, including the request line
#: Bytes per write. Must exceed what the TLS layer encrypts and buffers at a time.
SENT_BYTES: Final = 256 * 1024
#: Go's HTTP server sends Content-Length only if the body fits in its buffer.
BUFFER_BYTES: Final = 2048


class Reply(Protocol):
    """Sends the response to a request. Call it once."""

    def __call__(self, status: int, headers: bytes, body: bytes, trailers: bytes = b"", /) -> None:
        """Send the response immediately. Headers and trailers are CRLF-terminated lines."""


#: Produces the chunks of a large body.
Pieces: TypeAlias = Callable[[], Awaitable[list[bytes]]]
#: Sends the deferred body; b"" for an empty one.
SendBody: TypeAlias = Callable[[bytes], None]
#: Sends the headers now and defers the body. The callback runs when the body is sent or the client
#: disconnects.
DeferBody: TypeAlias = Callable[[bytes, Callable[[], None]], SendBody]

_STATUS: Final[Mapping[int, bytes]] = {
    status.value: f"HTTP/1.1 {status.value} {status.phrase}\r\n".encode() for status in HTTPStatus
}
_NOT_ASCII: Final = re.compile(rb"[\x80-\xff]")
_CHUNKED: Final = b"Transfer-Encoding: chunked\r\n"
#: Headers that the fast path understands or can safely ignore.
_PLAIN: Final = frozenset(
    {b"accept", b"accept-encoding", b"accept-language", b"cache-control", b"connection", b"content-length",
     b"content-type", b"host", b"keep-alive", b"pragma", b"user-agent", b"authorization"}
)  # fmt: skip


class FastRequest:
    """A request with its raw method and target, and its body.

    ``metadata`` comes from ``loopback_call.metadata_of``. Use ``reply_in_pieces`` for a body that is slow to
    produce, and ``defer_body`` to send the headers now and the body later.

    The handler may set ``cached_handler`` to a function that serves later requests with identical headers,
    given their body, and returns False to fall back to the general path. It is cached, so it must not
    reference this request.
    """

    __slots__ = (
        "body",
        "cached_handler",
        "content_type",
        "defer_body",
        "metadata",
        "method",
        "reply_in_pieces",
        "target",
    )  # fmt: skip

    def __init__(
        self,
        method: bytes,
        target: bytes,
        head: _Head,
        body: bytes,
        reply_in_pieces: Callable[[bytes, Pieces], None],
        promise: DeferBody,
    ) -> None:
        self.cached_handler: Callable[[bytes], bool] | None = None
        self.method = method
        self.target = target
        self.content_type = head.content_type
        self.metadata = head.metadata
        self.body = body
        self.reply_in_pieces = reply_in_pieces
        self.defer_body = promise


class FastHandler(Protocol):
    """A handler for fast-path requests."""

    def take(self, request: FastRequest, reply: Reply) -> bool:
        """Respond through ``reply``, now or later, or return False to use the general path."""


class _Head:
    """A parsed header block."""

    __slots__ = ("content_type", "length", "metadata")

    def __init__(self, length: int, content_type: bytes, metadata: Mapping[str, str]) -> None:
        self.length = length
        self.metadata = metadata
        self.content_type = content_type


def _read_head(block: bytes, allowed: Callable[[str], bool]) -> _Head | None:
    """Parse a header block. Return None if it needs the general path."""
    found: dict[bytes, bytes] = {}
    for line in block.split(b"\r\n")[1:]:
        name, colon, value = line.partition(b":")
        name = name.lower()
        if not colon or name in found or b"\n" in value or b"\r" in value:
            return None
        if name not in _PLAIN and not name.startswith(b"grpc-metadata-"):
            return None
        found[name] = value.strip(b" \t")
    length = found.get(b"content-length", b"0")
    host = found.get(b"host")
    if host is None or not length.isdigit() or len(length) > 9 or not allowed(host.decode("latin-1")):
        return None
    if found.get(b"connection", b"keep-alive").lower() != b"keep-alive":
        return None
    texts = {name.decode("latin-1"): value.decode("latin-1") for name, value in found.items()}
    return _Head(int(length), found.get(b"content-type", b""), metadata_of(texts))


def _escaped(data: bytes) -> bytes:
    """Percent-encode non-ASCII bytes in the request line, which curl sends unescaped."""
    line, end, rest = data.partition(b"\r\n")
    return data if line.isascii() else _NOT_ASCII.sub(lambda one: b"%%%02X" % ord(one[0]), line) + end + rest


class FastPath:
    """Serves one connection on the fast path.

    Args:
        allowed: Returns whether a Host header is allowed.
        headers: Header lines to include in every response.
    """

    def __init__(
        self,
        world: World,
        connection: Connection,
        handler: FastHandler,
        allowed: Callable[[str], bool],
        headers: bytes,
    ) -> None:
        self._clock = world.clock
        self._connection = connection
        self._handler = handler
        self._allowed = allowed
        self._headers = headers
        self._heads: dict[bytes, _Head | None] = {}
        #: Maps a request line plus headers to the body length and the cached handler.
        self._known: dict[bytes, tuple[int, Callable[[bytes], bool]]] = {}
        self._data = b""  # received but not yet served
        self._ended = False  # the client sent EOF
        self._responded = True
        self._active_at = 0.0  # time of the last request or write progress
        self._woken: trio.Event | None = None  # set when the response that blocks the next request is sent
        self._on_release: Callable[[], None] | None = None  # cleanup callback of a deferred response
        self._unsent = b""  # remainder of its headers
        self._receive_scope = trio.CancelScope()
        self._nursery: trio.Nursery | None = None
        self._second = 0  # the second that ``_date`` represents
        self._date = b""

    async def serve(self, data: bytes) -> bytes | None:
        """Serve requests. Return the bytes for the general path, or None if the connection ended."""
        self._data = data
        self._active_at = self._clock.monotonic()
        left: bytes | None = None
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            try:
                with suppress(trio.BrokenResourceError, trio.ClosedResourceError):  # the client disconnected
                    left = await self._serve_until_idle()
            finally:
                self._nursery = None  # the node's task may still respond later
                self._known.clear()  # break the reference cycle
                self._release()
            nursery.cancel_scope.cancel()
        return left

    async def _serve_until_idle(self) -> bytes | None:
        clock = self._clock
        while self._on_release is not None or clock.monotonic() - self._active_at < IDLE_SECONDS:
            with clock.timeout(IDLE_SECONDS / 2):
                return await self._serve()
        return None

    async def _serve(self) -> bytes | None:
        while True:
            taken = 0
            if self._data and self._on_release is None:
                await self._wait_for_response()
                taken = self._dispatch(self._data)
                if taken < 0:
                    return _escaped(self._data)
                self._data = self._data[taken:]
            if not taken:
                with trio.CancelScope() as self._receive_scope:
                    await self._connection.receive_each(self._on_data)
                if self._on_release is not None and (self._ended or len(self._data) > REQUEST_BYTES_MAX):
                    return None
                if self._ended:
                    await self._wait_for_response()
                    return None

    def _on_data(self, data: bytes) -> bool:
        """Serve a single complete request inline. Return False if the connection's task must take over."""
        if self._responded and not self._data and data:
            taken = self._dispatch(data)
            if taken == len(data):
                return True
            data = data[max(taken, 0) :]
        self._data += data
        self._ended = not data
        return False

    async def _wait_for_response(self) -> None:
        while not self._responded:
            self._woken = trio.Event()
            await self._woken.wait()
            self._woken = None

    def _dispatch(self, data: bytes) -> int:
        """Serve the first request; return its length, 0 if incomplete, or -1 for the general path."""
        end = data.find(b"\r\n\r\n")
        known = self._known.get(data[: end + 4])
        if known is None:
            return self._dispatch_uncached(data, end)
        size = end + 4 + known[0]
        if size > len(data):
            return 0
        self._responded = False
        self._active_at = self._clock.monotonic()
        if known[1](data[end + 4 : size]):
            return size
        self._responded = True
        return -1

    def _dispatch_uncached(self, data: bytes, end: int) -> int:
        """Like ``_dispatch``, for uncached headers that end at ``end``."""
        if end < 0:
            return -1 if len(data) > REQUEST_BYTES_MAX else 0
        line_end = data.find(b"\r\n")
        block = data[line_end:end]
        head = self._heads[block] if block in self._heads else self._cache_head(block)
        line = data[:line_end].split(b" ")
        if head is None or len(line) != 3 or line[2] != b"HTTP/1.1":
            return -1
        size = end + 4 + head.length
        if size > len(data):
            return -1 if size > REQUEST_BYTES_MAX else 0
        request = FastRequest(
            line[0], line[1], head, data[end + 4 : size], self._reply_in_pieces, self._defer_body
        )
        self._responded = False
        self._active_at = self._clock.monotonic()
        if not self._handler.take(request, self._reply):
            self._responded = True
            return -1
        if request.cached_handler is not None and end < _CACHED_REQUEST_BYTES:
            if len(self._known) >= _CACHED_HEADS_MAX:
                self._known.clear()
            self._known[data[: end + 4]] = head.length, request.cached_handler
        return size

    def _cache_head(self, block: bytes) -> _Head | None:
        head = _read_head(block, self._allowed)
        if len(block) <= _CACHED_HEAD_BYTES:
            if len(self._heads) >= _CACHED_HEADS_MAX:
                self._heads.clear()
            self._heads[block] = head
        return head

    def _head(self, status: int, headers: bytes, framing: bytes, body: bytes = b"") -> bytes:
        """Return the status line and headers, followed by ``body``."""
        now = int(self._clock.wall())
        if now != self._second:
            self._second, self._date = now, f"Date: {formatdate(now, usegmt=True)}\r\n\r\n".encode()
        return b"".join((_STATUS[status], self._headers, headers, framing, self._date, body))

    def _reply(self, status: int, headers: bytes, body: bytes, trailers: bytes = b"", /) -> None:
        if len(body) > BUFFER_BYTES or trailers:
            framing, body = _CHUNKED, b"%x\r\n%b\r\n0\r\n%b\r\n" % (len(body), body, trailers)
        else:
            framing = b"Content-Length: %d\r\n" % len(body)
        self._send_last(self._head(status, headers, framing, body))

    def _send_last(self, data: bytes) -> None:
        """Send the final part of a response."""
        taken = self._try_send(data)
        if taken == len(data):
            self._done()
        elif self._nursery is not None:
            self._nursery.start_soon(self._send_rest, data[taken:])

    def _try_send(self, data: bytes) -> int:
        """Send without blocking and return the number of bytes accepted."""
        try:
            return self._connection.try_send(data)
        except (OSError, trio.ClosedResourceError):
            return len(data)  # the reader will see the error too

    def _done(self) -> None:
        self._responded = True
        if self._woken is not None:
            self._woken.set()

    def _defer_body(self, headers: bytes, on_release: Callable[[], None]) -> SendBody:
        self._on_release = on_release
        head = self._head(200, headers, _CHUNKED)
        self._unsent = head[self._try_send(head) :]
        return self._send_deferred

    def _send_deferred(self, body: bytes) -> None:
        """Send the deferred body, unless the client has disconnected."""
        if self._on_release is not None:
            self._release()
            self._active_at = self._clock.monotonic()
            chunk = b"%x\r\n%b\r\n" % (len(body), body) if body else b""
            self._send_last(self._unsent + chunk + b"0\r\n\r\n")
            if self._data:
                self._receive_scope.cancel()  # the next request is already buffered

    def _release(self) -> None:
        on_release, self._on_release = self._on_release, None
        if on_release is not None:
            on_release()

    def _reply_in_pieces(self, headers: bytes, pieces: Pieces) -> None:
        if self._nursery is not None:
            self._nursery.start_soon(self._send_pieces, headers, pieces)

    async def _send_pieces(self, headers: bytes, pieces: Pieces) -> None:
        body = await pieces()
        with suppress(OSError, trio.ClosedResourceError):
            await self._connection.send_all(self._head(200, headers, _CHUNKED))
            for piece in body:
                await self._send(b"%x\r\n%b\r\n" % (len(piece), piece))
            await self._connection.send_all(b"0\r\n\r\n")
        self._done()

    async def _send_rest(self, data: bytes) -> None:
        """Send the data that the kernel did not accept immediately."""
        with suppress(OSError, trio.ClosedResourceError):
            await self._send(data)
        self._done()

    async def _send(self, data: bytes) -> None:
        """Send in parts, resetting the idle timer after each."""
        for start in range(0, len(data), SENT_BYTES):
            await self._connection.send_all(data[start : start + SENT_BYTES])
            self._active_at = self._clock.monotonic()
