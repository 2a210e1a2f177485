"""Read values that an earlier class wrote, and keep the attributes that the active class does not have.

Each value of a field starts with a stamp, which tells which of the field's steps (``schema.Step``) it still
needs. The stamp 0 takes no bytes, so a field whose type has never changed is plain msgpack.

Terms:

- A *step* is what one deployment does to older values: it runs the user's conversions, and then adds the
  defaults of new attributes. A value needs each step whose stamp is above its own.
- *Plain data* is a value that was decoded without its type: a record (a dataclass, a Struct and so on) is a
  dict or a list, and a set or a tuple is a list.
- A *shape* is the structure of a type (``shape``). Functions that walk plain data along a shape pass on
  ``outer``, the shapes of the enclosing records. ``resolve`` needs them to follow a recursive type, and also
  picks the matching alternative of a union.
- A *hidden* attribute is stored, but the active class lacks it, as after a rollback.
- A *tag* is the extra attribute that tells the records of a union apart.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final, NamedTuple, TypeAlias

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

_STAMP_MARKER: Final = b"\xc1"  # precedes a stamp; msgpack never uses this byte
_STAMP_BYTES: Final = 4
_PREFIX_BYTES: Final = len(_STAMP_MARKER) + _STAMP_BYTES
#: The ``outer`` of a whole value, which no record encloses.
_TOP_LEVEL: Final[Outer] = ()

#: The conversions of a class, by name.
Functions: TypeAlias = Mapping[str, Callable[[Any], Any]]
#: For each record with hidden attributes that a call has read, by ``id``: the record and its plain data.
Origins: TypeAlias = dict[int, tuple[Any, dict[str, Any]]]


def stamp_prefix(stamp: int) -> bytes:
    """Return what precedes the msgpack of a value with this stamp, which is 0 to 2**32 - 1."""
    if stamp == 0:
        return b""
    return _STAMP_MARKER + stamp.to_bytes(_STAMP_BYTES)


def split_stamp(data: bytes) -> tuple[int, bytes]:
    """Return the stamp of a stored value, and its msgpack."""
    if not data.startswith(_STAMP_MARKER):
        return 0, data
    stamp = int.from_bytes(data[len(_STAMP_MARKER) : _PREFIX_BYTES])
    return stamp, data[_PREFIX_BYTES:]


class Converter:
    """Applies steps to plain data.

    Args:
        is_json: The values are stored as JSON, not as msgpack.
    """

    def __init__(self, steps: Sequence[Step], functions: Functions, *, is_json: bool = False) -> None:
        self._functions = functions
        self._encode = to_json if is_json else encode
        self._decode: Callable[[bytes], Any] = msgspec.json.decode if is_json else as_plain
        #: Each step, with the versions to which it converts in ascending order.
        self._steps = [(step, step.shape.conversion_versions()) for step in steps]
        self._is_json = is_json

    def apply(self, stamp: int, data: Any) -> Any:
        """Return the current form of a value with this stamp. Raises ``TypeError`` if a conversion fails."""
        for step, versions in self._steps:
            if stamp < step.stamp:
                for version in versions:
                    data = self._convert(step.shape, data, version, _TOP_LEVEL)
                # A stored field also gets the defaults of that deployment, so that a later change of a
                # default does not change it. The shapes of events and timers, which are JSON, have no
                # defaults.
                if not self._is_json:
                    _complete(step.shape, data, _TOP_LEVEL)
        return data

    def _convert(self, shape: Shape, data: Any, version: int, outer: Outer) -> Any:
        """Convert a value to ``version``, and then the values in it."""
        shape, outer = resolve(shape, data, outer)
        function_name = shape.conversions.get(version)
        if function_name:
            data = self._run_conversion(function_name, shape, data, version)
        if shape.is_record:
            outer = (*outer, shape)
        for key, part in children(shape, data):
            data[key] = self._convert(part, data[key], version, outer)
        return data

    def _run_conversion(self, function_name: str, shape: Shape, data: Any, version: int) -> Any:
        """Call a user's conversion on one value. Raises ``TypeError`` if it fails or would lose data."""
        what = f"the conversion {function_name} to version {version}"
        before = data.copy() if isinstance(data, dict) else {}  # the function may change its argument
        try:
            result = self._functions[function_name](data)
            # The next conversion must receive the same, whether or not the result was stored in between.
            converted = self._decode(self._encode(result))
        except Exception as problem:
            text = f"{what} raised {type(problem).__name__}: {problem}"
            # Events and timers are not given the defaults of attributes that were added later.
            if self._is_json and isinstance(problem, KeyError):
                text += f". If it was added after this was written, use old.get({problem}, DEFAULT)"
            raise TypeError(text) from problem
        if converted is None:
            raise TypeError(f"{what} returned None")
        loss = _lost_data(shape, before, converted, version)
        if loss:
            raise TypeError(f"{what} {loss}")
        # The user's function need not return the tag, but decoding the union requires it.
        if shape.tag and isinstance(converted, dict):
            tag_attribute, tag_value = shape.tag
            converted.setdefault(tag_attribute, tag_value)
        return converted


def _lost_data(shape: Shape, old: dict[str, Any], new: Any, version: int) -> str:
    """Describe how the conversion of a record from ``old`` to ``new`` loses data; "" if it does not.

    An attribute that ``new`` lacks would silently get its default. That is a loss if ``old`` had another
    value for it, or if the conversion seems to have misspelled its name.
    """
    # Only a record that is stored as a dict has names by which a loss can be detected.
    if not shape.is_record or shape.is_array or not isinstance(new, dict):
        return ""
    missing = [name for name in shape.parts if name not in new]
    for name in missing:
        if name in old and encode(old[name]) != shape.parts[name].default:
            return f"does not return the attribute {name}, whose value would be lost"
    if missing and version == max(shape.conversions):  # an earlier version may have had other attributes
        # The conversion has invented a name that the class lacks, and omitted one that it has.
        for name in _unknown_attributes(shape, new):
            if name not in old:
                return f"returns the unknown attribute {name}, but not {missing[0]}"
    return ""


def _unknown_attributes(shape: Shape, record: dict[str, Any]) -> list[str]:
    """Return the keys of a record that are neither attributes of its shape nor its tag."""
    expected = set(shape.parts)
    if shape.tag:
        tag_attribute, _ = shape.tag
        expected.add(tag_attribute)
    return [name for name in record if name not in expected]


def _complete(shape: Shape, data: Any, outer: Outer) -> None:
    """Give each record exactly the attributes of its shape, as if it had been decoded and stored again."""
    shape, outer = resolve(shape, data, outer)
    if shape.is_record:
        outer = (*outer, shape)
        if isinstance(data, dict) and not shape.is_array:
            _complete_dict_record(shape, data)
        elif isinstance(data, list) and shape.is_array:
            _complete_array_record(shape, data)
    for key, part in children(shape, data):
        _complete(part, data[key], outer)


def _complete_dict_record(shape: Shape, record: dict[str, Any]) -> None:
    """Delete the unknown attributes of a record, and add the defaults of those that it lacks."""
    if record.keys() == shape.parts.keys():
        return
    missing = shape.parts.keys() - record.keys()
    for name in _unknown_attributes(shape, record):
        if missing and not shape.conversions:
            # This looks like a rename. A deployment cannot detect it inside a record that has a conversion.
            raise TypeError(
                f"a nested record has the attribute {name}, but not {min(missing)}: rename or remove "
                "it in the conversion of the enclosing class"
            )
        del record[name]
    for name, part in shape.parts.items():
        # ``default`` is encoded, so None means that the attribute has no default.
        if part.default is not None and name not in record:
            record[name] = as_plain(part.default)


def _complete_array_record(shape: Shape, record: list[Any]) -> None:
    """Append the defaults of the trailing attributes that a record, stored as an array, lacks."""
    present = len(record)
    if shape.tag:
        present -= 1  # the first element is the tag
    missing = list(shape.parts.values())[present:]
    for part in missing:
        if part.default is None:
            # This attribute has no default. Appending the later ones would put them at the wrong positions.
            break
        record.append(as_plain(part.default))


def needs_conversion(steps: Sequence[Step], part: str, version: int) -> bool:
    """Return whether an event or a timer that ``version`` wrote needs a step. See ``convert_json``."""
    return any(version < step.stamp and part in step.shape.parts for step in steps)


def convert_json(steps: Sequence[Step], functions: Functions, part: str, version: int, text: str) -> str:
    """Return the current form of an event or of the arguments of a timer. Raises like ``Converter.apply``.

    Args:
        part: The name of the event's class, or of the timer's command.
        version: The version of the class that wrote ``text``.
    """
    steps_of_part = [Step(step.stamp, step.shape.parts[part]) for step in steps if part in step.shape.parts]
    converter = Converter(steps_of_part, functions, is_json=True)
    old = msgspec.json.decode(text or "[]")
    new = converter.apply(version, old)
    return to_json(new).decode()


class StampedCodec(Codec):
    """The codec of a field whose type has changed.

    It converts old values when it decodes them, and stamps the values that it encodes. It also carries
    hidden attributes, which the active class lacks, from a decoded value over to its next encoding.
    """

    __slots__ = ("_base", "_converter", "_has_hidden", "_origins", "_prefix", "_shape")

    def __init__(self, base: Codec, stored: Stored, functions: Functions, origins: Origins) -> None:
        """Wrap the codec of a field, so that it can read the values of earlier classes.

        Args:
            base: The codec of the type that the class declares.
            stored: The stored shape of the field, its current stamp, and the steps that old values may need.
            functions: The user's conversions, by name.
            origins: Where to remember the stored form of each record that the running call reads.
        """
        self.name = base.name
        # ``Codec.__init__`` is not called, because ``base`` does the encoding and the checks.
        self.plain = None
        self.decode = self._decode
        self.has_models = base.has_models
        self._base = base  # the codec of the declared type
        #: The shape of one row: the value of an item, or a whole ordinary field.
        self._shape = stored.shape.parts["value"] if stored.shape.kind == TABLE else stored.shape
        self._has_hidden = any(part.is_hidden for part in self._shape.nested())
        self._prefix = stamp_prefix(stored.stamp)  # starts each row that needs no step
        self._converter = Converter(stored.steps, functions)
        self._origins = origins  # shared by all fields, because a call may move a record between them

    def is_current(self, data: bytes) -> bool:
        """Return whether a stored value needs no step."""
        return data.startswith(self._prefix)

    def _decode_and_convert(self, data: bytes) -> Any:
        """Return a stored value as plain data in its current form, with its hidden attributes."""
        stamp, body = split_stamp(data)
        return self._converter.apply(stamp, as_plain(body))

    def _decode(self, data: bytes) -> Any:
        """Return a stored value as the declared type. Convert it first if an earlier class wrote it."""
        if self._has_hidden:
            return self._decode_with_hidden_attributes(data)
        if data.startswith(self._prefix):  # the value has the current stamp, so it needs no step
            return self._base.decode(data[len(self._prefix) :])
        return self._to_declared_type(self._decode_and_convert(data))

    def _decode_with_hidden_attributes(self, data: bytes) -> Any:
        """Return a stored value as the declared type, and remember its hidden attributes for ``encode``."""
        with_hidden = self._decode_and_convert(data)
        # The class may forbid unknown attributes, so it gets a copy without the hidden ones.
        without_hidden = _copy_plain_data(with_hidden)
        _remove_hidden_attributes(self._shape, without_hidden, _TOP_LEVEL)
        value = self._to_declared_type(without_hidden)
        # If the call writes the value back, ``encode`` takes the hidden attributes from ``with_hidden``.
        self._remember(self._shape, with_hidden, value, _TOP_LEVEL)
        return value

    def _to_declared_type(self, plain: Any) -> Any:
        """Turn plain data into the declared type. The base codec reads only bytes, so encode it first."""
        return self._base.decode(encode(plain))

    def encode(self, value: Any, previous: bytes | None = None) -> bytes:
        """Encode a value with its hidden attributes. ``previous`` is the stored value that it replaces."""
        data = self._base.encode(value)
        if not self._has_hidden:
            return self._prefix + data
        # The class knows nothing of the hidden attributes, so add them to the plain form of its encoding.
        plain = as_plain(data)
        replaced = None
        if previous is not None:
            with suppress(TypeError):  # overwriting is the way to repair a value that cannot be converted
                replaced = self._decode_and_convert(previous)
        self._restore(self._shape, plain, value, replaced, _TOP_LEVEL)
        return self._prefix + encode(plain)

    def check(self, value: Any, data: bytes, stored: StoredModels | None = None) -> bytes:
        """See ``Codec.check``."""
        if self._has_hidden:
            visible = self._base.encode(value)
        else:
            visible = data[len(self._prefix) :]
        self._base.check(value, visible, stored)
        return data

    def _remember(self, shape: Shape, data: Any, value: Any, outer: Outer) -> None:
        """Note for each record in the decoded ``value`` from which part of the plain ``data`` it came."""
        shape, outer = resolve(shape, data, outer)
        if shape.is_record:
            outer = (*outer, shape)
            self._origins[id(value)] = value, data  # the reference keeps the ``id`` from being reused
        for child in _typed_children(shape, data, value):
            self._remember(child.shape, data[child.key], child.value, outer)

    def _origin_of(self, value: Any, default: Any) -> Any:
        """Return the plain data that a record was decoded from; ``default`` if the call has created it."""
        if id(value) not in self._origins:
            return default
        _, data = self._origins[id(value)]
        return data

    def _restore(self, shape: Shape, data: Any, value: Any, replaced: Any, outer: Outer) -> None:
        """Add the hidden attributes to each record in ``data``.

        A record that the call has read gets its own back. A new record inherits those of the stored record
        in the same position.

        Args:
            data: The plain form of ``value``, which is changed in place.
            replaced: The plain data that is stored in this position; None if there is none.
        """
        shape, outer = resolve(shape, data, outer)
        # A stored value of another kind, such as None in place of a record, has nothing to pass on.
        if type(replaced) is not type(data):
            replaced = None
        if shape.is_record:
            outer = (*outer, shape)
            replaced = self._origin_of(value, default=replaced)
            if isinstance(data, dict):
                _copy_hidden_attributes(shape, source=replaced, target=data)

        typed_children = _typed_children(shape, data, value)
        if isinstance(replaced, list):
            # An index identifies an element only if none was added, removed or moved.
            is_aligned = len(replaced) == len(data) and not self._has_moved(typed_children, replaced)
            # A dict by index lets the loop below treat lists and dicts alike.
            replaced = dict(enumerate(replaced)) if is_aligned else None
        for child in typed_children:
            replaced_child = replaced.get(child.key) if replaced else None
            self._restore(child.shape, data[child.key], child.value, replaced_child, outer)

    def _has_moved(self, elements: list[_Child], stored_list: list[Any]) -> bool:
        """Return whether a record that the call has read is now at another index than in ``stored_list``."""
        for element in elements:
            stored_here = stored_list[element.key]
            # A record that the call has created has no origin. The default makes it count as not moved.
            if self._origin_of(element.value, default=stored_here) != stored_here:
                return True
        return False


def _copy_hidden_attributes(shape: Shape, source: dict[str, Any] | None, target: dict[str, Any]) -> None:
    """Set each hidden attribute of a record to its value in ``source``, or else to its default."""
    for name, part in shape.parts.items():
        if not part.is_hidden:
            continue
        if source and name in source:
            target[name] = source[name]
        elif part.default is not None:
            target[name] = as_plain(part.default)


class _Child(NamedTuple):
    """A part of a value that exists both as plain data and as its declared type."""

    key: Any  # its key or index in the plain data
    shape: Shape
    value: Any  # the part as its declared type


def _typed_children(shape: Shape, data: Any, value: Any) -> list[_Child]:
    """Return the visible ``children`` of plain ``data``, each with its counterpart in ``value``.

    Args:
        data, value: The same value twice: as plain data, and decoded as its declared type.
    """
    visible = [(key, part) for key, part in children(shape, data) if not part.is_hidden]
    # The elements of a set have no position by which the two forms could be matched.
    if not visible or isinstance(value, set | frozenset):
        return []

    if shape.is_record and isinstance(value, dict):  # a TypedDict
        return [_Child(key, part, value.get(key)) for key, part in visible]

    if shape.is_record and not isinstance(value, list | tuple):  # an object with attributes
        # The key is an index if the record is stored as an array, so find the name through the shape.
        stored_names = {id(part): shape.part_name(name) for name, part in shape.parts.items()}
        typed_children = []
        for key, part in visible:
            attribute = part.attribute or stored_names[id(part)]
            typed_children.append(_Child(key, part, getattr(value, attribute, None)))
        return typed_children

    # What remains is a list, a tuple or a dict.
    elements = value
    if isinstance(value, dict):
        # Keys such as dates differ between the two forms of a dict, but their order does not.
        elements = dict(zip(data, value.values(), strict=False))
    return [_Child(key, part, elements[key]) for key, part in visible]


def _copy_plain_data(data: Any) -> Any:
    """Return a deep copy of plain data, by encoding and decoding it."""
    return as_plain(encode(data))


def _remove_hidden_attributes(shape: Shape, data: Any, outer: Outer) -> None:
    """Remove the hidden attributes from all records in plain ``data``, in place."""
    shape, outer = resolve(shape, data, outer)
    if shape.is_record:
        outer = (*outer, shape)
        for name, part in shape.parts.items():
            if part.is_hidden:
                data.pop(name, None)
    for key, part in children(shape, data):
        _remove_hidden_attributes(part, data[key], outer)
