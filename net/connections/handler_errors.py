"""The rule for an unexpected exception in a request handler, on every transport.

Handlers change replicated state only through the log, so a failed handler leaves that state intact: its call
fails with INTERNAL, and the member keeps serving. ``Corruption`` and ``CannotApply`` report a failure of the
storage or the state machine. They stop the member, as does any exception in Raft or in applying an entry.
"""

from __future__ import annotations

import traceback
from collections.abc import Awaitable, Callable
from typing import Final, TypeAlias

from google.protobuf.message import DecodeError

from tercet.core.errors import CannotApply, Corruption
from tercet.core.rpc_errors import UNREADABLE_TEXT, RpcError, RpcRejected, RpcUnknown, Status

from ..common.call import UnaryCall
from ..world import Connection, Probe, World

#: Serves an HTTP/1.1 connection; receives the bytes that were already read.
Http1Handler: TypeAlias = Callable[[World, Connection, bytes], Awaitable[None]]

HANDLER_ERROR_LOG: Final = "unhandled exception in a request handler"
#: Indefinite, because the handler may have proposed an entry.
HANDLER_FAILED: Final = RpcUnknown(Status.INTERNAL, "etcdserver: internal error; see the member's log")
_UNREADABLE: Final = RpcRejected(Status.INTERNAL, UNREADABLE_TEXT)
_TRACEBACK_CHARACTERS: Final = 4000  # logged from the end of a traceback


def status_of(probe: Probe, error: Exception) -> RpcError:
    """Return the status for a call whose handler has raised ``error``, and log an unexpected one.

    Raises:
        Corruption, CannotApply: ``error`` is one of these, or a group that contains one.
    """
    group = error if isinstance(error, ExceptionGroup) else ExceptionGroup("", [error])
    must_stop_member = group.subgroup((Corruption, CannotApply)) is not None
    if must_stop_member:
        raise error
    # A nursery in the handler wraps even a single error in a group.
    while isinstance(error, ExceptionGroup) and len(error.exceptions) == 1:
        error = error.exceptions[0]
    if isinstance(error, RpcError):
        return error
    if isinstance(error, DecodeError):
        return _UNREADABLE
    text = "".join(traceback.format_exception(error))[-_TRACEBACK_CHARACTERS:]
    probe.log("error", HANDLER_ERROR_LOG, error=text)
    return HANDLER_FAILED


def fail_call(probe: Probe, call: UnaryCall, error: Exception) -> None:
    """Fail a call with ``status_of`` the error."""
    status = error if isinstance(error, RpcError) else status_of(probe, error)
    call.fail(status.code, status.message)


def isolate_errors(handler: Http1Handler) -> Http1Handler:
    """Apply the rule to a whole connection, which an exception outside any request closes."""

    async def wrapper(world: World, connection: Connection, first: bytes) -> None:
        try:
            await handler(world, connection, first)
        except Exception as error:
            status_of(world.probe, error)  # logs it, or raises it if the member must stop

    return wrapper
