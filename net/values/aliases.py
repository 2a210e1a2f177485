"""Replace each ``type`` alias in an annotation by the type that it stands for."""

from __future__ import annotations

from collections.abc import Mapping
from operator import is_
from types import NoneType, UnionType
from typing import Annotated, Any, Literal, TypeVar, Union, get_args, get_origin


def without_aliases(annotation: Any) -> Any:
    """Return an annotation as if its aliases were written out. Raises ``NameError``.

    An alias stays where it refers to itself, so that ``type_rules.check_resolved`` reports it.
    """
    return _expand(annotation, {}, ())


def _expand(annotation: Any, given: Mapping[Any, Any], enclosing: tuple[Any, ...]) -> Any:
    """``given`` has the type arguments of the innermost of the ``enclosing`` aliases."""
    if isinstance(annotation, TypeVar):
        return given.get(annotation, annotation)
    origin = get_origin(annotation)
    if origin is Literal:
        return annotation
    written = get_args(annotation)
    arguments = tuple(_expand(argument, given, enclosing) for argument in written)

    alias = origin or annotation
    if _is_alias(alias) and alias not in enclosing:
        target = NoneType if alias.__value__ is None else alias.__value__
        type_arguments = dict(zip(alias.__type_params__, arguments, strict=False))
        return _expand(target, type_arguments, (*enclosing, alias))
    if all(map(is_, arguments, written)):
        return annotation
    if origin is Annotated:
        return Annotated[(arguments[0], *written[1:])]
    generic: Any = Union if origin is UnionType else origin
    return generic[arguments[0] if len(arguments) == 1 else arguments]


def _is_alias(annotation: Any) -> bool:
    # ``typing_extensions`` has a class of its own. Pydantic's ``JsonValue`` is recursive, but supported.
    return type(annotation).__name__ == "TypeAliasType" and not annotation.__module__.startswith("pydantic.")
