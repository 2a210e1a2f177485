"""A call that is open or queued when its user loses a permission reveals nothing that is written later."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, cast

import pytest
import trio
from google.protobuf.message import Message

from tercet.core.auth.authorize import check_user
from tercet.core.machine import Command
from tercet.core.members import MemberView
from tercet.core.rpc_errors import RpcError
from tercet.core.wire.proto import election_pb2 as electionpb
from tercet.core.wire.proto import lock_pb2 as lockpb
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.server.services.caller import Caller

from tests.support.net.server.auth.harness import AuthHarness, with_auth_harness
from tests.support.net.server.service_harness import FakeCall

_RANGE = rpc.RangeRequest(key=b"a/x")
_REVOCATIONS: dict[str, Message] = {
    "UserDelete": rpc.AuthUserDeleteRequest(name="alice"),
    "UserRevokeRole": rpc.AuthUserRevokeRoleRequest(name="alice", role="a"),
    "RoleDelete": rpc.AuthRoleDeleteRequest(role="a"),
}


class SlowClient:
    """A connection with unread responses, until ``catch_up``."""

    is_behind = True

    def when_drained(self, callback: Callable[[], None]) -> None:
        self._callback = callback

    def catch_up(self) -> None:
        self.is_behind = False
        self._callback()


async def _as_root(harness: AuthHarness, method: str, request: Message) -> None:
    await harness.wait(method, request, token=harness.tokens["root"])


async def _make_alice_root(harness: AuthHarness) -> None:
    await _as_root(harness, "Auth/UserGrantRole", rpc.AuthUserGrantRoleRequest(user="alice", role="root"))


@pytest.mark.parametrize("revocation", [*_REVOCATIONS, "UserChangePassword"])
@pytest.mark.parametrize(("method", "message"), [
    ("KV/Range", _RANGE),
    ("KV/Range", rpc.RangeRequest(key=b"a/", range_end=b"a0", serializable=True)),
    ("KV/Txn", rpc.TxnRequest(success=[rpc.RequestOp(request_range=_RANGE)])),
    ("Lease/LeaseLeases", rpc.LeaseLeasesRequest()),
    ("Lease/LeaseTimeToLive", rpc.LeaseTimeToLiveRequest(ID=5, keys=True)),
])  # fmt: skip
def test_queued_read_is_authorized_when_it_runs(method: str, message: Message, revocation: str) -> None:
    async def test(harness: AuthHarness, _: trio.Nursery) -> None:
        await harness.wait(method, message, token=harness.tokens["alice"])
        client = SlowClient()
        call = harness.call(method, message, client, token=harness.tokens["alice"])
        await harness.world.clock.sleep(1)
        new_password = rpc.AuthUserChangePasswordRequest(name="alice", password="new")
        await _as_root(harness, f"Auth/{revocation}", _REVOCATIONS.get(revocation, new_password))
        await _as_root(harness, "KV/Put", rpc.PutRequest(key=b"a/x", value=b"later", lease=5))
        client.catch_up()
        await call.finished.wait()
        assert call.status and call.status[0] in (7, 16) and not call.response

    with_auth_harness(test)


def test_queued_read_survives_an_unrelated_change() -> None:
    async def test(harness: AuthHarness, _: trio.Nursery) -> None:
        client = SlowClient()
        call = harness.call("KV/Range", _RANGE, client, token=harness.tokens["alice"])
        await harness.world.clock.sleep(1)
        await _as_root(harness, "Auth/UserDelete", rpc.AuthUserDeleteRequest(name="bob"))
        client.catch_up()
        await call.finished.wait()
        assert b"secret-a" in call.response

    with_auth_harness(test)


@pytest.mark.parametrize(
    ("method", "message"), [("KV/Range", _RANGE), ("Maintenance/HashKV", rpc.HashKVRequest())]
)
def test_anonymous_read_is_denied_if_auth_is_enabled_while_it_is_queued(
    method: str, message: Message
) -> None:
    async def test(harness: AuthHarness, _: trio.Nursery) -> None:
        await _as_root(harness, "Auth/AuthDisable", rpc.AuthDisableRequest())
        client = SlowClient()
        call = harness.call(method, message, client)
        await harness.world.clock.sleep(1)
        await harness.wait("Auth/AuthEnable", rpc.AuthEnableRequest())
        client.catch_up()
        await call.finished.wait()
        assert call.status == (3, "etcdserver: user name is empty")

    with_auth_harness(test)


@pytest.mark.parametrize("revocation", _REVOCATIONS)
@pytest.mark.parametrize(("path", "message"), [
    ("/v3electionpb.Election/Observe", electionpb.LeaderRequest(name=b"a")),
    ("/etcdserverpb.KV/RangeStream", _RANGE),
])  # fmt: skip
def test_stream_ends_although_its_client_does_not_read(path: str, message: Message, revocation: str) -> None:
    async def test(harness: AuthHarness, nursery: trio.Nursery) -> None:
        stream = harness.open(nursery, path, window=0, token=harness.tokens["alice"])
        stream.request(message)
        await _as_root(harness, "Auth/UserDelete", rpc.AuthUserDeleteRequest(name="bob"))
        await harness.world.clock.sleep(400)  # the token expires
        assert stream.status is None
        harness.tokens["root"] = await harness.log_in("root")
        await _as_root(harness, f"Auth/{revocation}", _REVOCATIONS[revocation])
        await harness.world.clock.sleep(0.1)
        assert stream.status == (7, "etcdserver: permission denied")

    with_auth_harness(test)


def test_observer_gets_no_value_from_the_batch_of_its_revocation() -> None:
    async def test(harness: AuthHarness, nursery: trio.Nursery) -> None:
        stream = harness.open(nursery, "/v3electionpb.Election/Observe", token=harness.tokens["alice"])
        stream.request(electionpb.LeaderRequest(name=b"a"))
        assert (await stream.response()).kv.value == b"secret-a"
        harness.member.held = []
        harness.call("Auth/UserDelete", _REVOCATIONS["UserDelete"], token=harness.tokens["root"])
        await harness.world.clock.sleep(0.1)
        harness.call("KV/Put", rpc.PutRequest(key=b"a/x", value=b"later"), token=harness.tokens["root"])
        await harness.member.apply_held()
        await stream.finished.wait()
        assert stream.unread() == 0

    with_auth_harness(test)


def test_snapshot_ends_when_its_user_loses_the_root_role() -> None:
    async def test(harness: AuthHarness, nursery: trio.Nursery) -> None:
        await _make_alice_root(harness)
        nursery.start_soon(harness.committer.run)
        stream = harness.open(nursery, "Maintenance/Snapshot", window=0, token=harness.tokens["alice"])
        stream.request(rpc.SnapshotRequest())
        await stream.response()
        await _as_root(
            harness, "Auth/UserRevokeRole", rpc.AuthUserRevokeRoleRequest(name="alice", role="root")
        )
        await harness.world.clock.sleep(0.1)
        assert stream.status == (7, "etcdserver: permission denied")

    with_auth_harness(test)


@pytest.mark.parametrize("revocation", _REVOCATIONS)
def test_idle_watch_is_cancelled(revocation: str) -> None:
    async def test(harness: AuthHarness, nursery: trio.Nursery) -> None:
        stream = harness.open(nursery, "Watch/Watch", token=harness.tokens["alice"])
        stream.request(rpc.WatchRequest(create_request=rpc.WatchCreateRequest(key=b"a/x")))
        assert (await stream.response()).created
        await _as_root(harness, f"Auth/{revocation}", _REVOCATIONS[revocation])
        await harness.world.clock.sleep(0.1)
        assert stream.unread() == 1 and "permission denied" in (await stream.response()).cancel_reason

    with_auth_harness(test)


@pytest.mark.parametrize("revocation", _REVOCATIONS)
@pytest.mark.parametrize(("path", "message"), [
    ("/v3lockpb.Lock/Lock", lockpb.LockRequest(name=b"a")),
    ("/v3electionpb.Election/Campaign", electionpb.CampaignRequest(name=b"a")),
])  # fmt: skip
def test_contender_stops_waiting(path: str, message: Message, revocation: str) -> None:
    async def test(harness: AuthHarness, _: trio.Nursery) -> None:
        call = harness.call(path, message, token=harness.tokens["alice"])  # behind the key a/x
        await harness.world.clock.sleep(1)
        await _as_root(harness, "Auth/UserDelete", rpc.AuthUserDeleteRequest(name="bob"))
        await harness.world.clock.sleep(1)
        assert not call.responded
        await _as_root(harness, f"Auth/{revocation}", _REVOCATIONS[revocation])
        await harness.world.clock.sleep(0.1)
        assert call.status == (2, "etcdserver: permission denied")

    with_auth_harness(test)


@pytest.mark.parametrize(("path", "message"), [
    ("/v3lockpb.Lock/Lock", lockpb.LockRequest(name=b"x")),
    ("/v3electionpb.Election/Campaign", electionpb.CampaignRequest(name=b"x")),
    ("/v3electionpb.Election/Proclaim", electionpb.ProclaimRequest(leader={"key": b"x"})),
])  # fmt: skip
def test_anonymous_lock_grants_no_lease(path: str, message: Message) -> None:
    async def test(harness: AuthHarness, _: trio.Nursery) -> None:
        call = await harness.complete(path, message)
        assert (
            call.status == (2, "etcdserver: user name is empty") and len(harness.member.machine.lessor) == 1
        )

    with_auth_harness(test)


def test_removal_is_not_proposed_if_its_user_loses_the_root_role_while_it_waits() -> None:
    async def test(harness: AuthHarness, _: trio.Nursery) -> None:
        await _make_alice_root(harness)
        member, stepped_down = harness.member, trio.Event()
        voters = [MemberView(one, f"n{one}", (f"http://n{one}:2380",)) for one in (101, 102, 103)]
        member.machine.members.load(voters, [])

        async def step_down(method: str, payload: bytes) -> bytes:
            await stepped_down.wait()
            return b""

        member.remote_leader = step_down
        call = harness.call(
            "Cluster/MemberRemove", rpc.MemberRemoveRequest(ID=101), token=harness.tokens["alice"]
        )
        await harness.world.clock.sleep(0.1)
        await _as_root(
            harness, "Auth/UserRevokeRole", rpc.AuthUserRevokeRoleRequest(name="alice", role="root")
        )
        stepped_down.set()
        await call.finished.wait()
        assert call.status == (7, "etcdserver: permission denied") and member.machine.members.get(101)

    with_auth_harness(test, strict_reconfig_check=False)


def test_lease_is_not_granted_if_auth_was_enabled_since_its_check() -> None:
    async def test(harness: AuthHarness, _: trio.Nursery) -> None:
        await _as_root(harness, "Auth/AuthDisable", rpc.AuthDisableRequest())
        services, node = harness.services, cast("Any", harness.member)
        caller = Caller(FakeCall(b"", {}), node, services.authenticator, services.read_scheduler)
        await caller.require(check_user)
        await harness.wait("Auth/AuthEnable", rpc.AuthEnableRequest())
        with pytest.raises(RpcError, match="user name is empty"):
            await caller.propose(Command.LEASE_GRANT, rpc.LeaseGrantRequest(ID=7, TTL=60).SerializeToString())

    with_auth_harness(test)
