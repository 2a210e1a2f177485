"""Find a stored attribute that a command has replaced with a default that its caller has never seen.

If a caller's class lacks an attribute, decoding *fills* it in. Stored attributes are matched by name, because
a command may copy one from the class of its parameter into another class.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import suppress
from copy import deepcopy
from typing import Any, NamedTuple

from msgspec import UNSET

from .codec import _parts_of, encode, fill_defaults
from .records import record_of
from .shape import Shape


class Attribute(NamedTuple):
    """An attribute of a record. A shape does not name its class, so all its attributes identify that."""

    name: str
    of_record: frozenset[str]


class Lacked(NamedTuple):
    """The attributes in a method's parameters that a caller's class lacks, and those that it has."""

    missing: tuple[Attribute, ...]
    known: frozenset[Attribute]
    without_default: tuple[Attribute, ...]  # a subset of ``missing``


def lacked_attributes(pairs: Iterable[tuple[Shape, Shape]]) -> Lacked:
    """Compare the shapes that the active class and a caller have at each place."""
    missing: dict[Attribute, Shape] = {}
    known = set()
    for active, caller in pairs:
        if not (active.is_record and caller.is_record):
            continue
        names = [part.attribute or active.part_name(key) for key, part in active.parts.items()]
        of_record = frozenset(names)
        for position, key in enumerate(active.parts):
            attribute = Attribute(names[position], of_record)
            is_known = position < len(caller.parts) if active.is_array else key in caller.parts
            if is_known:
                known.add(attribute)
            else:
                missing[attribute] = active.parts[key]
    without_default = tuple(attribute for attribute, shape in missing.items() if shape.default is None)
    return Lacked(tuple(missing), frozenset(known - missing.keys()), without_default)


class _Values:
    """A set that also holds unhashable values. A factory may create another value for each record."""

    def __init__(self) -> None:
        self._hashable: set[Any] = set()
        self._others: list[Any] = []

    def add(self, value: Any) -> None:
        try:
            self._hashable.add(value)
        except TypeError:
            if value not in self._others:
                self._others.append(deepcopy(value))  # the command may change it in place

    def __contains__(self, value: Any) -> bool:
        with suppress(TypeError):
            if value in self._hashable:
                return True
        return value in self._others


class Filled:
    """The values that were filled into the decoded ``arguments`` of one call."""

    def __init__(self, lacked: Lacked, arguments: Any) -> None:
        self._lacked = lacked
        self._values: dict[str, _Values] = {}  # by the name of the attribute
        for attribute, value, _record in self._occurrences(arguments):
            if attribute in lacked.missing:
                self._values.setdefault(attribute.name, _Values()).add(value)

    def __bool__(self) -> bool:
        return bool(self._values)

    def erased_attribute(self, old: Any, new: Any) -> str:
        """Return an attribute whose value in ``old`` has given way to a filled one in ``new``; else "".

        A list may have been reordered, so this counts. A value is erased if fewer records have one, while a
        record with a filled value is new or changed. Only deleting records, or only adding some, is no loss.
        """
        set_before, filled_before = self._count(old)
        if not set_before:
            return ""
        set_after, filled_after = self._count(new)
        for name, _record in filled_after - filled_before:
            if set_after[name] < set_before[name]:
                return name
        return ""

    def _count(self, stored: Any) -> tuple[Counter[str], Counter[tuple[str, bytes]]]:
        """Count the attributes with other values than filled ones, and the records with filled ones."""
        fill_defaults(stored)  # so that equal records have the same encoding
        set_counts = Counter[str]()
        filled_counts = Counter[tuple[str, bytes]]()
        for (name, _), value, record in self._occurrences(stored):
            if value in self._values.get(name, ()):
                filled_counts[name, encode(record)] += 1
            elif name in self._values:
                set_counts[name] += 1
        return set_counts, filled_counts

    def _occurrences(self, value: Any) -> Iterator[tuple[Attribute, Any, Any]]:
        """Yield each attribute with a missing name, its value and its record, unless the caller has it."""
        parts = _parts_of(value)
        if parts is None:
            return
        record = record_of(type(value))
        if record is not None:
            for name in dict.fromkeys(missing.name for missing in self._lacked.missing):
                attribute = Attribute(name, frozenset(record.names))
                if name in record.names and attribute not in self._lacked.known:
                    yield attribute, getattr(value, name, None), value
        elif isinstance(value, dict):  # it may be a ``TypedDict``, which omits an attribute without a value
            for attribute in self._lacked.without_default:
                if value.keys() <= attribute.of_record:
                    yield attribute, value.get(attribute.name, UNSET), value
        for part in parts:
            yield from self._occurrences(part)
