"""HTTP/1.1 test helpers: a replica, fake services, a raw client, and a server that connects them."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any

import trio

from tercet.core.machine import Alarm
from tercet.core.members import MemberView
from tercet.core.rpc_errors import LEASE_NOT_FOUND, RpcError
from tercet.core.wire.proto import lock_pb2 as lockpb
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.common.call import StreamCall, UnaryCall, UnaryTask
from tercet.net.connections.channel import Identity
from tercet.net.connections.handler_errors import Http1Handler
from tercet.net.replica.replica import Replica
from tercet.net.replica.verdict import Problem, Verdict
from tercet.net.world import Connection, World

from tests.support.net.idle_replica import (
    Responder,
    idle_replica,
)

__all__ = ["Client", "Methods", "Secure", "http_replica", "serve_http"]


def http_replica(
    *,
    has_leader: bool = True,
    is_learner: bool = False,
    alarms: tuple[Alarm, ...] = (),
    read_error: RpcError | None = None,
    problem: Problem | None = None,
    is_paused: bool = False,
    is_cluster_full: bool = False,
) -> Replica:
    """Return one of two members, by default the healthy leader. Its first read gets ``read_error``."""
    replica = idle_replica(identity=Identity(0xDEF, 0xABC), is_leader=has_leader)
    replica.term = replica.durable_term = 2
    replica.is_learner = is_learner
    replica.fitness.verdict = Verdict(problem=problem, is_paused=is_paused, is_cluster_full=is_cluster_full)
    started = MemberView(0xABC, "n1", ("http://a:1",), ("http://a:2",))
    replica.machine.members.load([started, MemberView(0xABD, "", ("http://b:1",))], [])
    replica.machine.versions.cluster = "3.4.0"
    replica.machine.alarms = alarms
    Responder(replica).read_errors.append(read_error)
    return replica


class Methods:
    """Fake RPC handlers that cover each kind of response."""

    def __init__(self) -> None:
        self.seen: list[Any] = []
        self.deferred_check: list[UnaryCall] = []
        self.unary = {
            "/etcdserverpb.KV/Range": self._range,
            "/etcdserverpb.KV/Put": self.deferred_check.append,
            "/etcdserverpb.Lease/LeaseRevoke": self._reject,
            "/v3lockpb.Lock/Lock": UnaryTask(self._lock, may_block=True),
        }
        self.stream = {
            "/etcdserverpb.Watch/Watch": self._watch,
            "/etcdserverpb.Lease/LeaseKeepAlive": self._keep_alive,
        }
        self.watch_ended = trio.Event()
        self.lock_requested = trio.Event()
        self.lock_ended = trio.Event()

    def is_authenticated(self, metadata: object, common_name: str) -> bool:
        return True

    def _range(self, call: UnaryCall) -> None:
        request = rpc.RangeRequest.FromString(call.message)
        self.seen.append((request.key, dict(call.metadata)))
        call.reply(rpc.RangeResponse(count=len(request.key)).SerializeToString())

    def _reject(self, call: UnaryCall) -> None:
        call.fail(LEASE_NOT_FOUND.code, LEASE_NOT_FOUND.message)

    async def _watch(self, call: StreamCall) -> None:
        try:
            while (message := await call.receive()) is not None:
                request = rpc.WatchRequest.FromString(message)
                await call.send(rpc.WatchResponse(
                    watch_id=request.create_request.watch_id, created=True).SerializeToString())  # fmt: skip
        finally:
            self.watch_ended.set()

    async def _lock(self, call: UnaryCall) -> None:
        request = lockpb.LockRequest.FromString(call.message)
        try:
            self.lock_requested.set()
            if request.name == b"taken":
                await trio.sleep_forever()
            elif request.name == b"refused":
                self._reject(call)
            elif request.name == b"finished":
                call.fail(14, "etcdserver: server stopped")
            else:
                call.reply(lockpb.LockResponse(key=request.name).SerializeToString())
        finally:
            self.lock_ended.set()

    async def _keep_alive(self, call: StreamCall) -> None:
        while (message := await call.receive()) is not None:
            request = rpc.LeaseKeepAliveRequest.FromString(message)
            if request.ID == 666:
                call.finish(5, "etcdserver: requested lease not found")
                await trio.sleep_forever()
            await call.send(rpc.LeaseKeepAliveResponse(ID=request.ID, TTL=9).SerializeToString())


class Client:
    """A raw HTTP/1.1 client."""

    def __init__(self, connection: Connection) -> None:
        self.connection = connection
        self.buffer = b""

    async def send(
        self, method: str, path: str, body: bytes = b"", *headers: str, version: str = "1.1"
    ) -> None:
        head = [f"{method} {path} HTTP/{version}", "Host: x", *headers]
        if body:
            head.append(f"Content-Length: {len(body)}")
        await self.connection.send_all("\r\n".join([*head, "", ""]).encode() + body)

    async def until(self, mark: bytes) -> bytes:
        while mark not in self.buffer:
            data = await self.connection.receive(65536)
            assert data, f"connection closed before {mark!r}: {self.buffer!r}"
            self.buffer += data
        found, _, self.buffer = self.buffer.partition(mark)
        return found

    async def response(self) -> tuple[int, dict[str, str], bytes]:
        """Read one response, joining chunks and skipping trailers."""
        head = (await self.until(b"\r\n\r\n")).decode().split("\r\n")
        headers = dict(line.lower().split(": ", 1) for line in head[1:])
        status = int(head[0].split()[1])
        if headers.get("transfer-encoding") != "chunked":
            size = int(headers.get("content-length", "0"))
            while len(self.buffer) < size:
                self.buffer += await self.connection.receive(65536)
            body, self.buffer = self.buffer[:size], self.buffer[size:]
            return status, headers, body
        body = b""
        while size := int(await self.until(b"\r\n"), 16):
            body += (await self.until(b"\r\n"))[:size]
        while await self.until(b"\r\n"):
            pass
        return status, headers, body

    async def ended(self) -> bool:
        return await self.connection.receive(1) == b""


class Secure:
    """A connection wrapper that claims to use TLS."""

    secure = True

    def __init__(self, connection: Connection) -> None:
        self._connection = connection

    def __getattr__(self, name: str) -> object:
        return getattr(self._connection, name)


@asynccontextmanager
async def serve_http(
    world: World, handler: Http1Handler, *, secure: bool = False
) -> AsyncIterator[Callable[[], Awaitable[Client]]]:
    """Serve on a free port, as if over TLS if ``secure``, and yield a connect function."""
    listener = await world.net.listen("127.0.0.1", 0)
    opened: list[Connection] = []

    async def one(connection: Connection) -> None:
        try:
            first = await connection.receive(65536)
            await handler(world, Secure(connection) if secure else connection, first)  # type: ignore[arg-type]
        finally:
            connection.close()

    async with trio.open_nursery() as nursery:

        async def accept() -> None:
            while True:
                nursery.start_soon(one, await listener.accept())

        async def connect() -> Client:
            opened.append(await world.net.connect("127.0.0.1", int(listener.address.rpartition(":")[2])))
            return Client(opened[-1])

        nursery.start_soon(accept)
        with trio.fail_after(90):
            yield connect
        nursery.cancel_scope.cancel()
    for connection in opened:
        connection.close()
    listener.close()
