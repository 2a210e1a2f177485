"""The failure of a state machine call, from the method's exception to the caller's.

A subclass of ``Rejected`` is a declared error. It travels as its class names, arguments and attributes, and
the client rebuilds it from a class that it has already imported; nothing is imported or unpickled. Any other
exception is a bug in the method: the caller gets ``StateMachineError``, and the members log the traceback.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from traceback import walk_tb
from typing import Any, Final, TypeAlias, get_type_hints

import msgspec

from ..errors import Rejected
from ..rpc_errors import RpcError, RpcRejected, Status
from ..wire.proto import machines_pb2 as rpc
from .sets import with_sorted_sets

__all__ = [
    "NOT_ANNOUNCED", "RESULT_DROPPED", "SESSION_EXPIRED", "DeclaredError", "Failure", "Outcomes",
    "StateMachineError", "error_of", "failure_of", "format_traceback",
]  # fmt: skip

SESSION_EXPIRED: Final = rpc.CallFailure.SESSION_EXPIRED
RESULT_DROPPED: Final = rpc.CallFailure.RESULT_DROPPED
#: Part of the rejection of a call that may succeed once all members have started.
NOT_ANNOUNCED: Final = "is not available until every member has announced it"
_FRAMES_MAX: Final = 30  # of a logged traceback


class StateMachineError(RpcRejected):
    """A method of a state machine raised an exception that is not a ``Rejected``, such as a ``KeyError``.

    The state is unchanged. The message names the exception and its line, and the members log the traceback.

    Example::

        try:
            await db.call("shop.buy", "tea")
        except tercet.StateMachineError as error:
            print("a bug in the state machine:", error)
        except tercet.Rejected as error:
            print("rejected:", error)
    """


class _Exception(msgspec.Struct):
    """The JSON form of a declared error."""

    classes: list[tuple[str, str]]  # module and qualified name of the class, then of its bases
    args: list[Any]
    attributes: dict[str, Any]


class DeclaredError(RpcRejected):
    """The member's form of a subclass of ``Rejected``. ``exception`` is its JSON form."""

    def __init__(self, problem: Rejected, message: str) -> None:
        """Raise ``TypeError`` or ``ValueError`` if an argument or attribute has no JSON form."""
        super().__init__(Status.FAILED_PRECONDITION, message)
        classes = [one for one in type(problem).__mro__ if issubclass(one, Rejected) and one is not Rejected]
        names = [(one.__module__, one.__qualname__) for one in classes]
        sent = _Exception(names, list(problem.args), vars(problem))
        self.exception = msgspec.json.encode(with_sorted_sets(sent)).decode()


class Failure(msgspec.Struct, frozen=True, array_like=True):
    """A failed call, as a session stores it. The fields are those of ``CallFailure``."""

    code: int
    message: str
    cause: int = 0
    exception: str = ""

    def to_message(self, position: int = 0) -> rpc.CallFailure:
        """Return the wire form."""
        cause: Any = self.cause
        return rpc.CallFailure(
            position=position, code=self.code, message=self.message, cause=cause, exception=self.exception
        )


#: The JSON result of each call of a batch (empty if it failed), and the failures by position.
Outcomes: TypeAlias = tuple[list[bytes], dict[int, Failure]]


def failure_of(error: RpcError, *, detailed: bool = True) -> Failure:
    """Convert the error of a call. Without ``detailed``, as before apply version 3: code and message only."""
    text = error.message.encode(errors="replace").decode()  # user text may contain surrogates
    if not detailed:
        return Failure(error.code, text)
    cause = rpc.CallFailure.UNEXPECTED if isinstance(error, StateMachineError) else rpc.CallFailure.REJECTED
    return Failure(error.code, text, cause, error.exception if isinstance(error, DeclaredError) else "")


def error_of(failure: rpc.CallFailure, module: str) -> Rejected | None:
    """Return the typed error of a failed call; None if it has none, or if this program lacks its class.

    Args:
        module: where the client has defined the method. A module can have another name on the member, such
            as ``__main__``.
    """
    if failure.cause == rpc.CallFailure.UNEXPECTED:
        return StateMachineError(Status.FAILED_PRECONDITION, failure.message)
    if not failure.exception:
        return None
    sent = msgspec.json.decode(failure.exception, type=_Exception)
    for origin, name in sent.classes:
        named = {one.__module__: one for one in _subclasses(Rejected) if one.__qualname__ == name}
        own = [one for where, one in named.items() if not where.startswith("tercet.")]
        if kind := named.get(origin) or named.get(module) or (own[0] if len(own) == 1 else None):
            return _rebuilt(kind, sent)
    return None


def _subclasses(kind: type[Rejected]) -> Iterator[type[Rejected]]:
    for one in kind.__subclasses__():
        yield one
        yield from _subclasses(one)


def _rebuilt(kind: type[Rejected], sent: _Exception) -> Rejected:
    """Restore an exception without calling ``__init__``, whose parameters need not match ``args``."""
    error = kind.__new__(kind)
    error.args = tuple(sent.args)
    hints: dict[str, Any] = {}
    with suppress(NameError):
        hints = get_type_hints(kind.__init__) | get_type_hints(kind)
    for name, value in sent.attributes.items():
        with suppress(msgspec.ValidationError):  # a parameter may have another type than its attribute
            value = msgspec.convert(value, hints.get(name, Any), str_keys=True)
        vars(error)[name] = value
    return error


def format_traceback(problem: BaseException) -> str:
    """Format the innermost frames as Python does, but without source lines, which would need file I/O."""
    frames = [
        f'  File "{frame.f_code.co_filename}", line {line}, in {frame.f_code.co_name}'
        for frame, line in walk_tb(problem.__traceback__)
    ]
    last = f"{type(problem).__name__}: {problem}".encode(errors="replace").decode()
    return "\n".join(("Traceback (most recent call last):", *frames[-_FRAMES_MAX:], last))
