"""A member reports a term only when it is durable, so that a restart cannot make the reported term fall."""

from __future__ import annotations

import json

import pytest
import trio

from tercet.core.raft.types import TransferLeader
from tercet.net.server.http.debug import variables
from tercet.net.world import World
from tercet.sim.faults.catalog import Fault
from tercet.sim.simulation import Simulation

from tests.support.simulated_cluster import run_checked

_FSYNC_SECONDS = 10


async def _reported(simulation: Simulation, name: str) -> dict[str, tuple[int, int]]:
    """Return the term and the leader's ID in each output of a member."""
    cluster = simulation.cluster
    report = cluster.services[name].health_monitor.reporter.own_report()
    raft = json.loads(variables(cluster.replicas[name]))["raft.status"]
    outputs = {"health": (report.term, report.leader), "/debug/vars": (raft["term"], int(raft["lead"], 16))}

    async def program(_: World) -> None:
        async with cluster.client("client", (cluster.client_url(name),)) as client:
            status = await client.status()
            read = await client.get(b"key", serializable=True)
        outputs["Status"] = (status.raft_term, status.leader)
        outputs["header of Status"] = (status.header.raft_term, status.leader)
        outputs["header of Range"] = (read.header.raft_term, status.leader)

    await simulation.sim.start("client", program).done.wait()
    return outputs


@pytest.mark.costly
def test_follower_with_a_slow_disk_reports_the_new_term_and_its_leader_after_the_fsync() -> None:
    simulation = Simulation(1, members=3)

    async def main() -> None:
        cluster = simulation.cluster
        await simulation.sim.sleep(1)
        leader = cluster.leader() or ""
        successor, slow = (name for name in cluster.names if name != leader)
        old_term = cluster.replicas[slow].term
        successor_id = cluster.replicas[successor].member_id
        simulation.nemesis.begin(Fault(0, "slow-disk", targets=(slow,), amount=_FSYNC_SECONDS * 1000))
        cluster.replicas[leader].inbox.post(TransferLeader(successor_id))
        await simulation.sim.sleep(0.5)
        assert (cluster.replicas[slow].term, cluster.replicas[slow].leader_id) == (old_term + 1, successor_id)
        outputs = await _reported(simulation, slow)
        assert outputs == dict.fromkeys(outputs, (old_term, 0))

        # The seed chooses the length of each fsync, and only a long one counts as a stall.
        monitor = cluster.services[successor].health_monitor
        with trio.fail_after(2 * _FSYNC_SECONDS):
            while not (await monitor.health()).summary.endswith(f"{slow} has a stalled disk."):
                await simulation.sim.sleep(0.5)

        simulation.nemesis.heal()
        await simulation.sim.sleep(2 * _FSYNC_SECONDS)
        outputs = await _reported(simulation, slow)
        assert outputs == dict.fromkeys(outputs, (old_term + 1, successor_id))

    run_checked(simulation, main)
