"""``--write-out=fields``: one ``"Name" : value`` per line, with Go-quoted strings."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any, Final, NamedTuple, TypeAlias

from tercet.net.config.goflags.go_format import quoted

from ..output import write
from .printer import unsupported

#: The names and values of a response.
Fields: TypeAlias = Iterator[tuple[str, object]]

_EMPTY_LINE: Final = ("", "")
_PERMISSIONS: Final = ("READ", "WRITE", "READWRITE")
_ALARMS: Final = ("NONE", "NOSPACE", "CORRUPT")


class _Id(NamedTuple):
    """An ID, and its format with ``--hex``."""

    number: int
    hex_format: str = "x"


def _header(response: Any) -> Fields:
    header = response.header
    yield "ClusterID", _Id(header.cluster_id)
    yield "MemberID", _Id(header.member_id)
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
    yield "More", response.more
    yield "Count", response.count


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
    """Yield the header and the outcome, and then the fields of each operation's response."""
    yield from _header(response)
    yield "Succeeded", response.succeeded
    formatters = {
        "response_range": _get,
        "response_put": _put,
        "response_delete_range": _delete,
        "response_txn": _txn,
    }
    for operation in response.responses:
        if kind := operation.WhichOneof("response"):
            yield from formatters[kind](getattr(operation, kind))


def _watch(response: Any) -> Fields:
    yield from _header(response)
    for event in response.events:
        yield "Type", "DELETE" if event.type else "PUT"
        if event.HasField("prev_kv"):
            yield from _key_value(event.prev_kv, "Prev")
        yield from _key_value(event.kv)


def _lease(response: Any) -> Fields:
    yield from _header(response)
    yield "ID", _Id(response.ID, "016x")
    yield "TTL", response.TTL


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
        yield "ID", _Id(member.ID)
        yield "Name", quoted(member.name)
        yield from (("PeerURL", quoted(url)) for url in member.peerURLs)
        yield from (("ClientURL", quoted(url)) for url in member.clientURLs)
        yield "IsLearner", member.isLearner
        yield _EMPTY_LINE


def _health(responses: Any) -> Fields:
    for health in responses:
        yield "Endpoint", quoted(health.endpoint)
        yield "Health", health.healthy
        yield "Took", health.took
        yield "Error", health.error
        yield _EMPTY_LINE


def _status(responses: Any) -> Fields:
    """Yield one block of fields for each pair of an endpoint and its status."""
    for endpoint, status in responses:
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
        yield "Endpoint", quoted(endpoint)
        yield "DowngradeTargetVersion", quoted(status.downgradeInfo.targetVersion)
        yield "DowngradeEnabled", status.downgradeInfo.enabled
        yield _EMPTY_LINE


def _hashkv(responses: Any) -> Fields:
    for endpoint, response in responses:
        yield from _header(response)
        yield "Endpoint", quoted(endpoint)
        yield "Hash", response.hash
        yield "HashRevision", response.hash_revision
        yield _EMPTY_LINE


def _alarm(response: Any) -> Fields:
    yield from _header(response)
    for alarm in response.alarms:
        yield "MemberID", _Id(alarm.memberID)
        yield "AlarmType", _ALARMS[alarm.alarm]
        yield _EMPTY_LINE


def _role_get(response: Any) -> Fields:
    yield from _header(response)
    for permission in response.perm:
        yield "PermType", " " + _PERMISSIONS[permission.permType]
        yield "Key", quoted(permission.key)
        yield "RangeEnd", quoted(permission.range_end)


def _role_list(response: Any) -> Fields:
    yield from _header(response)
    yield "Roles", [quoted(role) for role in response.roles]


def _named(*names: str) -> Callable[[Any], Fields]:
    """Return a formatter for a tuple, whose items get these names."""
    return lambda values: zip(names, values, strict=True)


def _db_machines(machines: Any) -> Fields:
    for machine in machines:
        yield from _named("Machine", "MachineVersion", "MachineRows", "MachineSize")(machine)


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
        formatter = _FORMATTERS.get(kind)
        if formatter is None:
            raise unsupported("fields")
        lines = []
        for name, value in formatter(response):
            lines.append(f'"{name}" :{self._text(value)}\n' if name else "\n")
        write("".join(lines))

    def _text(self, value: object) -> str:
        """Format a value, or each value of a list, with a leading space."""
        if isinstance(value, list):
            return "".join(map(self._text, value))
        if isinstance(value, _Id):
            number_format = value.hex_format if self._hex else "d"
            return f" {value.number:{number_format}}"
        if isinstance(value, bool):
            return " true" if value else " false"
        return f" {value}"
