"""The TCP proxy in simulation: round-robin, failed members and connection shutdown."""

from __future__ import annotations

import pytest
import trio

from tercet.net.common.address import read_url
from tercet.net.common.warning_limiter import INTERVAL_SECONDS, SUMMARY
from tercet.net.proxies.tcp import DIAL_SECONDS, TcpProxy
from tercet.net.world import Connection, Listener, World
from tercet.sim.world.world import SimWorld

from tests.support.simulated_host import run_in_world

RETRY_SECONDS = 60.0


class Member:
    """A server that sends its name, then echoes its input once the client has finished sending."""

    def __init__(self, name: bytes, listener: Listener) -> None:
        self.name = name
        self.listener = listener
        self.served = 0
        self.ended = trio.Event()

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            try:
                while True:
                    connection = await self.listener.accept()
                    self.served += 1
                    nursery.start_soon(self._serve, connection)
            except trio.ClosedResourceError:
                pass

    async def _serve(self, connection: Connection) -> None:
        await connection.send_all(self.name)
        received = b""
        while data := await connection.receive(100):
            received += data
        self.ended.set()
        await connection.send_all(b" heard " + received)
        connection.close()


class Harness:
    """Members on ports 1, 2, ... behind a proxy on port 99."""

    def __init__(self, world: World, nursery: trio.Nursery, *, max_clients: int = 9) -> None:
        self.world = world
        self.nursery = nursery
        self.max_clients = max_clients

    async def member(self, port: int) -> Member:
        found = Member(b"%d" % port, await self.world.net.listen("0.0.0.0", port))
        self.nursery.start_soon(found.run)
        return found

    async def proxy(self, *ports: int, host: str = "localhost") -> None:
        endpoints = [read_url(f"{host}:{port}") for port in ports]
        proxy = TcpProxy(self.world, endpoints, retry_seconds=RETRY_SECONDS, max_clients=self.max_clients)
        self.nursery.start_soon(proxy.run, await self.world.net.listen("0.0.0.0", 99))

    async def request(self, payload: bytes = b"hello") -> bytes:
        """Send data through the proxy and return the response; b"" if the proxy closes the connection."""
        connection = await self.world.net.connect("localhost", 99)
        response = b""
        try:
            await connection.send_all(payload)
            connection.close_sending()
            while data := await connection.receive(100):
                response += data
        except OSError:
            pass
        connection.close()
        return response


def test_proxy_round_robins_and_forwards_data_and_eof() -> None:
    async def body(world: World) -> None:
        async with trio.open_nursery() as nursery:
            harness = Harness(world, nursery)
            for port in (1, 2):
                await harness.member(port)
            await harness.proxy(1, 2)
            large = bytes(300_000)
            assert await harness.request() == b"1 heard hello"
            assert await harness.request(large) == b"2 heard " + large
            assert await harness.request() == b"1 heard hello"
            nursery.cancel_scope.cancel()

    run_in_world(body, seed=1)


def test_failed_member_is_skipped_until_retry_succeeds() -> None:
    async def body(world: World) -> None:
        async with trio.open_nursery() as nursery:
            harness = Harness(world, nursery)
            await harness.member(2)
            await harness.proxy(1, 2)
            assert [await harness.request() for _ in range(2)] == [b"2 heard hello"] * 2
            late = await harness.member(1)
            assert [await harness.request() for _ in range(2)] == [b"2 heard hello"] * 2
            assert late.served == 0
            await world.clock.sleep(RETRY_SECONDS + 1)
            assert late.served == 1  # the periodic probe
            assert sorted([await harness.request() for _ in range(2)]) == [b"1 heard hello", b"2 heard hello"]
            nursery.cancel_scope.cancel()

    run_in_world(body, seed=2)


def test_inactive_members_are_retried_when_none_is_active() -> None:
    async def body(world: World) -> None:
        async with trio.open_nursery() as nursery:
            harness = Harness(world, nursery)
            await harness.proxy(1, 2)
            assert await harness.request() == b""
            await harness.member(2)
            assert [await harness.request() for _ in range(2)] == [b"2 heard hello"] * 2
            nursery.cancel_scope.cancel()

    run_in_world(body, seed=3)


def test_dial_to_unresponsive_member_times_out() -> None:
    sim = SimWorld(6, ("proxy", "gone"))

    async def main() -> None:
        async with trio.open_nursery() as nursery:
            harness = Harness(sim.adopt("proxy"), nursery)
            await harness.proxy(1, host="gone")
            sim.network.links(["proxy"], ["gone"])[0].cut += 1
            before = sim.now
            assert await harness.request() == b""
            assert DIAL_SECONDS <= sim.now - before < DIAL_SECONDS + 1
            nursery.cancel_scope.cancel()

    sim.run(main)


def test_client_disconnect_reaches_member_and_frees_slot() -> None:
    async def body(world: World) -> None:
        async with trio.open_nursery() as nursery:
            harness = Harness(world, nursery, max_clients=1)
            member = await harness.member(1)
            await harness.proxy(1)
            client = await world.net.connect("localhost", 99)
            assert await client.receive(100) == b"1"
            assert await harness.request() == b""  # over the connection limit
            client.close()
            await member.ended.wait()
            await world.clock.sleep(1)
            assert await harness.request() == b"1 heard hello"
            nursery.cancel_scope.cancel()

    run_in_world(body, seed=4)


def test_proxy_requires_an_endpoint() -> None:
    with pytest.raises(ValueError, match="at least one endpoint"):
        run_in_world(_no_endpoints, seed=5)


async def _no_endpoints(world: World) -> None:
    await trio.lowlevel.checkpoint()
    TcpProxy(world, [])


def test_suppressed_warnings_are_counted_without_a_further_warning() -> None:
    async def body(world: World) -> None:
        async with trio.open_nursery() as nursery:
            await Harness(world, nursery).proxy(1)
            await world.clock.sleep(1)
            for _ in range(3):
                world.probe.log("warn", "again")
            await world.clock.sleep(INTERVAL_SECONDS + 1)
            assert world.probe.lines[-1][2:] == (SUMMARY, {"message": "again", "suppressed": 2})
            nursery.cancel_scope.cancel()

    run_in_world(body)
