"""Which methods are for whom, where a look at the path is enough.

Keys are checked where they are read (KV, Watch, leases' keys) and, for all that is written, when its entry is
applied. What is left is here: methods for administrators, and those for anybody who says a name. Status and
the list of members are free, as in etcd 3.4 before 3.4.42: health checks and clients that look for members
call them without a login.

Source: etcd's advisory GHSA-q8m4-xhhv-38mg, and pull request 21538 on who may look at alarms.
"""

from __future__ import annotations

from functools import partial
from typing import Final

from google.protobuf.message import DecodeError

from tercet.core.rpc_errors import UNREADABLE_TEXT, RpcError, Status
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.auth.authenticator import Authenticator

from ..call import StreamCall, StreamHandler, UnaryCall, UnaryHandler

__all__ = ["protect_streams", "protect_unary"]

_ADMINS: Final = frozenset({
    "/etcdserverpb.Cluster/MemberAdd", "/etcdserverpb.Cluster/MemberRemove",
    "/etcdserverpb.Cluster/MemberUpdate", "/etcdserverpb.Cluster/MemberPromote", "/etcdserverpb.KV/Compact",
})  # fmt: skip
#: Refused in the words of etcd's auth package: its Maintenance service does not translate them.
_ADMINS_PLAIN: Final = frozenset({
    "/etcdserverpb.Maintenance/Defragment", "/etcdserverpb.Maintenance/Hash",
    "/etcdserverpb.Maintenance/HashKV", "/etcdserverpb.Maintenance/MoveLeader",
    "/etcdserverpb.Maintenance/Snapshot",
})  # fmt: skip
_USERS: Final = frozenset({
    "/etcdserverpb.Lease/LeaseGrant", "/etcdserverpb.Lease/LeaseLeases",
    "/etcdserverpb.Lease/LeaseTimeToLive",
    # Calls are validated before their permission is checked, and the errors name machines and methods.
    "/tercetpb.Machines/Call", "/tercetpb.Machines/CallMany", "/tercetpb.Machines/List",
})  # fmt: skip
#: Anybody who says a name may ask for alarms; raising and ending one is for administrators.
_ALARM: Final = "/etcdserverpb.Maintenance/Alarm"


def protect_unary(guard: Authenticator, handlers: dict[str, UnaryHandler]) -> dict[str, UnaryHandler]:
    """The handlers by path, refusing who may not call them."""
    return {path: _unary(guard, path, handler) for path, handler in handlers.items()}


def protect_streams(guard: Authenticator, handlers: dict[str, StreamHandler]) -> dict[str, StreamHandler]:
    """As ``protect_unary``."""
    return {path: _stream(guard, path, handler) for path, handler in handlers.items()}


def _unary(guard: Authenticator, path: str, handler: UnaryHandler) -> UnaryHandler:
    plain = path in _ADMINS_PLAIN
    if not plain and path != _ALARM and path not in _ADMINS | _USERS:
        return handler

    def guarded(call: UnaryCall) -> None:
        if not guard.concerns(call):
            handler(call)
        elif path in _USERS or (path == _ALARM and _only_asks(call.message)):
            guard.require_user(call, partial(_serve, handler, call))
        else:
            guard.require_admin(call, partial(_serve, handler, call), plain=plain)

    return guarded


def _only_asks(message: bytes) -> bool:
    return rpc.AlarmRequest.FromString(message).action == rpc.AlarmRequest.GET


def _serve(handler: UnaryHandler, call: UnaryCall) -> None:
    """Call a handler from where nobody catches what it raises."""
    try:
        handler(call)
    except RpcError as error:
        call.fail(error.code, error.message)
    except DecodeError:
        call.fail(Status.INTERNAL, UNREADABLE_TEXT)


def _stream(guard: Authenticator, path: str, handler: StreamHandler) -> StreamHandler:
    if path not in _ADMINS | _ADMINS_PLAIN:
        return handler

    async def for_admins(call: StreamCall) -> None:
        await guard.require_admin_stream(call, plain=path in _ADMINS_PLAIN)
        await handler(call)

    return for_admins
