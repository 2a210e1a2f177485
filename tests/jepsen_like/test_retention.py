"""When members may have forgotten what, compared with the plain rule; and what is forgotten too early."""

from __future__ import annotations

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from tercet.jepsen_like.checkers.auto_compaction import ENDLESS, check_forgotten, forgotten, highest
from tercet.jepsen_like.checkers.dispatch import check_history
from tercet.jepsen_like.history.format import Header, History, Operation, Response

SECOND = 1_000_000_000
GONE = "etcdserver: mvcc: required revision has been compacted"


def history(asked: list[tuple[int, int]], retention: float, *others: Operation, **known: float) -> History:
    """Somebody asked at these seconds, and was told these revisions."""
    told = (
        Operation(1, "get", at * SECOND, at * SECOND + 1, "ok", key="a", result=Response(revision))
        for at, revision in asked
    )
    header = msgspec.structs.replace(Header(retention=retention), **known)
    return History((*told, *others), header=header)


@given(st.lists(st.tuples(st.integers(0, 30), st.integers(1, 9))), st.integers(1, 9), st.integers(0, 50))
def test_nothing_goes_that_is_newer_than_what_was_there_a_retention_ago(
    asked: list[tuple[int, int]], retention: int, now: int
) -> None:
    """Who asked since then has seen a newer store, or the same."""
    since = [revision for at, revision in asked if at >= now - retention]
    assert highest(forgotten(history(asked, retention)), now * SECOND) == min(since, default=ENDLESS)


def test_fast_clocks_forget_sooner_and_those_that_leap_at_any_time() -> None:
    asked = [(0, 2), (10, 7)]
    for fast, oldest in ((0.0, 2), (0.5, 7), (1.0, 7)):
        assert highest(forgotten(history(asked, 9.0, fast_clocks=fast)), 8 * SECOND) == oldest
    assert forgotten(history(asked, 0.0)) == []


@pytest.mark.parametrize("f", ["past.get", "past.compacted"])
def test_what_is_forgotten_too_early_is_found(f: str) -> None:
    def told(revision: int) -> Operation:
        if f == "past.get":
            return Operation(2, f, 5 * SECOND, 6 * SECOND, "fail", value=revision, error=GONE)
        return Operation(2, f, 5 * SECOND, 6 * SECOND, "ok", value=revision + 1)

    asked = [(1, 3), (4, 8), (5, 9)]
    assert check_forgotten(history(asked, 2.0, told(7))).verdict == "valid"
    found = check_forgotten(history(asked, 2.0, told(8)))
    assert (found.verdict, found.checker) == ("invalid", "auto-compaction")


def test_reads_of_the_past_may_be_refused_once_it_is_old_enough() -> None:
    puts = [
        Operation(
            1, "put", at * SECOND, at * SECOND + 1, "ok", key="a", value=str(at), result=Response(at + 1)
        )
        for at in range(1, 9)
    ]

    def refused(at: int) -> str:
        get = Operation(2, "get", 8 * SECOND + 5, 8 * SECOND + 6, "fail", key="a", at=at, error=GONE)
        return check_history(History((*puts, get), header=Header(retention=2.0))).verdict

    assert [refused(at) for at in (6, 7, 8)] == ["valid", "valid", "invalid"]
