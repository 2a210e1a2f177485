"""Convert responses to rows of strings for the table and simple formats."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from tercet.net.config.goflags.go_format import size_text


def _member_list(response: Any) -> list[list[str]]:
    """Return one row per member. A member has no name until it has started."""
    return [
        [
            f"{member.ID:x}",
            "started" if member.name else "unstarted",
            member.name,
            ",".join(member.peerURLs),
            ",".join(member.clientURLs),
            _bool_text(member.isLearner),
        ]
        for member in response.members
    ]


def _health(responses: Any) -> list[list[str]]:
    return [[health.endpoint, _bool_text(health.healthy), health.took, health.error] for health in responses]


def _status(responses: Any) -> list[list[str]]:
    """Return one row for each pair of an endpoint and its status; see ``HEADERS`` for the columns."""
    return [
        [
            endpoint,
            f"{status.header.member_id:x}",
            status.version,
            status.storageVersion,
            size_text(status.dbSize),
            size_text(status.dbSizeInUse),
            f"{_percent_not_in_use(status)}%",
            size_text(status.dbSizeQuota),
            _bool_text(status.leader == status.header.member_id),
            _bool_text(status.isLearner),
            str(status.raftTerm),
            str(status.raftIndex),
            str(status.raftAppliedIndex),
            ", ".join(status.errors),
            status.downgradeInfo.targetVersion,
            _bool_text(status.downgradeInfo.enabled),
        ]
        for endpoint, status in responses
    ]


def _percent_not_in_use(status: Any) -> int:
    return 100 - status.dbSizeInUse * 100 // status.dbSize if status.dbSize else 0


def _hashkv(responses: Any) -> list[list[str]]:
    return [[endpoint, str(response.hash), str(response.hash_revision)] for endpoint, response in responses]


def _db_status(response: Any) -> list[list[str]]:
    return [
        [
            f"{response.hash:x}",
            str(response.revision),
            str(response.total_key),
            size_text(response.total_size),
            response.version,
        ]
    ]


def _db_machines(machines: Any) -> list[list[str]]:
    return [
        [machine.name, str(machine.version), str(machine.rows), size_text(machine.size)]
        for machine in machines
    ]


def _bool_text(value: bool) -> str:
    return "true" if value else "false"


HEADERS: Final = {
    "member_list": ("ID", "Status", "Name", "Peer Addrs", "Client Addrs", "Is Learner"),
    "health": ("endpoint", "health", "took", "error"),
    "status": (
        "endpoint", "ID", "version", "storage version", "db size", "in use", "percentage not in use", "quota",
        "is leader", "is learner", "raft term", "raft index", "raft applied index", "errors",
        "downgrade target version", "downgrade enabled",
    ),
    "hashkv": ("endpoint", "hash", "hash revision"),
    "db_machines": ("state machine", "version", "rows", "size"),
    "db_status": ("hash", "revision", "total keys", "total size", "version"),
    "db_hash": ("hash", "hash revision", "compact revision"),
}  # fmt: skip
ROWS: Final[dict[str, Callable[[Any], list[list[str]]]]] = {
    "member_list": _member_list,
    "health": _health,
    "status": _status,
    "hashkv": _hashkv,
    "db_machines": _db_machines,
    "db_status": _db_status,
    "db_hash": lambda numbers: [list(map(str, numbers))],
}
