"""Exponential backoff for reconnecting to a peer, with rate-limited warnings."""

from __future__ import annotations

from typing import Final

from ..world import Clock

__all__ = ["Backoff"]

#: Initial and maximum retry delay in seconds. The delay doubles after each failure.
BACKOFF_INITIAL: Final = 0.05
BACKOFF_MAX: Final = 1.0
#: Warn after an outage of this many seconds and each time it doubles; members rarely start simultaneously.
WARN_SECONDS: Final = 5.0
#: A shorter connection does not reset the backoff, so a peer that hangs up is not redialed in a tight loop.
STEADY_SECONDS: Final = 1.0


class Backoff:
    """Backoff state for one peer."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._reset()

    def reset_if_stable(self, since: float) -> None:
        """Reset the backoff if the connection established at ``since`` lasted long enough."""
        if self._clock.monotonic() - since >= STEADY_SECONDS:
            self._reset()

    def _reset(self) -> None:
        self._backoff = BACKOFF_INITIAL
        self._due = WARN_SECONDS
        self._began = -1.0

    def should_warn(self) -> bool:
        """Record a failed attempt and return whether to log a warning."""
        now = self._clock.monotonic()
        if self._began < 0:
            self._began = now
        if now - self._began < self._due:
            return False
        self._due *= 2
        return True

    def next_delay(self, *, refused: bool) -> float:
        """Return the delay in seconds, before jitter of up to 50%. A rejection selects the maximum."""
        wait = BACKOFF_MAX if refused else self._backoff
        self._backoff = min(wait * 2, BACKOFF_MAX)
        return wait
