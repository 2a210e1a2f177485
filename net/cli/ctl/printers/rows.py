"""Convert responses to rows of strings for the table and simple formats."""

from __future__ import annotations

from typing import Any, Final

from tercet.net.cli.goflags.go_format import size_text

__all__ = ["HEADERS", "ROWS"]


def _member_list(response: Any) -> list[list[str]]:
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
    return [[one.endpoint, _bool_text(one.healthy), one.took, one.error] for one in responses]


def _status(responses: Any) -> list[list[str]]:
    return [
        [
            where,
            f"{status.header.member_id:x}",
            status.version,
            size_text(status.dbSize),
            _bool_text(status.leader == status.header.member_id),
            _bool_text(status.isLearner),
            str(status.raftTerm),
            str(status.raftIndex),
            str(status.raftAppliedIndex),
            ", ".join(status.errors),
        ]
        for where, status in responses
    ]


def _hashkv(responses: Any) -> list[list[str]]:
    return [[where, str(one.hash)] for where, one in responses]


def _db_status(response: Any) -> list[list[str]]:
    return [
        [
            f"{response.hash:x}",
            str(response.revision),
            str(response.total_key),
            size_text(response.total_size),
        ]
    ]


def _bool_text(value: bool) -> str:
    return "true" if value else "false"


HEADERS: Final = {
    "member_list": ("ID", "Status", "Name", "Peer Addrs", "Client Addrs", "Is Learner"),
    "health": ("endpoint", "health", "took", "error"),
    "status": (
        "endpoint", "ID", "version", "db size", "is leader", "is learner", "raft term", "raft index",
        "raft applied index", "errors",
    ),
    "hashkv": ("endpoint", "hash"),
    "db_status": ("hash", "revision", "total keys", "total size"),
}  # fmt: skip
ROWS: Final = {
    "member_list": _member_list,
    "health": _health,
    "status": _status,
    "hashkv": _hashkv,
    "db_status": _db_status,
}
