"""One client's HTTP/2 connection: a reader task, buffered writes, and the streaming calls (``streams``).

The reader calls callbacks itself, and starts a task for any other handler. Responses stay in the protocol's
output buffer until the next flush, and a writer task sends whatever the kernel does not accept immediately. A
large backlog pauses the reader (backpressure); a backlog that exceeds the limit or stalls closes the
connection.
"""

from __future__ import annotations

import contextlib
from collections import Counter, deque
from collections.abc import Awaitable, Callable
from functools import cached_property, partial

import trio

from tercet.core.rpc_errors import TOO_MANY_REQUESTS, RpcError
from tercet.core.wire.http2.connection import ServerConnection
from tercet.core.wire.http2.request_head import Route
from tercet.core.wire.http2.send import Completion
from tercet.core.wire.http2.streams import (
    CompressedRequest,
    Event,
    HalfClosed,
    MessageReceived,
    Outgoing,
    PartialRequest,
    Stream,
    StreamOpened,
    StreamWritable,
    UnaryRequest,
)
from tercet.net.common.request_memory import RequestAccount
from tercet.net.common.response_memory import Account
from tercet.net.common.work import WorkReport
from tercet.net.tls.connection import client_common_name
from tercet.net.world import Connection

from ...common.call import UnaryCall, UnaryTask
from ..pipeline import PipelinedStream
from ..sending import send_some
from ..state import ServerState
from .decompression import Decompressor
from .http_streams import LARGE_BODIES_MAX, HttpStream
from .large_requests import LargeRequests
from .streams import GrpcPipelinedCall, GrpcStreamCall, GrpcUnaryTask

_READ_BYTES = 256 * 1024
_PIECE_BYTES = 256 * 1024  # per write
#: Estimated work to start or to cancel the handler of a stream. A connection can have thousands.
_STREAM_SECONDS = 200e-6  # Fixed: time on this host's CPU.
_STREAMS_PER_STEP = 16
#: A read of at least this size, with at least this many events, suggests that more requests wait behind it.
_BURST_BYTES = 8 * 1024
_BURST_EVENTS = 16
#: The share of its timeout for which a call may wait in the socket. It is below ``deadlines.WAIT_SHARE``,
#: because the measured delay is a lower bound, and the member's own queues follow.
_SOCKET_WAIT_SHARE = 0.5


def _serve_if_open(request: UnaryRequest) -> None:
    if not request.responded:
        request.head.route.handler(request)


def _already_closed() -> None:
    """Stand in for ``Account.disconnect`` after the connection has ended."""


class GrpcConnection:
    """Runs one connection. ``ClientServer`` creates it after detecting the HTTP/2 preface."""

    def __init__(self, server: ServerState, transport: Connection, http_route: Route | None) -> None:
        """Set up the HTTP/2 state and the memory accounts of a connection. Nothing is read before ``run``.

        ``http_route`` has the ``Http1Handler`` for the requests that are not gRPC. None rejects them.
        """
        self.server = server
        self.remote = transport.remote
        self.secure: bool = getattr(transport, "secure", False)
        #: The common name of the client certificate, or "" if there is none.
        self.client_common_name = client_common_name(transport)
        self.protocol = ServerConnection(server.limits.http2, server.routes, server.flusher.dirty)
        self.protocol.owner = self
        self.protocol.http_route = http_route
        self.account = Account(server.world.response_memory, self._close_stalled_reader)
        self.protocol.account = self.account
        self.protocol.needs_admission = True
        request_account = RequestAccount(
            server.world.request_memory, server.is_authenticated, self._close_stalled_sender
        )
        self._large_requests = LargeRequests(
            self.protocol, request_account, server.flusher.request, self.client_common_name
        )
        self._completed_calls: list[Completion] = []
        self.protocol.completed = self._completed_calls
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
        self._deferred_calls: deque[Callable[[], None]] = deque()  # reading pauses until they start
        self.calls_with_input: list[GrpcPipelinedCall] = []  # they have received requests in this read
        # The calls whose streams were reset, and whose handlers have not been cancelled yet.
        self._calls_to_cancel: list[GrpcStreamCall | GrpcPipelinedCall | GrpcUnaryTask | HttpStream] = []
        self._writing = False
        self._broken = False
        self._closing = False
        self._has_input_ended = False  # EOF, or the preface timed out
        self._nursery: trio.Nursery | None = None
        self._reader_scope = trio.CancelScope()

    @cached_property
    def decompressor(self) -> Decompressor:
        """Decompresses this connection's requests. Most connections never need it."""
        return Decompressor(self.server.world, self._large_requests, self.protocol.limits.max_message_bytes)

    @cached_property
    def large_bodies(self) -> trio.Semaphore:
        """See ``LARGE_BODIES_MAX``."""
        return trio.Semaphore(LARGE_BODIES_MAX)

    async def run(self, first_bytes: bytes) -> None:
        """Serve until disconnect, protocol shutdown or cancellation, then close the transport."""
        try:
            async with trio.open_nursery() as nursery:
                self._nursery = nursery
                try:
                    with self._reader_scope:
                        await self._read(first_bytes)
                finally:
                    self._end_streams()
                await self._cancel_all()
                if nursery.child_tasks:
                    nursery.cancel_scope.cancel()
        finally:
            while self._calls_to_cancel:  # the connection's task was cancelled
                self._cancel_newest()
            self._record_completed()
            self._break_reference_cycles()

    def _end_streams(self) -> None:
        """Close the transport and reset the open streams. The caller cancels the handlers that remain."""
        self._nursery = None  # no new tasks after this point
        self._deferred_calls.clear()
        self.abort()
        self.protocol.connection_lost()
        self.dispatch(self.protocol.take_events())

    def _break_reference_cycles(self) -> None:
        """Let the connection be freed now. Garbage collections are rare, so closed ones would pile up."""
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
            if self._deferred_calls:
                await self.server.dispatch_budget.call(self._deferred_calls.popleft())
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
            if self._has_input_ended:
                return
        await self._linger()

    def _on_data(self, data: bytes) -> bool:
        """Process received data. Return False if reading should pause or stop."""
        if not data:
            self._has_input_ended = True
            return False
        server = self.server
        protocol = self.protocol
        now = server.world.clock.monotonic()
        self.last_received = now
        server.received_bytes += len(data)
        events = protocol.receive(data, now)
        if len(data) >= _BURST_BYTES and len(events) >= _BURST_EVENTS:
            events = self._reject_overdue(events, now)
        self.dispatch(events)
        if protocol.large_requests and not self._broken:
            self._large_requests.update()
        server.flusher.flush()
        if self.account.unread:  # the client may have reset a stream
            self.report_unread()
        if self._completed_calls:  # canceled calls have no output to flush
            self._record_completed()
        if protocol.next_deadline is not None:
            server.request_sweep(protocol.next_deadline)
        must_pause = bool(self._deferred_calls) or self.backlog_bytes > server.limits.pause_bytes
        return not (protocol.closed or protocol.drained or must_pause)

    def _reject_overdue(self, events: list[Event], now: float) -> list[Event]:
        """Reject the calls that have waited too long in the socket, and return the other events.

        Under overload, the buffers of a connection hold requests for many seconds. A timeout is relative, so
        each of them would seem new, and the member would serve only calls that the client has abandoned.
        """
        delay = self.protocol.measure_input_delay()
        if not delay:
            return events
        remaining = []
        for event in events:
            if (
                isinstance(event, UnaryRequest)
                and event.deadline is not None
                and delay > (event.deadline - now) * _SOCKET_WAIT_SHARE
            ):
                event.fail(TOO_MANY_REQUESTS.code, TOO_MANY_REQUESTS.message)
            else:
                remaining.append(event)
        return remaining

    def _record_completed(self) -> None:
        """Record the unary calls that have just ended."""
        server = self.server
        sizes = self.protocol.completed_sizes
        now = server.world.clock.monotonic()
        server.durations.record_unary(self._completed_calls, now)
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
        # Calls remain from an earlier dispatch only if that has started a task for ``_cancel_all``.
        has_cancel_task = bool(self._calls_to_cancel)
        for event in events:
            if isinstance(event, UnaryRequest):
                handler = event.head.route.handler
                if type(handler) is UnaryTask:
                    task = GrpcUnaryTask(self, event)
                    event.context = task
                    self._start_or_defer_task(partial(task.run, handler))
                elif (
                    budget.is_spent or self._deferred_calls
                ):  # a callback must not overtake the deferred ones
                    self._deferred_calls.append(partial(_serve_if_open, event))
                else:
                    handler(event)
                    budget.end_step()
            elif type(event) is StreamOpened:
                self._serve_stream(event.stream)
            elif isinstance(event, CompressedRequest):
                task = GrpcUnaryTask(self, event.request)
                event.request.context = task
                self._start_or_defer_task(partial(task.run, UnaryTask(self._decompress_and_serve)))
            elif (call := event.stream.context) is None:
                pass  # the call has ended
            elif type(event) is MessageReceived:
                call.deliver(event.message)
            elif type(event) is HalfClosed:
                call.half_close()
            elif type(event) is StreamWritable:
                call.writable()
            else:  # the stream was reset
                self._calls_to_cancel.append(call)
        if self.calls_with_input:
            self._start_batches()
        if self._calls_to_cancel:
            self._begin_cancelling(has_cancel_task=has_cancel_task)

    def _begin_cancelling(self, *, has_cancel_task: bool) -> None:
        """Cancel the handlers of a few reset streams now. Leave many to a task, which works in steps."""
        if len(self._calls_to_cancel) <= _STREAMS_PER_STEP:
            self._cancel_newest()
        elif self._nursery is not None and not has_cancel_task:
            self._nursery.start_soon(self._cancel_all)

    def _start_batches(self) -> None:
        """Pass the requests that pipelined streams have received in this read to their handlers."""
        calls = self.calls_with_input
        self.calls_with_input = []
        for call in calls:
            call.start_batches()

    def _cancel_newest(self) -> None:
        """Cancel the handlers of up to ``_STREAMS_PER_STEP`` reset streams.

        The newest go first. Otherwise the end of a Lock call could pass its lock to a later call whose stream
        has been reset too.
        """
        for _ in range(min(len(self._calls_to_cancel), _STREAMS_PER_STEP)):
            self._calls_to_cancel.pop().cancel()

    async def _cancel_all(self) -> None:
        """Cancel the handlers of all reset streams, in steps within the member's work budget."""
        while self._calls_to_cancel:
            await self.server.world.budget.reserve(_STREAMS_PER_STEP * _STREAM_SECONDS)
            self._cancel_newest()

    def _serve_stream(self, stream: Stream) -> None:
        """Start serving a stream that the client has opened."""
        handler = stream.head.route.handler
        if type(handler) is PipelinedStream:
            stream.context = GrpcPipelinedCall(self, stream, handler.handler)
        else:
            call = HttpStream(self, stream) if stream.head.http1 else GrpcStreamCall(self, stream)
            stream.context = call
            self._start_or_defer_task(partial(call.run, handler))

    async def _decompress_and_serve(self, request: UnaryCall) -> None:
        """Pass a request to its handler once it is decompressed, or fail it."""
        assert isinstance(request, UnaryRequest)
        try:
            await self.decompressor.decompress_request(request)
        except RpcError as error:
            request.fail(error.code, error.message)
            return
        handler = request.head.route.handler
        if type(handler) is UnaryTask:
            await handler.run(request)
        else:
            await self.server.dispatch_budget.call(partial(_serve_if_open, request))

    def _start_or_defer_task(self, task: Callable[[], Awaitable[None]]) -> None:
        """Start the task of a handler: now, or later if the dispatch budget is spent."""
        if self.server.dispatch_budget.is_spent:
            self._deferred_calls.append(partial(self._start_task, task))
        else:
            self._start_task(task)

    def _start_task(self, task: Callable[[], Awaitable[None]]) -> None:
        assert self._nursery is not None
        self._nursery.start_soon(task)
        self.server.dispatch_budget.charge_estimate(_STREAM_SECONDS)

    # -- output ----------------------------------------------------------------------------------------

    def flush(self) -> None:
        """Record the calls that have ended, and write the protocol's output without blocking.

        Whatever the kernel does not accept immediately joins the backlog, which the writer task sends.
        """
        if self._completed_calls:
            self._record_completed()
        # This comes before the output is taken, because admitting a large request adds window updates to it.
        if self.protocol.large_requests and not self._broken:
            self._large_requests.update()
        output = self.protocol.take_output()
        if self._broken or not output:
            return
        self.server.sent_bytes += len(output)
        if self._writing:  # the output must not overtake the backlog
            self._add_to_backlog(output, accepted_bytes=0)
            return
        try:
            accepted_bytes = self._transport.try_send(output)
        except (OSError, trio.ClosedResourceError):
            self.abort()
            return
        if accepted_bytes != len(output):
            self._add_to_backlog(output, accepted_bytes)
            return
        # The account needs no report in the common case: no bytes were unread before, and none are now.
        if self.account.unread or self.protocol.queued_bytes:
            self.report_unread(accepted_bytes)
        self._resume_output()

    def _add_to_backlog(self, output: bytes, accepted_bytes: int) -> None:
        """Leave ``output`` to the writer task, except for the first bytes, which the kernel has accepted.

        The connection is closed if the backlog then exceeds its limit.
        """
        rest = memoryview(output)[accepted_bytes:]
        self._backlog.append(rest)
        self.backlog_bytes += len(rest)
        self.report_unread(accepted_bytes)
        if self.backlog_bytes > self.server.limits.max_backlog_bytes:
            self._close_stalled_reader()
        elif not self._writing and self._nursery is not None:
            self._writing = True
            self._nursery.start_soon(self._write)

    def report_unread(self, accepted_bytes: int = 0) -> None:
        """Report the bytes that wait for the client to the account, which detects stalled clients.

        These are the bytes that flow control holds back, and the backlog. ``accepted_bytes`` are those that
        the kernel has accepted since the last call; they count as the client's progress.
        """
        protocol = self.protocol
        unread_bytes = protocol.queued_bytes + self.backlog_bytes
        self.account.set_unread(unread_bytes, accepted_bytes, protocol.unary_bytes)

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
                self.report_unread(sent)
        self._writing = False
        self._resume_output()
        self.drained.unpark_all()

    def is_stalled(self, now: float) -> bool:
        """Return whether the client has been behind without progress for too long. Call it periodically."""
        protocol = self.protocol
        has_progressed = protocol.queued_bytes != self._queued_at_progress
        if has_progressed or not protocol.is_behind:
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
            self._reader_scope.cancel()

    def report_counters(self, report: WorkReport, idle_handlers: Counter[object] | None) -> None:
        """Report the byte counters, unless the connection is closed.

        Args:
            idle_handlers: By ``Account``, the number of handlers that have reserved no memory. None if a
                task other than a handler may have reserved some.
        """
        protocol = self.protocol
        if self._broken or protocol.closed or self._nursery is None:
            return
        queued_bytes = 0
        unary_bytes = 0
        buffered_bytes = 0
        for stream in protocol.streams.values():
            if isinstance(stream, Outgoing):
                queued_bytes += sum(map(len, stream.chunks))
            if isinstance(stream, Stream):
                buffered_bytes += stream.reader.pending + stream.unread
            elif isinstance(stream, PartialRequest):
                buffered_bytes += stream.reader.pending + len(stream.message or b"")
            elif isinstance(stream, Outgoing):
                unary_bytes += stream.queued
        report.counter(protocol, "queued_bytes", protocol.queued_bytes, queued_bytes)
        report.counter(protocol, "unary_bytes", protocol.unary_bytes, unary_bytes)
        report.counter(protocol, "buffered_bytes", protocol.buffered_bytes, buffered_bytes)
        if not self._writing:
            report.counter(self, "backlog_bytes", self.backlog_bytes, sum(map(len, self._backlog)))
        if idle_handlers is not None and len(self._nursery.child_tasks) == idle_handlers[self.account]:
            report.counter(self.account, "held", self.account.held, self.account.unread)
