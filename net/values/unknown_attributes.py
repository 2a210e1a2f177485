"""Find the attributes that plain data has and the receiver's class lacks, or the reverse."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import msgspec

from .call_types import SETS
from .codec import to_json
from .names import ANY, is_integer
from .shape import UNION, EnclosingRecords, Shape, as_plain, resolve_shape
from .unset_fields import UNSET_KEY


class Typed(NamedTuple):
    """The shape that one side has for a value, and the records around it."""

    shape: Shape
    enclosing: EnclosingRecords = ()

    def resolve(self, data: Any) -> Typed:
        """Follow a recursive reference, or choose the alternative of a union that ``data`` has."""
        return Typed(*resolve_shape(self.shape, data, self.enclosing))

    def part(self, key: Any) -> Typed | None:
        """Return the type at a key or an index of the value; None if a record has no such attribute."""
        shape = self.shape
        if not shape.is_record:
            part = shape.parts.get("item") or shape.parts.get("value") or shape.parts.get(str(key), ANY)
            return Typed(part, self.enclosing)
        if key == UNSET_KEY or (shape.tag and key == (0 if shape.is_array else shape.tag[0])):
            return Typed(ANY)
        attribute = shape.parts.get(self.part_key(key))
        return None if attribute is None else Typed(attribute, (*self.enclosing, shape))

    def name(self, key: Any) -> str:
        """Return the name of the attribute at a key or an index of a record, or else that key."""
        return self.shape.part_name(self.part_key(key)) or str(key)

    def part_key(self, key: Any) -> str:
        """Return the key of ``Shape.parts`` for a key or an index of a record; "" if it is past the end."""
        if not self.shape.is_array or not isinstance(key, int):
            return str(key)
        position = key - 1 if self.shape.tag else key
        keys = list(self.shape.parts)
        return keys[position] if 0 <= position < len(keys) else ""


class Unknown(NamedTuple):
    """An attribute that the receiver lacks, or a member of a flag."""

    path: str  # as in "flag.only_users"
    record: Any  # the dict or the list that has it
    key: Any
    sender: Typed | None  # None: the sender has not described it, or it is a member of a flag

    def has_default(self, read_default: Callable[[bytes], Any]) -> bool:
        """Return whether it has the sender's default. ``read_default`` decodes ``Shape.default``."""
        if self.sender is None or self.sender.shape.default is None:
            return False
        default = read_default(self.sender.shape.default)
        return _is_equal(self.sender, self.record[self.key], default, read_default)


def default_as_json(default: bytes) -> Any:
    """Return ``Shape.default`` as it arrives in JSON arguments."""
    return msgspec.json.decode(to_json(as_plain(default)))


def unknown_attributes(path: str, data: Any, sender: Typed, receiver: Typed) -> Iterator[Unknown]:
    """Yield the attributes at every level of plain ``data`` that ``receiver`` lacks, in order."""
    if not isinstance(data, dict | list):
        return
    receiver = receiver.resolve(data)
    shape = receiver.shape
    if shape.is_record:
        if shape.is_array != isinstance(data, list):
            return  # decoding reports the wrong type
    elif not shape.parts:
        return
    sender = sender.resolve(data)
    for key in data if isinstance(data, dict) else range(len(data)):
        received = receiver.part(key)
        if member := _unknown_flag_member_in_key(key, sender.shape, shape):
            yield Unknown(f"{path}.{member}", data, key, None)
            continue
        if received is None:
            yield Unknown(f"{path}.{sender.name(key)}", data, key, sender.part(key))
        elif isinstance(data[key], dict | list):
            inner_path = f"{path}.{receiver.name(key)}" if shape.is_record else path
            yield from unknown_attributes(inner_path, data[key], sender.part(key) or Typed(ANY), received)
        elif received.shape.kind in ("enum", UNION) and type(data[key]) is int:
            if member := _unknown_flag_member(data[key], sender.part(key) or Typed(ANY), received):
                yield Unknown(f"{path}.{receiver.name(key)}.{member}", data, key, None)


def _unknown_flag_member(bits: int, sender: Typed, receiver: Typed) -> str:
    """Return a member in ``bits`` that only the sender has, which an ``IntFlag`` would accept; or ""."""
    flag = receiver.resolve(bits).shape
    if not flag.flag_bits:
        return ""
    for value in flag.members.values():
        bits &= ~int(value)
    members = sender.resolve(bits).shape.members
    return next((name for name, value in members.items() if is_integer(value) and bits & int(value)), "")


def _unknown_flag_member_in_key(key: Any, sent: Shape, read: Shape) -> str:
    """Like ``_unknown_flag_member``, for a key of a dict with these shapes. In JSON, that is a string."""
    if read.is_record or "key" not in read.parts or not is_integer(str(key)):
        return ""
    return _unknown_flag_member(int(key), Typed(sent.parts.get("key", ANY)), Typed(read.parts["key"]))


def remove_attributes(unknown: Sequence[Unknown]) -> None:
    """Remove the result of ``unknown_attributes`` from its data."""
    for attribute in reversed(unknown):  # so that the indexes of an array stay valid
        del attribute.record[attribute.key]


def without_unknown_attributes(data: Any, receiver: Shape) -> Any:
    """Remove the attributes that ``receiver`` lacks from plain ``data``, and return it.

    Most decoders ignore them, but not that of a ``NamedTuple``, or of a class that forbids them.
    """
    remove_attributes(list(unknown_attributes("", data, Typed(ANY), Typed(receiver))))
    return data


def absent_attributes(data: Any, receiver: Typed) -> Iterator[tuple[Any, Shape, str]]:
    """Yield each record in plain ``data`` that omits an attribute with a default, its shape, and that key."""
    if not isinstance(data, dict | list):
        return
    receiver = receiver.resolve(data)
    items = data if isinstance(data, dict) else dict(enumerate(data))
    if receiver.shape.is_record:
        present = set(map(receiver.part_key, items))
        for key, part in receiver.shape.parts.items():
            if key not in present and part.default is not None:
                yield data, receiver.shape, key
    for place, item in items.items():
        if isinstance(item, dict | list):
            yield from absent_attributes(item, receiver.part(place) or Typed(ANY))


def add_absent_attributes(data: Any, receiver: Shape) -> None:
    """Give the records in plain JSON ``data`` the default of each attribute that they omit."""
    for record, shape, key in list(absent_attributes(data, Typed(receiver))):
        default = default_as_json(shape.parts[key].default or b"")
        if isinstance(record, list):
            record.append(default)
        else:
            record[key] = default


def _is_equal(typed: Typed, value: Any, default: Any, read_default: Callable[[bytes], Any]) -> bool:
    """Compare plain values. A set has any order, and a record may omit the attributes with their defaults."""
    if value == default:
        return True
    if type(value) is not type(default) or not isinstance(value, dict | list):
        return False
    typed = typed.resolve(value)
    if typed.shape.kind in SETS:
        return sorted(map(repr, value)) == sorted(map(repr, default))
    if isinstance(value, list):
        value = dict(enumerate(value))
        default = dict(enumerate(default))
    for key in {**value, **default}:
        part = typed.part(key)
        if part is None or key not in default or (key not in value and part.shape.default is None):
            return False
        given = value[key] if key in value else read_default(part.shape.default or b"")
        if not _is_equal(part, given, default[key], read_default):
            return False
    return True
