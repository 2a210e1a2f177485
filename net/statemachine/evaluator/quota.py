"""Check the writes of a call against the database's quota."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from ..rows.layout import EVENT_GAPS, EVENTS, NEWEST_EVENTS, PendingRows, Write


class _Growth(NamedTuple):
    """The bytes by which some writes would grow the database. A negative number means that it shrinks."""

    state: int  # fields, timers and everything else except events
    events: int


def exceeds_quota(rows: PendingRows, writes: Sequence[Write], free_bytes: float, freed_bytes: float) -> bool:
    """Return whether the writes of a call would grow the database by more than ``free_bytes``.

    A call that shrinks the state is always accepted, even if the events that it emits take more space
    than it frees. Otherwise a command that emits an event could not free space in a full database.

    Args:
        free_bytes: Negative if the database is over its quota. Writes that do not grow it are accepted.
        freed_bytes: The bytes that the call frees apart from its writes, such as the row of its timer.
    """
    growth = _net_growth(rows, writes)
    state_growth = growth.state - freed_bytes
    if state_growth < 0:
        return False
    return state_growth + growth.events > max(free_bytes, 0)


def _net_growth(rows: PendingRows, writes: Sequence[Write]) -> _Growth:
    """Return the size of the rows that ``writes`` store, minus that of the replaced or deleted rows."""
    # A write with the key None deletes all rows of its group.
    cleared_groups = {group for group, key, _ in writes if key is None}
    state_growth = 0
    for group in cleared_groups:
        state_growth -= rows[group].size

    event_growth = 0
    # If a row is written several times, only its last value takes space.
    last_values = {(group, key): value for group, key, value in writes if key is not None}
    for (group, key), value in last_values.items():
        old_value = None if group in cleared_groups else rows[group].get(key)
        growth = _row_bytes(key, value) - _row_bytes(key, old_value)
        if group.endswith((EVENTS, EVENT_GAPS, NEWEST_EVENTS)):
            event_growth += growth
        else:
            state_growth += growth
    return _Growth(state=state_growth, events=event_growth)


def _row_bytes(key: bytes, value: bytes | None) -> int:
    """Return the size of a row; 0 if it does not exist."""
    return 0 if value is None else len(key) + len(value)
