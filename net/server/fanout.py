"""One event may be for thousands, and telling each costs a write to its connection.

So they take turns: some are told at once, the others a few in each turn of the scheduler, between everything
else that the member does. Told in one go, twenty thousand would keep a leader from its heartbeats for so long
that the others elect another one.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from typing import Final, Generic, TypeVar

import trio

__all__ = ["TOLD_AT_ONCE", "Fanout"]

T = TypeVar("T")

#: How many are told in one turn of the scheduler.
TOLD_AT_ONCE: Final = 256


class Fanout(Generic[T]):
    """Those who are to be told. ``run`` must be running. Args: ``tell``: tells one; never raises."""

    def __init__(self, tell: Callable[[T], None]) -> None:
        self._tell = tell
        self._line: OrderedDict[T, None] = OrderedDict()
        self._room = TOLD_AT_ONCE  # in this turn
        self._wake = trio.lowlevel.ParkingLot()

    def tell(self, one: T) -> None:
        """Tell ``one`` now or in a later turn; once, if it is asked for again before."""
        if self._room and not self._line:
            self._room -= 1
            self._tell(one)
        else:
            self._line[one] = None
        if self._room < TOLD_AT_ONCE // 2:  # the next turn begins with all of it
            self._wake.unpark()

    async def run(self) -> None:
        """Tell those who wait in line, until cancelled."""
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
