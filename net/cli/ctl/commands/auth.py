"""``auth enable``, ``disable`` and ``status``."""

from __future__ import annotations

from tercet.core.rpc_errors import RpcError
from tercet.core.wire.proto import rpc_pb2 as rpc

from ..blocking_client import BlockingClient, call_once
from ..context import Context
from ..output import write

__all__ = ["disable", "enable", "status"]

ROLELESS = "etcdserver: root user does not have root role"


def enable(context: Context) -> None:
    """Run ``auth enable``, granting the root role to the root user if it is missing."""
    context.require(not context.arguments, "auth enable command does not accept any arguments")
    with BlockingClient(context.settings()) as client:
        while True:
            try:
                client.call("/etcdserverpb.Auth/AuthEnable", rpc.AuthEnableRequest(), rpc.AuthEnableResponse)
                break
            except RpcError as error:
                if error.message != ROLELESS:
                    raise
            _grant_root_role(client)
    write("Authentication Enabled\n")


def _grant_root_role(client: BlockingClient) -> None:
    try:
        client.call(
            "/etcdserverpb.Auth/RoleAdd", rpc.AuthRoleAddRequest(name="root"), rpc.AuthRoleAddResponse
        )
    except RpcError as error:
        if error.message != "etcdserver: role name already exists":
            raise
    request = rpc.AuthUserGrantRoleRequest(user="root", role="root")
    client.call("/etcdserverpb.Auth/UserGrantRole", request, rpc.AuthUserGrantRoleResponse)


def disable(context: Context) -> None:
    """``auth disable``."""
    context.require(not context.arguments, "auth disable command does not accept any arguments")
    path = "/etcdserverpb.Auth/AuthDisable"
    call_once(context.settings(), path, rpc.AuthDisableRequest(), rpc.AuthDisableResponse)
    write("Authentication Disabled\n")


def status(context: Context) -> None:
    """``auth status``, of etcd 3.5."""
    context.require(not context.arguments, "auth status command does not accept any arguments")
    path = "/etcdserverpb.Auth/AuthStatus"
    response = call_once(context.settings(), path, rpc.AuthStatusRequest(), rpc.AuthStatusResponse)
    context.show("auth_status", response)
