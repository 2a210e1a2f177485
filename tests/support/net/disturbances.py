"""A simulated cluster for sweeps, and the ways to disturb it and the program on the host "client"."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Collection
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from functools import partial
from typing import Any, TypeAlias

import trio

import tercet
from tercet.net.client.client import rpc_client_of
from tercet.net.client.rpc.client import RpcClient
from tercet.sim.simulation import Simulation

from .client.world import ClusterEnv
from tests.support.simulated_cluster import run_checked
from tests.support.sweep import Step, sweep

TTL = 2
#: A pause or a partition lasts this long: more than a lease of ``TTL`` seconds, or an election.
OUTAGE_SECONDS = 3.0
CLIENT_STEPS = ("client send", "client receive")
#: Less than the time after which a recipe reads its keys again, which would hide a lost wake-up.
_RUN_SECONDS_MAX = 25
_ROUND_TRIP_SECONDS = 0.02

Disturbance: TypeAlias = Callable[["SweepEnv"], Awaitable[object]]


class SweepEnv(ClusterEnv):
    """One run of a sweep. The script and its client, ``db`` or ``rpc``, run on the undisturbed host "app"."""

    def __init__(self, simulation: Simulation, step: Step) -> None:
        super().__init__(simulation)
        self.step = step
        self.scope = trio.CancelScope()  # the one that ``cancel`` cancels
        leader = self.cluster.leader()
        assert leader is not None
        self.leader = leader  # the first one
        self.followers = [name for name in self.cluster.names if name != leader]
        self.db = self.connect()
        self.rpc = rpc_client_of(self.db)
        self.sim.host("client")

    def connect(self, **options: Any) -> tercet.Client:
        """Return a client that tries the first leader, and then the followers."""
        return tercet.connect(map(self.cluster.client_url, [self.leader, *self.followers]), **options)

    def client_of(self, member: str) -> RpcClient:
        """Return a client of one member, on the host "client"."""
        return self.cluster.client("client", (self.cluster.client_url(member),))

    def disturbing(
        self, disturb: Disturbance, at: Collection[str] = CLIENT_STEPS
    ) -> AbstractAsyncContextManager[None]:
        """See ``Step.disturbing``."""
        return self.step.disturbing(self.sim, partial(disturb, self), at)

    def start_client(self, program: Callable[[tercet.Client], Awaitable[object]]) -> None:
        """Start the program that is disturbed, inside ``scope``."""

        async def run(db: tercet.Client) -> None:
            with self.scope:
                await program(db)
            await self.sim.sleep(_ROUND_TRIP_SECONDS)

        self.start("client", run)

    async def until(self, condition: Callable[[], object]) -> None:
        while not condition():
            await self.sim.sleep(0.01)

    async def outlast_disturbance(self) -> None:
        """Wait for a moment, and then for the end of the disturbance if that has begun."""
        await self.sim.sleep(0.05)
        await self.until(lambda: not self.step.is_disturbing)

    def reset_connections(self, name: str) -> None:
        for other in self.sim.hosts.values():
            self.sim.network.reset_between(other, self.sim.host(name))

    @asynccontextmanager
    async def partitioned(self, name: str) -> AsyncIterator[None]:
        """Hold back all traffic between a host and the members during the body."""
        network = self.sim.network
        links = network.links([name], self.cluster.names) + network.links(self.cluster.names, [name])
        for link in links:
            link.clogged += 1
        yield
        for link in links:
            link.release()

    @asynccontextmanager
    async def responses_lost(self) -> AsyncIterator[None]:
        """Run the body after the client's last request has taken effect, and then drop the response."""
        links = self.sim.network.links(self.cluster.names, ["client"])
        for link in links:
            link.clogged += 1
        await self.sim.sleep(_ROUND_TRIP_SECONDS)
        yield
        self.reset_connections("client")
        for link in links:
            link.release()

    @asynccontextmanager
    async def client_paused(self) -> AsyncIterator[None]:
        """Run the body, such as a competing call, after the client's last request and before its next one."""
        self.sim.pause("client")
        await self.sim.sleep(_ROUND_TRIP_SECONDS)
        yield
        self.sim.resume("client")


def sweep_cluster(
    script: Callable[[SweepEnv], Awaitable[None]], *, steps_min: int, members: int = 1, **options: Any
) -> None:
    """Sweep ``script``, with a new checked cluster for each run. ``options`` are ``MemberConfig`` fields."""
    options = {"wal_segment_bytes": 16_384, "snapshot_count": 10_000, "read_only_lease": False} | options

    def run(step: Step) -> None:
        simulation = Simulation(
            1, members=members, options=options, file_system="posix", probes=False, hypothetical=False
        )

        async def main() -> None:
            simulation.sim.adopt("app")
            env = SweepEnv(simulation, step)
            async with env.db:
                with trio.fail_after(_RUN_SECONDS_MAX):
                    await script(env)

        run_checked(simulation, main)

    sweep(run, steps_min=steps_min)


async def cancel(env: SweepEnv) -> None:
    env.scope.cancel()


async def lose_request(env: SweepEnv) -> None:
    env.reset_connections("client")


async def lose_response(env: SweepEnv) -> None:
    async with env.responses_lost():
        pass


async def crash_client(env: SweepEnv) -> None:
    env.sim.crash("client")


async def pause_client(env: SweepEnv) -> None:
    async with env.client_paused():
        await env.sim.sleep(OUTAGE_SECONDS)


async def partition_client(env: SweepEnv) -> None:
    async with env.partitioned("client"):
        await env.sim.sleep(OUTAGE_SECONDS)


async def crash_leader(env: SweepEnv) -> None:
    env.sim.crash(env.leader, "lose")
    env.reset_connections(env.leader)
    await env.sim.sleep(_ROUND_TRIP_SECONDS)
    env.sim.restart(env.leader)


async def pause_leader(env: SweepEnv) -> None:
    env.sim.pause(env.leader)
    await env.sim.sleep(OUTAGE_SECONDS)
    env.sim.resume(env.leader)


async def partition_leader(env: SweepEnv) -> None:
    async with env.partitioned(env.leader):
        await env.sim.sleep(OUTAGE_SECONDS)


async def change_leader(env: SweepEnv) -> None:
    await env.db.transfer_leadership()
