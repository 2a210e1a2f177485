"""The change log and its sorted blocks."""

from __future__ import annotations

import pytest

from tercet.core.mvcc.changelog import Block, ChangeLog
from tercet.sim.faults.knobs import override_knobs

from tests.support.core.mvcc.stores import (
    numbered,
    references_in,
)


def log_up_to(last: int) -> ChangeLog:
    """Return a log in which each revision changes z and the key with its own number."""
    log = ChangeLog()
    for key in numbered(last + 1)[2:]:
        log.append((b"z", key))
    return log


def block(first: int, last: int) -> Block:
    return Block(last, (*numbered(last + 1)[first:], b"z"))


@pytest.mark.parametrize(
    ("revision", "first", "last"), [(2, 2, 8), (8, 2, 8), (9, 9, 17), (18, 18, 20), (23, 21, 23)]
)
@override_knobs({"changelog.block_revisions": 3})
def test_largest_complete_block_is_sorted_once(revision: int, first: int, last: int) -> None:
    log = log_up_to(25)
    assert log.block_at(revision) == (block(first, last), 2 * (last - first + 1))
    assert log.block_at(revision) == (block(first, last), 0)
    assert log.block_at(24) == (None, 0)


def test_block_with_too_many_changes_is_not_sorted() -> None:
    for limit, expected in [(18, (block(9, 17), 18)), (17, (block(9, 11), 6)), (5, (None, 0))]:
        with override_knobs({"changelog.block_revisions": 3, "changelog.block_changes_max": limit}):
            assert log_up_to(17).block_at(9) == expected


def test_block_finds_the_keys_of_a_range() -> None:
    assert block(2, 5).keys_in(b"k003", b"k005") == (b"k003", b"k004")
    assert block(2, 5).keys_in(b"k005", None) == (b"k005", b"z")


def test_has_more_changes_is_exact() -> None:
    log = log_up_to(3)
    log.append(b"a")
    for revision, changes in [(2, 5), (3, 3), (4, 1)]:
        assert log.has_more_changes(revision, changes - 1)
        assert not log.has_more_changes(revision, changes)


@override_knobs({"changelog.block_revisions": 3})
def test_forgotten_revisions_free_their_memory() -> None:
    log = ChangeLog()
    for revision in range(2, 36):
        log.append((b"a", b"b"))
        log.block_at(revision)
    for revision in range(2, 36):
        assert log.keys_at(revision) == (b"a", b"b")
        before = references_in(log)
        log.forget(revision)
        assert references_in(log) < before
        log.reclaim()
    assert references_in(log) == references_in(ChangeLog())
