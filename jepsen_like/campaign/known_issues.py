"""Faults of published servers that every campaign on them finds, so that nobody takes them for news."""

from __future__ import annotations

import re
from typing import Final

import msgspec

from .plan import RunResult

__all__ = ["KNOWN", "KnownFault", "known_fault"]

_Version = tuple[int, int, int]


class KnownFault(msgspec.Struct, frozen=True, kw_only=True):
    """Something that some versions of etcd do wrong."""

    checker: str
    words: str  # in the reason
    series: tuple[tuple[_Version, _Version], ...]  # from the first one on, until the second
    about: str  # where to read more
    remedy: str = ""  # how to see what else there is


KNOWN: Final = (
    KnownFault(
        checker="watch", words="a progress notice said",
        series=(((3, 4, 0), (3, 4, 25)), ((3, 5, 0), (3, 5, 8))),
        about="https://github.com/etcd-io/etcd/issues/15220",
        remedy="--ignore-progress looks past it",
    ),
    KnownFault(
        checker="watch", words="progress regressed to",
        series=(((3, 4, 0), (3, 4, 38)), ((3, 5, 0), (3, 5, 22)), ((3, 6, 0), (3, 6, 2))),
        about="https://github.com/etcd-io/etcd/issues/20221",
        remedy="--ignore-progress looks past it",
    ),
    KnownFault(  # once that revision is compacted
        checker="watch", words=", its first, is missing",
        series=(((3, 4, 0), (3, 4, 34)), ((3, 5, 0), (3, 5, 16))),
        about="https://github.com/etcd-io/etcd/issues/18089",
    ),
    KnownFault(
        checker="members", words="data differ", series=(((3, 5, 0), (3, 5, 3)),),
        about="https://github.com/etcd-io/etcd/issues/13766",
    ),
)  # fmt: skip


def known_fault(outcome: RunResult) -> str:
    """A sentence when the server's version is known for what was found; "" when it may be news."""
    version = tuple(int(number) for number in re.findall(r"\d+", outcome.version)[:3])
    for one in KNOWN:
        if one.checker == outcome.checker and one.words in outcome.reason:
            for since, repaired in one.series:
                if since <= version < repaired:
                    good = ".".join(map(str, repaired))
                    remedy = f"; {one.remedy}" if one.remedy else ""
                    return f"etcd is known for this before {good}: {one.about}{remedy}"
    return ""
