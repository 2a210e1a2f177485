"""What the tests of slow links between members share."""

from __future__ import annotations

from tercet.sim.cluster import Cluster
from tercet.sim.world.world import SimWorld

from tests.support.net.membership import leader_of

LOST = "lost connection to peer"


async def leader_and_follower(sim: SimWorld, cluster: Cluster) -> tuple[str, str]:
    leader = await leader_of(sim, cluster)
    await sim.sleep(2)  # until all members are connected
    return leader, next(name for name in cluster.names if name != leader)
