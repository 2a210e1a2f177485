"""The set of keys that a list of permissions covers.

Permissions are half-open key intervals. Overlapping and adjacent intervals are merged, so a range request is
allowed if one merged interval contains it, even if that interval comes from several grants.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable

__all__ = ["IntervalSet", "interval"]

#: Start and exclusive end; None means unbounded.
Interval = tuple[bytes, "bytes | None"]


def interval(key: bytes, range_end: bytes) -> Interval:
    """Convert etcd's ``key`` and ``range_end`` to an interval, which may be empty."""
    if not range_end:
        return key, key + b"\0"
    return key, (None if range_end == b"\0" else range_end)


class IntervalSet:
    """An immutable union of intervals."""

    __slots__ = ("_ends", "_starts")

    def __init__(self, intervals: Iterable[Interval]) -> None:
        self._starts: list[bytes] = []
        self._ends: list[bytes | None] = []
        for start, end in sorted(intervals, key=lambda one: one[0]):
            if end is not None and end <= start:
                continue
            if self._starts and _reaches(self._ends[-1], start):
                self._ends[-1] = _later(self._ends[-1], end)
            else:
                self._starts.append(start)
                self._ends.append(end)

    def covers(self, start: bytes, end: bytes | None) -> bool:
        """Return whether one merged interval starts at or before ``start`` and ends at or after ``end``."""
        position = bisect_right(self._starts, start) - 1
        if position < 0:
            return False
        interval_end = self._ends[position]
        return interval_end is None or (end is not None and end <= interval_end)


def _reaches(end: bytes | None, start: bytes) -> bool:
    return end is None or start <= end


def _later(one: bytes | None, other: bytes | None) -> bytes | None:
    return None if one is None or other is None else max(one, other)
