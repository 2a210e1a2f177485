"""Find a stored attribute that a command has replaced with a default that its caller has never seen.

If a caller's class lacks an attribute, decoding *fills* it in. Stored attributes are matched by name, because
a command may copy one from the class of its parameter into another class.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from copy import deepcopy
from functools import lru_cache
from typing import Any, Final, NamedTuple

from msgspec import UNSET

from .codec import encode
from .models import single_valued_fields
from .names import ANY, places
from .parts import fill_defaults, parts_of
from .records import Record, record_of
from .sender_values import typed_parts
from .shape import Shape
from .unknown_attributes import Typed, absent_attributes


class Attribute(NamedTuple):
    """An attribute of a record. A shape does not name its class, so all its attributes identify that."""

    name: str
    of_record: tuple[str, ...]  # sorted

    def is_same(self, other: Attribute) -> bool:
        """Return whether ``other`` is this attribute, in a release that may have added or removed others."""
        fewer, more = sorted((set(self.of_record), set(other.of_record)), key=len)
        return self.name == other.name and fewer <= more


class Lacked(NamedTuple):
    """The attributes in a method's parameters that a caller's class lacks, and those that it has."""

    missing: tuple[Attribute, ...]
    known: frozenset[Attribute]
    without_default: tuple[Attribute, ...]  # a subset of ``missing``


def lacked_attributes(pairs: Iterable[tuple[Shape, Shape]]) -> Lacked:
    """Compare the shapes that the active class and a caller have at each of their ``names.places``."""
    missing: dict[Attribute, Shape] = {}
    known = set()
    for active, caller in pairs:
        for key, attribute in attributes_of(active).items():
            if key in caller.parts and not caller.parts[key].is_hidden:  # see ``passed_on``
                known.add(attribute)
            else:
                missing[attribute] = active.parts[key]
    return _lacked(missing, known)


def lacked_by_timer(
    parameters: Mapping[str, Shape],
    arguments: Any,
    inherited: Sequence[Attribute],
    authors: Sequence[Mapping[str, Shape]],
) -> Lacked:
    """Return the attributes in a command's parameters that the author of a timer could not see.

    Args:
        arguments: The timer's arguments by name, as plain data. A timer stores every default, so an attribute
            that they omit is newer than the timer.
        inherited: What the caller that has set the timer lacked.
        authors: The parameters of each earlier class that may have set the timer. They tell whether it omits
            an attribute without a default on purpose, such as an optional key of a ``TypedDict``.
    """
    missing: dict[Attribute, Shape] = {}
    for name, shape in parameters.items():
        for _data, record, key in absent_attributes(arguments.get(name), Typed(shape)):
            missing[attributes_of(record)[key]] = record.parts[key]
        for author in authors if name in arguments else ():
            earlier = next((author[each] for each in (name, *shape.former_names) if each in author), ANY)
            missing |= _omitted_and_unknown(arguments[name], shape, earlier)
    if not missing and not inherited:
        return NOTHING_LACKED
    known = set()
    for record in (part for shape in parameters.values() for part in shape.nested()):
        for key, attribute in attributes_of(record).items():
            known.add(attribute)
            if any(map(attribute.is_same, inherited)):
                missing[attribute] = record.parts[key]
    return _lacked(missing, known)


def _omitted_and_unknown(data: Any, active: Shape, author: Shape) -> dict[Attribute, Shape]:
    """Return the attributes that a record in plain ``data`` omits, and that its ``author`` does not have."""
    known = lacked_attributes(places(active, author)).known
    omitted = {}
    for part, record, _ in typed_parts(data, Typed(active), Typed(active)):
        for key, attribute in attributes_of(record).items():
            if isinstance(part, dict) and key not in part and attribute not in known:
                omitted[attribute] = record.parts[key]
    return omitted


def attributes_of(shape: Shape) -> dict[str, Attribute]:
    """Return the attributes of a record by their keys in ``Shape.parts``; {} for another type."""
    if not shape.is_record:
        return {}
    names = {key: part.attribute or shape.part_name(key) for key, part in shape.parts.items()}
    of_record = tuple(sorted(names.values()))
    return {key: Attribute(name, of_record) for key, name in names.items()}


def _lacked(missing: dict[Attribute, Shape], known: set[Attribute]) -> Lacked:
    without_default = tuple(attribute for attribute, shape in missing.items() if shape.default is None)
    return Lacked(tuple(missing), frozenset(known - missing.keys()), without_default)


NOTHING_LACKED: Final = Lacked((), frozenset(), ())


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

    def attributes_in(self, value: Any) -> tuple[Attribute, ...]:
        """Return the attributes in ``value`` that still have a filled value."""
        occurrences = self._occurrences(value)
        return tuple(
            sorted({where for where, part, _ in occurrences if part in self._values.get(where.name, ())})
        )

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
        parts = parts_of(value)
        if parts is None:
            return
        record = record_of(type(value))
        if record is not None:
            for name in dict.fromkeys(missing.name for missing in self._lacked.missing):
                if name in record.names:
                    attribute = self._described_attribute(name, record)
                    if attribute not in self._lacked.known:
                        yield attribute, getattr(value, name, None), value
        elif isinstance(value, dict):  # it may be a ``TypedDict``, which omits an attribute without a value
            for attribute in self._lacked.without_default:
                if value.keys() <= set(attribute.of_record):
                    yield attribute, value.get(attribute.name, UNSET), value
        for part in parts:
            yield from self._occurrences(part)

    def _described_attribute(self, name: str, record: Record) -> Attribute:
        """Return an attribute of a class as the shapes of the parameters identify it, if they have it."""
        attributes = [Attribute(name, names) for names in _names_in_shapes(record)]
        described = (
            attribute
            for attribute in attributes
            if attribute in self._lacked.missing or attribute in self._lacked.known
        )
        return next(described, attributes[0])


@lru_cache(1024)
def _names_in_shapes(record: Record) -> list[tuple[str, ...]]:
    """Return the attributes that a shape of a class may list. In a union, one has become the tag."""
    tags = [None, *single_valued_fields(record)]
    return [tuple(sorted(name for name in record.names if name != tag)) for tag in tags]
