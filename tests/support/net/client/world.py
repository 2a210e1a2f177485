"""A simulated cluster for client tests, with each program on its own host."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from typing import Any

import tercet
from tercet.net.world import World
from tercet.sim.simulation import Simulation

from tests.support.simulated_cluster import Expected, run_checked

__all__ = ["ClusterEnv", "with_cluster"]


class ClusterEnv:
    """A test's simulated world and cluster, with helpers to run client programs."""

    def __init__(self, simulation: Simulation) -> None:
        self.simulation = simulation
        self.sim = simulation.sim
        self.cluster = simulation.cluster

    def connect(self, **options: Any) -> tercet.Client:
        """Return a client for the host that the caller runs on."""
        return tercet.connect(*self.cluster.endpoints, **options)

    def start(self, host: str, program: Callable[[tercet.Client], Awaitable[object]]) -> None:
        """Run ``program`` with a connected client on ``host``."""

        async def run(_: World) -> None:
            async with self.connect() as db:
                await program(db)

        self.sim.start(host, run)

    async def wait_exited(self, *hosts: str) -> None:
        """Wait until the programs on ``hosts`` have exited."""
        for host in hosts:
            process = self.sim.host(host).process
            assert process is not None
            await process.done.wait()


def with_cluster(
    test: Callable[[ClusterEnv], Awaitable[None]],
    *,
    members: int = 1,
    seed: int = 3,
    options: Mapping[str, Any] | None = None,
    expects: Expected = (),
) -> None:
    """Run ``test`` as the program of the host "app". See ``run_checked``."""
    simulation = Simulation(seed, members=members, options=options)

    async def program(_: World) -> None:
        await test(ClusterEnv(simulation))

    async def main() -> None:
        await simulation.sim.start("app", program).done.wait()

    run_checked(simulation, main, expects=expects)
