"""Types that a release may put in place of each other, and what it means for a value to arrive equal."""

from __future__ import annotations

from dataclasses import make_dataclass
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from enum import Enum, Flag, IntEnum, IntFlag
from typing import Any, Literal, NamedTuple, TypedDict
from uuid import UUID

import msgspec
import pydantic

from tercet.net.values.records import record_of

from .edits import Typed, enum

_TEXT = enum({"ABCD": "abcd"})
_LEVEL = enum("A B", IntEnum)

SCALARS = [
    Typed(int, 2**53 + 1), Typed(float, -0.0),
    Typed(int, 1), Typed(float, 1.5), Typed(bool, True), Typed(str, "abcd"), Typed(str, "12"),
    Typed(str, "2020-01-02"), Typed(bytes, b"abc"), Typed(bytes, bytes(16)), Typed(Decimal, Decimal("1.10")),
    Typed(date, date(2020, 1, 2)), Typed(datetime, datetime(2020, 1, 2, tzinfo=UTC)),
    Typed(timedelta, timedelta(1)), Typed(UUID, UUID(int=1)), Typed(Literal[1, 2], 1),
    Typed(Literal["abcd"], "abcd"), Typed(Literal[1, "abcd"], "abcd"), Typed(_TEXT, _TEXT.ABCD),
    Typed(int | str, "abcd"), Typed(int | None, None), Typed(Decimal | float, 0.1),
    Typed(float | _LEVEL, _LEVEL.A), Typed(float | _LEVEL, 1.0), Typed(Any, "abcd"), Typed(Any, 1),
]  # fmt: skip
COLLECTIONS = [
    Typed(list[int], [2, 2, 1]), Typed(set[int], {1, 2}), Typed(tuple[int, int], (1, 2)),
    Typed(tuple[int, ...], (1, 2)), Typed(tuple[str, str], ("abcd", "abcd")),
    Typed(list[bytes], [b"abc", b"abc"]),
    Typed(dict[str, int], {"a": 1, "z": 2}), Typed(dict[int, int], {1: 1}), Typed(Any, [2, 2]),
]  # fmt: skip
ENUMS = [
    Typed(kind, member)
    for names in ("A B", "B A", "A B C", "C B", "C D")
    for kind in (enum(names), enum(names, IntEnum), enum(names, IntFlag))
    for member in list(kind)[-2:]
]


def _records(names: str) -> list[Typed]:
    fields = [(name, int, 0) for name in names]
    kinds: list[Any] = [
        make_dataclass("Record", fields),
        msgspec.defstruct("Record", fields),
        msgspec.defstruct("Record", fields, array_like=True),
        msgspec.defstruct("Record", fields, array_like=True, tag="tag"),
        NamedTuple("Record", [(name, int) for name in names]),
        TypedDict("Record", dict.fromkeys(names, int), total=False),
    ]
    return [Typed(kind, kind(**{name: ord(name) for name in names})) for kind in kinds]


RECORDS = [record for names in ("ab", "ba", "ac", "abc") for record in _records(names)]
FAMILIES = [SCALARS, COLLECTIONS, ENUMS, RECORDS]


def arrives_equal(sent: Any, received: Any, *, may_ignore: bool = True) -> bool:
    """Compare two values by their names, types and set fields, whatever their classes and their ``__eq__``.

    Args:
        may_ignore: The receiver may lack attributes, and names for the bits of a flag.
    """
    if isinstance(sent, Enum) or isinstance(received, Enum):
        if isinstance(sent, Flag) and isinstance(received, IntFlag) and received.name is None:
            return may_ignore and sent.value == received.value
        return _name_of(sent) == _name_of(received)
    are_models = isinstance(sent, pydantic.BaseModel) and isinstance(received, pydantic.BaseModel)
    if are_models and received.model_fields_set != sent.model_fields_set & type(received).model_fields.keys():
        return False
    sent, received = _with_names(sent), _with_names(received)
    if isinstance(sent, dict) and isinstance(received, dict):
        is_subset = sent.keys() <= received.keys() or (may_ignore and received.keys() <= sent.keys())
        pairs = [(sent[name], received[name]) for name in sent.keys() & received.keys()]
        return is_subset and all(arrives_equal(*pair, may_ignore=may_ignore) for pair in pairs)
    if isinstance(sent, list | tuple) and isinstance(received, list | tuple):
        pairs = list(zip(sent, received, strict=False))
        return len(sent) == len(received) and all(
            arrives_equal(*pair, may_ignore=may_ignore) for pair in pairs
        )
    if {type(sent), type(received)} == {int, float}:
        return bool(sent == received)  # Python compares these exactly
    if isinstance(sent, set) and isinstance(received, set):
        return sorted(map(repr, sent)) == sorted(map(repr, received))
    return type(sent) is type(received) and repr(sent) == repr(received)


def _name_of(value: Any) -> tuple[str, Any]:
    if not isinstance(value, Enum):
        return "value", value
    return ("value", value.value) if isinstance(value.value, str) else ("name", value.name)


def _with_names(value: Any) -> Any:
    record = record_of(type(value))
    if record is None:
        return value
    return {name: getattr(value, name) for name in record.names}
