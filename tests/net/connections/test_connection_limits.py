"""Tests of the file descriptor budget and of connection limits."""

from __future__ import annotations

from contextlib import suppress

import pytest
import trio
import trio.testing

from tercet.net.connections.connection_limits import (
    RESERVED_DESCRIPTORS,
    ConnectionLimiter,
    divide_descriptors,
)
from tercet.net.real.world import real_world
from tercet.net.world import Connection, World


@pytest.mark.parametrize("descriptors", [175, 256, 1024, 4096, 1 << 20])
def test_budget_leaves_reserved_descriptors_free(descriptors: int) -> None:
    shares = divide_descriptors(descriptors)
    assert min(shares.clients, shares.peers, shares.scrapers) > 0
    assert shares.clients + shares.peers + shares.scrapers <= descriptors - RESERVED_DESCRIPTORS


def test_low_descriptor_limit_error_states_minimum() -> None:
    with pytest.raises(
        ValueError, match=r"open file limit is 64, .* at least 175: raise the limit \(ulimit -n 1024"
    ):
        divide_descriptors(64)


class LimitedServer:
    """A limited server that holds each connection until it is closed."""

    def __init__(self, max_clients: int) -> None:
        self.log: list[str] = []
        self.world: World = real_world("limiter", write_log=self.log.append)
        self.limiter = ConnectionLimiter(self.world, "client", max_clients)
        self.held: list[Connection] = []

    async def hold(self, connection: Connection) -> None:
        self.held.append(connection)
        await connection.send_all(b"welcome")
        with suppress(trio.ClosedResourceError):
            assert not await connection.receive(1)

    def drop_oldest(self) -> bool:
        if self.held:
            self.held.pop(0).close()
        return True

    async def visit(self, address: str) -> tuple[Connection, bytes]:
        connection = await self.world.net.connect("127.0.0.1", int(address.rpartition(":")[2]))
        with trio.fail_after(90):
            return connection, await connection.receive(100)


async def test_excess_connections_are_closed_with_a_warning() -> None:
    server = LimitedServer(2)
    listener = await server.world.net.listen("127.0.0.1", 0)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(server.limiter.accept_loop, listener, server.hold)
        for _ in range(2):
            visits = [await server.visit(listener.address) for _ in range(5)]
            assert [received for _, received in visits] == [b"welcome", b"welcome", b"", b"", b""]
            for connection, _ in visits:
                connection.close()
            with trio.fail_after(90):
                while server.limiter.active:
                    await trio.testing.wait_all_tasks_blocked()
        nursery.cancel_scope.cancel()
    listener.close()
    assert "too many client connections" in server.log[0]


async def test_eviction_admits_new_connection() -> None:
    server = LimitedServer(1)
    listener = await server.world.net.listen("127.0.0.1", 0)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(server.limiter.accept_loop, listener, server.hold, server.drop_oldest)
        first, _ = await server.visit(listener.address)
        second, received = await server.visit(listener.address)
        assert received == b"welcome"
        assert await first.receive(1) == b""
        for connection in (first, second):
            connection.close()
        nursery.cancel_scope.cancel()
    listener.close()
