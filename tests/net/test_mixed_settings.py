"""Safety does not depend on equal settings: tests for "Settings that differ" in docs/operations.md."""

from __future__ import annotations

from typing import Any

import pytest

from tercet.core.errors import Corruption, TercetError
from tercet.sim.cluster import Cluster
from tercet.sim.simulation import Simulation
from tercet.sim.world.world import SimWorld

from ..simulated_cluster import in_cluster, run_checked
from .test_membership import cut, leader_of

PROMISE_FILE = "/data/member/vote-promise"


async def restart_with(sim: SimWorld, cluster: Cluster, name: str, **fields: Any) -> None:
    """Cut a member's power, and restart it with other settings."""
    before = cluster.nodes[name]
    cluster.reconfigure(name, **fields)
    sim.crash(name)
    sim.restart(name)
    while cluster.nodes[name] is before:
        await sim.sleep(0.01)


async def make_leader(sim: SimWorld, cluster: Cluster, name: str) -> None:
    while (leader := await leader_of(sim, cluster)) != name:
        cluster.nodes[leader].transfer_leadership(cluster.nodes[name].member_id)
        await sim.sleep(0.3)


def mixed_cluster(common: dict[str, Any], **own: dict[str, Any]) -> Simulation:
    """Return a simulation of three members, in which those named in ``own`` have further settings."""
    simulation = Simulation(1, members=3, options=common)
    simulation.cluster.options_of.update(own)
    return simulation


async def assert_no_stale_read(cluster: Cluster) -> None:
    """Overwrite the key at n2 and n3 as soon as possible, and then read it at the isolated n1."""
    async with cluster.client("c2", cluster.endpoints[1:], 30.0) as new:
        while cluster.leader() not in ("n2", "n3"):
            await cluster.sim.sleep(0.05)
        await new.put(b"k", b"new")
    async with cluster.client("c1", cluster.endpoints[:1]) as old:
        with pytest.raises(TercetError):
            await old.get(b"k", timeout=0.5)


@pytest.mark.parametrize(
    "leader",
    [{"election_timeout_ms": 10_000}, {"election_timeout_ms": 8_000, "heartbeat_interval_ms": 400}],
    ids=["more ticks", "longer ticks"],
)
@pytest.mark.parametrize("followers_lease", [True, False])
def test_leader_with_a_longer_timeout_serves_no_stale_read(
    leader: dict[str, Any], followers_lease: bool
) -> None:
    simulation = mixed_cluster({"read_only_lease": followers_lease}, n1={**leader, "read_only_lease": True})
    sim = simulation.sim
    cluster = simulation.cluster

    async def test() -> None:
        await make_leader(sim, cluster, "n1")
        await sim.sleep(1.0)
        cut(sim, "n1", ["n2", "n3"])
        await assert_no_stale_read(cluster)

    run_checked(simulation, test)


@pytest.mark.parametrize("lease", [True, False])
@pytest.mark.parametrize("restarts", [1, 2])
def test_followers_keep_their_promise_across_restarts_with_a_shorter_timeout(
    lease: bool, restarts: int
) -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        await make_leader(sim, cluster, "n1")
        await sim.sleep(0.5)
        cut(sim, "n1", ["n2", "n3"])
        for name in ("n2", "n3") * restarts:
            await restart_with(
                sim, cluster, name, election_timeout_ms=250, heartbeat_interval_ms=50, read_only_lease=lease
            )
        await assert_no_stale_read(cluster)
        # The old promise has expired, so it no longer delays a start.
        assert sim.world_for("n2").disk.read(PROMISE_FILE) == (b"250\n" if lease else b"0\n")

    in_cluster(test, read_only_lease=True, election_timeout_ms=4_000)


def test_member_with_a_damaged_promise_does_not_start() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        sim.kill("n1")
        sim.hosts["n1"].disk.files[PROMISE_FILE].write(0, b"\0")
        sim.restart("n1")
        await sim.sleep(1.0)
        _, _, error = sim.failures.pop()
        assert isinstance(error, Corruption) and "vote-promise should hold a number" in str(error)

    in_cluster(test, read_only_lease=True)
