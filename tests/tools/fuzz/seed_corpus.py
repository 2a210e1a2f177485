"""The seed corpus: a well-formed request for every method, over gRPC and through the JSON gateway.

These requests are never mutated, and each is either harmless or forbidden to its sender. Without
authentication they target the fuzzer's keys, and users and members that do not exist. With authentication
they target objects that the user may not read or change.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Mapping
from typing import Final, TypeAlias

import msgspec
from google.protobuf.message import Message

from tercet.core.wire.proto import (
    auth_pb2,
    cluster_health_pb2,
    election_pb2,
    health_pb2,
    lock_pb2,
    machines_pb2,
    reflection_pb2,
    traffic_pb2,
)
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.core.wire.services import METHODS
from tercet.net.server.gateway.gateway import ROUTES
from tercet.net.server.gateway.json_codec import to_json


class FuzzTarget(msgspec.Struct, frozen=True, kw_only=True):
    """The objects that the requests target."""

    key: bytes
    end: bytes  # the end of a range that contains the key
    lease: int
    user: str
    role: str
    has_auth: bool  # the sender has no permission, so no method needs to be excluded


class FuzzIdentity(msgspec.Struct, frozen=True, kw_only=True):
    """The credentials and the target of a run's streams."""

    target: FuzzTarget
    tokens: tuple[str, ...]  # of users without access to the target; empty: auth is off

    def token(self, rng: random.Random) -> str:
        """Return the token for one request; "" for an anonymous request."""
        if not self.tokens or rng.random() < 0.2:
            return ""
        return rng.choice(self.tokens)


_WITHOUT_AUTH: Final = FuzzTarget(
    key=b"fuzz/e", end=b"fuzz0", lease=7, user="nobody", role="nothing", has_auth=False
)

ANONYMOUS: Final = FuzzIdentity(target=_WITHOUT_AUTH, tokens=())

_Generator: TypeAlias = Callable[[FuzzTarget, random.Random], Message]


def _range(target: FuzzTarget, rng: random.Random) -> rpc.RangeRequest:
    return rpc.RangeRequest(
        key=rng.choice((target.key, target.key, b"\0")),
        range_end=rng.choice((b"", target.end, b"\0")),
        revision=rng.choice((0, 0, 2, 9)),
        limit=rng.choice((0, 1)),
        serializable=rng.random() < 0.5,
        count_only=rng.random() < 0.2,
        keys_only=rng.random() < 0.2,
    )


def _put(target: FuzzTarget, rng: random.Random) -> rpc.PutRequest:
    return rpc.PutRequest(
        key=target.key, value=b"fuzz", lease=rng.choice((0, target.lease)), prev_kv=True,
        ignore_lease=rng.random() < 0.2,
    )  # fmt: skip


def _delete(target: FuzzTarget, rng: random.Random) -> rpc.DeleteRangeRequest:
    return rpc.DeleteRangeRequest(key=target.key, range_end=rng.choice((b"", target.end)), prev_kv=True)


def _txn(target: FuzzTarget, rng: random.Random) -> rpc.TxnRequest:
    """Return a transaction with the target in a comparison, in either branch, or in a nested transaction."""
    put = rpc.RequestOp(request_put=_put(target, rng))
    get = rpc.RequestOp(request_range=_range(target, rng))
    delete = rpc.RequestOp(request_delete_range=_delete(target, rng))
    compare = rpc.Compare(
        key=target.key, target=rpc.Compare.VALUE, result=rpc.Compare.GREATER, value=b"", range_end=target.end
    )
    inner = rpc.TxnRequest(compare=[compare] if rng.random() < 0.5 else [], success=[get], failure=[get])
    nested = rpc.RequestOp(request_txn=inner)
    steps = rng.choice(([get], [put], [delete], [nested], []))
    return rpc.TxnRequest(
        compare=[compare] if not steps or rng.random() < 0.5 else [],
        success=steps,
        failure=rng.choice((steps, [])),
    )


def _watch(target: FuzzTarget, rng: random.Random) -> Message:
    create = rpc.WatchCreateRequest(
        key=rng.choice((target.key, b"\0")),
        range_end=rng.choice((b"", target.end, b"\0")) if target.has_auth else target.end,
        start_revision=rng.choice((0, 1)),
        prev_kv=True,
        fragment=rng.random() < 0.3,
    )
    return rpc.WatchRequest(create_request=create)


def _reflection(target: FuzzTarget, rng: random.Random) -> Message:
    return rng.choice((
        reflection_pb2.ServerReflectionRequest(list_services="*"),
        reflection_pb2.ServerReflectionRequest(file_by_filename="rpc.proto"),
        reflection_pb2.ServerReflectionRequest(file_containing_symbol="etcdserverpb.KV"),
        reflection_pb2.ServerReflectionRequest(all_extension_numbers_of_type=target.user),
    ))  # fmt: skip


def _machine_call(target: FuzzTarget, rng: random.Random) -> machines_pb2.CallRequest:
    arguments = rng.choice(("", "[1]", '{"n": 1}', "["))
    return machines_pb2.CallRequest(machine=target.user, method="add", arguments=arguments)


def _machine_calls(target: FuzzTarget, rng: random.Random) -> machines_pb2.Calls:
    arguments = [_machine_call(target, rng).arguments for _ in range(rng.randrange(3))]
    return machines_pb2.Calls(machine=target.user, method="add", arguments=arguments)


def _leader(target: FuzzTarget) -> election_pb2.LeaderKey:
    return election_pb2.LeaderKey(name=target.key, key=target.key + b"/1", rev=1, lease=target.lease)


def _permission(target: FuzzTarget) -> auth_pb2.Permission:
    return auth_pb2.Permission(permType=auth_pb2.Permission.READWRITE, key=target.key, range_end=target.end)


_UNKNOWN_MEMBER: Final = 0xBAD  # no member has this ID
_KV = "/etcdserverpb.KV/"
_LEASE = "/etcdserverpb.Lease/"
_CLUSTER = "/etcdserverpb.Cluster/"
_MAINTENANCE = "/etcdserverpb.Maintenance/"
_AUTH = "/etcdserverpb.Auth/"
_ELECTION = "/v3electionpb.Election/"

_GENERATORS: Final[Mapping[str, _Generator]] = {
    _KV + "Range": _range,
    _KV + "RangeStream": _range,
    _KV + "Put": _put,
    _KV + "DeleteRange": _delete,
    _KV + "Txn": _txn,
    _KV + "Compact": lambda target, rng: rpc.CompactionRequest(revision=1),
    "/etcdserverpb.Watch/Watch": _watch,
    _LEASE + "LeaseGrant": lambda target, rng: rpc.LeaseGrantRequest(ID=target.lease, TTL=30),
    _LEASE + "LeaseRevoke": lambda target, rng: rpc.LeaseRevokeRequest(ID=target.lease),
    _LEASE + "LeaseKeepAlive": lambda target, rng: rpc.LeaseKeepAliveRequest(ID=target.lease),
    _LEASE + "LeaseTimeToLive": lambda target, rng: rpc.LeaseTimeToLiveRequest(ID=target.lease, keys=True),
    _LEASE + "LeaseLeases": lambda target, rng: rpc.LeaseLeasesRequest(),
    _CLUSTER + "MemberAdd": lambda target, rng: rpc.MemberAddRequest(
        peerURLs=["http://127.0.0.1:1"], isLearner=rng.random() < 0.5
    ),
    _CLUSTER + "MemberRemove": lambda target, rng: rpc.MemberRemoveRequest(ID=_UNKNOWN_MEMBER),
    _CLUSTER + "MemberUpdate": lambda target, rng: rpc.MemberUpdateRequest(
        ID=_UNKNOWN_MEMBER, peerURLs=["http://127.0.0.1:1"]
    ),
    _CLUSTER + "MemberList": lambda target, rng: rpc.MemberListRequest(),
    _CLUSTER + "MemberPromote": lambda target, rng: rpc.MemberPromoteRequest(ID=_UNKNOWN_MEMBER),
    _MAINTENANCE + "Alarm": lambda target, rng: rpc.AlarmRequest(action=rpc.AlarmRequest.GET),
    _MAINTENANCE + "Status": lambda target, rng: rpc.StatusRequest(),
    _MAINTENANCE + "Defragment": lambda target, rng: rpc.DefragmentRequest(),
    _MAINTENANCE + "Hash": lambda target, rng: rpc.HashRequest(),
    _MAINTENANCE + "HashKV": lambda target, rng: rpc.HashKVRequest(revision=rng.choice((0, 1, 2**40))),
    _MAINTENANCE + "Snapshot": lambda target, rng: rpc.SnapshotRequest(),
    _MAINTENANCE + "MoveLeader": lambda target, rng: rpc.MoveLeaderRequest(targetID=_UNKNOWN_MEMBER),
    _MAINTENANCE + "Downgrade": lambda target, rng: rpc.DowngradeRequest(version="3.4.0"),
    _AUTH + "AuthEnable": lambda target, rng: rpc.AuthEnableRequest(),
    _AUTH + "AuthDisable": lambda target, rng: rpc.AuthDisableRequest(),
    _AUTH + "AuthStatus": lambda target, rng: rpc.AuthStatusRequest(),
    _AUTH + "Authenticate": lambda target, rng: rpc.AuthenticateRequest(
        name=rng.choice((target.user, "root")), password=rng.choice(("", "guess"))
    ),
    _AUTH + "UserAdd": lambda target, rng: rpc.AuthUserAddRequest(name=target.user + "2", password="p"),
    _AUTH + "UserGet": lambda target, rng: rpc.AuthUserGetRequest(name=rng.choice((target.user, "root"))),
    _AUTH + "UserList": lambda target, rng: rpc.AuthUserListRequest(),
    _AUTH + "UserDelete": lambda target, rng: rpc.AuthUserDeleteRequest(name=target.user),
    _AUTH + "UserChangePassword": lambda target, rng: rpc.AuthUserChangePasswordRequest(
        name=target.user, password="p"
    ),
    _AUTH + "UserGrantRole": lambda target, rng: rpc.AuthUserGrantRoleRequest(
        user=target.user, role=target.role
    ),
    _AUTH + "UserRevokeRole": lambda target, rng: rpc.AuthUserRevokeRoleRequest(
        name=target.user, role=target.role
    ),
    _AUTH + "RoleAdd": lambda target, rng: rpc.AuthRoleAddRequest(name=target.role + "2"),
    _AUTH + "RoleGet": lambda target, rng: rpc.AuthRoleGetRequest(role=rng.choice((target.role, "root"))),
    _AUTH + "RoleList": lambda target, rng: rpc.AuthRoleListRequest(),
    _AUTH + "RoleDelete": lambda target, rng: rpc.AuthRoleDeleteRequest(role=target.role),
    _AUTH + "RoleGrantPermission": lambda target, rng: rpc.AuthRoleGrantPermissionRequest(
        name=target.role, perm=_permission(target) if rng.random() < 0.8 else None
    ),
    _AUTH + "RoleRevokePermission": lambda target, rng: rpc.AuthRoleRevokePermissionRequest(
        role=target.role, key=target.key, range_end=target.end
    ),
    "/v3lockpb.Lock/Lock": lambda target, rng: lock_pb2.LockRequest(
        name=target.key, lease=rng.choice((0, target.lease))
    ),
    "/v3lockpb.Lock/Unlock": lambda target, rng: lock_pb2.UnlockRequest(key=target.key),
    _ELECTION + "Campaign": lambda target, rng: election_pb2.CampaignRequest(
        name=target.key, lease=rng.choice((0, target.lease)), value=b"fuzz"
    ),
    _ELECTION + "Proclaim": lambda target, rng: election_pb2.ProclaimRequest(
        leader=_leader(target), value=b"fuzz"
    ),
    _ELECTION + "Leader": lambda target, rng: election_pb2.LeaderRequest(name=target.key[:-1]),
    _ELECTION + "Observe": lambda target, rng: election_pb2.LeaderRequest(name=target.key[:-1]),
    _ELECTION + "Resign": lambda target, rng: election_pb2.ResignRequest(leader=_leader(target)),
    "/tercetpb.Machines/Call": _machine_call,
    "/tercetpb.Machines/CallMany": lambda target, rng: machines_pb2.CallManyRequest(
        calls=[_machine_calls(target, rng) for _ in range(rng.randrange(3))]
    ),
    "/tercetpb.Machines/OpenSession": _machine_call,
    "/tercetpb.Machines/Events": lambda target, rng: machines_pb2.EventsRequest(
        machine=_machine_call(target, rng).machine, after=rng.randrange(3), wait_ms=rng.randrange(2)
    ),
    "/tercetpb.Machines/Attempts": lambda target, rng: machines_pb2.AttemptsRequest(
        machine=_machine_call(target, rng).machine, field="items", worker=1, tokens=[rng.randrange(3)]
    ),
    "/tercetpb.Machines/TableKeys": lambda target, rng: machines_pb2.TableKeysRequest(
        machine=_machine_call(target, rng).machine,
        field="items",
        cursor=machines_pb2.TableCursor(position=rng.randrange(3), next_key=target.key),
        wait_ms=rng.randrange(2),
    ),
    "/tercetpb.Machines/Subscription": lambda target, rng: machines_pb2.SubscriptionRequest(
        machine=_machine_call(target, rng).machine,
        name="fuzz",
        action=rng.choice(machines_pb2.SubscriptionRequest.Action.values()),
        held=machines_pb2.Held(key=target.key, create_revision=rng.randrange(3)),
        position=rng.randrange(3),
    ),
    "/tercetpb.Machines/Inspect": lambda target, rng: machines_pb2.InspectRequest(
        machine=_machine_call(target, rng).machine,
        part=rng.choice(machines_pb2.InspectRequest.Part.values()),
        limit=rng.randrange(3),
        after=rng.choice(("", "1", "1.5/61")),
    ),
    "/tercetpb.Machines/Export": lambda target, rng: machines_pb2.ExportRequest(
        machine=_machine_call(target, rng).machine
    ),
    "/tercetpb.Machines/Manage": lambda target, rng: machines_pb2.ManageRequest(
        kind=rng.choice(machines_pb2.ManageRequest.Kind.values()),
        id=rng.randrange(3),
        machine="imported",
        schema=b"\x92\x01\x80",  # version 1, no fields
        rows=[machines_pb2.MachineRow(key=target.key, value=b"fuzz")],
    ),
    "/tercetpb.Machines/List": lambda target, rng: machines_pb2.ListMachinesRequest(),
    "/tercetpb.Machines/ChangeTimers": lambda target, rng: machines_pb2.ChangeTimersRequest(
        machine="counter", names=["timer"], cancel=rng.random() < 0.5
    ),
    "/tercetpb.Machines/ResetTime": lambda target, rng: machines_pb2.ResetTimeRequest(),
    "/tercetpb.Traffic/Top": lambda target, rng: traffic_pb2.TopRequest(),
    "/tercetpb.ClusterHealth/Incarnation": lambda target, rng: cluster_health_pb2.IncarnationRequest(),
    "/tercetpb.ClusterHealth/Reports": lambda target, rng: cluster_health_pb2.ReportsRequest(),
    "/grpc.health.v1.Health/Check": lambda target, rng: health_pb2.HealthCheckRequest(service=target.user),
    "/grpc.health.v1.Health/List": lambda target, rng: health_pb2.HealthListRequest(),
    "/grpc.health.v1.Health/Watch": lambda target, rng: health_pb2.HealthCheckRequest(),
    "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo": _reflection,
    "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo": _reflection,
}
assert set(_GENERATORS) == set(METHODS)

#: Methods that would harm a cluster without authentication.
_ONLY_WITH_AUTH: Final = (_CLUSTER + "MemberAdd",)
_PATHS: Final = tuple(sorted(_GENERATORS))
_ROUTES: Final = tuple(sorted(ROUTES))


def _is_safe(path: str, target: FuzzTarget) -> bool:
    return target.has_auth or path not in _ONLY_WITH_AUTH


def corpus_request(rng: random.Random, target: FuzzTarget) -> tuple[str, bytes]:
    """Return the path of a random method and a serialized request for it."""
    path = rng.choice([path for path in _PATHS if _is_safe(path, target)])
    return path, _GENERATORS[path](target, rng).SerializeToString()


def corpus_json_request(rng: random.Random, target: FuzzTarget) -> tuple[str, str]:
    """Return a random gateway path, without its prefix, and a JSON request for it."""
    route = rng.choice([route for route in _ROUTES if _is_safe(ROUTES[route], target)])
    return route, to_json(_GENERATORS[ROUTES[route]](target, rng))
