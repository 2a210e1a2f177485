"""Spend a run's requests while faults are active, and spread them over that time.

A simulated request costs milliseconds of CPU time, and virtual time costs almost none. A workload at full
speed completes its iterations between two faults. With pauses, a restart or a snapshot falls between the step
that writes some state and the step that checks it.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import inf
from random import Random
from typing import TYPE_CHECKING, Annotated, Final

import msgspec

if TYPE_CHECKING:
    from tercet.sim.run import ClientContext

#: A client pauses once it is this far ahead, and for this long. Calls still follow each other in between.
_PAUSE_SECONDS: Final = 0.4


class Pacing(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The limits on the workloads of a run. The defaults limit nothing.

    Attributes:
        calls_per_second: The average rate of each feature workload on each of its hosts; None for any.
            The main workload runs on all hosts, and has half of it.
        seconds: After this time, a client starts nothing new until the cluster has healed; None for never.
        brief: The feature workloads that skip their final iteration, if they have completed one.
    """

    calls_per_second: Annotated[float, msgspec.Meta(ge=0)] | None = None
    seconds: Annotated[float, msgspec.Meta(ge=0)] | None = None
    brief: tuple[str, ...] = ()


class Pacer:
    """Applies a ``Pacing`` to one workload of one client. Every pause ends when ``context.stop`` is set."""

    def __init__(self, pacing: Pacing, context: ClientContext) -> None:
        self._context = context
        self._seconds_per_call = 1 / (pacing.calls_per_second or inf)
        self._next_call_at = self._now  # when the rate allows the next call
        self._end = self._now + (pacing.seconds or inf)  # see ``Pacing.seconds``

    @property
    def _now(self) -> float:
        return self._context.now() / 1e9

    def count_call(self, weight: int = 1) -> None:
        """Count a call toward the rate, ``weight`` times."""
        self._next_call_at += weight * self._seconds_per_call

    def burst_size(self, rng: Random, sizes: Sequence[int]) -> int:
        """Draw a number of concurrent calls. With a limit, each size gets the same share of the calls."""
        if not self._seconds_per_call:
            return rng.choice(sizes)
        # Otherwise a few large bursts would use up the calls of a run before its first fault.
        return rng.choices(sizes, [1 / size for size in sizes])[0]

    async def before_step(self) -> None:
        """Pause within an iteration, if the client is ahead of its rate."""
        if self._next_call_at > self._now + _PAUSE_SECONDS:
            await self._sleep(_PAUSE_SECONDS)

    async def between_iterations(self, seconds: float) -> None:
        """Pause for ``seconds``, or for longer if the limits require it."""
        await self._sleep(max(seconds, self._next_call_at - self._now))
        if self._now > self._end:
            await self._context.stop.wait()

    async def _sleep(self, seconds: float) -> None:
        """Sleep for ``seconds``, or until the run stops."""
        with self._context.world.clock.timeout(seconds):
            await self._context.stop.wait()
