"""Find a ``str`` in a place where a type declares ``bytes``.

JSON carries ``bytes`` as base64, so the receiver would decode such a text into other bytes. A round trip does
not reveal all of these, because most texts are not base64, and a container may change its type.
The search therefore compares the plain form of a value, in which ``bytes`` remain, with its wire type.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import chain, repeat
from typing import Any, Final

import msgspec
from msgspec import inspect as types

from .models import model_as_dict
from .type_rules import BINARY_TYPES

_BINARY_INFOS: Final = (types.BytesType, types.ByteArrayType, types.MemoryViewType)
_OBJECT_INFOS: Final = (types.StructType, types.DataclassType, types.TypedDictType)


def text_in_place_of_bytes(value: Any, wire_type: types.Type) -> str | None:
    """Return the first ``str`` in ``value`` whose declared type is binary; None if there is none."""
    plain = msgspec.to_builtins(value, builtin_types=BINARY_TYPES, enc_hook=model_as_dict)
    return next(_misplaced_texts(plain, wire_type), None)


def _misplaced_texts(plain: Any, info: types.Type) -> Iterator[str]:
    if isinstance(info, types.Metadata):
        yield from _misplaced_texts(plain, info.type)
    elif isinstance(info, types.UnionType):
        # msgspec allows only one alternative for each JSON type, apart from Structs with tags.
        for alternative in info.types:
            yield from _misplaced_texts(plain, alternative)
    elif isinstance(plain, str):
        if isinstance(info, _BINARY_INFOS):
            yield plain
    elif isinstance(plain, dict):
        for part, part_info in _parts_of_object(plain, info):
            yield from _misplaced_texts(part, part_info)
    elif isinstance(plain, list | tuple):
        for part, part_info in zip(plain, _types_in_array(plain, info), strict=False):
            yield from _misplaced_texts(part, part_info)


def _parts_of_object(plain: dict[Any, Any], info: types.Type) -> Iterable[tuple[Any, types.Type]]:
    """Return the parts of a JSON object with their types; none if ``info`` describes another value."""
    if isinstance(info, types.DictType):
        return chain(zip(plain, repeat(info.key_type)), zip(plain.values(), repeat(info.value_type)))
    if not isinstance(info, _OBJECT_INFOS):
        return ()
    if isinstance(info, types.StructType):
        if info.array_like or plain.get(info.tag_field, info.tag) != info.tag:
            return ()
    return [(plain.get(field.encode_name), field.type) for field in info.fields]


def _types_in_array(plain: list[Any] | tuple[Any, ...], info: types.Type) -> Iterable[types.Type]:
    """Return the type of each position of a JSON array; none if ``info`` describes another value."""
    if isinstance(info, types.CollectionType):
        return repeat(info.item_type)
    if isinstance(info, types.TupleType):
        return info.item_types
    if isinstance(info, types.NamedTupleType):
        return [field.type for field in info.fields]
    if isinstance(info, types.StructType) and info.array_like:
        field_types = [field.type for field in info.fields]
        if info.tag is None:
            return field_types
        if plain and plain[0] == info.tag:
            return [types.AnyType(), *field_types]
    return ()
