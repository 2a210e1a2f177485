"""How ``Client.spread`` and ``Client.work`` treat the errors of their requests and of the user's tasks."""

from __future__ import annotations

from typing import Final

from tercet.core.errors import TercetError
from tercet.core.rpc_errors import RpcRejected, Status
from tercet.net.statemachine.errors import StateMachineError

#: The pause before another attempt to join or to read.
PAUSE_SECONDS: Final = 0.25
_MISCONFIGURED: Final = (Status.PERMISSION_DENIED, Status.UNAUTHENTICATED, Status.INVALID_ARGUMENT)


def is_misconfigured(error: TercetError) -> bool:
    """Return whether a request was rejected for its credentials or arguments, which no retry can fix."""
    return isinstance(error, RpcRejected) and error.code in _MISCONFIGURED


def is_bug(error: BaseException) -> bool:
    """Return whether a task's exception fails a simulated test. Others are usually caused by its faults."""
    if isinstance(error, BaseExceptionGroup):
        return any(map(is_bug, error.exceptions))
    is_built_in = type(error).__module__ == "builtins" and not isinstance(error, OSError)
    return is_built_in or isinstance(error, AssertionError | StateMachineError)


def class_names(error: BaseException) -> tuple[str, ...]:
    """Return the name of an exception's class or, for a group, the distinct names of its leaves."""
    if isinstance(error, BaseExceptionGroup):
        return tuple(sorted({name for child in error.exceptions for name in class_names(child)}))
    return (type(error).__name__,)
