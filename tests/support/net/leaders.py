"""Find the leader of a simulated cluster."""

from __future__ import annotations

from tercet.sim.cluster import Cluster
from tercet.sim.world.world import SimWorld


async def leader_of(sim: SimWorld, cluster: Cluster, among: tuple[str, ...] = ()) -> str:
    """Wait up to 10 s of virtual time for a leader with a quorum."""
    for _ in range(200):
        name = cluster.leader()
        if name is not None and (not among or name in among):
            return name
        await sim.sleep(0.05)
    raise AssertionError("no leader within 10 s")
