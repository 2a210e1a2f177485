"""Known bugs in released etcd versions, so that a campaign does not report them as new findings."""

from __future__ import annotations

import re
from typing import Final

import msgspec

from .plan import RunResult

__all__ = ["KNOWN_ISSUES", "KnownIssue", "known_issue"]

_Version = tuple[int, int, int]


class KnownIssue(msgspec.Struct, frozen=True, kw_only=True):
    """A bug in certain etcd versions."""

    checker: str
    words: str  # substring of the failure reason
    series: tuple[tuple[_Version, _Version], ...]  # affected version ranges: (first affected, first fixed)
    about: str  # URL of the issue
    remedy: str = ""  # how to skip this bug and look for others


KNOWN_ISSUES: Final = (
    KnownIssue(
        checker="watch", words="after a progress notification",
        series=(((3, 4, 0), (3, 4, 25)), ((3, 5, 0), (3, 5, 8))),
        about="https://github.com/etcd-io/etcd/issues/15220",
        remedy="--ignore-progress skips this check",
    ),
    KnownIssue(
        checker="watch", words="progress regressed to",
        series=(((3, 4, 0), (3, 4, 38)), ((3, 5, 0), (3, 5, 22)), ((3, 6, 0), (3, 6, 2))),
        about="https://github.com/etcd-io/etcd/issues/20221",
        remedy="--ignore-progress skips this check",
    ),
    KnownIssue(  # occurs after that revision is compacted
        checker="watch", words=", its start revision, is missing",
        series=(((3, 4, 0), (3, 4, 34)), ((3, 5, 0), (3, 5, 16))),
        about="https://github.com/etcd-io/etcd/issues/18089",
    ),
    KnownIssue(
        checker="divergence", words="data differ", series=(((3, 5, 0), (3, 5, 3)),),
        about="https://github.com/etcd-io/etcd/issues/13766",
    ),
)  # fmt: skip


def known_issue(outcome: RunResult) -> str:
    """Return a note if the failure is a known bug of the server's version, otherwise ""."""
    version = tuple(int(number) for number in re.findall(r"\d+", outcome.version)[:3])
    for one in KNOWN_ISSUES:
        if one.checker == outcome.checker and one.words in outcome.reason:
            for since, fixed in one.series:
                if since <= version < fixed:
                    good = ".".join(map(str, fixed))
                    remedy = f"; {one.remedy}" if one.remedy else ""
                    return f"known etcd bug, fixed in {good}: {one.about}{remedy}"
    return ""
