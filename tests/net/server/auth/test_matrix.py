"""Every RPC and gateway path, for every kind of caller: unauthorized callers can read and change nothing."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from copy import copy
from typing import Any

import msgspec
import pytest
import trio
from google.protobuf.json_format import MessageToJson
from google.protobuf.message import Message

from tercet.core.auth.authorize import require_leases
from tercet.core.wire.proto import election_pb2 as electionpb
from tercet.core.wire.proto import lock_pb2 as lockpb
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.core.wire.proto import traffic_pb2
from tercet.core.wire.proto.cluster_health_pb2 import ReportsRequest
from tercet.core.wire.services import METHODS
from tercet.net.server.gateway.calls import LineWriter
from tercet.net.server.gateway.errors import GatewayFailure
from tercet.net.server.gateway.gateway import ROUTES, Gateway
from tercet.net.server.services import renewals

from tests.support.net.server.auth.harness import PASSWORDS, AuthHarness, with_auth_harness
from tests.support.net.server.services.renewals import start_renewals

_Z = rpc.RangeRequest(key=b"z/x")
_Z_SERIALIZABLE = rpc.RangeRequest(key=b"z/x", serializable=True)
_LEADER = electionpb.LeaderKey(name=b"z", key=b"z/x", rev=3, lease=9)

#: Requests for each method that would read or change data outside alice's permissions.
_REQUESTS: dict[str, list[Message]] = {
    "etcdserverpb.KV/Range": [
        _Z, _Z_SERIALIZABLE, rpc.RangeRequest(key=b"\0", range_end=b"\0"),
        rpc.RangeRequest(key=b"a/", range_end=b"zz", keys_only=True),
        rpc.RangeRequest(key=b"z/x", revision=2),
        rpc.RangeRequest(key=b"\0", range_end=b"\0", count_only=True),
    ],
    "etcdserverpb.KV/RangeStream": [_Z, _Z_SERIALIZABLE, rpc.RangeRequest(key=b"a/", range_end=b"zz")],
    "etcdserverpb.KV/Put": [
        rpc.PutRequest(key=b"z/x", prev_kv=True), rpc.PutRequest(key=b"a/x", lease=9),
    ],
    "etcdserverpb.KV/DeleteRange": [rpc.DeleteRangeRequest(key=b"\0", range_end=b"\0", prev_kv=True)],
    "etcdserverpb.KV/Txn": [
        rpc.TxnRequest(success=[rpc.RequestOp(request_range=_Z)]),
        rpc.TxnRequest(success=[rpc.RequestOp(request_range=_Z_SERIALIZABLE)]),
        rpc.TxnRequest(success=[
            rpc.RequestOp(request_range=rpc.RangeRequest(key=b"a/x")), rpc.RequestOp(request_range=_Z)
        ]),
        rpc.TxnRequest(failure=[rpc.RequestOp(request_range=_Z)], compare=[rpc.Compare(key=b"z/x")]),
        rpc.TxnRequest(success=[rpc.RequestOp(
            request_txn=rpc.TxnRequest(success=[rpc.RequestOp(request_range=_Z)])
        )]),
        rpc.TxnRequest(success=[rpc.RequestOp(request_put=rpc.PutRequest(key=b"z/x", prev_kv=True))]),
        rpc.TxnRequest(success=[rpc.RequestOp(request_put=rpc.PutRequest(key=b"a/x", lease=9))]),
        rpc.TxnRequest(failure=[rpc.RequestOp(request_put=rpc.PutRequest(key=b"a/x", lease=9))]),
    ],
    "etcdserverpb.KV/Compact": [rpc.CompactionRequest(revision=2)],
    "etcdserverpb.Watch/Watch": [
        rpc.WatchRequest(create_request=rpc.WatchCreateRequest(key=b"z/x", start_revision=2)),
        rpc.WatchRequest(create_request=rpc.WatchCreateRequest(key=b"\0", range_end=b"\0", prev_kv=True)),
        rpc.WatchRequest(create_request=rpc.WatchCreateRequest(key=b"a/", range_end=b"zz", start_revision=2)),
    ],
    "etcdserverpb.Lease/LeaseTimeToLive": [rpc.LeaseTimeToLiveRequest(ID=9, keys=True)],
    "etcdserverpb.Lease/LeaseLeases": [rpc.LeaseLeasesRequest()],
    "etcdserverpb.Lease/LeaseRevoke": [rpc.LeaseRevokeRequest(ID=9)],
    "etcdserverpb.Lease/LeaseKeepAlive": [rpc.LeaseKeepAliveRequest(ID=9)],
    "etcdserverpb.Cluster/MemberAdd": [rpc.MemberAddRequest(peerURLs=["http://n9:2380"])],
    "etcdserverpb.Cluster/MemberRemove": [rpc.MemberRemoveRequest(ID=9)],
    "etcdserverpb.Cluster/MemberUpdate": [rpc.MemberUpdateRequest(ID=9, peerURLs=["http://n9:2380"])],
    "etcdserverpb.Cluster/MemberPromote": [rpc.MemberPromoteRequest(ID=9)],
    "etcdserverpb.Maintenance/Defragment": [rpc.DefragmentRequest()],
    "etcdserverpb.Maintenance/Hash": [rpc.HashRequest()],
    "etcdserverpb.Maintenance/HashKV": [rpc.HashKVRequest()],
    "etcdserverpb.Maintenance/Snapshot": [rpc.SnapshotRequest()],
    "etcdserverpb.Maintenance/MoveLeader": [rpc.MoveLeaderRequest(targetID=9)],
    "etcdserverpb.Maintenance/Alarm": [
        rpc.AlarmRequest(action=rpc.AlarmRequest.ACTIVATE, alarm=rpc.NOSPACE, memberID=9),
        rpc.AlarmRequest(action=rpc.AlarmRequest.DEACTIVATE, alarm=rpc.NOSPACE, memberID=9),
    ],
    "etcdserverpb.Auth/AuthEnable": [rpc.AuthEnableRequest()],
    "etcdserverpb.Auth/AuthDisable": [rpc.AuthDisableRequest()],
    "etcdserverpb.Auth/UserAdd": [rpc.AuthUserAddRequest(name="mallory", password="x")],
    "etcdserverpb.Auth/UserGet": [rpc.AuthUserGetRequest(name="root")],
    "etcdserverpb.Auth/UserList": [rpc.AuthUserListRequest()],
    "etcdserverpb.Auth/UserDelete": [rpc.AuthUserDeleteRequest(name="root")],
    "etcdserverpb.Auth/UserChangePassword": [rpc.AuthUserChangePasswordRequest(name="root", password="x")],
    "etcdserverpb.Auth/UserGrantRole": [rpc.AuthUserGrantRoleRequest(user="bob", role="root")],
    "etcdserverpb.Auth/UserRevokeRole": [rpc.AuthUserRevokeRoleRequest(name="root", role="root")],
    "etcdserverpb.Auth/RoleAdd": [rpc.AuthRoleAddRequest(name="mine")],
    "etcdserverpb.Auth/RoleGet": [rpc.AuthRoleGetRequest(role="root")],
    "etcdserverpb.Auth/RoleList": [rpc.AuthRoleListRequest()],
    "etcdserverpb.Auth/RoleDelete": [rpc.AuthRoleDeleteRequest(role="a")],
    "etcdserverpb.Auth/RoleGrantPermission": [rpc.AuthRoleGrantPermissionRequest(
        name="a", perm={"permType": 2, "key": b"z/x"}  # type: ignore[arg-type]
    )],
    "etcdserverpb.Auth/RoleRevokePermission": [rpc.AuthRoleRevokePermissionRequest(role="a", key=b"a/")],
    "tercetpb.Traffic/Top": [traffic_pb2.TopRequest()],
    "v3lockpb.Lock/Lock": [lockpb.LockRequest(name=b"z", lease=9), lockpb.LockRequest(name=b"a/l", lease=9)],
    "v3lockpb.Lock/Unlock": [lockpb.UnlockRequest(key=b"z/x")],
    "v3electionpb.Election/Campaign": [
        electionpb.CampaignRequest(name=b"z", lease=9, value=b"v"),
        electionpb.CampaignRequest(name=b"a/e", lease=9, value=b"v"),
    ],
    "etcdserverpb.Maintenance/Downgrade": [
        rpc.DowngradeRequest(action=action, version="3.6")
        for action in ("VALIDATE", "ENABLE", "CANCEL")
    ],
    "v3electionpb.Election/Proclaim": [electionpb.ProclaimRequest(leader=_LEADER, value=b"v")],
    "v3electionpb.Election/Leader": [electionpb.LeaderRequest(name=b"z")],
    "v3electionpb.Election/Observe": [electionpb.LeaderRequest(name=b"z")],
    "v3electionpb.Election/Resign": [electionpb.ResignRequest(leader=_LEADER)],
}  # fmt: skip

#: Need a login; tested with a state machine in tests/net/client/test_state_machines.py.
_MACHINES = {
    f"tercetpb.Machines/{name}"
    for name in (
        "Call",
        "CallMany",
        "List",
        "OpenSession",
        "Events",
        "Subscription",
        "Inspect",
        "TableKeys",
        "Attempts",
        "ResetTime",
        "Export",
        "Manage",
        "ChangeTimers",
    )
}
#: Open to anonymous callers: they reveal no key, value, user or role.
_OPEN = {
    "etcdserverpb.Auth/AuthStatus",
    "etcdserverpb.Auth/Authenticate",
    "tercetpb.ClusterHealth/Incarnation",
}
#: Open to any authenticated user, regardless of roles.
_FOR_USERS: dict[str, Message] = {
    "Lease/LeaseGrant": rpc.LeaseGrantRequest(ID=11, TTL=60), "Cluster/MemberList": rpc.MemberListRequest(),
    "Lease/LeaseTimeToLive": rpc.LeaseTimeToLiveRequest(ID=9), "Maintenance/Alarm": rpc.AlarmRequest(),
    "Maintenance/Status": rpc.StatusRequest(),
}  # fmt: skip
_HEALTH = "tercetpb.ClusterHealth/Reports"  # likewise
_SECRETS = (b"secret-z", b"z/x", *(word.encode() for word in PASSWORDS.values()))
_CALLERS = ("nobody", "stranger", "expired", "bob", "alice")


def _rows() -> Iterator[tuple[str, int]]:
    for path, requests in _REQUESTS.items():
        for number in range(len(requests)):
            yield path, number


async def _token(harness: AuthHarness, caller: str) -> dict[str, str]:
    if caller == "expired":
        token = await harness.log_in("alice")
        await harness.world.clock.sleep(301)
        for name in PASSWORDS:
            harness.tokens[name] = await harness.log_in(name)
        return {"token": token}
    return {"stranger": {"token": "letters.3"}, "nobody": {}}.get(caller) or (
        {"token": harness.tokens[caller]} if caller in harness.tokens else {}
    )


async def _add_foreign_lease(harness: AuthHarness) -> None:
    root = {"token": harness.tokens["root"]}
    await harness.wait("Lease/LeaseGrant", rpc.LeaseGrantRequest(ID=9, TTL=600), **root)
    put = rpc.PutRequest(key=b"z/x", value=b"secret-z", lease=9)
    await harness.wait("KV/Put", put, **root)


def test_every_method_is_protected_or_listed_as_open() -> None:
    async def test(harness: AuthHarness, _: trio.Nursery) -> None:
        offered = {path[1:] for path in (*harness.services.unary, *harness.services.stream)}
        ours = {path for path in offered if not path.startswith("grpc.")}
        for_users = {_HEALTH, *(f"etcdserverpb.{name}" for name in _FOR_USERS)}
        assert ours == set(_REQUESTS) | _OPEN | _MACHINES | for_users
        assert {path[1:] for path in ROUTES.values()} <= ours

    with_auth_harness(test)


def test_some_methods_need_only_authentication() -> None:
    async def test(harness: AuthHarness, _: trio.Nursery) -> None:
        await _add_foreign_lease(harness)
        for method, request in _FOR_USERS.items():
            rejected = await harness.complete(method, request)
            assert rejected.status == (3, "etcdserver: user name is empty")
            await harness.wait(method, request, token=harness.tokens["bob"])
        rejected = await harness.complete(f"/{_HEALTH}", ReportsRequest())
        assert rejected.status == (3, "etcdserver: user name is empty")

    with_auth_harness(test)


@pytest.mark.parametrize("few_keys", [0, 100])
def test_batch_of_renewals_ends_at_a_foreign_lease_and_does_not_renew_it(
    few_keys: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tercet.net.server.services.renewals._FEW_KEYS", few_keys)

    async def test(harness: AuthHarness, _: trio.Nursery) -> None:
        await _add_foreign_lease(harness)
        forwarded: list[int] = []

        async def call_leader(method: str, payload: bytes) -> bytes:
            forwarded.extend(msgspec.msgpack.decode(payload))
            return await harness.member.calls[method](payload)

        harness.member.call_leader = call_leader  # type: ignore[method-assign]
        batch = start_renewals(harness, 5, 77, 9, 5, token=harness.tokens["alice"])
        await harness.world.clock.sleep(0.01)
        assert [rpc.LeaseKeepAliveResponse.FromString(one).TTL for one in batch.responses] == [100_000, 0]
        assert batch.error is not None and batch.error.message == "etcdserver: permission denied"
        assert 9 not in forwarded

    with_auth_harness(test)


def test_renewal_succeeds_if_a_snapshot_is_installed_during_its_permission_check(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def test(harness: AuthHarness, _: trio.Nursery) -> None:
        def check_and_install(*arguments: Any) -> Iterator[None]:
            yield from require_leases(*arguments)
            old = harness.member.machine
            harness.member.machine = copy(old)
            old.close()

        await _add_foreign_lease(harness)
        monkeypatch.setattr(renewals, "require_leases", check_and_install)
        batch = start_renewals(harness, 5, token=harness.tokens["alice"])
        await harness.world.clock.sleep(0.01)
        assert batch.error is None
        assert rpc.LeaseKeepAliveResponse.FromString(batch.responses[0]).TTL == 100_000

    with_auth_harness(test)


def test_lease_renewal_needs_write_permission_on_its_keys() -> None:
    async def test(harness: AuthHarness, nursery: trio.Nursery) -> None:
        await _add_foreign_lease(harness)
        stream = harness.open(nursery, "Lease/LeaseKeepAlive", token=harness.tokens["alice"])
        stream.request(rpc.LeaseKeepAliveRequest(ID=5))
        assert (await stream.response()).TTL == 100_000
        stream.request(rpc.LeaseKeepAliveRequest(ID=9))
        await stream.finished.wait()
        assert stream.status == (7, "etcdserver: permission denied")

    with_auth_harness(test)


@pytest.mark.costly
@pytest.mark.parametrize("caller", _CALLERS)
@pytest.mark.parametrize(("path", "number"), list(_rows()))
def test_unauthorized_call_is_rejected_and_changes_nothing(path: str, number: int, caller: str) -> None:
    async def test(harness: AuthHarness, nursery: trio.Nursery) -> None:
        await _add_foreign_lease(harness)
        metadata = await _token(harness, caller)
        machine = harness.member.machine
        before = (machine.revision, machine.auth.rows(), len(machine.lessor))
        request = _REQUESTS[path][number]
        if f"/{path}" in harness.services.unary:
            call = await harness.complete(f"/{path}", request, **metadata)
            code, response, message = call.status[0] if call.status else 0, call.response, str(call.status)
        else:
            stream = harness.open(nursery, f"/{path}", window=1000, **metadata)
            stream.request(request)
            if not path.endswith("/Watch"):
                stream.half_close()
            with harness.world.clock.timeout(5):
                if path.endswith("/Watch"):
                    rejected = await stream.response()
                    assert rejected.created and rejected.canceled and not rejected.events
                    code, message = 7, rejected.cancel_reason
                else:
                    await stream.finished.wait()
                    assert stream.status is not None
                    code, message = stream.status
            response = b""
            assert stream.unread() == 0
        assert code in (2, 3, 7, 16), message
        assert not any(secret in response + message.encode() for secret in _SECRETS)
        assert (machine.revision, machine.auth.rows(), len(machine.lessor)) == before

    with_auth_harness(test)


@pytest.mark.parametrize("caller", _CALLERS)
def test_gateway_leaks_nothing_to_unauthorized_caller(caller: str) -> None:
    async def test(harness: AuthHarness, _: trio.Nursery) -> None:
        await _add_foreign_lease(harness)
        token = (await _token(harness, caller)).get("token")
        metadata = {} if token is None else {"token": token, "authorization": token}
        gateway = Gateway(harness.services, harness.config.behavior)
        for suffix, path in ROUTES.items():
            for request in _REQUESTS.get(path[1:], []):
                body = MessageToJson(request, preserving_proto_field_name=True).encode()
                output = await _call_gateway(harness, gateway, f"/v3{suffix}", body, metadata)
                assert not any(secret in output for secret in (b"secret-z", b"c2VjcmV0LXo", b"ei94")), path

    with_auth_harness(test)


async def _call_gateway(
    harness: AuthHarness, gateway: Gateway, path: str, body: bytes, metadata: dict[str, str]
) -> bytes:
    """Call the gateway, assert that it rejects the request, and return its output."""
    lines: list[bytes] = []

    async def write(line: bytes) -> None:
        lines.append(line)

    async def write_in_pieces(size: int, pieces: AsyncIterator[bytes]) -> None:
        lines.append(b"".join([piece async for piece in pieces]))

    rejected = False
    with harness.world.clock.timeout(2):
        try:
            if gateway.is_stream(path):
                await gateway.stream(
                    harness.world, path, body, metadata, "c:1", LineWriter(write, write_in_pieces)
                )
            else:
                lines += [chunk async for chunk in await gateway.call(harness.world, path, body, metadata)]
        except GatewayFailure as failure:
            rejected = True
            lines.append(failure.message.encode())
    output = b"".join(lines)
    assert rejected or b"canceled" in output, (path, output)
    return output


@pytest.mark.costly
@pytest.mark.parametrize(("path", "number"), list(_rows()))
def test_root_is_authorized_for_everything(path: str, number: int) -> None:
    async def test(harness: AuthHarness, nursery: trio.Nursery) -> None:
        await _add_foreign_lease(harness)
        metadata = {"token": harness.tokens["root"]}
        request = _REQUESTS[path][number]
        message = ""
        with harness.world.clock.timeout(5):
            if f"/{path}" in harness.services.unary:
                call = await harness.complete(f"/{path}", request, **metadata)
                message = str(call.status)
            else:
                stream = harness.open(nursery, f"/{path}", window=1000, **metadata)
                stream.request(request)
                await stream.finished.wait()
                message = str(stream.status)
        assert not any(word in message for word in ("permission denied", "user name", "token"))

    with_auth_harness(test)


def test_every_listed_method_exists() -> None:
    assert all(f"/{path}" in METHODS for path in _REQUESTS)


@pytest.mark.parametrize(("method", "message"), [
    ("Range", rpc.RangeRequest()), ("Put", rpc.PutRequest()), ("DeleteRange", rpc.DeleteRangeRequest()),
    ("Txn", rpc.TxnRequest(compare=[rpc.Compare()])),
])  # fmt: skip
def test_invalid_request_is_reported_before_an_invalid_token(method: str, message: Message) -> None:
    async def test(harness: AuthHarness, _: trio.Nursery) -> None:
        call = await harness.complete(f"KV/{method}", message, token="letters.3")
        assert call.status == (3, "etcdserver: key is not provided")

    with_auth_harness(test)
