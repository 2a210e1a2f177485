"""A member that has learned from its peers that it must not run keeps refusing without their help."""

from __future__ import annotations

from functools import partial

import pytest

from tercet.core.errors import InconsistentData
from tercet.net.membership.bootstrap import AlreadyStarted
from tercet.net.membership.recovery_hints import recovery_steps
from tercet.net.world import World
from tercet.sim.cluster import Cluster
from tercet.sim.world.world import SimWorld

from tests.support.net.startup.disasters import (
    SETTLE_SECONDS,
    get,
    in_unchecked_cluster,
    put,
    reboot,
    take_failure,
)
from tests.support.plugins.tiers import costly_except


def roles(cluster: Cluster) -> tuple[str, str, str]:
    """Return the leader and the two followers."""
    leader = cluster.leader()
    assert leader is not None
    first, second = (name for name in cluster.names if name != leader)
    return leader, first, second


@pytest.mark.parametrize("force_new_cluster", costly_except([False, True], [True]))
@pytest.mark.parametrize(
    ("has_old_copy", "diagnosis"), [(True, InconsistentData), (False, AlreadyStarted)], ids=["old", "empty"]
)
def test_member_that_has_lost_an_acknowledged_write_never_votes_again(
    has_old_copy: bool, diagnosis: type[Exception], force_new_cluster: bool
) -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        leader, victim, lagging = roles(cluster)
        await put(cluster, leader, b"old")
        await sim.sleep(1.0)
        old_copy = sim.host("copy").disk
        sim.host(victim).disk.copy_to(old_copy, ("/data",))
        sim.crash(lagging)
        await put(cluster, leader, b"acknowledged")
        sim.crash(victim)
        sim.host(victim).disk.wipe()
        if has_old_copy:
            old_copy.copy_to(sim.host(victim).disk, ("/data",))
        sim.restart(victim)
        await sim.sleep(3.0)
        assert isinstance(take_failure(sim, victim), diagnosis)

        # The two members that lack the write would form a quorum, and no peer can repeat the diagnosis.
        sim.crash(leader)
        cluster.reconfigure(victim, force_new_cluster=force_new_cluster)
        await reboot(sim, victim)
        error = take_failure(sim, victim)
        assert isinstance(error, diagnosis)
        await reboot(sim, lagging)
        assert await get(cluster, lagging) is None
        await reboot(sim, leader)
        assert await get(cluster, lagging) == b"acknowledged"

        sim.host(victim).disk.copy_to(sim.host("reader").disk, ("/data",))
        disk = sim.world_for("reader").disk
        steps = recovery_steps(error, disk, cluster.config(victim), lambda *words: " ".join(words), ())
        assert "member remove" in steps and "tercetutl recover" in steps
        assert ("only copy of acknowledged writes" in steps) == has_old_copy

    in_unchecked_cluster(test)


@pytest.mark.costly
def test_record_of_missing_data_ends_when_the_wal_is_back() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        await put(cluster, "n1", b"value")

        async def move(old: str, new: str, world: World) -> None:
            for name in ("backend", "wal"):
                world.disk.rename(f"{old}/{name}", f"{new}/{name}")
            world.disk.sync_dir(old)
            world.disk.sync_dir(new)

        member = sim.programs["n1"]
        sim.kill("n1")
        await sim.start("n1", partial(move, "/data/member", "/data")).done.wait()
        await sim.start("n1", member).done.wait()
        assert isinstance(take_failure(sim, "n1"), AlreadyStarted)
        await sim.start("n1", partial(move, "/data", "/data/member")).done.wait()
        sim.start("n1", member)
        await sim.sleep(SETTLE_SECONDS)
        assert await get(cluster, "n1") == b"value"

    in_unchecked_cluster(test)


@pytest.mark.costly
def test_record_of_missing_data_ends_when_the_member_is_added_again() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        leader, victim, other = roles(cluster)
        await put(cluster, leader, b"value")
        sim.crash(victim)
        sim.host(victim).disk.wipe()
        await reboot(sim, victim)
        assert isinstance(take_failure(sim, victim), AlreadyStarted)
        async with cluster.client("client", (cluster.client_url(leader),)) as client:
            await client.remove_member(cluster.replicas[victim].member_id)
            await client.add_member([cluster.peer_url(victim)])
        cluster.leave(victim)
        cluster.join(victim, (leader, other))
        await sim.sleep(3.0)
        assert await get(cluster, victim) == b"value"

    in_unchecked_cluster(test)


def test_members_that_a_recovery_has_removed_stop_without_an_election_until_that_is_undone() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        for name in cluster.names:
            sim.crash(name)
        cluster.reconfigure("n1", force_new_cluster=True)
        await reboot(sim, "n1")
        await reboot(sim, "n2", "n3")
        assert not sim.running("n2") and not sim.running("n3")
        assert not cluster.replicas["n2"].leader_changes and not cluster.replicas["n3"].leader_changes
        sim.crash("n1")
        await reboot(sim, "n2", "n3")
        assert not sim.running("n2") and not sim.running("n3")
        sim.environment["TERCET_DISABLE_SAFEGUARDS"] = "stored-successor"
        await reboot(sim, "n2", "n3")
        assert cluster.leader() in ("n2", "n3")

    in_unchecked_cluster(test)


def test_unknown_field_of_the_identity_prevents_the_start() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        sim.world_for("n1").disk.write_atomic("/data/member/identity", b'{"unknown": 1}')
        await sim.sleep(1.0)  # blocking writes run ahead of virtual time
        await reboot(sim, "n1")
        assert "member/identity" in str(take_failure(sim, "n1"))

    in_unchecked_cluster(test, members=1)
