"""Sets that iterate in sorted order, so that a command sees the same order on every member.

The order of a built-in set depends on the hash seed of the process, on object addresses and on the history
of insertions. Every set that a state machine reads from a field or an argument is therefore replaced by a
subclass that iterates, pops and prints in sorted order, and every set that it stores or returns is encoded in
that order. ``source_lint`` covers the built-in sets that a command creates itself.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from copy import copy
from dataclasses import fields, is_dataclass
from decimal import Decimal
from enum import Enum
from operator import is_
from typing import Any, Final

import msgspec

__all__ = ["NESTING_MAX", "SortedFrozenSet", "SortedSet", "field_names", "with_sorted_sets"]

#: Levels of containers in a stored or returned value. Python's own limit depends on the caller's stack.
NESTING_MAX: Final = 128

_SCALARS: Final = frozenset({type(None), bool, int, float, str, bytes, Decimal})
#: Methods of built-in sets that return a new built-in set, even when they are called on a subclass.
_OPERATIONS: Final = (
    "__and__", "__or__", "__sub__", "__xor__", "__rand__", "__ror__", "__rsub__", "__rxor__",
    "copy", "difference", "intersection", "symmetric_difference", "union",
)  # fmt: skip
_INSERTIONS: Final = ("add", "update", "symmetric_difference_update", "__ior__", "__ixor__")


class SortedSet(set[Any]):
    """A ``set`` that iterates in ascending order and pops its smallest element. Operators keep the type."""

    _descending: list[Any] | None = None  # cached by ``pop``; may still list elements that were removed

    def __iter__(self) -> Iterator[Any]:
        return iter(_in_order(set.__iter__(self)))

    def __repr__(self) -> str:
        return f"{{{', '.join(map(repr, self))}}}" if self else "set()"

    def __reduce__(self) -> tuple[Any, ...]:
        return SortedSet, (list(self),)  # a copy must not share the cache

    def pop(self) -> Any:
        """Remove and return the smallest element; raise ``KeyError`` if the set is empty."""
        if not self:
            raise KeyError("pop from an empty set")
        if self._descending is None:
            self._descending = list(self)[::-1]
        while (smallest := self._descending.pop()) not in self:
            pass
        self.remove(smallest)
        return smallest


class SortedFrozenSet(frozenset[Any]):
    """A ``frozenset`` that iterates in ascending order. Operators keep the type."""

    __slots__ = ()

    def __iter__(self) -> Iterator[Any]:
        return iter(_in_order(frozenset.__iter__(self)))

    def __repr__(self) -> str:
        return f"frozenset({{{', '.join(map(repr, self))}}})" if self else "frozenset()"


def _keeping_type(kind: type, operation: Callable[..., Any]) -> Callable[..., Any]:
    def method(self: Any, *others: Any) -> Any:
        result = operation(self, *others)
        return result if result is NotImplemented else kind(result)

    return method


def _dropping_cache(insertion: Callable[..., Any]) -> Callable[..., Any]:
    def method(self: SortedSet, *others: Any) -> Any:
        self._descending = None
        return insertion(self, *others)

    return method


for _name in _OPERATIONS:
    setattr(SortedSet, _name, _keeping_type(SortedSet, getattr(set, _name)))
    setattr(SortedFrozenSet, _name, _keeping_type(SortedFrozenSet, getattr(frozenset, _name)))
for _name in _INSERTIONS:
    setattr(SortedSet, _name, _dropping_cache(getattr(set, _name)))


def _in_order(elements: Iterable[Any]) -> list[Any]:
    found = list(elements)
    found.sort(key=None if set(map(type, found)) in ({str}, {int}, {bytes}) else _sort_key)
    return found


def _sort_key(value: Any) -> tuple[Any, ...]:
    """Return a key that orders all storable elements totally.

    ``<`` alone does not: it fails on mixed types, and is only a partial order on frozensets and NaN.
    """
    if value is None:
        return ("",)
    if isinstance(value, Enum):
        return (*_sort_key(value.value), type(value).__qualname__)
    if isinstance(value, int | float | Decimal):
        return ("number", value) if value == value else ("number, NaN",)
    if isinstance(value, str | bytes):
        return ("str" if isinstance(value, str) else "bytes", value)
    if type(value).__module__ in ("datetime", "uuid"):  # ``core`` may not import these modules
        return (type(value).__name__, getattr(value, "tzinfo", None) is not None, value)
    if isinstance(value, tuple):
        return ("tuple", [_sort_key(one) for one in value])
    if isinstance(value, frozenset):
        return ("frozenset", sorted(map(_sort_key, value)))
    names = field_names(value)
    if names is None:
        raise TypeError("a set of a state machine holds an element of a type that cannot be stored")
    return ("record", type(value).__qualname__, [_sort_key(getattr(value, name)) for name in names])


def with_sorted_sets(value: Any, levels: int = NESTING_MAX) -> Any:
    """Return ``value`` with every set in it replaced by a sorted one.

    The argument is not modified; parts that hold no set are shared with it.

    Raises:
        ValueError: the value is nested more than ``NESTING_MAX`` levels deep, or contains itself.
    """
    if type(value) in _SCALARS:
        return value
    if not levels:
        raise ValueError(f"a value is nested more than {NESTING_MAX} levels deep, or contains itself")
    if isinstance(value, set | frozenset):
        elements = set(value)  # skips the sort
        kind = SortedSet if isinstance(value, set) else SortedFrozenSet
        return kind(_replaced(elements, levels) or elements)
    if isinstance(value, list | tuple):
        parts = _replaced(value, levels)
        if parts is None:
            return value
        return parts if isinstance(value, list) else getattr(value, "_make", tuple)(parts)
    if isinstance(value, dict):
        keys, values = _replaced(value, levels), _replaced(value.values(), levels)
        return dict(zip(keys or value, values or value.values(), strict=True)) if keys or values else value
    names = field_names(value) or ()
    parts = _replaced([getattr(value, name, None) for name in names], levels)
    if parts is None:
        return value
    record = copy(value)
    assign = msgspec.structs.force_setattr if isinstance(value, msgspec.Struct) else object.__setattr__
    for name, part in zip(names, parts, strict=True):
        assign(record, name, part)
    return record


def _replaced(parts: Iterable[Any], levels: int) -> list[Any] | None:
    """Apply ``with_sorted_sets`` to each part of a container; return None if no part changes."""
    if _SCALARS.issuperset(map(type, parts)):
        return None
    found = [with_sorted_sets(one, levels - 1) for one in parts]
    return None if all(map(is_, found, parts)) else found


def field_names(value: Any) -> tuple[str, ...] | None:
    """Return the fields of a Struct, dataclass or attrs instance; None for any other value."""
    if isinstance(value, msgspec.Struct):
        return value.__struct_fields__
    declared = fields(value) if is_dataclass(value) else getattr(value, "__attrs_attrs__", None)
    return None if declared is None else tuple(one.name for one in declared)
