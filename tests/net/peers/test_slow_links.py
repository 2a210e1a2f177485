"""Tests that a link on which one frame outlasts the idle timeout is treated as slow, not dead."""

from __future__ import annotations

import struct

import pytest

from tercet.net.peers.transport import Peer, Peers
from tercet.sim.cluster import Cluster
from tercet.sim.world.world import SimWorld

from tests.support.net.membership import log_count, url
from tests.support.net.peers.links import LOST, leader_and_follower
from tests.support.plugins.tiers import nightly
from tests.support.simulated_cluster import in_cluster

VALUE = b"x" * 20_000
PUTS = 60


def peer_of(cluster: Cluster, name: str, other: str) -> Peer:
    peers = cluster.members[name].peers
    assert isinstance(peers, Peers)
    return peers.peers[cluster.states[other].config.node_id]


async def write(cluster: Cluster, leader: str) -> int:
    """Put all values and return the resulting commit index."""
    async with cluster.client("c1", (url(leader),)) as client:
        for number in range(PUTS):
            await client.put(b"%d" % number, VALUE)
    return cluster.states[leader].commit_index


@pytest.mark.costly
@pytest.mark.parametrize(
    ("by", "rate"),
    [nightly("log", 10_000), ("log", 100_000), ("snapshot", 10_000), nightly("snapshot", 100_000)],
)
def test_restarted_member_catches_up_at_about_the_link_rate(by: str, rate: int) -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        leader, away = await leader_and_follower(sim, cluster)
        sim.kill(away)
        written = await write(cluster, leader)
        await sim.sleep(2)
        sim.network.links([leader], [away])[0].bytes_per_second = rate
        sim.restart(away)
        await sim.sleep(5 + 1.3 * PUTS * len(VALUE) / rate)
        assert cluster.states[away].commit_index >= written
        assert log_count(sim, away, "applied snapshot") == (by == "snapshot")

    in_cluster(test, snapshot_count=20 if by == "snapshot" else 1000, snapshot_catchup_entries=5)


@pytest.mark.costly
def test_ping_queued_behind_appends_does_not_close_the_connection() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        leader, slow = await leader_and_follower(sim, cluster)
        sim.network.links([leader], [slow])[0].bytes_per_second = 100_000
        written = await write(cluster, leader)
        await sim.sleep(15)
        assert log_count(sim, leader, LOST) == 0
        assert cluster.states[slow].commit_index >= written
        assert 9 < peer_of(cluster, leader, slow).latency.maximum < 13, "the round-trip time must be accurate"

    in_cluster(test, snapshot_count=1000)


@pytest.mark.costly
def test_partition_of_a_saturated_link_is_detected_promptly() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        leader, slow = await leader_and_follower(sim, cluster)
        (link,) = sim.network.links([leader], [slow])
        link.bytes_per_second = 10_000
        await write(cluster, leader)
        await sim.sleep(10)
        assert log_count(sim, leader, LOST) == 0
        link.cut += 1
        await sim.sleep(4.1)
        assert log_count(sim, leader, LOST) == 1

    in_cluster(test, snapshot_count=1000)


@pytest.mark.costly
def test_corrupt_frame_length_is_not_mistaken_for_a_slow_link() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        leader, other = await leader_and_follower(sim, cluster)
        channel = peer_of(cluster, leader, other).channel
        assert channel is not None
        channel.send(struct.pack(">II", 8 << 20, 0))
        async with cluster.client("c1", (url(leader),)) as client:
            for _ in range(20):
                await client.put(b"k", VALUE)
                await sim.sleep(0.3)
        assert log_count(sim, leader, LOST) == 1
        assert cluster.states[other].commit_index == cluster.states[leader].commit_index

    in_cluster(test, snapshot_count=1000)
