"""The progress of a mirror's loads, which decides how long others wait for them."""

from __future__ import annotations

from math import inf
from typing import Final

from tercet.core.wire.proto import machines_pb2 as rpc
from tercet.net.connections.backoff import Backoff
from tercet.net.world import World

#: The longest pause before a mirror continues a load that has started again.
_RELOAD_PAUSE_SECONDS_MAX: Final = 10.0
#: A failover starts a load again. The pages of a load that has started more often are no progress.
_RESTARTS_MAX: Final = 2


class Loading:
    """Observes the responses that a mirror has applied.

    Attributes:
        count: The loads that have started.
        is_incomplete: The last response had no room for all rows.
        seconds: From the first page of the last load to its newest page.
        progressed_at: The monotonic time of the last page that counts as progress.
    """

    def __init__(self, world: World) -> None:
        self.count = 0
        self.is_incomplete = False
        self.seconds = 0.0
        self.progressed_at = -inf
        self._clock = world.clock
        self._backoff = Backoff(world, maximum=_RELOAD_PAUSE_SECONDS_MAX)
        self._started_at = 0.0
        self._next_key = b""
        self._restarts = 0  # since the copy was last complete
        self._must_pause = False

    def record(self, response: rpc.TableKeysResponse) -> None:
        """Record a response that the draft has applied."""
        now = self._clock.monotonic()
        is_restart = response.is_first_page and self.is_incomplete
        self._restarts += is_restart
        # The changes during a pause may leave a gap too. That is no reason for another pause.
        self._must_pause = is_restart and not self._must_pause
        if response.is_first_page:
            self.count += 1
            self._started_at = now
        if response.is_first_page or response.cursor.next_key != self._next_key:
            self.seconds = now - self._started_at
            if self._restarts <= _RESTARTS_MAX:
                self.progressed_at = now
        self._next_key = response.cursor.next_key
        self.is_incomplete = response.has_more or bool(self._next_key)
        if not self.is_incomplete:
            self._restarts = 0
            self._backoff.reset()

    async def pause_after_restart(self) -> None:
        """Pause if the table changes faster than its rows arrive, or if the client keeps moving."""
        if self._must_pause:
            await self._backoff.sleep()
