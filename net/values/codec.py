"""Encode values of declared types. A value that would be read back as another value is rejected.

``round_trip`` compares a value with its decoded copy. This module adds the checks of times and of models.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable
from copy import copy
from datetime import datetime, time, timezone, tzinfo
from enum import Enum
from functools import partial
from typing import Any, Final

import msgspec

from .constraints import has_only_constraints
from .models import create_decoder, model_with_mark
from .parts import FROZEN_DICT, PRIMITIVES, fill_defaults, parts_of
from .records import RecordKind, is_model, record_of
from .round_trip import NESTING_MAX, abbreviated, check_round_trip, first_difference
from .type_rules import has_models, has_times, has_untyped_part, records_in

#: What msgspec raises for a value that it cannot encode or decode.
_MSGSPEC_ERRORS: Final = (TypeError, ValueError, OverflowError, RecursionError)

encode: Final = msgspec.msgpack.Encoder(enc_hook=model_with_mark).encode
to_json: Final = msgspec.json.Encoder(enc_hook=model_with_mark).encode


class StoredModels(msgspec.Struct):
    """The Pydantic models in the stored values that one call has read.

    A model that equals one of them is not validated again when the call returns it, emits it, or writes it
    back next to a changed value. Its validators may have become stricter, or may depend on the time.

    Recording a read is cheap. The values are decoded a second time only after a validator has objected.
    """

    undecoded_reads: list[tuple[Callable[[Any], Any], bytes | str]] = []  # decoders with their data
    model_keys: set[Hashable] | None = None  # from ``_equality_key``; None until the first lookup

    def record_read(self, decode: Callable[[Any], Any], data: bytes | str) -> None:
        """Record that the call has read the value ``decode(data)``."""
        self.undecoded_reads.append((decode, data))

    def __bool__(self) -> bool:
        """Return whether any read was recorded. If not, no model is exempt from validation."""
        return bool(self.undecoded_reads or self.model_keys)

    def __contains__(self, model: object) -> bool:
        """Return whether a stored value that the call has read contains a model equal to ``model``."""
        if self.model_keys is None:
            self.model_keys = set()
        while self.undecoded_reads:
            decode, data = self.undecoded_reads.pop()
            self.model_keys |= _keys_of_models_in(decode(data))
        return _equality_key(model) in self.model_keys


def _keys_of_models_in(value: Any) -> set[Hashable]:
    """Return the ``_equality_key`` of each Pydantic model that occurs in ``value``, at any level."""
    model_keys: set[Hashable] = set()
    _equality_key(value, model_keys)  # fills ``model_keys``
    return model_keys


def _equality_key(value: Any, model_keys: set[Hashable] | None = None) -> Hashable:
    """Return a hashable key that two values share if they are equal and have the same types at every level.

    Args:
        model_keys: If given, this set receives the key of each Pydantic model that occurs in ``value``.
    """
    parts = parts_of(value)
    if parts is None:
        return repr(value)  # unlike the values themselves, the ``repr`` of 1, 1.0 and True differ
    part_keys = [_equality_key(part, model_keys) for part in parts]
    value_class: Any = type(value)
    key: Hashable
    if isinstance(value, set | frozenset):
        key = (value_class, frozenset(part_keys))  # equal sets may iterate in different orders
    else:
        key = (value_class, tuple(part_keys))
    if model_keys is not None and is_model(value_class):
        model_keys.add(key)
    return key


class Codec:
    """Encodes and decodes the values of one type. Raises ``TypeError`` for an unsupported type.

    Args:
        name: Names the values in error messages.
    """

    __slots__ = (
        "_decode_with_validators",
        "_has_only_constraints",
        "_has_untyped_part",
        "_may_have_extra_attributes",
        "_may_have_times",
        "annotation",
        "decode",
        "has_models",
        "name",
        "primitive_type",
    )

    def __init__(self, annotation: Any, name: str) -> None:
        """Build the decoders for a type, and determine which checks its values need."""
        self.name = name
        self.annotation = annotation
        #: Decodes a stored value without running validators.
        self.decode: Callable[[bytes], Any] = create_decoder(msgspec.msgpack.Decoder, annotation)
        #: Whether the type contains a Pydantic model.
        self.has_models = has_models(annotation)
        #: Like ``decode``, but runs the validators of the models; None if the type has no model.
        self._decode_with_validators = (
            create_decoder(msgspec.msgpack.Decoder, annotation, validate=True) if self.has_models else None
        )
        self._has_only_constraints = has_only_constraints(annotation)
        #: Whether the type has a class whose instances accept attributes that are not fields.
        self._may_have_extra_attributes = any(record.has_instance_dict for record in records_in(annotation))
        self._has_untyped_part = has_untyped_part(annotation)
        self._may_have_times = self._has_untyped_part or has_times(annotation)
        #: The type itself if it is a primitive that needs no check; otherwise None.
        self.primitive_type = annotation if annotation in (int, str, bytes, bool, float) else None

    def with_decoder(self, decode: Callable[[bytes], Any]) -> Codec:
        """Return a copy that reads and checks values with another function."""
        codec = copy(self)
        codec.decode = decode
        return codec

    def encode(self, value: Any, previous: bytes | None = None) -> bytes:
        """Encode a value. Raises ``TypeError`` if it has no encoding.

        This does not verify that the value would be read back equal. Callers use the slower ``check`` for
        that, but only if the encoding differs from the stored one.

        Args:
            previous: The stored value that it replaces. Only ``conversion.StampedCodec`` uses this.
        """
        try:
            has_unencoded_attributes = self._may_have_extra_attributes and fill_defaults(value)
            data = encode(value)
        except _MSGSPEC_ERRORS as problem:
            raise TypeError(f"{self.name} cannot be stored: {problem}") from None
        if self._may_have_times:  # a time zone need not change the encoding, so ``check`` may never run
            data = preserve_offsets(value, data, self.name)
        if has_unencoded_attributes:
            # ``order.typo = 1`` does not change the encoding, so the caller would skip ``check``, and the
            # attribute would be lost without an error.
            self._check_round_trip(value, data)
        return data

    def check(
        self,
        value: Any,
        data: bytes,
        stored_models: StoredModels | None = None,
        previous: bytes | None = None,
    ) -> None:
        """Raise ``TypeError`` unless ``data``, the encoding of ``value``, decodes to ``value``.

        The validators of the Pydantic models in the value must also accept it, and it must have no
        ``datetime`` under ``Any``.

        Args:
            stored_models: The models that the call has read from the state, which are exempt from validation.
            previous: The stored value that it replaces; None if there is none.
        """
        if self.has_untyped_datetime(value):
            # Data of an earlier build can have such a value in UTC. Its row must remain writable.
            is_from_earlier_build = previous is not None and self.has_untyped_datetime(self.decode(previous))
            if not is_from_earlier_build:
                raise TypeError(
                    f"{self.name} holds a datetime where no datetime is declared, so its offset could be "
                    "lost: declare its exact type, or store value.isoformat()"
                )
        self.check_encoding(value, data, stored_models)

    def has_untyped_datetime(self, value: Any) -> bool:
        """Return whether an encodable value has a ``datetime`` in a place whose type is ``Any``.

        Such a place preserves a ``datetime`` only if its offset is zero, as that of London is in winter. So
        this asks what would happen in summer: whether the text of each ``datetime`` is read back as one.
        """
        if not self._has_untyped_part:
            return False
        count = _count_datetimes(value)
        if count == 0:
            return False
        try:
            return _count_datetimes(self.decode(encode(_with_datetimes(datetime.isoformat, value)))) < count
        except _MSGSPEC_ERRORS:
            return False  # the value has another type altogether, which ``check_encoding`` reports

    def check_encoding(self, value: Any, data: bytes, stored_models: StoredModels | None) -> None:
        """Check the round trip and run the validators, as ``check`` describes."""
        validate = self._decode_with_validators
        if validate and self._has_only_constraints and _is_valid_without_exemptions(value, data, validate):
            return  # the validated copy has also shown that the value is read back unchanged
        self._check_round_trip(value, data)
        if validate is not None:
            check_models(value, data, validate, self.name, stored_models)

    def _check_round_trip(self, value: Any, data: bytes) -> None:
        """Raise ``TypeError`` unless ``data``, the encoding of ``value``, decodes to ``value`` again.

        The check is skipped if the declared type is a primitive such as ``int`` and the value has exactly
        that type, because msgpack preserves such a value.
        """
        if type(value) is not self.primitive_type:
            try:
                decoded = self.decode(data)
            except _MSGSPEC_ERRORS as problem:
                raise TypeError(f"{self.name} does not have its declared type: {problem}") from None
            check_round_trip(value, decoded, self.name)


def preserve_offsets(value: Any, data: bytes, what: str, encode: Callable[[Any], bytes] = encode) -> bytes:
    """Return the msgpack to store for ``value``, given ``data = encode(value)``. Raises as ``check_times``.

    A msgpack timestamp is read back in UTC. So a ``datetime`` with another offset is stored as RFC 3339 text,
    which msgspec decodes too. Rejecting it would depend on the date: London sends +00:00 only in winter.
    """
    has_offsets = check_times(value, what)
    return encode(_with_datetimes(_as_text_unless_utc, value)) if has_offsets else data


def _as_text_unless_utc(when: datetime) -> datetime | str:
    return when.isoformat() if when.utcoffset() else when


def _with_datetimes(convert: Callable[[datetime], Any], value: Any) -> Any:
    """Return a copy that has the same encoding, except that ``convert`` has replaced each ``datetime``."""
    if isinstance(value, Enum):  # it may derive from a tuple or a dataclass
        return value
    if isinstance(value, datetime):
        return convert(value)
    convert_part = partial(_with_datetimes, convert)
    if isinstance(value, list | tuple | set | frozenset):
        return tuple(map(convert_part, value))  # unlike a list, this can be a key
    if isinstance(value, (dict, FROZEN_DICT)):
        return {convert_part(key): convert_part(item) for key, item in value.items()}
    return map_fields(convert_part, value)


def map_fields(function: Callable[[Any], Any], value: Any) -> Any:
    """Return a copy of a record, even a frozen one, with ``function`` applied to each field.

    Return any other value unchanged.
    """
    record = record_of(type(value))
    if record is None or not record.is_object:
        return value
    changed = copy(value)
    set_field = msgspec.structs.force_setattr if record.kind is RecordKind.STRUCT else object.__setattr__
    for name in record.names:
        if hasattr(value, name):  # a field with ``init=False`` may never have been assigned
            set_field(changed, name, function(getattr(value, name)))
    return changed


def check_times(value: Any, what: str) -> bool:
    """Raise ``TypeError`` if encoding would lose the zone of a ``datetime`` or a ``time`` in ``value``.

    This looks only at ``tzinfo``. A comparison with the decoded value would depend on the date: London has
    the offset of UTC in winter, and a time in a repeated hour equals none in another zone (PEP 495).

    Args:
        value: It must have been encoded, which shows that it has no cycle.
        what: Names the value in the message.

    Returns:
        Whether it holds a ``datetime`` whose offset is not zero.
    """
    has_offsets = False
    for part in _times_in(value):
        if part.tzinfo is None:
            continue
        is_datetime = isinstance(part, datetime)
        if not _is_fixed_offset(part.tzinfo):
            remedy = "astimezone(datetime.UTC)" if is_datetime else "replace(tzinfo=None)"
            raise TypeError(
                f"{what} holds {part}, which would be read back without its time zone {part.tzinfo}: "
                f"write value.{remedy}, and keep the name of the zone in a str if you need it"
            )
        if is_datetime and part.utcoffset():
            has_offsets = True
    return has_offsets


def _times_in(value: Any) -> list[datetime | time]:
    """Return each ``datetime`` and ``time`` in a value that has no cycle."""
    times = []
    pending = [value]
    while pending:
        part = pending.pop()
        if type(part) in PRIMITIVES:
            continue
        if isinstance(part, datetime | time):
            times.append(part)
        else:
            pending.extend(parts_of(part) or ())
    return times


def _count_datetimes(value: Any) -> int:
    return sum(isinstance(part, datetime) for part in _times_in(value))


def _is_fixed_offset(zone: tzinfo) -> bool:
    offset = zone.utcoffset(None)
    if offset is None:
        return False
    # ``astimezone()`` returns the local zone as a named offset, such as GMT in winter and BST in summer.
    is_local_zone = isinstance(zone, timezone) and zone.tzname(None) != timezone(offset).tzname(None)
    return not is_local_zone


def check_models(
    value: Any,
    encoded: bytes | str,
    decode_and_validate: Callable[..., Any],
    what: str,
    stored_models: StoredModels | None,
) -> None:
    """Raise ``TypeError`` unless the validators of the models in ``value`` accept it and leave it unchanged.

    Args:
        encoded: The encoding of ``value``.
        decode_and_validate: Decodes its first argument. It validates all models except those in its optional
            second argument.
        what: Names the value in messages.
        stored_models: The models that the call has read from the state. They are exempt, because their
            validators may have become stricter since they were stored.
    """
    exempt_models = None
    if stored_models:
        # Looking up an exempt model is slow, and most values are valid anyway.
        if _is_valid_without_exemptions(value, encoded, decode_and_validate):
            return
        exempt_models = stored_models
    try:
        validated = decode_and_validate(encoded, exempt_models)
    except msgspec.ValidationError as problem:
        raise TypeError(f"{what} is invalid: {problem}") from None
    difference = first_difference(value, validated, may_change_type=False, levels_left=NESTING_MAX)
    if difference is not None:
        before = abbreviated(difference.original)
        after = abbreviated(difference.decoded)
        raise TypeError(
            f"{what} holds {before}, which a validator changes to {after}: assign the validated value. "
            "A validator must return its own result unchanged"
        )


def _is_valid_without_exemptions(
    value: Any, encoded: bytes | str, decode_and_validate: Callable[..., Any]
) -> bool:
    """Return whether all validators accept ``value``, whose encoding is ``encoded``, and leave it unchanged.

    This also validates the models in ``value`` that the call has read from the state. Those are normally
    exempt, because an earlier release with other validators may have stored them.
    """
    try:
        validated = decode_and_validate(encoded)
        return first_difference(value, validated, may_change_type=False, levels_left=NESTING_MAX) is None
    except Exception:  # a validator may raise anything for a value of an earlier release
        return False
