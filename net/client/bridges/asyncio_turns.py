"""The ``Turns`` of an asyncio loop."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Generator
from typing import Any, Final
from weakref import WeakKeyDictionary

from tercet.net.common.turns import Place, Turns

from .asyncio_cancellation import UncancellableFuture, awaited_future, call_after_step

_TURNS: Final = WeakKeyDictionary[asyncio.AbstractEventLoop, Turns]()


class _Turn(UncancellableFuture):
    """What a task awaits while the result of its own ``await`` is held back."""

    _is_awaited = False

    def __await__(self) -> Generator[Any, None, bool]:
        # A future in pure Python, as under ``nest_asyncio``, asks ``done`` before it waits.
        for request in super().__await__():
            self._is_awaited = True
            yield request
        return True

    def done(self) -> bool:
        # AnyIO cancels no task whose future is done. It would lose an item that the task was handed.
        return self._is_awaited


class _AsyncioWaits:
    """See ``Waits``."""

    async def pause(self, place: Place, seconds: float) -> None:
        turn = _Turn()
        if seconds:
            turn.get_loop().call_later(seconds, turn.set_result, True)
        else:
            turn.get_loop().call_soon(turn.set_result, True)
        await self._wait(place, turn)

    async def park(self, place: Place) -> None:
        place.waiter = _Turn()
        await self._wait(place, place.waiter)

    async def _wait(self, place: Place, turn: _Turn) -> None:
        try:
            await turn
        except asyncio.CancelledError as cancellation:
            place.cancellation = cancellation

    def wake(self, place: Place) -> None:
        if place.waiter is not None and not place.waiter.get_loop().is_closed():
            place.waiter.set_result(True)
        place.waiter = None


def call_after_turn(task: asyncio.Task[Any], function: Callable[[], object]) -> None:
    """Call a function now, or, if the task waits for a turn, once it has run the step that was due."""
    if isinstance(awaited_future(task), _Turn):
        call_after_step(task, lambda *_: call_after_turn(task, function))
    else:
        function()


def asyncio_turns(now: Callable[[], float]) -> Turns:
    """Return those of the running loop, which all its clients share."""
    loop = asyncio.get_running_loop()
    if loop not in _TURNS:
        _TURNS[loop] = Turns(now, _AsyncioWaits())
    return _TURNS[loop]
