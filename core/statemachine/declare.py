"""What a user writes: a class with fields, commands and queries.

    class Counter(StateMachine):
        value: int = 0

        @command
        def add(self, n: int) -> int:
            self.value += n
            return self.value

        @query
        def read(self) -> int:
            return self.value

By itself this is an ordinary class, to be tried in a test without any cluster: ``Counter().add(1)``. In a
cluster every member has one, commands are entries of the log, and the annotated fields are the state. What a
mistake in the class will lead to is said when it is defined, in a sentence that tells what to write instead.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from copy import copy, deepcopy
from inspect import get_annotations, isasyncgenfunction, iscoroutinefunction, isgeneratorfunction
from types import MethodType
from typing import Any, ClassVar, Concatenate, Generic, ParamSpec, Self, TypeVar, overload

from .sets import with_sorted_sets

__all__ = ["Field", "Method", "StateMachine", "command", "query"]

P = ParamSpec("P")
R = TypeVar("R")
Function = TypeVar("Function", bound=Callable[..., Any])

_EMPTY: dict[str, Callable[[], Any]] = {"dict": dict, "list": list, "set": set}
_CONTAINER = re.compile(r"(?:<class ')?(dict|list|set)\b")
_NAME = re.compile(r"[a-z][a-z0-9_-]{0,99}")


class Method(Generic[P, R]):
    """A method that clients can call by name; ``command`` or ``query``."""

    is_query: ClassVar[bool]

    def __init__(self, function: Callable[Concatenate[Any, P], R]) -> None:
        kind = type(self).__name__
        if not callable(function):
            raise TypeError(f"write @{kind} without arguments above a method")
        if iscoroutinefunction(function) or isasyncgenfunction(function) or isgeneratorfunction(function):
            raise TypeError(
                f"{function.__qualname__}: a {kind} cannot be async or yield. It runs on every member between"
                " two entries of the log, where nothing may wait: write a plain def, and wait in the client"
            )
        self.function = function
        self.name = function.__name__
        self.machine = ""
        self.earlier: dict[int, Callable[..., Any]] = {}
        self.__doc__ = function.__doc__

    def __set_name__(self, owner: type[StateMachine], name: str) -> None:
        self.name = name

    @overload
    def __get__(self, instance: None, owner: type[StateMachine]) -> Method[P, R]: ...
    @overload
    def __get__(self, instance: StateMachine, owner: type[StateMachine]) -> Callable[P, R]: ...
    def __get__(self, instance: StateMachine | None, owner: type[StateMachine]) -> Any:
        if instance is not None:
            return MethodType(self.function, instance)
        if owner.machine_name == self.machine:
            return self
        inherited = copy(self)
        inherited.machine = owner.machine_name
        return inherited

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.machine}.{self.name}>"

    def before(self, version: int) -> Callable[[Function], Function]:
        """Let the decorated method be this one until ``version`` of the machine is in force.

        Entries that were made until then are carried out by it for ever, so that a member that reads its log
        again comes to the state that the others have. It may take other arguments.
        """

        def keep(function: Function) -> Function:
            self.earlier[version] = function
            return function

        return keep


class command(Method[P, R]):
    """Declare a method that changes the state: a call is an entry of the log, applied by every member.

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
    """Declare a method that only looks: a call is answered by one member, linearizably, without an entry.

    Example::

        class Shop(tercet.StateMachine):
            tickets: int = 2

            @tercet.query
            def left(self) -> int:
                return self.tickets

        assert Shop().left() == 2
    """

    is_query = True


class Field:
    """A field of the state, with the value that it has in the beginning."""

    def __init__(self, name: str, default: Any) -> None:
        self.name = name
        self.default = default

    def __get__(self, machine: StateMachine | None, owner: type) -> Any:
        """Called where the instance holds no value yet: then it gets one."""
        if machine is None:
            return self.default
        state = machine._state
        value = with_sorted_sets(deepcopy(self.default)) if state is None else state.load(self.name)
        machine.__dict__[self.name] = value
        return value


class StateMachine:
    """Base of replicated state machines.

    Class arguments:
        name: by which clients call it: small letters, digits, ``-`` and ``_``, at most 100. Without one it is
            the class's own: ``JobQueue`` is ``job_queue``.
        version: of the code, from 1. A higher one comes into force when every member has it.

    Annotated fields are the state, with the value that they begin with; a dict, list or set begins empty.
    A ``dict`` may be as large as memory allows: only the entries that a command touches are written.
    Everything else is written whole when it has changed. Types are those of msgspec: numbers (integers of 64
    bits), text, bytes, dates, lists, sets, dataclasses, ``msgspec.Struct`` and so on. A set that is read from
    a field or an argument iterates in sorted order, and ``pop`` removes its smallest element.

    Example::

        class Counter(tercet.StateMachine):
            value: int = 0

            @tercet.command
            def add(self, n: int) -> int:
                self.value += n
                return self.value

        assert Counter().add(2) == 2  # in a cluster: await db.call(Counter.add, 2)
    """

    __slots__ = ("__dict__", "_state")
    _state: Any  # the ``State`` that fields are read from; None: the instance holds them itself

    machine_name: ClassVar[str]
    machine_version: ClassVar[int]

    def __new__(cls) -> Self:
        """An instance that stands by itself, for tests."""
        machine = super().__new__(cls)
        machine._state = None
        return machine

    def __init_subclass__(cls, *, name: str = "", version: int = 1, **rest: Any) -> None:
        super().__init_subclass__(**rest)
        cls.machine_name = name or re.sub(r"(?<=[a-z0-9])(?=[A-Z])", "_", cls.__name__).strip("_").lower()
        cls.machine_version = version
        if not _NAME.fullmatch(cls.machine_name):
            raise ValueError(f"{cls.machine_name!r} is no name for a state machine: use a-z, 0-9, - and _")
        if not 1 <= version < 1 << 31:
            raise ValueError(f"{cls.__name__}: versions are whole numbers from 1, got {version!r}")
        annotations = get_annotations(cls)
        for field, value in list(vars(cls).items()):
            if isinstance(value, Method):
                value.machine = cls.machine_name
            elif field not in annotations and isinstance(value, dict | list | set) and field[:2] != "__":
                raise TypeError(
                    f"{cls.__name__}.{field} would be shared by all and replicated by nobody: give it a type,"
                    f" e.g. {field}: {type(value).__name__}[...], and it is part of the state"
                )
        for field, kind in annotations.items():
            if "ClassVar" in str(kind):
                continue
            container = _CONTAINER.match(str(kind))
            if field in vars(cls):
                default = vars(cls)[field]
            elif container is not None:
                default = _EMPTY[container[1]]()
            else:
                raise TypeError(f"{cls.__name__}.{field} needs a value to begin with: {field}: {kind} = ...")
            setattr(cls, field, Field(field, default))

    def upgrade(self, version: int) -> None:
        """Make the state that of ``version`` out of the one before; for a new version to override.

        Called once for every version that comes into force, by every member at the same entry. What it
        raises is undone, and the machine goes on in the version that it had.
        """
