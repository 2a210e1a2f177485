"""The immutable log: old views are unaffected by changes to newer ones."""

from __future__ import annotations

from itertools import combinations_with_replacement

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tercet.core.raft.log import Log, empty_log, log_of
from tercet.core.raft.types import Entry


def entries(first: int, *terms: int) -> tuple[Entry, ...]:
    return tuple(Entry(term, first + offset, b"%d" % term) for offset, term in enumerate(terms))


def content(log: Log) -> tuple[Entry, ...]:
    return log.entries(1, log.last_index)


def test_appending_to_the_newest_view_shares_the_buffer() -> None:
    log = log_of(entries(1, 1))
    longer = log.append(entries(2, 1))
    assert longer.buffer is log.buffer


def test_appending_to_an_older_view_does_not_change_the_newer_one() -> None:
    log = log_of(entries(1, 1, 1))
    newer = log.append(entries(3, 1))
    other = log.append(entries(3, 2))
    assert content(newer) == entries(1, 1, 1, 1)
    assert content(other) == entries(1, 1, 1, 2)
    assert content(log) == entries(1, 1, 1)


@given(st.lists(st.tuples(st.integers(0, 30), st.integers(0, 9), st.integers(1, 3)), max_size=25))
def test_every_view_is_immutable(moves: list[tuple[int, int, int]]) -> None:
    views: list[tuple[Log, tuple[Entry, ...]]] = [(empty_log(), ())]
    for pick, cut, count in moves:
        log, known = views[pick % len(views)]
        keep = max(0, log.last_index - cut)
        fresh = entries(keep + 1, *([len(views)] * count))
        views.append((log.truncated(keep).append(fresh), known[:keep] + fresh))
        views[-1][0].digest()
    for log, known in views:
        assert content(log) == known
        assert log.digest() == log_of_any(known).digest()
        assert log == log_of_any(known)


def log_of_any(known: tuple[Entry, ...]) -> Log:
    return empty_log().append(known) if known else empty_log()


def test_different_logs_have_different_digests() -> None:
    one = log_of((Entry(1, 1, b"a"),))
    other_term, other_data = log_of((Entry(2, 1, b"a"),)), log_of((Entry(1, 1, b"b"),))
    assert len({one.digest(), other_term.digest(), other_data.digest()}) == 3
    last = (Entry(3, 2, b"z"),)
    longer = [log.append(last).digest() for log in (one, other_term, other_data)]
    assert len(set(longer)) == 3
    assert one.append(last).truncated(1).digest() == one.digest()


def test_term_at_is_minus_one_outside_the_log() -> None:
    log = log_of(entries(1, 1, 2))
    assert [log.term_at(index) for index in range(-1, 4)] == [-1, 0, 1, 2, -1]


def test_batch_respects_its_limits_but_is_never_empty() -> None:
    log = log_of(tuple(Entry(1, index, b"x" * 10) for index in range(1, 6)))
    assert [entry.index for entry in log.batch(2, 3, 1000)] == [2, 3, 4]
    assert [entry.index for entry in log.batch(2, 9, 25)] == [2, 3]
    assert [entry.index for entry in log.batch(2, 9, 1)] == [2]


def test_conflict_search_skips_whole_terms() -> None:
    log = log_of(entries(1, 1, 1, 4, 4, 6))
    assert log.last_not_after_term(5, 5) == 4
    assert log.last_not_after_term(4, 3) == 2
    assert log.last_not_after_term(99, 9) == 5
    assert log.last_not_after_term(3, 0) == 0


@pytest.mark.parametrize("bad", [entries(2, 1), (Entry(2, 1), Entry(1, 2)), (Entry(1, 1), Entry(1, 3))])
def test_log_rejects_gaps_and_decreasing_terms(bad: tuple[Entry, ...]) -> None:
    with pytest.raises(ValueError, match="cannot follow"):
        log_of(bad)


def test_compacted_and_truncated_view_has_exactly_its_own_entries() -> None:
    whole = tuple(Entry(index, index, b"x", kind=index % 2) for index in range(1, 7))
    for first_base, base, last in combinations_with_replacement(range(7), 3):
        expected = whole[base:last]
        for log in (
            log_of(whole).compacted(first_base).compacted(base).truncated(last),
            log_of(whole).compacted(first_base).truncated(last).compacted(base),
        ):
            assert log == log_of(expected, base, base)
            assert log.entries(base + 1, last) == log.batch(base + 1, 9, 99) == expected
            assert log.changes(base + 1, last) == tuple(entry for entry in expected if entry.kind)
            assert log.last_not_after_term(last, 0) == base
            assert len(log.digest()) == 16
            added = entries(last + 1, 9)
            assert log.append(added).entries(base + 1, last + 1) == expected + added


def test_logs_are_unequal_only_if_their_entries_differ() -> None:
    log = log_of((Entry(1, 1, b"a"), Entry(1, 2)))
    assert log != log_of((Entry(1, 1, b"b"), Entry(1, 2)))
    assert log != log.truncated(1)
    assert (log != log_of(content(log))) is False
