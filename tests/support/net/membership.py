"""Change the members, the leader and the links of a simulated cluster."""

from __future__ import annotations

from collections.abc import Sequence

from tercet.core.errors import OutcomeUnknown
from tercet.core.rpc_errors import RpcError
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.client.rpc.client import RpcClient
from tercet.sim.cluster import Cluster
from tercet.sim.faults.operator import LOGIN, call_unary
from tercet.sim.world.world import SimWorld

LOOSE = {"strict_reconfig_check": False}


async def leader_of(sim: SimWorld, cluster: Cluster, other_than: str = "") -> str:
    for _ in range(400):
        name = cluster.leader()
        if name not in (None, other_than):
            assert name is not None
            return name
        await sim.sleep(0.05)
    raise AssertionError("no leader within 20 s")


def url(name: str) -> str:
    return f"http://{name}:2379"


async def ids(client: RpcClient) -> dict[str, int]:
    """Return member IDs by peer URL host, which also covers unstarted members."""
    return {member.peer_urls[0].split("/")[2].split(":")[0]: member.id for member in await client.members()}


async def add(client: RpcClient, name: str, *, learner: bool = False) -> None:
    await client.add_member([f"http://{name}:2380"], learner=learner)


async def remove(client: RpcClient, name: str) -> None:
    await client.remove_member((await ids(client))[name])


async def promote(client: RpcClient, name: str) -> None:
    await client.promote_member((await ids(client))[name])


async def enable_auth(client: RpcClient) -> None:
    """Enable authentication, with the administrator ``LOGIN``."""
    await call_unary(client, "Auth/UserAdd", rpc.AuthUserAddRequest(name=LOGIN[0], password=LOGIN[1]))
    await call_unary(client, "Auth/UserGrantRole", rpc.AuthUserGrantRoleRequest(user=LOGIN[0], role="root"))
    await call_unary(client, "Auth/AuthEnable", rpc.AuthEnableRequest())


async def move_leader(sim: SimWorld, cluster: Cluster, name: str) -> None:
    leader = await leader_of(sim, cluster)
    async with cluster.client(f"mover-{leader}-{name}", (url(leader),)) as client:
        request = rpc.MoveLeaderRequest(targetID=(await ids(client))[name])
        await client.call("/etcdserverpb.Maintenance/MoveLeader", request, rpc.MoveLeaderResponse.FromString)


async def write(client: RpcClient, done: list[int], count: int = 10_000, pause: float = 0.0) -> None:
    """Put distinct keys and append the acknowledged numbers to ``done``."""
    for number in range(count):
        await client.world.clock.sleep(pause)
        try:
            await client.put(b"n%06d" % number, b"v" * 100, timeout=2)
        except (OutcomeUnknown, RpcError):
            continue
        done.append(number)


def cut(sim: SimWorld, one: str, others: Sequence[str], amount: int = 1) -> None:
    for link in [*sim.network.links([one], others), *sim.network.links(others, [one])]:
        link.cut += amount


def log_count(sim: SimWorld, name: str, message: str) -> int:
    """Count how often a member has logged the message since its last start."""
    return sum(line[2] == message for line in sim.world_for(name).probe.lines)  # type: ignore[attr-defined]
