"""The console refuses foreign pages, records what root downloads, and shows a user only readable classes."""

from __future__ import annotations

import json
from base64 import b64encode
from typing import Any

import trio

import tercet
from tercet.net.server.console.handler import ENDPOINTS
from tercet.sim.cluster import Cluster
from tercet.sim.world.world import SimWorld

from tests.support.net.client.remote import Script, Worker
from tests.support.net.membership import leader_of
from tests.support.net.server.console_requests import call, enable_auth, log_in, request
from tests.support.net.server.http_harness import Client
from tests.support.simulated_cluster import in_cluster


def test_console_is_absent_unless_it_is_enabled() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        leader = await leader_of(sim, cluster)
        for method, path in [("GET", "/ui"), *ENDPOINTS]:
            status, _, _ = await request(sim, leader, method, path, b"")
            assert status == 404, path

    in_cluster(test, members=1)


def test_endpoints_refuse_a_request_that_a_foreign_page_could_send() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        leader = await leader_of(sim, cluster)
        connection = await sim.world_for("laptop").net.connect(leader, 2379)
        client = Client(connection)
        for method, path in ENDPOINTS:
            await client.send(method, path, b"")  # without the console's header
            status, _, _ = await client.response()
            assert status == 403, path
        connection.close()

    in_cluster(test, members=1, enable_ui=True)


def test_audit_log_has_downloads_of_the_trace_and_refused_transfers() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        leader = await leader_of(sim, cluster)
        added = await call(sim, leader, "cluster/member/add", peerURLs=["http://n2:2380"], isLearner=True)
        await enable_auth(sim, leader)
        token = await log_in(sim, leader, "root")
        await request(sim, leader, "GET", "/ui/raft/trace", b"", token)
        for target in (b"%x" % int(added["member"]["ID"]), b"1", b"no number"):
            _, _, body = await request(sim, leader, "POST", "/ui/lead", target, token)
            assert b"bad leader transferee" in body
        await sim.sleep(2)
        lines = sim.world_for(leader).disk.read("/audit.log").decode().splitlines()
        for path, count in (("/ui/raft/trace", 1), ("/ui/lead", 3)):
            assert [json.loads(line)["user"] for line in lines if path in line] == ["root"] * count

    in_cluster(test, members=1, enable_ui=True, bcrypt_cost=4, audit_log="/audit.log")


async def add_reader(sim: SimWorld, member: str, role: str, start: str, end: str = "") -> None:
    await call(sim, member, "auth/role/add", name=role)
    permission = {"key": b64encode(start.encode()).decode(), "range_end": b64encode(end.encode()).decode()}
    await call(sim, member, "auth/role/grant", name=role, perm=permission)


def test_user_sees_the_keys_and_calls_of_only_the_classes_that_it_may_read_whole() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        leader = await leader_of(sim, cluster)
        await add_reader(sim, leader, "whole", "tercet/serve/Worker/", "tercet/serve/Worker0")
        await add_reader(sim, leader, "part", "tercet/serve/Worker/", "tercet/serve/Worker/x")
        await enable_auth(sim, leader, whole="whole", part="part")

        async def program(_: object) -> None:
            async with (
                tercet.connect(*cluster.endpoints, user="root", password="secret") as db,
                trio.open_nursery() as nursery,
            ):
                await db.put("tercet/serve/Worker/without a lease/0000000000000001-1", "key ghost")
                async with db.serve(Worker(), "w"), db.serve(Script(trio.sleep_forever), "s"):
                    nursery.start_soon(db.at("s").call, Script.run)
                    await trio.sleep_forever()

        async def read(user: str, method: str, path: str, body: str = "") -> Any:
            token = await log_in(sim, leader, user)
            _, _, response = await request(sim, leader, method, path, body.encode(), token)
            return json.loads(response)

        sim.start("app", program)
        await sim.sleep(2)
        for user, keys in (("root", ["s", "w"]), ("whole", ["w"]), ("part", [])):
            served = await read(user, "GET", "/ui/served?page=1")
            assert [key["key"] for key in served["keys"]] == keys
            assert len(served["classes"]) == len(keys)
        [owner] = (await read("root", "GET", "/ui/served?page=1"))["processes"]
        [process] = (await read("root", "POST", "/ui/open-calls", owner["endpoint"]))["processes"]
        assert (process["name"], len(process["methods"])) == (owner["name"], 1)
        for user in ("whole", "part"):
            [process] = (await read(user, "POST", "/ui/open-calls", owner["endpoint"]))["processes"]
            assert (process["name"], process["methods"]) == ("", [])
            assert (await read(user, "POST", "/ui/open-calls"))["processes"] == []

    in_cluster(test, members=1, enable_ui=True, bcrypt_cost=4)
