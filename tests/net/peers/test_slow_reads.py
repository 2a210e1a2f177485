"""Tests that reads and lease renewals complete while the links between the members stay slow."""

from __future__ import annotations

import pytest

from tercet.sim.cluster import Cluster
from tercet.sim.engine.engine import SECOND
from tercet.sim.world.world import SimWorld

from ...simulated_cluster import in_cluster
from ..test_membership import url
from .test_slow_links import leader_and_follower


def add_latency(sim: SimWorld, cluster: Cluster, one_way_seconds: float) -> None:
    for link in sim.network.links(cluster.names, cluster.names):
        link.extra_latency = int(one_way_seconds * SECOND)


@pytest.mark.parametrize("members", [3, 5])
def test_reads_and_renewals_complete_if_each_round_outlasts_its_retry(members: int) -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        leader, follower = await leader_and_follower(sim, cluster)
        add_latency(sim, cluster, 0.35)
        for name in (leader, follower):
            async with cluster.client(f"client-of-{name}", (url(name),)) as client:
                lease = await client.lease_grant(60)
                await client.get(b"key")
                assert await client.lease_keep_alive_once(lease.id) == 60
        assert cluster.nodes[follower].slow_reads > 0, "a round must have been retried"

    in_cluster(test, members=members)
