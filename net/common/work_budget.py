"""The work budget: bounds how long expensive work occupies one iteration of the event loop.

A member has one thread, so a long computation would delay its heartbeats and health checks. Expensive work is
therefore split into short steps (``core.mvcc.incremental``). Each step is charged to a budget, and work stops
for the iteration when the budget is spent.

So that no kind of work can starve another, the Raft task has its own budget for applying entries, the
``ReadScheduler`` for reads, and the gRPC server for dispatching. All other tasks share ``World.budget``.

A budget decides when a step runs, never what it computes, so it cannot influence replicated state. Every step
has a minimum cost. In a simulation, where computing takes no time, the budget therefore counts steps and is
deterministic.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, TypeVar

import trio

from tercet.core.mvcc.incremental import Steps

T = TypeVar("T")

#: A budget is spent after this much work or this many steps. The step that exceeds it runs to its end.
SLICE_SECONDS: Final = 0.01  # Fixed: time on this host's CPU.
STEPS_MAX: Final = 2048
#: Tasks that compete for a spent budget in one iteration. The others wait in line.
_COMPETITORS_MAX: Final = 64
#: A task that has waited in line may run steps for this fraction of the budget before it must wait again.
_TURN: Final = 1 / 4


class WorkBudget:
    """The time left for one kind of work. ``now`` returns monotonic seconds.

    A task that owns a budget calls ``renew`` and ``end_step``. Tasks that share one call ``wait`` or ``run``.
    """

    __slots__ = (
        "_competitors", "_renewals", "_turn_end", "_turn_owner", "is_spent", "now", "step_started", "used",
    )  # fmt: skip
    PENDING_WORK = ("_competitors",)
    BACKGROUND_TASKS = ()

    def __init__(self, now: Callable[[], float]) -> None:
        self.now = now
        self.used = 0.0  # as a fraction of the budget
        self.is_spent = False
        self._renewals = 0
        self.step_started = 0.0  # the time of the last renewal or ``end_step``
        self._competitors = trio.Semaphore(_COMPETITORS_MAX, max_value=_COMPETITORS_MAX)
        self._turn_owner: trio.lowlevel.Task | None = None
        self._turn_end = 0.0  # a value of ``used``

    def renew(self) -> None:
        """Make the whole budget available again."""
        self.used = 0.0
        self.is_spent = False
        self._turn_owner = None
        self._renewals += 1
        self.step_started = self.now()

    def end_step(self, steps: int = 1) -> bool:
        """Charge the time since the renewal or the previous call to ``steps`` steps; return ``is_spent``."""
        now = self.now()
        self.used += (now - self.step_started) / SLICE_SECONDS + steps / STEPS_MAX
        self.step_started = now
        self.is_spent = self.used >= 1
        return self.is_spent

    def charge(self, started: float) -> float:
        """Charge a step that began at the time ``started``, and return the current time."""
        now = self.now()
        self.used += (now - started) / SLICE_SECONDS + 1 / STEPS_MAX
        self.is_spent = self.used >= 1
        return now

    def charge_estimate(self, seconds: float) -> None:
        """Charge a step that the caller cannot time, because it runs in another task."""
        self.charge(self.now() - seconds)

    async def wait(self) -> None:
        """Return when the caller may run a step. This is a checkpoint only if the caller has to wait.

        A shared budget has no owner, so the waiting tasks renew it, once per iteration of the event loop. A
        task that has waited may then run steps for ``_TURN`` of the budget. While others wait, any task
        without such a turn must join the line, even if the budget is not spent.
        """
        are_others_waiting = self._competitors.value < _COMPETITORS_MAX
        must_wait = self.is_spent or (are_others_waiting and not self._has_turn())
        if not must_wait:
            return
        async with self._competitors:
            while self.is_spent:
                renewals_before = self._renewals
                await trio.lowlevel.checkpoint()
                is_first_in_iteration = self._renewals == renewals_before
                if is_first_in_iteration:
                    self.renew()
        self._turn_owner = trio.lowlevel.current_task()
        self._turn_end = self.used + _TURN

    def _has_turn(self) -> bool:
        return self.used < self._turn_end and self._turn_owner is trio.lowlevel.current_task()

    async def reserve(self, seconds: float) -> None:
        """Wait for the budget, then call ``charge_estimate``."""
        await self.wait()
        self.charge_estimate(seconds)

    async def call(self, step: Callable[[], T]) -> T:
        """Wait for the budget, then call ``step`` and charge it."""
        await self.wait()
        started = self.now()
        try:
            return step()
        finally:
            self.charge(started)

    async def run(self, steps: Steps[T]) -> T:
        """Run all steps within the budget and return the result. Cancellation closes ``steps``."""
        try:
            while True:
                await self.wait()
                started = self.now()
                try:
                    next(steps)
                except StopIteration as end:
                    result: T = end.value
                    return result
                finally:
                    self.charge(started)
        finally:
            steps.close()
