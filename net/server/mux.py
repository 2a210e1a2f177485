"""The front door: one client port for gRPC over HTTP/2 and for HTTP/1.1, told apart by the first bytes.

A ``ClientServer`` owns what the connections of a server share: the routes, the flusher, the sweep for
deadlines, the limits. The parts have one idea each: ``grpc_connection`` runs a connection, ``grpc_flush``
writes once per turn, ``core.wire.http2.connection`` is the protocol.

A request costs no task: the reader of its connection calls the handler; ``reply`` only appends bytes;
``flusher.flush()`` writes them. The node's loop calls ``front.flusher.flush()`` after each batch it applied.
"""

from __future__ import annotations

import trio

from tercet.core.wire.http2.frames import PREFACE
from tercet.core.wire.http2.request_head import Route
from tercet.core.wire.http2.streams import Stream, UnaryRequest

from ..telemetry.metrics import Metrics
from ..world import Connection, World
from .call import Methods
from .grpc.connection import GrpcConnection
from .grpc.metrics import front_samples
from .handler_errors import Http1Handler
from .limits import ServerLimits
from .startup_gate import StartupGate
from .state import ServerState

__all__ = ["ClientServer", "serve_client_connection"]

_MAGIC = PREFACE[:14]  # "PRI * HTTP/2.0": no HTTP/1.1 request begins so
_FIRST_BYTES = 64 * 1024
_SWEEP_SECONDS = 0.1
_KEEPALIVE_CHECK_SECONDS = 10.0


class ClientServer(ServerState):
    """The client side of one member.

    Args:
        world: the member's ports.
        methods: the services.
        http1_handler: serves a connection that does not speak HTTP/2; gets the bytes read so far. None:
            such connections are closed.
        limits: see ``ServerLimits``.
        gate: while it is closed, an HTTP/2 connection gets no server preface, so that gRPC clients prefer
            other members; the connection is closed if the gate does not open in time. None: no waiting.
    """

    def __init__(
        self,
        world: World,
        methods: Methods,
        http1_handler: Http1Handler | None = None,
        *,
        limits: ServerLimits | None = None,
        gate: StartupGate | None = None,
    ) -> None:
        super().__init__(world, methods, limits or ServerLimits())
        metrics = getattr(world.probe, "metrics", None)
        if isinstance(metrics, Metrics):  # a simulated member keeps its numbers elsewhere
            metrics.add_source(lambda: front_samples(self, self.calls_under_way()))
        self._http1 = http1_handler
        self._gate = gate
        self._connections: dict[GrpcConnection, None] = {}
        self._draining = False
        self._silent: dict[Connection, float] = {}  # until when they may be, the oldest first
        self._somebody_silent = trio.lowlevel.ParkingLot()

    @property
    def open_connections(self) -> int:
        """Those that speak HTTP/2."""
        return len(self._connections)

    def calls_under_way(self) -> dict[Route, int]:
        """By route, the gRPC calls that a handler has and that have no status yet."""
        found: dict[Route, int] = {}
        for connection in self._connections:
            for stream in connection.protocol.streams.values():
                if (isinstance(stream, UnaryRequest) and not stream.answered) or (
                    isinstance(stream, Stream) and not stream.finished
                ):
                    route = stream.head.route
                    found[route] = found.get(route, 0) + 1
        return found

    async def run(self) -> None:
        """Flushes on request, deadlines, keep-alive: until cancelled. Must run while connections do."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.flusher.run)
            nursery.start_soon(self._sweep)
            nursery.start_soon(self._turn_away_the_silent)
            if self.limits.keepalive_timeout > 0:
                nursery.start_soon(self._keep_alive)

    async def serve(self, transport: Connection) -> None:
        """Serve one connection until it ends; always closes it."""
        try:
            first = await self._first_bytes(transport)
            if first.startswith(_MAGIC):
                if self._gate is None or await self._gate.wait():
                    await self._serve_http2(transport, first)
            elif first and self._http1 is not None:
                await self._http1(self.world, transport, first)
        finally:
            transport.close()

    async def drain(self, seconds: float) -> None:
        """End gracefully: no new streams, those under way may finish within ``seconds``; then all are cut.

        Call it when the listeners are closed. Streaming calls should be finished by their services.
        """
        self._draining = True
        for connection in list(self._connections):
            connection.protocol.drain()
            self._close_if_drained(connection)
        self.flusher.flush()
        clock = self.world.clock
        with clock.timeout(seconds):
            await clock.sleep(min(0.1, seconds / 2))
            while self._connections:
                self._finish_drain()
                await clock.sleep(0.02)
        self._finish_drain()  # late or not: who is cut off is told which of its calls were taken
        for connection in list(self._connections):
            connection.break_off()

    def _finish_drain(self) -> None:
        for connection in list(self._connections):
            connection.protocol.finish_drain()
        self.flusher.flush()
        for connection in list(self._connections):
            self._close_if_drained(connection)

    # ------------------------------------------------------------------------------------------------

    async def _first_bytes(self, transport: Connection) -> bytes:
        """Enough bytes to know the protocol; b"" when the client left or took too long."""
        data = b""
        self._silent[transport] = self.world.clock.monotonic() + self.limits.first_bytes_seconds
        self._somebody_silent.unpark()
        try:
            while len(data) < len(_MAGIC) and _MAGIC.startswith(data):
                more = await transport.receive(_FIRST_BYTES)
                if not more:
                    break
                data += more
        except (OSError, trio.BrokenResourceError, trio.ClosedResourceError):
            return b""
        finally:
            del self._silent[transport]
        return data

    async def _turn_away_the_silent(self) -> None:
        """One clock for all whose first bytes are awaited: a time-out each costs as much as a request."""
        clock = self.world.clock
        while True:
            while not self._silent:
                await self._somebody_silent.park()
            oldest = next(iter(self._silent.values()))
            await clock.sleep(max(0.0, oldest - clock.monotonic()))
            now = clock.monotonic()
            for transport, end in list(self._silent.items()):
                if end <= now:
                    transport.close()

    async def _serve_http2(self, transport: Connection, first: bytes) -> None:
        connection = GrpcConnection(self, transport)
        self._connections[connection] = None
        try:
            if self._draining:
                connection.protocol.drain()
            await connection.run(first)
        finally:
            del self._connections[connection]
            if connection.protocol.reason:
                self.world.probe.log(
                    "debug",
                    "ended a client connection",
                    remote=connection.remote,
                    reason=connection.protocol.reason,
                )

    def _close_if_drained(self, connection: GrpcConnection) -> None:
        if connection.protocol.drained:
            connection.depart()

    async def _sweep(self) -> None:
        clock = self.world.clock
        while True:
            waiting = [c for c in self._connections if c.protocol.next_deadline is not None]
            if not waiting:
                await self._sweep_wanted.park()
            await clock.sleep(_SWEEP_SECONDS)
            now = clock.monotonic()
            for connection in waiting:
                connection.protocol.expire(now)
                connection.dispatch(connection.protocol.take_events())
            self.flusher.flush()

    async def _keep_alive(self) -> None:
        clock = self.world.clock
        silence = self.limits.keepalive_seconds
        patience = self.limits.keepalive_timeout
        while True:
            await clock.sleep(min(_KEEPALIVE_CHECK_SECONDS, silence, patience))
            now = clock.monotonic()
            for connection in list(self._connections):
                silent = now - connection.last_heard
                if silent > silence + patience:
                    connection.break_off()
                elif connection.stands_still(now):
                    remote = connection.remote
                    self.world.probe.log("warn", "closing a client that does not read", remote=remote)
                    connection.break_off()
                elif silent > silence:
                    connection.protocol.ping()
            self.flusher.flush()


async def serve_client_connection(
    world: World,
    transport: Connection,
    methods: Methods,
    http1_handler: Http1Handler | None = None,
    *,
    limits: ServerLimits | None = None,
) -> None:
    """Serve a single connection with a ``ClientServer`` of its own, until it ends."""
    front = ClientServer(world, methods, http1_handler, limits=limits)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(front.run)
        await front.serve(transport)
        nursery.cancel_scope.cancel()
