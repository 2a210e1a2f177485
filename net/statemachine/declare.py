"""The members of a state machine class: commands, queries and fields."""

from __future__ import annotations

import sys
from collections.abc import Callable
from copy import copy, deepcopy
from functools import wraps
from inspect import isasyncgenfunction, iscoroutinefunction, isgeneratorfunction, signature
from types import FrameType, MethodType
from typing import Any, ClassVar, Concatenate, Generic, ParamSpec, Protocol, TypeVar, TypeVarTuple, overload

__all__ = ["ByPosition", "Field", "Method", "command", "is_in_call", "query"]

P = ParamSpec("P")
R = TypeVar("R")
Ts = TypeVarTuple("Ts")
Result = TypeVar("Result", covariant=True)

#: The keyword arguments that ``Client.call`` does not pass on to the method.
_CALL_OPTIONS = ("held", "idempotency_key", "serializable")


class Method(Generic[P, R]):
    """A method that clients can call by name: a ``command`` or a ``query``."""

    is_query: ClassVar[bool]

    def __init__(self, function: Callable[Concatenate[Any, P], R]) -> None:
        kind = type(self).__name__
        if not callable(function):
            raise TypeError(f"write @{kind} without arguments above a method")
        if iscoroutinefunction(function) or isasyncgenfunction(function) or isgeneratorfunction(function):
            raise TypeError(
                f"{function.__qualname__}: a {kind} cannot be async or yield, because it must not block "
                "other calls: write a plain def, and wait in the client"
            )
        for name in signature(function).parameters:
            if name in _CALL_OPTIONS:
                raise TypeError(
                    f"{function.__qualname__}: rename the parameter {name}, because db.call(..., {name}=...) "
                    "is an option of the call and does not reach the method"
                )
        self.function = function
        self.name = function.__name__
        self.machine = ""
        self.__doc__ = function.__doc__

        @wraps(function)
        def alone(machine: Any, /, *args: Any, **named: Any) -> Any:
            return machine._standalone().call(machine, self, args, named)

        self._alone = alone

    def __set_name__(self, owner: type[Any], name: str) -> None:
        self.name = name

    @overload
    def __get__(self, instance: None, owner: type[Any]) -> Method[P, R]: ...
    @overload
    def __get__(self, instance: object, owner: type[Any]) -> Callable[P, R]: ...
    def __get__(self, instance: Any, owner: type[Any]) -> Any:
        if instance is not None:
            return MethodType(self._alone if instance._transaction is None else self.function, instance)
        if owner.machine_name == self.machine:
            return self
        inherited = copy(self)
        inherited.machine = owner.machine_name
        return inherited

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.machine}.{self.name}>"


class ByPosition(Protocol[*Ts, Result]):
    """For type checkers: a ``Method`` that can be called with the positional arguments ``Ts``."""

    @property
    def function(self) -> Callable[[Any, *Ts], Result]:
        """The undecorated method."""


class command(Method[P, R]):
    """Declare a method that changes the state. The leader runs it, and Raft replicates its changes.

    Example::

        class Shop(tercet.StateMachine):
            tickets: int = 2

            @tercet.command
            def buy(self) -> int:
                if not self.tickets:
                    raise tercet.Rejected("sold out")
                self.tickets -= 1
                return self.tickets

        assert Shop().buy() == 1
    """

    is_query = False


class query(Method[P, R]):
    """Declare a read-only method. One member serves each call, linearizably and without a log entry.

    Example::

        class Shop(tercet.StateMachine):
            tickets: int = 2

            @tercet.query
            def left(self) -> int:
                return self.tickets

        assert Shop().left() == 2
    """

    is_query = True


def is_in_call() -> bool:
    """Return whether a command, a query or ``upgrade`` is running in this thread.

    This searches the stack, so that an ordinary call does not pay for setting a flag.
    """
    frame: FrameType | None = sys._getframe()
    while frame is not None and frame.f_globals.get("__name__") != f"{__package__}.transaction":
        frame = frame.f_back
    return frame is not None


class Field:
    """A state field and its initial value."""

    def __init__(self, name: str, default: Any) -> None:
        self.name = name
        self.default = default

    def __get__(self, machine: Any, owner: type) -> Any:
        """Decode the value on first access and cache it in the instance."""
        if machine is None:
            if is_in_call():
                raise TypeError(
                    f"{owner.__name__}.{self.name} is only the initial value: use self.{self.name}"
                )
            return self.default
        transaction = machine._transaction
        if transaction is not None:
            value = transaction.load(self.name)
        elif self.default is None:  # also a ``Table``
            value = machine._standalone().load(self.name)
        else:
            value = deepcopy(self.default)
        machine.__dict__[self.name] = value
        return value
