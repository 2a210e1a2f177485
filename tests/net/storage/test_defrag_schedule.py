"""Members return unused space without an operator, and the quota counts only the bytes in use."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
import trio

from tercet.core.rpc_errors import RpcError
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.client.rpc.client import RpcClient
from tercet.sim.cluster import Cluster
from tercet.sim.faults.knobs import override_knobs
from tercet.sim.world.world import SimWorld

from tests.support.simulated_cluster import in_cluster

_SERVICE = "/etcdserverpb.Maintenance/"
_KEYS = 40
_VALUE = bytes(10_000)
_FULL_BYTES = _KEYS * len(_VALUE)


@pytest.fixture(autouse=True)
def small_threshold() -> Iterator[None]:
    with override_knobs({"defrag.bytes_min": 50_000}):
        yield


async def fill(sim: SimWorld, client: RpcClient) -> None:
    for number in range(_KEYS):
        await client.put(b"%02d" % number, _VALUE)
    await sim.sleep(0.3)


async def free(client: RpcClient, keys: int) -> None:
    """Delete the first keys, and compact."""
    await client.delete(b"00", range_end=b"%02d" % keys)
    await client.compact((await client.put(b"last", b"")).header.revision, physical=True)


def file_bytes(cluster: Cluster, name: str = "n1") -> int:
    return cluster.parts[name].committer.backend.size()


def logged(sim: SimWorld, message: str) -> int:
    return sum(text == message for _, _, text, _ in sim.host("n1").lines)


@pytest.mark.costly
@pytest.mark.parametrize(
    ("deleted", "is_enabled", "shrinks"), [(30, True, True), (10, True, False), (30, False, False)]
)
def test_members_shrink_their_files_if_much_is_free(deleted: int, is_enabled: bool, shrinks: bool) -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        async with cluster.client("c1") as client:
            await fill(sim, client)
            await free(client, deleted)
        await sim.sleep(6)
        for name in cluster.names:
            assert (file_bytes(cluster, name) < _FULL_BYTES) == shrinks
        assert logged(sim, "starting defragment") == shrinks

    in_cluster(test, auto_defrag=is_enabled)


@pytest.mark.costly
def test_sole_member_accepts_writes_throughout_a_slow_copy() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        sim.host("n1").disk.copy_ns = 6_000_000_000
        async with cluster.client("c1") as client:
            await fill(sim, client)
            await free(client, 30)
            for number in range(24):
                await client.put(b"new%d" % number, bytes(2_000), timeout=1)
                await sim.sleep(0.5)
        assert logged(sim, "starting defragment") == 1
        assert file_bytes(cluster) < _FULL_BYTES

    with override_knobs({"writes.backlog_bytes": 4_000}):
        in_cluster(test, members=1)


def test_listeners_of_commits_never_run_during_a_commit_that_follows_a_copy() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        committer = cluster.parts["n1"].committer
        is_writing: list[bool] = []
        committer.on_commit.append(lambda: is_writing.append(committer.backend._is_writing))
        sim.host("n1").disk.copy_ns = 90_000_000
        sim.host("n1").disk.slow_factor = 10
        async with cluster.client("c1") as client, trio.open_nursery() as nursery:
            await client.put(b"key", b"value")
            nursery.start_soon(committer.defragment)
            await sim.sleep(0.01)
            nursery.start_soon(committer.commit)  # waits for the last step of the copy
        assert is_writing and not any(is_writing)

    in_cluster(test, members=1)


@pytest.mark.costly
def test_obsolete_records_in_live_chunks_count_as_reclaimable() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        async with cluster.client("c1") as client:
            puts = [rpc.PutRequest(key=b"%03d" % number, value=bytes(2_000)) for number in range(128)]
            request = rpc.TxnRequest(success=[rpc.RequestOp(request_put=put) for put in puts])
            await client.call("/etcdserverpb.KV/Txn", request, bytes)
            for number in range(128):
                if number % 16 < 7:  # every chunk stays more than half live
                    await client.delete(b"%03d" % number)
            await free(client, 0)
        await sim.sleep(1.5)
        backend = cluster.parts["n1"].committer.backend
        assert backend.size_in_use() > 240_000
        await sim.sleep(5)
        assert backend.size() < 180_000

    in_cluster(test, members=1)


@pytest.mark.costly
def test_member_waits_until_the_disk_has_room_for_the_copy_and_the_log() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        disk = sim.host("n1").disk
        async with cluster.client("c1") as client:
            await fill(sim, client)
            await free(client, 30)
            disk.capacity = disk.used() + 500_000  # enough for the copy, but not for a WAL segment
            await sim.sleep(20)
            await client.put(b"key", b"value")
        assert logged(sim, "failed to defragment") == 1
        assert file_bytes(cluster) > _FULL_BYTES
        disk.capacity = None
        await sim.sleep(20)
        assert file_bytes(cluster) < _FULL_BYTES

    in_cluster(test, members=1, wal_segment_bytes=1 << 20)


@pytest.mark.costly
def test_member_waits_for_open_views_and_stays_healthy() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        pauses: list[bool] = []
        cluster.services["n1"]._maintenance._on_defragment = pauses.append
        async with cluster.client("c1") as client:
            await fill(sim, client)
            _, view = cluster.parts["n1"].committer.view()
            await free(client, 30)
        await sim.sleep(10)
        assert file_bytes(cluster) > _FULL_BYTES
        view.close()
        await sim.sleep(5)
        assert file_bytes(cluster) < _FULL_BYTES
        assert pauses == []

    in_cluster(test, members=1)


@pytest.mark.costly
def test_member_waits_for_a_paced_compaction() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        async with cluster.client("c1") as client:
            await fill(sim, client)
            deleted_at = (await client.delete(b"00", range_end=b"30")).header.revision
            for _ in range(100):
                revision = (await client.put(b"last", b"")).header.revision
            # The member may defragment between the two compactions, so nothing else happens there.
            await client.compact(deleted_at + 1, physical=True)
            await client.compact(revision)
        await sim.sleep(5)
        assert cluster.replicas["n1"].machine.purging
        assert logged(sim, "starting defragment") == 0
        await sim.sleep(15)
        assert file_bytes(cluster) < _FULL_BYTES

    in_cluster(test, members=1, compaction_batch_limit=2, compaction_sleep_interval=0.1)


@pytest.mark.costly
@pytest.mark.parametrize("operation", range(1, 6))
def test_power_cut_in_an_automatic_defragmentation_loses_nothing_and_only_delays_it(operation: int) -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        async with cluster.client("c1") as client:
            await fill(sim, client)
            await free(client, 29)
        await sim.sleep(1.5)
        sim.host("n1").arm("disk", operation)
        await sim.sleep(4)
        assert not sim.host("n1").up
        sim.restart("n1")
        await sim.sleep(8)
        async with cluster.client("c2") as client:
            rows = (await client.get(b"00", range_end=b"99")).kvs
        assert [row.value for row in rows] == [_VALUE] * 11
        assert file_bytes(cluster) < _FULL_BYTES

    in_cluster(test, members=1)


def test_write_succeeds_immediately_after_a_physical_compaction_and_disarming_the_alarm() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        async with cluster.client("c1") as client:
            with pytest.raises(RpcError, match="space exceeded"):
                for _ in range(_KEYS):
                    revision = (await client.put(b"key", _VALUE)).header.revision
                    await sim.sleep(0.2)
            await client.compact(revision, physical=True)
            disarm = rpc.AlarmRequest(
                action=rpc.AlarmRequest.DEACTIVATE,
                memberID=cluster.replicas["n1"].member_id,
                alarm=rpc.NOSPACE,
            )
            await client.call(_SERVICE + "Alarm", disarm, bytes)
            await client.put(b"key", _VALUE)
        assert logged(sim, "starting defragment") == 0

    in_cluster(test, members=1, quota_backend_bytes=200_000)
