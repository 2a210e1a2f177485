"""Encode values of declared types. A value that would be read back as another value is rejected.

msgspec converts silently: a tuple under ``Any`` becomes a list, an instance of a subclass loses its class,
NaN becomes ``null`` in JSON. Comparing the decoded value with the original, types included, finds all of
these. An ``int`` where a ``float`` is declared is allowed, as in Python's typing rules.

A *record* is an instance of a dataclass, a Struct, an attrs class or a Pydantic model (*model* for short).
The *parts* of a value are the elements of a collection or the field values of a record.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterator, Sequence
from contextlib import suppress
from dataclasses import fields, is_dataclass
from functools import cached_property, lru_cache
from typing import Any, Final, NamedTuple, get_origin

import msgspec
from msgspec import inspect as types

from .models import has_models, is_model, model_as_dict, reader, type_info, walk

__all__ = [
    "EXACT_IN_JSON", "NESTING_MAX", "Codec", "StoredModels", "check_models", "check_round_trip", "encode",
    "field_names", "fill_defaults", "is_record_class", "to_json", "type_parts",
]  # fmt: skip

#: The types whose values are always read back from JSON unchanged.
EXACT_IN_JSON: Final = frozenset({type(None), bool, int, str})
#: Nesting levels of a stored value. Deeper ones could be written but fail to be read from a deeper stack.
NESTING_MAX: Final = 128
#: The built-in types that ``check_round_trip(convert=True)`` allows to become a declared type.
_CONVERTIBLE: Final = frozenset({list, tuple, set, frozenset, dict, str, int})
#: What msgspec raises for a value that it cannot encode or decode.
_ERRORS: Final = (TypeError, ValueError, OverflowError, RecursionError)
_SHOWN_CHARACTERS_MAX: Final = 80  # of a value in an error message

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
        """Return whether a stored value that the call has read contains a model equal to ``model``."""
        if self.index is None:
            self.index = set()
        while self.reads:
            decode, data = self.reads.pop()
            _content(decode(data), models=self.index)  # adds the models in this value to the index
        return _content(model, models=set()) in self.index


def _content(value: Any, models: set[Hashable]) -> Hashable:
    """Return a key that equal values of equal types share, and add the key of each model to ``models``."""
    parts = _parts(value)
    if parts is None:
        # Unlike the values themselves, the ``repr`` of 1, 1.0 and True differ.
        return repr(value)
    keys = [_content(part, models) for part in parts]
    kind: Any = type(value)
    content: Hashable
    # Equal sets may iterate in different orders, so their key must not depend on the order.
    if isinstance(value, set | frozenset):
        content = (kind, frozenset(keys))
    else:
        content = (kind, tuple(keys))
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
        #: Decodes a stored value without running validators.
        self.decode: Callable[[bytes], Any] = reader(msgspec.msgpack.Decoder, kind)
        #: Whether the type contains a Pydantic model.
        self.has_models = has_models(kind)
        #: Like ``decode``, but runs the validators of the models; None if the type has no model.
        self._validate = reader(msgspec.msgpack.Decoder, kind, validate=True) if self.has_models else None
        #: Whether the type has a class whose instances accept attributes that are not fields.
        self._has_open_records = any(_is_open_record(part) for part in type_parts(kind))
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
            # This raises if such an attribute would be missing or different after decoding.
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
        """Raise ``TypeError`` unless ``data`` decodes to ``value``. A primitive of its exact type passes."""
        if type(value) is not self.plain:
            try:
                decoded = self.decode(data)
            except _ERRORS as problem:
                raise TypeError(f"{self.name} does not have its declared type: {problem}") from None
            check_round_trip(value, decoded, self.name)


def _is_open_record(info: types.Type) -> bool:
    """Return whether a type is a dataclass or a Struct whose instances have a ``__dict__``."""
    if not isinstance(info, types.DataclassType | types.StructType):
        return False
    cls = get_origin(info.cls) or info.cls  # ``Box`` for ``Box[int]``
    return bool(cls.__dictoffset__)


def check_models(
    value: Any, data: bytes | str, validate: Callable[..., Any], what: str, stored: StoredModels | None
) -> None:
    """Raise ``TypeError`` unless the validators of the models in ``value`` accept it and leave it unchanged.

    Args:
        data: The encoding of ``value``.
        validate: A ``reader`` that validates.
        stored: The models that are not validated; None: all are.
        what: Names the value in messages.
    """
    if stored:
        # Try without exemptions first, because a lookup in ``stored`` decodes all stored values again.
        with suppress(Exception):  # a validator may raise anything for a value of an earlier release
            if _difference(value, validate(data), convert=False, levels=NESTING_MAX) is None:
                return
    # Validate again, this time to report the problem. Models that the call has merely read from the state are
    # exempt, because their validators may have become stricter since they were stored.
    exempt = stored if stored else None
    try:
        validated = validate(data, exempt)
    except msgspec.ValidationError as problem:
        raise TypeError(f"{what} is invalid: {problem}") from None
    difference = _difference(value, validated, convert=False, levels=NESTING_MAX)
    if difference is not None:
        before = _abbreviated(difference.original)
        after = _abbreviated(difference.decoded)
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
        difference = _difference(value, decoded, convert, NESTING_MAX)
    except RecursionError:
        raise TypeError(f"{what} is nested more than {NESTING_MAX} levels deep") from None
    if difference is None:
        return
    kind = type(difference.original)
    decoded_kind = type(difference.decoded)
    # A record that has kept its class may have lost an attribute, which has a more specific remedy.
    if kind is decoded_kind:
        lost = _lost_attribute(difference.original, difference.decoded)
        if lost:
            raise TypeError(
                f"{what} would lose the attribute {lost}: declare it as a field of {kind.__name__}"
            )
    before = f"{_abbreviated(difference.original)} ({kind.__name__})"
    after = f"{_abbreviated(difference.decoded)} ({decoded_kind.__name__})"
    raise TypeError(
        f"{what} holds {before}, which would be read back as {after}: declare its exact type, "
        "or convert it to the declared type"
    )


def _abbreviated(value: object) -> str:
    return repr(value)[:_SHOWN_CHARACTERS_MAX]


class _Difference(NamedTuple):
    """A part of a value, and the different value that it was decoded as."""

    original: Any
    decoded: Any


def _difference(value: Any, decoded: Any, convert: bool, levels: int) -> _Difference | None:
    """Return the first pair of corresponding parts that differ in type or value; None if there is none.

    Args:
        convert: See ``check_round_trip``.
        levels: How deep the value may be nested. A deeper one raises ``RecursionError``.
    """
    kind = type(value)
    if kind is not type(decoded):
        # Python's typing rules allow an int where a float is declared.
        is_widened = kind is int and type(decoded) is float and value == decoded
        is_converted = convert and kind in _CONVERTIBLE
        return None if is_widened or is_converted else _Difference(value, decoded)
    if kind in EXACT_IN_JSON:
        return None if value == decoded else _Difference(value, decoded)

    parts = _parts(value)
    decoded_parts = _parts(decoded)
    if parts is None or decoded_parts is None:  # a single value, such as a float or a datetime
        if hasattr(value, "utcoffset") and value.utcoffset() != decoded.utcoffset():
            return _Difference(value, decoded)  # the same instant in another time zone
        if value == decoded:
            return None
        # NaN is the only value that differs from itself.
        are_both_nan = value != value and decoded != decoded
        return None if are_both_nan else _Difference(value, decoded)

    # The value is a collection or a record: compare it part by part.
    if levels == 0:
        raise RecursionError
    if len(parts) != len(decoded_parts):
        return _Difference(value, decoded)
    # The built-in collections have no attributes to lose.
    if kind not in _CONVERTIBLE and _lost_attribute(value, decoded):
        return _Difference(value, decoded)
    if isinstance(value, set | frozenset):
        # Two equal sets may iterate in different orders, so look up the counterpart of each element.
        counterparts = dict(zip(decoded_parts, decoded_parts, strict=True))
        if not counterparts.keys() >= value:
            # Some element has no equal counterpart. That is expected if elements may change their type.
            return None if convert else _Difference(value, decoded)
        decoded_parts = [counterparts[element] for element in parts]
    for part, decoded_part in zip(parts, decoded_parts, strict=True):
        difference = _difference(part, decoded_part, convert, levels - 1)
        if difference is not None:
            return difference
    return None


def _other_attributes(value: Any) -> list[str]:
    """Return the attributes of a record that are neither fields nor values of a ``cached_property``."""
    attributes = getattr(value, "__dict__", None)
    if not attributes:
        return []
    declared = field_names(value)
    if declared is None or tuple(attributes) == declared:
        # Either this is not a record, or it has exactly its fields, which is the usual case.
        return []
    others = []
    for name in attributes:
        # Special attributes, such as ``__orig_class__``, belong to Python or to a library.
        if name in declared or name.startswith("__"):
            continue
        if not isinstance(getattr(type(value), name, None), cached_property):
            others.append(name)
    return others


def _has_other_attributes(value: Any) -> bool:
    """Return whether ``value`` or any record in it has ``_other_attributes``."""
    if _other_attributes(value):
        return True
    parts = _parts(value) or ()
    return any(_has_other_attributes(part) for part in parts if type(part) not in EXACT_IN_JSON)


def _lost_attribute(value: Any, decoded: Any) -> str:
    """Return the name of an attribute of a record that its decoded copy has lost; "" if there is none.

    Only fields are encoded. Any other attribute is lost unless ``__post_init__`` derives it again.
    """
    for name in _other_attributes(value):
        if name not in vars(decoded):
            return name
        original = vars(value)[name]
        derived = vars(decoded)[name]
        # An instance of a class without ``__eq__``, such as a lock, equals only itself.
        is_comparable = any("__eq__" in vars(base) for base in type(original).__mro__ if base is not object)
        if is_comparable and original != derived:
            return name
    return ""


def _parts(value: Any) -> Sequence[Any] | None:
    """Return the elements of a collection or the field values of a record; None for any other value.

    The parts of a dict are its keys, followed by its values.
    """
    if isinstance(value, list | tuple):
        return value
    if isinstance(value, dict):
        return [*value, *value.values()]
    if isinstance(value, set | frozenset):
        return list(value)
    names = field_names(value)
    if names is None:
        return None
    return [getattr(value, name, None) for name in names]


def field_names(value: object) -> tuple[str, ...] | None:
    """Return the fields of a Struct, dataclass, model or attrs instance; None for any other value."""
    kind: Any = type(value)
    if isinstance(value, msgspec.Struct):
        return value.__struct_fields__
    return _declared_names(kind)


def is_record_class(kind: Any) -> bool:
    """Return whether ``kind`` is a class, or one like ``Box[int]``, whose instances have ``field_names``."""
    kind = get_origin(kind) or kind
    is_class = isinstance(kind, type)
    if not is_class:
        return False
    return issubclass(kind, msgspec.Struct) or _declared_names(kind) is not None


@lru_cache(1024)
def _declared_names(kind: Any) -> tuple[str, ...] | None:
    """Return the field names of a Pydantic model, a dataclass or an attrs class; None for another class."""
    if is_model(kind):
        return tuple(kind.__pydantic_fields__)
    if is_dataclass(kind):
        return tuple(field.name for field in fields(kind))
    attrs_fields = getattr(kind, "__attrs_attrs__", None)
    if attrs_fields is None:
        return None
    return tuple(field.name for field in attrs_fields)


def fill_defaults(value: Any) -> None:
    """Set each attribute of the dataclasses in ``value`` that only their class has.

    msgspec leaves a plain default out of a decoded instance, and then out of its encoding. An item that was
    stored before the attribute was added would otherwise lack it in a result.
    """
    parts = _parts(value)
    if not parts:
        return
    if is_dataclass(value):
        attributes = getattr(value, "__dict__", None)  # None for a class with slots, which lacks nothing
        if attributes is not None and len(attributes) < len(parts):
            # The instance has fewer attributes than fields. ``_parts`` has found the others in the class.
            names = field_names(value) or ()
            for name, part in zip(names, parts, strict=True):
                object.__setattr__(value, name, part)  # also works on a frozen class
    for part in parts:
        if type(part) not in EXACT_IN_JSON:
            fill_defaults(part)


def type_parts(kind: Any) -> Iterator[types.Type]:
    """Yield the type and each of its component types once."""
    return walk(type_info(kind))
