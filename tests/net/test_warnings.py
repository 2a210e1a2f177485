"""Each incident is logged on the member that sees it, at a limited rate, and a healthy cluster is silent."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from tercet.core.errors import TercetError
from tercet.net.connections.dial import Dialer
from tercet.net.connections.http_client import http_request

from tests.support.e2e.processes import Cluster, wait_until
from tests.support.net.client.world import ClusterEnv, with_cluster
from tests.support.plugins.tiers import nightly

pytestmark = pytest.mark.costly

SECOND = 10**9


def with_leader(test: Callable[[ClusterEnv, str, list[str]], Awaitable[None]]) -> None:
    """Run ``test`` on three members, with the names of the leader and of the followers."""

    async def main(env: ClusterEnv) -> None:
        await env.sim.sleep(1)
        leader = env.cluster.leader()
        assert leader is not None
        for name in ("n1", "n2", "n3"):
            env.sim.host(name).lines.clear()
        await test(env, leader, [name for name in ("n1", "n2", "n3") if name != leader])

    with_cluster(main, members=3, options={"clock_check_time": 2.0})


def warnings(env: ClusterEnv, name: str, start: str = "") -> list[dict[str, Any]]:
    """Return the fields of a member's warnings that begin with ``start``."""
    lines = env.sim.host(name).lines
    return [dict(fields) for _, level, text, fields in lines if level == "warn" and text.startswith(start)]


async def read(env: ClusterEnv, name: str) -> None:
    async with env.cluster.client("app", (env.cluster.client_url(name),)) as client:
        with suppress(TercetError):
            await client.get(b"key")


async def probe(env: ClusterEnv, name: str, path: str) -> int:
    response = await http_request(Dialer(env.sim.world_for("app")), env.cluster.client_url(name), path)
    return response.status


def test_healthy_cluster_logs_no_warning() -> None:
    async def test(env: ClusterEnv, leader: str, followers: list[str]) -> None:
        for name in (leader, *followers):
            await read(env, name)
            assert await probe(env, name, "/health") == await probe(env, name, "/readyz") == 200
        await env.sim.sleep(3)
        async with env.connect() as db:
            leader_id = next(member.id for member in await db.members() if member.name == leader)
            assert [warnings(env, name) for name in (leader, *followers)] == [[], [], []]
            await env.sim.sleep(3)  # a removal needs connections that have lasted for 4 s
            with suppress(TercetError):
                await db.remove_member(leader_id)
        env.cluster.leave(leader)
        await env.sim.sleep(3)
        assert env.cluster.leader() in followers
        assert warnings(env, leader, "stepped down") == []

    with_leader(test)


def test_late_heartbeats_are_logged_only_by_the_leader() -> None:
    async def test(env: ClusterEnv, leader: str, followers: list[str]) -> None:
        for name in (leader, followers[0]):
            env.sim.host(name).stall(SECOND * 4 // 10)
        await env.sim.sleep(1)
        [warning] = warnings(env, leader, "leader failed to send out heartbeat on time")
        assert 0.3 <= float(warning["late_by"].removesuffix("s")) <= 0.4
        assert warnings(env, followers[0]) == []

    with_leader(test)


def test_slow_read_index_is_logged() -> None:
    async def test(env: ClusterEnv, leader: str, followers: list[str]) -> None:
        env.sim.network.links([followers[0]], [leader])[0].extra_latency = SECOND * 7 // 10
        for _ in range(3):
            await read(env, followers[0])
        assert len(warnings(env, followers[0], "waiting for ReadIndex response took too long")) == 1
        assert warnings(env, followers[0], "timed out waiting") == []

    with_leader(test)


def test_isolated_leader_logs_its_step_down_and_its_failed_reads_and_checks() -> None:
    async def test(env: ClusterEnv, leader: str, followers: list[str]) -> None:
        network = env.sim.network
        for link in network.links([leader], followers) + network.links(followers, [leader]):
            link.cut = 1
        await env.sim.sleep(3)
        await read(env, leader)
        await env.sim.sleep(3)
        assert len(warnings(env, leader, "stepped down to follower since quorum is not active")) == 1
        assert len(warnings(env, leader, "timed out waiting for read index response")) == 1
        for path in ("/health", "/readyz") * 2:
            assert await probe(env, leader, path) == 503
        health, readyz = warnings(env, leader, "health check failed")
        assert health == {"path": "/health", "reason": "RAFT NO LEADER"}
        assert readyz == {"path": "/readyz", "reason": "linearizable_read: etcdserver: request timed out"}

    with_leader(test)


@pytest.mark.parametrize("offset", [-5, nightly(5)])
def test_leader_logs_the_member_whose_clock_differs(offset: int) -> None:
    async def test(env: ClusterEnv, leader: str, followers: list[str]) -> None:
        wrong, distant = followers
        env.sim.host(wrong).clock.jump(offset * SECOND)
        # Its difference is within the limit, but not if the delay counts toward it.
        env.sim.host(distant).clock.jump(offset * SECOND // 7)
        direction = ([leader], [distant]) if offset > 0 else ([distant], [leader])
        env.sim.network.links(*direction)[0].extra_latency = SECOND * 8 // 10
        await env.sim.sleep(5)
        names = env.cluster.member_ids()
        lines = warnings(env, leader, "found high clock drift")
        assert {(names[int(line["peer"], 16)], line["offset_seconds"]) for line in lines} == {(wrong, offset)}

    with_leader(test)


@pytest.mark.parametrize(("mode", "is_logged"), [(0o700, False), (0o755, True)])
def test_data_directory_that_other_users_can_access_is_logged(
    mode: int, is_logged: bool, tmp_path: Path
) -> None:
    cluster = Cluster(tmp_path)
    [member] = cluster.members
    member.data_dir.mkdir()
    member.data_dir.chmod(mode)
    with cluster:
        wait_until("the member has logged its election", lambda: "raft state changed" in member.log)
    assert (f"chmod 700 {member.data_dir}" in member.log) == is_logged
