"""The loop that reads some keys, watches them, and reads them again, like client-go's ``Reflector``."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Final, TypeVar

from tercet.core.errors import TercetError
from tercet.net.connections.backoff import PAUSE_SECONDS_MAX, Backoff

from ..rpc.client import RpcClient
from .lease import LeaseLost
from .severity import is_transient

Position = TypeVar("Position")

#: The keys are read again after this many seconds, in case the watch has missed a change.
RECHECK_SECONDS: Final = 30.0  # Fixed: it only repeats a read that the watch normally makes unnecessary.


def raise_unless_transient(error: TercetError) -> None:
    """The default of ``on_error``."""
    if not is_transient(error):
        raise error


async def follow(
    client: RpcClient,
    read: Callable[[], Awaitable[Position | None]],
    watch: Callable[[Position], Awaitable[bool | None]],
    seconds: float,
    on_error: Callable[[TercetError], bool | None] = raise_unless_transient,
    position: Position | None = None,
) -> None:
    """Alternate between ``read`` and ``watch``, with a backoff after errors. ``LeaseLost`` is always raised.

    Args:
        read: Returns where the watch starts, such as a revision. None ends the loop.
        watch: Applies the changes, and returns to read again. True ends the loop.
        seconds: After this long, ``watch`` is cancelled, and the keys are read again.
        on_error: Gets each error of the two. An exception or True ends the loop.
        position: Where the first watch starts. None: read first.
    """
    clock = client.world.clock
    backoff = Backoff(client.world)
    while True:
        started_at = clock.monotonic()
        try:
            if position is None and (position := await read()) is None:
                return
            with clock.timeout(seconds):
                if await watch(position):
                    return
            backoff.reset()
        except LeaseLost:
            raise
        except TercetError as error:
            if on_error(error):
                return
            if clock.monotonic() - started_at > PAUSE_SECONDS_MAX:  # this is no quick series of errors
                backoff.reset()
            await backoff.sleep()
        position = None
