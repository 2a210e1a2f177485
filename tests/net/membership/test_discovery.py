"""Tests of discovery against a simulated discovery service: compaction, errors and proxies."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import pytest
import trio

from tercet.jepsen_like.workloads.clients.v2 import V2Client
from tercet.net.client.rpc.client import open_client
from tercet.net.connections.dial import Dialer
from tercet.net.membership.discovery_srv import DiscoveryFailed
from tercet.net.membership.discovery_v2 import V2Discovery
from tercet.net.membership.discovery_v3 import V3Discovery
from tercet.net.world import Listener, World
from tercet.sim.cluster import Cluster
from tercet.sim.world.world import SimWorld

from tests.support.simulated_cluster import in_cluster


def with_discovery_service(test: Callable[[World], Awaitable[None]]) -> None:
    """Run a test on a client host next to ``n1``, a member with the v2 API enabled."""
    in_cluster(lambda sim, _: test(sim.world_for("client")), members=1, enable_v2=True)


def test_v3_wait_returns_after_service_compacts() -> None:
    async def test(world: World) -> None:
        async with open_client(world, ["http://n1:2379"]) as client:
            registry = V3Discovery(world, client, "tok")
            await client.put(b"/_etcd/registry/tok/_config/size", b"2")
            state = await registry.fetch()
            await registry.register("1", "a=http://a:2380")
            await client.put(b"other", b"")
            await client.compact((await registry.fetch()).revision)
            with world.clock.timeout(30) as scope:
                await registry.wait(state)
            assert not scope.cancelled_caught
            assert list((await registry.fetch()).members) == ["1"]

    with_discovery_service(test)


def test_v2_registration_error_is_reported() -> None:
    async def test(world: World) -> None:
        async with V2Client(world, "n1") as client:
            await client.request("PUT", "/tok", value="no directory")
        directory = V2Discovery(world, "http://n1:2379/v2/keys/tok")
        with pytest.raises(DiscoveryFailed, match="104: Not a directory"):
            await directory.register("1", "a=http://a:2380")

    with_discovery_service(test)


def test_v2_discovery_works_through_http_proxy() -> None:
    """Plaintext requests use an absolute URL, and TLS connections use CONNECT."""
    heads: list[bytes] = []

    async def serve(world: World, listener: Listener) -> None:
        while True:
            client = await listener.accept()
            data = await client.receive(9999)
            heads.append(data.partition(b"\r\n")[0])
            if data.startswith(b"CONNECT"):
                await client.send_all(b"HTTP/1.1 403 Forbidden\r\nContent-Length: 0\r\n\r\n")
            else:
                member = await world.net.connect("n1", 2379)
                await member.send_all(data.replace(b"http://n1:2379", b"", 1))
                while response := await member.receive(9999):
                    await client.send_all(response)
            client.close()

    async def test(world: World) -> None:
        async with V2Client(world, "n1") as client:
            await client.request("PUT", "/tok/_config/size", value="3")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(serve, world, await world.net.listen("0.0.0.0", 8080))
            state = await V2Discovery(world, "http://n1:2379/v2/keys/tok", "localhost:8080").fetch()
            assert state.size == 3
            assert heads[0] == b"GET http://n1:2379/v2/keys/tok/_config/size HTTP/1.1"
            with pytest.raises(OSError, match="rejected a tunnel to n1:443: 403"):
                await Dialer(world, proxy="http://localhost:8080").dial("https://n1:443")
            assert heads[-1] == b"CONNECT n1:443 HTTP/1.1"
            nursery.cancel_scope.cancel()

    with_discovery_service(test)


def test_v2_request_succeeds_although_it_takes_longer_than_the_first_timeout() -> None:
    async def test(sim: SimWorld, _: Cluster) -> None:
        world = sim.world_for("client")
        for link in sim.network.links(("client", "n1"), ("client", "n1")):
            link.extra_latency = 1_500_000_000
        with world.clock.timeout(120) as scope:
            await V2Discovery(world, "http://n1:2379/v2/keys/tok").register("1", "a=http://a:2380")
        assert not scope.cancelled_caught

    in_cluster(test, members=1, enable_v2=True)
