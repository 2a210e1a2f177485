"""Encode values of declared types. A value that would be read back as another value is rejected.

msgspec converts silently: a tuple under ``Any`` becomes a list, an instance of a subclass loses its class,
NaN becomes ``null`` in JSON. Comparing the decoded value with the original, types included, finds all of
these. An ``int`` where a ``float`` is declared is allowed, as in Python's typing rules.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterator, Sequence
from contextlib import suppress
from dataclasses import fields, is_dataclass
from functools import cached_property, lru_cache
from typing import Any, Final, get_origin

import msgspec
from msgspec import inspect as types

from .models import has_models, is_model, model_as_dict, reader, type_info, walk

__all__ = [
    "EXACT_IN_JSON", "NESTING_MAX", "Codec", "StoredModels", "check_models", "check_round_trip", "encode",
    "field_names", "fill_defaults", "is_record_class", "to_json", "type_parts",
]  # fmt: skip

EXACT_IN_JSON: Final = frozenset({type(None), bool, int, str})
#: Nesting levels of a stored value. Deeper ones could be written but fail to be read from a deeper stack.
NESTING_MAX: Final = 128
_CONVERTIBLE: Final = frozenset({list, tuple, set, frozenset, dict, str, int})
_ERRORS: Final = (TypeError, ValueError, OverflowError, RecursionError)

encode: Final = msgspec.msgpack.Encoder(enc_hook=model_as_dict).encode
to_json: Final = msgspec.json.Encoder(enc_hook=model_as_dict).encode


class StoredModels(msgspec.Struct):
    """The Pydantic models in the stored values that one call has read.

    A model that equals one of them is not validated again when the call returns it, emits it, or writes it
    back next to a changed value. Its validators may have become stricter, or may depend on the time.

    Recording a read is cheap. The values are decoded a second time only after a validator has objected.
    """

    reads: list[tuple[Callable[[Any], Any], bytes | str]] = []  # decoders with their data, not yet indexed
    index: set[Hashable] | None = None  # the ``_content`` of each model; None: no lookup has needed it

    def add(self, decode: Callable[[Any], Any], data: bytes | str) -> None:
        """Record that the call has read the value ``decode(data)``."""
        self.reads.append((decode, data))

    def __bool__(self) -> bool:
        return bool(self.reads or self.index)

    def __contains__(self, model: object) -> bool:
        if self.index is None:
            self.index = set()
        while self.reads:
            decode, data = self.reads.pop()
            _content(decode(data), self.index)
        return _content(model, set()) in self.index


def _content(value: Any, models: set[Hashable]) -> Hashable:
    """Return a key that equal values of equal types share, and add the key of each model to ``models``."""
    parts = _parts(value)
    if parts is None:
        return repr(value)
    keys = [_content(part, models) for part in parts]
    kind: Any = type(value)
    content = (kind, frozenset(keys) if isinstance(value, set | frozenset) else tuple(keys))
    if is_model(kind):
        models.add(content)
    return content


class Codec:
    """Encodes and decodes the values of one type. Raises ``TypeError`` for an unsupported type.

    Args:
        name: Names the values in error messages.
    """

    __slots__ = ("_has_open_records", "_validate", "decode", "has_models", "name", "plain")

    def __init__(self, kind: Any, name: str) -> None:
        self.name = name
        self.decode: Callable[[bytes], Any] = reader(msgspec.msgpack.Decoder, kind)
        self.has_models = has_models(kind)
        self._validate = reader(msgspec.msgpack.Decoder, kind, validate=True) if self.has_models else None
        #: Whether the type has a class whose instances accept attributes that are not fields.
        self._has_open_records = any(
            isinstance(one, types.DataclassType | types.StructType)
            and (get_origin(one.cls) or one.cls).__dictoffset__
            for one in type_parts(kind)
        )
        #: The type itself if it is a primitive that needs no check; otherwise None.
        self.plain = kind if kind in (int, str, bytes, bool, float) else None

    def encode(self, value: Any, previous: bytes | None = None) -> bytes:
        """Encode a value without ``check``. Raises ``TypeError`` if it has no encoding.

        Args:
            previous: The stored value that it replaces, for ``conversion.StampedCodec``.
        """
        try:
            data = encode(value)
            # An attribute that is not a field leaves the encoding unchanged, so no caller would check it.
            needs_check = self._has_open_records and _has_other_attributes(value)
        except _ERRORS as problem:
            raise TypeError(f"{self.name} cannot be stored: {problem}") from None
        if needs_check:
            self._check_round_trip(value, data)
        return data

    def check(self, value: Any, data: bytes, stored: StoredModels | None = None) -> bytes:
        """Return ``data``, the encoding of ``value``. Raises ``TypeError`` unless it decodes to it.

        Args:
            stored: The models that are not validated; None: all are.
        """
        self._check_round_trip(value, data)
        if self._validate is not None:
            check_models(value, data, self._validate, self.name, stored)
        return data

    def _check_round_trip(self, value: Any, data: bytes) -> None:
        if type(value) is not self.plain:
            try:
                decoded = self.decode(data)
            except _ERRORS as problem:
                raise TypeError(f"{self.name} does not have its declared type: {problem}") from None
            check_round_trip(value, decoded, self.name)


def check_models(
    value: Any, data: bytes | str, validate: Callable[..., Any], what: str, stored: StoredModels | None
) -> None:
    """Raise ``TypeError`` unless the validators of the models in ``value`` accept it and leave it unchanged.

    Args:
        data: The encoding of ``value``.
        validate: A ``reader`` that validates.
        stored: The models that are not validated; None: all are.
    """
    if stored:
        with suppress(Exception):  # a validator may raise anything for a value of an earlier release
            if _difference(value, validate(data), False, NESTING_MAX) is None:
                return
    try:
        validated = validate(data, stored or None)
    except msgspec.ValidationError as problem:
        raise TypeError(f"{what} is invalid: {problem}") from None
    if found := _difference(value, validated, False, NESTING_MAX):
        before, after = (repr(one)[:80] for one in found)
        raise TypeError(
            f"{what} holds {before}, which a validator changes to {after}: assign the validated value. "
            "A validator must return its own result unchanged"
        )


def check_round_trip(value: Any, decoded: Any, what: str, *, convert: bool = False) -> None:
    """Raise ``TypeError`` unless ``decoded`` equals ``value`` and has the same types at every level.

    Args:
        what: Names the value in the message.
        convert: Allow a value of a built-in type to become another type, which must then be a declared one.
    """
    try:
        found = _difference(value, decoded, convert, NESTING_MAX)
    except RecursionError:
        raise TypeError(f"{what} is nested more than {NESTING_MAX} levels deep") from None
    if found is not None:
        if type(found[0]) is type(found[1]) and (lost := _lost_attribute(*found)):
            kind = type(found[0]).__name__
            raise TypeError(f"{what} would lose the attribute {lost}: declare it as a field of {kind}")
        before, after = (f"{repr(one)[:80]} ({type(one).__name__})" for one in found)
        raise TypeError(
            f"{what} holds {before}, which would be read back as {after}: declare its exact type, "
            "or convert it to the declared type"
        )


def _difference(value: Any, decoded: Any, convert: bool, levels: int) -> tuple[Any, Any] | None:
    """Return the first pair of corresponding parts that differ."""
    kind = type(value)
    if kind is not type(decoded):
        is_widened = kind is int and type(decoded) is float and value == decoded
        return None if is_widened or (convert and kind in _CONVERTIBLE) else (value, decoded)
    if kind in EXACT_IN_JSON:
        return None if value == decoded else (value, decoded)
    ours, theirs = _parts(value), _parts(decoded)
    if ours is None or theirs is None:
        if hasattr(value, "utcoffset") and value.utcoffset() != decoded.utcoffset():
            return value, decoded  # the same instant in another time zone
        return None if value == decoded or (value != value and decoded != decoded) else (value, decoded)
    if not levels:
        raise RecursionError
    if len(ours) != len(theirs) or (kind not in _CONVERTIBLE and _lost_attribute(value, decoded)):
        return value, decoded
    if isinstance(value, set | frozenset):  # pair each element with its equal
        equal = dict(zip(theirs, theirs, strict=True))
        if not all(map(equal.__contains__, ours)):
            return None if convert else (value, decoded)
        theirs = [equal[one] for one in ours]
    for one, other in zip(ours, theirs, strict=True):
        if found := _difference(one, other, convert, levels - 1):
            return found
    return None


def _other_attributes(value: Any) -> list[str]:
    """Return the attributes of a record that are neither fields nor values of a ``cached_property``."""
    attributes = getattr(value, "__dict__", None)
    names = field_names(value) if attributes else None
    if attributes is None or names is None or tuple(attributes) == names:
        return []
    others = [one for one in attributes if one not in names and not one.startswith("__")]
    return [one for one in others if not isinstance(getattr(type(value), one, None), cached_property)]


def _has_other_attributes(value: Any) -> bool:
    if _other_attributes(value):
        return True
    return any(_has_other_attributes(one) for one in _parts(value) or () if type(one) not in EXACT_IN_JSON)


def _lost_attribute(value: Any, decoded: Any) -> str:
    """Return an attribute that is not a field, unless ``__post_init__`` has derived it again; else ""."""
    for name in _other_attributes(value):
        if name not in vars(decoded):
            return name
        ours, theirs = vars(value)[name], vars(decoded)[name]
        # An instance of a class without ``__eq__``, such as a lock, equals only itself.
        if any("__eq__" in vars(one) for one in type(ours).__mro__[:-1]) and ours != theirs:
            return name
    return ""


def _parts(value: Any) -> Sequence[Any] | None:
    if isinstance(value, list | tuple):
        return value
    if isinstance(value, dict):
        return [*value, *value.values()]
    if isinstance(value, set | frozenset):
        return list(value)
    names = field_names(value)
    return None if names is None else [getattr(value, name, None) for name in names]


def field_names(value: object) -> tuple[str, ...] | None:
    """Return the fields of a Struct, dataclass, model or attrs instance; None for any other value."""
    kind: Any = type(value)
    return value.__struct_fields__ if isinstance(value, msgspec.Struct) else _declared_names(kind)


def is_record_class(kind: Any) -> bool:
    """Return whether ``kind`` is a class, or one like ``Box[int]``, whose instances have ``field_names``."""
    kind = get_origin(kind) or kind
    is_class = isinstance(kind, type)
    return is_class and (issubclass(kind, msgspec.Struct) or _declared_names(kind) is not None)


@lru_cache(1024)
def _declared_names(kind: Any) -> tuple[str, ...] | None:
    if is_model(kind):
        return tuple(kind.__pydantic_fields__)
    declared = fields(kind) if is_dataclass(kind) else getattr(kind, "__attrs_attrs__", None)
    return None if declared is None else tuple(one.name for one in declared)


def fill_defaults(value: Any) -> None:
    """Set each attribute of the dataclasses in ``value`` that only their class has.

    msgspec leaves a plain default out of a decoded instance, and then out of its encoding. An item that was
    stored before the attribute was added would otherwise lack it in a result.
    """
    parts = _parts(value) or ()
    if parts and is_dataclass(value) and len(getattr(value, "__dict__", parts)) < len(parts):
        for name, part in zip(field_names(value) or (), parts, strict=True):
            object.__setattr__(value, name, part)
    for part in parts:
        if type(part) not in EXACT_IN_JSON:
            fill_defaults(part)


def type_parts(kind: Any) -> Iterator[types.Type]:
    """Yield the type and each of its component types once."""
    return walk(type_info(kind))
