"""Records with defaults, and the ways in which a program can make an instance."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import field, make_dataclass
from typing import Any

import attrs
import msgspec
import pydantic

from .edits import Typed

WAYS = ["constructor", "partial JSON", "unset fields"]


def _dataclass(names: str, default: int, **options: Any) -> Any:
    return make_dataclass("Record", [(name, int, default) for name in names], **options)


def _without_init(names: str, default: int) -> Any:
    return make_dataclass("Record", [(name, int, field(default=default, init=name == "a")) for name in names])


def _struct(names: str, default: int, **options: Any) -> Any:
    return msgspec.defstruct("Record", [(name, int, default) for name in names], **options)


def _struct_with_unset(names: str, default: int) -> Any:
    """Its default is ``UNSET`` in place of 1."""
    fields = [(name, int | msgspec.UnsetType, msgspec.UNSET if default == 1 else default) for name in names]
    return msgspec.defstruct("Record", fields)


def _model(names: str, default: Any, **config: Any) -> Any:
    fields: Any = dict.fromkeys(names, (int, default))
    return pydantic.create_model("Record", __config__=pydantic.ConfigDict(**config), **fields)


#: Each function defines a record whose attributes have these one-letter names, and this default.
KINDS: dict[str, Callable[[str, int], Any]] = {
    "dataclass": _dataclass,
    "model": _model,
    "model with factories": lambda names, default: _model(
        names, pydantic.Field(default_factory=lambda: default)
    ),
    "slots": lambda names, default: _dataclass(names, default, slots=True),
    "without init": _without_init,
    "struct": _struct,
    "strict struct": lambda names, default: _struct(names, default, forbid_unknown_fields=True),
    "unset": _struct_with_unset,
    "attrs": lambda names, default: attrs.make_class(
        "Record", {name: attrs.field(default=default, type=int) for name in names}
    ),
    "strict model": lambda names, default: _model(names, default, extra="forbid"),
    "validated dataclass": lambda names, default: pydantic.dataclasses.dataclass(_dataclass(names, default)),
}


def made(kind: str, way: str, names: str, default: int) -> Typed:
    """Return a record of one of the ``KINDS``. Its attribute ``a`` is 7, and the others have the default."""
    cls = KINDS[kind](names, default)
    if way == "partial JSON" and issubclass(cls, pydantic.BaseModel):
        return Typed(cls, cls.model_validate_json('{"a": 7}'))
    if way == "partial JSON":
        return Typed(cls, msgspec.json.decode('{"a": 7}', type=cls))
    if way == "unset fields" or kind == "without init":
        return Typed(cls, cls(a=7))
    return Typed(cls, cls(**dict.fromkeys(names, default) | {"a": 7}))
