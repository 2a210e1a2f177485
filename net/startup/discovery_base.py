"""What a meeting place of future members is, whichever of etcd's APIs it is reached by."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Final, NamedTuple, Protocol, TypeVar

import h11
import trio

from tercet.core.errors import TercetError

from ..world import World
from .discovery_srv import DiscoveryFailed

__all__ = ["DiscoveryBackend", "DiscoveryState", "patiently", "size_of"]

Answer = TypeVar("Answer")

#: Seconds for an answer that needs no waiting.
ASK_SECONDS: Final = 5.0
#: Seconds between two tries while the service cannot be reached; twice as long each time, up to the second.
PAUSE_SECONDS: Final = (1.0, 60.0)


class DiscoveryState(NamedTuple):
    """How many members there will be, and the first that have come, at an index or revision."""

    size: int
    members: dict[str, str]  # id -> name=url,name=url
    at: int


class DiscoveryBackend(Protocol):
    """Where members meet."""

    async def look(self) -> DiscoveryState:
        """Who has come. Raises ``DiscoveryFailed`` when there is no such place."""

    async def enter(self, own_id: str, pairs: str) -> None:
        """Come, with ``name=url,name=url``."""

    async def wait(self, place: DiscoveryState) -> None:
        """Until something has changed since ``place``, or may have."""


def size_of(text: str) -> int:
    """The size that somebody has set. Raises ``DiscoveryFailed`` when it is no number above 0."""
    if not text.isdecimal() or not int(text):
        raise DiscoveryFailed("discovery: size key is bad")
    return int(text)


async def patiently(world: World, ask: Callable[[], Awaitable[Answer]], waits: bool = False) -> Answer:
    """Ask until there is an answer. ``waits``: it comes when something happens, however late."""
    pause, longest = PAUSE_SECONDS
    while True:
        problem = "no answer in time"
        with world.clock.timeout(float("inf") if waits else ASK_SECONDS):
            try:
                return await ask()
            except DiscoveryFailed:
                raise
            except (OSError, ValueError, TercetError, trio.ClosedResourceError, h11.ProtocolError) as error:
                problem = str(error)
        world.probe.log("warn", "no answer of the discovery service yet", error=problem)
        await world.clock.sleep(pause)
        pause = min(2 * pause, longest)
