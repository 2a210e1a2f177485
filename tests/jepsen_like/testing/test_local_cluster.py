"""The ``tercet_cluster`` fixture: real processes and fault injection for tests."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing

import pytest
import trio

import tercet
from tercet.jepsen_like.testing.local_cluster import SpareCluster

pytestmark = pytest.mark.costly


@pytest.fixture(scope="module")
def tercet_spare_cluster() -> Iterator[SpareCluster]:
    """Like the plugin's fixture, but its members do not use CPU time for the rest of the session."""
    with closing(SpareCluster()) as spare:
        yield spare


async def put(cluster: tercet.LocalCluster, excluded: str) -> int:
    """Write through every member except ``excluded``."""
    endpoints = [cluster.endpoint(member) for member in cluster.members if member != excluded]
    async with tercet.connect(*endpoints, timeout=60) as db:
        return await db.put("key", "value", idempotent=True)  # the member may have just lost its leader


async def test_cluster_serves_with_one_member_partitioned_paused_or_killed(
    tercet_cluster: tercet.LocalCluster,
) -> None:
    leader = tercet_cluster.leader
    with tercet_cluster.cut(leader):
        with trio.fail_after(90):
            while tercet_cluster.leader == leader:  # noqa: ASYNC110 - polls for the step-down
                await trio.sleep(0.1)
        await put(tercet_cluster, leader)
    with tercet_cluster.pause("n1"):
        await put(tercet_cluster, "n1")
    with tercet_cluster.crash("n2"):
        await put(tercet_cluster, "n2")


async def test_reused_cluster_is_empty_and_complete(tercet_cluster: tercet.LocalCluster) -> None:
    async with tercet.connect(tercet_cluster.endpoints, timeout=60) as db:
        assert not (await db.range(prefix=""))
    for member in tercet_cluster.members:
        assert tercet_cluster.endpoint(member) in tercet_cluster.endpoints


def test_unknown_member_name_is_rejected(tercet_cluster: tercet.LocalCluster) -> None:
    with pytest.raises(ValueError, match="unknown member 'n9'; choices: n1, n2, n3"):
        tercet_cluster.pause("n9")


def test_heal_reports_a_member_that_exited_unexpectedly() -> None:
    with tercet.LocalCluster(members=1) as cluster:
        process = cluster._processes.processes["n1"]
        process.terminate()
        process.wait()
        with pytest.raises(RuntimeError, match="n1 exited unexpectedly"):
            cluster.heal()
