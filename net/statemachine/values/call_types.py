"""The *description* of the types in a call or a subscription, by which a member checks its caller.

It has only what two releases can disagree on without a decoding error: the attributes of records, with their
defaults, and the names and values of enums. Every other type is reduced to ``ANY``.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from functools import lru_cache
from hashlib import blake2b
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from .shape import UNION, Shape, shape_of

#: The size of all descriptions in one request. It bounds the work of comparing them.
DESCRIPTION_BYTES_MAX: Final = 128 << 10
ANY: Final = Shape("any")
SETS: Final = ("set", "frozenset")
_DEPTH_MAX: Final = 150
#: The alternatives of a union that have the same tag, or none. Each is compared with each of the other side.
_SIMILAR_ALTERNATIVES_MAX: Final = 8

_cached_shape: Final = lru_cache(4096)(shape_of)


class Description(msgspec.Struct, frozen=True, array_like=True):
    """The reduced shapes of a method's parameters and result, or of the event classes of a subscription."""

    values: dict[str, Shape]  # by the name of the parameter, in order, or by that of the event class
    result: Shape = ANY


class CallTypes:
    """The types of one method. Creating this calls the default factories in its parameters once.

    Attributes:
        encoded: The ``description``, for ``CallRequest.types``.
        digest: For ``CallRequest.types_digest``; 0 if there is nothing to describe.
        has_records: Whether a parameter contains a record.
    """

    def __init__(self, parameters: Mapping[str, Any], result: Any) -> None:
        shapes = {name: shape_with_defaults(kind) for name, kind in parameters.items()}
        values = {name: reduced(shape) for name, shape in shapes.items()}
        self.description = Description(values, reduced_to_enums(shape_of(result)))
        self.encoded = msgspec.msgpack.encode(self.description)
        self.has_records = any(part.is_record for shape in values.values() for part in shape.nested())
        self.digest = 0
        if self.has_records or any(map(_has_enum, (*values.values(), self.description.result))):
            # The defaults of a factory may differ between two processes of one release.
            constant = {name: _without_defaults(shape) for name, shape in values.items()}
            data = msgspec.msgpack.encode((constant, self.description.result))
            self.digest = int.from_bytes(blake2b(data, digest_size=8).digest()) | 1


def shape_with_defaults(annotation: Any) -> Shape:
    """Return the shape of a type with its defaults, except those that cannot be created or encoded.

    It is cached, so that a factory runs in the class statement, and not in one simulated run of many.
    """
    create = _cached_shape if _is_hashable(annotation) else shape_of
    return create(annotation, defaults=True, skips_failing_defaults=True)


def _is_hashable(annotation: Any) -> bool:
    try:
        hash(annotation)
    except TypeError:  # as with a list in ``Annotated``
        return False
    return True


def describe_events(shapes: Mapping[str, Shape]) -> bytes:
    """Return ``EventsRequest.types`` for the shapes of event classes by name; empty if none has an enum."""
    values = {name: reduced_to_enums(shape) for name, shape in shapes.items() if _has_enum(shape)}
    return msgspec.msgpack.encode(Description(values)) if values else b""


def reduced(shape: Shape) -> Shape:
    """Return a shape without the parts that contain no record, enum or set."""
    kind, _, _constraints = shape.kind.partition("(")
    parts = {key: reduced(part) for key, part in shape.parts.items()}
    if shape.is_record:
        for key, part in shape.parts.items():
            parts[key] = replace(parts[key], attribute=part.attribute, default=part.default)
    else:
        parts = {key: part for key, part in parts.items() if part != ANY}
        is_set = kind in SETS  # its order does not count when it is compared with a default
        if not (parts or shape.members or shape.is_recursive_reference or is_set):
            return ANY
    return replace(shape, kind=kind, parts=parts, is_optional=False, attribute="", default=None)


def reduced_to_enums(shape: Shape) -> Shape:
    """Return a shape without the parts that contain no enum. The conversions of the other parts remain."""
    if not _has_enum(shape):
        return ANY
    parts = {key: reduced_to_enums(part) for key, part in shape.parts.items() if _has_enum(part)}
    return replace(shape, parts=parts, is_optional=False, attribute="")


def _has_enum(shape: Shape) -> bool:
    return any(part.members for part in shape.nested())


def _without_defaults(shape: Shape) -> Shape:
    parts = {key: _without_defaults(part) for key, part in shape.parts.items()}
    return replace(shape, parts=parts, default=None)


def read_description(encoded: bytes) -> Description:
    """Decode the description from a client. Raises ``ValueError`` unless it is safe to traverse."""
    try:
        description = msgspec.msgpack.decode(encoded, type=Description)
    except (msgspec.DecodeError, RecursionError) as problem:
        raise ValueError(str(problem)[:200]) from None
    for shape in (*description.values.values(), description.result):
        check_traversable(shape)
    return description


def check_traversable(shape: Shape, depth: int = 0, enclosing_records: int = 0) -> None:
    """Raise ``ValueError`` for a shape that no type has, and on which a traversal would fail or be slow."""
    if depth > _DEPTH_MAX:
        raise ValueError(f"a type has more than {_DEPTH_MAX} levels")
    if not 0 <= shape.levels <= enclosing_records:
        raise ValueError(f"a recursive type refers to level {shape.levels} of {enclosing_records}")
    if shape.kind == UNION:
        tags = Counter(part.tag for part in shape.parts.values())
        is_nested = any(part.kind == UNION for part in shape.parts.values())
        if is_nested or max(tags.values(), default=0) > _SIMILAR_ALTERNATIVES_MAX:
            raise ValueError("a union has alternatives that cannot be told apart")
    for part in shape.parts.values():
        check_traversable(part, depth + 1, enclosing_records + shape.is_record)
