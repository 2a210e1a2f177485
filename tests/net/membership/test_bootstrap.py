"""The files that a member writes at its first start, and their effect on later starts."""

from __future__ import annotations

from contextlib import ExitStack
from dataclasses import replace

import pytest

from tercet.net.config.data_directory import DataDirectory
from tercet.net.config.member_config import MemberConfig
from tercet.net.member import run_member
from tercet.net.membership.bootstrap import BootstrapError, plan_first_start
from tercet.net.startup.recovery import recover
from tercet.net.world import World
from tercet.sim.cluster import Cluster
from tercet.sim.world.world import SimWorld

from tests.support.net.startup.disasters import get, in_unchecked_cluster, put, reboot
from tests.support.simulated_host import run_in_world

pytestmark = pytest.mark.costly


def test_joined_member_starts_with_a_token_that_it_has_not_seen() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        await put(cluster, "n1", b"value")
        async with cluster.client("client", (cluster.client_url("n1"),)) as client:
            await client.add_member([cluster.peer_url("n2")])
        cluster.join("n2", ("n1",))
        await sim.sleep(3.0)
        cluster.reconfigure("n2", initial_cluster_state="new", initial_cluster_token="production")
        await reboot(sim, "n2")
        assert await get(cluster, "n2") == b"value"

    in_unchecked_cluster(test, members=1)


def test_power_cut_during_the_first_start_never_leaves_a_wal_without_snap_db() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        host = sim.host("n1")
        cuts_with_wal = 0
        for operation in range(1, 36):
            sim.crash("n1")
            host.disk.wipe()
            host.arm("disk", operation)
            sim.restart("n1")
            await sim.sleep(1.0)
            if any(path.endswith(".wal") for path in host.disk.files):
                cuts_with_wal += 1
                assert "/data/member/snap/db" in host.disk.files, operation
        assert cuts_with_wal

    in_unchecked_cluster(test, members=1)


def test_restart_does_not_take_the_placeholder_for_a_database_of_etcd() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        await reboot(sim, "n1")
        assert sim.world_for("n1").disk.list("/data/member/snap") == ["db"]

    in_unchecked_cluster(test, members=1)


@pytest.mark.parametrize(
    "config",
    [MemberConfig(discovery="http://service/token"), MemberConfig(discovery_endpoints=("service:2379",))],
)
def test_discovery_token_is_not_stored_as_the_cluster_token(config: MemberConfig) -> None:
    async def test(world: World) -> None:
        with ExitStack() as resources:
            start = await plan_first_start(world, MemberConfig(data_dir="/data"))
            await recover(world, replace(config, data_dir="/data"), start, resources)
        assert DataDirectory(world, "/data").identity().token is None

    run_in_world(test)


def test_member_does_not_start_on_a_copy_of_the_placeholder() -> None:
    async def test(world: World) -> None:
        DataDirectory(world, "/data").write_placeholder()
        assert (
            not DataDirectory(world, "/data").inspect().has_only_placeholder
        )  # as after a crash of the first start
        world.disk.make_dirs("/copy/member/snap")
        world.disk.write_atomic("/copy/member/snap/db", world.disk.read("/data/member/snap/db"))
        with pytest.raises(BootstrapError, match="holds no data"):
            await run_member(world, MemberConfig(data_dir="/copy"))

    run_in_world(test)
