"""Members with ``peers``, and embedded ones, disarm alarms by themselves. Those with etcd's flags do not."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import pytest
import trio

import tercet
from tercet.core.rpc_errors import RpcError
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.core.wire.proto.cluster_health_pb2 import ReportsRequest, ReportsResponse
from tercet.net.client.rpc.client import RpcClient
from tercet.net.common.cluster_health import assess
from tercet.net.storage.alarm_monitor import POLL_SECONDS
from tercet.sim.cluster import Cluster
from tercet.sim.faults.divergence import DIVERGENCES, corrupt_members
from tercet.sim.faults.operator import call_unary
from tercet.sim.simulation import Simulation

from tests.support.plugins.tiers import nightly
from tests.support.simulated_cluster import Expected, run_checked

pytestmark = pytest.mark.costly

_QUOTA_BYTES = 400_000
_VALUE = bytes(10_000)


def run(
    test: Callable[[Cluster, RpcClient], Awaitable[None]],
    *,
    members: int = 3,
    small: tuple[str, ...] = ("n1",),
    has_peers: bool = True,
    expects: Expected = (),
) -> None:
    """Run ``test`` with a client of n1. Only the members in ``small`` can reach their quota."""
    simulation = Simulation(1, members=members, has_peers=has_peers, options={"wal_segment_bytes": 65_536})
    cluster = simulation.cluster
    for name in small:
        cluster.reconfigure(name, quota_backend_bytes=_QUOTA_BYTES)

    async def main() -> None:
        await simulation.sim.sleep(2)
        if members > 1 and cluster.leader() == "n1":
            cluster.replicas["n1"].transfer_leadership(cluster.replicas["n2"].member_id)
            await simulation.sim.sleep(1)
        async with cluster.client("c1", cluster.endpoints[:1]) as client:
            await test(cluster, client)

    run_checked(simulation, main, expects=expects)


async def fill(cluster: Cluster, client: RpcClient) -> None:
    with pytest.raises(RpcError, match="space exceeded"):
        for number in range(100):
            await client.put(b"%02d" % number, _VALUE)
            await cluster.sim.sleep(0.1)


async def free(client: RpcClient, keys: int = 99) -> None:
    response = await client.delete(b"00", range_end=b"%02d" % keys)
    await client.compact(response.header.revision, physical=True)


async def alarms_after_a_poll(cluster: Cluster) -> int:
    await cluster.sim.sleep(POLL_SECONDS + 2)
    return len(cluster.replicas[cluster.leader() or ""].alarms)


def logged(cluster: Cluster, message: str) -> int:
    return sum(text == message for _, _, text, _ in cluster.sim.host("n1").lines)


@pytest.mark.parametrize("small", [("n1",), nightly(("n1", "n2", "n3"))])
def test_alarms_stay_until_their_members_have_enough_room(small: tuple[str, ...]) -> None:
    async def test(cluster: Cluster, client: RpcClient) -> None:
        await fill(cluster, client)
        await cluster.sim.sleep(2)
        for name in small[1:]:
            async with cluster.client("c2", (cluster.client_url(name),)) as other:
                with pytest.raises(RpcError, match="space exceeded"):
                    await other.put(b"key", _VALUE * 3)
        await free(client, keys=1)
        assert await alarms_after_a_poll(cluster) == len(small)
        await free(client)
        assert await alarms_after_a_poll(cluster) == 0
        await client.put(b"key", _VALUE)
        assert logged(cluster, "alarm raised") == len(small)
        assert logged(cluster, "the database is full") == 1

    run(test, small=small)


@pytest.mark.parametrize("fault", ["stopped", nightly("removed"), "full disk"])
def test_leader_disarms_the_alarm_of_a_failed_member(fault: str) -> None:
    async def test(cluster: Cluster, client: RpcClient) -> None:
        await fill(cluster, client)
        if fault == "stopped":
            cluster.shut_down("n1")
        elif fault == "removed":
            await cluster.depart("n1")
        else:
            disk = cluster.sim.host("n1").disk
            disk.capacity = disk.used() + 100_000
        assert await alarms_after_a_poll(cluster) == 0
        async with cluster.client("c2", (cluster.client_url("n2"),)) as other:
            await other.put(b"key", _VALUE)

    run(test)


def test_leader_without_room_keeps_the_alarm_of_a_stopped_member() -> None:
    async def test(cluster: Cluster, client: RpcClient) -> None:
        await fill(cluster, client)
        cluster.shut_down("n1")
        assert await alarms_after_a_poll(cluster) == 1

    run(test, small=("n1", "n2", "n3"))


def test_full_disk_rejects_writes_without_an_alarm() -> None:
    async def test(cluster: Cluster, client: RpcClient) -> None:
        cluster.sim.host("n1").disk.capacity = 1_000_000
        await fill(cluster, client)
        await alarms_after_a_poll(cluster)
        assert logged(cluster, "alarm raised") == 0

    run(test, members=1, small=())


@pytest.mark.parametrize(("has_peers", "alarms"), [(True, 0), (False, 1)])
def test_oversized_request_raises_a_lasting_alarm_only_with_etcd_flags(has_peers: bool, alarms: int) -> None:
    async def test(cluster: Cluster, client: RpcClient) -> None:
        for _ in range(3):
            with pytest.raises(RpcError, match="space exceeded"):
                await client.put(b"key", bytes(_QUOTA_BYTES))
            assert await alarms_after_a_poll(cluster) == alarms
        assert logged(cluster, "alarm raised") == alarms

    run(test, members=1, has_peers=has_peers)


@pytest.mark.parametrize(("has_peers", "alarms"), [(True, 0), (False, 1)])
def test_etcd_procedure_works_and_is_required_only_with_etcd_flags(has_peers: bool, alarms: int) -> None:
    async def test(cluster: Cluster, client: RpcClient) -> None:
        await fill(cluster, client)
        await free(client)
        await call_unary(client, "Maintenance/Defragment", rpc.DefragmentRequest())
        assert await alarms_after_a_poll(cluster) == alarms
        disarm = rpc.AlarmRequest(
            action="DEACTIVATE", memberID=cluster.replicas["n1"].member_id, alarm="NOSPACE"
        )
        await call_unary(client, "Maintenance/Alarm", disarm)
        await client.put(b"key", _VALUE)

    run(test, members=1, has_peers=has_peers)


def test_mistaken_alarm_is_disarmed_unless_it_has_another_type() -> None:
    async def test(cluster: Cluster, client: RpcClient) -> None:
        for kind in (rpc.NOSPACE, rpc.CORRUPT):
            request = rpc.AlarmRequest(action="ACTIVATE", memberID=9, alarm=kind)
            await call_unary(client, "Maintenance/Alarm", request)
        await alarms_after_a_poll(cluster)
        assert [alarm.kind for alarm in cluster.replicas["n1"].alarms] == [rpc.CORRUPT]

    run(test, members=1, expects=["corruption alarm"])


async def accuse_and_remove_n3(cluster: Cluster, client: RpcClient) -> None:
    member_id = cluster.replicas["n3"].member_id
    request = rpc.AlarmRequest(action="ACTIVATE", memberID=member_id, alarm="CORRUPT")
    await call_unary(client, "Maintenance/Alarm", request)
    assert await alarms_after_a_poll(cluster) == 1
    response = await client.call(
        "/tercetpb.ClusterHealth/Reports", ReportsRequest(), ReportsResponse.FromString
    )
    assert "CORRUPT for n3: follow the runbook" in assess({}, (), response.reports).summary
    cluster.allow_removal("n3")
    cluster.shut_down("n3")
    await cluster.sim.sleep(3)
    await call_unary(client, "Cluster/MemberRemove", rpc.MemberRemoveRequest(ID=member_id))


@pytest.mark.parametrize(("has_peers", "alarms"), [(True, 0), (False, 1)])
def test_removal_ends_a_corrupt_alarm_except_with_etcd_flags(has_peers: bool, alarms: int) -> None:
    async def test(cluster: Cluster, client: RpcClient) -> None:
        await accuse_and_remove_n3(cluster, client)
        assert await alarms_after_a_poll(cluster) == alarms

    run(test, has_peers=has_peers, expects=["corruption alarm"])


def test_removal_of_the_wrong_member_leaves_an_alarm() -> None:
    async def test(cluster: Cluster, client: RpcClient) -> None:
        await accuse_and_remove_n3(cluster, client)
        machine = cluster.replicas["n1"].machine
        cluster.stop_observing()
        DIVERGENCES["auth roles"](machine)
        await alarms_after_a_poll(cluster)
        assert corrupt_members(machine) == [0]

    run(test, expects=["corruption alarm"])


async def fill_embedded(db: tercet.Client) -> range:
    """Return the numbers of the keys that fit."""
    with pytest.raises(tercet.DatabaseFull):
        for number in range(1000):
            await db.put(str(number), "x" * 2000)
            await trio.sleep(0.02)
    return range(number)


@pytest.mark.parametrize(
    "step", [pytest.param(1, id="all keys", marks=pytest.mark.nightly), pytest.param(4, id="scattered keys")]
)
def test_embedded_member_frees_the_space_of_deleted_keys(step: int) -> None:
    async def test(_: tercet.SimulatedWorld) -> None:
        async with tercet.member("n1", quota_backend_bytes=_QUOTA_BYTES) as db:
            numbers = await fill_embedded(db)
            for number in numbers[::step]:
                await db.delete(str(number))
            await trio.sleep(4 * POLL_SECONDS)
            await db.put("key", "value")

    tercet.SimulatedWorld(1, clients=0).run(test)


def test_embedded_member_without_compaction_resumes_with_a_larger_quota() -> None:
    async def test(_: tercet.SimulatedWorld) -> None:
        async with tercet.member("n1", quota_backend_bytes=_QUOTA_BYTES, auto_compaction_retention="0") as db:
            for number in await fill_embedded(db):
                await db.delete(str(number))
            await trio.sleep(4 * POLL_SECONDS)
            assert "raise the quota" in (await db.health()).summary
        async with tercet.member("n1", auto_compaction_retention="0") as db:
            await db.put("key", "value")

    tercet.SimulatedWorld(1, clients=0).run(test)
