"""The client changes the membership, and follows it with ``auto_sync_interval``."""

from __future__ import annotations

import pytest

import tercet
from tercet.net.client.rpc.client import open_client
from tercet.net.tls.settings import ClientTls
from tercet.net.world import World

from tests.support.net.client.world import ClusterEnv, with_cluster
from tests.support.simulated_host import run_in_world

LOOSE = {"strict_reconfig_check": False}


async def replace_n1_with_n2(env: ClusterEnv, db: tercet.Client, pause: float) -> None:
    """Replace the only member. Wait ``pause`` seconds while both are voters."""
    [old] = await db.members()
    new = await db.add_member("http://n2:2380", learner=True)
    assert new == tercet.Member(new.id, "", ("http://n2:2380",), (), is_learner=True)
    with pytest.raises(tercet.Rejected, match="in sync with leader"):
        await db.promote_member(new.id)
    env.cluster.join("n2", ["n1"])
    await env.sim.sleep(2)
    await db.promote_member(new.id)
    await env.sim.sleep(pause)
    await db.remove_member(old.id)
    env.cluster.leave("n1")
    await env.sim.sleep(4)
    assert not env.sim.running("n1")


@pytest.mark.costly
def test_only_a_client_with_auto_sync_outlives_all_configured_members() -> None:
    async def test(env: ClusterEnv) -> None:
        async with env.connect() as admin, env.connect(auto_sync_interval=1) as db, db.watch("a") as watch:
            await replace_n1_with_n2(env, admin, pause=1.5)
            await db.put("a", "1")
            assert (await anext(watch)).value == "1"
            assert db._client.endpoints == ("http://n2:2379",)
            with pytest.raises(tercet.Unreachable):
                await admin.get("a")

    with_cluster(test, options=LOOSE)


def test_client_learns_the_remaining_members_from_its_own_removal() -> None:
    async def test(env: ClusterEnv) -> None:
        async with env.connect(auto_sync_interval=3600) as db:
            await replace_n1_with_n2(env, db, pause=0)
            assert [member.name for member in await db.members()] == ["n2"]

    with_cluster(test, options=LOOSE)


def test_client_returns_to_a_configured_endpoint_if_no_known_member_responds() -> None:
    async def test(env: ClusterEnv) -> None:
        async with env.connect() as admin, tercet.connect("n1:2379,n2:2379", auto_sync_interval=10) as db:
            await env.sim.sleep(1)
            assert db._client.endpoints == ("http://n1:2379",)
            await replace_n1_with_n2(env, admin, pause=0)
            await env.sim.sleep(10)
            await db.put("a", "1")

    with_cluster(test, options=LOOSE)


def test_failover_after_a_sync_skips_the_member_that_has_failed() -> None:
    async def test(env: ClusterEnv) -> None:
        for name in env.cluster.names:
            async with tercet.connect(f"{name}:2379", auto_sync_interval=3600) as db:
                await env.sim.sleep(0.5)
                members = {(await db.status()).header.member_id}
                for _ in range(2):
                    db._client.rotate()
                    members.add((await db.status()).header.member_id)
                assert len(members) == 3

    with_cluster(test, members=3)


@pytest.mark.parametrize(
    ("configured", "tls", "expected"),
    [("https://a:1", None, "https://b:2"), ("a:1", ClientTls(), "https://b:2"), ("a:1", None, "http://b:1")],
)
def test_sync_keeps_the_choice_of_tls_and_skips_learners(
    configured: str, tls: ClientTls | None, expected: str
) -> None:
    voter = tercet.Member(1, "b", (), ("http://b:1", "https://b:2", "http://[:x"), is_learner=False)
    learner = tercet.Member(2, "c", (), ("http://c:1", "https://c:2"), is_learner=True)

    async def main(world: World) -> None:
        client = open_client(world, [configured], tls=tls)
        client.connector.use_endpoints_of([learner])
        assert client.endpoints == (configured,)
        client.connector.use_endpoints_of([voter, learner])
        assert client.endpoints == (expected,)

    run_in_world(main)


def test_auto_sync_interval_must_be_positive() -> None:
    with pytest.raises(ValueError, match="auto_sync_interval must be > 0"):
        tercet.connect(auto_sync_interval=0)
