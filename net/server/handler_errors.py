"""Error isolation: an exception in an HTTP handler closes its connection instead of stopping the member."""

from __future__ import annotations

import traceback
from collections.abc import Awaitable, Callable
from typing import Final, TypeAlias

from tercet.core.errors import CannotApply, Corruption

from ..world import Connection, World

__all__ = ["Http1Handler", "isolate_errors"]

#: Serves an HTTP/1.1 connection; receives the bytes that were already read.
Http1Handler: TypeAlias = Callable[[World, Connection, bytes], Awaitable[None]]

_TRACEBACK_CHARACTERS: Final = 4000  # logged from the end of a traceback


def isolate_errors(handler: Http1Handler) -> Http1Handler:
    """Wrap ``handler`` so that its exceptions are logged instead of raised.

    ``Corruption`` and ``CannotApply`` still propagate and stop the member.
    """

    async def wrapper(world: World, connection: Connection, first: bytes) -> None:
        try:
            await handler(world, connection, first)
        except Exception as error:
            group = error if isinstance(error, ExceptionGroup) else ExceptionGroup("", [error])
            if group.subgroup((Corruption, CannotApply)) is not None:
                raise
            text = "".join(traceback.format_exception(error))[-_TRACEBACK_CHARACTERS:]
            world.probe.log(
                "error", "unhandled exception in a request handler", remote=connection.remote, error=text
            )

    return wrapper
