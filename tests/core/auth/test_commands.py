"""Each auth command passes all fields of its request to the store, and reports what the store has."""

from __future__ import annotations

from typing import Any

import pytest

from tercet.core import rpc_errors
from tercet.core.auth.commands import AUTH_COMMANDS, AuthCommands
from tercet.core.auth.values import WRITE, Permission, Role, User
from tercet.core.rpc_errors import RpcError
from tercet.core.wire.services import METHODS

from tests.support.core.auth.machine import GRANTS, AuthMachine

_HASH = {"name": "new", "hashedPassword": "aGFzaA=="}
_BAD_HASH = rpc_errors.undecodable("a password's hash")
_RANGE = {"key": b"x", "range_end": b"y"}
_GRANT = ("RoleGrantPermission", {"name": "new", "perm": {"permType": WRITE, **_RANGE}})
_ADD_ROLE = ("RoleAdd", {"name": "new"})
_ADD_USER = ("UserAdd", {"name": "new"})
_GRANT_ROLE = ("UserGrantRole", {"user": "new", "role": "r"})


def _apply(member: AuthMachine, name: str, fields: dict[str, Any]) -> Any:
    """Apply a command as root, and return its response or its error."""
    method = METHODS[f"/etcdserverpb.Auth/{name}"]
    result = member.apply(AUTH_COMMANDS[name], method.request(**fields), "root")
    assert not result.events
    return result.error or method.response.FromString(result.body)


@pytest.mark.parametrize(("commands", "stored"), [
    ([("UserAdd", _HASH)], User("new", b"hash")),
    ([("UserAdd", {"name": "new", "hashedPassword": "?", "options": {"no_password": True}})],
     User("new", no_password=True)),
    ([_ADD_USER, ("UserChangePassword", _HASH)], User("new", b"hash")),
    ([_ADD_USER, _GRANT_ROLE], User("new", roles=("r",))),
    ([_ADD_USER, _GRANT_ROLE, ("UserRevokeRole", {"name": "new", "role": "r"})], User("new")),
    ([_ADD_USER, ("UserDelete", {"name": "new"})], None),
    ([_ADD_ROLE, _GRANT], Role("new", (Permission(WRITE, b"x", b"y"),))),
    ([_ADD_ROLE, _GRANT, ("RoleRevokePermission", {"role": "new", **_RANGE})], Role("new")),
    ([_ADD_ROLE, ("RoleDelete", {"role": "new"})], None),
])  # fmt: skip
def test_commands_store_a_user_or_a_role(commands: list[Any], stored: User | Role | None) -> None:
    member = AuthMachine()
    for name, fields in commands:
        assert _apply(member, name, fields).ByteSize() == 0
    auth = member.machine.auth
    assert {**auth.users, **auth.roles}.get("new") == stored


def test_reads_report_the_store() -> None:
    member = AuthMachine()
    _apply(member, *_ADD_ROLE)
    status = _apply(member, "AuthStatus", {})
    assert (status.enabled, status.authRevision) == (True, member.machine.auth.revision)
    assert _apply(member, "UserList", {}).users == ["alice", "bob", "root"]
    assert _apply(member, "RoleList", {}).roles == ["new", "r"]
    permissions = _apply(member, "RoleGet", {"role": "r"}).perm
    assert {(one.permType, one.key, one.range_end) for one in permissions} == set(GRANTS)


@pytest.mark.parametrize(("name", "fields", "error"), [
    ("RoleGrantPermission", {"name": "r"}, rpc_errors.PERMISSION_NOT_GIVEN),
    ("RoleGrantPermission", {"name": "new"}, rpc_errors.ROLE_NOT_FOUND),
    ("UserAdd", {"name": "new", "hashedPassword": "aGFz aA=="}, _BAD_HASH),
    ("UserChangePassword", {"name": "bob", "hashedPassword": "ü"}, _BAD_HASH),
])  # fmt: skip
def test_invalid_command_changes_nothing(name: str, fields: dict[str, Any], error: RpcError) -> None:
    member = AuthMachine()
    rows = member.machine.auth.rows()
    assert _apply(member, name, fields) == error
    assert member.machine.auth.rows() == rows


@pytest.mark.parametrize("payload", [b"short", bytes(9) + b"\xff"])
def test_malformed_login_is_rejected(payload: bytes) -> None:
    handlers = AuthCommands(AuthMachine().machine.auth, lambda: 1).handlers()
    with pytest.raises(RpcError, match="AuthenticateRequest"):
        handlers[AUTH_COMMANDS["Authenticate"]](payload)
