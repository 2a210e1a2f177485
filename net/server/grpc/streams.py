"""The server side of gRPC calls that outlast their dispatch: tasks, unread requests and backpressure.

A stream's handler runs in a task (``GrpcStreamCall``), unless it is a ``PipelinedStream``. Clients open a
stream for a single lease renewal, and a task costs several times as much as the renewal itself.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping, Sequence
from typing import Final, Protocol

import trio

from tercet.core.wire.compression import TINY_BYTES, Compressed, too_large
from tercet.core.wire.http2.connection import ServerConnection
from tercet.core.wire.http2.streams import Stream, UnaryRequest
from tercet.net.common.response_memory import Account

from ...common.call import StreamHandler, UnaryTask
from ...connections.handler_errors import status_of
from ..pipeline import RequestBatch, StreamClient
from ..state import ServerState
from .decompression import Decompressor

#: Estimated work to serve a request. One read can contain thousands of them.
_MESSAGE_SECONDS: Final = 20e-6  # Fixed: time on this host's CPU.
#: Requests in one ``RequestBatch``. Their responses are built and written in one step.
_BATCH_REQUESTS: Final = 1000


class _Connection(Protocol):
    """The part of ``GrpcConnection`` that its streams use."""

    server: ServerState
    remote: str
    protocol: ServerConnection
    account: Account
    backlog_bytes: int
    drained: trio.lowlevel.ParkingLot
    calls_with_input: list[GrpcPipelinedCall]

    @property
    def client_common_name(self) -> str: ...

    @property
    def decompressor(self) -> Decompressor: ...

    def report_unread(self, accepted_bytes: int = 0) -> None: ...


class GrpcUnaryTask:
    """A unary call whose handler runs in a task."""

    def __init__(self, connection: _Connection, request: UnaryRequest) -> None:
        self._flusher = connection.server.flusher
        self._request = request
        self._scope = trio.CancelScope()

    async def run(self, handler: UnaryTask) -> None:
        """Run the handler, unless the call has been abandoned already."""
        try:
            with self._scope:
                if not self._request.responded:
                    await handler.run(self._request)
        finally:
            self._request.context = None  # so that no garbage cycle remains
        self._flusher.request()

    def cancel(self) -> None:
        """Cancel the handler, because the client has reset the stream or its deadline has passed."""
        self._scope.cancel()


class _OpenStream:
    """A stream on a connection, which calls ``deliver``, ``half_close``, ``writable`` and ``cancel``."""

    def __init__(self, connection: _Connection, stream: Stream) -> None:
        #: Lower-case request metadata.
        self.metadata: Mapping[str, str] = stream.head.metadata
        self._connection = connection
        self._stream = stream
        self._half_closed = False
        self._record_duration = connection.server.durations.start(stream.head.path)

    @property
    def client_common_name(self) -> str:
        """The common name of the client certificate, or "" if there is none."""
        return self._connection.client_common_name

    def finish(self, code: int = 0, message: str = "") -> None:
        """End the stream with a status. Does nothing if it has already ended."""
        self._connection.protocol.finish(self._stream, code, message)
        self._connection.server.flusher.request()

    def _record_end(self, *, success: bool) -> None:
        """Record the call's duration and detach it from its stream, so that no garbage cycle remains."""
        if self._stream.context is not None:
            self._stream.context = None
            self._record_duration(success)

    def _write(self, messages: Sequence[bytes]) -> None:
        is_blocked = self._connection.protocol.send_message(self._stream, *messages)
        if is_blocked:
            self._connection.report_unread()  # blocked output causes no flush
        self._stream.head.route.sent += len(messages)

    def _must_wait_for_window(self) -> bool:
        """Return whether flow control holds back too many bytes of this stream.

        If so, mark the stream, so that the connection calls ``writable`` when that has changed.
        """
        if self._stream.queued <= self._connection.server.limits.stream_queue_bytes:
            return False
        self._stream.starved = True
        return True


class GrpcStreamCall(_OpenStream):
    """A streaming call (``net.common.call.StreamCall``) whose handler runs in a task."""

    def __init__(self, connection: _Connection, stream: Stream) -> None:
        super().__init__(connection, stream)
        self.account = connection.account
        self.remote = connection.remote
        self._inbox: deque[bytes] = deque()
        self._arrived = trio.lowlevel.ParkingLot()
        self._window_wait = trio.lowlevel.ParkingLot()
        self._scope = trio.CancelScope()
        self._budget = connection.server.world.budget

    async def run(self, handler: StreamHandler) -> None:
        """Run the handler, and end the stream with its status."""
        success = False
        with self._scope:
            try:
                await handler(self)
                success = True
            except Exception as error:
                status = status_of(self._connection.server.world.probe, error)
                self.finish(status.code, status.message)
            else:
                self.finish()
            finally:
                self._record_end(success=success)

    async def receive(self) -> bytes | None:
        """Return the next serialized request, or None once the client has half-closed.

        Raises:
            RpcRejected: See ``Decompressor``.
        """
        await trio.lowlevel.checkpoint_if_cancelled()
        await self._budget.reserve(_MESSAGE_SECONDS)
        while not self._inbox:
            if self._half_closed:
                return None
            await self._arrived.park()
        message = self._inbox[0]  # it stays there if the decompression is cancelled
        if type(message) is Compressed:
            message = await self._connection.decompressor.decompress_message(self._stream, message)
        self._stream.head.route.received += 1
        self._connection.protocol.consumed(self._stream, (self._inbox.popleft(),))
        self._connection.server.flusher.request()
        return message

    async def send(self, *messages: bytes) -> None:
        """Send responses, and wait while this client's queue exceeds the limit."""
        await trio.lowlevel.checkpoint_if_cancelled()
        connection = self._connection
        self._write(messages)
        connection.server.flusher.request()
        while True:
            if self._must_wait_for_window():
                await self._window_wait.park()
            elif connection.backlog_bytes > connection.server.limits.stream_queue_bytes:
                await connection.drained.park()
            else:
                return

    def writable(self) -> None:
        """Wake the senders, because the stream's queue has drained."""
        self._window_wait.unpark_all()

    def cancel(self) -> None:
        """Cancel the handler, because the client has reset the stream or its deadline has passed."""
        self._scope.cancel()

    def deliver(self, message: bytes) -> None:
        """Queue a request from the connection's reader."""
        self._inbox.append(message)
        self._arrived.unpark_all()

    def half_close(self) -> None:
        """Record that the client has sent its last request."""
        self._half_closed = True
        self._arrived.unpark_all()


class GrpcPipelinedCall(_OpenStream):
    """Serves a ``PipelinedStream``.

    Every request that has arrived is served, even if the client does not read. It keeps its share of the
    flow-control window until its response is written, which bounds the requests and responses in memory.
    """

    def __init__(
        self, connection: _Connection, stream: Stream, handler: Callable[[RequestBatch], None]
    ) -> None:
        super().__init__(connection, stream)
        self._handler = handler
        self._client = StreamClient(connection, connection.remote)
        self._arrived: list[bytes] = []  # in the current read
        self._batches: deque[RequestBatch] = deque()  # whose responses are not written yet

    def deliver(self, message: bytes) -> None:
        """Add a request from the connection's reader, which calls ``start_batches`` after the last one."""
        if not self._arrived:
            self._connection.calls_with_input.append(self)
        self._arrived.append(message)

    def start_batches(self) -> None:
        """Pass the requests that have arrived to the handler."""
        stream = self._stream
        common_name = self._connection.client_common_name
        stream.head.route.received += len(self._arrived)
        # Thousands of requests may await their responses, so none may expand. A renewal takes 11 bytes.
        if stream.head.encoding and any(type(message) is Compressed for message in self._arrived):
            error = too_large(TINY_BYTES)
            self.finish(error.code, error.message)
            self.cancel()
        while self._arrived and not stream.finished:
            messages = self._arrived[:_BATCH_REQUESTS]
            del self._arrived[:_BATCH_REQUESTS]
            batch = RequestBatch(
                messages, self.metadata, common_name, self._client, stream.deadline, done=self.writable
            )
            self._batches.append(batch)
            self._handler(batch)
        self._arrived.clear()

    def half_close(self) -> None:
        """Record that the client has sent its last request."""
        self._half_closed = True
        self.writable()

    def writable(self) -> None:
        """Write the responses that are next in order, and end the stream after the last one.

        This runs when a batch completes, when the client half-closes, and when flow control admits more.
        """
        batches = self._batches
        stream = self._stream
        while batches and batches[0].responded and not stream.finished:
            if self._must_wait_for_window():
                break
            batch = batches.popleft()
            self._connection.protocol.consumed(stream, batch.messages)  # returns their share of the window
            if batch.responses:
                self._write(batch.responses)
                self._connection.server.flusher.request()
            if batch.error is not None:
                self.finish(batch.error.code, batch.error.message)
                self.cancel()
        has_open_requests = batches or self._arrived
        if self._half_closed and not has_open_requests and not stream.finished:
            self.finish()
            self._record_end(success=True)

    def cancel(self) -> None:
        """Abandon the requests in progress, because the stream has failed, was reset or has timed out."""
        while self._batches:
            self._batches.pop().responded = True
        self._record_end(success=False)
