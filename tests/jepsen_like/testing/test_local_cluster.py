"""``tercet_cluster``: real processes for tests, and what a test may do to them."""

from __future__ import annotations

import pytest
import trio

import tercet


async def put(cluster: tercet.LocalCluster, away: str) -> int:
    """Write through the members that are not ``away``."""
    near = [cluster.endpoint(member) for member in cluster.members if member != away]
    async with tercet.connect(*near, timeout=60) as db:
        return await db.put("key", "value", idempotent=True)  # the member asked may have just lost its leader


async def test_it_serves_while_one_member_is_cut_off_paused_or_dead(
    tercet_cluster: tercet.LocalCluster,
) -> None:
    leader = tercet_cluster.leader
    with tercet_cluster.cut(leader):
        while tercet_cluster.leader == leader:  # noqa: ASYNC110 - until it notices
            await trio.sleep(0.1)
        await put(tercet_cluster, leader)
    with tercet_cluster.pause("n1"):
        await put(tercet_cluster, "n1")
    with tercet_cluster.crash("n2"):
        await put(tercet_cluster, "n2")


async def test_the_next_test_finds_no_keys_and_all_members(tercet_cluster: tercet.LocalCluster) -> None:
    async with tercet.connect(tercet_cluster.endpoints, timeout=60) as db:
        assert not (await db.range(prefix=""))
    for member in tercet_cluster.members:
        assert tercet_cluster.endpoint(member) in tercet_cluster.endpoints


def test_a_member_that_does_not_exist_is_named(tercet_cluster: tercet.LocalCluster) -> None:
    with pytest.raises(ValueError, match="no member is called 'n9'; there are: n1, n2, n3"):
        tercet_cluster.pause("n9")


def test_a_member_that_ended_by_itself_is_not_overlooked() -> None:
    with tercet.LocalCluster(members=1) as cluster:
        process = cluster._fleet._processes["n1"]
        process.terminate()
        process.wait()
        with pytest.raises(RuntimeError, match="n1 has ended by itself"):
            cluster.heal()
