"""The console passes on a process's report only if the process has a user."""

from __future__ import annotations

import json

import trio

from tercet.core.remote.packets import REPORT, MethodCalls, Report, packet
from tercet.sim.cluster import Cluster
from tercet.sim.world.world import SimWorld

from tests.support.net.membership import leader_of
from tests.support.net.server.console_requests import enable_auth, log_in, request
from tests.support.simulated_cluster import in_cluster

REPORTED = Report("web1:7", (MethodCalls("Room", "listen", running=2, waiting=0),))


def test_report_of_a_process_without_a_call_or_a_key_is_omitted_while_auth_is_enabled() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        leader = await leader_of(sim, cluster)
        router = cluster.members[leader].relay.router

        async def reported_names(owners: bytes, *token: str) -> list[str]:
            await sim.sleep(1)  # the last poll has then ended
            port = router.add_endpoint(0xAB, "")

            async def respond() -> None:
                await sim.sleep(0.2)
                router.receive(port, packet(REPORT, body=REPORTED))

            async with trio.open_nursery() as nursery:
                nursery.start_soon(respond)
                _, _, body = await request(sim, leader, "POST", "/ui/open-calls", owners, *token)
            router.remove(port)
            return [process["name"] for process in json.loads(body)["processes"]]

        assert await reported_names(b"") == ["web1:7"]
        await enable_auth(sim, leader)
        token = await log_in(sim, leader, "root")
        assert await reported_names(b"", token) == []
        assert await reported_names(b"12 ab", token) == ["web1:7"]

    in_cluster(test, enable_ui=True, bcrypt_cost=4)
