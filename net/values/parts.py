"""The *parts* of a value: the elements of a collection, or the field values of a record.

How to find them is decided once for each class (``ClassPlan``). These functions go by a value's class, and
not by its declared type, because the checks must find the values that violate their declaration.
"""

from __future__ import annotations

import builtins
from collections.abc import Callable, Collection
from functools import cached_property, lru_cache, partial
from math import isfinite
from typing import Any, Final

import msgspec

from .records import RecordKind, record_of

#: The types whose values are always read back from JSON unchanged.
EXACT_IN_JSON: Final = frozenset({type(None), bool, int, str})
#: For ``isinstance``. Before Python 3.15, it matches nothing.
FROZEN_DICT: Final[Any] = getattr(builtins, "frozendict", ())
#: Two equal values of one of these types need no further comparison.
PRIMITIVES: Final = EXACT_IN_JSON | {float, bytes}


class ClassPlan(msgspec.Struct, frozen=True):
    """What the checks need to know about the instances of one class."""

    parts_of: Callable[[Any], Collection[Any]] | None  # None: they are neither collections nor records
    accepts_extra_attributes: bool  # they are records with a ``__dict__``
    dict_fields: tuple[str, ...]  # the usual keys of that ``__dict__``; empty if the parts are elsewhere
    is_set: bool


@lru_cache(1024)
def plan_of(kind: Any) -> ClassPlan:
    """Return the plan for the instances of a class."""
    record = record_of(kind)
    accepts_extra_attributes = record is not None and record.has_instance_dict
    parts_of: Callable[[Any], Collection[Any]] | None = None
    dict_fields: tuple[str, ...] = ()
    if issubclass(kind, list | tuple | set | frozenset):
        parts_of = tuple
    elif record is not None and record.kind is RecordKind.STRUCT:
        parts_of = msgspec.structs.astuple
    elif issubclass(kind, (dict, FROZEN_DICT)):
        parts_of = _keys_and_values
    elif record is not None:
        parts_of = partial(_field_values, record.names)
        if accepts_extra_attributes:
            dict_fields = record.names
    return ClassPlan(parts_of, accepts_extra_attributes, dict_fields, issubclass(kind, set | frozenset))


def parts_of(value: Any) -> Collection[Any] | None:
    """Return the elements of a collection or the field values of a record; None for any other value."""
    kind: Any = type(value)
    find_parts = plan_of(kind).parts_of
    return None if find_parts is None else find_parts(value)


def _keys_and_values(mapping: Any) -> list[Any]:
    return [*mapping, *mapping.values()]


def _field_values(names: tuple[str, ...], value: Any) -> list[Any]:
    # A field may never have been assigned, such as a dataclass field with ``init=False``. It counts as None.
    return [getattr(value, name, None) for name in names]


def fill_defaults(value: Any) -> bool:
    """Copy the defaults of the dataclasses in ``value`` from their classes into the instances.

    Suppose that ``Order`` has ``note: str = ""``, and is decoded from JSON without a note. That order only
    inherits ``note`` from its class. msgspec encodes just the attributes that an instance has itself, so the
    next reader would fill in its own default. The same holds for a field with ``init=False``.

    Returns:
        Whether a record in ``value`` has an attribute that is not a field. Finding that takes the same walk.
    """
    has_non_field_attribute = False
    for instance in _irregular_records(value):
        record = record_of(type(instance))
        assert record is not None
        for name in record.names if record.is_dataclass else ():
            # A field with ``init=False`` and without a default may never have been assigned.
            if name not in vars(instance) and hasattr(instance, name):
                object.__setattr__(instance, name, getattr(instance, name))  # it may be frozen
        if non_field_attributes(instance):
            has_non_field_attribute = True
    return has_non_field_attribute


def non_field_attributes(value: Any) -> list[str]:
    """Return the attributes of a record that are neither fields nor values of a ``cached_property``."""
    attributes = getattr(value, "__dict__", None)
    if not attributes:
        return []
    record = record_of(type(value))
    if record is None:
        return []
    undeclared = []
    for name in attributes:
        # Special attributes, such as ``__orig_class__``, belong to Python or to a library.
        if name in record.names or name.startswith("__"):
            continue
        if not isinstance(getattr(type(value), name, None), cached_property):
            undeclared.append(name)
    return undeclared


def _irregular_records(value: Any) -> list[Any]:
    """Return the records in ``value`` whose ``__dict__`` may lack a field, or have another attribute.

    Raises ``RecursionError`` if the value has a cycle.
    """
    value_class: Any = type(value)
    plan = plan_of(value_class)
    records: list[Any] = []
    if plan.parts_of is None:
        return records
    if plan.dict_fields and tuple(value.__dict__) == plan.dict_fields:
        parts = value.__dict__.values()
    else:
        parts = plan.parts_of(value)
        if plan.accepts_extra_attributes:
            records.append(value)
    for part in parts:
        if type(part) not in PRIMITIVES:
            records += _irregular_records(part)
    return records


def has_non_finite(value: Any) -> bool:
    """Return whether a value that has no cycle holds NaN or infinity, which JSON would turn into null."""
    if isinstance(value, float):
        return not isfinite(value)
    return any(map(has_non_finite, parts_of(value) or ()))
