"""The console's permission checks that need other callers, or other timing, than the table of access has."""

from __future__ import annotations

import json

import trio

from tercet.sim.cluster import Cluster
from tercet.sim.world.world import SimWorld

from tests.support.net.membership import leader_of
from tests.support.net.server.console_requests import call, enable_auth, log_in, request
from tests.support.simulated_cluster import in_cluster


def test_only_root_is_offered_to_revoke_a_lease_without_keys() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        leader = await leader_of(sim, cluster)
        await call(sim, leader, "lease/grant", ID=1, TTL=600)
        await call(sim, leader, "auth/role/add", name="all")
        permission = {"permType": "READWRITE", "key": "AA==", "range_end": "AA=="}
        await call(sim, leader, "auth/role/grant", name="all", perm=permission)
        await enable_auth(sim, leader, ann="all")
        for user in ("root", "ann"):
            authorization = await log_in(sim, leader, user)
            _, _, body = await request(sim, leader, "GET", "/ui/leases?limit=9", b"", authorization)
            [lease] = json.loads(body)["leases"]
            assert lease.get("is_revocable", False) == (user == "root")

    in_cluster(test, members=1, enable_ui=True, bcrypt_cost=4)


def test_response_is_withheld_if_the_permission_is_lost_while_it_is_collected() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        async def revoke_role() -> None:
            await sim.sleep(0.1)
            message = b'{"name": "ann", "role": "root"}'
            await request(sim, leader, "POST", "/v3/auth/user/revoke", message, authorization)

        leader = await leader_of(sim, cluster)
        await enable_auth(sim, leader, ann="root")
        authorization = await log_in(sim, leader, "ann")
        sim.pause(next(name for name in cluster.names if name != leader))  # the trace waits for it
        async with trio.open_nursery() as nursery:
            nursery.start_soon(revoke_role)
            status, _, _ = await request(sim, leader, "GET", "/ui/raft/trace", b"", authorization)
        assert status == 403

    in_cluster(test, enable_ui=True, bcrypt_cost=4)
