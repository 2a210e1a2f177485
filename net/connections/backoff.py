"""Exponential backoff with jitter, for the pauses between the attempts of one operation.

The growth keeps a backlog of callers from multiplying the load. The jitter separates callers that have failed
at the same time. Source: Marc Brooker, "Exponential Backoff and Jitter" (2015), which calls it equal jitter.
"""

from __future__ import annotations

from typing import Final

from ..world import World

PAUSE_SECONDS_INITIAL: Final = 0.05
PAUSE_SECONDS_MAX: Final = 1.0


class Backoff:
    """Random pauses between 50% and 100% of a limit, which doubles after each pause.

    Args:
        world: Provides the clock and the random numbers.
        initial: The limit of the first pause, in seconds.
        maximum: The limit at which the growth ends, in seconds.
    """

    def __init__(
        self, world: World, initial: float = PAUSE_SECONDS_INITIAL, maximum: float = PAUSE_SECONDS_MAX
    ) -> None:
        self._world = world
        self._initial = min(initial, maximum)
        self._maximum = maximum
        self._limit = self._initial

    def next_delay(self) -> float:
        """Return the seconds of the next pause, and double the limit."""
        delay = self._limit * self._world.rng.stream("backoff").uniform(0.5, 1.0)
        self._limit = min(2 * self._limit, self._maximum)
        return delay

    async def sleep(self) -> None:
        """Sleep for the next pause."""
        await self._world.clock.sleep(self.next_delay())

    def reset(self) -> None:
        """Return to the initial limit, after an attempt has succeeded."""
        self._limit = self._initial
