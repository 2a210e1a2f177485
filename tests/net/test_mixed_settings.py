"""Safety does not depend on equal settings (docs/membership.md)."""

from __future__ import annotations

from typing import Any

import pytest

from tercet.core.errors import Corruption, TercetError
from tercet.core.rpc_errors import RpcError
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.jepsen_like.workloads.clients.v2 import V2Client
from tercet.net.client.rpc.client import open_client
from tercet.net.client.rpc.values import Put
from tercet.sim.cluster import SIGNED_TOKENS, Cluster
from tercet.sim.faults.operator import call_unary
from tercet.sim.simulation import Simulation
from tercet.sim.world.world import SimWorld

from tests.support.net.membership import cut, leader_of
from tests.support.plugins.tiers import nightly
from tests.support.simulated_cluster import in_cluster, run_checked

PROMISE_FILE = "/data/member/vote-promise"


async def restart_with(sim: SimWorld, cluster: Cluster, name: str, **fields: Any) -> None:
    """Cut a member's power, and restart it with other settings."""
    before = cluster.replicas[name]
    cluster.reconfigure(name, **fields)
    sim.crash(name)
    sim.restart(name)
    while cluster.replicas[name] is before:
        await sim.sleep(0.01)


async def make_leader(sim: SimWorld, cluster: Cluster, name: str) -> None:
    while (leader := await leader_of(sim, cluster)) != name:
        cluster.replicas[leader].transfer_leadership(cluster.replicas[name].member_id)
        await sim.sleep(0.3)


def mixed_cluster(common: dict[str, Any], **own: dict[str, Any]) -> Simulation:
    """Return a simulation of three members, in which those named in ``own`` have further settings."""
    simulation = Simulation(1, members=3, options=common)
    simulation.cluster.options_of.update(own)
    return simulation


async def assert_no_stale_read(cluster: Cluster) -> None:
    """Overwrite the key at n2 and n3 as soon as possible, and then read it at the isolated n1."""
    async with cluster.client("c2", cluster.endpoints[1:], 30.0) as new:
        while cluster.leader() not in ("n2", "n3"):
            await cluster.sim.sleep(0.05)
        await new.put(b"k", b"new")
    async with cluster.client("c1", cluster.endpoints[:1]) as old:
        with pytest.raises(TercetError):
            await old.get(b"k", timeout=0.5)


@pytest.mark.costly
@pytest.mark.parametrize(
    "leader",
    [{"election_timeout_ms": 10_000}, {"election_timeout_ms": 8_000, "heartbeat_interval_ms": 400}],
    ids=["more ticks", "longer ticks"],
)
@pytest.mark.parametrize("followers_lease", [True, False])
def test_leader_with_a_longer_timeout_serves_no_stale_read(
    leader: dict[str, Any], followers_lease: bool
) -> None:
    simulation = mixed_cluster({"read_only_lease": followers_lease}, n1={**leader, "read_only_lease": True})
    sim = simulation.sim
    cluster = simulation.cluster

    async def test() -> None:
        await make_leader(sim, cluster, "n1")
        await sim.sleep(1.0)
        cut(sim, "n1", ["n2", "n3"])
        await assert_no_stale_read(cluster)

    run_checked(simulation, test)


@pytest.mark.costly
@pytest.mark.parametrize(("restarts", "lease"), [nightly(1, True), (1, False), (2, True), nightly(2, False)])
def test_followers_keep_their_promise_across_restarts_with_a_shorter_timeout(
    lease: bool, restarts: int
) -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        await make_leader(sim, cluster, "n1")
        await sim.sleep(0.5)
        cut(sim, "n1", ["n2", "n3"])
        for name in ("n2", "n3") * restarts:
            await restart_with(
                sim, cluster, name, election_timeout_ms=250, heartbeat_interval_ms=50, read_only_lease=lease
            )
        await assert_no_stale_read(cluster)
        # The old promise has expired, so it no longer delays a start.
        assert sim.world_for("n2").disk.read(PROMISE_FILE) == (b"250\n" if lease else b"0\n")

    in_cluster(test, read_only_lease=True, election_timeout_ms=4_000)


def test_member_with_a_damaged_promise_does_not_start() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        sim.kill("n1")
        sim.hosts["n1"].disk.files[PROMISE_FILE].write(0, b"\0")
        sim.restart("n1")
        await sim.sleep(1.0)
        _, _, error = sim.failures.pop()
        assert isinstance(error, Corruption) and "vote-promise should hold a number" in str(error)

    in_cluster(test, read_only_lease=True)


@pytest.mark.costly
def test_all_members_apply_what_exceeds_their_own_request_limits() -> None:
    """n1 leads with small limits. The member that receives a request decides on it."""
    simulation = mixed_cluster(
        {}, n1={"max_request_bytes": 1000, "max_txn_ops": 2, "election_timeout_ms": 2000}
    )
    cluster = simulation.cluster
    puts = [Put(b"k%d" % number, b"v" * 1000) for number in range(5)]

    async def test() -> None:
        await make_leader(simulation.sim, cluster, "n1")
        async with (
            cluster.client("c1", cluster.endpoints[:1]) as strict,
            cluster.client("c2", cluster.endpoints[1:2]) as lenient,
        ):
            with pytest.raises(RpcError, match="too many operations"):
                await strict.txn((), [Put(put.key) for put in puts])
            await lenient.txn((), puts)
            assert (await strict.get(b"k", range_end=b"l")).count == 5
            assert (await strict.lease_grant(1)).ttl == 3
            short = await lenient.lease_grant(1)
            assert short.ttl == await strict.lease_keep_alive_once(short.id) == 2

    run_checked(simulation, test)


@pytest.mark.costly
def test_leader_expires_a_v2_key_whose_path_exceeds_its_request_limit() -> None:
    simulation = mixed_cluster({"enable_v2": True}, n1={"max_request_bytes": 1000, "enable_v2": False})
    sim = simulation.sim
    path = "/" + "x" * 2000

    async def test() -> None:
        await make_leader(sim, simulation.cluster, "n1")
        async with V2Client(sim.world_for("c1"), "n2") as client:
            assert (await client.request("PUT", path, value="v", ttl=1)).status == 201
            await sim.sleep(3.0)
            assert (await client.request("GET", path)).status == 404

    run_checked(simulation, test)


@pytest.mark.costly
def test_member_stores_what_exceeds_its_own_quota_and_its_alarm_applies_to_all() -> None:
    simulation = mixed_cluster({}, n1={"quota_backend_bytes": 50_000})
    cluster = simulation.cluster

    async def test() -> None:
        async with (
            cluster.client("c1", cluster.endpoints[:1]) as small,
            cluster.client("c2", cluster.endpoints[1:2]) as large,
        ):
            await large.put(b"k", b"v" * 100_000)
            await simulation.sim.sleep(0.5)
            assert len((await small.get(b"k")).kvs[0].value) == 100_000
            for client in (small, large):
                with pytest.raises(RpcError, match="database space exceeded"):
                    await client.put(b"other", b"v")

    run_checked(simulation, test)


@pytest.mark.costly
def test_leader_without_checkpoints_clears_those_of_its_predecessor_when_it_renews() -> None:
    """Otherwise the next leader would resume from the checkpoint, and expire the renewed lease early."""
    simulation = mixed_cluster({}, n1={"enable_lease_checkpoint": True, "lease_checkpoint_interval": 1.0})
    sim = simulation.sim
    cluster = simulation.cluster

    async def test() -> None:
        await make_leader(sim, cluster, "n1")
        async with cluster.client("c1") as client:
            lease = await client.lease_grant(10)
            await sim.sleep(6.0)
            await make_leader(sim, cluster, "n2")
            assert (await client.lease_time_to_live(lease.id)).ttl < 8
            await client.lease_keep_alive_once(lease.id)
            await make_leader(sim, cluster, "n3")
            assert (await client.lease_time_to_live(lease.id)).ttl >= 9

    run_checked(simulation, test)


def test_member_rejects_a_token_of_another_kind_and_accepts_a_password_of_another_cost() -> None:
    simulation = mixed_cluster({}, n1={"auth_token": SIGNED_TOKENS, "bcrypt_cost": 5})
    cluster = simulation.cluster
    world = simulation.sim.world_for("c1")

    async def test() -> None:
        async with cluster.client("c1", cluster.endpoints[:1]) as client:
            await call_unary(client, "Auth/UserAdd", rpc.AuthUserAddRequest(name="root", password="secret"))
            await call_unary(
                client, "Auth/UserGrantRole", rpc.AuthUserGrantRoleRequest(user="root", role="root")
            )
            await call_unary(client, "Auth/AuthEnable", rpc.AuthEnableRequest())
        async with (
            open_client(world, cluster.endpoints[:1], login=("root", "secret")) as signed,
            open_client(world, cluster.endpoints[1:2], login=("root", "secret")) as simple,
        ):
            await signed.put(b"k", b"1")
            await simple.put(b"k", b"2")
            for owner, other in ((signed, simple), (simple, signed)):
                connection = await other.connection()
                request = rpc.RangeRequest(key=b"k").SerializeToString()
                with pytest.raises(RpcError, match="invalid auth token"):
                    await connection.unary("/etcdserverpb.KV/Range", request, owner.metadata)

    run_checked(simulation, test)
