"""The server side of one HTTP/1.1 connection: keep-alive, response framing, timeouts and backpressure.

Requests are served one at a time. A small, plain request is offered to an inline handler, which runs in the
receive callback and responds with a single write, so no task wakes up. The connection's task gets every other
request from ``next_request``, and finishes inline responses that the kernel did not accept at once.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Mapping
from contextlib import aclosing
from email.utils import formatdate
from functools import partial
from http import HTTPStatus
from typing import Final, Protocol, TypeAlias

import trio

from tercet.net.common.request_memory import IsAuthenticated, RequestAccount
from tercet.net.common.response_memory import Account
from tercet.net.common.work_budget import SLICE_SECONDS
from tercet.net.world import Connection, World

from ...common.response_memory import PROGRESS_BYTES
from ..sending import send_some
from .parser import BODY_BYTES_MAX, HEAD_BYTES_MAX, Head, RequestParser
from .uploads import SMALL_BODY_BYTES, Uploads

#: Timeout for each write, and for each ``PROGRESS_BYTES`` of a body.
#: An idle connection is closed after 1 to 1.5 times this.
IDLE_SECONDS: Final = 120.0  # Fixed: it limits the time without progress, far above any round trip.
#: Go's HTTP server sends Content-Length only if the body fits in its buffer.
BUFFER_BYTES: Final = 2048
_READ_BYTES: Final = 64 * 1024
_WRITE_BYTES: Final = 256 * 1024

_STATUS: Final[Mapping[int, bytes]] = {
    status.value: f"HTTP/1.1 {status.value} {status.phrase}\r\n".encode() for status in HTTPStatus
} | {499: b"HTTP/1.1 499 Client Closed Request\r\n"}  # the gateway's status for CANCELLED
_CHUNKED: Final = b"Transfer-Encoding: chunked\r\n"

Headers: TypeAlias = list[tuple[str, str]]
#: Serves a request, given its body. It returns False, before any effect, to leave the request to the task.
InlineHandler: TypeAlias = Callable[[bytes], bool]
#: Sends a deferred body; b"" for an empty one.
SendBody: TypeAlias = Callable[[bytes], None]


class InlineRouter(Protocol):
    """Selects the requests that are served without a task."""

    def bind(self, head: Head, http: HttpProtocol) -> InlineHandler | None:
        """Return the handler for all requests with this head on this connection, or None to use the task.

        For each request, now or later, the handler calls one of ``http.reply``, ``http.reply_in_pieces`` and
        ``http.defer_body``.
        """


def encode_headers(headers: Headers) -> bytes:
    """Return CRLF-terminated header lines. Raises ``ValueError`` if a header contains a line break."""
    lines = "".join(f"{name}: {value}\r\n" for name, value in headers)
    if not lines.count("\r") == lines.count("\n") == len(headers):
        raise ValueError("a response header contains a line break")
    return lines.encode("latin-1")


def _chunk(data: bytes) -> bytes:
    return b"%x\r\n%b\r\n" % (len(data), data) if data else b""


class HttpProtocol:
    """One connection. Its async methods raise ``ConnectionError`` if the client is gone or too slow.

    Headers and trailers are passed as CRLF-terminated lines.
    """

    def __init__(
        self, world: World, connection: Connection, max_request_bytes: int, is_authenticated: IsAuthenticated
    ) -> None:
        """Set up the parser and the memory accounts. ``max_request_bytes`` may raise the body limit."""
        self.account = Account(world.response_memory, connection.close)
        self.uploads = Uploads(RequestAccount(world.request_memory, is_authenticated, connection.close))
        self.headers: Mapping[str, str] = {}  # of the task's request
        self.is_http_1_0 = False  # the task's request is HTTP/1.0, which has no chunks
        self.streaming = False  # the task has begun a response and not ended it
        self._omits_body = False  # the task's response must not have a body
        self._clock = world.clock
        self._connection = connection
        self._router: InlineRouter | None = None
        self._inline_headers = b""
        self._parser = RequestParser(max(BODY_BYTES_MAX, 2 * max_request_bytes))
        self._keep_alive = True
        self._has_received_eof = False
        self._last_active_at = 0.0  # when the last request or response was processed
        self._task_wait_scope = trio.CancelScope()  # cancel it to wake the task
        self._needs_task = False  # the parser's current request is not served inline
        self._is_response_pending = False  # an inline response is outstanding
        self._is_input_blocked = False  # further input waits for that response
        self._send_remainder: Callable[[], Awaitable[None]] | None = None  # sends the rest of that response
        self._on_release: Callable[[], None] | None = None  # set while its body is deferred
        self._date_second = -1  # the second that ``_date`` represents
        self._date = b""

    def open(self, first_bytes: bytes, router: InlineRouter, inline_headers: bytes) -> None:
        """Start with the bytes that were already read. Every inline response gets ``inline_headers``."""
        self._parser.buffer = first_bytes
        self._router = router
        self._inline_headers = inline_headers

    def close(self) -> None:
        """Release a deferred response and break reference cycles. The caller closes the connection."""
        self._router = None
        self._send_remainder = None
        self._parser.clear()
        self.account.close()
        self.uploads.release()
        self._release_deferred()

    # ---- receiving

    async def next_request(self) -> tuple[Head, bytes] | None:
        """Serve inline requests until one needs the task. Return its head and body, or None to close.

        Raises:
            ProtocolError: The caller may still send a response, which is the last one.
        """
        if self.streaming or not self._keep_alive:
            return None
        # If the head is malformed, the caller's error response has a body and closes the connection.
        self._keep_alive = False
        self._omits_body = False
        head = await self._wait_for_head()
        self._needs_task = False
        if head is None:
            return None
        self.headers = head.fields.headers
        self.is_http_1_0 = head.is_http_1_0
        self._omits_body = head.method == "HEAD"
        if not head.is_http_1_0 and self.headers.get("expect", "").lower() == "100-continue":
            await self._send(_STATUS[100] + b"\r\n")
        body = await self._read_body_while_it_arrives()
        if body is None:
            return None
        self._keep_alive = head.fields.keep_alive and not head.is_http_1_0 and head.method != "CONNECT"
        return head, body

    async def _read_body_while_it_arrives(self) -> bytes | None:
        """Like ``_read_body``, but also return None if the client sends too little for ``IDLE_SECONDS``."""
        while True:
            bytes_before = self._parser.body_bytes
            body = None
            with self._clock.timeout(IDLE_SECONDS) as scope:
                body = await self._read_body()
            if not scope.cancelled_caught:
                return body
            if self._parser.body_bytes - bytes_before < PROGRESS_BYTES:
                return None

    async def _read_body(self) -> bytes | None:
        """Return the body, or None at EOF. A large one counts until its response begins."""
        while (body := self._parser.read_body()) is None:
            await self.uploads.charge(self._parser.body_bytes, self.headers)
            if not await self._receive():
                return None
        await self.uploads.charge(len(body), self.headers)
        self.uploads.arrive()
        return body

    async def wait_disconnect(self) -> None:
        """Return when the client disconnects or pipelines too much. Pipelined bytes are kept."""
        self.uploads.release()  # a call that can wait for other clients must not hold up their writes
        while len(self._parser.buffer) <= HEAD_BYTES_MAX and await self._receive():
            pass

    async def _receive(self) -> bool:
        """Append received bytes to the parser's buffer. Return False if the client has disconnected."""
        try:
            data = await self._connection.receive(_READ_BYTES)
        except (OSError, trio.BrokenResourceError, trio.ClosedResourceError):
            return False
        self._parser.buffer += data
        return bool(data)

    async def _wait_for_head(self) -> Head | None:
        """Serve inline requests until one needs the task. Return its head, or None to close."""
        clock = self._clock
        self._last_active_at = clock.monotonic()
        while True:
            self._serve_inline()
            if self._needs_task:
                return self._parser.head
            if self._send_remainder is not None:
                await self._send_remainder()
                self._send_remainder = None
                self._is_response_pending = False
                self._last_active_at = clock.monotonic()
                continue
            if self._must_close():
                return None
            try:
                await self._receive_until_woken()
            except (trio.BrokenResourceError, trio.ClosedResourceError):
                return None

    async def _receive_until_woken(self) -> None:
        """Let ``_on_data`` serve inline requests until the task is needed, or half the idle time has passed.

        Inline requests do not wake the task, so it must wake periodically to check the idle time.
        """
        is_long_poll = self._on_release is not None
        with self._clock.timeout(IDLE_SECONDS / 2) as self._task_wait_scope:
            # Backpressure: read nothing until the response is sent. But a long poll must see a disconnect.
            if self._is_input_blocked and not is_long_poll:
                await trio.sleep_forever()
            await self._connection.receive_each(self._on_data)

    def _must_close(self) -> bool:
        """Return whether the client has finished, has been idle for too long, or has pipelined too much."""
        if self._on_release is not None:  # a long poll has no timeout
            return self._has_received_eof or len(self._parser.buffer) > HEAD_BYTES_MAX
        if self._has_received_eof and not self._is_response_pending:
            return True
        return self._clock.monotonic() - self._last_active_at >= IDLE_SECONDS

    def _on_data(self, data: bytes) -> bool:
        """Serve what was received. Return False to wake the task."""
        self._parser.buffer += data
        self._has_received_eof = not data
        self._serve_inline()
        return not (self._needs_task or self._is_input_blocked or self._has_received_eof)

    def _serve_inline(self) -> None:
        """Serve buffered requests until one is incomplete, has no response yet, or needs the task."""
        parser = self._parser
        self._is_input_blocked = False
        slice_end = self._clock.monotonic() + SLICE_SECONDS
        while not (self._is_response_pending or self._needs_task):
            head = parser.read_head()
            if head is None:  # it is incomplete
                break
            handler = head.handler or self._find_inline_handler(head)
            # After the time slice, the task takes over, because it lets others run between requests.
            # The start of the previous request stands in for the current time, which saves reading the clock.
            is_slice_over = self._last_active_at > slice_end
            if handler is None or is_slice_over:
                self._needs_task = True
                return
            buffer = parser.buffer
            # The length is never None here, because a chunked request has no inline handler.
            body_bytes = head.fields.length or 0
            if len(buffer) < body_bytes:  # the body is incomplete
                return
            self._is_response_pending = True  # until the handler responds, which may be before it returns
            self._last_active_at = self._clock.monotonic()
            is_accepted = handler(buffer[:body_bytes])
            if not is_accepted:
                self._is_response_pending = False
                self._needs_task = True
                return
            # Consume the request. This does what ``read_body`` would, without its copies of the body.
            parser.head = None
            parser.buffer = buffer[body_bytes:]
            if len(buffer) == body_bytes:  # a shortcut: the buffer has no further request
                break
        # A pipelined request or the EOF must wait until the outstanding response is sent.
        self._is_input_blocked = self._is_response_pending and (self._has_received_eof or bool(parser.buffer))

    def _find_inline_handler(self, head: Head) -> InlineHandler | None:
        """Get an inline handler from the router if the request is small and plain. ``head`` caches it."""
        is_small = (head.fields.length or 0) <= SMALL_BODY_BYTES
        if is_small and head.fields.is_plain and not head.is_http_1_0:
            assert self._router is not None
            head.handler = self._router.bind(head, self)
        return head.handler

    # ---- responses of inline handlers

    def reply(self, status: int, headers: bytes, body: bytes, trailers: bytes = b"", /) -> None:
        """Send a complete response. As in Go, it is chunked if it has trailers or a long body."""
        if len(body) > BUFFER_BYTES or trailers:
            framing = _CHUNKED
            body = b"%b0\r\n%b\r\n" % (_chunk(body), trailers)
        else:
            framing = b"Content-Length: %d\r\n" % len(body)
        self._finish_inline(self._format_response(status, self._inline_headers + headers, framing, body))

    def reply_in_pieces(self, headers: bytes, pieces: AsyncGenerator[bytes, None]) -> None:
        """Send a 200 response with a body that is produced as the client reads it."""

        async def send() -> None:
            await self._send(self._format_response(200, self._inline_headers + headers, _CHUNKED))
            async with aclosing(pieces):
                async for piece in pieces:
                    await self._send(_chunk(piece))
            await self._send(b"0\r\n\r\n")

        self._finish_in_task(send)

    def defer_body(self, headers: bytes, on_release: Callable[[], None]) -> SendBody:
        """Send the head of a 200 response now, and return the function that sends its body.

        ``on_release`` is called once, when the body is sent or the client disconnects.
        """
        self._on_release = on_release
        if self._is_input_blocked:
            self._task_wait_scope.cancel()  # the task must watch for a disconnect
        head = self._format_response(200, self._inline_headers + headers, _CHUNKED)
        sent = self._try_send(head)
        return partial(self._send_deferred, head[sent:])

    def _send_deferred(self, unsent_head: bytes, body: bytes) -> None:
        """Complete a response of ``defer_body``, unless it is complete or the connection has closed."""
        if self._on_release is not None:
            self._release_deferred()
            self._last_active_at = self._clock.monotonic()
            self._finish_inline(unsent_head + _chunk(body) + b"0\r\n\r\n")

    def _release_deferred(self) -> None:
        """Call the ``on_release`` of a deferred response, at most once."""
        on_release = self._on_release
        self._on_release = None
        if on_release is not None:
            on_release()

    def _finish_inline(self, data: bytes) -> None:
        """Send the final part of an inline response."""
        sent = self._try_send(data)
        if sent < len(data):
            self._finish_in_task(partial(self._send, data[sent:]))
            return
        self._is_response_pending = False
        if self._is_input_blocked:
            self._task_wait_scope.cancel()  # the task continues with the next request

    def _finish_in_task(self, send: Callable[[], Awaitable[None]]) -> None:
        """Wake the connection's task, so that it sends the rest of an inline response with ``send``."""
        self._send_remainder = send
        self._task_wait_scope.cancel()

    def _try_send(self, data: bytes) -> int:
        """Send without blocking and return the number of bytes accepted."""
        try:
            return self._connection.try_send(data)
        except (OSError, trio.ClosedResourceError):
            return len(data)  # the reader will see the error too

    # ---- responses of the task

    async def send_response(self, status: int, headers: bytes, body: bytes, *, chunked: bool) -> None:
        """Send a complete response. The body is omitted where HTTP forbids one."""
        if chunked:
            data = self._encode_head(status, headers, None) + self._encode_piece(body) + self._encode_end(b"")
        else:
            data = self._encode_head(status, headers, len(body)) + (b"" if self._omits_body else body)
        await self._send(data)

    async def begin(self, status: int, headers: bytes) -> None:
        """Begin a streamed response. Unless ``end`` follows, the connection is not reused."""
        self.streaming = True
        await self._send(self._encode_head(status, headers, None))

    async def write(self, piece: bytes) -> None:
        """Send a piece of a streamed response."""
        await self._send(self._encode_piece(piece))

    async def write_in_pieces(self, size: int, pieces: AsyncIterator[bytes]) -> None:
        """Send one chunk of ``size`` bytes, which must be positive, and produce it as the client reads it."""
        if not self.is_http_1_0:
            await self._send(b"%x\r\n" % size)
        async for piece in pieces:
            await self._send(piece)
        if not self.is_http_1_0:
            await self._send(b"\r\n")

    async def end(self, trailers: bytes = b"") -> None:
        """End a streamed response. An HTTP/1.0 client does not get the trailers."""
        await self._send(self._encode_end(trailers))
        self.streaming = False

    async def switch_protocols(self, headers: bytes) -> bytes:
        """Accept an upgrade, and return the bytes that followed the request."""
        self._keep_alive = False
        await self._send(_STATUS[101] + headers + b"\r\n")
        return self._parser.buffer

    def _encode_head(self, status: int, headers: bytes, length: int | None) -> bytes:
        """Return the head of a response, and record whether its status forbids a body.

        Without a ``length``, the body is chunked. HTTP/1.0 has no chunks, so closing the connection ends it.
        """
        if status in (204, 304):  # No Content and Not Modified
            self._omits_body = True
        if status == 204:
            framing = b""
        elif length is not None:
            framing = b"Content-Length: %d\r\n" % length
        else:
            framing = b"" if self.is_http_1_0 else _CHUNKED
        closing = b"" if self._keep_alive else b"Connection: close\r\n"
        return self._format_response(status, headers, framing + closing)

    def _encode_piece(self, data: bytes) -> bytes:
        if self._omits_body:
            return b""
        return data if self.is_http_1_0 else _chunk(data)

    def _encode_end(self, trailers: bytes) -> bytes:
        return b"" if self._omits_body or self.is_http_1_0 else b"0\r\n%b\r\n" % trailers

    def _format_response(self, status: int, headers: bytes, framing: bytes, body: bytes = b"") -> bytes:
        """Return a response with a Date header. ``framing`` has the headers that delimit the body."""
        now = int(self._clock.wall())
        if now != self._date_second:
            self._date_second = now
            self._date = f"Date: {formatdate(now, usegmt=True)}\r\n\r\n".encode()
        return b"".join((_STATUS[status], headers, framing, self._date, body))

    async def _send(self, data: bytes) -> None:
        """Send all of ``data``, which counts as unread until then. Raises ``ConnectionError``."""
        # A large request counts only until its response begins.
        self.uploads.release()
        rest = memoryview(data)
        sent = 0
        try:
            while rest:
                # All of ``data`` stays in memory until the end. ``sent`` is the progress of the last write.
                self.account.set_unread(len(data), sent)
                sent = 0
                with self._clock.timeout(IDLE_SECONDS):
                    sent = await send_some(self._connection, rest[:_WRITE_BYTES])
                if not sent:  # timed out
                    break
                rest = rest[sent:]
        except (OSError, trio.BrokenResourceError, trio.ClosedResourceError) as error:
            raise ConnectionError("the client disconnected") from error
        finally:
            self.account.set_unread(0, sent)
        if rest:
            raise ConnectionError("the client is not reading")
