"""The cache of the counts of paginated lists."""

from __future__ import annotations

from tercet.core.mvcc.range_counts import RangeCount, RangeCounts
from tercet.sim.faults.knobs import override_knobs

from tests.support.core.mvcc.stores import (
    numbered,
)


def test_closest_earlier_count_of_the_same_list_is_found() -> None:
    counts = RangeCounts()
    first = RangeCount(5, b"b", b"z", 9)
    second = RangeCount(5, b"d", b"z", 7)
    for count in (second, first, RangeCount(6, b"c", b"z", 1), RangeCount(5, b"c", None, 1)):
        counts.add(count, None)
    assert [counts.preceding(5, start, b"z") for start in (b"a", b"b", b"c", b"e")] == [
        None,
        first,
        first,
        second,
    ]


@override_knobs({"counts.lists": 2})
def test_pages_of_one_list_do_not_evict_another_list() -> None:
    counts = RangeCounts()
    other = RangeCount(4, b"a", None, 1)
    counts.add(other, replaces=RangeCount(4, b"", None, 2))  # which has been evicted
    for start in numbered(5):
        counts.add(RangeCount(5, start, None, 1), counts.preceding(5, start, None))
    assert counts.preceding(4, b"a", None) == other
    counts.add(RangeCount(6, b"a", None, 1), None)
    assert counts.preceding(4, b"a", None) is None


@override_knobs({"counts.range_bytes_max": 4})
def test_count_with_long_bounds_is_not_remembered() -> None:
    counts = RangeCounts()
    for end in (b"bb", b"bbb"):
        counts.add(RangeCount(5, b"aa", end, 1), None)
    assert counts.preceding(5, b"aa", b"bb")
    assert not counts.preceding(5, b"aa", b"bbb")
