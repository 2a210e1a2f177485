"""The client listener: serves HTTP/2, HTTP/1.1 and links for calls on one port, by the first bytes.

``ClientServer`` owns the state that connections share: routes, flusher, deadline sweep and limits.
``grpc.connection`` runs a connection, ``grpc.flush`` batches writes, and ``core.wire.http2.connection``
implements the protocol.

The most frequent requests need no task: the connection's reader calls the handler, ``reply`` appends bytes,
and ``flusher.flush()`` writes them. The Raft loop flushes after each applied batch.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from math import inf

import trio

from tercet.core.remote.packets import MAGIC as CALLS_MAGIC
from tercet.core.wire.http2.connection import ServerConnection
from tercet.core.wire.http2.frames import PREFACE
from tercet.core.wire.http2.request_head import Route
from tercet.core.wire.http2.streams import Stream, StreamOpened, UnaryRequest

from ..common.call import Methods
from ..common.tasks import in_background
from ..common.work import Wait, WorkReport
from ..connections.dial import log_unexpected_tls
from ..connections.handler_errors import Http1Handler
from ..replica.startup_gate import StartupGate
from ..world import Connection, World
from .grpc.connection import GrpcConnection
from .grpc.durations import CallDurations
from .grpc.flush import Flusher
from .grpc.metrics import duration_samples, grpc_samples
from .limits import ServerLimits
from .state import ServerState

_HTTP2_MAGIC = PREFACE[:14]  # "PRI * HTTP/2.0", never the start of an HTTP/1.1 request
_FIRST_BYTES = 4096  # the connection keeps this buffer until it ends
_SWEEP_SECONDS = 0.1
_KEEPALIVE_POLL_SECONDS = 10.0


def _may_become(magic: bytes, data: bytes) -> bool:
    return len(data) < len(magic) and magic.startswith(data)


async def _resume_calls(gate: StartupGate, protocol: ServerConnection) -> None:
    while not await gate.wait():
        pass
    protocol.resume_calls()


class ClientServer(ServerState):
    """Serves the client connections of one member.

    Args:
        world: The member's I/O interfaces.
        methods: The RPC handlers.
        http1_handler: Serves all requests that are not gRPC, also with HTTP/2. None rejects them.
        limits: See ``ServerLimits``.
        gate: While it is closed, an HTTP/2 connection gets no server preface, so that gRPC clients prefer
            other members. The connection is closed if the gate does not open in time. With TLS, it is served
            as soon as it sends a request that is not gRPC, such as a health check. None disables waiting.
        durations: Shared with the gateway. If None, the server has its own.
        flusher: Shared with the Raft loop, which flushes after each batch. If None, the server has its own.
        relay_handler: Serves a link for calls, given the bytes after its magic. None: it is taken for HTTP.
    """

    COMPONENTS = ("flusher", "dispatch_budget")
    PENDING_WORK = ("_connections", "_awaiting_bytes", "_draining")
    BACKGROUND_TASKS = ("_close_idle_connections", "_sweep", "run", "_keep_alive")

    def __init__(
        self,
        world: World,
        methods: Methods,
        http1_handler: Http1Handler | None = None,
        *,
        limits: ServerLimits | None = None,
        gate: StartupGate | None = None,
        durations: CallDurations | None = None,
        flusher: Flusher | None = None,
        relay_handler: Callable[[Connection, bytes], Awaitable[None]] | None = None,
    ) -> None:
        super().__init__(world, methods, limits or ServerLimits(), durations, flusher or Flusher())
        world.probe.add_source(lambda: grpc_samples(self, self.calls_in_flight()))
        world.probe.add_source(lambda: duration_samples(self))
        self._http1 = http1_handler
        self._http_route = None if http1_handler is None else Route(streaming=True, handler=http1_handler)
        self._gate = gate
        self._relay_handler = relay_handler
        self._connections: dict[GrpcConnection, None] = {}
        self._draining = False
        self._awaiting_bytes: dict[Connection, float] = {}  # first-bytes deadlines, oldest first
        self._awaiting_wake = trio.lowlevel.ParkingLot()

    def calls_in_flight(self) -> dict[Route, int]:
        """Return the number of in-flight gRPC calls per route."""
        counts: Counter[Route] = Counter()
        for connection in self._connections:
            for stream in connection.protocol.streams.values():
                if isinstance(stream, UnaryRequest) and not stream.responded:
                    counts[stream.head.route] += 1
                if isinstance(stream, Stream) and not stream.finished:
                    counts[stream.head.route] += 1
        return counts

    async def run(self) -> None:
        """Run flushes, deadlines and keepalive until cancelled. Must run while connections are open."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.flusher.run)
            nursery.start_soon(self.world.response_memory.run, self.world.clock.sleep)
            nursery.start_soon(self.world.request_memory.run, self.world.clock.sleep)
            nursery.start_soon(self._sweep)
            nursery.start_soon(self._close_idle_connections)
            if self.limits.keepalive_timeout > 0:
                nursery.start_soon(self._keep_alive)

    async def serve(self, transport: Connection) -> None:
        """Serve one connection until it ends, then close it."""
        try:
            first_bytes = await self._read_first_bytes(transport)
            if first_bytes.startswith(_HTTP2_MAGIC):
                if self._gate is None or self._gate.is_open:
                    await self._serve_http2(GrpcConnection(self, transport, self._http_route), first_bytes)
                else:
                    await self._serve_http2_after_start(self._gate, transport, first_bytes)
                return
            if first_bytes.startswith(CALLS_MAGIC) and self._relay_handler is not None:
                await self._relay_handler(transport, first_bytes.removeprefix(CALLS_MAGIC))
                return
            log_unexpected_tls(self.world, transport, first_bytes)
            if first_bytes and self._http1 is not None:
                await self._http1(self.world, transport, first_bytes)
        finally:
            transport.close()

    async def drain(self, seconds: float) -> None:
        """Shut down gracefully: reject new streams, wait up to ``seconds``, then close all connections.

        Close the listeners first. Services should finish their own streaming calls.
        """
        self._draining = True
        for connection in list(self._connections):
            connection.protocol.drain()
            self._close_if_drained(connection)
        self.flusher.flush()
        clock = self.world.clock
        with clock.timeout(seconds):
            # Accept the streams that clients have opened before they saw the first GOAWAY.
            await clock.sleep(min(0.1, seconds / 2))  # Fixed: the drain continues afterward.
            while self._connections:
                self._finish_drain()
                await clock.sleep(0.02)
        self._finish_drain()  # even after a timeout, tell clients which calls were accepted
        for connection in list(self._connections):
            connection.abort()

    def _finish_drain(self) -> None:
        """Tell each client which of its calls were accepted, and close the connections without calls."""
        for connection in list(self._connections):
            connection.protocol.finish_drain()
        self.flusher.flush()
        for connection in list(self._connections):
            self._close_if_drained(connection)

    # ------------------------------------------------------------------------------------------------

    async def _read_first_bytes(self, transport: Connection) -> bytes:
        """Read enough bytes to detect the protocol. Return b"" on disconnect or timeout."""
        data = b""
        self._awaiting_bytes[transport] = self.world.clock.monotonic() + self.limits.first_bytes_seconds
        self._awaiting_wake.unpark()
        try:
            while _may_become(_HTTP2_MAGIC, data) or _may_become(CALLS_MAGIC, data):
                more = await transport.receive(_FIRST_BYTES)
                if not more:
                    break
                data += more
        except (OSError, trio.BrokenResourceError, trio.ClosedResourceError):
            return b""
        finally:
            del self._awaiting_bytes[transport]
        return data

    async def _close_idle_connections(self) -> None:
        """Close the connections whose first bytes have not arrived in time, until cancelled.

        One task enforces all deadlines, because a cancel scope per connection costs as much as a request.
        """
        clock = self.world.clock
        while True:
            while not self._awaiting_bytes:
                await self._awaiting_wake.park()
            earliest_deadline = next(iter(self._awaiting_bytes.values()))
            await clock.sleep(max(0.0, earliest_deadline - clock.monotonic()))
            now = clock.monotonic()
            for transport, deadline in list(self._awaiting_bytes.items()):
                if deadline <= now:
                    transport.close()

    async def _serve_http2_after_start(self, gate: StartupGate, transport: Connection, data: bytes) -> None:
        """Serve a connection that has arrived while the gate is closed. ``data`` are its first bytes."""
        received = bytearray(data)
        has_http_request = False
        if getattr(transport, "secure", False):  # with TLS, curl and Prometheus choose HTTP/2
            with trio.CancelScope() as scope:

                async def wait_for_gate() -> None:
                    await gate.wait()
                    scope.cancel()

                async with in_background(wait_for_gate):
                    await self._read_until_http_request(transport, received)
                    has_http_request = True
        else:
            await gate.wait()
        if not (has_http_request or gate.is_open):
            return
        connection = GrpcConnection(self, transport, self._http_route)
        if not gate.is_open:
            connection.protocol.suspend_calls()  # a proxy may send gRPC on the same connection
        async with in_background(partial(_resume_calls, gate, connection.protocol)):
            await self._serve_http2(connection, bytes(received))

    async def _read_until_http_request(self, transport: Connection, received: bytearray) -> None:
        """Add to ``received``, and return only if one of its first requests is not gRPC."""
        protocol = ServerConnection(self.limits.http2, self.routes, dirty=[])  # its output is discarded
        protocol.http_route = self._http_route
        protocol.suspend_calls()
        data = bytes(received)
        with suppress(OSError, trio.BrokenResourceError, trio.ClosedResourceError):
            while data:
                events = protocol.receive(data, self.world.clock.monotonic())
                if any(isinstance(event, StreamOpened) for event in events):
                    return
                if len(received) > self.limits.http2.max_header_block_bytes:
                    break
                data = await transport.receive(_FIRST_BYTES)
                received += data
        await trio.sleep_forever()

    async def _serve_http2(self, connection: GrpcConnection, first_bytes: bytes) -> None:
        """Run a connection until it ends. Meanwhile, the sweep and keepalive tasks can see it."""
        self._connections[connection] = None
        try:
            if self._draining:
                connection.protocol.drain()
            await connection.run(first_bytes)
        finally:
            del self._connections[connection]
            if connection.protocol.reason:
                self.world.probe.log(
                    "debug",
                    "closed a client connection",
                    remote=connection.remote,
                    reason=connection.protocol.reason,
                )

    def _close_if_drained(self, connection: GrpcConnection) -> None:
        if connection.protocol.drained:
            connection.close_gracefully()

    async def _sweep(self) -> None:
        """Fail the requests whose deadline has passed, at most every ``_SWEEP_SECONDS``."""
        clock = self.world.clock
        while True:
            await self._sleep_until_next_deadline()
            self._next_deadline = inf  # each connection reports its next deadline below
            now = clock.monotonic()
            for connection in list(self._connections):
                protocol = connection.protocol
                protocol.expire(now)
                connection.dispatch(protocol.take_events())
                if protocol.next_deadline is not None:
                    self.request_sweep(protocol.next_deadline)
            self.flusher.flush()
            await clock.sleep(_SWEEP_SECONDS)

    async def _sleep_until_next_deadline(self) -> None:
        """Sleep until the earliest deadline of a request. ``request_sweep`` may set an earlier one."""
        clock = self.world.clock
        while (seconds_left := self._next_deadline - clock.monotonic()) > 0:
            if seconds_left == inf:  # no request has a deadline
                await self._sweep_wanted.sleep()
            else:
                with clock.timeout(max(seconds_left, 0.001)):
                    await self._sweep_wanted.sleep()

    async def _keep_alive(self) -> None:
        """Ping idle connections, and close those that do not respond or do not read, until cancelled.

        A client is pinged after ``interval`` seconds of silence, and then has ``timeout`` seconds to respond.
        """
        clock = self.world.clock
        interval = self.limits.keepalive_seconds
        timeout = self.limits.keepalive_timeout
        while True:
            await clock.sleep(min(_KEEPALIVE_POLL_SECONDS, interval, timeout))
            now = clock.monotonic()
            for connection in list(self._connections):
                idle_seconds = now - connection.last_received
                if idle_seconds > interval + timeout:
                    connection.abort()
                elif connection.is_stalled(now):
                    self.world.probe.log(
                        "warn", "closing a client connection that is not reading", remote=connection.remote
                    )
                    connection.abort()
                elif idle_seconds > interval:
                    connection.protocol.ping()
            self.flusher.flush()

    @property
    def is_draining(self) -> bool:
        """Whether the graceful shutdown has begun."""
        return self._draining

    def report_work(self, report: WorkReport) -> None:
        """Report unflushed responses, because the limits on responses apply only to flushed connections."""
        if self.flusher.dirty:
            report.wait(Wait(self, "responses are not flushed", (self.flusher.dirty[0], self.sent_bytes)))

    def report_connections(self, report: WorkReport, idle_handlers: Counter[object] | None) -> None:
        """Call ``report_counters`` of each gRPC connection."""
        for connection in self._connections:
            connection.report_counters(report, idle_handlers)
