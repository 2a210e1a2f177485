"""Two histories with the same IDs, as members, clients and the health rule see them."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial

import pytest

import tercet
from tercet.core.command import Command
from tercet.net import member
from tercet.net.common.cluster_health import State, assess
from tercet.net.config.member_config import MemberConfig
from tercet.net.membership.publish import publish
from tercet.net.replica.replica import Replica
from tercet.net.startup.restore import RestoreOptions, restore
from tercet.net.world import World
from tercet.sim.cluster import Cluster
from tercet.sim.world.world import SimWorld

from tests.support.net.client.interruptions import save_snapshot
from tests.support.net.startup.disasters import (
    SETTLE_SECONDS,
    disconnect,
    get,
    in_unchecked_cluster,
    put,
    reboot,
    take_failure,
    warnings_of,
)

pytestmark = pytest.mark.costly


def on_client_host(test: Callable[[SimWorld, Cluster], Awaitable[None]], members: int = 3) -> None:
    """Run ``test`` as a simulated program, as ``tercet.connect`` requires."""

    async def main(sim: SimWorld, cluster: Cluster) -> None:
        await sim.start("client", lambda _: test(sim, cluster)).done.wait()

    in_unchecked_cluster(main, members)


async def force(sim: SimWorld, cluster: Cluster, name: str) -> None:
    cluster.reconfigure(name, force_new_cluster=True)
    await reboot(sim, name)


def start_elsewhere(
    sim: SimWorld, cluster: Cluster, name: str, snapshot: bytes = b"", data_dir: str = "/new"
) -> None:
    """Restart a member with the same flags in another directory, which is empty or restored."""
    config = replace(cluster.config(name), data_dir=data_dir)

    async def program(world: World) -> None:
        if snapshot:
            world.disk.write_atomic("/backup.db", snapshot)
            options = RestoreOptions(
                name=name,
                data_dir=data_dir,
                initial_cluster=config.initial_cluster,
                initial_advertise_peer_urls=config.initial_advertise_peer_urls,
            )
            await restore(world, "/backup.db", options)
        await member.run_member(world, config)

    cluster.stop_observing()
    sim.crash(name)
    sim.start(name, program)


def test_incarnation_needs_no_entry_of_its_own_and_outlasts_restarts() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        first = cluster.replicas["n1"].incarnation
        assert cluster.replicas["n1"].state.log.entry(first.index).data[0] == Command.MEMBER_ATTRIBUTES
        await reboot(sim, *cluster.names)
        assert {replica.incarnation for replica in cluster.replicas.values()} == {first}
        assert not warnings_of(sim, "n1", "incarnation") and not warnings_of(sim, "n1", "contradict")

    in_unchecked_cluster(test)


def test_no_write_precedes_the_incarnation(monkeypatch: pytest.MonkeyPatch) -> None:
    async def write_first(world: World, config: MemberConfig, replica: Replica, receiver: object) -> None:
        await replica.requests.propose_and_wait(Command.ALARM, b"")
        assert replica.machine.incarnation.id
        await publish(world, config, replica, receiver)

    async def test(sim: SimWorld, cluster: Cluster) -> None:
        replica = cluster.replicas["n1"]
        assert replica.state.log.entry(replica.incarnation.index).data[0] == Command.INCARNATION

    monkeypatch.setattr(member, "publish", write_first)
    in_unchecked_cluster(test)


def test_working_cluster_survives_a_recovery_at_a_stored_address() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        others = tuple(cluster.names[1:])
        heal = disconnect(sim, "n1", others)
        await force(sim, cluster, "n1")
        heal()
        await sim.sleep(SETTLE_SECONDS)
        await reboot(sim, next(name for name in others if cluster.replicas[name].is_leader))
        assert all(map(sim.running, cluster.names))
        await put(cluster, "n2", b"original")
        assert all(warnings_of(sim, name, "another incarnation") for name in cluster.names)
        reports = [services.health_monitor.reporter.own_report() for services in cluster.services.values()]
        health = assess(cluster.member_ids(), (), reports)
        assert health.state is State.SPLIT and not health.accepts_writes
        assert "(n1; n2, n3, n4, n5)" in health.summary
        for services in cluster.services.values():
            assert (await services.health_monitor.health()).state is State.SPLIT
        sim.kill("n1")
        await sim.sleep(16)
        assert (await cluster.services["n2"].health_monitor.health()).state is State.DEGRADED

    in_unchecked_cluster(test, members=5)


def test_member_joins_a_recovered_cluster_through_its_earlier_log_and_is_recovered_too() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        await put(cluster, "n1", b"value")
        await force(sim, cluster, "n1")
        async with cluster.client("client") as client:
            await client.add_member(["http://n2:2380"])
        cluster.join("n2", ["n1"])
        await sim.sleep(5)
        assert await get(cluster, "n2") == b"value"
        assert "could bootstrap a second cluster" in warnings_of(sim, "n1", "contradict")[0]
        joined = cluster.replicas["n2"].incarnation
        sim.crash("n1")
        await force(sim, cluster, "n2")
        assert cluster.replicas["n2"].incarnation.ancestors == (*joined.ancestors, joined.id)

    in_unchecked_cluster(test, members=1)


def test_second_bootstrap_reaches_neither_the_survivor_nor_its_client() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        async with tercet.connect(*cluster.endpoints) as db:
            await db.put("key", "first")
            await sim.sleep(1)
            sim.crash("n1")
            for name in ("n2", "n3"):
                start_elsewhere(sim, cluster, name)
            await sim.sleep(5)
            await put(cluster, "n2", b"second")
            with pytest.raises(tercet.ClusterMismatch, match="incarnation"):
                await db.get("key")
            await reboot(sim, "n1")
            assert await db.get("key", serializable=True) == "first"
            assert "twice" in warnings_of(sim, "n1", "another incarnation")[0]

    on_client_host(test)


def test_only_members_of_one_restore_form_a_cluster() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        snapshots = []
        async with tercet.connect("n1:2379") as db:
            for value in ("older", "newer"):
                await db.put("key", value)
                snapshots.append(await save_snapshot(db))
        older, newer = snapshots
        for name, snapshot in (("n1", older), ("n2", newer), ("n3", newer)):
            start_elsewhere(sim, cluster, name, snapshot)
        await sim.sleep(5)
        assert [await get(cluster, name) for name in cluster.names] == [None, b"newer", b"newer"]
        assert "same snapshot" in warnings_of(sim, "n1", "another incarnation")[0]

        heal = disconnect(sim, "n3", ("n1", "n2"))
        for name in ("n1", "n2"):
            start_elsewhere(sim, cluster, name, newer, "/again")
        await sim.sleep(5)
        heal()
        await sim.sleep(SETTLE_SECONDS)
        assert [await get(cluster, name) for name in cluster.names] == [b"newer", b"newer", None]

    on_client_host(test)


def test_client_follows_a_recovery_only_without_a_leader_and_never_returns() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        async with tercet.connect("n2:2379,n1:2379,n3:2379", timeout=20) as db, db.watch("a") as changes:
            with pytest.raises(tercet.LeaseLost):
                async with db.lease(ttl=600):
                    await db.put("key", "before")
                    await sim.sleep(1)
                    disconnect(sim, "n1", ("n2", "n3"))
                    await force(sim, cluster, "n1")
                    await put(cluster, "n2", b"original")
                    for _ in cluster.names:
                        db._client.rotate()
                        assert await db.get("key") == "original"
                    sim.kill("n2")
                    await sim.sleep(60)
            assert not sim.running("n2")
            assert await db.get("key") == "before"
            with pytest.raises(tercet.ClusterRestored, match="another incarnation"):
                await anext(changes)
            sim.kill("n1")
            await reboot(sim, "n2")
            with pytest.raises(tercet.ClusterMismatch):
                await db.get("key")

    on_client_host(test)


def test_members_find_each_other_at_their_configured_addresses() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        await put(cluster, "n1", b"value")
        for name in cluster.names:
            cluster.move(name)
        for name in cluster.names:
            cluster.reconfigure(name)
        await reboot(sim, *cluster.names)
        assert await get(cluster, "n1") == b"value"
        assert f"--peer-urls={cluster.peer_url('n2')}" in str(warnings_of(sim, "n1", "contradict"))

    in_unchecked_cluster(test)


def test_longer_list_gets_a_warning_and_bootstraps_no_second_cluster() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        cluster.stop_observing()
        urls = {name: (f"http://{name}:2380",) for name in ("n1", "n2", "n3")}
        for name in ("n1", "n2"):
            config = replace(
                cluster.config("n1"), name=name, initial_cluster=urls, initial_advertise_peer_urls=urls[name]
            )
            sim.kill(name)
            sim.start(name, partial(member.run_member, config=config))
            await sim.sleep(3)
        assert "lists n2, which is not a member" in str(warnings_of(sim, "n1", "contradict"))
        assert "member add n2" in str(take_failure(sim, "n2"))

    in_unchecked_cluster(test, members=1)


def test_rebuild_in_place_with_a_new_token_waits_for_the_old_members() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        await put(cluster, "n1", b"old")
        cluster.stop_observing()
        for name in cluster.names:
            config = replace(cluster.config(name), data_dir="/new", initial_cluster_token="new")
            sim.kill(name)
            sim.start(name, partial(member.run_member, config=config))
            await sim.sleep(5)
        assert "http://n3:2380" in str(warnings_of(sim, "n2", "waiting for the previous cluster"))
        await put(cluster, "n1", b"new")
        assert await get(cluster, "n3") == b"new"

    in_unchecked_cluster(test)


def test_wiped_founder_rejects_requests_only_while_its_old_cluster_has_a_leader() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        for name, others in (("n2", ["n1"]), ("n3", ["n1", "n2"])):
            async with tercet.connect("n1:2379") as db:
                await db.add_member(f"http://{name}:2380")
            cluster.join(name, others)
            await sim.sleep(3)
        start_elsewhere(sim, cluster, "n1")
        await sim.sleep(5)
        await put(cluster, "n2", b"original")
        async with tercet.connect("n1:2379", timeout=1) as db:
            for request in (partial(db.put, "key", ""), partial(db.get, "key", serializable=True)):
                with pytest.raises(tercet.Unavailable, match="another cluster has this member's ID"):
                    await request()
            assert (await db.health()).state == "split"
            sim.environment["TERCET_DISABLE_SAFEGUARDS"] = "displaced-founder"
            await sim.sleep(16)
            await db.put("key", "unguarded")
            sim.environment.clear()
            sim.kill("n3")
            await sim.sleep(20)
            await db.put("key", "rebuilt")

    on_client_host(test, members=1)
