"""A canonical form of stored values for the corruption check: equal values give equal bytes.

The stored bytes of equal values can differ between correct members. If a new version of a state machine adds
an attribute with a default to a record type (a dataclass, Struct or attrs class), then members with the new
code store that attribute and members with the old code do not.
"""

from __future__ import annotations

from typing import Any, Final

import msgspec

from .codec import Codec, type_parts
from .sets import field_names

__all__ = ["CanonicalForm"]

_pack: Final = msgspec.msgpack.Encoder().encode
_SCALARS: Final = frozenset({type(None), bool, int, float, str, bytes})


class CanonicalForm:
    """The canonical form of the values of one type.

    Attributes:
        layout: Describes the structure of the type, independently of the process and of class names.
            Only values with equal layouts are comparable.
    """

    def __init__(self, codec: Codec) -> None:
        parts = {
            (type(part).__name__, *(field.name for field in getattr(part, "fields", ())))
            for part in type_parts(codec.kind)
        }
        self.layout = " ".join(sorted(map(":".join, parts)))
        self._has_records = any(len(part) > 1 for part in parts)
        self._decode = codec.decode

    def of(self, data: bytes) -> bytes:
        """Return the canonical form of an encoded value, or ``data`` itself if it cannot be decoded."""
        if not self._has_records:
            return data
        try:
            return _pack(_expanded(self._decode(data)))
        except Exception:  # decoding runs user code, such as __post_init__
            return data


def _expanded(value: Any) -> Any:
    """Replace each record by a list of all its attributes. msgspec's encoder can omit defaults."""
    if type(value) in _SCALARS:
        return value
    if isinstance(value, list | tuple):
        return [_expanded(one) for one in value]
    if isinstance(value, dict):
        return [_expanded(item) for item in value.items()]
    if isinstance(value, set | frozenset):
        return sorted(_pack(_expanded(one)) for one in value)
    if (names := field_names(value)) is not None:
        return [_expanded(getattr(value, name)) for name in names]
    return None if value is msgspec.UNSET else value
