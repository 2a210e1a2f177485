"""The numbers of the events of a state machine.

A subscriber may save its position anywhere. So a number is not used twice, even if a restore, an import or a
deletion undoes its event. Each of those stores an *event floor*: the highest number that the lost state may
have used. The next event skips it, which leaves a *gap*. The numbers between two gaps are consecutive.

A subscriber may resume from the event before a gap, and from the last number of the gap, which no event has
ever had. Any other position in a gap is that of an undone event.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, NamedTuple

import msgspec

from tercet.core.group import Group
from tercet.core.machine_rows import ALL_MACHINES, EVENT_FLOORS
from tercet.core.revision_raise import TARGET_MAX

from .layout import EVENT_GAPS, EVENTS, Event, Rows, Write, event_key

_READ_BYTES_MAX: Final = 256 << 10  # one read of events stops at this size
_NO_ROWS: Final = Group()


class Gap(NamedTuple):
    """The numbers of two successive events that are not consecutive. It expires with the second event."""

    previous: int  # 0 if the second event is the first one
    following: int

    @classmethod
    def from_row(cls, key: bytes, value: bytes) -> Gap:
        """Decode a row of ``EVENT_GAPS``. Raises ``msgspec.DecodeError``."""
        return cls(msgspec.msgpack.decode(value, type=int), int.from_bytes(key))

    def write(self, machine: str) -> Write:
        """Return the write that stores this gap."""
        return machine + EVENT_GAPS, event_key(self.following), msgspec.msgpack.encode(self.previous)


class EventLog:
    """A view of the retained events, ``first`` to ``last``. Before the first event, these are 1 and 0."""

    def __init__(self, rows: Rows, machine: str) -> None:
        self._events = rows.get(machine + EVENTS, _NO_ROWS)
        self.count = len(self._events)
        self.last = _last_number(self._events)
        self.first = self.last - self.count + 1
        self.gaps: list[Gap] = []  # oldest first
        if gap_rows := rows.get(machine + EVENT_GAPS):
            self.gaps = [Gap.from_row(key, value) for key, value in gap_rows.items()]
            self.first = int.from_bytes(next(iter(self._events), event_key(1)))

    def gap_at(self, position: int) -> Gap | None:
        """Return the gap that has the number after ``position``, if there is one."""
        for gap in self.gaps:
            if gap.previous <= position < gap.following - 1:
                return gap
        return None

    def can_resume(self, position: int) -> bool:
        """Return whether a subscriber at ``position`` has missed no event, and has seen no undone one."""
        if gap := self.gap_at(position):
            return position == gap.previous
        return self.first - 1 <= position <= self.last

    def count_after(self, position: int) -> int:
        """Return how many events have a higher number than ``position``."""
        count = self.last - position
        for gap in self.gaps:
            if position < gap.following:
                count -= gap.following - 1 - max(gap.previous, position)
        return count

    def numbers(self) -> Iterator[int]:
        """Yield the numbers of the retained events, oldest first."""
        start = self.first
        for gap in self.gaps:
            yield from range(start, gap.previous + 1)
            start = gap.following
        yield from range(start, self.last + 1)

    def after(self, number: int, size_max: int = _READ_BYTES_MAX) -> list[Event]:
        """Return consecutive events from ``number + 1`` on, until they have at least ``size_max`` bytes.

        The result is empty if the event ``number + 1`` has expired, is in a gap, or does not exist yet.
        """
        events: list[Event] = []
        size = 0
        for next_number in range(number + 1, self.last + 1):
            if size >= size_max:
                break
            data = self._events.get(event_key(next_number))
            if not data:
                # Continuing with a later event would hide the missing numbers from the reader.
                break
            events.append(msgspec.msgpack.decode(data, type=Event))
            size += len(data)
        return events


def last_event_number(rows: Rows, machine: str) -> int:
    """Return the number of the newest event of a state machine; 0 if there is none."""
    return _last_number(rows.get(machine + EVENTS, _NO_ROWS))


def _last_number(events: Group) -> int:
    return int.from_bytes(next(reversed(events), b""))


def number_after(last: int, rows: Rows, machine: str) -> int:
    """Return the number for the event that follows the newest one, ``last``."""
    floors = rows.get(EVENT_FLOORS)
    if not floors:
        return last + 1
    floor = max(_floor(floors, ALL_MACHINES), _floor(floors, machine.encode()))
    if last >= floor:
        return last + 1
    # ``floor + 1`` stays unused. It is the position before this event, which no subscriber can have saved.
    return floor + 2


def _floor(floors: Group, key: bytes) -> int:
    row = floors.get(key)
    return 0 if row is None else msgspec.msgpack.decode(row, type=int)


def floor_writes(rows: Rows, machine: str) -> list[Write]:
    """Return the writes that keep a later state with this name from reusing the numbers of its events."""
    key = machine.encode()
    last = min(last_event_number(rows, machine), TARGET_MAX)  # an import can bring any number
    if last <= _floor(rows.get(EVENT_FLOORS, _NO_ROWS), key):
        return []
    return [(EVENT_FLOORS, key, msgspec.msgpack.encode(last))]


def highest_number(rows: Rows) -> int:
    """Return the highest number of any event or floor of any state machine; 0 if there is none."""
    floors = rows.get(EVENT_FLOORS, _NO_ROWS)
    numbers = [_floor(floors, key) for key in floors]
    numbers += [_last_number(group) for name, group in rows.items() if name.endswith(EVENTS)]
    return max(numbers, default=0)


def check_gap_row(key: bytes, value: bytes) -> None:
    """Raise ``ValueError`` or ``msgspec.DecodeError`` unless an imported row describes a gap."""
    gap = Gap.from_row(key, value)
    if len(key) != len(event_key(0)) or not 0 <= gap.previous < gap.following - 1:
        raise ValueError("it is not a gap between two events")
