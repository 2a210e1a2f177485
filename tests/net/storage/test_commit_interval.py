"""A quiet member commits its backend once a second, unless something waits for the commit."""

from __future__ import annotations

import pytest

from tercet.net.member import DRAIN_TIMEOUTS, SAVE_SECONDS
from tercet.net.storage.committer import COMMIT_SECONDS, QUIET_COMMIT_SECONDS
from tercet.sim.checkers.convergence import ConvergenceChecker
from tercet.sim.cluster import Cluster
from tercet.sim.world.world import SimWorld

from tests.support.simulated_cluster import in_cluster


@pytest.mark.costly
@pytest.mark.parametrize(
    ("value_bytes", "snapshot_count", "commits_min", "commits_max"),
    [(100, 10_000, 2, 4), (300_000, 10_000, 20, 40), (100, 20, 20, 40)],
    ids=["small values", "large values", "short log"],
)
def test_commits_for_20_puts_per_second(
    value_bytes: int, snapshot_count: int, commits_min: int, commits_max: int
) -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        committer = cluster.parts["n1"].committer
        commits: list[int] = []
        async with cluster.client("c1") as client:
            await sim.sleep(2)
            committer.on_commit.append(lambda: commits.append(committer.meta.index))
            for _ in range(60):
                await client.put(b"key", bytes(value_bytes))
                await sim.sleep(0.05)
        assert commits_min <= len(commits) <= commits_max
        await sim.sleep(QUIET_COMMIT_SECONDS + 2 * COMMIT_SECONDS)
        assert committer.unsaved_bytes() == 0

    in_cluster(test, members=1, snapshot_count=snapshot_count)


def test_awaited_entry_is_committed_at_the_usual_interval() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        parts = cluster.parts["n1"]
        async with cluster.client("c1") as client:
            await sim.sleep(2)
            await client.put(b"key", b"value")
            started = sim.now
            await parts.committer.wait_saved(parts.replica.applied_index)
            assert sim.now - started < 2 * COMMIT_SECONDS

    in_cluster(test, members=1, snapshot_count=10_000)


@pytest.mark.costly
def test_members_whose_commits_are_out_of_phase_converge() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        checker = ConvergenceChecker(cluster)
        async with cluster.client("c1") as client:
            for number in range(20):
                await client.put(b"key", b"value")
                await sim.sleep(0.15)
                if number == 3:
                    await cluster.parts["n2"].committer.wait_saved(cluster.replicas["n2"].applied_index)
            violations = []
            for _ in range(20):
                await client.put(b"key", b"value")
                for _ in range(3):
                    await sim.sleep(0.05)
                    violations.append(checker.violation())
        assert None in violations

    in_cluster(test, members=3, snapshot_count=10_000)


@pytest.mark.parametrize("members", [1, 3])
def test_graceful_shutdown_commits_the_last_writes(members: int) -> None:
    """``tercetutl`` reads only the backend of a stopped member."""

    async def test(sim: SimWorld, cluster: Cluster) -> None:
        await sim.sleep(2)
        leader = cluster.leader()
        assert leader is not None
        committer = cluster.parts[leader].committer
        async with cluster.client("c1") as client:
            await client.put(b"key", b"value")
        revision = cluster.replicas[leader].machine.revision
        assert committer.meta.revision < revision
        cluster.shut_down(leader)
        await sim.sleep(0.5)
        assert not sim.running(leader)
        assert committer.meta.revision == revision

    in_cluster(test, members=members, snapshot_count=10_000)


def test_graceful_shutdown_does_not_wait_for_a_long_defragmentation() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        await sim.sleep(2)
        async with cluster.client("c1") as client, cluster.parts["n1"].committer._busy:
            await client.put(b"key", b"value")
            cluster.shut_down("n1")
            await sim.sleep(SAVE_SECONDS + DRAIN_TIMEOUTS * cluster.config("n1").peer_timeout + 0.1)
            assert not sim.running("n1")

    in_cluster(test, members=1, snapshot_count=10_000)
