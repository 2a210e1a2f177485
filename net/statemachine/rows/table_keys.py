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
from ast import literal_eval
from collections.abc import Callable, Iterable
from datetime import UTC, date, datetime, timedelta
from itertools import repeat
from operator import call, index
from types import GenericAlias
from typing import Annotated, Any, Final, TypeAlias, get_args, get_origin
from uuid import UUID

import msgspec
from msgspec import inspect as types

from tercet.core.machine_rows import KEY_BYTES_MAX

from ...values.shape import INT_KEY, Shape

_Encoder: TypeAlias = Callable[[Any], bytes]

_MICROSECOND: Final = timedelta(microseconds=1)
_INT_MIN: Final = -(2**63)
_INT_MAX: Final = 2**64 - 1
_INT_OFFSET: Final = 2**64  # makes every int positive
_INT_BYTES: Final = 9  # with the offset, an int has up to 65 bits
_FLOAT_FORMAT: Final = struct.Struct(">d")
_SIGN_BIT: Final = 1 << 63
_ALL_BITS: Final = (1 << 64) - 1
#: The number of bytes that follow the tag of each other type with a fixed size.
_BYTES_AFTER_TAG: Final = {b"?": 1, b"f": 8, b"u": 16, b"d": 4, b"n": 8, b"t": 8}
#: A zero byte ends a str, a bytes or a tuple, so a zero inside a str or a bytes is escaped.
_ESCAPED_ZERO: Final = b"\0\xff"
_TYPES_BY_KIND: Final = {INT_KEY: int} | {
    kind.__name__.lower(): kind for kind in (bool, int, float, str, bytes, UUID, date)
}
_UNSUPPORTED_KEY_MESSAGE: Final = (
    "the key of a Table must be an int, str, bytes, float, bool, UUID, date, datetime or enum, or a tuple "
    "of these"
)


class KeyCodec:
    """Converts the keys of one type. Raises ``TypeError`` if the type has no order-preserving encoding.

    Args:
        name: Names the table in error messages.
    """

    def __init__(self, kind: Any, name: str) -> None:
        self._key_type = kind
        self._name = name
        self._encode = _encoder_for(types.type_info(kind), outer_types=())
        #: Whether ``decode_key`` already returns the declared type, which it does not for an enum or a tuple.
        self._is_simple_type = kind in (int, str, bytes, float, bool, UUID, date, datetime)
        #: The declared types of the parts of a plain tuple; None for any other key.
        self._part_types = get_args(kind) if get_origin(kind) is tuple else None

    def encode_for_lookup(self, key: Any) -> bytes:
        """Return the row key of ``key``. If it is not a valid key, return b"", which no row has."""
        try:
            return self._encode(key)
        except (TypeError, ValueError, OverflowError):
            return b""

    def encode_bound(self, key: Any) -> bytes | None:
        """Encode the start or the stop of a range. Return None if ``key`` is None, which means no bound.

        Unlike a stored key, a bound that is a tuple may omit its last parts. Raises ``TypeError`` if the
        bound has the wrong type, and ``ValueError`` if it is out of range or NaN.
        """
        if key is None:
            return None
        try:
            return self._encode(key)
        except (TypeError, ValueError, OverflowError) as problem:
            error_class = TypeError if isinstance(problem, TypeError) else ValueError
            raise error_class(f"{repr(key)[:80]} cannot be a key of {self._name}: {problem}") from None

    def prefix_range(self, prefix: object) -> tuple[bytes, bytes]:
        """Return the start and the stop of the keys that begin with these parts; see ``encode_bound``."""
        if not isinstance(prefix, tuple):
            if self._is_simple_type:
                raise TypeError(f"only tuple keys have a prefix, so {self._name} cannot take {prefix!r:.80}")
            parts = tuple(prefix) if isinstance(prefix, list) else (prefix,)
            raise TypeError(f"a prefix is the first parts of a tuple key, such as {parts!r:.80}")
        start = self.encode_bound(prefix)
        assert start is not None
        # Instead of the final zero, a longer key has a tag. 255 would continue a string with a zero in it.
        return start, start[:-1] + b"\xff"

    def encode_for_insert(self, key: Any) -> bytes:
        """Return the row key of a new item.

        Raises:
            TypeError: The key does not have the declared type.
            ValueError: It is too long, out of range, or NaN.
        """
        # A key is encoded like the bound of a range. But a bound may also be None or a tuple that lacks its
        # last parts, so reject those two below.
        data = self.encode_bound(key)
        if data is None:
            raise TypeError(f"None cannot be a key of {self._name}")
        if len(data) > KEY_BYTES_MAX:
            raise ValueError(
                f"the key {repr(key)[:40]}... of {self._name} needs {len(data):,} bytes, but the limit is "
                f"{KEY_BYTES_MAX}: use a hash of it as the key, and keep it in the value"
            )
        may_be_tuple = not self._is_simple_type
        if may_be_tuple:
            self.decode(data)  # raises for an incomplete tuple
        return data

    def decode(self, data: bytes) -> Any:
        """Return the key of a row. Raises ``TypeError`` if it does not have the declared type."""
        key, _end = _decode_part(data, offset=0)
        if self._is_simple_type:
            return key
        if type(key) is tuple and tuple(map(type, key)) == self._part_types:
            return key  # ``convert`` would analyze the type again for each key
        # The bytes hold only the value of an enum and the parts of a named tuple, so restore their classes.
        try:
            return msgspec.convert(key, self._key_type)
        except msgspec.ValidationError as problem:
            raise TypeError(f"{repr(key)[:80]} cannot be a key of {self._name}: {problem}") from None


def decode_key(data: bytes) -> Any:
    """Decode a key without its type: an enum is its value, and a named tuple is a tuple."""
    key, _end = _decode_part(data, offset=0)
    return key


def text_prefix_range(text: str, *, is_in_tuple: bool) -> tuple[bytes, bytes]:
    """Return the start and the stop of the keys that begin with a text, or whose first parts do."""
    start = _encode_str(text).removesuffix(b"\0")
    if is_in_tuple:
        start = b"(" + start
    return start, start + b"\xff"  # no character starts with this byte


def decode_last_int(data: bytes) -> int:
    """Return the int that ends a tuple key, without decoding the other parts."""
    return int.from_bytes(data[-1 - _INT_BYTES : -1]) - _INT_OFFSET


def key_type_of(shape: Shape, length: int | None = None) -> Any:
    """Return a type that encodes keys of a stored shape, or only the first ``length`` parts of a tuple."""
    kind = shape.kind.partition("(")[0]  # without its constraints
    if kind in ("tuple", "record"):
        names = sorted(shape.parts, key=lambda name: int(name.partition(":")[0]))
        return GenericAlias(tuple, tuple(key_type_of(shape.parts[name]) for name in names[:length]))
    if kind == "vartuple":
        return GenericAlias(tuple, (key_type_of(shape.parts["item"]), ...))
    if kind == "enum":
        return type(literal_eval(next(iter(shape.parts))))
    if kind == "datetime":
        return Annotated[datetime, msgspec.Meta(tz="tz=False" not in shape.kind)]
    return _TYPES_BY_KIND[kind]


def _encoder_for(info: Any, outer_types: tuple[object, ...]) -> _Encoder:
    """Return the function that encodes keys of a type. Raises ``TypeError`` if the type cannot be a key.

    Args:
        info: The type, as ``msgspec.inspect`` describes it.
        outer_types: The types that enclose it.
    """
    is_recursive = any(info is outer for outer in outer_types)
    if is_recursive:
        raise TypeError(_UNSUPPORTED_KEY_MESSAGE)
    outer_types = (*outer_types, info)
    if isinstance(info, types.Metadata):  # this only wraps a type with documentation
        return _encoder_for(info.type, outer_types)
    if isinstance(info, types.EnumType):
        return _enum_encoder(info.cls)
    if isinstance(info, types.LiteralType):
        return _encoder_of_values(info.values)
    if isinstance(info, types.VarTupleType):  # ``tuple[X, ...]``
        return _tuple_encoder(repeat(_encoder_for(info.item_type, outer_types)), length=None)
    if isinstance(info, types.TupleType):
        encoders = [_encoder_for(item_type, outer_types) for item_type in info.item_types]
        return _tuple_encoder(encoders, len(encoders))
    if isinstance(info, types.NamedTupleType):
        encoders = [_encoder_for(field.type, outer_types) for field in info.fields]
        return _tuple_encoder(encoders, len(encoders))
    if isinstance(info, types.DateTimeType):
        return _encode_naive_datetime if info.tz is False else _encode_aware_datetime
    if type(info) not in _ENCODERS_BY_TYPE:
        raise TypeError(_UNSUPPORTED_KEY_MESSAGE)
    return _ENCODERS_BY_TYPE[type(info)]


def _encoder_of_values(values: Any) -> _Encoder:
    """Return the encoder for the values of an enum or a ``Literal``."""
    if all(type(value) is int for value in values):
        return _encode_int
    if all(type(value) is str for value in values):
        return _encode_str
    raise TypeError("the values of an enum in the key of a Table must all be int or all be str")


def _enum_encoder(enum_class: Any) -> _Encoder:
    """Return a function that encodes a member of an enum as its value."""
    encode_value = _encoder_of_values([member.value for member in enum_class])

    def encode(key: Any) -> bytes:
        if issubclass(enum_class, int | str):
            # A member of an IntEnum or a StrEnum equals its value. So accept that value too, as a dict would.
            member = enum_class(key)
        else:
            member = _require_type(key, enum_class)
        return encode_value(member.value)

    return encode


def _tuple_encoder(encoders: Iterable[_Encoder], length: int | None) -> _Encoder:
    """Return a function that encodes a tuple as "(", its encoded parts, and a zero byte.

    Args:
        encoders: The encoder for each position. If ``length`` is None, this repeats one encoder endlessly.
        length: The declared number of parts; None: any number is allowed.
    """

    def encode(key: Any) -> bytes:
        if type(key) is not tuple:  # saves a call in the common case
            _require_type(key, tuple)
        if length is not None and len(key) > length:
            raise TypeError(f"expected {length} parts, got {len(key)}")
        # A tuple with fewer parts is allowed, because it can be the bound of a range.
        return b"(%b\0" % b"".join(map(call, encoders, key))

    return encode


def _require_type(key: Any, kind: type) -> Any:
    """Return ``key``. Raises ``TypeError`` unless it is a ``kind``."""
    if not isinstance(key, kind):
        raise TypeError(f"expected {kind.__name__}, got {type(key).__name__}")
    return key


def _encode_bool(key: Any) -> bytes:
    """Encode a bool. As in a dict, 0 and 1 are the same keys as False and True."""
    if key not in (False, True):
        raise TypeError(f"expected bool, got {type(key).__name__}")
    return b"?\1" if key else b"?\0"


def _encode_int(key: Any) -> bytes:
    """Encode a signed or unsigned 64-bit integer with an offset, so that negative numbers sort first.

    As in a dict, 1.0 and NumPy's integer 1 are the same key as 1.
    """
    if type(key) is int:
        number: int = key
    elif isinstance(key, float) and key.is_integer():
        number = int(key)
    else:
        number = index(key)  # raises ``TypeError`` for anything that is not an integer
    if not _INT_MIN <= number <= _INT_MAX:
        raise ValueError("an integer must fit in 64 bits")
    return b"i" + (number + _INT_OFFSET).to_bytes(_INT_BYTES)


def _encode_float(key: Any) -> bytes:
    """Encode a float so that its bytes sort as the numbers do."""
    if isinstance(key, float):
        number = float(key)
    else:
        number = float(index(key))  # accepts any integer, and raises ``TypeError`` for anything else
    number += 0.0  # turns -0.0 into 0.0
    if number != key:  # NaN, or an integer that a float cannot hold
        raise ValueError("it is not equal to any float")
    bits = int.from_bytes(_FLOAT_FORMAT.pack(number))
    if bits & _SIGN_BIT:
        bits ^= _ALL_BITS  # a negative number with a larger magnitude sorts lower
    else:
        bits ^= _SIGN_BIT  # a positive number sorts above all negative ones
    return b"f" + bits.to_bytes(8)


def _encode_str(key: Any) -> bytes:
    """Encode a string as the type marker "s", its UTF-8 with zeros escaped, and a terminating zero."""
    if type(key) is not str:  # saves a call in the common case; a subclass of str is accepted too
        _require_type(key, str)
    utf8 = str.encode(key)  # a subclass may override ``encode``
    return b"s%b\0" % utf8.replace(b"\0", _ESCAPED_ZERO)


def _encode_bytes(key: Any) -> bytes:
    _require_type(key, bytes)
    return b"b%b\0" % key.replace(b"\0", _ESCAPED_ZERO)


def _encode_uuid(key: Any) -> bytes:
    _require_type(key, UUID)
    return b"u%b" % key.bytes


def _encode_date(key: Any) -> bytes:
    if isinstance(key, datetime):
        raise TypeError("expected date, got datetime")
    _require_type(key, date)
    return b"d%b" % key.toordinal().to_bytes(4)


def _encode_aware_datetime(key: Any) -> bytes:
    _require_type(key, datetime)
    if key.utcoffset() is None:
        raise TypeError(
            "it has no time zone: add one, or declare naive keys as "
            "Annotated[datetime, msgspec.Meta(tz=False)]"
        )
    return b"t" + _encode_microseconds(key.astimezone(UTC))


def _encode_naive_datetime(key: Any) -> bytes:
    _require_type(key, datetime)
    if key.utcoffset() is not None:
        raise TypeError("it has a time zone, but the keys are declared as naive")
    return b"n" + _encode_microseconds(key)


def _encode_microseconds(key: datetime) -> bytes:
    """Return the microseconds since the year 1 in 8 bytes. The time zone is ignored."""
    elapsed = key.replace(tzinfo=None) - datetime.min
    return (elapsed // _MICROSECOND).to_bytes(8)


_ENCODERS_BY_TYPE: Final[dict[type, _Encoder]] = {
    types.BoolType: _encode_bool,
    types.IntType: _encode_int,
    types.FloatType: _encode_float,
    types.StrType: _encode_str,
    types.BytesType: _encode_bytes,
    types.UUIDType: _encode_uuid,
    types.DateType: _encode_date,
}


def _decode_part(data: bytes, offset: int) -> tuple[Any, int]:
    """Decode the part of a key that starts at ``offset``. Return it, and the offset after it.

    The first byte is a tag that tells the type: "s" for str, "b" for bytes, "(" for a tuple, and so on.
    """
    tag = data[offset : offset + 1]
    start = offset + 1
    if tag == b"i":  # the most common type
        end = start + _INT_BYTES
        return int.from_bytes(data[start:end]) - _INT_OFFSET, end
    if tag in (b"s", b"b"):
        # A str or a bytes ends at the first zero byte that is not escaped.
        end = data.index(0, start)
        while data[end : end + 2] == _ESCAPED_ZERO:
            end = data.index(0, end + 2)
        raw = data[start:end].replace(_ESCAPED_ZERO, b"\0")
        value = raw.decode() if tag == b"s" else raw
        return value, end + 1
    # The parts of a tuple follow each other up to a zero byte, which no tag equals.
    if tag == b"(":
        parts = []
        while data[start] != 0:
            part, start = _decode_part(data, start)
            parts.append(part)
        return tuple(parts), start + 1
    # All other types have a fixed size.
    end = start + _BYTES_AFTER_TAG[tag]
    number = int.from_bytes(data[start:end])
    return _DECODERS_BY_TAG[tag](number), end


def _float_from_bits(bits: int) -> float:
    """Return the float that ``_encode_float`` has encoded as the 64-bit integer ``bits``."""
    is_positive = bits & _SIGN_BIT  # the encoding has inverted the sign bit
    if is_positive:
        bits ^= _SIGN_BIT
    else:
        bits ^= _ALL_BITS
    number: float = _FLOAT_FORMAT.unpack(bits.to_bytes(8))[0]
    return number


#: For each tag of ``_BYTES_AFTER_TAG``: converts the bytes after the tag, read as an integer, to the key.
_DECODERS_BY_TAG: Final[dict[bytes, Callable[[int], Any]]] = {
    b"?": bool,
    b"f": _float_from_bits,
    b"u": lambda number: UUID(int=number),
    b"d": date.fromordinal,
    b"n": lambda microseconds: datetime.min + microseconds * _MICROSECOND,
    b"t": lambda microseconds: (datetime.min + microseconds * _MICROSECOND).replace(tzinfo=UTC),
}
