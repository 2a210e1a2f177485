"""The v2 proxy in front of simulated members: forwarding and failover."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace

import h11
import msgspec
import pytest
import trio

from tercet.core.errors import Rejected
from tercet.jepsen_like.workloads.clients.v2 import V2Client
from tercet.net.config.member_config import MemberConfig, ProxyMode
from tercet.net.connections.connection_limits import RESERVED_DESCRIPTORS
from tercet.net.connections.dial import Dialer
from tercet.net.connections.http_client import Response, http_request
from tercet.net.proxies.v2.mode import starts_as_proxy
from tercet.net.proxies.v2.server import run_proxy
from tercet.net.world import Connection, World
from tercet.sim.cluster import Cluster
from tercet.sim.world.world import SimWorld

from tests.support.simulated_cluster import in_cluster
from tests.support.simulated_host import run_in_world

PROXY = "http://localhost:99"
CONFIG = MemberConfig(
    data_dir="/data",
    listen_client_urls=("http://0.0.0.0:99",),
    initial_cluster={"n1": ("http://n1:2380",)},
    proxy=ProxyMode(mode="on"),
)


class Harness:
    """A cluster, and a separate host that runs proxies."""

    def __init__(self, cluster: Cluster, world: World, nursery: trio.Nursery) -> None:
        self.cluster = cluster
        self.world = world
        self._nursery = nursery

    async def proxy(self, config: MemberConfig = CONFIG) -> None:
        await self._nursery.start(run_proxy, self.world, config)

    async def request(self, target: str, method: str = "GET", value: str = "") -> Response:
        form = f"value={value}" if value else ""
        return await http_request(Dialer(self.world), PROXY, target, method=method, form=form)


def with_harness(test: Callable[[Harness], Awaitable[None]], members: int = 1) -> None:
    async def main(sim: SimWorld, cluster: Cluster) -> None:
        async with trio.open_nursery() as nursery:
            await test(Harness(cluster, sim.world_for("beside"), nursery))
            nursery.cancel_scope.cancel()

    in_cluster(main, members=members, enable_v2=True)


def test_proxy_forwards_requests_and_responses() -> None:
    async def test(harness: Harness) -> None:
        await harness.proxy()
        written = await harness.request("/v2/keys/a", "PUT", "1")
        assert written.status == 201
        assert int(written.headers[b"x-etcd-index"]) > 1
        assert msgspec.json.decode((await harness.request("/v2/keys/a")).body)["node"]["value"] == "1"
        config = await harness.request("/v2/config/local/proxy")
        assert config.body == b'{"endpoints":["http://n1:2379"]}\n'
        assert (await harness.request("/v2/config/local/proxy", "PUT")).headers[b"allow"] == b"GET"
        assert (await harness.request("/nix")).status == 404

    with_harness(test)


def test_metrics_port_forwards_only_health_checks() -> None:
    async def test(harness: Harness) -> None:
        await harness.proxy(replace(CONFIG, listen_metrics_urls=("http://0.0.0.0:98",)))
        await harness.request("/v2/keys/a", "PUT", "1")
        for method, target, status in (
            ("GET", "/health", 200),
            ("GET", "/readyz?verbose", 200),
            ("GET", "/v2/keys/a", 404),
            ("GET", "/readyz/%2e%2e/v2/keys/a", 301),
            ("DELETE", "/v2/keys/a", 404),
            ("POST", "/v3/kv/range", 404),
            ("PUT", "/config/local/log", 404),
            ("GET", "/v2/config/local/proxy", 404),
        ):
            response = await http_request(Dialer(harness.world), "http://localhost:98", target, method=method)
            assert (target, response.status) == (target, status)

    with_harness(test)


def test_watch_headers_arrive_immediately_and_events_stream() -> None:
    async def test(harness: Harness) -> None:
        await harness.proxy()
        async with V2Client(harness.world, "localhost", 99) as client:
            with harness.world.clock.timeout(1) as timeout_scope:
                await client.begin("GET", "/a", wait="true", stream="true")
            assert not timeout_scope.cancelled_caught
            for value in ("1", "2"):
                await harness.request("/v2/keys/a", "PUT", value)
                event = await client.next()
                assert event is not None
                assert event.node["value"] == value

    with_harness(test)


def test_member_crash_aborts_watch_but_not_proxy() -> None:
    async def test(harness: Harness) -> None:
        cluster, sim = harness.cluster, harness.cluster.sim
        await harness.proxy()
        connection = await Dialer(harness.world).dial(PROXY)
        await connection.send_all(b"GET /v2/keys/a?wait=true HTTP/1.1\r\nHost: x\r\n\r\n")
        head = await connection.receive(4096)
        assert head.startswith(b"HTTP/1.1 200 ")
        sim.kill(cluster.names[0])
        assert not await connection.receive(4096)  # no final chunk, so the client sees truncation
        cluster.start_one(cluster.names[0])
        while cluster.leader() is None:
            await sim.sleep(0.05)
        assert (await harness.request("/v2/keys/a", "PUT", "1")).status == 201

    with_harness(test)


def test_http_1_0_request_needs_no_host_header() -> None:
    async def test(harness: Harness) -> None:
        await harness.proxy()
        connection = await Dialer(harness.world).dial(PROXY)
        await connection.send_all(b"GET /version HTTP/1.0\r\n\r\n")
        assert (await connection.receive(4096)).startswith(b"HTTP/1.1 200 ")

    with_harness(test)


def test_request_that_cannot_be_forwarded_is_rejected() -> None:
    async def test(harness: Harness) -> None:
        await harness.proxy()
        connection = await Dialer(harness.world).dial(PROXY)
        await connection.send_all(b"GET /version HTTP/1.1\r\nHost: x\r\nUser-Agent: caf\xe9\r\n\r\n")
        assert (await connection.receive(4096)).startswith(b"HTTP/1.1 400 ")
        assert (await harness.request("/version")).status == 200

    with_harness(test)


def test_client_limit_reserves_descriptors_for_upstreams() -> None:
    async def test(harness: Harness) -> None:
        harness.world = replace(harness.world, descriptors=RESERVED_DESCRIPTORS + 16 + 8 + 4)
        await harness.proxy()
        clients = [await Dialer(harness.world).dial(PROXY) for _ in range(3)]
        heads = []
        for connection in clients:
            with suppress(OSError):
                await connection.send_all(b"GET /v2/keys?wait=true HTTP/1.1\r\nHost: x\r\n\r\n")
                heads.append(await connection.receive(12))
        assert [head for head in heads if head] == [b"HTTP/1.1 200"] * 2

    with_harness(test)


def test_readonly_proxy_allows_only_get() -> None:
    async def test(harness: Harness) -> None:
        await harness.proxy(replace(CONFIG, proxy=ProxyMode(mode="readonly")))
        for method in ("PUT", "POST", "DELETE", "HEAD"):
            assert (await harness.request("/v2/keys/a", method)).status == 501
        assert (await harness.request("/v2/keys/a")).status == 404

    with_harness(test)


@pytest.mark.costly
def test_proxy_skips_crashed_members_and_uses_them_after_restart() -> None:
    async def test(harness: Harness) -> None:
        cluster, sim = harness.cluster, harness.cluster.sim
        await harness.proxy()
        for dead in cluster.names[:2]:
            sim.kill(dead)
            response = await harness.request("/version")
            assert response.status == 200
        sim.kill(cluster.names[2])
        await sim.sleep(1)  # until the pooled connections have closed
        response = await harness.request("/v2/keys/a", "PUT", "1")
        assert response.status == 502
        assert response.body == b'{"message":"httpproxy: unable to get response from 3 endpoint(s)"}'
        for name in cluster.names:
            cluster.start_one(name)
        while cluster.leader() is None:
            await sim.sleep(0.05)
        assert (await harness.request("/v2/keys/a", "PUT", "1")).status == 201

    with_harness(test, 3)


def test_write_with_unknown_outcome_is_not_retried() -> None:
    """Both members close without responding: a read is tried on both, a write on only one."""
    methods: list[str] = []

    async def serve(connection: Connection) -> None:
        http = h11.Connection(h11.SERVER)
        while not isinstance(event := http.next_event(), h11.Request):
            http.receive_data(await connection.receive(9999))
        if event.target == b"/members":
            rows = b'[{"id":1,"peerURLs":["http://localhost:1"],"clientURLs":["http://localhost:1","http://localhost:2"]}]'
            await connection.send_all(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%s" % (len(rows), rows))
        else:
            methods.append(event.method.decode())
        connection.close()

    async def member(world: World, port: int) -> None:
        listener = await world.net.listen("0.0.0.0", port)
        while True:
            await serve(await listener.accept())

    async def body(world: World) -> None:
        async with trio.open_nursery() as nursery:
            for port in (1, 2):
                nursery.start_soon(member, world, port)
            config = replace(CONFIG, initial_cluster={"n1": ("http://localhost:1",)})
            await nursery.start(run_proxy, world, config)
            dialer = Dialer(world)
            assert (await http_request(dialer, PROXY, "/v2/keys/a")).status == 502
            response = await http_request(dialer, PROXY, "/v2/keys/a", method="POST", form="value=1")
            assert response.status == 502
            assert b"may have been applied" in response.body
            nursery.cancel_scope.cancel()

    run_in_world(body)
    assert methods == ["GET", "GET", "POST"]


def test_proxy_persists_peer_urls() -> None:
    async def test(harness: Harness) -> None:
        with trio.CancelScope() as first:
            async with trio.open_nursery() as nursery:
                await nursery.start(run_proxy, harness.world, CONFIG)
                first.cancel()
        kept = harness.world.disk.read("/data/proxy/cluster")
        assert kept == b'{"PeerURLs":["http://n1:2380"]}'
        await harness.proxy(replace(CONFIG, initial_cluster={}))
        assert (await harness.request("/version")).status == 200

    with_harness(test)


def test_data_directory_overrides_proxy_flag() -> None:
    async def body(world: World) -> None:
        await trio.lowlevel.checkpoint()
        member = replace(CONFIG, proxy=ProxyMode())
        assert [starts_as_proxy(world, config) for config in (CONFIG, member)] == [True, False]
        world.disk.make_dirs("/data/proxy")
        assert starts_as_proxy(world, member)
        world.disk.make_dirs("/data/member")
        with pytest.raises(Rejected, match="both member and proxy"):
            starts_as_proxy(world, member)
        other = replace(CONFIG, data_dir="/other")
        world.disk.make_dirs("/other/member")
        assert not starts_as_proxy(world, other)

    run_in_world(body)
