"""The *description* of the types in a call or a subscription, by which a member checks its caller.

It has every name and type that ``names`` compares, and the defaults of parameters and attributes.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from functools import lru_cache
from hashlib import blake2b
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from .names import ANY, UNTYPED
from .shape import UNION, Shape, shape_of
from .unset_fields import UNSET_KEY

#: By how much a caller's description may exceed the active class's, and the size of all those in a batch.
DESCRIPTION_BYTES_MAX: Final = 128 << 10
SETS: Final = ("set", "frozenset")
_DEPTH_MAX: Final = 150
#: The alternatives of a union that have the same tag, or none. A value is tried against each of them.
_SIMILAR_ALTERNATIVES_MAX: Final = 9
#: An alias of a union may be an alternative of another one.
_UNION_LEVELS_MAX: Final = 8

_cached_shape: Final = lru_cache(4096)(shape_of)


class Description(msgspec.Struct, frozen=True, array_like=True):
    """The reduced shapes of a method's parameters and result, or of the event classes of a subscription."""

    values: dict[str, Shape]  # by the name of the parameter, in order, or by that of the event class
    result: Shape = ANY

    def digest(self) -> int:
        """Return a number that is never 0, and that descriptions with the same names and types share.

        Idempotency keys store it, so a later build must compute the same number.
        """
        # The defaults of a factory may differ between two processes of one release.
        values = [(name, _without_defaults(shape)) for name, shape in self.values.items()]
        # The header of an encoded Struct would depend on the number of fields that ``Shape`` declares.
        plain = msgspec.to_builtins(
            (values, _without_defaults(self.result)), builtin_types=(bytes,), order="deterministic"
        )
        data = msgspec.msgpack.encode(plain)
        return int.from_bytes(blake2b(data, digest_size=8).digest()) | 1


class CallTypes:
    """The types of one method, from the shapes of its parameters and of its result.

    Attributes:
        encoded: The ``description``, for ``CallRequest.types``.
        names_digest: The digest of the ``description``, which idempotency keys and timers store.
        digest: For ``CallRequest.types_digest``. It also covers the defaults that an argument may omit.
        has_records: Whether a parameter contains a record.
        has_floats: Whether a parameter contains a ``float``.
        present_names: The name of each renamed parameter, by its former name.
    """

    def __init__(self, parameters: Mapping[str, Shape], result: Shape) -> None:
        self.description = describe(parameters, result)
        self.encoded = msgspec.msgpack.encode(_with_marks(self.description))
        self.names_digest = self.description.digest()
        self.digest = _with_attribute_defaults(self.names_digest, parameters)
        parts = [part for shape in self.description.values.values() for part in shape.nested()]
        self.has_records = any(part.is_record for part in parts)
        self.has_floats = any(part.kind == "float" for part in parts)
        self.present_names = present_names(parameters)


def describe(values: Mapping[str, Shape], result: Shape | None = None) -> Description:
    """Return the description of a method's parameters and result, or of event classes by name."""
    shapes = {name: reduced(shape) for name, shape in values.items()}
    return Description(shapes, ANY if result is None else reduced(result))


def present_names(parameters: Mapping[str, Shape]) -> dict[str, str]:
    """Return the name of each renamed parameter, by each of its former names."""
    return {former: name for name, shape in parameters.items() for former in shape.former_names}


def shape_with_defaults(annotation: Any) -> Shape:
    """Return the shape of a type with its defaults, except those that cannot be created or encoded.

    It is cached, so that a factory runs in the class statement, and not in one simulated run of many.
    """
    create = _cached_shape if _is_hashable(annotation) else shape_of
    return create(annotation, defaults=True, skips_failing_defaults=True)


def fixed_defaults_shape(annotation: Any) -> Shape:
    """Like ``shape_with_defaults``, but without those from user code, which does not run."""
    return shape_of(annotation, defaults=True, skips_failing_defaults=True, calls_factories=False)


def _is_hashable(annotation: Any) -> bool:
    try:
        hash(annotation)
    except TypeError:  # as with a list in ``Annotated``
        return False
    return True


def reduced(shape: Shape) -> Shape:
    """Return a shape without its constraints, and with the values of an enum only once."""
    kind, _, _constraints = shape.kind.partition("(")
    if kind in ("any", "custom"):  # these are the annotations ``Any`` and ``object``
        kind = UNTYPED.kind
    is_named_enum = kind == "enum" and bool(shape.members)
    parts = {} if is_named_enum else {key: reduced(part) for key, part in shape.parts.items()}
    return replace(shape, kind=kind, parts=parts)


def _without_defaults(shape: Shape) -> Shape:
    parts = {key: _without_defaults(part) for key, part in shape.parts.items()}
    return replace(shape, parts=parts, default=None, has_factory=False, is_model=False)


def _with_marks(description: Description) -> Description:
    """Describe the mark of each model as a hidden attribute that always has its default, so 0.3 drops it."""

    def with_mark(shape: Shape) -> Shape:
        parts = {key: with_mark(part) for key, part in shape.parts.items()}
        if shape.is_model:
            names = [*parts, shape.tag[0]] if shape.tag else list(parts)
            flags = dict.fromkeys(names, Shape("bool", default=msgspec.msgpack.encode(True)))
            default = msgspec.msgpack.encode(dict.fromkeys(names, True))
            parts[UNSET_KEY] = Shape("record", flags, is_optional=True, default=default, is_hidden=True)
        return replace(shape, parts=parts)

    values = {name: with_mark(shape) for name, shape in description.values.items()}
    return replace(description, values=values)


def _with_attribute_defaults(digest: int, parameters: Mapping[str, Shape]) -> int:
    """Return a digest that differs from ``digest`` if an argument can omit a default or have a mark."""
    attributes = [part for shape in parameters.values() for part in list(shape.nested())[1:]]
    defaults = [None if part.has_factory else part.default for part in attributes]
    has_models = any(part.is_model for shape in parameters.values() for part in shape.nested())
    if not any(defaults) and not has_models:
        return digest
    return int.from_bytes(blake2b(msgspec.msgpack.encode((digest, defaults)), digest_size=8).digest()) | 1


def read_description(encoded: bytes) -> Description:
    """Decode the description from a client. Raises ``ValueError`` unless it is safe to traverse."""
    try:
        description = msgspec.msgpack.decode(encoded, type=Description)
    except (msgspec.DecodeError, RecursionError) as problem:
        raise ValueError(str(problem)[:200]) from None
    for shape in (*description.values.values(), description.result):
        check_traversable(shape)
    return description


def check_traversable(
    shape: Shape, depth: int = 0, enclosing_records: int = 0, union_levels: int = 0
) -> None:
    """Raise ``ValueError`` for a shape that no type has, and on which a traversal would fail or be slow."""
    if depth > _DEPTH_MAX:
        raise ValueError(f"a type has more than {_DEPTH_MAX} levels")
    if not 0 <= shape.levels <= enclosing_records:
        raise ValueError(f"a recursive type refers to level {shape.levels} of {enclosing_records}")
    union_levels = union_levels + 1 if shape.kind == UNION else 0
    if union_levels > _UNION_LEVELS_MAX:
        raise ValueError(f"a union has more than {_UNION_LEVELS_MAX} levels")
    for part in shape.parts.values():
        check_traversable(part, depth + 1, enclosing_records + shape.is_record, union_levels)
    if shape.kind == UNION:
        tags = Counter(part.tag for part in shape.alternatives())
        if max(tags.values(), default=0) > _SIMILAR_ALTERNATIVES_MAX:
            raise ValueError("a union has alternatives that cannot be told apart")
