"""The structure of a type, and traversal of stored values as plain data along that structure.

A shape contains nothing that depends on the Python version. Plain data is what msgspec decodes without a
type: a record is a dict, and a set or a tuple is a list.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from typing import Any, Final, TypeAlias, get_origin

import msgspec
from msgspec import inspect as types
from msgspec.structs import asdict, replace

from .codec import encode
from .models import type_info

__all__ = [
    "TABLE", "UNION", "Marks", "Outer", "Shape", "arguments_shape", "as_plain", "children", "resolve",
    "shape_of", "table_shape",
]  # fmt: skip

#: The kind of a ``Table``, which has a row per item.
TABLE: Final = "table"
UNION: Final = "union"
_SEQUENCES: Final = ("list", "set", "frozenset", "vartuple", "collection", "tuple")
_FORMS: Final[Mapping[type, str]] = {
    dict: "dict", list: "list", int: "number", float: "number", bool: "bool", type(None): "none",
}  # fmt: skip
_decode: Final = msgspec.msgpack.Decoder().decode
_elements: Final = msgspec.msgpack.Decoder(list[msgspec.Raw]).decode

#: For each class, the name of the function that converts its values to each version.
Marks: TypeAlias = Mapping[Any, dict[int, str]]
#: The records that enclose a value, outermost first.
Outer: TypeAlias = tuple["Shape", ...]


class Shape(msgspec.Struct, frozen=True, omit_defaults=True):
    """The structure of a type."""

    kind: str  # with its constraints, such as "int(ge=0)"
    parts: dict[str, Shape] = {}  # attributes, elements, alternatives or allowed values
    conversions: dict[int, str] = {}  # see ``Marks``
    tag: tuple[str, int | str] | None = None  # of a record in a union: the attribute and its value
    is_array: bool = False  # of a record whose parts are named "0:first", "1:second"
    levels: int = 0  # of a recursive type: it is the nth enclosing record
    # These describe an attribute of a record.
    is_optional: bool = False  # stored values may lack it
    attribute: str = ""  # its name in Python, if it is stored under another one
    # These are only in stored shapes, never in the schema of a class.
    default: bytes | None = None  # of an attribute, encoded
    is_hidden: bool = False  # an attribute that is stored, but that the active class does not have

    @property
    def is_record(self) -> bool:
        """Whether this is a dataclass, a Struct or another class with attributes."""
        return self.kind.startswith("record")

    def nested(self) -> Iterator[Shape]:
        """Yield this shape and all of its parts, at every level."""
        yield self
        for part in self.parts.values():
            yield from part.nested()

    def after(self, version: int) -> Shape:
        """Return this shape with only the conversions that a value of ``version`` needs."""
        return replace(
            self,
            parts={name: part.after(version) for name, part in self.parts.items()},
            conversions={target: name for target, name in self.conversions.items() if target > version},
        )


def shape_of(kind: Any, marks: Marks | None = None, *, defaults: bool = False) -> Shape:
    """Return the shape of a type annotation.

    Args:
        defaults: Include the defaults of attributes. This calls their factories.
    """
    return _Builder(marks or {}, defaults).shape(type_info(kind), ())


def table_shape(key: Any, value: Shape) -> Shape:
    """Return the shape of a ``Table`` whose keys have the type ``key``."""
    return Shape(TABLE, {"key": _fixed(shape_of(key)), "value": value})


def arguments_shape(parameters: Mapping[str, Any], optional: Collection[str], marks: Marks) -> Shape:
    """Return the shape of the arguments of a method, from the types of its parameters in order.

    Args:
        optional: The parameters that have a default.
    """
    parts = {
        f"{number}:{name}": replace(shape_of(kind, marks), is_optional=name in optional)
        for number, (name, kind) in enumerate(parameters.items())
    }
    return Shape("record", parts, is_array=True)


def _fixed(shape: Shape) -> Shape:
    """Forbid new attributes, conversions, and a float in place of an int: they would change a key."""
    parts = {
        name: replace(_fixed(part), is_optional=part.kind == "value", default=None)
        for name, part in shape.parts.items()
    }
    return replace(shape, kind="int key" if shape.kind == "int" else shape.kind, parts=parts, conversions={})


class _Builder(msgspec.Struct):
    marks: Marks
    has_defaults: bool

    def shape(self, info: Any, records: tuple[object, ...]) -> Shape:
        if isinstance(info, types.Metadata):
            return self.shape(info.type, records)
        for levels, one in enumerate(reversed(records), 1):
            if one is info:
                return Shape("recursive", levels=levels)
        shape = (
            self._record(info, (*records, info)) if hasattr(info, "fields") else self._other(info, records)
        )
        if (cls := getattr(info, "cls", None)) is None:
            return shape
        return replace(shape, conversions=self._conversions(cls))

    def _conversions(self, cls: Any) -> dict[int, str]:
        """Return those of a class, and for ``Box[int]`` also those of ``Box``. Raises ``TypeError``."""
        origin = get_origin(cls) or getattr(cls, "__pydantic_generic_metadata__", {}).get("origin") or cls
        found = self.marks.get(origin, {}) | self.marks.get(cls, {})
        for base in origin.__mro__[1:]:
            for version, function in self.marks.get(base, {}).items():
                if version not in found:  # the inherited attributes would keep their old meaning
                    raise TypeError(
                        f"{function} converts {base.__name__}, but not its subclass {origin.__name__}: add "
                        f"@tercet.convert({origin.__name__}, to_version={version}) to it or to another method"
                    )
        return found

    def _record(self, info: Any, records: tuple[object, ...]) -> Shape:
        is_array = getattr(info, "array_like", isinstance(info, types.NamedTupleType))
        parts = {
            f"{number}:" * is_array + one.encode_name: replace(
                self.shape(one.type, records),
                is_optional=not one.required,
                attribute=one.name if one.name != one.encode_name else "",
                default=_default(one) if self.has_defaults else None,
            )
            for number, one in enumerate(info.fields)
        }
        if getattr(info, "tag", None) is None:
            return Shape("record", parts, is_array=is_array)
        kind = f"record({info.tag_field}={info.tag!r})"
        return Shape(kind, parts, tag=(info.tag_field, info.tag), is_array=is_array)

    def _other(self, info: Any, records: tuple[object, ...]) -> Shape:
        if isinstance(info, types.EnumType | types.LiteralType):
            values = info.values if isinstance(info, types.LiteralType) else [one.value for one in info.cls]
            return Shape("enum", {repr(value): Shape("value", is_optional=True) for value in values})
        if isinstance(info, types.UnionType | types.TupleType):
            kind, members = (
                (UNION, info.types) if isinstance(info, types.UnionType) else ("tuple", info.item_types)
            )
            return Shape(kind, {str(number): self.shape(one, records) for number, one in enumerate(members)})
        given = {name.removesuffix("_type"): one for name, one in asdict(info).items() if one is not None}
        parts = {name: self.shape(one, records) for name, one in given.items() if isinstance(one, types.Type)}
        if "key" in parts:
            parts["key"] = _fixed(parts["key"])
        limits = ", ".join(f"{name}={one}" for name, one in given.items() if name not in (*parts, "cls"))
        kind = type(info).__name__.removesuffix("Type").lower()
        return Shape(f"{kind}({limits})" if limits else kind, parts)


def _default(field: types.Field) -> bytes | None:
    value = field.default if field.default_factory is msgspec.NODEFAULT else field.default_factory()
    return None if value is msgspec.NODEFAULT or value is msgspec.UNSET else encode(value)


# ---- plain data


class _RecordKey(dict[Any, Any]):
    """A record that is the key of a dict."""

    def __hash__(self) -> int:  # type: ignore[override]
        return hash(tuple(self.items()))


def as_plain(data: bytes) -> Any:
    """Decode msgpack without a type."""
    try:
        return _decode(data)
    except (TypeError, msgspec.DecodeError):  # somewhere, a record is the key of a dict
        header = {0xDE: 3, 0xDF: 5}.get(data[0], 1 if data[0] >> 4 == 8 else 0)
        if not header and data[0] >> 4 != 9 and data[0] not in (0xDC, 0xDD):
            raise
    if not header:
        return [as_plain(bytes(one)) for one in _elements(data)]
    count = int.from_bytes(data[1:header]) if header > 1 else data[0] & 15
    parts = [as_plain(bytes(one)) for one in _elements(b"\xdd" + (2 * count).to_bytes(4) + data[header:])]
    return dict(zip(map(_hashable, parts[::2]), parts[1::2], strict=True))


def _hashable(key: Any) -> Any:
    if isinstance(key, dict):
        return _RecordKey({name: _hashable(one) for name, one in key.items()})
    return tuple(map(_hashable, key)) if isinstance(key, list) else key


def resolve(shape: Shape, data: Any, outer: Outer) -> tuple[Shape, Outer]:
    """Follow a recursive type or select the alternative of a union. Return it with its enclosing records."""
    if shape.levels:
        return outer[-shape.levels], outer[: -shape.levels]
    if shape.kind != UNION:
        return shape, outer
    alternatives = [resolve(one, data, outer) for one in shape.parts.values()]
    for found in alternatives:
        if _matches(found[0], data):
            return found
    # The value has an earlier form of an alternative.
    converted = [found for found in alternatives if found[0].conversions]
    return converted[0] if len(converted) == 1 else (Shape("any"), outer)


def _matches(shape: Shape, data: Any) -> bool:
    """Return whether ``data`` has the form of an alternative. msgspec allows one alternative per form."""
    form, kind = _FORMS.get(type(data), "text"), shape.kind.partition("(")[0]
    if kind == "enum":
        return repr(data) in shape.parts
    if kind != "record":
        own = "list" if kind in _SEQUENCES else "number" if kind in ("int", "float") else kind
        return form == (own if own in _FORMS.values() else "text")
    if shape.is_array:
        return form == "list" and (shape.tag is None or data[:1] == [shape.tag[1]])
    return form == "dict" and (shape.tag is None or data.get(shape.tag[0]) == shape.tag[1])


def children(shape: Shape, data: Any) -> list[tuple[Any, Shape]]:
    """Return the index or key of each part of ``data`` that has a structure itself, with its shape."""
    parts = {name: one for name, one in shape.parts.items() if one.parts or one.conversions or one.levels}
    if not parts or shape.kind == "enum":
        return []
    if isinstance(data, dict):
        if not shape.is_record:
            return [(key, parts["value"]) for key in data] if "value" in parts else []
        named = [(name.partition(":")[2] if shape.is_array else name, one) for name, one in parts.items()]
        return [(name, one) for name, one in named if name in data]
    if not isinstance(data, list):
        return []
    if shape.is_array or shape.kind == "tuple":
        indexed = [(int(name.partition(":")[0]) + bool(shape.tag), one) for name, one in parts.items()]
        return [(index, one) for index, one in indexed if index < len(data)]
    return [(index, parts["item"]) for index in range(len(data))] if "item" in parts else []
