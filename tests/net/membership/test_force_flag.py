"""``--force-new-cluster`` takes effect once, when it is added to the settings."""

from __future__ import annotations

from functools import partial
from itertools import count

import pytest

from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.config.data_directory import DataDirectory
from tercet.net.server.http.health import HealthChecks
from tercet.net.startup.restore import RestoreOptions, restore
from tercet.net.world import World
from tercet.sim.cluster import Cluster
from tercet.sim.world.world import SimWorld

from tests.support.net.startup.disasters import (
    SETTLE_SECONDS,
    disconnect,
    get,
    in_unchecked_cluster,
    member_names,
    put,
    reboot,
    take_failure,
    warnings_of,
)

REGROWN = ("n1", "n4", "n5")
pytestmark = pytest.mark.costly


async def lose_quorum_and_add_flag(sim: SimWorld, cluster: Cluster) -> None:
    await put(cluster, "n1", b"old")
    for name in cluster.names:
        sim.crash(name)
    cluster.reconfigure("n1", force_new_cluster=True)


async def force_and_regrow(sim: SimWorld, cluster: Cluster) -> None:
    """Recover n1 with the flag, and add n4 and n5, which have the flag too."""
    await lose_quorum_and_add_flag(sim, cluster)
    await reboot(sim, "n1")
    for position, name in enumerate(REGROWN[1:], start=1):
        async with cluster.client("client", (cluster.client_url("n1"),)) as client:
            await client.add_member([cluster.peer_url(name)])
        cluster.options_of[name] = {"force_new_cluster": True}
        cluster.join(name, REGROWN[:position])
        await sim.sleep(3.0)


def test_leftover_flag_has_no_effect_on_any_member_although_no_peer_responds() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        await force_and_regrow(sim, cluster)
        await put(cluster, "n4", b"new")
        heals = [disconnect(sim, "n1", ("n4", "n5")), disconnect(sim, "n4", ("n5",))]
        await reboot(sim, *REGROWN)
        for heal in heals:
            heal()
        await sim.sleep(SETTLE_SECONDS)
        for name in REGROWN:
            assert member_names(cluster, name) == list(REGROWN)
            assert await get(cluster, name) == b"new"
            assert "tercetutl recover" not in warnings_of(sim, name, "--force-new-cluster has no effect")[-1]

    in_unchecked_cluster(test)


def test_flag_recovers_from_a_second_disaster_after_a_start_without_it() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        await force_and_regrow(sim, cluster)
        await put(cluster, "n4", b"new")
        sim.crash("n1")
        sim.crash("n5")
        cluster.reconfigure("n4", force_new_cluster=False)
        await reboot(sim, "n4")
        assert await get(cluster, "n4") is None
        cluster.reconfigure("n4", force_new_cluster=True)
        await reboot(sim, "n4")
        assert await get(cluster, "n4") == b"new"

    in_unchecked_cluster(test)


def test_new_flag_has_no_effect_if_the_other_members_boot_soon_afterward() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        await lose_quorum_and_add_flag(sim, cluster)
        sim.restart("n1")
        await sim.sleep(2.0)
        await reboot(sim, "n2", "n3")
        assert "still has a quorum" in warnings_of(sim, "n1", "has no effect")[0]
        # The member has stored that decision, so it does not force once the others are down.
        sim.crash("n2")
        sim.crash("n3")
        await reboot(sim, "n1")
        assert member_names(cluster, "n1") == ["n1", "n2", "n3"]

    in_unchecked_cluster(test)


def test_ignored_flag_is_reported_only_while_the_member_has_no_quorum(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("tercet.net.common.warning_limiter.INTERVAL_SECONDS", 0.0)

    async def test(sim: SimWorld, cluster: Cluster) -> None:
        def error_count() -> int:
            errors = [message for _, level, message, _ in sim.host("n1").lines if level == "error"]
            return errors.count("this member has no quorum, and has ignored --force-new-cluster")

        cluster.reconfigure("n1", force_new_cluster=True)
        await reboot(sim, "n1")
        await sim.sleep(SETTLE_SECONDS)
        assert error_count() == 0

        sim.crash("n2")
        await reboot(sim, "n1")
        await sim.sleep(SETTLE_SECONDS)
        assert error_count() >= 2
        world = sim.world_for("n1")
        checks = HealthChecks(cluster.replicas["n1"], None, cluster.members["n1"].notices)
        health = partial(checks.health, world, serializable=False, exclude=())
        assert (await health()).startswith("RAFT NO LEADER; --force-new-cluster was ignored")
        assert "--force-new-cluster was ignored" in await checks.run(world, "readyz", "linearizable_read")

        await reboot(sim, "n2")
        earlier_count = error_count()
        await sim.sleep(SETTLE_SECONDS)
        assert error_count() == earlier_count
        assert await health() == ""

    in_unchecked_cluster(test, members=2)


def test_members_restored_from_a_snapshot_stay_one_cluster_despite_the_flag() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        await put(cluster, "n1", b"saved")
        snapshot = b""
        async with cluster.client("client", (cluster.client_url("n1"),)) as client:
            call = (await client.connection()).start("/etcdserverpb.Maintenance/Snapshot", client.metadata)
            call.send(b"", end=True)
            while (message := await call.receive()) is not None:
                snapshot += rpc.SnapshotResponse.FromString(message).blob

        async def restore_member(name: str, world: World) -> None:
            config = cluster.config(name)
            options = RestoreOptions(
                name=name,
                data_dir=config.data_dir,
                initial_cluster=config.initial_cluster,
                initial_advertise_peer_urls=config.initial_advertise_peer_urls,
            )
            world.disk.write_atomic("/backup.db", snapshot)
            await restore(world, "/backup.db", options)

        for name in cluster.names:
            sim.crash(name)
            sim.host(name).disk.wipe()
            await sim.start(name, partial(restore_member, name)).done.wait()
            cluster.reconfigure(name, force_new_cluster=True)
        await sim.sleep(1.0)  # a program's blocking writes run ahead of virtual time
        await reboot(sim, *cluster.names)
        await put(cluster, "n1", b"new")
        assert await get(cluster, "n2") == b"new"

    in_unchecked_cluster(test)


def test_power_cut_at_any_disk_operation_of_the_forced_start_neither_skips_nor_repeats_it() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        await lose_quorum_and_add_flag(sim, cluster)
        host = sim.host("n1")
        before = sim.host("copy").disk
        host.disk.copy_to(before, ("/data",))
        for operation in count(1):
            host.arm("disk", operation)
            sim.restart("n1")
            await sim.sleep(7.5)
            if sim.running("n1"):
                break
            sim.restart("n1")
            await sim.sleep(9.0)
            assert await get(cluster, "n1") == b"old", operation
            assert DataDirectory(sim.world_for("n1"), "/data").identity().has_used_force_flag, operation
            sim.crash("n1")
            host.disk.wipe()
            before.copy_to(host.disk, ("/data",))
        assert warnings_of(sim, "n1", "forced a new single-member cluster")
        assert operation > 20

    in_unchecked_cluster(test)


@pytest.mark.parametrize("was_used", [False, True])
def test_flag_at_another_address_never_joins_the_original_cluster(was_used: bool) -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        await put(cluster, "n1", b"original")
        if was_used:
            cluster.reconfigure("n1", force_new_cluster=True)
            await reboot(sim, "n1")
        cluster.move("n1")
        cluster.reconfigure("n1", force_new_cluster=True)
        await reboot(sim, "n1")
        if was_used:
            assert "force-once" in str(take_failure(sim, "n1"))
            sim.environment["TERCET_DISABLE_SAFEGUARDS"] = "force-once"
            await reboot(sim, "n1")
        await put(cluster, "n1", b"scratch")
        assert await get(cluster, "n2") == b"original"

    in_unchecked_cluster(test)


def test_members_that_get_the_flag_together_see_each_other_and_ignore_it() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        for name in cluster.names:
            cluster.reconfigure(name, force_new_cluster=True)
        await reboot(sim, *cluster.names)
        assert all(member_names(cluster, name) == ["n1", "n2", "n3"] for name in cluster.names)

    in_unchecked_cluster(test)
