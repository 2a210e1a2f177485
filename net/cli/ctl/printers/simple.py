"""``--write-out=simple``: plain text for humans and shell pipelines."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from tercet.net.client.rpc.prefix import prefix_end
from tercet.net.config.goflags.go_format import quoted

from ..output import write, write_bytes, write_error
from .printer import unsupported
from .rows import ROWS

_ALARMS: Final = ("NONE", "NOSPACE", "CORRUPT")
_OPEN_END: Final = b"\0"
_READ, _WRITE, _READWRITE = range(3)  # the values of ``Permission.permType``


def _permissions(response: Any, role: str) -> str:
    """List the ranges that a role may read and write. The root role covers all keys without a grant."""
    lines = [f"Role {role}\n"]
    for title, kind in (("Read", _READ), ("Write", _WRITE)):
        lines.append(f"KV {title}:\n")
        if role == "root" and not response.perm:
            lines.append(_range_line(b"", _OPEN_END))
        for permission in response.perm:
            if permission.permType in (kind, _READWRITE):
                lines.append(_range_line(permission.key, permission.range_end))
    return "".join(lines)


def _range_line(key: bytes, end: bytes) -> str:
    start = key.decode("utf-8", "surrogateescape")
    if not end:
        return f"\t{start}\n"
    text = f"\t[{start}, <open ended>" if end == _OPEN_END else f"\t[{start}, {_decode(end)})"
    if key and prefix_end(key) == end:
        text += f" (prefix {start})"
    return text + "\n"


def _decode(data: bytes) -> str:
    return data.decode("utf-8", "surrogateescape")


def _revoked(response: Any, role: str, key: bytes, end: bytes) -> str:
    if not end:
        return f"Permission of key {_decode(key)} is revoked from role {role}\n"
    rest = "<open ended>" if end == _OPEN_END else f"{_decode(end)})"
    return f"Permission of range [{_decode(key)}, {rest} is revoked from role {role}\n"


def _time_to_live(response: Any, keys: bool) -> str:
    if response.TTL == -1 and response.grantedTTL == 0:
        return f"lease {_lease_id(response.ID)} already expired\n"
    text = (
        f"lease {_lease_id(response.ID)} granted with TTL({response.grantedTTL}s), remaining({response.TTL}s)"
    )
    if keys:
        text += f", attached keys([{' '.join(_decode(key) for key in response.keys)}])"
    return text + "\n"


def _lease_id(number: int) -> str:
    return f"{number:016x}"


def _leases(response: Any) -> str:
    lines = [f"found {len(response.leases)} leases\n"]
    return "".join([*lines, *(f"{_lease_id(lease.ID)}\n" for lease in response.leases)])


def _alarm(response: Any) -> str:
    """Return one line for each alarm, with its member and its type."""
    lines = []
    for alarm in response.alarms:
        fields = []  # as in protobuf's text format, without those that are 0
        if alarm.memberID:
            fields.append(f"memberID:{alarm.memberID}")
        if alarm.alarm:
            fields.append(f"alarm:{_ALARMS[alarm.alarm]}")
        lines.append(" ".join(fields) + "\n")
    return "".join(lines)


def _member(what: str) -> Callable[..., str]:
    def shown(response: Any, member: int) -> str:
        return f"Member {member:16x} {what} cluster {response.header.cluster_id:16x}\n"

    return shown


def _member_add(response: Any, name: str, urls: str) -> str:
    """Return the confirmation, and the environment variables for starting the new member."""
    member = response.member
    cluster = ",".join(
        f"{name if listed.ID == member.ID else listed.name}={url}"
        for listed in response.members
        for url in listed.peerURLs
    )
    role = " as learner" if member.isLearner else ""
    return (
        f"Member {member.ID:16x} added{role} to cluster {response.header.cluster_id:16x}\n\n"
        f"ETCD_NAME={quoted(name)}\n"
        f"ETCD_INITIAL_CLUSTER={quoted(cluster)}\n"
        f"ETCD_INITIAL_ADVERTISE_PEER_URLS={quoted(urls)}\n"
        'ETCD_INITIAL_CLUSTER_STATE="existing"\n'
    )


def _user_get(response: Any, user: str) -> str:
    return f"User: {user}\nRoles:" + "".join(f" {role}" for role in response.roles) + "\n"


def _lines(field: str) -> Callable[..., str]:
    return lambda response: "".join(f"{item}\n" for item in getattr(response, field))


def _auth_status(response: Any) -> str:
    enabled = "true" if response.enabled else "false"
    return f"Authentication Status: {enabled}\nAuthRevision: {response.authRevision}\n"


_FORMATTERS: Final[dict[str, Callable[..., str]]] = {
    "grant": lambda response: f"lease {_lease_id(response.ID)} granted with TTL({response.TTL}s)\n",
    "revoke": lambda response, lease: f"lease {_lease_id(lease)} revoked\n",
    "keep_alive": lambda response: f"lease {_lease_id(response.ID)} keepalived with TTL({response.TTL})\n",
    "time_to_live": _time_to_live,
    "leases": _leases,
    "alarm": _alarm,
    "member_add": _member_add,
    "member_remove": _member("removed from"),
    "member_update": _member("updated in"),
    "member_promote": _member("promoted in"),
    "move_leader": lambda response, old, new: f"Leadership transferred from {old:x} to {new:x}\n",
    "downgrade": lambda response, action: f"Downgrade {action} success, cluster version {response.version}\n",
    "auth_status": _auth_status,
    "role_add": lambda response, role: f"Role {role} created\n",
    "role_delete": lambda response, role: f"Role {role} deleted\n",
    "role_get": _permissions,
    "role_list": _lines("roles"),
    "role_grant": lambda response, role: f"Role {role} updated\n",
    "role_revoke": _revoked,
    "user_add": lambda response, user: f"User {user} created\n",
    "user_delete": lambda response, user: f"User {user} deleted\n",
    "user_get": _user_get,
    "user_list": _lines("users"),
    "user_passwd": lambda response: "Password updated\n",
    "user_grant": lambda response, user, role: f"Role {role} is granted to user {user}\n",
    "user_revoke": lambda response, user, role: f"Role {role} is revoked from user {user}\n",
}


class SimplePrinter:
    """The printer for ``--write-out=simple``."""

    format = "simple"

    def __init__(self, hexadecimal: bool) -> None:
        self._hex = hexadecimal
        self.value_only = False
        self._raw_formatters: dict[str, Callable[[Any], bytes]] = {
            "get": self._get,
            "put": self._put,
            "delete": self._delete,
            "txn": self._txn,
            "watch": self._watch,
        }

    def show(self, kind: str, response: Any, *more: Any) -> None:
        """See ``Printer``. Keys and values are written as raw bytes, or escaped with ``--hex``."""
        if kind in self._raw_formatters:
            write_bytes(self._raw_formatters[kind](response))
        elif kind == "health":
            _print_health(response)
        elif kind == "db_machines":
            for row in ROWS[kind](response):
                write("state machine {} (version: {}, rows: {}, size: {})\n".format(*row))
        elif kind in ROWS:
            write("".join(", ".join(row) + "\n" for row in ROWS[kind](response)))
        elif kind in _FORMATTERS:
            write(_FORMATTERS[kind](response, *more))
        else:
            raise unsupported("simple")

    def _escaped_if_hex(self, data: bytes) -> bytes:
        return "".join(f"\\x{byte:02x}" for byte in data).encode() if self._hex else data

    def _key_value_lines(self, kv: Any) -> bytes:
        value = self._escaped_if_hex(kv.value) + b"\n"
        return value if self.value_only else self._escaped_if_hex(kv.key) + b"\n" + value

    def _get(self, response: Any) -> bytes:
        return b"".join(self._key_value_lines(kv) for kv in response.kvs)

    def _put(self, response: Any) -> bytes:
        return b"OK\n" + (self._key_value_lines(response.prev_kv) if response.HasField("prev_kv") else b"")

    def _delete(self, response: Any) -> bytes:
        return b"%d\n" % response.deleted + b"".join(self._key_value_lines(kv) for kv in response.prev_kvs)

    def _txn(self, response: Any) -> bytes:
        """Return SUCCESS or FAILURE, and then each operation's response after an empty line."""
        parts = [b"SUCCESS\n" if response.succeeded else b"FAILURE\n"]
        formatters = {
            "response_range": self._get,
            "response_put": self._put,
            "response_delete_range": self._delete,
            "response_txn": self._txn,
        }
        for operation in response.responses:
            kind = operation.WhichOneof("response")
            parts.append(b"\n" + (formatters[kind](getattr(operation, kind)) if kind else b""))
        return b"".join(parts)

    def _watch(self, response: Any) -> bytes:
        parts = []
        for event in response.events:
            parts.append(b"DELETE\n" if event.type else b"PUT\n")
            if event.HasField("prev_kv"):
                parts.append(self._key_value_lines(event.prev_kv))
            parts.append(self._key_value_lines(event.kv))
        return b"".join(parts)


def _print_health(responses: Any) -> None:
    for health in responses:
        if health.healthy:
            write(f"{health.endpoint} is healthy: successfully committed proposal: took = {health.took}\n")
        else:
            write_error(f"{health.endpoint} is unhealthy: failed to commit proposal: {health.error}\n")
