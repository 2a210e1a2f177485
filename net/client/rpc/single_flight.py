"""Duplicate suppression: concurrent callers share one run of an operation, such as a login.

The operation runs in a background task. If one of its callers ran it, a backlog could keep it from ever
finishing: the oldest caller would start it and time out, and the next one would start it again.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Hashable
from copy import copy
from dataclasses import dataclass, field
from typing import TypeVar, cast

import trio

from tercet.net.common.tasks import ShieldedTasks

T = TypeVar("T")


@dataclass(slots=True)
class _Flight:
    """One run of an operation."""

    scope: trio.CancelScope = field(default_factory=trio.CancelScope)
    ended: trio.Event = field(default_factory=trio.Event)
    caller_count: int = 0
    result: object = None
    error: Exception | None = None


class SingleFlight:
    """The shared operations of one client, which run in ``tasks``."""

    def __init__(self, tasks: ShieldedTasks) -> None:
        self._tasks = tasks
        self._flights: dict[Hashable, _Flight] = {}

    @trio.lowlevel.enable_ki_protection
    async def run(self, key: Hashable, operation: Callable[[], Awaitable[T]]) -> T:
        """Start ``operation`` unless one with this ``key`` is running, and return its result.

        Each caller raises a copy of the operation's exception. The last caller that leaves cancels it.
        """
        await trio.lowlevel.checkpoint_if_cancelled()
        flight = self._flights.get(key)
        if flight is None or flight.ended.is_set():
            flight = _Flight()
            self._tasks.start_soon(_run_flight, flight, operation)
            self._flights[key] = flight
        try:
            await self._wait_for(key, flight)
        except trio.Cancelled:
            if flight.scope.cancel_called:  # no task of a block, such as a subscription, may outlive it
                with trio.CancelScope(shield=True):
                    await flight.ended.wait()
            raise
        if flight.error is not None:
            raise copy(flight.error) from flight.error.__cause__
        return cast("T", flight.result)

    async def _wait_for(self, key: Hashable, flight: _Flight) -> None:
        flight.caller_count += 1
        try:
            await flight.ended.wait()
        finally:
            flight.caller_count -= 1
            if not flight.caller_count and self._flights.get(key) is flight:
                del self._flights[key]
                flight.scope.cancel()


async def _run_flight(flight: _Flight, operation: Callable[[], Awaitable[object]]) -> None:
    try:
        with flight.scope:
            flight.result = await operation()
    except Exception as error:
        flight.error = error
    except BaseException:
        # A shielded caller, such as the revocation of a lease, would otherwise dial again without end.
        flight.error = RuntimeError("the client has been closed")
        raise
    finally:
        flight.ended.set()
