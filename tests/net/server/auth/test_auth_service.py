"""The Auth service and the authenticator: login, token expiry and etcd's error messages."""

from __future__ import annotations

from typing import Any

import pytest
import trio
from google.protobuf.message import Message

from tercet.core.auth.commands import AS_USER, AUTH_COMMANDS
from tercet.core.machine import Command
from tercet.core.wire.proto import rpc_pb2 as rpc

from tests.support.net.server.auth.harness import PASSWORDS, AuthHarness, with_auth_harness

_GET = rpc.RangeRequest(key=b"a/x")
_ANONYMOUS = (3, "etcdserver: user name is empty")
_BAD_TOKEN = (16, "etcdserver: invalid auth token")
_DENIED = (7, "etcdserver: permission denied")


def test_correct_password_yields_token_that_authorizes_reads() -> None:
    async def test(harness: AuthHarness, _: trio.Nursery) -> None:
        secret, point, index = harness.tokens["alice"].partition(".")
        assert len(secret) == 16 and secret.isalpha() and point
        assert 0 < int(index) <= harness.member.applied_index
        found = await harness.wait("KV/Range", _GET, token=harness.tokens["alice"])
        assert found.kvs[0].value == b"secret-a"
        by_gateway = await harness.wait("KV/Range", _GET, authorization=harness.tokens["alice"])
        assert by_gateway.kvs[0].value == b"secret-a"

    with_auth_harness(test)


@pytest.mark.parametrize(
    ("name", "password"),
    [("alice", "wrong"), ("alice", ""), ("nobody", ""), ("", ""), ("root", PASSWORDS["alice"])],
)
def test_wrong_password_and_unknown_user_get_same_error(name: str, password: str) -> None:
    async def test(harness: AuthHarness, _: trio.Nursery) -> None:
        request = rpc.AuthenticateRequest(name=name, password=password)
        call = await harness.complete("Auth/Authenticate", request)
        assert call.status == (3, "etcdserver: authentication failed, invalid user ID or password")
        assert call.response == b""

    with_auth_harness(test)


def test_login_fails_while_auth_is_disabled() -> None:
    async def test(harness: AuthHarness, _: trio.Nursery) -> None:
        await harness.wait("Auth/AuthDisable", rpc.AuthDisableRequest(), token=harness.tokens["root"])
        request = rpc.AuthenticateRequest(name="alice", password=PASSWORDS["alice"])
        call = await harness.complete("Auth/Authenticate", request)
        assert call.status == (9, "etcdserver: authentication is not enabled")

    with_auth_harness(test)


def test_no_password_user_cannot_log_in_with_password() -> None:
    async def test(harness: AuthHarness, _: trio.Nursery) -> None:
        request = rpc.AuthUserAddRequest(name="np", password="x")
        request.options.no_password = True
        await harness.wait("Auth/UserAdd", request, token=harness.tokens["root"])
        call = await harness.complete("Auth/Authenticate", rpc.AuthenticateRequest(name="np", password="x"))
        assert call.status == (
            2, "auth: authentication failed, password was given for no password user"
        )  # fmt: skip

    with_auth_harness(test)


def test_token_expires_after_idle_ttl() -> None:
    async def test(harness: AuthHarness, _: trio.Nursery) -> None:
        token = harness.tokens["alice"]
        for _round in range(4):
            await harness.world.clock.sleep(200)
            assert (await harness.complete("KV/Range", _GET, token=token)).status == (0, "")
        await harness.world.clock.sleep(301)
        assert (await harness.complete("KV/Range", _GET, token=token)).status == _BAD_TOKEN
        put = rpc.PutRequest(key=b"a/x")
        assert (await harness.complete("KV/Put", put, token=token)).status == _BAD_TOKEN

    with_auth_harness(test)


def test_token_ttl_is_configurable() -> None:
    async def test(harness: AuthHarness, _: trio.Nursery) -> None:
        await harness.world.clock.sleep(4)
        assert (await harness.complete("KV/Range", _GET, token=harness.tokens["alice"])).status == _BAD_TOKEN

    with_auth_harness(test, auth_token_ttl=3.0)


@pytest.mark.parametrize(
    ("method", "request_"),
    [
        ("UserChangePassword", rpc.AuthUserChangePasswordRequest(name="alice", password="new")),
        ("UserDelete", rpc.AuthUserDeleteRequest(name="alice")),
    ],
)
def test_password_change_or_deletion_revokes_only_that_users_tokens(method: str, request_: Message) -> None:
    async def test(harness: AuthHarness, _: trio.Nursery) -> None:
        root = harness.tokens["root"]
        await harness.wait(f"Auth/{method}", request_, token=root)
        assert (await harness.complete("KV/Range", _GET, token=harness.tokens["alice"])).status == _BAD_TOKEN
        assert (await harness.complete("KV/Range", _GET, token=root)).status == (0, "")

    with_auth_harness(test)


def test_role_revocation_applies_immediately_to_valid_token() -> None:
    async def test(harness: AuthHarness, _: trio.Nursery) -> None:
        revoke = rpc.AuthUserRevokeRoleRequest(name="alice", role="a")
        await harness.wait("Auth/UserRevokeRole", revoke, token=harness.tokens["root"])
        assert (await harness.complete("KV/Range", _GET, token=harness.tokens["alice"])).status == _DENIED

    with_auth_harness(test)


def test_disabling_auth_revokes_tokens_and_allows_anonymous_access() -> None:
    async def test(harness: AuthHarness, _: trio.Nursery) -> None:
        await harness.wait("Auth/AuthDisable", rpc.AuthDisableRequest(), token=harness.tokens["root"])
        assert (await harness.complete("KV/Range", _GET)).status == (0, "")
        await harness.wait("Auth/AuthEnable", rpc.AuthEnableRequest())
        assert (await harness.complete("KV/Range", _GET, token=harness.tokens["root"])).status == _BAD_TOKEN

    with_auth_harness(test)


@pytest.mark.parametrize("token", ["", "x", "abc.1", "abc.99999999", ".", "a.b.c", "ü.1"])
def test_invalid_token_is_rejected_without_proposal(token: str) -> None:
    async def test(harness: AuthHarness, _: trio.Nursery) -> None:
        before = harness.member.applied_index
        for method, request in [
            ("KV/Range", _GET),
            ("KV/Put", rpc.PutRequest(key=b"a/x")),
            ("KV/Compact", rpc.CompactionRequest(revision=1)),
            ("Lease/LeaseGrant", rpc.LeaseGrantRequest(TTL=10)),
            ("Lease/LeaseRevoke", rpc.LeaseRevokeRequest(ID=5)),
            ("Auth/UserList", rpc.AuthUserListRequest()),
        ]:
            assert (await harness.complete(method, request, token=token)).status == _BAD_TOKEN
        assert harness.member.applied_index == before

    with_auth_harness(test)


@pytest.mark.parametrize(("method", "message"), [
    ("Range", rpc.RangeRequest()), ("Put", rpc.PutRequest()), ("DeleteRange", rpc.DeleteRangeRequest()),
    ("Txn", rpc.TxnRequest(compare=[rpc.Compare()])),
])  # fmt: skip
def test_invalid_request_is_reported_before_an_invalid_token(method: str, message: Message) -> None:
    async def test(harness: AuthHarness, _: trio.Nursery) -> None:
        call = await harness.complete(f"KV/{method}", message, token="letters.3")
        assert call.status == (3, "etcdserver: key is not provided")

    with_auth_harness(test)


@pytest.mark.parametrize("field", ["token", "authorization"])
def test_etcd_3_4_rejects_invalid_token_while_auth_is_disabled(field: str) -> None:
    async def test(harness: AuthHarness, nursery: trio.Nursery) -> None:
        await harness.wait("Auth/AuthDisable", rpc.AuthDisableRequest(), token=harness.tokens["root"])
        stale = {field: harness.tokens["root"]}
        for method, request in [
            ("KV/Range", _GET),
            ("KV/Range", rpc.RangeRequest(key=b"a/x", serializable=True)),
            ("KV/Put", rpc.PutRequest(key=b"a/x")),
            ("KV/Txn", rpc.TxnRequest()),
            ("KV/Compact", rpc.CompactionRequest(revision=1)),
            ("Lease/LeaseGrant", rpc.LeaseGrantRequest(TTL=10)),
            ("Lease/LeaseLeases", rpc.LeaseLeasesRequest()),
            ("Auth/UserAdd", rpc.AuthUserAddRequest(name="new")),
            ("Cluster/MemberRemove", rpc.MemberRemoveRequest(ID=5)),
        ]:
            assert (await harness.complete(method, request, **stale)).status == _BAD_TOKEN
        for method, request in [
            ("Cluster/MemberList", rpc.MemberListRequest()),
            ("Maintenance/Status", rpc.StatusRequest()),
        ]:
            await harness.wait(method, request, **stale)
        stream = harness.open(nursery, "Watch/Watch", **stale)
        stream.request(rpc.WatchRequest(create_request=rpc.WatchCreateRequest(key=b"a")))
        rejected = await stream.response()
        assert rejected.canceled and rejected.cancel_reason.endswith("invalid auth token")

    with_auth_harness(test, reported_version="3.4.35")


@pytest.mark.parametrize("word", ["Bearer ", "bearer  ", ""])
def test_token_may_have_bearer_prefix(word: str) -> None:
    async def test(harness: AuthHarness, _: trio.Nursery) -> None:
        await harness.wait("KV/Range", _GET, authorization=word + harness.tokens["alice"])

    with_auth_harness(test)


def test_etcd_3_4_rejects_login_with_invalid_token() -> None:
    async def test(harness: AuthHarness, _: trio.Nursery) -> None:
        right = rpc.AuthenticateRequest(name="alice", password=PASSWORDS["alice"])
        assert (await harness.complete("Auth/Authenticate", right, token="x.1")).status == _BAD_TOKEN
        await harness.wait("Auth/Authenticate", right, token=harness.tokens["alice"])

    with_auth_harness(test, reported_version="3.4.35")


def test_token_ahead_of_applied_index_triggers_read_index() -> None:
    async def test(harness: AuthHarness, _: trio.Nursery) -> None:
        read_indexes: list[int] = []
        read_index = harness.member.requests.read_index

        def counting(done: object, deadline: float | None = None) -> None:
            read_indexes.append(harness.member.applied_index)
            read_index(done, deadline)  # type: ignore[arg-type]

        harness.member.requests.read_index = counting  # type: ignore[method-assign]
        serializable = rpc.RangeRequest(key=b"a/x", serializable=True)
        await harness.wait("KV/Range", serializable, token=harness.tokens["alice"])
        assert not read_indexes
        ahead = f"unknown.{harness.member.applied_index + 5}"
        assert (await harness.complete("KV/Range", serializable, token=ahead)).status == _BAD_TOKEN
        assert len(read_indexes) == 1
        status = await harness.complete("Maintenance/Status", rpc.StatusRequest(), token=ahead)  # in a task
        assert status.status == _BAD_TOKEN
        assert len(read_indexes) == 2

    with_auth_harness(test)


def test_proposals_carry_identity_only_while_auth_is_enabled() -> None:
    async def test(harness: AuthHarness, _: trio.Nursery) -> None:
        harness.member.proposed.clear()
        await harness.wait("KV/Put", rpc.PutRequest(key=b"a/x"), token=harness.tokens["alice"])
        assert harness.member.proposed == [AS_USER]
        await harness.wait("Auth/AuthDisable", rpc.AuthDisableRequest(), token=harness.tokens["root"])
        await harness.wait("KV/Put", rpc.PutRequest(key=b"a/x"))
        assert harness.member.proposed == [AS_USER, AS_USER, Command.PUT]

    with_auth_harness(test)


def test_password_change_during_login_yields_no_token() -> None:
    async def test(harness: AuthHarness, _: trio.Nursery) -> None:
        propose = harness.member.requests.propose
        entered: list[int] = []

        def late(kind: int, payload: bytes, done: object, **options: Any) -> None:
            if kind == AUTH_COMMANDS["Authenticate"] and not entered:
                entered.append(kind)
                harness.member.machine.auth.change_password("alice", b"another hash")
            propose(kind, payload, done, **options)  # type: ignore[arg-type]

        harness.member.requests.propose = late  # type: ignore[method-assign]
        request = rpc.AuthenticateRequest(name="alice", password=PASSWORDS["alice"])
        call = await harness.complete("Auth/Authenticate", request)
        assert call.status == (3, "etcdserver: authentication failed, invalid user ID or password")

    with_auth_harness(test)
