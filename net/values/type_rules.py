"""The rules on declared types. Each is a question about the parts that ``walk`` finds in an annotation.

The functions here raise ``NameError`` if a record refers to a class that is not defined yet.
"""

from __future__ import annotations

import sys
from collections.abc import Collection, Iterator, Mapping
from datetime import date, datetime, time
from types import UnionType
from typing import (
    Annotated,
    Any,
    Final,
    ForwardRef,
    Literal,
    NamedTuple,
    TypeVar,
    Union,
    get_args,
    get_origin,
)

import msgspec

from .records import Record, record_of, substitute

#: Pydantic's annotations that only constrain the values of another type.
_BASE_OF_CONSTRAINED_TYPE: Final = {
    "EmailStr": str, "PastDate": date, "FutureDate": date, "AwareDatetime": datetime,
    "NaiveDatetime": datetime, "PastDatetime": datetime, "FutureDatetime": datetime,
}  # fmt: skip
#: The modules of the collections whose elements may have any type unless one is given, as in a bare ``list``.
_MODULES_OF_GENERIC_COLLECTIONS: Final = ("builtins", "collections.abc")
BINARY_TYPES: Final = (bytes, bytearray, memoryview)
_STRINGS: Final = (str, *BINARY_TYPES)
#: These forms only qualify their arguments.
_QUALIFIERS: Final = ("Final", "Required", "NotRequired", "ReadOnly")


class TypeParameter(TypeError):
    """An annotation contains a type parameter, which msgspec would treat as ``Any``."""


class Part(NamedTuple):
    """A type that occurs in an annotation."""

    annotation: Any
    origin: Any  # ``list`` for ``list[int]``; the annotation itself if it has no arguments
    record: Record | None  # None: it is not a record
    owner: Record | None  # the innermost record in whose fields it occurs; None outside any record


def walk(annotation: Any) -> Iterator[Part]:
    """Yield an annotation and every type in it, each before its own parts.

    The parts are type arguments, the targets of aliases, and the types of the fields of records, with their
    type arguments filled in. A record is entered once, so it may be recursive. Where an alias refers to
    itself, the part is a ``ForwardRef``. A collection without arguments has the part ``Any``.
    """
    entered: list[Any] = []  # not a set, because ``Annotated`` may hold anything

    def visit(kind: Any, owner: Record | None, aliases: tuple[Any, ...]) -> Iterator[Part]:
        """``aliases`` has those that are being expanded."""
        origin = get_origin(kind) or kind
        if kind in aliases:
            kind = ForwardRef(origin.__name__)
            origin = kind
        record = record_of(origin)
        yield Part(kind, origin, record, owner)

        arguments = get_args(kind)
        target = alias_target(origin)
        if record is not None:
            if kind not in entered:
                entered.append(kind)
                for field in record.fields_with(arguments):
                    yield from visit(field.type, record, ())
        elif target is not None:
            given = dict(zip(getattr(origin, "__type_params__", ()), arguments, strict=False))
            yield from visit(substitute(target, given), owner, (*aliases, kind))
        else:
            for part in _parts_of(origin, arguments):
                yield from visit(part, owner, aliases)

    return visit(annotation, None, ())


def _parts_of(origin: Any, arguments: tuple[Any, ...]) -> list[Any]:
    """Return the types directly inside an annotation that is neither a record nor an alias."""
    if origin is Literal:
        return []
    if origin is Annotated:
        return [arguments[0]]
    if arguments:
        return [argument for argument in arguments if argument is not ...]
    if not isinstance(origin, type):
        return []
    if constrained_base(origin) is not origin:
        return [constrained_base(origin)]
    is_collection = issubclass(origin, Collection) and origin not in _STRINGS
    return [Any] if is_collection and origin.__module__ in _MODULES_OF_GENERIC_COLLECTIONS else []


def alias_target(annotation: Any) -> Any:
    """Return what a ``NewType`` or a ``type`` statement stands for; None for any other annotation."""
    pydantic: Any = sys.modules.get("pydantic")
    # A program may have imported an old Pydantic for another purpose.
    if hasattr(pydantic, "JsonValue") and annotation is pydantic.JsonValue:
        return Any  # this is a recursive alias for any JSON data, which msgspec decodes without a type
    if hasattr(annotation, "__supertype__"):
        return annotation.__supertype__
    return getattr(annotation, "__value__", None)


def constrained_base(cls: type) -> type:
    """Return ``str`` for Pydantic's ``EmailStr``, and so on. Return any other class unchanged."""
    if not cls.__module__.startswith("pydantic."):
        return cls
    return _BASE_OF_CONSTRAINED_TYPE.get(cls.__name__, cls)


def records_in(annotation: Any) -> Iterator[Record]:
    """Yield the records in a type, at any level."""
    return (part.record for part in walk(annotation) if part.record is not None)


def has_models(annotation: Any) -> bool:
    """Return whether a Pydantic model occurs in a type, at any level."""
    return "pydantic" in sys.modules and any(record.is_model for record in records_in(annotation))


def has_times(annotation: Any) -> bool:
    """Return whether a type declares a ``datetime`` or a ``time`` at any level."""
    return any(part.origin is datetime or part.origin is time for part in walk(annotation))


def has_floats(annotation: Any) -> bool:
    """Return whether a type declares a ``float`` at any level."""
    return any(part.origin is float for part in walk(annotation))


def allows_unset(annotation: Any) -> bool:
    """Return whether a value of a type can be ``msgspec.UNSET``, as one of ``int | UnsetType`` can."""
    if get_origin(annotation) in (Union, UnionType, Annotated):
        return any(map(allows_unset, get_args(annotation)))
    return annotation is msgspec.UnsetType


def has_bytes(annotation: Any) -> bool:
    """Return whether a type declares one of the ``BINARY_TYPES`` at any level."""
    return any(part.origin in BINARY_TYPES for part in walk(annotation))


def has_untyped_part(annotation: Any) -> bool:
    """Return whether some part of a type allows any value, as ``Any``, ``object`` or a bare ``list`` does."""
    return any(
        part.origin is Any or part.origin is object or isinstance(part.origin, TypeVar)
        for part in walk(annotation)
    )


def has_class_defaults(annotation: Any) -> bool:
    """Return whether a type has a dataclass whose instances may leave a default in the class.

    msgspec does not encode such a default (see ``parts.fill_defaults``).
    """
    for record in records_in(annotation):
        for field in record.fields if record.is_dataclass else ():
            if field.default is not msgspec.NODEFAULT:
                return True
    return False


def check_resolved(annotation: Any, where: str) -> None:
    """Raise ``TypeError`` if a type has a recursive alias, or ``TypeParameter``, at any level.

    Args:
        where: Names the annotation in the message.
    """
    for part in walk(annotation):
        if isinstance(part.annotation, TypeVar):
            raise TypeParameter(
                f"{where} has the type parameter {part.annotation.__name__}: declare it with a concrete "
                "type. A subclass of a generic state machine must declare such fields and methods again"
            )
        # ``get_type_hints`` also leaves a reference unresolved where an alias refers to itself.
        if isinstance(part.annotation, ForwardRef):
            name = part.annotation.__forward_arg__
            raise TypeError(f"{where} has the recursive alias {name}: use a dataclass that refers to itself")
        if part.record is not None and not get_args(part.annotation):
            # Inside ``Outer[T]``, Pydantic reduces ``Inner[T]`` to the bare class.
            outer_parameters = () if part.owner is None else part.owner.parameters
            if not set(part.record.parameters) <= set(outer_parameters):
                name = part.origin.__name__
                raise TypeParameter(f"{where} has the generic class {name} without types: write {name}[...]")


def reject_omitted_defaults(annotation: Any) -> None:
    """Raise ``TypeError`` if a type contains a Struct with ``omit_defaults=True``.

    Such a Struct does not store an attribute that equals its default. If a later class had another default,
    the stored value would silently be read as that one.
    """
    if any(record.omits_defaults for record in records_in(annotation)):
        raise TypeError("with omit_defaults=True, a new default would change the stored values")


def reject_non_json_keys(annotation: Any) -> None:
    """Raise ``TypeError`` if a type has a dict whose keys cannot be those of a JSON object."""
    for part in walk(annotation):
        is_mapping = (
            part.record is None and isinstance(part.origin, type) and issubclass(part.origin, Mapping)
        )
        for key_type in get_args(part.annotation)[:1] if is_mapping else ():
            if any(key.record or key.origin in (tuple, frozenset, bool) for key in walk(key_type)):
                raise TypeError("dict keys must be strings or numbers in JSON: use a list of pairs")


def reject_ignored_declarations(annotation: Any) -> None:
    """Raise ``TypeError`` if a type has state that is not stored, or a constraint that nothing checks."""
    for part in walk(annotation):
        if part.record is not None and part.record.lost_state:
            raise TypeError(part.record.lost_state)
        is_in_model = part.owner is not None and part.owner.is_model
        if part.origin is Annotated and not is_in_model:
            for metadata in part.annotation.__metadata__:
                if _is_pydantic_constraint(metadata):
                    raise TypeError(
                        f"Pydantic checks {metadata!r} only in a model: move it into one, or use msgspec.Meta"
                    )


def _is_pydantic_constraint(metadata: Any) -> bool:
    package, _, _ = type(metadata).__module__.partition(".")
    # A ``Field(...)`` lists its constraints in ``metadata``, and is harmless if it has only a description.
    # Any other object from these packages, such as ``Gt(0)``, is a constraint itself.
    is_harmless_field = hasattr(metadata, "metadata") and not metadata.metadata
    return package in ("pydantic", "annotated_types") and not is_harmless_field


def reject_unsupported_classes(wire_type: Any) -> None:
    """Raise ``TypeError`` if msgspec does not know a part of a wire type (see ``models``)."""
    for part in walk(wire_type):
        name = getattr(part.origin, "__name__", part.origin)
        if part.record is not None and part.record.is_model:
            # A generated Struct has replaced each model, except inside these classes.
            holders = "NamedTuple, TypedDict or attrs class"
            raise TypeError(f"the model {name} cannot be in a {holders}: put it in a model or a dataclass")
        is_form = part.origin in (Annotated, Literal, Union, UnionType) or name in _QUALIFIERS
        if part.record is not None or is_form or part.origin in (object, msgspec.UnsetType):
            continue
        if isinstance(msgspec.inspect.type_info(part.origin), msgspec.inspect.CustomType):
            raise TypeError(
                f"the type {name} is not supported: use numbers, str, bytes, dates, Decimal, UUID, enums, "
                "list, set, tuple, dict, dataclasses, msgspec.Struct or Pydantic models"
            )
