"""Early elections, and the requests that a failed leader leaves behind (docs/membership.md)."""

from __future__ import annotations

import random
from typing import Any

import pytest
import trio

from tercet.core import rpc_errors
from tercet.core.rpc_errors import RpcError
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.sim.cluster import Cluster
from tercet.sim.faults.operator import call_unary
from tercet.sim.world.world import SimWorld

from tests.support.net.membership import cut, leader_of, url
from tests.support.plugins.tiers import nightly
from tests.support.simulated_cluster import in_cluster

#: A simulated cluster would draw these at random.
DEFAULTS: dict[str, Any] = {"pre_vote": True, "read_only_lease": False}


async def settled(sim: SimWorld, cluster: Cluster) -> tuple[str, list[str]]:
    """Wait until all connections are stable. Return the leader and the followers."""
    await sim.sleep(2.5)
    leader = await leader_of(sim, cluster)
    return leader, [name for name in sorted(cluster.replicas) if name != leader]


async def seconds_until_elected(sim: SimWorld, cluster: Cluster, followers: list[str]) -> float:
    waited = 0.0
    while not any(cluster.replicas[name].is_leader for name in followers):
        assert waited < 10
        await sim.sleep(0.01)
        waited += 0.01
    return waited


@pytest.mark.costly
@pytest.mark.parametrize(("members", "seed"), [(3, 1), nightly(3, 2), nightly(5, 3)])
def test_killed_leader_is_replaced_early_in_one_term(members: int, seed: int) -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        leader, followers = await settled(sim, cluster)
        term = cluster.replicas[leader].term
        sim.kill(leader)
        assert await seconds_until_elected(sim, cluster, followers) < 0.3
        assert max(cluster.replicas[name].term for name in followers) == term + 1

    in_cluster(test, members=members, seed=seed, **DEFAULTS)


@pytest.mark.costly
@pytest.mark.parametrize(
    ("fault", "options"),
    [("pause", {}), ("crash", {}), ("kill", {"pre_vote": False}), ("kill", {"read_only_lease": True})],
    ids=["frozen", "silent host", "no PreVote", "lease reads"],
)
def test_election_waits_for_the_timeout(fault: str, options: dict[str, Any]) -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        leader, followers = await settled(sim, cluster)
        if fault == "crash":
            cut(sim, leader, followers)
        getattr(sim, fault)(leader)
        assert await seconds_until_elected(sim, cluster, followers) > 0.75
        sim.resume(leader)

    in_cluster(test, **(DEFAULTS | options))


@pytest.mark.costly
@pytest.mark.parametrize("members", [3, nightly(5)])
def test_flapping_links_do_not_depose_a_leader(members: int) -> None:
    """All of its connections are reset together, and stay down for several heartbeats."""

    async def test(sim: SimWorld, cluster: Cluster) -> None:
        leader, followers = await settled(sim, cluster)
        term = cluster.replicas[leader].term
        rng = random.Random(members)
        for _ in range(4):
            for _ in range(3):  # each reset doubles the delay before the next attempt to dial
                for name in followers:
                    sim.network.reset_between(sim.hosts[leader], sim.hosts[name])
                    sim.network.reset_between(sim.hosts[name], sim.hosts[leader])
                await sim.sleep(rng.uniform(0.1, 0.15))
            await sim.sleep(1.5)
        assert {replica.term for replica in cluster.replicas.values()} == {term}

    in_cluster(test, members=members, **DEFAULTS)


@pytest.mark.costly
def test_followers_keep_a_connected_leader_whose_port_refuses_them() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        leader, followers = await settled(sim, cluster)
        changes = [cluster.replicas[name].leader_changes for name in followers]
        sim.hosts[leader].refuses = True
        for name in followers:
            cluster.members[name].peers.peers[cluster.replicas[leader].member_id].channel.connection.close()  # type: ignore[attr-defined]
        await sim.sleep(0.3)
        sim.hosts[leader].refuses = False
        await sim.sleep(1.0)
        assert [cluster.replicas[name].leader_changes for name in followers] == changes

    in_cluster(test, **DEFAULTS)


@pytest.mark.costly
@pytest.mark.parametrize("fault", ["pause", "kill"])
def test_forwarded_requests_end_once_a_new_leader_is_known(fault: str) -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        leader, followers = await settled(sim, cluster)
        outcomes: dict[str, object] = {}
        async with cluster.client("c1", (url(followers[0]),), 30.0) as client:
            await call_unary(client, "Lease/LeaseGrant", rpc.LeaseGrantRequest(ID=7, TTL=60))

            async def put() -> None:
                with pytest.raises(RpcError) as raised:
                    await client.put(b"k", b"v")
                outcomes["put"] = raised.value.message

            async def get() -> None:
                outcomes["get"] = (await client.get(b"k")).count

            async def renew() -> None:
                outcomes["renew"] = await client.lease_keep_alive_once(7)

            sim.pause(leader)
            async with trio.open_nursery() as nursery:
                for request in (put, get, renew):
                    nursery.start_soon(request)
                await sim.sleep(0.05)
                getattr(sim, fault)(leader)
                await seconds_until_elected(sim, cluster, followers)
                await sim.sleep(0.2)
                assert outcomes == {"put": rpc_errors.TIMEOUT_LEADER_FAIL.message, "get": 0, "renew": 60}
        sim.resume(leader)

    in_cluster(test, **DEFAULTS)


@pytest.mark.costly
def test_no_write_fails_during_leadership_transfers() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        async def write(name: str) -> None:
            async with cluster.client(f"c-{name}", (url(name),)) as client:
                term = cluster.replicas[name].term
                while cluster.replicas[name].term < term + 3:
                    await client.put(name.encode(), b"v")

        async with trio.open_nursery() as nursery:
            for name in cluster.replicas:
                nursery.start_soon(write, name)
            while nursery.child_tasks:
                await sim.sleep(0.05)
                cluster.replicas[await leader_of(sim, cluster)].transfer_leadership(0)

    in_cluster(test, **DEFAULTS)
