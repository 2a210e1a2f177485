"""Tests that reads and lease renewals complete while the links between the members stay slow."""

from __future__ import annotations

import pytest
import trio

from tercet.sim.cluster import Cluster
from tercet.sim.engine.engine import SECOND
from tercet.sim.world.world import SimWorld

from tests.support.net.membership import log_count, url
from tests.support.net.peers.links import LOST, leader_and_follower
from tests.support.plugins.tiers import nightly
from tests.support.simulated_cluster import in_cluster

NARROW_BYTES_PER_SECOND = 1_000_000


def add_latency(sim: SimWorld, cluster: Cluster, one_way_seconds: float) -> None:
    for link in sim.network.links(cluster.names, cluster.names):
        link.extra_latency = int(one_way_seconds * SECOND)


@pytest.mark.costly
@pytest.mark.parametrize("members", [3, nightly(5)])
def test_reads_and_renewals_complete_if_each_round_outlasts_its_retry(members: int) -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        leader, follower = await leader_and_follower(sim, cluster)
        add_latency(sim, cluster, 0.35)
        for name in (leader, follower):
            async with cluster.client(f"client-of-{name}", (url(name),)) as client:
                lease = await client.lease_grant(60)
                await client.get(b"key")
                assert await client.lease_keep_alive_once(lease.id) == 60
        assert cluster.replicas[follower].requests.reads.overdue_rounds > 0, "a round must have been retried"

    in_cluster(test, members=members)


async def write_in_bulk(cluster: Cluster, name: str) -> None:
    """Keep about 2 s of a narrow link's capacity in flight, until cancelled."""

    async def put_repeatedly() -> None:
        while True:
            await client.put(b"bulk", bytes(NARROW_BYTES_PER_SECOND // 2))

    async with (
        cluster.client("writer", (url(name),), request_timeout=7) as client,
        trio.open_nursery() as nursery,
    ):
        for _ in range(4):
            nursery.start_soon(put_repeatedly)


@pytest.mark.costly
@pytest.mark.parametrize("writes_through", [nightly("leader"), "follower"])
def test_reads_and_renewals_do_not_wait_behind_entries(writes_through: str) -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        leader, follower = await leader_and_follower(sim, cluster)
        term = cluster.states[leader].current_term
        for link in sim.network.links(cluster.names, cluster.names):
            link.bytes_per_second = NARROW_BYTES_PER_SECOND
        async with (
            cluster.client("c1", (url(leader),)) as at_leader,
            cluster.client("c2", (url(follower),)) as at_follower,
            trio.open_nursery() as nursery,
        ):
            lease = await at_leader.lease_grant(60)
            writer = leader if writes_through == "leader" else follower
            nursery.start_soon(write_in_bulk, cluster, writer)
            for _ in range(5):
                await sim.sleep(0.7)
                await at_leader.get(b"key", timeout=0.6)
                await at_leader.lease_keep_alive_once(lease.id, timeout=0.6)
                await at_follower.lease_keep_alive_once(lease.id, timeout=0.9)
            nursery.cancel_scope.cancel()
        assert cluster.replicas[leader].machine.revision > 4, "the writes must have made progress too"
        assert cluster.states[leader].current_term == term

    in_cluster(test)


@pytest.mark.nightly
def test_member_connects_and_receives_a_snapshot_if_a_round_trip_takes_12_seconds() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        for name in cluster.names:
            sim.kill(name)
            cluster.reconfigure(name, heartbeat_interval_ms=6_000, election_timeout_ms=60_000)
        cluster.states.clear()
        cluster.start()
        await sim.sleep(130)
        leader, follower = await leader_and_follower(sim, cluster)
        sim.kill(follower)
        async with cluster.client("c1", (url(leader),)) as client:
            for number in range(30):
                await client.put(b"key", b"%d" % number)
                await sim.sleep(0.2)
        add_latency(sim, cluster, 6)
        lost_connections = log_count(sim, leader, LOST)
        sim.restart(follower)
        await sim.sleep(240)
        assert log_count(sim, follower, "applied snapshot") == 1
        async with cluster.client("c2", (url(follower),), request_timeout=60) as client:
            assert (await client.get(b"key")).kvs[0].value == b"29"
        assert log_count(sim, leader, LOST) == lost_connections

    in_cluster(test, snapshot_count=5, snapshot_catchup_entries=2)
