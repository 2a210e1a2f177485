"""A member on a small disk stops growing, keeps running, and recovers without more space.

``in_cluster`` fails a test in which a member exits.
"""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tercet.core.errors import OutcomeUnknown, TercetError
from tercet.core.rpc_errors import RpcError
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.jepsen_like.workloads.clients.v2 import V2Client
from tercet.net.client.machines.calls import call_machine
from tercet.net.client.rpc.client import RpcClient
from tercet.net.client.rpc.lease import KeepAlive
from tercet.net.common.cluster_health import State
from tercet.net.replica.verdict import Problem
from tercet.net.statemachine.base import StateMachine
from tercet.net.statemachine.classes.definition import definition_of
from tercet.net.statemachine.declare import command
from tercet.net.statemachine.rows.table import Table
from tercet.net.storage.disk_space import disk_room
from tercet.net.storage.views import ViewRevoked
from tercet.net.world import DiskSpace
from tercet.sim.cluster import Cluster
from tercet.sim.faults.knobs import override_knobs
from tercet.sim.world.world import SimWorld

from tests.support.plugins.tiers import nightly, nightly_except
from tests.support.simulated_cluster import in_cluster

_SERVICE = "/etcdserverpb.Maintenance/"
_DISK_BYTES = 2_000_000
_VALUE = bytes(40_000)
_SEGMENT_BYTES = 65_536
_TOO_SMALL = "the disk is too small for the quota"


class Files(StateMachine):
    contents: Table[int, bytes]

    @command
    def write(self, number: int, data: bytes) -> None:
        self.contents[number] = data


@pytest.fixture
def fragmented() -> Iterator[None]:
    with override_knobs({"backend.fragmented_percent": 100}):
        yield


async def restart(sim: SimWorld, cluster: Cluster, name: str = "n1") -> None:
    cluster.shut_down(name)
    await sim.sleep(3)
    cluster.start_one(name)
    await sim.sleep(3)


async def shrink_disk(sim: SimWorld, *names: str) -> None:
    for name in names or ("n1",):
        sim.host(name).disk.capacity = _DISK_BYTES
    await sim.sleep(1.1)  # until the next measurement


async def fill(sim: SimWorld, client: RpcClient) -> None:
    """Add keys until a put is rejected for lack of space."""
    with pytest.raises(RpcError, match="space exceeded"):
        for number in range(_DISK_BYTES // len(_VALUE)):
            await client.put(b"key%02d" % number, _VALUE)
            await sim.sleep(0.1)


async def compact(client: RpcClient) -> None:
    await client.compact((await client.get(b"key")).header.revision, physical=True)


def is_full(cluster: Cluster, name: str = "n1") -> bool:
    replica = cluster.replicas[name]
    assert not replica.alarms
    return replica.fitness.verdict.problem is Problem.NO_SPACE


def leave_little_space(sim: SimWorld, name: str) -> None:
    """Let another program take a part of the reserve."""
    disk = sim.host(name).disk
    disk.capacity = _DISK_BYTES
    file = disk.new_inode()
    file.resize(_DISK_BYTES - disk.used() - 230_000, sim.engine.now)
    disk.change_files({"/other": file})


def return_space(sim: SimWorld, name: str) -> None:
    sim.host(name).disk.change_files({"/other": None})


def logged(sim: SimWorld, prefix: str, name: str = "n1") -> bool:
    return any(text.startswith(prefix) for _, _, text, _ in sim.host(name).lines)


def a_follower(cluster: Cluster) -> tuple[str, str]:
    """Return the names of a follower and of its leader."""
    leader = cluster.leader()
    assert leader is not None
    return next(name for name in cluster.names if name != leader), leader


@pytest.mark.parametrize(
    ("free_mib", "file_mib", "used_mib", "quota_mib", "room_mib"),
    [
        pytest.param(900, 100, 80, 2000, 864, id="reserve"),
        pytest.param(500, 500, 400, 300, 84, id="beyond the quota, with room for a copy"),
        pytest.param(400, 500, 400, 600, 100, id="within the quota, without room for a copy"),
        pytest.param(400, 500, 400, 300, -16, id="neither"),
        pytest.param(400, 500, 400, -1, 284, id="no quota"),
    ],
)
def test_disk_room(free_mib: int, file_mib: int, used_mib: int, quota_mib: int, room_mib: int) -> None:
    space = DiskSpace(1000 << 20, free_mib << 20)
    assert disk_room(space, file_mib << 20, used_mib << 20, quota_mib << 20) == room_mib << 20


@pytest.mark.costly
@pytest.mark.parametrize("quota_bytes", [0, -1], ids=["larger quota", "no quota"])
@pytest.mark.parametrize("segment_bytes", [_SEGMENT_BYTES, 1 << 20])
def test_full_member_restarts_and_accepts_writes_after_a_deletion(
    quota_bytes: int, segment_bytes: int
) -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        await shrink_disk(sim)
        async with cluster.client("c1") as client:
            await fill(sim, client)
        await restart(sim, cluster)
        async with cluster.client("c2") as client:
            await fill(sim, client)  # the restart may have freed a part of the log
            assert is_full(cluster)
            await client.delete(b"key", range_end=b"kez")
            await compact(client)
            await client.put(b"key", _VALUE)
        await sim.sleep(2)
        assert not is_full(cluster)

    options = {"quota_backend_bytes": quota_bytes, "wal_segment_bytes": segment_bytes}
    in_cluster(test, members=1, auto_defrag=False, snapshot_count=10_000, **options)


@pytest.mark.costly
@pytest.mark.usefixtures("fragmented")
def test_free_pages_stop_writes_while_a_defragmentation_still_fits() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        await shrink_disk(sim)
        backend = cluster.parts["n1"].committer.backend
        async with cluster.client("c1") as client:
            with pytest.raises(RpcError, match="space exceeded"):
                for number in range(100):
                    await client.put(b"key%02d" % (number % 12), _VALUE)
                    await compact(client)
                    await sim.sleep(0.2)
            assert backend.size_in_use() < 0.8 * quota_bytes
            await client.call(_SERVICE + "Defragment", rpc.DefragmentRequest(), bytes)
            await client.put(b"key", _VALUE)

    quota_bytes = 800_000
    in_cluster(
        test, members=1, auto_defrag=False, quota_backend_bytes=quota_bytes, wal_segment_bytes=_SEGMENT_BYTES
    )


@pytest.mark.costly
@pytest.mark.parametrize("full_count", [2, nightly(3)])
def test_cluster_without_a_quorum_with_room_rejects_puts_until_a_deletion(full_count: int) -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        await shrink_disk(sim, *cluster.names[:full_count])
        async with cluster.client("c1", (cluster.client_url("n3"),)) as client:
            await fill(sim, client)
            await sim.sleep(1.5)
            await fill(sim, client)  # the truncation of the log may have made room
            await sim.sleep(1.5)
            index = cluster.replicas["n3"].applied_index
            with pytest.raises(RpcError, match="space exceeded"):
                await client.lease_grant(10)
            assert cluster.replicas["n3"].applied_index == index  # rejected writes do not fill the log
            term = cluster.replicas["n3"].term
            await sim.sleep(10)
            assert cluster.replicas["n3"].term == term
            assert (await cluster.services["n3"].health_monitor.health()).state is State.NO_SPACE
            await client.delete(b"key", range_end=b"kez")
            await compact(client)
            await sim.sleep(1)
            await client.put(b"key", _VALUE)

    in_cluster(test, wal_segment_bytes=_SEGMENT_BYTES)


@pytest.mark.costly
@pytest.mark.parametrize("is_leader", [False, True])
def test_one_full_member_sends_its_clients_to_the_others_and_resumes(is_leader: bool) -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        full, other = a_follower(cluster)[:: -1 if is_leader else 1]
        leave_little_space(sim, full)
        await sim.sleep(3)
        assert is_full(cluster, full)
        assert cluster.leader() != full
        urls = (cluster.client_url(full), cluster.client_url(other))
        async with cluster.client("c1", urls, request_timeout=1) as client:
            await client.put(b"key", _VALUE)
        async with cluster.client("c2", urls, request_timeout=1) as client:
            assert (await client.get(b"key")).kvs
        assert cluster.replicas[full].applied_index < cluster.replicas[other].applied_index
        return_space(sim, full)
        await sim.sleep(1)
        async with cluster.client("c3", urls[:1]) as client:
            assert (await client.get(b"key")).kvs

    in_cluster(test, wal_segment_bytes=_SEGMENT_BYTES)


@pytest.mark.costly
@pytest.mark.parametrize("missed_puts", [0, 20])
def test_full_member_that_is_needed_catches_up_only_if_that_fits(missed_puts: int) -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        full, leader = a_follower(cluster)
        leave_little_space(sim, full)
        await sim.sleep(2)
        async with cluster.client("c1", (cluster.client_url(leader),)) as client:
            await client.put(b"key", b"small")
            for number in range(missed_puts):
                await client.put(b"key%d" % number, bytes(10_000))
            cluster.shut_down(*set(cluster.names) - {full, leader})
            await sim.sleep(10)
            assert cluster.replicas[full].fitness.verdict.is_paused == bool(missed_puts)
            if missed_puts:
                return_space(sim, full)
            assert (await client.delete(b"key")).deleted == 1

    limits = {"max_append_bytes": 10_000}
    in_cluster(test, wal_segment_bytes=_SEGMENT_BYTES, snapshot_count=10_000, limits=limits)


@pytest.mark.costly
@pytest.mark.parametrize("seed", nightly_except(range(1, 4), [1]))
def test_leader_stays_if_all_disks_fill_together(seed: int) -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        await shrink_disk(sim, *cluster.names)
        term = cluster.replicas["n1"].term
        for name in cluster.names:
            leave_little_space(sim, name)
        await sim.sleep(3)
        assert cluster.replicas["n1"].fitness.verdict.is_cluster_full
        assert cluster.replicas["n1"].term == term

    in_cluster(test, members=5, seed=seed, wal_segment_bytes=_SEGMENT_BYTES)


@pytest.mark.costly
def test_member_that_is_full_a_little_before_the_others_receives_the_deletion() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        full, leader = a_follower(cluster)
        sim.host(full).disk.capacity = _DISK_BYTES
        await sim.sleep(1.1)
        async with cluster.client("c1", (cluster.client_url(leader),)) as client:
            while not is_full(cluster, full):
                await client.put(b"key%f" % sim.now, _VALUE)
                await sim.sleep(1.5)
            await client.put(b"key", _VALUE)
            await client.delete(b"key", range_end=b"kez")
            await compact(client)
        await sim.sleep(3)
        assert not is_full(cluster, full)

    in_cluster(test, wal_segment_bytes=_SEGMENT_BYTES)


@pytest.mark.costly
@pytest.mark.parametrize("has_other_endpoint", [False, True])
def test_lease_ends_if_its_holder_reaches_only_a_full_member(has_other_endpoint: bool) -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        full, leader = a_follower(cluster)
        names = (full, leader) if has_other_endpoint else (full,)
        async with cluster.client("c1", tuple(map(cluster.client_url, names))) as client:
            lease = await client.lease_grant(3)
            async with KeepAlive(client, lease.id):
                leave_little_space(sim, full)
                await sim.sleep(8)
                assert (lease.id in cluster.replicas[leader].machine.lessor) == has_other_endpoint

    in_cluster(test, wal_segment_bytes=_SEGMENT_BYTES)


@pytest.mark.costly
def test_client_revokes_and_compacts_through_the_endpoint_after_a_full_member() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        full, leader = a_follower(cluster)
        leave_little_space(sim, full)
        await sim.sleep(3)
        urls = (cluster.client_url(full), cluster.client_url(leader))
        async with cluster.client("c1", urls) as client:
            lease = await client.lease_grant(60)
        async with cluster.client("c2", urls) as client:
            await client.lease_revoke(lease.id)
        async with cluster.client("c3", urls) as client:
            await client.compact(1)
        assert lease.id not in cluster.replicas[leader].machine.lessor

    in_cluster(test, wal_segment_bytes=_SEGMENT_BYTES)


@pytest.mark.costly
def test_leadership_does_not_return_to_a_full_member_for_its_state_machine() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        async with cluster.client("c1") as client:
            await call_machine(client, Files.write, (1, b""), {})
        for name in ("n2", "n3"):
            cluster.options_of[name] = {"machines": ()}
            await restart(sim, cluster, name)
        assert cluster.leader() == "n1"
        term = cluster.replicas["n1"].term
        leave_little_space(sim, "n1")
        await sim.sleep(4)
        async with cluster.client("c2", (cluster.client_url("n2"),), request_timeout=0.5) as client:
            for _ in range(50):
                await client.put(b"key", b"value")
                await sim.sleep(0.2)
        assert cluster.replicas["n2"].term == term + 1

    in_cluster(test, machines=(definition_of(Files),), wal_segment_bytes=_SEGMENT_BYTES)


@pytest.mark.costly
def test_physical_compaction_makes_room_for_a_member_that_has_too_little_to_resume() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        await shrink_disk(sim)
        async with cluster.client("c1") as client:
            for number in range(5):
                await client.put(b"key%d" % number, _VALUE)
            await sim.sleep(2)
            leave_little_space(sim, "n1")
            await sim.sleep(1)
            sim.host("n1").disk.capacity += 25_000 - int(cluster.parts["n1"].committer.space.room())
            await sim.sleep(1)
            assert is_full(cluster) and cluster.parts["n1"].committer.space.room() > 0
            await client.delete(b"key", range_end=b"kez")
            await compact(client)
            await client.put(b"key", b"value")

    in_cluster(test, members=1, auto_defrag=False, wal_segment_bytes=_SEGMENT_BYTES)


def test_member_uses_its_reserve_without_the_safeguard() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        sim.environment["TERCET_DISABLE_SAFEGUARDS"] = "disk-reserve"
        leave_little_space(sim, "n1")
        await sim.sleep(2)
        async with cluster.client("c1") as client:
            await client.put(b"key", b"value")

    in_cluster(test, members=1, wal_segment_bytes=_SEGMENT_BYTES)


@pytest.mark.costly
def test_full_learner_is_not_promoted() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        async with cluster.client("c1") as client:
            add = rpc.MemberAddRequest(peerURLs=[cluster.peer_url("n2")], isLearner=True)
            added = await client.call(
                "/etcdserverpb.Cluster/MemberAdd", add, rpc.MemberAddResponse.FromString
            )
            cluster.join("n2", ("n1", "n2"))
            await sim.sleep(2)
            leave_little_space(sim, "n2")
            await sim.sleep(2)
            promote = rpc.MemberPromoteRequest(ID=added.member.ID)
            with pytest.raises(RpcError, match="in sync with leader"):
                await client.call("/etcdserverpb.Cluster/MemberPromote", promote, bytes)
            return_space(sim, "n2")
            await sim.sleep(1)
            await client.call("/etcdserverpb.Cluster/MemberPromote", promote, bytes)

    in_cluster(test, members=1, wal_segment_bytes=_SEGMENT_BYTES)


@pytest.mark.costly
def test_v2_writes_stop_before_the_disks_are_full() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        follower, leader = a_follower(cluster)
        await shrink_disk(sim, *cluster.names)
        async with V2Client(sim.world_for("c1"), leader) as client:
            with pytest.raises(OutcomeUnknown, match="space exceeded"):
                for number in range(100):
                    await client.request("PUT", f"/k{number}", value="x" * 20_000)
                    await sim.sleep(0.1)
            assert not is_full(cluster, follower)  # so v3 clients can still write
            assert (await client.request("DELETE", "/k0")).status == 200

    in_cluster(test, enable_v2=True, wal_segment_bytes=_SEGMENT_BYTES)


@pytest.mark.costly
def test_state_machine_writes_stop_when_all_disks_are_full() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        follower, leader = a_follower(cluster)
        await shrink_disk(sim, *cluster.names)
        async with cluster.client("c1", (cluster.client_url(leader),)) as client:
            with pytest.raises(TercetError, match="space exceeded"):
                for number in range(_DISK_BYTES // len(_VALUE)):
                    await call_machine(client, Files.write, (number, _VALUE), {})
                    await sim.sleep(0.1)
        assert is_full(cluster, follower)

    in_cluster(test, machines=(definition_of(Files),), wal_segment_bytes=_SEGMENT_BYTES)


@pytest.mark.costly
def test_open_view_is_revoked_before_it_fills_the_disk() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        await shrink_disk(sim)
        async with cluster.client("c1") as client:
            _, view = cluster.parts["n1"].committer.view()
            for _ in range(_DISK_BYTES // len(_VALUE)):
                await client.put(b"key", _VALUE)
                await compact(client)
                await sim.sleep(0.2)
        with pytest.raises(ViewRevoked):
            list(view.rows())
        assert not is_full(cluster)

    in_cluster(test, members=1, auto_defrag=False, wal_segment_bytes=_SEGMENT_BYTES)


@pytest.mark.costly
def test_snapshot_that_does_not_fit_leaves_free_space() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        follower, leader = a_follower(cluster)
        disk = sim.host(follower).disk
        cluster.shut_down(follower)
        await sim.sleep(2)
        async with cluster.client("c1", (cluster.client_url(leader),)) as client:
            for number in range(45):
                await client.put(b"key%02d" % number, _VALUE)
                await sim.sleep(0.1)
            await sim.sleep(2)
            assert cluster.needs_snapshot(follower)
            disk.capacity = disk.used() + 1_000_000
            cluster.start_one(follower)
            least_free_bytes = disk.space().free_bytes
            for _ in range(4000):
                await sim.sleep(0.001)
                least_free_bytes = min(least_free_bytes, disk.space().free_bytes)
            assert logged(sim, "failed to save a snapshot", follower)
            assert least_free_bytes > 50_000
            await client.put(b"key", b"value")
        disk.capacity = None
        await sim.sleep(20)  # includes the leader's pause
        assert cluster.replicas[follower].applied_index == cluster.replicas[leader].applied_index

    knobs = {"snapshot.chunk_bytes": 3_000, "snapshot.commit_chunks": 1}
    with override_knobs(knobs):
        in_cluster(test, snapshot_count=10, snapshot_catchup_entries=3, wal_segment_bytes=_SEGMENT_BYTES)


@pytest.mark.costly
def test_leader_pauses_between_snapshots_that_do_not_fit() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        follower, leader = a_follower(cluster)
        disk = sim.host(follower).disk
        cluster.shut_down(follower)
        await sim.sleep(2)
        async with cluster.client("c1", (cluster.client_url(leader),)) as client:
            for number in range(30):
                await client.put(b"key%02d" % (number % 10), _VALUE)
                await sim.sleep(0.1)
            await sim.sleep(2)
            assert cluster.needs_snapshot(follower)
            disk.capacity = disk.used() + 300_000
            cluster.start_one(follower)
            await sim.sleep(1)
            await compact(client)
        await sim.sleep(20)
        assert logged(sim, "failed to save a snapshot", follower)
        assert logged(sim, "finished defragment", leader)
        offers = sum(text.startswith("sending database snapshot") for _, _, text, _ in sim.host(leader).lines)
        assert offers <= 2

    knobs = {
        "snapshot.chunk_bytes": 3_000,
        "snapshot.commit_chunks": 1,
        "defrag.bytes_min": 100_000,
    }
    with override_knobs(knobs):
        in_cluster(test, snapshot_count=10, snapshot_catchup_entries=3, wal_segment_bytes=_SEGMENT_BYTES)


@pytest.mark.parametrize(("quota_bytes", "warns"), [(1_000_000, True), (500_000, False), (-1, False)])
def test_member_warns_at_startup_if_the_disk_is_too_small(quota_bytes: int, warns: bool) -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        assert not logged(sim, _TOO_SMALL)
        await shrink_disk(sim)
        await restart(sim, cluster)
        assert logged(sim, _TOO_SMALL) == warns

    in_cluster(test, members=1, quota_backend_bytes=quota_bytes, wal_segment_bytes=_SEGMENT_BYTES)
