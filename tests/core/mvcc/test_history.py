"""The history of one key."""

from __future__ import annotations

from itertools import product

from tercet.core.mvcc.history import LONG, extended, index_of_record, without_first
from tercet.core.mvcc.record import (
    Record,
)


def test_short_history_is_a_tuple_and_a_long_one_changes_in_place() -> None:
    """The garbage collector scans every list, and appending to a tuple copies it."""
    records = [Record(b"k", 2, 2, sub, 1, 0) for sub in range(LONG + 2)]
    short = extended(tuple(records[: LONG - 1]), records[LONG - 1])
    assert short == tuple(records[:LONG])
    long = extended(short, records[LONG])
    assert extended(long, records[-1]) is long
    assert without_first(long, 2) is long
    assert long == records[2:]
    assert without_first(long, 1) == tuple(records[3:])
    assert without_first(short, 0) == short


def test_record_is_found_by_its_revision_and_sub() -> None:
    positions = [(2, 1), (4, 0), (4, 2), (4, 3), (5, 1)]
    history = [Record(b"k", 2, revision, sub, 1, 0) for revision, sub in positions]
    for position in product(range(7), range(5)):
        assert index_of_record(history, *position) == (
            positions.index(position) if position in positions else -1
        )
