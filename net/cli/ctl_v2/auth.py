"""``user``, ``role`` and ``auth``."""

from __future__ import annotations

from typing import Any

import msgspec

from ..ctl.errors import Failure
from ..ctl.output import write
from ..ctl.passwords import check_end_of_input, check_password_argument, prompt_new_password
from .client import Client, ClusterError, Request, Response, key_path
from .context import Context
from .errors import plain

_NO_PERMISSIONS = {"kv": {"read": None, "write": None}}


class _ErrorBody(msgspec.Struct):
    message: str


def _client(context: Context) -> Client:
    client = context.client()
    context.debug_endpoints(client)  # twice, as etcdctl does
    return client


def _client_and_name(context: Context, what: str) -> tuple[Client, str]:
    """Return the client and the command's single argument."""
    if len(context.arguments) != 1:
        raise plain(f"Please provide a {what}")
    return _client(context), context.arguments[0]


def _request(client: Client, method: str, path: str, body: Any = None) -> Response:
    """Send an auth request. Raises ``Failure`` with the server's error."""
    try:
        response = client.send(Request(method, f"/v2/auth/{path}", json=body))
    except ClusterError as problem:
        raise plain(str(problem)) from None
    if response.status in (200, 201):
        return response
    try:
        error_body = msgspec.json.decode(response.body, type=_ErrorBody)
    except msgspec.MsgspecError:
        # etcdctl prints this error of Go's JSON decoder for the body "404 page not found".
        raise plain("invalid character 'p' after top-level value") from None
    raise plain(error_body.message)


def _path(kind: str, name: str) -> str:
    return f"{kind}s/{key_path(name).removeprefix('/v2/keys/')}"


def _list(context: Context, kind: str) -> None:
    if context.arguments:
        raise plain("No arguments accepted")
    document = msgspec.json.decode(_request(_client(context), "GET", f"{kind}s").body)
    write("".join(f"{entry[kind]}\n" for entry in document[f"{kind}s"] or ()))


def list_users(context: Context) -> None:
    """``user list``."""
    _list(context, "user")


def list_roles(context: Context) -> None:
    """``role list``."""
    _list(context, "role")


def _new_password(given: str | None) -> str:
    """Check a password from the command line, or prompt for one if ``given`` is None."""
    try:
        if given is not None:
            check_password_argument(given, "to be asked for it, omit the colon")
            return given
        password = prompt_new_password("New password: ")
        check_end_of_input()
    except Failure as failure:  # the v2 commands have other exit statuses
        raise plain(failure.text) from None
    return password


def add_user(context: Context) -> None:
    """Run ``user add``. The password follows a colon or is prompted for."""
    client, word = _client_and_name(context, "username")
    name, colon, given = word.partition(":")
    password = _new_password(given if colon else None)
    _request(client, "PUT", _path("user", name), {"user": name, "password": password, "roles": None})
    write(f"User {name} created\n")


def get_user(context: Context) -> None:
    """Run ``user get``: print the user's roles."""
    client, name = _client_and_name(context, "username")
    user = msgspec.json.decode(_request(client, "GET", _path("user", name)).body)
    roles = (role if isinstance(role, str) else role["role"] for role in user.get("roles") or ())
    write(f"User: {user['user']}\nRoles: {' '.join(roles)}\n")


def change_password(context: Context) -> None:
    """``user passwd``."""
    client, name = _client_and_name(context, "username")
    _request(client, "PUT", _path("user", name), {"user": name, "password": _new_password(None)})
    write("Password updated\n")


def _change_user(context: Context, verb: str) -> None:
    roles = context.strings("roles")
    if not roles:
        raise plain("No roles specified; please use `--roles`")
    client, name = _client_and_name(context, "username")
    _request(client, "PUT", _path("user", name), {"user": name, "roles": None, verb: roles})
    write(f"User {name} updated\n")


def grant_user(context: Context) -> None:
    """``user grant``."""
    _change_user(context, "grant")


def revoke_user(context: Context) -> None:
    """``user revoke``."""
    _change_user(context, "revoke")


def _remove(context: Context, kind: str, what: str) -> None:
    client, name = _client_and_name(context, what)
    _request(client, "DELETE", _path(kind, name))
    write(f"{kind.capitalize()} {name} removed\n")


def remove_user(context: Context) -> None:
    """``user remove``."""
    _remove(context, "user", "username")


def remove_role(context: Context) -> None:
    """``role remove``."""
    _remove(context, "role", "role name")


def _permissions(client: Client, name: str) -> dict[str, Any]:
    """Return a role's permissions. Raises ``Failure`` if the role does not exist."""
    role = msgspec.json.decode(_request(client, "GET", _path("role", name)).body)
    permissions: dict[str, Any] = role["permissions"]
    return permissions


def add_role(context: Context) -> None:
    """Run ``role add``. It fails if the role exists."""
    client, name = _client_and_name(context, "role name")
    try:
        _permissions(client, name)
    except Failure:
        _request(client, "PUT", _path("role", name), {"role": name, "permissions": _NO_PERMISSIONS})
        write(f"Role {name} created\n")
    else:
        raise plain(f"Role {name} already exists")


def get_role(context: Context) -> None:
    """Run ``role get``: print the paths that the role may read and write."""
    client, name = _client_and_name(context, "role name")
    permissions = _permissions(client, name)["kv"]
    write(f"Role: {name}\n")
    for title, kind in (("KV Read", "read"), ("KV Write", "write")):
        write(f"{title}:\n" + "".join(f"\t{path}\n" for path in permissions[kind] or ()))


def _change_role(context: Context, verb: str) -> None:
    """Grant or revoke, as ``verb`` says, the access to ``--path`` that the flags select."""
    path = context.text("path")
    if not path:
        raise plain("No path specified; please use `--path`")
    canonical = "/" + path.lstrip("/")
    if path != canonical:
        raise plain(f"Not canonical path; please use `--path={canonical}`")
    chosen = [name for name in ("read", "write", "readwrite") if context.flag(name)]
    if len(chosen) != 1:
        raise plain("Please specify exactly one of --read, --write or --readwrite")
    client, name = _client_and_name(context, "role name")
    _permissions(client, name)  # fails if the role does not exist
    (access,) = chosen
    permissions = {
        "read": [path] if access in ("read", "readwrite") else None,
        "write": [path] if access in ("write", "readwrite") else None,
    }
    body = {"role": name, "permissions": _NO_PERMISSIONS, verb: {"kv": permissions}}
    _request(client, "PUT", _path("role", name), body)
    write(f"Role {name} updated\n")


def grant_role(context: Context) -> None:
    """``role grant``."""
    _change_role(context, "grant")


def revoke_role(context: Context) -> None:
    """``role revoke``."""
    _change_role(context, "revoke")


def enable(context: Context) -> None:
    """``auth enable``."""
    _set_auth(context, "PUT", "Enabled")


def disable(context: Context) -> None:
    """``auth disable``."""
    _set_auth(context, "DELETE", "Disabled")


def _set_auth(context: Context, method: str, new_state: str) -> None:
    if context.arguments:
        raise plain("No arguments accepted")
    _request(_client(context), method, "enable")
    write(f"Authentication {new_state}\n")
