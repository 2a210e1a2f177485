"""What follows when a peer cannot be reached: how long until the next try, and when the log tells of it."""

from __future__ import annotations

from typing import Final

from ..world import Clock

__all__ = ["Backoff"]

#: Seconds between two tries, at first and at most; each time they double.
BACKOFF_FIRST: Final = 0.05
BACKOFF_LAST: Final = 1.0
#: An outage of so many seconds is told of, and again each time that doubles: members do not start together.
TOLD_SECONDS: Final = 5.0
#: A connection that was lost sooner was none: who hangs up at once would be dialled all the time.
STEADY_SECONDS: Final = 1.0


class Backoff:
    """One peer's, from the first try that fails."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._end()

    def interrupt(self, since: float) -> None:
        """There was a connection since then; if it was worth the name, what comes now is another outage."""
        if self._clock.monotonic() - since >= STEADY_SECONDS:
            self._end()

    def _end(self) -> None:
        self._backoff = BACKOFF_FIRST
        self._due = TOLD_SECONDS
        self._began = -1.0

    def is_to_be_told(self) -> bool:
        """One more try has failed; whether that is worth a warning."""
        now = self._clock.monotonic()
        if self._began < 0:
            self._began = now
        if now - self._began < self._due:
            return False
        self._due *= 2
        return True

    def next_wait(self, *, refused: bool) -> float:
        """Seconds until the next try, of which chance may take half; who was refused is in no hurry."""
        wait = BACKOFF_LAST if refused else self._backoff
        self._backoff = min(wait * 2, BACKOFF_LAST)
        return wait
