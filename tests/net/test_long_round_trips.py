"""Members whose timers are tuned for long round trips, or for slow disks, serve every kind of request."""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable
from typing import Any, Final, TypeAlias

import pytest

import tercet
from tercet.core.wire.proto import traffic_pb2
from tercet.net.connections.dial import Dialer
from tercet.net.connections.http_client import http_request
from tercet.net.membership.bootstrap import AlreadyStarted, plan_first_start
from tercet.net.server.console.local_state import confirm_state
from tercet.net.server.traffic.monitor import TOP_PATH
from tercet.net.statemachine.classes.definition import definition_of
from tercet.sim.cluster import Cluster
from tercet.sim.world.world import SimWorld

from tests.support.plugins.tiers import nightly
from tests.support.simulated_cluster import in_cluster

pytestmark = pytest.mark.costly

ROUND_TRIP: Final = 3.0
ELECTION_TIMEOUT: Final = 5 * ROUND_TRIP
TIMERS: Final[dict[str, Any]] = {"heartbeat_interval_ms": 1_500, "election_timeout_ms": 15_000}
CLIENT_TIMEOUT: Final = 20 * ROUND_TRIP

#: Takes the world, the cluster and the name of a follower.
Check: TypeAlias = Callable[[SimWorld, Cluster, str], Awaitable[None]]


class Counter(tercet.StateMachine):
    count: int = 0

    @tercet.command
    def add(self) -> int:
        self.count += 1
        return self.count


async def wait_until(sim: SimWorld, condition: Callable[[], object]) -> None:
    deadline = sim.now + 10 * ELECTION_TIMEOUT
    while not condition():
        assert sim.now < deadline
        await sim.sleep(0.5)


async def restart_tuned(sim: SimWorld, cluster: Cluster, **options: Any) -> str:
    """Restart all members with ``TIMERS``, wait until they have a leader, and return a follower."""
    for name in cluster.names:
        sim.kill(name)
        cluster.reconfigure(name, **TIMERS, **options)
    cluster.states.clear()
    cluster.start()
    await wait_until(sim, cluster.leader)
    await sim.sleep(2 * ELECTION_TIMEOUT)
    return next(name for name in cluster.names if name != cluster.leader())


def move_apart(sim: SimWorld, cluster: Cluster) -> None:
    for link in sim.network.links(cluster.names, cluster.names):
        link.extra_latency = round(ROUND_TRIP / 2 * 1e9)


def connect(sim: SimWorld, cluster: Cluster, member: str) -> tercet.Client:
    return tercet.connect(cluster.client_url(member), timeout=CLIENT_TIMEOUT, world=sim.world_for("app"))


async def keys_and_watches(sim: SimWorld, cluster: Cluster, follower: str) -> None:
    async with connect(sim, cluster, follower) as db, db.watch("key") as watch:
        await db.put("key", "value")
        assert await db.get("key") == "value"
        assert (await anext(watch)).value == "value"


async def lease_renewals(sim: SimWorld, cluster: Cluster, follower: str) -> None:
    async with cluster.client("app", (cluster.client_url(follower),), CLIENT_TIMEOUT) as client:
        lease = await client.lease_grant(60)
        assert await client.lease_keep_alive_once(lease.id) == 60
        assert (await client.lease_time_to_live(lease.id)).ttl > 0


async def locks(sim: SimWorld, cluster: Cluster, follower: str) -> None:
    async with connect(sim, cluster, follower) as db, db.lock("lock", ttl=30):
        await sim.sleep(60)


async def state_machine_calls(sim: SimWorld, cluster: Cluster, follower: str) -> None:
    async with connect(sim, cluster, follower) as db:
        assert await db.call(Counter.add) == 1


async def health_checks(sim: SimWorld, cluster: Cluster, follower: str) -> None:
    dialer = Dialer(sim.world_for("app"), None)
    for path in ("/health", "/readyz"):
        response = await http_request(dialer, cluster.client_url(follower), path)
        assert response.status == 200, response.body


async def console(sim: SimWorld, cluster: Cluster, follower: str) -> None:
    world = sim.world_for(follower)
    view = json.loads(await cluster.services[follower].console.overview.gather(world))
    assert view["tolerated_failures"] == 1
    assert await confirm_state(world.clock, cluster.replicas[follower])


async def traffic_report(sim: SimWorld, cluster: Cluster, follower: str) -> None:
    async with cluster.client("app", (cluster.client_url(follower),), CLIENT_TIMEOUT) as client:
        report = await client.call(TOP_PATH, traffic_pb2.TopRequest(), traffic_pb2.TopResponse.FromString)
    assert [member.error for member in report.members] == ["", "", ""]


async def cluster_version_upgrade(sim: SimWorld, cluster: Cluster, follower: str) -> None:
    await wait_until(sim, lambda: cluster.replicas[follower].machine.cluster_version == "3.7.0")


async def transfer_at_shutdown(sim: SimWorld, cluster: Cluster, follower: str) -> None:
    """The successor needs the vote of the leader that is stopping, because the third member is down."""
    leader = cluster.leader()
    assert leader is not None
    sim.kill(next(name for name in cluster.names if name not in (leader, follower)))
    async with connect(sim, cluster, follower) as db:
        await db.put("key", "the follower has the longest log")
    cluster.shut_down(leader)
    await wait_until(sim, lambda: cluster.leader() == follower)


async def start_after_data_loss(sim: SimWorld, cluster: Cluster, follower: str) -> None:
    with pytest.raises(AlreadyStarted):
        await plan_first_start(sim.world_for(follower), cluster.config(follower))


@pytest.mark.parametrize(
    "check",
    [
        keys_and_watches,
        lease_renewals,
        nightly(locks),
        state_machine_calls,
        nightly(health_checks),
        nightly(console),
        nightly(traffic_report),
        nightly(cluster_version_upgrade),
        transfer_at_shutdown,
        nightly(start_after_data_loss),
    ],
)
def test_members_that_are_far_apart_support(check: Check) -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        await wait_until(sim, lambda: cluster.replicas["n1"].machine.cluster_version == "3.6.0")
        move_apart(sim, cluster)
        machines = (definition_of(Counter),)
        follower = await restart_tuned(sim, cluster, machines=machines, reported_version="3.7.5")
        await check(sim, cluster, follower)

    in_cluster(test, read_only_lease=False, reported_version="3.6.0")


def test_leader_stays_if_every_fsync_is_slow() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        follower = await restart_tuned(sim, cluster)
        term = cluster.replicas[follower].term
        for name in cluster.names:
            sim.host(name).disk.sync_latency_ns = 5_000_000_000
        for _ in range(3):
            await keys_and_watches(sim, cluster, follower)
        await health_checks(sim, cluster, follower)
        assert cluster.replicas[follower].term == term

    in_cluster(test)
