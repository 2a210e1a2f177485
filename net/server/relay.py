"""The driver of ``core.remote.router``: a member's links to processes and to other members.

While an endpoint is attached, the member keeps a link to every other member. A link carries both directions,
so it is enough if one of two members can dial the other. Without endpoints and links, nothing runs here.

Links are not Raft's connections. They share the poller of the clients, which reads 64 KiB at a time, and
yields to the Raft task after ``YIELD_SECONDS``.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from contextvars import Context, copy_context
from functools import partial
from math import inf
from typing import Final, NamedTuple, cast

import trio

from tercet.core.remote.packets import (
    CALLS_VERSION,
    PING_SECONDS,
    WELCOME,
    Hello,
    ProtocolError,
    Welcome,
    endpoint_id,
    packet,
)
from tercet.core.remote.router import EndpointCalls, Port, Router
from tercet.core.rpc_errors import RpcError
from tercet.core.wire.peer import PeerProtocolError

from ..common.wakeup import Waker
from ..connections.backoff import Backoff
from ..connections.pipes import ConnectionPipe, LocalPipe, Pipe, greet, read_hello
from ..peers.transport import Peers
from ..replica.future import wait_for
from ..replica.replica import Replica
from ..replica.startup_gate import StartupGate
from ..telemetry.metrics import Sample
from ..tls.connection import client_common_name
from ..world import Connection, World
from .auth.authenticator import Authenticator

#: Beyond this many unsent bytes, the links with the most take no further packet. The windows of the circuits
#: keep a member below it, unless a reader stops in the middle of a large transfer.
BUFFERED_BYTES_MAX: Final = 128 << 20
#: A link may always buffer this much.
_LINK_BYTES_MIN: Final = 256 << 10
#: A stopping member relays the open calls for this long.
DRAIN_SECONDS: Final = 5.0  # Fixed: it bounds the delay of a stop.
#: Or for this long, if a process has no other member. Its calls wait for the restart, by default for 5 s.
AWAITED_DRAIN_SECONDS: Final = 3.0  # Fixed: it bounds the delay of a stop.
#: A process that still asks for a link this long after the stop has begun has found no other member.
_MOVE_SECONDS: Final = 1.0  # Fixed: a mistake only shortens the drain.
_DRAIN_POLL_SECONDS: Final = 0.02
_IDLE_POLL_SECONDS: Final = 0.25  # Fixed: it ends no attempt, and only delays the end of a drain.
#: A poll waits this long for the reports of the processes.
POLL_SECONDS: Final = 0.5  # Fixed: it bounds the delay of the console.
_REPORT_CHECK_SECONDS: Final = 0.02  # Fixed: it ends no attempt, and only delays the response to a poll.
_DIAL_BACKOFF_SECONDS: Final = 2.0


class _Credentials(NamedTuple):
    metadata: dict[str, str]
    client_common_name: str


class Relay:
    """Relays the calls between processes.

    Args:
        hello_seconds: Limits the greeting of a link.
    """

    PENDING_WORK = ("_congested", "_is_flushing")
    OPTIONAL_TASKS = ("_keep_link", "_run_port", "_serve_checks")

    def __init__(
        self,
        world: World,
        replica: Replica,
        peers: Peers,
        authenticator: Authenticator,
        gate: StartupGate,
        hello_seconds: float,
    ) -> None:
        self.router = Router(lambda: replica.machine.auth, self._identify)
        self._world = world
        self._replica = replica
        self._peers = peers
        self._authenticator = authenticator
        self._gate = gate
        self._hello_seconds = hello_seconds
        self._pipes: dict[Port, Pipe] = {}
        self._congested: dict[Port, Pipe] = {}  # those above ``_LINK_BYTES_MIN``
        self._dialed: dict[int, Port | None] = {}  # by member; None while its task has no link
        self._is_flushing = False
        self._is_serving_checks = False
        self._refused_at = -inf  # when the stop has last kept a process without a link from getting one
        self._nursery: trio.Nursery | None = None
        self._context: Context  # of ``run``
        self._first_port = Waker()
        self._poll_ends_at = -inf
        world.probe.add_source(self._samples)

    def _identify(self, token: str, common_name: str) -> str | None:
        """See ``core.remote.router.Identify``."""
        credentials = _Credentials({"token": token} if token else {}, common_name)
        if self._authenticator.token_is_ahead(credentials):
            return None
        try:
            user = self._authenticator.identify(credentials)
        except RpcError:
            return ""
        return user.name if self._authenticator.has_current_password(user) else ""

    async def run(self) -> None:
        """Keep the links alive until cancelled."""
        self._context = copy_context()
        async with trio.open_nursery() as self._nursery:
            try:
                await self._tick_forever()
            finally:
                self.router.is_stopping = True

    def _start_soon(self, task: Callable[[], Awaitable[None]]) -> None:
        """Start a task with the member's context variables. The caller may be a task of the program."""
        assert self._nursery is not None
        start_soon: Callable[..., None] = self._nursery.start_soon
        self._context.run(start_soon, task)

    async def _tick_forever(self) -> None:
        while True:
            while not self._pipes:
                await self._first_port.sleep()
            await self._world.clock.sleep(PING_SECONDS)
            for port in self.router.tick():
                self._pipes[port].close()
            for port, pipe in self._pipes.items():
                is_unused = not port.paths and not self.router.endpoints
                is_removed = port.member and port.member not in self._peers.peers
                if is_removed or (is_unused and self._dialed.get(port.member) is port):
                    pipe.close()
            self._limit_memory()
            self._dial_members()
            self._flush()

    async def drain(self) -> None:
        """Send the processes to other members, and relay their open calls for up to ``DRAIN_SECONDS``.

        It does not wait for idle streams.
        """
        self.router.stop()
        self._flush()
        clock = self._world.clock
        began_at = polled_at = clock.monotonic()
        while self._has_open_work():
            now = clock.monotonic()
            is_awaited = self._refused_at >= began_at + _MOVE_SECONDS
            if now >= began_at + (AWAITED_DRAIN_SECONDS if is_awaited else DRAIN_SECONDS):
                return
            if now >= polled_at + _IDLE_POLL_SECONDS:
                polled_at = now
                self.router.poll_busy_paths()
                self._flush()
            await clock.sleep(_DRAIN_POLL_SECONDS)

    def _has_open_work(self) -> bool:
        return self.router.has_busy_paths or any(pipe.pending_bytes for pipe in self._pipes.values())

    async def poll_open_calls(self) -> list[EndpointCalls]:
        """Return the open calls of the attached processes that respond within ``POLL_SECONDS``.

        Callers within that time share one poll, so the number of open consoles does not burden a process.
        """
        clock = self._world.clock
        if clock.monotonic() >= self._poll_ends_at:
            self._poll_ends_at = clock.monotonic() + POLL_SECONDS
            self.router.poll_endpoints()
            self._flush()
        with clock.timeout(max(0, self._poll_ends_at - clock.monotonic())):
            while any(port.report is None for port in self.router.endpoints.values()):
                await clock.sleep(_REPORT_CHECK_SECONDS)
        return self.router.reported_calls()

    # Accepting and dialing.

    async def serve_endpoint(self, connection: Connection, received: bytes) -> None:
        """Serve a process on the client port until its link ends. ``received`` has followed the magic."""
        hello = await self._welcome(connection, received)
        if hello is not None:
            port = self.router.add_endpoint(endpoint_id(hello.secret), client_common_name(connection))
            await self._run_port(port, self._register(port, ConnectionPipe(connection)))

    async def serve_member(self, member_id: int, connection: Connection) -> None:
        """Serve a member that has passed the handshake of the peer port, until its link ends."""
        if await self._welcome(connection, b"") is not None:
            port = self.router.add_member(member_id)
            await self._run_port(port, self._register(port, ConnectionPipe(connection)))

    def attach_locally(self, common_name: str, secret: bytes) -> Pipe:
        """Return a link for the client of this embedded member. Raises ``OSError`` while it stops."""
        if self.router.is_stopping or self._nursery is None:
            raise ConnectionRefusedError("the member is stopping")
        port = self.router.add_endpoint(endpoint_id(secret), common_name)
        pipe = LocalPipe()
        self._start_soon(partial(self._run_port, port, self._register(port, pipe)))
        return pipe.other

    async def _welcome(self, connection: Connection, received: bytes) -> Hello | None:
        """Answer the greeting of an accepted link. Return None if the link has failed or was refused."""
        with self._world.clock.timeout(self._hello_seconds), suppress(OSError, trio.ClosedResourceError):
            try:
                hello = await read_hello(connection, received)
            except ProtocolError as problem:
                self._warn(connection.remote, problem)
                return None
            refusal = await self._refusal(hello)
            claim = self._replica.guard.claim
            incarnation = claim.incarnation.id if claim.is_committed else 0
            welcome = Welcome(
                CALLS_VERSION, self._replica.cluster_id, refusal, incarnation, serves_checks=True
            )
            await connection.send_all(packet(WELCOME, body=welcome))
            if hello.version == CALLS_VERSION and not refusal and not self.router.is_stopping:
                return hello
        return None

    async def _refusal(self, hello: Hello) -> str:
        """Return why this member takes no link, or ""."""
        if not self._gate.is_open:  # it may not have applied the entry that has enabled authentication
            return "the member is starting"
        if hello.is_hedge and not await self._serves_read():
            return "the member has no quorum"
        if not self.router.is_stopping:
            return ""
        if hello.secret and not hello.is_hedge:  # another member has no secret
            self._refused_at = self._world.clock.monotonic()
        return "the member is stopping"

    async def _serves_read(self) -> bool:
        try:
            await wait_for(self._replica.requests.read_index)
        except RpcError:
            return False
        return True

    def _dial_members(self) -> None:
        for member_id in self._peers.peers:
            if self._nursery is not None and member_id not in self._dialed and self._needs_link(member_id):
                self._dialed[member_id] = None
                self._start_soon(partial(self._keep_link, member_id))

    def _needs_link(self, member_id: int) -> bool:
        router = self.router
        is_missing = member_id in self._peers.peers and member_id not in router.members
        return is_missing and bool(router.endpoints) and not router.is_stopping

    async def _keep_link(self, member_id: int) -> None:
        """Dial a member and serve the link, for as long as one is needed and the member has dialed none."""
        backoff = Backoff(self._world, maximum=_DIAL_BACKOFF_SECONDS)
        try:
            while self._needs_link(member_id):
                connection = await self._dial(member_id)
                if connection is not None:
                    port = self._dialed[member_id] = self.router.add_member(member_id)
                    await self._run_port(port, self._register(port, ConnectionPipe(connection)))
                    backoff.reset()
                await backoff.sleep()
        finally:
            del self._dialed[member_id]

    async def _dial(self, member_id: int) -> Connection | None:
        """Return a greeted connection; None if the member is unreachable, stops, or cannot relay."""
        try:
            connection = await self._peers.open_for_relay(member_id)
        except (OSError, PeerProtocolError):
            return None
        is_greeted = False
        try:
            with self._world.clock.timeout(self._hello_seconds), suppress(OSError):
                await greet(connection)
                is_greeted = True
        finally:
            if not is_greeted:
                connection.close()
        return connection if is_greeted else None

    # Open links.

    def _register(self, port: Port, pipe: Pipe) -> Pipe:
        self._pipes[port] = pipe
        self._first_port.wake()
        self._dial_members()
        self._flush()
        return pipe

    async def _run_port(self, port: Port, pipe: Pipe) -> None:
        try:
            await pipe.run(partial(self._on_data, port))
        finally:
            del self._pipes[port]
            self._congested.pop(port, None)
            self.router.remove(port)
            self._dial_members()
            self._flush()

    def _on_data(self, port: Port, data: bytes) -> None:
        try:
            self.router.receive(port, data)
        except ProtocolError as problem:
            pipe = self._pipes[port]
            self._warn(pipe.connection.remote if isinstance(pipe, ConnectionPipe) else "embedded", problem)
            pipe.close()
        if self.router.checks and not self._is_serving_checks:
            self._is_serving_checks = True
            self._start_soon(self._serve_checks)
        self._flush()

    async def _serve_checks(self) -> None:
        """Respond to the checks of all processes, with one read at a time. A process repeats a failed one."""
        while ports := self.router.checks:
            self.router.checks = {}
            if await self._serves_read():
                for port in ports:
                    self.router.confirm(port)
                self._flush()
        self._is_serving_checks = False

    def _warn(self, remote: str, problem: ProtocolError) -> None:
        self._world.probe.log("warn", "closing a link for calls", remote=remote, error=str(problem))

    def _flush(self) -> None:
        """Write the outboxes. An embedded client may respond at once, which only adds to them."""
        if self._is_flushing:
            return
        self._is_flushing = True
        unsent = cast("list[Port]", self.router.unsent)
        try:
            while unsent:
                port = unsent.pop()
                data = port.take()
                if pipe := self._pipes.get(port):
                    pipe.write(data)
                    if pipe.pending_bytes > _LINK_BYTES_MIN:
                        self._congested[port] = pipe
                        self._limit_memory()
        finally:
            self._is_flushing = False

    def _limit_memory(self) -> None:
        """While the buffers exceed ``BUFFERED_BYTES_MAX``, stop filling those of at least average size."""
        sizes = {port: pipe.pending_bytes for port, pipe in self._congested.items()}
        total = sum(sizes.values())
        for port, size in sizes.items():
            is_above_share = total > BUFFERED_BYTES_MAX and size * len(sizes) >= BUFFERED_BYTES_MAX
            # A process without a user could otherwise fill the memory with refusals that it does not read.
            port.is_full = is_above_share or port.is_stranger
            if size <= _LINK_BYTES_MIN:
                port.is_full = False
                del self._congested[port]

    def _samples(self) -> Iterator[Sample]:
        router = self.router
        yield Sample("tercet_relay_processes", len(router.endpoints))
        yield Sample("tercet_relay_circuits", len(router.paths))
        yield Sample("tercet_relay_bytes_total", router.forwarded_bytes)
        yield Sample("tercet_relay_buffered_bytes", sum(pipe.pending_bytes for pipe in self._pipes.values()))
        yield Sample("tercet_relay_overflows_total", router.overflows)
