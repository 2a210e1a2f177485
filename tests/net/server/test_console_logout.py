"""A logout revokes one token on every member, and leaves the user's other tokens alone."""

from __future__ import annotations

import json
from typing import Any

from tercet.sim.cluster import Cluster
from tercet.sim.world.world import SimWorld

from tests.support.net.membership import leader_of
from tests.support.net.server.console_requests import call, enable_auth, log_in, request
from tests.support.simulated_cluster import in_cluster


async def log_in_twice(sim: SimWorld, name: str) -> list[str]:
    """Enable auth, and return the headers with two tokens of root."""
    await sim.sleep(2)  # the cluster then has its apply version
    await enable_auth(sim, name)
    return [await log_in(sim, name, "root") for _ in range(2)]


async def log_out(sim: SimWorld, name: str, token: str) -> Any:
    _, _, body = await request(sim, name, "POST", "/ui/logout", b"", token)
    return json.loads(body)


async def read_statuses(sim: SimWorld, name: str, tokens: list[str]) -> list[int]:
    """Return the HTTP status of a read of the member's own copy, for each token."""
    message = b'{"key": "aw==", "serializable": true}'
    return [(await request(sim, name, "POST", "/v3/kv/range", message, token))[0] for token in tokens]


def test_logout_waits_for_a_slow_member_and_keeps_the_auth_revision() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        leader = await leader_of(sim, cluster)
        serving, slow = (name for name in cluster.names if name != leader)
        tokens = await log_in_twice(sim, leader)
        assert await read_statuses(sim, slow, tokens) == [200, 200]
        revision = (await call(sim, leader, "auth/status"))["authRevision"]
        for link in sim.network.links([leader], [slow]):
            link.extra_latency = 200_000_000
        assert await log_out(sim, serving, tokens[0]) == {"is_revoked": True}
        for name in (slow, leader, serving):
            assert await read_statuses(sim, name, tokens) == [401, 200], name
        assert (await call(sim, leader, "auth/status"))["authRevision"] == revision

    in_cluster(test, enable_ui=True, bcrypt_cost=4)


def test_member_that_was_down_during_a_logout_rejects_the_token_after_its_replay() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        leader = await leader_of(sim, cluster)
        absent = next(name for name in cluster.names if name != leader)
        tokens = await log_in_twice(sim, leader)
        sim.kill(absent)
        assert await log_out(sim, leader, tokens[0]) == {"is_revoked": True}
        sim.restart(absent)
        await sim.sleep(5)
        await call(sim, absent, "auth/status")  # a linearizable read
        assert await read_statuses(sim, absent, tokens) == [401, 200]

    in_cluster(test, enable_ui=True, bcrypt_cost=4)


def test_member_that_misses_a_logout_rejects_the_token_after_a_snapshot() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        leader = await leader_of(sim, cluster)
        absent, other = (name for name in cluster.names if name != leader)
        tokens = await log_in_twice(sim, leader)
        assert await read_statuses(sim, absent, tokens) == [200, 200]
        links = sim.network.links([leader, other], [absent])
        for link in links:
            link.cut += 1
        assert await log_out(sim, leader, tokens[0]) == {"is_revoked": True}
        for _ in range(60):
            await request(sim, leader, "POST", "/v3/kv/put", b'{"key": "aw=="}', tokens[1])
        await sim.sleep(30)  # the connections time out, and lose the entries in their buffers
        for link in links:
            link.cut -= 1
        await sim.sleep(5)
        # A snapshot has no tokens, so the refusal of the second shows that one was installed.
        assert await read_statuses(sim, absent, tokens) == [401, 401]
        assert await read_statuses(sim, leader, tokens) == [401, 200]

    in_cluster(test, enable_ui=True, bcrypt_cost=4, snapshot_count=10, snapshot_catchup_entries=2)


def test_audit_log_has_the_user_of_a_logout_but_not_the_token() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        leader = await leader_of(sim, cluster)
        token, _ = await log_in_twice(sim, leader)
        await log_out(sim, leader, token)
        await sim.sleep(2)
        text = sim.world_for(leader).disk.read("/audit.log").decode()
        (line,) = (json.loads(line) for line in text.splitlines() if "/ui/logout" in line)
        assert (line["user"], line["result"]) == ("root", "OK")
        assert token.split()[-1] not in text

    in_cluster(test, enable_ui=True, bcrypt_cost=4, audit_log="/audit.log")
