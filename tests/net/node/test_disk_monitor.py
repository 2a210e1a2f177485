"""Tests for stalled disks in simulated clusters: the member logs the stall and steps down."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import pytest
import trio

from tercet.core.errors import OutcomeUnknown
from tercet.net.dial import Dialer
from tercet.net.http_client import http_request
from tercet.net.server.http.health import HealthChecks
from tercet.sim.cluster import Cluster
from tercet.sim.world.world import SimWorld

from tests.support.simulated_cluster import in_cluster

HUNG_NS = 30_000_000_000  # an fsync takes 15 to 45 s
Test = Callable[[SimWorld, Cluster, str], Awaitable[None]]


def with_leader(test: Test, members: int = 3) -> None:
    """Run ``test`` against an idle cluster, passing it the leader's name."""

    async def main(sim: SimWorld, cluster: Cluster) -> None:
        await sim.sleep(3)  # let startup writes (member names, version) finish
        leader = cluster.leader()
        assert leader is not None
        await test(sim, cluster, leader)

    in_cluster(main, members=members)


async def write_to_a_hung_disk(sim: SimWorld, cluster: Cluster, leader: str) -> None:
    """Stall the leader's disk and issue a write, which times out."""
    sim.host(leader).disk.sync_latency_ns = HUNG_NS
    async with cluster.client("c1", (f"http://{leader}:2379",)) as client:
        with pytest.raises(OutcomeUnknown):
            await client.put(b"k", b"v", timeout=0.1)


def stall_warnings(sim: SimWorld, name: str) -> list[str]:
    return [line[2] for line in sim.host(name).lines if "disk stalled" in line[2]]


@pytest.mark.costly
@pytest.mark.parametrize("size", [1, 3])
def test_a_member_with_a_hung_fsync_serves_livez_and_serializable_reads(size: int) -> None:
    async def test(sim: SimWorld, cluster: Cluster, leader: str) -> None:
        url = cluster.client_url(leader)
        async with cluster.client("c2", (url,)) as client:
            await client.put(b"k", b"durable")
            await write_to_a_hung_disk(sim, cluster, leader)
            for _ in range(10):
                began = sim.now
                assert (await http_request(Dialer(client.world), url, "/livez")).status == 200
                assert (await client.get(b"k", serializable=True)).kvs[0].value == b"durable"
                assert sim.now - began < 0.5
                await sim.sleep(1)

    with_leader(test, size)


@pytest.mark.costly
def test_leader_with_stalled_disk_steps_down_and_later_recovers() -> None:
    async def test(sim: SimWorld, cluster: Cluster, leader: str) -> None:
        began = sim.now
        await write_to_a_hung_disk(sim, cluster, leader)
        while cluster.leader() == leader:
            await sim.sleep(0.1)
            assert sim.now - began < 5
        others = tuple(f"http://{name}:2379" for name in cluster.names if name != leader)
        async with cluster.client("c2", others) as client:
            await client.put(b"k", b"w")
        sim.host(leader).disk.sync_latency_ns = 1_000_000
        await sim.sleep(60)
        async with cluster.client("c3", (f"http://{leader}:2379",)) as client:
            assert (await client.get(b"k")).kvs[0].value == b"w"

    with_leader(test)


@pytest.mark.costly
def test_stalled_disk_fails_the_health_check_and_is_logged() -> None:
    async def test(sim: SimWorld, cluster: Cluster, leader: str) -> None:
        checks = HealthChecks(cluster.nodes[leader], None)
        world = sim.world_for(leader)
        assert await checks.health(world, serializable=False, exclude=()) == ""
        await write_to_a_hung_disk(sim, cluster, leader)
        await sim.sleep(8)
        reason = await checks.health(world, serializable=False, exclude=())
        assert reason == "RANGE ERROR:disk stalled: WAL write pending for 8s"
        assert stall_warnings(sim, leader) == [f"disk stalled: WAL write pending for {s}s" for s in (3, 6)]
        sim.host(leader).disk.sync_latency_ns = 1_000_000
        await sim.sleep(60)
        assert await checks.health(world, serializable=False, exclude=()) == ""

    with_leader(test)


@pytest.mark.costly
def test_busy_disk_that_completes_writes_is_not_reported_as_stalled() -> None:
    async def test(sim: SimWorld, cluster: Cluster, leader: str) -> None:
        sim.host(leader).disk.sync_latency_ns = 500_000_000
        end = sim.now + 10
        async with cluster.client("c1", (f"http://{leader}:2379",)) as client, trio.open_nursery() as nursery:

            async def write(key: bytes) -> None:
                while sim.now < end:
                    await client.put(key, b"v")

            for key in (b"a", b"b", b"c", b"d"):
                nursery.start_soon(write, key)
                await sim.sleep(0.3)
        assert stall_warnings(sim, leader) == []
        assert cluster.leader() == leader

    with_leader(test)


@pytest.mark.costly
def test_paused_process_is_not_reported_as_a_stalled_disk() -> None:
    async def test(sim: SimWorld, cluster: Cluster, leader: str) -> None:
        sim.host(leader).disk.sync_latency_ns = 200_000_000  # pause during a write
        async with cluster.client("c1", (f"http://{leader}:2379",)) as client:
            with pytest.raises(OutcomeUnknown):
                await client.put(b"k", b"v", timeout=0.05)
        assert sim.host(leader).disk.busy_until > sim.engine.now
        sim.pause(leader)
        await sim.sleep(60)
        sim.resume(leader)
        await sim.sleep(5)
        assert stall_warnings(sim, leader) == []

    with_leader(test)
