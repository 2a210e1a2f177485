"""``--write-out=fields``: one ``"Name" : value`` per line, with Go-quoted strings."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from tercet.net.cli.goflags.go_format import quoted

from ..output import write
from .printer import unsupported

__all__ = ["FieldsPrinter"]

_PERMISSIONS: Final = ("READ", "WRITE", "READWRITE")
_ALARMS: Final = ("NONE", "NOSPACE", "CORRUPT")


def _field(name: str, value: object) -> str:
    return f'"{name}" : {value}\n'


def _header(response: Any) -> str:
    header = response.header
    return (
        _field("ClusterID", header.cluster_id)
        + _field("MemberID", header.member_id)
        + _field("Revision", header.revision)
        + _field("RaftTerm", header.raft_term)
    )


def _bool_text(value: bool) -> str:
    return "true" if value else "false"


def _key_value(kv: Any, prefix: str = "") -> str:
    return (
        _field(prefix + "Key", quoted(kv.key))
        + _field(prefix + "CreateRevision", kv.create_revision)
        + _field(prefix + "ModRevision", kv.mod_revision)
        + _field(prefix + "Version", kv.version)
        + _field(prefix + "Value", quoted(kv.value))
        + _field(prefix + "Lease", kv.lease)
    )


def _get(response: Any, *_: Any) -> str:
    pairs = "".join(_key_value(kv) for kv in response.kvs)
    return (
        _header(response)
        + pairs
        + _field("More", _bool_text(response.more))
        + _field("Count", response.count)
    )


def _put(response: Any, *_: Any) -> str:
    return _header(response) + (_key_value(response.prev_kv, "Prev") if response.HasField("prev_kv") else "")


def _delete(response: Any, *_: Any) -> str:
    before = "".join(_key_value(kv, "Prev") for kv in response.prev_kvs)
    return _header(response) + _field("Deleted", response.deleted) + before


def _txn(response: Any, *_: Any) -> str:
    parts = [_header(response), _field("Succeeded", _bool_text(response.succeeded))]
    shapes = {
        "response_range": _get,
        "response_put": _put,
        "response_delete_range": _delete,
        "response_txn": _txn,
    }
    for one in response.responses:
        kind = one.WhichOneof("response")
        if kind:
            parts.append(shapes[kind](getattr(one, kind)))
    return "".join(parts)


def _watch(response: Any, *_: Any) -> str:
    parts = [_header(response)]
    for event in response.events:
        parts.append(_field("Type", "DELETE" if event.type else "PUT"))
        if event.HasField("prev_kv"):
            parts.append(_key_value(event.prev_kv, "Prev"))
        parts.append(_key_value(event.kv))
    return "".join(parts)


def _lease(response: Any, *_: Any) -> str:
    return _header(response) + _field("ID", response.ID) + _field("TTL", response.TTL)


def _time_to_live(response: Any, *_: Any) -> str:
    keys = "".join(_field("Key", quoted(key)) for key in response.keys)
    return _lease(response) + _field("GrantedTTL", response.grantedTTL) + keys


def _leases(response: Any, *_: Any) -> str:
    return _header(response) + "".join(_field("ID", lease.ID) for lease in response.leases)


def _member_list(response: Any, *_: Any) -> str:
    parts = [_header(response)]
    for member in response.members:
        parts.append(_field("ID", member.ID) + _field("Name", quoted(member.name)))
        parts += [_field("PeerURL", quoted(url)) for url in member.peerURLs]
        parts += [_field("ClientURL", quoted(url)) for url in member.clientURLs]
        parts.append(_field("IsLearner", _bool_text(member.isLearner)) + "\n")
    return "".join(parts)


def _health(responses: Any, *_: Any) -> str:
    return "".join(
        _field("Endpoint", quoted(one.endpoint))
        + _field("Health", _bool_text(one.healthy))
        + _field("Took", one.took)
        + _field("Error", one.error)
        + "\n"
        for one in responses
    )


def _status(responses: Any, *_: Any) -> str:
    return "".join(
        _header(status)
        + _field("Version", quoted(status.version))
        + _field("DBSize", status.dbSize)
        + _field("Leader", status.leader)
        + _field("IsLearner", _bool_text(status.isLearner))
        + _field("RaftIndex", status.raftIndex)
        + _field("RaftTerm", status.raftTerm)
        + _field("RaftAppliedIndex", status.raftAppliedIndex)
        + _field("Errors", f"[{' '.join(quoted(text) for text in status.errors)}]")
        + _field("Endpoint", quoted(where))
        + "\n"
        for where, status in responses
    )


def _hashkv(responses: Any, *_: Any) -> str:
    return "".join(
        _header(one) + _field("Endpoint", quoted(where)) + _field("Hash", one.hash) + "\n"
        for where, one in responses
    )


def _alarm(response: Any, *_: Any) -> str:
    parts = [_header(response)] if response.HasField("header") else []
    for alarm in response.alarms:
        parts.append(_field("MemberID", alarm.memberID) + _field("AlarmType", _ALARMS[alarm.alarm]) + "\n")
    return "".join(parts)


def _role_get(response: Any, *_: Any) -> str:
    parts = [_header(response)]
    for permission in response.perm:
        parts.append(_field("PermType", " " + _PERMISSIONS[permission.permType]))
        parts.append(_field("Key", quoted(permission.key)) + _field("RangeEnd", quoted(permission.range_end)))
    return "".join(parts)


def _role_list(response: Any, *_: Any) -> str:
    return _header(response) + '"Roles" :' + "".join(f" {quoted(role)}" for role in response.roles) + "\n"


def _only_header(response: Any, *_: Any) -> str:
    return _header(response)


def _db_status(response: Any, *_: Any) -> str:
    return (
        _field("Hash", response.hash)
        + _field("Revision", response.revision)
        + _field("Keys", response.total_key)
        + _field("Size", response.total_size)
    )


_FORMATTERS: Final[dict[str, Callable[..., str]]] = {
    "get": _get, "put": _put, "delete": _delete, "txn": _txn, "watch": _watch, "grant": _lease,
    "keep_alive": _lease, "time_to_live": _time_to_live, "leases": _leases, "revoke": _only_header,
    "member_list": _member_list, "health": _health, "status": _status, "hashkv": _hashkv, "alarm": _alarm,
    "db_status": _db_status, "role_get": _role_get, "role_list": _role_list, "role_add": _only_header,
    "role_delete": _only_header, "role_grant": _only_header, "role_revoke": _only_header,
    "user_add": _only_header, "user_delete": _only_header, "user_passwd": _only_header,
    "user_grant": _only_header, "user_revoke": _only_header,
}  # fmt: skip


class FieldsPrinter:
    """The printer for ``--write-out=fields``."""

    format = "fields"

    def __init__(self, hexadecimal: bool) -> None:
        self.value_only = False

    def show(self, kind: str, response: Any, *more: Any) -> None:
        shape = _FORMATTERS.get(kind)
        if shape is None:
            raise unsupported("fields")
        write(shape(response))
