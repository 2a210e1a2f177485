"""The decorator ``remote``, and the remote methods of a class."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from functools import cached_property
from typing import TYPE_CHECKING, Any, Concatenate, Generic, ParamSpec, Protocol, Self, TypeVar, overload

from .signature import Signature, parameters_of

if TYPE_CHECKING:
    from ..holding.handle import LockHandle

P = ParamSpec("P")
R = TypeVar("R", covariant=True)
Plain = TypeVar("Plain", covariant=True)


class RemoteMethod(Generic[P, R, Plain]):
    """A method with ``remote``. On an instance, it is the plain method.

    ``P`` are the parameters that a caller passes, ``R`` is the coroutine or the generator, and ``Plain`` is
    the type of the plain method.
    """

    def __init__(self, function: Callable[..., Any]) -> None:
        self.is_stream = inspect.isasyncgenfunction(function)
        if not (self.is_stream or inspect.iscoroutinefunction(function)):
            name = getattr(function, "__qualname__", repr(function))
            raise TypeError(
                f"@tercet.remote needs `async def`, because calls are cancelled, but {name} is not"
            )
        self.function = function
        self.name: str = function.__name__
        self.takes_held, _ = parameters_of(function)
        self.owner: type | None = None
        self.__doc__ = function.__doc__

    def __set_name__(self, owner: type, name: str) -> None:
        self.owner = owner
        self.name = name

    @overload
    def __get__(self, instance: None, owner: type) -> Self: ...
    @overload
    def __get__(self, instance: object, owner: type) -> Plain: ...
    def __get__(self, instance: object, owner: type) -> Any:
        return self if instance is None else self.function.__get__(instance, owner)

    def __call__(self, instance: object, /, *args: Any, **kwargs: Any) -> R:
        """Run the plain method, as in ``Base.method(self)``."""
        running: R = self.function(instance, *args, **kwargs)
        return running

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
        return Signature(self.function, self.name, repr(self))


class _TakesHeld(Protocol[P, R]):
    def __call__(_, /, self: Any, held: LockHandle, *args: P.args, **kwargs: P.kwargs) -> R: ...


class _BoundWithHeld(Protocol[P, R]):
    # A unit test passes ``UNFENCED``, while an override may declare only ``LockHandle``.
    def __call__(self, held: Any, *args: P.args, **kwargs: P.kwargs) -> R: ...


@overload
def remote(function: _TakesHeld[P, R], /) -> RemoteMethod[P, R, _BoundWithHeld[P, R]]: ...
@overload
def remote(function: Callable[Concatenate[Any, P], R], /) -> RemoteMethod[P, R, Callable[P, R]]: ...
def remote(function: Callable[..., Any], /) -> Any:
    """Let other processes call an async method, or stream an async generator, while ``Client.serve`` runs.

    Each call runs in a task of its own, concurrently with the others. The task is cancelled with its caller,
    so the method must survive a cancellation at each ``await``. It has the permissions and the context
    variables of the ``serve`` block, and none of its caller's.

    If the first parameter is named ``held``, Tercet passes the handle of the block, and a caller omits it. A
    unit test calls the method on an instance, with ``tercet.UNFENCED`` as ``held``.

    Values:
        Arguments, results and items have the types that a command may have, and are copied. An ``int`` has
        at most 64 bits. The arguments together, a result, and each item have at most 1.5 MiB.

        Arguments bind by name, and the callee supplies the defaults. If the two processes run different
        releases, a call that could lose or misread a value raises ``Unavailable``, and does not run.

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
        subclass runs, with or without this decorator.

    Example::

        class Greeter:
            @tercet.remote
            async def greet(self, name: str) -> str:
                return f"hello, {name}"

        async with db.serve(Greeter(), "front-desk"):
            assert await db.at("front-desk").call(Greeter.greet, "Ann") == "hello, Ann"

    Raises:
        TypeError: The function is not async, or has ``*args``, ``**kwargs`` or a positional-only parameter.
    """
    return RemoteMethod(function)


def remote_methods(kind: type) -> dict[str, RemoteMethod[..., Any, Any]]:
    """Return the remote methods of a class and of its bases, by name."""
    methods: dict[str, RemoteMethod[..., Any, Any]] = {}
    for base in reversed(kind.__mro__):
        methods |= {name: value for name, value in vars(base).items() if isinstance(value, RemoteMethod)}
    return methods


def service_of(kind: type) -> str:
    """Return the name of the class that declares the remote methods of ``kind``. Raises ``TypeError``."""
    if not isinstance(kind, type):
        raise TypeError(f"expected a class with @tercet.remote methods, got {kind!r:.100}")
    if hasattr(kind, "machine_version"):
        raise TypeError(f"{kind.__name__} is a state machine: move its remote methods into a plain class")
    declaring: dict[str, type] = {}
    for base in reversed(kind.__mro__):
        for name, value in vars(base).items():
            if isinstance(value, RemoteMethod):
                declaring.setdefault(name, base)
    names = [base.__name__ for base in dict.fromkeys(declaring.values())]
    if not names:
        raise TypeError(f"{kind.__name__} has no method with @tercet.remote")
    if len(names) > 1:
        raise TypeError(
            f"one class must declare all remote methods of {kind.__name__}, but {' and '.join(names)} do:"
            " move the declarations into one class, or serve one instance for each"
        )
    if not names[0].isidentifier():
        raise TypeError(f"the name of a class with remote methods must be an identifier, got {names[0]!r}")
    return names[0]
