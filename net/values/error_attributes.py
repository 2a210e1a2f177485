"""The attributes of a declared error, which cross from a member to a caller like those of a record.

No signature declares an error, so it carries the types of its attributes. The type of an attribute is its
annotation in the class, or else that of the parameter of ``__init__`` with the same name.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from copy import deepcopy
from functools import lru_cache
from types import MemberDescriptorType
from typing import Any, Final, NamedTuple

import msgspec
from msgspec.structs import replace

from .call_types import fixed_defaults_shape, reduced
from .codec import check_times, to_json
from .hints import attribute_type, method_types, own_annotations
from .models import create_decoder
from .names import ANY, UNTYPED, misreading
from .parts import fill_defaults
from .round_trip import check_round_trip
from .shape import Shape, shape_of
from .type_rules import has_untyped_part
from .unknown_attributes import without_unknown_attributes
from .unset_fields import without_marks


class _Declared(NamedTuple):
    """The type of one attribute."""

    shape: Shape
    decode: Callable[[bytes], Any]
    is_fully_typed: bool
    shape_with_defaults: Shape  # for the receiver, which fills them in


_UNDECLARED: Final = _Declared(
    UNTYPED, msgspec.json.decode, is_fully_typed=False, shape_with_defaults=UNTYPED
)


def attributes_of(error: BaseException) -> dict[str, Any]:
    """Return the attributes of an error, including those in slots, where attrs keeps them."""
    state = object.__getstate__(error)  # a pair if any slot is set
    slots = state[1] if isinstance(state, tuple) else {}
    return vars(error) | slots


def set_attributes(error: BaseException, attributes: Mapping[str, Any]) -> None:
    """Give an error its attributes, even if it is frozen. This runs no property."""
    for name, value in attributes.items():
        slot = getattr(type(error), name, None)
        if isinstance(slot, MemberDescriptorType):
            slot.__set__(error, value)
        else:
            vars(error)[name] = value


def describe_attributes(error: BaseException) -> dict[str, Shape]:
    """Return the type of each attribute of an error, and ``ANY`` for each further name that it declares.

    Raises:
        TypeError: A caller with the same class would get another value.
    """
    error_class: type = type(error)
    declared = declared_types(error_class)
    shapes = dict.fromkeys(declared, ANY)
    for name, value in attributes_of(error).items():
        kind = declared.get(name, _UNDECLARED)
        fill_defaults(value)  # in place, so that the error is sent with them
        data = to_json(value)
        try:
            decoded = kind.decode(data)
        except msgspec.ValidationError:  # as if ``__init__`` takes an ``Order``, and keeps only its number
            kind = _UNDECLARED
            decoded = kind.decode(data)
        what = f"the attribute {name}"
        check_times(value, what)
        check_round_trip(value, decoded, what, may_change_type=kind.is_fully_typed)
        shapes[name] = kind.shape
    return shapes


def read_attributes(
    error_class: type, values: Mapping[str, Any], shapes: Mapping[str, Shape], *, is_base: bool
) -> dict[str, Any]:
    """Return the attributes for an instance of ``error_class``, from their plain JSON ``values``.

    Args:
        shapes: The sender's ``describe_attributes``.
        is_base: This program lacks the sender's class, and ``error_class`` is one of its bases.

    Raises:
        ValueError: An attribute would be misread.
    """
    declared = declared_types(error_class)
    if not is_base:  # the ``__init__`` of a base class may have any other parameters
        sent_names = [name for name in shapes if name in values or name in declared]
        _check("the error", _record_of(sent_names), _record_of(list(declared)))

    attributes = {}
    for name, value in values.items():
        sent = shapes.get(name, ANY)
        own = declared.get(name)
        if own is None:
            # Like an unknown attribute of a result, this one is ignored if its plain value is not the same.
            if not misreading(name, sent, UNTYPED):
                attributes[name] = without_marks(value)
            continue
        try:
            attributes[name] = own.decode(to_json(without_unknown_attributes(deepcopy(value), own.shape)))
        except msgspec.ValidationError as problem:
            if sent not in (ANY, UNTYPED):
                raise ValueError(
                    f"{name} does not have the type that this program declares: {problem}"
                ) from None
            attributes[name] = value  # it does not fit the sender's annotation either
        else:
            _check(name, sent, own.shape_with_defaults)
    return attributes


def _check(path: str, writer: Shape, reader: Shape) -> None:
    if problem := misreading(path, writer, reader):
        raise ValueError(problem)


def _record_of(names: list[str]) -> Shape:
    return Shape("record", dict.fromkeys(names, replace(ANY, is_optional=True)))


@lru_cache(1024)
def declared_types(error_class: type) -> dict[str, _Declared]:
    """Return the annotated names of an error class, except those whose type is undefined or unsupported."""
    annotations: dict[str, Any] = {}
    with suppress(NameError):
        annotations |= method_types(error_class.__init__)  # type: ignore[misc]
    annotations.pop("return", None)
    for name in [name for base in error_class.__mro__ for name in own_annotations(base)]:
        with suppress(NameError):
            annotations[name] = attribute_type(error_class, name)

    declared = {}
    for name, annotation in annotations.items():
        with suppress(TypeError, NameError):
            decode = create_decoder(msgspec.json.Decoder, annotation)
            declared[name] = _Declared(
                reduced(shape_of(annotation)),
                decode,
                not has_untyped_part(annotation),
                reduced(fixed_defaults_shape(annotation)),
            )
    return declared
