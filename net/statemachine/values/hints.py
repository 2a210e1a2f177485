"""Evaluate the annotations whose types are needed: those of fields, and of commands and queries.

Any other annotation may name a type that exists only for type checkers. From Python 3.14 on, reading
annotations evaluates them (PEP 649), and ``FORWARDREF`` keeps an undefined name from raising ``NameError``.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import (
    Annotated,
    Any,
    ClassVar,
    ForwardRef,
    Literal,
    TypeVar,
    get_args,
    get_origin,
    get_type_hints,
)

from .codec import is_record_class
from .models import is_model, model_fields

if sys.version_info >= (3, 14):
    from annotationlib import Format, get_annotations


class UnresolvedType(TypeError):
    """An annotation names a type that is not defined, or not yet."""


class TypeParameter(TypeError):
    """An annotation contains a type parameter, which msgspec would treat as ``Any``."""


def own_annotations(cls: type) -> dict[str, Any]:
    """Return the annotations of a class without those of its bases. They may be unresolved."""
    if sys.version_info >= (3, 14):
        return get_annotations(cls, format=Format.FORWARDREF)
    else:
        return dict(vars(cls).get("__annotations__", {}))


def signature(function: Callable[..., Any], *, follow_wrapped: bool = True) -> inspect.Signature:
    """Like ``inspect.signature``, but the annotations may be unresolved."""
    if sys.version_info >= (3, 14):
        return inspect.signature(function, follow_wrapped=follow_wrapped, annotation_format=Format.FORWARDREF)
    else:
        return inspect.signature(function, follow_wrapped=follow_wrapped)


def attribute_type(cls: type, name: str) -> Any:
    """Evaluate the annotation of one attribute, which may be inherited. Raises ``NameError``."""
    owner = next(base for base in cls.__mro__ if name in own_annotations(base))
    holder = type(owner.__name__, (), {"__annotations__": {name: own_annotations(owner)[name]}})
    module_names = getattr(sys.modules.get(owner.__module__), "__dict__", {})
    # As in ``get_type_hints``, the module's names take precedence, so that ``date: date = ...`` works.
    names = module_names | {parameter.__name__: parameter for parameter in _declared_parameters(owner)}
    return get_type_hints(holder, dict(vars(owner)), names, include_extras=True)[name]


def method_types(function: Callable[..., Any], *, include_extras: bool = False) -> dict[str, Any]:
    """Like ``get_type_hints`` for a method, but without evaluating the annotation of ``self``."""
    declared = signature(function)
    parameters = list(declared.parameters.values())[1:]
    by_name = {parameter.name: parameter.annotation for parameter in parameters}
    by_name["return"] = declared.return_annotation
    holder = SimpleNamespace(
        __annotations__={name: kind for name, kind in by_name.items() if kind is not declared.empty},
        __type_params__=_declared_parameters(function),
        __wrapped__=function,  # provides the global names
    )
    return get_type_hints(holder, include_extras=include_extras)


def _declared_parameters(owner: object) -> tuple[Any, ...]:
    """Return the ``T`` of ``class Box[T]`` or ``def first[T]`` (PEP 695)."""
    return getattr(owner, "__type_params__", ())


def check_resolved(annotation: Any, where: str) -> None:
    """Raise ``TypeError`` if a type has a recursive alias, or ``TypeParameter``, at any level.

    Args:
        where: Names the annotation in the message.
    """
    seen_records: set[type] = set()

    def visit(kind: Any, bound: tuple[Any, ...], aliases: tuple[Any, ...]) -> None:
        """``bound`` has the type parameters with an argument, and ``aliases`` those being expanded."""
        origin = get_origin(kind) or kind
        if origin is Literal or kind is getattr(sys.modules.get("pydantic"), "JsonValue", None):
            return
        if isinstance(kind, TypeVar) and kind not in bound:
            raise TypeParameter(
                f"{where} has the type parameter {kind.__name__}: declare it with a concrete type. A "
                "subclass of a generic state machine must declare such fields and methods again"
            )
        # ``get_type_hints`` leaves a reference unresolved where an alias refers to itself.
        if isinstance(kind, ForwardRef) or origin in aliases:
            name = kind.__forward_arg__ if isinstance(kind, ForwardRef) else origin.__name__
            raise TypeError(f"{where} has the recursive alias {name}: use a dataclass that refers to itself")
        arguments = get_args(kind)[:1] if origin is Annotated else get_args(kind)
        for argument in arguments:
            visit(argument, bound, aliases)

        if hasattr(origin, "__supertype__"):  # a ``NewType``
            visit(origin.__supertype__, bound, aliases)
        elif hasattr(origin, "__value__"):  # a ``type`` statement
            visit(origin.__value__, _declared_parameters(origin) if arguments else (), (*aliases, origin))
        elif _has_attributes(origin):
            if _parameters(origin) and not arguments and not set(_parameters(origin)) <= set(bound):
                name = origin.__name__
                raise TypeParameter(f"{where} has the generic class {name} without types: write {name}[...]")
            if origin not in seen_records:
                seen_records.add(origin)
                for attribute in _attribute_types(origin):
                    visit(attribute, (*_parameters(origin), *_bound_by_bases(origin)), ())

    visit(annotation, (), ())


def _parameters(cls: Any) -> tuple[Any, ...]:
    """Return the type parameters of a class that have no argument."""
    if hasattr(cls, "__pydantic_generic_metadata__"):
        return tuple(cls.__pydantic_generic_metadata__["parameters"])
    return getattr(cls, "__parameters__", ())


def _bound_by_bases(cls: Any) -> Iterator[Any]:
    """Yield the type parameters that get an argument by inheritance, as in ``class IntBox(Box[int])``."""
    for base in vars(cls).get("__orig_bases__", cls.__bases__):
        origin = get_origin(base) or base
        if get_args(base):
            yield from _parameters(origin)
        if isinstance(origin, type):  # ``NamedTuple`` and ``TypedDict`` are functions
            yield from _bound_by_bases(origin)


def _has_attributes(kind: Any) -> bool:
    """Return whether ``kind`` is a record, which includes a ``NamedTuple`` and a ``TypedDict``."""
    return is_record_class(kind) or hasattr(kind, "_fields") or hasattr(kind, "__required_keys__")


def _attribute_types(record: Any) -> list[Any]:
    if is_model(record):
        return [field.annotation for field in model_fields(record).values()]
    return [kind for kind in get_type_hints(record).values() if get_origin(kind) is not ClassVar]
