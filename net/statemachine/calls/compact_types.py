"""The compact form of a description (``values.call_types``), which lists the members of each enum once.

The plain form repeats them wherever the enum is used. A client compacts only a description that is too large.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, TypeAlias

import msgspec
from msgspec.structs import replace

from ..values.call_types import DESCRIPTION_BYTES_MAX, Description, read_description
from ..values.shape import Shape

#: Starts the compact form. MessagePack never uses this byte.
PREFIX: Final = b"\xc1"
#: In the compact form, ``Shape.members`` has only this name, whose value is a key of ``_Compact.enums``.
_REFERENCE: Final = ""

_Members: TypeAlias = dict[str, str]


class _Compact(msgspec.Struct, array_like=True):
    enums: dict[str, _Members]
    description: bytes


def compact_if_large(encoded: bytes) -> bytes:
    """Return this program's plain description in the form in which it is sent."""
    if len(encoded) <= DESCRIPTION_BYTES_MAX:
        return encoded
    keys: dict[tuple[tuple[str, str], ...], str] = {}

    def refer_to(members: _Members) -> _Members:
        return {_REFERENCE: keys.setdefault(tuple(members.items()), str(len(keys)))}

    description = _map_enums(msgspec.msgpack.decode(encoded, type=Description), refer_to)
    enums = {key: dict(members) for members, key in keys.items()}
    return PREFIX + msgspec.msgpack.encode(_Compact(enums, msgspec.msgpack.encode(description)))


def read_either_form(encoded: bytes) -> Description:
    """Decode the description from a client. Raises ``ValueError`` unless it is safe to traverse."""
    if not encoded.startswith(PREFIX):
        return read_description(encoded)
    try:
        compact = msgspec.msgpack.decode(encoded.removeprefix(PREFIX), type=_Compact)
    except (msgspec.DecodeError, RecursionError) as problem:
        raise ValueError(str(problem)[:200]) from None
    description = read_description(compact.description)
    try:
        # The uses of an enum share one dict, so that a reference needs no further memory.
        return _map_enums(description, lambda reference: compact.enums[reference[_REFERENCE]])
    except KeyError:
        raise ValueError("it refers to an enum that it does not list") from None


def _map_enums(description: Description, change: Callable[[_Members], _Members]) -> Description:
    def changed(shape: Shape) -> Shape:
        parts = {key: changed(part) for key, part in shape.parts.items()}
        return replace(shape, parts=parts, members=change(shape.members) if shape.members else {})

    values = {name: changed(shape) for name, shape in description.values.items()}
    return Description(values, changed(description.result))
