"""Tests of ``--auto-promote`` in simulated clusters."""

from __future__ import annotations

from collections.abc import Sequence

import pytest
import trio

from tercet.net.client.rpc.client import open_client
from tercet.sim.cluster import Cluster
from tercet.sim.faults.operator import LOGIN
from tercet.sim.world.link import Link
from tercet.sim.world.world import SimWorld

from tests.support.net.membership import (
    LOOSE,
    add,
    cut,
    enable_auth,
    leader_of,
    move_leader,
    promote,
    url,
    write,
)
from tests.support.plugins.tiers import nightly
from tests.support.simulated_cluster import in_cluster

pytestmark = pytest.mark.costly

#: In seconds, with the default timers.
PERIOD = 10
#: Seconds that suffice to notice a lost connection and to connect again.
SLACK = 8


async def join(cluster: Cluster, *names: str) -> None:
    """Add learners, and start them together with ``--auto-promote``."""
    async with cluster.client(f"adder-{names[0]}") as client:
        for name in names:
            await add(client, name, learner=True)
    members = (*cluster.names, *names)
    for name in names:
        cluster.options_of[name] = {"auto_promote": True}
        cluster.join(name, [member for member in members if member != name])


async def learners(sim: SimWorld, cluster: Cluster) -> list[str]:
    leader = cluster.replicas[await leader_of(sim, cluster)]
    return sorted(member.name for member in leader.members() if member.is_learner)


async def followers_of(sim: SimWorld, cluster: Cluster) -> list[str]:
    leader = await leader_of(sim, cluster)
    return [name for name in cluster.names if name != leader]


def reasons(sim: SimWorld, name: str) -> list[str]:
    """Return the reasons for which a learner has logged that it waits."""
    lines = sim.host(name).lines
    return [str(fields["reason"]) for _, _, text, fields in lines if text == "not promoting local member yet"]


def links_between(sim: SimWorld, name: str, others: Sequence[str]) -> list[Link]:
    return [*sim.network.links([name], others), *sim.network.links(others, [name])]


async def assert_promoted_after_a_whole_period(sim: SimWorld, cluster: Cluster) -> None:
    await sim.sleep(PERIOD - 2)
    assert await learners(sim, cluster) == ["n4"]
    await sim.sleep(2 + SLACK)
    assert await learners(sim, cluster) == []


@pytest.mark.parametrize("members", [nightly(1), 3])
def test_learner_is_promoted_after_the_period_without_credentials(members: int) -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        async with open_client(sim.world_for("c1"), cluster.endpoints, login=LOGIN) as client:
            await enable_auth(client)
            await sim.sleep(6)  # for the strict reconfiguration check
            await add(client, "n4", learner=True)
        cluster.options_of["n4"] = {"auto_promote": True}
        cluster.join("n4", cluster.names)
        await sim.sleep(PERIOD)
        assert await learners(sim, cluster) == ["n4"]
        await sim.sleep(2)
        assert await learners(sim, cluster) == []

    in_cluster(test, members=members, strict_reconfig_check=True, bcrypt_cost=4)


@pytest.mark.parametrize("blocked_count", [1, nightly(2)])
def test_learner_waits_for_the_live_voters_that_it_cannot_reach(blocked_count: int) -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        blocked = (await followers_of(sim, cluster))[:blocked_count]
        await join(cluster, "n4")
        cut(sim, "n4", blocked)
        await sim.sleep(2 * PERIOD + SLACK)
        assert await learners(sim, cluster) == ["n4"]
        assert [name for name in cluster.names if f"{name} (" in reasons(sim, "n4")[-1]] == blocked
        assert len(reasons(sim, "n4")) <= 3
        cut(sim, "n4", blocked, -1)
        await assert_promoted_after_a_whole_period(sim, cluster)

    in_cluster(test, **LOOSE)


def test_reverse_connections_count() -> None:
    """In a StatefulSet, a pod has no DNS record before it is a voter."""

    async def test(sim: SimWorld, cluster: Cluster) -> None:
        await join(cluster, "n4")
        sim.host("n4").record = ""
        await assert_promoted_after_a_whole_period(sim, cluster)
        assert any("using a connection that it has dialed" in text for _, _, text, _ in sim.host("n1").lines)

    in_cluster(test, **LOOSE)


def test_voter_that_only_a_follower_reaches_is_live() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        leader = await leader_of(sim, cluster)
        remote = (await followers_of(sim, cluster))[0]
        await join(cluster, "n4")
        cut(sim, remote, [leader, "n4"])
        await sim.sleep(2 * PERIOD + SLACK)
        assert await learners(sim, cluster) == ["n4"]

    in_cluster(test, **LOOSE)


def test_learner_that_is_cut_off_does_not_take_the_voters_for_down() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        await join(cluster, "n4")
        await sim.sleep(3)
        cut(sim, "n4", ["n1", "n2", "n3"])
        await sim.sleep(PERIOD + SLACK)
        _, _, _, fields = [line for line in sim.host("n4").lines if "local member" in line[2]][-1]
        assert all(f"{name} (" in str(fields["reason"]) for name in ("n1", "n2", "n3"))

    in_cluster(test, **LOOSE)


@pytest.mark.parametrize("fault", ["reset", nightly("stall")])
def test_flapping_link_restarts_the_period(fault: str) -> None:
    """A reset is over before the next poll, and a stall before the connection times out."""

    async def test(sim: SimWorld, cluster: Cluster) -> None:
        follower = (await followers_of(sim, cluster))[0]
        await join(cluster, "n4")
        for _ in range(4):
            await sim.sleep(6)
            if fault == "reset":
                sim.network.reset_between(sim.host("n4"), sim.host(follower))
                continue
            for link in links_between(sim, "n4", [follower]):
                link.clogged += 1
            await sim.sleep(1.5)
            for link in links_between(sim, "n4", [follower]):
                link.release()
        assert f"{follower} (" in reasons(sim, "n4")[-1]
        await assert_promoted_after_a_whole_period(sim, cluster)

    in_cluster(test, **LOOSE)


def test_learner_that_falls_behind_again_restarts_the_period() -> None:
    """The learner's disk hangs, while it still has more than 90% of the log."""

    async def test(sim: SimWorld, cluster: Cluster) -> None:
        async with cluster.client("c1") as client:
            await write(client, [], count=40)
            await join(cluster, "n4")
            await sim.sleep(PERIOD - 2)
            sim.host("n4").disk.sync_latency_ns = 4 * 10**9
            await client.put(b"k", b"v")
            await sim.sleep(3)
            assert "behind the voters" in reasons(sim, "n4")[-1]
            sim.host("n4").disk.sync_latency_ns = 10**6
            await assert_promoted_after_a_whole_period(sim, cluster)

    in_cluster(test, **LOOSE)


def test_learner_is_promoted_while_a_voter_stays_down() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        await join(cluster, "n4")
        await sim.sleep(5)
        sim.kill(await leader_of(sim, cluster))
        await assert_promoted_after_a_whole_period(sim, cluster)
        async with cluster.client("c1", (url("n4"),)) as client:
            await client.put(b"k", b"v")

    in_cluster(test, **LOOSE)


def test_leader_changes_and_writes_do_not_restart_the_period() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        async with cluster.client("c1") as client, trio.open_nursery() as nursery:
            nursery.start_soon(write, client, [], 10_000, 0.2)
            await join(cluster, "n4")
            for name in ("n1", "n2", "n3"):
                await sim.sleep(3)
                await move_leader(sim, cluster, name)
            await sim.sleep(3)
            assert await learners(sim, cluster) == []
            nursery.cancel_scope.cancel()

    in_cluster(test, **LOOSE)


def test_period_and_timeouts_follow_the_timers_on_slow_links() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        await join(cluster, "n4")
        await sim.sleep(1)
        for link in links_between(sim, "n4", ["n1", "n2", "n3"]):
            link.extra_latency = 600_000_000
        await sim.sleep(3 * PERIOD - 2)
        assert await learners(sim, cluster) == ["n4"]
        await sim.sleep(SLACK)
        assert await learners(sim, cluster) == []

    in_cluster(test, heartbeat_interval_ms=300, election_timeout_ms=3000, **LOOSE)


@pytest.mark.parametrize("are_connected", [True, False])
def test_second_of_two_learners_needs_a_connection_to_the_first(are_connected: bool) -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        voters = cluster.names
        await join(cluster, "n4", "n5")
        if not are_connected:
            cut(sim, "n4", ["n5"])
        await sim.sleep(PERIOD - 1)
        for name in voters:  # so that both requests arrive before the first promotion commits
            sim.host(name).disk.sync_latency_ns = 700_000_000
        await sim.sleep(5)
        assert len(await learners(sim, cluster)) == 1
        await sim.sleep(PERIOD + SLACK)
        assert len(await learners(sim, cluster)) == (0 if are_connected else 1)

    in_cluster(test, max_learners=2, **LOOSE)


def test_member_promote_does_not_check_the_connections() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        leader = await leader_of(sim, cluster)
        followers = await followers_of(sim, cluster)
        await join(cluster, "n4")
        cut(sim, "n4", followers)
        await sim.sleep(SLACK)
        async with cluster.client("c1", (url(leader),)) as client:
            await promote(client, "n4")
        await sim.sleep(2)
        assert any(text == "ready to serve client requests" for _, _, text, _ in sim.host("n4").lines)

    in_cluster(test, **LOOSE)
