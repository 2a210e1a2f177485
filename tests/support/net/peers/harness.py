"""Peer transports on a simulated network, without nodes."""

from __future__ import annotations

from contextlib import asynccontextmanager
from typing import Any

import trio
import trio.lowlevel
import trio.testing

from tercet.core import rpc_errors
from tercet.core.raft.types import Message
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.connections.channel import Identity
from tercet.net.connections.dial import Dialer
from tercet.net.peers.server import PeerServer
from tercet.net.peers.transport import Peers
from tercet.net.real.world import real_world
from tercet.net.replica.incarnation_guard import Unverified
from tercet.net.world import Connection

from .fuzz_peers import admit_member_1
from tests.support.net.idle_replica import idle_replica

CLUSTER = 0xC1


class Harness:
    """Member 2's peer server on a real port. Records what it receives."""

    def __init__(self) -> None:
        self.world = real_world("test", seed=1, write_log=lambda line: None)
        self.received: list[Message] = []
        self.arrived = trio.Event()
        self.wanted = 1
        self.http: list[bytes] = []
        self.address = ""
        self.connections: list[Connection] = []
        self.server = PeerServer(
            self.world,
            idle_replica(self.world, Identity(CLUSTER, 2)),
            admit=admit_member_1,
            deliver=self.deliver,
            call_handler=self.handle_call,
            http_handler=self.serve_http,
        )

    def deliver(self, messages: tuple[Message | Unverified, ...]) -> None:
        self.received += [one.message if isinstance(one, Unverified) else one for one in messages]
        if len(self.received) >= self.wanted:
            self.arrived.set()

    async def handle_call(self, method: str, payload: bytes) -> bytes:
        if method == "fail":
            raise rpc_errors.LEASE_NOT_FOUND.fresh()
        if method == "unknown":
            raise rpc_errors.TIMEOUT.fresh()
        if method == "decode":
            rpc.LeaseKeepAliveRequest.FromString(payload)
        if method == "never":
            await trio.sleep_forever()
        return method.encode() + b":" + payload

    async def serve_http(self, connection: Connection, first: bytes) -> None:
        self.http.append(first)
        await connection.send_all(b"HTTP/1.1 200 OK\r\n\r\n")

    async def run(self, *, task_status: Any = trio.TASK_STATUS_IGNORED) -> None:
        listener = await self.world.net.listen("127.0.0.1", 0)
        self.address = listener.address
        try:
            async with trio.open_nursery() as nursery:
                task_status.started()
                while True:
                    connection = await listener.accept()
                    self.connections.append(connection)
                    nursery.start_soon(self.server.serve, connection)
        finally:
            listener.close()
            for connection in self.connections:  # its task may have been cancelled before it began
                connection.close()

    async def dial(self) -> Connection:
        return await Dialer(self.world).dial(f"http://{self.address}")

    def peers(self, identity: Identity) -> Peers:
        return Peers(self.world, idle_replica(self.world, identity), {2: (f"http://{self.address}",)})


@asynccontextmanager
async def harness() -> Any:
    one = Harness()
    async with trio.open_nursery() as nursery:
        await nursery.start(one.run)
        with trio.fail_after(90):
            yield one
        nursery.cancel_scope.cancel()
