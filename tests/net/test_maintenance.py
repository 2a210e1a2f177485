"""Maintenance that fails or is abandoned leaves the member serving and its data intact."""

from __future__ import annotations

import errno
import io
from contextlib import closing
from typing import Any

import pytest
import trio

from tercet.core.etcd.data_dir import LOG_NAME
from tercet.core.etcd.snapshot import HASH_BYTES, Import
from tercet.core.etcd.wal import read_log
from tercet.core.rpc_errors import RpcError, Status
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.client.rpc.client import RpcClient
from tercet.net.config.data_directory import DataDirectory
from tercet.net.startup.restore import RestoreError, RestoreOptions, restore
from tercet.sim.checkers.convergence import ConvergenceChecker
from tercet.sim.cluster import Cluster
from tercet.sim.faults.knobs import override_knobs
from tercet.sim.simulation import Simulation
from tercet.sim.world.world import SimWorld

from tests.support.simulated_cluster import in_cluster, run_checked

_SERVICE = "/etcdserverpb.Maintenance/"


@pytest.mark.costly
@pytest.mark.parametrize("method", ["Defragment", "Hash", "Snapshot"])
def test_abandoned_call_loses_no_write(method: str) -> None:
    """Such a call needs a backend commit, which must not be cancelled once it has taken the changes."""

    async def test(sim: SimWorld, cluster: Cluster) -> None:
        backend = cluster.parts["n1"].committer.backend
        commit = backend.commit

        async def commit_later(changes: Any) -> None:
            await trio.sleep(0.05)  # a real backend can be cancelled until its thread starts
            await commit(changes)

        backend.commit = commit_later
        async with cluster.client("laptop") as client:
            await sim.sleep(1)
            await client.put(b"key", b"value")
            call = (await client.connection()).start(_SERVICE + method)
            call.send(b"", end=True)
            await sim.sleep(0.02)
            call.cancel()
        await sim.sleep(2)
        assert ConvergenceChecker(cluster).violation() is None

    in_cluster(test, members=1)


@pytest.mark.parametrize(("number", "code"), [
    (errno.ENOSPC, Status.RESOURCE_EXHAUSTED), (errno.EMFILE, Status.RESOURCE_EXHAUSTED),
    (errno.EIO, Status.UNKNOWN),
])  # fmt: skip
def test_failed_defragmentation_returns_its_cause(number: int, code: Status) -> None:
    async def fail(**options: object) -> None:
        await trio.lowlevel.checkpoint()
        raise OSError(number, "the cause")

    async def test(sim: SimWorld, cluster: Cluster) -> None:
        backend = cluster.parts["n1"].committer.backend
        backend.defragment = fail
        async with cluster.client("laptop") as client:
            with pytest.raises(RpcError, match="the cause") as failed:
                await (await client.connection()).unary(_SERVICE + "Defragment", b"")
            assert failed.value.code == code
            await client.put(b"key", b"value")
            del backend.defragment
            await (await client.connection()).unary(_SERVICE + "Defragment", b"")

    in_cluster(test, members=1)


def test_member_starts_if_its_defragmentation_at_startup_fails(monkeypatch: pytest.MonkeyPatch) -> None:
    attempts: list[object] = []

    async def fail(backend: object) -> None:
        attempts.append(backend)
        await trio.lowlevel.checkpoint()
        raise OSError(errno.ENOSPC, "the cause")

    async def test(sim: SimWorld, cluster: Cluster) -> None:
        backend = type(cluster.parts["n1"].committer.backend)
        monkeypatch.setattr(backend, "defragment", fail)
        monkeypatch.setattr(backend, "size", lambda _: 8 << 20)
        sim.kill("n1")
        sim.restart("n1")
        async with cluster.client("laptop") as client:
            await client.put(b"key", b"value", timeout=10)
        assert attempts

    in_cluster(test, members=1, bootstrap_defrag_threshold_megabytes=2)


def test_metric_sources_run_on_a_simulated_member() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        async with cluster.client("laptop") as client:
            await client.put(b"key", b"value")
        samples = {one.metric: one for source in sim.world_for("n1").probe.sources for one in source()}
        assert samples["etcd_server_has_leader"].value == samples["etcd_debugging_mvcc_keys_total"].value == 1
        assert samples["etcd_server_version"].labels == (("server_version", "3.7.5"),)
        assert samples["etcd_network_client_grpc_received_bytes_total"].value > 0

    in_cluster(test, members=1)


async def download_snapshot(client: RpcClient) -> bytes:
    snapshot = io.BytesIO()
    call = (await client.connection()).start(_SERVICE + "Snapshot")
    call.send(b"", end=True)
    while (message := await call.receive()) is not None:
        snapshot.write(rpc.SnapshotResponse.FromString(message).blob)
    return snapshot.getvalue()


def test_restore_on_a_full_disk_removes_its_database() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        async with cluster.client("laptop") as client:
            await client.put(b"key", bytes(500_000))
            snapshot = await download_snapshot(client)
        world, disk = sim.world_for("laptop"), sim.host("laptop").disk
        world.disk.write_atomic("/backup.db", snapshot)
        disk.capacity = disk.used() + 200_000
        with pytest.raises(OSError, match="space"):
            await restore(world, "/backup.db", RestoreOptions(data_dir="/restored"))
        assert world.disk.list("/restored/member/snap") == []

    in_cluster(test, members=1)


@pytest.mark.parametrize(("hosts", "scheme", "token", "keeps_id"), [
    (["n1"], "http", "etcd-cluster", True), (["n1"], "https", "etcd-cluster", True),
    (["n1"], "http", "new", False), (["copy"], "http", "etcd-cluster", False),
    (["n1", "copy"], "http", "etcd-cluster", False),
])  # fmt: skip
def test_restore_keeps_the_cluster_id_only_without_a_token_and_without_a_new_address(
    hosts: list[str], scheme: str, token: str, keeps_id: bool
) -> None:
    members = {host: (f"{scheme}://{host}:2380",) for host in hosts}
    options = RestoreOptions(
        name=hosts[0], data_dir="/restored", initial_cluster=members, initial_cluster_token=token,
        initial_advertise_peer_urls=members[hosts[0]],
    )  # fmt: skip
    simulation = Simulation(1, members=1, has_peers=True)  # otherwise a snapshot has no cluster ID
    cluster = simulation.cluster

    async def test() -> None:
        world = simulation.sim.world_for("laptop")
        async with cluster.client("laptop") as client:
            world.disk.write_atomic("/backup.db", await download_snapshot(client))
        await restore(world, "/backup.db", options)
        with closing(world.disk.open(f"/restored/member/wal/{LOG_NAME}", read_only=True)) as file:
            log = read_log([(LOG_NAME, file.read_at(0, file.size()))])
        assert (log.cluster_id == cluster.replicas["n1"].cluster_id) == keeps_id
        # A leftover --force-new-cluster must not split the restored members.
        assert DataDirectory(world, "/restored").identity().has_used_force_flag == (len(hosts) > 1)

    run_checked(simulation, test)


def test_restore_overwrites_nothing_but_a_request_to_found_a_cluster() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        world = sim.world_for("laptop")
        disk = world.disk
        async with cluster.client("laptop") as client:
            disk.write_atomic("/backup.db", await download_snapshot(client))
        for path in ("/used/found", "/used/other", "/requested/found", "/wal/log"):
            disk.make_dirs(path.rpartition("/")[0])
            disk.write_atomic(path, b"")
        for options, error in [
            (RestoreOptions(data_dir="/used"), "not empty"),
            (RestoreOptions(data_dir="/backup.db"), "could not be read"),
            (RestoreOptions(data_dir="/requested", wal_dir="/wal"), "exists"),
            (RestoreOptions(data_dir="/requested", bump_revision=5), "--mark-compacted"),
            (RestoreOptions(data_dir="/requested", mark_compacted=True), "--mark-compacted"),
        ]:
            with pytest.raises(RestoreError, match=error):
                await restore(world, "/backup.db", options)
        assert (sorted(disk.list("/used")), disk.list("/requested")) == (["found", "other"], ["found"])
        await restore(world, "/backup.db", RestoreOptions(data_dir="/requested"))
        assert disk.list("/requested") == ["member"]  # after a loss of the data, the request would apply
        assert DataDirectory(world, "/requested").last_build()  # so an older build checks the format

    in_cluster(test, members=1)


@pytest.mark.costly
def test_slow_snapshot_download_fails_when_its_view_endangers_the_quota() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        backend = cluster.parts["n1"].committer.backend
        async with cluster.client("laptop") as client:
            for number in range(20):
                await client.put(b"key%d" % number, bytes(30_000))
            call = (await client.connection()).start(_SERVICE + "Snapshot")
            call.send(b"", end=True)
            await call.receive()
            backend.size = lambda: 9_000_000  # simulated views retain no space
            await client.put(b"key", b"value")
            await sim.sleep(0.5)
            with pytest.raises(RpcError, match="read too slowly") as failed:
                while await call.receive() is not None:
                    pass
            assert failed.value.code == Status.RESOURCE_EXHAUSTED
            await client.put(b"key", b"value")

    with override_knobs({"client.stream_window": 40_000}):
        in_cluster(test, members=1, quota_backend_bytes=10_000_000)


@pytest.mark.costly
@pytest.mark.parametrize("seconds", [0, 0.1, 0.2, 0.3, 0.5, 2])
def test_snapshot_omits_compacted_records_at_any_stage_of_the_compaction(seconds: float) -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        async with cluster.client("laptop") as client:
            for number in range(40):
                await client.put(b"key%d" % (number % 25), b"value")
            await sim.sleep(0.2)
            await client.compact(41)
            await sim.sleep(seconds)
            call = (await client.connection()).start(_SERVICE + "Snapshot")
            call.send(b"", end=True)
            file = b""
            while (message := await call.receive()) is not None:
                file += rpc.SnapshotResponse.FromString(message).blob
        saved = Import(lambda offset, length: file[offset : offset + length], len(file) - HASH_BYTES)
        assert [record.mod_revision for record in saved.records()] == list(range(17, 42))

    in_cluster(test, members=1, compaction_batch_limit=2, compaction_sleep_interval=0.03)
