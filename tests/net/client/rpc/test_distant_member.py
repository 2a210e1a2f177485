"""A client that is far from its member does not mistake the long round trip for silence."""

from __future__ import annotations

import pytest

from tests.support.net.client.world import ClusterEnv, with_cluster


def set_round_trip(env: ClusterEnv, seconds: float) -> None:
    hosts = ("app", "n1")
    for link in env.sim.network.links(hosts, hosts):
        link.extra_latency = round(seconds / 2 * 1e9)


@pytest.mark.parametrize(("round_trip", "ttl"), [(0.8, 5), (1.5, 5), (3.0, 10)])
def test_lease_is_kept_if_a_renewal_takes_a_large_part_of_its_ttl(round_trip: float, ttl: int) -> None:
    async def test(env: ClusterEnv) -> None:
        set_round_trip(env, round_trip)
        async with env.connect(timeout=30) as db:
            await db.status()
            async with db.lease(ttl):
                await env.sim.sleep(4 * ttl)

    with_cluster(test)


def test_read_succeeds_if_the_round_trip_takes_most_of_the_timeout() -> None:
    async def test(env: ClusterEnv) -> None:
        set_round_trip(env, 3.0)
        async with env.connect(timeout=5) as db:
            await db._client.connection()
            assert await db.get("key") is None

    with_cluster(test)


def test_watch_stays_on_a_retired_connection() -> None:
    async def test(env: ClusterEnv) -> None:
        set_round_trip(env, 3.0)
        async with env.connect(timeout=30) as db, db._client.watch(b"key") as watch:
            db._client.rotate()
            await db.put("key", "value")
            await watch.receive()
            assert watch.reconnects == 0

    with_cluster(test)
