"""Steps that the tests of recoveries and of stored decisions share."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from tercet.net.client.rpc.errors import RequestTimedOut
from tercet.sim.cluster import Cluster
from tercet.sim.faults.context import cut
from tercet.sim.simulation import Simulation
from tercet.sim.world.world import SimWorld

#: Longer than a start with ``--force-new-cluster``, which waits for the other members, and an election.
SETTLE_SECONDS = 12.0


def in_unchecked_cluster(test: Callable[[SimWorld, Cluster], Awaitable[None]], members: int = 3) -> None:
    """Like ``in_cluster``, but ignore the checkers, which report every loss of data as a violation."""
    options = {"strict_reconfig_check": False, "snapshot_count": 10_000}
    simulation = Simulation(1, members=members, options=options)
    sim = simulation.sim

    async def main() -> None:
        await simulation.boot()
        await sim.sleep(1.0)
        await test(sim, simulation.cluster)

    simulation.run(main)
    assert not sim.failures, sim.failures


async def put(cluster: Cluster, name: str, value: bytes) -> int:
    """Write the key through one member, and return the revision."""
    async with cluster.client("client", (cluster.client_url(name),)) as client:
        return (await client.put(b"key", value)).header.revision


async def get(cluster: Cluster, name: str) -> bytes | None:
    """Read the key through one member. Return None if the member has no quorum."""
    async with cluster.client("client", (cluster.client_url(name),)) as client:
        try:
            return (await client.get(b"key")).kvs[0].value
        except RequestTimedOut:
            return None


def member_names(cluster: Cluster, name: str) -> list[str]:
    """Return the members that ``name`` knows."""
    return sorted(member.name for member in cluster.replicas[name].members())


def warnings_of(sim: SimWorld, name: str, text: str) -> list[str]:
    """Return the fields of a host's warnings that contain ``text``."""
    lines = sim.host(name).lines
    return [str(fields) for _, level, message, fields in lines if level == "warn" and text in message]


def disconnect(sim: SimWorld, name: str, others: tuple[str, ...]) -> Callable[[], object]:
    """Drop all traffic between a host and ``others``. Return the function that heals the links."""
    return cut([*sim.network.links((name,), others), *sim.network.links(others, (name,))])


async def reboot(sim: SimWorld, *names: str) -> None:
    """Cut the power of all these hosts, start them together, and wait until they have settled."""
    for name in names:
        sim.crash(name)
    for name in names:
        sim.restart(name)
    await sim.sleep(SETTLE_SECONDS)


def take_failure(sim: SimWorld, name: str) -> BaseException:
    """Return the error with which a host's member has stopped, and mark it as expected."""
    [(_, host, error)] = sim.failures
    sim.failures.clear()
    assert host == name
    return error
