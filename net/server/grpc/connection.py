"""One client's HTTP/2 connection: a reader task, buffered writes, and the streaming calls (``streams``).

The reader calls callbacks itself, and starts a task for any other handler. Responses stay in the protocol's
output buffer until the next flush, and a writer task sends whatever the kernel does not accept immediately. A
large backlog pauses the reader (backpressure); a backlog that exceeds the limit or stalls closes the
connection.
"""

from __future__ import annotations

import contextlib
from collections import deque
from collections.abc import Awaitable, Callable
from functools import partial

import trio

from tercet.core.wire.http2.connection import ServerConnection
from tercet.core.wire.http2.send import Completion
from tercet.core.wire.http2.streams import (
    Event,
    HalfClosed,
    MessageReceived,
    Stream,
    StreamOpened,
    StreamWritable,
    UnaryRequest,
)
from tercet.net.request_memory import RequestAccount
from tercet.net.response_memory import Account
from tercet.net.tls.connection import client_common_name
from tercet.net.world import Connection

from ...call import UnaryTask
from ..pipeline import PipelinedStream
from ..sending import send_some
from ..state import ServerState
from .large_requests import LargeRequests
from .streams import GrpcPipelinedCall, GrpcStreamCall, GrpcUnaryTask

__all__ = ["GrpcConnection"]

_READ_BYTES = 256 * 1024
_PIECE_BYTES = 256 * 1024  # per write
#: Estimated work to start or to cancel the handler of a stream. A connection can have thousands.
_STREAM_SECONDS = 200e-6  # Fixed: time on this host's CPU.
_STREAMS_PER_STEP = 16


def _serve_if_open(request: UnaryRequest) -> None:
    if not request.responded:
        request.head.route.handler(request)


def _already_closed() -> None:
    """Stand in for ``Account.disconnect`` after the connection has ended."""


class GrpcConnection:
    """Runs one connection. ``ClientServer`` creates it after detecting the HTTP/2 preface."""

    def __init__(self, server: ServerState, transport: Connection) -> None:
        """Set up the HTTP/2 state and the memory accounts of a connection. Nothing is read before ``run``."""
        self.server = server
        self.remote = transport.remote
        #: The common name of the client certificate, or "" if there is none.
        self.client_common_name = client_common_name(transport)
        self.protocol = ServerConnection(server.limits.http2, server.routes, server.flusher.dirty)
        self.protocol.owner = self
        self.account = Account(server.world.response_memory, self._close_stalled_reader)
        self.protocol.account = self.account
        self.protocol.needs_admission = True
        request_account = RequestAccount(server.world.request_memory, self._close_stalled_sender)
        self._large_requests = LargeRequests(
            self.protocol, request_account, server.flusher.request, self.client_common_name
        )
        self._completed: list[Completion] = []
        self.protocol.completed = self._completed
        #: Bytes that the kernel has not accepted yet.
        self.backlog_bytes = 0
        #: Unparked whenever the backlog becomes empty.
        self.drained = trio.lowlevel.ParkingLot()
        self._started_at = server.world.clock.monotonic()
        #: Monotonic time at which data was last received.
        self.last_received = self._started_at
        # For ``is_stalled``: the bytes that flow control held back at the last progress, and its time.
        self._queued_at_progress = 0
        self._progress_at = self._started_at
        self._transport = transport
        self._backlog: deque[memoryview] = deque()
        self._deferred: deque[Callable[[], None]] = deque()  # calls to start; reading pauses meanwhile
        self.with_input: list[GrpcPipelinedCall] = []  # streams that received requests in this read
        self._reset: list[GrpcStreamCall | GrpcPipelinedCall | GrpcUnaryTask] = []  # not cancelled yet
        self._writing = False
        self._broken = False
        self._closing = False
        self._ended = False  # EOF, or the preface timed out
        self._nursery: trio.Nursery | None = None
        self._reading = trio.CancelScope()

    async def run(self, first_bytes: bytes) -> None:
        """Serve until disconnect, protocol shutdown or cancellation, then close the transport."""
        try:
            async with trio.open_nursery() as nursery:
                self._nursery = nursery
                try:
                    with self._reading:
                        await self._read(first_bytes)
                finally:
                    self._nursery = None  # no new tasks after this point
                    self._deferred.clear()
                    self.abort()
                    # This resets the open streams. Their handlers are then cancelled in steps.
                    self.protocol.connection_lost()
                    self.dispatch(self.protocol.take_events())
                await self._cancel_all()
                if nursery.child_tasks:
                    nursery.cancel_scope.cancel()
        finally:
            while self._reset:  # the connection's task was cancelled
                self._cancel_some()
            self._record_completed()
            # Break the reference cycles. Garbage collections are rare, so closed connections would pile up.
            self.protocol.owner = None
            self.account.disconnect = _already_closed
            self._large_requests.account.disconnect = _already_closed

    async def _read(self, first_bytes: bytes) -> None:
        """Read and dispatch requests until the client disconnects or the protocol ends the connection.

        Reading pauses while deferred calls have yet to start, and while the output has a large backlog.
        """
        protocol = self.protocol
        self._on_data(first_bytes)
        while not (protocol.closed or protocol.drained):
            if self._deferred:
                await self.server.dispatch_budget.call(self._deferred.popleft())
                self.server.flusher.request()
                continue
            while self.backlog_bytes > self.server.limits.pause_bytes:
                await self.drained.park()
            try:
                if protocol.settings_received:
                    await self._transport.receive_each(self._on_data)
                else:
                    self._on_data(await self._read_preface())
            except (trio.BrokenResourceError, trio.ClosedResourceError):
                return
            if self._ended:
                return
        await self._linger()

    def _on_data(self, data: bytes) -> bool:
        """Process received data. Return False if reading should pause or stop."""
        if not data:
            self._ended = True
            return False
        server = self.server
        protocol = self.protocol
        now = server.world.clock.monotonic()
        self.last_received = now
        server.received_bytes += len(data)
        self.dispatch(protocol.receive(data, now))
        if protocol.large_requests and not self._broken:
            self._large_requests.update()
        server.flusher.flush()
        if self.account.unread:  # the client may have reset a stream
            self.count_unread()
        if self._completed:  # canceled calls have no output to flush
            self._record_completed()
        if protocol.next_deadline is not None:
            server.request_sweep(protocol.next_deadline)
        must_pause = bool(self._deferred) or self.backlog_bytes > server.limits.pause_bytes
        return not (protocol.closed or protocol.drained or must_pause)

    def _record_completed(self) -> None:
        """Record the unary calls that have just ended."""
        server = self.server
        sizes = self.protocol.completed_sizes
        now = server.world.clock.monotonic()
        server.durations.record_unary(self._completed, now)
        if server.traffic is not None:
            server.traffic.record_completed(sizes, self.remote, now)
        sizes.clear()

    async def _read_preface(self) -> bytes:
        """Read more of a fragmented preface. Return b"" on timeout or disconnect."""
        limits = self.server.limits
        clock = self.server.world.clock
        data = b""
        seconds_left = max(0.0, self._started_at + limits.first_bytes_seconds - clock.monotonic())
        with clock.timeout(seconds_left), contextlib.suppress(OSError):
            data = await self._transport.receive(_READ_BYTES)
        return data

    def close_gracefully(self) -> None:
        """Flush and close a drained connection. Idempotent."""
        if not self._closing and not self._broken and self._nursery is not None:
            self._closing = True
            self._nursery.start_soon(self._close_gracefully)

    async def _close_gracefully(self) -> None:
        """Send the backlog and half-close. Abort if the client has not closed within ``linger_seconds``."""
        with self.server.world.clock.timeout(self.server.limits.linger_seconds):
            while self.backlog_bytes:
                await self.drained.park()
            with contextlib.suppress(OSError, trio.ClosedResourceError):
                self._transport.close_sending()  # the client then closes, which ends the reader
            await trio.Event().wait()  # until the timeout, or until ``run`` cancels this task
        self.abort()

    async def _linger(self) -> None:
        """Perform a lingering close; closing with unread input would discard the last response bytes."""
        with self.server.world.clock.timeout(self.server.limits.linger_seconds):
            while self.backlog_bytes:
                await self.drained.park()
            try:
                self._transport.close_sending()
                while await self._transport.receive(_READ_BYTES):
                    pass
            except (OSError, trio.ClosedResourceError):
                pass

    # -- events ----------------------------------------------------------------------------------------

    def dispatch(self, events: list[Event]) -> None:
        """Dispatch protocol events to handlers and streams. Calls beyond the budget are deferred."""
        budget = self.server.dispatch_budget
        budget.renew()
        # Streams remain from an earlier call only if that call has left them to ``_cancel_all``.
        was_cancelling = bool(self._reset)
        for event in events:
            if isinstance(event, UnaryRequest):
                handler = event.head.route.handler
                if type(handler) is UnaryTask:
                    task = GrpcUnaryTask(self, event)
                    event.context = task
                    self._start(partial(task.run, handler))
                elif budget.is_spent or self._deferred:  # a callback must not overtake the deferred ones
                    self._deferred.append(partial(_serve_if_open, event))
                else:
                    handler(event)
                    budget.end_step()
            elif type(event) is StreamOpened:
                self._open(event.stream)
            elif (call := event.stream.context) is None:
                pass  # the call has ended
            elif type(event) is MessageReceived:
                call.deliver(event.message)
            elif type(event) is HalfClosed:
                call.half_close()
            elif type(event) is StreamWritable:
                call.writable()
            else:  # the stream was reset
                self._reset.append(call)
        if self.with_input:
            self._start_batches()
        # A few handlers are cancelled now. Many need a task, unless an earlier call has started one.
        if 0 < len(self._reset) <= _STREAMS_PER_STEP:
            self._cancel_some()
        elif self._reset and self._nursery is not None and not was_cancelling:
            self._nursery.start_soon(self._cancel_all)

    def _start_batches(self) -> None:
        """Pass the requests that pipelined streams have received in this read to their handlers."""
        calls = self.with_input
        self.with_input = []
        for call in calls:
            call.start_batches()

    def _cancel_some(self) -> None:
        """Cancel the handlers of some reset streams; the newest first, so that none inherits a lock."""
        for _ in range(min(len(self._reset), _STREAMS_PER_STEP)):
            self._reset.pop().cancel()

    async def _cancel_all(self) -> None:
        """Cancel the handlers of all reset streams, in steps within the member's work budget."""
        while self._reset:
            await self.server.world.budget.reserve(_STREAMS_PER_STEP * _STREAM_SECONDS)
            self._cancel_some()

    def _open(self, stream: Stream) -> None:
        """Start serving a stream that the client has opened."""
        handler = stream.head.route.handler
        if type(handler) is PipelinedStream:
            stream.context = GrpcPipelinedCall(self, stream, handler.handler)
        else:
            call = GrpcStreamCall(self, stream)
            stream.context = call
            self._start(partial(call.run, handler))

    def _start(self, task: Callable[[], Awaitable[None]]) -> None:
        """Start the task of a handler: now, or later if the dispatch budget is spent."""
        if self.server.dispatch_budget.is_spent:
            self._deferred.append(partial(self._start_now, task))
        else:
            self._start_now(task)

    def _start_now(self, task: Callable[[], Awaitable[None]]) -> None:
        assert self._nursery is not None
        self._nursery.start_soon(task)
        self.server.dispatch_budget.charge_estimate(_STREAM_SECONDS)

    # -- output ----------------------------------------------------------------------------------------

    def flush(self) -> None:
        """Write the protocol's output without blocking, and hand the remainder to the writer task.

        First, this records the unary calls that have ended and updates the admission of large requests, which
        may add window updates to the output. Afterward, it reports the unread bytes to the account
        (``net.response_memory``), and closes the connection if the backlog exceeds its limit.
        """
        if self._completed:
            self._record_completed()
        if self.protocol.large_requests and not self._broken:
            self._large_requests.update()
        data = self.protocol.take_output()
        if self._broken or not data:
            return
        self.server.sent_bytes += len(data)
        sent = 0
        if not self._writing:  # otherwise the data must follow the backlog
            try:
                sent = self._transport.try_send(data)
            except (OSError, trio.ClosedResourceError):
                self.abort()
                return
            if sent == len(data):
                # A shortcut for the common case: no bytes were unread before, and none are now.
                if self.account.unread or self.protocol.queued_bytes:
                    self.count_unread(sent)
                self._resume_output()
                return
        rest = memoryview(data)[sent:]
        self._backlog.append(rest)
        self.backlog_bytes += len(rest)
        self.count_unread(sent)
        if self.backlog_bytes > self.server.limits.max_backlog_bytes:
            self._close_stalled_reader()
        elif not self._writing and self._nursery is not None:
            self._writing = True
            self._nursery.start_soon(self._write)

    def count_unread(self, sent: int = 0) -> None:
        """Report the bytes that wait for the client to the account, which detects stalled clients.

        These are the bytes that flow control holds back, and the backlog. ``sent`` is the number of bytes
        that the kernel has accepted since the last call; they count as the client's progress.
        """
        protocol = self.protocol
        self.account.set_unread(protocol.queued_bytes + self.backlog_bytes, sent, protocol.unary_bytes)

    def _close_stalled_reader(self) -> None:
        self.server.world.probe.log(
            "warn", "closing a client connection that is not reading", remote=self.remote
        )
        self.abort()

    def _close_stalled_sender(self) -> None:
        self.server.world.probe.log(
            "warn", "closing a client connection that has stopped sending its request", remote=self.remote
        )
        self.abort()

    async def _write(self) -> None:
        """Write the backlog until it is empty. Abort the connection if that stalls or fails."""
        backlog = self._backlog
        clock = self.server.world.clock
        while backlog and not self._broken:
            rest = backlog.popleft()
            while rest:
                sent = 0
                with (
                    clock.timeout(self.server.limits.stall_seconds),
                    contextlib.suppress(OSError, trio.ClosedResourceError),
                ):
                    sent = await send_some(self._transport, rest[:_PIECE_BYTES])
                if not sent:  # the client has stalled or disconnected
                    self.abort()
                    return
                rest = rest[sent:]
                self.backlog_bytes -= sent
                self.count_unread(sent)
        self._writing = False
        self._resume_output()
        self.drained.unpark_all()

    def is_stalled(self, now: float) -> bool:
        """Return whether the client has been behind without progress for too long. Call it periodically."""
        protocol = self.protocol
        if not protocol.is_behind or protocol.queued_bytes != self._queued_at_progress:
            self._queued_at_progress = protocol.queued_bytes
            self._progress_at = now
        return now - self._progress_at > self.server.limits.stall_seconds

    def _resume_output(self) -> None:
        """After a complete write, schedule the output that the protocol held back."""
        if self.protocol.has_deferred_output:
            self.protocol.resume()
            self.dispatch(self.protocol.take_events())
            self.server.flusher.request()

    def abort(self) -> None:
        """Close the transport immediately, which ends the reader. Idempotent."""
        if not self._broken:
            self._broken = True
            self._backlog.clear()
            self.account.close()
            self._large_requests.close()
            self._transport.close()
            self._reading.cancel()
