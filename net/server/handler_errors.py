"""What a request makes go wrong in a handler ends its connection, not the member."""

from __future__ import annotations

import traceback
from collections.abc import Awaitable, Callable
from typing import Final, TypeAlias

from tercet.core.errors import CannotApply, Corruption

from ..world import Connection, World

__all__ = ["Http1Handler", "sparing_the_member"]

#: Serves a connection that speaks HTTP/1.1; gets the bytes that were read so far.
Http1Handler: TypeAlias = Callable[[World, Connection, bytes], Awaitable[None]]

_TOLD_CHARACTERS: Final = 4000  # of a fault's traceback, the last


def sparing_the_member(handler: Http1Handler) -> Http1Handler:
    """The same handler, but its faults are told and raised no further.

    What says that the member cannot be trusted any more stops the member, as everywhere.
    """

    async def spare(world: World, connection: Connection, first: bytes) -> None:
        try:
            await handler(world, connection, first)
        except Exception as error:
            group = error if isinstance(error, ExceptionGroup) else ExceptionGroup("", [error])
            if group.subgroup((Corruption, CannotApply)) is not None:
                raise
            told = "".join(traceback.format_exception(error))[-_TOLD_CHARACTERS:]
            world.probe.log("error", "a request met a fault", remote=connection.remote, error=told)

    return spare
