"""Members change their peer URLs while another member is down."""

from __future__ import annotations

import pytest
import trio

from tercet.core.errors import OutcomeUnknown
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.sim.cluster import Cluster
from tercet.sim.world.world import SimWorld

from tests.support.simulated_cluster import in_cluster

UPDATE = "/etcdserverpb.Cluster/MemberUpdate"


@pytest.mark.costly
def test_restarted_member_finds_peers_that_changed_urls() -> None:
    """It receives the leader's messages, but can respond only at the URL that the leader advertises."""

    async def test(sim: SimWorld, cluster: Cluster) -> None:
        with trio.fail_after(60):
            assert await moved(sim, cluster) == b"after"

    async def moved(sim: SimWorld, cluster: Cluster) -> bytes:
        async with cluster.client("c1", tuple(map(cluster.client_url, ("n1", "n2")))) as client:
            await client.put(b"k", b"before")
            sim.crash("n3")
            ids = {member.name: member.id for member in await client.members()}
            for name in ("n1", "n2"):
                url = cluster.peer_url(name, moved=True)
                request = rpc.MemberUpdateRequest(ID=ids[name], peerURLs=[url])
                await client.call(UPDATE, request, rpc.MemberUpdateResponse.FromString)
        await sim.sleep(1)  # until both have persisted the other's new URL
        for name in ("n1", "n2"):
            cluster.move(name)
            sim.kill(name)
            cluster.start_one(name)
        while cluster.leader() is None:
            await sim.sleep(0.1)
        async with cluster.client("c2", tuple(map(cluster.client_url, ("n1", "n2")))) as client:
            await client.put(b"k", b"after")
        sim.restart("n3")
        async with cluster.client("c3", (cluster.client_url("n3"),)) as client:
            while True:
                try:
                    return (await client.get(b"k")).kvs[0].value
                except OutcomeUnknown:
                    continue

    in_cluster(test, seed=4)
