"""The copies of a key range from which an ``Observer`` takes its states. This module has no I/O."""

from __future__ import annotations

from abc import ABC, abstractmethod
from bisect import bisect_left
from collections.abc import Callable, Iterable, Sequence
from itertools import islice
from operator import attrgetter
from typing import AnyStr, Generic, TypeVar

from ..rpc.encoding import Reader, encode
from ..rpc.values import Event, KeyValue

View = TypeVar("View")


class LocalCopy(ABC, Generic[View]):
    """The keys of a range. Reads and events change them, and ``commit`` makes that the visible state."""

    @abstractmethod
    def reset(self, rows: Sequence[KeyValue[bytes]]) -> None:
        """Replace all keys with those of a read, which are in key order. ``commit`` must follow."""

    @abstractmethod
    def apply(self, events: Iterable[Event]) -> None:
        """Apply the next events of a watch."""

    @abstractmethod
    def commit(self) -> bool:
        """Update the visible state, and return whether it has changed."""

    @abstractmethod
    def state(self) -> View:
        """Return the visible state."""


class DictCopy(LocalCopy[dict[AnyStr, AnyStr]]):
    """A range as a dictionary in key order. A change converts and compares only the keys that it affects.

    Args:
        read: Converts keys and values.
        prefix_length: The number of bytes to omit at the start of each key.
        includes: Whether a row belongs to the dictionary. None: all do.
    """

    def __init__(
        self,
        read: Reader[AnyStr],
        prefix_length: int = 0,
        includes: Callable[[KeyValue[bytes]], bool] | None = None,
    ) -> None:
        self._includes = includes
        self._read: Reader[AnyStr] = read
        self._prefix_length = prefix_length
        self._values: dict[AnyStr, AnyStr] = {}  # the visible state
        self._replacement: dict[AnyStr, AnyStr] | None = None  # None: there was no read since ``commit``
        self._changes: dict[AnyStr, AnyStr | None] = {}  # the differences from ``_values``; None: deleted

    def dict_of(self, rows: Iterable[KeyValue[bytes]]) -> dict[AnyStr, AnyStr]:
        """Convert the rows of a read."""
        read = self._read
        start = self._prefix_length
        if self._includes is not None:
            rows = filter(self._includes, rows)
        return {read(row.key[start:]): read(row.value) for row in rows}

    def reset(self, rows: Sequence[KeyValue[bytes]]) -> None:
        self._changes = {}
        self._replacement = self.dict_of(rows)

    def apply(self, events: Iterable[Event]) -> None:
        for event in events:
            key = self._read(event.kv.key[self._prefix_length :])
            is_present = event.kind != "delete" and (self._includes is None or self._includes(event.kv))
            value = self._read(event.kv.value) if is_present else None
            if value == self._values.get(key):
                self._changes.pop(key, None)
            else:
                self._changes[key] = value

    def commit(self) -> bool:
        """Adopt the result of a read, or else apply the changes. Only a new key rebuilds the dictionary."""
        if self._replacement is not None:
            previous = self._values
            self._values = self._replacement
            self._replacement = None
            return self._values != previous
        changes = self._changes
        self._changes = {}
        created = {}
        for key, value in changes.items():
            if value is None:
                del self._values[key]
            elif key in self._values:
                self._values[key] = value
            else:
                created[key] = value
        if created:
            self._values = _merged(self._values, created)
        return bool(changes)

    def state(self) -> dict[AnyStr, AnyStr]:
        return self._values.copy()  # the caller may keep or change it


def _merged(ordered: dict[AnyStr, AnyStr], created: dict[AnyStr, AnyStr]) -> dict[AnyStr, AnyStr]:
    """Return the items of both dictionaries in key order. Those of the first are in that order already."""
    keys = list(ordered)
    remaining = iter(ordered.items())
    merged: dict[AnyStr, AnyStr] = {}
    copied = 0
    # Compare the stored bytes, because a string with invalid UTF-8 sorts differently.
    for key in sorted(created, key=encode):
        position = bisect_left(keys, encode(key), copied, key=encode)
        merged.update(islice(remaining, position - copied))
        merged[key] = created[key]
        copied = position
    merged.update(remaining)
    return merged


class DerivedCopy(LocalCopy[View]):
    """A state that ``derive`` computes from the rows of a range, which it gets in the order of creation."""

    def __init__(self, derive: Callable[[Iterable[KeyValue[bytes]]], View]) -> None:
        self._derive = derive
        self._rows: dict[bytes, KeyValue[bytes]] = {}
        self._state = derive(())

    def reset(self, rows: Sequence[KeyValue[bytes]]) -> None:
        self._rows = {row.key: row for row in sorted(rows, key=attrgetter("create_revision"))}

    def apply(self, events: Iterable[Event]) -> None:
        for event in events:
            if event.kind == "delete":
                self._rows.pop(event.kv.key, None)
            else:
                self._rows[event.kv.key] = event.kv

    def commit(self) -> bool:
        previous = self._state
        self._state = self._derive(self._rows.values())
        return self._state != previous

    def state(self) -> View:
        return self._state
