"""Values of declared types as bytes, the same bytes on every member.

A set has an order of its own in every process, so what may hold one is written sorted. Everything else keeps
the order that it has: a dict is read back as it was.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any, Final

import msgspec
from msgspec import inspect as types

__all__ = ["Codec", "has_sets", "is_frozen", "json_writer", "refuse_keys", "type_parts"]

_PLAIN: Final = (
    types.NoneType, types.BoolType, types.IntType, types.FloatType, types.StrType, types.BytesType,
    types.DateTimeType, types.DateType, types.TimeType, types.TimeDeltaType, types.UUIDType,
    types.DecimalType, types.EnumType, types.LiteralType,
)  # fmt: skip
_NO_JSON_KEYS: Final = (
    types.TupleType, types.VarTupleType, types.NamedTupleType, types.FrozenSetType, types.StructType,
    types.DataclassType, types.BoolType,
)  # fmt: skip
_ENCODERS: Final = (msgspec.msgpack.Encoder(), msgspec.msgpack.Encoder(order="deterministic"))


class Codec:
    """Writes and reads the values of one type. Raises ``TypeError`` for a type that nobody can write."""

    __slots__ = ("_encode", "decode", "frozen", "kind", "plain")

    def __init__(self, kind: Any) -> None:
        #: Reads a value that ``encode`` wrote.
        self.decode: Callable[[bytes], Any] = msgspec.msgpack.Decoder(kind).decode
        #: The type itself, where a value of exactly this type is read as it was written; else None.
        self.plain = kind if kind in (int, str, bytes, bool, float) else None
        self._encode = _ENCODERS[has_sets(kind)].encode
        self.frozen = is_frozen(kind)  # a value cannot change but by being replaced
        self.kind = kind

    def encode(self, value: Any) -> bytes:
        """Write a value; raises ``TypeError``, ``OverflowError`` or msgspec's ``ValidationError``."""
        data = self._encode(value)
        if type(value) is not self.plain:
            self.decode(data)  # what is no value of this type is refused now, not when it is read
        return data


def refuse_keys(kind: Any) -> None:
    """Raise ``TypeError`` for a type that has no form in JSON because of a dict in it."""
    for one in type_parts(kind):
        if isinstance(one, types.DictType) and isinstance(one.key_type, _NO_JSON_KEYS):
            raise TypeError("keys of a dict are text or numbers there: use a list of pairs")


def json_writer(kind: Any) -> Callable[[Any], bytes]:
    """What writes answers of this type as JSON; raises ``TypeError`` as ``refuse_keys``."""
    refuse_keys(kind)
    return (_SORTED_JSON if has_sets(kind) else _JSON).encode


def _as_dict(value: Any) -> Any:
    if hasattr(value, "keys"):  # a large dict of the state, see ``table``
        return dict(value)
    raise TypeError(f"a {type(value).__name__} cannot be sent to a client")


_JSON: Final = msgspec.json.Encoder(enc_hook=_as_dict)
_SORTED_JSON: Final = msgspec.json.Encoder(enc_hook=_as_dict, order="deterministic")


def has_sets(kind: Any) -> bool:
    """Whether a value of this type may hold a set."""
    return any(isinstance(one, types.SetType | types.FrozenSetType) for one in type_parts(kind))


def is_frozen(kind: Any) -> bool:
    """Whether values of this type cannot be changed in place, nor anything in them."""
    return all(
        isinstance(one, (*_PLAIN, types.UnionType, types.VarTupleType, types.TupleType, types.FrozenSetType))
        or (isinstance(one, types.StructType) and one.cls.__struct_config__.frozen)
        for one in type_parts(kind)
    )


def type_parts(kind: Any) -> Iterator[types.Type]:
    """The type and all that it is made of, each once."""
    waiting: list[Any] = [types.type_info(kind)]
    seen: dict[int, Any] = {}
    while waiting:
        one = waiting.pop()
        if isinstance(one, tuple):
            waiting += one
        elif isinstance(one, types.Type | types.Field) and id(one) not in seen:
            seen[id(one)] = one
            if isinstance(one, types.Type):
                yield one
            waiting += [getattr(one, name) for name in one.__struct_fields__]
