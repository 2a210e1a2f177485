"""Compare a value with its decoded copy, to reject a value that its encoding would change.

msgspec converts silently: a tuple under ``Any`` becomes a list, an instance of a subclass loses its class,
NaN becomes ``null`` in JSON. Comparing the decoded value with the original, types included, finds all of
these. An ``int`` where a ``float`` is declared is allowed, as in Python's typing rules.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from decimal import Decimal
from enum import Enum
from math import isfinite
from typing import Any, Final, NamedTuple

import msgspec

from .models import model_as_dict
from .parts import EXACT_IN_JSON, PRIMITIVES, non_field_attributes, parts_of, plan_of
from .records import RecordKind, record_of
from .type_rules import BINARY_TYPES

#: Nesting levels of a stored value. Deeper ones could be written but fail to be read from a deeper stack.
NESTING_MAX: Final = 128
#: The built-in types that ``check_round_trip(may_change_type=True)`` allows to become a declared type.
_CONVERTIBLE_BUILTINS: Final = frozenset({list, tuple, set, frozenset, dict, str, int})
_SHOWN_CHARACTERS_MAX: Final = 80  # of a value in an error message

_to_json: Final = msgspec.json.Encoder(enc_hook=model_as_dict).encode


def check_round_trip(value: Any, decoded: Any, what: str, *, may_change_type: bool = False) -> None:
    """Raise ``TypeError`` unless ``decoded`` equals ``value`` and has the same types at every level.

    Args:
        what: Names the value in the message.
        may_change_type: A built-in value may be decoded as another type, such as a tuple as a ``list[int]``.
    """
    try:
        difference = first_difference(value, decoded, may_change_type, levels_left=NESTING_MAX)
    except RecursionError:
        raise TypeError(f"{what} is nested more than {NESTING_MAX} levels deep") from None
    if difference is not None:
        raise TypeError(f"{what} {_describe_difference(difference)}")


def _describe_difference(difference: Difference) -> str:
    """Return the end of an error message: how a value would change when it is read back, and the remedy."""
    original_class = type(difference.original)
    decoded_class = type(difference.decoded)
    # A record that has kept its class may have lost an attribute, which has a more specific remedy.
    if original_class is decoded_class:
        lost_attribute = _lost_attribute(difference.original, difference.decoded)
        if lost_attribute:
            remedy = f"declare it as a field of {original_class.__name__}"
            return f"would lose the attribute {lost_attribute}: {remedy}"
    if original_class is str and decoded_class in BINARY_TYPES:
        text = abbreviated(difference.original)
        return f"has the str {text} where bytes is declared: pass bytes, such as text.encode()"
    if original_class is dict and (key := _unknown_key(difference.original, difference.decoded)):
        return f"has the key {key!r}, which {decoded_class.__name__} lacks: correct or remove it"
    before = f"{abbreviated(difference.original)} ({original_class.__name__})"
    after = f"{abbreviated(difference.decoded)} ({decoded_class.__name__})"
    return (
        f"holds {before}, which would be read back as {after}: declare its exact type, "
        "or convert it to the declared type"
    )


def abbreviated(value: object) -> str:
    """Return the start of a value's ``repr``, for a message."""
    return repr(value)[:_SHOWN_CHARACTERS_MAX]


class Difference(NamedTuple):
    """A part of a value, and the different value that it was decoded as."""

    original: Any
    decoded: Any


def first_difference(value: Any, decoded: Any, may_change_type: bool, levels_left: int) -> Difference | None:
    """Compare a value with its decoded copy at every level, and return the first pair of parts that differ.

    Return None if they have equal values and equal types throughout.

    Args:
        may_change_type: A built-in value may be decoded as another type, such as a tuple as a list.
        levels_left: How deep the value may be nested. A deeper one raises ``RecursionError``.
    """
    value_class: Any = type(value)
    plan = plan_of(value_class)
    if value_class is not type(decoded):
        if value_class is int and type(decoded) is float and value == decoded:
            return None  # as in Python's typing rules
        if may_change_type and value_class in _CONVERTIBLE_BUILTINS:
            return _difference_of_converted(value, decoded, levels_left)
        return Difference(value, decoded)
    if plan.parts_of is None:
        return None if _is_same_leaf_value(value, decoded) else Difference(value, decoded)

    # The value is a collection or a record.
    if levels_left == 0:
        raise RecursionError
    if value_class is list:
        parts = value
        decoded_parts = decoded
    elif plan.dict_fields and tuple(value.__dict__) == plan.dict_fields == tuple(decoded.__dict__):
        parts = value.__dict__.values()
        decoded_parts = decoded.__dict__.values()
    elif plan.accepts_extra_attributes and _lost_attribute(value, decoded):
        return Difference(value, decoded)
    else:
        parts = plan.parts_of(value)
        decoded_parts = plan.parts_of(decoded)
    if len(parts) != len(decoded_parts):
        return Difference(value, decoded)
    if plan.is_set:
        decoded_parts = _reordered_to_match(parts, decoded_parts)
        if decoded_parts is None:
            # Some element has no equal counterpart. That is expected if elements may change their type.
            return (
                _difference_in_set(value, decoded, levels_left)
                if may_change_type
                else Difference(value, decoded)
            )
    for part, decoded_part in zip(parts, decoded_parts):  # noqa: B905 (``strict`` is slow)
        part_class = type(part)
        if part_class in PRIMITIVES and part_class is type(decoded_part) and part == decoded_part:
            continue  # saves a call for most parts
        difference = first_difference(part, decoded_part, may_change_type, levels_left - 1)
        if difference is not None:
            return difference
    return None


def _difference_of_converted(value: Any, decoded: Any, levels_left: int) -> Difference | None:
    """Like ``first_difference``, for a value of a built-in type that was decoded as its declared type."""
    if type(value) is str:  # it may stand for a date or an enum, but ``bytes`` would take it for base64
        return Difference(value, decoded) if isinstance(decoded, BINARY_TYPES) else None
    if type(value) is int:
        return None if isinstance(decoded, Enum | Decimal) else Difference(value, decoded)
    if isinstance(decoded, set | frozenset):
        return _difference_in_set(value, decoded, levels_left)

    pairs: Iterable[tuple[Any, Any]]
    if type(value) is dict and record_of(type(decoded)) is not None:
        if _unknown_key(value, decoded):
            return Difference(value, decoded)
        attributes = _attributes_by_key(decoded)
        pairs = [(part, attributes[key]) for key, part in value.items() if _may_change(part, attributes[key])]
    else:
        parts = parts_of(value) or ()
        decoded_parts = parts_of(decoded) or ()
        if _array_tag(decoded) is not None:
            decoded_parts = (_array_tag(decoded), *decoded_parts)
        if len(parts) > len(decoded_parts):  # fewer are possible, because a record has defaults
            return Difference(value, decoded)
        pairs = zip(parts, decoded_parts, strict=False)
    differences = (first_difference(part, other, True, levels_left - 1) for part, other in pairs)
    return next(filter(None, differences), None)


def _may_change(part: Any, attribute: Any) -> bool:
    """Return whether JSON may have changed an item of a dict on its way into an attribute of a record.

    If it cannot have, a difference comes from the record's constructor, which has not run before.
    """
    is_exact = type(part) in EXACT_IN_JSON or (type(part) is float and isfinite(part))
    return not is_exact or isinstance(attribute, BINARY_TYPES)


def _difference_in_set(elements: Collection[Any], decoded: Any, levels_left: int) -> Difference | None:
    """Compare the elements of a collection with a set, which has another order and no duplicates."""
    by_json = {_to_json(element): element for element in decoded}
    by_value = {element: element for element in decoded}
    for element in elements:
        data = _to_json(element)
        if data in by_json:
            candidates = [by_json[data]]
        elif type(element) is int and element in by_value:
            candidates = [by_value[element]]
        else:  # as for a dict that omits a default
            candidates = decoded
        differences = (first_difference(element, other, True, levels_left - 1) for other in candidates)
        first = next(differences, Difference(elements, decoded))
        if first is not None and all(differences):
            return first
    return None


def _attributes_by_key(record: Any) -> dict[str, Any]:
    """Return the attributes and the tag of a record, by their keys in JSON."""
    description = record_of(type(record))
    assert description is not None
    if description.kind is not RecordKind.STRUCT:
        return dict(zip(description.names, parts_of(record) or (), strict=True))
    attributes = dict(zip(record.__struct_encode_fields__, msgspec.structs.astuple(record), strict=True))
    config = record.__struct_config__
    return attributes if config.tag is None else attributes | {config.tag_field: config.tag}


def _unknown_key(mapping: dict[Any, Any], decoded: Any) -> str:
    """Return a key of a dict that the record ``decoded`` has dropped; "" if there is none, or no record."""
    if record_of(type(decoded)) is None:
        return ""
    attributes = _attributes_by_key(decoded)
    return next((str(key) or '""' for key in mapping if key not in attributes), "")


def _array_tag(value: Any) -> object:
    """Return the tag with which the array of a Struct starts; None for any other value."""
    return value.__struct_config__.tag if isinstance(value, msgspec.Struct) else None


def _is_same_leaf_value(value: Any, decoded: Any) -> bool:
    """Compare two values of one type without parts, such as floats or datetimes. NaN equals NaN here."""
    if hasattr(value, "utcoffset") and value.utcoffset() != decoded.utcoffset():
        return False  # ``==`` would accept the same instant in another time zone
    if value == decoded:
        return True
    are_both_nan = value != value and decoded != decoded  # only NaN differs from itself
    return bool(are_both_nan)


def _reordered_to_match(elements: Collection[Any], decoded_elements: Collection[Any]) -> list[Any] | None:
    """Return the decoded element of a set that equals each original one; None if one has no equal.

    Two equal sets may iterate in different orders, so their elements cannot be compared by position.
    """
    counterparts = {element: element for element in decoded_elements}
    if not all(element in counterparts for element in elements):
        return None
    return [counterparts[element] for element in elements]


def _lost_attribute(value: Any, decoded: Any) -> str:
    """Return the name of an attribute of a record that its decoded copy has lost; "" if there is none.

    Only fields are encoded. Any other attribute is lost unless ``__post_init__`` derives it again.
    """
    for name in non_field_attributes(value):
        if name not in vars(decoded):
            return name
        original = vars(value)[name]
        derived = vars(decoded)[name]
        # An object without ``__eq__``, such as a lock, never equals its new copy, so that is no loss.
        if _is_compared_by_value(original) and original != derived:
            return name
    return ""


def _is_compared_by_value(value: object) -> bool:
    """Return whether the class of ``value`` defines ``__eq__``. A lock, for example, equals only itself."""
    return any("__eq__" in vars(base) for base in type(value).__mro__ if base is not object)
