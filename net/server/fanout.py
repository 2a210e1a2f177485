"""Notify many recipients in bounded batches, yielding to the scheduler between batches.

Each notification costs a socket write. Notifying 20,000 watchers without yielding would delay a leader's
heartbeats long enough to trigger an election.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from typing import Final, Generic, TypeVar

import trio

__all__ = ["TOLD_AT_ONCE", "Fanout"]

T = TypeVar("T")

#: Notifications per scheduler iteration.
TOLD_AT_ONCE: Final = 256


class Fanout(Generic[T]):
    """A queue of recipients. ``run`` must be running. The ``tell`` callback must not raise."""

    def __init__(self, tell: Callable[[T], None]) -> None:
        self._tell = tell
        self._line: OrderedDict[T, None] = OrderedDict()
        self._room = TOLD_AT_ONCE  # remaining in this iteration
        self._wake = trio.lowlevel.ParkingLot()

    def tell(self, one: T) -> None:
        """Notify ``one`` now or in a later iteration. Repeated pending notifications are coalesced."""
        if self._room and not self._line:
            self._room -= 1
            self._tell(one)
        else:
            self._line[one] = None
        if self._room < TOLD_AT_ONCE // 2:  # refill the budget for the next iteration
            self._wake.unpark()

    async def run(self) -> None:
        """Notify queued recipients until cancelled."""
        line = self._line
        while True:
            self._room = TOLD_AT_ONCE
            while line and self._room:
                self._room -= 1
                self._tell(line.popitem(last=False)[0])
            if line:
                await trio.lowlevel.checkpoint()
            else:
                await self._wake.park()
