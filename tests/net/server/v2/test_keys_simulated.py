"""The v2 API on a simulated cluster: replication, watches, expiry and malformed requests."""

from __future__ import annotations

import weakref
from collections.abc import Callable
from itertools import product
from typing import TypeVar

import pytest
import trio

from tercet.core.errors import OutcomeUnknown
from tercet.core.rpc_errors import DatabaseFull
from tercet.core.v2.tree import Tree
from tercet.jepsen_like.workloads.clients.v2 import V2Client, V2Reply
from tercet.net.world import Connection
from tercet.sim.cluster import Cluster
from tercet.sim.world.compute import SimCompute
from tercet.sim.world.world import SimWorld

from tests.support.plugins.tiers import nightly
from tests.support.simulated_cluster import in_cluster

T = TypeVar("T")


def client(sim: SimWorld, member: str) -> V2Client:
    return V2Client(sim.world_for("client"), member)


@pytest.mark.costly
def test_write_is_readable_on_other_members() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        async with client(sim, "n1") as one, client(sim, "n3") as other:
            written = await one.request("PUT", "/a/b", value="1 + 1 = ü")
            assert (written.status, written.body["action"]) == (201, "set")
            read = await other.request("GET", "/a", quorum="true")
            assert read.index == written.index
            assert [node["value"] for node in read.node["nodes"]] == ["1 + 1 = ü"]

    in_cluster(test, enable_v2=True)


@pytest.mark.costly
def test_watcher_on_other_member_sees_writes_and_expiry() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        events: list[V2Reply] = []

        async def watch() -> None:
            async with client(sim, "n2") as watcher:
                await watcher.begin("GET", "/", wait="true", stream="true", recursive="true")
                while len(events) < 3:
                    reply = await watcher.next()
                    assert reply is not None
                    events.append(reply)

        async with trio.open_nursery() as nursery, client(sim, "n1") as one:
            nursery.start_soon(watch)
            await sim.sleep(1)
            before = sim.engine.now
            await one.request("PUT", "/_hidden", value="x")
            await one.request("PUT", "/a", value="x", ttl=3)
            await one.request("PUT", "/b", value="x")
        assert [(reply.body["action"], reply.node["key"]) for reply in events] == [
            ("set", "/a"), ("set", "/b"), ("expire", "/a"),
        ]  # fmt: skip
        assert 3.0 <= (sim.engine.now - before) / 1e9 < 3.5

    in_cluster(test, enable_v2=True)


@pytest.mark.costly
def test_offloaded_listing_equals_inline_listing(monkeypatch: pytest.MonkeyPatch) -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        async with client(sim, "n1") as one:
            await sim.sleep(3)  # until all members have published their names
            for number in range(12):
                await one.request("PUT", f"/d{number % 3}/{number}", value="x", ttl=99 + number)
            requests = product(("/", "/d1", "/d1/4", "/none"), ("true", "false"), ("true", "false"))
            for path, recursive, in_order in requests:
                fields = {"recursive": recursive, "sorted": in_order, "quorum": "true"}
                found = [await one.request("GET", path, **fields)]
                monkeypatch.setattr("tercet.net.server.v2.keys.LONG_NODES", 1)
                found.append(await one.request("GET", path, **fields))
                monkeypatch.undo()
                assert found[0] == found[1]

    in_cluster(test, members=1, enable_v2=True)


@pytest.mark.costly
def test_concurrent_large_listings_hold_one_tree_copy(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    copies: list[weakref.ref[Tree]] = []
    alive: list[int] = []
    copy = Tree.copy

    def counted(tree: Tree) -> Tree:
        made = copy(tree)
        copies.append(weakref.ref(made))
        alive.append(sum(one() is not None for one in copies))
        return made

    async def slowly(_: SimCompute, function: Callable[[], T]) -> T:
        await trio.sleep(0.1)
        return function()

    async def list_directory(sim: SimWorld) -> None:
        async with client(sim, "n1") as one:
            assert len((await one.request("GET", "/d")).node["nodes"]) == 3

    async def test(sim: SimWorld, cluster: Cluster) -> None:
        async with client(sim, "n1") as one:
            for number in range(3):
                await one.request("PUT", f"/d/{number}", value="x")
        async with trio.open_nursery() as nursery:
            for _ in range(9):
                nursery.start_soon(list_directory, sim)

    monkeypatch.setattr("tercet.net.server.v2.keys.LONG_NODES", 1)
    monkeypatch.setattr(Tree, "copy", counted)
    monkeypatch.setattr(SimCompute, "run", slowly)
    in_cluster(test, members=1, enable_v2=True)
    assert len(alive) == 9
    assert max(alive) == 1


@pytest.mark.costly
@pytest.mark.parametrize("seed", [1, nightly(2)])
def test_key_expires_on_time_after_leader_crash(seed: int) -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        leader = cluster.leader()
        assert leader is not None
        other = next(name for name in cluster.names if name != leader)
        async with client(sim, other) as one:
            await one.request("PUT", "/a", value="x", ttl=5)
            await sim.sleep(0.2)  # until all members learn of the commit, which starts their TTL timers
            sim.kill(leader)
            await sim.sleep(4.3)
            assert (await one.request("GET", "/a", quorum="true")).status == 200
            await sim.sleep(1)
            assert (await one.request("GET", "/a", quorum="true")).status == 404

    in_cluster(test, enable_v2=True, seed=seed)


async def put_raw(sim: SimWorld, target: str, head: str, body: str) -> int:
    """Send a raw PUT in one write; return the status, or 0 if there is no response."""
    connection = await sim.world_for("client").net.connect("n1", 2379)
    data = body.encode()
    lines = f"PUT {target} HTTP/1.1\r\nHost: n1\r\n{head}Content-Length: {len(data)}\r\n\r\n"
    await connection.send_all(lines.encode() + data)
    response = await connection.receive(65_536)
    connection.close()
    return int(response[9:12] or 0)


@pytest.mark.parametrize(
    "kind", ["application/x-www-form-urlencoded; charset=UTF-8", "Application/X-WWW-Form-Urlencoded"]
)
def test_form_content_type_variants_are_accepted(kind: str) -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        await put_raw(sim, "/v2/keys/a", f"Content-Type: {kind}\r\n", "value=x")
        async with client(sim, "n1") as one:
            assert (await one.request("GET", "/a")).node["value"] == "x"

    in_cluster(test, members=1, enable_v2=True)


def test_unescaped_utf8_in_url_is_preserved() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        assert await put_raw(sim, "/v2/keys/a?value=ü", "", "") == 201
        assert await put_raw(sim, "/v2/keys/größe?value=ü", "", "") == 201
        async with client(sim, "n1") as one:
            for key in ("/a", "/größe"):
                assert (await one.request("GET", key)).node["value"] == "ü"

    in_cluster(test, members=1, enable_v2=True)


@pytest.mark.costly
def test_last_of_concurrent_writes_determines_ttl() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        async def put(path: str, ttl: int) -> None:
            async with client(sim, "n1") as one:
                await one.request("PUT", path, value=str(ttl), ttl=ttl)

        paths = [f"/{number}" for number in range(8)]
        async with trio.open_nursery() as nursery:
            for path in paths:
                nursery.start_soon(put, path, 2)
                nursery.start_soon(put, path, 60)
        async with client(sim, "n1") as one:
            ends = {path: int((await one.request("GET", path)).node["value"]) for path in paths}
            assert set(ends.values()) == {2, 60}
            await sim.sleep(5)
            left = [path for path in paths if (await one.request("GET", path)).status == 200]
            assert left == [path for path in paths if ends[path] == 60]

    in_cluster(test, enable_v2=True)


JSON = "Content-Type: application/json\r\n"


@pytest.mark.costly
def test_user_change_without_leader_fails_without_crash() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        for name in ("n2", "n3"):
            sim.kill(name)
        assert await put_raw(sim, "/v2/auth/users/a", JSON, '{"user":"a","password":"b"}') == 500

    in_cluster(test, enable_v2=True)


def test_deeply_nested_json_is_rejected_without_crash() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        body = '{"x":' + "[" * 5000 + "]" * 5000 + "}"
        for path in ("auth/users/a", "auth/roles/a", "members/1"):
            assert await put_raw(sim, f"/v2/{path}", JSON, body) == 400

    in_cluster(test, members=1, enable_v2=True)


def test_non_text_credentials_are_rejected_without_crash() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        assert await put_raw(sim, "/v2/auth/users/root", JSON, '{"user":"root","password":"b"}') == 201
        assert await put_raw(sim, "/v2/auth/enable", "", "") == 200
        assert await put_raw(sim, "/v2/keys/a", "Authorization: Basic \xfc\r\n", "") == 401

    in_cluster(test, members=1, enable_v2=True)


@pytest.mark.nightly
def test_keys_expire_when_their_paths_exceed_request_limit() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        async with client(sim, "n1") as one:
            for number in range(30):
                await one.request("PUT", f"/{number:0200}", value="x", ttl=5)
        for name in cluster.names:
            sim.kill(name)
        await sim.sleep(10)
        cluster.start()
        while cluster.leader() is None:
            await sim.sleep(0.05)
        await sim.sleep(5)
        async with client(sim, "n1") as one:
            assert "nodes" not in (await one.request("GET", "/", quorum="true")).node

    in_cluster(test, enable_v2=True, max_request_bytes=2000)


async def _exchange(connection: Connection, line: str, headers: str = "", body: str = "") -> str:
    """Send one request and return the response, starting at its status code."""
    head = f"{line} HTTP/1.1\r\nHost: x\r\n{headers}Content-Length: {len(body)}\r\n\r\n"
    await connection.send_all((head + body).encode())
    return (await connection.receive(65536)).decode().removeprefix("HTTP/1.1 ")


@pytest.mark.costly
def test_repeated_get_never_returns_stale_cached_response() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        async with client(sim, "n1") as other:
            read = await sim.world_for("client").net.connect("n1", 2379)
            for value in ("1", "2", "a&b", ""):
                await other.request("PUT", "/a", value=value)
                for _ in range(2):
                    found = await _exchange(read, "GET /v2/keys/a")
                    assert found.startswith("200") and f'"value":"{value}"'.replace("&", "\\u0026") in found
            await other.request("DELETE", "/a")
            assert (await _exchange(read, "GET /v2/keys/a")).startswith("404")
            await other.request("PUT", "/a", value="x", ttl=9)
            assert '"ttl":9' in await _exchange(read, "GET /v2/keys/a")
            await sim.sleep(3)
            assert '"ttl":6' in await _exchange(read, "GET /v2/keys/a")
            read.close()

    in_cluster(test, enable_v2=True)


def test_enabling_auth_rejects_existing_anonymous_connection() -> None:
    root = "Authorization: Basic cm9vdDpy\r\n"
    nothing = '{"role":"guest","revoke":{"kv":{"read":["/*"],"write":["/*"]}}}'

    async def test(sim: SimWorld, cluster: Cluster) -> None:
        guest = await sim.world_for("client").net.connect("n1", 2379)
        form = "Content-Type: application/x-www-form-urlencoded\r\n"
        requests = (("PUT /v2/keys/a", form, "value=1"), ("GET /v2/keys/a", "", ""))
        for line, headers, body in requests * 2:
            assert (await _exchange(guest, line, headers, body))[0] == "2"
        user = await _exchange(guest, "PUT /v2/auth/users/root", "", '{"user":"root","password":"r"}')
        assert user.startswith("201")
        assert (await _exchange(guest, "PUT /v2/auth/enable")).startswith("200")
        assert (await _exchange(guest, "PUT /v2/auth/roles/guest", root, nothing)).startswith("200")
        for line, headers, body in requests:
            assert (await _exchange(guest, line, headers, body)).startswith("401")
        guest.close()

    in_cluster(test, enable_v2=True)


def test_writes_stop_below_the_quota_without_an_alarm() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        async with client(sim, "n1") as one:
            with pytest.raises(OutcomeUnknown, match=r"status 500: .*database space exceeded") as raised:
                for number in range(15):
                    assert (await one.request("PUT", f"/k{number}", value="x" * 20_000)).status == 201
            assert isinstance(raised.value.__cause__, DatabaseFull)
            assert (await one.request("DELETE", "/k0")).status == 200
        async with cluster.client("v3") as other:
            await other.put(b"k", b"v")

    in_cluster(test, members=1, enable_v2=True, quota_backend_bytes=256 << 10)


@pytest.mark.parametrize("members", [1, nightly(3)])
@pytest.mark.parametrize("login", [None, ("reader", "p")], ids=["guest", "user"])
@pytest.mark.parametrize("stream", ["true", "false"])
@pytest.mark.parametrize("is_idle", [False, True])
def test_watch_ends_when_its_client_loses_the_permission(
    login: tuple[str, str] | None, stream: str, is_idle: bool, members: int
) -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        world, rule = sim.world_for("client"), '{"kv": {"read": ["/*"]}}'
        root = V2Client(world, "n1", login=("root", "p"))
        watcher = V2Client(world, cluster.names[-1], login=login)

        async def change(method: str, path: str, body: str = "") -> None:
            assert (await root.request_path(method, f"/v2/auth/{path}", body))[0] in (200, 201)

        async with root, watcher:
            await change("PUT", "users/root", '{"user": "root", "password": "p"}')
            await change("PUT", "roles/read", f'{{"role": "read", "permissions": {rule}}}')
            await change("PUT", "users/reader", '{"user": "reader", "password": "p", "roles": ["read"]}')
            if login:
                await change("PUT", "enable")
            await sim.sleep(1)
            await watcher.begin("GET", "/a", wait="true", stream=stream)
            await sim.sleep(1)
            if login:
                await change("DELETE", "users/reader")
            else:
                await change("PUT", "enable")
                await change("PUT", "roles/guest", f'{{"role": "guest", "revoke": {rule}}}')
            if not is_idle:
                await root.request("PUT", "/a", value="later")
            with world.clock.timeout(5) as scope:
                assert await watcher.next() is None
            assert not scope.cancelled_caught

    in_cluster(test, members=members, enable_v2=True)
