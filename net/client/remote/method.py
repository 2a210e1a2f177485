"""The decorator ``remote``, and the remote methods of a class."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping
from copy import copy
from functools import cached_property, lru_cache
from typing import (
    TYPE_CHECKING,
    Any,
    Concatenate,
    Final,
    Generic,
    ParamSpec,
    Protocol,
    Self,
    TypeVar,
    overload,
)
from weakref import WeakSet

from ...values import hints
from ...values.call_types import CallTypes
from ...values.methods import DeclaredMethod, declare
from .served_class import ServedClass
from .signature import Signature

if TYPE_CHECKING:
    from ..holding.handle import LockHandle

P = ParamSpec("P")
R = TypeVar("R", covariant=True)
Plain = TypeVar("Plain", covariant=True)

#: The classes of this process in which a method has ``remote``.
DECORATED_CLASSES: Final = WeakSet[type]()


class RemoteMethod(DeclaredMethod, Generic[P, R, Plain]):
    """A method with ``remote``. On an instance, it is the plain method.

    ``P`` are the parameters that a caller passes, ``R`` is the coroutine or the generator, and ``Plain`` is
    the type of the plain method.

    Attributes:
        owner: The class whose statement has it.
    """

    def __init__(self, function: Callable[..., Any], *, formerly: Mapping[str, str] | None) -> None:
        self.is_stream = inspect.isasyncgenfunction(function)
        if not (self.is_stream or inspect.iscoroutinefunction(function)):
            name = getattr(function, "__qualname__", repr(function))
            raise TypeError(
                f"@tercet.remote needs `async def`, because calls are cancelled, but {name} is not"
            )
        if isinstance(function, DeclaredMethod):
            raise TypeError(f"{function.__qualname__} is declared twice: keep one of its decorators")
        self.takes_held = _takes_held(function)
        super().__init__(function, formerly, supplied_count=self.takes_held)
        self.owner: type | None = None
        self._original = self  # of which this is a copy
        self._called_class: type | None = None  # from which a caller has taken it
        self._inherited: dict[type, RemoteMethod[P, R, Plain]] = {}

    def __set_name__(self, owner: type, name: str) -> None:
        super().__set_name__(owner, name)
        self.owner = self._called_class = owner
        DECORATED_CLASSES.add(owner)

    @overload
    def __get__(self, instance: None, owner: type) -> Self: ...
    @overload
    def __get__(self, instance: object, owner: type) -> Plain: ...
    def __get__(self, instance: object, owner: type) -> Any:
        if instance is not None:
            return self.function.__get__(instance, owner)
        # A class may also keep a method of an unrelated one as a constant.
        if owner is self.owner or self.owner not in owner.__mro__:
            return self
        # ``Printer.switch_off`` must reach only a printer, even if ``Device`` declares it.
        inherited = self._inherited.get(owner)
        if inherited is None:
            inherited = self._inherited[owner] = copy(self)
            inherited._called_class = owner
            vars(inherited).pop("declaration", None)
        return inherited

    def __call__(self, instance: object, /, *args: Any, **kwargs: Any) -> R:
        """Run the plain method, as in ``Base.method(self)``."""
        running: R = self.function(instance, *args, **kwargs)
        return running

    def __reduce__(self) -> tuple[Any, ...]:
        return getattr, (self._called_class, self.name)

    def __repr__(self) -> str:
        return f"{self.owner.__name__}.{self.name}" if self.owner else self.name

    @cached_property
    def service(self) -> str:
        """The name of the class that declares it. Raises ``TypeError`` as ``service_of`` does."""
        if self.owner is None:
            raise TypeError(f"{self.name} has @tercet.remote, but is not defined in a class")
        return service_of(self.owner)

    @cached_property
    def signature(self) -> Signature:
        """Its types, which may name classes that are defined after it. Raises ``TypeError``."""
        if self._original is not self:
            return self._original.signature
        return Signature(self, is_stream=self.is_stream)

    @cached_property
    def declaration(self) -> bytes:
        """What a caller tells a callee about it. Raises ``TypeError``."""
        return self.declaration_with(self.signature.types)

    def declaration_with(self, types: CallTypes) -> bytes:
        """Like ``declaration``, with a result of ``passed_on.types_to_describe``."""
        _ = self.service  # raises unless it has a class
        return self.signature.declare(types, served_class(self._called_class))


def _takes_held(function: Callable[..., Any]) -> bool:
    """Return whether Tercet passes ``held`` to a method. Raises ``TypeError`` if it is misplaced."""
    names = list(hints.signature(function).parameters)[1:]
    if "held" in names[1:]:
        raise TypeError(f"{function.__qualname__}: `held` must be the first parameter after `self`")
    return "held" in names


class _TakesHeld(Protocol[P, R]):
    def __call__(_, /, self: Any, held: LockHandle, *args: P.args, **kwargs: P.kwargs) -> R: ...


class _BoundWithHeld(Protocol[P, R]):
    # A unit test passes ``UNFENCED``, while an override may declare only ``LockHandle``.
    def __call__(self, held: Any, *args: P.args, **kwargs: P.kwargs) -> R: ...


class _RemoteDecorator(Protocol):
    @overload
    def __call__(self, function: _TakesHeld[P, R], /) -> RemoteMethod[P, R, _BoundWithHeld[P, R]]: ...
    @overload
    def __call__(
        self, function: Callable[Concatenate[Any, P], R], /
    ) -> RemoteMethod[P, R, Callable[P, R]]: ...


@overload
def remote(function: _TakesHeld[P, R], /) -> RemoteMethod[P, R, _BoundWithHeld[P, R]]: ...
@overload
def remote(function: Callable[Concatenate[Any, P], R], /) -> RemoteMethod[P, R, Callable[P, R]]: ...
@overload
def remote(*, formerly: Mapping[str, str]) -> _RemoteDecorator: ...
def remote(function: Any = None, /, *, formerly: Mapping[str, str] | None = None) -> Any:
    """Let other processes call an async method, or stream an async generator, while ``Client.serve`` runs.

    Each call runs in a task of its own, concurrently with the others. The task is cancelled with its caller,
    so the method must survive a cancellation at each ``await``. It has the permissions and the context
    variables of the ``serve`` block, and none of its caller's.

    If the first parameter is named ``held``, Tercet passes the handle of the block, and a caller omits it. A
    unit test calls the method on an instance, with ``tercet.UNFENCED`` as ``held``. If that parameter is
    annotated with another type than ``LockHandle``, ``serve`` and a call raise ``TypeError``.

    Args:
        formerly: As for ``command``.

    Values:
        Arguments, results and items have the types that a command may have, and are copied. An ``int`` has
        at most 64 bits. The arguments together, a result, and each item have at most 1.5 MiB.

        Arguments bind by name, and the callee supplies the defaults. If the two processes run different
        releases, a call that could lose or misread a value raises ``Unavailable``, and does not run.

        So does a call that would cross a conversion (``convert``) of a class in the signature. While such a
        conversion is declared, both processes must import its state machine before their first call or
        ``serve``. Keep the conversion until no process has the release before it.

        If the caller's class lacks an attribute, a command that the method calls may not erase that attribute
        with the default that was filled in. This also covers the tasks that the method starts, and further
        remote calls. It does not cover a value that the method leaves to another task or to a later call.

    Errors:
        A ``Rejected`` that the method has created reaches the caller as it is, and promises that the call had
        no effect. Any other exception becomes a ``RemoteError``. So does the rejection of a nested call or
        command, because the method may have had effects before it. In a simulated test, a built-in exception
        other than ``OSError`` counts as a bug, and fails the test even if the caller catches it.

    Generators:
        A generator runs at most 256 KiB ahead of its reader. A cancellation is thrown in at the ``yield``,
        so it may yield inside a nursery or a timeout, unless local code iterates it too.

    Subclasses:
        One class declares all remote methods of an instance, and its name identifies them. An override in a
        subclass runs, with or without this decorator. A method that is taken from a subclass reaches only
        the instances of that subclass. A subclass and its base take a key from each other, but two other
        subclasses do not: the later ``serve`` raises ``Conflict``.

    Classes with one name:
        The class may move to another module. Two classes from different modules count as different if each
        has a remote method that the other lacks, and then neither gets the keys or the calls of the other.
        One client cannot serve both at once, and in one process, neither takes the other's key. Otherwise
        they count as two releases of one class.

    Example::

        class Greeter:
            @tercet.remote
            async def greet(self, name: str) -> str:
                return f"hello, {name}"

        async with db.serve(Greeter(), "front-desk"):
            assert await db.at("front-desk").call(Greeter.greet, "Ann") == "hello, Ann"

    Raises:
        TypeError: The function is not async, or has ``*args``, ``**kwargs`` or a positional-only parameter,
            or ``formerly`` names no parameter.
    """
    return declare(RemoteMethod, function, formerly)


def remote_methods(kind: type) -> dict[str, RemoteMethod[..., Any, Any]]:
    """Return the remote methods of a class and of its bases, by name."""
    methods: dict[str, RemoteMethod[..., Any, Any]] = {}
    for base in reversed(kind.__mro__):
        methods |= {name: value for name, value in vars(base).items() if isinstance(value, RemoteMethod)}
    return methods


def service_of(kind: type) -> str:
    """Return the name of the class that declares the remote methods of ``kind``. Raises ``TypeError``."""
    return declaring_class(kind).__name__


def declaring_class(kind: type) -> type:
    """Return the class that declares the remote methods of ``kind``. Raises ``TypeError``."""
    if not isinstance(kind, type):
        raise TypeError(f"expected a class with @tercet.remote methods, got {kind!r:.100}")
    if hasattr(kind, "machine_version"):
        raise TypeError(f"{kind.__name__} is a state machine: move its remote methods into a plain class")
    declaring: dict[str, type] = {}
    for base in reversed(kind.__mro__):
        for name, value in vars(base).items():
            if isinstance(value, RemoteMethod):
                declaring.setdefault(name, base)
    classes = list(dict.fromkeys(declaring.values()))
    names = [base.__name__ for base in classes]
    if not names:
        raise TypeError(f"{kind.__name__} has no method with @tercet.remote")
    if len(names) > 1:
        raise TypeError(
            f"one class must declare all remote methods of {kind.__name__}, but {' and '.join(names)} do:"
            " move the declarations into one class, or serve one instance for each"
        )
    if not names[0].isidentifier():
        raise TypeError(f"the name of a class with remote methods must be an identifier, got {names[0]!r}")
    return classes[0]


@lru_cache(1024)
def served_class(kind: type) -> ServedClass:
    """Describe a class for other processes. Raises ``TypeError``."""
    declaring = declaring_class(kind)
    lineage = tuple(base.__name__ for base in reversed(kind.__mro__) if declaring in base.__mro__)
    return ServedClass(lineage, declaring.__module__, tuple(sorted(remote_methods(kind))))
