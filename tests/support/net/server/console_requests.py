"""Send requests to the console of a simulated member."""

from __future__ import annotations

import json
from typing import Any

from tercet.core.trace import Trace, read_trace
from tercet.sim.cluster import Cluster
from tercet.sim.world.world import SimWorld

from .http_harness import Client
from tests.support.net.membership import leader_of
from tests.support.simulated_cluster import in_cluster

CONSOLE_HEADER = "X-Tercet-Console: 1"


async def request(
    sim: SimWorld, name: str, method: str, path: str, body: bytes, *headers: str
) -> tuple[int, dict[str, str], bytes]:
    connection = await sim.world_for("laptop").net.connect(name, 2379)
    try:
        client = Client(connection)
        await client.send(method, path, body, CONSOLE_HEADER, *headers)
        return await client.response()
    finally:
        connection.close()


async def call(sim: SimWorld, name: str, method: str, /, **fields: Any) -> Any:
    """Call a method of the gateway without a token. It must succeed."""
    status, _, body = await request(sim, name, "POST", f"/v3/{method}", json.dumps(fields).encode())
    assert status == 200, body
    return json.loads(body)


async def enable_auth(sim: SimWorld, name: str, /, **roles: str) -> None:
    """Add root and these users, each with one role, and enable auth."""
    for user, role in {"root": "root", **roles}.items():
        await call(sim, name, "auth/user/add", name=user, password="secret")
        await call(sim, name, "auth/user/grant", user=user, role=role)
    await call(sim, name, "auth/enable")


async def log_in(sim: SimWorld, name: str, user: str) -> str:
    """Return the header with a new token for a user of ``enable_auth``."""
    login = await call(sim, name, "auth/authenticate", name=user, password="secret")
    return f"Authorization: {login['token']}"


def live_trace_after_reads(count: int) -> Trace:
    """Send five linearizable reads per second to a leader, with its live view open. Return the last trace."""
    traces: list[bytes] = []

    async def read(sim: SimWorld, cluster: Cluster) -> None:
        leader = await leader_of(sim, cluster)
        for _ in range(count):
            await request(sim, leader, "GET", "/ui/status", b"")
            _, _, trace = await request(sim, leader, "GET", "/ui/raft/trace", b"")
            traces.append(trace)
            await sim.sleep(0.2)

    in_cluster(read, enable_ui=True)
    return read_trace(traces[-1])
