"""Exponential backoff for reconnecting to a peer, with rate-limited warnings."""

from __future__ import annotations

from typing import Final

from ..world import Clock

__all__ = ["Backoff"]

#: Initial and maximum retry delay in seconds. The delay doubles after each failure.
BACKOFF_FIRST: Final = 0.05
BACKOFF_LAST: Final = 1.0
#: Warn after an outage of this many seconds and each time it doubles; members rarely start simultaneously.
TOLD_SECONDS: Final = 5.0
#: A shorter connection does not reset the backoff, so a peer that hangs up is not redialed in a tight loop.
STEADY_SECONDS: Final = 1.0


class Backoff:
    """Backoff state for one peer."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._end()

    def interrupt(self, since: float) -> None:
        """Reset the backoff if the connection established at ``since`` lasted long enough."""
        if self._clock.monotonic() - since >= STEADY_SECONDS:
            self._end()

    def _end(self) -> None:
        self._backoff = BACKOFF_FIRST
        self._due = TOLD_SECONDS
        self._began = -1.0

    def is_to_be_told(self) -> bool:
        """Record a failed attempt and return whether to log a warning."""
        now = self._clock.monotonic()
        if self._began < 0:
            self._began = now
        if now - self._began < self._due:
            return False
        self._due *= 2
        return True

    def next_wait(self, *, refused: bool) -> float:
        """Return the delay in seconds, before jitter of up to 50%. A rejection selects the maximum."""
        wait = BACKOFF_LAST if refused else self._backoff
        self._backoff = min(wait * 2, BACKOFF_LAST)
        return wait
