"""A simulated cluster for client tests, with each program on its own host."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from typing import Any

import tercet
from tercet.net.world import World
from tercet.sim.cluster import Cluster
from tercet.sim.world.world import SimWorld

__all__ = ["ClusterEnv", "with_cluster"]


class ClusterEnv:
    """A test's simulated world and cluster, with helpers to run client programs."""

    def __init__(self, sim: SimWorld, cluster: Cluster) -> None:
        self.sim = sim
        self.cluster = cluster

    def connect(self, **options: Any) -> tercet.Client:
        """Return a client for the host that the caller runs on."""
        return tercet.connect(*self.cluster.endpoints, **options)

    def start(self, host: str, program: Callable[[tercet.Client], Awaitable[None]]) -> None:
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
    size: int = 1,
    seed: int = 3,
    options: Mapping[str, Any] | None = None,
) -> None:
    """Run ``test`` on the host "app" against a running cluster. Re-raise any program's exception."""
    sim = SimWorld(seed)
    cluster = Cluster(sim, size, options=options)

    async def main() -> None:
        cluster.start()

        async def program(_: World) -> None:
            await test(ClusterEnv(sim, cluster))

        await sim.start("app", program).done.wait()

    sim.run(main)
    for _, _, error in sim.failures:
        raise error
