"""Authentication in simulated clusters, including lagging members (planted bug auth-off-after-restart)."""

from __future__ import annotations

import random
from contextlib import suppress

import pytest
import trio

from tercet.core.errors import TercetError
from tercet.core.rpc_errors import RpcError
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.client.rpc.client import RpcClient, open_client
from tercet.sim.cluster import Cluster
from tercet.sim.world.world import SimWorld

from tests.support.plugins.tiers import nightly
from tests.support.sim.users import call_unary, make_users, user
from tests.support.simulated_cluster import in_cluster


async def hashes(sim: SimWorld, cluster: Cluster) -> list[int]:
    """Return each member's hash of its replicated state, once all have the same applied index."""
    async with user(sim, "h", "root", *cluster.endpoints) as root:
        await root.log_in()  # a login appends an entry; log in once so that the log stays idle
        tokens = [root.metadata] * len(cluster.endpoints)
        for _ in range(100):
            found: list[tuple[int, int]] = []
            for number, endpoint in enumerate(cluster.endpoints):
                async with user(sim, f"h{number}", "root", endpoint) as client:
                    client.metadata = tokens[number]
                    await client.get(b"a/x")
                    tokens[number] = client.metadata  # may be new, if a snapshot skipped the login entry
                    response = await call_unary(client, "Maintenance/Hash", rpc.HashRequest())
                    found.append(((await client.status()).raft_applied_index, response.hash))
            if len({applied for applied, _ in found}) == 1:
                return [number for _, number in found]
            await sim.sleep(0.2)
    raise AssertionError(f"members did not converge: {found}")


@pytest.mark.costly
@pytest.mark.parametrize("snapshot_count", [100_000, 10])
@pytest.mark.parametrize("seed", [1, 2])
def test_members_converge_when_auth_is_enabled_while_one_lags(seed: int, snapshot_count: int) -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        lagging = next(name for name in cluster.names if name != cluster.leader())
        others = [f"http://{name}:2379" for name in cluster.names if name != lagging]
        async with cluster.client("c1", tuple(others)) as client:
            await client.put(b"a/x", b"before")
            await make_users(client)
            sim.crash(lagging)
            await call_unary(client, "Auth/AuthEnable", rpc.AuthEnableRequest())
            with pytest.raises(RpcError, match="user name is empty"):
                await client.put(b"a/x", b"refused")
        async with user(sim, "c2", "alice", *others) as alice:
            await alice.log_in()
            for number in range(30):
                await alice.put(b"a/x", b"%d" % number)
            with pytest.raises(RpcError, match="permission denied"):
                await alice.put(b"b", b"refused")
            sim.restart(lagging)
            await sim.sleep(3)
        async with user(sim, "c3", "alice", f"http://{lagging}:2379") as alice:
            await alice.log_in()
            assert (await alice.get(b"a/x")).kvs[0].value == b"29"
            with pytest.raises(RpcError, match="permission denied"):
                await alice.get(b"b")
        async with cluster.client("c4", (f"http://{lagging}:2379",)) as anonymous:
            with pytest.raises(RpcError, match="user name is empty"):
                await anonymous.get(b"a/x", serializable=True)
        assert len(set(await hashes(sim, cluster))) == 1

    in_cluster(test, seed=seed, snapshot_count=snapshot_count)


async def random_auth_change(client: RpcClient, rng: random.Random) -> None:
    """Make a random change to users or roles, ignoring rejections."""
    name, role = rng.choice(["alice", "bob", "carol"]), rng.choice(["a", "b"])
    grant = rpc.AuthRoleGrantPermissionRequest(name=role)
    grant.perm.permType, grant.perm.key = rng.choice([0, 1, 2]), b"a/x"  # type: ignore[assignment]
    method, request = rng.choice([
        ("UserAdd", rpc.AuthUserAddRequest(name=name, password=f"{name}'s")),
        ("UserDelete", rpc.AuthUserDeleteRequest(name=name)),
        ("UserChangePassword", rpc.AuthUserChangePasswordRequest(name=name, password=f"{name}'s")),
        ("UserGrantRole", rpc.AuthUserGrantRoleRequest(user=name, role=role)),
        ("UserRevokeRole", rpc.AuthUserRevokeRoleRequest(name=name, role=role)),
        ("RoleAdd", rpc.AuthRoleAddRequest(name=role)),
        ("RoleDelete", rpc.AuthRoleDeleteRequest(role=role)),
        ("RoleGrantPermission", grant),
        ("AuthDisable", rpc.AuthDisableRequest()),
        ("AuthEnable", rpc.AuthEnableRequest()),
    ])  # fmt: skip
    with suppress(TercetError):
        await call_unary(client, f"Auth/{method}", request)


async def write_as(sim: SimWorld, cluster: Cluster, name: str, done: trio.Event) -> None:
    """Put and get as a user, ignoring errors."""
    async with user(sim, f"w-{name}", name, *cluster.endpoints) as client:
        while not done.is_set():
            with suppress(TercetError):
                await client.log_in()
            for key in (b"a/x", b"b/x"):
                with suppress(TercetError):
                    await client.put(key, name.encode())
                    await client.get(key)
            await sim.sleep(0.2)


@pytest.mark.costly
@pytest.mark.parametrize("seed", [11, nightly(12), nightly(13)])
def test_members_converge_after_crashes_during_user_and_role_changes(seed: int) -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        rng = random.Random(f"{seed}/auth-changes")
        done = trio.Event()
        async with cluster.client("c1") as client:
            await make_users(client)
            await call_unary(client, "Auth/AuthEnable", rpc.AuthEnableRequest())
        async with user(sim, "c2", "root", *cluster.endpoints) as root, trio.open_nursery() as nursery:
            for name in ("alice", "bob"):
                nursery.start_soon(write_as, sim, cluster, name, done)
            for step in range(80):
                if step % 20 == 5:
                    sim.crash(rng.choice(cluster.names))
                if step % 20 == 15:
                    for name in cluster.names:
                        if not sim.running(name):
                            sim.restart(name)
                with suppress(TercetError):
                    await root.log_in()
                await random_auth_change(root, rng)
                await sim.sleep(0.1)
            done.set()
        async with user(sim, "c3", "root", *cluster.endpoints) as root:
            with suppress(RpcError):  # fails if auth is disabled, in which case no token is needed
                await root.log_in()
            await call_unary(root, "Auth/AuthEnable", rpc.AuthEnableRequest())
        assert len(set(await hashes(sim, cluster))) == 1

    in_cluster(test, seed=seed, snapshot_count=50)


@pytest.mark.costly
def test_token_is_immediately_valid_on_all_members() -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        async with cluster.client("c1") as client:
            await make_users(client)
            await call_unary(client, "Auth/AuthEnable", rpc.AuthEnableRequest())
        for round_number in range(5):
            async with user(sim, f"c2-{round_number}", "alice", cluster.endpoints[0]) as alice:
                await alice.log_in()
                for number, endpoint in enumerate(cluster.endpoints):
                    sim.host(f"c3-{round_number}-{number}")
                    world = sim.world_for(f"c3-{round_number}-{number}")
                    async with open_client(world, [endpoint]) as other:
                        other.metadata = alice.metadata
                        await other.put(b"a/x", b"v")
                        assert (await other.get(b"a/x", serializable=True)).kvs

    in_cluster(test, seed=3)


def test_same_seed_gives_same_tokens_and_digest() -> None:
    def run() -> tuple[str, ...]:
        tokens: list[str] = []

        async def test(sim: SimWorld, cluster: Cluster) -> None:
            async with cluster.client("c1") as client:
                await make_users(client)
                await call_unary(client, "Auth/AuthEnable", rpc.AuthEnableRequest())
            async with user(sim, "c2", "alice", *cluster.endpoints) as alice:
                await alice.log_in()
                tokens.append(alice.metadata[0][1])

        sim = in_cluster(test, seed=7)
        return (*tokens, sim.engine.digest)

    assert run() == run()
