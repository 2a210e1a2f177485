"""The ``args`` of a declared error, which have no names and no annotations of their own.

Each one travels as JSON, with an ``ArgType``. That names an annotation of the error's class which the value
fits, as for an argument of ``__init__``. Otherwise it is derived from the value itself.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from typing import Any, Final
from uuid import UUID

import msgspec

from .call_types import reduced
from .codec import check_times, to_json
from .error_attributes import declared_types
from .named_classes import find_class, subclasses_of
from .names import ANY, misreading
from .parts import EXACT_IN_JSON, fill_defaults
from .round_trip import check_round_trip
from .shape import Shape, shape_of
from .unknown_attributes import without_unknown_attributes

_SCALARS: Final = {kind.__name__: kind for kind in (bytes, date, datetime, Decimal, time, timedelta, UUID)}
_COLLECTIONS: Final = {kind.__name__: kind for kind in (list, tuple, set, frozenset)}


class ArgType(msgspec.Struct, frozen=True, omit_defaults=True):
    """How to decode one of the ``args``, or a part of it."""

    kind: str = "json"  # or "declared", "enum", "dict", or a key of ``_SCALARS`` or ``_COLLECTIONS``
    name: str = ""  # of the annotation, or the qualified one of the enum
    module: str = ""  # of the enum
    shape: Shape = ANY  # of the annotation or the enum
    parts: list[ArgType] = []  # of each element, or each value of a dict


class _UnknownType(Exception):
    """This program lacks the annotation or the enum that an ``ArgType`` names."""


def describe_args(error: BaseException) -> list[ArgType]:
    """Return the type of each of the ``args`` of an error; [] if all are certain to be plain JSON.

    Raises:
        TypeError: A caller with the same classes would get another value.
    """
    if EXACT_IN_JSON.issuperset(map(type, error.args)):
        return []
    return [_describe(value, type(error), f"args[{index}]") for index, value in enumerate(error.args)]


def _describe(value: Any, error_class: type, what: str) -> ArgType:
    fill_defaults(value)  # in place, so that the error is sent with them
    data = to_json(value)
    with suppress(TypeError):
        check_round_trip(value, msgspec.json.decode(data), what)
        return ArgType()
    check_times(value, what)
    for name, declared in declared_types(error_class).items():
        with suppress(TypeError, msgspec.ValidationError):
            check_round_trip(value, declared.decode(data), what)
            return ArgType("declared", name, shape=declared.shape)

    kind = type(value)
    if isinstance(value, Enum):
        msgspec.convert(msgspec.json.decode(data), kind)  # raises for an enum that msgspec does not support
        return ArgType("enum", kind.__qualname__, kind.__module__, reduced(shape_of(kind)))
    if kind in _SCALARS.values():
        return ArgType(kind.__name__)
    if kind in _COLLECTIONS.values():
        return ArgType(kind.__name__, parts=[_describe(part, error_class, what) for part in value])
    if kind is dict and all(type(key) is str for key in value):
        return ArgType("dict", parts=[_describe(part, error_class, what) for part in value.values()])
    raise TypeError(f"{what} holds {value!r:.100}, which would be read back as another value")


def read_args(error_class: type, values: Sequence[Any], types: Sequence[ArgType]) -> tuple[Any, ...] | None:
    """Return the ``args`` for an instance of ``error_class``; None if this program lacks the type of one.

    Args:
        values: Their plain JSON.
        types: The sender's ``describe_args``.

    Raises:
        ValueError: One would be misread.
    """
    if not types:
        return tuple(values)
    try:
        return tuple(_read(value, sent, error_class) for value, sent in zip(values, types, strict=True))
    except _UnknownType:
        return None


def _read(value: Any, sent: ArgType, error_class: type) -> Any:
    if sent.kind == "json":
        return value
    if sent.kind in _SCALARS:
        return msgspec.convert(value, _SCALARS[sent.kind])
    if sent.kind in _COLLECTIONS:
        return _COLLECTIONS[sent.kind](_read_parts(value, sent, error_class))
    if sent.kind == "dict":
        return dict(zip(value, _read_parts(list(value.values()), sent, error_class), strict=True))
    if sent.kind == "declared" and (declared := declared_types(error_class).get(sent.name)):
        _check(sent, declared.shape_with_defaults)
        return declared.decode(to_json(without_unknown_attributes(value, declared.shape)))
    if sent.kind == "enum" and (enum := find_class(subclasses_of(Enum), sent.name, [sent.module])):
        _check(sent, reduced(shape_of(enum)))
        return msgspec.convert(value, enum)
    raise _UnknownType


def _read_parts(values: Sequence[Any], sent: ArgType, error_class: type) -> list[Any]:
    return [_read(value, part, error_class) for value, part in zip(values, sent.parts, strict=True)]


def _check(sent: ArgType, own: Shape) -> None:
    if problem := misreading(f"its argument {sent.name}", sent.shape, own):
        raise ValueError(problem)
