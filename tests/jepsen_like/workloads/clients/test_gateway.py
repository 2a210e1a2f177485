"""The workload's JSON gateway client."""

import pytest

from tercet.core.rpc_errors import RpcError, Status
from tercet.jepsen_like.workloads.clients.gateway import GatewayClient
from tercet.net.client.rpc.errors import ClusterRestored
from tercet.sim.cluster import Cluster
from tercet.sim.world.world import SimWorld

from tests.support.simulated_cluster import in_cluster


@pytest.mark.parametrize(("gateway", "code"), [(True, Status.NOT_FOUND), (False, Status.UNIMPLEMENTED)])
def test_missing_lease_is_distinguished_from_missing_gateway(gateway: bool, code: Status) -> None:
    """Both are HTTP 404."""

    async def test(sim: SimWorld, cluster: Cluster) -> None:
        async with GatewayClient(cluster.client("c1", cluster.endpoints)) as client:
            with pytest.raises(RpcError) as raised:
                await client.put(b"k", b"v", lease=7)
        assert raised.value.code == code

    in_cluster(test, members=1, enable_grpc_gateway=gateway)


def test_gateway_watch_delivers_events_and_checks_the_revision() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        async with GatewayClient(cluster.client("c1", cluster.endpoints)) as client:
            revision = (await client.put(b"k", b"v")).header.revision
            async with client.watch(b"k", start_revision=revision, track_progress=True) as watch:
                assert (await watch.receive()).events[0].kv.value == b"v"
            with pytest.raises(ClusterRestored, match="went back from 100"):
                async with client.watch(b"k", start_revision=101, seen_revision=100) as watch:
                    await watch.receive()

    in_cluster(test, members=1)
