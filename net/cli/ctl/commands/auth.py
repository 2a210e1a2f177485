"""The ``auth``, ``user`` and ``role`` commands."""

from __future__ import annotations

from typing import Any, Final

from tercet.core.rpc_errors import RpcError
from tercet.core.wire.proto import auth_pb2
from tercet.core.wire.proto import rpc_pb2 as rpc

from ..blocking_client import BlockingClient, call_once
from ..context import Context
from ..output import write, write_error
from ..passwords import check_end_of_input, check_password_argument, new_password, piped_password
from .kv import key_range

ROOT_ROLE_MISSING = "etcdserver: root user does not have root role"


def enable(context: Context) -> None:
    """Run ``auth enable``, granting the root role to the root user if it is missing."""
    context.require(not context.arguments, "auth enable command does not accept any arguments")
    with BlockingClient(context.settings()) as client:
        while True:
            try:
                client.call("/etcdserverpb.Auth/AuthEnable", rpc.AuthEnableRequest(), rpc.AuthEnableResponse)
                break
            except RpcError as error:
                if error.message != ROOT_ROLE_MISSING:
                    raise
            _grant_root_role(client)
    write("Authentication Enabled\n")


def _grant_root_role(client: BlockingClient) -> None:
    """Create the root role unless it exists, and grant it to the root user."""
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
    """``auth status``."""
    context.require(not context.arguments, "auth status command does not accept any arguments")
    path = "/etcdserverpb.Auth/AuthStatus"
    response = call_once(context.settings(), path, rpc.AuthStatusRequest(), rpc.AuthStatusResponse)
    context.show("auth_status", response)


def user_add(context: Context) -> None:
    """Run ``user add``. The password comes from the argument, a flag, a prompt or stdin, or is omitted."""
    name = _only_name(context, "user add", "user")
    password = context.text("new-user-password")
    options = auth_pb2.UserAddOptions(no_password=context.flag("no-password"))
    if "new-user-password" in context.given:
        context.require(
            not options.no_password,
            "--no-password and --new-user-password are mutually exclusive: omit --no-password to set the"
            " password, or --new-user-password for a user who has only a certificate",
        )
        context.require(
            bool(password),
            "--new-user-password is empty: pass the password, or omit the flag to be asked for it;"
            " for a user who has only a certificate, use --no-password instead",
        )
        check_password_argument(password)
    elif options.no_password:
        if ":" in name:  # valid in etcdctl, and in the common name of a certificate
            write_error(
                "Warning: with --no-password, the text after the colon is part of the user name;"
                " if it is a password, delete this user, and add it again without --no-password\n"
            )
    else:
        name, colon, password = name.partition(":")
        if colon:
            context.require(bool(name), "empty user name is not allowed")
            check_password_argument(password)
        else:
            password = _read_new_password(context, name)
    response = _call_auth(context, "UserAdd", name=name, password=password, options=options)
    context.show("user_add", response, name)


def user_delete(context: Context) -> None:
    """``user delete``."""
    _show_named(context, "user_delete", "UserDelete", "name", _only_name(context, "user delete", "user"))


def user_get(context: Context) -> None:
    """Run ``user get``: list the roles, with their permissions if ``--detail`` is set."""
    name = _only_name(context, "user get", "user")
    if not context.flag("detail"):
        _show_named(context, "user_get", "UserGet", "name", name)
        return
    response = _call_auth(context, "UserGet", name=name)
    write(f"User: {name}\n")
    for role in response.roles:
        write("\n")
        _show_named(context, "role_get", "RoleGet", "role", role)


def user_list(context: Context) -> None:
    """``user list``."""
    context.require(not context.arguments, "user list command requires no arguments")
    context.show("user_list", _call_auth(context, "UserList"))


def passwd(context: Context) -> None:
    """``user passwd``."""
    name = _only_name(context, "user passwd", "user")
    password = _read_new_password(context, name)
    context.show("user_passwd", _call_auth(context, "UserChangePassword", name=name, password=password))


def grant_role(context: Context) -> None:
    """``user grant-role``."""
    context.require(
        len(context.arguments) == 2, "user grant command requires user name and role name as its argument"
    )
    user, role = context.arguments
    context.show("user_grant", _call_auth(context, "UserGrantRole", user=user, role=role), user, role)


def revoke_role(context: Context) -> None:
    """``user revoke-role``."""
    context.require(
        len(context.arguments) == 2, "user revoke-role requires user name and role name as its argument"
    )
    user, role = context.arguments
    context.show("user_revoke", _call_auth(context, "UserRevokeRole", name=user, role=role), user, role)


_PERMISSION_TYPES: Final = {
    "READ": auth_pb2.Permission.READ,
    "WRITE": auth_pb2.Permission.WRITE,
    "READWRITE": auth_pb2.Permission.READWRITE,
}


def role_add(context: Context) -> None:
    """``role add``."""
    _show_named(context, "role_add", "RoleAdd", "name", _only_name(context, "role add", "role"))


def role_delete(context: Context) -> None:
    """``role delete``."""
    _show_named(context, "role_delete", "RoleDelete", "role", _only_name(context, "role delete", "role"))


def role_get(context: Context) -> None:
    """``role get``."""
    _show_named(context, "role_get", "RoleGet", "role", _only_name(context, "role get", "role"))


def role_list(context: Context) -> None:
    """``role list``."""
    context.require(not context.arguments, "role list command requires no arguments")
    context.show("role_list", _call_auth(context, "RoleList"))


def _parse_range(context: Context, key_position: int) -> tuple[bytes, bytes]:
    """Return the key and the range end of a permission, from the arguments KEY [END] and the flags.

    KEY is the argument at ``key_position``. If it is empty, END is ignored.
    """
    prefix = context.flag("prefix")
    from_key = context.flag("from-key")
    key = context.raw(key_position)
    has_end = len(context.arguments) > key_position + 1
    if key and has_end:
        context.require(not prefix, "unexpected endkey argument with --prefix flag")
        context.require(not from_key, "unexpected endkey argument with --from-key flag")
        return key, context.raw(key_position + 1)
    context.require(not (prefix and from_key), "--from-key and --prefix flags are mutually exclusive")
    if not key:  # with either flag, this selects all keys
        return key_range(b"\0", b"", prefix=False, from_key=from_key or prefix)
    return key_range(key, b"", prefix=prefix, from_key=from_key)


def grant_permission(context: Context) -> None:
    """``role grant-permission``."""
    context.require(
        len(context.arguments) >= 3,
        "role grant command requires role name, permission type, and key [endkey] as its argument",
    )
    role = context.arguments[0]
    kind = context.arguments[1].upper()
    context.require(kind in _PERMISSION_TYPES, f"invalid permission type: {context.arguments[1]}")
    key, end = _parse_range(context, key_position=2)
    permission = auth_pb2.Permission(permType=_PERMISSION_TYPES[kind], key=key, range_end=end)
    response = _call_auth(context, "RoleGrantPermission", name=role, perm=permission)
    context.show("role_grant", response, role)


def revoke_permission(context: Context) -> None:
    """``role revoke-permission``."""
    context.require(
        len(context.arguments) >= 2,
        "role revoke-permission command requires role name and key [endkey] as its argument",
    )
    role = context.arguments[0]
    key, end = _parse_range(context, key_position=1)
    response = _call_auth(context, "RoleRevokePermission", role=role, key=key, range_end=end)
    context.show("role_revoke", response, role, context.raw(1), end)


# Helpers shared by the user and role commands.


def _call_auth(context: Context, method: str, **fields: Any) -> Any:
    """Call a method of the Auth service with a request built from ``fields``."""
    request = getattr(rpc, f"Auth{method}Request")(**fields)
    response_type = getattr(rpc, f"Auth{method}Response")
    path = f"/etcdserverpb.Auth/{method}"
    return call_once(context.settings(), path, request, response_type, long_running=True)


def _read_new_password(context: Context, user: str) -> str:
    password = new_password(user) if context.flag("interactive") else piped_password()
    context.settings()  # a login may read the next line
    check_end_of_input()
    return password


def _only_name(context: Context, command: str, subject: str) -> str:
    """Return the command's single name argument."""
    context.require(len(context.arguments) == 1, f"{command} command requires {subject} name as its argument")
    return context.arguments[0]


def _show_named(context: Context, kind: str, method: str, field: str, name: str) -> None:
    """Call a method with one name and print the response."""
    context.show(kind, _call_auth(context, method, **{field: name}), name)
