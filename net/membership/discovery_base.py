"""The interface and retry logic shared by v2 and v3 discovery."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Final, NamedTuple, Protocol, TypeVar

import trio

from tercet.core.errors import TercetError

from ..connections.backoff import Backoff
from ..world import World
from .discovery_srv import DiscoveryFailed

ResultT = TypeVar("ResultT")

#: Initial and maximum timeout of a request other than a watch, in seconds.
#: Fixed: it doubles after each timeout, because the timers say nothing about the distance to the service.
REQUEST_SECONDS: Final = (5.0, 60.0)
#: Initial and maximum delay of the exponential retry backoff, in seconds.
BACKOFF_SECONDS: Final = (1.0, 60.0)


class DiscoveryState(NamedTuple):
    """The expected cluster size and the first registered members, as of an index or revision."""

    size: int
    members: dict[str, str]  # id -> name=url,name=url
    revision: int  # in the v2 API, the index


class DiscoveryBackend(Protocol):
    """A client of a discovery service."""

    async def fetch(self) -> DiscoveryState:
        """Fetch the current state. Raises ``DiscoveryFailed`` if the token does not exist."""

    async def register(self, own_id: str, pairs: str) -> None:
        """Register this member with ``name=url,name=url``."""

    async def wait(self, state: DiscoveryState) -> None:
        """Wait for a change after ``state``. May return spuriously."""


def parse_size(text: str) -> int:
    """Parse the cluster size. Raises ``DiscoveryFailed`` unless it is a positive integer."""
    if not text.isdecimal() or int(text) == 0:
        raise DiscoveryFailed("discovery: size key is bad")
    return int(text)


async def with_retries(
    world: World, request: Callable[[], Awaitable[ResultT]], *, is_watch: bool = False
) -> ResultT:
    """Retry ``request`` with backoff until it succeeds. A watch has no timeout."""
    backoff = Backoff(world, *BACKOFF_SECONDS)
    timeout, timeout_max = REQUEST_SECONDS
    while True:
        problem = "request timed out"
        with world.clock.timeout(float("inf") if is_watch else timeout) as scope:
            try:
                return await request()
            except DiscoveryFailed:
                raise
            except (OSError, ValueError, TercetError, trio.ClosedResourceError) as error:
                problem = str(error)
        if scope.cancelled_caught:
            timeout = min(2 * timeout, timeout_max)
        world.probe.log("warn", "discovery request failed; retrying", error=problem)
        await backoff.sleep()
