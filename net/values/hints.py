"""Evaluate the annotations whose types are needed: those of fields, and of declared methods.

The results have no ``type`` aliases.

Any other annotation may name a type that exists only for type checkers. From Python 3.14 on, reading
annotations evaluates them (PEP 649), and ``FORWARDREF`` keeps an undefined name from raising ``NameError``.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable
from types import SimpleNamespace
from typing import (
    Any,
    get_type_hints,
)

from .aliases import without_aliases

if sys.version_info >= (3, 14):
    from annotationlib import Format, get_annotations


class UnresolvedType(TypeError):
    """An annotation names a type that is not defined, or not yet."""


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
    return without_aliases(get_type_hints(holder, dict(vars(owner)), names, include_extras=True)[name])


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
    hints = get_type_hints(holder, include_extras=include_extras)
    return {name: without_aliases(kind) for name, kind in hints.items()}


def _declared_parameters(owner: object) -> tuple[Any, ...]:
    """Return the ``T`` of ``class Box[T]`` or ``def first[T]`` (PEP 695)."""
    return getattr(owner, "__type_params__", ())
