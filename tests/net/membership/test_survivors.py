"""The statements of a recovery, compared with the data that the cluster has afterward."""

from __future__ import annotations

from contextlib import ExitStack

import pytest

from tercet.core.members import MemberCommand, conditional_change
from tercet.net.client.connect import connect
from tercet.net.client.rpc.errors import RequestTimedOut
from tercet.net.connections.dial import Dialer
from tercet.net.membership.survivors import RecoveryRejected, open_survivors
from tercet.net.world import World
from tercet.sim.cluster import Cluster
from tercet.sim.world.world import SimWorld

from tests.support.net.startup.disasters import (
    SETTLE_SECONDS,
    get,
    in_unchecked_cluster,
    member_names,
    put,
    reboot,
    warnings_of,
)

pytestmark = pytest.mark.costly


async def recover(sim: SimWorld, cluster: Cluster, name: str) -> str:
    """Stop a member and recover it, as ``tercetutl recover`` does. Return the output."""
    output: list[str] = []

    async def command(world: World) -> None:
        with ExitStack() as resources:
            survey = await open_survivors(world, [cluster.config(name)], resources)
            await survey.ask_peers(world, Dialer(world), 1.0)
            output.extend(survey.table())
            try:
                survey.check()
            except RecoveryRejected as error:
                output.append(str(error))
            else:
                output.extend(survey.consequences())
                await survey.recover(world)

    sim.kill(name)
    sim.start(name, command)
    await sim.sleep(2.0)
    sim.crash(name)
    cluster.reconfigure(name)  # makes the member the host's program again
    return "\n".join(output)


def test_older_survivor_is_rejected_and_the_newest_keeps_the_revision_that_it_reports() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        leader = cluster.leader()
        assert leader is not None
        older, *lost = (name for name in cluster.names if name != leader)
        await put(cluster, leader, b"old")
        sim.crash(older)
        revision = await put(cluster, leader, b"new")
        for name in (leader, *lost):
            sim.crash(name)
        await reboot(sim, leader)
        assert f"{leader} has the newest data. Stop {leader}" in await recover(sim, cluster, older)

        await reboot(sim, older)
        output = await recover(sim, cluster, leader)
        assert f"{leader} has the newest data of the survivors: revision {revision}." in output
        assert output.count("not reached") == 3 and output.count("running") == 1
        await reboot(sim, leader)
        assert member_names(cluster, leader) == [leader]
        assert await get(cluster, leader) == b"new"
        assert await put(cluster, leader, b"next") == revision + 1
        assert not sim.running(older)

    in_unchecked_cluster(test, members=5)


def test_reported_revision_includes_the_entries_that_the_backend_lacks() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        revision = await put(cluster, "n1", b"value")
        assert cluster.parts["n1"].committer.meta.revision < revision
        for name in cluster.names:
            sim.crash(name)
        assert f"writes after revision {revision}." in await recover(sim, cluster, "n1")
        assert f"revision {revision}." in await recover(sim, cluster, "n1"), "it may be repeated"

    in_unchecked_cluster(test)


@pytest.mark.parametrize(("stopped", "reason"), [((), "has a leader"), (("n2",), "2 of 3 voters")])
def test_recovery_is_rejected_while_the_survivors_form_a_quorum(
    stopped: tuple[str, ...], reason: str
) -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        for name in ("n1", *stopped):
            sim.crash(name)
        await sim.sleep(5.0)
        output = await recover(sim, cluster, "n1")
        assert "the cluster still has a quorum" in output and reason in output
        await reboot(sim, "n1")
        assert member_names(cluster, "n1") == ["n1", "n2", "n3"]

    in_unchecked_cluster(test)


def test_log_and_client_error_point_to_the_recovery_only_without_a_quorum() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        leader = cluster.leader()
        assert leader is not None
        first, second = (name for name in cluster.names if name != leader)
        sim.kill(first)
        await sim.sleep(SETTLE_SECONDS)
        assert "tercetutl recover" not in warnings_of(sim, leader, "cannot reach peer")[-1]
        sim.kill(second)
        await sim.sleep(SETTLE_SECONDS)
        warning = warnings_of(sim, leader, "cannot reach peer")[-1]
        assert warning.index("start the other members") < warning.index("tercetutl recover")
        assert "only if a majority of the voters is permanently lost" in warning
        async with connect(cluster.client_url(leader), world=sim.world_for("client")) as db:
            with pytest.raises(RequestTimedOut, match="tercetutl recover"):
                await db.put("key", "value")

    in_unchecked_cluster(test)


def test_last_survivor_can_be_recovered_although_it_was_excluded() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        await put(cluster, "n2", b"value")
        sim.crash("n2")
        await sim.sleep(5.0)
        async with cluster.client("client", (cluster.client_url("n1"),)) as client:
            await client.remove_member(cluster.replicas["n2"].member_id)
        await reboot(sim, "n2")
        assert not sim.running("n2")
        output = await recover(sim, cluster, "n2")
        assert "still has a quorum" in output
        assert "n2 was removed" in output and "Start n2" not in output
        sim.crash("n1")
        sim.crash("n3")
        assert "Warning: a snapshot may be better" in await recover(sim, cluster, "n2")
        await reboot(sim, "n2")
        assert await get(cluster, "n2") == b"value"

    in_unchecked_cluster(test)


def test_recovery_removes_a_member_whose_earlier_removal_was_rejected() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        leader = cluster.leader()
        assert leader is not None
        for name in sorted(set(cluster.names) - {leader}):
            sim.crash(name)
        replica = cluster.replicas[leader]
        other = next(member for member in replica.members() if member.name != leader)
        removal = conditional_change(MemberCommand.REMOVE, other, b"an outdated digest")
        replica.requests.propose_change(MemberCommand.REMOVE, removal, lambda _: None)
        await sim.sleep(0.5)
        await recover(sim, cluster, leader)
        await reboot(sim, leader)
        assert [member.name for member in cluster.replicas[leader].members()] == [leader]

    in_unchecked_cluster(test)


def test_log_does_not_point_to_the_recovery_while_a_connected_majority_has_no_leader() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        sim.kill("n3")
        for name in ("n1", "n2"):
            cluster.reconfigure(name, election_timeout_ms=50_000)
        await reboot(sim, "n1", "n2")
        assert cluster.leader() is None
        assert warnings_of(sim, "n1", "cannot reach peer")
        assert "tercetutl recover" not in str(warnings_of(sim, "n1", ""))

    in_unchecked_cluster(test)
