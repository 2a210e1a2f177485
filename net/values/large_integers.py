"""Keep an integer that was written as an ``int``, and that a reader who declares ``float`` would round.

A float holds every integer up to 2**53. An ``int`` is allowed where a ``float`` is declared, so a larger one
stays an ``int``. msgspec has no such option, so these functions correct its result.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from decimal import Decimal
from enum import Enum
from typing import Any, Final, TypeVar

import msgspec

from .parts import FROZEN_DICT, parts_of
from .records import RecordKind, record_of

T = TypeVar("T")

_EXACT_MAX: Final = 2**53
#: Turns each digit into "0", and each character that can precede an integer in JSON into ":".
_TO_PATTERN: Final = bytes.maketrans(b"123456789[,- \t\n\r", b"000000000:::::::")
_LARGE_PATTERN: Final = b":" + b"0" * len(str(_EXACT_MAX))


def is_rounded_by_float(value: object) -> bool:
    """Return whether ``value`` is an ``int`` that no float equals."""
    if type(value) is not int or -_EXACT_MAX <= value <= _EXACT_MAX:
        return False
    try:
        return float(value) != value
    except OverflowError:
        return True


def is_digits_of_float(number: int) -> bool:
    """Return whether JavaScript or Go would write a float so: as its shortest digits, followed by zeros."""
    return Decimal(repr(float(Decimal(number)))) == number


def may_have_large_integer(text: bytes | str) -> bool:
    """Return False if the JSON ``text`` certainly has no integer that a float would round."""
    data = text.encode() if isinstance(text, str) else text
    return _LARGE_PATTERN in (b":" + data).translate(_TO_PATTERN)


def with_large_integers_of_json(value: T, text: bytes | str) -> T:
    """Like ``with_large_integers``, for a ``value`` that was decoded from the JSON ``text``."""
    if not may_have_large_integer(text):
        return value
    corrected: T = with_large_integers(value, msgspec.json.decode(text))
    return corrected


def with_large_integers(value: Any, plain: Any) -> Any:
    """Return a newly decoded ``value``, with each integer of its ``plain`` data that decoding has rounded.

    This may change ``value`` in place. Raises ``msgspec.ValidationError`` for a set of tuples or records that
    has such an integer, because its elements cannot be paired with their plain data.
    """
    if type(value) is float:
        return plain if is_rounded_by_float(plain) and float(plain) == value else value
    if isinstance(value, Enum) or not isinstance(plain, dict | list) or not any(_large_integers_in(plain)):
        return value
    record = record_of(type(value))
    if record is not None and record.is_object:
        _correct_attributes(value, plain)
        return value
    if isinstance(value, set | frozenset):
        return _corrected_set(value, plain)
    if isinstance(value, (dict, FROZEN_DICT)) and isinstance(plain, dict):
        # The keys of a ``TypedDict`` are names. Other keys may have another form, but keep their order.
        plain_parts = (
            plain if value.keys() <= plain.keys() else dict(zip(value, plain.values(), strict=False))
        )
        return type(value)({key: with_large_integers(part, plain_parts[key]) for key, part in value.items()})
    if isinstance(value, list | tuple):
        elements = [*map(with_large_integers, value, plain), *value[len(plain) :]]
        return type(value)(elements) if record is None else type(value)(*elements)
    return value


def _correct_attributes(value: Any, plain: Any) -> None:
    record = record_of(type(value))
    assert record is not None
    is_struct = record.kind is RecordKind.STRUCT
    keys = value.__struct_encode_fields__ if is_struct else record.names
    if isinstance(plain, list):
        has_tag = is_struct and value.__struct_config__.tag is not None
        plain = dict(zip(keys, plain[has_tag:], strict=False))
    set_field = msgspec.structs.force_setattr if is_struct else object.__setattr__
    for name, key in zip(record.names, keys, strict=True):
        if key in plain:
            set_field(value, name, with_large_integers(getattr(value, name), plain[key]))


def _corrected_set(value: set[Any] | frozenset[Any], plain: Any) -> Any:
    if not Counter(_large_integers_in(plain)) - Counter(_large_integers_in(value)):
        return value
    if any(isinstance(element, dict | list) for element in plain):
        raise msgspec.ValidationError("a set holds an integer that a float would round: declare it as int")
    rounded = set(map(float, filter(is_rounded_by_float, plain)))
    numbers = {element for element in plain if type(element) in (int, float) and float(element) in rounded}
    return type(value)((value - rounded) | numbers)


def _large_integers_in(value: Any) -> Iterator[int]:
    if is_rounded_by_float(value):
        yield value
    for part in parts_of(value) or ():
        yield from _large_integers_in(part)
