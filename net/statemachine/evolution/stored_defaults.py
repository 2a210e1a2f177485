"""Read the rows that omit a default of a dataclass with the defaults of the class that has stored them.

0.3 has stored such rows, from dataclasses that it had decoded. The active schema has the defaults of the
class that was activated last. A class that changes only defaults has an equal schema and needs no activation,
so its codec fills them in. An activation replaces the defaults, and so leaves that work to a migration.
"""

from __future__ import annotations

from functools import lru_cache
from typing import Any

from ...values.call_types import fixed_defaults_shape
from ...values.codec import Codec, encode
from ...values.sender_values import add_defaults_of_sender, has_other_dataclass_defaults
from ...values.shape import Shape, as_plain
from .schema import Stored


def with_stored_defaults(codec: Codec, stored: Stored) -> Codec:
    """Return a codec that fills in the defaults of ``stored``; ``codec`` itself if it has the same ones."""
    old = stored.shape.row_shape
    if all(part.default is None for part in old.nested()):
        return codec
    declared = _declared_shape(codec)
    if not has_other_dataclass_defaults(old, declared):
        return codec

    def decode(row: bytes) -> Any:
        value = codec.decode(row)
        if len(codec.encode(value)) == len(row):  # it has gained no attribute
            return value
        plain = as_plain(row)
        add_defaults_of_sender(plain, old, declared)
        return codec.decode(encode(plain))

    return codec.with_decoder(decode)


@lru_cache(1024)
def _declared_shape(codec: Codec) -> Shape:
    """Return the shape with the fixed defaults. A member runs no factory when it binds a class."""
    return fixed_defaults_shape(codec.annotation)
