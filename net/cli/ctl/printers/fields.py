"""``--write-out=fields``: one ``"Name" : value`` per line, with Go-quoted strings."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any, Final, NamedTuple, TypeAlias

from tercet.net.flags.goflags.go_format import quoted

from ..output import write
from .printer import unsupported

__all__ = ["FieldsPrinter"]

#: The names and values of a response. ``_BREAK`` is an empty line.
Fields: TypeAlias = Iterator[tuple[str, object]]

_BREAK: Final = ("", "")
_PERMISSIONS: Final = ("READ", "WRITE", "READWRITE")
_ALARMS: Final = ("NONE", "NOSPACE", "CORRUPT")


class _Id(NamedTuple):
    """An ID, and its format with ``--hex``."""

    number: int
    hex_format: str = "x"


def _header(response: Any) -> Fields:
    header = response.header
    yield from (("ClusterID", _Id(header.cluster_id)), ("MemberID", _Id(header.member_id)))
    if header.revision > 0:
        yield "Revision", header.revision
    yield "RaftTerm", header.raft_term


def _key_value(kv: Any, prefix: str = "") -> Fields:
    yield prefix + "Key", quoted(kv.key)
    yield prefix + "CreateRevision", kv.create_revision
    yield prefix + "ModRevision", kv.mod_revision
    yield prefix + "Version", kv.version
    yield prefix + "Value", quoted(kv.value)
    yield prefix + "Lease", _Id(kv.lease, "016x")


def _get(response: Any) -> Fields:
    yield from _header(response)
    for kv in response.kvs:
        yield from _key_value(kv)
    yield from (("More", response.more), ("Count", response.count))


def _put(response: Any) -> Fields:
    yield from _header(response)
    if response.HasField("prev_kv"):
        yield from _key_value(response.prev_kv, "Prev")


def _delete(response: Any) -> Fields:
    yield from _header(response)
    yield "Deleted", response.deleted
    for kv in response.prev_kvs:
        yield from _key_value(kv, "Prev")


def _txn(response: Any) -> Fields:
    yield from _header(response)
    yield "Succeeded", response.succeeded
    shapes = {
        "response_range": _get,
        "response_put": _put,
        "response_delete_range": _delete,
        "response_txn": _txn,
    }
    for one in response.responses:
        if kind := one.WhichOneof("response"):
            yield from shapes[kind](getattr(one, kind))


def _watch(response: Any) -> Fields:
    yield from _header(response)
    for event in response.events:
        yield "Type", "DELETE" if event.type else "PUT"
        if event.HasField("prev_kv"):
            yield from _key_value(event.prev_kv, "Prev")
        yield from _key_value(event.kv)


def _lease(response: Any) -> Fields:
    yield from _header(response)
    yield from (("ID", _Id(response.ID, "016x")), ("TTL", response.TTL))


def _time_to_live(response: Any) -> Fields:
    yield from _lease(response)
    yield "GrantedTTL", response.grantedTTL
    yield from (("Key", quoted(key)) for key in response.keys)


def _leases(response: Any) -> Fields:
    yield from _header(response)
    yield from (("ID", _Id(lease.ID, "016x")) for lease in response.leases)


def _member_list(response: Any) -> Fields:
    yield from _header(response)
    for member in response.members:
        yield from (("ID", _Id(member.ID)), ("Name", quoted(member.name)))
        yield from (("PeerURL", quoted(url)) for url in member.peerURLs)
        yield from (("ClientURL", quoted(url)) for url in member.clientURLs)
        yield from (("IsLearner", member.isLearner), _BREAK)


def _health(responses: Any) -> Fields:
    for one in responses:
        yield from (("Endpoint", quoted(one.endpoint)), ("Health", one.healthy))
        yield from (("Took", one.took), ("Error", one.error), _BREAK)


def _status(responses: Any) -> Fields:
    for where, status in responses:
        yield from _header(status)
        yield "Version", quoted(status.version)
        yield "StorageVersion", quoted(status.storageVersion)
        yield "DBSize", status.dbSize
        yield "DBSizeInUse", status.dbSizeInUse
        yield "DBSizeQuota", status.dbSizeQuota
        yield "Leader", status.leader
        yield "IsLearner", status.isLearner
        yield "RaftIndex", status.raftIndex
        yield "RaftAppliedIndex", status.raftAppliedIndex
        yield "Errors", f"[{' '.join(status.errors)}]"
        yield "Endpoint", quoted(where)
        yield "DowngradeTargetVersion", quoted(status.downgradeInfo.targetVersion)
        yield "DowngradeEnabled", status.downgradeInfo.enabled
        yield _BREAK


def _hashkv(responses: Any) -> Fields:
    for where, one in responses:
        yield from _header(one)
        yield from (
            ("Endpoint", quoted(where)),
            ("Hash", one.hash),
            ("HashRevision", one.hash_revision),
            _BREAK,
        )


def _alarm(response: Any) -> Fields:
    yield from _header(response)
    for alarm in response.alarms:
        yield from (("MemberID", _Id(alarm.memberID)), ("AlarmType", _ALARMS[alarm.alarm]), _BREAK)


def _role_get(response: Any) -> Fields:
    yield from _header(response)
    for permission in response.perm:
        yield "PermType", " " + _PERMISSIONS[permission.permType]
        yield from (("Key", quoted(permission.key)), ("RangeEnd", quoted(permission.range_end)))


def _role_list(response: Any) -> Fields:
    yield from _header(response)
    yield "Roles", [quoted(role) for role in response.roles]


def _named(*names: str) -> Callable[[Any], Fields]:
    return lambda values: zip(names, values, strict=True)


def _db_machines(machines: Any) -> Fields:
    for one in machines:
        yield from _named("Machine", "MachineVersion", "MachineRows", "MachineSize")(one)


_FORMATTERS: Final[dict[str, Callable[[Any], Fields]]] = {
    "get": _get, "put": _put, "delete": _delete, "txn": _txn, "watch": _watch, "grant": _lease,
    "keep_alive": _lease, "time_to_live": _time_to_live, "leases": _leases, "revoke": _header,
    "member_list": _member_list, "health": _health, "status": _status, "hashkv": _hashkv, "alarm": _alarm,
    "role_get": _role_get, "role_list": _role_list, "role_add": _header, "role_delete": _header,
    "role_grant": _header, "role_revoke": _header, "user_add": _header, "user_delete": _header,
    "user_passwd": _header, "user_grant": _header, "user_revoke": _header,
    "db_status": _named("Hash", "Revision", "Keys", "Size", "Version"), "db_machines": _db_machines,
    "db_hash": _named("Hash", "Hash revision", "Compact revision"),
}  # fmt: skip


class FieldsPrinter:
    """The printer for ``--write-out=fields``."""

    format = "fields"

    def __init__(self, hexadecimal: bool) -> None:
        self._hex = hexadecimal
        self.value_only = False

    def show(self, kind: str, response: Any, *more: Any) -> None:
        shape = _FORMATTERS.get(kind)
        if shape is None:
            raise unsupported("fields")
        write(
            "".join(f'"{name}" :{self._text(value)}\n' if name else "\n" for name, value in shape(response))
        )

    def _text(self, value: object) -> str:
        """Format a value, or each value of a list, with a leading space."""
        if isinstance(value, list):
            return "".join(map(self._text, value))
        if isinstance(value, _Id):
            return f" {value.number:{value.hex_format if self._hex else 'd'}}"
        return f" {str(value).lower() if isinstance(value, bool) else value}"
