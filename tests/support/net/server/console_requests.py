"""Send requests to the console of a simulated member."""

from __future__ import annotations

from tercet.sim.world.world import SimWorld

from .http_harness import Client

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
