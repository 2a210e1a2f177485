"""Tests for the console's endpoints in simulated clusters."""

from __future__ import annotations

import base64
import json
from typing import Any

import pytest

from tercet.core.raft.types import Role
from tercet.core.trace import Conditions, Note, Step, read_trace
from tercet.net.server.console.handler import ENDPOINTS
from tercet.reports.player.live import live_view
from tercet.reports.trace.view import View
from tercet.sim.cluster import Cluster
from tercet.sim.world.world import SimWorld

from tests.support.net.membership import leader_of
from tests.support.net.server.console_requests import request
from tests.support.simulated_cluster import in_cluster


async def get(sim: SimWorld, name: str, path: str, *headers: str) -> tuple[int, dict[str, str], bytes]:
    return await request(sim, name, "GET", path, b"", *headers)


async def cluster_status(sim: SimWorld, name: str) -> dict[str, Any]:
    await sim.sleep(1)  # let the cached status expire
    status, _, body = await get(sim, name, "/ui/cluster")
    assert status == 200
    return dict(json.loads(body))


@pytest.mark.costly
def test_cluster_status_lists_all_members_and_marks_unreachable_ones() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        leader = await leader_of(sim, cluster)
        first, last = (name for name in cluster.names if name != leader)
        view = await cluster_status(sim, first)
        assert view["summary"] == "Healthy: 3 of 3 voters up; tolerates 1 failure."
        assert [member["name"] for member in view["members"]] == sorted(cluster.names)
        sim.kill(last)
        view = await cluster_status(sim, first)
        assert view["tolerated_failures"] == 0
        assert [member["name"] for member in view["members"] if member["state"] is None] == [last]
        sim.kill(leader)
        view = await cluster_status(sim, first)
        assert view["summary"].startswith("Quorum lost: 1 of 3 voters up")
        assert "tercetutl recover" in view["summary"]

    in_cluster(test, enable_ui=True)


@pytest.mark.costly
def test_cluster_status_of_a_follower_without_the_leader_blames_that_follower() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        leader = await leader_of(sim, cluster)
        follower = next(name for name in cluster.names if name != leader)
        for link in sim.network.links([leader], [follower]):
            link.cut += 1
        await sim.sleep(4)
        view = await cluster_status(sim, follower)
        members = view["members"]
        assert [member["name"] for member in members if member["state"] is None] == [leader]
        assert [member["name"] for member in members if member["problem"]] == [follower]
        assert view["tolerated_failures"] == 0

    in_cluster(test, enable_ui=True)


@pytest.mark.costly
def test_read_status_is_current_only_with_a_quorum() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        leader = await leader_of(sim, cluster)
        _, _, body = await get(sim, leader, "/ui/status")
        assert json.loads(body)["is_current"]
        for name in cluster.names:
            if name != leader:
                sim.kill(name)
        for _ in ("before the leader steps down", "afterward"):
            _, _, body = await get(sim, leader, "/ui/status")
            assert not json.loads(body)["is_current"]
            await sim.sleep(10)

    in_cluster(test, enable_ui=True)


def test_lease_summary_contains_only_what_the_user_may_read() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        name = await leader_of(sim, cluster)

        async def call(path: str, **fields: Any) -> Any:
            status, _, body = await request(sim, name, "POST", f"/v3/{path}", json.dumps(fields).encode())
            assert status == 200
            return json.loads(body)

        def encoded(key: str) -> str:
            return base64.b64encode(key.encode()).decode()

        for lease, key in ((1, "app/lock/1"), (2, "secret/lock/2")):
            await call("lease/grant", ID=lease, TTL=600)
            await call("kv/put", key=encoded(key), lease=lease)
        for user in ("root", "app"):
            await call("auth/user/add", name=user, password="secret")
            await call("auth/role/add", name=user)
            await call("auth/user/grant", user=user, role=user)
        await call("auth/role/grant", name="app", perm={"key": encoded("app/"), "range_end": encoded("app0")})
        _, _, body = await get(sim, name, "/ui/leases?limit=10")
        assert json.loads(body)["lease_count"] == 2
        await call("auth/enable")
        login = await call("auth/authenticate", name="app", password="secret")
        authorization = f"Authorization: {login['token']}"
        _, _, body = await get(sim, name, "/ui/leases?limit=10", authorization)
        assert json.loads(body) == {
            "leases": [{"id": "1", "key_count": 1, "first_key": encoded("app/lock/1")}],
            "lease_count": 1,
            "queues": [encoded("app/lock")],
            "queue_count": 1,
        }
        status, _, _ = await get(sim, name, "/ui/leases?limit=1001", authorization)
        assert status == 400
        for query, key in (("revision=1", b"!"), ("revision=x", b"YQ=="), ("", b"YQ==")):
            status, _, _ = await request(sim, name, "POST", f"/ui/deletion?{query}", key, authorization)
            assert status == 400, query

    in_cluster(test, enable_ui=True, bcrypt_cost=4)


@pytest.mark.costly
def test_live_trace_shows_the_election_and_the_unreachable_member() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        leader = await leader_of(sim, cluster)
        follower = next(name for name in cluster.names if name != leader)
        status, headers, _ = await get(sim, follower, "/ui/raft/trace")
        assert status == 200
        since = headers["x-tercet-mark"]
        sim.kill(leader)
        await leader_of(sim, cluster, leader)
        status, _, body = await get(sim, follower, f"/ui/raft/trace?since={since}")
        trace = read_trace(body)
        assert status == 200
        notes = [record for record in trace.records if isinstance(record, Note)]
        assert [note.text.format(*note.arguments) for note in notes] == [
            f"{leader} has no recorded steps from here",
            f"{leader} is unreachable, and may have failed earlier",
        ]
        assert notes[0].conditions == Conditions(down=(notes[0].node,))
        happened = [record for record in trace.records if isinstance(record, Step) and record.sequence]
        roles = [(record.node, record.effects.soft_state) for record in happened]
        assert len({node for node, state in roles if state is not None and state.role == Role.LEADER}) == 2
        assert len(live_view(trace).steps) == len(trace.records)

    in_cluster(test, enable_ui=True)


def most_leaders(view: View) -> int:
    """Return the largest number of members that the player draws as leaders in one step."""
    states: list[dict[str, Any]] = [{} for _ in view.nodes]
    most = 0
    for step in view.steps:
        for member in step.downs:
            states[member]["up"] = False
        states[step.node].update(step.change)
        leaders = [state for state in states if state.get("up") and state.get("role") == Role.LEADER]
        most = max(most, len(leaders))
    return most


@pytest.mark.costly
@pytest.mark.parametrize("restarts", [False, True])
def test_live_trace_does_not_show_a_killed_leader_during_the_next_election(restarts: bool) -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        leader = await leader_of(sim, cluster)
        follower = next(name for name in cluster.names if name != leader)
        await get(sim, follower, "/ui/raft/trace")
        sim.kill(leader)
        await leader_of(sim, cluster, leader)
        if restarts:
            sim.restart(leader)
        await sim.sleep(5)
        _, _, body = await get(sim, follower, "/ui/raft/trace")
        view = live_view(read_trace(body))
        assert most_leaders(view) == 1
        titles = [step.title for step in view.steps]
        assert ("the recording resumes here, possibly after a restart" in titles) == restarts

    in_cluster(test, enable_ui=True)


def test_with_auth_every_endpoint_rejects_anonymous_callers_and_a_user_sees_the_members() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        name = await leader_of(sim, cluster)

        async def auth(path: str, **fields: str) -> Any:
            status, _, body = await request(
                sim, name, "POST", f"/v3/auth/{path}", json.dumps(fields).encode()
            )
            assert status == 200
            return json.loads(body)

        for user in ("root", "alice"):
            await auth("user/add", name=user, password="secret")
        await auth("user/grant", user="root", role="root")
        await auth("enable")
        for method, path in ENDPOINTS:
            status, _, body = await request(sim, name, method, path, b"")
            assert (status, json.loads(body)["message"]) == (400, "etcdserver: user name is empty"), path
        token = (await auth("authenticate", name="alice", password="secret"))["token"]
        status, _, body = await get(sim, name, "/ui/cluster", f"Authorization: {token}")
        assert (status, len(json.loads(body)["members"])) == (200, 3)

    in_cluster(test, enable_ui=True, bcrypt_cost=4)
