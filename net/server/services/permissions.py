"""Authorization that depends only on the RPC method: administrators only, or any authenticated user.

Key permissions are checked elsewhere: by the service for reads, and at apply time for writes.

Source: etcd's advisory GHSA-q8m4-xhhv-38mg, and pull request 21538 on permission to list alarms.
"""

from __future__ import annotations

from functools import partial
from typing import Final

from google.protobuf.message import DecodeError

from tercet.core.rpc_errors import UNREADABLE_TEXT, RpcError, Status
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.auth.authenticator import Authenticator

from ..call import StreamCall, StreamHandler, UnaryCall, UnaryHandler
from .cluster import peer_urls_of

__all__ = ["protect_streams", "protect_unary"]

_ADMINS: Final = frozenset({
    "/etcdserverpb.Cluster/MemberAdd", "/etcdserverpb.Cluster/MemberRemove",
    "/etcdserverpb.Cluster/MemberUpdate", "/etcdserverpb.Cluster/MemberPromote", "/etcdserverpb.KV/Compact",
    "/etcdserverpb.Maintenance/Downgrade", "/tercetpb.Machines/ResetTime",
})  # fmt: skip
#: For administrators too. etcd 3.4 rejects others with the untranslated errors of its auth package.
_MAINTENANCE: Final = frozenset({
    "/etcdserverpb.Maintenance/Defragment", "/etcdserverpb.Maintenance/Hash",
    "/etcdserverpb.Maintenance/HashKV", "/etcdserverpb.Maintenance/MoveLeader",
    "/etcdserverpb.Maintenance/Snapshot",
})  # fmt: skip
_USERS: Final = frozenset({
    "/etcdserverpb.Lease/LeaseGrant", "/etcdserverpb.Lease/LeaseLeases",
    "/etcdserverpb.Lease/LeaseTimeToLive",
    # The permission for the method is checked where the call runs.
    "/tercetpb.Machines/Call", "/tercetpb.Machines/CallMany", "/tercetpb.Machines/List",
    "/tercetpb.Machines/OpenSession", "/tercetpb.Machines/Events", "/tercetpb.Machines/Inspect",
})  # fmt: skip
#: Open to anonymous callers in etcd 3.4.
_USERS_IF_STRICT: Final = frozenset({"/etcdserverpb.Cluster/MemberList", "/etcdserverpb.Maintenance/Status"})
#: Any authenticated user may list alarms; only administrators may activate or disarm them.
_ALARM: Final = "/etcdserverpb.Maintenance/Alarm"
#: etcd reports invalid URLs before a missing permission. Larger requests are authorized first, to bound the
#: work that an anonymous caller can cause.
_MEMBER_ADD, _VALIDATED_BYTES_MAX = "/etcdserverpb.Cluster/MemberAdd", 4096


def protect_unary(authenticator: Authenticator, handlers: dict[str, UnaryHandler]) -> dict[str, UnaryHandler]:
    """Wrap the handlers so that they reject unauthorized callers."""
    return {path: _unary(authenticator, path, handler) for path, handler in handlers.items()}


def protect_streams(
    authenticator: Authenticator, handlers: dict[str, StreamHandler]
) -> dict[str, StreamHandler]:
    """Like ``protect_unary``, for streaming handlers."""
    return {path: _stream(authenticator, path, handler) for path, handler in handlers.items()}


def _unary(authenticator: Authenticator, path: str, handler: UnaryHandler) -> UnaryHandler:
    plain = _has_plain_errors(authenticator, path)
    for_users = path in _USERS or (path in _USERS_IF_STRICT and authenticator.behavior.strict_authorization)
    if not for_users and path != _ALARM and path not in _ADMINS | _MAINTENANCE:
        return handler

    def guarded(call: UnaryCall) -> None:
        if path == _MEMBER_ADD and len(call.message) <= _VALIDATED_BYTES_MAX:
            peer_urls_of(rpc.MemberAddRequest.FromString(call.message))
        if not authenticator.needs_check(call):
            handler(call)
        elif for_users or (path == _ALARM and _is_alarm_get(call.message)):
            authenticator.require_user(call, partial(_serve, handler, call))
        else:
            authenticator.require_admin(call, partial(_serve, handler, call), plain=plain)

    return guarded


def _has_plain_errors(authenticator: Authenticator, path: str) -> bool:
    return path in _MAINTENANCE and not authenticator.behavior.maintenance_auth_codes


def _is_alarm_get(message: bytes) -> bool:
    return rpc.AlarmRequest.FromString(message).action == rpc.AlarmRequest.GET


def _serve(handler: UnaryHandler, call: UnaryCall) -> None:
    """Call a handler from a callback, where exceptions must be converted to a call status."""
    try:
        handler(call)
    except RpcError as error:
        call.fail(error.code, error.message)
    except DecodeError:
        call.fail(Status.INTERNAL, UNREADABLE_TEXT)


def _stream(authenticator: Authenticator, path: str, handler: StreamHandler) -> StreamHandler:
    if path not in _ADMINS | _MAINTENANCE:
        return handler

    async def for_admins(call: StreamCall) -> None:
        await authenticator.require_admin_stream(call, plain=_has_plain_errors(authenticator, path))
        await handler(call)

    return for_admins
