"""Read values that an earlier class wrote, and keep the attributes that the active class does not have.

Each value of a field starts with a stamp, which tells which of the field's steps (``schema.Step``) it still
needs. The stamp 0 takes no bytes, so a field whose type has never changed is plain msgpack.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, TypeAlias

import msgspec

from .codec import Codec, StoredModels, encode, to_json
from .schema import Step, Stored
from .shape import TABLE, Outer, Shape, as_plain, children, resolve

__all__ = [
    "Converter",
    "Functions",
    "Origins",
    "StampedCodec",
    "convert_json",
    "needs_conversion",
    "split_stamp",
    "stamp_prefix",
]

_STAMP: Final = b"\xc1"  # msgpack never uses this byte
_STAMP_BYTES: Final = 5

#: The conversions of a class, by name.
Functions: TypeAlias = Mapping[str, Callable[[Any], Any]]
#: For each record with hidden attributes that a call has read, by ``id``: the record and its plain data.
Origins: TypeAlias = dict[int, tuple[Any, dict[str, Any]]]


def stamp_prefix(stamp: int) -> bytes:
    """Return what precedes the msgpack of a value with this stamp, which is 0 to 2**32 - 1."""
    return _STAMP + stamp.to_bytes(_STAMP_BYTES - 1) if stamp else b""


def split_stamp(data: bytes) -> tuple[int, bytes]:
    """Return the stamp of a stored value, and its msgpack."""
    return (int.from_bytes(data[1:_STAMP_BYTES]), data[_STAMP_BYTES:]) if data[:1] == _STAMP else (0, data)


class Converter:
    """Applies steps to plain data.

    Args:
        is_json: The values are stored as JSON, not as msgpack.
    """

    def __init__(self, steps: Sequence[Step], functions: Functions, *, is_json: bool = False) -> None:
        self._functions = functions
        self._encode = to_json if is_json else encode
        self._decode: Callable[[bytes], Any] = msgspec.json.decode if is_json else as_plain
        self._steps = [
            (step, sorted({version for one in step.shape.nested() for version in one.conversions}))
            for step in steps
        ]
        self._is_json = is_json

    def apply(self, stamp: int, data: Any) -> Any:
        """Return the current form of a value with this stamp. Raises ``TypeError`` if a conversion fails."""
        for step, versions in self._steps:
            if stamp < step.stamp:
                for version in versions:
                    data = self._convert(step.shape, data, version, ())
                if not self._is_json:
                    _complete(step.shape, data, ())
        return data

    def _convert(self, shape: Shape, data: Any, version: int, outer: Outer) -> Any:
        """Convert a value to ``version``, and then the values in it."""
        shape, outer = resolve(shape, data, outer)
        if name := shape.conversions.get(version):
            before = data.copy() if isinstance(data, dict) else {}  # the function may change its argument
            try:
                # The next conversion must receive the same, whether or not the result was stored in between.
                converted = self._decode(self._encode(self._functions[name](data)))
            except Exception as problem:
                text = (
                    f"the conversion {name} to version {version} raised {type(problem).__name__}: {problem}"
                )
                if self._is_json and isinstance(problem, KeyError):
                    text += f". If it was added after this was written, use old.get({problem}, DEFAULT)"
                raise TypeError(text) from problem
            if converted is None:
                raise TypeError(f"the conversion {name} to version {version} returned None")
            if loss := _lost_data(shape, before, converted, version):
                raise TypeError(f"the conversion {name} to version {version} {loss}")
            data = converted
            if shape.tag and isinstance(data, dict):
                data.setdefault(*shape.tag)
        inner = (*outer, shape) if shape.is_record else outer
        for key, part in children(shape, data):
            data[key] = self._convert(part, data[key], version, inner)
        return data


def _lost_data(shape: Shape, old: dict[str, Any], new: Any, version: int) -> str:
    """Describe how a default would replace data in the result of a conversion; "" if none would."""
    if not shape.is_record or shape.is_array or not isinstance(new, dict):
        return ""
    missing = [name for name in shape.parts if name not in new]
    for name in missing:
        if name in old and encode(old[name]) != shape.parts[name].default:
            return f"does not return the attribute {name}, whose value would be lost"
    if missing and version == max(shape.conversions):  # an earlier version may have had other attributes
        for name in _unknown_attributes(shape, new):
            if name not in old:
                return f"returns the unknown attribute {name}, but not {missing[0]}"
    return ""


def _unknown_attributes(shape: Shape, data: dict[str, Any]) -> list[str]:
    return [one for one in data if one not in shape.parts and (one,) != (shape.tag or ())[:1]]


def _complete(shape: Shape, data: Any, outer: Outer) -> None:
    """Give each record exactly the attributes of its shape, as if it had been decoded and stored again."""
    shape, outer = resolve(shape, data, outer)
    if shape.is_record:
        outer = (*outer, shape)
        if isinstance(data, dict) and not shape.is_array and data.keys() != shape.parts.keys():
            for name in _unknown_attributes(shape, data):
                # A deployment cannot check the records inside one that has a conversion.
                if not shape.conversions and (missing := shape.parts.keys() - data.keys()):
                    raise TypeError(
                        f"a nested record has the attribute {name}, but not {min(missing)}: rename or remove "
                        "it in the conversion of the enclosing class"
                    )
                del data[name]
            for name, part in shape.parts.items():
                if part.default is not None and name not in data:
                    data[name] = as_plain(part.default)
        elif isinstance(data, list) and shape.is_array:
            for part in list(shape.parts.values())[len(data) - bool(shape.tag) :]:
                if part.default is None:
                    break
                data.append(as_plain(part.default))
    for key, part in children(shape, data):
        _complete(part, data[key], outer)


def needs_conversion(steps: Sequence[Step], part: str, version: int) -> bool:
    """Return whether ``convert_json`` has a step to apply."""
    return any(version < one.stamp and part in one.shape.parts for one in steps)


def convert_json(steps: Sequence[Step], functions: Functions, part: str, version: int, text: str) -> str:
    """Return the current form of an event or of the arguments of a timer. Raises like ``Converter.apply``.

    Args:
        part: The name of the event's class, or of the timer's command.
        version: The version of the class that wrote ``text``.
    """
    needed = [Step(one.stamp, one.shape.parts[part]) for one in steps if part in one.shape.parts]
    data = Converter(needed, functions, is_json=True).apply(version, msgspec.json.decode(text or "[]"))
    return to_json(data).decode()


class StampedCodec(Codec):
    """The codec of a field whose type has changed."""

    __slots__ = ("_base", "_converter", "_has_hidden", "_origins", "_prefix", "_shape", "_stamp")

    def __init__(self, base: Codec, stored: Stored, functions: Functions, origins: Origins) -> None:
        self.name, self.plain, self.decode = base.name, None, self._decode
        self.has_models = base.has_models
        self._base = base
        self._shape = stored.shape.parts["value"] if stored.shape.kind == TABLE else stored.shape
        self._has_hidden = any(one.is_hidden for one in self._shape.nested())
        self._stamp = stored.stamp
        self._prefix = stamp_prefix(stored.stamp)
        self._converter = Converter(stored.steps, functions)
        self._origins = origins

    def is_current(self, data: bytes) -> bool:
        """Return whether a stored value needs no step."""
        return data.startswith(self._prefix)

    def _plain(self, data: bytes) -> Any:
        stamp, body = split_stamp(data)
        return self._converter.apply(stamp, as_plain(body))

    def _decode(self, data: bytes) -> Any:
        if not self._has_hidden:
            if data.startswith(self._prefix):
                return self._base.decode(data[len(self._prefix) :])
            return self._base.decode(encode(self._plain(data)))
        complete = self._plain(data)
        visible = as_plain(encode(complete))
        _strip(self._shape, visible, ())
        value = self._base.decode(encode(visible))
        self._remember(self._shape, complete, value, ())
        return value

    def encode(self, value: Any, previous: bytes | None = None) -> bytes:
        """Encode a value with its hidden attributes. ``previous`` is the stored value that it replaces."""
        data = self._base.encode(value)
        if self._has_hidden:
            visible = as_plain(data)
            try:
                replaced = None if previous is None else self._plain(previous)
            except TypeError:  # overwriting is the way to repair a value that cannot be converted
                replaced = None
            self._restore(self._shape, visible, value, replaced, ())
            data = encode(visible)
        return self._prefix + data

    def check(self, value: Any, data: bytes, stored: StoredModels | None = None) -> bytes:
        """See ``Codec.check``."""
        visible = self._base.encode(value) if self._has_hidden else data[len(self._prefix) :]
        self._base.check(value, visible, stored)
        return data

    def _remember(self, shape: Shape, data: Any, value: Any, outer: Outer) -> None:
        shape, outer = resolve(shape, data, outer)
        if shape.is_record:
            outer = (*outer, shape)
            self._origins[id(value)] = value, data
        for key, part, child in _pairs(shape, data, value):
            self._remember(part, data[key], child, outer)

    def _restore(self, shape: Shape, data: Any, value: Any, replaced: Any, outer: Outer) -> None:
        """Add the hidden attributes: a record's own if it was read, or else those of the one it replaces."""
        shape, outer = resolve(shape, data, outer)
        if type(replaced) is not type(data):
            replaced = None
        if shape.is_record:
            outer = (*outer, shape)
            _, replaced = self._origins.get(id(value), (None, replaced))
            for name, part in shape.parts.items() if isinstance(data, dict) else ():
                if part.is_hidden and replaced and name in replaced:
                    data[name] = replaced[name]
                elif part.is_hidden and part.default is not None:
                    data[name] = as_plain(part.default)
        pairs = _pairs(shape, data, value)
        if isinstance(replaced, list):
            # An index identifies an element only if none was added, removed or moved.
            is_aligned = len(replaced) == len(data) and all(
                self._origins.get(id(child), (None, replaced[key]))[1] == replaced[key]
                for key, _, child in pairs
            )
            replaced = dict(enumerate(replaced)) if is_aligned else None
        for key, part, child in pairs:
            self._restore(part, data[key], child, replaced.get(key) if replaced else None, outer)


def _pairs(shape: Shape, data: Any, value: Any) -> list[tuple[Any, Shape, Any]]:
    """Return the visible ``children`` of plain data, each with the corresponding part of a typed value."""
    found = [(key, part) for key, part in children(shape, data) if not part.is_hidden]
    if not found or isinstance(value, set | frozenset):
        return []
    if shape.is_record and not isinstance(value, dict | list | tuple):
        names = {
            id(part): name.partition(":")[2] if shape.is_array else name for name, part in shape.parts.items()
        }
        return [(key, part, getattr(value, part.attribute or names[id(part)], None)) for key, part in found]
    if shape.is_record and isinstance(value, dict):
        return [(key, part, value.get(key)) for key, part in found]
    # The keys of a dict differ between the two, for example if they are dates, but their order does not.
    elements = dict(zip(data, value.values(), strict=False)) if isinstance(value, dict) else value
    return [(key, part, elements[key]) for key, part in found]


def _strip(shape: Shape, data: Any, outer: Outer) -> None:
    """Remove the hidden attributes, because a class may forbid unknown ones."""
    shape, outer = resolve(shape, data, outer)
    if shape.is_record:
        outer = (*outer, shape)
        for name, part in shape.parts.items():
            if part.is_hidden:
                data.pop(name, None)
    for key, part in children(shape, data):
        _strip(part, data[key], outer)
