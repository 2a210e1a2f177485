"""Tests for the behaviors that the reported version selects. tests/e2e compares the default with etcd."""

from __future__ import annotations

import pytest
import trio
from google.protobuf.message import Message

from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.client.rpc.retry import RetryState
from tercet.net.common.compatibility import ETCD_VERSION, behavior_of

from tests.support.net.server.auth.harness import AuthHarness, with_auth_harness

OLD = "3.4.35"
OK = (0, "")


def test_every_flag_is_off_for_etcd_3_4_and_on_by_default() -> None:
    for version, expected in ((OLD, False), (ETCD_VERSION, True)):
        assert {flag for flag in vars(behavior_of(version)).values() if isinstance(flag, bool)} == {expected}


def test_malformed_version_is_rejected() -> None:
    with pytest.raises(ValueError, match="invalid etcd version 'latest'"):
        behavior_of("latest")


@pytest.mark.parametrize(("version", "code"), [(OLD, 14), (ETCD_VERSION, 9)])
def test_client_leaves_a_learner_of_any_version(version: str, code: int) -> None:
    error = behavior_of(version).learner_error
    state = RetryState("/a/B", b"", idempotent=False)
    state.begin()
    decision = state.decide(error, has_token=False)
    assert (error.code, decision.switch_endpoint, decision.give_up) == (code, True, False)


@pytest.mark.parametrize(("method", "request_", "caller", "old", "new"), [
    ("Maintenance/Status", rpc.StatusRequest(), "", OK, (3, "etcdserver: user name is empty")),
    ("Lease/LeaseLeases", rpc.LeaseLeasesRequest(), "bob", OK, (7, "etcdserver: permission denied")),
    ("Lease/LeaseLeases", rpc.LeaseLeasesRequest(), "alice", OK, OK),
    ("Auth/AuthStatus", rpc.AuthStatusRequest(), "", OK, OK),
    ("Maintenance/HashKV", rpc.HashKVRequest(), "bob", (2, "auth: permission denied"),
     (7, "etcdserver: permission denied")),
    ("Auth/UserAdd", rpc.AuthUserAddRequest(name="x", password="x" * 73), "root", OK,
     (2, "bcrypt: password length exceeds 72 bytes")),
    ("Auth/RoleGrantPermission", rpc.AuthRoleGrantPermissionRequest(name="a", perm={}), "root", OK,
     (3, "etcdserver: invalid auth management")),
])  # fmt: skip
def test_authorization_follows_the_reported_version(
    method: str, request_: Message, caller: str, old: tuple[int, str], new: tuple[int, str]
) -> None:
    async def test(harness: AuthHarness, _: trio.Nursery) -> None:
        metadata = {"token": harness.tokens[caller]} if caller else {}
        statuses.append((await harness.complete(method, request_, **metadata)).status)

    statuses: list[tuple[int, str] | None] = []
    for version in (OLD, ETCD_VERSION):
        with_auth_harness(test, reported_version=version)
    assert statuses == [old, new]


@pytest.mark.parametrize(("version", "responses"), [(OLD, 1), (ETCD_VERSION, 0)])
def test_progress_request_without_a_watch(version: str, responses: int) -> None:
    async def test(harness: AuthHarness, nursery: trio.Nursery) -> None:
        stream = harness.open(nursery, "Watch/Watch")
        stream.request(rpc.WatchRequest(progress_request={}))
        await harness.world.clock.sleep(1)
        assert stream.unread() == responses

    with_auth_harness(test, reported_version=version)
