"""The structure of a state machine's stored types, and whether a class can read what another one wrote.

A schema contains no class names and nothing that depends on the Python version. "Can read" means without
loss: a class that lacks a stored attribute would drop it when it rewrites the item.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

import msgspec
from msgspec import inspect as types
from msgspec.structs import asdict, replace

from tercet.core.machine_rows import Group

from .layout import SCHEMAS
from .models import type_info

__all__ = ["TABLE", "Schema", "Shape", "shape_of", "stored_schemas", "table_shape"]

#: The kind of a ``Table``, which has a row per item.
TABLE: Final = "table"
_UNION: Final = "union"


class Shape(msgspec.Struct, frozen=True, array_like=True):
    """The structure of a type."""

    kind: str  # with its constraints, such as "int(ge=0)"
    parts: dict[str, Shape] = {}  # attributes, elements, alternatives or allowed values
    is_optional: bool = False  # as a part: stored values may lack it


class Schema(msgspec.Struct, frozen=True, array_like=True):
    """The version and the fields of a class. Classes with equal schemas can serve the same state."""

    version: int
    fields: dict[str, Shape]

    def unreadable(self, stored: Schema) -> dict[str, str]:
        """Return each field of ``stored`` that this schema cannot read, with the reason."""
        found = {name: _mismatch(name, old, self.fields.get(name)) for name, old in stored.fields.items()}
        return {name: reason for name, reason in found.items() if reason}

    def can_replace(self, stored: Schema | None, has_upgrade: bool) -> bool:
        """Return whether this schema can become active after ``stored``; None: the state machine is new."""
        if stored is None or (has_upgrade and self.version > stored.version):
            return True
        return self != stored and self.version >= stored.version and not self.unreadable(stored)


def stored_schemas(groups: Mapping[str, Group]) -> dict[str, Schema]:
    """Return the active schema of each state machine."""
    rows = groups.get(SCHEMAS) or Group()
    return {name.decode(): msgspec.msgpack.decode(data, type=Schema) for name, data in rows.items()}


def shape_of(kind: Any) -> Shape:
    """Return the shape of a type annotation."""
    return _shape(type_info(kind), ())


def table_shape(key: Any, value: Any) -> Shape:
    """Return the shape of a ``Table``."""
    return Shape(TABLE, {"key": _fixed(shape_of(key)), "value": shape_of(value)})


def _fixed(shape: Shape) -> Shape:
    """Mark the integers in a key. A float cannot replace them, because its row has another key."""
    parts = {name: _fixed(part) for name, part in shape.parts.items()}
    return replace(shape, kind="int key" if shape.kind == "int" else shape.kind, parts=parts)


def _shape(info: Any, outer: tuple[object, ...]) -> Shape:
    if isinstance(info, types.Metadata):
        return _shape(info.type, outer)
    if any(info is one for one in outer):
        return Shape("recursive")
    outer = (*outer, info)
    if isinstance(info, types.EnumType | types.LiteralType):
        values = info.values if isinstance(info, types.LiteralType) else [one.value for one in info.cls]
        return Shape("enum", {repr(value): Shape("value", is_optional=True) for value in values})
    if isinstance(info, types.UnionType):
        return Shape(_UNION, {str(number): _shape(one, outer) for number, one in enumerate(info.types)})
    if isinstance(info, types.TupleType):
        return Shape("tuple", {str(number): _shape(one, outer) for number, one in enumerate(info.item_types)})
    if hasattr(info, "fields"):
        is_array = getattr(info, "array_like", isinstance(info, types.NamedTupleType))
        parts = {
            f"{number}:" * is_array + one.encode_name: replace(
                _shape(one.type, outer), is_optional=not one.required
            )
            for number, one in enumerate(info.fields)
        }
        tag = getattr(info, "tag", None)
        return Shape("record" if tag is None else f"record({info.tag_field}={tag!r})", parts)
    attributes = {name.removesuffix("_type"): one for name, one in asdict(info).items() if one is not None}
    parts = {name: _shape(one, outer) for name, one in attributes.items() if isinstance(one, types.Type)}
    limits = ", ".join(f"{name}={one}" for name, one in attributes.items() if name not in (*parts, "cls"))
    return Shape(type(info).__name__.removesuffix("Type").lower() + (f"({limits})" if limits else ""), parts)


def _mismatch(path: str, old: Shape, new: Shape | None) -> str:
    """Return why values of the shape ``old`` cannot be read as ``new``; "" if they can."""
    if new is None:
        return f"{path} is stored, but the class does not have it"
    if old.kind == _UNION:
        return next(filter(None, (_mismatch(path, one, new) for one in old.parts.values())), "")
    if new.kind == _UNION:
        reasons = [
            _mismatch(path, old, one)
            for one in sorted(new.parts.values(), key=lambda one: one.kind != old.kind)
        ]
        return reasons[0] if all(reasons) else ""
    if old.kind != new.kind and (old.kind, new.kind) != ("int", "float"):
        return f"{path} is stored as {old.kind}, but the class declares {new.kind}"
    for name, part in new.parts.items():
        if not part.is_optional and (name not in old.parts or old.parts[name].is_optional):
            return f"{path}.{name} is required, but stored values may lack it"
    reasons = [_mismatch(f"{path}.{name}", part, new.parts.get(name)) for name, part in old.parts.items()]
    return next(filter(None, reasons), "")
