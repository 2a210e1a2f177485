"""What commands, queries and remote methods have in common: their declaration, and their types."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import cached_property, partial, update_wrapper
from inspect import Parameter
from operator import attrgetter
from types import FunctionType
from typing import Any, Self

from msgspec.structs import replace

from .call_types import CallTypes, fixed_defaults_shape, shape_with_defaults
from .hints import method_types, signature
from .shape import Shape, encode_default
from .type_rules import check_resolved


class DeclaredMethod:
    """A method that other programs can call. To ``inspect``, ``abc`` and ``unittest.mock``, it is a function.

    Raises ``TypeError`` if an argument could not be passed by name, or if ``formerly`` is invalid.

    Attributes:
        function: The undecorated method.
        name: That of the attribute.
        parameters: Those that a caller passes.
        former_names: The former name of each renamed parameter.
    """

    __name__: str
    __qualname__: str

    def __init__(
        self, function: Callable[..., Any], formerly: Mapping[str, str] | None, *, supplied_count: int = 0
    ) -> None:
        """``supplied_count`` is the number of parameters after ``self`` that Tercet passes itself."""
        update_wrapper(self, function)  # type: ignore[arg-type]  # each subclass is callable
        # ``functools.wraps`` may have given the function the cached properties of another declared method.
        for name, attribute in vars(type(self)).items():
            if isinstance(attribute, cached_property):
                vars(self).pop(name, None)
        self.function = function
        self.name = function.__name__
        self.parameters = _checked_parameters(function)[supplied_count:]
        self.former_names = {} if formerly is None else self._checked_former_names(formerly)

    def __set_name__(self, owner: type[Any], name: str) -> None:
        self.name = name

    def __copy__(self) -> Self:
        """``copy`` would otherwise use ``__reduce__``, with which each subclass is pickled by its name."""
        duplicate = object.__new__(type(self))
        vars(duplicate).update(vars(self))
        return duplicate

    # ``create_autospec`` mocks only an instance of ``FunctionType`` as a method, which omits ``self``.
    __class__ = property(lambda self: FunctionType)
    __closure__ = property(attrgetter("function.__closure__"))
    __code__ = property(attrgetter("function.__code__"))
    __defaults__ = property(attrgetter("function.__defaults__"))
    __globals__ = property(attrgetter("function.__globals__"))
    __kwdefaults__ = property(attrgetter("function.__kwdefaults__"))

    def _checked_former_names(self, formerly: Mapping[str, str]) -> dict[str, str]:
        where = f"{self.__qualname__} has formerly={formerly!r}"
        if not isinstance(formerly, Mapping) or not all(isinstance(old, str) for old in formerly.values()):
            usage = 'formerly={"order_id": "id"}'
            raise TypeError(f"{where}: give each parameter its former name, as in {usage}")
        names = [parameter.name for parameter in self.parameters]
        for new, old in formerly.items():
            if new not in names:
                raise TypeError(f"{where}, but no parameter {new}: write the present name first")
            if old in names or list(formerly.values()).count(old) > 1:
                raise TypeError(f"{where}, but {old} also names another parameter: use it for only one")
        return dict(formerly)


def declare(create: Callable[..., DeclaredMethod], function: Any, formerly: Mapping[str, str] | None) -> Any:
    """Return the declared method, or the decorator that creates it if only ``formerly`` was passed."""
    if function is None and formerly is not None:
        return partial(create, formerly=formerly)
    return create(function, formerly=formerly)


def _checked_parameters(function: Callable[..., Any]) -> list[Parameter]:
    """Return the parameters of a method without ``self``. A caller may pass any of them by name."""
    parameters = list(signature(function).parameters.values())[1:]
    for parameter in parameters:
        if parameter.kind not in (Parameter.POSITIONAL_OR_KEYWORD, Parameter.KEYWORD_ONLY):
            raise TypeError(
                f"{function.__qualname__}: the parameter {parameter} is not supported: name each argument"
            )
    return parameters


class MethodTypes:
    """The evaluated annotations of a method. Raises ``NameError`` or ``TypeError`` if one is unresolved.

    Attributes:
        hints: Those that it has, by parameter, and under "return".
        parameters: The type of each parameter that a caller passes, in order.
    """

    def __init__(self, method: DeclaredMethod) -> None:
        self._method = method
        self.hints = method_types(method.function, include_extras=True)
        for annotation in self.hints.values():
            check_resolved(annotation, method.function.__qualname__)
        self.parameters = {each.name: self.hints.get(each.name, Any) for each in method.parameters}
        self.result = self.hints.get("return", Any)

    def parameter_shapes(self, shape: Callable[[Any], Shape]) -> dict[str, Shape]:
        """Return the shape of each parameter in order, given the function that returns that of a type."""
        shapes = {}
        for parameter in self._method.parameters:
            former_name = self._method.former_names.get(parameter.name)
            shapes[parameter.name] = replace(
                shape(self.parameters[parameter.name]),
                is_optional=parameter.default is not Parameter.empty,
                former_names=() if former_name is None else (former_name,),
            )
        return shapes

    def describe(self, result: Any) -> CallTypes:
        """Return what another program compares, if it receives ``result``. This calls factories once."""
        shapes = self.parameter_shapes(shape_with_defaults)
        for parameter in self._method.parameters:
            if parameter.default is not Parameter.empty:
                with suppress(TypeError, ValueError, OverflowError, RecursionError):
                    default = encode_default(parameter.name, parameter.default)
                    shapes[parameter.name] = replace(shapes[parameter.name], default=default)
        return CallTypes(shapes, fixed_defaults_shape(result))
