"""The auth store: rejected changes, revision increments and persistence."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from tercet.core import rpc_errors
from tercet.core.auth import store
from tercet.core.auth.store import AUTH, ROLES, USERS, AuthStore
from tercet.core.auth.tokens import CLEAR, TokenEvent
from tercet.core.auth.values import READ, READWRITE, WRITE, Permission, Role, User, encode_role, encode_user
from tercet.core.errors import Corruption
from tercet.core.rpc_errors import RpcError


def _with_root() -> AuthStore:
    auth = AuthStore()
    auth.add_user("root", b"hash", no_password=False)
    auth.grant_role("root", "root")
    auth.add_user("alice", b"hash", no_password=False)
    auth.add_role("r")
    auth.grant_permission("r", Permission(READ, b"a", b"c"))
    auth.grant_role("alice", "r")
    auth.add_user("certified", b"", no_password=True)
    auth.add_role("root")
    auth.take_token_events()
    return auth


def test_enabling_needs_a_root_user_with_the_root_role() -> None:
    auth = AuthStore()
    with pytest.raises(RpcError) as caught:
        auth.enable()
    assert caught.value == rpc_errors.ROOT_USER_MISSING
    auth.add_user("root", b"", no_password=True)
    with pytest.raises(RpcError) as caught:
        auth.enable()
    assert caught.value == rpc_errors.ROOT_ROLE_MISSING
    auth.grant_role("root", "root")
    auth.enable()
    assert auth.enabled


def test_every_change_except_enabling_increments_the_revision() -> None:
    auth = AuthStore()
    seen = [auth.revision]
    changes: list[Callable[[], None]] = [
        lambda: auth.add_user("root", b"h", no_password=False),
        lambda: auth.grant_role("root", "root"),
        lambda: auth.add_role("r"),
        lambda: auth.grant_permission("r", Permission(WRITE, b"k")),
        lambda: auth.revoke_permission("r", b"k", b""),
        lambda: auth.grant_role("root", "r"),
        lambda: auth.revoke_role("root", "r"),
        lambda: auth.change_password("root", b"i"),
        lambda: auth.delete_role("r"),
    ]
    for change in changes:
        change()
        seen.append(auth.revision)
    assert seen == list(range(1, 11))
    auth.grant_role("root", "root")  # already granted
    auth.enable()
    assert auth.revision == 10
    auth.disable()
    assert auth.revision == 11


@pytest.mark.parametrize(
    ("change", "error"),
    [
        (lambda a: a.add_user("", b"", no_password=False), rpc_errors.USER_EMPTY),
        (lambda a: a.add_user("alice", b"", no_password=False), rpc_errors.USER_EXISTS),
        (lambda a: a.delete_user("nobody"), rpc_errors.USER_NOT_FOUND),
        (lambda a: a.delete_user("root"), rpc_errors.INVALID_AUTH_MANAGEMENT),
        (lambda a: a.change_password("nobody", b""), rpc_errors.USER_NOT_FOUND),
        (lambda a: a.grant_role("nobody", "r"), rpc_errors.USER_NOT_FOUND),
        (lambda a: a.grant_role("alice", "none"), rpc_errors.ROLE_NOT_FOUND),
        (lambda a: a.revoke_role("nobody", "r"), rpc_errors.USER_NOT_FOUND),
        (lambda a: a.revoke_role("alice", "root"), rpc_errors.ROLE_NOT_GRANTED),
        (lambda a: a.revoke_role("root", "root"), rpc_errors.INVALID_AUTH_MANAGEMENT),
        (lambda a: a.add_role(""), rpc_errors.ROLE_EMPTY),
        (lambda a: a.add_role("r"), rpc_errors.ROLE_EXISTS),
        (lambda a: a.delete_role("none"), rpc_errors.ROLE_NOT_FOUND),
        (lambda a: a.delete_role("root"), rpc_errors.INVALID_AUTH_MANAGEMENT),
        (lambda a: a.grant_permission("none", Permission(READ, b"a")), rpc_errors.ROLE_NOT_FOUND),
        (lambda a: a.revoke_permission("none", b"a", b""), rpc_errors.ROLE_NOT_FOUND),
        (lambda a: a.revoke_permission("r", b"a", b""), rpc_errors.PERMISSION_NOT_GRANTED),
        (lambda a: a.user("nobody"), rpc_errors.USER_NOT_FOUND),
        (lambda a: a.role("none"), rpc_errors.ROLE_NOT_FOUND),
        (lambda a: a.authenticate("nobody", a.revision, b"d", 1), rpc_errors.AUTH_FAILED),
        (lambda a: a.authenticate("alice", a.revision - 1, b"d", 1), rpc_errors.AUTH_OLD_REVISION),
        (lambda a: a.authenticate("certified", a.revision, b"d", 1), rpc_errors.AUTH_FAILED),
        (lambda a: a.delete_role("root"), rpc_errors.INVALID_AUTH_MANAGEMENT),
    ],
)
def test_rejected_change_leaves_the_state_unchanged(
    change: Callable[[AuthStore], object], error: RpcError
) -> None:
    auth = _with_root()
    auth.enable()
    auth.take_token_events()
    before = (auth.rows(), auth.revision)
    with pytest.raises(RpcError) as caught:
        change(auth)
    assert caught.value == error
    assert (auth.rows(), auth.revision) == before
    assert not auth.has_token_events


def test_root_is_unprotected_while_auth_is_disabled() -> None:
    auth = _with_root()
    auth.enable()
    auth.grant_role("root", "r")
    auth.revoke_role("root", "r")  # allowed while auth is enabled
    auth.disable()
    auth.revoke_role("root", "root")
    auth.delete_role("root")
    auth.delete_user("root")
    assert "root" not in auth.users and "root" not in auth.roles


def test_enable_and_disable_are_idempotent() -> None:
    auth = _with_root()
    auth.disable()
    assert not auth.has_token_events
    auth.enable()
    recorded = (auth.rows(), auth.revision)
    auth.enable()
    assert (auth.rows(), auth.revision) == recorded
    auth.disable()
    recorded = (auth.rows(), auth.revision)
    auth.disable()
    assert (auth.rows(), auth.revision) == recorded
    assert auth.take_token_events() == [CLEAR]


def test_no_password_user_never_gets_a_password() -> None:
    auth = _with_root()
    auth.add_user("other", b"given", no_password=True)
    auth.change_password("certified", b"given")
    for name in ("other", "certified"):
        assert auth.user(name) == User(name, b"", (), no_password=True)
    auth.change_password("alice", b"new")
    assert auth.user("alice").password == b"new"


def test_signed_token_produces_no_token_event() -> None:
    auth = _with_root()
    auth.enable()
    auth.authenticate("alice", auth.revision, b"", 7)
    assert not auth.has_token_events


def test_token_event_overflow_invalidates_all_tokens() -> None:
    auth = _with_root()
    auth.enable()
    for index in range(store._MAX_TOKEN_EVENTS):
        auth.authenticate("alice", auth.revision, b"digest", index)
    auth.change_password("alice", b"new")
    assert auth.take_token_events() == [CLEAR, TokenEvent("alice")]


def test_deleting_a_role_rewrites_only_its_users() -> None:
    recorded: list[tuple[str, bytes]] = []
    auth = AuthStore(lambda bucket, key, value: recorded.append((bucket, key)))
    for name in ("has", "has-not"):
        auth.add_user(name, b"h", no_password=False)
    auth.add_role("r")
    auth.grant_role("has", "r")
    recorded.clear()
    auth.delete_role("r")
    assert [row for row in recorded if row[0] == USERS] == [(USERS, b"has")]


def test_authenticate_fails_while_auth_is_disabled() -> None:
    auth = _with_root()
    with pytest.raises(RpcError) as caught:
        auth.authenticate("alice", auth.revision, b"d", 1)
    assert caught.value == rpc_errors.AUTH_NOT_ENABLED


def test_granting_a_range_again_replaces_the_former_grant() -> None:
    auth = _with_root()
    auth.grant_permission("r", Permission(READWRITE, b"a", b"c"))
    auth.grant_permission("r", Permission(READ, b"a"))
    auth.grant_permission("r", Permission(WRITE, b"a", b"c"))
    assert set(auth.role("r").permissions) == {Permission(READ, b"a"), Permission(WRITE, b"a", b"c")}


def test_role_changes_affect_permissions_immediately() -> None:
    auth = _with_root()
    assert auth.permits("alice", b"b", b"", READ)
    assert not auth.permits("alice", b"b", b"", WRITE)
    auth.grant_permission("r", Permission(WRITE, b"b"))
    assert auth.permits("alice", b"b", b"", WRITE)
    auth.revoke_permission("r", b"b", b"")
    assert not auth.permits("alice", b"b", b"", WRITE)
    auth.revoke_role("alice", "r")
    assert not auth.permits("alice", b"b", b"", READ)
    auth.grant_role("alice", "r")
    auth.delete_role("r")
    assert not auth.permits("alice", b"b", b"", READ)
    assert auth.user("alice").roles == ()
    assert auth.permits("root", b"x", b"\0", WRITE)
    assert not auth.permits("nobody", b"a", b"", READ)


def test_password_change_user_deletion_and_disable_invalidate_tokens() -> None:
    auth = _with_root()
    auth.enable()
    auth.authenticate("alice", auth.revision, b"digest", 7)
    auth.change_password("alice", b"new")
    auth.delete_user("alice")
    auth.disable()
    assert auth.take_token_events() == [
        TokenEvent("alice", b"digest", 7),
        TokenEvent("alice"),
        TokenEvent("alice"),
        CLEAR,
    ]


def test_new_store_invalidates_all_tokens() -> None:
    assert AuthStore().take_token_events() == [CLEAR]


def test_store_round_trips_through_its_recorded_rows() -> None:
    recorded: dict[tuple[str, bytes], bytes | None] = {}
    auth = AuthStore(lambda bucket, key, value: recorded.__setitem__((bucket, key), value))
    auth.add_user("root", b"hash", no_password=False)
    auth.grant_role("root", "root")
    auth.add_user("gone", b"", no_password=True)
    auth.delete_user("gone")
    auth.add_user("ü" * 300, b"x", no_password=False)
    auth.add_role("old")
    auth.delete_role("old")
    auth.add_role("r")
    auth.grant_permission("r", Permission(READWRITE, b"\0", b"\0"))
    auth.grant_role("ü" * 300, "r")
    auth.enable()
    assert {key for bucket, key in recorded if bucket == ROLES} == {b"old", b"r"}
    assert all(1 <= len(key) <= 511 for _, key in recorded)
    again = _loaded(recorded)
    assert sorted(auth.rows()) == sorted(
        (*row, value) for row, value in recorded.items() if value is not None
    )
    assert again.rows() == auth.rows()
    assert (again.users, again.roles) == (auth.users, auth.roles)
    assert (again.enabled, again.revision) == (True, auth.revision)
    assert again.role("r") == Role("r", (Permission(READWRITE, b"\0", b"\0"),))
    assert again.user("ü" * 300) == User("ü" * 300, b"x", ("r",))
    auth.disable()
    assert not _loaded(recorded).enabled
    assert not _loaded({(bucket, key): value for bucket, key, value in auth.rows()}).enabled


def test_missing_role_and_empty_grant_of_a_loaded_user_give_no_access() -> None:
    role = Role("r", (Permission(READ, b"a"), Permission(READ, b"c", b"c")))
    user = User("alice", roles=("missing", "r"))
    rows = {(ROLES, b"r"): encode_role(role), (USERS, b"alice"): encode_user(user)}
    assert _loaded({**rows, (AUTH, b"authEnabled"): b"\1"}).readable("alice") == [(b"a", b"a\0")]


def _loaded(recorded: dict[tuple[str, bytes], bytes | None]) -> AuthStore:
    again = AuthStore()
    loaders = again.loaders()
    for (bucket, key), value in recorded.items():
        if value is not None:
            loaders[bucket](key, value)
    return again


@pytest.mark.parametrize(("bucket", "key"), [(USERS, b"u"), (ROLES, b"r"), (AUTH, b"authRevision")])
def test_a_damaged_row_is_corruption(bucket: str, key: bytes) -> None:
    with pytest.raises(Corruption):
        AuthStore().loaders()[bucket](key, b"\xff\xff")


def test_unknown_row_from_a_later_version_is_ignored() -> None:
    auth = AuthStore()
    auth.loaders()[AUTH](b"later", b"\xff\xff")
    assert auth.rows() == AuthStore().rows()
