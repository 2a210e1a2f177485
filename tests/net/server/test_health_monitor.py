"""The health that the members of a simulated cluster report under faults."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import pytest

from tercet.net.common.cluster_health import Health, State
from tercet.net.world import World
from tercet.sim.faults.catalog import Fault
from tercet.sim.simulation import Simulation

from tests.support.simulated_cluster import run_checked

pytestmark = pytest.mark.costly

DEGRADED = "Degraded: 2 of 3 voters up; the next failure loses quorum."


class Harness:
    """A cluster of three members, with the roles that they had when it became healthy."""

    def __init__(self, simulation: Simulation) -> None:
        self.simulation = simulation
        self.sim = simulation.sim
        self.cluster = simulation.cluster
        self.leader = self.cluster.leader() or ""
        self.first, self.last = (name for name in self.cluster.names if name != self.leader)

    def inject(self, kind: str, *targets: str, amount: int = 0) -> None:
        assert self.simulation.nemesis.begin(Fault(0, kind, targets=targets, amount=amount)) is not None

    async def health(self, observer: str) -> Health:
        return await self.cluster.services[observer].health_monitor.health()

    def start_write(self) -> None:
        async def program(_: World) -> None:
            async with self.cluster.client("client", (self.cluster.client_url(self.leader),), 60) as client:
                await client.put(b"key", b"value")

        self.sim.start("client", program)


def with_healthy_cluster(test: Callable[[Harness], Awaitable[None]]) -> None:
    simulation = Simulation(1, members=3)

    async def main() -> None:
        await simulation.sim.sleep(1)
        harness = Harness(simulation)
        assert (await harness.health(harness.last)).state is State.HEALTHY
        await test(harness)

    run_checked(simulation, main)


def test_isolated_member_does_not_count_and_does_not_claim_to_know_the_cluster() -> None:
    async def test(harness: Harness) -> None:
        harness.inject("isolate", harness.leader)
        assert (await harness.health(harness.leader)).state is not State.HEALTHY  # it still believes it leads
        await harness.sim.sleep(5)
        assert (
            await harness.health(harness.first)
        ).summary == f"{DEGRADED} {harness.leader} does not respond."
        assert (await harness.health(harness.leader)).state is State.OUT_OF_REACH

    with_healthy_cluster(test)


def test_follower_that_is_cut_off_only_from_the_leader_sees_the_same_as_the_others() -> None:
    async def test(harness: Harness) -> None:
        harness.inject("one-way", harness.last, harness.leader)
        await harness.sim.sleep(5)
        for observer in harness.cluster.names:
            health = await harness.health(observer)
            assert health.summary == f"{DEGRADED} {harness.last} is not in contact with the leader."

    with_healthy_cluster(test)


def test_followers_that_cannot_reach_each_other_tolerate_no_failure() -> None:
    async def test(harness: Harness) -> None:
        harness.inject("bridge", harness.leader)
        await harness.sim.sleep(5)
        health = await harness.health(harness.leader)
        assert health.summary == f"{DEGRADED} {harness.last} is not connected to {harness.first}."

    with_healthy_cluster(test)


def test_paused_leader_stops_counting_immediately() -> None:
    async def test(harness: Harness) -> None:
        harness.inject("pause", harness.leader)
        assert (await harness.health(harness.first)).tolerated_failures <= 0

    with_healthy_cluster(test)


def test_follower_that_gets_only_heartbeats_does_not_count_until_it_has_caught_up() -> None:
    async def test(harness: Harness) -> None:
        harness.inject("no-appends", harness.last)
        await harness.sim.sleep(1)
        harness.start_write()
        await harness.sim.sleep(4)
        health = await harness.health(harness.last)
        assert health.summary == f"{DEGRADED} {harness.last} does not keep up with the log."
        harness.simulation.nemesis.heal()
        await harness.sim.sleep(2)
        assert (await harness.health(harness.last)).state is State.HEALTHY

    with_healthy_cluster(test)


def test_follower_with_a_stalled_disk_does_not_count() -> None:
    async def test(harness: Harness) -> None:
        harness.inject("slow-disk", harness.last, amount=100_000)
        harness.start_write()
        await harness.sim.sleep(4)
        assert (
            await harness.health(harness.leader)
        ).summary == f"{DEGRADED} {harness.last} has a stalled disk."

    with_healthy_cluster(test)


def test_leader_whose_followers_store_nothing_is_stalled() -> None:
    async def test(harness: Harness) -> None:
        harness.inject("slow-disk", harness.first, amount=100_000)
        harness.inject("slow-disk", harness.last, amount=100_000)
        harness.start_write()
        await harness.sim.sleep(4)
        health = await harness.health(harness.first)
        assert (health.state, health.accepts_writes) == (State.STALLED, False)

    with_healthy_cluster(test)


def test_leader_is_not_stalled_from_the_moment_at_which_it_commits() -> None:
    async def test(harness: Harness) -> None:
        harness.inject("kill", harness.first)  # so the others cannot replace the leader
        harness.inject("no-appends", harness.last)
        harness.start_write()
        await harness.sim.sleep(4)
        leader = harness.cluster.replicas[harness.leader]
        monitor = harness.cluster.services[harness.leader].health_monitor
        assert monitor.reporter.own_report().is_commit_stalled
        stalled_at_index = leader.state.commit_index
        harness.simulation.nemesis.heal()
        while leader.state.commit_index == stalled_at_index:
            await harness.sim.sleep(0.001)  # much less than a tick
        assert not monitor.reporter.own_report().is_commit_stalled

    with_healthy_cluster(test)
