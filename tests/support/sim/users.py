"""Create users in a simulated cluster, and connect as one of them."""

from __future__ import annotations

from typing import Any

from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.core.wire.services import METHODS
from tercet.net.client.rpc.client import RpcClient, open_client
from tercet.sim.world.world import SimWorld


async def call_unary(client: RpcClient, method: str, request: Any) -> Any:
    """Make a unary call."""
    path = f"/etcdserverpb.{method}"
    return await client.call(path, request, METHODS[path].response.FromString)


async def make_users(client: RpcClient) -> None:
    """Create root, and alice with full access to a/."""
    for name in ("root", "alice"):
        await call_unary(client, "Auth/UserAdd", rpc.AuthUserAddRequest(name=name, password=f"{name}'s"))
    await call_unary(client, "Auth/UserGrantRole", rpc.AuthUserGrantRoleRequest(user="root", role="root"))
    await call_unary(client, "Auth/RoleAdd", rpc.AuthRoleAddRequest(name="a"))
    grant = rpc.AuthRoleGrantPermissionRequest(name="a")
    grant.perm.permType, grant.perm.key, grant.perm.range_end = 2, b"a/", b"a0"  # type: ignore[assignment]
    await call_unary(client, "Auth/RoleGrantPermission", grant)
    await call_unary(client, "Auth/UserGrantRole", rpc.AuthUserGrantRoleRequest(user="alice", role="a"))


def user(sim: SimWorld, host: str, name: str, *endpoints: str) -> RpcClient:
    """Return a client for a user that logs in again whenever its token is invalid."""
    sim.host(host)
    return open_client(sim.world_for(host), endpoints, login=(name, f"{name}'s"))
