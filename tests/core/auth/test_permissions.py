"""Table-driven tests of the authorization rules for each command."""

from __future__ import annotations

import pytest
from google.protobuf.message import Message

from tercet.core import rpc_errors
from tercet.core.auth.authorize import check_range, require_txn
from tercet.core.auth.commands import AUTH_COMMANDS, encode_authenticate, unwrap, wrap
from tercet.core.auth.values import ANONYMOUS, Identity
from tercet.core.machine import Command, encode_command
from tercet.core.raft.types import Entry
from tercet.core.rpc_errors import RpcError
from tercet.core.wire.proto import internal_pb2 as internal
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.sim.checkers.state_dump import dump

from tests.support.core.auth.machine import AuthMachine
from tests.support.core.restart import restarted
from tests.support.core.steps import error_of

_DENIED = rpc_errors.PERMISSION_DENIED


def _range(key: bytes, end: bytes = b"") -> rpc.RequestOp:
    return rpc.RequestOp(request_range=rpc.RangeRequest(key=key, range_end=end))


def _put(key: bytes, **options: object) -> rpc.RequestOp:
    return rpc.RequestOp(request_put=rpc.PutRequest(key=key, value=b"n", **options))  # type: ignore[arg-type]


def _delete(key: bytes, end: bytes = b"", prev_kv: bool = False) -> rpc.RequestOp:
    request = rpc.DeleteRangeRequest(key=key, range_end=end, prev_kv=prev_kv)
    return rpc.RequestOp(request_delete_range=request)


def _nested(inner: rpc.TxnRequest) -> rpc.RequestOp:
    return rpc.RequestOp(request_txn=inner)


def _txn(
    *success: rpc.RequestOp, failure: tuple[rpc.RequestOp, ...] = (), compare: bytes = b""
) -> rpc.TxnRequest:
    compares = [rpc.Compare(key=compare, target=rpc.Compare.VERSION)] if compare else []
    return rpc.TxnRequest(compare=compares, success=success, failure=failure)


# Command, request, and whether alice (readwrite [a,c), read [c,e), write w, readwrite [t,u)) is allowed.
_WRITES: list[tuple[int, Message, bool]] = [
    (Command.PUT, rpc.PutRequest(key=b"a"), True),
    (Command.PUT, rpc.PutRequest(key=b"b\xff"), True),
    (Command.PUT, rpc.PutRequest(key=b"c"), False),
    (Command.PUT, rpc.PutRequest(key=b"z"), False),
    (Command.PUT, rpc.PutRequest(key=b"w"), True),
    (Command.PUT, rpc.PutRequest(key=b"a", prev_kv=True), True),
    (Command.PUT, rpc.PutRequest(key=b"w", prev_kv=True), False),
    (Command.PUT, rpc.PutRequest(key=b"c", prev_kv=True), False),
    (Command.PUT, rpc.PutRequest(key=b"a", lease=5), False),
    (Command.DELETE_RANGE, rpc.DeleteRangeRequest(key=b"a"), True),
    (Command.DELETE_RANGE, rpc.DeleteRangeRequest(key=b"a", range_end=b"c"), True),
    (Command.DELETE_RANGE, rpc.DeleteRangeRequest(key=b"a", range_end=b"d"), False),
    (Command.DELETE_RANGE, rpc.DeleteRangeRequest(key=b"a", range_end=b"\0"), False),
    (Command.DELETE_RANGE, rpc.DeleteRangeRequest(key=b"w"), True),
    (Command.DELETE_RANGE, rpc.DeleteRangeRequest(key=b"w", prev_kv=True), False),
    (Command.DELETE_RANGE, rpc.DeleteRangeRequest(key=b"a", range_end=b"c", prev_kv=True), True),
    (Command.DELETE_RANGE, rpc.DeleteRangeRequest(key=b"z"), False),
    (Command.TXN, _txn(), True),
    (Command.TXN, _txn(_put(b"a"), _range(b"a", b"e")), True),
    (Command.TXN, _txn(_put(b"z")), False),
    (Command.TXN, _txn(_range(b"z")), False),
    (Command.TXN, _txn(_range(b"a", b"f")), False),
    (Command.TXN, _txn(_range(b"a"), failure=(_range(b"z"),)), False),
    (Command.TXN, _txn(_put(b"a"), compare=b"d"), True),
    (Command.TXN, _txn(_put(b"a"), compare=b"w"), False),
    (Command.TXN, _txn(_put(b"a"), compare=b"z"), False),
    (Command.TXN, _txn(_put(b"w")), True),
    (Command.TXN, _txn(_put(b"w", prev_kv=True)), False),
    (Command.TXN, _txn(_put(b"a", prev_kv=True)), True),
    (Command.TXN, _txn(_put(b"a", lease=5)), False),
    (Command.TXN, _txn(failure=(_put(b"a", lease=5),)), False),
    (Command.TXN, _txn(_nested(_txn(failure=(_put(b"a", lease=5),)))), False),
    (Command.TXN, _txn(_delete(b"w")), True),
    (Command.TXN, _txn(_delete(b"w", prev_kv=True)), False),
    (Command.TXN, _txn(_delete(b"a", b"d")), False),
    (Command.TXN, _txn(_nested(_txn(_put(b"a")))), True),
    (Command.TXN, _txn(_nested(_txn(_range(b"z")))), False),
    (Command.TXN, _txn(_nested(_txn(_put(b"a"), compare=b"z"))), False),
    (Command.TXN, _txn(failure=(_nested(_txn(failure=(_delete(b"z"),))),)), False),
    (Command.LEASE_REVOKE, rpc.LeaseRevokeRequest(ID=5), False),
    (Command.LEASE_GRANT, rpc.LeaseGrantRequest(ID=6, TTL=60), True),
    (Command.COMPACTION, rpc.CompactionRequest(revision=2), True),
    (Command.ALARM, rpc.AlarmRequest(), True),
]


@pytest.mark.parametrize(("kind", "request_", "allowed"), _WRITES)
def test_user_is_limited_to_the_permissions_of_their_roles(
    kind: int, request_: Message, allowed: bool
) -> None:
    outcome = AuthMachine().apply(kind, request_, "alice")
    assert outcome.error == (None if allowed else _DENIED)
    assert allowed or not (outcome.body or outcome.references or outcome.events)


@pytest.mark.parametrize(("kind", "request_", "allowed"), _WRITES)
def test_root_is_allowed_everything(kind: int, request_: Message, allowed: bool) -> None:
    assert AuthMachine().apply(kind, request_, "root").error is None


_FREE = (Command.LEASE_GRANT, Command.COMPACTION, Command.ALARM)


@pytest.mark.parametrize(("kind", "request_", "allowed"), [row for row in _WRITES if row[1].ByteSize()])
def test_anonymous_and_roleless_users_are_denied(kind: int, request_: Message, allowed: bool) -> None:
    world = AuthMachine()
    anonymous, bob, unknown = (world.apply(kind, request_, user).error for user in ("", "bob", "mallory"))
    if kind in _FREE:
        assert anonymous is None
    else:
        assert anonymous == rpc_errors.USER_EMPTY
        assert bob == unknown == _DENIED


@pytest.mark.parametrize(("kind", "request_", "allowed"), _WRITES)
def test_everything_is_allowed_while_auth_is_disabled(kind: int, request_: Message, allowed: bool) -> None:
    world = AuthMachine()
    world.auth("AuthDisable", rpc.AuthDisableRequest(), "root")
    assert world.apply(kind, request_).error is None


def test_wrapped_proposal_is_applied_after_auth_is_disabled() -> None:
    world = AuthMachine()
    old = world.machine.auth.revision
    world.auth("AuthDisable", rpc.AuthDisableRequest(), "root")
    assert world.apply(Command.PUT, rpc.PutRequest(key=b"z"), "alice", old).error is None
    assert world.apply(Command.PUT, rpc.PutRequest(key=b"z"), "mallory").error is None


def test_request_with_an_old_auth_revision_is_rejected() -> None:
    world = AuthMachine()
    old = world.machine.auth.revision
    world.auth("RoleAdd", rpc.AuthRoleAddRequest(name="new"), "root")
    put = rpc.PutRequest(key=b"a")
    assert world.apply(Command.PUT, put, "alice", old).error == rpc_errors.AUTH_OLD_REVISION
    assert world.apply(Command.PUT, put, "root", old).error == rpc_errors.AUTH_OLD_REVISION
    assert world.apply(Command.PUT, put, "alice").error is None


def test_lease_revoke_requires_write_access_to_all_its_keys() -> None:
    world = AuthMachine()
    world.apply(Command.LEASE_GRANT, rpc.LeaseGrantRequest(ID=8, TTL=60))
    assert world.apply(Command.PUT, rpc.PutRequest(key=b"a", lease=8), "alice").error is None
    assert world.apply(Command.LEASE_REVOKE, rpc.LeaseRevokeRequest(ID=8), "bob").error == _DENIED
    assert world.apply(Command.LEASE_REVOKE, rpc.LeaseRevokeRequest(ID=8), "alice").error is None


def test_access_to_a_lease_does_not_grant_access_to_a_key() -> None:
    world = AuthMachine()
    world.apply(Command.LEASE_GRANT, rpc.LeaseGrantRequest(ID=8, TTL=60))
    assert world.apply(Command.PUT, rpc.PutRequest(key=b"a", lease=8), "alice").error is None
    for key in (b"c", b"z"):
        assert world.apply(Command.PUT, rpc.PutRequest(key=key, lease=8), "alice").error == _DENIED
    unknown = rpc.PutRequest(key=b"a", lease=77)
    assert world.apply(Command.PUT, unknown, "alice").error == rpc_errors.LEASE_NOT_FOUND


def test_lease_expiry_deletes_keys_without_a_permission_check() -> None:
    world = AuthMachine()
    assert world.apply(Command.LEASE_EXPIRE, internal.LeaseExpire(ID=5, term=1)).error is None
    assert world.machine.store.latest(b"z") is None


_ADMIN: list[tuple[str, Message]] = [
    ("AuthEnable", rpc.AuthEnableRequest()),
    ("AuthDisable", rpc.AuthDisableRequest()),
    ("AuthStatus", rpc.AuthStatusRequest()),
    ("UserAdd", rpc.AuthUserAddRequest(name="new")),
    ("UserList", rpc.AuthUserListRequest()),
    ("UserDelete", rpc.AuthUserDeleteRequest(name="bob")),
    ("UserChangePassword", rpc.AuthUserChangePasswordRequest(name="bob")),
    ("UserGrantRole", rpc.AuthUserGrantRoleRequest(user="bob", role="r")),
    ("UserRevokeRole", rpc.AuthUserRevokeRoleRequest(name="alice", role="r")),
    ("RoleAdd", rpc.AuthRoleAddRequest(name="new")),
    ("RoleList", rpc.AuthRoleListRequest()),
    ("RoleDelete", rpc.AuthRoleDeleteRequest(role="r")),
    ("RoleRevokePermission", rpc.AuthRoleRevokePermissionRequest(role="r", key=b"w")),
    ("UserGet", rpc.AuthUserGetRequest(name="root")),
    ("UserGet", rpc.AuthUserGetRequest(name="bob")),
    ("RoleGet", rpc.AuthRoleGetRequest(role="r")),
]


@pytest.mark.parametrize(("method", "request_"), _ADMIN)
def test_user_and_role_management_requires_root(method: str, request_: Message) -> None:
    world = AuthMachine()
    kind = AUTH_COMMANDS[method]
    before = world.machine.auth.rows()
    assert world.apply(kind, request_).error == rpc_errors.USER_EMPTY
    assert world.apply(kind, request_, "mallory").error == _DENIED
    caller = "bob" if "bob" not in str(request_) else "alice"
    assert world.apply(kind, request_, caller).error == _DENIED
    assert world.machine.auth.rows() == before
    assert world.apply(kind, request_, "root").error is None


def test_users_can_read_their_own_user_and_roles() -> None:
    world = AuthMachine()
    user = world.auth("UserGet", rpc.AuthUserGetRequest(name="alice"), "alice")
    assert list(rpc.AuthUserGetResponse.FromString(user.body).roles) == ["r"]
    anonymous_result = world.apply(AUTH_COMMANDS["UserGet"], rpc.AuthUserGetRequest(name=""))
    assert anonymous_result.error == rpc_errors.USER_EMPTY
    role = world.auth("RoleGet", rpc.AuthRoleGetRequest(role="r"), "alice")
    assert len(rpc.AuthRoleGetResponse.FromString(role.body).perm) == 4


@pytest.mark.parametrize(
    ("key", "end", "error"),
    [
        (b"a", b"", None), (b"a", b"e", None), (b"d", b"", None), (b"a", b"e\0", _DENIED),
        (b"w", b"", _DENIED), (b"a", b"\0", _DENIED), (b"z", b"", _DENIED),
    ],
)  # fmt: skip
def test_reads_are_checked_like_writes(key: bytes, end: bytes, error: RpcError | None) -> None:
    machine = AuthMachine().machine
    auth = machine.auth
    request = rpc.RangeRequest(key=key, range_end=end)
    assert check_range(auth, Identity("alice", auth.revision), request) == error
    assert check_range(auth, Identity("root", auth.revision), request) is None
    assert check_range(auth, Identity("bob", auth.revision), request) == _DENIED
    assert check_range(auth, ANONYMOUS, request) == rpc_errors.USER_EMPTY
    read_only = _txn(_range(key, end))
    assert error_of(require_txn(auth, Identity("alice", auth.revision), read_only, machine.lessor)) == error


def test_readable_intervals_are_merged_and_unbounded_for_root_or_without_auth() -> None:
    auth = AuthMachine().machine.auth
    assert auth.readable("alice") == [(b"a", b"e"), (b"t", b"u")]
    assert auth.readable("bob") == auth.readable("mallory") == []
    assert auth.readable("root") == [(b"", None)]
    auth.disable()
    assert auth.readable("mallory") == [(b"", None)]


def test_wrap_and_unwrap_round_trip() -> None:
    caller = Identity("jürgen", 2**64 - 1)
    assert unwrap(wrap(caller, 3, b"payload")) == (caller, 3, b"payload")


def test_oversized_user_name_is_wrapped_as_anonymous() -> None:
    assert unwrap(wrap(Identity("x" * 65_535, 3), 3, b""))[0].name == "x" * 65_535
    assert unwrap(wrap(Identity("x" * 65_536, 3), 3, b""))[0].name == ""


@pytest.mark.parametrize("size", range(15))
def test_truncated_envelope_is_rejected(size: int) -> None:
    whole = wrap(Identity("alice", 3), Command.PUT, b"")
    with pytest.raises(RpcError):
        unwrap(whole[:size])


def test_nested_envelope_is_rejected() -> None:
    world = AuthMachine()
    inner = wrap(Identity("root", 99), Command.PUT, rpc.PutRequest(key=b"z").SerializeToString())
    outer = wrap(Identity("alice", 99), Command.AS_USER, inner)
    data = encode_command(Command.AS_USER, 1, 1, outer)
    outcome = world.machine.apply(Entry(1, world.machine.applied_index + 1, data))
    assert outcome.error is not None
    assert not outcome.events


def test_restored_machine_enforces_auth_identically() -> None:
    world = AuthMachine()
    again = restarted(world.machine)
    assert dump(again) == dump(world.machine)
    assert again.auth.enabled
    entry = Entry(
        1, again.applied_index + 1,
        encode_command(Command.PUT, 1, 1, rpc.PutRequest(key=b"a").SerializeToString()),
    )  # fmt: skip
    assert again.apply(entry).error == world.machine.apply(entry).error == rpc_errors.USER_EMPTY
    assert dump(again) == dump(world.machine)


def test_authenticate_returns_the_index_but_not_the_secret() -> None:
    world = AuthMachine()
    machine = world.machine
    machine.auth.take_token_events()
    payload = encode_authenticate("alice", machine.auth.revision, b"D" * 32)
    data = encode_command(AUTH_COMMANDS["Authenticate"], 1, 1, payload)  # type: ignore[arg-type]
    outcome = machine.apply(Entry(1, machine.applied_index + 1, data))
    assert outcome.error is None
    assert rpc.AuthenticateResponse.FromString(outcome.body).token == str(machine.applied_index)
    assert [notice.index for notice in machine.auth.take_token_events()] == [machine.applied_index]
