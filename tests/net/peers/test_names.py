"""Members keep working when lookups are slow, fail or are stale, and when their addresses change."""

from __future__ import annotations

import pytest

from tercet.sim.cluster import Cluster
from tercet.sim.faults.catalog import Fault
from tercet.sim.simulation import Simulation
from tercet.sim.world.world import SimWorld

from tests.support.plugins.tiers import nightly
from tests.support.simulated_cluster import in_cluster, run_checked


def address_url(sim: SimWorld, name: str) -> str:
    """Return a client URL that needs no lookup."""
    return f"http://{sim.host(name).address}:2379"


async def write_through(sim: SimWorld, cluster: Cluster, name: str, count: int = 1) -> None:
    """Write and read through one member."""
    async with cluster.client("c1", (address_url(sim, name),)) as client:
        for number in range(count):
            await client.put(b"%d" % number, name.encode())
        assert (await client.get(b"0")).kvs[0].value == name.encode()


def roles(cluster: Cluster) -> tuple[str, str]:
    leader = cluster.leader()
    assert leader is not None
    return leader, next(name for name in cluster.names if name != leader)


@pytest.mark.costly
@pytest.mark.parametrize(
    ("role", "kind"),
    [
        ("leader", "no-record"),
        nightly("leader", "stale-dns"),
        nightly("follower", "no-record"),
        ("follower", "stale-dns"),
    ],
)
def test_member_that_no_peer_can_reach_works_over_its_own_connections(kind: str, role: str) -> None:
    simulation = Simulation(1, members=3)

    async def test() -> None:
        sim, cluster = simulation.sim, simulation.cluster
        leader, follower = roles(cluster)
        name = leader if role == "leader" else follower
        simulation.nemesis.play((Fault(0, kind, 60_000, (name,)),))
        await sim.sleep(6)
        await write_through(sim, cluster, name)
        simulation.nemesis.heal()

    run_checked(simulation, test)


@pytest.mark.costly
@pytest.mark.parametrize("was_connected", [False, True])
def test_member_that_no_peer_can_reach_receives_a_snapshot(was_connected: bool) -> None:
    """With ``was_connected``, the record vanishes while the leader's own connection is open."""

    async def test(sim: SimWorld, cluster: Cluster) -> None:
        leader, follower = roles(cluster)
        sim.kill(follower)
        await write_through(sim, cluster, leader, 60)
        await sim.sleep(1)
        assert cluster.needs_snapshot(follower)
        follower_id = cluster.replicas[follower].member_id
        if was_connected:

            def remove_record(name: str, event: str, peer: str) -> None:
                if cluster.replicas[leader].connected_since(follower_id) is not None:
                    sim.host(follower).record = ""

            sim.host(leader).on_io = remove_record
        else:
            sim.host(follower).record = ""
        sim.restart(follower)
        await sim.sleep(6)
        assert sim.host(follower).record == ""
        assert not cluster.needs_snapshot(follower)
        await write_through(sim, cluster, follower)

    in_cluster(test, snapshot_count=20, snapshot_catchup_entries=3)


@pytest.mark.costly
def test_members_connect_although_every_lookup_takes_longer_than_their_timeout() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        _, follower = roles(cluster)
        sim.network.names.delay = 7.0
        sim.kill(follower)
        sim.restart(follower)
        await sim.sleep(10)
        await write_through(sim, cluster, follower)

    in_cluster(test)


@pytest.mark.costly
def test_cluster_recovers_from_a_restart_of_all_during_a_dns_outage() -> None:
    simulation = Simulation(1, members=3)

    async def test() -> None:
        sim, cluster = simulation.sim, simulation.cluster
        moves = [Fault(10, "new-address", 100, (name,)) for name in cluster.names]
        simulation.nemesis.play((Fault(0, "dns-outage", 5000), *moves))
        await sim.sleep(4)
        assert cluster.leader() is None
        await sim.sleep(5)
        await write_through(sim, cluster, "n1")

    run_checked(simulation, test)


@pytest.mark.costly
def test_members_that_swap_addresses_recover_while_their_records_are_stale() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        hosts = [sim.host(name) for name in cluster.names]
        addresses = [host.address for host in hosts]
        for number, host in enumerate(hosts):
            sim.kill(host.name)
            host.record = host.address
            sim.network.names.move(host, addresses[number - 1])
        for host in hosts:
            sim.restart(host.name)
        await sim.sleep(8)
        for replica in cluster.replicas.values():
            others = [other.member_id for other in cluster.replicas.values() if other is not replica]
            assert all(replica.connected_since(other) is not None for other in others)
        await write_through(sim, cluster, "n1")

    in_cluster(test)


def test_attempt_that_hangs_since_before_a_peer_started_leads_to_no_reverse_connection() -> None:
    """A proxy has the same effect as these lookups, if it accepts connections while the peer is down."""

    async def test(sim: SimWorld, cluster: Cluster) -> None:
        leader, follower = roles(cluster)
        follower_id = cluster.replicas[follower].member_id
        sim.network.names.delay = 60.0
        sim.kill(follower)
        await sim.sleep(1)
        sim.network.names.delay = 0.0
        sim.restart(follower)
        await sim.sleep(0.5)
        assert cluster.replicas[leader].connected_since(follower_id) is None  # the attempt still hangs
        await sim.sleep(2)
        assert cluster.replicas[leader].connected_since(follower_id) is not None
        messages = [message for _, _, message, _ in sim.host(leader).lines]
        assert "cannot reach peer; using a connection that it has dialed" not in messages

    in_cluster(test)
