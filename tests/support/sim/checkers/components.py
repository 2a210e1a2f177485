"""A small workload, and the components of a member whose pending work the checkers inspect."""

from __future__ import annotations

from tercet.net.world import World
from tercet.sim.checkers.components import Components
from tercet.sim.simulation import Simulation


def components_of(simulation: Simulation, name: str) -> Components:
    process = simulation.sim.host(name).process
    assert process is not None
    return Components(process)


async def put_keys(simulation: Simulation, member: str, count: int) -> None:
    async def program(_: World) -> None:
        async with simulation.cluster.client("client", (simulation.cluster.client_url(member),)) as client:
            for number in range(count):
                await client.put(b"%d" % number, b"x" * 10_000)

    await simulation.sim.start("client", program).done.wait()
