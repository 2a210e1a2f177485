"""The auto-compaction bound matches its definition, and early compaction is detected."""

from __future__ import annotations

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from tercet.jepsen_like.checkers.auto_compaction import (
    UNBOUNDED,
    auto_compactions,
    check_retention,
    highest_compacted,
)
from tercet.jepsen_like.checkers.dispatch import check_history
from tercet.jepsen_like.history.format import Header, History, Operation, Response

SECOND = 1_000_000_000
COMPACTED_ERROR = "etcdserver: mvcc: required revision has been compacted"


def history(reads: list[tuple[int, int]], retention: float, *others: Operation, **known: float) -> History:
    """Return a history with one read for each (seconds, revision) pair."""
    observed = (
        Operation(1, "get", at * SECOND, at * SECOND + 1, "ok", key="a", result=Response(revision))
        for at, revision in reads
    )
    header = msgspec.structs.replace(Header(retention=retention), **known)
    return History((*observed, *others), header=header)


@given(st.lists(st.tuples(st.integers(0, 30), st.integers(1, 9))), st.integers(1, 9), st.integers(0, 50))
def test_bound_is_the_lowest_revision_seen_within_the_retention(
    requested: list[tuple[int, int]], retention: int, now: int
) -> None:
    """A read within the retention period sees at least the revision that was current at its start."""
    since = [revision for at, revision in requested if at >= now - retention]
    assert highest_compacted(auto_compactions(history(requested, retention)), now * SECOND) == min(
        since, default=UNBOUNDED
    )


def test_fast_or_jumping_clocks_allow_earlier_compaction() -> None:
    reads = [(0, 2), (10, 7)]
    for fast, oldest in ((0.0, 2), (0.5, 7), (1.0, 7)):
        assert (
            highest_compacted(auto_compactions(history(reads, 9.0, fast_clocks=fast)), 8 * SECOND) == oldest
        )
    assert auto_compactions(history(reads, 0.0)) == []


@pytest.mark.parametrize("f", ["auto-compaction.get", "auto-compaction.compacted"])
def test_early_compaction_is_invalid(f: str) -> None:
    def observed(revision: int) -> Operation:
        if f == "auto-compaction.get":
            return Operation(2, f, 5 * SECOND, 6 * SECOND, "fail", value=revision, error=COMPACTED_ERROR)
        return Operation(2, f, 5 * SECOND, 6 * SECOND, "ok", value=revision + 1)

    reads = [(1, 3), (4, 8), (5, 9)]
    assert check_retention(history(reads, 2.0, observed(7))).verdict == "valid"
    found = check_retention(history(reads, 2.0, observed(8)))
    assert (found.verdict, found.checker) == ("invalid", "auto-compaction")


def test_historical_read_may_fail_only_after_the_retention() -> None:
    puts = [
        Operation(
            1, "put", at * SECOND, at * SECOND + 1, "ok", key="a", value=str(at), result=Response(at + 1)
        )
        for at in range(1, 9)
    ]

    def verdict_at(at: int) -> str:
        get = Operation(
            2, "get", 8 * SECOND + 5, 8 * SECOND + 6, "fail", key="a", at=at, error=COMPACTED_ERROR
        )
        return check_history(History((*puts, get), header=Header(retention=2.0))).verdict

    assert [verdict_at(at) for at in (6, 7, 8)] == ["valid", "valid", "invalid"]
