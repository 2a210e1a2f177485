"""Serves the requests of an HTTP/2 connection that are not gRPC: the gateway, health checks and all others.

Each stream appears to the port's HTTP/1.1 handler as a connection with one request. So routing, access
checks and the limits on memory exist only once.
"""

from __future__ import annotations

from collections import deque
from http import HTTPStatus
from typing import Final, Protocol

import httptools
import trio

from tercet.core.wire.http2.connection import ServerConnection
from tercet.core.wire.http2.hpack import Field
from tercet.core.wire.http2.http1 import response_fields
from tercet.core.wire.http2.streams import Stream

from ...connections.handler_errors import Http1Handler
from ...world import ReceiveLoop
from ..state import ServerState

#: The bodies beyond their first window that one connection reads at a time. The handler receives the first
#: 112 KiB of each without admission, and a connection can have thousands of streams.
LARGE_BODIES_MAX: Final = 128


class _Connection(Protocol):
    """The part of ``GrpcConnection`` that these streams use."""

    server: ServerState
    remote: str
    secure: bool
    protocol: ServerConnection
    backlog_bytes: int
    drained: trio.lowlevel.ParkingLot

    @property
    def large_bodies(self) -> trio.Semaphore: ...

    def report_unread(self, accepted_bytes: int = 0) -> None: ...


class HttpStream(ReceiveLoop):
    """One request as a ``net.world.Connection``.

    The HTTP/2 connection calls ``deliver``, ``half_close``, ``writable`` and ``cancel``.
    """

    def __init__(self, connection: _Connection, stream: Stream) -> None:
        self.remote = connection.remote
        self.secure = connection.secure
        self._connection = connection
        self._stream = stream
        self._parser = httptools.HttpResponseParser(self)
        self._fields: list[Field] = []  # the headers of the response, and then its trailers
        self._body: deque[bytes] = deque()  # the DATA that the handler has not read; b"" marks the end
        self._unread = b""  # the rest of a chunk
        self._reads_large_body = False  # it holds one of ``large_bodies``
        self._arrived = trio.lowlevel.ParkingLot()
        self._window_wait = trio.lowlevel.ParkingLot()
        self._scope = trio.CancelScope()

    async def run(self, handler: Http1Handler) -> None:
        """Serve the request. Reset the stream if the handler ends without a complete response."""
        try:
            with self._scope:
                await handler(self._connection.server.world, self, self._stream.head.http1)
        finally:
            self._end_large_body()
            self._stream.context = None
            self.close()
            del self._parser  # it refers to this object

    # The request.

    def deliver(self, data: bytes) -> None:
        self._body.append(data)
        self._arrived.unpark_all()

    def half_close(self) -> None:
        self.deliver(b"")

    def cancel(self) -> None:
        """Cancel the handler, because the client has reset the stream."""
        self._scope.cancel()

    async def receive(self, max_bytes: int) -> bytes:
        """Return the next bytes of the body, in chunked encoding. After its end, wait until cancelled."""
        await trio.lowlevel.checkpoint()
        if not self._unread:
            self._unread = await self._next_chunk()
        data = self._unread[:max_bytes]
        self._unread = self._unread[max_bytes:]
        return data

    async def _next_chunk(self) -> bytes:
        connection = self._connection
        while not self._body:
            await self._arrived.park()
        is_large = self._stream.received >= connection.protocol.limits.announced_window // 2
        if is_large and self._stream.remote_open and not self._reads_large_body:
            await connection.large_bodies.acquire()
            self._reads_large_body = True
        if not self._body[0]:
            self._body.clear()
            self._end_large_body()
            return b"0\r\n\r\n"
        frames = []
        while self._body and self._body[0]:
            frames.append(self._body.popleft())
        connection.protocol.consumed(self._stream, frames)
        connection.server.flusher.request()
        data = b"".join(frames)
        return b"%x\r\n%b\r\n" % (len(data), data)

    def _end_large_body(self) -> None:
        if self._reads_large_body:
            self._reads_large_body = False
            self._connection.large_bodies.release()

    # The response.

    def try_send(self, data: bytes) -> int:
        """Send nothing, so that the handler passes small pieces to ``send_all``."""
        return 0

    async def send_all(self, data: bytes) -> None:
        """Send bytes of the HTTP/1.1 response, and wait while the client is behind."""
        await trio.lowlevel.checkpoint()
        connection = self._connection
        while connection.backlog_bytes > connection.server.limits.stream_queue_bytes:
            await connection.drained.park()
        self._parser.feed_data(data)
        connection.server.flusher.request()
        if self._stream.queued:
            connection.report_unread()  # blocked output causes no flush
        while self._stream.queued and not self._stream.finished:
            self._stream.starved = True
            await self._window_wait.park()

    def writable(self) -> None:
        self._window_wait.unpark_all()

    def close_sending(self) -> None:
        """Do nothing: the end of the response ends the stream."""

    def close(self) -> None:
        """Cancel the handler, and reset the stream unless its response is complete."""
        self._scope.cancel()
        self._connection.protocol.abort_response(self._stream)
        self._connection.server.flusher.request()

    # Callbacks of ``httptools``, which send the parts of the response as frames.

    def on_header(self, name: bytes, value: bytes) -> None:
        self._fields.append((name, value))

    def on_headers_complete(self) -> None:
        status = self._parser.get_status_code()
        fields = [(b":status", b"%d" % status), *response_fields(self._fields)]
        self._fields = []
        self._connection.protocol.send_fields(self._stream, fields)
        if self._stream.head.http1.startswith(b"HEAD "):  # the parser would wait for a body
            self.on_message_complete()

    def on_body(self, data: bytes) -> None:
        self._connection.protocol.send_body(self._stream, data)

    def on_message_complete(self) -> None:
        if self._parser.get_status_code() != HTTPStatus.CONTINUE:
            self._connection.protocol.end_response(self._stream, response_fields(self._fields))
