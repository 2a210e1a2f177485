"""Log administrative changes: membership, users, roles, authentication, alarms, compaction and downgrades.

Every member logs a change when it applies the entry, with etcd's message where etcd has one. A restarted
member logs the entries that it replays again; ``index`` identifies such repeats. Only the request fields
listed in ``_CHANGES`` are logged, so passwords, hashes and tokens never are.
"""

from __future__ import annotations

from collections.abc import Mapping
from operator import attrgetter
from typing import Final, NamedTuple

from google.protobuf.message import Message

from tercet.core.alarms import Alarm
from tercet.core.auth import commands as auth
from tercet.core.command import HEADER, Command
from tercet.core.wire.proto import auth_pb2
from tercet.core.wire.proto import internal_pb2 as internal
from tercet.core.wire.proto import rpc_pb2 as rpc

from ..world import Probe


class _Change(NamedTuple):
    message: str
    request: type[Message]
    fields: Mapping[str, str] = {}  # log field -> attribute path in the request


_USER: Final = {"user-name": "name"}
_CHANGES: Final[Mapping[int, _Change]] = {
    Command.MEMBER_ADD: _Change(
        "added member",
        rpc.Member,
        {"added-peer-id": "ID", "added-peer-peer-urls": "peerURLs", "added-peer-is-learner": "isLearner"},
    ),
    Command.MEMBER_REMOVE: _Change(
        "removed member", rpc.MemberRemoveRequest, {"removed-remote-peer-id": "ID"}
    ),
    Command.MEMBER_UPDATE: _Change(
        "updated member",
        rpc.MemberUpdateRequest,
        {"updated-remote-peer-id": "ID", "updated-remote-peer-urls": "peerURLs"},
    ),
    Command.MEMBER_PROMOTE: _Change("promote member", rpc.MemberPromoteRequest, {"promoted-peer-id": "ID"}),
    Command.COMPACTION: _Change("compacted the key history", rpc.CompactionRequest, {"revision": "revision"}),
    Command.DOWNGRADE: _Change("set the downgrade target", internal.Downgrade, {"target-version": "target"}),
    auth.ENABLE: _Change("enabled authentication", rpc.AuthEnableRequest),
    auth.DISABLE: _Change("disabled authentication", rpc.AuthDisableRequest),
    auth.USER_ADD: _Change("added a user", rpc.AuthUserAddRequest, _USER),
    auth.USER_DELETE: _Change("deleted a user", rpc.AuthUserDeleteRequest, _USER),
    auth.USER_CHANGE_PASSWORD: _Change(
        "changed a password of a user", rpc.AuthUserChangePasswordRequest, _USER
    ),
    auth.USER_GRANT: _Change(
        "granted a role to a user",
        rpc.AuthUserGrantRoleRequest,
        {"user-name": "user", "added-role-name": "role"},
    ),
    auth.USER_REVOKE: _Change(
        "revoked a role from a user", rpc.AuthUserRevokeRoleRequest, {**_USER, "revoked-role-name": "role"}
    ),
    auth.ROLE_ADD: _Change("created a role", rpc.AuthRoleAddRequest, {"role-name": "name"}),
    auth.ROLE_DELETE: _Change("deleted a role", rpc.AuthRoleDeleteRequest, {"role-name": "role"}),
    auth.ROLE_GRANT: _Change(
        "granted a permission to a role",
        rpc.AuthRoleGrantPermissionRequest,
        {
            "role-name": "name",
            "permission-name": "perm.permType",
            "key": "perm.key",
            "range-end": "perm.range_end",
        },
    ),
    auth.ROLE_REVOKE: _Change(
        "revoked a permission on range",
        rpc.AuthRoleRevokePermissionRequest,
        {"role-name": "role", "key": "key", "range-end": "range_end"},
    ),
}
#: The commands that ``AdminLog.record`` takes.
ADMIN_COMMANDS: Final = frozenset((*_CHANGES, Command.ALARM))


class AdminLog:
    """Writes the log lines of one member. ``alarms`` are the alarms that are active at startup."""

    def __init__(self, probe: Probe, alarms: tuple[Alarm, ...]) -> None:
        self._probe = probe
        self._alarms = alarms

    def record(self, index: int, data: bytes, alarms: tuple[Alarm, ...]) -> None:
        """Log a command that was applied without an error. ``alarms`` are the active alarms after it."""
        kind = data[0]
        payload = data[HEADER.size :]
        context: dict[str, object] = {"index": index}
        if kind == Command.AS_USER:
            identity, kind, payload = auth.unwrap(payload)
            context["requested-by"] = identity.name
        if kind == Command.ALARM:
            self._record_alarms(alarms, context)
            return
        change = _CHANGES[kind]
        request = change.request.FromString(payload)
        fields = {name: _logged_value(request, path) for name, path in change.fields.items()}
        self._probe.log("info", change.message, **fields, **context)

    def _record_alarms(self, alarms: tuple[Alarm, ...], context: Mapping[str, object]) -> None:
        """Log only differences: listing alarms, or raising an active one again, changes nothing."""
        changed_alarms = set(self._alarms) ^ set(alarms)
        self._alarms = alarms
        for alarm in sorted(changed_alarms):
            fields = {"alarm": alarm.name, "from": f"{alarm.member:x}", **context}
            if alarm in alarms:
                self._probe.log("warn", "alarm raised", **fields)
            else:  # at the same level, or a log of only warnings would suggest that the alarm lasts
                self._probe.log("warn", "alarm disarmed", **fields)


def _logged_value(request: Message, path: str) -> object:
    """Return the request's attribute at ``path`` in the form that etcd logs."""
    value = attrgetter(path)(request)
    if path == "ID":
        return f"{value:x}"
    if path == "perm.permType":
        return {number: name for name, number in auth_pb2.Permission.Type.items()}.get(value, value)
    return list(value) if path == "peerURLs" else value
