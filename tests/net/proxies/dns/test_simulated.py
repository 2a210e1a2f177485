"""``tercet dns`` and registered instances in the simulator, under partitions and crashes."""

from __future__ import annotations

import os
import re
from functools import partial

import dns.message
import pytest
import trio
from dns.rcode import Rcode

import tercet
from tercet.net.client.rpc.values import Put
from tercet.net.connections.dial import Dialer
from tercet.net.connections.http_client import http_request
from tercet.net.proxies.dns import server
from tercet.net.world import CURRENT_WORLD

REQUEST = dns.message.make_query("web.service.tercet", "A", id=1).to_wire()


async def serve_dns() -> None:
    host = CURRENT_WORLD.get()
    datacenters = {"dc1": host.environment["ETCDCTL_ENDPOINTS"]}
    await server.run_dns(
        host, server.DnsConfig(datacenters=datacenters, listen=(":8600",), http_listen=(":8601",))
    )


async def register(ip: str, healthy: set[str], registered: set[str]) -> None:
    async def check() -> bool:
        if ip in healthy:
            registered.add(ip)
        return ip in healthy

    async with tercet.connect() as db, db.registry("services/web").register(f"{ip}:80", check=check):
        await trio.sleep_forever()


async def resolve() -> set[str] | None:
    """Return the addresses from one UDP query, or None after SERVFAIL or a timeout."""
    net = CURRENT_WORLD.get().net
    socket = await net.listen_udp("", 0)
    socket.send(REQUEST, ((await net.lookup_host("dns"))[0], 8600))
    response = None
    with trio.move_on_after(0.5):
        response = dns.message.from_wire((await socket.receive())[0])
    socket.close()
    if response is None or response.rcode() == Rcode.SERVFAIL:
        return None
    return {str(record) for rrset in response.answer for record in rrset}


async def state_age() -> float:
    response = await http_request(Dialer(CURRENT_WORLD.get()), "http://dns:8601", "/metrics")
    return float(re.findall(rb'^tercet_dns_state_age_seconds{datacenter="dc1"} (.*)', response.body, re.M)[0])


@pytest.mark.nightly
@pytest.mark.parametrize("seed", range(int(os.environ.get("DISCOVERY_SEEDS", 2))))
def test_dns_converges_after_faults_and_serves_only_registered_instances(seed: int) -> None:
    async def test(world: tercet.SimulatedWorld) -> None:
        ips = [f"10.9.0.{number}" for number in range(4)]
        healthy: set[str] = {ips[0]}
        registered: set[str] = set()
        hosts = [world.host(f"web{n}", register, ip, healthy, registered) for n, ip in enumerate(ips)]
        hosts.append(world.host("dns", serve_dns))
        served = set()
        for _ in range(6):
            targets = [*world.random.sample(world.members, 2), hosts[-1], world.random.choice(hosts[:-1])]
            inject = (world.cut, world.crash, world.pause)
            faults = [world.random.choice(inject)(one) for one in targets if world.random.random() < 0.5]
            healthy ^= {world.random.choice(ips[1:3])}  # the last instance never passes its check
            for step in range(world.random.randrange(8, 24)):
                if faults and step % 4 == 3:
                    faults.pop().heal()
                found = await resolve() or set()
                assert found <= registered
                served |= found
                await trio.sleep(0.5)
            for fault in faults:
                fault.heal()
        await trio.sleep(25)
        async with tercet.connect() as db:
            listed = {name.removesuffix(":80") for name in await db.registry("services/web").instances()}
        assert await resolve() == listed == healthy
        assert len(served) > 1

    tercet.SimulatedWorld(seed, members=3).run(test)


@pytest.mark.nightly
def test_dns_serves_the_same_instances_during_and_after_an_outage_and_reports_the_age() -> None:
    async def test(world: tercet.SimulatedWorld) -> None:
        world.host("web", register, "10.9.0.1", {"10.9.0.1"}, set())
        world.host("dns", serve_dns)
        await trio.sleep(1)
        crashes = [world.crash(member) for member in world.members]
        for seconds in range(90):
            assert await resolve() == {"10.9.0.1"}
            await trio.sleep(1)
            if seconds == 60:
                assert 60 < await state_age() < 70
                for crash in crashes:
                    crash.heal()
        assert await state_age() < 6

    tercet.SimulatedWorld(1, members=3).run(test)


@pytest.mark.costly
def test_dns_gives_servfail_until_the_first_listing_and_then_follows_changes_immediately() -> None:
    async def test(world: tercet.SimulatedWorld) -> None:
        with world.cut(world.host("dns", serve_dns), "n1"):
            await trio.sleep(10)
            assert await resolve() is None
            assert (
                await http_request(Dialer(CURRENT_WORLD.get()), "http://dns:8601", "/health")
            ).status == 503
        await trio.sleep(10)
        async with tercet.connect() as db:
            for ip in ("10.9.0.1", "10.9.0.2"):
                async with db.registry("services/web").register(f"{ip}:80"):
                    await trio.sleep(0.1)
                    assert await resolve() == {ip}
                await trio.sleep(0.1)
                assert await resolve() == set()

    tercet.SimulatedWorld(1, members=1).run(test)


@pytest.mark.costly
def test_tcp_serves_pipelined_queries_and_bounds_connections(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server, "TCP_CONNECTIONS_MAX", 2)

    async def test(world: tercet.SimulatedWorld) -> None:
        world.host("dns", serve_dns)
        await trio.sleep(1)
        connect = partial(CURRENT_WORLD.get().net.connect, "dns", 8600)
        pipelined, oversized, excess = await connect(), await connect(), await connect()
        assert await excess.receive(1) == b""
        await oversized.send_all(b"\xff\xff")
        assert await oversized.receive(1) == b""
        await pipelined.send_all((len(REQUEST).to_bytes(2) + REQUEST) * 2 + b"\0")
        received = b""
        while part := await pipelined.receive(4096):
            received += part
        assert received[: len(received) // 2] * 2 == received
        assert dns.message.from_wire(received[2 : len(received) // 2]).rcode() == Rcode.NXDOMAIN
        assert 0 < world.now - 1 - server.TCP_IDLE_SECONDS < 1

    tercet.SimulatedWorld(1, members=1).run(test)


@pytest.mark.nightly
def test_registry_is_loaded_although_it_takes_longer_than_one_timeout() -> None:
    async def test(world: tercet.SimulatedWorld) -> None:
        async with tercet.connect() as db:
            for start in range(0, 4000, 100):
                keys = [f"services/other/10.0.0.1:{port + 1}" for port in range(start, start + 100)]
                await db._client.txn((), [Put(key.encode(), b"") for key in keys])
            await db.put("services/web/10.9.0.1:80", "")
        world.host("dns", serve_dns)
        for link in world._sim.network.links(["n1"], ["dns"]):
            link.bytes_per_second = 20_000  # the registry takes about 8 s
        await trio.sleep(20)
        assert await resolve() == {"10.9.0.1"}

    tercet.SimulatedWorld(1, members=1).run(test)
