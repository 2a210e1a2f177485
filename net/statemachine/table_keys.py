"""Encode the keys of a ``Table`` so that their bytes sort as the keys do.

Each part starts with a tag, so a key can be decoded without its type, as in FoundationDB's tuple layer.

| Tag | Type                  | Bytes that follow                                             |
|-----|-----------------------|---------------------------------------------------------------|
| `?` | bool                  | 0 or 1                                                        |
| `i` | int                   | the value plus 2**64, in 9 bytes                              |
| `f` | float                 | IEEE 754; the sign bit is inverted, or all bits if it is set  |
| `s` | str                   | UTF-8, and then like bytes                                    |
| `b` | bytes                 | the bytes with 255 after each 0, and then 0                   |
| `u` | UUID                  | its 16 bytes                                                  |
| `d` | date                  | its ordinal, in 4 bytes                                       |
| `n` | naive datetime        | microseconds since the year 1, in 8 bytes                     |
| `t` | aware datetime        | the same, in UTC                                              |
| `(` | tuple                 | the parts, and then 0                                         |

An enum is encoded as its value. All numbers are big-endian.

Each position of a key has one tag, so a range never mixes values that Python cannot compare. In particular, a
``datetime`` is aware, unless it is declared as ``Annotated[datetime, msgspec.Meta(tz=False)]``.
"""

from __future__ import annotations

import struct
from collections.abc import Callable
from datetime import UTC, date, datetime, timedelta
from itertools import repeat
from operator import index
from typing import Any, Final, TypeAlias
from uuid import UUID

import msgspec
from msgspec import inspect as types

from tercet.core.machine_rows import KEY_BYTES_MAX

__all__ = ["KeyCodec", "decode_key"]

_Encoder: TypeAlias = Callable[[Any], bytes]

_MICROSECOND: Final = timedelta(microseconds=1)
_SIGN, _ALL_BITS = 1 << 63, (1 << 64) - 1
_FLOAT: Final = struct.Struct(">d")
_WIDTHS: Final = {b"?": 1, b"i": 9, b"f": 8, b"u": 16, b"d": 4, b"n": 8, b"t": 8}
_UNSUPPORTED: Final = (
    "the key of a Table must be an int, str, bytes, float, bool, UUID, date, datetime or enum, or a tuple "
    "of these"
)


class KeyCodec:
    """Converts the keys of one type. Raises ``TypeError`` if the type has no order-preserving encoding.

    Args:
        name: Names the table in error messages.
    """

    def __init__(self, kind: Any, name: str) -> None:
        self._kind = kind
        self._name = name
        self._encode = _encoder(types.type_info(kind), ())
        self._is_plain = kind in (int, str, bytes, float, bool, UUID, date, datetime)

    def find(self, key: Any) -> bytes:
        """Return the row key under which ``key`` would be stored; b"" if it has another type."""
        try:
            return self._encode(key)
        except (TypeError, ValueError, OverflowError):
            return b""

    def bound(self, key: Any) -> bytes | None:
        """Encode one end of a range, or None. A tuple may lack parts at its end. Raises like ``check``."""
        try:
            return None if key is None else self._encode(key)
        except (TypeError, ValueError, OverflowError) as problem:
            kind = TypeError if isinstance(problem, TypeError) else ValueError
            raise kind(f"{repr(key)[:80]} cannot be a key of {self._name}: {problem}") from None

    def check(self, key: Any) -> bytes:
        """Return the row key of a new item.

        Raises:
            TypeError: The key does not have the declared type.
            ValueError: It is too long, out of range, or NaN.
        """
        data = self.bound(key)
        if data is None:
            raise TypeError(f"None cannot be a key of {self._name}")
        if len(data) > KEY_BYTES_MAX:
            raise ValueError(
                f"the key {repr(key)[:40]}... of {self._name} needs {len(data):,} bytes, but the limit is "
                f"{KEY_BYTES_MAX}: use a hash of it as the key, and keep it in the value"
            )
        if not self._is_plain:
            self.decode(data)
        return data

    def decode(self, data: bytes) -> Any:
        """Return the key of a row. Raises ``TypeError`` if it does not have the declared type."""
        key = _read(data, 0)[0]
        try:
            return key if self._is_plain else msgspec.convert(key, self._kind)
        except msgspec.ValidationError as problem:
            raise TypeError(f"{repr(key)[:80]} cannot be a key of {self._name}: {problem}") from None


def decode_key(data: bytes) -> Any:
    """Decode a key without its type: an enum is its value, and a named tuple is a tuple."""
    return _read(data, 0)[0]


def _encoder(info: Any, outer: tuple[object, ...]) -> _Encoder:
    if any(info is one for one in outer):
        raise TypeError(_UNSUPPORTED)
    outer = (*outer, info)
    if isinstance(info, types.Metadata):
        return _encoder(info.type, outer)
    if isinstance(info, types.EnumType):
        return _enum_encoder(info.cls, _encoder_of_values([one.value for one in info.cls]))
    if isinstance(info, types.LiteralType):
        return _encoder_of_values(info.values)
    if isinstance(info, types.VarTupleType):
        return _tuple_encoder(repeat(_encoder(info.item_type, outer)), None)
    if isinstance(info, types.TupleType | types.NamedTupleType):
        parts = info.item_types if isinstance(info, types.TupleType) else [one.type for one in info.fields]
        return _tuple_encoder([_encoder(one, outer) for one in parts], len(parts))
    if isinstance(info, types.DateTimeType):
        return _naive_datetime if info.tz is False else _aware_datetime
    if type(info) not in _ENCODERS:
        raise TypeError(_UNSUPPORTED)
    return _ENCODERS[type(info)]


def _encoder_of_values(values: Any) -> _Encoder:
    for kind, encode in ((int, _int), (str, _str)):
        if all(type(one) is kind for one in values):
            return encode
    raise TypeError("the values of an enum in the key of a Table must all be int or all be str")


def _enum_encoder(kind: Any, encode_value: _Encoder) -> _Encoder:
    def encode(key: Any) -> bytes:
        # The member of an IntEnum or a StrEnum is equal to its value.
        member = kind(key) if issubclass(kind, int | str) else _require(key, kind)
        return encode_value(member.value)

    return encode


def _tuple_encoder(parts: Any, length: int | None) -> _Encoder:
    def encode(key: Any) -> bytes:
        if len(_require(key, tuple)) > (len(key) if length is None else length):
            raise TypeError(f"expected {length} parts, got {len(key)}")
        return b"(%b\0" % b"".join([part(one) for part, one in zip(parts, key, strict=False)])

    return encode


def _require(key: Any, kind: type) -> Any:
    if not isinstance(key, kind):
        raise TypeError(f"expected {kind.__name__}, got {type(key).__name__}")
    return key


def _bool(key: Any) -> bytes:
    if key not in (False, True):
        _require(key, bool)
    return b"?\1" if key else b"?\0"


def _int(key: Any) -> bytes:
    if type(key) is not int:  # 1.0 and numpy's integers find the item 1 of a dict too
        key = int(key) if isinstance(key, float) and key.is_integer() else index(key)
    if not -_SIGN <= key <= _ALL_BITS:
        raise ValueError("an integer must fit in 64 bits")
    return b"i" + (key + (1 << 64)).to_bytes(9)  # type: ignore[no-any-return]


def _float(key: Any) -> bytes:
    number = float(key if isinstance(key, float) else index(key)) + 0.0  # the sum turns -0.0 into 0.0
    if number != key:
        raise ValueError("it is not equal to any float")
    bits = int.from_bytes(_FLOAT.pack(number))
    return b"f" + (bits ^ (_ALL_BITS if bits & _SIGN else _SIGN)).to_bytes(8)


def _str(key: Any) -> bytes:
    return b"s%b\0" % str.encode(key if type(key) is str else _require(key, str)).replace(b"\0", b"\0\xff")


def _bytes(key: Any) -> bytes:
    return b"b%b\0" % _require(key, bytes).replace(b"\0", b"\0\xff")


def _uuid(key: Any) -> bytes:
    return b"u%b" % _require(key, UUID).bytes


def _date(key: Any) -> bytes:
    if isinstance(key, datetime):
        raise TypeError("expected date, got datetime")
    return b"d%b" % _require(key, date).toordinal().to_bytes(4)


def _aware_datetime(key: Any) -> bytes:
    if _require(key, datetime).utcoffset() is None:
        raise TypeError(
            "it has no time zone: add one, or declare naive keys as "
            "Annotated[datetime, msgspec.Meta(tz=False)]"
        )
    return b"t" + _microseconds(key.astimezone(UTC))


def _naive_datetime(key: Any) -> bytes:
    if _require(key, datetime).utcoffset() is not None:
        raise TypeError("it has a time zone, but the keys are declared as naive")
    return b"n" + _microseconds(key)


def _microseconds(key: datetime) -> bytes:
    return ((key.replace(tzinfo=None) - datetime.min) // _MICROSECOND).to_bytes(8)


_ENCODERS: Final[dict[type, _Encoder]] = {
    types.BoolType: _bool, types.IntType: _int, types.FloatType: _float, types.StrType: _str,
    types.BytesType: _bytes, types.UUIDType: _uuid, types.DateType: _date,
}  # fmt: skip


def _read(data: bytes, offset: int) -> tuple[Any, int]:
    """Return the part that starts at ``offset``, and the offset after it."""
    tag, start = data[offset : offset + 1], offset + 1
    if tag in (b"s", b"b"):
        end = data.index(0, start)
        while data[end + 1 : end + 2] == b"\xff":
            end = data.index(0, end + 2)
        raw = data[start:end].replace(b"\0\xff", b"\0")
        return raw.decode() if tag == b"s" else raw, end + 1
    if tag == b"(":
        parts = []
        while data[start]:
            part, start = _read(data, start)
            parts.append(part)
        return tuple(parts), start + 1
    end = start + _WIDTHS[tag]
    return _FROM_NUMBER[tag](int.from_bytes(data[start:end])), end


_FROM_NUMBER: Final[dict[bytes, Callable[[int], Any]]] = {
    b"?": bool,
    b"i": lambda number: number - (1 << 64),
    b"f": lambda bits: _FLOAT.unpack((bits ^ (_SIGN if bits & _SIGN else _ALL_BITS)).to_bytes(8))[0],
    b"u": lambda number: UUID(int=number),
    b"d": date.fromordinal,
    b"n": lambda number: datetime.min + number * _MICROSECOND,
    b"t": lambda number: (datetime.min + number * _MICROSECOND).replace(tzinfo=UTC),
}
